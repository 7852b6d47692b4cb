//! Tests of how `LinkCore` fetches frames, grants credit and handles faults, and the fixture for all of its tests.

use std::time::Duration;

use super::*;
use crate::tests_support::{build_log, chain_hash_at, source_position, test_shard_id};

#[path = "link_stall_tests.rs"]
mod stall;
#[path = "link_status_tests.rs"]
mod status;

const LINK_CONFIG: LinkConfig = LinkConfig {
    credit_bytes: 8_000,
    stall_timeout_ms: 10_000,
    fetch_retry_delay_ms: 1_000,
    local_incarnation: 3,
};
const EPOCH: LeaderEpoch = LeaderEpoch(2);

/// A link with a simulated clock and a record of the credit it has granted.
struct Fixture {
    link: LinkCore,
    now_ms: u64,
    /// Credit granted on the current connection, in bytes.
    granted_bytes: u64,
}

impl Fixture {
    fn new() -> Self {
        Self { link: LinkCore::new(LINK_CONFIG), now_ms: 1_000_000, granted_bytes: 0 }
    }

    /// Creates a connected link. Each entry of `mirrors` is a log and the number of its frames already stored.
    fn new_connected(mirrors: &[(&[Frame], u64)]) -> Self {
        let mut fixture = Self::new();
        for (log, stored_frames) in mirrors {
            fixture.report_mirror_progress(log, *stored_frames, *stored_frames);
        }
        fixture.step(LinkInput::Connected);
        fixture
    }

    fn step(&mut self, input: LinkInput) -> Vec<LinkEffect> {
        if matches!(input, LinkInput::Connected) {
            self.granted_bytes = 0;
        }
        let mut effects = Vec::new();
        self.link.step(input, Timestamp(self.now_ms), &mut effects);
        self.granted_bytes += effects
            .iter()
            .map(|e| if let LinkEffect::GrantCredit(bytes) = e { *bytes } else { 0 })
            .sum::<u64>();
        effects
    }

    /// Reports that the mirror of `log` has `appended` frames, of which `durable` are durable.
    fn report_mirror_progress(&mut self, log: &[Frame], appended: u64, durable: u64) -> Vec<LinkEffect> {
        self.step(LinkInput::MirrorChanged(log[0].header.shard_id(), mirror_state(log, appended, durable)))
    }

    fn receive_frames(&mut self, frames: &[Frame]) -> Vec<LinkEffect> {
        self.step(LinkInput::Frames { shard: frames[0].header.shard_id(), frames: frames.to_vec() })
    }

    fn reject(&mut self, shard: ShardId, reason: FetchRejectReason) -> Vec<LinkEffect> {
        self.step(LinkInput::Rejected { shard, reason, source_last_seq: Seq(1), message: "rejected".into() })
    }

    /// Advances the clock in ticks, and answers pings if `peer_responds`.
    fn advance_clock(&mut self, duration_ms: u64, peer_responds: bool) -> Vec<LinkEffect> {
        let mut out = Vec::new();
        let deadline_ms = self.now_ms + duration_ms;
        while self.now_ms < deadline_ms {
            self.now_ms += 100;
            let effects = self.step(LinkInput::Tick);
            for effect in &effects {
                if matches!(effect, LinkEffect::Ping) && peer_responds {
                    self.step(LinkInput::Pong(Duration::from_millis(1)));
                }
            }
            out.extend(effects);
        }
        out
    }

    fn status(&self) -> LinkStatus {
        self.link.status(Timestamp(self.now_ms))
    }
}

fn mirror_state(log: &[Frame], appended: u64, durable: u64) -> MirrorState {
    MirrorState {
        appended_seq: Seq(appended),
        chain_hash: chain_hash_at(log, appended),
        durable_seq: Seq(durable),
        applied_seq: Seq(durable),
        totals: source_position(durable).totals,
        last_applied_hlc: source_position(durable).last_frame_hlc,
        leader_epoch: Some(EPOCH),
        is_follower: false,
        is_past_incarnation: false,
        link_role: LinkRole::Regular,
        fault: None,
    }
}

fn fetch_requests(effects: &[LinkEffect]) -> Vec<(ShardId, u64, ChainHash)> {
    effects
        .iter()
        .filter_map(|e| match e {
            LinkEffect::Fetch { shard, from_seq, prev_chain_hash } => {
                Some((*shard, from_seq.0, *prev_chain_hash))
            }
            _ => None,
        })
        .collect()
}

fn appended_frames(effects: &[LinkEffect]) -> Vec<Frame> {
    effects
        .iter()
        .filter_map(|e| if let LinkEffect::Append(_, _, frames) = e { Some(frames.clone()) } else { None })
        .flatten()
        .collect()
}

fn durable_reports(effects: &[LinkEffect]) -> Vec<(ShardId, DurableMark)> {
    effects
        .iter()
        .filter_map(
            |e| if let LinkEffect::ReportDurable(shard, mark) = e { Some((*shard, *mark)) } else { None },
        )
        .collect()
}

fn count_reconnects(effects: &[LinkEffect]) -> usize {
    effects.iter().filter(|e| matches!(e, LinkEffect::Reconnect)).count()
}

fn total_bytes(frames: &[Frame]) -> u64 {
    frames.iter().map(|frame| frame.encoded_len() as u64).sum()
}

#[test]
fn fetches_from_end_of_each_mirror() {
    let (shard_log, log_b) = (build_log(test_shard_id(0), 1, 9, 10), build_log(test_shard_id(1), 1, 9, 10));
    let mut fixture = Fixture::new();
    assert!(fixture.report_mirror_progress(&shard_log, 4, 2).is_empty(), "not connected");
    let effects = fixture.step(LinkInput::Connected);
    assert_eq!(
        fetch_requests(&effects),
        [(test_shard_id(0), 5, chain_hash_at(&shard_log, 4))],
        "after what is appended, durable or not"
    );
    assert!(matches!(effects[0], LinkEffect::GrantCredit(8_000)));
    assert_eq!(
        fetch_requests(&fixture.report_mirror_progress(&log_b, 0, 0)),
        [(test_shard_id(1), 1, ChainHash::GENESIS)],
        "a copy that is opened later"
    );
    assert!(fetch_requests(&fixture.report_mirror_progress(&log_b, 0, 0)).is_empty(), "once");
}

#[test]
fn fetches_only_once_mirror_has_leader() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 10);
    let mut fixture = Fixture::new();
    fixture.step(LinkInput::Connected);
    fixture.step(LinkInput::MirrorChanged(
        test_shard_id(0),
        MirrorState { leader_epoch: None, ..mirror_state(&shard_log, 3, 3) },
    ));
    assert!(fetch_requests(&fixture.advance_clock(2_000, true)).is_empty());
    assert_eq!(
        fetch_requests(&fixture.report_mirror_progress(&shard_log, 3, 3)),
        [(test_shard_id(0), 4, chain_hash_at(&shard_log, 3))]
    );
}

#[test]
fn appends_frames_in_order_exactly_once() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 10);
    let mut fixture = Fixture::new_connected(&[(&shard_log, 2)]);
    assert_eq!(appended_frames(&fixture.receive_frames(&shard_log[2..4])), shard_log[2..4]);
    assert!(appended_frames(&fixture.receive_frames(&shard_log[2..4])).is_empty(), "twice");
    assert!(appended_frames(&fixture.receive_frames(&shard_log[6..7])).is_empty(), "with a hole");
    assert_eq!(
        appended_frames(&fixture.receive_frames(&shard_log[3..6])),
        shard_log[4..6],
        "an earlier question has brought the first already"
    );
    let frames_with_gap = [shard_log[6].clone(), shard_log[8].clone()];
    assert!(appended_frames(&fixture.receive_frames(&frames_with_gap)).is_empty(), "with a hole inside");
    let foreign_frames = LinkInput::Frames {
        shard: test_shard_id(0),
        frames: build_log(test_shard_id(7), 1, 7, 10)[6..].to_vec(),
    };
    assert!(appended_frames(&fixture.step(foreign_frames)).is_empty(), "another shard's");
    assert!(
        appended_frames(&fixture.receive_frames(&build_log(test_shard_id(5), 1, 1, 10))).is_empty(),
        "frames of an unrequested shard are ignored"
    );
    // All credit is refunded: immediately for discarded frames, and for appended frames once they are durable.
    fixture.report_mirror_progress(&shard_log, 6, 6);
    fixture.advance_clock(100, true);
    let discarded_bytes = total_bytes(&shard_log[2..4])
        + total_bytes(&shard_log[3..4])
        + total_bytes(&shard_log[6..7])
        + total_bytes(&frames_with_gap)
        + 2 * total_bytes(&shard_log[..1]);
    assert_eq!(fixture.granted_bytes, 8_000 + total_bytes(&shard_log[2..6]) + discarded_bytes);
}

#[test]
fn retries_lagging_source_after_delay() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 10);
    for reason in [FetchRejectReason::SourceBehindMirror, FetchRejectReason::UnknownShard] {
        let mut fixture = Fixture::new_connected(&[(&shard_log, 5)]);
        assert_eq!(fixture.status().state, LinkState::Connecting, "what is missing is not known yet");
        fixture.reject(test_shard_id(0), reason);
        assert!(fetch_requests(&fixture.advance_clock(900, true)).is_empty());
        assert_eq!(
            fetch_requests(&fixture.advance_clock(200, true)),
            [(test_shard_id(0), 6, chain_hash_at(&shard_log, 5))]
        );
        assert!(fixture.status().faults.is_empty());
        assert_eq!(fixture.status().state, LinkState::Connecting, "nor is it now");
        fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(5)));
        assert_eq!(fixture.status().state, LinkState::Live);
    }
}

#[test]
fn divergence_permanently_faults_only_its_shard() {
    for (reason, fault_name) in [
        (FetchRejectReason::ChainHashMismatch, "CHAIN_DIFFERS"),
        (FetchRejectReason::OriginLogShorter, "ORIGIN_SHORTER"),
    ] {
        let (shard_log, log_b) =
            (build_log(test_shard_id(0), 1, 9, 10), build_log(test_shard_id(1), 1, 9, 10));
        let mut fixture = Fixture::new_connected(&[(&shard_log, 5), (&log_b, 5)]);
        fixture.reject(test_shard_id(0), reason);
        let status = fixture.status();
        assert_eq!(status.state, LinkState::Faulted);
        assert_eq!((status.faults[0].shard, status.faults[0].reason.name()), (test_shard_id(0), fault_name));
        assert!(appended_frames(&fixture.receive_frames(&shard_log[5..7])).is_empty(), "nothing is appended");
        assert_eq!(
            appended_frames(&fixture.receive_frames(&log_b[5..7])),
            log_b[5..7],
            "other shards continue"
        );
        // Nothing clears the fault: not a state report, time, a late message or a new connection.
        assert!(fetch_requests(&fixture.report_mirror_progress(&shard_log, 5, 5)).is_empty());
        fixture.reject(test_shard_id(0), FetchRejectReason::SourceBehindMirror);
        fixture.reject(test_shard_id(0), FetchRejectReason::SourceDamaged);
        assert!(
            fetch_requests(&fixture.advance_clock(60_000, true))
                .iter()
                .all(|fetch| fetch.0 != test_shard_id(0))
        );
        fixture.report_mirror_progress(&log_b, 7, 7);
        fixture.step(LinkInput::Disconnected);
        assert_eq!(
            fetch_requests(&fixture.step(LinkInput::Connected)),
            [(test_shard_id(1), 8, chain_hash_at(&log_b, 7))]
        );
        assert_eq!(fixture.status().faults[0].reason.name(), fault_name);
    }
}

#[test]
fn faulted_mirror_drops_frames_and_releases_credit() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 500);
    let mut fixture = Fixture::new_connected(&[(&shard_log, 2)]);
    fixture.receive_frames(&shard_log[2..6]);
    let fault = ShardFault {
        shard: test_shard_id(0),
        seq: Seq(5),
        reason: FaultReason::ChainHashMismatch,
        message: "differs".into(),
    };
    fixture.step(LinkInput::MirrorChanged(
        test_shard_id(0),
        MirrorState { fault: Some(fault.clone()), ..mirror_state(&shard_log, 4, 2) },
    ));
    assert_eq!(fixture.status().faults.first(), Some(&fault));
    fixture.reject(test_shard_id(0), FetchRejectReason::SourceDamaged);
    assert!(appended_frames(&fixture.receive_frames(&shard_log[6..8])).is_empty());
    fixture.step(LinkInput::MirrorChanged(
        test_shard_id(0),
        MirrorState { fault: Some(fault), ..mirror_state(&shard_log, 4, 4) },
    ));
    assert!(fetch_requests(&fixture.advance_clock(60_000, true)).is_empty());
    assert_eq!(fixture.granted_bytes, 8_000 + total_bytes(&shard_log[2..8]));
}

#[test]
fn retries_damaged_source_and_clears_fault_on_delivery() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 10);
    let mut fixture = Fixture::new_connected(&[(&shard_log, 5)]);
    fixture.reject(test_shard_id(0), FetchRejectReason::SourceDamaged);
    assert_eq!(fixture.status().faults[0].reason, FaultReason::SourceDamaged);
    assert_eq!(
        fetch_requests(&fixture.advance_clock(10_000, true)),
        [(test_shard_id(0), 6, chain_hash_at(&shard_log, 5))]
    );
    assert_eq!(fixture.status().faults.len(), 1);
    fixture.receive_frames(&shard_log[5..6]);
    assert!(fixture.status().faults.is_empty());
}

#[test]
fn damaged_source_does_not_count_as_stall() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 10);
    let mut fixture = Fixture::new_connected(&[(&shard_log, 5)]);
    for _ in 0..5 {
        fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(9)));
        fixture.reject(test_shard_id(0), FetchRejectReason::SourceDamaged);
        let effects = fixture.advance_clock(10_000, true);
        assert_eq!(count_reconnects(&effects), 0, "reconnecting would not help");
        assert_eq!(fetch_requests(&effects), [(test_shard_id(0), 6, chain_hash_at(&shard_log, 5))]);
    }
    fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(9)));
    assert_eq!(count_reconnects(&fixture.advance_clock(9_900, true)), 0);
    assert_eq!(
        count_reconnects(&fixture.advance_clock(100, true)),
        1,
        "but once it has agreed it owes what it has"
    );
}

#[test]
fn refetches_after_reconnect_once_mirror_end_is_known() {
    let (shard_log, log_b) = (build_log(test_shard_id(0), 1, 9, 1000), build_log(test_shard_id(1), 1, 9, 10));
    let mut fixture = Fixture::new_connected(&[(&shard_log, 2), (&log_b, 0)]);
    fixture.receive_frames(&shard_log[2..5]);
    fixture.step(LinkInput::Disconnected);
    assert_eq!(fixture.status().state, LinkState::Connecting);
    let effects = fixture.step(LinkInput::Connected);
    assert_eq!(
        fetch_requests(&effects),
        [(test_shard_id(1), 1, ChainHash::GENESIS)],
        "frames 3 to 5 are still on their way to their copy"
    );
    assert_eq!(fixture.granted_bytes, 8_000 - total_bytes(&shard_log[2..5]), "and still fill memory");
    assert!(fetch_requests(&fixture.report_mirror_progress(&shard_log, 4, 3)).is_empty());
    assert!(fetch_requests(&fixture.advance_clock(500, true)).is_empty());
    assert!(
        fetch_requests(&fixture.report_mirror_progress(&shard_log, 5, 4)).is_empty(),
        "appended is not yet durable"
    );
    assert_eq!(
        fetch_requests(&fixture.report_mirror_progress(&shard_log, 5, 5)),
        [(test_shard_id(0), 6, chain_hash_at(&shard_log, 5))]
    );
    assert_eq!(
        appended_frames(&fixture.receive_frames(&shard_log[4..6])),
        shard_log[5..6],
        "only requested frames are appended"
    );
    assert!(appended_frames(&fixture.receive_frames(&shard_log[5..6])).is_empty());
    fixture.report_mirror_progress(&shard_log, 6, 6);
    fixture.advance_clock(100, true);
    assert_eq!(
        fixture.granted_bytes,
        8_000 + total_bytes(&shard_log[4..6]) + total_bytes(&shard_log[5..6]),
        "what was given less what came is all of it"
    );
}

#[test]
fn credit_released_while_disconnected_is_granted_once() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 1000);
    let mut fixture = Fixture::new_connected(&[(&shard_log, 0)]);
    fixture.receive_frames(&shard_log[..4]);
    fixture.step(LinkInput::Disconnected);
    fixture.report_mirror_progress(&shard_log, 4, 4);
    fixture.advance_clock(300, false);
    fixture.step(LinkInput::Connected);
    fixture.advance_clock(300, true);
    assert_eq!(fixture.granted_bytes, 8_000);
}

#[test]
fn reconnect_grants_no_credit_while_buffer_is_full() {
    let (shard_log, log_b) = (build_log(test_shard_id(0), 1, 9, 1000), build_log(test_shard_id(1), 1, 9, 10));
    let mut fixture = Fixture::new_connected(&[(&shard_log, 0), (&log_b, 0)]);
    fixture.receive_frames(&shard_log[..8]);
    assert!(total_bytes(&shard_log[..8]) > 8_000, "the last frame overdraws");
    for _ in 0..10 {
        fixture.step(LinkInput::Disconnected);
        fixture.step(LinkInput::Connected);
        fixture.advance_clock(500, true);
        assert_eq!(fixture.granted_bytes, 0);
    }
    fixture.report_mirror_progress(&shard_log, 8, 8);
    fixture.advance_clock(100, true);
    assert_eq!(fixture.granted_bytes, 8_000, "what was over the credit is not given again");
}

#[test]
fn batches_credit_until_threshold_or_next_tick() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 100);
    let frame_bytes = total_bytes(&shard_log[..1]);
    let mut fixture = Fixture::new_connected(&[(&shard_log, 0)]);
    for frame in &shard_log {
        fixture.receive_frames(std::slice::from_ref(frame));
    }
    fixture.report_mirror_progress(&shard_log, 9, 1);
    assert_eq!(fixture.granted_bytes, 8_000, "one frame is not worth it");
    fixture.report_mirror_progress(&shard_log, 9, 8);
    assert_eq!(fixture.granted_bytes, 8_000 + 8 * frame_bytes);
    fixture.report_mirror_progress(&shard_log, 9, 9);
    assert_eq!(fixture.granted_bytes, 8_000 + 8 * frame_bytes);
    fixture.advance_clock(100, true);
    assert_eq!(
        fixture.granted_bytes,
        8_000 + 9 * frame_bytes,
        "but it must not keep the last bytes of a backlog away"
    );
}

#[test]
fn reports_durable_seqs_and_repeats_them_on_reconnect() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 10);
    let mut fixture = Fixture::new();
    fixture.report_mirror_progress(&shard_log, 4, 3);
    let expected_report = |seq| {
        (
            test_shard_id(0),
            DurableMark {
                seq: Seq(seq),
                totals: source_position(seq).totals,
                incarnation_and_epoch: (3, EPOCH),
            },
        )
    };
    assert_eq!(
        durable_reports(&fixture.step(LinkInput::Connected)),
        [expected_report(3)],
        "the source keeps them in memory alone"
    );
    assert_eq!(
        durable_reports(&fixture.report_mirror_progress(&shard_log, 4, 4)),
        [],
        "not one by one: a word of its own wakes the source's node"
    );
    assert_eq!(durable_reports(&fixture.advance_clock(100, true)), [expected_report(4)]);
    assert!(
        durable_reports(&fixture.report_mirror_progress(&shard_log, 5, 4)).is_empty(),
        "appended is not durable"
    );
    fixture.advance_clock(100, true);
    assert_eq!(
        durable_reports(&fixture.report_mirror_progress(&shard_log, 6, 5)),
        [expected_report(5)],
        "at once after a while"
    );
    fixture.step(LinkInput::Disconnected);
    assert_eq!(durable_reports(&fixture.report_mirror_progress(&shard_log, 6, 6)), []);
    assert_eq!(durable_reports(&fixture.step(LinkInput::Connected)), [expected_report(6)]);
    assert!(durable_reports(&fixture.advance_clock(1_000, true)).is_empty());
}

#[test]
fn busy_shard_does_not_block_large_message_of_another() {
    let (busy_log, slow_log) =
        (build_log(test_shard_id(0), 1, 30, 10), build_log(test_shard_id(1), 1, 9, 10));
    let mut fixture = Fixture::new_connected(&[(&busy_log, 5), (&slow_log, 5)]);
    let transfer_ms = 35_000;
    let mut received_frames = 5;
    for connection in 0.. {
        assert!(connection < 4, "given up again and again");
        // The busy shard's new frames arrive first. The other shard's large message then occupies the connection.
        fixture
            .step(LinkInput::PositionReported(test_shard_id(0), source_position(received_frames as u64 + 2)));
        fixture.step(LinkInput::PositionReported(test_shard_id(1), source_position(9)));
        fixture.receive_frames(&busy_log[received_frames..received_frames + 1]);
        received_frames += 1;
        fixture.report_mirror_progress(&busy_log, received_frames as u64, received_frames as u64);
        let mut reconnect_count = 0;
        for _ in 0..transfer_ms / 100 {
            reconnect_count = count_reconnects(&fixture.advance_clock(100, false));
            if reconnect_count > 0 {
                break;
            }
        }
        if reconnect_count == 0 {
            break;
        }
        fixture.step(LinkInput::Disconnected);
        fixture.step(LinkInput::Connected);
    }
    fixture.receive_frames(&slow_log[5..9]);
    fixture.report_mirror_progress(&slow_log, 9, 9);
}

#[test]
fn stops_fetch_when_mirror_faults() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 10);
    let mut fixture = Fixture::new_connected(&[(&shard_log, 5)]);
    fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(9)));
    let fault = ShardFault {
        shard: test_shard_id(0),
        seq: Seq(6),
        reason: FaultReason::ChainHashMismatch,
        message: "it does".into(),
    };
    let effects = fixture.step(LinkInput::MirrorChanged(
        test_shard_id(0),
        MirrorState { fault: Some(fault), ..mirror_state(&shard_log, 5, 5) },
    ));
    assert!(
        effects
            .iter()
            .any(|effect| matches!(effect, LinkEffect::CancelFetch(stopped) if *stopped == test_shard_id(0)))
    );
    assert_eq!(fixture.status().state, LinkState::Faulted);
}

#[test]
fn repaired_source_clears_fault_without_new_frames() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 10);
    let mut fixture = Fixture::new_connected(&[(&shard_log, 9)]);
    fixture.reject(test_shard_id(0), FetchRejectReason::SourceDamaged);
    assert_eq!(fixture.status().state, LinkState::Faulted);
    assert_eq!(
        fetch_requests(&fixture.advance_clock(10_100, true)),
        [(test_shard_id(0), 10, chain_hash_at(&shard_log, 9))]
    );
    fixture.step(LinkInput::PositionReported(test_shard_id(0), source_position(9)));
    assert_eq!(fixture.status().state, LinkState::Live);
}

#[test]
fn clock_jumping_back_does_not_delay_timers() {
    let (shard_log, log_b) = (build_log(test_shard_id(0), 1, 9, 10), build_log(test_shard_id(1), 1, 9, 10));
    let mut fixture = Fixture::new_connected(&[(&shard_log, 5), (&log_b, 5)]);
    fixture.reject(test_shard_id(0), FetchRejectReason::SourceBehindMirror);
    fixture.step(LinkInput::PositionReported(test_shard_id(1), source_position(9)));
    fixture.now_ms -= 600_000;
    let effects = fixture.advance_clock(100, true);
    assert_eq!(fetch_requests(&effects), [(test_shard_id(0), 6, chain_hash_at(&shard_log, 5))]);
    assert!(effects.iter().any(|e| matches!(e, LinkEffect::Ping)));
    assert_eq!(count_reconnects(&fixture.advance_clock(10_000, true)), 1, "the watchdog watches on");
}

#[test]
fn new_leadership_refetches_from_log_end() {
    let shard_log = build_log(test_shard_id(0), 1, 9, 10);
    let mut fixture = Fixture::new_connected(&[(&shard_log, 0)]);
    fixture.step(LinkInput::Frames { shard: test_shard_id(0), frames: shard_log[..4].to_vec() });
    // Another node becomes leader before the frames are durable, and then the local node is re-elected.
    let follower_state =
        MirrorState { leader_epoch: None, is_follower: true, ..mirror_state(&shard_log, 4, 2) };
    let effects = fixture.step(LinkInput::MirrorChanged(test_shard_id(0), follower_state));
    assert!(effects.iter().any(|effect| matches!(effect, LinkEffect::CancelFetch(_))));
    assert_eq!(fixture.status().state, LinkState::Live, "what another node mirrors is not waited for");
    let epoch = EPOCH.next().next();
    let effects = fixture.step(LinkInput::MirrorChanged(
        test_shard_id(0),
        MirrorState { leader_epoch: Some(epoch), ..mirror_state(&shard_log, 3, 3) },
    ));
    assert_eq!(fetch_requests(&effects), [(test_shard_id(0), 4, chain_hash_at(&shard_log, 3))]);
    let report = durable_reports(&effects)[0].1;
    assert_eq!(
        (report.incarnation_and_epoch.1, report.seq),
        (epoch, Seq(3)),
        "the origin hears under which leadership it is durable"
    );
}
