//! Computes how long a caught-up reader pauses on a stream with many readers, so that new events are delivered in
//! larger groups.

use std::time::Duration;

/// Limits up to 100 readers to 20,000 wake-ups per second in total. Each wake-up costs several task switches and system
/// calls.
const EACH: Duration = Duration::from_micros(50);
const MOST: Duration = Duration::from_millis(5);
/// The resolution of the timer.
const LEAST: Duration = Duration::from_millis(1);

/// Returns the pause for each of `readers` readers, or `None` if there are too few to need one.
pub(crate) fn rest(readers: usize) -> Option<Duration> {
    let rest = EACH.saturating_mul(u32::try_from(readers).unwrap_or(u32::MAX)).min(MOST);
    (rest >= LEAST).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_readers_do_not_rest_and_none_rests_for_long() {
        assert!((0..20).all(|readers| rest(readers).is_none()));
        assert_eq!(rest(20), Some(LEAST));
        assert_eq!(rest(60), Some(Duration::from_millis(3)));
        for many in [100, 1000, usize::MAX] {
            assert_eq!(rest(many), Some(MOST));
        }
    }
}
