//! Measures how long a publisher's lane went without an ack. The result is reported but is not an invariant.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use super::parse_event_id;
use crate::record::{Entry, EntryKind};

/// The name suffix that identifies SDK publishers. Only SDK publishers count towards the acknowledgement gap, because
/// raw publishers send requests and wait in ways that the SDK does not.
const SDK_PUBLISHER_SUFFIX: &str = "/0";

/// Returns the longest time that an SDK publisher had a pending event in a lane without getting a response there. Lanes
/// are measured separately, because other leaders keep acknowledging while one is down.
pub fn longest_ack_gap(entries: &[Entry]) -> Duration {
    let lane_by_event: HashMap<&str, &str> = entries
        .iter()
        .filter_map(|entry| match &entry.what {
            EntryKind::Ack { id, lane, .. } => Some((id.as_str(), lane.as_str())),
            _ => None,
        })
        .collect();
    let mut longest_gap_micros = 0;
    // By publisher and lane: the number of pending events and the time of the last progress.
    let mut progress_by_publisher_lane: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
    for Entry { at, what } in entries {
        let (id, is_response) = match what {
            EntryKind::Call { id, .. } => (id, false),
            EntryKind::Ack { id, .. } | EntryKind::Error { id, .. } => (id, true),
            _ => continue,
        };
        let publisher = parse_event_id(id)
            .map(|(publisher, _)| publisher)
            .filter(|name| name.ends_with(SDK_PUBLISHER_SUFFIX));
        let Some(publisher) = publisher else { continue };
        // Events that were never acknowledged have no lane, and are grouped under the empty name.
        let lane = lane_by_event.get(id.as_str()).copied().unwrap_or_default();
        let (pending_events, since) = progress_by_publisher_lane.entry((publisher, lane)).or_insert((0, *at));
        if is_response {
            longest_gap_micros = longest_gap_micros.max(at - *since);
            *pending_events = pending_events.saturating_sub(1);
            *since = *at;
        } else {
            if *pending_events == 0 {
                *since = *at;
            }
            *pending_events += 1;
        }
    }
    Duration::from_micros(longest_gap_micros)
}

/// Returns the longest interval between acks in any lane of `publisher`. Only intervals that end after `since` count,
/// including the one still open at `now`. This is meaningful only if the publisher always has pending events in all its
/// lanes.
pub fn longest_stall(entries: &[Entry], publisher: &str, since: Duration, now: Duration) -> Duration {
    let (since, now) = (since.as_micros() as u64, now.as_micros() as u64);
    let mut last_ack_times: BTreeMap<&str, u64> = BTreeMap::new();
    let mut longest_gap_micros = 0;
    for Entry { at, what } in entries {
        let EntryKind::Ack { id, lane, .. } = what else { continue };
        if parse_event_id(id).is_none_or(|(name, _)| name != publisher) {
            continue;
        }
        let previous_ack_time = last_ack_times.insert(lane, *at);
        if let Some(previous_ack_time) = previous_ack_time.filter(|_| *at > since) {
            longest_gap_micros = longest_gap_micros.max(at - previous_ack_time);
        }
    }
    let ongoing_stall_micros =
        last_ack_times.values().map(|last_ack_times| now.saturating_sub(*last_ack_times)).max();
    Duration::from_micros(longest_gap_micros.max(ongoing_stall_micros.unwrap_or_default()))
}
