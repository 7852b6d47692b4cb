//! Checks invariant 6 for the cursor handling of the production state machines: a consumer that reads from its cursor,
//! on any node of any region, receives each lane's events once, in order and without gaps.

use std::collections::BTreeMap;

use meridian_storage::Frame;
use meridian_types::{Lane, Offset};

/// Tracks each consumer's position in each lane.
#[derive(Debug, Default)]
pub struct CursorChecker {
    next_offsets_by_consumer_and_lane: BTreeMap<(usize, Lane), Offset>,
    pub delivered_events: u64,
}

impl CursorChecker {
    pub fn next_offset(&self, consumer: usize, lane: Lane) -> Offset {
        self.next_offsets_by_consumer_and_lane.get(&(consumer, lane)).copied().unwrap_or_default()
    }

    /// Moves a consumer's cursor to `next_offset`, after a node reported that earlier events were deleted.
    pub fn skip_gap(&mut self, consumer: usize, lane: Lane, next_offset: Offset) {
        self.next_offsets_by_consumer_and_lane.insert((consumer, lane), next_offset);
    }

    /// Checks the frames that a node returned for a consumer's cursor, and advances the cursor.
    pub fn check_delivery(
        &mut self,
        consumer: usize,
        lane: Lane,
        frames: &[Frame],
        lane_end: Offset,
    ) -> Result<(), String> {
        let next_offset = self.next_offsets_by_consumer_and_lane.entry((consumer, lane)).or_default();
        for frame in frames {
            let header = &frame.header;
            // Accept a cursor in the middle of a batch: the consumer may have skipped a gap, reported by another node,
            // that ends at that offset.
            if header.lane() != lane || !(header.previous_end()..header.next_offset()).contains(&*next_offset)
            {
                return Err(format!(
                    "consumer {consumer} requested {lane} from {next_offset}, but received {} of {}",
                    header.base_offset,
                    header.lane()
                ));
            }
            *next_offset = header.next_offset();
            self.delivered_events += u64::from(header.event_count);
        }
        if !frames.is_empty() && *next_offset > lane_end {
            return Err(format!(
                "consumer {consumer} was given {lane} up to {next_offset}, which ends at {lane_end}"
            ));
        }
        Ok(())
    }
}
