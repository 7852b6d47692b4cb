//! Determines the memory available to this process, from the machine's total and its cgroup limits.

use std::path::Path;

use crate::process::parse_kb_field;

/// Returns the available memory in bytes, or `None` if the system does not report it.
pub(crate) fn available_memory_bytes() -> Option<u64> {
    smallest_memory_limit_bytes(&read_system_file)
}

/// Returns the memory limit of the process's container or cgroup in bytes. Without a limit, returns `None` or, with
/// cgroup v1, a number that exceeds any machine's memory.
pub(crate) fn container_memory_limit_bytes() -> Option<u64> {
    cgroup_memory_limit_bytes(&read_system_file)
}

fn read_system_file(file: &Path) -> Option<String> {
    std::fs::read_to_string(file).ok()
}

fn smallest_memory_limit_bytes(read_file: &dyn Fn(&Path) -> Option<String>) -> Option<u64> {
    let total_memory_bytes =
        read_file(Path::new("/proc/meminfo")).and_then(|text| parse_kb_field(&text, "MemTotal:"));
    cgroup_memory_limit_bytes(read_file).into_iter().chain(total_memory_bytes).min()
}

fn cgroup_memory_limit_bytes(read_file: &dyn Fn(&Path) -> Option<String>) -> Option<u64> {
    let cgroups = read_file(Path::new("/proc/self/cgroup")).unwrap_or_default();
    // With cgroup v2, the limits of all ancestor groups also apply.
    let own_cgroup = cgroups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    let dirs = Path::new(own_cgroup).ancestors().map(|dir| Path::new("/sys/fs/cgroup").join(dir));
    let limit_files = dirs.map(|dir| dir.join("memory.max"));
    // The cgroup v1 limit, as seen from inside a container.
    let limit_files = limit_files.chain(["/sys/fs/cgroup/memory/memory.limit_in_bytes".into()]);
    // An unlimited cgroup's file contains `max`, which does not parse and is skipped.
    limit_files.filter_map(|file| read_file(&file)?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_smallest_of_machine_and_cgroup_memory() {
        let memory_limit_from_files = |files: &[(&str, &str)]| {
            let read_file = |file: &Path| {
                let matching_file = files.iter().find(|(name, _)| Path::new(name) == file);
                matching_file.map(|(_, text)| (*text).to_owned())
            };
            smallest_memory_limit_bytes(&read_file)
        };
        let meminfo_file = ("/proc/meminfo", "MemTotal:       8 kB\nMemFree: 1 kB\n");
        let cgroup_file = ("/proc/self/cgroup", "1:name=x:/y\n0::/system.slice/meridian.service\n");
        let own_limit_file = |text| ("/sys/fs/cgroup/system.slice/meridian.service/memory.max", text);
        assert_eq!(memory_limit_from_files(&[]), None);
        assert_eq!(memory_limit_from_files(&[meminfo_file]), Some(8_192));
        assert_eq!(
            memory_limit_from_files(&[meminfo_file, cgroup_file, own_limit_file("max\n")]),
            Some(8_192)
        );
        assert_eq!(
            memory_limit_from_files(&[meminfo_file, cgroup_file, own_limit_file("4096\n")]),
            Some(4_096)
        );
        let parent_limit_file = ("/sys/fs/cgroup/system.slice/memory.max", "2048\n");
        assert_eq!(
            memory_limit_from_files(&[
                meminfo_file,
                cgroup_file,
                own_limit_file("4096\n"),
                parent_limit_file
            ]),
            Some(2_048)
        );
        let cgroup_v1_limit_file = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "1024\n");
        assert_eq!(memory_limit_from_files(&[meminfo_file, cgroup_v1_limit_file]), Some(1_024));
        assert!(available_memory_bytes().is_some_and(|bytes| bytes > 1 << 20));
    }
}
