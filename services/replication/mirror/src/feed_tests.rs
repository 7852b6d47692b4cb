//! Unit tests of `Feed`.

use meridian_storage::FrameHeader;

use super::*;
use crate::tests_support::{build_log, chain_hash_at, source_position, test_shard_id};

/// A feed whose lookups and reads are served from in-memory logs.
struct Fixture {
    feed: Feed,
    logs: BTreeMap<ShardId, Vec<Frame>>,
    /// Effects that are queued, instead of run, while `defer_effects` is set.
    deferred_effects: Vec<FeedEffect>,
    defer_effects: bool,
    /// A shard that the mirror's region may not store.
    forbidden_shard: Option<ShardId>,
}

impl Fixture {
    fn new(logs: impl IntoIterator<Item = (ShardId, Vec<Frame>)>) -> Self {
        // Set the maximum frame size to `u64::MAX`, so that one read reserves all credit and the feed never runs two
        // reads at once.
        Self::with_feed(Feed::with_limits(MAX_BYTES_PER_READ, u64::MAX), logs)
    }

    fn with_feed(feed: Feed, logs: impl IntoIterator<Item = (ShardId, Vec<Frame>)>) -> Self {
        let logs = logs.into_iter().collect();
        Self { feed, logs, deferred_effects: Vec::new(), defer_effects: false, forbidden_shard: None }
    }

    /// Handles an input and all resulting I/O, and returns the effects addressed to the mirror.
    fn step(&mut self, input: FeedInput) -> Vec<FeedEffect> {
        let mut feed_effects = Vec::new();
        self.feed.step(input, &|shard| Some(shard) != self.forbidden_shard, &mut feed_effects);
        self.run_effects(feed_effects)
    }

    fn run_effects(&mut self, effects: Vec<FeedEffect>) -> Vec<FeedEffect> {
        let mut to_mirror = Vec::new();
        for effect in effects {
            if self.defer_effects {
                self.deferred_effects.push(effect);
                continue;
            }
            let input = match &effect {
                FeedEffect::LookUpChainHash { shard, fetch_id, seq } => {
                    let log = &self.logs[shard];
                    let chain_hash = (seq.0 <= log.len() as u64).then(|| chain_hash_at(log, seq.0));
                    FeedInput::ChainHashLookedUp {
                        shard: *shard,
                        fetch_id: *fetch_id,
                        chain_hash: Ok(chain_hash),
                    }
                }
                FeedEffect::ReadFrames { shard, fetch_id, from_seq, max_bytes } => {
                    let mut total_read_bytes = 0;
                    let read_frames =
                        self.logs[shard].iter().skip(from_seq.0 as usize - 1).take_while(|frame| {
                            let fits_in_limit = total_read_bytes == 0
                                || total_read_bytes + frame.encoded_len() as u64 <= *max_bytes;
                            total_read_bytes += frame.encoded_len() as u64;
                            fits_in_limit
                        });
                    FeedInput::ReadCompleted {
                        shard: *shard,
                        fetch_id: *fetch_id,
                        frames: Ok(read_frames.cloned().collect()),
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
    fn run_deferred_effects(&mut self) -> Vec<FeedEffect> {
        self.defer_effects = false;
        let deferred = std::mem::take(&mut self.deferred_effects);
        self.run_effects(deferred)
    }

    fn fetch(&mut self, shard: ShardId, from_seq: u64, mark: SourcePosition) -> Vec<FeedEffect> {
        let prev_chain_hash =
            self.logs.get(&shard).map_or(ChainHash::GENESIS, |log| chain_hash_at(log, from_seq - 1));
        self.step(FeedInput::Fetch {
            shard,
            from_seq: Seq(from_seq),
            through_seq: None,
            prev_chain_hash,
            source_position: Some(mark),
        })
    }
}

fn pushed_frames(effects: &[FeedEffect]) -> Vec<Frame> {
    let frames_of = |effect: &FeedEffect| match effect {
        FeedEffect::PushFrames { frames, .. } => frames.clone(),
        _ => Vec::new(),
    };
    effects.iter().flat_map(frames_of).collect()
}

fn rejections(effects: &[FeedEffect]) -> Vec<(ShardId, FetchRejectReason)> {
    effects
        .iter()
        .filter_map(|e| {
            if let FeedEffect::RejectFetch { shard, reason, .. } = e { Some((*shard, *reason)) } else { None }
        })
        .collect()
}

fn total_bytes(frames: &[Frame]) -> u64 {
    frames.iter().map(|frame| frame.encoded_len() as u64).sum()
}

const AMPLE_CREDIT_BYTES: u64 = 1 << 30;

#[test]
fn pushes_committed_frames_from_mirror_end() {
    let shard_a = test_shard_id(0);
    let frames = build_log(shard_a, 1, 9, 50);
    let mut fixture = Fixture::new([(shard_a, frames.clone())]);
    fixture.step(FeedInput::CreditGranted(AMPLE_CREDIT_BYTES));
    // The log has 9 frames, but only the first 7 are committed.
    let feed_effects = fixture.fetch(shard_a, 4, source_position(7));
    assert!(
        matches!(feed_effects[0], FeedEffect::SendPosition(shard_id, sent_marks) if shard_id == shard_a && sent_marks == source_position(7)),
        "the mark comes first"
    );
    assert_eq!(
        pushed_frames(&feed_effects),
        frames[3..7],
        "from where the copy ends to the committed end, no further"
    );
    assert!(fixture.step(FeedInput::CreditGranted(1)).is_empty(), "nothing twice");
    assert_eq!(
        pushed_frames(&fixture.step(FeedInput::PositionAdvanced(shard_a, source_position(9)))),
        frames[7..]
    );
    assert!(
        fixture.step(FeedInput::PositionAdvanced(shard_a, source_position(3))).is_empty(),
        "a mark does not go back"
    );
}

#[test]
fn does_not_push_frames_beyond_committed_position() {
    let shard_a = test_shard_id(0);
    let frames = build_log(shard_a, 1, 9, 50);
    let mut fixture = Fixture::new([(shard_a, frames.clone())]);
    fixture.defer_effects = true;
    fixture.fetch(shard_a, 1, source_position(2));
    fixture.run_deferred_effects();
    fixture.defer_effects = true;
    fixture.step(FeedInput::CreditGranted(AMPLE_CREDIT_BYTES));
    assert!(matches!(fixture.deferred_effects[..], [FeedEffect::ReadFrames { .. }]));
    assert_eq!(pushed_frames(&fixture.run_deferred_effects()), frames[..2]);
}

#[test]
fn durability_report_counts_only_for_a_matching_log() {
    let shard = test_shard_id(0);
    // The mirror is matching, diverged, or longer than the source.
    for (history, end, is_counted) in [(1, 3, true), (2, 3, false), (1, 7, false)] {
        let mut fixture = Fixture::new([(shard, build_log(shard, 1, 5, 10))]);
        fixture.feed.hold_report(shard, DurableMark { seq: Seq(end), ..DurableMark::default() });
        assert!(fixture.feed.take_verified_report(shard).is_none(), "nothing is fetched");
        fixture.defer_effects = true;
        fixture.step(FeedInput::Fetch {
            shard,
            from_seq: Seq(end + 1),
            through_seq: None,
            prev_chain_hash: chain_hash_at(&build_log(shard, history, 7, 10), end),
            source_position: Some(source_position(5)),
        });
        assert!(fixture.feed.take_verified_report(shard).is_none(), "the hashes are not compared yet");
        fixture.run_deferred_effects();
        assert_eq!(fixture.feed.take_verified_report(shard).is_some(), is_counted);
    }
}

#[test]
fn rejects_fetch_with_diverged_chain() {
    let shard_a = test_shard_id(0);
    let mut fixture = Fixture::new([(shard_a, build_log(shard_a, 1, 5, 10))]);
    fixture.step(FeedInput::CreditGranted(AMPLE_CREDIT_BYTES));
    let diverged_chain_hash = chain_hash_at(&build_log(shard_a, 2, 5, 10), 3);
    let fetch = FeedInput::Fetch {
        shard: shard_a,
        from_seq: Seq(4),
        through_seq: None,
        prev_chain_hash: diverged_chain_hash,
        source_position: Some(source_position(5)),
    };
    let feed_effects = fixture.step(fetch);
    assert_eq!(rejections(&feed_effects), [(shard_a, FetchRejectReason::ChainHashMismatch)]);
    assert!(pushed_frames(&feed_effects).is_empty());
    assert!(
        fixture.step(FeedInput::PositionAdvanced(shard_a, source_position(5))).is_empty(),
        "the shard is no longer fetched"
    );
}

#[test]
fn rejects_mirror_ahead_of_source_with_matching_reason() {
    let shard_a = test_shard_id(0);
    let mut fixture = Fixture::new([(shard_a, build_log(shard_a, 1, 9, 10))]);
    assert_eq!(
        rejections(&fixture.fetch(shard_a, 7, source_position(5))),
        [(shard_a, FetchRejectReason::SourceBehindMirror)],
        "any source but the leader is behind"
    );
    let leader_mark = SourcePosition { is_origin_leader: true, ..source_position(5) };
    assert_eq!(
        rejections(&fixture.fetch(shard_a, 7, leader_mark)),
        [(shard_a, FetchRejectReason::OriginLogShorter)]
    );
    assert!(
        rejections(&fixture.fetch(shard_a, 6, leader_mark)).is_empty(),
        "as much as the leader has is right"
    );
    let fetch = FeedInput::Fetch {
        shard: test_shard_id(9),
        from_seq: Seq(1),
        through_seq: None,
        prev_chain_hash: ChainHash::GENESIS,
        source_position: None,
    };
    assert_eq!(rejections(&fixture.step(fetch)), [(test_shard_id(9), FetchRejectReason::UnknownShard)]);
}

#[test]
fn corruption_stops_only_affected_shard() {
    let (shard_a, shard_b) = (test_shard_id(0), test_shard_id(1));
    let mut fixture =
        Fixture::new([(shard_a, build_log(shard_a, 1, 3, 10)), (shard_b, build_log(shard_b, 1, 3, 10))]);
    fixture.fetch(shard_a, 1, source_position(3));
    fixture.fetch(shard_b, 1, source_position(3));
    fixture.defer_effects = true;
    fixture.step(FeedInput::CreditGranted(AMPLE_CREDIT_BYTES));
    let Some(FeedEffect::ReadFrames { shard: damaged_shard, fetch_id, .. }) = fixture.deferred_effects.pop()
    else {
        panic!("a read")
    };
    fixture.defer_effects = false;
    let feed_effects = fixture.step(FeedInput::ReadCompleted {
        shard: damaged_shard,
        fetch_id,
        frames: Err("bits have flipped".into()),
    });
    let intact_shard = if damaged_shard == shard_a { shard_b } else { shard_a };
    assert_eq!(rejections(&feed_effects), [(damaged_shard, FetchRejectReason::SourceDamaged)]);
    assert_eq!(pushed_frames(&feed_effects).len(), 3);
    assert!(pushed_frames(&feed_effects).iter().all(|frame| frame.header.shard_id() == intact_shard));
}

#[test]
fn rejects_non_contiguous_read() {
    let shard_a = test_shard_id(0);
    let mut frames = build_log(shard_a, 1, 5, 10);
    frames.remove(2);
    let mut fixture = Fixture::new([(shard_a, frames)]);
    fixture.fetch(shard_a, 1, source_position(5));
    let feed_effects = fixture.step(FeedInput::CreditGranted(AMPLE_CREDIT_BYTES));
    assert_eq!(rejections(&feed_effects), [(shard_a, FetchRejectReason::SourceDamaged)]);
    assert!(pushed_frames(&feed_effects).is_empty());
}

#[test]
fn ignores_read_of_abandoned_fetch_without_using_credit() {
    let shard_a = test_shard_id(0);
    let frames = build_log(shard_a, 1, 4, 10);
    let mut fixture = Fixture::new([(shard_a, frames.clone())]);
    fixture.fetch(shard_a, 1, source_position(4));
    fixture.defer_effects = true;
    fixture.step(FeedInput::CreditGranted(total_bytes(&frames)));
    let stale_read = fixture.deferred_effects.pop();
    fixture.defer_effects = false;
    assert!(pushed_frames(&fixture.fetch(shard_a, 3, source_position(4))).is_empty(), "one read at a time");
    let feed_effects = fixture.run_effects(stale_read.into_iter().collect());
    assert_eq!(pushed_frames(&feed_effects), frames[2..], "from where the newer fetch begins");
    assert_eq!(fixture.feed.credit_bytes, total_bytes(&frames[..2]) as i64);
}

#[test]
fn pushes_nothing_after_stop() {
    let shard_a = test_shard_id(0);
    let mut fixture = Fixture::new([(shard_a, build_log(shard_a, 1, 4, 10))]);
    fixture.fetch(shard_a, 1, source_position(4));
    fixture.step(FeedInput::CancelFetch(shard_a));
    assert!(fixture.step(FeedInput::CreditGranted(AMPLE_CREDIT_BYTES)).is_empty());
    assert!(fixture.step(FeedInput::SendPositions { include_unchanged: true }).is_empty());
}

#[test]
fn carries_over_credit_overdraft() {
    let shard_a = test_shard_id(0);
    let frames = build_log(shard_a, 1, 40, 1000);
    let frame_bytes = frames[0].encoded_len() as u64;
    let mut fixture = Fixture::new([(shard_a, frames.clone())]);
    fixture.fetch(shard_a, 1, source_position(40));
    // The feed pushes one frame although it exceeds the credit, because such a frame could otherwise never be sent.
    let feed_effects = fixture.step(FeedInput::CreditGranted(100));
    assert_eq!(pushed_frames(&feed_effects), frames[..1]);
    // The mirror returns credit for every byte that it receives. The feed must remember that it has sent more than its
    // credit, or the data in flight would grow by 988 bytes each time credit is returned.
    let mut received_frames = 1;
    for _ in 0..30 {
        let feed_effects = fixture.step(FeedInput::CreditGranted(frame_bytes));
        assert_eq!(
            pushed_frames(&feed_effects).len(),
            1,
            "never more on its way than a frame over the credit"
        );
        received_frames += 1;
    }
    assert_eq!(fixture.feed.fetches[&shard_a].next_seq, Seq(received_frames + 1));
}

#[test]
fn prioritises_nearly_caught_up_shards_without_starving_others() {
    let (lagging_shard, second_lagging_shard, live_shard) =
        (test_shard_id(0), test_shard_id(1), test_shard_id(2));
    let frame_count = 2000;
    let build_long_log = |s| (s, build_log(s, 1, frame_count, 1000));
    let mut fixture = Fixture::new([
        build_long_log(lagging_shard),
        build_long_log(second_lagging_shard),
        (live_shard, build_log(live_shard, 1, 3000, 10)),
    ]);
    fixture.fetch(lagging_shard, 1, source_position(frame_count));
    fixture.fetch(second_lagging_shard, 1, source_position(frame_count));
    fixture.fetch(live_shard, 1, source_position(1));
    fixture.defer_effects = true;
    let mut shards_in_read_order = Vec::new();
    fixture.step(FeedInput::CreditGranted(AMPLE_CREDIT_BYTES));
    // Give the nearly caught-up shard a new frame before each read completes, so that it always has a frame to send.
    for i in 2..60 {
        let Some(FeedEffect::ReadFrames { shard, .. }) = fixture.deferred_effects.last() else {
            panic!("a read")
        };
        shards_in_read_order.push(*shard);
        let deferred_read_effect = fixture.deferred_effects.pop();
        fixture.defer_effects = false;
        let mut feed_effects = Vec::new();
        fixture.feed.step(
            FeedInput::PositionAdvanced(live_shard, source_position(i)),
            &|_| true,
            &mut feed_effects,
        );
        assert!(feed_effects.is_empty(), "one read at a time");
        fixture.defer_effects = true;
        let FeedEffect::ReadFrames { shard, fetch_id, from_seq, .. } = deferred_read_effect.unwrap() else {
            panic!("a read")
        };
        let log = &fixture.logs[&shard];
        let frames = log[from_seq.0 as usize - 1..from_seq.0 as usize].to_vec();
        fixture.step(FeedInput::ReadCompleted { shard, fetch_id, frames: Ok(frames) });
    }
    let count_reads_of = |s| shards_in_read_order.iter().filter(|read| **read == s).count();
    assert_eq!(shards_in_read_order[0], live_shard);
    assert!(count_reads_of(live_shard) > 40, "{}", count_reads_of(live_shard));
    assert!(
        count_reads_of(lagging_shard) >= 3 && count_reads_of(second_lagging_shard) >= 3,
        "{} and {}",
        count_reads_of(lagging_shard),
        count_reads_of(second_lagging_shard)
    );
}

#[test]
fn reads_two_shards_concurrently_if_credit_allows() {
    let (shard_a, shard_b, shard_c) = (test_shard_id(0), test_shard_id(1), test_shard_id(2));
    let build_logs = || [shard_a, shard_b, shard_c].map(|s| (s, build_log(s, 1, 40, 1000)));
    let frame_bytes = build_logs()[0].1[0].encoded_len() as u64;
    let fixture_with_credit = |credit: u64| {
        let mut fixture =
            Fixture::with_feed(Feed::with_limits(4 * frame_bytes, 6 * frame_bytes), build_logs());
        for s in [shard_a, shard_b, shard_c] {
            fixture.fetch(s, 1, source_position(40));
        }
        fixture.defer_effects = true;
        fixture.step(FeedInput::CreditGranted(credit));
        fixture
    };
    let list_requested_reads = |fixture: &Fixture| {
        let as_read_request = |effect: &FeedEffect| match effect {
            FeedEffect::ReadFrames { shard, max_bytes, .. } => Some((*shard, *max_bytes)),
            _ => None,
        };
        fixture.deferred_effects.iter().filter_map(as_read_request).collect::<Vec<_>>()
    };
    assert_eq!(
        list_requested_reads(&fixture_with_credit(6 * frame_bytes)),
        [(shard_a, 4 * frame_bytes)],
        "a frame of six may come"
    );
    assert_eq!(
        list_requested_reads(&fixture_with_credit(7 * frame_bytes)),
        [(shard_a, 4 * frame_bytes), (shard_b, frame_bytes)]
    );
    let mut fixture = fixture_with_credit(AMPLE_CREDIT_BYTES);
    assert_eq!(
        list_requested_reads(&fixture),
        [(shard_a, 4 * frame_bytes), (shard_b, 4 * frame_bytes)],
        "and no more than two"
    );
    // The second read completes first, and the waiting shard is read next.
    let FeedEffect::ReadFrames { shard: second_shard, fetch_id, .. } = fixture.deferred_effects.remove(1)
    else {
        panic!("a read")
    };
    let frames = fixture.logs[&second_shard][..4].to_vec();
    fixture.step(FeedInput::ReadCompleted { shard: second_shard, fetch_id, frames: Ok(frames) });
    assert_eq!(
        list_requested_reads(&fixture).iter().map(|(s, _)| *s).collect::<Vec<_>>(),
        [shard_a, shard_c],
        "never two of one shard"
    );
    // A credit withdrawal is answered only after both reads finish, and no new read starts until then.
    let feed_effects = fixture.step(FeedInput::WithdrawCredit(frame_bytes));
    assert!(feed_effects.is_empty());
    fixture.deferred_effects.retain(|effect| matches!(effect, FeedEffect::ReadFrames { .. }));
    for remaining_reads in [1, 0] {
        let FeedEffect::ReadFrames { shard, fetch_id, from_seq, .. } = fixture.deferred_effects.remove(0)
        else {
            panic!("a read")
        };
        let frames = fixture.logs[&shard][from_seq.0 as usize - 1..][..2].to_vec();
        fixture.step(FeedInput::ReadCompleted { shard, fetch_id, frames: Ok(frames) });
        let is_credit_returned =
            fixture.deferred_effects.iter().any(|effect| matches!(effect, FeedEffect::ReturnCredit(_)));
        assert_eq!(is_credit_returned, remaining_reads == 0);
    }
    assert_eq!(list_requested_reads(&fixture).len(), 2, "and then on");
}

#[test]
fn prioritises_oldest_backlog_without_starving_others() {
    let (old, new, newer) = (test_shard_id(0), test_shard_id(1), test_shard_id(2));
    let frame_count = 2000;
    let build_newer_log = |shard: ShardId| {
        let mut previous_chain_hash = ChainHash::GENESIS;
        let with_later_hlc = |frame: Frame| {
            let restamped_header = FrameHeader { hlc: Hlc(frame.header.hlc.0 + (1 << 50)), ..frame.header };
            let frame = Frame::build(restamped_header, previous_chain_hash, frame.payload);
            previous_chain_hash = frame.header.chain_hash;
            frame
        };
        (shard, build_log(shard, 1, frame_count, 100).into_iter().map(with_later_hlc).collect::<Vec<_>>())
    };
    let logs = [(old, build_log(old, 1, frame_count, 100)), build_newer_log(new), build_newer_log(newer)];
    let frame_bytes = total_bytes(&logs[0].1[..1]);
    let mut fixture = Fixture::with_feed(Feed::with_limits(10 * frame_bytes, u64::MAX), logs.clone());
    for (shard, _) in &logs {
        fixture.fetch(*shard, 1, source_position(frame_count));
    }
    let feed_effects = fixture.step(FeedInput::CreditGranted(1000 * frame_bytes));
    let count_reads_of =
        |shard| pushed_frames(&feed_effects).iter().filter(|frame| frame.header.shard_id() == shard).count();
    let (old, new, newer) = (count_reads_of(old), count_reads_of(new), count_reads_of(newer));
    assert!(old > 2 * new && new >= 70 && newer >= 70, "{old}, {new} and {newer}");
}

#[test]
fn reports_position_on_change_and_on_heartbeat() {
    let (shard_a, shard_b) = (test_shard_id(0), test_shard_id(1));
    let mut fixture =
        Fixture::new([(shard_a, build_log(shard_a, 1, 9, 10)), (shard_b, build_log(shard_b, 1, 9, 10))]);
    fixture.fetch(shard_a, 1, source_position(4));
    fixture.fetch(shard_b, 1, source_position(4));
    assert!(
        fixture.step(FeedInput::SendPositions { include_unchanged: false }).is_empty(),
        "the marks were sent in response to the fetch"
    );
    fixture.step(FeedInput::PositionAdvanced(shard_b, source_position(6)));
    let feed_effects = fixture.step(FeedInput::SendPositions { include_unchanged: false });
    assert!(
        matches!(feed_effects[..], [FeedEffect::SendPosition(shard_id, sent_marks)] if shard_id == shard_b && sent_marks.last_readable_seq == Seq(6))
    );
    assert!(fixture.step(FeedInput::SendPositions { include_unchanged: false }).is_empty());
    assert_eq!(fixture.step(FeedInput::SendPositions { include_unchanged: true }).len(), 2);
}

#[test]
fn rejects_active_fetch_when_replica_is_removed() {
    let (shard_a, shard_b) = (test_shard_id(0), test_shard_id(1));
    let mut fixture =
        Fixture::new([(shard_a, build_log(shard_a, 1, 9, 50)), (shard_b, build_log(shard_b, 1, 9, 50))]);
    fixture.step(FeedInput::CreditGranted(AMPLE_CREDIT_BYTES));
    fixture.fetch(shard_a, 1, source_position(5));
    fixture.fetch(shard_b, 1, source_position(5));
    assert_eq!(fixture.feed.fetched_shards().collect::<Vec<_>>(), [shard_a, shard_b]);
    // A read is in flight when the replica is removed.
    fixture.defer_effects = true;
    fixture.step(FeedInput::PositionAdvanced(shard_a, source_position(9)));
    let feed_effects = fixture.step(FeedInput::ReplicaRemoved(shard_a));
    let is_rejection = |effect: &FeedEffect| matches!(effect, FeedEffect::RejectFetch { shard, reason: FetchRejectReason::UnknownShard, source_last_seq: Seq(9), .. } if *shard == shard_a);
    assert!(
        fixture.deferred_effects.iter().chain(&feed_effects).any(is_rejection),
        "the link turns to another node"
    );
    assert_eq!(fixture.feed.fetched_shards().collect::<Vec<_>>(), [shard_b], "the other is still fed");
    fixture.deferred_effects.retain(|effect| matches!(effect, FeedEffect::ReadFrames { .. }));
    assert!(fixture.run_deferred_effects().is_empty(), "what was read meanwhile goes nowhere");
    let sent_marks = fixture.step(FeedInput::SendPositions { include_unchanged: true });
    assert!(
        matches!(sent_marks[..], [FeedEffect::SendPosition(sent_marks, _)] if sent_marks == shard_b),
        "the other shard's mark is no longer sent"
    );
    assert_eq!(
        pushed_frames(&fixture.step(FeedInput::PositionAdvanced(shard_b, source_position(9)))).len(),
        4
    );
    assert!(fixture.step(FeedInput::ReplicaRemoved(shard_a)).is_empty(), "once is enough");
}

#[test]
fn sends_nothing_of_a_shard_that_the_region_may_not_store() {
    let (allowed, restricted) = (test_shard_id(0), test_shard_id(1));
    let mut fixture = Fixture::new([allowed, restricted].map(|shard| (shard, build_log(shard, 1, 9, 50))));
    let is_only_rejection = |effects: &[FeedEffect]| matches!(effects, [FeedEffect::RejectFetch { .. }]);
    fixture.step(FeedInput::CreditGranted(1 << 20));
    fixture.forbidden_shard = Some(restricted);
    assert!(is_only_rejection(&fixture.fetch(restricted, 1, source_position(2))));
    assert_eq!(pushed_frames(&fixture.fetch(allowed, 1, source_position(2))).len(), 2);

    // The region leaves the shard's set while a read is in flight.
    fixture.forbidden_shard = None;
    fixture.fetch(restricted, 1, source_position(2));
    fixture.defer_effects = true;
    fixture.step(FeedInput::PositionAdvanced(restricted, source_position(9)));
    fixture.forbidden_shard = Some(restricted);
    assert!(is_only_rejection(&fixture.run_deferred_effects()));

    // The region leaves while the fetch is idle.
    fixture.forbidden_shard = Some(allowed);
    assert!(is_only_rejection(&fixture.step(FeedInput::SendPositions { include_unchanged: true })));
}

#[test]
fn returns_unused_credit_after_reads_finish() {
    let shard_a = test_shard_id(0);
    let mut fixture = Fixture::new([(shard_a, build_log(shard_a, 1, 9, 50))]);
    let frame_bytes = fixture.logs[&shard_a][0].encoded_len() as u64;
    fixture.step(FeedInput::CreditGranted(5 * frame_bytes));
    fixture.fetch(shard_a, 1, source_position(2));
    let extract_withdrawn_bytes = |effects: &[FeedEffect]| match effects {
        [.., FeedEffect::ReturnCredit(bytes)] => Some(*bytes),
        _ => None,
    };
    assert_eq!(
        extract_withdrawn_bytes(&fixture.step(FeedInput::WithdrawCredit(frame_bytes))),
        Some(frame_bytes)
    );
    // A read in flight reserves its credit (here two frames' worth), so the mirror cannot withdraw those bytes.
    fixture.defer_effects = true;
    fixture.step(FeedInput::PositionAdvanced(shard_a, source_position(9)));
    assert!(fixture.step(FeedInput::WithdrawCredit(9 * frame_bytes)).is_empty());
    let feed_effects = fixture.run_deferred_effects();
    assert_eq!(
        (pushed_frames(&feed_effects).len(), extract_withdrawn_bytes(&feed_effects)),
        (2, Some(0)),
        "all of it is used"
    );
    assert!(
        pushed_frames(&fixture.step(FeedInput::CreditGranted(frame_bytes))).len() == 1,
        "and what comes is used again"
    );
}
