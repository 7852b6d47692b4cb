//! Decides where an idempotency key is recorded, and what its earlier uses mean for a new one. Performs no I/O.

use std::collections::BTreeSet;

use bytes::BufMut as _;
use meridian_batch::{DELIVER_AT_HEADER, Event};
use meridian_storage::index::key_page::HashedKey;
use meridian_types::mutant::NodeMutant;
use meridian_types::{Partition, partition_for_key};
use meridian_wire::v1::event_result::Result as Outcome;
use meridian_wire::{ApiError, Reason, v1};

const MAX_IDEMPOTENCY_KEY_BYTES: usize = 256;
/// Clients compute these headers for each attempt, so they are no part of an event's content.
const PER_ATTEMPT_HEADERS: [&str; 4] = ["traceparent", "tracestate", "ce_time", DELIVER_AT_HEADER];

/// An event of a `PublishOnce` call.
pub(super) struct KeyedEvent {
    pub idempotency_key: String,
    pub hashed: HashedKey,
    pub explicit_partition: Option<u32>,
    pub event: Event,
    /// Whether the key stands for a whole batch, and so must be claimed before any event of the batch is stored.
    pub binds_batch: bool,
}

impl KeyedEvent {
    /// Content hashes are stored, so their input must not change. `scratch` is a buffer that can be reused.
    pub fn new(
        idempotency_key: String,
        explicit_partition: Option<u32>,
        event: Event,
        scratch: &mut Vec<u8>,
    ) -> Self {
        // The order of headers with different names is ignored, because clients keep them in hash maps.
        let mut headers: Vec<_> = event
            .headers
            .iter()
            .filter(|header| !PER_ATTEMPT_HEADERS.contains(&header.key.as_str()))
            .collect();
        headers.sort_by_key(|&header| &header.key);
        let headers =
            headers.iter().flat_map(|header| [Some(header.key.as_bytes()), header.value.as_deref()]);
        scratch.clear();
        scratch.put_u32(explicit_partition.unwrap_or(u32::MAX));
        for field in [event.key.as_deref(), event.value.as_deref()].into_iter().chain(headers) {
            scratch.put_u32(field.map_or(u32::MAX, |bytes| bytes.len() as u32));
            scratch.put_slice(field.unwrap_or_default());
        }
        Self {
            hashed: HashedKey::new(&idempotency_key, scratch),
            idempotency_key,
            explicit_partition,
            event,
            binds_batch: false,
        }
    }

    /// Binds the key that all `events` share to the content of the whole batch. The first event keeps the key, and the
    /// others get keys that are derived from it. The hashes are stored, so their input must not change.
    pub fn bind_batch(events: &mut [Self]) {
        let contents: Vec<u8> =
            events.iter().flat_map(|event| event.hashed.content_hash.to_be_bytes()).collect();
        let [first, others @ ..] = events else { return };
        if others.is_empty() {
            return;
        }
        (first.hashed, first.binds_batch) = (HashedKey::new(&first.idempotency_key, &contents), true);
        for (index, event) in others.iter_mut().enumerate() {
            let key = format!("{}\0{}\0{index}", first.idempotency_key, first.hashed.content_hash);
            event.hashed = HashedKey::new(&key, &[]);
        }
    }

    pub fn check_key(&self) -> Result<(), ApiError> {
        let len = self.idempotency_key.len();
        if (1..=MAX_IDEMPOTENCY_KEY_BYTES).contains(&len) {
            return Ok(());
        }
        let message =
            format!("invalid idempotency key of {len} bytes: use 1 to {MAX_IDEMPOTENCY_KEY_BYTES} bytes");
        Err(ApiError::new(Reason::InvalidArgument, message).with("limit", MAX_IDEMPOTENCY_KEY_BYTES))
    }

    /// Returns the partition that binds the idempotency key to its content. It does not depend on the content.
    pub fn owner(&self, partition_count: u32) -> Partition {
        Partition(u128::from_be_bytes(self.hashed.id) as u32 % partition_count)
    }

    /// Returns the partition that stores the event.
    pub fn partition(&self, partition_count: u32) -> Partition {
        match (self.explicit_partition, &self.event.key) {
            (Some(partition), _) => Partition(partition),
            (None, Some(key)) => partition_for_key(key, partition_count),
            (None, None) => self.owner(partition_count),
        }
    }

    /// Returns the partitions in which an attempt can have recorded the key, if the stream had any of `partition_counts`.
    pub fn possible_partitions(&self, partition_counts: &[u32]) -> BTreeSet<Partition> {
        let of_count = |&count: &u32| {
            [self.owner(count), self.partition(count)].into_iter().filter(move |at| at.0 < count)
        };
        partition_counts.iter().flat_map(of_count).collect()
    }

    /// Returns the use that counts. A claim that a failover has cut off can reach a region after its successor, so a later
    /// write revision wins. Regions can also have used the key independently, before their stream got a home.
    pub fn decisive_use(&self, first: Option<KeyUse>, second: KeyUse) -> KeyUse {
        let rank = |used: &KeyUse| {
            (used.position.is_some(), used.write_revision, self.has_content(used.content_hash))
        };
        first.filter(|first| rank(first) >= rank(&second)).unwrap_or(second)
    }

    /// Returns the event's result, or `None` if the key is only claimed for this content.
    pub fn result_of(&self, used: KeyUse) -> Option<v1::EventResult> {
        if !self.has_content(used.content_hash) {
            return Some(error_result(self.reuse_error()));
        }
        let result = Some(Outcome::Position(used.position?));
        Some(v1::EventResult { result, duplicate: !used.is_new })
    }

    fn has_content(&self, content_hash: u64) -> bool {
        content_hash == self.hashed.content_hash || NodeMutant::ReusedKeyAccepted.is_enabled()
    }

    pub fn reuse_error(&self) -> ApiError {
        let message = format!(
            "idempotency key {:?} was already used for an event with another key, value, headers or partition; this \
             event was not stored. Repeat the first event unchanged, or use a new idempotency key",
            self.idempotency_key
        );
        ApiError::new(Reason::InvalidArgument, message).with("cause", "idempotency_key_reused")
    }
}

pub(super) fn has_position(result: &v1::EventResult) -> bool {
    matches!(result.result, Some(Outcome::Position(_)))
}

pub(super) fn error_result(error: ApiError) -> v1::EventResult {
    v1::EventResult { result: Some(Outcome::Error(error.into())), duplicate: false }
}

/// A recorded use of an idempotency key.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct KeyUse {
    pub content_hash: u64,
    pub write_revision: u64,
    /// `None` if the key is only claimed.
    pub position: Option<v1::Position>,
    /// Whether this call has stored the event.
    pub is_new: bool,
}

/// Returns each use in a step's result, with the index of its key in the step.
pub(super) fn key_uses(result: v1::KeyStepResult) -> impl Iterator<Item = (usize, KeyUse)> {
    let v1::KeyStepResult { uses, batches, .. } = result;
    uses.into_iter().map(move |used| {
        let v1::KeyUse { index, content_hash, write_revision, batch, offset_delta, is_new } = used;
        let position = batch
            .and_then(|batch| batches.get(batch as usize))
            .map(|first| v1::Position { offset: first.offset + u64::from(offset_delta), ..first.clone() });
        (index as usize, KeyUse { content_hash, write_revision, position, is_new })
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meridian_batch::Header;
    use meridian_types::Timestamp;

    use super::*;

    fn keyed(
        key: Option<&'static str>,
        partition: Option<u32>,
        headers: &[(&str, &'static str)],
    ) -> KeyedEvent {
        let headers =
            headers.iter().map(|(key, value)| Header { key: (*key).into(), value: Some((*value).into()) });
        let event = Event {
            key: key.map(Bytes::from),
            value: Some("value".into()),
            headers: headers.collect(),
            timestamp: Timestamp(rand::random()),
        };
        KeyedEvent::new("order-1".into(), partition, event, &mut vec![7])
    }

    #[test]
    fn content_excludes_what_differs_between_attempts() {
        let original = keyed(Some("k"), None, &[("a", "1"), ("b", "2")]).hashed;
        let stored =
            b"\xff\xff\xff\xff\0\0\0\x01k\0\0\0\x05value\0\0\0\x01a\0\0\0\x011\0\0\0\x01b\0\0\0\x012";
        assert_eq!(original, HashedKey::new("order-1", stored));
        let retry =
            keyed(Some("k"), None, &[("b", "2"), ("traceparent", "x"), (DELIVER_AT_HEADER, "5"), ("a", "1")]);
        assert_eq!(retry.hashed, original);
        for other in [
            keyed(Some(""), None, &[("a", "1"), ("b", "2")]),
            keyed(Some("k"), Some(0), &[("a", "1"), ("b", "2")]),
            keyed(Some("k"), None, &[("a", "1b"), ("", "2")]),
        ] {
            assert_eq!(other.hashed.id, original.id);
            assert_ne!(other.hashed.content_hash, original.content_hash);
        }
    }

    #[test]
    fn lookups_cover_the_owners_and_partitions_of_all_counts() {
        let (keyless, explicit) = (keyed(None, None, &[]), keyed(Some("k"), Some(900), &[]));
        assert_eq!(keyless.partition(7), explicit.owner(7), "a keyless event needs no claim");
        assert_eq!(explicit.possible_partitions(&[1]), [Partition(0)].into());
        let expected = [Partition(0), Partition(900), explicit.owner(1000)];
        assert_eq!(explicit.possible_partitions(&[1, 1000]), expected.into());
    }

    #[test]
    fn stored_event_outranks_claims_and_later_claim_outranks_earlier() {
        let event = keyed(None, None, &[]);
        let used = |is_same: bool, write_revision, is_stored: bool| KeyUse {
            content_hash: event.hashed.content_hash ^ u64::from(!is_same),
            write_revision,
            position: is_stored.then(v1::Position::default),
            is_new: false,
        };
        let ascending =
            [used(true, 1, false), used(false, 2, false), used(false, 0, true), used(true, 0, true)];
        for pair in ascending.windows(2) {
            assert_eq!(event.decisive_use(Some(pair[0].clone()), pair[1].clone()), pair[1]);
            assert_eq!(event.decisive_use(Some(pair[1].clone()), pair[0].clone()), pair[1]);
        }
        let outcomes = ascending.map(|used| event.result_of(used).map(|result| result.duplicate));
        assert_eq!(outcomes, [None, Some(false), Some(false), Some(true)]);
    }
}
