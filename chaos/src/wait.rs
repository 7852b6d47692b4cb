//! Polls a condition with a timeout.

use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Calls `poll` until it succeeds, and returns its value.
///
/// # Panics
/// The timeout expires. The message includes the last error.
#[track_caller]
pub fn wait_until<T>(description: &str, timeout: Duration, mut poll: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        match poll() {
            Ok(value) => return value,
            Err(last_error) if Instant::now() >= deadline => {
                panic!("{description}: timed out after {timeout:?}; last: {last_error}")
            }
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_first_success() {
        let mut polls = 0;
        let value = wait_until("three looks", Duration::from_secs(10), || {
            polls += 1;
            if polls == 3 { Ok(polls) } else { Err("not yet".to_owned()) }
        });
        assert_eq!(value, 3);
    }

    #[test]
    #[should_panic(expected = "last: nothing there")]
    fn panics_with_last_error_on_timeout() {
        wait_until::<()>("nothing", Duration::from_millis(30), || Err("nothing there".to_owned()));
    }
}
