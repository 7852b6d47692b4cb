//! What gives way to what somebody waits for.

use rustix::process::setpriority_process;

/// The nice value: to a tenth of a core where everybody wants one.
pub(crate) const NICE: i32 = 10;

/// Lets the calling thread go behind all others for as long as it lives. Where this fails they share the cores evenly.
pub fn lower_priority() {
    // Threads have priorities of their own on Linux.
    let _ = setpriority_process(None, NICE);
}
