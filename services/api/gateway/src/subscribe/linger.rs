//! Computes a subscription's linger time. On a stream with many readers, a reader that has caught up pauses briefly, so
//! that each delivery carries more events.

use std::time::Duration;

/// How much each reader of a stream lengthens the pause, which limits the cost of wake-ups. With up to 100 readers, the
/// stream's readers wake at most 20,000 times per second in total.
const BATCHING_DELAY_PER_READER: Duration = Duration::from_micros(50);
const MAX_BATCHING_DELAY: Duration = Duration::from_millis(5);
/// A pause shorter than this is skipped, because this is the timer's resolution.
const MIN_BATCHING_DELAY: Duration = Duration::from_millis(1);

/// Returns how long each reader pauses to let events accumulate, given the number of concurrent readers. Returns `None`
/// if there are too few readers to need a pause.
pub(crate) fn batching_delay_for_readers(readers: usize) -> Option<Duration> {
    let linger_time = BATCHING_DELAY_PER_READER
        .saturating_mul(u32::try_from(readers).unwrap_or(u32::MAX))
        .min(MAX_BATCHING_DELAY);
    (linger_time >= MIN_BATCHING_DELAY).then_some(linger_time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linger_needs_many_readers_and_is_capped() {
        assert!((0..20).all(|readers| batching_delay_for_readers(readers).is_none()));
        assert_eq!(batching_delay_for_readers(20), Some(MIN_BATCHING_DELAY));
        assert_eq!(batching_delay_for_readers(60), Some(Duration::from_millis(3)));
        for reader_count in [100, 1000, usize::MAX] {
            assert_eq!(batching_delay_for_readers(reader_count), Some(MAX_BATCHING_DELAY));
        }
    }
}
