//! Lets a new backup fill the gaps in earlier backups. Missing events can become readable later, when a skipped
//! transaction commits or a region comes back.
//!
//! Packs are append-only, so filling such a gap means copying the stream again, starting at the pack that records the
//! gap.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use meridian_sdk::{Client, ConsumeError, ConsumerOptions, Gap, StartFrom, StoredItem};
use meridian_types::{Cursor, Offset};
use tokio::time::timeout;

use crate::homes::nearest_valid_cursor;
use crate::manifest::StreamEntry;
use crate::pack::{LaneGap, LaneKey};

/// The number of lanes that are checked concurrently. Each check is a subscription.
const MAX_CONCURRENT_LANE_CHECKS: usize = 16;

/// Returns, for each lane, the first gap in `earlier_entry` whose events have since become readable. Returns `None` if
/// a check failed or timed out. `end_cursor` is the end of the stream.
pub(crate) async fn find_gaps_now_readable(
    client: &Client,
    earlier_entry: &StreamEntry,
    end_cursor: &Cursor,
    check_timeout: Duration,
) -> Option<Vec<LaneGap>> {
    let mut lanes: BTreeMap<LaneKey, Vec<LaneGap>> = BTreeMap::new();
    for gap in &earlier_entry.gaps {
        lanes.entry(gap.lane).or_default().push(gap.clone());
    }
    let lane_checks = lanes.into_values().map(|gaps| async move {
        let mut unreadable_end_offset = Offset::ZERO;
        for gap in gaps {
            // Skip gaps that an earlier check has already shown to be unreadable, for example because retention
            // deleted them.
            if gap.next_offset <= unreadable_end_offset {
                continue;
            }
            let gap_check =
                Box::pin(find_unreadable_range_end(client, &earlier_entry.name, &gap, end_cursor));
            match timeout(check_timeout, gap_check).await.ok()?.ok()? {
                Some(offset) => unreadable_end_offset = offset,
                None => return Some(Some(gap)),
            }
        }
        Some(None)
    });
    let mut lane_checks = std::pin::pin!(stream::iter(lane_checks).buffered(MAX_CONCURRENT_LANE_CHECKS));
    let mut filled_gaps = Vec::new();
    while let Some(result) = lane_checks.next().await {
        filled_gaps.extend(result?);
    }
    Some(filled_gaps)
}

/// Checks whether a gap is still unreadable. Returns the offset at which the unreadable range ends, which is at or
/// after the end of the gap. Returns `None` if any event in the gap is now readable.
async fn find_unreadable_range_end(
    client: &Client,
    stream: &str,
    gap: &LaneGap,
    end_cursor: &Cursor,
) -> Result<Option<Offset>, ConsumeError> {
    let (lane, mut from) = (gap.lane.to_lane(end_cursor.stream), end_cursor.clone());
    from.set(lane.origin, lane.partition, gap.first_offset);
    let open = |from| {
        client
            .consumer(stream, ConsumerOptions { from: StartFrom::Cursor(from), ..ConsumerOptions::default() })
    };
    let mut consumer = open(from)?;
    loop {
        let item = consumer.next_batch().await;
        // In a home stream, rewinding one lane requires rewinding the lanes of later homes too. Retry from the cursor
        // that the server suggests.
        if let Some(cursor) = item.as_ref().err().and_then(nearest_valid_cursor) {
            consumer = open(cursor)?;
            continue;
        }
        let reached_offset = match item? {
            StoredItem::Batch(batch) if batch.lane == lane && batch.base < gap.next_offset => {
                return Ok(None);
            }
            StoredItem::Batch(batch) if batch.lane == lane => batch.base,
            StoredItem::Gap(reported_gap) if reported_gap.lane == lane => reported_gap.next,
            StoredItem::Mark(mark) if mark.caught_up => gap.next_offset,
            StoredItem::Mark(mark) => mark.cursor.next(lane.origin, lane.partition),
            StoredItem::Batch(_) | StoredItem::Gap(_) => continue,
        };
        if reached_offset >= gap.next_offset {
            return Ok(Some(reached_offset));
        }
    }
}

/// Returns whether `gap`, found while copying the stream again, overlaps events that the earlier backup contains.
pub(crate) fn overlaps_backed_up_events(earlier_entry: &StreamEntry, gap: &Gap) -> bool {
    let lane = LaneKey::from(gap.lane);
    let Some(entry) = earlier_entry.lanes.iter().find(|entry| entry.lane == lane) else { return false };
    let known_gaps = earlier_entry.gaps.iter().filter(|known| known.lane == lane);
    let first_backed_up_offset = known_gaps.fold(gap.first, |offset, known| {
        if known.first_offset <= offset { offset.max(known.next_offset) } else { offset }
    });
    first_backed_up_offset < gap.next.min(entry.end_position.next_offset)
}
