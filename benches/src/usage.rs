//! Reads the CPU, memory and disk usage of processes and of the machine from /proc and /sys.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::error::{BenchError, wrap_io_error};

/// The unit of Linux's CPU time counters, which is a hundredth of a second regardless of the kernel's tick rate.
const CPU_TICKS_PER_SECOND: f64 = 100.0;

/// A server process whose resource usage is measured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeProcess {
    pub name: String,
    pub pid: u32,
}

/// Cumulative CPU counters at one point in time.
#[derive(Clone, Debug)]
pub struct CpuSnapshot {
    taken_at: Instant,
    machine_ticks: MachineCpuTicks,
    bench_process_ticks: u64,
    node_ticks: Vec<(String, u64)>,
}

/// Resource usage between two snapshots.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ResourceUsage {
    /// Each node's name and CPU time in seconds, user plus system.
    #[serde(rename = "nodes")]
    pub cpu_secs_by_node: Vec<(String, f64)>,
    /// Peak resident memory of each node since [`reset_peak_rss`], in bytes.
    #[serde(rename = "peak_rss")]
    pub peak_rss_bytes_by_node: Vec<u64>,
    /// CPU seconds of this process, which runs the publisher and readers.
    #[serde(rename = "own")]
    pub bench_process_cpu_secs: f64,
    /// Average cores used by all other processes, including kernel threads.
    #[serde(rename = "others")]
    pub cores_used_by_other_processes: f64,
    /// CPU time that the hypervisor withheld from this machine (steal time), as an average number of cores.
    #[serde(rename = "stolen")]
    pub cpu_steal_cores: f64,
    /// The fraction of the machine's CPU time that was idle, including I/O wait.
    #[serde(rename = "idle")]
    pub idle_cpu_fraction: f64,
    /// Time between the two snapshots.
    #[serde(rename = "took")]
    pub elapsed: Duration,
}

impl ResourceUsage {
    /// Returns the total CPU seconds of all nodes.
    pub fn server_cpu_secs(&self) -> f64 {
        self.cpu_secs_by_node.iter().map(|(_, seconds)| seconds).sum()
    }

    /// Returns the highest peak memory of any node, in bytes.
    pub fn highest_node_rss_bytes(&self) -> u64 {
        self.peak_rss_bytes_by_node.iter().copied().max().unwrap_or(0)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MachineCpuTicks {
    busy_ticks: u64,
    idle_ticks: u64,
    steal_ticks: u64,
}

impl CpuSnapshot {
    /// Reads the current counters.
    pub fn capture(nodes: &[NodeProcess]) -> Result<Self, BenchError> {
        let read_cpu_ticks =
            |pid: &str| parse_process_cpu_ticks(&read_proc_file(&format!("/proc/{pid}/stat"))?);
        Ok(Self {
            taken_at: Instant::now(),
            machine_ticks: parse_machine_ticks(&read_proc_file("/proc/stat")?)?,
            bench_process_ticks: read_cpu_ticks("self")?,
            node_ticks: nodes
                .iter()
                .map(|node| Ok((node.name.clone(), read_cpu_ticks(&node.pid.to_string())?)))
                .collect::<Result<_, BenchError>>()?,
        })
    }

    /// Takes a snapshot with the nodes' counters at zero, so that usage counts from their start.
    ///
    /// # Errors
    /// Fails if /proc cannot be read.
    pub fn counting_from_node_start(nodes: &[NodeProcess]) -> Result<Self, BenchError> {
        let now = Self::capture(nodes)?;
        let zeroed_node_ticks = now.node_ticks.iter().map(|(name, _)| (name.clone(), 0)).collect();
        Ok(Self { node_ticks: zeroed_node_ticks, ..now })
    }

    /// Returns the usage since this snapshot.
    pub fn usage_until_now(&self, nodes: &[NodeProcess]) -> Result<ResourceUsage, BenchError> {
        let now = Self::capture(nodes)?;
        let read_peak_rss = |node: &NodeProcess| {
            parse_peak_rss_bytes(&read_proc_file(&format!("/proc/{}/status", node.pid))?)
        };
        let peak_rss = nodes.iter().map(read_peak_rss).collect::<Result<_, _>>()?;
        Ok(ResourceUsage { peak_rss_bytes_by_node: peak_rss, ..self.usage_until(&now) })
    }

    fn usage_until(&self, now: &Self) -> ResourceUsage {
        let elapsed = now.taken_at.duration_since(self.taken_at).as_secs_f64().max(0.001);
        let seconds_between =
            |before: u64, after: u64| after.saturating_sub(before) as f64 / CPU_TICKS_PER_SECOND;
        let cpu_secs_by_node: Vec<(String, f64)> = self
            .node_ticks
            .iter()
            .zip(&now.node_ticks)
            .map(|((name, before), (_, after))| (name.clone(), seconds_between(*before, *after)))
            .collect();
        let bench_process_cpu_secs = seconds_between(self.bench_process_ticks, now.bench_process_ticks);
        let attributed_secs =
            bench_process_cpu_secs + cpu_secs_by_node.iter().map(|(_, seconds)| seconds).sum::<f64>();
        let busy_cpu_secs = seconds_between(self.machine_ticks.busy_ticks, now.machine_ticks.busy_ticks);
        let idle_secs = seconds_between(self.machine_ticks.idle_ticks, now.machine_ticks.idle_ticks);
        let stolen_secs = seconds_between(self.machine_ticks.steal_ticks, now.machine_ticks.steal_ticks);
        ResourceUsage {
            cpu_secs_by_node,
            peak_rss_bytes_by_node: Vec::new(),
            bench_process_cpu_secs,
            cores_used_by_other_processes: ((busy_cpu_secs - attributed_secs) / elapsed).max(0.0),
            cpu_steal_cores: stolen_secs / elapsed,
            idle_cpu_fraction: idle_secs / (idle_secs + busy_cpu_secs + stolen_secs).max(0.001),
            elapsed: now.taken_at.duration_since(self.taken_at),
        }
    }
}

/// The write counters of a block device.
#[derive(Clone, Copy, Debug)]
pub struct DiskWriteCounters {
    taken_at: Instant,
    write_operations: u64,
    sectors_written: u64,
}

/// The writes of a block device per second, by any process.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct DiskWriteRate {
    #[serde(rename = "operations")]
    pub operations_per_sec: f64,
    #[serde(rename = "bytes")]
    pub bytes_per_sec: f64,
}

impl DiskWriteCounters {
    /// Reads the counters of the device that holds `dir`. Returns `None` if its file system has no single device.
    pub fn capture(dir: &Path) -> Option<Self> {
        let device = std::fs::metadata(dir).ok()?.dev();
        let path = format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
        let text = std::fs::read_to_string(path).ok()?;
        let field = |index| text.split_whitespace().nth(index)?.parse::<u64>().ok();
        Some(Self { taken_at: Instant::now(), write_operations: field(4)?, sectors_written: field(6)? })
    }

    /// Returns the write rate since this snapshot.
    pub fn write_rate_until_now(self, dir: &Path) -> Option<DiskWriteRate> {
        let now = Self::capture(dir)?;
        let seconds = now.taken_at.duration_since(self.taken_at).as_secs_f64().max(0.001);
        Some(DiskWriteRate {
            operations_per_sec: now.write_operations.saturating_sub(self.write_operations) as f64 / seconds,
            bytes_per_sec: now.sectors_written.saturating_sub(self.sectors_written) as f64 * 512.0 / seconds,
        })
    }
}

/// Prints a line such as `phase publish 101,102` with the servers' process IDs, if `MERIDIAN_BENCH_PHASES` is set.
/// `profiles/profile.sh` records the servers from the start of one phase to the start of the next.
pub fn print_phase_for_profiler(phase: &str, nodes: &[NodeProcess]) {
    if std::env::var_os("MERIDIAN_BENCH_PHASES").is_some() {
        let pids: Vec<String> = nodes.iter().map(|node| node.pid.to_string()).collect();
        eprintln!("phase {phase} {}", pids.join(","));
    }
}

/// Resets the nodes' peak memory, so that the warm-up is not included.
///
/// # Errors
/// Fails if /proc cannot be written.
pub fn reset_peak_rss(nodes: &[NodeProcess]) -> Result<(), BenchError> {
    nodes.iter().try_for_each(|node| {
        let path = format!("/proc/{}/clear_refs", node.pid);
        std::fs::write(&path, "5").map_err(wrap_io_error(format!("write {path}")))
    })
}

/// Returns a process's current resident memory.
///
/// # Errors
/// Fails if /proc cannot be read.
pub fn resident_bytes(pid: u32) -> Result<u64, BenchError> {
    parse_memory_bytes(&read_proc_file(&format!("/proc/{pid}/status"))?, "VmRSS")
}

/// Returns a running process's peak resident memory.
///
/// # Errors
/// Fails if /proc cannot be read.
pub fn peak_resident_bytes(pid: u32) -> Result<u64, BenchError> {
    parse_peak_rss_bytes(&read_proc_file(&format!("/proc/{pid}/status"))?)
}

/// Returns the bytes that a process has read from disk, excluding page cache hits.
///
/// # Errors
/// Fails if /proc cannot be read.
pub fn disk_bytes_read(pid: u32) -> Result<u64, BenchError> {
    read_io_counter(pid, "read_bytes: ")
}

/// Returns the bytes that a process has written to disk.
///
/// # Errors
/// Fails if /proc cannot be read.
pub fn disk_bytes_written(pid: u32) -> Result<u64, BenchError> {
    read_io_counter(pid, "write_bytes: ")
}

fn read_io_counter(pid: u32, name: &str) -> Result<u64, BenchError> {
    let text = read_proc_file(&format!("/proc/{pid}/io"))?;
    let bytes = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    bytes.ok_or_else(|| BenchError::other(format!("/proc/PID/io has no {name}")))
}

fn read_proc_file(path: &str) -> Result<String, BenchError> {
    std::fs::read_to_string(path).map_err(wrap_io_error(format!("read {path}; did a node end?")))
}

/// Parses user plus system ticks from /proc/PID/stat. The process name in parentheses may contain any character.
fn parse_process_cpu_ticks(stat: &str) -> Result<u64, BenchError> {
    let fields = stat.rsplit_once(')').map(|(_, rest)| rest.split_whitespace().collect::<Vec<_>>());
    // `utime` and `stime` are fields 14 and 15 of the line, so indexes 11 and 12 after the process name.
    let parse_field = |index: usize| fields.as_ref()?.get(index)?.parse::<u64>().ok();
    let cpu_ticks = parse_field(11).zip(parse_field(12)).map(|(user, system)| user + system);
    cpu_ticks.ok_or_else(|| BenchError::other(format!("/proc/PID/stat has no times in it: {stat}")))
}

fn parse_machine_ticks(stat: &str) -> Result<MachineCpuTicks, BenchError> {
    let line = stat.lines().find_map(|line| line.strip_prefix("cpu "));
    let fields: Vec<u64> =
        line.into_iter().flat_map(str::split_whitespace).filter_map(|field| field.parse().ok()).collect();
    // The fields are user, nice, system, idle, iowait, irq, softirq and steal. Guest time is included in user.
    match fields[..] {
        [user, nice, system, idle, iowait, irq, softirq, steal_ticks, ..] => Ok(MachineCpuTicks {
            busy_ticks: user + nice + system + irq + softirq,
            idle_ticks: idle + iowait,
            steal_ticks,
        }),
        _ => Err(BenchError::other("/proc/stat has no line of all CPUs")),
    }
}

fn parse_peak_rss_bytes(status: &str) -> Result<u64, BenchError> {
    parse_memory_bytes(status, "VmHWM")
}

fn parse_memory_bytes(status: &str, name: &str) -> Result<u64, BenchError> {
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    let size_kib = line
        .and_then(|line| line.trim().strip_suffix("kB"))
        .and_then(|size_kib| size_kib.trim().parse().ok());
    size_kib
        .map(|size_kib: u64| size_kib * 1024)
        .ok_or_else(|| BenchError::other(format!("/proc/PID/status has no {name}; did a node end?")))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn parses_proc_files() {
        let stat = "17 (a ) b) S 1 17 17 0 -1 4194304 8 0 0 0 250 31 7 7 20 0 9 0 5 6 7";
        assert_eq!(parse_process_cpu_ticks(stat).unwrap(), 281);
        assert!(parse_process_cpu_ticks("17 (x) S 1").is_err());
        let parsed_ticks =
            parse_machine_ticks("cpu  10 2 30 400 5 6 7 8 0 0\ncpu0 1 1 1 1 1 1 1 1 0 0\n").unwrap();
        assert_eq!(parsed_ticks, MachineCpuTicks { busy_ticks: 55, idle_ticks: 405, steal_ticks: 8 });
        assert!(parse_machine_ticks("intr 1").is_err());
        assert_eq!(parse_peak_rss_bytes("VmPeak:\t 9 kB\nVmHWM:\t    1024 kB\n").unwrap(), 1 << 20);
        assert!(parse_peak_rss_bytes("VmPeak:\t 9 kB\n").is_err());
    }

    #[test]
    fn attributes_remaining_cpu_to_others() {
        let started_at = Instant::now();
        let build_snapshot = |seconds, busy_cpu, steal_ticks, bench_process_ticks, node| CpuSnapshot {
            taken_at: started_at + Duration::from_secs(seconds),
            machine_ticks: MachineCpuTicks { busy_ticks: busy_cpu, idle_ticks: 40 * seconds, steal_ticks },
            bench_process_ticks,
            node_ticks: vec![("us-1".to_owned(), node)],
        };
        let usage = build_snapshot(0, 1000, 0, 50, 70).usage_until(&build_snapshot(10, 2500, 100, 250, 1070));
        assert_eq!(usage.cpu_secs_by_node, [("us-1".to_owned(), 10.0)]);
        assert_eq!(
            (
                usage.bench_process_cpu_secs,
                usage.cores_used_by_other_processes,
                usage.cpu_steal_cores,
                usage.idle_cpu_fraction
            ),
            (2.0, 0.3, 0.1, 0.2)
        );
    }

    #[test]
    fn reads_usage_of_own_process() {
        let own = [NodeProcess { name: "own".to_owned(), pid: std::process::id() }];
        let usage = CpuSnapshot::capture(&own).unwrap().usage_until_now(&own).unwrap();
        assert!(usage.peak_rss_bytes_by_node[0] > 0 && usage.cpu_secs_by_node.len() == 1);
        assert!(resident_bytes(std::process::id()).unwrap() > 1 << 20);
        assert!(disk_bytes_read(std::process::id()).unwrap() < 1 << 40);
    }
}
