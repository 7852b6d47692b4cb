//! Unit tests and a randomised simulation of the consumer group protocol (KIP-848).

use proptest::prelude::*;

use super::*;

const REBALANCE_TIMEOUT: Duration = Duration::from_secs(10);

fn topic(id: u128) -> Uuid {
    Uuid::from_u128(id)
}

fn heartbeat(member: &str, epoch: i32, topics: &[(u128, i32)]) -> Heartbeat {
    Heartbeat {
        member_id: member.into(),
        epoch,
        instance_id: None,
        rack: None,
        client_id: "test".into(),
        client_host: "here".into(),
        rebalance_timeout: (epoch == 0).then_some(REBALANCE_TIMEOUT),
        topic_names: (epoch == 0).then(Vec::new),
        pattern_match: None,
        partition_count_by_topic: topics.iter().map(|&(id, partitions)| (topic(id), partitions)).collect(),
        assignor: None,
        owned_partitions: (epoch == 0).then(BTreeSet::new),
    }
}

fn partition_numbers(assignment: &Option<BTreeSet<TopicPartition>>) -> Vec<i32> {
    assignment.iter().flatten().map(|partition| partition.partition).collect()
}

fn partitions_of(numbers: &[i32]) -> BTreeSet<TopicPartition> {
    numbers.iter().map(|&partition| TopicPartition { topic: topic(1), partition }).collect()
}

const ONE_TOPIC_FOUR_PARTITIONS: &[(u128, i32)] = &[(1, 4)];

#[test]
fn new_member_gets_partitions_only_after_release() {
    let (mut group, now) = (ConsumerGroup::new(0), Instant::now());
    let response_a = group.handle_heartbeat(heartbeat("a", 0, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap();
    assert_eq!(
        (response_a.epoch, partition_numbers(&response_a.assignment), response_a.heartbeat_interval),
        (1, vec![0, 1, 2, 3], HEARTBEAT_INTERVAL)
    );
    let response_b = group.handle_heartbeat(heartbeat("b", 0, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap();
    assert_eq!(
        (response_b.epoch, partition_numbers(&response_b.assignment), response_b.heartbeat_interval),
        (2, vec![], HEARTBEAT_INTERVAL_WHILE_UNASSIGNED)
    );
    let response_a = group.handle_heartbeat(heartbeat("a", 1, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap();
    assert_eq!(
        (response_a.epoch, response_a.assignment.as_ref().map(BTreeSet::len)),
        (1, Some(2)),
        "it is to give up two"
    );
    let (retained_partitions, released): (Vec<i32>, Vec<i32>) =
        (0..4).partition(|partition| partition_numbers(&response_a.assignment).contains(partition));
    let still_owning_heartbeat = Heartbeat {
        owned_partitions: Some(partitions_of(&[0, 1, 2, 3])),
        ..heartbeat("a", 1, ONE_TOPIC_FOUR_PARTITIONS)
    };
    assert_eq!(group.handle_heartbeat(still_owning_heartbeat, now).unwrap().epoch, 1);
    assert_eq!(
        partition_numbers(
            &group.handle_heartbeat(heartbeat("b", 2, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap().assignment
        ),
        Vec::<i32>::new()
    );
    let released_partitions = Vec::from_iter(partitions_of(&released));
    assert_eq!(
        group.check_commit("a", 1, &released_partitions, now),
        Ok(()),
        "it commits before it gives them up"
    );
    let release_heartbeat = Heartbeat {
        owned_partitions: Some(partitions_of(&retained_partitions)),
        ..heartbeat("a", 1, ONE_TOPIC_FOUR_PARTITIONS)
    };
    assert_eq!(group.handle_heartbeat(release_heartbeat, now).unwrap().epoch, 2);
    assert_eq!(
        partition_numbers(
            &group.handle_heartbeat(heartbeat("b", 2, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap().assignment
        ),
        released
    );
    assert_eq!(group.check_commit("a", 1, &released_partitions, now), Err(ResponseError::StaleMemberEpoch));
    let retained_partitions = Vec::from_iter(partitions_of(&retained_partitions));
    assert_eq!(
        group.check_commit("a", 1, &retained_partitions, now),
        Ok(()),
        "this was on its way, and is its own still"
    );
    group
        .handle_heartbeat(
            Heartbeat {
                owned_partitions: Some(partitions_of(&released)),
                ..heartbeat("b", 2, ONE_TOPIC_FOUR_PARTITIONS)
            },
            now,
        )
        .unwrap();
    assert_eq!((group.state(), group.check_offset_fetch("b", 2), group.epoch()), ("Stable", Ok(()), 2));
}

#[test]
fn failover_at_any_step_changes_no_response() {
    let (mut group, now) = (ConsumerGroup::new(0), Instant::now());
    let mut stored = group.to_stored();
    let mut send_heartbeat = |request: Heartbeat| {
        let mut restored = ConsumerGroup::from_stored(stored.clone(), now);
        assert_eq!((restored.state(), restored.next_deadline()), (group.state(), group.next_deadline()));
        let response = group.handle_heartbeat(request.clone(), now);
        assert_eq!(restored.handle_heartbeat(request, now), response);
        stored = restored.to_stored();
        assert_eq!(stored, group.to_stored());
        response
    };
    let pattern_match = Some(TopicPatternMatch {
        pattern: "o.*".into(),
        catalog_revision: 7,
        topic_names: vec![Arc::<str>::from("orders")].into(),
    });
    let initial_join = Heartbeat {
        instance_id: Some("pod".into()),
        assignor: Some(Assignor::Range),
        ..heartbeat("a", 0, ONE_TOPIC_FOUR_PARTITIONS)
    };
    send_heartbeat(Heartbeat { pattern_match, ..initial_join.clone() }).unwrap();
    send_heartbeat(heartbeat("b", 0, ONE_TOPIC_FOUR_PARTITIONS)).unwrap();
    let retained_partitions =
        send_heartbeat(heartbeat("a", 1, ONE_TOPIC_FOUR_PARTITIONS)).unwrap().assignment;
    assert!(
        partition_numbers(&send_heartbeat(heartbeat("b", 2, ONE_TOPIC_FOUR_PARTITIONS)).unwrap().assignment)
            .is_empty(),
        "a has not released any yet"
    );
    // Send the heartbeat twice, as if the member had missed the first response.
    for _ in 0..2 {
        assert_eq!(
            send_heartbeat(Heartbeat {
                owned_partitions: retained_partitions.clone(),
                ..heartbeat("a", 1, ONE_TOPIC_FOUR_PARTITIONS)
            })
            .unwrap()
            .epoch,
            2
        );
    }
    assert_eq!(
        partition_numbers(&send_heartbeat(heartbeat("b", 2, ONE_TOPIC_FOUR_PARTITIONS)).unwrap().assignment)
            .len(),
        2
    );
    assert_eq!(
        send_heartbeat(Heartbeat { member_id: "c".into(), ..initial_join }),
        Err(ResponseError::UnreleasedInstanceId)
    );
}

#[test]
fn member_epochs_are_positive_with_zero_high_byte() {
    for initial_epoch in [0, MAX_EPOCH - 1, MAX_EPOCH, 62_000_000, i32::MAX] {
        let (mut group, now) = (ConsumerGroup::new(initial_epoch), Instant::now());
        for member in ["a", "b", "c"] {
            let epoch =
                group.handle_heartbeat(heartbeat(member, 0, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap().epoch;
            assert!(epoch > 0 && epoch.to_be_bytes()[0] == 0, "{epoch} after {initial_epoch}");
        }
    }
}

#[test]
fn removes_member_that_ignores_revocation() {
    let (mut group, now) = (ConsumerGroup::new(0), Instant::now());
    group.handle_heartbeat(heartbeat("a", 0, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap();
    group.handle_heartbeat(heartbeat("b", 0, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap();
    group.handle_heartbeat(heartbeat("a", 1, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap();
    assert_eq!(group.next_deadline(), Some(now + REBALANCE_TIMEOUT));
    group.tick(now + REBALANCE_TIMEOUT);
    assert_eq!(
        group.handle_heartbeat(heartbeat("a", 1, ONE_TOPIC_FOUR_PARTITIONS), now),
        Err(ResponseError::UnknownMemberId)
    );
    assert_eq!(
        partition_numbers(
            &group
                .handle_heartbeat(heartbeat("b", 2, ONE_TOPIC_FOUR_PARTITIONS), now + REBALANCE_TIMEOUT)
                .unwrap()
                .assignment
        ),
        [0, 1, 2, 3]
    );
    group.tick(now + REBALANCE_TIMEOUT + SESSION_TIMEOUT);
    assert_eq!((group.state(), group.check_commit("", -1, &[], now)), ("Empty", Ok(())));
}

#[test]
fn fences_wrong_epoch_unless_response_was_lost() {
    let (mut group, now) = (ConsumerGroup::new(0), Instant::now());
    group.handle_heartbeat(heartbeat("a", 0, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap();
    assert_eq!(
        group.handle_heartbeat(heartbeat("a", 2, ONE_TOPIC_FOUR_PARTITIONS), now),
        Err(ResponseError::FencedMemberEpoch)
    );
    let topic_with_more_partitions: &[(u128, i32)] = &[(1, 5)];
    assert_eq!(
        partition_numbers(
            &group.handle_heartbeat(heartbeat("a", 1, topic_with_more_partitions), now).unwrap().assignment
        ),
        [0, 1, 2, 3, 4]
    );
    assert_eq!(
        group.handle_heartbeat(heartbeat("a", 1, topic_with_more_partitions), now),
        Err(ResponseError::FencedMemberEpoch)
    );
    let retry = Heartbeat {
        owned_partitions: Some(partitions_of(&[0, 1, 2, 3])),
        ..heartbeat("a", 1, topic_with_more_partitions)
    };
    let response = group.handle_heartbeat(retry, now).unwrap();
    assert_eq!((response.epoch, partition_numbers(&response.assignment)), (2, vec![0, 1, 2, 3, 4]));
    let ack_heartbeat =
        Heartbeat { owned_partitions: response.assignment, ..heartbeat("a", 2, topic_with_more_partitions) };
    assert_eq!(
        group.handle_heartbeat(ack_heartbeat, now).unwrap().assignment,
        None,
        "the assignment is not sent again"
    );
}

#[test]
fn repeats_assignment_until_acknowledged() {
    let (mut group, now) = (ConsumerGroup::new(0), Instant::now());
    group.handle_heartbeat(heartbeat("a", 0, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap();
    group.handle_heartbeat(heartbeat("b", 0, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap();
    let revocation_response =
        group.handle_heartbeat(heartbeat("a", 1, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap();
    assert_eq!(
        revocation_response.heartbeat_interval, HEARTBEAT_INTERVAL,
        "a member with partitions may have requests in flight"
    );
    group
        .handle_heartbeat(
            Heartbeat {
                owned_partitions: revocation_response.assignment,
                ..heartbeat("a", 1, ONE_TOPIC_FOUR_PARTITIONS)
            },
            now,
        )
        .unwrap();

    // The response is lost, so the heartbeat times out at the client. The member's epoch is unchanged, so the member's
    // next heartbeat is an ordinary one.
    let lost_response = group.handle_heartbeat(heartbeat("b", 2, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap();
    assert_eq!((lost_response.epoch, partition_numbers(&lost_response.assignment).len()), (2, 2));
    assert_eq!(
        group.handle_heartbeat(heartbeat("b", 2, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap(),
        lost_response
    );
    assert_eq!(group.state(), "Reconciling");

    let ack_response = group
        .handle_heartbeat(
            Heartbeat {
                owned_partitions: lost_response.assignment,
                ..heartbeat("b", 2, ONE_TOPIC_FOUR_PARTITIONS)
            },
            now,
        )
        .unwrap();
    assert_eq!((ack_response.assignment, group.state()), (None, "Stable"));
}

#[test]
fn static_member_keeps_assignment_across_restart() {
    let (mut group, now) = (ConsumerGroup::new(0), Instant::now());
    let static_join_heartbeat = |id: &str| Heartbeat {
        instance_id: Some("pod-0".into()),
        ..heartbeat(id, 0, ONE_TOPIC_FOUR_PARTITIONS)
    };
    group.handle_heartbeat(static_join_heartbeat("a"), now).unwrap();
    group.handle_heartbeat(heartbeat("b", 0, ONE_TOPIC_FOUR_PARTITIONS), now).unwrap();
    assert_eq!(
        group.handle_heartbeat(static_join_heartbeat("c"), now),
        Err(ResponseError::UnreleasedInstanceId),
        "a lives"
    );
    group.leave(&"a".into(), Some(&"pod-0".into()), true).unwrap();
    let epoch = group.epoch();
    assert_eq!(
        partition_numbers(&group.handle_heartbeat(static_join_heartbeat("c"), now).unwrap().assignment).len(),
        2
    );
    assert_eq!((group.epoch(), group.members().len()), (epoch, 2), "nobody else notices");
    let stale_heartbeat =
        Heartbeat { instance_id: Some("pod-0".into()), ..heartbeat("a", 1, ONE_TOPIC_FOUR_PARTITIONS) };
    assert_eq!(group.handle_heartbeat(stale_heartbeat, now), Err(ResponseError::FencedInstanceId));
    group.leave(&"c".into(), None, false).unwrap();
    assert_eq!(
        partition_numbers(
            &group
                .handle_heartbeat(heartbeat("b", epoch, ONE_TOPIC_FOUR_PARTITIONS), now)
                .unwrap()
                .assignment
        ),
        [0, 1, 2, 3]
    );
}

/// A simulated client that follows the protocol.
#[derive(Clone, Debug, Default)]
struct SimulatedClient {
    id: Arc<str>,
    epoch: i32,
    /// Partitions that the client is consuming. May lag behind `assigned_partitions`.
    owned_partitions: BTreeSet<TopicPartition>,
    assigned_partitions: BTreeSet<TopicPartition>,
    /// Set if the last response was lost, so the next heartbeat must carry all fields.
    needs_full_heartbeat: bool,
    ownership_changed: bool,
    /// Assigned partitions that the client reported as not owned, in heartbeats whose responses were lost.
    partitions_reported_unowned: BTreeSet<TopicPartition>,
    /// Partitions that the client acquired after it had reported not owning them. Until a heartbeat response confirms
    /// the assignment, another member may own the same partitions.
    acquired_late: BTreeSet<TopicPartition>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Heartbeat(usize),
    /// Sends a heartbeat whose response is lost.
    LoseResponse(usize),
    /// The response is lost, and the client continues with incremental heartbeats, as librdkafka does after a timeout.
    TimeOut(usize),
    /// Releases or acquires partitions to match the last assignment received.
    ApplyAssignment(usize),
    Crash(usize),
    Leave(usize),
    AddPartition,
    Wait(u64),
}

struct GroupSimulation {
    group: ConsumerGroup,
    clients: Vec<SimulatedClient>,
    now: Instant,
    last_member_id: u32,
    partitions: i32,
    /// Every member, epoch and owned partition seen so far.
    ownership_history: BTreeSet<(Arc<str>, i32, TopicPartition)>,
}

impl GroupSimulation {
    fn new() -> Self {
        let clients = vec![SimulatedClient::default(); 4];
        let (now, ownership_history) = (Instant::now(), BTreeSet::new());
        Self {
            group: ConsumerGroup::new(0),
            clients,
            now,
            last_member_id: 0,
            partitions: 4,
            ownership_history,
        }
    }

    fn send_heartbeat(&mut self, index: usize, is_lost: bool) {
        let client = &mut self.clients[index];
        if client.id.is_empty() {
            self.last_member_id += 1;
            client.id = format!("{index}-{}", self.last_member_id).into();
        }
        let is_full_heartbeat = client.needs_full_heartbeat || client.epoch == 0;
        let both_topics = [(1, self.partitions), (2, 3)];
        // Client 3 subscribes to one topic only. Client 0 is a static member.
        let subscribed_topics = if index == 3 { &both_topics[1..] } else { &both_topics[..] };
        let request = Heartbeat {
            instance_id: (index == 0 && is_full_heartbeat).then(|| "pod-0".into()),
            rebalance_timeout: is_full_heartbeat.then_some(REBALANCE_TIMEOUT),
            topic_names: is_full_heartbeat.then(Vec::new),
            owned_partitions: (is_full_heartbeat || client.ownership_changed)
                .then(|| client.owned_partitions.clone()),
            ..heartbeat(&client.id, client.epoch, subscribed_topics)
        };
        let unowned_partitions: Vec<_> = request
            .owned_partitions
            .iter()
            .flat_map(|owned| client.assigned_partitions.difference(owned))
            .copied()
            .collect();
        let response = self.group.handle_heartbeat(request, self.now);
        client.needs_full_heartbeat = is_lost;
        match response {
            _ if is_lost => client.partitions_reported_unowned.extend(unowned_partitions),
            Ok(response) => {
                (client.epoch, client.ownership_changed) = (response.epoch, false);
                client.assigned_partitions =
                    response.assignment.unwrap_or_else(|| std::mem::take(&mut client.assigned_partitions));
                client.partitions_reported_unowned.clear();
                client.acquired_late.retain(|late_client| !client.assigned_partitions.contains(late_client));
            }
            Err(ResponseError::UnreleasedInstanceId) => {}
            Err(ResponseError::FencedMemberEpoch) => {
                *client = SimulatedClient { id: client.id.clone(), ..SimulatedClient::default() };
            }
            Err(_) => *client = SimulatedClient::default(),
        }
    }

    fn apply_assignment(&mut self, index: usize) {
        let client = &mut self.clients[index];
        let previously_owned = client.owned_partitions.clone();
        client.owned_partitions.retain(|partition| client.assigned_partitions.contains(partition));
        if client.owned_partitions.len() == previously_owned.len() {
            client.owned_partitions.extend(&client.assigned_partitions);
        }
        client.ownership_changed |= client.owned_partitions != previously_owned;
        client.acquired_late.extend(
            client
                .owned_partitions
                .difference(&previously_owned)
                .filter(|new| client.partitions_reported_unowned.contains(new)),
        );
        client.acquired_late.retain(|late_client| client.owned_partitions.contains(late_client));
        self.ownership_history.extend(
            client.owned_partitions.iter().map(|partition| (client.id.clone(), client.epoch, *partition)),
        );
    }

    fn apply(&mut self, action: Action) {
        match action {
            Action::Heartbeat(index) => self.send_heartbeat(index, false),
            Action::LoseResponse(index) => self.send_heartbeat(index, true),
            Action::TimeOut(index) => {
                let needed_full_heartbeat = self.clients[index].needs_full_heartbeat;
                self.send_heartbeat(index, true);
                self.clients[index].needs_full_heartbeat = needed_full_heartbeat;
            }
            Action::ApplyAssignment(index) => self.apply_assignment(index),
            Action::Crash(index) => self.clients[index] = SimulatedClient::default(),
            Action::Leave(index) => {
                let client = std::mem::take(&mut self.clients[index]);
                // The member may have expired already.
                let _ = self.group.leave(&client.id, None, index == 0);
            }
            Action::AddPartition => self.partitions = (self.partitions + 1).min(8),
            Action::Wait(ms) => {
                self.now += Duration::from_millis(ms);
                self.group.tick(self.now);
            }
        }
    }

    fn check_invariants(&self) {
        let mut owners = BTreeMap::new();
        for client in &self.clients {
            let member = self.group.members().get(&client.id);
            if member.is_some_and(|member| [member.epoch, member.previous_epoch].contains(&client.epoch)) {
                for owned_partition in client.owned_partitions.difference(&client.acquired_late) {
                    assert_eq!(
                        owners.insert(*owned_partition, &client.id),
                        None,
                        "two have {owned_partition:?}"
                    );
                }
            }
        }
        let mut group = self.group.clone();
        let mut committers = BTreeMap::new();
        for (id, epoch, partition) in &self.ownership_history {
            if group.check_commit(id, *epoch, &[*partition], self.now).is_ok() {
                let first_committer = committers.entry(partition).or_insert(id);
                assert_eq!(*first_committer, id, "two commit {partition:?}");
            }
        }
    }

    fn is_converged(&self) -> bool {
        let owned_count: usize = self.clients.iter().map(|client| client.owned_partitions.len()).sum();
        self.group.state() == "Stable"
            && self.group.members().len() == 4
            && owned_count == self.partitions as usize + 3
    }
}

/// As in Kafka, a heartbeat does not distinguish a partition that the member has released from one that the member has
/// not yet acquired.
#[test]
fn member_that_acquires_partition_late_cannot_commit_and_is_fenced() {
    use Action::{ApplyAssignment, Heartbeat, LoseResponse, Wait};
    let mut sim = GroupSimulation::new();
    // Client 1 is assigned partitions but does not acquire them. Client 3 joins and is due to get some of them.
    let setup_actions = [
        Heartbeat(0),
        Heartbeat(1),
        Heartbeat(0),
        LoseResponse(0),
        Heartbeat(1),
        Wait(10_000),
        Heartbeat(1),
        Heartbeat(3),
    ];
    // Client 1 misses the revocation, reports the partitions as not owned, and misses that response too.
    for action in setup_actions.into_iter().chain([
        LoseResponse(1),
        LoseResponse(1),
        Heartbeat(3),
        ApplyAssignment(1),
        ApplyAssignment(3),
    ]) {
        sim.apply(action);
        sim.check_invariants();
    }
    let (late_client, next_owner) = (sim.clients[1].clone(), sim.clients[3].clone());
    let shared_partitions: Vec<_> =
        late_client.owned_partitions.intersection(&next_owner.owned_partitions).copied().collect();
    assert!(!shared_partitions.is_empty(), "{late_client:?} {next_owner:?}");
    for partition in &shared_partitions {
        let mut check_commit = |client: &SimulatedClient| {
            sim.group.check_commit(&client.id, client.epoch, &[*partition], sim.now)
        };
        assert_eq!(
            (check_commit(&late_client), check_commit(&next_owner)),
            (Err(ResponseError::StaleMemberEpoch), Ok(()))
        );
    }

    sim.apply(Heartbeat(1));
    let late_client = &sim.clients[1];
    assert_eq!(
        (late_client.epoch, late_client.owned_partitions.len(), late_client.assigned_partitions.len()),
        (0, 0, 0),
        "the member is fenced and must rejoin"
    );
    sim.check_invariants();
}

fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        16 => (0_usize..4).prop_map(Action::Heartbeat),
        2 => (0_usize..4).prop_map(Action::LoseResponse),
        2 => (0_usize..4).prop_map(Action::TimeOut),
        12 => (0_usize..4).prop_map(Action::ApplyAssignment),
        2 => (0_usize..4).prop_map(Action::Crash),
        1 => (0_usize..4).prop_map(Action::Leave),
        1 => Just(Action::AddPartition),
        4 => (0_u64..20_000).prop_map(Action::Wait),
    ]
}

/// Generates the actions of members on an overloaded node: no member fails, but many heartbeats time out.
fn action_under_load() -> impl Strategy<Value = Action> {
    prop_oneof![
        2 => (0_usize..4).prop_map(Action::Heartbeat),
        1 => (0_usize..4).prop_map(Action::TimeOut),
        2 => (0_usize..4).prop_map(Action::ApplyAssignment),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn every_partition_gets_a_reader_whichever_heartbeats_time_out(actions in prop::collection::vec(action_under_load(), 0..80)) {
        let mut sim = GroupSimulation::new();
        for action in actions {
            sim.apply(action);
        }
        for _ in 0..20 {
            for index in 0..4 {
                sim.apply(Action::Heartbeat(index));
                sim.apply(Action::ApplyAssignment(index));
            }
        }
        prop_assert!(sim.is_converged(), "{:?} {:?}", sim.group, sim.clients);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn partitions_have_one_owner_and_group_converges(actions in prop::collection::vec(any_action(), 0..150)) {
        let mut sim = GroupSimulation::new();
        for action in actions {
            sim.apply(action);
            sim.check_invariants();
        }
        for _ in 0..200 {
            for index in 0..4 {
                sim.apply(Action::Heartbeat(index));
                sim.apply(Action::ApplyAssignment(index));
            }
            sim.apply(Action::Wait(500));
        }
        prop_assert!(sim.is_converged(), "{:?} {:?}", sim.group, sim.clients);
    }
}
