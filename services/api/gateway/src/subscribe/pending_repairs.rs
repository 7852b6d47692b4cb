//! Tracks lanes whose next frame is damaged. Most frames are repaired from another replica or mirror within a second,
//! so a subscription retries before it fails. Performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::Lane;
use tokio::time::Instant;

/// Delay before a damaged frame is read again.
const DAMAGED_LANE_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a reader waits for a repair. Then it gets an error, and can try another node.
const DAMAGED_LANE_REPAIR_TIMEOUT: Duration = Duration::from_secs(10);

/// The retry state of each damaged lane of a subscription.
#[derive(Debug, Default)]
pub(crate) struct PendingRepairs(BTreeMap<Lane, LaneDamage>);

#[derive(Debug)]
struct LaneDamage {
    first_seen_at: Instant,
    /// When to read the lane again. `None` while a retry is in progress.
    retry_at: Option<Instant>,
}

impl PendingRepairs {
    /// Records that a read hit damage and schedules a retry. Returns `false` once `DAMAGED_LANE_REPAIR_TIMEOUT` has passed.
    pub fn record_damage(&mut self, lane: Lane, now: Instant) -> bool {
        let damage = self.0.entry(lane).or_insert(LaneDamage { first_seen_at: now, retry_at: None });
        damage.retry_at = Some(now + DAMAGED_LANE_RETRY_INTERVAL);
        now.saturating_duration_since(damage.first_seen_at) < DAMAGED_LANE_REPAIR_TIMEOUT
    }

    /// Stops tracking a lane as damaged. Called after a successful read of the lane.
    pub fn clear(&mut self, lane: Lane) {
        self.0.remove(&lane);
    }

    /// Returns whether `lane` has a retry scheduled.
    pub fn has_retry_scheduled(&self, lane: Lane) -> bool {
        self.0.get(&lane).is_some_and(|damage| damage.retry_at.is_some())
    }

    pub fn next_retry_at(&self) -> Option<Instant> {
        self.0.values().filter_map(|damage| damage.retry_at).min()
    }

    /// Returns the lanes whose retry is due, and clears their retry times so that each retry is returned only once.
    pub fn take_due(&mut self, now: Instant) -> Vec<Lane> {
        let mut due_lanes = Vec::new();
        for (lane, damage) in &mut self.0 {
            if damage.retry_at.take_if(|retry_at| *retry_at <= now).is_some() {
                due_lanes.push(*lane);
            }
        }
        due_lanes
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, Partition, RegionId, StreamId};

    use super::*;

    fn lane(partition: u32) -> Lane {
        Lane { stream: StreamId(1), partition: Partition(partition), origin: Origin::first(RegionId(1)) }
    }

    #[test]
    fn retries_damaged_lane_for_ten_seconds() {
        let (mut repairs, start) = (PendingRepairs::default(), Instant::now());
        assert!(repairs.record_damage(lane(1), start));
        let (mut now, mut reads) = (start, 1);
        let gave_up_at = loop {
            assert!(repairs.has_retry_scheduled(lane(1)) && !repairs.has_retry_scheduled(lane(2)));
            assert!(repairs.take_due(now).is_empty(), "it has just been read");
            now = repairs.next_retry_at().expect("a time");
            assert_eq!(repairs.take_due(now), [lane(1)]);
            assert!(repairs.take_due(now).is_empty() && !repairs.has_retry_scheduled(lane(1)), "once");
            reads += 1;
            if !repairs.record_damage(lane(1), now) {
                break now;
            }
        };
        assert_eq!((gave_up_at - start, reads), (DAMAGED_LANE_REPAIR_TIMEOUT, 41));
    }

    #[test]
    fn successful_read_resets_repair_timeout() {
        let (mut repairs, start) = (PendingRepairs::default(), Instant::now());
        assert!(
            repairs.record_damage(lane(1), start)
                && repairs.record_damage(lane(2), start + DAMAGED_LANE_RETRY_INTERVAL)
        );
        assert_eq!(repairs.next_retry_at(), Some(start + DAMAGED_LANE_RETRY_INTERVAL));
        repairs.clear(lane(1));
        assert_eq!(repairs.next_retry_at(), Some(start + 2 * DAMAGED_LANE_RETRY_INTERVAL));
        assert!(
            repairs.record_damage(lane(1), start + DAMAGED_LANE_REPAIR_TIMEOUT),
            "it is damaged in another place"
        );
        assert!(
            !repairs
                .record_damage(lane(2), start + DAMAGED_LANE_RETRY_INTERVAL + DAMAGED_LANE_REPAIR_TIMEOUT)
        );
    }
}
