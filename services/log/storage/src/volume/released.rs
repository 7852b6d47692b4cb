//! Records which volume files were released (deleted or reused after compaction), and which write rounds they held.
//! Recovery then does not report the missing files as damage.

use std::ops::RangeInclusive;

/// Encoded size of one range in a file header.
pub(super) const ENCODED_FILE_RANGE_BYTES: usize = 32;
/// Maximum number of [`ReleasedFileRange`]s that fit in a volume file's header.
pub(super) const MAX_RELEASED_FILE_RANGES: usize = 126;
/// A volume file's header has a limited number of slots for released ranges. When only this many are free, the files
/// between ranges are compacted, so that the ranges merge.
const RELEASED_RANGES_HEADROOM: usize = 26;

/// Consecutive released files and the rounds that they held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReleasedFileRange {
    /// Numbers of the first and last released file.
    pub first_and_last_file: (u64, u64),
    /// Numbers of the first and last write round in the released files.
    pub first_and_last_round: (u64, u64),
}

/// The numbers of all volume files that were released after compaction, as sorted ranges that are neither adjacent nor
/// overlapping.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReleasedFiles(Vec<ReleasedFileRange>);

impl ReleasedFiles {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has_file(&self, number: u64) -> bool {
        self.0
            .iter()
            .any(|range| (range.first_and_last_file.0..=range.first_and_last_file.1).contains(&number))
    }

    /// Returns the files in `from..to` that were not released.
    pub fn unreleased_files(&self, from: u64, to: u64) -> Vec<RangeInclusive<u64>> {
        let (mut next_file, mut unreleased) = (from, Vec::new());
        for (first_file, last_file) in
            self.0.iter().map(|range| range.first_and_last_file).filter(|files| files.0 < to)
        {
            if next_file < first_file {
                unreleased.push(next_file..=first_file - 1);
            }
            next_file = next_file.max(last_file.saturating_add(1));
        }
        if next_file < to {
            unreleased.push(next_file..=to - 1);
        }
        unreleased
    }

    /// Returns the last write round of the range of released files that contains `round`, or `None` if no range
    /// contains it.
    pub(super) fn last_round_of_range_containing(&self, round: u64) -> Option<u64> {
        self.0
            .iter()
            .find(|range| (range.first_and_last_round.0..=range.first_and_last_round.1).contains(&round))
            .map(|range| range.first_and_last_round.1)
    }

    /// Returns the first round of `file`, if a released range starts with that file or ends just before it.
    pub(super) fn first_round_at_boundary(&self, file: u64) -> Option<u64> {
        self.0.iter().find_map(|range| {
            let (files, rounds) = (range.first_and_last_file, range.first_and_last_round);
            if files.0 == file { Some(rounds.0) } else { (files.1 + 1 == file).then_some(rounds.1 + 1) }
        })
    }

    /// Finds the first range of released files whose first write round is `round` or later, and returns that write
    /// round.
    pub(super) fn next_released_round(&self, round: u64) -> Option<u64> {
        self.0.iter().map(|range| range.first_and_last_round.0).find(|first| *first >= round)
    }

    /// Returns the shortest run of unreleased files between two released ranges, or `None` unless the list of ranges is
    /// nearly full. Releasing those files merges the two ranges, which makes room in the list.
    pub(super) fn files_to_compact_for_header_space(&self) -> Option<RangeInclusive<u64>> {
        if self.0.len() + RELEASED_RANGES_HEADROOM < MAX_RELEASED_FILE_RANGES {
            return None;
        }
        let unreleased_ranges = self
            .0
            .windows(2)
            .map(|pair| pair[0].first_and_last_file.1 + 1..=pair[1].first_and_last_file.0 - 1);
        unreleased_ranges.min_by_key(|files| files.end() - files.start())
    }

    /// Records `file` as released, with its first and last write round. Returns `false` if the list of ranges is full.
    pub(super) fn try_add_file(&mut self, file: u64, first_and_last_round: (u64, u64)) -> bool {
        let preceding_index = self.0.iter().position(|range| {
            range.first_and_last_file.1 + 1 == file
                && range.first_and_last_round.1 + 1 == first_and_last_round.0
        });
        let following_index = self.0.iter().position(|range| {
            file + 1 == range.first_and_last_file.0
                && first_and_last_round.1 + 1 == range.first_and_last_round.0
        });
        match (preceding_index, following_index) {
            (Some(preceding_index), Some(following_index)) => {
                let following_range = self.0.remove(following_index);
                (
                    self.0[preceding_index].first_and_last_file.1,
                    self.0[preceding_index].first_and_last_round.1,
                ) = (following_range.first_and_last_file.1, following_range.first_and_last_round.1);
            }
            (Some(preceding_index), None) => {
                (
                    self.0[preceding_index].first_and_last_file.1,
                    self.0[preceding_index].first_and_last_round.1,
                ) = (file, first_and_last_round.1)
            }
            (None, Some(following_index)) => {
                (
                    self.0[following_index].first_and_last_file.0,
                    self.0[following_index].first_and_last_round.0,
                ) = (file, first_and_last_round.0)
            }
            (None, None) if self.0.len() >= MAX_RELEASED_FILE_RANGES => return false,
            (None, None) => {
                let index = self.0.partition_point(|range| range.first_and_last_file.0 < file);
                self.0.insert(
                    index,
                    ReleasedFileRange { first_and_last_file: (file, file), first_and_last_round },
                );
            }
        }
        true
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let range_bounds = self.0.iter().flat_map(|range| {
            [
                range.first_and_last_file.0,
                range.first_and_last_file.1,
                range.first_and_last_round.0,
                range.first_and_last_round.1,
            ]
        });
        range_bounds.flat_map(u64::to_le_bytes).collect()
    }

    pub(super) fn decode(bytes: &[u8], count: usize) -> Option<Self> {
        let decode_u64 =
            |bytes: &[u8]| bytes.iter().rev().fold(0u64, |value, byte| value << 8 | u64::from(*byte));
        let decode_range = |range_bytes: &[u8; ENCODED_FILE_RANGE_BYTES]| ReleasedFileRange {
            first_and_last_file: (decode_u64(&range_bytes[..8]), decode_u64(&range_bytes[8..16])),
            first_and_last_round: (decode_u64(&range_bytes[16..24]), decode_u64(&range_bytes[24..])),
        };
        Some(Self(
            bytes
                .get(..count * ENCODED_FILE_RANGE_BYTES)?
                .as_chunks::<ENCODED_FILE_RANGE_BYTES>()
                .0
                .iter()
                .map(decode_range)
                .collect(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_consecutive_files_into_one_range() {
        let mut released_files = ReleasedFiles::default();
        for (file, rounds) in [(3, (20, 29)), (5, (40, 49)), (1, (1, 9)), (4, (30, 39))] {
            assert!(released_files.try_add_file(file, rounds));
        }
        let ranges = [
            ReleasedFileRange { first_and_last_file: (1, 1), first_and_last_round: (1, 9) },
            ReleasedFileRange { first_and_last_file: (3, 5), first_and_last_round: (20, 49) },
        ];
        assert_eq!(released_files.0, ranges);
        assert_eq!(ReleasedFiles::decode(&released_files.encode(), 2), Some(released_files.clone()));
        assert_eq!([1, 2, 4, 6].map(|file| released_files.has_file(file)), [true, false, true, false]);
        assert_eq!(released_files.unreleased_files(1, 8), [2..=2, 6..=7]);
        assert!(
            released_files.unreleased_files(3, 6).is_empty()
                && released_files.unreleased_files(2, 2).is_empty()
        );
        assert_eq!(
            (
                released_files.last_round_of_range_containing(25),
                released_files.last_round_of_range_containing(10),
                released_files.next_released_round(10)
            ),
            (Some(49), None, Some(20))
        );
        let add_non_adjacent_file =
            |file: u64| released_files.try_add_file(2 * file + 10, (100 * file, 100 * file));
        assert!(!(1..200).all(add_non_adjacent_file), "there is room for no more");
        assert_eq!(released_files.files_to_compact_for_header_space(), Some(2..=2));
    }
}
