//! Unit tests of `Feed`.

use meridian_storage::FrameHeader;

use super::*;
use crate::tests_support::{chain_at, log, mark, shard};

/// A feed whose lookups and reads are served from in-memory logs.
struct Fixture {
    feed: Feed,
    logs: BTreeMap<ShardId, Vec<Frame>>,
    /// Effects that are queued, instead of run, while `defer_effects` is set.
    deferred: Vec<FeedEffect>,
    defer: bool,
}

impl Fixture {
    fn new(logs: impl IntoIterator<Item = (ShardId, Vec<Frame>)>) -> Self {
        // An unlimited frame size leaves no credit for a second concurrent read.
        Self::with_feed(Feed::with_limits(CHUNK_BYTES, u64::MAX), logs)
    }

    fn with_feed(feed: Feed, logs: impl IntoIterator<Item = (ShardId, Vec<Frame>)>) -> Self {
        Self { feed, logs: logs.into_iter().collect(), deferred: Vec::new(), defer: false }
    }

    /// Handles an input and all resulting I/O, and returns the effects addressed to the mirror.
    fn step(&mut self, input: FeedInput) -> Vec<FeedEffect> {
        let mut out = Vec::new();
        self.feed.step(input, &mut out);
        self.run_effects(out)
    }

    fn run_effects(&mut self, effects: Vec<FeedEffect>) -> Vec<FeedEffect> {
        let mut to_mirror = Vec::new();
        for effect in effects {
            if self.defer {
                self.deferred.push(effect);
                continue;
            }
            let input = match &effect {
                FeedEffect::LookUp { shard, fetch_id, seq } => {
                    let log = &self.logs[shard];
                    let chain = (seq.0 <= log.len() as u64).then(|| chain_at(log, seq.0));
                    FeedInput::LookedUp { shard: *shard, fetch_id: *fetch_id, chain: Ok(chain) }
                }
                FeedEffect::Read { shard, fetch_id, from, max_bytes } => {
                    let mut bytes = 0;
                    let read = self.logs[shard].iter().skip(from.0 as usize - 1).take_while(|frame| {
                        let fits = bytes == 0 || bytes + frame.encoded_len() as u64 <= *max_bytes;
                        bytes += frame.encoded_len() as u64;
                        fits
                    });
                    FeedInput::Read {
                        shard: *shard,
                        fetch_id: *fetch_id,
                        frames: Ok(read.cloned().collect()),
                    }
                }
                _ => {
                    to_mirror.push(effect);
                    continue;
                }
            };
            to_mirror.extend(self.step(input));
        }
        to_mirror
    }

    /// Stops deferring and runs the queued effects.
    fn run_deferred(&mut self) -> Vec<FeedEffect> {
        self.defer = false;
        let deferred = std::mem::take(&mut self.deferred);
        self.run_effects(deferred)
    }

    fn fetch(&mut self, shard: ShardId, from: u64, mark: SourceMark) -> Vec<FeedEffect> {
        let chain_before = self.logs.get(&shard).map_or(Chain::GENESIS, |log| chain_at(log, from - 1));
        self.step(FeedInput::Fetch { shard, from: Seq(from), through: None, chain_before, mark: Some(mark) })
    }
}

fn pushed_frames(effects: &[FeedEffect]) -> Vec<Frame> {
    let frames = |effect: &FeedEffect| match effect {
        FeedEffect::Push { frames, .. } => frames.clone(),
        _ => Vec::new(),
    };
    effects.iter().flat_map(frames).collect()
}

fn rejections(effects: &[FeedEffect]) -> Vec<(ShardId, RejectReason)> {
    effects
        .iter()
        .filter_map(|e| {
            if let FeedEffect::Reject { shard, reason, .. } = e { Some((*shard, *reason)) } else { None }
        })
        .collect()
}

fn total_bytes(frames: &[Frame]) -> u64 {
    frames.iter().map(|frame| frame.encoded_len() as u64).sum()
}

const AMPLE_CREDIT: u64 = 1 << 30;

#[test]
fn pushes_committed_frames_from_mirror_end() {
    let a = shard(0);
    let frames = log(a, 1, 9, 50);
    let mut fixture = Fixture::new([(a, frames.clone())]);
    fixture.step(FeedInput::Credit(AMPLE_CREDIT));
    // Frames 8 and 9 are in the log, and not committed.
    let out = fixture.fetch(a, 4, mark(7));
    assert!(
        matches!(out[0], FeedEffect::Mark(shard_id, sent) if shard_id == a && sent == mark(7)),
        "the mark comes first"
    );
    assert_eq!(
        pushed_frames(&out),
        frames[3..7],
        "from where the copy ends to the committed end, no further"
    );
    assert!(fixture.step(FeedInput::Credit(1)).is_empty(), "nothing twice");
    assert_eq!(pushed_frames(&fixture.step(FeedInput::Advanced(a, mark(9)))), frames[7..]);
    assert!(fixture.step(FeedInput::Advanced(a, mark(3))).is_empty(), "a mark does not go back");
}

#[test]
fn does_not_push_frames_beyond_mark() {
    let a = shard(0);
    let frames = log(a, 1, 9, 50);
    let mut fixture = Fixture::new([(a, frames.clone())]);
    fixture.defer = true;
    fixture.fetch(a, 1, mark(2));
    fixture.run_deferred();
    fixture.defer = true;
    fixture.step(FeedInput::Credit(AMPLE_CREDIT));
    assert!(matches!(fixture.deferred[..], [FeedEffect::Read { .. }]));
    assert_eq!(pushed_frames(&fixture.run_deferred()), frames[..2]);
}

#[test]
fn rejects_fetch_with_diverged_chain() {
    let a = shard(0);
    let mut fixture = Fixture::new([(a, log(a, 1, 5, 10))]);
    fixture.step(FeedInput::Credit(AMPLE_CREDIT));
    let diverged_chain = chain_at(&log(a, 2, 5, 10), 3);
    let fetch = FeedInput::Fetch {
        shard: a,
        from: Seq(4),
        through: None,
        chain_before: diverged_chain,
        mark: Some(mark(5)),
    };
    let out = fixture.step(fetch);
    assert_eq!(rejections(&out), [(a, RejectReason::ChainDiffers)]);
    assert!(pushed_frames(&out).is_empty());
    assert!(fixture.step(FeedInput::Advanced(a, mark(5))).is_empty(), "the shard is no longer fetched");
}

#[test]
fn rejects_mirror_ahead_of_source_with_matching_reason() {
    let a = shard(0);
    let mut fixture = Fixture::new([(a, log(a, 1, 9, 10))]);
    assert_eq!(
        rejections(&fixture.fetch(a, 7, mark(5))),
        [(a, RejectReason::Behind)],
        "any source but the leader is behind"
    );
    let leader = SourceMark { is_origin_leader: true, ..mark(5) };
    assert_eq!(rejections(&fixture.fetch(a, 7, leader)), [(a, RejectReason::OriginShorter)]);
    assert!(rejections(&fixture.fetch(a, 6, leader)).is_empty(), "as much as the leader has is right");
    let fetch = FeedInput::Fetch {
        shard: shard(9),
        from: Seq(1),
        through: None,
        chain_before: Chain::GENESIS,
        mark: None,
    };
    assert_eq!(rejections(&fixture.step(fetch)), [(shard(9), RejectReason::UnknownShard)]);
}

#[test]
fn corruption_stops_only_affected_shard() {
    let (a, b) = (shard(0), shard(1));
    let mut fixture = Fixture::new([(a, log(a, 1, 3, 10)), (b, log(b, 1, 3, 10))]);
    fixture.fetch(a, 1, mark(3));
    fixture.fetch(b, 1, mark(3));
    fixture.defer = true;
    fixture.step(FeedInput::Credit(AMPLE_CREDIT));
    let Some(FeedEffect::Read { shard: first, fetch_id, .. }) = fixture.deferred.pop() else {
        panic!("a read")
    };
    fixture.defer = false;
    let out =
        fixture.step(FeedInput::Read { shard: first, fetch_id, frames: Err("bits have flipped".into()) });
    let other = if first == a { b } else { a };
    assert_eq!(rejections(&out), [(first, RejectReason::Damaged)]);
    assert_eq!(pushed_frames(&out).len(), 3);
    assert!(pushed_frames(&out).iter().all(|frame| frame.header.shard_id() == other));
}

#[test]
fn rejects_non_contiguous_read() {
    let a = shard(0);
    let mut frames = log(a, 1, 5, 10);
    frames.remove(2);
    let mut fixture = Fixture::new([(a, frames)]);
    fixture.fetch(a, 1, mark(5));
    let out = fixture.step(FeedInput::Credit(AMPLE_CREDIT));
    assert_eq!(rejections(&out), [(a, RejectReason::Damaged)]);
    assert!(pushed_frames(&out).is_empty());
}

#[test]
fn ignores_read_of_abandoned_fetch_without_using_credit() {
    let a = shard(0);
    let frames = log(a, 1, 4, 10);
    let mut fixture = Fixture::new([(a, frames.clone())]);
    fixture.fetch(a, 1, mark(4));
    fixture.defer = true;
    fixture.step(FeedInput::Credit(total_bytes(&frames)));
    let stale = fixture.deferred.pop();
    fixture.defer = false;
    assert!(pushed_frames(&fixture.fetch(a, 3, mark(4))).is_empty(), "one read at a time");
    let out = fixture.run_effects(stale.into_iter().collect());
    assert_eq!(pushed_frames(&out), frames[2..], "from where the newer fetch begins");
    assert_eq!(fixture.feed.credit, total_bytes(&frames[..2]) as i64);
}

#[test]
fn pushes_nothing_after_stop() {
    let a = shard(0);
    let mut fixture = Fixture::new([(a, log(a, 1, 4, 10))]);
    fixture.fetch(a, 1, mark(4));
    fixture.step(FeedInput::Stop(a));
    assert!(fixture.step(FeedInput::Credit(AMPLE_CREDIT)).is_empty());
    assert!(fixture.step(FeedInput::SendMarks { all: true }).is_empty());
}

#[test]
fn carries_over_credit_overdraft() {
    let a = shard(0);
    let frames = log(a, 1, 40, 1000);
    let frame_bytes = frames[0].encoded_len() as u64;
    let mut fixture = Fixture::new([(a, frames.clone())]);
    fixture.fetch(a, 1, mark(40));
    // One frame is pushed although the credit is smaller, or it could never be sent.
    let out = fixture.step(FeedInput::Credit(100));
    assert_eq!(pushed_frames(&out), frames[..1]);
    // The mirror refunds credit for every byte it receives. If the feed forgot its overdraft, the bytes in flight
    // would grow by 988 with each refund.
    let mut received = 1;
    for _ in 0..30 {
        let out = fixture.step(FeedInput::Credit(frame_bytes));
        assert_eq!(pushed_frames(&out).len(), 1, "never more on its way than a frame over the credit");
        received += 1;
    }
    assert_eq!(fixture.feed.fetches[&a].next, Seq(received + 1));
}

#[test]
fn prioritises_live_shards_without_starving_others() {
    let (behind, also_behind, live) = (shard(0), shard(1), shard(2));
    let count = 2000;
    let long_log = |s| (s, log(s, 1, count, 1000));
    let mut fixture = Fixture::new([long_log(behind), long_log(also_behind), (live, log(live, 1, 3000, 10))]);
    fixture.fetch(behind, 1, mark(count));
    fixture.fetch(also_behind, 1, mark(count));
    fixture.fetch(live, 1, mark(1));
    fixture.defer = true;
    let mut reads = Vec::new();
    fixture.step(FeedInput::Credit(AMPLE_CREDIT));
    // The live shard gets a new frame before each read completes.
    for i in 2..60 {
        let Some(FeedEffect::Read { shard, .. }) = fixture.deferred.last() else { panic!("a read") };
        reads.push(*shard);
        let read = fixture.deferred.pop();
        fixture.defer = false;
        let mut out = Vec::new();
        fixture.feed.step(FeedInput::Advanced(live, mark(i)), &mut out);
        assert!(out.is_empty(), "one read at a time");
        fixture.defer = true;
        let FeedEffect::Read { shard, fetch_id, from, .. } = read.unwrap() else { panic!("a read") };
        let log = &fixture.logs[&shard];
        let frames = log[from.0 as usize - 1..from.0 as usize].to_vec();
        fixture.step(FeedInput::Read { shard, fetch_id, frames: Ok(frames) });
    }
    let count_for = |s| reads.iter().filter(|read| **read == s).count();
    assert_eq!(reads[0], live);
    assert!(count_for(live) > 40, "{}", count_for(live));
    assert!(
        count_for(behind) >= 3 && count_for(also_behind) >= 3,
        "{} and {}",
        count_for(behind),
        count_for(also_behind)
    );
}

#[test]
fn reads_two_shards_concurrently_if_credit_allows() {
    let (a, b, c) = (shard(0), shard(1), shard(2));
    let logs = || [a, b, c].map(|s| (s, log(s, 1, 40, 1000)));
    let frame_bytes = logs()[0].1[0].encoded_len() as u64;
    let start = |credit: u64| {
        let mut fixture = Fixture::with_feed(Feed::with_limits(4 * frame_bytes, 6 * frame_bytes), logs());
        for s in [a, b, c] {
            fixture.fetch(s, 1, mark(40));
        }
        fixture.defer = true;
        fixture.step(FeedInput::Credit(credit));
        fixture
    };
    let reads = |fixture: &Fixture| {
        let read = |effect: &FeedEffect| match effect {
            FeedEffect::Read { shard, max_bytes, .. } => Some((*shard, *max_bytes)),
            _ => None,
        };
        fixture.deferred.iter().filter_map(read).collect::<Vec<_>>()
    };
    assert_eq!(reads(&start(6 * frame_bytes)), [(a, 4 * frame_bytes)], "a frame of six may come");
    assert_eq!(reads(&start(7 * frame_bytes)), [(a, 4 * frame_bytes), (b, frame_bytes)]);
    let mut fixture = start(AMPLE_CREDIT);
    assert_eq!(reads(&fixture), [(a, 4 * frame_bytes), (b, 4 * frame_bytes)], "and no more than two");
    // The second read completes first, and the waiting shard is read next.
    let FeedEffect::Read { shard: second, fetch_id, .. } = fixture.deferred.remove(1) else {
        panic!("a read")
    };
    let frames = fixture.logs[&second][..4].to_vec();
    fixture.step(FeedInput::Read { shard: second, fetch_id, frames: Ok(frames) });
    assert_eq!(reads(&fixture).iter().map(|(s, _)| *s).collect::<Vec<_>>(), [a, c], "never two of one shard");
    // A credit withdrawal is answered only after both reads finish, and no new read starts until then.
    let out = fixture.step(FeedInput::Withdraw(frame_bytes));
    assert!(out.is_empty());
    fixture.deferred.retain(|effect| matches!(effect, FeedEffect::Read { .. }));
    for remaining in [1, 0] {
        let FeedEffect::Read { shard, fetch_id, from, .. } = fixture.deferred.remove(0) else {
            panic!("a read")
        };
        let frames = fixture.logs[&shard][from.0 as usize - 1..][..2].to_vec();
        fixture.step(FeedInput::Read { shard, fetch_id, frames: Ok(frames) });
        let is_returned = fixture.deferred.iter().any(|effect| matches!(effect, FeedEffect::Withdrawn(_)));
        assert_eq!(is_returned, remaining == 0);
    }
    assert_eq!(reads(&fixture).len(), 2, "and then on");
}

#[test]
fn prioritises_oldest_backlog_without_starving_others() {
    let (old, new, newer) = (shard(0), shard(1), shard(2));
    let count = 2000;
    let later_log = |shard: ShardId| {
        let mut prev = Chain::GENESIS;
        let restamp = |frame: Frame| {
            let fields = FrameHeader { hlc: Hlc(frame.header.hlc.0 + (1 << 50)), ..frame.header };
            let frame = Frame::build(fields, prev, frame.payload);
            prev = frame.header.chain;
            frame
        };
        (shard, log(shard, 1, count, 100).into_iter().map(restamp).collect::<Vec<_>>())
    };
    let logs = [(old, log(old, 1, count, 100)), later_log(new), later_log(newer)];
    let frame_bytes = total_bytes(&logs[0].1[..1]);
    let mut fixture = Fixture::with_feed(Feed::with_limits(10 * frame_bytes, u64::MAX), logs.clone());
    for (shard, _) in &logs {
        fixture.fetch(*shard, 1, mark(count));
    }
    let out = fixture.step(FeedInput::Credit(1000 * frame_bytes));
    let count_for =
        |shard| pushed_frames(&out).iter().filter(|frame| frame.header.shard_id() == shard).count();
    let (old, new, newer) = (count_for(old), count_for(new), count_for(newer));
    assert!(old > 2 * new && new >= 70 && newer >= 70, "{old}, {new} and {newer}");
}

#[test]
fn sends_marks_on_change_and_on_heartbeat() {
    let (a, b) = (shard(0), shard(1));
    let mut fixture = Fixture::new([(a, log(a, 1, 9, 10)), (b, log(b, 1, 9, 10))]);
    fixture.fetch(a, 1, mark(4));
    fixture.fetch(b, 1, mark(4));
    assert!(
        fixture.step(FeedInput::SendMarks { all: false }).is_empty(),
        "the marks were sent in response to the fetch"
    );
    fixture.step(FeedInput::Advanced(b, mark(6)));
    let out = fixture.step(FeedInput::SendMarks { all: false });
    assert!(matches!(out[..], [FeedEffect::Mark(shard_id, sent)] if shard_id == b && sent.seq == Seq(6)));
    assert!(fixture.step(FeedInput::SendMarks { all: false }).is_empty());
    assert_eq!(fixture.step(FeedInput::SendMarks { all: true }).len(), 2);
}

#[test]
fn rejects_active_fetch_when_replica_is_removed() {
    let (a, b) = (shard(0), shard(1));
    let mut fixture = Fixture::new([(a, log(a, 1, 9, 50)), (b, log(b, 1, 9, 50))]);
    fixture.step(FeedInput::Credit(AMPLE_CREDIT));
    fixture.fetch(a, 1, mark(5));
    fixture.fetch(b, 1, mark(5));
    assert_eq!(fixture.feed.fetched_shards().collect::<Vec<_>>(), [a, b]);
    // A read is in flight when the replica is removed.
    fixture.defer = true;
    fixture.step(FeedInput::Advanced(a, mark(9)));
    let out = fixture.step(FeedInput::ReplicaRemoved(a));
    let is_rejection = |effect: &FeedEffect| matches!(effect, FeedEffect::Reject { shard, reason: RejectReason::UnknownShard, last_seq: Seq(9), .. } if *shard == a);
    assert!(fixture.deferred.iter().chain(&out).any(is_rejection), "the link turns to another node");
    assert_eq!(fixture.feed.fetched_shards().collect::<Vec<_>>(), [b], "the other is still fed");
    fixture.deferred.retain(|effect| matches!(effect, FeedEffect::Read { .. }));
    assert!(fixture.run_deferred().is_empty(), "what was read meanwhile goes nowhere");
    let sent = fixture.step(FeedInput::SendMarks { all: true });
    assert!(
        matches!(sent[..], [FeedEffect::Mark(sent, _)] if sent == b),
        "the other shard's mark is no longer sent"
    );
    assert_eq!(pushed_frames(&fixture.step(FeedInput::Advanced(b, mark(9)))).len(), 4);
    assert!(fixture.step(FeedInput::ReplicaRemoved(a)).is_empty(), "once is enough");
}

#[test]
fn returns_unused_credit_after_reads_finish() {
    let a = shard(0);
    let mut fixture = Fixture::new([(a, log(a, 1, 9, 50))]);
    let frame = fixture.logs[&a][0].encoded_len() as u64;
    fixture.step(FeedInput::Credit(5 * frame));
    fixture.fetch(a, 1, mark(2));
    let withdrawn = |effects: &[FeedEffect]| match effects {
        [.., FeedEffect::Withdrawn(bytes)] => Some(*bytes),
        _ => None,
    };
    assert_eq!(withdrawn(&fixture.step(FeedInput::Withdraw(frame))), Some(frame));
    // A read keeps the credit it started with (here two frames' worth), so that credit cannot be withdrawn.
    fixture.defer = true;
    fixture.step(FeedInput::Advanced(a, mark(9)));
    assert!(fixture.step(FeedInput::Withdraw(9 * frame)).is_empty());
    let out = fixture.run_deferred();
    assert_eq!((pushed_frames(&out).len(), withdrawn(&out)), (2, Some(0)), "all of it is used");
    assert!(
        pushed_frames(&fixture.step(FeedInput::Credit(frame))).len() == 1,
        "and what comes is used again"
    );
}
