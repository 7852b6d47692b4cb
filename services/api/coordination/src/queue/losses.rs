//! Records a work queue's lost events: the offsets in a lane that were deleted before a worker handled them.

use meridian_types::Offset;
use meridian_wire::v1;

/// Maximum number of lost offset ranges per lane. Small, because the ranges are repeated in every stored record of the
/// lane's progress.
const MAX_LOST_RANGES_PER_LANE: usize = 32;

/// Whether the event at an offset in [`LostEvents`] was certainly lost, or only possibly lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossCertainty {
    Certain,
    /// The offset may have been lost. It lies in a range that was merged from several losses, and so also contains
    /// handled events.
    Possible,
}

/// An exact count of lost offsets, and their ranges. Beyond [`MAX_LOST_RANGES_PER_LANE`] the oldest ranges are merged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LostEvents {
    count: u64,
    /// Half-open offset ranges in ascending order.
    offset_ranges: Vec<(u64, u64)>,
    is_first_range_merged: bool,
}

impl LostEvents {
    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn add(&mut self, start_offset: u64, end_offset: u64) {
        self.count += Offset(end_offset).count_since(Offset(start_offset));
        let index = self.offset_ranges.partition_point(|(_, end)| *end < start_offset);
        match self.offset_ranges.get_mut(index) {
            Some(range) if range.0 <= end_offset => {
                *range = (range.0.min(start_offset), range.1.max(end_offset))
            }
            _ => self.offset_ranges.insert(index, (start_offset, end_offset)),
        }
        if self.offset_ranges.len() > MAX_LOST_RANGES_PER_LANE {
            self.offset_ranges[0].1 = self.offset_ranges.remove(1).1;
            self.is_first_range_merged = true;
        }
    }

    pub fn loss_at(&self, offset: u64) -> Option<LossCertainty> {
        let index = self
            .offset_ranges
            .iter()
            .position(|(start_offset, end_offset)| (*start_offset..*end_offset).contains(&offset))?;
        Some(if index == 0 && self.is_first_range_merged {
            LossCertainty::Possible
        } else {
            LossCertainty::Certain
        })
    }

    pub fn memory_bytes(&self) -> usize {
        size_of_val(&self.offset_ranges[..])
    }

    /// Returns the stored form, or `None` if no event was lost.
    pub fn to_stored(&self) -> Option<v1::StoredLosses> {
        (self.count > 0).then(|| v1::StoredLosses {
            count: self.count,
            ranges: self
                .offset_ranges
                .iter()
                .flat_map(|(start_offset, end_offset)| [*start_offset, *end_offset])
                .collect(),
            merged: self.is_first_range_merged,
        })
    }

    pub fn from_stored(stored: &v1::StoredLosses) -> Self {
        let offset_ranges = stored
            .ranges
            .as_chunks::<2>()
            .0
            .iter()
            .map(|[start_offset, end_offset]| (*start_offset, *end_offset))
            .collect();
        Self { count: stored.count, offset_ranges, is_first_range_merged: stored.merged }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_stays_exact_when_ranges_merge() {
        let mut losses = LostEvents::default();
        losses.add(0, 2);
        losses.add(2, 3);
        assert_eq!((losses.loss_at(2), losses.loss_at(3)), (Some(LossCertainty::Certain), None));
        (1..=MAX_LOST_RANGES_PER_LANE as u64).for_each(|range| losses.add(range * 10, range * 10 + 1));
        assert_eq!(
            (losses.count(), losses.offset_ranges.len()),
            (3 + MAX_LOST_RANGES_PER_LANE as u64, MAX_LOST_RANGES_PER_LANE)
        );
        let loss_statuses = [5, 10, 15, 20].map(|offset| losses.loss_at(offset));
        assert_eq!(
            loss_statuses,
            [
                Some(LossCertainty::Possible),
                Some(LossCertainty::Possible),
                None,
                Some(LossCertainty::Certain)
            ]
        );
        assert_eq!(LostEvents::from_stored(&losses.to_stored().unwrap()), losses);
    }
}
