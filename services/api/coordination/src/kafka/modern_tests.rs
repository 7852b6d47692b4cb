//! Unit tests and a randomised simulation of the consumer group protocol (KIP-848).

use proptest::prelude::*;

use super::*;

const PATIENCE: Duration = Duration::from_secs(10);

fn topic(id: u128) -> Uuid {
    Uuid::from_u128(id)
}

fn beat(member: &str, epoch: i32, topics: &[(u128, i32)]) -> Beat {
    Beat {
        member: member.into(),
        epoch,
        instance: None,
        rack: None,
        client: "test".into(),
        host: "here".into(),
        patience: (epoch == 0).then_some(PATIENCE),
        names: (epoch == 0).then(Vec::new),
        matched: None,
        topics: topics.iter().map(|&(id, partitions)| (topic(id), partitions)).collect(),
        assignor: None,
        owns: (epoch == 0).then(BTreeSet::new),
    }
}

fn numbers(has: &Option<BTreeSet<TopicPartition>>) -> Vec<i32> {
    has.iter().flatten().map(|one| one.partition).collect()
}

fn parts(numbers: &[i32]) -> BTreeSet<TopicPartition> {
    numbers.iter().map(|&partition| TopicPartition { topic: topic(1), partition }).collect()
}

const ONE: &[(u128, i32)] = &[(1, 4)];

#[test]
fn who_comes_gets_what_others_have_given_up_and_not_before() {
    let (mut group, now) = (Modern::new(0), Instant::now());
    let a = group.hear(beat("a", 0, ONE), now).unwrap();
    assert_eq!((a.epoch, numbers(&a.has), a.next), (1, vec![0, 1, 2, 3], STEADY));
    let b = group.hear(beat("b", 0, ONE), now).unwrap();
    assert_eq!((b.epoch, numbers(&b.has), b.next), (2, vec![], SOON));
    let a = group.hear(beat("a", 1, ONE), now).unwrap();
    assert_eq!((a.epoch, a.has.as_ref().map(BTreeSet::len)), (1, Some(2)), "it is to give up two");
    let (kept, given): (Vec<i32>, Vec<i32>) = (0..4).partition(|one| numbers(&a.has).contains(one));
    let still = Beat { owns: Some(parts(&[0, 1, 2, 3])), ..beat("a", 1, ONE) };
    assert_eq!(group.hear(still, now).unwrap().epoch, 1);
    assert_eq!(numbers(&group.hear(beat("b", 2, ONE), now).unwrap().has), Vec::<i32>::new());
    let all = Vec::from_iter(parts(&given));
    assert_eq!(group.check_commit("a", 1, &all, now), Ok(()), "it commits before it gives them up");
    let done = Beat { owns: Some(parts(&kept)), ..beat("a", 1, ONE) };
    assert_eq!(group.hear(done, now).unwrap().epoch, 2);
    assert_eq!(numbers(&group.hear(beat("b", 2, ONE), now).unwrap().has), given);
    assert_eq!(group.check_commit("a", 1, &all, now), Err(ResponseError::StaleMemberEpoch));
    let kept = Vec::from_iter(parts(&kept));
    assert_eq!(group.check_commit("a", 1, &kept, now), Ok(()), "this was on its way, and is its own still");
    group.hear(Beat { owns: Some(parts(&given)), ..beat("b", 2, ONE) }, now).unwrap();
    assert_eq!((group.state(), group.check_fetch("b", 2), group.epoch()), ("Stable", Ok(()), 2));
}

#[test]
fn failover_at_any_step_changes_no_response() {
    let (mut group, now) = (Modern::new(0), Instant::now());
    let mut stored = group.to_stored();
    let mut send = |beat: Beat| {
        let mut restored = Modern::from_stored(stored.clone(), now);
        assert_eq!((restored.state(), restored.due_at()), (group.state(), group.due_at()));
        let response = group.hear(beat.clone(), now);
        assert_eq!(restored.hear(beat, now), response);
        stored = restored.to_stored();
        assert_eq!(stored, group.to_stored());
        response
    };
    let matched =
        Some(Matched { pattern: "o.*".into(), revision: 7, names: vec![Arc::<str>::from("orders")].into() });
    let first = Beat { instance: Some("pod".into()), assignor: Some(Assignor::Range), ..beat("a", 0, ONE) };
    send(Beat { matched, ..first.clone() }).unwrap();
    send(beat("b", 0, ONE)).unwrap();
    let kept = send(beat("a", 1, ONE)).unwrap().has;
    assert!(numbers(&send(beat("b", 2, ONE)).unwrap().has).is_empty(), "a has not released any yet");
    // The second time, the member has missed the response.
    for _ in 0..2 {
        assert_eq!(send(Beat { owns: kept.clone(), ..beat("a", 1, ONE) }).unwrap().epoch, 2);
    }
    assert_eq!(numbers(&send(beat("b", 2, ONE)).unwrap().has).len(), 2);
    assert_eq!(send(Beat { member: "c".into(), ..first }), Err(ResponseError::UnreleasedInstanceId));
}

#[test]
fn epochs_begin_with_a_zero_byte() {
    for first in [0, LAST - 1, LAST, 62_000_000, i32::MAX] {
        let (mut group, now) = (Modern::new(first), Instant::now());
        for member in ["a", "b", "c"] {
            let epoch = group.hear(beat(member, 0, ONE), now).unwrap().epoch;
            assert!(epoch > 0 && epoch.to_be_bytes()[0] == 0, "{epoch} after {first}");
        }
    }
}

#[test]
fn who_keeps_what_it_is_to_give_up_is_gone() {
    let (mut group, now) = (Modern::new(0), Instant::now());
    group.hear(beat("a", 0, ONE), now).unwrap();
    group.hear(beat("b", 0, ONE), now).unwrap();
    group.hear(beat("a", 1, ONE), now).unwrap();
    assert_eq!(group.due_at(), Some(now + PATIENCE));
    group.pass(now + PATIENCE);
    assert_eq!(group.hear(beat("a", 1, ONE), now), Err(ResponseError::UnknownMemberId));
    assert_eq!(numbers(&group.hear(beat("b", 2, ONE), now + PATIENCE).unwrap().has), [0, 1, 2, 3]);
    group.pass(now + PATIENCE + SESSION);
    assert_eq!((group.state(), group.check_commit("", -1, &[], now)), ("Empty", Ok(())));
}

#[test]
fn an_epoch_that_is_not_its_own_is_refused_unless_an_answer_was_lost() {
    let (mut group, now) = (Modern::new(0), Instant::now());
    group.hear(beat("a", 0, ONE), now).unwrap();
    assert_eq!(group.hear(beat("a", 2, ONE), now), Err(ResponseError::FencedMemberEpoch));
    let more: &[(u128, i32)] = &[(1, 5)];
    assert_eq!(numbers(&group.hear(beat("a", 1, more), now).unwrap().has), [0, 1, 2, 3, 4]);
    assert_eq!(group.hear(beat("a", 1, more), now), Err(ResponseError::FencedMemberEpoch));
    let again = Beat { owns: Some(parts(&[0, 1, 2, 3])), ..beat("a", 1, more) };
    let told = group.hear(again, now).unwrap();
    assert_eq!((told.epoch, numbers(&told.has)), (2, vec![0, 1, 2, 3, 4]));
    let acknowledges = Beat { owns: told.has, ..beat("a", 2, more) };
    assert_eq!(group.hear(acknowledges, now).unwrap().has, None, "it has heard that");
}

#[test]
fn an_assignment_is_repeated_until_the_member_acknowledges_it() {
    let (mut group, now) = (Modern::new(0), Instant::now());
    group.hear(beat("a", 0, ONE), now).unwrap();
    group.hear(beat("b", 0, ONE), now).unwrap();
    let revoked = group.hear(beat("a", 1, ONE), now).unwrap();
    assert_eq!(revoked.next, STEADY, "a member with partitions may have requests in flight");
    group.hear(Beat { owns: revoked.has, ..beat("a", 1, ONE) }, now).unwrap();

    // The heartbeat times out at the client. Its epoch is unchanged, so its next heartbeat is an ordinary one.
    let lost = group.hear(beat("b", 2, ONE), now).unwrap();
    assert_eq!((lost.epoch, numbers(&lost.has).len()), (2, 2));
    assert_eq!(group.hear(beat("b", 2, ONE), now).unwrap(), lost);
    assert_eq!(group.state(), "Reconciling");

    let acknowledged = group.hear(Beat { owns: lost.has, ..beat("b", 2, ONE) }, now).unwrap();
    assert_eq!((acknowledged.has, group.state()), (None, "Stable"));
}

#[test]
fn a_process_with_a_name_finds_what_the_one_before_it_had() {
    let (mut group, now) = (Modern::new(0), Instant::now());
    let named = |id: &str| Beat { instance: Some("pod-0".into()), ..beat(id, 0, ONE) };
    group.hear(named("a"), now).unwrap();
    group.hear(beat("b", 0, ONE), now).unwrap();
    assert_eq!(group.hear(named("c"), now), Err(ResponseError::UnreleasedInstanceId), "a lives");
    group.leave(&"a".into(), Some(&"pod-0".into()), true).unwrap();
    let epoch = group.epoch();
    assert_eq!(numbers(&group.hear(named("c"), now).unwrap().has).len(), 2);
    assert_eq!((group.epoch(), group.members().len()), (epoch, 2), "nobody else notices");
    let old = Beat { instance: Some("pod-0".into()), ..beat("a", 1, ONE) };
    assert_eq!(group.hear(old, now), Err(ResponseError::FencedInstanceId));
    group.leave(&"c".into(), None, false).unwrap();
    assert_eq!(numbers(&group.hear(beat("b", epoch, ONE), now).unwrap().has), [0, 1, 2, 3]);
}

/// A simulated client that follows the protocol.
#[derive(Clone, Debug, Default)]
struct Client {
    id: Arc<str>,
    epoch: i32,
    /// Partitions that the client is consuming. May lag behind `assigned`.
    owns: BTreeSet<TopicPartition>,
    told: BTreeSet<TopicPartition>,
    /// Set if the last response was lost, so the next heartbeat must carry all fields.
    is_unsure: bool,
    has_news: bool,
    /// Assigned partitions that the client reported as not owned, in heartbeats whose responses were lost.
    denied: BTreeSet<TopicPartition>,
    /// Partitions acquired after they were disclaimed. Another member may own them too, until a response confirms them.
    late: BTreeSet<TopicPartition>,
}

#[derive(Clone, Copy, Debug)]
enum Act {
    Beat(usize),
    /// Sends a heartbeat whose response is lost.
    Lose(usize),
    /// The response is lost, and the client continues with incremental heartbeats, as librdkafka does after a timeout.
    TimeOut(usize),
    /// Releases or acquires partitions to match the last assignment received.
    Follow(usize),
    Crash(usize),
    Leave(usize),
    Grow,
    Wait(u64),
}

struct Sim {
    group: Modern,
    clients: Vec<Client>,
    now: Instant,
    ids: u32,
    partitions: i32,
    /// Every member, epoch and owned partition seen so far.
    had: BTreeSet<(Arc<str>, i32, TopicPartition)>,
}

impl Sim {
    fn new() -> Self {
        let clients = vec![Client::default(); 4];
        let (now, had) = (Instant::now(), BTreeSet::new());
        Self { group: Modern::new(0), clients, now, ids: 0, partitions: 4, had }
    }

    fn beat(&mut self, at: usize, is_lost: bool) {
        let client = &mut self.clients[at];
        if client.id.is_empty() {
            self.ids += 1;
            client.id = format!("{at}-{}", self.ids).into();
        }
        let says_all = client.is_unsure || client.epoch == 0;
        let both = [(1, self.partitions), (2, 3)];
        // Client 3 subscribes to one topic only. Client 0 is a static member.
        let reads = if at == 3 { &both[1..] } else { &both[..] };
        let sign = Beat {
            instance: (at == 0 && says_all).then(|| "pod-0".into()),
            patience: says_all.then_some(PATIENCE),
            names: says_all.then(Vec::new),
            owns: (says_all || client.has_news).then(|| client.owns.clone()),
            ..beat(&client.id, client.epoch, reads)
        };
        let denied: Vec<_> =
            sign.owns.iter().flat_map(|owns| client.told.difference(owns)).copied().collect();
        let told = self.group.hear(sign, self.now);
        client.is_unsure = is_lost;
        match told {
            _ if is_lost => client.denied.extend(denied),
            Ok(told) => {
                (client.epoch, client.has_news) = (told.epoch, false);
                client.told = told.has.unwrap_or_else(|| std::mem::take(&mut client.told));
                client.denied.clear();
                client.late.retain(|late| !client.told.contains(late));
            }
            Err(ResponseError::UnreleasedInstanceId) => {}
            Err(ResponseError::FencedMemberEpoch) => {
                *client = Client { id: client.id.clone(), ..Client::default() };
            }
            Err(_) => *client = Client::default(),
        }
    }

    fn follow(&mut self, at: usize) {
        let client = &mut self.clients[at];
        let before = client.owns.clone();
        client.owns.retain(|own| client.told.contains(own));
        if client.owns.len() == before.len() {
            client.owns.extend(&client.told);
        }
        client.has_news |= client.owns != before;
        client.late.extend(client.owns.difference(&before).filter(|new| client.denied.contains(new)));
        client.late.retain(|late| client.owns.contains(late));
        self.had.extend(client.owns.iter().map(|own| (client.id.clone(), client.epoch, *own)));
    }

    fn act(&mut self, act: Act) {
        match act {
            Act::Beat(at) => self.beat(at, false),
            Act::Lose(at) => self.beat(at, true),
            Act::TimeOut(at) => {
                let was_unsure = self.clients[at].is_unsure;
                self.beat(at, true);
                self.clients[at].is_unsure = was_unsure;
            }
            Act::Follow(at) => self.follow(at),
            Act::Crash(at) => self.clients[at] = Client::default(),
            Act::Leave(at) => {
                let client = std::mem::take(&mut self.clients[at]);
                // The member may have expired already.
                let _ = self.group.leave(&client.id, None, at == 0);
            }
            Act::Grow => self.partitions = (self.partitions + 1).min(8),
            Act::Wait(ms) => {
                self.now += Duration::from_millis(ms);
                self.group.pass(self.now);
            }
        }
    }

    fn check(&self) {
        let mut owners = BTreeMap::new();
        for client in &self.clients {
            let known = self.group.members().get(&client.id);
            if known.is_some_and(|known| [known.epoch, known.before].contains(&client.epoch)) {
                for own in client.owns.difference(&client.late) {
                    assert_eq!(owners.insert(*own, &client.id), None, "two have {own:?}");
                }
            }
        }
        let mut group = self.group.clone();
        let mut committers = BTreeMap::new();
        for (id, epoch, partition) in &self.had {
            if group.check_commit(id, *epoch, &[*partition], self.now).is_ok() {
                let first = committers.entry(partition).or_insert(id);
                assert_eq!(*first, id, "two commit {partition:?}");
            }
        }
    }

    fn all_work(&self) -> bool {
        let owned: usize = self.clients.iter().map(|client| client.owns.len()).sum();
        self.group.state() == "Stable"
            && self.group.members().len() == 4
            && owned == self.partitions as usize + 3
    }
}

/// As in Kafka, a heartbeat does not distinguish "released" from "not acquired yet".
#[test]
fn who_takes_up_late_what_it_has_denied_commits_none_of_it_and_drops_it_with_the_next_answer() {
    use Act::{Beat, Follow, Lose, Wait};
    let mut sim = Sim::new();
    // Client 1 is assigned partitions but does not acquire them. Client 3 joins and is due to get some of them.
    let hears = [Beat(0), Beat(1), Beat(0), Lose(0), Beat(1), Wait(10_000), Beat(1), Beat(3)];
    // Client 1 misses the revocation, reports the partitions as not owned, and misses that response too.
    for act in hears.into_iter().chain([Lose(1), Lose(1), Beat(3), Follow(1), Follow(3)]) {
        sim.act(act);
        sim.check();
    }
    let (late, next) = (sim.clients[1].clone(), sim.clients[3].clone());
    let both: Vec<_> = late.owns.intersection(&next.owns).copied().collect();
    assert!(!both.is_empty(), "{late:?} {next:?}");
    for one in &both {
        let mut commit = |by: &Client| sim.group.check_commit(&by.id, by.epoch, &[*one], sim.now);
        assert_eq!((commit(&late), commit(&next)), (Err(ResponseError::StaleMemberEpoch), Ok(())));
    }

    sim.act(Beat(1));
    let late = &sim.clients[1];
    assert_eq!((late.epoch, late.owns.len(), late.told.len()), (0, 0, 0), "it is fenced, and comes anew");
    sim.check();
}

fn any_act() -> impl Strategy<Value = Act> {
    prop_oneof![
        16 => (0_usize..4).prop_map(Act::Beat),
        2 => (0_usize..4).prop_map(Act::Lose),
        2 => (0_usize..4).prop_map(Act::TimeOut),
        12 => (0_usize..4).prop_map(Act::Follow),
        2 => (0_usize..4).prop_map(Act::Crash),
        1 => (0_usize..4).prop_map(Act::Leave),
        1 => Just(Act::Grow),
        4 => (0_u64..20_000).prop_map(Act::Wait),
    ]
}

/// Members that start on an overloaded node: nobody fails, but many heartbeats time out.
fn act_under_load() -> impl Strategy<Value = Act> {
    prop_oneof![
        2 => (0_usize..4).prop_map(Act::Beat),
        1 => (0_usize..4).prop_map(Act::TimeOut),
        2 => (0_usize..4).prop_map(Act::Follow),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn every_partition_gets_a_reader_whichever_heartbeats_time_out(acts in prop::collection::vec(act_under_load(), 0..80)) {
        let mut sim = Sim::new();
        for act in acts {
            sim.act(act);
        }
        for _ in 0..20 {
            for at in 0..4 {
                sim.act(Act::Beat(at));
                sim.act(Act::Follow(at));
            }
        }
        prop_assert!(sim.all_work(), "{:?} {:?}", sim.group, sim.clients);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn a_partition_has_one_member_at_a_time_and_all_work_in_the_end(acts in prop::collection::vec(any_act(), 0..150)) {
        let mut sim = Sim::new();
        for act in acts {
            sim.act(act);
            sim.check();
        }
        for _ in 0..200 {
            for at in 0..4 {
                sim.act(Act::Beat(at));
                sim.act(Act::Follow(at));
            }
            sim.act(Act::Wait(500));
        }
        prop_assert!(sim.all_work(), "{:?} {:?}", sim.group, sim.clients);
    }
}
