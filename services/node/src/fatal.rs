//! Aborts the process when continuing could break a guarantee.

use meridian_gateway::subscribe::event_filter::is_parser_thread;

/// Logs the error and aborts the process.
pub(crate) fn log_and_abort(description: &str) -> ! {
    tracing::error!(description, "fatal error: aborting the process");
    std::process::abort()
}

/// Makes a panic in any thread abort the process after printing its message. Otherwise a panicked shard task would stop
/// responding while the node appeared healthy. The exception is the thread that parses a client's filter, which holds
/// none of the node's state.
pub fn abort_on_panic() {
    let default_panic_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        default_panic_hook(panic);
        if !is_parser_thread() {
            std::process::abort();
        }
    }));
}
