//! Reports to a subscriber the stalled transactions that block its subscription, and resumes reading once those
//! transactions are skipped.

use meridian_reads::open_transactions::awaits_domain;
use meridian_types::Lane;
use meridian_wire::v1;
use meridian_wire::v1::stalled_transaction::State;

use super::Subscription;
use crate::gateway::Gateway;
use meridian_metadata::placement::SkippedTransaction;
use meridian_overview::STALL_THRESHOLD;
use meridian_types::Offset;

const MAX_REPORTED_STALLED_TRANSACTIONS: usize = 100;

impl Subscription {
    /// The transactions that block this reader and whose origin is unreachable.
    pub(super) fn stalled_transactions(&self) -> Vec<v1::StalledTransaction> {
        let (gateway, overview_state) = (&self.gateway, self.gateway.reads().overview_state());
        let stalled_lanes = self.plan.transaction_blocked_lanes().filter(|(lane, offset, hlc)| {
            // Ignore recent transactions, which may still complete through a relay. Use `abs_diff`, because the
            // origin's clock may be ahead.
            let age_ms = gateway.clock().now().0.abs_diff(hlc.time().0);
            let is_origin_unreachable =
                overview_state.stall_tracker.lock().is_unreachable(lane.origin.region, overview_state.now());
            is_origin_unreachable
                && !awaits_domain(&gateway.catalog().state(), *lane)
                && u128::from(age_ms) >= STALL_THRESHOLD.as_millis()
                && *offset >= gateway.reads().last_stable_offset(*lane, *offset, Offset(u64::MAX))
        });
        let rows = stalled_lanes
            .map(|(lane, offset, _)| describe_stalled_transaction(gateway, lane, offset, State::Stalled));
        rows.take(MAX_REPORTED_STALLED_TRANSACTIONS).collect()
    }

    /// Requeues the lanes that were blocked by a transaction that has since been skipped, or decided by a forced move.
    /// Neither appends to a lane, so no other event would wake the lane's readers.
    pub(super) fn resume_after_skipped_transactions(&mut self) {
        let skipped_lanes = self.plan.transaction_blocked_lanes().filter(|(lane, offset, _)| {
            *offset < self.gateway.reads().last_stable_offset(*lane, *offset, Offset(u64::MAX))
        });
        let lanes: Vec<Lane> = skipped_lanes.map(|(lane, ..)| lane).collect();
        for lane in lanes {
            self.plan.requeue_lane(lane);
        }
    }
}

/// Describes an open transaction for a stall report, including what the transaction's state means for readers.
pub fn describe_stalled_transaction(
    gateway: &Gateway,
    lane: Lane,
    first_offset: Offset,
    state: State,
) -> v1::StalledTransaction {
    let catalog = gateway.catalog().state();
    let origin = catalog.region(lane.origin.region).map(|row| row.name.to_string()).unwrap_or_default();
    let stream = catalog.stream(lane.stream).and_then(|row| {
        let tenant = catalog.tenant(row.tenant)?.name.to_string();
        Some(v1::StreamRef { tenant, stream: row.name.to_string() })
    });
    let (name, home) =
        (stream.as_ref().map_or("?", |stream_ref| stream_ref.stream.as_str()), &gateway.local_node().region);
    let tenant = stream.as_ref().map_or("?", |stream_ref| stream_ref.tenant.as_str());
    let consequence_text = match state {
        State::Stalled | State::Unspecified => format!(
            "is open and region {origin} is unreachable. Readers cannot receive the partition's \
                 later events from {origin}. Wait until the region is back, or run `meridian transaction \
                 skip {name} --tenant {tenant} --region {home}`"
        ),
        State::Skipped => "was skipped and its outcome is unknown: readers get a gap".to_owned(),
        State::Committed => {
            "was committed after it was skipped; to get the transaction's events, consume again from \
                 that offset"
                .to_owned()
        }
    };
    let message = format!(
        "stream {name}, partition {} from {origin}: the transaction at offset {first_offset} {consequence_text}",
        lane.partition
    );
    v1::StalledTransaction {
        lane: Some(lane.into()),
        stream,
        origin_region: origin,
        state: state.into(),
        first: first_offset.0,
        message,
        ..v1::StalledTransaction::default()
    }
}

pub fn describe_skipped_transaction(gateway: &Gateway, skip: &SkippedTransaction) -> v1::StalledTransaction {
    let (state, since) =
        skip.commit_discovered_at.map_or((State::Skipped, skip.skipped_at), |at| (State::Committed, at));
    v1::StalledTransaction {
        producer_id: skip.producer.0,
        next: skip.lane_end_offset.0,
        age_ms: gateway.clock().now().0.saturating_sub(since.0),
        ..describe_stalled_transaction(gateway, skip.lane, skip.first_offset, state)
    }
}
