//! Unit tests and a randomised simulation of the classic group protocol.

use proptest::prelude::*;

use super::*;

const SESSION: Duration = Duration::from_secs(10);
const PATIENCE: Duration = Duration::from_secs(20);

fn who(member: &str, instance: Option<&str>) -> Who {
    Who { member: member.into(), instance: instance.map(Into::into) }
}

/// Builds a join request in which each protocol's metadata is its name.
fn join(who: Who, new_id: &str, protocols: &[&str]) -> Join {
    let protocol =
        |name: &&str| Protocol { name: (*name).into(), metadata: Bytes::copy_from_slice(name.as_bytes()) };
    let profile = Profile {
        client: "test".into(),
        host: "here".into(),
        session: SESSION,
        patience: PATIENCE,
        protocols: protocols.iter().map(protocol).collect(),
    };
    Join {
        who,
        new_id: new_id.into(),
        needs_id: false,
        may_skip: true,
        protocol_type: "consumer".into(),
        profile,
    }
}

/// A group under test. Pending requests are identified by strings.
struct Rig {
    group: Classic<&'static str>,
    now: Instant,
    answers: BTreeMap<&'static str, Answer>,
}

impl Rig {
    fn new() -> Self {
        Self { group: Classic::new(0), now: Instant::now(), answers: BTreeMap::new() }
    }

    fn ask(&mut self, caller: &'static str, ask: Ask) -> Option<Answer> {
        let answers = self.group.step(ask, caller, self.now);
        self.answers.extend(answers);
        self.answers.remove(caller)
    }

    fn join(&mut self, member: &'static str, protocols: &[&str]) -> Option<Answer> {
        let id = if self.group.members().contains_key(member) { member } else { "" };
        self.ask(member, Ask::Join(join(who(id, None), member, protocols)))
    }

    fn share(&mut self, member: &'static str, generation: i32, shares: &[&str]) -> Option<Answer> {
        let share = |of: &&str| ((*of).into(), Bytes::copy_from_slice(of.as_bytes()));
        let shares = shares.iter().map(share).collect();
        self.ask(member, Ask::Share { who: who(member, None), generation, protocols: [None, None], shares })
    }

    fn beat(&mut self, member: &'static str, generation: i32) -> Option<Answer> {
        self.ask(member, Ask::Beat { who: who(member, None), generation })
    }

    fn commits(&mut self, member: &str, generation: i32) -> Result<(), ResponseError> {
        self.group.check_commit(&who(member, None), generation, self.now)
    }

    /// Advances the clock, stopping at each of the group's deadlines.
    fn wait(&mut self, time: Duration) {
        let until = self.now + time;
        while let Some(next) = self.group.due_at(self.now).filter(|next| *next <= until) {
            self.now = next;
            self.answers.extend(self.group.pass(self.now));
        }
        self.now = until;
    }

    fn joined(&mut self, member: &str) -> Joined {
        match self.answers.remove(member) {
            Some(Answer::Joined(joined)) => joined,
            other => panic!("{member} has not joined: {other:?}"),
        }
    }

    /// Replaces the group with one that is restored from its stored form.
    fn fail_over(&mut self) {
        let stored = self.group.to_stored();
        self.group = Classic::from_stored(stored.clone(), self.now);
        assert_eq!(self.group.to_stored(), stored);
    }

    /// Creates a stable group with these members.
    fn stable(members: &[&'static str]) -> Self {
        let mut rig = Self::new();
        members.iter().for_each(|&member| assert_eq!(rig.join(member, &["range"]), None));
        rig.wait(SETTLE);
        let leader = rig.joined(members[0]);
        assert_eq!(
            (leader.generation, &*leader.leader, leader.members.len()),
            (1, members[0], members.len())
        );
        for &member in members.iter().rev() {
            let shares = if member == members[0] { members } else { &[] };
            rig.share(member, 1, shares);
        }
        assert_eq!(rig.group.state(), "Stable");
        rig.answers.clear();
        rig
    }
}

fn refused(error: ResponseError) -> Option<Answer> {
    Some(Answer::Refused(error))
}

#[test]
fn stable_group_survives_failover_until_a_session_expires() {
    let mut rig = Rig::stable(&["a", "b"]);
    rig.now += SESSION * 2;
    rig.fail_over();
    // Longer than the rebalance timeout.
    for _ in 0..6 {
        rig.wait(SESSION / 2);
        assert_eq!([rig.beat("a", 1), rig.beat("b", 1)], [Some(Answer::Done), Some(Answer::Done)]);
    }
    assert_eq!(rig.commits("b", 1), Ok(()));
    assert_eq!(&rig.group.members()["b"].share[..], b"b");

    rig.fail_over();
    rig.wait(SESSION / 2);
    rig.beat("a", 1);
    rig.wait(SESSION / 2);
    assert_eq!(rig.beat("a", 1), refused(ResponseError::RebalanceInProgress), "b has timed out");
}

#[test]
fn rebalance_continues_after_failover() {
    let mut rig = Rig::stable(&["a", "b"]);
    assert_eq!(rig.join("a", &["range"]), None);
    rig.fail_over();
    assert_eq!(rig.beat("b", 1), refused(ResponseError::RebalanceInProgress));
    assert_eq!(rig.join("a", &["range"]), None);
    assert!(matches!(rig.join("b", &["range"]), Some(Answer::Joined(Joined { generation: 2, .. }))));
    rig.fail_over();
    assert_eq!(rig.commits("b", 2), Err(ResponseError::RebalanceInProgress));
    assert!(matches!(rig.share("a", 2, &["a", "b"]), Some(Answer::Share { .. })));
    assert_eq!(rig.group.state(), "Stable");
}

#[test]
fn static_member_keeps_its_generation_after_failover() {
    let mut rig = Rig::new();
    let start = |id| Ask::Join(join(who("", Some("pod")), id, &["range"]));
    rig.ask("a", start("a"));
    rig.wait(SETTLE);
    rig.share("a", 1, &["a"]);
    rig.fail_over();
    let joined = rig.ask("b", start("b"));
    assert!(matches!(joined, Some(Answer::Joined(Joined { generation: 1, skips: true, .. }))));
    assert_eq!(&rig.group.members()["b"].share[..], b"a");
}

fn share_of(text: &str) -> Answer {
    let share = Bytes::copy_from_slice(text.as_bytes());
    Answer::Share { protocol_type: "consumer".into(), protocol: "range".into(), share }
}

#[test]
fn members_that_start_together_begin_together_and_hear_what_their_leader_says() {
    let mut rig = Rig::new();
    assert_eq!((rig.join("a", &["range"]), rig.group.state()), (None, "PreparingRebalance"));
    rig.wait(SETTLE / 2);
    assert_eq!(rig.join("b", &["range"]), None);
    rig.wait(SETTLE / 2);
    assert!(rig.answers.is_empty(), "more may come");
    rig.wait(SETTLE);
    let (a, b) = (rig.joined("a"), rig.joined("b"));
    assert_eq!((&*a.leader, &*b.leader, a.generation, b.generation), ("a", "a", 1, 1));
    assert_eq!((a.members.len(), b.members.len()), (2, 0), "the leader alone decides");
    assert_eq!(rig.share("b", 1, &[]), None, "it waits for the leader");
    assert_eq!(rig.commits("b", 1), Err(ResponseError::RebalanceInProgress));
    assert_eq!(rig.share("a", 1, &["a", "b"]), Some(share_of("a")));
    assert_eq!(rig.answers.remove("b"), Some(share_of("b")));
    assert_eq!((rig.beat("b", 1), rig.commits("b", 1)), (Some(Answer::Done), Ok(())));
    assert_eq!(rig.share("b", 1, &[]), Some(share_of("b")), "the first answer may have been lost");
}

#[test]
fn who_needs_an_id_hears_it_before_it_joins() {
    let mut rig = Rig::new();
    let first = Join { needs_id: true, ..join(who("", None), "a", &["range"]) };
    assert_eq!(rig.ask("a", Ask::Join(first)), Some(Answer::Named("a".into())));
    assert_eq!(rig.ask("a", Ask::Join(join(who("a", None), "x", &["range"]))), None);
    rig.wait(SETTLE);
    assert_eq!(&*rig.joined("a").member, "a");
    let unknown = rig.ask("b", Ask::Join(join(who("b", None), "x", &["range"])));
    assert_eq!(unknown, refused(ResponseError::UnknownMemberId), "it is of another life of the group");
}

#[test]
fn who_joins_has_all_begin_anew_and_the_old_generation_commits_until_then() {
    let mut rig = Rig::stable(&["a", "b"]);
    assert_eq!(rig.join("c", &["range"]), None);
    assert_eq!(rig.beat("a", 1), refused(ResponseError::RebalanceInProgress));
    assert_eq!(rig.commits("a", 1), Ok(()));
    assert_eq!((rig.join("a", &["range"]), rig.join("b", &["range"]).is_some()), (None, true));
    assert_eq!((rig.joined("a").generation, rig.joined("c").generation), (2, 2));
    assert_eq!(rig.commits("a", 1), Err(ResponseError::IllegalGeneration));
    assert_eq!(rig.beat("a", 1), refused(ResponseError::IllegalGeneration));
}

#[test]
fn who_does_not_come_back_is_left_behind() {
    let mut rig = Rig::stable(&["a", "b", "c"]);
    rig.ask("c", Ask::Leave(who("c", None)));
    assert_eq!(rig.join("a", &["range"]), None);
    for _ in 0..10 {
        rig.wait(SESSION / 4);
        // The member still sends heartbeats, but its application does not poll.
        rig.beat("b", 1);
    }
    assert_eq!((rig.joined("a").members.len(), rig.group.members().len()), (1, 1));
    assert_eq!(rig.beat("b", 1), refused(ResponseError::UnknownMemberId));
}

#[test]
fn who_falls_silent_is_gone_after_its_session() {
    let mut rig = Rig::stable(&["a", "b"]);
    rig.wait(SESSION / 2);
    rig.beat("a", 1);
    rig.wait(SESSION / 2);
    assert_eq!(rig.beat("a", 1), refused(ResponseError::RebalanceInProgress), "b has gone");
    assert_eq!(rig.join("a", &["range"]).map(|_| rig.group.members().len()), Some(1));
    rig.wait(SESSION + PATIENCE);
    assert!(rig.group.is_unused());
    assert_eq!((rig.group.state(), rig.commits("", -1)), ("Empty", Ok(())), "tools may commit now");
}

#[test]
fn a_member_whose_leader_never_decides_begins_anew_without_it() {
    let mut rig = Rig::new();
    for member in ["a", "b"] {
        rig.join(member, &["range"]);
    }
    rig.wait(SETTLE);
    rig.answers.clear();
    assert_eq!(rig.share("b", 1, &[]), None);
    for _ in 0..9 {
        rig.wait(SESSION / 4);
        rig.beat("a", 1);
    }
    assert_eq!(rig.answers.remove("b"), refused(ResponseError::RebalanceInProgress));
    assert!(matches!(rig.join("b", &["range"]), Some(Answer::Joined(joined)) if &*joined.leader == "b"));
}

#[test]
fn a_process_that_starts_anew_takes_its_place_and_nobody_notices() {
    let mut rig = Rig::stable(&["a", "b"]);
    let named = |member: &str, id: &str| join(who(member, Some("pod-0")), id, &["range"]);
    assert_eq!(rig.ask("c", Ask::Join(named("", "c"))), None);
    for member in ["a", "b"] {
        rig.join(member, &["range"]);
    }
    let shares = |id: &str| {
        let (who, shares) = (who(id, Some("pod-0")), Vec::new());
        Ask::Share { who, generation: 2, protocols: [None, None], shares }
    };
    assert!(matches!(rig.answers.remove("c"), Some(Answer::Joined(_))));
    assert_eq!(rig.ask("c", shares("c")), None);
    rig.share("b", 2, &[]);
    rig.share("a", 2, &["a", "b", "c"]);
    let Some(Answer::Joined(again)) = rig.ask("d", Ask::Join(named("", "d"))) else { panic!("it waits") };
    assert_eq!((again.generation, &*again.member, again.skips), (2, "d", false));
    assert_eq!(rig.ask("d", shares("d")), Some(share_of("c")), "it has what the one before it had");
    assert_eq!((rig.beat("a", 2), rig.beat("b", 2)), (Some(Answer::Done), Some(Answer::Done)));
    let old = Ask::Beat { who: who("c", Some("pod-0")), generation: 2 };
    assert_eq!(rig.ask("c", old), refused(ResponseError::FencedInstanceId));
}

#[test]
fn a_leader_that_starts_anew_decides_nothing() {
    let mut rig = Rig::new();
    let named = |id: &str, may_skip| Join { may_skip, ..join(who("", Some("pod-0")), id, &["range"]) };
    rig.ask("a", Ask::Join(named("a", true)));
    rig.wait(SETTLE);
    let shares = vec![("a".into(), Bytes::from_static(b"all"))];
    let asks = Ask::Share { who: who("a", Some("pod-0")), generation: 1, protocols: [None, None], shares };
    assert_eq!(rig.ask("a", asks), Some(share_of("all")));
    let Some(Answer::Joined(new)) = rig.ask("b", Ask::Join(named("b", true))) else { panic!("it waits") };
    assert_eq!((&*new.leader, new.skips, new.members.len()), ("b", true, 1));
    let Some(Answer::Joined(old)) = rig.ask("c", Ask::Join(named("c", false))) else { panic!("it waits") };
    assert_eq!((&*old.leader, old.skips, old.members.len()), ("b", false, 0), "an older client would decide");
}

#[test]
fn members_agree_on_what_all_know_and_most_like() {
    let mut rig = Rig::new();
    rig.join("a", &["sticky", "range"]);
    rig.join("b", &["range", "sticky"]);
    rig.join("c", &["other", "range", "sticky"]);
    assert_eq!(rig.join("d", &["other"]), refused(ResponseError::InconsistentGroupProtocol));
    let connect = Join { protocol_type: "connect".into(), ..join(who("", None), "e", &["range"]) };
    assert_eq!(rig.ask("e", Ask::Join(connect)), refused(ResponseError::InconsistentGroupProtocol));
    rig.wait(SETTLE);
    let a = rig.joined("a");
    assert_eq!((&*a.protocol, a.members[2].1.clone()), ("range", Bytes::from_static(b"range")));
}

/// A simulated client that follows the protocol.
#[derive(Clone, Debug, Default)]
struct Client {
    id: Arc<str>,
    generation: Option<i32>,
    /// The members to assign partitions to, if this client is the leader.
    members: Vec<Arc<str>>,
    share: Option<Bytes>,
    waits: bool,
    /// Number of the latest request. Responses to earlier ones are ignored.
    asked: u32,
}

#[derive(Clone, Copy, Debug)]
enum Act {
    GoOn(usize),
    Crash(usize),
    Leave(usize),
    Wait(u64),
}

struct Sim {
    group: Classic<(usize, u32)>,
    clients: Vec<Client>,
    now: Instant,
    ids: u32,
    /// The assignment that each client received in each generation.
    shares: BTreeMap<(i32, usize), Bytes>,
    /// Every member id and generation seen so far.
    was: BTreeSet<(Arc<str>, i32)>,
}

impl Sim {
    fn new() -> Self {
        let (shares, was) = Default::default();
        let clients = vec![Client::default(); 4];
        Self { group: Classic::new(0), clients, now: Instant::now(), ids: 0, shares, was }
    }

    /// Returns a client's identity. Client 0 is a static member.
    fn who(&self, at: usize) -> Who {
        Who { member: self.clients[at].id.clone(), instance: (at == 0).then(|| "pod-0".into()) }
    }

    fn act(&mut self, act: Act) {
        match act {
            Act::GoOn(at) if !self.clients[at].waits => {
                let (who, client) = (self.who(at), self.clients[at].clone());
                let ask = match (client.generation, &client.share) {
                    (None, _) => {
                        self.ids += 1;
                        let new_id = format!("{at}-{}", self.ids);
                        Ask::Join(Join { needs_id: at % 2 == 1, ..join(who, &new_id, &["range"]) })
                    }
                    (Some(generation), None) => {
                        let count = client.members.len().max(1);
                        let share = |part: usize| {
                            (0..6).filter(|no| usize::from(*no) % count == part).collect::<Vec<u8>>()
                        };
                        let shares = (0..).zip(client.members).map(|(part, id)| (id, share(part).into()));
                        Ask::Share { who, generation, protocols: [None, None], shares: shares.collect() }
                    }
                    (Some(generation), Some(_)) => Ask::Beat { who, generation },
                };
                self.ask(at, ask);
            }
            Act::GoOn(_) => {}
            Act::Crash(at) => {
                let asked = self.clients[at].asked + 1;
                self.clients[at] = Client { asked, ..Client::default() };
            }
            Act::Leave(at) => {
                let who = self.who(at);
                self.act(Act::Crash(at));
                self.ask(at, Ask::Leave(who));
                self.act(Act::Crash(at));
            }
            Act::Wait(ms) => {
                self.now += Duration::from_millis(ms);
                let told = self.group.pass(self.now);
                self.hear(told);
            }
        }
    }

    fn check(&self) {
        let commits = |(id, generation): &&(Arc<str>, i32)| {
            self.group.clone().check_commit(&who(id, None), *generation, self.now).is_ok()
        };
        let generations: BTreeSet<i32> = self.was.iter().filter(commits).map(|was| was.1).collect();
        assert!(generations.len() <= 1, "members of generations {generations:?} commit");
    }

    fn ask(&mut self, at: usize, ask: Ask) {
        let client = &mut self.clients[at];
        (client.asked, client.waits) = (client.asked + 1, true);
        let told = self.group.step(ask, (at, client.asked), self.now);
        self.hear(told);
    }

    fn hear(&mut self, told: Vec<((usize, u32), Answer)>) {
        for ((at, asked), answer) in told {
            let client = &mut self.clients[at];
            if client.asked != asked {
                continue;
            }
            client.waits = false;
            match answer {
                Answer::Joined(joined) => {
                    let leads = joined.leader == joined.member && !joined.skips;
                    let members = joined.members.into_iter().map(|(who, _)| who.member);
                    client.members = if leads { members.collect() } else { Vec::new() };
                    (client.id, client.generation) = (joined.member.clone(), Some(joined.generation));
                    self.was.insert((joined.member, joined.generation));
                }
                Answer::Named(id) => client.id = id,
                Answer::Share { share, .. } => {
                    client.share = Some(share.clone());
                    let generation = client.generation.unwrap();
                    let before = self.shares.insert((generation, at), share.clone());
                    assert!(
                        before.is_none_or(|before| before == share),
                        "a second share in generation {generation}"
                    );
                    let others = self
                        .shares
                        .range((generation, 0)..(generation + 1, 0))
                        .filter(|(key, _)| key.1 != at);
                    for (other, theirs) in others {
                        assert!(
                            !share.iter().any(|part| theirs.contains(part)),
                            "{at} has a part of {other:?}"
                        );
                    }
                }
                Answer::Done => {}
                Answer::Refused(ResponseError::RebalanceInProgress) => {
                    (client.generation, client.share) = (None, None);
                }
                Answer::Refused(_) => *client = Client { asked, ..Client::default() },
            }
        }
    }

    fn all_work(&self) -> bool {
        let first = self.clients[0].generation;
        self.clients.iter().all(|client| client.share.is_some() && client.generation == first)
            && self.group.members().len() == self.clients.len()
    }
}

fn any_act() -> impl Strategy<Value = Act> {
    prop_oneof![
        8 => (0_usize..4).prop_map(Act::GoOn),
        1 => (0_usize..4).prop_map(Act::Crash),
        1 => (0_usize..4).prop_map(Act::Leave),
        3 => (0_u64..8000).prop_map(Act::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn one_generation_commits_and_who_keeps_joining_works_in_the_end(acts in prop::collection::vec(any_act(), 0..120)) {
        let mut sim = Sim::new();
        for act in acts {
            sim.act(act);
            sim.check();
        }
        for _ in 0..300 {
            (0..4).for_each(|at| sim.act(Act::GoOn(at)));
            sim.act(Act::Wait(250));
        }
        prop_assert!(sim.all_work(), "{:?} {:?}", sim.group, sim.clients);
    }
}
