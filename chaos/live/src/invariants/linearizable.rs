//! Checks linearizable reads: the lane ends that a node reports must cover every event acknowledged in its region
//! before the request.

use std::collections::BTreeMap;

use super::ScenarioEvidence;
use crate::record::HistoryEntryKind;

/// The next offset of each lane, by lane name.
type LaneEndOffsets = BTreeMap<String, u64>;

/// Checks that the lane ends in each response include every event acknowledged before the request. Returns the
/// violations and the number of responses checked.
pub(super) fn check_linearizable_reads(evidence: &ScenarioEvidence) -> (Vec<String>, u64) {
    let (mut violations, mut response_count) = (Vec::new(), 0);
    let mut acked_ends = LaneEndOffsets::new();
    // For each node, the acknowledged lane ends at the time of its pending request.
    let mut acked_at_request: BTreeMap<&str, LaneEndOffsets> = BTreeMap::new();
    for entry in &evidence.history {
        match &entry.kind {
            HistoryEntryKind::PublishAcked { lane, offset, .. }
                if !evidence.is_accepted_loss(lane, *offset) =>
            {
                let acked_end_offset = acked_ends.entry(lane.clone()).or_default();
                *acked_end_offset = (*acked_end_offset).max(offset + 1);
            }
            HistoryEntryKind::LinearizableReadRequest { node } => {
                drop(acked_at_request.insert(node, acked_ends.clone()))
            }
            HistoryEntryKind::LinearizableReadResponse { node, region, lane_end_offsets } => {
                response_count += 1;
                let region_marker = format!("@r{region}.");
                let acked_ends_at_request = acked_at_request.remove(node.as_str()).unwrap_or_default();
                for (lane, acked_end_offset) in
                    acked_ends_at_request.iter().filter(|(lane, _)| lane.contains(&region_marker))
                {
                    let reported_end = lane_end_offsets.get(lane).copied().unwrap_or_default();
                    if reported_end < *acked_end_offset {
                        violations.push(format!(
                            "stale: {node} reported at {:.3} s that {lane} ends at {reported_end}, and {} was acknowledged before the request",
                            entry.elapsed_micros as f64 / 1e6,
                            acked_end_offset - 1
                        ));
                    }
                }
            }
            _ => {}
        }
    }
    (violations, response_count)
}
