//! Test harness that runs a node's shards on a simulated disk and an in-memory index, across process restarts.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec, Event, IdempotentProducer, ProducerSequence};
use meridian_shard::{
    NoopPeerTransport, RequestId, ShardHost, ShardHostConfig, ShardPlacementView, ShardPublishRequest,
    SingleNodePlacement,
};
use meridian_storage::index::{Index, MemoryKeyValueStore};
use meridian_storage::{
    ChainHash, DiskIdentity, Frame, FrameHeader, FrameKind, RecoveredVolume, SimDisk, Volume, VolumeConfig,
    VolumeError, VolumeWriter, WriterConfig, WriterHandle,
};
use meridian_types::{
    Boot, ClusterUuid, DiskUuid, Hlc, LogEpoch, NodeId, Offset, Origin, Partition, ProducerEpoch, ProducerId,
    RegionId, Seq, ShardId, ShardNo, StreamId, SystemClock, TenantId, shard_of,
};
use parking_lot::Mutex;
use tokio::sync::watch;

pub const STREAM: StreamId = StreamId(1);
pub const LOCAL_ORIGIN: Origin = Origin::first(RegionId(1));
/// A shard of another region, which this node mirrors.
pub const MIRROR_SHARD: ShardId = ShardId { origin: Origin::first(RegionId(2)), no: ShardNo(5) };
pub const SHARD_COUNT: u16 = 2;
const LOCAL_NODE: NodeId = NodeId(1);
pub const VOLUME_CONFIG: VolumeConfig = VolumeConfig {
    file_bytes: 64 << 10,
    max_round_bytes: 16 << 10,
    spare_file_count: 1,
    disk_reserve_bytes: 0,
};

/// The simulated node's disk, index store and settings, which survive a restart.
pub struct SimNode {
    pub disk: SimDisk,
    pub kv: Arc<MemoryKeyValueStore>,
    pub boot_count: u64,
    /// The current origin (region id and incarnation) of the node's region.
    pub local_origin: Origin,
    /// Creates the shard placement policy each time the node starts.
    pub placement: fn(SingleNodePlacement) -> Arc<dyn ShardPlacementView>,
    /// Idle time after which the seq of the last applied frame is written to the volume.
    pub applied_mark_delay: Duration,
    /// Idle time after which the writer appends an empty write round, as proof that the previous write was synced.
    pub writer_idle_delay: Duration,
    /// Disk space that the volume keeps free.
    pub reserve_bytes: u64,
    pub file_bytes: u64,
    /// Numbers of the shards that the node must not store any more.
    pub erased_shards: Arc<Mutex<Vec<ShardNo>>>,
    /// Whether shards replay whole frames from the disk, instead of the prefixes that recovery kept.
    pub replays_whole_frames: bool,
}

/// One run of the node, from start to shutdown or crash.
pub struct NodeProcess {
    pub host: Arc<ShardHost>,
    pub index: Arc<Index>,
    pub recovery: RecoveredVolume,
    pub writer: WriterHandle,
    writer_thread: JoinHandle<()>,
    /// Becomes true when the disk has failed.
    pub disk_failed: watch::Receiver<bool>,
    /// Fatal errors other than a disk failure, collected here instead of exiting the process.
    fatal_errors: Arc<Mutex<Vec<String>>>,
}

impl SimNode {
    pub fn new(seed: u64) -> Self {
        let disk = SimDisk::new(seed);
        DiskIdentity::format_disk_with_secret(
            &disk,
            ClusterUuid::default(),
            LOCAL_NODE,
            DiskUuid::default(),
            [7; 16],
        )
        .expect("an empty disk should be formattable");
        Self {
            disk,
            kv: Arc::new(MemoryKeyValueStore::new()),
            boot_count: 0,
            local_origin: LOCAL_ORIGIN,
            placement: |sole_replica| Arc::new(sole_replica),
            applied_mark_delay: Duration::from_secs(3600),
            writer_idle_delay: Duration::from_millis(1),
            reserve_bytes: VOLUME_CONFIG.disk_reserve_bytes,
            file_bytes: VOLUME_CONFIG.file_bytes,
            erased_shards: Arc::default(),
            replays_whole_frames: false,
        }
    }

    /// Starts a process on the current runtime. Returns `None` if the disk failed during startup.
    pub fn start(&mut self) -> Option<NodeProcess> {
        self.boot_count += 1;
        let index = Arc::new(Index::open(self.kv.clone()).expect("an index"));
        let applied_seq_of =
            |shard| index.last_applied_frame(shard).expect("a mark").map_or(Seq::ZERO, |mark| mark.seq);
        let config = VolumeConfig {
            disk_reserve_bytes: self.reserve_bytes,
            file_bytes: self.file_bytes,
            ..VOLUME_CONFIG
        };
        let (volume, mut recovery) = match Volume::open(Arc::new(self.disk.clone()), config, &applied_seq_of)
        {
            Ok(open_result) => open_result,
            Err(VolumeError::Io { .. }) => return None,
            Err(error) => panic!("{error}"),
        };
        if self.replays_whole_frames {
            recovery.frame_prefixes = Default::default();
        }
        let reader = volume.reader();
        let (failed_tx, disk_failed) = watch::channel(false);
        let config =
            WriterConfig { idle_time_before_empty_round: self.writer_idle_delay, ..WriterConfig::default() };
        let on_fatal = Box::new(move |_| {
            failed_tx.send_replace(true);
        });
        let (writer, writer_thread) = VolumeWriter::spawn(volume, config, on_fatal).expect("two threads");
        let fatal_errors = Arc::new(Mutex::new(Vec::new()));
        let shared_fatal_errors = fatal_errors.clone();
        let erased_shards = self.erased_shards.clone();
        let open_result = ShardHost::open(
            ShardHostConfig {
                local_node: LOCAL_NODE,
                boot_count: Boot(self.boot_count),
                local_origin: self.local_origin,
                shard_count: SHARD_COUNT,
                tail_cache_bytes: 2_000,
                max_cached_producers: 4,
                index_flush_interval: Duration::from_secs(3600),
                applied_seq_write_delay: self.applied_mark_delay,
            },
            index.clone(),
            reader,
            writer.clone(),
            Arc::new(SystemClock),
            (self.placement)(SingleNodePlacement { node: LOCAL_NODE, boot_count: Boot(self.boot_count) }),
            Arc::new(NoopPeerTransport),
            Arc::new(|_| 0),
            Arc::new(move |no| erased_shards.lock().contains(&no)),
            recovery.clone(),
            Arc::new(move |message| shared_fatal_errors.lock().push(message)),
            None,
        );
        let Ok(host) = open_result else {
            // Stop the writer, so that it cannot touch the disk after the next process starts.
            writer.shutdown();
            writer_thread.join().expect("the writer");
            return None;
        };
        Some(NodeProcess {
            host: Arc::new(host),
            index,
            recovery,
            writer,
            writer_thread,
            disk_failed,
            fatal_errors,
        })
    }

    /// Shuts a process down cleanly, so that the volume records that its last write was synced. The index reverts to
    /// its last flush. The process's runtime must already be dropped.
    pub fn shut_down(&mut self, process: NodeProcess) {
        let NodeProcess { host, writer, writer_thread, fatal_errors, index, .. } = process;
        drop((host, index));
        writer.shutdown();
        writer_thread.join().expect("the writer");
        assert!(fatal_errors.lock().is_empty(), "{:?}", fatal_errors.lock());
        self.kv.crash();
    }

    /// Kills a process during its next disk operation. The index reverts to its last flush. The process's runtime must
    /// already be dropped, and the caller then decides whether the disk loses power.
    pub fn kill(&mut self, process: NodeProcess) {
        if !self.disk.has_crashed() {
            self.disk.crash_at_operation(self.disk.op_count() + 1);
        }
        self.shut_down(process);
    }
}

impl NodeProcess {
    /// Waits until every shard is ready or damaged. Returns `false` if the disk failed first.
    pub async fn wait_ready(&self) -> bool {
        for shard in self.host.all_shards() {
            let mut progress_rx = shard.watch_progress();
            let mut disk_failed_rx = self.disk_failed.clone();
            tokio::select! {
                result = progress_rx.wait_for(|p| p.accepts_writes || p.is_in_doubt) => {
                    result.expect("a task");
                }
                _ = disk_failed_rx.wait_for(|disk_failed_rx| *disk_failed_rx) => return false,
            }
        }
        true
    }

    /// Awaits `future`, or returns `None` if the disk fails first.
    pub async fn unless_disk_fails<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut disk_failed_rx = self.disk_failed.clone();
        tokio::select! {
            output = future => Some(output),
            _ = disk_failed_rx.wait_for(|disk_failed_rx| *disk_failed_rx) => None,
        }
    }
}

/// Creates the runtime for one process.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime")
}

/// Returns a partition that maps to the local shard `shard_no`.
pub fn partition_in_shard(shard_no: u16) -> Partition {
    (0..)
        .map(Partition)
        .find(|&partition| shard_of(STREAM, partition, SHARD_COUNT) == ShardNo(shard_no))
        .expect("one")
}

pub fn local_shard(shard_no: u16) -> ShardId {
    ShardId { origin: LOCAL_ORIGIN, no: ShardNo(shard_no) }
}

/// Builds an idempotent publish request whose events are derived from `partition` and `sequence`.
pub fn build_publish(
    partition: Partition,
    sequence: i32,
    event_count: u32,
    padding_bytes: usize,
) -> ShardPublishRequest {
    let producer = IdempotentProducer {
        id: ProducerId(i64::from(partition.0) + 100),
        epoch: ProducerEpoch(0),
        base_sequence: ProducerSequence::new(sequence).expect("a sequence"),
    };
    let mut builder = BatchBuilder::new(Codec::None).with_producer(producer);
    for i in 0..event_count {
        let mut value = format!("{partition} {sequence} {i} ").into_bytes();
        value.resize(value.len() + padding_bytes, b'.');
        builder.push(&Event { value: Some(Bytes::from(value)), ..Event::default() }).expect("a small event");
    }
    ShardPublishRequest {
        request_id: RequestId(0),
        tenant: TenantId::DEFAULT,
        stream: STREAM,
        partition,
        batch: builder.build().expect("a small batch"),
        event_count,
        producer: Some(producer),
        partitioning: None,
        position: None,
        keys: None,
    }
}

/// Returns the log of [`MIRROR_SHARD`], as its origin committed it.
pub fn origin_frames(count: u64) -> Vec<Frame> {
    let mut frames: Vec<Frame> = Vec::new();
    for seq in 1..=count {
        let header_fields = FrameHeader {
            kind: FrameKind::Tick,
            origin: MIRROR_SHARD.origin,
            shard: MIRROR_SHARD.no,
            seq: Seq(seq),
            log_epoch: LogEpoch(1),
            hlc: Hlc(seq),
            tenant: TenantId(0),
            stream: StreamId(0),
            partition: Partition(0),
            base_offset: Offset::ZERO,
            event_count: 0,
            payload_len: 0,
            payload_crc: 0,
            extension: Default::default(),
            chain_hash: ChainHash::GENESIS,
        };
        let previous_chain_hash = frames.last().map_or(ChainHash::GENESIS, |frame| frame.header.chain_hash);
        frames.push(Frame::build(header_fields, previous_chain_hash, Bytes::from(vec![seq as u8; 200])));
    }
    frames
}
