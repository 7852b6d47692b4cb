//! Determines the memory available to this process, from the machine's total and its cgroup limits.

use std::path::Path;

use crate::process::bytes_of;

/// Returns the available memory in bytes, or `None` if the system does not report it.
pub(crate) fn available() -> Option<u64> {
    least(&|file| std::fs::read_to_string(file).ok())
}

fn least(read: &dyn Fn(&Path) -> Option<String>) -> Option<u64> {
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| bytes_of(&text, "MemTotal:"));
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    // With cgroup v2, the limits of all ancestor groups also apply.
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    let folders = Path::new(own).ancestors().map(|folder| Path::new("/sys/fs/cgroup").join(folder));
    let limits = folders.map(|folder| folder.join("memory.max"));
    // The cgroup v1 limit, as seen from inside a container.
    let limits = limits.chain(["/sys/fs/cgroup/memory/memory.limit_in_bytes".into()]);
    // An unlimited group contains `max`, which does not parse and is skipped.
    limits.filter_map(|file| read(&file)?.trim().parse().ok()).chain(machine).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_narrowest_bound_counts() {
        let of = |files: &[(&str, &str)]| {
            let read = |file: &Path| {
                let found = files.iter().find(|(name, _)| Path::new(name) == file);
                found.map(|(_, text)| (*text).to_owned())
            };
            least(&read)
        };
        let machine = ("/proc/meminfo", "MemTotal:       8 kB\nMemFree: 1 kB\n");
        let group = ("/proc/self/cgroup", "1:name=x:/y\n0::/system.slice/meridian.service\n");
        let own = |text| ("/sys/fs/cgroup/system.slice/meridian.service/memory.max", text);
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[machine]), Some(8_192));
        assert_eq!(of(&[machine, group, own("max\n")]), Some(8_192));
        assert_eq!(of(&[machine, group, own("4096\n")]), Some(4_096));
        let above = ("/sys/fs/cgroup/system.slice/memory.max", "2048\n");
        assert_eq!(of(&[machine, group, own("4096\n"), above]), Some(2_048));
        let first = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "1024\n");
        assert_eq!(of(&[machine, first]), Some(1_024));
        assert!(available().is_some_and(|bytes| bytes > 1 << 20));
    }
}
