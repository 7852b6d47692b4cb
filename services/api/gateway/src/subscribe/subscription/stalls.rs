//! Tells a reader which stalled transactions it waits for, and resumes reading once they are skipped.

use meridian_types::Lane;
use meridian_wire::v1;
use meridian_wire::v1::stalled_transaction::State;

use super::Subscription;
use crate::world::STALLED_AFTER;

/// The most transactions that a mark names.
const MARK_LIMIT: usize = 100;

impl Subscription {
    /// The transactions that block this reader and whose origin is unreachable.
    pub(super) fn stalled_now(&self) -> Vec<v1::StalledTransaction> {
        let (gateway, notes) = (&self.gateway, self.gateway.world_notes());
        let stalled = self.plan.blocked().filter(|(lane, offset, hlc)| {
            // Recent ones may still end through a relay. The origin's clock may be ahead.
            let age_ms = gateway.clock().now().0.abs_diff(hlc.time().0);
            let is_unreachable = notes.stalls.lock().is_unreachable(lane.origin.region, notes.now());
            is_unreachable
                && u128::from(age_ms) >= STALLED_AFTER.as_millis()
                && *offset >= gateway.skipped_before(*lane)
        });
        let rows =
            stalled.map(|(lane, offset, _)| gateway.describe_transaction(lane, offset, State::Stalled));
        rows.take(MARK_LIMIT).collect()
    }

    /// A skip appends nothing to a lane, so nothing else wakes its readers.
    pub(super) fn resume_skipped(&mut self) {
        let skipped =
            self.plan.blocked().filter(|(lane, offset, _)| *offset < self.gateway.skipped_before(*lane));
        let lanes: Vec<Lane> = skipped.map(|(lane, ..)| lane).collect();
        for lane in lanes {
            self.plan.again(lane);
        }
    }
}
