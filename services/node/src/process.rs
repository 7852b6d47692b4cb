//! Process and disk metrics for `/metrics`. Values that the system does not report are omitted.

use std::fs;
use std::path::Path;

use meridian_transport::metrics::{Metrics, SettableCounter as _};
use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};
use nix::sys::statvfs::statvfs;
use nix::sys::time::TimeValLike as _;

/// Linux reports times to user space in hundredths of a second, regardless of the kernel's tick rate.
const CLOCK_TICKS_PER_SECOND: u64 = 100;

/// Updates the metrics for the process and for the disk that contains `data_dir`.
pub fn collect_process_metrics(metrics: &Metrics, data_dir: &Path) {
    if let Ok(usage) = getrusage(UsageWho::RUSAGE_SELF) {
        let cpu_micros = (usage.user_time() + usage.system_time()).num_microseconds();
        metrics.process_cpu_seconds.set(cpu_micros as f64 / 1e6);
    }
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    metrics.process_resident_memory_bytes.set(parse_kb_field(&status, "VmRSS:"));
    metrics.process_virtual_memory_bytes.set(parse_kb_field(&status, "VmSize:"));
    metrics.process_open_fds.set(open_file_count());
    metrics.process_max_fds.set(max_open_files());
    let read_file = |file| fs::read_to_string(file).unwrap_or_default();
    metrics
        .process_start_time_seconds
        .set(process_start_unix_secs(&read_file("/proc/self/stat"), &read_file("/proc/stat")));

    let disk = statvfs(data_dir).ok();
    metrics.disk_size_bytes.set(disk.map(|disk| disk.blocks() * disk.fragment_size()));
    metrics.disk_free_bytes.set(disk.map(|disk| disk.blocks_available() * disk.fragment_size()));
}

/// How many files and connections the process has open.
pub fn open_file_count() -> Option<u64> {
    // Exclude the descriptor used to read this directory.
    fs::read_dir("/proc/self/fd").ok().map(|fd_entries| fd_entries.count().saturating_sub(1) as u64)
}

/// The soft limit on open files.
pub fn max_open_files() -> Option<u64> {
    getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(soft, _)| soft)
}

/// Parses a `kB` field from a file such as `/proc/self/status`, and returns it in bytes.
pub fn parse_kb_field(status: &str, key: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(key))?;
    line.trim().strip_suffix(" kB")?.parse::<u64>().ok().map(|kib| kib * 1024)
}

/// The process start time in Unix seconds, from the contents of `/proc/self/stat` and `/proc/stat`.
fn process_start_unix_secs(process_stat: &str, system_stat: &str) -> Option<u64> {
    let boot_time_secs: u64 =
        system_stat.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    // The start time is field 22. Field 2, the command name, is in brackets and may contain spaces.
    let (_, fields_after_name) = process_stat.rsplit_once(')')?;
    let start_ticks: u64 = fields_after_name.split_whitespace().nth(19)?.parse().ok()?;
    Some(boot_time_secs + start_ticks / CLOCK_TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn collects_process_and_disk_metrics() {
        let metrics = Metrics::default();
        collect_process_metrics(&metrics, Path::new("."));
        let encoded_metrics = metrics.encode();
        let value_of = |name: &str| -> f64 {
            let line = encoded_metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            line.and_then(|value| value.parse().ok())
                .unwrap_or_else(|| panic!("no {name} in\n{encoded_metrics}"))
        };
        assert!(value_of("process_cpu_seconds_total") >= 0.0);
        assert!(
            value_of("process_open_fds") >= 3.0 && value_of("process_max_fds") > value_of("process_open_fds")
        );
        let (resident_bytes, virtual_bytes) =
            (value_of("process_resident_memory_bytes"), value_of("process_virtual_memory_bytes"));
        assert!(resident_bytes > 100_000.0 && virtual_bytes > resident_bytes);
        assert!(value_of("meridian_disk_size_bytes") > value_of("meridian_disk_free_bytes"));
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        let age_secs = now.as_secs_f64() - value_of("process_start_time_seconds");
        assert!((-2.0..Duration::from_secs(3600).as_secs_f64()).contains(&age_secs), "{age_secs}");
    }

    #[test]
    fn parses_process_name_with_brackets_and_spaces() {
        let process_stat = format!("7 (a ) b) S {}12345 0 0", "1 ".repeat(18));
        assert_eq!(process_start_unix_secs(&process_stat, "cpu 1\nbtime 1000\n"), Some(1_123));
        assert_eq!(process_start_unix_secs("", "btime 1000"), None);
        assert_eq!(parse_kb_field("VmSize:\t  12 kB\nVmRSS:\t  3 kB\n", "VmRSS:"), Some(3_072));
    }
}
