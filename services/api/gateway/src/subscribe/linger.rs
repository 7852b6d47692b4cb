//! Computes how long a caught-up reader pauses on a stream with many readers, so that new events are delivered in
//! larger groups.

use std::time::Duration;

/// How much each reader of a stream lengthens the pause, which limits the cost of wake-ups. With up to 100 readers, the
/// stream's readers wake at most 20,000 times per second in total.
const LINGER_PER_READER: Duration = Duration::from_micros(50);
const MAX_LINGER: Duration = Duration::from_millis(5);
/// A pause shorter than this is skipped, because this is the timer's resolution.
const MIN_LINGER: Duration = Duration::from_millis(1);

/// Returns how long each reader pauses to let events accumulate, given the number of concurrent readers. Returns `None`
/// if there are too few readers to need a pause.
pub(crate) fn linger_for_reader_count(readers: usize) -> Option<Duration> {
    let linger_time =
        LINGER_PER_READER.saturating_mul(u32::try_from(readers).unwrap_or(u32::MAX)).min(MAX_LINGER);
    (linger_time >= MIN_LINGER).then_some(linger_time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linger_needs_many_readers_and_is_capped() {
        assert!((0..20).all(|readers| linger_for_reader_count(readers).is_none()));
        assert_eq!(linger_for_reader_count(20), Some(MIN_LINGER));
        assert_eq!(linger_for_reader_count(60), Some(Duration::from_millis(3)));
        for reader_count in [100, 1000, usize::MAX] {
            assert_eq!(linger_for_reader_count(reader_count), Some(MAX_LINGER));
        }
    }
}
