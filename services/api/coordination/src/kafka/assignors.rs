//! Server-side partition assignors (KIP-848). Performs no I/O.
//!
//! Every partition of a subscribed topic is assigned to exactly one member.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

/// A partition of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TopicPartition {
    pub topic: Uuid,
    pub partition: i32,
}

/// A group member, as input to an assignor.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subscriber<'a> {
    /// The subscribed topics and their partition counts.
    pub partition_count_by_topic: &'a BTreeMap<Uuid, i32>,
    /// The member's previous target assignment.
    pub previous_assignment: &'a BTreeSet<TopicPartition>,
}

/// An assignment strategy, named as in Kafka.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Assignor {
    /// Balances partition counts while moving as few partitions as possible.
    #[default]
    Uniform,
    /// Kafka's range assignor. A member gets the same partition numbers in all topics that have the same partition
    /// count.
    Range,
}

impl Assignor {
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Uniform, Self::Range].into_iter().find(|assignor| assignor.name() == name)
    }

    /// Returns the assignor's name in the Kafka protocol.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Returns the new assignment of each member, in input order.
    pub(super) fn assign(self, members: &[Subscriber<'_>]) -> Vec<BTreeSet<TopicPartition>> {
        let mut topics: BTreeMap<Uuid, SubscribedTopic> = BTreeMap::new();
        for (index, member) in members.iter().enumerate() {
            for (id, partitions) in member.partition_count_by_topic {
                let topic = topics.entry(*id).or_default();
                topic.partition_count = topic.partition_count.max(*partitions);
                topic.subscriber_indices.push(index);
            }
        }
        match self {
            Self::Uniform => assign_uniformly(members, &topics),
            Self::Range => assign_by_range(members.len(), &topics),
        }
    }
}

/// A topic's partition count and the indices of its subscribers.
#[derive(Debug, Default)]
struct SubscribedTopic {
    partition_count: i32,
    subscriber_indices: Vec<usize>,
}

impl SubscribedTopic {
    /// Returns the subscriber with the fewest assigned partitions.
    fn least_loaded_subscriber(&self, assignments: &[BTreeSet<TopicPartition>]) -> usize {
        self.subscriber_indices
            .iter()
            .copied()
            .min_by_key(|member| assignments[*member].len())
            .unwrap_or_default()
    }
}

fn assign_by_range(
    member_count: usize,
    topics: &BTreeMap<Uuid, SubscribedTopic>,
) -> Vec<BTreeSet<TopicPartition>> {
    let mut assignments = vec![BTreeSet::new(); member_count];
    for (&id, topic) in topics {
        let subscriber_count = topic.subscriber_indices.len();
        for partition in 0..topic.partition_count {
            // The first members get one extra partition if the count does not divide evenly.
            let (per_member, extra_partitions) = (
                topic.partition_count as usize / subscriber_count,
                topic.partition_count as usize % subscriber_count,
            );
            let partition_index = partition as usize;
            let subscriber_position = if partition_index < extra_partitions * (per_member + 1) {
                partition_index / (per_member + 1)
            } else {
                extra_partitions + (partition_index - extra_partitions * (per_member + 1)) / per_member
            };
            assignments[topic.subscriber_indices[subscriber_position]]
                .insert(TopicPartition { topic: id, partition });
        }
    }
    assignments
}

fn assign_uniformly(
    members: &[Subscriber<'_>],
    topics: &BTreeMap<Uuid, SubscribedTopic>,
) -> Vec<BTreeSet<TopicPartition>> {
    let all_partitions = topics.iter().flat_map(|(&topic, info)| {
        (0..info.partition_count).map(move |partition| TopicPartition { topic, partition })
    });
    let mut unassigned: BTreeSet<TopicPartition> = all_partitions.collect();
    let retain_previous_partitions = |member: &Subscriber<'_>| {
        let is_subscribed =
            |previous: &&TopicPartition| member.partition_count_by_topic.contains_key(&previous.topic);
        member
            .previous_assignment
            .iter()
            .filter(is_subscribed)
            .filter(|previous| unassigned.remove(*previous))
            .copied()
            .collect()
    };
    let mut assignments: Vec<BTreeSet<TopicPartition>> =
        members.iter().map(retain_previous_partitions).collect();
    for partition in unassigned {
        let target_member = topics[&partition.topic].least_loaded_subscriber(&assignments);
        assignments[target_member].insert(partition);
    }
    while let Some((from_member, target_member, partition)) = next_balancing_move(topics, &assignments) {
        assignments[from_member].remove(&partition);
        assignments[target_member].insert(partition);
    }
    assignments
}

/// Returns the next `(from, to, partition)` move needed for balance. Each move goes from the most loaded to the least
/// loaded member, to avoid unnecessary moves.
fn next_balancing_move(
    topics: &BTreeMap<Uuid, SubscribedTopic>,
    assignments: &[BTreeSet<TopicPartition>],
) -> Option<(usize, usize, TopicPartition)> {
    let least_loaded: Vec<(Uuid, usize)> =
        topics.iter().map(|(id, topic)| (*id, topic.least_loaded_subscriber(assignments))).collect();
    let mut members_by_load: Vec<usize> = (0..assignments.len()).collect();
    members_by_load.sort_by_key(|member| Reverse(assignments[*member].len()));
    members_by_load.into_iter().find_map(|from_member| {
        let moves = least_loaded
            .iter()
            .filter(|(_, to_member)| assignments[*to_member].len() + 1 < assignments[from_member].len());
        let moves = moves.filter_map(|&(topic, to_member)| {
            let first_partition = TopicPartition { topic, partition: 0 };
            let partition = assignments[from_member]
                .range(first_partition..)
                .next()
                .filter(|candidate| candidate.topic == topic)?;
            Some((from_member, to_member, *partition))
        });
        moves.min_by_key(|(_, to_member, _)| assignments[*to_member].len())
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type PartitionsByTopic = BTreeMap<Uuid, i32>;

    fn topics(pairs: &[(u128, i32)]) -> PartitionsByTopic {
        pairs.iter().map(|&(id, partitions)| (Uuid::from_u128(id), partitions)).collect()
    }

    fn assign(
        assignor: Assignor,
        members: &[PartitionsByTopic],
        previous_assignment: &[BTreeSet<TopicPartition>],
    ) -> Vec<BTreeSet<TopicPartition>> {
        let members: Vec<Subscriber<'_>> = members
            .iter()
            .zip(previous_assignment)
            .map(|(partition_count_by_topic, previous_assignment)| Subscriber {
                partition_count_by_topic,
                previous_assignment,
            })
            .collect();
        assignor.assign(&members)
    }

    fn empty_assignments(members: usize) -> Vec<BTreeSet<TopicPartition>> {
        vec![BTreeSet::new(); members]
    }

    fn to_pairs(assignment: &BTreeSet<TopicPartition>) -> Vec<(u128, i32)> {
        assignment.iter().map(|assigned| (assigned.topic.as_u128(), assigned.partition)).collect()
    }

    #[test]
    fn range_assigns_same_partitions_across_topics() {
        let members = [topics(&[(1, 5), (2, 5)]), topics(&[(1, 5), (2, 5)]), topics(&[(3, 1)])];
        let assignments = assign(Assignor::Range, &members, &empty_assignments(3));
        assert_eq!(to_pairs(&assignments[0]), [(1, 0), (1, 1), (1, 2), (2, 0), (2, 1), (2, 2)]);
        assert_eq!(to_pairs(&assignments[1]), [(1, 3), (1, 4), (2, 3), (2, 4)]);
        assert_eq!(to_pairs(&assignments[2]), [(3, 0)]);
        let surplus_members = [topics(&[(1, 1)]), topics(&[(1, 1)])];
        assert!(assign(Assignor::Range, &surplus_members, &empty_assignments(2))[1].is_empty());
    }

    proptest! {
        #[test]
        fn assigns_each_partition_to_one_subscriber(
            subscriptions in prop::collection::vec(prop::collection::btree_map(1_u128..5, 1_i32..7, 0..4), 1..6),
            is_uniform: bool,
        ) {
            let assignor = if is_uniform { Assignor::Uniform } else { Assignor::Range };
            let subscriptions = subscriptions.into_iter().map(|subscriptions| topics(&Vec::from_iter(subscriptions)));
            let members: Vec<PartitionsByTopic> = subscriptions.collect();
            let assignments = assign(assignor, &members, &empty_assignments(members.len()));
            let mut partitions_by_topic = BTreeMap::new();
            for (id, partitions) in members.iter().flatten() {
                partitions_by_topic.entry(*id).and_modify(|max: &mut i32| *max = (*max).max(*partitions)).or_insert(*partitions);
            }
            let assigned_count: usize = assignments.iter().map(BTreeSet::len).sum();
            prop_assert_eq!(assigned_count, partitions_by_topic.values().sum::<i32>() as usize);
            prop_assert_eq!(assigned_count, assignments.iter().flatten().collect::<BTreeSet<_>>().len());
            for (member, assignment) in members.iter().zip(&assignments) {
                prop_assert!(assignment.iter().all(|assigned| member.contains_key(&assigned.topic)));
            }
        }

        #[test]
        fn uniform_is_balanced_and_sticky(old_member_count in 1_usize..6, new_member_count in 1_usize..8, partitions in 1_i32..30) {
            let subscriptions = topics(&[(1, partitions), (2, 3)]);
            let old_assignments = assign(Assignor::Uniform, &vec![subscriptions.clone(); old_member_count], &empty_assignments(old_member_count));
            let mut previous_assignments = old_assignments.clone();
            previous_assignments.resize(new_member_count, BTreeSet::new());
            let new_assignments = assign(Assignor::Uniform, &vec![subscriptions; new_member_count], &previous_assignments);
            let partition_counts: Vec<usize> = new_assignments.iter().map(BTreeSet::len).collect();
            prop_assert!(partition_counts.iter().max().unwrap() - partition_counts.iter().min().unwrap() <= 1, "{:?}", partition_counts);
            for (previous, current) in previous_assignments.iter().zip(&new_assignments) {
                prop_assert_eq!(previous.intersection(current).count(), previous.len().min(current.len()), "it gives up no more than it must");
            }
        }
    }
}
