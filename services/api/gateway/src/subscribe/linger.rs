//! Computes how long a caught-up reader pauses on a stream with many readers, so that new events are delivered in
//! larger groups.

use std::time::Duration;

/// Pause added per reader of a stream. It caps up to 100 readers at 20,000 wake-ups per second in total, because
/// wake-ups are expensive.
const LINGER_PER_READER: Duration = Duration::from_micros(50);
const MAX_LINGER: Duration = Duration::from_millis(5);
/// The shortest pause worth taking, which is the timer's resolution.
const MIN_LINGER: Duration = Duration::from_millis(1);

/// Returns the pause for each of `readers` readers, or `None` if there are too few to need one.
pub(crate) fn linger_for(readers: usize) -> Option<Duration> {
    let linger = LINGER_PER_READER.saturating_mul(u32::try_from(readers).unwrap_or(u32::MAX)).min(MAX_LINGER);
    (linger >= MIN_LINGER).then_some(linger)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linger_needs_many_readers_and_is_capped() {
        assert!((0..20).all(|readers| linger_for(readers).is_none()));
        assert_eq!(linger_for(20), Some(MIN_LINGER));
        assert_eq!(linger_for(60), Some(Duration::from_millis(3)));
        for reader_count in [100, 1000, usize::MAX] {
            assert_eq!(linger_for(reader_count), Some(MAX_LINGER));
        }
    }
}
