//! Tracks lanes whose next frame is damaged. Most frames are repaired from another replica or mirror within a second,
//! so a subscription retries before it fails. Performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::Lane;
use tokio::time::Instant;

/// Delay before a damaged frame is read again.
const AGAIN_AFTER: Duration = Duration::from_millis(250);
/// How long a reader waits for a repair. Then it gets an error, and can try another node.
const PATIENCE: Duration = Duration::from_secs(10);

/// The retry state of each damaged lane of a subscription.
#[derive(Debug, Default)]
pub(crate) struct AwaitedRepairs(BTreeMap<Lane, Damage>);

#[derive(Debug)]
struct Damage {
    since: Instant,
    /// `None` while a retry is in progress.
    again: Option<Instant>,
}

impl AwaitedRepairs {
    /// Records that a read hit damage and schedules a retry. Returns `false` once `REPAIR_TIMEOUT` has passed.
    pub fn met(&mut self, lane: Lane, now: Instant) -> bool {
        let damage = self.0.entry(lane).or_insert(Damage { since: now, again: None });
        damage.again = Some(now + AGAIN_AFTER);
        now.saturating_duration_since(damage.since) < PATIENCE
    }

    /// Forgets a lane's damage after a successful read.
    pub fn whole(&mut self, lane: Lane) {
        self.0.remove(&lane);
    }

    /// Returns whether `lane` has a retry scheduled.
    pub fn waits(&self, lane: Lane) -> bool {
        self.0.get(&lane).is_some_and(|damage| damage.again.is_some())
    }

    pub fn next_at(&self) -> Option<Instant> {
        self.0.values().filter_map(|damage| damage.again).min()
    }

    /// Returns the lanes whose retry is due and marks them as in progress.
    pub fn due(&mut self, now: Instant) -> Vec<Lane> {
        let mut due = Vec::new();
        for (lane, damage) in &mut self.0 {
            if damage.again.take_if(|again| *again <= now).is_some() {
                due.push(*lane);
            }
        }
        due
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
    fn a_damaged_lane_is_read_again_for_ten_seconds() {
        let (mut repairs, begun) = (AwaitedRepairs::default(), Instant::now());
        assert!(repairs.met(lane(1), begun));
        let (mut now, mut reads) = (begun, 1);
        let given_up = loop {
            assert!(repairs.waits(lane(1)) && !repairs.waits(lane(2)));
            assert!(repairs.due(now).is_empty(), "it has just been read");
            now = repairs.next_at().expect("a time");
            assert_eq!(repairs.due(now), [lane(1)]);
            assert!(repairs.due(now).is_empty() && !repairs.waits(lane(1)), "once");
            reads += 1;
            if !repairs.met(lane(1), now) {
                break now;
            }
        };
        assert_eq!((given_up - begun, reads), (PATIENCE, 41));
    }

    #[test]
    fn a_lane_that_was_read_has_all_the_time_anew() {
        let (mut repairs, begun) = (AwaitedRepairs::default(), Instant::now());
        assert!(repairs.met(lane(1), begun) && repairs.met(lane(2), begun + AGAIN_AFTER));
        assert_eq!(repairs.next_at(), Some(begun + AGAIN_AFTER));
        repairs.whole(lane(1));
        assert_eq!(repairs.next_at(), Some(begun + 2 * AGAIN_AFTER));
        assert!(repairs.met(lane(1), begun + PATIENCE), "it is damaged in another place");
        assert!(!repairs.met(lane(2), begun + AGAIN_AFTER + PATIENCE));
    }
}
