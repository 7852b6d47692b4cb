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
pub(super) struct Reader<'a> {
    /// The subscribed topics and their partition counts.
    pub topics: &'a BTreeMap<Uuid, i32>,
    /// The member's previous target assignment.
    pub had: &'a BTreeSet<TopicPartition>,
}

/// An assignment strategy, named as in Kafka.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Assignor {
    /// Balances partition counts while moving as few partitions as possible.
    #[default]
    Uniform,
    /// Assigns the same partition numbers to a member in all topics with the same partition count.
    Range,
}

impl Assignor {
    pub fn of(name: &str) -> Option<Self> {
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
    pub(super) fn share(self, readers: &[Reader<'_>]) -> Vec<BTreeSet<TopicPartition>> {
        let mut topics: BTreeMap<Uuid, Topic> = BTreeMap::new();
        for (number, reader) in readers.iter().enumerate() {
            for (id, partitions) in reader.topics {
                let topic = topics.entry(*id).or_default();
                topic.partitions = topic.partitions.max(*partitions);
                topic.readers.push(number);
            }
        }
        match self {
            Self::Uniform => uniform(readers, &topics),
            Self::Range => range(readers.len(), &topics),
        }
    }
}

/// A topic's partition count and the indices of its subscribers.
#[derive(Debug, Default)]
struct Topic {
    partitions: i32,
    readers: Vec<usize>,
}

impl Topic {
    /// Returns the subscriber with the fewest assigned partitions.
    fn least(&self, shares: &[BTreeSet<TopicPartition>]) -> usize {
        self.readers.iter().copied().min_by_key(|reader| shares[*reader].len()).unwrap_or_default()
    }
}

fn range(readers: usize, topics: &BTreeMap<Uuid, Topic>) -> Vec<BTreeSet<TopicPartition>> {
    let mut shares = vec![BTreeSet::new(); readers];
    for (&id, topic) in topics {
        let count = topic.readers.len();
        for partition in 0..topic.partitions {
            // The first members get one extra partition if the count does not divide evenly.
            let (least, more) = (topic.partitions as usize / count, topic.partitions as usize % count);
            let number = partition as usize;
            let at = if number < more * (least + 1) {
                number / (least + 1)
            } else {
                more + (number - more * (least + 1)) / least
            };
            shares[topic.readers[at]].insert(TopicPartition { topic: id, partition });
        }
    }
    shares
}

fn uniform(readers: &[Reader<'_>], topics: &BTreeMap<Uuid, Topic>) -> Vec<BTreeSet<TopicPartition>> {
    let all = topics.iter().flat_map(|(&topic, known)| {
        (0..known.partitions).map(move |partition| TopicPartition { topic, partition })
    });
    let mut free: BTreeSet<TopicPartition> = all.collect();
    let keep = |reader: &Reader<'_>| {
        let reads = |had: &&TopicPartition| reader.topics.contains_key(&had.topic);
        reader.had.iter().filter(reads).filter(|had| free.remove(*had)).copied().collect()
    };
    let mut shares: Vec<BTreeSet<TopicPartition>> = readers.iter().map(keep).collect();
    for partition in free {
        let to = topics[&partition.topic].least(&shares);
        shares[to].insert(partition);
    }
    while let Some((from, to, partition)) = next_move(topics, &shares) {
        shares[from].remove(&partition);
        shares[to].insert(partition);
    }
    shares
}

/// Returns the next `(from, to, partition)` move needed for balance. Moves go from the most to the least loaded member,
/// so that none is unnecessary.
fn next_move(
    topics: &BTreeMap<Uuid, Topic>,
    shares: &[BTreeSet<TopicPartition>],
) -> Option<(usize, usize, TopicPartition)> {
    let least: Vec<(Uuid, usize)> = topics.iter().map(|(id, topic)| (*id, topic.least(shares))).collect();
    let mut by_share: Vec<usize> = (0..shares.len()).collect();
    by_share.sort_by_key(|reader| Reverse(shares[*reader].len()));
    by_share.into_iter().find_map(|from| {
        let moves = least.iter().filter(|(_, to)| shares[*to].len() + 1 < shares[from].len());
        let moves = moves.filter_map(|&(topic, to)| {
            let first = TopicPartition { topic, partition: 0 };
            let partition = shares[from].range(first..).next().filter(|found| found.topic == topic)?;
            Some((from, to, *partition))
        });
        moves.min_by_key(|(_, to, _)| shares[*to].len())
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Topics = BTreeMap<Uuid, i32>;

    fn topics(of: &[(u128, i32)]) -> Topics {
        of.iter().map(|&(id, partitions)| (Uuid::from_u128(id), partitions)).collect()
    }

    fn share(
        assignor: Assignor,
        readers: &[Topics],
        had: &[BTreeSet<TopicPartition>],
    ) -> Vec<BTreeSet<TopicPartition>> {
        let readers: Vec<Reader<'_>> =
            readers.iter().zip(had).map(|(topics, had)| Reader { topics, had }).collect();
        assignor.share(&readers)
    }

    fn nothing(readers: usize) -> Vec<BTreeSet<TopicPartition>> {
        vec![BTreeSet::new(); readers]
    }

    fn numbers(share: &BTreeSet<TopicPartition>) -> Vec<(u128, i32)> {
        share.iter().map(|one| (one.topic.as_u128(), one.partition)).collect()
    }

    #[test]
    fn a_range_has_the_same_numbers_in_each_topic() {
        let readers = [topics(&[(1, 5), (2, 5)]), topics(&[(1, 5), (2, 5)]), topics(&[(3, 1)])];
        let shares = share(Assignor::Range, &readers, &nothing(3));
        assert_eq!(numbers(&shares[0]), [(1, 0), (1, 1), (1, 2), (2, 0), (2, 1), (2, 2)]);
        assert_eq!(numbers(&shares[1]), [(1, 3), (1, 4), (2, 3), (2, 4)]);
        assert_eq!(numbers(&shares[2]), [(3, 0)]);
        let too_many = [topics(&[(1, 1)]), topics(&[(1, 1)])];
        assert!(share(Assignor::Range, &too_many, &nothing(2))[1].is_empty());
    }

    proptest! {
        #[test]
        fn each_partition_has_one_reader_who_reads_its_topic(
            reads in prop::collection::vec(prop::collection::btree_map(1_u128..5, 1_i32..7, 0..4), 1..6),
            is_uniform: bool,
        ) {
            let assignor = if is_uniform { Assignor::Uniform } else { Assignor::Range };
            let reads = reads.into_iter().map(|reads| topics(&Vec::from_iter(reads)));
            let readers: Vec<Topics> = reads.collect();
            let shares = share(assignor, &readers, &nothing(readers.len()));
            let mut all = BTreeMap::new();
            for (id, partitions) in readers.iter().flatten() {
                all.entry(*id).and_modify(|most: &mut i32| *most = (*most).max(*partitions)).or_insert(*partitions);
            }
            let count: usize = shares.iter().map(BTreeSet::len).sum();
            prop_assert_eq!(count, all.values().sum::<i32>() as usize);
            prop_assert_eq!(count, shares.iter().flatten().collect::<BTreeSet<_>>().len());
            for (reader, share) in readers.iter().zip(&shares) {
                prop_assert!(share.iter().all(|one| reader.contains_key(&one.topic)));
            }
        }

        #[test]
        fn uniform_shares_are_even_and_little_moves(before in 1_usize..6, after in 1_usize..8, partitions in 1_i32..30) {
            let reads = topics(&[(1, partitions), (2, 3)]);
            let old = share(Assignor::Uniform, &vec![reads.clone(); before], &nothing(before));
            let mut had = old.clone();
            had.resize(after, BTreeSet::new());
            let new = share(Assignor::Uniform, &vec![reads; after], &had);
            let sizes: Vec<usize> = new.iter().map(BTreeSet::len).collect();
            prop_assert!(sizes.iter().max().unwrap() - sizes.iter().min().unwrap() <= 1, "{:?}", sizes);
            for (had, has) in had.iter().zip(&new) {
                prop_assert_eq!(had.intersection(has).count(), had.len().min(has.len()), "it gives up no more than it must");
            }
        }
    }
}
