//! Tracks how far other regions have durably stored this region's shards, and notifies those waiting for it.

use std::collections::BTreeMap;

use meridian_shard::Totals;
use meridian_types::{LeaderEpoch, RegionName, Seq, ShardId};
use parking_lot::{Mutex, RwLock};

/// A region's report for a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DurableMark {
    /// The last durable seq.
    pub seq: Seq,
    /// Totals of the frames that are durable in that region.
    pub totals: Totals,
    /// The mirroring region's incarnation and the mirror's leader epoch. A mark with an older pair is ignored.
    pub hosting: (u32, LeaderEpoch),
}

/// Cancelled waiters are not swept until there are more waiters than this.
const WAITING_LEAST: usize = 1024;

/// Waits until other regions have durably stored a frame.
pub trait AwaitsRegions: Send {
    /// Returns false once the waiter has been cancelled.
    fn is_waiting(&self) -> bool;

    /// Called when enough regions have the frame.
    fn tell(self: Box<Self>);
}

struct Waiting {
    /// How many other regions must have the frame.
    others: usize,
    who: Box<dyn AwaitsRegions>,
}

/// The waiters of one shard, ordered by seq and then by arrival.
type WaitingFor = BTreeMap<(Seq, u64), Waiting>;

#[derive(Default)]
struct AllWaiting {
    shards: BTreeMap<ShardId, WaitingFor>,
    came: u64,
    count: usize,
    clean_at: usize,
}

/// The latest report of each region for each shard. Not persisted, because links resend their reports on connecting.
#[derive(Default)]
pub struct DurableBoard {
    marks: RwLock<BTreeMap<ShardId, BTreeMap<RegionName, DurableMark>>>,
    /// Locked before `marks` is read, so that no waiter misses its report.
    waiting: Mutex<AllWaiting>,
}

impl DurableBoard {
    /// Records a report and returns whether it was new. A report from an older leadership, or with a lower seq in the
    /// same one, is ignored.
    pub fn report(&self, shard: ShardId, region: &RegionName, mark: DurableMark) -> bool {
        let newer = {
            let mut board = self.marks.write();
            let known = board.entry(shard).or_default().entry(region.clone()).or_default();
            let newer =
                mark.hosting > known.hosting || (mark.hosting == known.hosting && mark.seq > known.seq);
            if newer {
                *known = mark;
            }
            newer
        };
        if newer {
            self.tell(shard);
        }
        newer
    }

    /// Notifies `waiter` once `required_regions` other regions have frame `seq`, which may be immediately.
    pub fn when_in(&self, shard: ShardId, seq: Seq, others: usize, who: Box<dyn AwaitsRegions>) {
        let mut all = self.waiting.lock();
        if self.that_have(shard, seq).len() >= others {
            drop(all);
            return who.tell();
        }
        all.add(shard, seq, Waiting { others, who });
    }

    /// Notifies the waiters of `shard` whose frame is now in enough regions.
    fn tell(&self, shard: ShardId) {
        let mut told = Vec::new();
        {
            let mut all = self.waiting.lock();
            let Some(waiting) = all.shards.get_mut(&shard) else { return };
            let mut marks: Vec<Seq> = self.of(shard).into_iter().map(|(_, mark)| mark.seq).collect();
            marks.sort_unstable_by(|one, other| other.cmp(one));
            let Some(first) = marks.first() else { return };
            let has_all = |(seq, _): &(Seq, u64), waiting: &mut Waiting| {
                marks.get(waiting.others.saturating_sub(1)).is_some_and(|mark| mark >= seq)
            };
            told.extend(waiting.extract_if(..=(*first, u64::MAX), has_all).map(|(_, waiting)| waiting.who));
            if waiting.is_empty() {
                all.shards.remove(&shard);
            }
            all.count -= told.len();
        }
        told.into_iter().for_each(|who| who.tell());
    }

    /// Returns each region's report for a shard.
    pub fn of(&self, shard: ShardId) -> Vec<(RegionName, DurableMark)> {
        let board = self.marks.read();
        let marks = board.get(&shard).into_iter().flatten();
        marks.map(|(region, mark)| (region.clone(), *mark)).collect()
    }

    /// Returns the reports of all shards and regions.
    pub fn all(&self) -> Vec<(ShardId, RegionName, DurableMark)> {
        let board = self.marks.read();
        let of_shard = |(shard, marks): (&ShardId, &BTreeMap<RegionName, DurableMark>)| {
            marks.iter().map(|(region, mark)| (*shard, region.clone(), *mark)).collect::<Vec<_>>()
        };
        board.iter().flat_map(of_shard).collect()
    }

    /// Returns the regions that have durably stored frame `seq` of a shard.
    pub fn that_have(&self, shard: ShardId, seq: Seq) -> Vec<String> {
        let board = self.marks.read();
        let marks = board.get(&shard).into_iter().flatten();
        marks.filter(|(_, mark)| mark.seq >= seq).map(|(region, _)| region.to_string()).collect()
    }
}

impl AllWaiting {
    fn add(&mut self, shard: ShardId, seq: Seq, waiting: Waiting) {
        self.came += 1;
        self.count += 1;
        self.shards.entry(shard).or_default().insert((seq, self.came), waiting);
        if self.count > self.clean_at.max(WAITING_LEAST) {
            // A region may be down for days, and waiters time out long before that.
            self.shards.retain(|_, waiting| {
                waiting.retain(|_, waiting| waiting.who.is_waiting());
                !waiting.is_empty()
            });
            self.count = self.shards.values().map(BTreeMap::len).sum();
            self.clean_at = 2 * self.count;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use meridian_types::ShardId;

    use super::*;

    struct Told(Arc<AtomicU32>, bool);

    impl AwaitsRegions for Told {
        fn is_waiting(&self) -> bool {
            self.1
        }

        fn tell(self: Box<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn who_waits_is_told_once_enough_regions_have_the_frame() {
        let (board, shard) = (DurableBoard::default(), ShardId::default());
        let report = |region: &str, seq| {
            let mark = DurableMark { seq: Seq(seq), ..DurableMark::default() };
            board.report(shard, &RegionName::new(region).unwrap(), mark)
        };
        let wait = |seq, others| {
            let told = Arc::new(AtomicU32::new(0));
            board.when_in(shard, Seq(seq), others, Box::new(Told(told.clone(), true)));
            move || told.load(Ordering::Relaxed)
        };
        let (one, later, both) = (wait(5, 1), wait(6, 1), wait(5, 2));
        report("eu", 4);
        assert_eq!((one(), later(), both()), (0, 0, 0));
        report("eu", 5);
        assert_eq!((one(), later(), both()), (1, 0, 0));
        report("ap", 9);
        assert_eq!((one(), later(), both()), (1, 1, 1));
        assert_eq!((wait(5, 2)(), wait(6, 2)(), wait(9, 1)()), (1, 0, 1), "at once, if they have it");
        assert_eq!(board.waiting.lock().count, 1);
    }

    #[test]
    fn who_has_given_up_takes_no_room() {
        let (board, told) = (DurableBoard::default(), Arc::new(AtomicU32::new(0)));
        for seq in 0..10 * WAITING_LEAST as u64 {
            let who = Told(told.clone(), seq % 100 == 0);
            board.when_in(ShardId::default(), Seq(seq + 1), 1, Box::new(who));
        }
        assert!(board.waiting.lock().count <= WAITING_LEAST + 103, "{}", board.waiting.lock().count);
    }

    #[test]
    fn an_older_copys_mark_is_ignored() {
        let board = DurableBoard::default();
        let (shard, region) = (ShardId::default(), RegionName::new("eu").unwrap());
        let mark = |epoch, seq| DurableMark {
            seq: Seq(seq),
            totals: Totals::default(),
            hosting: (1, LeaderEpoch(epoch)),
        };
        board.report(shard, &region, mark(2, 10));
        board.report(shard, &region, mark(1, 99));
        board.report(shard, &region, mark(2, 9));
        assert_eq!(board.of(shard)[0].1.seq, Seq(10));
        assert_eq!((board.that_have(shard, Seq(10)).len(), board.that_have(shard, Seq(11)).len()), (1, 0));
        board.report(shard, &region, mark(3, 4));
        assert_eq!(board.of(shard)[0].1.seq, Seq(4), "a new leadership may hold less");
    }
}
