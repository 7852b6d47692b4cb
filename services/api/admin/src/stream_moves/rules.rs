//! The decisions of a move: which offsets a copy may skip, whether it matches its source, and how fast it runs. Performs no I/O.

use meridian_wire::v1::CopyChecksum;

const INITIAL_STEP_BYTES: u64 = 16 << 20;
const MAX_STEP_BYTES: u64 = 1 << 30;
const MAX_DISK_HEADROOM_BYTES: u64 = 1 << 30;

/// What one region has of a lane, from the end of the copy on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Availability {
    /// The start of the first retained frame, including its hole.
    pub first_frame: Option<u64>,
    pub lane_end: u64,
    pub trailing_hole: u64,
}

/// Returns the region that has the earliest offset from `from` on, and that offset. No region has the offsets in between.
/// Returns `None` if the copy must wait, because skipping would report a hole or a late frame as a loss.
///
/// The first region decides what the lane contains. The others only supply what it has deleted.
pub(super) fn next_available(from: u64, regions: &[Availability]) -> Option<(usize, u64)> {
    let frames = regions.iter().enumerate().filter_map(|(index, region)| Some((region.first_frame?, index)));
    let first = regions.first()?;
    let deleted_end = first.first_frame.unwrap_or(first.lane_end.saturating_sub(first.trailing_hole));
    if first.first_frame.is_none() && deleted_end <= from {
        return None;
    }
    frames.chain([(deleted_end, 0)]).min().map(|(offset, index)| (index, offset))
}

/// Compares two pages that start at the same offset. Returns the offset up to which the copy has every batch of `source`,
/// or else the offset of the first batch that it lacks.
///
/// Each node compacts its own frames, so below `compacted_before` the copy must only have no gap.
pub(super) fn compare(
    source: &[CopyChecksum],
    copy: &[CopyChecksum],
    compacted_before: u64,
) -> Result<u64, u64> {
    let mut verified_end = 0;
    for batch in source {
        let is_copied = match copy.get(copy.partition_point(|other| other.next_offset <= batch.offset)) {
            None if verified_end > 0 => break,
            None => false,
            Some(other) if batch.offset < compacted_before => other.previous_end <= batch.offset,
            Some(other) => CopyChecksum { previous_end: batch.previous_end, ..*other } == *batch,
        };
        if !is_copied {
            return Err(batch.offset);
        }
        verified_end = batch.next_offset;
    }
    Ok(verified_end)
}

/// Returns the free space that a node needs for the rest of a copy. The headroom shrinks towards the end, because only the
/// switch frees the source.
pub(super) fn required_free_bytes(uncopied_bytes: u64) -> u64 {
    uncopied_bytes.saturating_add(uncopied_bytes.min(MAX_DISK_HEADROOM_BYTES))
}

/// Limits a copy's rate, and raises the limit while the copy does not gain on the publishers.
pub(super) struct Pace {
    /// The bytes that one node may copy or compare in one step.
    pub step_bytes: u64,
    /// The partial steps of the previous round.
    last_partial_steps: u32,
}

impl Default for Pace {
    fn default() -> Self {
        Self { step_bytes: INITIAL_STEP_BYTES, last_partial_steps: u32::MAX }
    }
}

impl Pace {
    pub fn record_round(&mut self, partial_steps: u32) {
        if self.last_partial_steps > 0 && partial_steps >= self.last_partial_steps {
            self.step_bytes = (self.step_bytes * 2).min(MAX_STEP_BYTES);
        }
        self.last_partial_steps = partial_steps;
    }

    /// Whether the last round was short enough to be repeated while the publishers wait.
    pub fn has_caught_up(&self) -> bool {
        self.last_partial_steps == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A region that retains the offsets whose bits are set.
    fn region(retained: u32, lane_end: u64, from: u64) -> Availability {
        Availability {
            first_frame: (from..lane_end).find(|offset| (retained >> offset) & 1 == 1),
            lane_end,
            trailing_hole: 0,
        }
    }

    #[test]
    fn copy_gets_exactly_the_offsets_that_any_region_retains() {
        for (origin, mirror) in (0..64_u32).flat_map(|origin| (0..64_u32).map(move |mirror| (origin, mirror)))
        {
            for mirror_end in 0..=6 {
                let (mut end, mut copied) = (0, 0_u32);
                while end < 6 {
                    let regions = [region(origin, 6, end), region(mirror, mirror_end, end)];
                    let (index, offset) = next_available(end, &regions).unwrap();
                    let has_frame = regions[index].first_frame == Some(offset);
                    copied |= u32::from(has_frame) << offset;
                    end = offset + u64::from(has_frame);
                }
                assert_eq!(copied, origin | (mirror & ((1 << mirror_end) - 1)));
            }
        }
    }

    #[test]
    fn copy_waits_at_a_trailing_hole_and_ignores_a_mirror_past_its_origin() {
        let compacted = Availability { trailing_hole: 4, ..region(0, 6, 2) };
        assert_eq!([0, 2].map(|from| next_available(from, &[compacted])), [Some((0, 2)), None]);
        assert_eq!(next_available(3, &[region(0b111, 3, 3), region(0b1111, 4, 3)]), None);
    }

    fn batch(previous_end: u64, offset: u64, crc: u32) -> CopyChecksum {
        CopyChecksum { previous_end, offset, next_offset: offset + 1, hlc: offset, crc }
    }

    #[test]
    fn only_compaction_excuses_a_missing_or_different_batch() {
        let source = [batch(0, 0, 7), batch(1, 1, 8), batch(2, 2, 9)];
        assert_eq!([3, 2, 0].map(|count| compare(&source, &source[..count], 0)), [Ok(3), Ok(2), Err(0)]);
        let (changed, hole, gap) = ([source[0], batch(1, 1, 0)], [batch(0, 2, 9)], [batch(2, 2, 9)]);
        assert_eq!([1, 2].map(|horizon| compare(&source, &changed, horizon)), [Err(1), Ok(2)]);
        assert_eq!([1, 2].map(|horizon| compare(&source, &hole, horizon)), [Err(1), Ok(3)]);
        assert_eq!(compare(&source, &gap, 3), Err(0));
    }

    #[test]
    fn copy_overtakes_fast_publishers_and_keeps_its_limit_for_slow_ones() {
        for (bytes_per_step, keeps_limit) in [(1 << 20, true), (100 << 20, false)] {
            let (mut pace, mut backlog) = (Pace::default(), 10_u64 << 30);
            let has_caught_up = (0..100).any(|_| {
                let partial_steps = backlog / pace.step_bytes;
                pace.record_round(partial_steps as u32);
                backlog = (partial_steps + 1) * bytes_per_step;
                pace.has_caught_up()
            });
            assert_eq!((has_caught_up, pace.step_bytes == INITIAL_STEP_BYTES), (true, keeps_limit));
        }
    }
}
