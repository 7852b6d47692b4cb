//! Lowers the scheduling priority of background threads.

use rustix::process::setpriority_process;

/// Nice value that gives a thread about a tenth of a contended core.
pub(crate) const BACKGROUND_NICE_VALUE: i32 = 10;

/// Permanently lowers the calling thread's priority. On failure the thread keeps normal priority.
pub fn lower_thread_priority() {
    // On Linux, priorities are per thread.
    let _ = setpriority_process(None, BACKGROUND_NICE_VALUE);
}
