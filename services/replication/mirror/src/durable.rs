//! Tracks how far other regions have durably stored this region's shards, and notifies callers that wait for a frame to
//! reach other regions.

use std::collections::BTreeMap;

use meridian_shard::ShardTotals;
use meridian_types::{Incarnation, LeaderEpoch, RegionName, Seq, ShardId};
use parking_lot::{Mutex, RwLock};

/// How far another region has durably stored a shard, as that region reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DurableMark {
    /// The last durable seq.
    pub seq: Seq,
    /// Totals of the frames that are durable in that region.
    pub totals: ShardTotals,
    /// The mirroring region's incarnation and the mirror's leader epoch. A report with an older pair is ignored.
    pub incarnation_and_epoch: (u32, LeaderEpoch),
}

impl DurableMark {
    /// False for a report from before the mirroring region's `incarnation`, whose data was lost with its disks.
    pub fn is_from(&self, incarnation: Incarnation) -> bool {
        self.incarnation_and_epoch.0 >= u32::from(incarnation.0)
    }
}

/// Cancelled waiters are not swept until there are more waiters than this.
const MIN_WAITERS_FOR_CLEANUP: usize = 1024;

/// Waits until other regions have durably stored a frame.
pub trait DurabilityWaiter: Send {
    /// Returns false once the waiter has been cancelled.
    fn is_waiting(&self) -> bool;

    /// Called when enough regions have the frame.
    fn notify(self: Box<Self>);
}

struct PendingDurabilityWait {
    /// How many other regions must have the frame.
    required_region_count: usize,
    /// Regions that do not count, because they report the frame as durable without storing its events.
    ignored_regions: Vec<String>,
    waiter: Box<dyn DurabilityWaiter>,
}

impl PendingDurabilityWait {
    fn is_satisfied(&self, seq: Seq, marks: &[(RegionName, DurableMark)]) -> bool {
        let is_ignored =
            |region: &RegionName| self.ignored_regions.iter().any(|name| name == region.as_str());
        let copies = marks.iter().filter(|(region, mark)| mark.seq >= seq && !is_ignored(region));
        copies.count() >= self.required_region_count
    }
}

/// The waiters of one shard, ordered by seq and then by arrival.
type ShardWaiters = BTreeMap<(Seq, u64), PendingDurabilityWait>;

#[derive(Default)]
struct DurabilityWaiterRegistry {
    waiters_by_shard: BTreeMap<ShardId, ShardWaiters>,
    last_waiter_id: u64,
    waiter_count: usize,
    waiter_count_for_next_cleanup: usize,
}

/// Tracks how far each region has durably stored each shard, from the region's latest report. The reports are not
/// persisted, because links resend them on connecting.
#[derive(Default)]
pub struct DurableMarks {
    marks: RwLock<BTreeMap<ShardId, BTreeMap<RegionName, DurableMark>>>,
    /// The callers that wait for a durability report. Lock this before reading `marks`, so that a new waiter cannot
    /// miss a concurrent report.
    waiters: Mutex<DurabilityWaiterRegistry>,
}

impl DurableMarks {
    /// Records how far a region has durably stored a shard, and returns whether the report was new. A report from an
    /// older mirror leader, or with a lower seq from the same leader, is ignored.
    pub fn record_report(&self, shard: ShardId, region: &RegionName, mark: DurableMark) -> bool {
        let is_newer = {
            let mut marks_by_shard = self.marks.write();
            let stored_mark = marks_by_shard.entry(shard).or_default().entry(region.clone()).or_default();
            let is_newer = mark.incarnation_and_epoch > stored_mark.incarnation_and_epoch
                || (mark.incarnation_and_epoch == stored_mark.incarnation_and_epoch
                    && mark.seq > stored_mark.seq);
            if is_newer {
                *stored_mark = mark;
            }
            is_newer
        };
        if is_newer {
            self.notify_satisfied_waiters(shard);
        }
        is_newer
    }

    /// Notifies `waiter` once `required_region_count` other regions, not counting `ignored_regions`, have frame `seq`. If
    /// enough regions already have the frame, notifies `waiter` immediately.
    pub fn notify_when_durable(
        &self,
        shard: ShardId,
        seq: Seq,
        required_region_count: usize,
        ignored_regions: Vec<String>,
        waiter: Box<dyn DurabilityWaiter>,
    ) {
        let wait = PendingDurabilityWait { required_region_count, ignored_regions, waiter };
        let mut registry = self.waiters.lock();
        if wait.is_satisfied(seq, &self.marks_for_shard(shard)) {
            drop(registry);
            return wait.waiter.notify();
        }
        registry.add(shard, seq, wait);
    }

    /// Notifies the waiters of `shard` whose frame is now in enough regions.
    fn notify_satisfied_waiters(&self, shard: ShardId) {
        let mut ready_waiters = Vec::new();
        {
            let mut registry = self.waiters.lock();
            let Some(waiting) = registry.waiters_by_shard.get_mut(&shard) else { return };
            let marks = self.marks_for_shard(shard);
            let Some(highest_seq) = marks.iter().map(|(_, mark)| mark.seq).max() else { return };
            ready_waiters.extend(
                waiting
                    .extract_if(..=(highest_seq, u64::MAX), |(seq, _), wait| wait.is_satisfied(*seq, &marks))
                    .map(|(_, waiting)| waiting.waiter),
            );
            if waiting.is_empty() {
                registry.waiters_by_shard.remove(&shard);
            }
            registry.waiter_count -= ready_waiters.len();
        }
        ready_waiters.into_iter().for_each(|waiter| waiter.notify());
    }

    /// Returns, for each region, its last report of how much of `shard` it has durably stored.
    pub fn marks_for_shard(&self, shard: ShardId) -> Vec<(RegionName, DurableMark)> {
        let marks_by_shard = self.marks.read();
        let marks = marks_by_shard.get(&shard).into_iter().flatten();
        marks.map(|(region, mark)| (region.clone(), *mark)).collect()
    }

    /// Returns how far each region has reported each shard to be durably stored.
    pub fn all_marks(&self) -> Vec<(ShardId, RegionName, DurableMark)> {
        let marks_by_shard = self.marks.read();
        let flatten_shard_marks = |(shard, marks): (&ShardId, &BTreeMap<RegionName, DurableMark>)| {
            marks.iter().map(|(region, mark)| (*shard, region.clone(), *mark)).collect::<Vec<_>>()
        };
        marks_by_shard.iter().flat_map(flatten_shard_marks).collect()
    }

    /// Returns the regions that have durably stored frame `seq` of a shard.
    pub fn regions_with_frame(&self, shard: ShardId, seq: Seq) -> Vec<String> {
        let marks_by_shard = self.marks.read();
        let marks = marks_by_shard.get(&shard).into_iter().flatten();
        marks.filter(|(_, mark)| mark.seq >= seq).map(|(region, _)| region.to_string()).collect()
    }
}

impl DurabilityWaiterRegistry {
    fn add(&mut self, shard: ShardId, seq: Seq, waiting: PendingDurabilityWait) {
        self.last_waiter_id += 1;
        self.waiter_count += 1;
        self.waiters_by_shard.entry(shard).or_default().insert((seq, self.last_waiter_id), waiting);
        if self.waiter_count > self.waiter_count_for_next_cleanup.max(MIN_WAITERS_FOR_CLEANUP) {
            // Drop cancelled waiters, because a region may be down for days and they would pile up meanwhile.
            self.waiters_by_shard.retain(|_, waiting| {
                waiting.retain(|_, waiting| waiting.waiter.is_waiting());
                !waiting.is_empty()
            });
            self.waiter_count = self.waiters_by_shard.values().map(BTreeMap::len).sum();
            self.waiter_count_for_next_cleanup = 2 * self.waiter_count;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use meridian_types::ShardId;

    use super::*;

    struct CountingWaiter(Arc<AtomicU32>, bool);

    impl DurabilityWaiter for CountingWaiter {
        fn is_waiting(&self) -> bool {
            self.1
        }

        fn notify(self: Box<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn notifies_waiter_once_enough_regions_have_frame() {
        let (marks_by_shard, shard) = (DurableMarks::default(), ShardId::default());
        let report_mark = |region: &str, seq| {
            let mark = DurableMark { seq: Seq(seq), ..DurableMark::default() };
            marks_by_shard.record_report(shard, &RegionName::new(region).unwrap(), mark)
        };
        let add_waiter = |seq, required_regions| {
            let notifications = Arc::new(AtomicU32::new(0));
            marks_by_shard.notify_when_durable(
                shard,
                Seq(seq),
                required_regions,
                vec!["skipping".to_owned()],
                Box::new(CountingWaiter(notifications.clone(), true)),
            );
            move || notifications.load(Ordering::Relaxed)
        };
        let (one_region_calls, later_seq_calls, two_region_calls) =
            (add_waiter(5, 1), add_waiter(6, 1), add_waiter(5, 2));
        report_mark("skipping", 99);
        report_mark("eu", 4);
        assert_eq!((one_region_calls(), later_seq_calls(), two_region_calls()), (0, 0, 0));
        report_mark("eu", 5);
        assert_eq!((one_region_calls(), later_seq_calls(), two_region_calls()), (1, 0, 0));
        report_mark("ap", 9);
        assert_eq!((one_region_calls(), later_seq_calls(), two_region_calls()), (1, 1, 1));
        assert_eq!(
            (add_waiter(5, 2)(), add_waiter(6, 2)(), add_waiter(9, 1)()),
            (1, 0, 1),
            "at once, if they have it"
        );
        assert_eq!(marks_by_shard.waiters.lock().waiter_count, 1);
    }

    #[test]
    fn evicts_cancelled_waiters() {
        let (marks_by_shard, notifications) = (DurableMarks::default(), Arc::new(AtomicU32::new(0)));
        for seq in 0..10 * MIN_WAITERS_FOR_CLEANUP as u64 {
            let waiter = CountingWaiter(notifications.clone(), seq % 100 == 0);
            marks_by_shard.notify_when_durable(
                ShardId::default(),
                Seq(seq + 1),
                1,
                Vec::new(),
                Box::new(waiter),
            );
        }
        assert!(
            marks_by_shard.waiters.lock().waiter_count <= MIN_WAITERS_FOR_CLEANUP + 103,
            "{}",
            marks_by_shard.waiters.lock().waiter_count
        );
    }

    #[test]
    fn ignores_mark_from_older_leadership() {
        let marks_by_shard = DurableMarks::default();
        let (shard, region) = (ShardId::default(), RegionName::new("eu").unwrap());
        let build_mark = |epoch, seq| DurableMark {
            seq: Seq(seq),
            totals: ShardTotals::default(),
            incarnation_and_epoch: (1, LeaderEpoch(epoch)),
        };
        marks_by_shard.record_report(shard, &region, build_mark(2, 10));
        marks_by_shard.record_report(shard, &region, build_mark(1, 99));
        marks_by_shard.record_report(shard, &region, build_mark(2, 9));
        assert_eq!(marks_by_shard.marks_for_shard(shard)[0].1.seq, Seq(10));
        assert_eq!(
            (
                marks_by_shard.regions_with_frame(shard, Seq(10)).len(),
                marks_by_shard.regions_with_frame(shard, Seq(11)).len()
            ),
            (1, 0)
        );
        marks_by_shard.record_report(shard, &region, build_mark(3, 4));
        assert_eq!(marks_by_shard.marks_for_shard(shard)[0].1.seq, Seq(4), "a new leadership may hold less");
    }
}
