//! Idempotent Publish: a producer's batch is stored once however often it is sent, even if partitions were added in
//! between.
//!
//! For as long as a retry may arrive, the original is looked up in the partitions to which the keys mapped before.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{Limits, decode};
use meridian_metadata::catalog::StreamRow;
use meridian_shard::{Ack, Choice, Reject};
use meridian_types::{Partition, partition_for_key};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::publish::batch::{Awaited, BatchMemory, CheckedBatch, Sender};
use meridian_reads::lane_read::read_with_room;

/// The partition of an event. `keyless` chooses for events that name neither a partition nor a key.
pub(crate) fn partition_of(event: &v1::Event, keyless: u32, partitions: u32) -> Partition {
    match (event.partition, &event.key) {
        (Some(partition), _) => Partition(partition),
        (None, Some(key)) => partition_for_key(key, partitions),
        (None, None) => Partition(keyless % partitions),
    }
}

/// The partition to which all events of a publish map when the stream has `partition_count` partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Candidate {
    partition: Partition,
    among: u32,
}

/// The partition of an idempotent publish, and those that it would have had before partitions were added.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Candidates {
    /// `None` if the events map to several partitions, which is rejected.
    now: Option<Candidate>,
    /// The former partitions, newest first and without duplicates.
    before: Vec<Candidate>,
    /// Whether the request specifies the partition.
    is_named: bool,
}

impl Candidates {
    pub fn new(row: &StreamRow, events: &[v1::Event], keyless: u32) -> Self {
        let candidate = |among: u32| {
            let mut partitions = events.iter().map(|event| partition_of(event, keyless, among));
            let partition = partitions.next()?;
            partitions.all(|other| other == partition).then_some(Candidate { partition, among })
        };
        let now = candidate(row.settings.partitions);
        let mut before: Vec<Candidate> = Vec::new();
        for earlier in row.grown_from.iter().rev().filter_map(|among| candidate(*among)) {
            if now.iter().chain(&before).all(|known| known.partition != earlier.partition) {
                before.push(earlier);
            }
        }
        Self { now, before, is_named: events.iter().all(|event| event.partition.is_some()) }
    }
}

/// Publishes the batch, unless one of the candidate partitions has it already.
///
/// # Errors
/// The batch was not stored, or its outcome is unknown at the deadline.
pub(crate) async fn publish_once(
    gateway: &Gateway,
    row: &StreamRow,
    candidates: Candidates,
    batch: Bytes,
    awaited: Awaited,
    mut room: BatchMemory,
) -> Result<v1::PublishedBatch, ApiError> {
    gateway.admit_publish(row, &batch)?;
    let of = row.settings.partitions;
    if let Some(Candidate { partition, among }) = candidates.now
        && !candidates.before.is_empty()
        && !gateway.grown_streams().may_bring_retries(row, Instant::now())
    {
        let choice = (!candidates.is_named).then_some(Choice { among, of, goes_on: false });
        let asked =
            gateway.check_admitted(row, partition, batch.clone(), awaited, room, Sender::Client(choice))?;
        let mut begun = gateway.queue_in_time(asked).await?;
        match gateway.outcome(&mut begun).await? {
            // The batch may continue a sequence that its producer started in the key's former partition.
            Err(Reject::ProducerExpired) => room = begun.give_back(),
            result => return gateway.finish_acknowledged(&begun, result).await.map_err(just_grown),
        }
    }
    let mut goes_on = false;
    for Candidate { partition, among } in candidates.before {
        if !gateway.region().looks_up(gateway.host().home_shard_id(row.id, partition)) {
            continue;
        }
        let choice = Some(Choice { among, of, goes_on: false });
        let asked =
            gateway.check_admitted(row, partition, batch.clone(), awaited, room, Sender::Client(choice))?;
        match look_up(gateway, asked).await? {
            Lookup::Here(published) => return Ok(published),
            Lookup::Not { is_next, held } => {
                goes_on |= is_next;
                room = held;
            }
        }
    }
    let Candidate { partition, among } = candidates.now.ok_or_else(|| {
            let message = "a publish request with a producer session must go to one partition: specify `partition`, or \
             send one request per partition";
            ApiError::new(Reason::InvalidArgument, message)
        })?;
    let choice = (!candidates.is_named).then_some(Choice { among, of, goes_on });
    let checked = gateway.check_admitted(row, partition, batch, awaited, room, Sender::Client(choice))?;
    gateway.finish_publish(gateway.queue_in_time(checked).await?).await.map_err(just_grown)
}

/// Looks for a batch in a former partition of its keys, without ever storing it there.
async fn look_up(gateway: &Gateway, asked: CheckedBatch) -> Result<Lookup, ApiError> {
    let batch = asked.publish.batch.clone();
    let mut begun = gateway.queue_in_time(asked).await?;
    match gateway.outcome(&mut begun).await? {
        Err(Reject::PartitionsChanged { is_next, .. }) => {
            Ok(Lookup::Not { is_next, held: begun.give_back() })
        }
        Ok(ack) if ack.duplicate && !is_at(gateway, &ack, batch).await? => {
            Ok(Lookup::Not { is_next: false, held: begun.give_back() })
        }
        result => gateway.finish_acknowledged(&begun, result).await.map(Lookup::Here),
    }
}

/// Returns whether the events at the acknowledged offset are those of `batch`. A client that numbers each partition's
/// events from 0 may use the same sequence for different events.
async fn is_at(gateway: &Gateway, ack: &Ack, batch: Bytes) -> Result<bool, ApiError> {
    let (lane, at) = (ack.lane, ack.base_offset);
    let Some(shard) = gateway.reads().shard_of(lane) else { return Ok(true) };
    let here = |_| read_with_room(&gateway.budgets().delivery, 1, || gateway.reads().read_here(lane, at, 1));
    let there = async |node, _| {
        let read = || gateway.reads().peers().read_lane(node, lane, at, 1);
        Ok((read_with_room(&gateway.budgets().delivery, 1, read).await?, BTreeSet::new()))
    };
    let read = gateway.reads().gather_all([shard], here, there).await?;
    let mut found = read.iter().flat_map(|(batches, ..)| batches);
    Ok(found.find(|found| found.base == at).is_none_or(|found| are_the_same(found.batch.clone(), batch)))
}

/// Makes PARTITIONS_CHANGED retryable. It means that the partition's leader knows of more partitions than this node.
fn just_grown(error: ApiError) -> ApiError {
    if error.reason != Reason::PartitionsChanged {
        return error;
    }
    let message = "cannot publish the events: partitions were just added to the stream, and this node has not applied \
     the change yet. Try again; nothing was stored";
    ApiError::new(Reason::NotReady, message).retry_after(Duration::from_millis(100))
}

/// Returns whether two batches have the same events. Timestamps are ignored, because they may be the time of the
/// attempt.
fn are_the_same(one: Bytes, other: Bytes) -> bool {
    let events = |batch| decode(batch, &Limits::STORED).map(|all| all.map(|record| record.event));
    let (Ok(one), Ok(other)) = (events(one), events(other)) else { return false };
    one.map(|event| (event.key, event.value, event.headers))
        .eq(other.map(|event| (event.key, event.value, event.headers)))
}

enum Lookup {
    Here(v1::PublishedBatch),
    /// `is_next` is true if the batch's sequence would have been its producer's next in that partition.
    Not {
        is_next: bool,
        held: BatchMemory,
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
            grown_from: grown_from.to_vec(),
        }
    }

    fn keyed(key: u64) -> v1::Event {
        v1::Event { key: Some(Bytes::from(format!("key{key}"))), ..v1::Event::default() }
    }

    #[test]
    fn a_publish_is_looked_for_wherever_its_keys_were_once_a_partition() {
        let row = row(12, &[1, 2, 4]);
        for key in 0..100 {
            let events = [keyed(key), keyed(key)];
            let candidates = Candidates::new(&row, &events, 0);
            let of = |among| partition_for_key(events[0].key.as_ref().expect("a key"), among);
            let mut expected = vec![of(12)];
            for among in [4, 2, 1] {
                if !expected.contains(&of(among)) {
                    expected.push(of(among));
                }
            }
            let found: Vec<Partition> = candidates
                .now
                .iter()
                .chain(&candidates.before)
                .map(|candidate| candidate.partition)
                .collect();
            assert_eq!(found, expected);
        }
    }

    /// While the stream had one partition, all keys shared it.
    #[test]
    fn keys_that_were_together_once_are_looked_for_there_alone() {
        let row = row(8, &[1, 8]);
        let other = (1..).find(|key| {
            let of = |key| partition_of(&keyed(key), 0, 8);
            of(*key) != of(0)
        });
        let events = [keyed(0), keyed(other.expect("another partition"))];
        let candidates = Candidates::new(&row, &events, 0);
        assert_eq!(
            (candidates.now, candidates.before),
            (None, vec![Candidate { partition: Partition(0), among: 1 }])
        );
    }

    #[test]
    fn a_named_partition_is_the_same_however_many_there_are() {
        let events = [v1::Event { partition: Some(3), ..keyed(1) }];
        let candidates = Candidates::new(&row(8, &[4]), &events, 0);
        assert!(candidates.is_named && candidates.before.is_empty());
        assert_eq!(candidates.now.expect("one").partition, Partition(3));
    }
}
