//! Models the steps that move a home stream to another region (`admin/homes`): the old home stops accepting writes, and
//! the new home finishes the move. Checks that a planned move leaves no event behind.

use std::collections::BTreeSet;

use meridian_types::Cursor;
use meridian_types::home::{Move, SegmentKind, StreamHome};
use rand::RngExt as _;

use super::cluster::{FencedLaneEnds, Node};
use super::{HomeMutant, HomeStreamSim};
use crate::catalog_rows::{region_id, region_index};
use crate::check::Invariant;
use crate::home_catalog::{STREAM, change_to_begin_move, change_to_end_move, stream_home};

impl HomeStreamSim<'_> {
    /// Publishes an event at a node, which forwards it to the home according to its own catalog.
    pub(super) fn publish(&mut self, node: usize) {
        let target = region_index(stream_home(&self.nodes[node].catalog).origin.region);
        let (origin, leader) = (self.regions[target].origin, self.regions[target].leader_node);
        let home = stream_home(&self.nodes[leader].catalog);
        let is_accepted = home.accepts_events_from(origin)
            || (self.has_mutant(HomeMutant::NoWriteFence) && home.origin == origin);
        if !is_accepted || !self.is_connected(Node::region_of(node), target) {
            return;
        }
        if self.regions[target].is_fenced {
            self.fail(
                Invariant::PlannedMoveIsComplete,
                format!("{origin} appends an event after a planned move"),
            );
        }
        if stream_home(self.committed_catalog()).origin != origin {
            self.coverage.record_hit("homes: a replaced home appends an event");
        }
        let partition = self.random_partition(leader);
        let stored = &mut self.regions[target].stored_lane_ends;
        stored.set(origin, partition, stored.next(origin, partition).plus(1));
    }

    /// Requests a move, as an operator or an automatic failover does, whether or not another one is in progress.
    pub(super) fn request_move(&mut self) {
        let node = self.random_node();
        if self.one_in_chance(4) {
            let take_over = Move { to: region_id(Node::region_of(node)), is_forced: true };
            self.begin_move(node, take_over, Some(stream_home(&self.nodes[node].catalog).revision));
        } else {
            let to = region_id(self.rng.random_range(0..self.regions.len()));
            let is_forced = self.one_in_chance(3);
            self.begin_move(node, Move { to, is_forced }, None);
        }
    }

    fn begin_move(&mut self, node: usize, requested: Move, revision: Option<u64>) {
        self.propose(node, change_to_begin_move(requested, revision), None);
    }

    /// Proposes to finish the move that a node knows of, or to cancel it if `ends` is `None`.
    fn end_move(&mut self, node: usize, ends: Option<&Cursor>, fence: Option<FencedLaneEnds>) {
        let revision = stream_home(&self.nodes[node].catalog).revision;
        self.propose(node, change_to_end_move(revision, ends, &BTreeSet::new()), fence);
    }

    pub(super) fn cancel_move(&mut self, node: usize) {
        self.end_move(node, None, None);
    }

    /// Takes the next step of a move to a node's region, or begins to append late events. Every node does this, because
    /// a deposed leader of the placement group may not know that it is deposed.
    pub(super) fn advance_home_move(&mut self, node: usize) {
        let (home, region) = (stream_home(&self.nodes[node].catalog), Node::region_of(node));
        let origin = self.regions[region].origin;
        match home.pending_move {
            Some(pending_move) if pending_move.to != origin.region => {}
            Some(Move { is_forced: true, .. }) => {
                self.end_move(node, Some(&self.ends_of_lanes_with_unordered_events(region, &home)), None);
            }
            Some(_) => match self.nodes[node]
                .fenced_lane_ends
                .take()
                .filter(|fence| fence.home_revision == home.revision)
            {
                Some(fence) if self.regions[region].stored_lane_ends.has_reached(&fence.lane_ends) => {
                    self.end_move(
                        node,
                        Some(&self.ends_of_lanes_with_unordered_events(region, &home)),
                        Some(fence),
                    );
                }
                fence => {
                    self.nodes[node].fenced_lane_ends =
                        fence.or_else(|| self.read_fenced_lane_ends(region, &home))
                }
            },
            None if home.origin == origin && self.has_late_events(region, &home) => {
                self.begin_move(node, Move { to: origin.region, is_forced: false }, Some(home.revision));
            }
            None => {}
        }
    }

    fn has_late_events(&self, region: usize, home: &StreamHome) -> bool {
        !self.has_mutant(HomeMutant::LateEventsNotAppended)
            && self
                .ends_of_lanes_with_unordered_events(region, home)
                .lanes()
                .any(|(lane, _)| lane.origin != home.origin)
    }

    /// Returns the old home's lane ends, or `None` if it is unreachable from `region` or its leader does not know of
    /// the move.
    fn read_fenced_lane_ends(&self, region: usize, home: &StreamHome) -> Option<FencedLaneEnds> {
        let index = region_index(home.origin.region);
        let old_home = &self.regions[index];
        let knows_move = stream_home(&self.nodes[old_home.leader_node].catalog).revision >= home.revision;
        (knows_move && self.is_connected(region, index)).then(|| FencedLaneEnds {
            home_revision: home.revision,
            leader_epoch: old_home.leader_epoch,
            lane_ends: old_home.own_lane_ends(),
        })
    }

    /// Returns the end of each lane in which `region` stores events that are not yet part of the stream's order.
    fn ends_of_lanes_with_unordered_events(&self, region: usize, home: &StreamHome) -> Cursor {
        let (mut ends, origins) = (Cursor::start(STREAM), home.origins());
        for (lane, end) in self.regions[region].stored_lane_ends.lanes() {
            if origins.contains(&lane.origin) && end > home.ordered_end(lane.partition, lane.origin) {
                ends.set(lane.origin, lane.partition, end);
            }
        }
        ends
    }

    /// Logs the last committed catalog change. If it finished a planned move, checks that the move left no event
    /// behind.
    pub(super) fn observe_catalog_commit(&mut self, before: &StreamHome, fence: Option<&FencedLaneEnds>) {
        let home = stream_home(self.committed_catalog());
        let new_segments = &home.segments[before.segments.len()..];
        let StreamHome { origin, term, pending_move, .. } = &*home;
        self.log(format_args!("term {term} in {origin}, {pending_move:?}, new segments {new_segments:?}"));
        for segment in new_segments {
            self.coverage.record_hit(match segment.kind {
                SegmentKind::Planned => "homes: a planned move finishes",
                SegmentKind::Forced => "homes: a forced move finishes",
                SegmentKind::Late => "homes: late events are appended",
            });
        }
        if before.pending_move.is_some() && new_segments.is_empty() {
            self.coverage.record_hit(match pending_move {
                None => "homes: a move is cancelled",
                Some(_) if home.revision > before.revision => "homes: a move is replaced",
                Some(_) => "homes: the stream is updated during a move",
            });
        }
        let old_home = &mut self.regions[region_index(before.origin.region)];
        if fence.is_some_and(|fence| fence.leader_epoch == old_home.leader_epoch) {
            old_home.is_fenced = true;
            let ends = old_home.own_lane_ends();
            if ends.lanes().any(|(lane, end)| end != home.ordered_end(lane.partition, lane.origin)) {
                let message =
                    format!("the planned move to term {term} leaves events of {} behind", before.origin);
                self.fail(Invariant::PlannedMoveIsComplete, message);
            }
        }
        self.regions[region_index(origin.region)].is_fenced = false;
    }
}
