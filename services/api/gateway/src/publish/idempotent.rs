//! Idempotent Publish: a producer's batch is stored once however often it is sent, even if partitions were added in
//! between.
//!
//! For as long as a retry may arrive, the original is looked up in the partitions to which the keys mapped before.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{Limits, decode};
use meridian_metadata::catalog::StreamRow;
use meridian_shard::{Ack, KeyPartitioning, PublishRejection};
use meridian_types::{Partition, partition_for_key};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::publish::batch::{AckPolicy, BatchMemory, BatchSource, CheckedBatch};
use meridian_reads::lane_read::read_with_permit;

/// Returns the partition of an event. `keyless_partition` is used for events that have neither a partition nor a key.
pub(crate) fn partition_of(event: &v1::Event, keyless_partition: u32, partitions: u32) -> Partition {
    match (event.partition, &event.key) {
        (Some(partition), _) => Partition(partition),
        (None, Some(key)) => partition_for_key(key, partitions),
        (None, None) => Partition(keyless_partition % partitions),
    }
}

/// The partition to which all events of a publish map when the stream has `partition_count` partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CandidatePartition {
    partition: Partition,
    partition_count: u32,
}

/// The partition of an idempotent publish, and those that it would have had before partitions were added.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CandidatePartitions {
    /// The partition under the current partition count. `None` if the events map to several partitions, which is
    /// rejected.
    current: Option<CandidatePartition>,
    /// The partitions that the events mapped to under earlier partition counts, newest first and without duplicates.
    previous: Vec<CandidatePartition>,
    /// Whether the request specifies the partition.
    is_explicit: bool,
}

impl CandidatePartitions {
    pub fn new(row: &StreamRow, events: &[v1::Event], keyless_partition: u32) -> Self {
        let candidate = |partition_count: u32| {
            let mut partitions =
                events.iter().map(|event| partition_of(event, keyless_partition, partition_count));
            let partition = partitions.next()?;
            partitions
                .all(|other| other == partition)
                .then_some(CandidatePartition { partition, partition_count })
        };
        let current = candidate(row.settings.partitions);
        let mut previous: Vec<CandidatePartition> = Vec::new();
        for former_candidate in
            row.past_partition_counts.iter().rev().filter_map(|partition_count| candidate(*partition_count))
        {
            if current.iter().chain(&previous).all(|listed| listed.partition != former_candidate.partition) {
                previous.push(former_candidate);
            }
        }
        Self { current, previous, is_explicit: events.iter().all(|event| event.partition.is_some()) }
    }
}

/// Publishes the batch, unless one of the candidate partitions has it already.
///
/// # Errors
/// The batch was not stored, or its outcome is unknown at the deadline.
pub(crate) async fn publish_idempotent(
    gateway: &Gateway,
    row: &StreamRow,
    candidates: CandidatePartitions,
    batch: Bytes,
    ack_policy: AckPolicy,
    mut memory: BatchMemory,
) -> Result<v1::PublishedBatch, ApiError> {
    gateway.admit_publish(row, &batch)?;
    let current_partitions = row.settings.partitions;
    if let Some(CandidatePartition { partition, partition_count }) = candidates.current
        && !candidates.previous.is_empty()
        && !gateway.partition_increases().is_in_retry_window(row, Instant::now())
    {
        let partitioning = (!candidates.is_explicit).then_some(KeyPartitioning {
            assumed_partitions: partition_count,
            current_partitions,
            continues_sequence: false,
        });
        let probe = gateway.check_admitted(
            row,
            partition,
            batch.clone(),
            ack_policy,
            memory,
            BatchSource::Client(partitioning),
        )?;
        let mut queued = gateway.enqueue(probe).await?;
        match gateway.wait_for_ack(&mut queued).await? {
            // The batch may continue a sequence that its producer started in the key's former partition.
            Err(PublishRejection::ProducerExpired) => memory = queued.into_memory(),
            result => {
                return gateway.finish_acknowledged(&queued, result).await.map_err(map_partitions_changed);
            }
        }
    }
    let mut continues_sequence = false;
    for CandidatePartition { partition, partition_count } in candidates.previous {
        if !gateway.region().supports_batch_lookup(gateway.host().local_shard_id(row.id, partition)) {
            continue;
        }
        let partitioning = Some(KeyPartitioning {
            assumed_partitions: partition_count,
            current_partitions,
            continues_sequence: false,
        });
        let probe = gateway.check_admitted(
            row,
            partition,
            batch.clone(),
            ack_policy,
            memory,
            BatchSource::Client(partitioning),
        )?;
        match find_duplicate(gateway, probe).await? {
            DuplicateLookup::Found(published) => return Ok(published),
            DuplicateLookup::NotFound { is_next_sequence, memory: returned_memory } => {
                continues_sequence |= is_next_sequence;
                memory = returned_memory;
            }
        }
    }
    let CandidatePartition { partition, partition_count } = candidates.current.ok_or_else(|| {
            let message = "a publish request with a producer session must go to one partition: specify `partition`, or \
             send one request per partition";
            ApiError::new(Reason::InvalidArgument, message)
        })?;
    let partitioning = (!candidates.is_explicit).then_some(KeyPartitioning {
        assumed_partitions: partition_count,
        current_partitions,
        continues_sequence,
    });
    let checked = gateway.check_admitted(
        row,
        partition,
        batch,
        ack_policy,
        memory,
        BatchSource::Client(partitioning),
    )?;
    gateway.finish_publish(gateway.enqueue(checked).await?).await.map_err(map_partitions_changed)
}

/// Looks for an earlier copy of a batch in a partition that its keys used to map to. Never stores the batch there.
async fn find_duplicate(gateway: &Gateway, probe: CheckedBatch) -> Result<DuplicateLookup, ApiError> {
    let batch = probe.publish.batch.clone();
    let mut queued = gateway.enqueue(probe).await?;
    match gateway.wait_for_ack(&mut queued).await? {
        Err(PublishRejection::PartitionsChanged { is_next_in_sequence, .. }) => {
            Ok(DuplicateLookup::NotFound {
                is_next_sequence: is_next_in_sequence,
                memory: queued.into_memory(),
            })
        }
        Ok(ack) if ack.is_duplicate && !matches_stored_batch(gateway, &ack, batch).await? => {
            Ok(DuplicateLookup::NotFound { is_next_sequence: false, memory: queued.into_memory() })
        }
        result => gateway.finish_acknowledged(&queued, result).await.map(DuplicateLookup::Found),
    }
}

/// Returns whether the events at the acknowledged offset are those of `batch`. A client that numbers each partition's
/// events from 0 may use the same sequence for different events.
async fn matches_stored_batch(gateway: &Gateway, ack: &Ack, batch: Bytes) -> Result<bool, ApiError> {
    let (lane, offset) = (ack.lane, ack.base_offset);
    let Some(shard) = gateway.reads().shard_of(lane) else { return Ok(true) };
    let read_locally =
        |_| read_with_permit(&gateway.budgets().delivery, 1, || gateway.reads().read_local(lane, offset, 1));
    let read_remotely = async |node, _| {
        let read = || gateway.reads().peers().read_lane(node, lane, offset, 1);
        Ok((read_with_permit(&gateway.budgets().delivery, 1, read).await?, BTreeSet::new()))
    };
    let read = gateway.reads().gather_all([shard], read_locally, read_remotely).await?;
    let mut stored = read.iter().flat_map(|(batches, ..)| batches);
    Ok(stored
        .find(|stored| stored.base_offset == offset)
        .is_none_or(|stored| have_same_events(stored.batch.clone(), batch)))
}

/// Makes PARTITIONS_CHANGED retryable. It means that the partition's leader knows of more partitions than this node.
fn map_partitions_changed(error: ApiError) -> ApiError {
    if error.reason != Reason::PartitionsChanged {
        return error;
    }
    let message = "cannot publish the events: partitions were just added to the stream, and this node has not applied \
     the change yet. Try again; nothing was stored";
    ApiError::new(Reason::NotReady, message).retry_after(Duration::from_millis(100))
}

/// Returns whether two batches have the same events. Timestamps are ignored, because they may be the time of the
/// attempt.
fn have_same_events(left: Bytes, right: Bytes) -> bool {
    let events = |batch| decode(batch, &Limits::STORED).map(|records| records.map(|record| record.event));
    let (Ok(left), Ok(right)) = (events(left), events(right)) else { return false };
    left.map(|event| (event.key, event.value, event.headers))
        .eq(right.map(|event| (event.key, event.value, event.headers)))
}

enum DuplicateLookup {
    Found(v1::PublishedBatch),
    /// The partition has no copy of the batch. `is_next_sequence` is true if the batch has the sequence number that the
    /// partition expects next from this producer.
    NotFound {
        is_next_sequence: bool,
        memory: BatchMemory,
    },
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::StreamSettings;
    use meridian_types::{StreamId, StreamName, TenantId, Timestamp};

    use super::*;

    fn row(partitions: u32, grown_from: &[u32]) -> StreamRow {
        StreamRow {
            id: StreamId(1),
            tenant: TenantId::DEFAULT,
            name: StreamName::new("orders").expect("a name"),
            settings: StreamSettings { partitions, ..StreamSettings::default() },
            created_at: Timestamp(1),
            version: 1 + grown_from.len() as u64,
            past_partition_counts: grown_from.to_vec(),
        }
    }

    fn keyed_event(key: u64) -> v1::Event {
        v1::Event { key: Some(Bytes::from(format!("key{key}"))), ..v1::Event::default() }
    }

    #[test]
    fn candidates_list_each_former_partition_once() {
        let row = row(12, &[1, 2, 4]);
        for key in 0..100 {
            let events = [keyed_event(key), keyed_event(key)];
            let candidates = CandidatePartitions::new(&row, &events, 0);
            let partition_for =
                |partition_count| partition_for_key(events[0].key.as_ref().expect("a key"), partition_count);
            let mut expected = vec![partition_for(12)];
            for partition_count in [4, 2, 1] {
                if !expected.contains(&partition_for(partition_count)) {
                    expected.push(partition_for(partition_count));
                }
            }
            let actual_partitions: Vec<Partition> = candidates
                .current
                .iter()
                .chain(&candidates.previous)
                .map(|candidate| candidate.partition)
                .collect();
            assert_eq!(actual_partitions, expected);
        }
    }

    /// While the stream had one partition, all keys shared it.
    #[test]
    fn split_keys_have_only_their_former_partition() {
        let row = row(8, &[1, 8]);
        let other_partition_key = (1..).find(|key| {
            let partition_for = |key| partition_of(&keyed_event(key), 0, 8);
            partition_for(*key) != partition_for(0)
        });
        let events = [keyed_event(0), keyed_event(other_partition_key.expect("another partition"))];
        let candidates = CandidatePartitions::new(&row, &events, 0);
        assert_eq!(
            (candidates.current, candidates.previous),
            (None, vec![CandidatePartition { partition: Partition(0), partition_count: 1 }])
        );
    }

    #[test]
    fn explicit_partition_has_no_former_candidates() {
        let events = [v1::Event { partition: Some(3), ..keyed_event(1) }];
        let candidates = CandidatePartitions::new(&row(8, &[4]), &events, 0);
        assert!(candidates.is_explicit && candidates.previous.is_empty());
        assert_eq!(candidates.current.expect("one").partition, Partition(3));
    }
}
