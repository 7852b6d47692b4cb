//! Tracks lanes that are blocked by an open transaction of an unreachable region. If the transaction is skipped to
//! unblock its lane, also tracks the transaction's final outcome. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_metadata::placement::{PlacementChange, SkippedTransaction};
use meridian_storage::index::TransactionStatus;
use meridian_types::{Lane, Offset, RegionId, Timestamp};
use meridian_wire::v1;

/// How long an origin must be unreachable to count as stalled. During a shorter outage, the origin is probably
/// reconnecting or electing a leader.
pub const STALL_THRESHOLD: Duration = Duration::from_secs(5);
/// How long a transaction that was skipped for stalling a lane stays listed, counted from when its status can no longer
/// change.
const SKIPPED_TRANSACTION_RETENTION_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// Tracks the lanes that this node sees stalled by open transactions. Stall times are kept only in memory, so a restart
/// resets them, which only delays the skipping of a stalled transaction.
#[derive(Debug, Default)]
pub struct StallTracker {
    /// Since when each origin has been unreachable.
    unreachable_since: BTreeMap<RegionId, Timestamp>,
    /// The end offset of each lane that is blocked by an unreachable region's open transaction, and when that offset
    /// last changed.
    blocked_offset_and_time_by_lane: BTreeMap<Lane, (Offset, Timestamp)>,
    /// The stalled and skipped transactions in the shards that this node leads.
    pub stalled_transactions: Vec<v1::StalledTransaction>,
}

impl StallTracker {
    /// Records which origin regions are unreachable now, and the end offsets of their lanes that are blocked by open
    /// transactions.
    pub fn record_blocked_lanes(
        &mut self,
        now: Timestamp,
        unreachable: &BTreeSet<RegionId>,
        blocked: impl IntoIterator<Item = (Lane, Offset)>,
    ) {
        let with_start_time =
            |region: &RegionId| (*region, self.unreachable_since.get(region).copied().unwrap_or(now));
        self.unreachable_since = unreachable.iter().map(with_start_time).collect();
        // Restart a lane's stall timer when its end offset advances, because the origin region is then alive and
        // relaying through a third region.
        let with_start_time = |(lane, end): (Lane, Offset)| {
            let unchanged_entry = self
                .blocked_offset_and_time_by_lane
                .get(&lane)
                .copied()
                .filter(|(previous_end, _)| *previous_end == end);
            (lane, unchanged_entry.unwrap_or((end, now)))
        };
        self.blocked_offset_and_time_by_lane = blocked.into_iter().map(with_start_time).collect();
    }

    /// Whether an origin has been unreachable for at least `STALL_THRESHOLD`, after which readers are told about the
    /// outage.
    pub fn is_unreachable(&self, region: RegionId, now: Timestamp) -> bool {
        self.unreachable_for(region, now) >= STALL_THRESHOLD
    }

    /// For how long an origin has been unreachable; zero if it is reachable.
    pub fn unreachable_for(&self, region: RegionId, now: Timestamp) -> Duration {
        self.unreachable_since.get(&region).map_or(Duration::ZERO, |since| duration_between(*since, now))
    }

    /// For how long a lane has been blocked, if that is long enough to call it stalled.
    pub fn stall_duration(&self, lane: Lane, now: Timestamp) -> Option<Duration> {
        let (_, since) = self.blocked_offset_and_time_by_lane.get(&lane)?;
        Some(duration_between(*since, now)).filter(|elapsed| *elapsed >= STALL_THRESHOLD)
    }
}

fn duration_between(since: Timestamp, now: Timestamp) -> Duration {
    Duration::from_millis(now.0.saturating_sub(since.0))
}

/// Returns the placement change, if any, that updates or removes the record of a skipped transaction.
/// `transaction_outcome` is `None` once the transaction's events are no longer stored.
pub fn skipped_transaction_update(
    skipped_transaction: SkippedTransaction,
    transaction_outcome: Option<TransactionStatus>,
    has_writer: bool,
    now: Timestamp,
) -> Option<PlacementChange> {
    let remove_if_expired = |start_time: Timestamp| {
        (now.0.saturating_sub(start_time.0) >= SKIPPED_TRANSACTION_RETENTION_MS)
            .then_some(PlacementChange::RemoveSkippedTransaction(skipped_transaction))
    };
    match (skipped_transaction.commit_discovered_at, transaction_outcome) {
        (Some(start_time), _) => remove_if_expired(start_time),
        (None, None | Some(TransactionStatus::Aborted)) => {
            Some(PlacementChange::RemoveSkippedTransaction(skipped_transaction))
        }
        (None, Some(TransactionStatus::Committed)) => {
            Some(PlacementChange::PutSkippedTransaction(SkippedTransaction {
                commit_discovered_at: Some(now),
                ..skipped_transaction
            }))
        }
        (None, Some(TransactionStatus::Open)) if has_writer => None,
        (None, Some(TransactionStatus::Open | TransactionStatus::Unknown)) => {
            remove_if_expired(skipped_transaction.skipped_at)
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, ProducerId};

    use super::*;

    const US: RegionId = RegionId(1);

    fn lane() -> Lane {
        Lane { origin: Origin::first(US), ..Lane::default() }
    }

    #[test]
    fn lane_stalls_only_while_idle_and_origin_unreachable() {
        let mut stalls = StallTracker::default();
        let mut observe_at_second = |seconds: u64, end: Option<u64>| {
            let (now, unreachable) = (Timestamp(seconds * 1000), end.iter().map(|_| US).collect());
            stalls.record_blocked_lanes(now, &unreachable, end.map(|end| (lane(), Offset(end))));
            (stalls.is_unreachable(US, now), stalls.stall_duration(lane(), now).map(|time| time.as_secs()))
        };
        assert_eq!(observe_at_second(0, Some(10)), (false, None));
        assert_eq!(observe_at_second(4, Some(10)), (false, None));
        assert_eq!(observe_at_second(7, Some(10)), (true, Some(7)));
        assert_eq!(observe_at_second(8, Some(11)), (true, None), "events arrive through a relay");
        assert_eq!(observe_at_second(13, Some(11)), (true, Some(5)));
        assert_eq!(observe_at_second(14, None), (false, None));
        assert_eq!(observe_at_second(15, Some(11)), (false, None), "a new outage starts from zero");
    }

    #[test]
    fn retains_skipped_transaction_until_outcome_is_known() {
        let skip = SkippedTransaction {
            lane: lane(),
            producer: ProducerId(7),
            first_offset: Offset(3),
            lane_end_offset: Offset(9),
            skipped_at: Timestamp(0),
            commit_discovered_at: None,
        };
        let (soon, late) = (Timestamp(1000), Timestamp(1000 + SKIPPED_TRANSACTION_RETENTION_MS));
        let remove_change = Some(PlacementChange::RemoveSkippedTransaction(skip));
        assert_eq!(
            skipped_transaction_update(skip, Some(TransactionStatus::Open), true, late),
            None,
            "readers would wait again"
        );
        assert_eq!(skipped_transaction_update(skip, Some(TransactionStatus::Open), false, soon), None);
        assert_eq!(
            skipped_transaction_update(skip, Some(TransactionStatus::Open), false, late),
            remove_change
        );
        assert_eq!(
            skipped_transaction_update(skip, Some(TransactionStatus::Aborted), true, soon),
            remove_change
        );
        assert_eq!(skipped_transaction_update(skip, None, true, soon), remove_change);
        let committed_skip = SkippedTransaction { commit_discovered_at: Some(soon), ..skip };
        assert_eq!(
            skipped_transaction_update(skip, Some(TransactionStatus::Committed), true, soon),
            Some(PlacementChange::PutSkippedTransaction(committed_skip))
        );
        assert_eq!(skipped_transaction_update(committed_skip, None, true, soon), None);
        assert_eq!(
            skipped_transaction_update(committed_skip, None, true, late),
            Some(PlacementChange::RemoveSkippedTransaction(committed_skip))
        );
    }
}
