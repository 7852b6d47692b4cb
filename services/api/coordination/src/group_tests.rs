//! Tests the invariants of a consumer group, with short scenarios and with random schedules of joins, leaves, timeouts
//! and commits.

use meridian_types::{RegionId, StreamId, TenantId};
use proptest::prelude::*;

use super::*;
use crate::stored::{GroupId, read_group};

const STREAM: StreamId = StreamId(7);
const SESSION: Duration = Duration::from_secs(10);

struct Rig {
    group: Group,
    begun: Instant,
    passed: Duration,
    partitions: u32,
    /// The HLC of the last stored event.
    stored: Hlc,
}

impl Rig {
    fn new(partitions: u32) -> Self {
        let group = Group::new(1, false, Timestamp(1), Cursor::start(STREAM));
        Self { group, begun: Instant::now(), passed: Duration::ZERO, partitions, stored: Hlc::ZERO }
    }

    fn now(&self) -> Now {
        let time = Timestamp(1_000 + u64::try_from(self.passed.as_millis()).unwrap());
        Now { instant: self.begun + self.passed, time }
    }

    fn sign(&self, member: &str) -> Sign {
        Sign {
            member: member.into(),
            instance: String::new(),
            host: String::new(),
            session_timeout: SESSION,
            holds: self.group.of(member).iter().map(|its| its.partition).collect(),
            knows: if self.group.members.contains_key(member) { self.group.generation } else { 0 },
            leaves: false,
        }
    }

    fn say(&mut self, sign: Sign) -> Result<Vec<u32>, Fenced> {
        let (member, now, stored) = (sign.member.clone(), self.now(), self.stored);
        self.group.hear(sign, self.partitions, Moment { now, last: &|_| stored })?;
        Ok(self.has(&member))
    }

    /// Sends a heartbeat that releases all revoked partitions, and returns the member's partitions.
    fn hear(&mut self, member: &str) -> Vec<u32> {
        let kept = self.group.of(member).into_iter().filter(|its| !its.give_up).map(|its| its.partition);
        let holds = kept.collect();
        self.say(Sign { holds, ..self.sign(member) }).unwrap()
    }

    fn has(&self, member: &str) -> Vec<u32> {
        self.group.of(member).iter().map(|its| its.partition.0).collect()
    }

    fn grow(&mut self, partitions: u32, grown_from: &[u32]) {
        self.partitions = partitions;
        self.group.follow_growth(partitions, grown_from, Timestamp(1));
        self.pass(Duration::ZERO);
    }

    fn pass_growth(&mut self) {
        let (growth, now) = (self.group.colocation.oldest().unwrap(), self.now());
        self.group.colocation.pass(growth);
        self.group.resume(self.partitions, now);
    }

    /// Loads the group from its stored row, as the next coordinator does.
    fn fail_over(&mut self, grown_from: &[u32]) {
        let (id, now) = (GroupId { tenant: TenantId(1), name: "g".into(), stream: STREAM }, self.now());
        let stored = read_group(&self.group.row(&id).value).unwrap();
        self.group = Group::of_rows(&stored, &[], now.instant).unwrap();
        self.group.follow_growth(self.partitions, grown_from, now.time);
        self.group.resume(self.partitions, now);
    }

    /// Lets members join and release partitions until the assignment is stable, and returns it.
    fn settle<const N: usize>(&mut self, members: [&str; N]) -> [Vec<u32>; N] {
        for member in members.iter().cycle().take(6 * N) {
            self.hear(member);
        }
        members.map(|member| self.has(member))
    }

    fn pass(&mut self, time: Duration) {
        self.passed += time;
        let (now, stored) = (self.now(), self.stored);
        self.group.pass(self.partitions, Moment { now, last: &|_| stored });
    }

    /// Applies the votes of regions 2 and 3.
    fn regions_say(&mut self, says: [Says; 2]) -> bool {
        let (now, stored) = (self.now(), self.stored);
        let said = [RegionId(2), RegionId(3)].into_iter().zip(says).collect();
        self.group.hear_regions(&said, Moment { now, last: &|_| stored })
    }

    /// Returns the redelivery bound and region of the member's first partition.
    fn marks(&self, member: &str) -> (Hlc, Option<RegionId>) {
        let its = self.group.of(member)[0];
        (its.repeated_before, its.repeated_region)
    }

    fn commit(&mut self, member: &str, partition: u32, next: u64) -> bool {
        let epoch = self.group.owned.get(partition as usize).map_or(0, |owned| owned.epoch);
        self.commit_as(member, (partition, epoch), next)
    }

    fn commit_as(&mut self, member: &str, of: (u32, u64), next: u64) -> bool {
        self.commit_with(member, of, next, false, "")
    }

    fn commit_with(&mut self, member: &str, of: (u32, u64), next: u64, back: bool, note: &str) -> bool {
        let (partition, epoch) = (Partition(of.0), of.1);
        let origin = Origin::first(RegionId(1));
        let mut cursor = Cursor::start(STREAM);
        cursor.set(origin, partition, Offset(next));
        let notes = [(Lane { stream: STREAM, partition, origin }, note.to_owned())].into();
        let commit =
            Commit { holds: &[(partition, epoch)], cursor: &cursor, notes: &notes, may_go_back: back };
        self.group.commit(member, commit, self.partitions, Timestamp(5)).0.is_empty()
    }

    /// Returns the partition, offset and note of each committed position.
    fn committed(&self) -> Vec<(u32, u64, &str)> {
        let lanes = self.group.committed_lanes();
        lanes.map(|lane| (lane.lane.partition.0, lane.next.0, lane.note)).collect()
    }
}

#[test]
fn added_partitions_stay_with_the_source_of_their_keys_until_the_growth_is_passed() {
    let mut rig = Rig::new(2);
    rig.hear("a");
    rig.grow(4, &[2]);
    rig.hear("b");
    // Partitions 1 and 3 are to move to `b`, but `a` releases only one of them.
    let holds = [0, 1, 2].map(Partition).into();
    rig.say(Sign { holds, ..rig.sign("a") }).unwrap();
    let generation = rig.group.generation;
    assert_eq!((rig.hear("b"), rig.group.generation), (vec![], generation));
    assert_eq!((rig.hear("a"), rig.hear("b"), rig.hear("c")), (vec![0, 2], vec![1, 3], vec![]));

    rig.pass_growth();
    assert_eq!((rig.hear("a"), rig.hear("b"), rig.hear("c")), (vec![0, 2], vec![1], vec![3]));

    rig.fail_over(&[2]);
    assert_eq!(rig.group.colocation.oldest(), None);
    rig.grow(8, &[2, 4]);
    assert_eq!(rig.has("c"), [3, 7]);
}

#[test]
fn partitions_that_share_keys_are_given_up_by_all_before_one_member_gets_them() {
    let mut rig = Rig::new(4);
    assert_eq!(rig.settle(["a", "b"]), [[0, 1], [2, 3]]);
    rig.grow(6, &[4]);
    assert_eq!(rig.hear("a"), [0; 0], "b may still have earlier events of their keys");
    rig.fail_over(&[4]);
    assert!(rig.has("a").is_empty() && rig.group.of("b").iter().all(|its| its.give_up));
    assert_eq!(rig.settle(["a", "b", "c"]), [vec![0, 2, 4], vec![1, 3, 5], vec![]]);
    rig.pass_growth();
    assert_eq!(rig.settle(["a", "b", "c"]).map(|its| its.len()), [2, 2, 2]);
}

#[test]
fn a_group_of_the_previous_release_keeps_its_assignment() {
    let mut rig = Rig::new(3);
    let before = rig.settle(["a", "b"]);
    rig.fail_over(&[2]);
    assert_eq!((rig.group.colocation.oldest(), rig.settle(["a", "b"])), (None, before));
}

#[test]
fn every_member_is_told_of_a_growth() {
    let mut rig = Rig::new(1);
    rig.settle(["a", "b"]);
    let known = rig.group.generation;
    rig.grow(2, &[1]);
    assert!(rig.has("b").is_empty() && !rig.group.is_known_to("b", known));
}

/// A member's own view of its assignment.
#[derive(Default)]
struct View {
    stream_partitions: u32,
    generation: u64,
    reads: BTreeSet<Partition>,
    /// Revoked partitions, of which the member releases one per heartbeat.
    revoked: BTreeSet<Partition>,
}

#[derive(Clone, Copy, Debug)]
enum GrowthStep {
    /// Publishes an event whose key has this hash.
    Publish(u32),
    Grow(u32),
    Heartbeat(usize),
    Handle(usize),
    Leave(usize),
    FailOver,
    CheckGrowth,
}

fn growth_steps() -> impl Strategy<Value = Vec<GrowthStep>> {
    let step = prop_oneof![
        10 => (10..18_u32).prop_map(GrowthStep::Publish),
        1 => (1..7_u32).prop_map(GrowthStep::Grow),
        12 => (0..3_usize).prop_map(GrowthStep::Heartbeat),
        14 => (0..3_usize).prop_map(GrowthStep::Handle),
        1 => (0..3_usize).prop_map(GrowthStep::Leave),
        1 => Just(GrowthStep::FailOver),
        2 => Just(GrowthStep::CheckGrowth),
    ];
    prop::collection::vec(step, 1..200)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, ..ProptestConfig::default() })]

    #[test]
    fn keys_keep_their_order_across_any_growths(first in 1..7_u32, steps in growth_steps()) {
        let (mut rig, mut grown_from, names) = (Rig::new(first), Vec::new(), ["a", "b", "c"]);
        let mut views: [View; 3] = Default::default();
        // Each unhandled event's key hash and the partition count at its time, oldest first.
        let mut backlog: Vec<(u32, u32)> = Vec::new();
        for step in steps {
            match step {
                GrowthStep::Publish(hash) => backlog.push((hash, rig.partitions)),
                GrowthStep::Grow(by) => {
                    grown_from.push(rig.partitions);
                    rig.grow(rig.partitions + by, &grown_from);
                }
                GrowthStep::Heartbeat(member) => {
                    let (view, name) = (&mut views[member], names[member]);
                    view.revoked.pop_first();
                    let holds = &view.reads | &view.revoked;
                    rig.say(Sign { holds, knows: view.generation, ..rig.sign(name) }).unwrap();
                    for its in rig.group.of(name) {
                        if its.give_up && view.reads.remove(&its.partition) {
                            view.revoked.insert(its.partition);
                        } else if !its.give_up && !view.revoked.contains(&its.partition) {
                            view.reads.insert(its.partition);
                        }
                    }
                    (view.stream_partitions, view.generation) = (rig.partitions, rig.group.generation);
                }
                // The subscription merges the member's partitions, and waits while the assignment is older than the
                // last partition increase.
                GrowthStep::Handle(member) => {
                    let view = &views[member];
                    let next = backlog.iter().position(|(hash, count)| view.reads.contains(&Partition(hash % count)));
                    if let Some(at) = next.filter(|_| view.stream_partitions == rig.partitions) {
                        let (hash, _) = backlog.remove(at);
                        prop_assert!(backlog[..at].iter().all(|(earlier, _)| *earlier != hash), "key {hash}");
                    }
                }
                GrowthStep::Leave(member) => {
                    rig.say(Sign { leaves: true, ..rig.sign(names[member]) }).unwrap();
                    views[member] = View::default();
                }
                GrowthStep::FailOver => {
                    // Members finish releasing their partitions during the election.
                    views.iter_mut().for_each(|view| view.revoked.clear());
                    rig.fail_over(&grown_from);
                }
                GrowthStep::CheckGrowth => {
                    let is_past = |from| backlog.iter().all(|(_, count)| *count > from);
                    if rig.group.colocation.oldest().is_some_and(|growth| is_past(growth.from)) {
                        rig.pass_growth();
                    }
                }
            }
        }
        let assigned: usize = rig.settle(names).iter().map(Vec::len).sum();
        prop_assert_eq!(assigned, rig.partitions as usize);
        while rig.group.colocation.oldest().is_some() {
            rig.pass_growth();
        }
        let shares = rig.settle(names).map(|its| its.len());
        prop_assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1);
    }
}

#[test]
fn a_partition_changes_hands_once_it_was_given_up() {
    let mut rig = Rig::new(4);
    assert_eq!(rig.hear("a"), [0, 1, 2, 3]);
    assert_eq!(rig.say(rig.sign("b")).unwrap(), [0; 0], "all are held still");
    let asked_back: Vec<u32> =
        rig.group.of("a").iter().filter(|its| its.give_up).map(|its| its.partition.0).collect();
    assert_eq!(asked_back.len(), 2);
    assert!(rig.commit("a", asked_back[0], 9), "what it finishes counts");
    assert_eq!(rig.say(rig.sign("a")).unwrap().len(), 4, "it holds them still");
    assert_eq!(rig.hear("a").len(), 2);
    assert_eq!(rig.has("b"), asked_back);
    assert!(!rig.commit("a", asked_back[0], 10), "it is another's now");
    let at = rig.group.cursor(|partition| partition.0 == asked_back[0]);
    assert_eq!(at.next(Origin::first(RegionId(1)), Partition(asked_back[0])), Offset(9));
}

#[test]
fn a_sign_of_life_that_was_long_on_its_way_gives_nothing_up() {
    let mut rig = Rig::new(2);
    rig.hear("a");
    rig.hear("b");
    rig.hear("a");
    let late = rig.sign("a");
    rig.say(Sign { leaves: true, ..rig.sign("b") }).unwrap();
    assert_eq!(rig.hear("a"), [0, 1]);
    rig.hear("c");
    assert_eq!(rig.say(late).unwrap(), [0, 1], "it was given one since, and may read it");
    assert_eq!(rig.hear("a").len(), 1);
    let known = rig.group.generation;
    assert!(rig.group.is_known_to("a", known));
    assert!(!rig.group.is_known_to("a", known + 1), "another history's");
}

#[test]
fn a_commit_that_comes_behind_a_later_one_changes_nothing() {
    let mut rig = Rig::new(1);
    let origin = Origin::first(RegionId(1));
    let at = |rig: &Rig| rig.group.cursor(|_| true).next(origin, Partition(0));
    let mut start = Cursor::start(STREAM);
    start.set(origin, Partition(0), Offset(5));
    rig.group.begin_at(start);
    rig.hear("a");
    assert!(rig.commit("a", 0, 3));
    assert_eq!(at(&rig), Offset(5));
    assert!(rig.commit("a", 0, 9));
    assert!(rig.commit("a", 0, 7));
    assert_eq!(at(&rig), Offset(9));
}

#[test]
fn who_says_so_goes_back_and_a_note_is_that_of_the_last_commit() {
    let mut rig = Rig::new(2);
    rig.hear("a");
    assert!(rig.commit_with("a", (0, 1), 9, false, "nine"));
    assert!(rig.commit_with("a", (0, 1), 7, false, "seven"));
    assert_eq!(rig.committed(), [(0, 9, "nine")], "it came behind a later one");
    assert!(rig.commit_with("a", (0, 1), 0, true, "again"));
    assert!(rig.commit_with("a", (1, 1), 0, false, ""));
    assert_eq!(rig.committed(), [(0, 0, "again"), (1, 0, "")], "that it is at the start was committed");
    assert!(rig.commit_as("a", (0, 1), 0));
    assert_eq!((rig.committed()[0], rig.group.noted), ((0, 0, ""), 0));
}

#[test]
fn what_nobody_commits_counts_where_nobody_is() {
    let mut rig = Rig::new(2);
    assert!(rig.commit_as("", (1, 0), 5));
    assert!(!rig.commit_as("", (2, 0), 5), "there is no such partition");
    assert!(!rig.commit_as("b", (1, 0), 6), "who has a name has to be a member");
    rig.hear("a");
    assert!(!rig.commit_as("", (1, 1), 7));
    assert_eq!(rig.committed(), [(1, 5, "")]);
    assert!(rig.commit("a", 1, 8), "it goes on from there");
}

#[test]
fn who_falls_silent_loses_all_and_what_comes_may_come_again() {
    let mut rig = Rig::new(2);
    rig.hear("a");
    rig.pass(SESSION / 2);
    rig.hear("b");
    rig.hear("a");
    assert_eq!((rig.has("a").len(), rig.has("b").len()), (1, 1));
    rig.pass(SESSION * 3 / 4);
    rig.hear("b");
    rig.pass(SESSION / 2);
    assert_eq!((rig.has("a").len(), rig.has("b").len()), (0, 2));
    let from_a = rig.group.of("b").iter().filter(|its| its.repeated_before > Hlc::ZERO).count();
    assert_eq!(from_a, 1);
    assert!(!rig.group.is_known_to("a", rig.group.generation));
}

#[test]
fn who_leaves_was_done_with_all_that_it_committed() {
    let mut rig = Rig::new(2);
    rig.hear("a");
    rig.say(Sign { leaves: true, ..rig.sign("a") }).unwrap();
    assert!(rig.group.members.is_empty());
    rig.hear("b");
    assert!(rig.group.of("b").iter().all(|its| its.repeated_before == Hlc::ZERO));
}

#[test]
fn after_a_clock_went_back_what_may_come_again_is_marked_too() {
    let mut rig = Rig::new(1);
    rig.hear("a");
    rig.stored = Hlc::at(Timestamp(3_600_000));
    rig.pass(SESSION);
    rig.hear("b");
    assert!(rig.marks("b").0 > rig.stored);
}

#[test]
fn what_another_region_may_have_handled_is_marked_until_it_leaves_the_group_to_this_one() {
    use Says::{Agrees, Denies, Nothing};
    let mut rig = Rig::new(1);
    rig.hear("a");
    assert!(!rig.regions_say([Agrees, Agrees]));
    let known = rig.group.generation;
    assert!(rig.regions_say([Nothing, Agrees]));
    assert!(!rig.group.is_known_to("a", known), "its members are told at once");
    let both_have = Hlc::at(rig.now().time);
    assert_eq!(rig.marks("a"), (both_have, Some(RegionId(2))));
    rig.pass(SESSION / 2);
    assert!(!rig.regions_say([Nothing, Agrees]));
    assert_eq!(rig.marks("a").0, both_have, "what came since has only one of them");
    for several in [[Nothing, Nothing], [Agrees, Denies]] {
        rig.regions_say(several);
        assert_eq!(rig.marks("a"), (Hlc(u64::MAX), None), "{several:?}");
    }
    assert!(rig.regions_say([Agrees, Agrees]));
    assert_eq!(rig.marks("a"), (Hlc::ZERO, None), "it has worked for nobody");
}

#[test]
fn what_the_region_before_handles_is_marked_until_it_has_told_its_members_to_stop() {
    let mut rig = Rig::new(1);
    let now = rig.now();
    rig.group.take_over(RegionId(2), 1, Moment { now, last: &|_| Hlc::ZERO });
    rig.hear("a");
    assert_eq!(rig.marks("a"), (Hlc::at(now.time), Some(RegionId(2))));
    assert!(!rig.regions_say([Says::Nothing, Says::Agrees]), "that is known");
    assert!(rig.regions_say([Says::Agrees, Says::Agrees]));
    assert_eq!(rig.marks("a"), (Hlc::at(Timestamp(now.time.0 + STOPS_WITHIN)), None));
    assert!(!rig.regions_say([Says::Agrees, Says::Agrees]));
}

#[test]
fn a_process_that_comes_back_under_its_instance_id_takes_over_and_fences_the_old_one() {
    let mut rig = Rig::new(3);
    let as_pod = |sign: Sign| Sign { instance: "pod-1".into(), ..sign };
    rig.say(as_pod(rig.sign("old"))).unwrap();
    rig.hear("other");
    rig.say(as_pod(Sign { holds: [Partition(0), Partition(1)].into(), ..rig.sign("old") })).unwrap();
    let (old, others) = (rig.group.of("old"), rig.has("other"));
    rig.say(as_pod(rig.sign("new"))).unwrap();
    assert_eq!(rig.has("new"), old.iter().map(|its| its.partition.0).collect::<Vec<_>>());
    assert_eq!(rig.has("other"), others, "nobody else loses anything");
    assert!(!rig.commit_as("old", (old[0].partition.0, old[0].epoch), 5));
    let fenced = rig.say(as_pod(Sign { knows: 1, ..rig.sign("old") }));
    assert_eq!(fenced, Err(Fenced { by: "new".into() }));
}

#[test]
fn new_partitions_are_shared_out() {
    let mut rig = Rig::new(1);
    rig.hear("a");
    assert_eq!(rig.hear("b"), [0; 0]);
    let known = rig.group.generation;
    rig.partitions = 4;
    rig.hear("a");
    assert_eq!((rig.has("a").len(), rig.has("b").len()), (2, 2));
    assert!(!rig.group.is_known_to("b", known));
}

#[test]
fn a_member_that_gives_nothing_up_loses_it_in_the_end() {
    let mut rig = Rig::new(2);
    rig.hear("a");
    rig.hear("b");
    for _ in 0..GIVE_UP_WITHIN.as_secs() / 5 {
        assert_eq!(rig.has("a").len(), 2);
        rig.pass(SESSION / 2);
        rig.say(rig.sign("a")).unwrap();
        rig.say(rig.sign("b")).unwrap();
    }
    assert_eq!((rig.has("a").len(), rig.has("b").len()), (1, 1));
}

#[test]
fn what_is_set_anew_counts_for_lanes_that_were_committed_too() {
    let mut rig = Rig::new(1);
    rig.hear("a");
    assert!(rig.commit("a", 0, 7));
    let mut start = Cursor::start(STREAM);
    start.set(Origin::first(RegionId(1)), Partition(0), Offset(3));
    rig.group.begin_at(start.clone());
    assert_eq!(rig.group.cursor(|_| true), start);
    assert_eq!(rig.group.term, 2);
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Hear(u8),
    Leave(u8),
    Pass(u16),
    Grow,
    Commit(u8, u8),
    Resume,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        8 => (0..5_u8).prop_map(Step::Hear),
        1 => (0..5_u8).prop_map(Step::Leave),
        3 => (0..9_000_u16).prop_map(Step::Pass),
        1 => Just(Step::Grow),
        4 => (0..5_u8, 0..8_u8).prop_map(|(member, partition)| Step::Commit(member, partition)),
        1 => Just(Step::Resume),
    ];
    prop::collection::vec(step, 1..80)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn who_may_commit_is_one_and_in_the_end_the_work_is_shared(steps in steps()) {
        let mut rig = Rig::new(3);
        // Each member's last assignment and when it arrived. The member acts on it until it gets a new one or its
        // session expires by its own clock.
        let mut told: BTreeMap<String, (Vec<Assigned>, Duration)> = BTreeMap::new();
        for step in steps {
            match step {
                Step::Hear(member) => {
                    let member = format!("m{member}");
                    rig.hear(&member);
                    told.insert(member.clone(), (rig.group.of(&member), rig.passed));
                }
                Step::Leave(member) => {
                    let member = format!("m{member}");
                    rig.say(Sign { leaves: true, ..rig.sign(&member) }).unwrap();
                    told.remove(&member);
                }
                Step::Pass(millis) => rig.pass(Duration::from_millis(millis.into())),
                Step::Grow => rig.partitions = (rig.partitions + 1).min(8),
                Step::Commit(member, partition) => {
                    let member = format!("m{member}");
                    let owner = rig.group.owned.get(usize::from(partition)).and_then(|owned| owned.by.clone());
                    let is_its = owner.as_deref() == Some(&*member);
                    prop_assert_eq!(rig.commit(&member, partition.into(), 1), is_its);
                }
                Step::Resume => {
                    let now = rig.now();
                    rig.group.members.values_mut().for_each(|member| member.heard = now.instant);
                    rig.group.resume(rig.partitions, now);
                }
            }
            for partition in 0..rig.partitions {
                let acting = told.values().filter(|(has, at)| {
                    rig.passed < *at + SESSION && has.iter().any(|its| its.partition.0 == partition && !its.give_up)
                });
                prop_assert!(acting.count() <= 1, "two members read partition {partition}");
            }
        }
        for _ in 0..3 {
            (0..5).for_each(|member| drop(rig.hear(&format!("m{member}"))));
        }
        let shares: Vec<usize> = (0..5).map(|member| rig.has(&format!("m{member}")).len()).collect();
        prop_assert_eq!(shares.iter().sum::<usize>(), rig.partitions as usize);
        prop_assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1);
    }
}
