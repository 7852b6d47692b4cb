//! Tracks the recent batches of idempotent producers, to detect and acknowledge retries
//! (docs/internals/replication.md).

use std::collections::BTreeMap;

use meridian_batch::IdempotentProducer;
use meridian_storage::index::{MAX_RECENT_BATCHES, ProducerState, RecentProducerBatch};
use meridian_types::{Hlc, Offset, Origin, Partition, ProducerEpoch, ProducerId, Seq, StreamId};

/// Identifies a producer in a lane of this shard.
pub(crate) type ProducerKey = (StreamId, Partition, ProducerId);

/// The result of checking a batch against its producer's earlier batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SequenceCheck {
    /// The batch is the producer's next one.
    NextInSequence,
    /// The batch is a retry of the earlier batch that this variant holds.
    Duplicate(RecentProducerBatch),
    /// The batch is a retry of one that an earlier incarnation of the region wrote.
    DuplicateFromPastIncarnation(Origin, RecentProducerBatch),
    /// The batch's epoch is older than the given current epoch.
    Fenced(ProducerEpoch),
    /// The producer's state has expired: the shard does not know the producer, although the batch is not the producer's
    /// first.
    ProducerExpired,
    /// The batch's sequence number is not the expected one. Holds the expected sequence number.
    OutOfSequence(i32),
}

/// An LRU cache of idempotent producers' recent batches, including those not yet applied to the index.
///
/// A producer is loaded from the index on first use ([`ProducerCache::load`]), so memory is bounded and eviction loses
/// nothing.
#[derive(Debug)]
pub struct ProducerCache {
    entries: BTreeMap<ProducerKey, CachedProducer>,
    lru_clock: u64,
    max_producers: usize,
    loads_since_eviction: usize,
}

/// The cached state of one producer.
#[derive(Debug, Default)]
struct CachedProducer {
    /// The value of the cache's `lru_clock` when this producer was last used.
    lru_clock_at_last_use: u64,
    state: Option<ProducerState>,
    /// The producer's state in the newest earlier incarnation that has any, from which a restored region continues. For
    /// a home stream, this is instead the producer's newest state in another home's lane.
    past_incarnation_state: Option<(Origin, ProducerState)>,
    /// For a home stream, the term in which `past_incarnation_state` was loaded.
    past_state_home_term: u16,
    /// The only producer epoch for which the states are valid, if they were loaded without the batches past some cuts.
    loaded_epoch: Option<ProducerEpoch>,
    /// The producer's states in further homes' lanes. Its batches in flight can span several moves.
    older_home_states: Vec<(Origin, ProducerState)>,
    /// Whether the producer wrote to another home after its last batch in this lane.
    has_moved_to_other_home: bool,
    /// Whether another home or a lost replica may have stored batches of this producer that this node has not seen.
    may_have_unseen_batches: bool,
    /// The sequence number of the batch that was rejected for leaving a sequence gap, while `may_have_unseen_batches`
    /// was set. A retry of that batch is accepted.
    sequence_rejected_for_gap: Option<i32>,
}

/// A producer's state in the lanes of a stream's earlier homes.
pub(crate) struct EarlierHomeProducerState {
    /// The stream's current term.
    pub term: u16,
    pub state: Option<(Origin, ProducerState)>,
    /// Whether this node may lack the last batches that the producer wrote to an earlier home.
    pub may_have_unseen_batches: bool,
}

/// Returns whether `state` has a later batch than `other`. Both are states of the same producer and partition, in
/// different lanes.
pub(crate) fn has_later_batch(state: &ProducerState, other: &ProducerState) -> bool {
    let last_sequence = |state: &ProducerState| state.batches.last().map_or(-1, |batch| batch.last_sequence);
    state.epoch > other.epoch
        || (state.epoch == other.epoch && is_sequence_ahead(last_sequence(state), last_sequence(other)))
}

/// Returns whether `sequence` comes after `other`, allowing for wraparound.
fn is_sequence_ahead(sequence: i32, other: i32) -> bool {
    (1..i32::MAX / 2).contains(&(sequence.wrapping_sub(other) & i32::MAX))
}

impl ProducerCache {
    /// Creates a cache that holds `max_producers` producers. Producers with unapplied frames are kept in addition to
    /// that number.
    pub fn new(max_producers: usize) -> Self {
        Self { entries: BTreeMap::new(), lru_clock: 0, max_producers, loads_since_eviction: 0 }
    }

    /// Returns whether the producer has been loaded from the index.
    pub fn contains(&self, stream: StreamId, partition: Partition, id: ProducerId) -> bool {
        self.entries.contains_key(&(stream, partition, id))
    }

    /// Adds a producer's state from the index, which covers its applied frames. Does nothing if the producer is already
    /// cached.
    pub fn load(
        &mut self,
        stream: StreamId,
        partition: Partition,
        id: ProducerId,
        state: Option<ProducerState>,
    ) {
        self.lru_clock += 1;
        let entry =
            CachedProducer { lru_clock_at_last_use: self.lru_clock, state, ..CachedProducer::default() };
        self.entries.entry((stream, partition, id)).or_insert(entry);
    }

    /// Adds the state from an earlier incarnation of the region to a producer that was just loaded.
    pub fn load_past_incarnation_state(
        &mut self,
        stream: StreamId,
        partition: Partition,
        id: ProducerId,
        past_state: (Origin, ProducerState),
    ) {
        if let Some(entry) = self.entries.get_mut(&(stream, partition, id)) {
            entry.past_incarnation_state = Some(past_state);
        }
    }

    /// Lets a loaded producer skip the batches that a restore has lost, unless it has already written in `era`.
    pub(crate) fn allow_gap_before_era(&mut self, key: ProducerKey, era: u32) {
        let Some(entry) = self.entries.get_mut(&key) else { return };
        let last_batch = entry.state.as_ref().and_then(|state| state.batches.last());
        entry.may_have_unseen_batches |= last_batch.is_none_or(|batch| batch.base_offset.era() < era);
    }

    /// Whether the producer's states in other homes have been loaded for a batch of `epoch` in the stream's `term`.
    pub(crate) fn is_loaded_for(&self, key: ProducerKey, term: u16, epoch: ProducerEpoch) -> bool {
        self.entries.get(&key).is_some_and(|entry| {
            entry.past_state_home_term == term && entry.loaded_epoch.is_none_or(|loaded| loaded == epoch)
        })
    }

    /// Returns an offset that the lane must reach in an index before that index has all of the producer's batches.
    pub(crate) fn required_lane_end(&self, key: ProducerKey) -> Offset {
        let last_batch = self.entries.get(&key).and_then(|entry| entry.state.as_ref()?.batches.last());
        last_batch.map_or(Offset::ZERO, |batch| batch.base_offset.plus(1))
    }

    /// Whether the producer's next batch would be among its first since `start`. Only those can be retries of batches that
    /// it sent to an earlier home, because it has no more in flight.
    pub(crate) fn is_new_since(&self, key: ProducerKey, epoch: ProducerEpoch, start: Offset) -> bool {
        self.entries.get(&key).and_then(|entry| entry.state.as_ref()).is_none_or(|state| {
            state.epoch != epoch
                || state.batches.len() < MAX_RECENT_BATCHES
                || state.batches[0].base_offset < start
        })
    }

    /// Replaces all that is known of a loaded producer with its `states` in each home's lane, oldest first.
    pub(crate) fn load_states_at_cuts(
        &mut self,
        key: ProducerKey,
        (term, epoch): (u16, ProducerEpoch),
        own_origin: Origin,
        mut states: Vec<(Origin, ProducerState)>,
        may_have_unseen_batches: bool,
    ) {
        let Some(entry) = self.entries.get_mut(&key) else { return };
        let has_moved_to_other_home = states.last().is_some_and(|(origin, _)| *origin != own_origin);
        let own_index = states.iter().position(|(origin, _)| *origin == own_origin);
        *entry = CachedProducer {
            lru_clock_at_last_use: self.lru_clock,
            state: own_index.map(|index| states.remove(index).1),
            past_incarnation_state: states.pop(),
            past_state_home_term: term,
            loaded_epoch: Some(epoch),
            older_home_states: states,
            has_moved_to_other_home,
            may_have_unseen_batches,
            sequence_rejected_for_gap: None,
        };
    }

    /// Lets a loaded producer continue the sequence that it used in a stream's earlier home.
    pub(crate) fn load_earlier_home_state(&mut self, key: ProducerKey, earlier: EarlierHomeProducerState) {
        let Some(entry) = self.entries.get_mut(&key) else { return };
        entry.has_moved_to_other_home = earlier
            .state
            .as_ref()
            .is_some_and(|(_, other)| entry.state.as_ref().is_none_or(|own| has_later_batch(other, own)));
        (entry.past_state_home_term, entry.may_have_unseen_batches) =
            (earlier.term, earlier.may_have_unseen_batches);
        (entry.past_incarnation_state, entry.sequence_rejected_for_gap) = (earlier.state, None);
        (entry.loaded_epoch, entry.older_home_states) = (None, Vec::new());
    }

    /// Returns whether to accept a batch for which [`ProducerCache::check_sequence`] returned `ProducerExpired`.
    /// Returns `None` unless an earlier home or a lost replica may have acknowledged the missing batches.
    ///
    /// Clients stop after any sequence error, so the gap must be accepted. But the batch could also have overtaken one
    /// that is still in flight. Clients retry their oldest batch first, so a batch is accepted only on its second
    /// attempt.
    pub(crate) fn accepts_sequence_gap(&mut self, key: ProducerKey, sequence: i32) -> Option<bool> {
        let entry = self.entries.get_mut(&key).filter(|entry| entry.may_have_unseen_batches)?;
        let oldest =
            entry.sequence_rejected_for_gap.filter(|rejected| !is_sequence_ahead(*rejected, sequence));
        entry.sequence_rejected_for_gap = oldest.or(Some(sequence));
        Some(oldest == Some(sequence))
    }

    /// Makes the next attempt of the batch at `sequence` count as its first, because it or its predecessor was just rejected.
    /// The client assumes that such a batch is not stored, and publishes its events again.
    pub(crate) fn forget_gap_attempt(&mut self, key: ProducerKey, sequence: i32) {
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.sequence_rejected_for_gap.take_if(|rejected| *rejected == sequence);
        }
    }

    /// Counts a producer load, and evicts producers after every `max_producers / 4` loads. Otherwise, producers whose
    /// batches are all rejected would accumulate in the cache.
    pub fn evict_if_due(&mut self, applied: Seq) {
        self.loads_since_eviction += 1;
        // Eviction scans all entries, so do not run it on every load.
        if self.loads_since_eviction > self.max_producers / 4 {
            self.loads_since_eviction = 0;
            self.evict(applied);
        }
    }

    /// Checks a batch of `events` events against its producer's state. The producer must already be loaded.
    pub fn check_sequence(
        &mut self,
        stream: StreamId,
        partition: Partition,
        producer: IdempotentProducer,
        events: u32,
    ) -> SequenceCheck {
        self.lru_clock += 1;
        let Some(entry) = self.entries.get_mut(&(stream, partition, producer.id)) else {
            return SequenceCheck::ProducerExpired;
        };
        entry.lru_clock_at_last_use = self.lru_clock;
        let first_sequence = producer.base_sequence.get();
        let past_state = entry.past_incarnation_state.as_ref();
        let own_state = entry.state.as_ref().filter(|_| !entry.has_moved_to_other_home);
        let Some(state) = own_state.or(past_state.map(|(_, state)| state)) else {
            return if first_sequence == 0 {
                SequenceCheck::NextInSequence
            } else {
                SequenceCheck::ProducerExpired
            };
        };
        if producer.epoch < state.epoch {
            return SequenceCheck::Fenced(state.epoch);
        }
        if producer.epoch > state.epoch {
            return if first_sequence == 0 {
                SequenceCheck::NextInSequence
            } else if entry.may_have_unseen_batches {
                SequenceCheck::ProducerExpired
            } else {
                SequenceCheck::OutOfSequence(0)
            };
        }
        let last_sequence = producer.base_sequence.plus(events.saturating_sub(1)).get();
        let find_batch = |state: &ProducerState| {
            state
                .batches
                .iter()
                .find(|b| b.first_sequence == first_sequence && b.last_sequence == last_sequence)
                .copied()
        };
        if let Some(original) =
            entry.state.as_ref().filter(|own| own.epoch == producer.epoch).and_then(find_batch)
        {
            return SequenceCheck::Duplicate(original);
        }
        for (origin, past_state) in past_state.into_iter().chain(&entry.older_home_states) {
            if let Some(original) = find_batch(past_state).filter(|_| past_state.epoch == producer.epoch) {
                return SequenceCheck::DuplicateFromPastIncarnation(*origin, original);
            }
        }
        let expected_sequence = state.batches.last().map_or(0, |b| next_sequence(b.last_sequence));
        if first_sequence == expected_sequence {
            SequenceCheck::NextInSequence
        } else if entry.may_have_unseen_batches && is_sequence_ahead(first_sequence, expected_sequence) {
            SequenceCheck::ProducerExpired
        } else {
            SequenceCheck::OutOfSequence(expected_sequence)
        }
    }

    /// Records an appended batch of a loaded producer.
    pub fn record_append(
        &mut self,
        (stream, partition): (StreamId, Partition),
        producer: IdempotentProducer,
        events: u32,
        (base_offset, seq, hlc): (Offset, Seq, Hlc),
    ) {
        self.lru_clock += 1;
        let batch = RecentProducerBatch {
            first_sequence: producer.base_sequence.get(),
            last_sequence: producer.base_sequence.plus(events.saturating_sub(1)).get(),
            base_offset,
            seq,
            hlc,
        };
        let entry = self.entries.entry((stream, partition, producer.id)).or_default();
        entry.lru_clock_at_last_use = self.lru_clock;
        (entry.has_moved_to_other_home, entry.may_have_unseen_batches) = (false, false);
        match &mut entry.state {
            Some(state) if state.epoch == producer.epoch => {
                if state.batches.len() == MAX_RECENT_BATCHES {
                    state.batches.remove(0);
                }
                state.batches.push(batch);
            }
            state => *state = Some(ProducerState { epoch: producer.epoch, batches: vec![batch] }),
        }
    }

    /// Evicts the least recently used producers beyond the capacity, except those with unapplied frames.
    pub fn evict(&mut self, applied: Seq) {
        // Allow 25% over capacity, to amortise the sort over many batches.
        if self.entries.len() <= self.max_producers + self.max_producers / 4 {
            return;
        }
        let mut evictable_producers: Vec<(u64, ProducerKey)> = self
            .entries
            .iter()
            .filter(|(_, entry)| {
                entry.state.as_ref().and_then(|s| s.batches.last()).is_none_or(|batch| batch.seq <= applied)
            })
            .map(|(key, entry)| (entry.lru_clock_at_last_use, *key))
            .collect();
        evictable_producers.sort_unstable();
        let excess_count = self.entries.len().saturating_sub(self.max_producers);
        for (_, key) in evictable_producers.into_iter().take(excess_count) {
            self.entries.remove(&key);
        }
    }
}

/// Returns the next sequence number, wrapping from 2³¹ − 1 to 0 as in Kafka.
fn next_sequence(last_sequence: i32) -> i32 {
    last_sequence.wrapping_add(1) & i32::MAX
}

#[cfg(test)]
mod tests {
    use meridian_batch::ProducerSequence;

    use super::*;

    const LANE: (StreamId, Partition) = (StreamId(1), Partition(0));

    fn producer(epoch: i16, sequence: i32) -> IdempotentProducer {
        let sequence = ProducerSequence::new(sequence).unwrap();
        IdempotentProducer { id: ProducerId(7), epoch: ProducerEpoch(epoch), base_sequence: sequence }
    }

    fn cache_with_batches(batches: u32) -> ProducerCache {
        let mut producers = ProducerCache::new(8);
        producers.load(LANE.0, LANE.1, ProducerId(7), None);
        for i in 0..batches {
            let batch_producer = producer(0, (i * 10) as i32);
            assert_eq!(
                producers.check_sequence(LANE.0, LANE.1, batch_producer, 10),
                SequenceCheck::NextInSequence
            );
            producers.record_append(
                LANE,
                batch_producer,
                10,
                (Offset(u64::from(i) * 10), Seq(u64::from(i) + 1), Hlc(1)),
            );
        }
        producers
    }

    fn check_sequence(
        producers: &mut ProducerCache,
        epoch: i16,
        sequence: i32,
        events: u32,
    ) -> SequenceCheck {
        producers.check_sequence(LANE.0, LANE.1, producer(epoch, sequence), events)
    }

    #[test]
    fn skips_lost_batches_once_per_era() {
        let (mut producers, key) = (cache_with_batches(2), (LANE.0, LANE.1, ProducerId(7)));
        producers.allow_gap_before_era(key, 1);
        assert!(matches!(check_sequence(&mut producers, 0, 10, 10), SequenceCheck::Duplicate(_)));
        assert_eq!(check_sequence(&mut producers, 0, 40, 10), SequenceCheck::ProducerExpired);
        let attempts = [40, 50, 40].map(|sequence| producers.accepts_sequence_gap(key, sequence));
        assert_eq!(attempts, [false, false, true].map(Some));
        producers.record_append(LANE, producer(0, 40), 10, (Offset(20).advanced_to_era(1), Seq(3), Hlc(2)));
        producers.allow_gap_before_era(key, 1);
        assert_eq!(check_sequence(&mut producers, 0, 60, 10), SequenceCheck::OutOfSequence(50));
    }

    #[test]
    fn detects_retries_of_last_five_batches() {
        let mut producers = cache_with_batches(7);
        for i in 2..7 {
            let SequenceCheck::Duplicate(original) = check_sequence(&mut producers, 0, i * 10, 10) else {
                panic!("batch {i}")
            };
            assert_eq!(original.base_offset, Offset(i as u64 * 10));
        }
        assert_eq!(check_sequence(&mut producers, 0, 10, 10), SequenceCheck::OutOfSequence(70));
        assert_eq!(
            check_sequence(&mut producers, 0, 60, 9),
            SequenceCheck::OutOfSequence(70),
            "the same start, another batch"
        );
        assert_eq!(check_sequence(&mut producers, 0, 80, 1), SequenceCheck::OutOfSequence(70));
        assert_eq!(check_sequence(&mut producers, 0, 70, 1), SequenceCheck::NextInSequence);
    }

    #[test]
    fn new_epoch_fences_old_and_resets_sequence() {
        let mut producers = cache_with_batches(2);
        assert_eq!(check_sequence(&mut producers, 1, 5, 1), SequenceCheck::OutOfSequence(0));
        assert_eq!(check_sequence(&mut producers, 1, 0, 1), SequenceCheck::NextInSequence);
        producers.record_append(LANE, producer(1, 0), 1, (Offset(20), Seq(3), Hlc(2)));
        assert_eq!(check_sequence(&mut producers, 0, 20, 1), SequenceCheck::Fenced(ProducerEpoch(1)));
    }

    #[test]
    fn unknown_producer_must_start_at_sequence_zero() {
        let mut producers = ProducerCache::new(8);
        assert_eq!(
            check_sequence(&mut producers, 0, 0, 1),
            SequenceCheck::ProducerExpired,
            "the index was not queried"
        );
        producers.load(LANE.0, LANE.1, ProducerId(7), None);
        assert_eq!(check_sequence(&mut producers, 0, 4, 1), SequenceCheck::ProducerExpired);
        assert_eq!(check_sequence(&mut producers, 0, 0, 1), SequenceCheck::NextInSequence);
    }

    #[test]
    fn producer_sequence_wraps_after_i32_max() {
        let mut producers = ProducerCache::new(8);
        let last_batch = RecentProducerBatch {
            first_sequence: i32::MAX - 1,
            last_sequence: i32::MAX,
            base_offset: Offset(0),
            seq: Seq(1),
            hlc: Hlc(1),
        };
        let state = ProducerState { epoch: ProducerEpoch(0), batches: vec![last_batch] };
        producers.load(LANE.0, LANE.1, ProducerId(7), Some(state));
        assert_eq!(check_sequence(&mut producers, 0, 0, 3), SequenceCheck::NextInSequence);
    }

    /// After a region is restored, retries are acknowledged from the earlier incarnation, and nothing is stored twice.
    #[test]
    fn new_incarnation_continues_previous_sequence() {
        let old_cache = cache_with_batches(3);
        let past_state = old_cache.entries[&(LANE.0, LANE.1, ProducerId(7))].state.clone().unwrap();
        let origin = Origin::first(meridian_types::RegionId(4));
        let mut producers = ProducerCache::new(8);
        producers.load(LANE.0, LANE.1, ProducerId(7), None);
        producers.load_past_incarnation_state(LANE.0, LANE.1, ProducerId(7), (origin, past_state));
        let SequenceCheck::DuplicateFromPastIncarnation(past_origin, original) =
            check_sequence(&mut producers, 0, 20, 10)
        else {
            panic!("a duplicate")
        };
        assert_eq!((past_origin, original.base_offset), (origin, Offset(20)));
        assert_eq!(check_sequence(&mut producers, 0, 0, 1), SequenceCheck::OutOfSequence(30));
        assert_eq!(check_sequence(&mut producers, 0, 30, 1), SequenceCheck::NextInSequence);
        producers.record_append(LANE, producer(0, 30), 1, (Offset(0), Seq(2), Hlc(9)));
        assert!(matches!(check_sequence(&mut producers, 0, 30, 1), SequenceCheck::Duplicate(_)));
        assert!(
            matches!(
                check_sequence(&mut producers, 0, 10, 10),
                SequenceCheck::DuplicateFromPastIncarnation(..)
            ),
            "still"
        );
        assert_eq!(check_sequence(&mut producers, 0, 31, 1), SequenceCheck::NextInSequence);
        assert_eq!(
            check_sequence(&mut producers, 1, 0, 1),
            SequenceCheck::NextInSequence,
            "a new epoch resets the sequence"
        );
    }

    /// The home moved away after the second batch, and has come back after the fourth.
    #[test]
    fn returning_home_continues_the_sequence_of_the_other_home() {
        let key = (LANE.0, LANE.1, ProducerId(7));
        let origin = Origin::first(meridian_types::RegionId(4));
        let returned_home = |may_have_unseen_batches| {
            let state = cache_with_batches(4).entries[&key].state.clone().map(|state| (origin, state));
            let mut producers = cache_with_batches(2);
            producers.load_earlier_home_state(
                key,
                EarlierHomeProducerState { term: 3, state, may_have_unseen_batches },
            );
            producers
        };
        let mut producers = returned_home(false);
        assert!(matches!(
            check_sequence(&mut producers, 0, 20, 10),
            SequenceCheck::DuplicateFromPastIncarnation(..)
        ));
        assert_eq!(check_sequence(&mut producers, 0, 50, 1), SequenceCheck::OutOfSequence(40));
        assert_eq!(check_sequence(&mut producers, 0, 40, 1), SequenceCheck::NextInSequence);

        let mut producers = returned_home(true);
        assert_eq!(check_sequence(&mut producers, 0, 50, 1), SequenceCheck::ProducerExpired);
        // Batch 51 overtakes batch 50, and the producer then retries both in order.
        let accepted = [51, 50, 51, 50].map(|sequence| producers.accepts_sequence_gap(key, sequence));
        assert_eq!(accepted, [Some(false), Some(false), Some(false), Some(true)]);
        producers.record_append(LANE, producer(0, 50), 1, (Offset(20), Seq(3), Hlc(2)));
        assert_eq!(check_sequence(&mut producers, 0, 60, 1), SequenceCheck::OutOfSequence(51));
        assert_eq!(producers.accepts_sequence_gap(key, 60), None);
    }

    #[test]
    fn rejected_producers_do_not_accumulate() {
        let mut producers = ProducerCache::new(16);
        for id in 0..10_000 {
            producers.evict_if_due(Seq::ZERO);
            producers.load(LANE.0, LANE.1, ProducerId(id), None);
            let batch_producer = IdempotentProducer {
                id: ProducerId(id),
                epoch: ProducerEpoch(0),
                base_sequence: ProducerSequence::new(9).unwrap(),
            };
            assert_eq!(
                producers.check_sequence(LANE.0, LANE.1, batch_producer, 1),
                SequenceCheck::ProducerExpired
            );
            assert!(producers.entries.len() <= 16 + 16 / 4 + 16 / 4 + 1, "{}", producers.entries.len());
        }
    }

    #[test]
    fn evicts_only_fully_applied_producers() {
        let mut producers = ProducerCache::new(4);
        for id in 0..10 {
            producers.load(LANE.0, LANE.1, ProducerId(id), None);
            let batch_producer = IdempotentProducer {
                id: ProducerId(id),
                epoch: ProducerEpoch(0),
                base_sequence: ProducerSequence::ZERO,
            };
            producers.record_append(LANE, batch_producer, 1, (Offset(id as u64), Seq(id as u64 + 1), Hlc(1)));
        }
        producers.evict(Seq(2));
        assert!(
            !producers.contains(LANE.0, LANE.1, ProducerId(0))
                && !producers.contains(LANE.0, LANE.1, ProducerId(1))
        );
        assert!((2..10).all(|id| producers.contains(LANE.0, LANE.1, ProducerId(id))));
        producers.evict(Seq(10));
        assert!((6..10).all(|id| producers.contains(LANE.0, LANE.1, ProducerId(id))));
        assert!((0..6).all(|id| !producers.contains(LANE.0, LANE.1, ProducerId(id))));
    }
}
