//! State of a share session: the partitions that its client fetches, and the lease of each delivered offset. It does no
//! I/O; the caller passes in the time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::ResponseError;

use super::budget::{MemoryBudget, MemoryReservation};
use crate::kafka::assignors::TopicPartition;

/// The maximum number of partitions in one share session.
const MAX_SESSION_PARTITIONS: usize = 5_000;
const MAX_LEASES_PER_SESSION: usize = 10_000;
/// The memory charged for a session, excluding its partitions and leases.
const MEMORY_BYTES_PER_SESSION: usize = 2 << 10;
const MEMORY_BYTES_PER_PARTITION: usize = 48;
const MEMORY_BYTES_PER_LEASE: usize = 200;

/// The partition and offset by which Kafka clients identify an event.
pub type RecordPosition = (TopicPartition, i64);

/// The lease on an event that was delivered to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    pub stream_name: Arc<str>,
    /// Identifies the lease to the backend.
    pub token: Bytes,
    pub expires_at: Instant,
    /// Length of the lease, and of each renewal.
    pub duration: Duration,
}

/// Kafka's acknowledge type for an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckType {
    /// The client found no event at the offset.
    Gap,
    Accept,
    Release,
    Reject,
    /// Extends the event's lease, because the client needs more time to process the event.
    Renew,
}

/// Acknowledgements for a range of offsets: one type code for the whole range, or one per offset.
#[derive(Clone, Debug)]
pub struct AckBatch {
    pub first_offset: i64,
    pub last_offset: i64,
    pub ack_types: Vec<i8>,
}

impl AckBatch {
    fn ack_types(&self) -> Option<Vec<AckType>> {
        const ACK_TYPES_BY_CODE: [AckType; 5] =
            [AckType::Gap, AckType::Accept, AckType::Release, AckType::Reject, AckType::Renew];
        let covers_all_offsets =
            self.ack_types.len() == 1 || self.ack_types.len() as u64 == self.offset_count();
        let decode_ack_type = |code: &i8| ACK_TYPES_BY_CODE.get(usize::try_from(*code).ok()?).copied();
        self.ack_types.iter().map(decode_ack_type).collect::<Option<_>>().filter(|_| covers_all_offsets)
    }

    fn offset_count(&self) -> u64 {
        self.last_offset.abs_diff(self.first_offset).saturating_add(1)
    }
}

/// A partition's acknowledgements, matched to their leases.
#[derive(Debug, Default)]
pub struct ResolvedAcks {
    pub leases: Vec<(RecordPosition, Lease, AckType)>,
    /// Whether an acknowledged offset has no lease in this session.
    pub has_unknown_offsets: bool,
}

/// The epoch, partitions and leases of a share session.
#[derive(Debug)]
pub struct SessionState {
    /// Epoch expected in the next request.
    epoch: i32,
    partitions: BTreeSet<TopicPartition>,
    leases: BTreeMap<RecordPosition, Lease>,
    memory_reservation: MemoryReservation,
}

impl SessionState {
    /// Creates an empty session. Returns `None` if the memory budget is exhausted.
    pub fn new(budget: &MemoryBudget) -> Option<Self> {
        let memory_reservation = budget.reserve(MEMORY_BYTES_PER_SESSION)?;
        Some(Self { epoch: 1, partitions: BTreeSet::new(), leases: BTreeMap::new(), memory_reservation })
    }

    /// Returns whether `epoch` is the session's expected epoch. If so, also increments the session's epoch.
    pub fn advance_epoch(&mut self, epoch: i32) -> bool {
        let is_expected_epoch = epoch == self.epoch;
        if is_expected_epoch {
            self.epoch = epoch.checked_add(1).unwrap_or(1);
        }
        is_expected_epoch
    }

    /// Adds and removes partitions, and returns the new set. Leases on removed partitions can still be settled.
    ///
    /// # Errors
    /// There are too many partitions. The session is then unusable.
    pub fn update_partitions(
        &mut self,
        added: impl Iterator<Item = TopicPartition>,
        forgotten: impl Iterator<Item = TopicPartition>,
    ) -> Result<Vec<TopicPartition>, ResponseError> {
        self.partitions.extend(added);
        for partition in forgotten {
            self.partitions.remove(&partition);
        }
        if self.partitions.len() > MAX_SESSION_PARTITIONS || !self.try_resize_reservation(0) {
            self.partitions.clear();
            return Err(ResponseError::ShareSessionLimitReached);
        }
        Ok(self.partitions.iter().copied().collect())
    }

    /// Returns how many of `requested_leases` the session has room for. Expired leases are dropped only if room is
    /// short, because the backend accepts a late acknowledgement until the event is redelivered.
    pub fn reserve_lease_capacity(&mut self, requested_leases: usize, now: Instant) -> usize {
        let try_reserve_leases = |state: &mut Self| {
            state.leases.len() + requested_leases <= MAX_LEASES_PER_SESSION
                && state.try_resize_reservation(requested_leases)
        };
        if !try_reserve_leases(self) {
            self.leases.retain(|_, lease| now < lease.expires_at);
        }
        let max_new_leases = requested_leases.min(MAX_LEASES_PER_SESSION.saturating_sub(self.leases.len()));
        let has_capacity = self.try_resize_reservation(max_new_leases);
        // Release the reservation, so that a waiting fetch does not block other sessions.
        self.try_resize_reservation(0);
        if has_capacity { max_new_leases } else { 0 }
    }

    /// Stores leases. Returns `false` if the memory budget is exhausted.
    pub fn insert_leases(&mut self, leases: &[(RecordPosition, Lease)]) -> bool {
        let has_capacity = self.try_resize_reservation(leases.len());
        if has_capacity {
            self.leases.extend(leases.iter().cloned());
        }
        has_capacity
    }

    /// Finds the lease for each acknowledged offset. The leases are kept until [`Self::remove_settled_lease`] is called, so that
    /// the client can retry the acknowledgements.
    ///
    /// # Errors
    /// Fails if the offsets are not ascending, or if an acknowledge type is unknown or missing.
    pub fn resolve_acks(
        &self,
        partition: TopicPartition,
        batches: &[AckBatch],
    ) -> Result<ResolvedAcks, ResponseError> {
        let (mut resolved, mut previous_offset) = (ResolvedAcks::default(), -1);
        for batch in batches {
            let is_ascending =
                previous_offset < batch.first_offset && batch.first_offset <= batch.last_offset;
            let ack_types =
                batch.ack_types().filter(|_| is_ascending).ok_or(ResponseError::InvalidRequest)?;
            previous_offset = batch.last_offset;
            let offsets_per_type = if ack_types.len() == 1 { batch.offset_count() } else { 1 };
            let mut unmatched_count = offsets_per_type
                * ack_types.iter().filter(|ack_type| **ack_type != AckType::Gap).count() as u64;
            for (position, lease) in
                self.leases.range((partition, batch.first_offset)..=(partition, batch.last_offset))
            {
                let ack_type =
                    ack_types[(position.1.abs_diff(batch.first_offset) / offsets_per_type) as usize];
                unmatched_count -= u64::from(ack_type != AckType::Gap);
                resolved.leases.push((*position, lease.clone(), ack_type));
            }
            resolved.has_unknown_offsets |= unmatched_count > 0;
        }
        Ok(resolved)
    }

    /// Removes a lease that the backend has settled.
    pub fn remove_settled_lease(&mut self, position: &RecordPosition, lease: &Lease) {
        if self.leases.get(position).is_some_and(|stored_lease| stored_lease.token == lease.token) {
            self.leases.remove(position);
            self.try_resize_reservation(0);
        }
    }

    /// Extends a lease that the backend has renewed.
    pub fn on_renewed(&mut self, position: &RecordPosition, lease: &Lease, now: Instant) {
        if let Some(stored_lease) =
            self.leases.get_mut(position).filter(|stored_lease| stored_lease.token == lease.token)
        {
            stored_lease.expires_at = now + stored_lease.duration;
        }
    }

    /// Removes and returns all leases.
    pub fn take_leases(&mut self) -> Vec<Lease> {
        std::mem::take(&mut self.leases).into_values().collect()
    }

    /// Resizes the memory reservation to the current usage plus `extra_leases`. Returns whether that fits.
    fn try_resize_reservation(&mut self, extra_leases: usize) -> bool {
        let lease_bytes = (self.leases.len() + extra_leases) * MEMORY_BYTES_PER_LEASE;
        self.memory_reservation.resize(
            MEMORY_BYTES_PER_SESSION + self.partitions.len() * MEMORY_BYTES_PER_PARTITION + lease_bytes,
        )
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    const PARTITION: TopicPartition = TopicPartition { topic: Uuid::max(), partition: 0 };

    const LEASE_DURATION: Duration = Duration::from_secs(30);

    fn state_with_leases(budget: usize, offsets: &[i64], expires_at: Instant) -> SessionState {
        let mut state = SessionState::new(&MemoryBudget::new(Arc::default(), budget)).unwrap();
        let lease =
            Lease { stream_name: "orders".into(), token: Bytes::new(), expires_at, duration: LEASE_DURATION };
        let leases: Vec<_> = offsets.iter().map(|offset| ((PARTITION, *offset), lease.clone())).collect();
        assert!(state.insert_leases(&leases));
        state
    }

    #[test]
    fn ack_type_applies_per_offset_or_per_range() {
        let state = state_with_leases(1 << 20, &[3, 4, 6], Instant::now());
        let resolve_acks = |batches: &[(i64, i64, &[i8])]| {
            let batch = |&(first_offset, last_offset, ack_types): &(i64, i64, &[i8])| AckBatch {
                first_offset,
                last_offset,
                ack_types: ack_types.into(),
            };
            let resolved_acks =
                state.resolve_acks(PARTITION, &batches.iter().map(batch).collect::<Vec<_>>()).ok()?;
            let ack_types = resolved_acks
                .leases
                .iter()
                .map(|(position, _, ack_type)| format!("{} {ack_type:?}", position.1));
            Some((ack_types.collect::<Vec<_>>().join(", "), resolved_acks.has_unknown_offsets))
        };
        assert_eq!(
            resolve_acks(&[(3, 6, &[1, 2, 0, 3])]),
            Some(("3 Accept, 4 Release, 6 Reject".into(), false))
        );
        assert_eq!(
            resolve_acks(&[(3, 4, &[1]), (6, 6, &[0])]),
            Some(("3 Accept, 4 Accept, 6 Gap".into(), false))
        );
        assert_eq!(resolve_acks(&[(4, i64::MAX, &[1])]), Some(("4 Accept, 6 Accept".into(), true)));
        let invalid_acks: [(i64, i64, &[i8]); 5] =
            [(4, 3, &[1]), (-1, 3, &[1]), (3, 3, &[5]), (3, 3, &[]), (3, 6, &[1, 1])];
        for ack in invalid_acks {
            assert_eq!(resolve_acks(&[ack]), None, "{ack:?}");
        }
        assert_eq!(resolve_acks(&[(3, 4, &[1]), (4, 4, &[2])]), None);
    }

    #[test]
    fn evicts_expired_leases_when_memory_is_needed() {
        let now = Instant::now();
        let expires_at = now + LEASE_DURATION;
        let mut state =
            state_with_leases(MEMORY_BYTES_PER_SESSION + 3 * MEMORY_BYTES_PER_LEASE, &[0, 1], expires_at);
        assert_eq!([state.reserve_lease_capacity(1, now), state.reserve_lease_capacity(2, now)], [1, 0]);
        assert_eq!((state.reserve_lease_capacity(1, expires_at), state.leases.len()), (1, 2));
        assert_eq!((state.reserve_lease_capacity(3, expires_at), state.leases.len()), (3, 0));
    }

    #[test]
    fn renewed_lease_is_not_evicted() {
        let now = Instant::now();
        let mut state =
            state_with_leases(MEMORY_BYTES_PER_SESSION + 3 * MEMORY_BYTES_PER_LEASE, &[0, 1], now);
        let lease = state.leases[&(PARTITION, 1)].clone();
        state.on_renewed(&(PARTITION, 1), &lease, now);
        assert_eq!((state.reserve_lease_capacity(2, now), state.leases.len()), (2, 1));
        state.remove_settled_lease(&(PARTITION, 1), &lease);
        assert!(state.leases.is_empty());
    }
}
