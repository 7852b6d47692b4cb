//! The rules for agreeing on an ordered stream's order: which record a region writes next, which cuts are decided, and
//! where a term ends.
//!
//! A cut is decided once a majority of the voters has accepted it. A region that learns of a move of the home accepts
//! no more cuts in that term. It announces this in a *promise*: a record with the move's revision. The move waits for a
//! promise from at least one region of every possible majority, so the next term starts after every decided cut.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_types::home::StreamHome;
use meridian_types::mutant::NodeMutant;
use meridian_types::{Cursor, Offset, Origin, Partition, StreamId};

use crate::Cut;
use crate::log::{ORDER_LANE_PARTITION, cut_count_before_offset};

/// One record in a region's order lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OrderRecord {
    /// The `StreamHome` revision that the writing region knew. It never decreases within a lane.
    pub home_revision: u64,
    /// The `StreamHome` term that the writing region knew.
    pub term: u16,
    /// The writing region has accepted all of this term's records before this offset in the home's order lane.
    pub accepted_home_lane_end: Offset,
    /// The end of the writing region's copy of the home's order lane. Set in a promise, which is a record that
    /// acknowledges a pending move. In the cuts of a conversion, this is the offset of the first one.
    pub stored_home_lane_end: Offset,
    /// In the home's record, the cut up to which events are ordered. In another region's vote, how far that region
    /// stores the other origins' lanes.
    pub lane_end_offsets: Arc<Cut>,
}

/// The last record of an order lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastOrderRecord {
    pub record: OrderRecord,
    /// The offset after the record.
    pub lane_end: Offset,
}

/// The last record of each origin's order lane, as one region stores them.
pub type LastOrderRecords = BTreeMap<Origin, LastOrderRecord>;

fn majority_size(voters: &BTreeSet<Origin>) -> usize {
    voters.len() / 2 + 1
}

/// Returns the highest offset that a majority of `voters` has reached.
fn majority_offset(voters: &BTreeSet<Origin>, offset_of: impl Fn(Origin) -> Offset) -> Offset {
    let mut offsets: Vec<Offset> = voters.iter().copied().map(offset_of).collect();
    offsets.sort_unstable();
    offsets.into_iter().nth_back(majority_size(voters) - 1).unwrap_or_default()
}

/// Returns how much of the home's lane an origin has accepted in the current term.
fn accepted_end_of_home_lane(home: &StreamHome, last: &LastOrderRecords, origin: Origin) -> Offset {
    let record = last.get(&origin).map(|last| &last.record).filter(|record| record.term == home.term);
    record.map_or(Offset::ZERO, |record| record.accepted_home_lane_end)
}

fn order_lane_end(last: &LastOrderRecords, origin: Origin) -> Offset {
    last.get(&origin).map_or(Offset::ZERO, |last| last.lane_end)
}

/// Returns the offset up to which `region` is known to store a lane. A region stores its own lanes completely.
fn lane_end_stored_by_region(
    last: &LastOrderRecords,
    region: Origin,
    (origin, partition): (Origin, Partition),
) -> Offset {
    match last.get(&region) {
        _ if region == origin => Offset(u64::MAX),
        vote => vote.map_or(Offset::ZERO, |vote| vote.record.lane_end_offsets.get(origin, partition)),
    }
}

/// Returns the number of cuts that a majority of voters is known to have accepted. Moving the home never discards these
/// cuts.
pub fn decided_cut_count(home: &StreamHome, last: &LastOrderRecords) -> u64 {
    if NodeMutant::DecideWithoutMajority.is_enabled() {
        return cut_count_before_offset(home, accepted_end_of_home_lane(home, last, home.origin));
    }
    let accepted = majority_offset(&home.voters, |voter| accepted_end_of_home_lane(home, last, voter));
    cut_count_before_offset(home, accepted.min(order_lane_end(last, home.origin)))
}

/// Returns the record that the region `local` must append after its last one, if any.
///
/// `stable_ends` has the last stable offset of each lane that the region stores. `finished_cut` is the last cut of the
/// finished terms, which only the home needs.
pub fn next_order_record(
    home: &StreamHome,
    local: Origin,
    last: &LastOrderRecords,
    stable_ends: &Cut,
    finished_cut: &Cut,
) -> Option<OrderRecord> {
    let previous = last.get(&local).map(|last| last.record.clone()).unwrap_or_default();
    if previous.home_revision > home.revision {
        return None;
    }
    let is_home = local == home.origin;
    let previous_ends = match previous.term == home.term {
        true => previous.lane_end_offsets,
        false if is_home => Arc::new(finished_cut.clone()),
        false => Arc::default(),
    };
    let mut ends = Cut::clone(&previous_ends);
    if !is_home {
        let mirrored = stable_ends.lane_offsets().filter(|(origin, ..)| *origin != local);
        mirrored.for_each(|(origin, partition, end)| ends.advance(origin, partition, end));
    } else if home.pending_move.is_none() {
        // The home orders only events that a majority stores, so that the order never needs a lost region's events.
        for (origin, partition, end) in stable_ends.lane_offsets() {
            let stored_by = |voter| {
                if voter == local {
                    end
                } else {
                    lane_end_stored_by_region(last, voter, (origin, partition)).min(end)
                }
            };
            ends.advance(origin, partition, majority_offset(&home.voters, stored_by));
        }
    }
    let (has_advanced, accepted) = (ends != *previous_ends, accepted_end_of_home_lane(home, last, local));
    let record = OrderRecord {
        home_revision: home.revision,
        term: home.term,
        accepted_home_lane_end: accepted,
        stored_home_lane_end: Offset::ZERO,
        lane_end_offsets: Arc::new(ends),
    };
    if let Some(pending_move) = home.pending_move {
        // The old home's promise ends the old term, and the new home's promise starts the next. Neither region may
        // therefore append a record after its promise.
        let may_update = !is_home && pending_move.to != local.region;
        let stored_home_lane_end = order_lane_end(last, home.origin);
        let is_due = previous.home_revision < home.revision
            || (may_update && (has_advanced || stored_home_lane_end > previous.stored_home_lane_end));
        return is_due.then_some(OrderRecord { stored_home_lane_end, ..record });
    }
    let accepted = match is_home {
        true => order_lane_end(last, local).plus(1),
        false => accepted_end_of_home_lane(home, last, home.origin).max(record.accepted_home_lane_end),
    };
    let is_due = has_advanced || (!is_home && accepted > record.accepted_home_lane_end);
    is_due.then_some(OrderRecord { accepted_home_lane_end: accepted, ..record })
}

/// Makes a region's first promise for a move accept every cut that it stores. Its readers may have counted a vote that a
/// shard restore has lost. To other regions, this equals a vote just before the promise.
pub fn include_lost_votes(
    promise: &mut OrderRecord,
    home: &StreamHome,
    local: Origin,
    last: &LastOrderRecords,
) {
    if last.get(&local).is_none_or(|last| last.record.home_revision < home.revision) {
        let stored = accepted_end_of_home_lane(home, last, home.origin);
        promise.accepted_home_lane_end = promise.accepted_home_lane_end.max(stored);
    }
}

/// Returns the order-lane offsets at which the old term ends and the next starts, with which the catalog finishes the
/// pending move to `local`. Returns `None` if more promises are needed. `stable_ends` is as for [`next_order_record`],
/// and `has_ended` says whether an origin was restored or removed.
pub fn home_move_end_offsets(
    stream: StreamId,
    home: &StreamHome,
    local: Origin,
    next_voters: &BTreeSet<Origin>,
    (last, stable_ends): (&LastOrderRecords, &Cut),
    has_ended: impl Fn(Origin) -> bool,
) -> Option<Cursor> {
    let is_unfenced = |origin: Origin| {
        NodeMutant::MoveWithoutFencing.is_enabled() && origin != local && origin != home.origin
    };
    let promise = |origin: Origin| {
        last.get(&origin).filter(|last| {
            last.record.home_revision == home.revision
                || (is_unfenced(origin) && last.record.term == home.term)
        })
    };
    let next_start = promise(local)?.lane_end;
    let term_end = if let Some(old_home) = promise(home.origin) {
        old_home.lane_end
    } else {
        let promised = || home.voters.iter().filter_map(|voter| promise(*voter));
        let highest_accepted =
            promised().map(|promise| promise.record.accepted_home_lane_end).max().unwrap_or_default();
        let could_promise = |voter: &Origin| promise(*voter).is_none() && !has_ended(*voter);
        if home.voters.len() - promised().count() < majority_size(&home.voters) {
            highest_accepted
        } else if home.voters.iter().any(could_promise) {
            return None;
        } else {
            // A majority of the voters is permanently lost, so keep every cut that survived.
            highest_accepted.max(accepted_end_of_home_lane(home, last, home.origin))
        }
    };
    // Finishing the move decides every cut of the old term, so a majority of the next voters must first store those
    // cuts.
    let stored_by = |voter: Origin| match promise(voter) {
        _ if voter == home.origin => term_end,
        _ if voter == local => order_lane_end(last, home.origin),
        Some(vote) if is_unfenced(voter) => {
            vote.record.stored_home_lane_end.max(vote.record.accepted_home_lane_end)
        }
        promise => promise.map_or(Offset::ZERO, |promise| promise.record.stored_home_lane_end),
    };
    if majority_offset(next_voters, stored_by) < term_end {
        return None;
    }
    // If the voters change, a majority of the next voters must also store the ordered events. Events of a restored or
    // removed origin are exempt, because they may be lost.
    let last_cut =
        last.get(&home.origin).filter(|last| last.record.term == home.term && *next_voters != home.voters);
    for (origin, partition, end) in
        last_cut.into_iter().flat_map(|last| last.record.lane_end_offsets.lane_offsets())
    {
        let stored_by = |voter| {
            if voter == local {
                stable_ends.get(origin, partition)
            } else {
                lane_end_stored_by_region(last, voter, (origin, partition))
            }
        };
        if !has_ended(origin) && majority_offset(next_voters, stored_by) < end {
            return None;
        }
    }
    let mut ends = Cursor::start(stream);
    ends.set(home.origin, ORDER_LANE_PARTITION, term_end);
    ends.set(local, ORDER_LANE_PARTITION, next_start);
    Some(ends)
}

/// Returns the voters for a term whose home is `home`, given the stream's active `regions`.
///
/// With two regions, a majority needs both. The non-home region therefore votes only while `is_other_available`. That
/// flag must be false if the catalog would be unable to remove the region from the voters after the region fails.
pub fn choose_voters(home: Origin, regions: BTreeSet<Origin>, is_other_available: bool) -> BTreeSet<Origin> {
    if regions.len() > 2 || is_other_available { regions } else { BTreeSet::from([home]) }
}

#[cfg(test)]
mod tests {
    use meridian_types::home::Move;
    use meridian_types::{RegionId, Timestamp};

    use super::*;

    const US: Origin = Origin::first(RegionId(1));
    const EU: Origin = Origin::first(RegionId(2));
    const AP: Origin = Origin::first(RegionId(3));
    const P0: Partition = Partition(0);

    /// Three regions that see each other's records at once, with the home in us.
    struct Cluster {
        home: StreamHome,
        last: LastOrderRecords,
    }

    impl Cluster {
        fn new() -> Self {
            Self {
                home: StreamHome { voters: [US, EU, AP].into(), ..StreamHome::new(US, true) },
                last: LastOrderRecords::new(),
            }
        }

        /// Lets a region that stores `events` write its next record. Returns whether it had one.
        fn step(&mut self, region: Origin, events: &[(Origin, u64)]) -> bool {
            let stored = events.iter().map(|(origin, end)| (*origin, P0, Offset(*end))).collect();
            let record = next_order_record(&self.home, region, &self.last, &stored, &Cut::default());
            let lane_end = order_lane_end(&self.last, region).plus(1);
            record.map(|record| self.last.insert(region, LastOrderRecord { record, lane_end })).is_some()
        }

        fn move_ends(&self, to: Origin) -> Option<Cursor> {
            home_move_end_offsets(
                StreamId(1),
                &self.home,
                to,
                &self.home.voters,
                (&self.last, &Cut::default()),
                |_| false,
            )
        }
    }

    #[test]
    fn event_of_the_home_is_ordered_once_a_majority_stores_it_and_then_nothing_is_written() {
        let (mut cluster, events) = (Cluster::new(), [(US, 4)]);
        assert!(!cluster.step(US, &events));
        assert!(cluster.step(EU, &[(US, 3)]) && cluster.step(US, &events));
        assert_eq!(cluster.last[&US].record.lane_end_offsets.get(US, P0), Offset(3));
        assert_eq!(decided_cut_count(&cluster.home, &cluster.last), 0);
        assert!(cluster.step(EU, &[(US, 3)]));
        assert_eq!(decided_cut_count(&cluster.home, &cluster.last), 1);
        assert!(!cluster.step(EU, &[(US, 3)]) && !cluster.step(US, &events));
    }

    #[test]
    fn forced_move_waits_for_a_majority_and_keeps_only_accepted_cuts() {
        let mut cluster = Cluster::new();
        assert!(cluster.step(US, &[(EU, 1)]) && cluster.step(AP, &[]) && cluster.step(US, &[(EU, 2)]));
        cluster.home.begin_move(Move { to: EU.region, is_forced: true });
        assert!(cluster.step(EU, &[]) && !cluster.step(EU, &[]));
        assert_eq!(cluster.move_ends(EU), None);
        assert!(cluster.step(AP, &[]));
        assert_eq!(decided_cut_count(&cluster.home, &cluster.last), 1);
        let ends = cluster.move_ends(EU).unwrap();
        cluster.home.finish_move(EU, &ends, Timestamp(1));
        assert_eq!(crate::log::cut_count_in_finished_terms(&cluster.home), 1);
        assert_eq!(
            crate::log::term_containing_cut(&cluster.home, 1).lane_offset(Offset(1)),
            cluster.last[&EU].lane_end
        );
    }

    #[test]
    fn node_with_an_older_catalog_does_not_break_its_regions_promise() {
        let mut cluster = Cluster::new();
        let before_move = cluster.home.clone();
        cluster.home.begin_move(Move { to: EU.region, is_forced: true });
        assert!(cluster.step(AP, &[]));
        cluster.home = before_move;
        assert!(cluster.step(US, &[(EU, 1)]) && !cluster.step(AP, &[(EU, 1)]));
    }

    #[test]
    fn three_of_five_voters_decide_a_cut() {
        let (mut cluster, events) = (Cluster::new(), [(US, 1)]);
        cluster.home.voters.extend([4, 5].map(|id| Origin::first(RegionId(id))));
        assert!(cluster.step(EU, &events) && !cluster.step(US, &events));
        assert!(cluster.step(AP, &events) && cluster.step(US, &events) && cluster.step(EU, &events));
        assert_eq!(decided_cut_count(&cluster.home, &cluster.last), 0);
        assert!(cluster.step(AP, &events));
        assert_eq!(decided_cut_count(&cluster.home, &cluster.last), 1);
    }

    #[test]
    fn promise_holds_until_its_move_is_cancelled() {
        let mut cluster = Cluster::new();
        assert!(cluster.step(US, &[(EU, 1)]));
        cluster.home.begin_move(Move { to: EU.region, is_forced: true });
        assert!(cluster.step(AP, &[]));
        assert_eq!(decided_cut_count(&cluster.home, &cluster.last), 0);
        cluster.home.cancel_move();
        assert!(cluster.step(AP, &[]));
        assert_eq!(decided_cut_count(&cluster.home, &cluster.last), 1);
    }

    #[test]
    fn added_voter_must_store_the_ordered_events() {
        let mut cluster = Cluster::new();
        cluster.home.voters = [US].into();
        assert!(cluster.step(US, &[(US, 2)]));
        cluster.home.begin_move(Move { to: US.region, is_forced: false });
        assert!(cluster.step(US, &[(US, 2)]));
        let stored: Cut = [(US, P0, Offset(2))].into_iter().collect();
        for (mirrored, can_finish) in [(1, false), (2, true)] {
            assert!(cluster.step(EU, &[(US, mirrored)]));
            let (voters, state) = (BTreeSet::from([US, EU]), (&cluster.last, &stored));
            let ends = home_move_end_offsets(StreamId(1), &cluster.home, US, &voters, state, |_| false);
            assert_eq!(ends.is_some(), can_finish);
        }
    }

    #[test]
    fn forced_move_keeps_a_cut_whose_vote_was_lost() {
        let mut cluster = Cluster::new();
        assert!(cluster.step(US, &[(EU, 1)]) && cluster.step(AP, &[]));
        cluster.last.remove(&AP);
        cluster.home.begin_move(Move { to: EU.region, is_forced: true });
        let before_promise = cluster.last.clone();
        assert!(cluster.step(AP, &[]) && cluster.step(EU, &[]));
        let promise = &mut cluster.last.get_mut(&AP).unwrap().record;
        include_lost_votes(promise, &cluster.home, AP, &before_promise);
        assert_eq!(cluster.move_ends(EU).unwrap().next(US, ORDER_LANE_PARTITION), Offset(1));
    }
}
