//! Idempotent Publish: a producer's batch is stored once however often it is sent, even if partitions were added
//! between the attempts.
//!
//! After a partition increase, and for as long as a retry may arrive, the gateway looks for an earlier copy of the
//! batch in the partitions to which its keys used to map.

use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{BatchLimits, decode_batch};
use meridian_metadata::catalog::StreamRow;
use meridian_shard::{KeyPartitioning, PublishAck, PublishRejection};
use meridian_types::{Partition, partition_for_key};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::publish::batch::{
    AckPolicy, BatchMemoryPermits, BatchSource, ELECTION_WAIT_TIMEOUT, ValidatedBatch,
};
use crate::publish::resend::ResendableBatch;
use crate::publish::route::HomeRoute;
use meridian_reads::lane_read::read_with_permit;
use meridian_reads::tier_fallback::read_lane_with_fallback;

const HOME_ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the partition of an event. `keyless_partition` is used for events that have neither a partition nor a key.
pub(crate) fn partition_of_event(event: &v1::Event, keyless_partition: u32, partitions: u32) -> Partition {
    match (event.partition, &event.key) {
        (Some(partition), _) => Partition(partition),
        (None, Some(key)) => partition_for_key(key, partitions),
        (None, None) => Partition(keyless_partition % partitions),
    }
}

/// The partition to which all events of a publish map when the stream has `stream_partition_count` partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CandidatePartition {
    partition: Partition,
    stream_partition_count: u32,
}

/// The partitions that an idempotent publish maps to: one under the stream's current partition count, and others under
/// its earlier counts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CandidatePartitions {
    /// The partition that the events map to under the current partition count. `None` if the events map to several
    /// partitions, in which case the batch is rejected.
    current_candidate: Option<CandidatePartition>,
    /// The partitions that the events mapped to under earlier partition counts, newest first and without duplicates.
    previous_partitions: Vec<CandidatePartition>,
    /// Whether the request specifies the partition.
    has_explicit_partition: bool,
}

impl CandidatePartitions {
    pub fn new(row: &StreamRow, events: &[v1::Event], keyless_partition: u32) -> Self {
        let candidate_for_count = |partition_count: u32| {
            let mut partitions =
                events.iter().map(|event| partition_of_event(event, keyless_partition, partition_count));
            let partition = partitions.next()?;
            partitions
                .all(|other| other == partition)
                .then_some(CandidatePartition { partition, stream_partition_count: partition_count })
        };
        let current_candidate = candidate_for_count(row.settings.partitions);
        let mut previous_candidates: Vec<CandidatePartition> = Vec::new();
        for former_candidate in row
            .past_partition_counts
            .iter()
            .rev()
            .filter_map(|partition_count| candidate_for_count(*partition_count))
        {
            if current_candidate
                .iter()
                .chain(&previous_candidates)
                .all(|listed| listed.partition != former_candidate.partition)
            {
                previous_candidates.push(former_candidate);
            }
        }
        Self {
            current_candidate,
            previous_partitions: previous_candidates,
            has_explicit_partition: events.iter().all(|event| event.partition.is_some()),
        }
    }
}

/// Publishes the batch, unless an earlier attempt has already stored it in one of the `candidates` partitions.
///
/// # Errors
/// Fails if the batch was not stored, or if its outcome is still unknown at the deadline.
pub(crate) async fn publish_idempotent(
    gateway: &Gateway,
    stream_row: &StreamRow,
    candidates: CandidatePartitions,
    batch: Bytes,
    ack_policy: AckPolicy,
    mut memory: BatchMemoryPermits,
) -> Result<v1::PublishedBatch, ApiError> {
    gateway.admit_publish(stream_row, &batch)?;
    let current_partitions = stream_row.settings.partitions;
    if let Some(CandidatePartition { partition, stream_partition_count }) = candidates.current_candidate
        && !candidates.previous_partitions.is_empty()
        && !gateway.partition_increases().may_retry_predate_increase(stream_row, Instant::now())
    {
        let partitioning = (!candidates.has_explicit_partition).then_some(KeyPartitioning {
            current_partitions,
            ..KeyPartitioning::new(stream_partition_count)
        });
        let probe = gateway
            .validate_admitted_batch(
                stream_row,
                partition,
                batch.clone(),
                ack_policy,
                memory,
                BatchSource::MeridianClient(partitioning),
            )
            .await?;
        let mut queued_probe = gateway.enqueue_batch(probe).await?;
        match gateway.wait_for_ack(&mut queued_probe).await? {
            // The partition does not know this producer. Check the key's former partitions next, because the producer
            // may have started its sequence there.
            Err(PublishRejection::ProducerExpired) => memory = queued_probe.into_memory(),
            result => {
                return gateway
                    .finish_acknowledged_publish(&queued_probe, result)
                    .await
                    .map_err(partitions_changed_to_not_ready);
            }
        }
    }
    let probed_home_term = match candidates.previous_partitions.is_empty() {
        true => 0,
        false => gateway.catalog().state().homes().get(stream_row.id).map_or(0, |home| home.term),
    };
    let mut may_continue_producer_sequence = false;
    for CandidatePartition { partition, stream_partition_count } in candidates.previous_partitions {
        let shard =
            gateway.shard_host().local_shard_id(stream_row.id, partition, stream_row.shard_set_shards);
        if !gateway.region().leader_supports_duplicate_check(shard) {
            continue;
        }
        let partitioning =
            Some(KeyPartitioning { current_partitions, ..KeyPartitioning::new(stream_partition_count) });
        let probe = gateway
            .validate_admitted_batch(
                stream_row,
                partition,
                batch.clone(),
                ack_policy,
                memory,
                BatchSource::MeridianClient(partitioning),
            )
            .await?;
        match find_duplicate(gateway, probe).await? {
            DuplicateLookupResult::Found(published) => return Ok(published),
            DuplicateLookupResult::NotFound { has_expected_sequence, memory: returned_memory } => {
                may_continue_producer_sequence |= has_expected_sequence;
                memory = returned_memory;
            }
        }
    }
    let CandidatePartition { partition, stream_partition_count } = candidates.current_candidate.ok_or_else(|| {
            let message = "a publish request with a producer session must go to one partition: specify `partition`, or \
             send one request per partition";
            ApiError::new(Reason::InvalidArgument, message)
        })?;
    let partitioning = (!candidates.has_explicit_partition).then_some(KeyPartitioning {
        assumed_partitions: stream_partition_count,
        current_partitions,
        may_continue_producer_sequence,
        probed_home_term,
    });
    let checked_batch = gateway
        .validate_admitted_batch(
            stream_row,
            partition,
            batch,
            ack_policy,
            memory,
            BatchSource::MeridianClient(partitioning),
        )
        .await?;
    Box::pin(store_batch(gateway, checked_batch)).await.map_err(partitions_changed_to_not_ready)
}

/// Stores a batch, and waits as long for an election in a remote home as for a local one. The home cannot hold the batch
/// meanwhile, so it is sent again.
async fn store_batch(gateway: &Gateway, mut batch: ValidatedBatch) -> Result<v1::PublishedBatch, ApiError> {
    let election_deadline = batch.deadline.min(batch.started_at + ELECTION_WAIT_TIMEOUT);
    loop {
        let is_forwarded = matches!(batch.route(gateway), HomeRoute::Remote(_));
        let retry = is_forwarded.then(|| batch.copy_without_memory());
        let (queued, result) = ResendableBatch::enqueue(gateway, batch).await?.wait_for_ack(gateway).await?;
        let retry_at = Instant::now() + HOME_ELECTION_POLL_INTERVAL;
        match (retry, result) {
            (Some(retry), Err(PublishRejection::NotLeader))
                if retry_at < election_deadline && queued.has_reached_home() =>
            {
                batch = ValidatedBatch { memory: queued.into_memory(), ..retry };
            }
            (_, result) => return gateway.finish_acknowledged_publish(&queued, result).await,
        }
        tokio::time::sleep_until(retry_at).await;
    }
}

/// Checks whether a batch was already stored in the partition that its keys mapped to before the partition count
/// changed. The check never stores the batch.
async fn find_duplicate(
    gateway: &Gateway,
    mut probe: ValidatedBatch,
) -> Result<DuplicateLookupResult, ApiError> {
    // The memory stays reserved here, because the batch is needed again if it is not found.
    let (batch, memory) = (probe.publish_request.batch.clone(), std::mem::take(&mut probe.memory));
    let mut queued_probe = gateway.enqueue_batch(probe).await?;
    match gateway.wait_for_ack(&mut queued_probe).await? {
        Err(PublishRejection::PartitionsChanged { is_next_in_sequence, .. }) => {
            Ok(DuplicateLookupResult::NotFound { has_expected_sequence: is_next_in_sequence, memory })
        }
        Ok(ack) if ack.is_duplicate && !matches_stored_batch(gateway, &ack, batch).await? => {
            Ok(DuplicateLookupResult::NotFound { has_expected_sequence: false, memory })
        }
        result => {
            gateway.finish_acknowledged_publish(&queued_probe, result).await.map(DuplicateLookupResult::Found)
        }
    }
}

/// Returns whether the events stored at the acknowledged offset are those of `batch`. They can differ, because a client
/// that numbers each partition's events from 0 may reuse a sequence number for different events.
///
/// An evicted batch must be read from a bucket, because a guess could lose or repeat the events.
async fn matches_stored_batch(gateway: &Gateway, ack: &PublishAck, batch: Bytes) -> Result<bool, ApiError> {
    let (lane, offset) = (ack.lane, ack.base_offset);
    if gateway.reads().shard_of(lane).is_none() {
        return Ok(true);
    }
    let read = || Box::pin(read_lane_with_fallback(gateway.reads(), lane, offset, 1));
    let (stored_batches, _, _memory) =
        read_with_permit(&gateway.memory_budgets().delivery_memory, 1, read).await?;
    let is_compacted = offset < gateway.reads().compacted_before(lane);
    Ok(stored_batches
        .iter()
        .find(|stored| stored.base_offset == offset && !(is_compacted && stored.is_marker_or_aborted()))
        .is_none_or(|stored| have_same_events(stored.batch.clone(), batch, is_compacted)))
}

/// Converts PARTITIONS_CHANGED to the retryable NOT_READY. PARTITIONS_CHANGED means that the partition's leader knows
/// of more partitions than this node does.
fn partitions_changed_to_not_ready(error: ApiError) -> ApiError {
    if error.reason != Reason::PartitionsChanged {
        return error;
    }
    let message = "cannot publish the events: partitions were just added to the stream, and this node has not applied \
     the change yet. Try again; nothing was stored";
    ApiError::new(Reason::NotReady, message).retry_after(Duration::from_millis(100))
}

/// Returns whether two batches have the same events. Timestamps are ignored, because they may be the time of the
/// attempt. With `is_left_compacted`, `left` may lack the last events.
fn have_same_events(left: Bytes, right: Bytes, is_left_compacted: bool) -> bool {
    let left_count = meridian_batch::BatchView::new(&left)
        .ok()
        .and_then(|view| usize::try_from(view.records_count()).ok());
    let max_events = left_count.filter(|_| is_left_compacted).unwrap_or(usize::MAX);
    let events = |batch| {
        decode_batch(batch, &BatchLimits::FOR_STORED_BATCHES)
            .map(|records| records.map(|record| record.event))
    };
    let (Ok(left), Ok(right)) = (events(left), events(right)) else { return false };
    left.map(|event| (event.key, event.value, event.headers))
        .eq(right.take(max_events).map(|event| (event.key, event.value, event.headers)))
}

enum DuplicateLookupResult {
    Found(v1::PublishedBatch),
    /// The partition has no copy of the batch. `has_expected_sequence` is true if the batch has the sequence number that the
    /// partition expects next from this producer.
    NotFound {
        has_expected_sequence: bool,
        memory: BatchMemoryPermits,
    },
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::StreamSettings;
    use meridian_types::{StreamId, StreamName, TenantId, Timestamp};

    use super::*;

    fn stream_row(partitions: u32, grown_from: &[u32]) -> StreamRow {
        StreamRow {
            id: StreamId(1),
            tenant: TenantId::DEFAULT,
            name: StreamName::new("orders").expect("a name"),
            settings: StreamSettings { partitions, ..StreamSettings::default() },
            created_at: Timestamp(1),
            version: 1 + grown_from.len() as u64,
            past_partition_counts: grown_from.to_vec(),
            shard_set_shards: None,
            placement: None,
        }
    }

    fn keyed_event(key: u64) -> v1::Event {
        v1::Event { key: Some(Bytes::from(format!("key{key}"))), ..v1::Event::default() }
    }

    #[test]
    fn candidates_list_each_former_partition_once() {
        let row = stream_row(12, &[1, 2, 4]);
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
                .current_candidate
                .iter()
                .chain(&candidates.previous_partitions)
                .map(|candidate| candidate.partition)
                .collect();
            assert_eq!(actual_partitions, expected);
        }
    }

    /// Keys that now map to different partitions have one common candidate: partition 0, from when the stream had a
    /// single partition.
    #[test]
    fn split_keys_have_only_their_former_partition() {
        let row = stream_row(8, &[1, 8]);
        let other_partition_key = (1..).find(|key| {
            let partition_for = |key| partition_of_event(&keyed_event(key), 0, 8);
            partition_for(*key) != partition_for(0)
        });
        let events = [keyed_event(0), keyed_event(other_partition_key.expect("another partition"))];
        let candidates = CandidatePartitions::new(&row, &events, 0);
        assert_eq!(
            (candidates.current_candidate, candidates.previous_partitions),
            (None, vec![CandidatePartition { partition: Partition(0), stream_partition_count: 1 }])
        );
    }

    #[test]
    fn explicit_partition_has_no_former_candidates() {
        let events = [v1::Event { partition: Some(3), ..keyed_event(1) }];
        let candidates = CandidatePartitions::new(&stream_row(8, &[4]), &events, 0);
        assert!(candidates.has_explicit_partition && candidates.previous_partitions.is_empty());
        assert_eq!(candidates.current_candidate.expect("one").partition, Partition(3));
    }
}
