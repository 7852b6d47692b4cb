//! The search for frames that a link's source has dropped, sans-IO: everybody else is asked before a copy goes on without them.
//!
//! In: the checkpoint that came in their place, who there is, and what each says. Out: whom to ask next, and at last which checkpoint to take.
//! Must never go on for ever: each answer brings the copy further, or leaves one node fewer to ask. What a node has said that it does not have, it
//! is not asked for again: a log may have a checkpoint every few frames.

use std::collections::{BTreeMap, BTreeSet};

use meridian_storage::Frame;
use meridian_types::{NodeId, RegionName, Seq};

use crate::sources::Source;

/// What came of asking a node.
#[derive(Debug)]
pub(crate) enum Answer {
    /// Frames, which the copy has taken.
    Brought,
    /// It has dropped them too: this checkpoint stands for them there.
    Dropped(Frame),
    /// It has less than the copy, or not the shard.
    Lacks,
    /// It was not reached, or said nothing.
    Silent,
}

/// What to do next.
#[derive(Debug)]
pub(crate) enum Next {
    /// Ask this node from where the copy ends.
    Ask(Source),
    /// Nobody has the next frame: have the copy go on behind this checkpoint. These regions could not be asked.
    Take(Frame, Vec<RegionName>),
}

/// What nodes have said that they do not have of a shard. It is for the next search, soon after: who lacks frames may get them.
#[derive(Debug, Default)]
pub(crate) struct Missing(BTreeMap<NodeId, Gone>);

#[derive(Debug)]
enum Gone {
    /// What this checkpoint stands for.
    Dropped(Frame),
    /// All from this frame on.
    From(Seq),
}

impl Missing {
    /// Whether nobody has said anything.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// What a node has said, if that answers for this frame too.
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

/// See the module.
#[derive(Debug)]
pub(crate) struct Search {
    checkpoint: Frame,
    /// Of those that stand for the next frame, the one that ends first: others may have what is behind it.
    shortest: Frame,
    sources: Vec<Source>,
    /// Those that are still to be asked for the next frame.
    left: Vec<Source>,
    answered: BTreeSet<RegionName>,
    silent: BTreeSet<RegionName>,
    missing: Missing,
    /// The frame that was asked for last.
    asked: Seq,
}

impl Search {
    /// For what a checkpoint stands for, after others that found this `missing`. Without sources it is taken as it is.
    pub fn new(checkpoint: Frame, sources: Vec<Source>, missing: Missing) -> Self {
        let (answered, silent) = Default::default();
        let (shortest, left, asked) = (checkpoint.clone(), sources.clone(), checkpoint.header.seq);
        Self { checkpoint, shortest, sources, left, answered, silent, missing, asked }
    }

    /// For the next search.
    pub fn into_missing(self) -> Missing {
        self.missing
    }

    /// Those that are still to be asked after the one that [`Search::next`] has named.
    pub fn left(&self) -> &[Source] {
        &self.left
    }

    /// The last frame that is searched for.
    pub fn last(&self) -> Seq {
        self.checkpoint.header.last_seq()
    }

    /// What to do for a copy whose next frame is this one; none: it has all that was searched for.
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

    /// A node that was asked has answered, or not.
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
                // It may have more.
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

    /// The checkpoint for some frames.
    fn checkpoint(first: u64, last: u64) -> Frame {
        let log = log(shard(1), 1, last, 10);
        let mut run = Dropped::new(&log[first as usize - 1].header, Timestamp(0));
        log[first as usize..].iter().for_each(|frame| run.add(&frame.header, Timestamp(0)));
        run.frame()
    }

    /// What a node has of frames 1 to 100.
    enum Has {
        /// All but these.
        AllBut(u64, u64),
        Nothing,
        NoConnection,
    }

    /// A checkpoint that was taken: the first and the last frame that it stands for, and the regions that were not asked.
    type Taken = (u64, u64, Vec<String>);

    /// Searches for frames 1 to 100. Which came, whom that took, and the checkpoints that were taken.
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
        // The link brings a frame between each two checkpoints. Who was silent may speak.
        for first in [12, 22, 32] {
            let (_, asked, taken) = search_for((first, first + 8), &nodes, missing);
            assert_eq!((asked, taken), (1, vec![(first, first + 8, unasked())]));
        }
        let (came, _, taken) = search_for((55, 70), &nodes, missing);
        assert_eq!(taken, [(55, 60, unasked())], "no further than somebody has said");
        assert_eq!(came, BTreeSet::from_iter(61..=70));
    }
}
