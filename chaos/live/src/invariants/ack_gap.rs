//! Measures the longest time that a publisher waited for an ack on one lane. The result is reported but is not an
//! invariant.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use super::parse_event_id;
use crate::record::{HistoryEntry, HistoryEntryKind};

/// The name suffix that identifies SDK publishers. Raw gRPC publishers are excluded from the ack gap, because they send
/// and wait differently.
const SDK_PUBLISHER_NAME_SUFFIX: &str = "/0";

/// Returns the longest time that an SDK publisher had a pending event in a lane without getting a response there. Lanes
/// are measured separately, because other leaders keep acknowledging while one is down.
pub fn longest_ack_gap(entries: &[HistoryEntry]) -> Duration {
    let lane_by_event: HashMap<&str, &str> = entries
        .iter()
        .filter_map(|entry| match &entry.kind {
            HistoryEntryKind::PublishAcked { event_id, lane, .. } => Some((event_id.as_str(), lane.as_str())),
            _ => None,
        })
        .collect();
    let mut longest_gap_micros = 0;
    // By publisher and lane: the number of pending events and the time of the last progress.
    let mut progress_by_publisher_lane: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
    for HistoryEntry { elapsed_micros, kind } in entries {
        let (id, is_response) = match kind {
            HistoryEntryKind::PublishRequested { event_id, .. } => (event_id, false),
            HistoryEntryKind::PublishAcked { event_id, .. }
            | HistoryEntryKind::PublishFailed { event_id, .. } => (event_id, true),
            _ => continue,
        };
        let publisher = parse_event_id(id)
            .map(|(publisher, _)| publisher)
            .filter(|name| name.ends_with(SDK_PUBLISHER_NAME_SUFFIX));
        let Some(publisher) = publisher else { continue };
        // Events that were never acknowledged have no lane, and are grouped under the empty name.
        let lane = lane_by_event.get(id.as_str()).copied().unwrap_or_default();
        let (pending_events, since) =
            progress_by_publisher_lane.entry((publisher, lane)).or_insert((0, *elapsed_micros));
        if is_response {
            longest_gap_micros = longest_gap_micros.max(elapsed_micros - *since);
            *pending_events = pending_events.saturating_sub(1);
            *since = *elapsed_micros;
        } else {
            if *pending_events == 0 {
                *since = *elapsed_micros;
            }
            *pending_events += 1;
        }
    }
    Duration::from_micros(longest_gap_micros)
}

/// Returns the longest interval between acks in any lane of `publisher`. Only intervals that end after `since` count,
/// including the one still open at `now`. This is meaningful only if the publisher always has pending events in all its
/// lanes.
pub fn longest_publisher_stall(
    entries: &[HistoryEntry],
    publisher: &str,
    since: Duration,
    now: Duration,
) -> Duration {
    let (since, now) = (since.as_micros() as u64, now.as_micros() as u64);
    let mut last_ack_times: BTreeMap<&str, u64> = BTreeMap::new();
    let mut longest_gap_micros = 0;
    for HistoryEntry { elapsed_micros, kind } in entries {
        let HistoryEntryKind::PublishAcked { event_id, lane, .. } = kind else { continue };
        if parse_event_id(event_id).is_none_or(|(name, _)| name != publisher) {
            continue;
        }
        let previous_ack_time = last_ack_times.insert(lane, *elapsed_micros);
        if let Some(previous_ack_time) = previous_ack_time.filter(|_| *elapsed_micros > since) {
            longest_gap_micros = longest_gap_micros.max(elapsed_micros - previous_ack_time);
        }
    }
    let ongoing_stall_micros = last_ack_times.values().map(|acked_at| now.saturating_sub(*acked_at)).max();
    Duration::from_micros(longest_gap_micros.max(ongoing_stall_micros.unwrap_or_default()))
}
