//! Measures how late the last steps of an erasure are: compacting the bucket, and rewriting the volume's files. Performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::{StreamId, Timestamp};

#[derive(Default)]
pub(super) struct ErasureDelays {
    /// The generation that each stream's segments have yet to reach, and when that was first seen.
    awaited_generations: BTreeMap<StreamId, (u64, Timestamp)>,
    dead_since_by_file: BTreeMap<u64, Timestamp>,
}

fn age(since: Timestamp, now: Timestamp) -> Duration {
    Duration::from_millis(now.0.saturating_sub(since.0))
}

impl ErasureDelays {
    /// Returns how long the segments have been behind one generation. Later generations do not restart that time.
    pub fn of_bucket(&mut self, stream: StreamId, reached: u64, generation: u64, now: Timestamp) -> Duration {
        let awaited = self.awaited_generations.remove(&stream).filter(|(awaited, _)| reached < *awaited);
        let Some(awaited) = awaited.or((reached < generation).then_some((generation, now))) else {
            return Duration::ZERO;
        };
        self.awaited_generations.insert(stream, awaited);
        age(awaited.1, now)
    }

    /// Returns the age of the oldest dead data. A file without a time keeps its previous one, or else counts from `now`.
    pub fn of_volume(&mut self, files: Vec<(u64, Option<Timestamp>)>, now: Timestamp) -> Duration {
        let known = std::mem::take(&mut self.dead_since_by_file);
        let files =
            files.into_iter().map(|(file, since)| (file, since.or(known.get(&file).copied()).unwrap_or(now)));
        self.dead_since_by_file = files.collect();
        self.dead_since_by_file.values().min().map_or(Duration::ZERO, |since| age(*since, now))
    }

    pub fn retain_streams(&mut self, exists: impl Fn(&StreamId) -> bool) {
        self.awaited_generations.retain(|stream, _| exists(stream));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_is_late_until_it_reaches_the_awaited_generation() {
        let mut delays = ErasureDelays::default();
        for (reached, generation, now, expected) in
            [(1, 2, 10, 0), (1, 3, 30, 20), (2, 3, 40, 0), (2, 3, 45, 5), (3, 3, 90, 0)]
        {
            assert_eq!(
                delays.of_bucket(StreamId(1), reached, generation, Timestamp(now)).as_millis(),
                expected
            );
        }
    }

    #[test]
    fn volume_is_as_late_as_its_oldest_file() {
        let mut delays = ErasureDelays::default();
        let mut age_at = |now, files| delays.of_volume(files, Timestamp(now)).as_millis();
        assert_eq!(age_at(50, vec![(1, Some(Timestamp(10))), (2, None)]), 40);
        assert_eq!(age_at(60, vec![(1, None), (2, None)]), 50);
        assert_eq!(age_at(70, vec![(2, None)]), 20);
        assert_eq!(age_at(80, Vec::new()), 0);
    }
}
