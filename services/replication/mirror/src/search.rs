//! Searches other nodes for frames that a link's source has deleted. A mirror skips those frames only after every other
//! node has been asked. This module does no I/O.
//!
//! The search always terminates, because each response either advances the mirror or removes a candidate node. A node
//! is not asked again for frames that it has reported missing. This avoids repeated queries when a log has a checkpoint
//! every few frames.

use std::collections::{BTreeMap, BTreeSet};

use meridian_storage::Frame;
use meridian_types::{NodeId, RegionName, Seq};

use crate::sources::SourceNode;

/// The result of asking one node for frames.
#[derive(Debug)]
pub(crate) enum FrameQueryOutcome {
    /// The node sent frames and the mirror appended them.
    Delivered,
    /// The node has dropped the frames too, and has this checkpoint in their place.
    FramesDeleted(Frame),
    /// The node is behind the mirror or does not hold the shard.
    NotFound,
    /// The node could not be reached or did not respond.
    Unreachable,
}

/// The next action in a search for frames that a link's source has dropped.
#[derive(Debug)]
pub(crate) enum FrameSearchStep {
    /// Fetch from the given source node, starting at the end of the mirror's log.
    Query(SourceNode),
    /// No node has the next frame, so append this checkpoint and continue after it. The listed regions were
    /// unreachable.
    SkipWithCheckpoint(Frame, Vec<RegionName>),
}

/// The frames of a shard that each node has reported missing. The reports are valid only briefly, because a node may
/// obtain the frames later.
#[derive(Debug, Default)]
pub(crate) struct MissingFramesByNode(BTreeMap<NodeId, MissingRange>);

#[derive(Debug)]
enum MissingRange {
    /// The node has dropped the frames that this checkpoint covers.
    Deleted(Frame),
    /// The node lacks all frames from this seq on.
    StartingAt(Seq),
}

impl MissingFramesByNode {
    /// Returns whether the cache is empty, which means that no node has reported missing frames.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a node's earlier response if it also covers frame `next_seq`.
    fn cached_outcome(&self, node: NodeId, next_seq: Seq) -> Option<FrameQueryOutcome> {
        match self.0.get(&node)? {
            MissingRange::Deleted(checkpoint) => {
                let is_covered =
                    checkpoint.header.seq <= next_seq && next_seq <= checkpoint.header.last_seq();
                is_covered.then(|| FrameQueryOutcome::FramesDeleted(checkpoint.clone()))
            }
            MissingRange::StartingAt(first_seq) => {
                (*first_seq <= next_seq).then_some(FrameQueryOutcome::NotFound)
            }
        }
    }
}

/// A search on other nodes for the deleted frames that one checkpoint replaces.
#[derive(Debug)]
pub(crate) struct FrameSearch {
    initial_checkpoint: Frame,
    /// The checkpoint (a placeholder for deleted frames) that ends first among those that cover the next frame. Other
    /// nodes may still have the frames that follow this checkpoint.
    earliest_ending_checkpoint: Frame,
    sources: Vec<SourceNode>,
    /// The nodes still to be queried for the next frame.
    unqueried_sources: Vec<SourceNode>,
    responded_regions: BTreeSet<RegionName>,
    unreachable_regions: BTreeSet<RegionName>,
    missing_frames: MissingFramesByNode,
    /// The frame that was requested last.
    last_requested_seq: Seq,
}

impl FrameSearch {
    /// Starts a search for the frames that `initial_checkpoint` replaces. `missing_frames` holds what earlier searches reported
    /// as missing. If `sources` is empty, the whole range is skipped.
    pub fn new(
        initial_checkpoint: Frame,
        sources: Vec<SourceNode>,
        missing_frames: MissingFramesByNode,
    ) -> Self {
        let (responded_regions, unreachable_regions) = Default::default();
        let (earliest_ending_checkpoint, unqueried_sources, first_seq) =
            (initial_checkpoint.clone(), sources.clone(), initial_checkpoint.header.seq);
        Self {
            initial_checkpoint,
            earliest_ending_checkpoint,
            sources,
            unqueried_sources,
            responded_regions,
            unreachable_regions,
            missing_frames,
            last_requested_seq: first_seq,
        }
    }

    /// Returns the missing frames recorded so far, for the next search.
    pub fn into_missing_frames(self) -> MissingFramesByNode {
        self.missing_frames
    }

    /// The nodes still to be queried after the node that [`FrameSearch::next_step`] returned last.
    pub fn unqueried_sources(&self) -> &[SourceNode] {
        &self.unqueried_sources
    }

    /// The last seq of the searched range.
    pub fn last_searched_seq(&self) -> Seq {
        self.initial_checkpoint.header.last_seq()
    }

    /// Returns the next step for a mirror that needs frame `next_seq`, or `None` if the search is complete.
    pub fn next_step(&mut self, next_seq: Seq) -> Option<FrameSearchStep> {
        if next_seq > self.last_searched_seq() {
            return None;
        }
        self.last_requested_seq = next_seq;
        while let Some(source) = self.unqueried_sources.pop() {
            match self.missing_frames.cached_outcome(source.node, next_seq) {
                Some(outcome) => self.apply_outcome(source, outcome),
                None => return Some(FrameSearchStep::Query(source)),
            }
        }
        let unreachable_regions =
            self.unreachable_regions.difference(&self.responded_regions).cloned().collect();
        let skipped_checkpoint =
            std::mem::replace(&mut self.earliest_ending_checkpoint, self.initial_checkpoint.clone());
        self.unqueried_sources = self.sources.clone();
        Some(FrameSearchStep::SkipWithCheckpoint(skipped_checkpoint, unreachable_regions))
    }

    /// Records the outcome of querying a node.
    pub fn record_outcome(&mut self, source: SourceNode, outcome: FrameQueryOutcome) {
        let missing_range = match &outcome {
            FrameQueryOutcome::FramesDeleted(checkpoint) => Some(MissingRange::Deleted(checkpoint.clone())),
            FrameQueryOutcome::NotFound => Some(MissingRange::StartingAt(self.last_requested_seq)),
            FrameQueryOutcome::Delivered | FrameQueryOutcome::Unreachable => None,
        };
        match missing_range {
            Some(missing_range) => self.missing_frames.0.insert(source.node, missing_range),
            None => self.missing_frames.0.remove(&source.node),
        };
        self.apply_outcome(source, outcome);
    }

    fn apply_outcome(&mut self, source: SourceNode, outcome: FrameQueryOutcome) {
        match outcome {
            FrameQueryOutcome::Unreachable => {
                self.sources.retain(|candidate| *candidate != source);
                self.unreachable_regions.insert(source.region);
                return;
            }
            FrameQueryOutcome::Delivered => {
                // The source that just responded may have more frames, so query it again before the other sources.
                self.unqueried_sources =
                    self.sources.iter().filter(|candidate| **candidate != source).cloned().collect();
                self.unqueried_sources.push(source.clone());
                self.earliest_ending_checkpoint = self.initial_checkpoint.clone();
            }
            FrameQueryOutcome::FramesDeleted(checkpoint) => {
                if checkpoint.header.last_seq() < self.earliest_ending_checkpoint.header.last_seq() {
                    self.earliest_ending_checkpoint = checkpoint;
                }
            }
            FrameQueryOutcome::NotFound => {}
        }
        self.responded_regions.insert(source.region);
    }
}

#[cfg(test)]
mod tests {
    use meridian_storage::DroppedFrameRun;
    use meridian_types::Timestamp;

    use super::*;
    use crate::tests_support::{build_log, test_shard_id};

    /// Builds a checkpoint that replaces frames `first_seq..=last_seq`.
    fn checkpoint(first_seq: u64, last_seq: u64) -> Frame {
        let log = build_log(test_shard_id(1), 1, last_seq, 10);
        let mut run = DroppedFrameRun::new(&log[first_seq as usize - 1].header, Timestamp(0));
        log[first_seq as usize..].iter().for_each(|frame| run.add(&frame.header, Timestamp(0)));
        run.to_checkpoint()
    }

    /// The frames between 1 and 100 that a fake node holds.
    enum NodeContents {
        /// The node has all frames except those in this inclusive range of seqs.
        AllBut(u64, u64),
        Nothing,
        Unreachable,
    }

    /// The seqs of the first and last skipped frames, and the names of the regions that were unreachable.
    type SkippedRange = (u64, u64, Vec<String>);

    /// Searches for frames 1 to 100. Returns the received frames, the number of queries and the skipped ranges.
    fn search(nodes: &[(&str, NodeContents)]) -> (BTreeSet<u64>, usize, Vec<SkippedRange>) {
        run_search((1, 100), nodes, &mut MissingFramesByNode::default())
    }

    fn run_search(
        (first_seq, last_seq): (u64, u64),
        nodes: &[(&str, NodeContents)],
        missing_frames: &mut MissingFramesByNode,
    ) -> (BTreeSet<u64>, usize, Vec<SkippedRange>) {
        let source_at = |index: usize| SourceNode {
            region: RegionName::new(nodes[index].0).unwrap(),
            node: NodeId(index as u32),
        };
        let sources = (0..nodes.len()).map(source_at).collect();
        let mut search =
            FrameSearch::new(checkpoint(first_seq, last_seq), sources, std::mem::take(missing_frames));
        let (mut received_seqs, mut next_seq, mut skipped_ranges) = (BTreeSet::new(), first_seq, Vec::new());
        let mut query_counts: BTreeMap<u64, usize> = BTreeMap::new();
        while let Some(step) = search.next_step(Seq(next_seq)) {
            match step {
                FrameSearchStep::Query(source) => {
                    *query_counts.entry(next_seq).or_default() += 1;
                    let outcome = match nodes[source.node.0 as usize].1 {
                        NodeContents::Unreachable => FrameQueryOutcome::Unreachable,
                        NodeContents::Nothing => FrameQueryOutcome::NotFound,
                        NodeContents::AllBut(dropped_from, dropped_to)
                            if (dropped_from..=dropped_to).contains(&next_seq) =>
                        {
                            FrameQueryOutcome::FramesDeleted(checkpoint(dropped_from, dropped_to))
                        }
                        NodeContents::AllBut(dropped_from, _) => {
                            let end_seq = if next_seq < dropped_from {
                                last_seq.min(dropped_from - 1)
                            } else {
                                last_seq
                            };
                            received_seqs.extend(next_seq..=end_seq);
                            next_seq = end_seq + 1;
                            FrameQueryOutcome::Delivered
                        }
                    };
                    search.record_outcome(source, outcome);
                }
                FrameSearchStep::SkipWithCheckpoint(checkpoint, unreachable_regions) => {
                    let last_seq = checkpoint.header.last_seq().0;
                    assert!(
                        checkpoint.header.seq.0 <= next_seq && next_seq <= last_seq,
                        "the mirror can continue after the checkpoint"
                    );
                    skipped_ranges.push((
                        next_seq,
                        last_seq,
                        unreachable_regions.iter().map(ToString::to_string).collect(),
                    ));
                    next_seq = last_seq + 1;
                }
            }
        }
        assert!(
            query_counts.values().all(|query_count| *query_count <= nodes.len()),
            "each node is queried once per frame: {query_counts:?}"
        );
        *missing_frames = search.into_missing_frames();
        (received_seqs, query_counts.values().sum(), skipped_ranges)
    }

    #[test]
    fn skips_frames_only_after_querying_all_nodes() {
        let (received_seqs, _, skipped_ranges) = search(&[
            ("eu", NodeContents::Nothing),
            ("ap", NodeContents::AllBut(101, 101)),
            ("sa", NodeContents::AllBut(1, 100)),
        ]);
        assert_eq!((received_seqs.len(), skipped_ranges), (100, vec![]), "one has all");
        let (received_seqs, query_counts, skipped_ranges) = search(&[
            ("eu", NodeContents::AllBut(1, 100)),
            ("eu", NodeContents::Nothing),
            ("ap", NodeContents::Unreachable),
        ]);
        assert_eq!((received_seqs.len(), query_counts), (0, 3));
        assert_eq!(skipped_ranges, [(1, 100, vec!["ap".to_owned()])]);
        assert_eq!(search(&[]).2, [(1, 100, vec![])], "there is nobody else");
    }

    #[test]
    fn skips_only_frames_missing_everywhere() {
        let (received_seqs, _, skipped_ranges) = search(&[
            ("eu", NodeContents::AllBut(1, 60)),
            ("ap", NodeContents::AllBut(40, 80)),
            ("ap", NodeContents::Unreachable),
        ]);
        assert_eq!(skipped_ranges, [(40, 60, vec![])], "another node of that region has answered");
        let expected_seqs: BTreeSet<u64> = (1..40).chain(61..=100).collect();
        assert_eq!(received_seqs, expected_seqs);
    }

    #[test]
    fn does_not_requery_frames_reported_missing() {
        let nodes = [
            ("eu", NodeContents::AllBut(1, 60)),
            ("ap", NodeContents::Nothing),
            ("sa", NodeContents::Unreachable),
        ];
        let missing_frames = &mut MissingFramesByNode::default();
        let unreachable_regions = || vec!["sa".to_owned()];
        let (_, query_counts, skipped_ranges) = run_search((1, 10), &nodes, missing_frames);
        assert_eq!((query_counts, skipped_ranges), (3, vec![(1, 10, unreachable_regions())]));
        // Search for three missing ranges, each one frame apart. Each search should query only the unreachable node
        // again.
        for first_seq in [12, 22, 32] {
            let (_, query_counts, skipped_ranges) =
                run_search((first_seq, first_seq + 8), &nodes, missing_frames);
            assert_eq!(
                (query_counts, skipped_ranges),
                (1, vec![(first_seq, first_seq + 8, unreachable_regions())])
            );
        }
        let (received_seqs, _, skipped_ranges) = run_search((55, 70), &nodes, missing_frames);
        assert_eq!(
            skipped_ranges,
            [(55, 60, unreachable_regions())],
            "skips no further than a node reported"
        );
        assert_eq!(received_seqs, BTreeSet::from_iter(61..=70));
    }
}
