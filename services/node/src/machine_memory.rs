//! Determines the memory available to this process, from the machine's total and its cgroup limits.

use std::path::Path;

use crate::process::parse_kb_field;

/// Returns the available memory in bytes, or `None` if the system does not report it.
pub(crate) fn available() -> Option<u64> {
    smallest_limit(&|file| std::fs::read_to_string(file).ok())
}

fn smallest_limit(read: &dyn Fn(&Path) -> Option<String>) -> Option<u64> {
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| parse_kb_field(&text, "MemTotal:"));
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    // With cgroup v2, the limits of all ancestor groups also apply.
    let own_cgroup = cgroups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    let dirs = Path::new(own_cgroup).ancestors().map(|dir| Path::new("/sys/fs/cgroup").join(dir));
    let limits = dirs.map(|dir| dir.join("memory.max"));
    // The cgroup v1 limit, as seen from inside a container.
    let limits = limits.chain(["/sys/fs/cgroup/memory/memory.limit_in_bytes".into()]);
    // An unlimited cgroup's file contains `max`, which does not parse and is skipped.
    limits.filter_map(|file| read(&file)?.trim().parse().ok()).chain(machine).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_smallest_limit() {
        let limit_with = |files: &[(&str, &str)]| {
            let read = |file: &Path| {
                let found = files.iter().find(|(name, _)| Path::new(name) == file);
                found.map(|(_, text)| (*text).to_owned())
            };
            smallest_limit(&read)
        };
        let machine = ("/proc/meminfo", "MemTotal:       8 kB\nMemFree: 1 kB\n");
        let group = ("/proc/self/cgroup", "1:name=x:/y\n0::/system.slice/meridian.service\n");
        let own_cgroup = |text| ("/sys/fs/cgroup/system.slice/meridian.service/memory.max", text);
        assert_eq!(limit_with(&[]), None);
        assert_eq!(limit_with(&[machine]), Some(8_192));
        assert_eq!(limit_with(&[machine, group, own_cgroup("max\n")]), Some(8_192));
        assert_eq!(limit_with(&[machine, group, own_cgroup("4096\n")]), Some(4_096));
        let parent = ("/sys/fs/cgroup/system.slice/memory.max", "2048\n");
        assert_eq!(limit_with(&[machine, group, own_cgroup("4096\n"), parent]), Some(2_048));
        let v1_limit = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "1024\n");
        assert_eq!(limit_with(&[machine, v1_limit]), Some(1_024));
        assert!(available().is_some_and(|bytes| bytes > 1 << 20));
    }
}
