//! How long a reader rests once it has all there is, where many read the same stream: what comes meanwhile comes together. Pure.

use std::time::Duration;

/// For each reader: up to a hundred are woken 20,000 times a second at most, all together. Each time costs several tasks and system calls.
const EACH: Duration = Duration::from_micros(50);
/// The longest rest.
const MOST: Duration = Duration::from_millis(5);
/// Timers know no shorter one.
const LEAST: Duration = Duration::from_millis(1);

/// The rest of each of so many readers; none: they are few.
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
