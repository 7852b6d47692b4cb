//! Tracks which volume files, and which rounds, were released, so that their absence is not reported as damage.

use std::ops::RangeInclusive;

/// Encoded size of one range in a file header.
pub(super) const RUN_BYTES: usize = 32;
/// Maximum number of ranges that fit in a file header.
pub(super) const RUNS_MAX: usize = 126;
/// Ranges are merged once this few slots remain.
const RUNS_LEFT: usize = 26;

/// Consecutive released files and the rounds that they held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The first and the last file.
    pub files: (u64, u64),
    /// The first and the last round.
    pub rounds: (u64, u64),
}

/// All released files, as sorted ranges that do not touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Released(Vec<Run>);

impl Released {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has_file(&self, number: u64) -> bool {
        self.0.iter().any(|run| (run.files.0..=run.files.1).contains(&number))
    }

    /// Returns the files in `from..to` that were not released.
    pub fn others(&self, from: u64, to: u64) -> Vec<RangeInclusive<u64>> {
        let (mut next, mut others) = (from, Vec::new());
        for (first, last) in self.0.iter().map(|run| run.files).filter(|files| files.0 < to) {
            if next < first {
                others.push(next..=first - 1);
            }
            next = next.max(last.saturating_add(1));
        }
        if next < to {
            others.push(next..=to - 1);
        }
        others
    }

    /// Returns the last round of the released range that contains `round`.
    pub(super) fn last_with(&self, round: u64) -> Option<u64> {
        self.0.iter().find(|run| (run.rounds.0..=run.rounds.1).contains(&round)).map(|run| run.rounds.1)
    }

    /// Returns the first round of the next range that starts at or after `round`.
    pub(super) fn next_from(&self, round: u64) -> Option<u64> {
        self.0.iter().map(|run| run.rounds.0).find(|first| *first >= round)
    }

    /// If the list is nearly full, returns the files between the two closest ranges. Releasing them merges those
    /// ranges.
    pub(super) fn between_closest(&self) -> Option<RangeInclusive<u64>> {
        if self.0.len() + RUNS_LEFT < RUNS_MAX {
            return None;
        }
        let between = self.0.windows(2).map(|pair| pair[0].files.1 + 1..=pair[1].files.0 - 1);
        between.min_by_key(|files| files.end() - files.start())
    }

    /// Adds a file with its rounds. Returns `false` if the list is full.
    pub(super) fn add(&mut self, file: u64, rounds: (u64, u64)) -> bool {
        let before = self.0.iter().position(|run| run.files.1 + 1 == file && run.rounds.1 + 1 == rounds.0);
        let after = self.0.iter().position(|run| file + 1 == run.files.0 && rounds.1 + 1 == run.rounds.0);
        match (before, after) {
            (Some(before), Some(after)) => {
                let last = self.0.remove(after);
                (self.0[before].files.1, self.0[before].rounds.1) = (last.files.1, last.rounds.1);
            }
            (Some(before), None) => (self.0[before].files.1, self.0[before].rounds.1) = (file, rounds.1),
            (None, Some(after)) => (self.0[after].files.0, self.0[after].rounds.0) = (file, rounds.0),
            (None, None) if self.0.len() >= RUNS_MAX => return false,
            (None, None) => {
                let at = self.0.partition_point(|run| run.files.0 < file);
                self.0.insert(at, Run { files: (file, file), rounds });
            }
        }
        true
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let numbers = self.0.iter().flat_map(|run| [run.files.0, run.files.1, run.rounds.0, run.rounds.1]);
        numbers.flat_map(u64::to_le_bytes).collect()
    }

    pub(super) fn decode(bytes: &[u8], count: usize) -> Option<Self> {
        let number =
            |bytes: &[u8]| bytes.iter().rev().fold(0u64, |number, byte| number << 8 | u64::from(*byte));
        let run = |run: &[u8]| Run {
            files: (number(&run[..8]), number(&run[8..16])),
            rounds: (number(&run[16..24]), number(&run[24..])),
        };
        Some(Self(bytes.get(..count * RUN_BYTES)?.chunks_exact(RUN_BYTES).map(run).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_follow_each_other_are_one_run() {
        let mut released = Released::default();
        for (file, rounds) in [(3, (20, 29)), (5, (40, 49)), (1, (1, 9)), (4, (30, 39))] {
            assert!(released.add(file, rounds));
        }
        let runs = [Run { files: (1, 1), rounds: (1, 9) }, Run { files: (3, 5), rounds: (20, 49) }];
        assert_eq!(released.0, runs);
        assert_eq!(Released::decode(&released.encode(), 2), Some(released.clone()));
        assert_eq!([1, 2, 4, 6].map(|file| released.has_file(file)), [true, false, true, false]);
        assert_eq!(released.others(1, 8), [2..=2, 6..=7]);
        assert!(released.others(3, 6).is_empty() && released.others(2, 2).is_empty());
        assert_eq!(
            (released.last_with(25), released.last_with(10), released.next_from(10)),
            (Some(49), None, Some(20))
        );
        let many = |file: u64| released.add(2 * file + 10, (100 * file, 100 * file));
        assert!(!(1..200).all(many), "there is room for no more");
        assert_eq!(released.between_closest(), Some(2..=2));
    }
}
