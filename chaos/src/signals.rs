//! Signals and inspects processes, including those that are not children of the test.

use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Returns whether a process exists, even as a zombie. A killed process is a zombie while its threads still hold its
/// files, so it counts as gone only once its parent has reaped it.
pub(crate) fn process_exists(pid: u32) -> bool {
    Path::new(&format!("/proc/{pid}")).exists()
}

/// Whether every thread of a process is stopped.
pub(crate) fn is_process_stopped(pid: u32) -> bool {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    threads.flatten().all(|thread| match std::fs::read_to_string(thread.path().join("stat")) {
        // In `/proc/PID/task/TID/stat`, the state follows the command name, which may contain any character, so split
        // from the right.
        Ok(stat) => stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T')),
        // The thread has just exited.
        Err(_) => true,
    })
}

/// Returns whether `pid` is the node with this configuration file. The PID alone may have been reused.
pub(crate) fn is_node_process(pid: u32, config: &Path) -> bool {
    let cmdline = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let config = config.as_os_str().as_encoded_bytes();
    cmdline.split(|byte| *byte == 0).any(|argument| argument == config)
}

/// Sends a signal to a process that the test started.
pub(crate) fn send_signal(pid: u32, signal: Signal) {
    if let Ok(pid) = i32::try_from(pid) {
        // Ignore errors, because the process may have just exited.
        let _ = kill(Pid::from_raw(pid), signal);
    }
}
