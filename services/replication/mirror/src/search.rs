//! Sans-IO search for frames that a link's source has dropped. All other nodes are queried before a mirror skips them.
//!
//! The search always terminates, because each response advances the mirror or removes a candidate. A node is not asked
//! again for frames it has reported missing, since a log may have a checkpoint every few frames.

use std::collections::{BTreeMap, BTreeSet};

use meridian_storage::Frame;
use meridian_types::{NodeId, RegionName, Seq};

use crate::sources::Source;

/// The result of asking one node for frames.
#[derive(Debug)]
pub(crate) enum Answer {
    /// The node sent frames and the mirror appended them.
    Brought,
    /// The node has dropped the frames too, and has this checkpoint in their place.
    Dropped(Frame),
    /// The node is behind the mirror or does not hold the shard.
    Lacks,
    /// The node could not be reached or did not respond.
    Silent,
}

/// The next action in a search.
#[derive(Debug)]
pub(crate) enum Next {
    /// Fetch from this node, starting at the mirror's end.
    Ask(Source),
    /// No node has the next frame, so append this checkpoint and continue after it. The listed regions were
    /// unreachable.
    Take(Frame, Vec<RegionName>),
}

/// The frames of a shard that each node has reported missing. Valid only briefly, because a node may still obtain them.
#[derive(Debug, Default)]
pub(crate) struct Missing(BTreeMap<NodeId, Gone>);

#[derive(Debug)]
enum Gone {
    /// The range covered by this checkpoint.
    Dropped(Frame),
    /// All frames from this seq on.
    From(Seq),
}

impl Missing {
    /// Whether no node has reported anything missing.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a node's earlier response if it also covers frame `next`.
    fn answer(&self, node: NodeId, next: Seq) -> Option<Answer> {
        match self.0.get(&node)? {
            Gone::Dropped(checkpoint) => {
                let is_in = checkpoint.header.seq <= next && next <= checkpoint.header.last_seq();
                is_in.then(|| Answer::Dropped(checkpoint.clone()))
            }
            Gone::From(first) => (*first <= next).then_some(Answer::Lacks),
        }
    }
}

/// A search for the frames that one checkpoint replaces.
#[derive(Debug)]
pub(crate) struct Search {
    checkpoint: Frame,
    /// The earliest-ending checkpoint that covers the next frame. Other nodes may have the frames after it.
    shortest: Frame,
    sources: Vec<Source>,
    /// The nodes still to be queried for the next frame.
    left: Vec<Source>,
    answered: BTreeSet<RegionName>,
    silent: BTreeSet<RegionName>,
    missing: Missing,
    /// The frame that was requested last.
    asked: Seq,
}

impl Search {
    /// Starts a search for the range of `checkpoint`, reusing `missing` from earlier searches. Without sources, the
    /// whole range is skipped.
    pub fn new(checkpoint: Frame, sources: Vec<Source>, missing: Missing) -> Self {
        let (answered, silent) = Default::default();
        let (shortest, left, asked) = (checkpoint.clone(), sources.clone(), checkpoint.header.seq);
        Self { checkpoint, shortest, sources, left, answered, silent, missing, asked }
    }

    /// Returns the missing frames recorded so far, for the next search.
    pub fn into_missing(self) -> Missing {
        self.missing
    }

    /// The nodes still to be queried after the one returned by [`FrameSearch::next`].
    pub fn left(&self) -> &[Source] {
        &self.left
    }

    /// The last seq of the searched range.
    pub fn last(&self) -> Seq {
        self.checkpoint.header.last_seq()
    }

    /// Returns the next step for a mirror that needs frame `next`, or `None` if the search is complete.
    pub fn next(&mut self, next: Seq) -> Option<Next> {
        if next > self.last() {
            return None;
        }
        self.asked = next;
        while let Some(source) = self.left.pop() {
            match self.missing.answer(source.node, next) {
                Some(answer) => self.weigh(source, answer),
                None => return Some(Next::Ask(source)),
            }
        }
        let unasked = self.silent.difference(&self.answered).cloned().collect();
        let taken = std::mem::replace(&mut self.shortest, self.checkpoint.clone());
        self.left = self.sources.clone();
        Some(Next::Take(taken, unasked))
    }

    /// Records the outcome of querying a node.
    pub fn heard(&mut self, source: Source, answer: Answer) {
        let gone = match &answer {
            Answer::Dropped(checkpoint) => Some(Gone::Dropped(checkpoint.clone())),
            Answer::Lacks => Some(Gone::From(self.asked)),
            Answer::Brought | Answer::Silent => None,
        };
        match gone {
            Some(gone) => self.missing.0.insert(source.node, gone),
            None => self.missing.0.remove(&source.node),
        };
        self.weigh(source, answer);
    }

    fn weigh(&mut self, source: Source, answer: Answer) {
        match answer {
            Answer::Silent => {
                self.sources.retain(|known| *known != source);
                self.silent.insert(source.region);
                return;
            }
            Answer::Brought => {
                // Query this node again first, because it may have more.
                self.left = self.sources.iter().filter(|known| **known != source).cloned().collect();
                self.left.push(source.clone());
                self.shortest = self.checkpoint.clone();
            }
            Answer::Dropped(checkpoint) => {
                if checkpoint.header.last_seq() < self.shortest.header.last_seq() {
                    self.shortest = checkpoint;
                }
            }
            Answer::Lacks => {}
        }
        self.answered.insert(source.region);
    }
}

#[cfg(test)]
mod tests {
    use meridian_storage::Dropped;
    use meridian_types::Timestamp;

    use super::*;
    use crate::tests_support::{log, shard};

    /// Builds a checkpoint that replaces frames `first..=last`.
    fn checkpoint(first: u64, last: u64) -> Frame {
        let log = log(shard(1), 1, last, 10);
        let mut run = Dropped::new(&log[first as usize - 1].header, Timestamp(0));
        log[first as usize..].iter().for_each(|frame| run.add(&frame.header, Timestamp(0)));
        run.frame()
    }

    /// The frames between 1 and 100 that a fake node holds.
    enum Has {
        /// All frames except this inclusive range.
        AllBut(u64, u64),
        Nothing,
        NoConnection,
    }

    /// The first and last skipped frame, and the regions that were unreachable.
    type Taken = (u64, u64, Vec<String>);

    /// Searches for frames 1 to 100. Returns the received frames, the number of queries and the skipped ranges.
    fn search(nodes: &[(&str, Has)]) -> (BTreeSet<u64>, usize, Vec<Taken>) {
        search_for((1, 100), nodes, &mut Missing::default())
    }

    fn search_for(
        (first, last): (u64, u64),
        nodes: &[(&str, Has)],
        missing: &mut Missing,
    ) -> (BTreeSet<u64>, usize, Vec<Taken>) {
        let source =
            |at: usize| Source { region: RegionName::new(nodes[at].0).unwrap(), node: NodeId(at as u32) };
        let sources = (0..nodes.len()).map(source).collect();
        let mut search = Search::new(checkpoint(first, last), sources, std::mem::take(missing));
        let (mut came, mut next, mut taken) = (BTreeSet::new(), first, Vec::new());
        let mut asked: BTreeMap<u64, usize> = BTreeMap::new();
        while let Some(step) = search.next(Seq(next)) {
            match step {
                Next::Ask(source) => {
                    *asked.entry(next).or_default() += 1;
                    let answer = match nodes[source.node.0 as usize].1 {
                        Has::NoConnection => Answer::Silent,
                        Has::Nothing => Answer::Lacks,
                        Has::AllBut(gone, until) if (gone..=until).contains(&next) => {
                            Answer::Dropped(checkpoint(gone, until))
                        }
                        Has::AllBut(gone, _) => {
                            let end = if next < gone { last.min(gone - 1) } else { last };
                            came.extend(next..=end);
                            next = end + 1;
                            Answer::Brought
                        }
                    };
                    search.heard(source, answer);
                }
                Next::Take(checkpoint, unasked) => {
                    let last = checkpoint.header.last_seq().0;
                    assert!(checkpoint.header.seq.0 <= next && next <= last, "the copy can go on behind it");
                    taken.push((next, last, unasked.iter().map(ToString::to_string).collect()));
                    next = last + 1;
                }
            }
        }
        assert!(
            asked.values().all(|times| *times <= nodes.len()),
            "each is asked once for a frame: {asked:?}"
        );
        *missing = search.into_missing();
        (came, asked.values().sum(), taken)
    }

    #[test]
    fn a_checkpoint_is_taken_only_once_everybody_has_refused() {
        let (came, _, taken) =
            search(&[("eu", Has::Nothing), ("ap", Has::AllBut(101, 101)), ("sa", Has::AllBut(1, 100))]);
        assert_eq!((came.len(), taken), (100, vec![]), "one has all");
        let (came, asked, taken) =
            search(&[("eu", Has::AllBut(1, 100)), ("eu", Has::Nothing), ("ap", Has::NoConnection)]);
        assert_eq!((came.len(), asked), (0, 3));
        assert_eq!(taken, [(1, 100, vec!["ap".to_owned()])]);
        assert_eq!(search(&[]).2, [(1, 100, vec![])], "there is nobody else");
    }

    #[test]
    fn what_is_gone_everywhere_is_all_that_is_left_out() {
        let (came, _, taken) =
            search(&[("eu", Has::AllBut(1, 60)), ("ap", Has::AllBut(40, 80)), ("ap", Has::NoConnection)]);
        assert_eq!(taken, [(40, 60, vec![])], "another node of that region has answered");
        let expected: BTreeSet<u64> = (1..40).chain(61..=100).collect();
        assert_eq!(came, expected);
    }

    #[test]
    fn what_a_node_has_said_to_be_gone_it_is_not_asked_for_again() {
        let nodes = [("eu", Has::AllBut(1, 60)), ("ap", Has::Nothing), ("sa", Has::NoConnection)];
        let missing = &mut Missing::default();
        let unasked = || vec!["sa".to_owned()];
        let (_, asked, taken) = search_for((1, 10), &nodes, missing);
        assert_eq!((asked, taken), (3, vec![(1, 10, unasked())]));
        // The link delivers one frame between checkpoints. Only the unreachable node is queried again.
        for first in [12, 22, 32] {
            let (_, asked, taken) = search_for((first, first + 8), &nodes, missing);
            assert_eq!((asked, taken), (1, vec![(first, first + 8, unasked())]));
        }
        let (came, _, taken) = search_for((55, 70), &nodes, missing);
        assert_eq!(taken, [(55, 60, unasked())], "no further than somebody has said");
        assert_eq!(came, BTreeSet::from_iter(61..=70));
    }
}
