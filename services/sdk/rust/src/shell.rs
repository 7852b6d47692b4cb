//! Small helpers for the client's background tasks: time, pending calls and the host name.

use std::time::{Duration, Instant};

use futures::future::BoxFuture;

/// Caps configured durations, so that adding them to an `Instant` cannot overflow.
pub(crate) const MAX_CONFIGURED_DURATION: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Returns the current time on Tokio's clock, which tests can advance.
pub(crate) fn tokio_now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Awaits `call` and clears it. Never completes if it is `None`. Cancel safe.
pub(crate) async fn await_and_clear<T>(call: &mut Option<BoxFuture<'static, T>>) -> T {
    match call {
        None => std::future::pending().await,
        Some(future) => {
            let output = future.await;
            *call = None;
            output
        }
    }
}

/// Converts a duration to milliseconds for the wire, saturating at `u64::MAX`.
pub(crate) fn to_wire_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the name of the machine or pod, for display.
pub(crate) fn hostname() -> String {
    let name = std::env::var("HOSTNAME").ok();
    let name = name.or_else(|| std::fs::read_to_string("/proc/sys/kernel/hostname").ok());
    name.unwrap_or_default().trim().to_owned()
}
