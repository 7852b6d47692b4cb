//! Models how an ordered stream's home changes (`admin/homes`): requested moves, automatic failover and voter changes.

use meridian_metadata::catalog::{CatalogChange, possible_homes};
use meridian_order::log::{cut_count_in_finished_terms, lane_offset_of_next_cut};
use meridian_order::{Cut, choose_voters, home_move_end_offsets};
use meridian_types::Origin;
use meridian_types::home::{Move, StreamHome};
use rand::RngExt as _;

use super::cluster::Node;
use super::{OrderMutant, OrderSim};
use crate::catalog_rows::{region_id, region_index};
use crate::home_catalog::{STREAM, change_to_begin_move, change_to_end_move, stream_home};

/// Number of steps per region after which a move is cancelled.
const MOVE_TIMEOUT_STEPS: u64 = 300;

impl OrderSim<'_> {
    /// Requests a move as an operator does, whether or not another one is in progress.
    pub(super) fn request_move(&mut self) {
        let (node, to) = (self.random_node(), region_id(self.rng.random_range(0..self.regions.len())));
        let is_forced = self.chance_one_in(2);
        self.in_flight_catalog_proposals.push((node, change_to_begin_move(Move { to, is_forced }, None)));
    }

    pub(super) fn cancel_move(&mut self, node: usize) {
        let home = stream_home(self.catalog_of(node));
        self.in_flight_catalog_proposals.push((node, change_to_end_move(home.revision, None, &home.voters)));
    }

    /// Lets a node propose the next change of the home. Every node does this, because a deposed leader of the placement
    /// group may not know that it is deposed.
    pub(super) fn propose_home_change(&mut self, node: usize) {
        if self.in_flight_catalog_proposals.iter().any(|(proposer, _)| *proposer == node) {
            return;
        }
        let (home, to) = (stream_home(self.catalog_of(node)), region_id(Node::region_of(node)));
        let is_timed_out =
            self.step_count - self.last_catalog_commit_step > MOVE_TIMEOUT_STEPS * self.regions.len() as u64;
        let change = match home.pending_move {
            Some(_) if is_timed_out => Some(change_to_end_move(home.revision, None, &home.voters)),
            Some(pending_move) if pending_move.to == to => self.build_finish_move_change(node, &home),
            _ if self.injects_faults && !self.chance_one_in(4) => None,
            Some(Move { is_forced: true, .. }) => None,
            _ if self.is_failover_successor(Node::region_of(node), &home) => {
                Some(change_to_begin_move(Move { to, is_forced: true }, Some(home.revision)))
            }
            None if home.origin.region == to && self.has_outdated_voters(node, &home) => {
                Some(change_to_begin_move(Move { to, is_forced: false }, Some(home.revision)))
            }
            _ => None,
        };
        self.in_flight_catalog_proposals.extend(change.map(|change| (node, change)));
    }

    /// Whether `region` should take over: it cannot reach the home, and has the lowest index of the regions that it can
    /// reach.
    fn is_failover_successor(&self, region: usize, home: &StreamHome) -> bool {
        !self.is_connected(region, region_index(home.origin.region))
            && !(0..region).any(|other| self.is_connected(region, other))
    }

    /// With two regions, whether the voters must change: the other region votes but is unreachable, or it does not vote
    /// but has caught up.
    fn has_outdated_voters(&self, node: usize, home: &StreamHome) -> bool {
        if self.regions.len() != 2 {
            return false;
        }
        let (region, Node { last_order_records: last, decided_cuts, .. }) =
            (Node::region_of(node), &self.nodes[node]);
        let (other, is_reachable) = (self.regions[1 - region].origin, self.is_connected(region, 1 - region));
        if home.voters.contains(&other) {
            return !is_reachable;
        }
        let decided = decided_cuts.last().cloned().unwrap_or_default();
        let needed: Cut = decided.lane_offsets().filter(|(origin, ..)| *origin != other).collect();
        let stored = last.get(&other).map(|last| last.record.lane_end_offsets.clone()).unwrap_or_default();
        is_reachable && stored.has_reached(&needed)
    }

    /// Returns the change that finishes the move to a node's region, once the node has read enough promises.
    fn build_finish_move_change(&mut self, node: usize, home: &StreamHome) -> Option<CatalogChange> {
        let region = Node::region_of(node);
        let is_other_available = match self.nodes[node].move_revision_and_reachability {
            Some((revision, is_available)) if revision == home.revision => is_available,
            _ => self.regions.len() == 2 && self.is_connected(region, 1 - region),
        };
        self.nodes[node].move_revision_and_reachability = Some((home.revision, is_other_available));
        let (catalog, local) = (self.catalog_of(node), self.regions[region].origin);
        let regions = possible_homes(catalog, catalog.stream(STREAM)?).map(|row| row.origin()).collect();
        let voters = choose_voters(local, regions, is_other_available);
        let mut last = self.nodes[node].last_order_records.clone();
        if self.mutant == Some(OrderMutant::MoveWithoutFencing) {
            for (origin, vote) in &mut last {
                let record = &mut vote.record;
                if *origin != local && *origin != home.origin && record.term == home.term {
                    (record.home_revision, record.stored_home_lane_end) =
                        (home.revision, record.stored_home_lane_end.max(record.accepted_home_lane_end));
                }
            }
        }
        let ends = home_move_end_offsets(
            STREAM,
            home,
            local,
            &voters,
            (&last, &self.regions[region].event_lane_ends),
            |origin: Origin| catalog.origin_has_ended(origin),
        )?;
        Some(change_to_end_move(home.revision, Some(&ends), &voters))
    }

    /// Logs the last committed change of the stream's home, and updates the model if the change ended a move.
    pub(super) fn record_committed_home_change(&mut self, before: &StreamHome) {
        let home = self.committed_home();
        let StreamHome { origin, term, revision, pending_move, voters, .. } = &*home;
        let count = cut_count_in_finished_terms(&home);
        self.log(format_args!(
            "revision {revision}: term {term} in {origin} from cut {count}, {pending_move:?}, voters {voters:?}"
        ));
        let Some(previous_move) = before.pending_move else { return };
        let is_finished = home.term > before.term;
        let has_discarded_cuts = is_finished && {
            let first_discarded = lane_offset_of_next_cut(before, before.origin, count).unwrap_or_default();
            let record = self.region_of_origin(before.origin).order_records.get(first_discarded.0 as usize);
            record.is_some_and(|record| record.term == before.term)
        };
        for (has_happened, label) in [
            (is_finished && !previous_move.is_forced, "ordered: a planned move finishes"),
            (is_finished && previous_move.is_forced, "ordered: a forced move finishes"),
            (has_discarded_cuts, "ordered: a move discards cuts"),
            (voters.len() < before.voters.len(), "ordered: a voter is removed"),
            (voters.len() > before.voters.len(), "ordered: a voter is added"),
            (!is_finished && pending_move.is_none(), "ordered: a move is cancelled"),
            (pending_move.is_some() && home.revision > before.revision, "ordered: a move is replaced"),
        ] {
            self.coverage.add(label, u64::from(has_happened));
        }
        if is_finished {
            self.voters_by_term.push(voters.clone());
        }
    }
}
