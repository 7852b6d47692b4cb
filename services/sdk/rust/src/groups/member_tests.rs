//! Tests `Member` without a server, against lost, late and changing responses.

use std::time::{Duration, Instant};

use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::{ApiError, Reason};

use super::GroupError;
use super::member::{Member, MemberConfig};
use super::member_io::{
    AssignedPartition, Assignment, CommitOutcome, Effect, Heartbeat, Input, MembershipNotification,
};
use crate::SdkError;

const STREAM: StreamId = StreamId(9);
const SESSION_TIMEOUT: Duration = Duration::from_secs(9);
const SECOND: Duration = Duration::from_secs(1);

fn lane(partition: u32) -> Lane {
    Lane { stream: STREAM, partition: Partition(partition), origin: Origin::first(RegionId(1)) }
}

fn assigned_partition(partition: u32, epoch: u64) -> AssignedPartition {
    AssignedPartition {
        partition: Partition(partition),
        epoch,
        is_revoked: false,
        may_be_redelivered_before: Hlc(5),
        possibly_redelivered_region: None,
    }
}

fn revoked_partition(partition: u32, epoch: u64) -> AssignedPartition {
    AssignedPartition { is_revoked: true, ..assigned_partition(partition, epoch) }
}

fn unreachable_error() -> SdkError {
    SdkError::Unreachable { endpoints: "a:1".into(), waited: SECOND, last: "no answer".into() }
}

/// A member and its clock.
struct Fixture {
    member: Member,
    now: Instant,
    /// The unit count that heartbeat responses report.
    unit_count: u32,
    /// The group's filter in heartbeat responses.
    filter: &'static str,
}

impl Fixture {
    fn new(commit_interval: Option<Duration>) -> Self {
        let now = Instant::now();
        let config =
            MemberConfig { session_timeout: SESSION_TIMEOUT, max_poll_interval: 6 * SECOND, commit_interval };
        Self { member: Member::new(config, now), now, unit_count: 0, filter: "" }
    }

    /// Creates a member that has joined and owns these partitions, each from offset 10.
    fn joined_with_partitions(partitions: &[u32]) -> Self {
        let mut fixture = Self::new(Some(5 * SECOND));
        let heartbeat = fixture.next_heartbeat();
        assert_eq!(
            (heartbeat.generation, heartbeat.long_poll_timeout),
            (0, Duration::ZERO),
            "the first is answered at once"
        );
        let assignment: Vec<AssignedPartition> =
            partitions.iter().map(|partition| assigned_partition(*partition, 1)).collect();
        fixture.respond(heartbeat.id, 1, &assignment);
        let expected_partitions = partitions.iter().copied().map(Partition).collect();
        assert_eq!(fixture.take_notifications(), [MembershipNotification::Assigned(expected_partitions)]);
        fixture.member.on_poll(fixture.now);
        fixture
    }

    fn step(&mut self, input: Input) -> Vec<Effect> {
        let effects = self.member.step(input, self.now);
        assert!(self.member.next_deadline(self.now) > self.now, "it would look again and again");
        effects
    }

    /// Returns the heartbeat that is due now.
    fn next_heartbeat(&mut self) -> Heartbeat {
        let effects = self.step(Input::Tick);
        let heartbeat = effects.into_iter().find_map(|effect| match effect {
            Effect::Heartbeat(heartbeat) => Some(heartbeat),
            _ => None,
        });
        heartbeat.expect("a heartbeat is due")
    }

    fn advance_clock(&mut self, time: Duration) {
        self.now += time;
    }

    fn respond(
        &mut self,
        heartbeat_id: u64,
        generation: u64,
        partitions: &[AssignedPartition],
    ) -> Vec<Effect> {
        self.respond_for_stream(STREAM, heartbeat_id, generation, partitions)
    }

    fn respond_for_stream(
        &mut self,
        stream: StreamId,
        heartbeat: u64,
        generation: u64,
        rows: &[AssignedPartition],
    ) -> Vec<Effect> {
        let mut cursor = Cursor::start(stream);
        for row in rows {
            cursor.set(lane(0).origin, row.partition, Offset(10));
        }
        let partitions = rows.to_vec();
        let assignment = Assignment {
            filter: self.filter.to_owned(),
            generation,
            partitions,
            cursor,
            active_region: String::new(),
            stream_partition_count: 0,
            unit_count: self.unit_count,
        };
        self.step(Input::HeartbeatAcked { heartbeat_id: heartbeat, sent_at: self.now, assignment })
    }

    fn take_notifications(&mut self) -> Vec<MembershipNotification> {
        std::iter::from_fn(|| self.member.next_notification()).collect()
    }

    /// Tries to deliver the event at offset `next_offset - 1`, and returns whether the member allowed the delivery.
    fn deliver(&mut self, partition: u32, next_offset: u64) -> bool {
        let version = self.member.read_plan_version();
        self.member
            .record_delivery((lane(partition), Offset(next_offset), Hlc(7)), version, self.now)
            .is_some()
    }

    fn read_positions(&self) -> Vec<(u32, u64)> {
        let Some(plan) = self.member.read_plan() else { return vec![] };
        let start_offset_of =
            |partition: &Partition| (partition.0, plan.start_cursor.next(lane(0).origin, *partition).0);
        plan.partitions.iter().map(start_offset_of).collect()
    }

    fn pending_commit(&self) -> Vec<(u32, u64)> {
        let Some(pending_commit) = self.member.pending_commit() else { return vec![] };
        pending_commit.cursor.lanes().map(|(lane, next_offset)| (lane.partition.0, next_offset.0)).collect()
    }

    fn commit(&mut self, lost: &[Partition]) {
        let pending_commit = self.member.pending_commit().unwrap();
        self.member.on_committed(&pending_commit, lost);
    }
}

#[test]
fn sends_one_heartbeat_at_a_time_with_owned_partitions() {
    let mut fixture = Fixture::joined_with_partitions(&[0, 2]);
    assert!(fixture.step(Input::Tick).is_empty(), "not at once, whatever the group does");
    fixture.advance_clock(SECOND);
    let heartbeat = fixture.next_heartbeat();
    assert_eq!(
        (heartbeat.generation, heartbeat.long_poll_timeout, heartbeat.is_leaving),
        (1, SESSION_TIMEOUT / 3, false)
    );
    assert_eq!(heartbeat.owned_partition_epochs, [(Partition(0), 1), (Partition(2), 1)]);
    fixture.advance_clock(SECOND);
    assert!(fixture.step(Input::Tick).is_empty(), "one at a time");
}

#[test]
fn new_assignment_preserves_existing_positions() {
    let mut fixture = Fixture::joined_with_partitions(&[0]);
    assert!(fixture.deliver(0, 14));
    fixture.advance_clock(SECOND);
    let heartbeat = fixture.next_heartbeat();
    let old_version = fixture.member.read_plan_version();
    fixture.respond(heartbeat.id, 2, &[assigned_partition(0, 1), assigned_partition(1, 1)]);
    assert_eq!(fixture.take_notifications(), [MembershipNotification::Assigned(vec![Partition(1)])]);
    assert_eq!(fixture.read_positions(), [(0, 14), (1, 10)]);
    let late_delivery =
        fixture.member.record_delivery((lane(0), Offset(15), Hlc(7)), old_version, fixture.now);
    assert_eq!(late_delivery, None, "the subscription from before is over: it comes again on the new one");
}

#[test]
fn marks_events_stored_before_previous_owner_failed_as_redelivered() {
    let mut fixture = Fixture::joined_with_partitions(&[0]);
    let version = fixture.member.read_plan_version();
    let redelivery_flags = [3, 4, 5, 6].map(|hlc| {
        let delivery =
            fixture.member.record_delivery((lane(0), Offset(10 + hlc), Hlc(hlc)), version, fixture.now);
        delivery.unwrap().may_be_redelivery
    });
    assert_eq!(redelivery_flags, [true, true, false, false]);
}

#[test]
fn tolerates_failed_heartbeats_within_session() {
    let mut fixture = Fixture::joined_with_partitions(&[0]);
    for _ in 0..3 {
        fixture.advance_clock(2 * SECOND);
        let heartbeat = fixture.next_heartbeat();
        assert_eq!(heartbeat.owned_partition_epochs, [(Partition(0), 1)]);
        fixture.step(Input::HeartbeatFailed { heartbeat_id: heartbeat.id, error: unreachable_error() });
    }
    assert_eq!((fixture.take_notifications(), fixture.read_positions()), (vec![], vec![(0, 10)]));
    fixture.advance_clock(2 * SECOND);
    let heartbeat = fixture.next_heartbeat();
    fixture.respond(heartbeat.id, 1, &[assigned_partition(0, 1)]);
    fixture.advance_clock(SESSION_TIMEOUT - SECOND);
    assert!(fixture.deliver(0, 11), "its time begins with the heartbeat that was answered");
}

#[test]
fn stops_delivery_when_session_expires_locally() {
    let mut fixture = Fixture::joined_with_partitions(&[0]);
    assert!(fixture.deliver(0, 11));
    fixture.member.on_poll(fixture.now);
    fixture.advance_clock(SECOND);
    let unanswered_heartbeat = fixture.next_heartbeat();
    fixture.advance_clock(SESSION_TIMEOUT - SECOND);
    assert!(!fixture.deliver(0, 12), "before the task has looked");
    assert_eq!(fixture.take_notifications(), [MembershipNotification::Lost(vec![Partition(0)])]);
    assert!(fixture.pending_commit().is_empty(), "others may have it");
    let heartbeat = fixture.next_heartbeat();
    assert!(heartbeat.generation > 0, "the generation distinguishes it from a replacement process");
    assert!(
        heartbeat.owned_partition_epochs.is_empty() && heartbeat.long_poll_timeout == Duration::ZERO,
        "the member rejoins"
    );
    fixture.respond(unanswered_heartbeat.id, 1, &[assigned_partition(0, 1)]);
    assert!(fixture.read_positions().is_empty(), "that answer is too late");
    fixture.respond(heartbeat.id, 3, &[assigned_partition(0, 1)]);
    assert_eq!(fixture.read_positions(), [(0, 10)], "from what was committed");
}

#[test]
fn flags_own_redeliveries_after_sessions_that_expired_only_locally() {
    let mut fixture = Fixture::joined_with_partitions(&[0]);
    let deliver_and_expire = |fixture: &mut Fixture, next_offsets: &[u64]| {
        let (version, now) = (fixture.member.read_plan_version(), fixture.now);
        let deliver =
            |next: &u64| fixture.member.record_delivery((lane(0), Offset(*next), Hlc(9)), version, now);
        let flags: Vec<bool> =
            next_offsets.iter().map(deliver).map(|info| info.unwrap().may_be_redelivery).collect();
        fixture.advance_clock(SESSION_TIMEOUT);
        // The coordinator saw no timeout, and repeats the assignment.
        let heartbeat = fixture.next_heartbeat();
        fixture.respond(heartbeat.id, 1, &[assigned_partition(0, 1)]);
        flags
    };
    assert_eq!(deliver_and_expire(&mut fixture, &[11, 12]), [false, false]);
    assert_eq!(deliver_and_expire(&mut fixture, &[11]), [true]);
    assert_eq!(deliver_and_expire(&mut fixture, &[11, 12, 13]), [true, true, false]);
}

#[test]
fn ignores_response_to_older_heartbeat() {
    let mut fixture = Fixture::joined_with_partitions(&[0, 1]);
    fixture.advance_clock(SECOND);
    let older_heartbeat = fixture.next_heartbeat();
    fixture.respond(older_heartbeat.id, 2, &[assigned_partition(0, 1), revoked_partition(1, 1)]);
    fixture.take_notifications();
    fixture.advance_clock(SECOND);
    let pending_heartbeat = fixture.next_heartbeat();
    fixture.member.mark_revoked_partitions_finished(&[Partition(1)]);
    let newer_heartbeat = fixture.next_heartbeat();
    assert_eq!(newer_heartbeat.owned_partition_epochs, [(Partition(0), 1)]);
    for stale_heartbeat in [older_heartbeat, pending_heartbeat] {
        fixture.respond(stale_heartbeat.id, 9, &[assigned_partition(5, 1)]);
    }
    assert_eq!((fixture.take_notifications(), fixture.read_positions()), (vec![], vec![(0, 10)]));
    // The group sent this response before it learnt that partition 1 was released.
    fixture.respond(newer_heartbeat.id, 2, &[assigned_partition(0, 1), revoked_partition(1, 1)]);
    assert_eq!((fixture.take_notifications(), fixture.read_positions()), (vec![], vec![(0, 10)]));
}

#[test]
fn retains_revoked_partition_until_finished_and_committed() {
    let mut fixture = Fixture::joined_with_partitions(&[0, 1]);
    assert!(fixture.deliver(1, 11));
    fixture.advance_clock(SECOND);
    let heartbeat = fixture.next_heartbeat();
    fixture.respond(heartbeat.id, 2, &[assigned_partition(0, 1), revoked_partition(1, 1)]);
    assert_eq!(fixture.take_notifications(), [MembershipNotification::Revoked(vec![Partition(1)])]);
    assert_eq!(fixture.read_positions(), [(0, 10)]);
    fixture.advance_clock(SECOND);
    assert_eq!(fixture.next_heartbeat().owned_partition_epochs.len(), 2, "it is handled still");
    // The application requests the next event.
    fixture.member.on_poll(fixture.now);
    fixture.member.mark_revoked_partitions_finished(&[Partition(1)]);
    assert_eq!(fixture.step(Input::Tick), [Effect::Commit]);
    assert_eq!(fixture.pending_commit(), [(1, 11)]);
    fixture.step(Input::CommitEnded(CommitOutcome::Failed));
    fixture.advance_clock(SECOND);
    assert_eq!(fixture.step(Input::Tick), [Effect::Commit], "it is tried again, and held all the while");
    fixture.commit(&[]);
    let effects = fixture.step(Input::CommitEnded(CommitOutcome::Committed));
    let [Effect::Heartbeat(heartbeat)] = effects.as_slice() else { panic!("{effects:?}") };
    assert_eq!(heartbeat.owned_partition_epochs, [(Partition(0), 1)], "the others hear it at once");
}

#[test]
fn revoked_partition_can_be_lost_before_release() {
    let mut fixture = Fixture::joined_with_partitions(&[0, 1]);
    assert!(fixture.deliver(1, 11));
    fixture.advance_clock(SECOND);
    let heartbeat = fixture.next_heartbeat();
    fixture.respond(heartbeat.id, 2, &[assigned_partition(0, 1), revoked_partition(1, 1)]);
    fixture.advance_clock(SECOND);
    let heartbeat = fixture.next_heartbeat();
    fixture.respond(heartbeat.id, 3, &[assigned_partition(0, 1)]);
    assert_eq!(
        fixture.take_notifications(),
        [
            MembershipNotification::Revoked(vec![Partition(1)]),
            MembershipNotification::Lost(vec![Partition(1)])
        ]
    );
    fixture.member.on_poll(fixture.now);
    fixture.member.mark_revoked_partitions_finished(&[Partition(1)]);
    assert_eq!((fixture.pending_commit(), fixture.step(Input::Tick)), (vec![], vec![]));
    assert!(!fixture.member.mark_processed(lane(1), 1, Offset(11)));
}

#[test]
fn new_assignment_epoch_restarts_partition_at_committed_offset() {
    let mut fixture = Fixture::joined_with_partitions(&[0]);
    assert!(fixture.deliver(0, 15));
    fixture.advance_clock(SECOND);
    let heartbeat = fixture.next_heartbeat();
    fixture.respond(heartbeat.id, 4, &[assigned_partition(0, 3)]);
    assert_eq!(
        fixture.take_notifications(),
        [
            MembershipNotification::Lost(vec![Partition(0)]),
            MembershipNotification::Assigned(vec![Partition(0)])
        ]
    );
    assert_eq!(fixture.read_positions(), [(0, 10)]);
    assert!(!fixture.member.mark_processed(lane(0), 1, Offset(15)), "that event was of the time before");
    fixture.member.on_poll(fixture.now);
    assert!(fixture.pending_commit().is_empty());
}

#[test]
fn recreated_stream_starts_at_group_position() {
    let mut fixture = Fixture::joined_with_partitions(&[0]);
    assert!(fixture.deliver(0, 15));
    fixture.advance_clock(SECOND);
    let heartbeat = fixture.next_heartbeat();
    fixture.respond_for_stream(StreamId(10), heartbeat.id, 2, &[assigned_partition(0, 1)]);
    assert_eq!(
        fixture.take_notifications(),
        [
            MembershipNotification::Lost(vec![Partition(0)]),
            MembershipNotification::Assigned(vec![Partition(0)])
        ]
    );
    assert_eq!(fixture.read_positions(), [(0, 10)]);
    assert_eq!(fixture.member.read_plan().unwrap().start_cursor.stream, StreamId(10));
    assert!(!fixture.member.mark_processed(lane(0), 1, Offset(15)), "an event of the old stream");
}

#[test]
fn commits_event_only_after_next_is_requested() {
    let mut fixture = Fixture::joined_with_partitions(&[0]);
    assert!(fixture.deliver(0, 11));
    fixture.advance_clock(5 * SECOND);
    let effects = fixture.step(Input::Tick);
    assert!(!effects.contains(&Effect::Commit), "it is handled just now");
    fixture.member.on_poll(fixture.now);
    assert!(fixture.deliver(0, 12));
    fixture.member.mark_application_busy(fixture.now);
    fixture.advance_clock(4 * SECOND);
    // Renew the session, which would otherwise expire.
    fixture.respond(2, 1, &[assigned_partition(0, 1)]);
    fixture.advance_clock(SECOND);
    assert!(fixture.step(Input::Tick).contains(&Effect::Commit));
    assert_eq!(fixture.pending_commit(), [(0, 11)]);
    fixture.commit(&[Partition(0)]);
    assert_eq!(
        fixture.take_notifications(),
        [MembershipNotification::Lost(vec![Partition(0)])],
        "a commit says so, too"
    );
}

#[test]
fn manual_mode_commits_only_marked_events() {
    let mut fixture = Fixture::new(None);
    let heartbeat = fixture.next_heartbeat();
    fixture.respond(heartbeat.id, 1, &[assigned_partition(0, 1)]);
    fixture.take_notifications();
    assert!(fixture.deliver(0, 11) && fixture.deliver(0, 12));
    fixture.member.on_poll(fixture.now);
    assert!(fixture.pending_commit().is_empty());
    assert!(fixture.member.mark_processed(lane(0), 1, Offset(11)));
    assert_eq!(fixture.pending_commit(), [(0, 11)]);
    fixture.member.mark_all_processed();
    assert_eq!(fixture.pending_commit(), [(0, 12)]);
    assert!(fixture.member.mark_processed(lane(0), 1, Offset(11)));
    assert_eq!(fixture.pending_commit(), [(0, 12)], "nothing goes back");
}

#[test]
fn paused_partition_stays_assigned_and_resumes() {
    let mut fixture = Fixture::joined_with_partitions(&[0, 1]);
    assert!(fixture.deliver(0, 13));
    fixture.member.set_paused(&[Partition(0), Partition(7)], true);
    assert_eq!((fixture.read_positions(), fixture.member.partitions().len()), (vec![(1, 10)], 2));
    fixture.member.set_paused(&[Partition(0)], false);
    assert_eq!(fixture.read_positions(), [(0, 13), (1, 10)]);
}

#[test]
fn pause_in_key_order_holds_back_partitions_that_share_keys() {
    // Assigns four partitions, and returns whether the member must resubscribe.
    let assign = |fixture: &mut Fixture, unit_count: u32, epoch: u64| {
        let version = fixture.member.read_plan_version();
        fixture.unit_count = unit_count;
        fixture.advance_clock(SECOND);
        let heartbeat = fixture.next_heartbeat();
        fixture.respond(heartbeat.id, 2, &[0, 1, 2, 3].map(|partition| assigned_partition(partition, epoch)));
        fixture.member.read_plan_version() != version
    };
    let mut fixture = Fixture::joined_with_partitions(&[0, 1]);
    assert!(fixture.deliver(0, 13));
    fixture.member.pause_in_key_order(&[Partition(0), Partition(7)]);
    assert_eq!(fixture.member.read_plan(), None, "an older node reports no units");
    assert!(assign(&mut fixture, 2, 1));
    assert_eq!(fixture.read_positions(), [(1, 10), (3, 10)]);
    assert!(!assign(&mut fixture, 2, 1));
    fixture.member.set_paused(&[Partition(0)], false);
    assert_eq!(fixture.read_positions(), [(0, 13), (1, 10), (2, 10), (3, 10)]);

    fixture.member.pause_in_key_order(&[Partition(0)]);
    assert!(assign(&mut fixture, 4, 1));
    assert_eq!(fixture.read_positions(), [(1, 10), (2, 10), (3, 10)]);
    assert!(assign(&mut fixture, 4, 2));
    assert_eq!(fixture.read_positions().len(), 4, "a reassignment clears the pause");
}

#[test]
fn stuck_application_loses_partitions_and_can_rejoin() {
    let mut fixture = Fixture::joined_with_partitions(&[0]);
    assert!(fixture.deliver(0, 11));
    fixture.member.mark_application_busy(fixture.now);
    fixture.advance_clock(SECOND);
    let heartbeat = fixture.next_heartbeat();
    fixture.respond(heartbeat.id, 1, &[assigned_partition(0, 1)]);
    fixture.advance_clock(5 * SECOND);
    let effects = fixture.step(Input::Tick);
    assert_eq!(
        effects,
        [Effect::NotifyApplication],
        "it goes without a word: what it does now may come again elsewhere"
    );
    let error = GroupError::HandledTooLong { allowed: 6 * SECOND };
    assert_eq!(
        fixture.take_notifications(),
        [MembershipNotification::Lost(vec![Partition(0)]), MembershipNotification::MembershipEnded(error)]
    );
    fixture.advance_clock(SECOND);
    assert!(fixture.step(Input::Tick).is_empty(), "it is away");
    assert!(fixture.member.on_poll(fixture.now));
    assert!(fixture.next_heartbeat().owned_partition_epochs.is_empty());
}

#[test]
fn fenced_member_never_rejoins() {
    let mut fixture = Fixture::joined_with_partitions(&[0]);
    fixture.advance_clock(SECOND);
    let heartbeat = fixture.next_heartbeat();
    let fenced_error = ApiError::new(Reason::GroupMemberFenced, "another one came");
    fixture.step(Input::HeartbeatFailed { heartbeat_id: heartbeat.id, error: fenced_error.clone().into() });
    let ended_notification = Some(MembershipNotification::MembershipEnded(GroupError::Fenced(fenced_error)));
    assert_eq!(fixture.member.next_notification(), Some(MembershipNotification::Lost(vec![Partition(0)])));
    for _ in 0..3 {
        assert_eq!(fixture.member.next_notification(), ended_notification);
        assert!(!fixture.member.on_poll(fixture.now));
        assert!(fixture.step(Input::Tick).is_empty());
    }
}

#[test]
fn failed_join_reports_error_and_retries_on_poll() {
    let mut fixture = Fixture::new(None);
    let heartbeat = fixture.next_heartbeat();
    fixture.step(Input::HeartbeatFailed { heartbeat_id: heartbeat.id, error: unreachable_error() });
    assert_eq!(
        fixture.take_notifications(),
        [MembershipNotification::MembershipEnded(GroupError::Client(unreachable_error()))]
    );
    assert!(fixture.member.on_poll(fixture.now));
    fixture.next_heartbeat();
}

#[test]
fn reports_uncommitted_release_until_it_is_confirmed() {
    let mut fixture = Fixture::joined_with_partitions(&[0, 1]);
    assert!(fixture.deliver(1, 11));
    fixture.advance_clock(SECOND);
    let heartbeat = fixture.next_heartbeat();
    let revoking = [revoked_partition(0, 1), revoked_partition(1, 1)];
    fixture.respond(heartbeat.id, 2, &revoking);
    fixture.take_notifications();
    fixture.member.on_poll(fixture.now);
    fixture.member.mark_revoked_partitions_finished(&[Partition(0), Partition(1)]);
    assert!(fixture.next_heartbeat().uncommitted_partitions.is_empty(), "partition 0 has no events");
    let effects = fixture.step(Input::CommitEnded(CommitOutcome::Rejected));
    let [Effect::Heartbeat(heartbeat)] = effects.as_slice() else { panic!("{effects:?}") };
    assert_eq!(heartbeat.uncommitted_partitions, [Partition(1)]);
    fixture.step(Input::HeartbeatFailed { heartbeat_id: heartbeat.id, error: unreachable_error() });
    for assignment in [&revoking[..], &[]] {
        fixture.advance_clock(SECOND);
        let heartbeat = fixture.next_heartbeat();
        assert_eq!(heartbeat.uncommitted_partitions, [Partition(1)]);
        fixture.respond(heartbeat.id, 2, assignment);
    }
    fixture.advance_clock(SECOND);
    assert!(fixture.next_heartbeat().uncommitted_partitions.is_empty());
}

#[test]
fn leaving_reports_events_of_earlier_assignments_but_no_gaps() {
    let mut fixture = Fixture::joined_with_partitions(&[0, 1]);
    assert!(fixture.deliver(0, 12));
    fixture.advance_clock(SESSION_TIMEOUT);
    let heartbeat = fixture.next_heartbeat();
    assert_eq!(heartbeat.uncommitted_partitions, [Partition(0)], "the expiry may be only local");
    fixture.respond(heartbeat.id, 1, &[assigned_partition(0, 1), assigned_partition(1, 1)]);
    let mut deliver_and_commit = |next_offset| {
        assert!(fixture.deliver(0, next_offset));
        fixture.member.on_poll(fixture.now);
        fixture.commit(&[]);
        let version = fixture.member.read_plan_version();
        assert!(fixture.member.record_gap((lane(1), Offset(20)), version, fixture.now));
        fixture.member.final_heartbeat(true).unwrap().uncommitted_partitions
    };
    assert_eq!(deliver_and_commit(11), [Partition(0)]);
    assert!(deliver_and_commit(12).is_empty());
}

#[test]
fn commits_skipped_offsets_only_after_the_events_before_them() {
    let mut fixture = Fixture::joined_with_partitions(&[0]);
    let version = fixture.member.read_plan_version();
    fixture.member.record_skip((lane(0), Offset(11)), version);
    fixture.member.record_skip((lane(0), Offset(99)), version - 1);
    assert!(fixture.deliver(0, 12) && fixture.deliver(0, 13));
    fixture.member.record_skip((lane(0), Offset(15)), version);
    assert_eq!((fixture.pending_commit(), fixture.read_positions()), (vec![(0, 11)], vec![(0, 15)]));
    for (next_offset, expected) in [(12, 12), (13, 15)] {
        assert!(fixture.member.mark_processed(lane(0), 1, Offset(next_offset)));
        assert_eq!(fixture.pending_commit(), [(0, expected)]);
    }
}

#[test]
fn manual_member_commits_filtered_offsets_but_no_delivered_event() {
    for filter in ["", "value.n > 1"] {
        let mut fixture = Fixture { filter, ..Fixture::new(None) };
        let heartbeat = fixture.next_heartbeat();
        fixture.respond(heartbeat.id, 1, &[assigned_partition(0, 1)]);
        let version = fixture.member.read_plan_version();
        fixture.member.record_skip((lane(0), Offset(15)), version);
        assert!(fixture.deliver(0, 16));
        fixture.member.on_poll(fixture.now);
        fixture.member.record_skip((lane(0), Offset(20)), version);
        fixture.advance_clock(5 * SECOND);
        assert_eq!(fixture.step(Input::Tick).contains(&Effect::Commit), !filter.is_empty());
        assert_eq!(fixture.pending_commit(), [(0, 15)]);
    }
}
