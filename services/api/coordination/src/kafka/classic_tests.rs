//! Unit tests and a randomised simulation of the classic group protocol.

use proptest::prelude::*;

use super::*;

const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(20);

fn identity(member: &str, instance: Option<&str>) -> MemberIds {
    MemberIds { member_id: member.into(), instance_id: instance.map(Into::into) }
}

/// Builds a join request in which each protocol's metadata is its name.
fn join_request(member_identity: MemberIds, new_id: &str, protocols: &[&str]) -> JoinRequest {
    let build_protocol =
        |name: &&str| Protocol { name: (*name).into(), metadata: Bytes::copy_from_slice(name.as_bytes()) };
    let member_profile = MemberJoinSettings {
        client_id: "test".into(),
        client_host: "here".into(),
        session_timeout: SESSION_TIMEOUT,
        rebalance_timeout: REBALANCE_TIMEOUT,
        protocols: protocols.iter().map(build_protocol).collect(),
    };
    JoinRequest {
        identity: member_identity,
        new_member_id: new_id.into(),
        requires_member_id: false,
        can_skip_assignment: true,
        protocol_type: "consumer".into(),
        join_settings: member_profile,
    }
}

/// A group under test. Pending requests are identified by strings.
struct Fixture {
    group: ClassicGroup<&'static str>,
    now: Instant,
    responses: BTreeMap<&'static str, GroupResponse>,
}

impl Fixture {
    fn new() -> Self {
        Self { group: ClassicGroup::new(0), now: Instant::now(), responses: BTreeMap::new() }
    }

    fn send(&mut self, caller: &'static str, request: GroupRequest) -> Option<GroupResponse> {
        let responses = self.group.step(request, caller, self.now);
        self.responses.extend(responses);
        self.responses.remove(caller)
    }

    fn send_join(&mut self, member: &'static str, protocols: &[&str]) -> Option<GroupResponse> {
        let id = if self.group.members().contains_key(member) { member } else { "" };
        self.send(member, GroupRequest::JoinRequest(join_request(identity(id, None), member, protocols)))
    }

    fn sync(&mut self, member: &'static str, generation: i32, assignments: &[&str]) -> Option<GroupResponse> {
        let build_assignment =
            |member_id: &&str| ((*member_id).into(), Bytes::copy_from_slice(member_id.as_bytes()));
        let assignments = assignments.iter().map(build_assignment).collect();
        self.send(
            member,
            GroupRequest::Sync {
                identity: identity(member, None),
                generation,
                protocol_type_and_name: [None, None],
                assignments,
            },
        )
    }

    fn heartbeat(&mut self, member: &'static str, generation: i32) -> Option<GroupResponse> {
        self.send(member, GroupRequest::Heartbeat { identity: identity(member, None), generation })
    }

    fn check_commit(&mut self, member: &str, generation: i32) -> Result<(), ResponseError> {
        self.group.check_commit(&identity(member, None), generation, self.now)
    }

    /// Advances the clock, stopping at each of the group's deadlines.
    fn advance(&mut self, time: Duration) {
        let deadline = self.now + time;
        while let Some(next) = self.group.next_deadline(self.now).filter(|next| *next <= deadline) {
            self.now = next;
            self.responses.extend(self.group.tick(self.now));
        }
        self.now = deadline;
    }

    fn take_join_response(&mut self, member: &str) -> JoinResult {
        match self.responses.remove(member) {
            Some(GroupResponse::JoinResult(joined)) => joined,
            other => panic!("{member} has not joined: {other:?}"),
        }
    }

    /// Replaces the group with one that is restored from its stored form.
    fn fail_over(&mut self) {
        let stored = self.group.to_stored();
        self.group = ClassicGroup::from_stored(stored.clone(), self.now);
        assert_eq!(self.group.to_stored(), stored);
    }

    /// Creates a stable group with these members.
    fn with_stable_group(members: &[&'static str]) -> Self {
        let mut fixture = Self::new();
        members.iter().for_each(|&member| assert_eq!(fixture.send_join(member, &["range"]), None));
        fixture.advance(INITIAL_REBALANCE_DELAY);
        let leader_response = fixture.take_join_response(members[0]);
        assert_eq!(
            (leader_response.generation, &*leader_response.leader, leader_response.members.len()),
            (1, members[0], members.len())
        );
        for &member in members.iter().rev() {
            let member_assignments = if member == members[0] { members } else { &[] };
            fixture.sync(member, 1, member_assignments);
        }
        assert_eq!(fixture.group.state(), "Stable");
        fixture.responses.clear();
        fixture
    }
}

fn rejection_response(error: ResponseError) -> Option<GroupResponse> {
    Some(GroupResponse::Rejected(error))
}

#[test]
fn stable_group_survives_failover_until_a_session_expires() {
    let mut fixture = Fixture::with_stable_group(&["a", "b"]);
    fixture.now += SESSION_TIMEOUT * 2;
    fixture.fail_over();
    // Send heartbeats for longer than the rebalance timeout, to show that the restored group does not rebalance.
    for _ in 0..6 {
        fixture.advance(SESSION_TIMEOUT / 2);
        assert_eq!(
            [fixture.heartbeat("a", 1), fixture.heartbeat("b", 1)],
            [Some(GroupResponse::Succeeded), Some(GroupResponse::Succeeded)]
        );
    }
    assert_eq!(fixture.check_commit("b", 1), Ok(()));
    assert_eq!(&fixture.group.members()["b"].assignment[..], b"b");

    fixture.fail_over();
    fixture.advance(SESSION_TIMEOUT / 2);
    fixture.heartbeat("a", 1);
    fixture.advance(SESSION_TIMEOUT / 2);
    assert_eq!(
        fixture.heartbeat("a", 1),
        rejection_response(ResponseError::RebalanceInProgress),
        "b has timed out"
    );
}

#[test]
fn rebalance_continues_after_failover() {
    let mut fixture = Fixture::with_stable_group(&["a", "b"]);
    assert_eq!(fixture.send_join("a", &["range"]), None);
    fixture.fail_over();
    assert_eq!(fixture.heartbeat("b", 1), rejection_response(ResponseError::RebalanceInProgress));
    assert_eq!(fixture.send_join("a", &["range"]), None);
    assert!(matches!(
        fixture.send_join("b", &["range"]),
        Some(GroupResponse::JoinResult(JoinResult { generation: 2, .. }))
    ));
    fixture.fail_over();
    assert_eq!(fixture.check_commit("b", 2), Err(ResponseError::RebalanceInProgress));
    assert!(matches!(fixture.sync("a", 2, &["a", "b"]), Some(GroupResponse::Synced { .. })));
    assert_eq!(fixture.group.state(), "Stable");
}

#[test]
fn static_member_keeps_its_generation_after_failover() {
    let mut fixture = Fixture::new();
    let static_join_request =
        |id| GroupRequest::JoinRequest(join_request(identity("", Some("pod")), id, &["range"]));
    fixture.send("a", static_join_request("a"));
    fixture.advance(INITIAL_REBALANCE_DELAY);
    fixture.sync("a", 1, &["a"]);
    fixture.fail_over();
    let joined = fixture.send("b", static_join_request("b"));
    assert!(matches!(
        joined,
        Some(GroupResponse::JoinResult(JoinResult { generation: 1, skip_assignment: true, .. }))
    ));
    assert_eq!(&fixture.group.members()["b"].assignment[..], b"a");
}

fn sync_response(text: &str) -> GroupResponse {
    let assignment = Bytes::copy_from_slice(text.as_bytes());
    GroupResponse::Synced { protocol_type: "consumer".into(), protocol: "range".into(), assignment }
}

#[test]
fn concurrent_joins_share_generation_and_get_leader_assignment() {
    let mut fixture = Fixture::new();
    assert_eq!((fixture.send_join("a", &["range"]), fixture.group.state()), (None, "PreparingRebalance"));
    fixture.advance(INITIAL_REBALANCE_DELAY / 2);
    assert_eq!(fixture.send_join("b", &["range"]), None);
    fixture.advance(INITIAL_REBALANCE_DELAY / 2);
    assert!(fixture.responses.is_empty(), "more may come");
    fixture.advance(INITIAL_REBALANCE_DELAY);
    let (a, b) = (fixture.take_join_response("a"), fixture.take_join_response("b"));
    assert_eq!((&*a.leader, &*b.leader, a.generation, b.generation), ("a", "a", 1, 1));
    assert_eq!((a.members.len(), b.members.len()), (2, 0), "the leader alone decides");
    assert_eq!(fixture.sync("b", 1, &[]), None, "it waits for the leader");
    assert_eq!(fixture.check_commit("b", 1), Err(ResponseError::RebalanceInProgress));
    assert_eq!(fixture.sync("a", 1, &["a", "b"]), Some(sync_response("a")));
    assert_eq!(fixture.responses.remove("b"), Some(sync_response("b")));
    assert_eq!(
        (fixture.heartbeat("b", 1), fixture.check_commit("b", 1)),
        (Some(GroupResponse::Succeeded), Ok(()))
    );
    assert_eq!(fixture.sync("b", 1, &[]), Some(sync_response("b")), "the first answer may have been lost");
}

#[test]
fn returns_member_id_before_first_join() {
    let mut fixture = Fixture::new();
    let initial_join =
        JoinRequest { requires_member_id: true, ..join_request(identity("", None), "a", &["range"]) };
    assert_eq!(
        fixture.send("a", GroupRequest::JoinRequest(initial_join)),
        Some(GroupResponse::MemberIdRequired("a".into()))
    );
    assert_eq!(
        fixture.send("a", GroupRequest::JoinRequest(join_request(identity("a", None), "x", &["range"]))),
        None
    );
    fixture.advance(INITIAL_REBALANCE_DELAY);
    assert_eq!(&*fixture.take_join_response("a").member_id, "a");
    let unknown_member_response =
        fixture.send("b", GroupRequest::JoinRequest(join_request(identity("b", None), "x", &["range"])));
    assert_eq!(
        unknown_member_response,
        rejection_response(ResponseError::UnknownMemberId),
        "it is of another life of the group"
    );
}

#[test]
fn join_triggers_rebalance_and_old_generation_commits_until_it_ends() {
    let mut fixture = Fixture::with_stable_group(&["a", "b"]);
    assert_eq!(fixture.send_join("c", &["range"]), None);
    assert_eq!(fixture.heartbeat("a", 1), rejection_response(ResponseError::RebalanceInProgress));
    assert_eq!(fixture.check_commit("a", 1), Ok(()));
    assert_eq!(
        (fixture.send_join("a", &["range"]), fixture.send_join("b", &["range"]).is_some()),
        (None, true)
    );
    assert_eq!(
        (fixture.take_join_response("a").generation, fixture.take_join_response("c").generation),
        (2, 2)
    );
    assert_eq!(fixture.check_commit("a", 1), Err(ResponseError::IllegalGeneration));
    assert_eq!(fixture.heartbeat("a", 1), rejection_response(ResponseError::IllegalGeneration));
}

#[test]
fn removes_member_that_does_not_rejoin() {
    let mut fixture = Fixture::with_stable_group(&["a", "b", "c"]);
    fixture.send("c", GroupRequest::Leave(identity("c", None)));
    assert_eq!(fixture.send_join("a", &["range"]), None);
    for _ in 0..10 {
        fixture.advance(SESSION_TIMEOUT / 4);
        // The member still sends heartbeats, but its application does not poll.
        fixture.heartbeat("b", 1);
    }
    assert_eq!((fixture.take_join_response("a").members.len(), fixture.group.members().len()), (1, 1));
    assert_eq!(fixture.heartbeat("b", 1), rejection_response(ResponseError::UnknownMemberId));
}

#[test]
fn removes_member_after_session_timeout() {
    let mut fixture = Fixture::with_stable_group(&["a", "b"]);
    fixture.advance(SESSION_TIMEOUT / 2);
    fixture.heartbeat("a", 1);
    fixture.advance(SESSION_TIMEOUT / 2);
    assert_eq!(
        fixture.heartbeat("a", 1),
        rejection_response(ResponseError::RebalanceInProgress),
        "b has gone"
    );
    assert_eq!(fixture.send_join("a", &["range"]).map(|_| fixture.group.members().len()), Some(1));
    fixture.advance(SESSION_TIMEOUT + REBALANCE_TIMEOUT);
    assert!(fixture.group.is_empty());
    assert_eq!(
        (fixture.group.state(), fixture.check_commit("", -1)),
        ("Empty", Ok(())),
        "tools may commit now"
    );
}

#[test]
fn rebalances_without_leader_that_never_syncs() {
    let mut fixture = Fixture::new();
    for member in ["a", "b"] {
        fixture.send_join(member, &["range"]);
    }
    fixture.advance(INITIAL_REBALANCE_DELAY);
    fixture.responses.clear();
    assert_eq!(fixture.sync("b", 1, &[]), None);
    for _ in 0..9 {
        fixture.advance(SESSION_TIMEOUT / 4);
        fixture.heartbeat("a", 1);
    }
    assert_eq!(fixture.responses.remove("b"), rejection_response(ResponseError::RebalanceInProgress));
    assert!(
        matches!(fixture.send_join("b", &["range"]), Some(GroupResponse::JoinResult(joined)) if &*joined.leader == "b")
    );
}

#[test]
fn static_member_restarts_without_rebalance() {
    let mut fixture = Fixture::with_stable_group(&["a", "b"]);
    let make_static_join =
        |member: &str, id: &str| join_request(identity(member, Some("pod-0")), id, &["range"]);
    assert_eq!(fixture.send("c", GroupRequest::JoinRequest(make_static_join("", "c"))), None);
    for member in ["a", "b"] {
        fixture.send_join(member, &["range"]);
    }
    let assignments_for = |id: &str| {
        let (member_identity, assignments) = (identity(id, Some("pod-0")), Vec::new());
        GroupRequest::Sync {
            identity: member_identity,
            generation: 2,
            protocol_type_and_name: [None, None],
            assignments,
        }
    };
    assert!(matches!(fixture.responses.remove("c"), Some(GroupResponse::JoinResult(_))));
    assert_eq!(fixture.send("c", assignments_for("c")), None);
    fixture.sync("b", 2, &[]);
    fixture.sync("a", 2, &["a", "b", "c"]);
    let Some(GroupResponse::JoinResult(rejoined)) =
        fixture.send("d", GroupRequest::JoinRequest(make_static_join("", "d")))
    else {
        panic!("it waits")
    };
    assert_eq!((rejoined.generation, &*rejoined.member_id, rejoined.skip_assignment), (2, "d", false));
    assert_eq!(
        fixture.send("d", assignments_for("d")),
        Some(sync_response("c")),
        "it has what the one before it had"
    );
    assert_eq!(
        (fixture.heartbeat("a", 2), fixture.heartbeat("b", 2)),
        (Some(GroupResponse::Succeeded), Some(GroupResponse::Succeeded))
    );
    let stale_heartbeat = GroupRequest::Heartbeat { identity: identity("c", Some("pod-0")), generation: 2 };
    assert_eq!(fixture.send("c", stale_heartbeat), rejection_response(ResponseError::FencedInstanceId));
}

#[test]
fn restarted_static_leader_skips_assignment() {
    let mut fixture = Fixture::new();
    let static_join_request = |id: &str, can_skip_assignment| JoinRequest {
        can_skip_assignment,
        ..join_request(identity("", Some("pod-0")), id, &["range"])
    };
    fixture.send("a", GroupRequest::JoinRequest(static_join_request("a", true)));
    fixture.advance(INITIAL_REBALANCE_DELAY);
    let assignments = vec![("a".into(), Bytes::from_static(b"all"))];
    let request = GroupRequest::Sync {
        identity: identity("a", Some("pod-0")),
        generation: 1,
        protocol_type_and_name: [None, None],
        assignments,
    };
    assert_eq!(fixture.send("a", request), Some(sync_response("all")));
    let Some(GroupResponse::JoinResult(new_client_result)) =
        fixture.send("b", GroupRequest::JoinRequest(static_join_request("b", true)))
    else {
        panic!("it waits")
    };
    assert_eq!(
        (&*new_client_result.leader, new_client_result.skip_assignment, new_client_result.members.len()),
        ("b", true, 1)
    );
    let Some(GroupResponse::JoinResult(old_client_result)) =
        fixture.send("c", GroupRequest::JoinRequest(static_join_request("c", false)))
    else {
        panic!("it waits")
    };
    assert_eq!(
        (&*old_client_result.leader, old_client_result.skip_assignment, old_client_result.members.len()),
        ("b", false, 0),
        "an older client would decide"
    );
}

#[test]
fn selects_most_preferred_common_protocol() {
    let mut fixture = Fixture::new();
    fixture.send_join("a", &["sticky", "range"]);
    fixture.send_join("b", &["range", "sticky"]);
    fixture.send_join("c", &["other", "range", "sticky"]);
    assert_eq!(
        fixture.send_join("d", &["other"]),
        rejection_response(ResponseError::InconsistentGroupProtocol)
    );
    let connect_join =
        JoinRequest { protocol_type: "connect".into(), ..join_request(identity("", None), "e", &["range"]) };
    assert_eq!(
        fixture.send("e", GroupRequest::JoinRequest(connect_join)),
        rejection_response(ResponseError::InconsistentGroupProtocol)
    );
    fixture.advance(INITIAL_REBALANCE_DELAY);
    let join_result_a = fixture.take_join_response("a");
    assert_eq!(
        (&*join_result_a.protocol, join_result_a.members[2].1.clone()),
        ("range", Bytes::from_static(b"range"))
    );
}

/// A simulated client that follows the protocol.
#[derive(Clone, Debug, Default)]
struct SimulatedClient {
    id: Arc<str>,
    generation: Option<i32>,
    /// The members to assign partitions to, if this client is the leader.
    members: Vec<Arc<str>>,
    assignment: Option<Bytes>,
    is_awaiting_response: bool,
    /// Number of the latest request. Responses to earlier ones are ignored.
    request_seq: u32,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Step(usize),
    Crash(usize),
    Leave(usize),
    Wait(u64),
}

struct GroupSimulation {
    group: ClassicGroup<(usize, u32)>,
    clients: Vec<SimulatedClient>,
    now: Instant,
    last_member_id: u32,
    /// The assignment that each client received in each generation.
    assignments: BTreeMap<(i32, usize), Bytes>,
    /// Every member id and generation seen so far.
    memberships: BTreeSet<(Arc<str>, i32)>,
}

impl GroupSimulation {
    fn new() -> Self {
        let (assignments, membership) = Default::default();
        let clients = vec![SimulatedClient::default(); 4];
        Self {
            group: ClassicGroup::new(0),
            clients,
            now: Instant::now(),
            last_member_id: 0,
            assignments,
            memberships: membership,
        }
    }

    /// Returns a client's identity. Client 0 is a static member.
    fn identity(&self, index: usize) -> MemberIds {
        MemberIds {
            member_id: self.clients[index].id.clone(),
            instance_id: (index == 0).then(|| "pod-0".into()),
        }
    }

    fn apply(&mut self, action: Action) {
        match action {
            Action::Step(index) if !self.clients[index].is_awaiting_response => {
                let (member_identity, client) = (self.identity(index), self.clients[index].clone());
                let request = match (client.generation, &client.assignment) {
                    (None, _) => {
                        self.last_member_id += 1;
                        let new_member_id = format!("{index}-{}", self.last_member_id);
                        GroupRequest::JoinRequest(JoinRequest {
                            requires_member_id: index % 2 == 1,
                            ..join_request(member_identity, &new_member_id, &["range"])
                        })
                    }
                    (Some(generation), None) => {
                        let member_count = client.members.len().max(1);
                        let assignment_for_member = |part: usize| {
                            (0..6)
                                .filter(|partition| usize::from(*partition) % member_count == part)
                                .collect::<Vec<u8>>()
                        };
                        let member_assignments = (0..)
                            .zip(client.members)
                            .map(|(part, id)| (id, assignment_for_member(part).into()));
                        GroupRequest::Sync {
                            identity: member_identity,
                            generation,
                            protocol_type_and_name: [None, None],
                            assignments: member_assignments.collect(),
                        }
                    }
                    (Some(generation), Some(_)) => {
                        GroupRequest::Heartbeat { identity: member_identity, generation }
                    }
                };
                self.send(index, request);
            }
            Action::Step(_) => {}
            Action::Crash(index) => {
                let request_seq = self.clients[index].request_seq + 1;
                self.clients[index] = SimulatedClient { request_seq, ..SimulatedClient::default() };
            }
            Action::Leave(index) => {
                let member_identity = self.identity(index);
                self.apply(Action::Crash(index));
                self.send(index, GroupRequest::Leave(member_identity));
                self.apply(Action::Crash(index));
            }
            Action::Wait(ms) => {
                self.now += Duration::from_millis(ms);
                let responses = self.group.tick(self.now);
                self.deliver(responses);
            }
        }
    }

    fn check_invariants(&self) {
        let can_commit = |(id, generation): &&(Arc<str>, i32)| {
            self.group.clone().check_commit(&identity(id, None), *generation, self.now).is_ok()
        };
        let generations: BTreeSet<i32> =
            self.memberships.iter().filter(can_commit).map(|membership| membership.1).collect();
        assert!(generations.len() <= 1, "members of generations {generations:?} commit");
    }

    fn send(&mut self, index: usize, request: GroupRequest) {
        let client = &mut self.clients[index];
        (client.request_seq, client.is_awaiting_response) = (client.request_seq + 1, true);
        let responses = self.group.step(request, (index, client.request_seq), self.now);
        self.deliver(responses);
    }

    fn deliver(&mut self, responses: Vec<((usize, u32), GroupResponse)>) {
        for ((index, request_seq), response) in responses {
            let client = &mut self.clients[index];
            if client.request_seq != request_seq {
                continue;
            }
            client.is_awaiting_response = false;
            match response {
                GroupResponse::JoinResult(joined) => {
                    let is_leader = joined.leader == joined.member_id && !joined.skip_assignment;
                    let members =
                        joined.members.into_iter().map(|(member_identity, _)| member_identity.member_id);
                    client.members = if is_leader { members.collect() } else { Vec::new() };
                    (client.id, client.generation) = (joined.member_id.clone(), Some(joined.generation));
                    self.memberships.insert((joined.member_id, joined.generation));
                }
                GroupResponse::MemberIdRequired(id) => client.id = id,
                GroupResponse::Synced { assignment, .. } => {
                    client.assignment = Some(assignment.clone());
                    let generation = client.generation.unwrap();
                    let previous_assignment =
                        self.assignments.insert((generation, index), assignment.clone());
                    assert!(
                        previous_assignment
                            .is_none_or(|previous_assignment| previous_assignment == assignment),
                        "a second share in generation {generation}"
                    );
                    let other_assignments = self
                        .assignments
                        .range((generation, 0)..(generation + 1, 0))
                        .filter(|(key, _)| key.1 != index);
                    for (other, other_assignment) in other_assignments {
                        assert!(
                            !assignment.iter().any(|part| other_assignment.contains(part)),
                            "{index} has a part of {other:?}"
                        );
                    }
                }
                GroupResponse::Succeeded => {}
                GroupResponse::Rejected(ResponseError::RebalanceInProgress) => {
                    (client.generation, client.assignment) = (None, None);
                }
                GroupResponse::Rejected(_) => {
                    *client = SimulatedClient { request_seq, ..SimulatedClient::default() }
                }
            }
        }
    }

    fn is_converged(&self) -> bool {
        let first_generation = self.clients[0].generation;
        self.clients.iter().all(|client| client.assignment.is_some() && client.generation == first_generation)
            && self.group.members().len() == self.clients.len()
    }
}

fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        8 => (0_usize..4).prop_map(Action::Step),
        1 => (0_usize..4).prop_map(Action::Crash),
        1 => (0_usize..4).prop_map(Action::Leave),
        3 => (0_u64..8000).prop_map(Action::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn only_one_generation_commits_and_group_converges(actions in prop::collection::vec(any_action(), 0..120)) {
        let mut sim = GroupSimulation::new();
        for action in actions {
            sim.apply(action);
            sim.check_invariants();
        }
        for _ in 0..300 {
            (0..4).for_each(|index| sim.apply(Action::Step(index)));
            sim.apply(Action::Wait(250));
        }
        prop_assert!(sim.is_converged(), "{:?} {:?}", sim.group, sim.clients);
    }
}
