//! Loads an idempotent producer's recent batches from the index, so that a shard's leader can detect retries. The
//! search covers the current lane, and the lanes written before a region was restored or a stream's home was moved.
//!
//! Only this node's index is searched. A partition keeps its shard number across incarnations, so the index has an
//! earlier incarnation's state if the two shards have the same replica set. For an earlier home's lane that this node
//! lacks, the caller fetches the state from another node.

use meridian_batch::IdempotentProducer;
use meridian_storage::index::{Index, IndexError, ProducerState};
use meridian_types::generation::Generation;
use meridian_types::home::{Segment, SegmentKind, StreamHome};
use meridian_types::{Incarnation, Lane, Offset, Origin, Partition, ProducerId};

use crate::Replica;
use crate::placement::ShardPlacementView;
use crate::producer_lookups::{LaneProducerState, LaneQuery};
use crate::producer_scan::ProducerBatchFilter;
use crate::producers::{EarlierHomeProducerState, ProducerCache, ProducerKey, has_later_batch};

/// The inputs for loading the state against which a producer's next batch is checked.
pub(crate) struct ProducerLoad<'a> {
    pub index: &'a Index,
    pub placement: &'a dyn ShardPlacementView,
    pub generation: &'a Generation,
    pub lane: Lane,
    pub producer: IdempotentProducer,
    pub is_transactional: bool,
    pub domain_term: Option<u64>,
    /// The results of the queries that an earlier [`ProducerLoad::run`] returned.
    pub fetched: Option<&'a [LaneProducerState]>,
}

impl ProducerLoad<'_> {
    /// Gives a leader the producer's state, unless it has that state already. If this returns any queries, the caller must
    /// look them up, and call again with the results before it checks the batch.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn run(
        &self,
        replica: &mut Replica,
        home: Option<&StreamHome>,
    ) -> Result<Vec<LaneQuery>, IndexError> {
        let key @ (stream, partition, id) = self.key();
        if replica.must_load_producer(stream, partition, id) {
            let state = self.index.full_producer_state(self.generation.stored_lane(self.lane), id)?;
            let past_state = find_past_producer(self.index, self.generation, self.lane, id)?;
            let predates_region_restore = past_state.is_some();
            replica.load_producer(stream, partition, id, state, past_state);
            if let Some(producers) = replica.producers_mut() {
                self.allow_lost_batches(producers, predates_region_restore);
            }
        }
        let Some(producers) = replica.producers_mut() else { return Ok(Vec::new()) };
        let home = home
            .filter(|home| home.term > 1 && !producers.is_loaded_for(key, home.term, self.producer.epoch));
        let Some(home) = home else { return Ok(Vec::new()) };
        let queries: Vec<_> = home.origins().into_iter().map(|origin| self.query(home, origin)).collect();
        // Quarantined ranges outlive their domain.
        let missing =
            if self.domain_term.is_some() || queries.iter().any(|(.., filter)| !filter.excluded.is_empty()) {
                self.load_at_cuts(producers, home, queries)?
            } else {
                self.load_from_earlier_homes(producers, home, queries)?
            };
        self.allow_lost_batches(producers, false);
        Ok(missing)
    }

    fn allow_lost_batches(&self, producers: &mut ProducerCache, predates_region_restore: bool) {
        // A transaction must not commit without its lost batches.
        if !self.is_transactional
            && (predates_region_restore || self.placement.may_have_lost_batches(self.lane))
        {
            producers.allow_gap_before_era(self.key(), self.placement.era(self.lane).number);
        }
    }

    fn key(&self) -> ProducerKey {
        (self.lane.stream, self.generation.stored_lane(self.lane).partition, self.producer.id)
    }

    fn query(&self, home: &StreamHome, origin: Origin) -> LaneQuery {
        let (lane, cut) = (Lane { origin, ..self.lane }, home.ordered_end(self.lane.partition, origin));
        let mut excluded = self.placement.quarantined_ranges(lane);
        let is_tail_hidden = self.domain_term.is_some() || self.placement.has_quarantined_tail(lane);
        if is_tail_hidden && origin != home.origin && origin != self.lane.origin {
            excluded.push(cut..Offset(u64::MAX));
        }
        (lane, cut, ProducerBatchFilter { epoch: self.producer.epoch, excluded })
    }

    fn applied_end(&self, lane: Lane) -> Result<Offset, IndexError> {
        Ok(self
            .index
            .lane_state(self.generation.stored_lane(lane))?
            .map_or(Offset::ZERO, |state| state.end_offset))
    }

    /// Answers a query from the fetched results, or else from this node's index.
    fn answer(&self, (lane, cut, filter): &LaneQuery) -> Result<LaneProducerState, IndexError> {
        if let Some(found) = self.fetched.into_iter().flatten().find(|found| found.origin == lane.origin) {
            return Ok(found.clone());
        }
        // Read the end first, so that the state is at least as new.
        let end = self.applied_end(*lane)?;
        let state = self.index.full_producer_state(self.generation.stored_lane(*lane), self.producer.id)?;
        let is_complete = end >= *cut && state.as_ref().is_none_or(|state| !filter.needs_scan(state));
        Ok(LaneProducerState {
            origin: lane.origin,
            state: state.and_then(|state| filter.apply(state)),
            is_complete,
        })
    }

    /// Loads the producer of a stream that delivers every stored batch, if only as a late event.
    fn load_from_earlier_homes(
        &self,
        producers: &mut ProducerCache,
        home: &StreamHome,
        queries: Vec<LaneQuery>,
    ) -> Result<Vec<LaneQuery>, IndexError> {
        let mut newest: Option<(Origin, ProducerState)> = None;
        let mut missing = Vec::new();
        for query in queries.into_iter().filter(|(lane, ..)| *lane != self.lane) {
            let LaneProducerState { origin, state, is_complete } = self.answer(&query)?;
            if !is_complete {
                missing.push(query);
            }
            if let Some(state) =
                state.filter(|state| newest.as_ref().is_none_or(|(_, other)| has_later_batch(state, other)))
            {
                newest = Some((origin, state));
            }
        }
        // Outside a failover domain, a transactional producer writes in only one region.
        if self.fetched.is_none() && !missing.is_empty() && !self.is_transactional {
            return Ok(missing);
        }
        let may_have_unseen_batches = newest.is_none() || !missing.is_empty() || home.was_moved_by_force();
        producers.load_earlier_home_state(
            self.key(),
            EarlierHomeProducerState { term: home.term, state: newest, may_have_unseen_batches },
        );
        Ok(Vec::new())
    }

    /// Loads the producer of a stream that never delivers some of its batches. These can be in this leader's own lane, so
    /// the cached state is replaced too.
    fn load_at_cuts(
        &self,
        producers: &mut ProducerCache,
        home: &StreamHome,
        mut queries: Vec<LaneQuery>,
    ) -> Result<Vec<LaneQuery>, IndexError> {
        let Some((_, own_cut, _)) = queries.iter_mut().find(|(lane, ..)| *lane == self.lane) else {
            return Ok(Vec::new());
        };
        *own_cut = self.applied_end(self.lane)?.max(producers.required_lane_end(self.key())).max(*own_cut);
        let answers = queries.iter().map(|query| self.answer(query)).collect::<Result<Vec<_>, _>>()?;
        let is_complete = answers.iter().all(|answer| answer.is_complete);
        if self.fetched.is_none() && !is_complete {
            // Ask for all lanes, because a mirror that grows meanwhile can come to need a scan.
            return Ok(queries);
        }
        let mut states: Vec<_> =
            answers.into_iter().filter_map(|answer| Some((answer.origin, answer.state?))).collect();
        // The frozen segments of a converted stream share a term, and only sequences order a producer's batches in them.
        let unsorted: Vec<ProducerState> = states.iter().map(|(_, state)| state.clone()).collect();
        states.sort_by_cached_key(|(origin, state)| {
            let earlier_count = unsorted.iter().filter(|other| has_later_batch(state, other)).count();
            (state.epoch, term_of_last_batch(home, self.lane.partition, *origin, state), earlier_count)
        });
        // A domain's cut contains every acknowledged batch, so accepting a gap would only lose the batch before it.
        let may_have_unseen_batches =
            !is_complete || self.domain_term.is_none() || may_last_cut_lose_events(home);
        producers.load_states_at_cuts(
            self.key(),
            (home.term, self.producer.epoch),
            self.lane.origin,
            states,
            may_have_unseen_batches,
        );
        Ok(Vec::new())
    }
}

/// Whether the previous term ended by force and left a hole, as it does if a domain loses its home while out of sync.
fn may_last_cut_lose_events(home: &StreamHome) -> bool {
    let mut segments = home.segments.iter().filter(|segment| segment.term + 1 == home.term);
    segments.next().is_some_and(|cut| cut.kind == SegmentKind::Forced) && segments.any(Segment::is_hole)
}

/// Returns the term in which a state's last batch was written. Unlike sequences, it never wraps.
fn term_of_last_batch(
    home: &StreamHome,
    partition: Partition,
    origin: Origin,
    state: &ProducerState,
) -> Option<u16> {
    let offset = state.batches.last()?.base_offset;
    let spans = home
        .spans(partition)
        .filter(|span| span.origin == origin && !span.is_late && span.lane_start <= offset);
    spans.map(|span| home.segments.get(span.segment_index).map_or(home.term, |segment| segment.term)).max()
}

/// Looks up a producer's state from before a region restore, searching the newest earlier incarnation first.
///
/// # Errors
/// Fails if the index cannot be read.
pub fn find_producer_in_past_incarnations(
    index: &Index,
    lane: Lane,
    id: ProducerId,
) -> Result<Option<(Origin, ProducerState)>, IndexError> {
    find_past_producer(index, &Generation::default(), lane, id)
}

fn find_past_producer(
    index: &Index,
    generation: &Generation,
    lane: Lane,
    id: ProducerId,
) -> Result<Option<(Origin, ProducerState)>, IndexError> {
    for incarnation in (1..lane.origin.incarnation.0).rev().map(Incarnation) {
        let origin = Origin { incarnation, ..lane.origin };
        if let Some(state) = index.full_producer_state(generation.stored_lane(Lane { origin, ..lane }), id)? {
            return Ok(Some((origin, state)));
        }
    }
    Ok(None)
}
