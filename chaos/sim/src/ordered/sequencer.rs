//! Simulates how nodes agree on the order of an ordered stream's events. Each node reads and writes cuts and votes, as
//! `api/sequencer` does. Every cut that a node considers decided is checked.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_order::log::{cut_count_in_finished_terms, term_containing_cut};
use meridian_order::{Cut, LastOrderRecord, OrderRecord, decided_cut_count, next_order_record};
use meridian_types::home::StreamHome;
use meridian_types::{Offset, Origin};

use super::cluster::{Node, Region};
use super::{LogPosition, OrderMutant, OrderSim};
use crate::check::Invariant;
use crate::home_catalog::stream_home;

/// Returns where the cut with this log index is stored.
pub fn locate_cut(home: &StreamHome, index: u64) -> LogPosition {
    let term = term_containing_cut(home, index);
    (term.origin, term.lane_offset(Offset(index)))
}

impl OrderSim<'_> {
    pub(super) fn cut_at(&self, (origin, offset): LogPosition) -> &Arc<Cut> {
        &self.region_of_origin(origin).order_records[offset.0 as usize].lane_end_offsets
    }

    /// Reads a cut from an order lane, if the node's region or a region that it can reach stores that cut.
    fn read_cut(&self, node: usize, (origin, offset): LogPosition) -> Option<Arc<Cut>> {
        let is_stored = self
            .regions_reachable_from(Node::region_of(node))
            .any(|region| region.order_lane_end(origin) > offset);
        is_stored.then(|| self.cut_at((origin, offset)).clone())
    }

    /// Lets a node read the decided cuts and write an order record. Every node writes, because a deposed shard leader
    /// may not know that it is deposed.
    pub(super) fn run_sequencer(&mut self, node: usize) {
        self.read_last_order_records(node);
        self.read_decided_cuts(node);
        if self.nodes[node].pending_order_record.is_none() {
            self.nodes[node].pending_order_record = self.next_record_to_write(node);
        }
        if !self.chance_one_in(3) {
            self.append_order_record(node);
        }
    }

    /// Updates a node's copy of each order lane's last record. Lanes are skipped at random, to simulate stale reads.
    fn read_last_order_records(&mut self, node: usize) {
        for index in 0..self.regions.len() {
            let origin = self.regions[index].origin;
            let lane_end = self.regions[Node::region_of(node)].order_lane_end(origin);
            if lane_end > self.known_end_of_order_lane(node, origin) && !self.chance_one_in(5) {
                let record = self.regions[index].order_records[lane_end.0 as usize - 1].clone();
                self.nodes[node].last_order_records.insert(origin, LastOrderRecord { record, lane_end });
            }
        }
    }

    fn known_end_of_order_lane(&self, node: usize, origin: Origin) -> Offset {
        self.nodes[node].last_order_records.get(&origin).map_or(Offset::ZERO, |last| last.lane_end)
    }

    fn read_decided_cuts(&mut self, node: usize) {
        let mut home = stream_home(self.catalog_of(node));
        if self.mutant == Some(OrderMutant::DecideWithoutMajority) {
            home = Arc::new(StreamHome { voters: BTreeSet::from([home.origin]), ..StreamHome::clone(&home) });
        }
        let count = decided_cut_count(&home, &self.nodes[node].last_order_records);
        for index in self.nodes[node].decided_cuts.len() as u64..count {
            let position = locate_cut(&home, index);
            self.check_decided_cut(node, &home, index, position);
            let Some(cut) = self.read_cut(node, position) else { return };
            self.nodes[node].decided_cuts.push(cut);
        }
    }

    /// Returns the order record that a node would write now, with its offset.
    fn next_record_to_write(&self, node: usize) -> Option<(Offset, OrderRecord)> {
        let (home, last) = (stream_home(self.catalog_of(node)), &self.nodes[node].last_order_records);
        let Region { origin, event_lane_ends, .. } = &self.regions[Node::region_of(node)];
        let mut finished_cut: Arc<Cut> = Arc::default();
        if *origin == home.origin
            && last.get(origin).is_none_or(|last| last.record.term != home.term)
            && let Some(index) = cut_count_in_finished_terms(&home).checked_sub(1)
        {
            finished_cut = self.read_cut(node, locate_cut(&home, index))?;
        }
        let record = next_order_record(&home, *origin, last, event_lane_ends, &finished_cut)?;
        Some((self.known_end_of_order_lane(node, *origin), record))
    }

    /// Appends a node's pending order record, unless the order lane has grown since the node read it.
    fn append_order_record(&mut self, node: usize) {
        let Some((offset, record)) = self.nodes[node].pending_order_record.take() else { return };
        let index = Node::region_of(node);
        let origin = self.regions[index].origin;
        if offset != self.regions[index].order_lane_end(origin) {
            self.coverage.record_hit("ordered: an outdated record is rejected");
            return;
        }
        let OrderRecord { home_revision, term, accepted_home_lane_end, .. } = &record;
        self.log(format_args!(
            "{origin} writes {offset:?}: revision {home_revision}, term {term}, {accepted_home_lane_end:?}"
        ));
        let lane_end = offset.plus(1);
        self.regions[index].order_records.push(record.clone());
        self.regions[index].mirrors[index].order_lane_end = lane_end;
        self.nodes[node].last_order_records.insert(origin, LastOrderRecord { record, lane_end });
    }

    /// Checks that all nodes decide the same cuts, and that a majority stores each when the first node decides it.
    fn check_decided_cut(&mut self, node: usize, home: &StreamHome, index: u64, position: LogPosition) {
        if let Some(known) = self.decided_cut_positions.get(index as usize).copied() {
            if known != position {
                let message =
                    format!("node {node} takes {position:?} for cut {index}, but another took {known:?}");
                self.fail(Invariant::ReadersAgreeOnOrder, message);
            }
            return;
        }
        let previous = self
            .decided_cut_positions
            .last()
            .map(|previous| self.cut_at(*previous).clone())
            .unwrap_or_default();
        let (cut, (writer, offset)) = (self.cut_at(position).clone(), position);
        self.decided_cut_positions.push(position);
        if !cut.has_reached(&previous) {
            self.fail(Invariant::EveryEventOrdered, format!("cut {index} is behind its predecessor"));
        }
        // A cut in a finished term was decided by the move that ended the term, so the next term's voters must store
        // it.
        let segment = home.segments.get(term_containing_cut(home, index).segment_index);
        let (term, deciding_term) =
            segment.map_or((home.term, home.term), |segment| (segment.term, segment.term + 1));
        if !self.voter_majority_satisfies(deciding_term, |region| region.order_lane_end(writer) > offset) {
            self.fail(
                Invariant::DecidedCutsOnMajority,
                format!("cut {index} is decided, but no majority stores it"),
            );
        }
        let are_events_stored = cut.lane_offsets().all(|(origin, partition, end)| {
            end <= previous.get(origin, partition)
                || self.voter_majority_satisfies(term, |region| {
                    region.event_lane_ends.get(origin, partition) >= end
                })
        });
        if !are_events_stored {
            self.fail(
                Invariant::DecidedCutsOnMajority,
                format!("no majority stores the events of cut {index}"),
            );
        }
    }

    fn voter_majority_satisfies(&self, term: u16, stores: impl Fn(&Region) -> bool) -> bool {
        let voters = &self.voters_by_term[usize::from(term) - 1];
        voters.iter().filter(|voter| stores(self.region_of_origin(**voter))).count() > voters.len() / 2
    }

    /// Whether the stream is permanently idle: all regions vote, and every node is up to date and has no record to
    /// write.
    pub(super) fn is_idle(&self) -> bool {
        let home = self.committed_home();
        let is_node_idle = |node: usize| {
            let events = &self.regions[Node::region_of(node)].event_lane_ends;
            let is_known = |region: &Region| {
                region.are_own_events_within_cut(events)
                    && self.known_end_of_order_lane(node, region.origin)
                        == region.order_lane_end(region.origin)
            };
            self.nodes[node].applied_catalog_index + 1 == self.catalog_history.len()
                && self.nodes[node].pending_order_record.is_none()
                && self.regions.iter().all(is_known)
                && self.next_record_to_write(node).is_none()
        };
        self.in_flight_catalog_proposals.is_empty()
            && home.pending_move.is_none()
            && home.voters.len() == self.regions.len()
            && (0..self.nodes.len()).all(is_node_idle)
    }
}
