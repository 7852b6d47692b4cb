//! Tests that a new home detects retries, even if its node lacks the old home's lane or has batches past a cut.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;

use meridian_batch::{
    BatchBuilder, Codec, Event, FORWARDED_BATCH_EPOCH, IdempotentProducer, is_after_home_revision,
    with_offset_and_epoch,
};
use meridian_shard::retry_rows::{parse_retry_row, retry_rows_prefix};
use meridian_shard::{
    KeyPartitioning, LaneProducerState, PublishRejection, ShardElectionResult, ShardPlacementView,
    ShardPublishRequest, SingleNodePlacement, StreamWriteState, read_producer_state,
};
use meridian_storage::StateRow;
use meridian_storage::index::{ProducerState, RecentProducerBatch};
use meridian_storage::partition_barrier::move_fence_rows;
use meridian_types::home::{Move, StreamHome};
use meridian_types::{
    Cursor, Hlc, Lane, LeaderEpoch, LogEnd, Offset, Origin, ProducerEpoch, RegionId, Seq, ShardId, StreamId,
    Timestamp,
};

use crate::node::{
    LOCAL_ORIGIN, NodeProcess, STREAM, SimNode, build_publish, local_shard, partition_in_shard, runtime,
};

const OLD_HOME: Origin = Origin::first(RegionId(9));

/// A placement in which each stream's home moved to this region after one event.
struct MovedHomePlacement(SingleNodePlacement);

impl ShardPlacementView for MovedHomePlacement {
    fn try_self_election(
        &self,
        shard: ShardId,
        promised: LeaderEpoch,
        end: LogEnd,
    ) -> Option<ShardElectionResult> {
        self.0.try_self_election(shard, promised, end)
    }

    fn home(&self, stream: StreamId) -> Option<Arc<StreamHome>> {
        let (mut home, mut cut) = (StreamHome::new(OLD_HOME, false), Cursor::start(stream));
        cut.set(OLD_HOME, partition_in_shard(0), Offset(1));
        home.begin_move(Move { to: local_shard(0).origin.region, is_forced: false });
        home.finish_move(local_shard(0).origin, &cut, Timestamp(1));
        Some(Arc::new(home))
    }
}

#[test]
fn batches_wait_in_order_for_the_state_of_their_producer() {
    let (mut node, runtime) = (SimNode::new(32), runtime());
    node.placement = |sole_replica| Arc::new(MovedHomePlacement(sole_replica));
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard =
            process.host.local_shard(STREAM, partition_in_shard(0)).expect("the local shard should be open");
        let batch = |sequence| build_publish(partition_in_shard(0), sequence, 1, 10);
        let lookups = process.host.producer_lookups();

        let rejected = shard.begin_publish(batch(0)).await.unwrap();
        drop(lookups.receive().await);
        assert!(matches!(rejected.await.unwrap(), Err(PublishRejection::NotLeader)));

        let retry = shard.begin_publish(batch(0)).await.unwrap();
        let next = shard.begin_publish(batch(1)).await.unwrap();
        let lookup = lookups.receive().await.unwrap();
        assert_eq!((lookup.lane.origin, lookup.cut), (OLD_HOME, Offset(1)));
        let original = RecentProducerBatch {
            first_sequence: 0,
            last_sequence: 0,
            base_offset: Offset::ZERO,
            seq: Seq(2),
            hlc: Hlc(1),
        };
        let state = Some(ProducerState { epoch: batch(0).producer.unwrap().epoch, batches: vec![original] });
        lookup.reply.send(LaneProducerState { origin: OLD_HOME, state, is_complete: true }).unwrap();
        let (retry, next) = (retry.await.unwrap().unwrap(), next.await.unwrap().unwrap());
        assert_eq!((retry.lane.origin, retry.is_duplicate), (OLD_HOME, true));
        assert_eq!((next.base_offset, next.is_duplicate), (Offset::ZERO, false));
        process
    });
    drop(runtime);
    node.shut_down(process);
}

#[test]
fn batches_record_the_home_revision_and_a_fence_stops_a_stale_leader() {
    let (mut node, partition) = (SimNode::new(34), partition_in_shard(0));
    // The catalog stays at revision 2. Each leader leaves the next revision's fence to its successor.
    node.placement = |sole_replica| Arc::new(MovedHomePlacement(sole_replica));
    for fenced_revision in 1..=3 {
        let process = runtime().block_on(async {
            let process = node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            let shard = process.host.local_shard(STREAM, partition).unwrap();
            let mut builder = BatchBuilder::new(Codec::None);
            builder.push(&Event::default()).unwrap();
            let batch = builder.build().unwrap();
            let request = ShardPublishRequest { batch, producer: None, ..build_publish(partition, 0, 1, 0) };
            let tenant = request.tenant;
            let result = shard.begin_publish(request).await.unwrap().await.unwrap();
            assert_eq!(result.err(), (fenced_revision == 3).then_some(PublishRejection::NotLeader));

            let rows = StateRow::encode_all(&move_fence_rows(STREAM, fenced_revision + 1, &[]));
            let seq = shard.store_state_rows(tenant, rows).await.unwrap().seq;
            shard.watch_progress().wait_for(|progress| progress.applied_seq >= seq).await.unwrap();
            let lane = Lane { stream: STREAM, partition, origin: LOCAL_ORIGIN };
            let frames = process.host.reader().lane_frames(lane, Offset::ZERO, 1).unwrap().frames;
            assert_eq!([1, 2].map(|known| is_after_home_revision(&frames[0].payload, known)), [true, false]);
            process
        });
        node.shut_down(process);
    }
}

/// A placement in which each stream is an ordered stream that had its home in this region.
struct FormerHomePlacement(SingleNodePlacement);

impl ShardPlacementView for FormerHomePlacement {
    fn try_self_election(
        &self,
        shard: ShardId,
        promised: LeaderEpoch,
        end: LogEnd,
    ) -> Option<ShardElectionResult> {
        self.0.try_self_election(shard, promised, end)
    }

    fn write_state(&self, _: StreamId) -> StreamWriteState {
        let former_home = Some(Arc::new(StreamHome::new(LOCAL_ORIGIN, false)));
        StreamWriteState { home: None, former_home, revision: 2, is_converting: false }
    }
}

#[test]
fn former_home_rejects_a_delayed_forwarded_batch() {
    let (mut node, partition) = (SimNode::new(39), partition_in_shard(0));
    node.placement = |sole_replica| Arc::new(FormerHomePlacement(sole_replica));
    let process = runtime().block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let (shard, local) =
            (process.host.local_shard(STREAM, partition).unwrap(), build_publish(partition, 0, 1, 0));
        let mut builder = BatchBuilder::new(Codec::None);
        builder.push(&Event::default()).unwrap();
        let batch = with_offset_and_epoch(builder.build().unwrap(), Offset::ZERO, FORWARDED_BATCH_EPOCH);
        let forwarded = ShardPublishRequest { batch, ..local.clone() };
        for (request, rejection) in [(forwarded, Some(PublishRejection::NotLeader)), (local, None)] {
            assert_eq!(shard.begin_publish(request).await.unwrap().await.unwrap().err(), rejection);
        }
        process
    });
    node.shut_down(process);
}

/// A placement in which each stream's home was forced to this region before any event was mirrored.
struct ForcedHomePlacement(SingleNodePlacement);

impl ShardPlacementView for ForcedHomePlacement {
    fn try_self_election(
        &self,
        shard: ShardId,
        promised: LeaderEpoch,
        end: LogEnd,
    ) -> Option<ShardElectionResult> {
        self.0.try_self_election(shard, promised, end)
    }

    fn home(&self, stream: StreamId) -> Option<Arc<StreamHome>> {
        let mut home = StreamHome::new(OLD_HOME, false);
        home.begin_move(Move { to: LOCAL_ORIGIN.region, is_forced: true });
        home.finish_move(LOCAL_ORIGIN, &Cursor::start(stream), Timestamp(1));
        Some(Arc::new(home))
    }

    fn partitions_for_barrier(&self, _: StreamId) -> Option<(u32, bool)> {
        Some((64, false))
    }
}

#[test]
fn only_the_first_stored_batches_of_a_producer_get_retry_rows() {
    let (mut node, partition) = (SimNode::new(35), partition_in_shard(0));
    node.placement = |sole_replica| Arc::new(ForcedHomePlacement(sole_replica));
    let process = runtime().block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard = process.host.local_shard(STREAM, partition).unwrap();
        let prefix =
            retry_rows_prefix(Lane { stream: STREAM, partition, origin: LOCAL_ORIGIN }, Offset::ZERO);
        let outdated = KeyPartitioning { assumed_partitions: 1, ..KeyPartitioning::new(64) };
        for (sequences, partitioning, row_count) in
            [(0..1, Some(outdated), 0), (0..2, None, 2), (0..2, None, 2), (2..8, None, 5)]
        {
            for sequence in sequences {
                let request =
                    ShardPublishRequest { partitioning, ..build_publish(partition, sequence, 1, 0) };
                let result = shard.begin_publish(request).await.unwrap().await.unwrap();
                assert_eq!(result.is_ok(), partitioning.is_none());
            }
            let appended = shard.appended_seq().await.unwrap();
            shard.watch_progress().wait_for(|progress| progress.applied_seq >= appended).await.unwrap();
            let rows = process.host.reader().state_rows(shard.id, &prefix, None, 10).unwrap();
            let offsets: Vec<_> = rows.iter().map(|row| parse_retry_row(row).unwrap().0).collect();
            assert_eq!(offsets, (0..row_count).map(Offset).collect::<Vec<_>>());
        }
        process
    });
    node.shut_down(process);
}

#[test]
fn gap_is_not_accepted_behind_a_batch_with_outdated_partitions() {
    let (mut node, partition) = (SimNode::new(37), partition_in_shard(0));
    node.placement = |sole_replica| Arc::new(ForcedHomePlacement(sole_replica));
    let process = runtime().block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let shard = process.host.local_shard(STREAM, partition).unwrap();
        let outdated = Some(KeyPartitioning { assumed_partitions: 1, ..KeyPartitioning::new(64) });
        let abandoned = Some(KeyPartitioning { assumed_partitions: 0, ..KeyPartitioning::new(64) });
        // Batch 6 is stored only once it is retried without batch 5, and without an attempt to abandon it.
        for (sequence, partitioning, is_stored) in [
            (5, outdated, false),
            (6, None, false),
            (5, outdated, false),
            (6, None, false),
            (6, abandoned, false),
            (6, None, false),
            (6, None, true),
        ] {
            let request = ShardPublishRequest { partitioning, ..build_publish(partition, sequence, 1, 0) };
            assert_eq!(shard.begin_publish(request).await.unwrap().await.unwrap().is_ok(), is_stored);
        }
        process
    });
    node.shut_down(process);
}

thread_local! {
    /// The cut of the local lane and the end of its tail, once the home has left and returned. Shards run on the test's thread.
    static TAIL: Cell<Option<(Offset, Offset)>> = const { Cell::new(None) };
}

/// A failover domain whose home is this region. No producer writes in the other home.
struct DomainPlacement(SingleNodePlacement);

impl ShardPlacementView for DomainPlacement {
    fn try_self_election(
        &self,
        shard: ShardId,
        promised: LeaderEpoch,
        end: LogEnd,
    ) -> Option<ShardElectionResult> {
        self.0.try_self_election(shard, promised, end)
    }

    fn home(&self, stream: StreamId) -> Option<Arc<StreamHome>> {
        let (mut home, mut ends) = (StreamHome::new(LOCAL_ORIGIN, true), Cursor::start(stream));
        if let Some((cut, tail_end)) = TAIL.get() {
            for (origin, end) in [(OLD_HOME, cut), (LOCAL_ORIGIN, tail_end)] {
                ends.set(LOCAL_ORIGIN, partition_in_shard(0), end);
                home.begin_move(Move { to: origin.region, is_forced: true });
                home.finish_move(origin, &ends, Timestamp(1));
            }
        }
        Some(Arc::new(home))
    }

    fn domain_term(&self, _: StreamId) -> Option<u64> {
        Some(1)
    }

    fn quarantined_ranges(&self, lane: Lane) -> Vec<Range<Offset>> {
        TAIL.get().filter(|_| lane.origin == LOCAL_ORIGIN).map(|(cut, end)| cut..end).into_iter().collect()
    }
}

/// Publishes one event and answers its lookups. Returns its offset, and whether it is a duplicate.
async fn publish(process: &NodeProcess, epoch: i16, sequence: i32) -> Result<(u64, bool), PublishRejection> {
    let request = build_publish(partition_in_shard(0), sequence, 1, 0);
    let producer = IdempotentProducer { epoch: ProducerEpoch(epoch), ..request.producer.unwrap() };
    let mut builder = BatchBuilder::new(Codec::None).with_producer(producer);
    builder.push(&Event::default()).unwrap();
    let request =
        ShardPublishRequest { batch: builder.build().unwrap(), producer: Some(producer), ..request };
    let shard = process.host.local_shard(STREAM, partition_in_shard(0)).unwrap();
    let appended = shard.appended_seq().await.unwrap();
    shard.watch_progress().wait_for(|progress| progress.applied_seq >= appended).await.unwrap();
    let mut reply = shard.begin_publish(request).await.unwrap();
    loop {
        let lookup = tokio::select! {
            reply = &mut reply => return reply.unwrap().map(|ack| (ack.base_offset.0, ack.is_duplicate)),
            lookup = process.host.producer_lookups().receive() => lookup.unwrap(),
        };
        let state = read_producer_state(&process.host.reader(), lookup.lane, lookup.producer, &lookup.filter)
            .unwrap();
        lookup
            .reply
            .send(LaneProducerState { origin: lookup.lane.origin, state, is_complete: true })
            .unwrap();
    }
}

fn run_in_domain(node: &mut SimNode, test: impl AsyncFnOnce(&NodeProcess)) {
    node.placement = |sole_replica| Arc::new(DomainPlacement(sole_replica));
    let process = runtime().block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        assert_eq!(
            publish(&process, 0, 0).await,
            Err(PublishRejection::NotLeader),
            "the catalog may be stale"
        );
        for shard in process.host.all_shards() {
            shard.notify_catalog_synced(shard.progress().leader_epoch.unwrap()).await;
        }
        test(&process).await;
        process
    });
    node.shut_down(process);
}

#[test]
fn quarantined_batches_do_not_count_before_or_after_a_restart() {
    for (cut, tail_length, bumps_epoch) in
        [(2_i32, 1_i32, false), (2, 3, false), (2, 12, false), (0, 7, false), (2, 2, true)]
    {
        let (mut node, end) = (SimNode::new(33), (cut + tail_length) as u64 + u64::from(bumps_epoch));
        let retry_all = async |process: &NodeProcess, is_second_retry: bool| {
            for sequence in 0..cut {
                assert_eq!(publish(process, 0, sequence).await, Ok((sequence as u64, true)));
            }
            assert_eq!(publish(process, 0, cut).await, Ok((end, is_second_retry)));
            assert_eq!(publish(process, 0, cut + 1).await, Ok((end + 1, is_second_retry)));
        };
        TAIL.set(None);
        run_in_domain(&mut node, async |process| {
            for sequence in 0..cut + tail_length {
                publish(process, 0, sequence).await.unwrap();
            }
            if bumps_epoch {
                publish(process, 1, 0).await.unwrap();
            }
            TAIL.set(Some((Offset(cut as u64), Offset(end))));
            for _ in 0..2 {
                assert!(publish(process, 0, cut + 1).await.is_err(), "a gap is never accepted");
            }
            retry_all(process, false).await;
        });
        run_in_domain(&mut node, async |process| {
            retry_all(process, true).await;
            assert_eq!(publish(process, 1, 0).await, Ok((end + 2, false)));
            assert!(matches!(
                publish(process, 0, cut + 2).await,
                Err(PublishRejection::ProducerFenced { .. })
            ));
        });
    }
}
