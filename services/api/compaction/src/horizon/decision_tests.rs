//! Tests of the horizon's decisions, on a stream with one lane in each of two regions.

use meridian_metadata::catalog::HorizonPosition;
use meridian_types::home::Move;
use meridian_types::{Origin, Partition, ShardNo, StreamId};

use super::*;

const US: RegionId = RegionId(1);
const EU: RegionId = RegionId(2);
const DAY: u64 = 86_400;

fn lane(region: RegionId) -> Lane {
    Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(region) }
}

fn shard(region: RegionId) -> ShardId {
    ShardId { origin: Origin::first(region), no: ShardNo(0) }
}

fn cursor(us: u64, eu: u64) -> Cursor {
    let mut cursor = Cursor::start(StreamId(1));
    cursor.set(Origin::first(US), Partition(0), Offset(us));
    cursor.set(Origin::first(EU), Partition(0), Offset(eu));
    cursor
}

/// A leader that has compacted both lanes up to offset 10. Each event takes 1 MiB.
fn node(us_end: u64, eu_end: u64) -> NodeReport {
    let replica = ReplicaCompactionReport { serves_reads: true, is_leader: true, ..Default::default() };
    let copy = |end: u64| LaneCompactionReport {
        end,
        visible_end: end,
        stable_end: end,
        eligible_end: end,
        generation: 2,
        compacted_before: end.min(10),
        retained_bytes: end << 20,
        dirty_bytes: end.saturating_sub(10) << 20,
        ..Default::default()
    };
    NodeReport {
        replicas: [(shard(US), replica), (shard(EU), replica)].into(),
        lanes: [(lane(US), copy(us_end)), (lane(EU), copy(eu_end))].into(),
        is_held: false,
    }
}

fn survey_of(us: NodeReport, eu: NodeReport) -> StreamSurvey {
    let purge = HorizonPosition {
        generation: 2,
        cursor: cursor(10, 10),
        reached_at: Timestamp(0),
        newest_event_time: Timestamp(50),
    };
    let horizon = CompactionHorizon {
        generation: 2,
        compact_before: cursor(10, 10),
        pending_purge: Some(purge),
        ..CompactionHorizon::start(StreamId(1))
    };
    StreamSurvey {
        policy: CompactionPolicy::default(),
        horizon,
        home: None,
        shards: [US, EU].map(|region| (lane(region), shard(region))).into(),
        ended_shards: BTreeSet::new(),
        reports: [(US, vec![us]), (EU, vec![eu])].into(),
        has_unreachable_node: false,
        tier_generation: None,
        repartitioned_late_segments: Vec::new(),
        quarantine_starts: BTreeMap::new(),
        unsettled_starts: BTreeMap::new(),
    }
}

fn with_us_lane(mut node: NodeReport, edit: impl FnOnce(&mut LaneCompactionReport)) -> NodeReport {
    edit(node.lanes.get_mut(&lane(US)).unwrap());
    node
}

fn with_us_replica(mut node: NodeReport, edit: impl FnOnce(&mut ReplicaCompactionReport)) -> NodeReport {
    edit(node.replicas.get_mut(&shard(US)).unwrap());
    node
}

/// Runs a round at each of the times, in seconds, and returns the last decision.
fn decide(survey: &StreamSurvey, times: &[u64]) -> Decision {
    let (mut timers, mut decision) = (StreamTimers::default(), Decision::default());
    for &seconds in times {
        let (now, uptime) = (Timestamp(seconds * 1000), Duration::from_secs(seconds));
        let time = RoundTime { now, uptime, max_wait_for_nodes: Duration::from_secs(600) };
        decision = survey.decide(survey.limit().unwrap(), &mut timers, time);
    }
    decision
}

fn advanced(us: u64, eu: u64, purges: bool) -> Decision {
    Decision { advance: Some(Advance { compact_before: cursor(us, eu), purges }), pause: None }
}

fn paused(pause: Pause) -> Decision {
    Decision { advance: None, pause: Some(pause) }
}

#[test]
fn is_due_by_ratio_with_size_or_age_or_by_maximum_lag() {
    for (dirty_bytes, retained_bytes, age, max_lag, expected) in [
        (1 << 20, 2 << 20, 0, None, true),
        (1 << 20, 3 << 20, 8 * DAY, None, false),
        (100, 100, 6 * DAY, None, false),
        (100, 100, 7 * DAY, None, true),
        (1, 1 << 30, 59, Some(60), false),
        (1, 1 << 30, 60, Some(60), true),
        (0, 0, 8 * DAY, Some(60), false),
    ] {
        let copy = LaneCompactionReport {
            eligible_end: 11,
            dirty_bytes,
            retained_bytes,
            dirty_age_ms: age * 1000,
            ..Default::default()
        };
        let node = NodeReport { lanes: [(lane(US), copy)].into(), ..NodeReport::default() };
        let policy = CompactionPolicy { max_lag: max_lag.map(Duration::from_secs), ..Default::default() };
        assert_eq!(node.is_due(&policy, &cursor(10, 10), None), expected, "{copy:?}");
    }
}

#[test]
fn advances_to_what_every_region_stores() {
    assert_eq!(decide(&survey_of(node(10, 10), node(10, 10)), &[0, 1]), Decision::default());
    assert_eq!(decide(&survey_of(node(99, 80), node(70, 90)), &[0]), advanced(70, 80, false));
    // A trickle on a slow link is not worth a scan.
    assert_eq!(decide(&survey_of(node(99, 10), node(11, 10)), &[0]), paused(Pause::ReplicationLag));

    let mut joining = survey_of(node(99, 99), NodeReport { lanes: BTreeMap::new(), ..node(0, 0) });
    let former_replica = NodeReport { replicas: BTreeMap::new(), ..node(99, 99) };
    joining.reports.get_mut(&EU).unwrap().push(former_replica);
    assert_eq!(joining.limit(), Ok(Some(cursor(10, 10))));
}

#[test]
fn pauses_unless_every_region_has_a_sound_copy() {
    for (eu, expected) in [
        (NodeReport::default(), Pause::UnreachableRegion),
        (with_us_replica(node(99, 99), |replica| replica.is_leader = false), Pause::UnreachableRegion),
        (with_us_replica(node(99, 99), |replica| replica.has_diverged = true), Pause::DivergedMirror),
        (NodeReport { is_held: true, ..node(99, 99) }, Pause::Backup),
    ] {
        let survey = survey_of(node(99, 99), eu);
        assert_eq!(survey.limit(), Err(expected));
        assert_eq!(
            survey.confirm(&mut advanced(99, 99, false).advance.unwrap(), Timestamp(0)),
            Err(expected)
        );
    }
}

#[test]
fn confirmation_compares_the_last_events() {
    let confirm = |us_ms, eu_ms| {
        let at = |ms| with_us_lane(node(99, 10), |copy| copy.hlc_before = Some(Hlc::at(Timestamp(ms)).0));
        survey_of(at(us_ms), at(eu_ms)).confirm(&mut advanced(99, 10, false).advance.unwrap(), Timestamp(100))
    };
    assert_eq!(confirm(70, 70), Ok(Timestamp(70)));
    assert_eq!(confirm(70, 71), Err(Pause::DivergedMirror));
    assert_eq!(confirm(1 << 40, 1 << 40), Ok(Timestamp(1 << 40)));
}

#[test]
fn home_stream_covers_its_closed_segments() {
    let mut home = StreamHome::new(Origin::first(US), false);
    home.begin_move(Move { to: EU, is_forced: true });
    home.finish_move(Origin::first(EU), &cursor(20, 0), Timestamp(0));
    let moved = |us, eu| StreamSurvey { home: Some(Arc::new(home.clone())), ..survey_of(us, eu) };
    assert_eq!(moved(node(20, 99), node(20, 99)).limit(), Ok(Some(cursor(20, 99))));
    assert_eq!(moved(node(21, 99), node(20, 99)).limit(), Err(Pause::LateEvents));
    let quarantined = with_us_lane(node(20, 99), |copy| copy.end = 25);
    assert_eq!(moved(quarantined, node(20, 99)).limit(), Ok(Some(cursor(20, 99))));
    let too_young = with_us_lane(node(20, 99), |copy| copy.eligible_end = 15);
    assert_eq!(moved(too_young, node(20, 99)).limit(), Ok(None));
    let open = with_us_lane(node(20, 99), |copy| (copy.stable_end, copy.eligible_end) = (15, 15));
    assert_eq!(moved(open, node(20, 99)).limit(), Err(Pause::OpenTransaction));
    let unsettled_starts = [(lane(US), Offset(15))].into();
    let unsettled = StreamSurvey { unsettled_starts, ..moved(node(20, 99), node(20, 99)) };
    assert_eq!(unsettled.limit(), Err(Pause::ReplicationLag));

    let mut incomplete = moved(node(18, 99), node(18, 99));
    assert_eq!(incomplete.limit(), Err(Pause::ReplicationLag));
    incomplete.ended_shards.insert(shard(US));
    assert_eq!(incomplete.limit(), Ok(Some(cursor(18, 99))));
}

#[test]
fn stops_before_an_unsettled_commit() {
    let unsettled_from = |offset| StreamSurvey {
        unsettled_starts: [(lane(US), Offset(offset))].into(),
        ..survey_of(node(99, 10), node(99, 10))
    };
    assert_eq!(decide(&unsettled_from(80), &[1]), advanced(80, 10, false));
    assert_eq!(decide(&unsettled_from(10), &[1]), paused(Pause::ReplicationLag));
}

#[test]
fn slow_node_delays_compaction_and_dead_node_blocks_only_the_purge() {
    let slow = survey_of(node(99, 99), with_us_lane(node(99, 99), |copy| copy.generation = 1));
    assert_eq!(decide(&slow, &[0, 599]), Decision::default());
    assert_eq!(decide(&slow, &[0, 600]), advanced(99, 99, false));

    let dead = StreamSurvey { has_unreachable_node: true, ..survey_of(node(99, 99), node(99, 99)) };
    let expected = Decision { pause: Some(Pause::UnreachableNode), ..advanced(99, 99, false) };
    assert_eq!(decide(&dead, &[DAY, DAY + 1]), expected);
}

#[test]
fn purges_after_two_rounds_in_which_every_node_has_compacted() {
    let idle = survey_of(node(10, 10), node(10, 10));
    assert_eq!(decide(&idle, &[DAY - 1, DAY]), Decision::default());
    let former = |node| NodeReport { replicas: BTreeMap::new(), ..node };
    for (third, is_ready) in [
        (NodeReport::default(), true),
        (former(node(5, 5)), true),
        (former(with_us_lane(node(5, 5), |copy| copy.compacted_before = 4)), false),
        (with_us_lane(node(10, 10), |copy| copy.generation = 1), false),
        (node(5, 10), false),
        (NodeReport { lanes: BTreeMap::new(), ..node(0, 0) }, false),
    ] {
        let mut survey = idle.clone();
        survey.reports.get_mut(&EU).unwrap().push(third.clone());
        let expected = if is_ready { advanced(10, 10, true) } else { paused(Pause::LaggingNode) };
        assert_eq!(decide(&survey, &[DAY, DAY + 1]), expected, "{third:?}");
    }
}

#[test]
fn purge_first_covers_the_events_that_are_older_than_its_tombstones() {
    let next_at = |ms| with_us_lane(node(11, 10), |copy| copy.hlc_after = Some(Hlc::at(Timestamp(ms)).0));
    let times = [DAY, DAY + 1];
    assert_eq!(decide(&survey_of(next_at(51), node(10, 10)), &times), advanced(10, 10, true));
    assert_eq!(decide(&survey_of(next_at(50), node(10, 10)), &times), paused(Pause::OlderEvents));
    let mirrored = survey_of(next_at(50), next_at(50));
    assert_eq!(decide(&mirrored, &times), advanced(11, 10, true));

    // The same reports for the new cursor mean that another old event follows.
    let mut advance = Advance { compact_before: cursor(11, 10), purges: true };
    assert!(mirrored.confirm(&mut advance, Timestamp(0)).is_ok() && !advance.purges);
}

#[test]
fn clock_jumps_do_not_change_the_delete_retention() {
    let (survey, mut timers) = (survey_of(node(10, 10), node(10, 10)), StreamTimers::default());
    for (now, uptime, expected) in [(10, 0, false), (9 * DAY, 1, false), (0, DAY - 10, true)] {
        let (now, uptime) = (Timestamp(now * 1000), Duration::from_secs(uptime));
        assert_eq!(timers.is_purge_due(&survey.policy, &survey.horizon, now, uptime), expected);
    }
}

#[test]
fn event_from_the_future_delays_a_purge_only_by_the_maximum_skew() {
    for (ms, expected) in
        [(MAX_CLOCK_SKEW_MS, paused(Pause::OlderEvents)), (MAX_CLOCK_SKEW_MS + 1, advanced(10, 10, true))]
    {
        let us = with_us_lane(node(11, 10), |copy| copy.hlc_after = Some(Hlc::at(Timestamp(ms)).0));
        let mut survey = survey_of(us, node(10, 10));
        survey.horizon.pending_purge.as_mut().unwrap().newest_event_time = Timestamp(1 << 40);
        assert_eq!(decide(&survey, &[DAY, DAY + 1]), expected);
    }
}

#[test]
fn purge_waits_for_every_bucket() {
    for (generation, expected) in [(1, paused(Pause::LaggingBucket)), (2, advanced(10, 10, true))] {
        let survey =
            StreamSurvey { tier_generation: Some(generation), ..survey_of(node(10, 10), node(10, 10)) };
        assert_eq!(decide(&survey, &[DAY, DAY + 1]), expected);
    }
}

#[test]
fn hold_delays_an_erasure_by_at_most_a_day() {
    for (age, max_lag, is_held) in
        [(DAY + 60, Some(60), true), (DAY + 61, Some(60), false), (9 * DAY, None, true)]
    {
        let us = with_us_lane(node(99, 99), |copy| copy.dirty_age_ms = age * 1000);
        let mut survey = survey_of(us, NodeReport { is_held: true, ..node(99, 99) });
        survey.policy.max_lag = max_lag.map(Duration::from_secs);
        assert_eq!(survey.limit().err(), is_held.then_some(Pause::Backup));
    }
}

#[test]
fn horizon_waits_at_late_events_that_another_partition_may_hide() {
    let mut home = StreamHome::new(Origin::first(US), false);
    for (is_forced, ends) in [(true, cursor(15, 0)), (false, cursor(20, 30))] {
        home.begin_move(Move { to: EU, is_forced });
        home.finish_move(Origin::first(EU), &ends, Timestamp(0));
    }
    let mut survey = survey_of(node(20, 99), node(20, 99));
    survey.repartitioned_late_segments =
        home.spans(Partition(0)).filter(|span| span.is_late).map(|span| span.segment_index).collect();
    survey.home = Some(Arc::new(home));
    assert_eq!(decide(&survey, &[DAY, DAY + 1]), advanced(20, 30, false));
    assert!(!survey.is_at_late_segment_end());

    (survey.horizon.generation, survey.horizon.compact_before) = (3, cursor(20, 30));
    assert_eq!(decide(&survey, &[DAY, 2 * DAY]), paused(Pause::LaggingNode));
    let mut beyond = Advance { compact_before: cursor(20, 99), purges: false };
    assert_eq!(survey.confirm(&mut beyond, Timestamp(0)), Err(Pause::LaggingNode));

    for copy in survey.reports.values_mut().flatten().flat_map(|node| node.lanes.values_mut()) {
        (copy.generation, copy.compacted_before) = (3, copy.end.min(30));
    }
    assert_eq!(decide(&survey, &[DAY, DAY + 1]), advanced(20, 99, true));
    assert!(survey.is_at_late_segment_end());

    survey.horizon.compact_before = cursor(25, 30);
    assert!(!survey.is_at_late_segment_end());
    survey.quarantine_starts.insert(lane(US), Offset(20));
    assert!(survey.is_at_late_segment_end(), "quarantined events hide nothing");
}
