//! Collects the details of the machine and the commit that a run was measured on.

use std::hash::{DefaultHasher, Hasher as _};
use std::hint::black_box;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// The environment of a benchmark run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineInfo {
    /// Model name from /proc/cpuinfo.
    #[serde(rename = "cpu")]
    pub cpu_model: String,
    pub cores: usize,
    /// `MemTotal` from /proc/meminfo.
    pub memory_kib: u64,
    /// Kernel release.
    #[serde(rename = "kernel")]
    pub kernel_release: String,
    /// File system type of the data directory.
    #[serde(rename = "file_system")]
    pub file_system_type: String,
    /// The 1, 5 and 15 minute load averages before the run.
    #[serde(rename = "load")]
    pub load_averages: String,
    /// Compiler version.
    #[serde(rename = "rustc")]
    pub rustc_version: String,
    /// Abbreviated git commit, with a note if the tree has uncommitted changes.
    #[serde(rename = "commit")]
    pub git_commit: String,
    /// Start time of the run in UTC.
    #[serde(rename = "date")]
    pub run_started_at: String,
}

const UNKNOWN_VALUE_TEXT: &str = "not known";

impl MachineInfo {
    /// Inspects the machine. Values that cannot be determined are reported as "not known".
    pub fn detect(dir: &Path) -> Self {
        let read_file_or_empty = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_path_buf());
        let load = read_file_or_empty("/proc/loadavg");
        Self {
            cpu_model: find_proc_field(&read_file_or_empty("/proc/cpuinfo"), "model name")
                .unwrap_or(UNKNOWN_VALUE_TEXT)
                .to_owned(),
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            memory_kib: find_proc_field(&read_file_or_empty("/proc/meminfo"), "MemTotal")
                .and_then(|text| text.split_whitespace().next()?.parse().ok())
                .unwrap_or(0),
            kernel_release: text_or_unknown(read_file_or_empty("/proc/sys/kernel/osrelease").trim()),
            file_system_type: text_or_unknown(
                find_file_system_type(&read_file_or_empty("/proc/mounts"), &dir).unwrap_or_default(),
            ),
            load_averages: text_or_unknown(load.splitn(4, ' ').take(3).collect::<Vec<_>>().join(" ").trim()),
            rustc_version: first_output_line("rustc", &["--version"])
                .unwrap_or_else(|| UNKNOWN_VALUE_TEXT.to_owned()),
            git_commit: describe_git_commit(),
            run_started_at: jiff::Timestamp::now().strftime("%Y-%m-%d %H:%M UTC").to_string(),
        }
    }
}

/// Returns the bytes per second that one core hashes at the moment. On a shared host, this varies with the other tenants' load.
pub fn measure_cpu_speed() -> f64 {
    const CPU_SPEED_SAMPLE_DURATION: Duration = Duration::from_millis(10);
    let sample = |_| {
        let (started, mut hasher, mut bytes) = (Instant::now(), DefaultHasher::new(), 0.0);
        while started.elapsed() < CPU_SPEED_SAMPLE_DURATION {
            hasher.write(black_box(&[0; 4096]));
            bytes += 4096.0;
        }
        black_box(hasher.finish());
        bytes / started.elapsed().as_secs_f64()
    };
    // The best sample is the one that this machine's own processes disturbed least.
    (0..3).map(sample).fold(0.0, f64::max)
}

fn text_or_unknown(text: &str) -> String {
    if text.is_empty() { UNKNOWN_VALUE_TEXT.to_owned() } else { text.to_owned() }
}

/// Runs `program` and returns the first line of its output, or `None` if it fails.
fn first_output_line(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.lines().next().unwrap_or_default().to_owned())
}

fn describe_git_commit() -> String {
    let Some(commit) = first_output_line("git", &["rev-parse", "--short=12", "HEAD"]) else {
        return UNKNOWN_VALUE_TEXT.to_owned();
    };
    match first_output_line("git", &["status", "--porcelain", "--untracked-files=no"]) {
        Some(first_change) if first_change.is_empty() => commit,
        Some(_) => format!("{commit}, with uncommitted changes"),
        None => format!("{commit}, with uncommitted changes or not"),
    }
}

/// Finds the line of the form `name : value` in the text of a `/proc` file, and returns the value.
fn find_proc_field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| {
        let (key, value) = line.split_once(':')?;
        (key.trim() == name).then(|| value.trim())
    })
}

/// Returns the file system type of the deepest mount point that contains `dir`. If several mounts share that mount
/// point, the last one in `mounts` is used.
fn find_file_system_type<'a>(mounts: &'a str, dir: &Path) -> Option<&'a str> {
    let mounts = mounts.lines().filter_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        Some((Path::new(fields.next()?), fields.next()?))
    });
    let enclosing_mounts = mounts.filter(|(mount_point, _)| dir.starts_with(mount_point));
    enclosing_mounts.max_by_key(|(mount_point, _)| mount_point.components().count()).map(|(_, kind)| kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_files() {
        let cpuinfo = "processor\t: 0\nmodel name\t: A Processor @ 2.50GHz\nmodel\t: 7\n";
        assert_eq!(find_proc_field(cpuinfo, "model name"), Some("A Processor @ 2.50GHz"));
        assert_eq!(find_proc_field(cpuinfo, "MemTotal"), None);
        let mounts = "rootfs / rootfs rw 0 0\n/dev/a / ext4 rw 0 0\n/dev/b /var/lib xfs rw 0 0\n/dev/c /var/lib2 btrfs rw 0 0\n";
        assert_eq!(find_file_system_type(mounts, Path::new("/var/lib/x")), Some("xfs"));
        assert_eq!(find_file_system_type(mounts, Path::new("/home")), Some("ext4"));
        assert_eq!(find_file_system_type("", Path::new("/")), None);
    }
}
