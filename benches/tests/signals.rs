//! Checks that a signal ends a run cleanly.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

fn interrupt_second_trial(signal: Signal) {
    let dir = tempfile::tempdir().unwrap();
    let (data_dir, report_path) = (dir.path().join("data"), dir.path().join("report.md"));
    let mut bench = Command::new(env!("CARGO_BIN_EXE_meridian-benches"))
        .args(["--quick", "--only", "alone-sync", "--case", "meridian"])
        .args(["--turns", "100", "--seconds", "0.2", "--disk-gb", "1"])
        .arg("--data")
        .arg(&data_dir)
        .arg("--out")
        .arg(&report_path)
        .env("MERIDIAN_BIN", meridian_chaos_live::binary::find_or_build_meridian().unwrap())
        .env("MERIDIAN_BENCH_PHASES", "1")
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut log, mut server_pids) = (String::new(), Vec::new());
    for line in BufReader::new(bench.stderr.take().unwrap()).lines().map(Result::unwrap) {
        if let Some(pid) = line.strip_prefix("phase publish ") {
            server_pids.push(pid.to_owned());
            if server_pids.len() == 2 {
                kill(Pid::from_raw(i32::try_from(bench.id()).unwrap()), signal).unwrap();
            }
        }
        log += &(line + "\n");
    }
    assert_eq!(bench.wait().unwrap().code(), Some(128 + signal as i32), "{log}");
    assert!(!log.contains("panicked"), "{log}");
    assert!(server_pids.iter().all(|pid| !Path::new("/proc").join(pid).exists()), "{log}");
    assert!(!data_dir.exists(), "{log}");
    let report = std::fs::read_to_string(report_path).unwrap();
    assert!(
        report.contains("interrupted") && report.contains("events/s") && !report.contains("failed"),
        "{report}"
    );
}

#[test]
fn sigterm_stops_servers_removes_data_and_keeps_results() {
    interrupt_second_trial(Signal::SIGTERM);
}

#[test]
fn sigint_stops_servers_removes_data_and_keeps_results() {
    interrupt_second_trial(Signal::SIGINT);
}
