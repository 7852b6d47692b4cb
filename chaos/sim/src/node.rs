//! A simulated node: its persistent state and its running process.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use meridian_driver::Heartbeat;
use meridian_metadata::catalog::Catalog;
use meridian_metadata::placement::Placement;
use meridian_mirror::{ConnectionId, DurableMarks, Feed, LinkConnections};
use meridian_shard::checkpoint_queue::CheckpointQueue;
use meridian_shard::{
    LogPoint, LogReader, ReadError, RecoveredReplicaState, Replica, ShardKind, ShardOpenPlan, ShardTotals,
    frame_index_update,
};
use meridian_storage::index::{FrameIndexUpdate, Index, IndexError, MemoryKeyValueStore};
use meridian_storage::volume::UnsureShards;
use meridian_storage::{
    Disk, DiskIdentity, DroppedFrameRun, Frame, FrameKind, FrameLocation, RecoveredShard, RecoveredVolume,
    ReplayPoint, SimDisk, Volume, VolumeConfig, VolumeEntry, VolumeError,
};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{
    Boot, ClusterUuid, DiskUuid, Hlc, LeaderEpoch, NodeId, Offset, Origin, Partition, Seq, ShardId, StreamId,
    Timestamp,
};
use uuid::Uuid;

use crate::check::InvariantCheckers;
use crate::check::stored::StoredLog;
use crate::compactor::SimCompactor;
use crate::host::{ShardHost, UnappliedFrame};
use crate::write_queue::WriteQueue;

/// Number of idempotent producers that a shard caches. Small, so that lookups reach the index.
const MAX_CACHED_PRODUCERS: usize = 3;
pub const CLUSTER_UUID: ClusterUuid = ClusterUuid(Uuid::from_u128(7));

/// The state of a node that survives process restarts.
pub struct Node {
    pub id: NodeId,
    /// Index of the node's region.
    pub region: usize,
    pub disk: SimDisk,
    pub index_store: Arc<MemoryKeyValueStore>,
    pub boot_count: u64,
    pub clock_skew_ms: i64,
    /// Model of the logs synced to this node's disk, for the checkers.
    pub stored_logs: BTreeMap<ShardId, StoredLog>,
    /// The node's view of its region's placement, after `applied_placement_commands` commands.
    pub placement: Placement,
    pub applied_placement_commands: usize,
    /// The node's copy of the catalog, to which the first `applied_catalog_entries` commands have been applied.
    pub catalog: Catalog,
    pub applied_catalog_entries: usize,
    /// Origin under which the node's process writes.
    pub origin: Origin,
    pub placement_group: usize,
    pub process: Option<Process>,
    /// Like `stored_logs`, but including the entries that were being written when the process stopped.
    pub logs_with_unfinished_writes: BTreeMap<ShardId, StoredLog>,
    /// Like `logs_with_unfinished_writes`, but with only the first of two unfinished write rounds. Empty unless two
    /// were in flight.
    pub logs_with_first_unfinished_round: BTreeMap<ShardId, StoredLog>,
    /// The simulated time, in microseconds, until which the process is paused.
    pub frozen_until_us: u64,
    /// Whether the disk has no space for another file.
    pub is_disk_full: bool,
    /// Whether bits have been flipped on the disk.
    pub has_flipped_bits: bool,
    /// Whether bits have flipped in what was then the last synced round.
    pub has_damaged_last_round: bool,
    /// Number of the last synced write round (one write and fsync). Its intact header proves that all earlier rounds
    /// were synced.
    pub last_synced_round: u64,
}

/// The state of a node that is lost when its process stops.
pub struct Process {
    pub generation: u64,
    pub boot_number: Boot,
    pub volume: Volume,
    pub index: Arc<Index>,
    pub frame_reader: LogReader,
    pub shard_hosts: BTreeMap<ShardId, ShardHost>,
    pub write_queue: WriteQueue,
    pub is_write_round_scheduled: bool,
    /// Progress of volume file compaction, used when retention is enabled.
    pub compactor: SimCompactor,
    /// An entry being written straight to the volume, bypassing `write_queue`.
    pub entry_bypassing_write_queue: Option<VolumeEntry>,
    pub last_request_id: u64,
    /// Incoming links, by source region index.
    pub links: BTreeMap<usize, MirrorLink>,
    /// Sessions of mirrors that read from this node, by connection ID.
    pub feed_sessions: BTreeMap<u64, FeedSession>,
    pub mirror_durable_seq_checker: DurableMarks,
    /// Each node's last heartbeat and its arrival time, used to initialise a placement driver that starts in this
    /// process.
    pub received_heartbeats: BTreeMap<NodeId, (Heartbeat, Timestamp)>,
    /// Delivery time of the latest sync notification, which keeps notifications in order.
    pub last_sync_notification_us: u64,
    /// Whether damage made part of the volume unreadable. If so, a shard that appears empty after recovery may have
    /// lost frames.
    pub has_unreadable_volume_entries: bool,
    unsure_shards: UnsureShards,
    /// Whether the process has begun a planned stop.
    pub is_stopping: bool,
}

/// The receiving end of a cross-region link, on the mirror's node.
pub struct MirrorLink {
    pub state_machine: LinkConnections,
    /// Open connections, with their simulated connection IDs.
    pub open_connections: BTreeMap<ConnectionId, u64>,
    /// Connections being opened, with the ID of the current attempt.
    pub pending_connection_attempts: BTreeMap<NodeId, u64>,
    /// Number of attempts to open the main connection.
    pub connect_attempts: u32,
    /// The shards that the state machine has been told about.
    pub shards: BTreeSet<ShardId>,
    /// Whether the link was paused in the settings last given to the state machine.
    pub is_paused: bool,
    pub limit_bytes_per_sec: Option<u64>,
    /// Credit that the sources may still hold from before the limit was set.
    pub credit_bytes_granted_before_limit: u64,
}

impl MirrorLink {
    pub fn new(state_machine: LinkConnections) -> Self {
        Self {
            state_machine,
            open_connections: BTreeMap::new(),
            pending_connection_attempts: BTreeMap::new(),
            connect_attempts: 0,
            shards: BTreeSet::new(),
            is_paused: false,
            limit_bytes_per_sec: None,
            credit_bytes_granted_before_limit: 0,
        }
    }
}

/// The sending end of a cross-region link, on the source node.
pub struct FeedSession {
    pub feed: Feed,
    pub mirror_node: NodeId,
    pub mirror_region: usize,
}

impl Node {
    /// Creates a node with an empty disk.
    pub fn new(
        id: NodeId,
        region: usize,
        seed: u64,
        (catalog, applied_catalog_entries): (Catalog, usize),
    ) -> Self {
        let disk = SimDisk::new(seed ^ (u64::from(id.0) << 40));
        let uuid = disk_uuid(id);
        DiskIdentity::format_disk_with_secret(&disk, CLUSTER_UUID, id, uuid, [7; 16])
            .expect("an empty disk can be formatted");
        Self {
            id,
            region,
            disk,
            index_store: Arc::new(MemoryKeyValueStore::new()),
            boot_count: 0,
            clock_skew_ms: 0,
            stored_logs: BTreeMap::new(),
            logs_with_unfinished_writes: BTreeMap::new(),
            logs_with_first_unfinished_round: BTreeMap::new(),
            placement: Placement::default(),
            applied_placement_commands: 0,
            catalog,
            applied_catalog_entries,
            origin: Origin::default(),
            placement_group: 0,
            process: None,
            frozen_until_us: 0,
            is_disk_full: false,
            has_flipped_bits: false,
            has_damaged_last_round: false,
            last_synced_round: 0,
        }
    }

    pub fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Starts the node's simulated process, following the same steps as the production shard host. `shards` lists the
    /// shards that every node opens.
    ///
    /// # Errors
    /// The reason why startup failed. A failure on an undamaged disk is an invariant violation.
    pub(crate) fn start(
        &mut self,
        generation: u64,
        config: VolumeConfig,
        shards: &[ShardId],
        checkers: &InvariantCheckers,
    ) -> Result<StartupReport, String> {
        self.boot_count += 1;
        let local_origin = self.origin;
        let index = Arc::new(Index::open(self.index_store.clone()).map_err(|e| e.to_string())?);
        let applied_seq_of =
            |shard| index.last_applied_frame(shard).ok().flatten().map_or(Seq::ZERO, |mark| mark.seq);
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        // Replay a damaged disk in full, because damage in skipped files is only detected on read and the simulation
        // does not read everything.
        let replay_point =
            ReplayPoint::load(&index).map_err(|e| e.to_string())?.filter(|_| !self.has_flipped_bits);
        let (mut volume, recovered_volume) =
            Volume::open_from_replay_point(disk, config, replay_point.as_ref(), &applied_seq_of)
                .map_err(|e: VolumeError| e.to_string())?;
        volume.enable_end_markers().map_err(|e| e.to_string())?;
        volume.mark_file().require_end_marker();
        if let Err(error) = volume.mark_file().store()
            && self.disk.has_crashed()
        {
            return Err(error.to_string());
        }
        self.last_synced_round = volume.next_round_number() - 1;
        let frame_reader = LogReader::new(index.clone(), volume.reader());
        let mut process = Process {
            generation,
            boot_number: Boot(self.boot_count),
            volume,
            index,
            frame_reader,
            shard_hosts: BTreeMap::new(),
            write_queue: WriteQueue::default(),
            is_write_round_scheduled: false,
            compactor: SimCompactor::default(),
            entry_bypassing_write_queue: None,
            last_request_id: 0,
            links: BTreeMap::new(),
            feed_sessions: BTreeMap::new(),
            mirror_durable_seq_checker: DurableMarks::default(),
            received_heartbeats: BTreeMap::new(),
            last_sync_notification_us: 0,
            has_unreadable_volume_entries: recovered_volume.has_unidentified_damage,
            unsure_shards: recovered_volume.unsure_shards(),
            is_stopping: false,
        };
        let mut shard_ids: Vec<ShardId> = recovered_volume
            .shards
            .keys()
            .chain(recovered_volume.epoch_promises.keys())
            .chain(shards)
            .copied()
            .collect();
        shard_ids.extend(
            process
                .index
                .last_applied_frames()
                .map_err(|e| e.to_string())?
                .into_iter()
                .map(|(shard, _)| shard),
        );
        shard_ids.sort_unstable();
        shard_ids.dedup();
        let mut replayed_frames = 0;
        for id in shard_ids {
            let (host, frame_count) = process.recover_shard(
                self.id,
                id,
                local_origin,
                &recovered_volume,
                (self.stored_logs.get(&id), checkers),
            )?;
            replayed_frames += frame_count;
            if let Some(from) = host.discard_from_seq {
                process.write_queue.discard_frames_from(id, from);
            }
            process.shard_hosts.insert(id, host);
        }
        self.process = Some(process);
        Ok(StartupReport { recovered_volume, replayed_frames })
    }
}

/// The result of recovery at startup.
pub struct StartupReport {
    pub recovered_volume: RecoveredVolume,
    pub replayed_frames: u64,
}

/// Returns the UUID of a node's disk.
pub fn disk_uuid(id: NodeId) -> DiskUuid {
    DiskUuid(Uuid::from_u128(u128::from(id.0) + 1_000))
}

impl Process {
    /// Returns a shard's host, creating an empty one if needed.
    pub fn ensure_shard_host(
        &mut self,
        local_node: NodeId,
        id: ShardId,
        local_origin: Origin,
    ) -> &mut ShardHost {
        let (boot, has_hidden_data) = (self.boot_number, self.has_unreadable_volume_entries);
        self.shard_hosts.entry(id).or_insert_with(|| {
            let mut replica = Replica::recover(
                id,
                local_node,
                boot,
                shard_kind(id, local_origin),
                RecoveredReplicaState::default(),
                MAX_CACHED_PRODUCERS,
            );
            if let Some(from) = ShardOpenPlan::new(None, Seq::ZERO, has_hidden_data, false).doubt_start_seq {
                replica.mark_in_doubt_from(from);
            }
            if self.unsure_shards.contains(id) {
                replica.mark_unsure();
            }
            new_shard_host(id, local_origin, replica)
        })
    }

    fn recover_shard(
        &self,
        local_node: NodeId,
        id: ShardId,
        local_origin: Origin,
        recovered: &RecoveredVolume,
        (stored_log, checkers): (Option<&StoredLog>, &InvariantCheckers),
    ) -> Result<(ShardHost, u64), String> {
        let error = |e: &dyn std::fmt::Display| format!("shard {id}: {e}");
        let promised_epoch =
            recovered.epoch_promises.get(&id).map_or(LeaderEpoch(0), |promise| promise.epoch);
        let mut host = self
            .build_shard_host_from_index(local_node, id, local_origin, promised_epoch)
            .map_err(|e| error(&e))?;
        let applied_seq = host.replica.log_positions().applied_seq;
        let recovered_shard = recovered.shards.get(&id).cloned().map(|recovered_shard| {
            match mutant::is(Mutant::MarkForgotten) {
                true => RecoveredShard { applied_seq: Seq::ZERO, ..recovered_shard },
                false => recovered_shard,
            }
        });
        let recovered_shard = recovered_shard.as_ref();
        if let Some(recovered_shard) = recovered_shard {
            self.frame_reader
                .update_frame_locations(id, &recovered_shard.moved_frames)
                .map_err(|e| error(&e))?;
        }
        if checkers.retention.lane_ends().next().is_some() {
            self.check_lane_index(id).map_err(|e| error(&e))?;
        }
        let is_past_incarnation = ShardOpenPlan::is_past_incarnation(id, local_origin, promised_epoch);
        let mut open_plan = ShardOpenPlan::new(
            recovered_shard,
            applied_seq,
            recovered.has_unidentified_damage,
            is_past_incarnation && !mutant::is(Mutant::PastIsReplayed),
        );
        host.is_past_incarnation = is_past_incarnation;
        (host.log, host.has_dropped_frames) =
            self.read_applied_log(id, applied_seq, &open_plan, (stored_log, checkers))?;
        let mut replayed_frames = 0;
        for (seq, location) in std::mem::take(&mut open_plan.frames_to_replay) {
            let frame = self.volume.reader().read_expected_frame(location, id, seq).map_err(|e| error(&e))?;
            if frame.header.kind == FrameKind::Checkpoint {
                // Apply all frames before the checkpoint first, as the replica had done when it accepted the
                // checkpoint. Production startup does the same.
                let earlier_effects: Vec<FrameIndexUpdate> =
                    host.unapplied_frames.drain(..).map(|frame| frame.index_update).collect();
                self.index.apply(id, &earlier_effects).map_err(|e| error(&e))?;
                let dropped_run = DroppedFrameRun::from_checkpoint(&frame).map_err(|e| error(&e))?;
                self.index.skip_dropped_frames(id, &dropped_run, location).map_err(|e| error(&e))?;
                checkers.retention.check_checkpoint(
                    &checkers.reference_log,
                    &format!("node {local_node}"),
                    id,
                    &dropped_run,
                )?;
                let mut log = std::mem::take(&mut host.log);
                log.extend_from_slice(checkers.reference_log.frames_between(
                    id,
                    dropped_run.first_seq(),
                    dropped_run.last_seq(),
                ));
                let reopened_host = self
                    .build_shard_host_from_index(local_node, id, local_origin, promised_epoch)
                    .map_err(|e| error(&e))?;
                host = ShardHost {
                    log,
                    is_past_incarnation,
                    has_dropped_frames: true,
                    last_skipped_seq: dropped_run.last_seq(),
                    ..reopened_host
                };
                continue;
            }
            let index_update = frame_index_update(&frame, location);
            if let Err(fault) = host.replica.replay(&frame) {
                if recovered.damage.is_empty() {
                    return Err(error(&fault));
                }
                open_plan.mark_log_broken_at(seq);
                break;
            }
            host.unapplied_frames.push_back(UnappliedFrame { index_update, is_flushed: true });
            host.log.push(frame);
            replayed_frames += 1;
        }
        if let Some(from) = open_plan.doubt_start_seq {
            host.replica.mark_in_doubt_from(from);
        }
        host.discard_from_seq = open_plan.first_seq_to_discard;
        if self.unsure_shards.contains(id) {
            host.replica.mark_unsure();
        }
        if open_plan.epoch_promise_maybe_lost {
            host.replica.set_epoch_promise_maybe_lost();
        }
        host.applied_seq_found_on_recovery =
            recovered_shard.map_or(Seq::ZERO, |recovered_shard| recovered_shard.applied_seq);
        for range in open_plan.damaged_seqs.iter() {
            self.frame_reader.quarantine().add(id, range);
        }
        Ok((host, replayed_frames))
    }

    /// Checks that the lane index and the log index agree on each frame's location. Used when retention deletes events.
    fn check_lane_index(&self, id: ShardId) -> Result<(), Box<dyn std::error::Error>> {
        let locations: BTreeMap<Seq, FrameLocation> =
            self.index.frame_locations(id, Seq(1), usize::MAX)?.into_iter().collect();
        for (lane, state) in self.index.all_lanes()?.into_iter().filter(|(_, state)| state.shard == id) {
            for frame in self.index.read_lane(lane, state.start_offset, usize::MAX)? {
                if locations.get(&frame.seq) != Some(&frame.location) {
                    let message = format!(
                        "{lane} offers {} at {:?}, which its log has not",
                        frame.base_offset, frame.location
                    );
                    return Err(message.into());
                }
            }
        }
        Ok(())
    }

    /// Builds a shard's `ShardHost` from the applied state in the index, without replaying the volume.
    fn build_shard_host_from_index(
        &self,
        local_node: NodeId,
        id: ShardId,
        local_origin: Origin,
        promised_epoch: LeaderEpoch,
    ) -> Result<ShardHost, IndexError> {
        let last_applied_frame = self.index.last_applied_frame(id)?;
        let mut lane_ends: BTreeMap<(StreamId, Partition), Offset> = BTreeMap::new();
        let mut totals = ShardTotals::default();
        for (lane, state) in self.index.all_lanes()? {
            if state.shard == id {
                lane_ends.insert((lane.stream, lane.partition), state.end_offset);
                totals.event_count += state.total_events;
                totals.payload_bytes += state.total_bytes;
            }
        }
        let recovered_state =
            RecoveredReplicaState { last_applied_frame, next_offsets: lane_ends, promised_epoch };
        let replica = Replica::recover(
            id,
            local_node,
            self.boot_number,
            shard_kind(id, local_origin),
            recovered_state,
            MAX_CACHED_PRODUCERS,
        );
        let applied_hlc = last_applied_frame.map_or(Hlc::ZERO, |mark| mark.hlc);
        Ok(ShardHost { totals, applied_hlc, ..new_shard_host(id, local_origin, replica) })
    }

    /// Reads the applied frames of a shard's log for the checkers. Returns the frames, and whether any were deleted.
    ///
    /// Damaged and deleted frames are filled in from the checkers' models. An unreadable frame is an error unless
    /// recovery found it damaged.
    fn read_applied_log(
        &self,
        id: ShardId,
        applied: Seq,
        open_plan: &ShardOpenPlan,
        (stored_log, checkers): (Option<&StoredLog>, &InvariantCheckers),
    ) -> Result<(Vec<Frame>, bool), String> {
        // Use a separate reader, so that this check does not alert the simulated process to any corruption that the
        // check finds.
        let reader = LogReader::new(self.index.clone(), self.volume.reader());
        let (mut applied_frames, mut has_dropped, mut from) = (Vec::new(), false, Seq(1));
        while from <= applied {
            let frames = match reader.read_applied_frames(id, from, 1 << 20) {
                Err(ReadError::Volume(_)) if open_plan.damaged_seqs.contains(from) => {
                    let position = usize::try_from(from.0 - 1).unwrap_or(usize::MAX);
                    stored_log.and_then(|log| log.frames.get(position)).cloned().into_iter().collect()
                }
                read => read.map_err(|e| format!("shard {id}: frame {from} cannot be read: {e}"))?,
            };
            let Some(last) = frames.last() else {
                return Err(format!("shard {id}: frame {from} is not there"));
            };
            from = last.header.last_seq().next();
            for frame in frames {
                if frame.header.kind == FrameKind::Checkpoint {
                    let dropped_run = DroppedFrameRun::from_checkpoint(&frame)?;
                    checkers.retention.check_checkpoint(
                        &checkers.reference_log,
                        "this node",
                        id,
                        &dropped_run,
                    )?;
                    has_dropped = true;
                    let first_seq = Seq(applied_frames.len() as u64 + 1);
                    applied_frames.extend_from_slice(checkers.reference_log.frames_between(
                        id,
                        first_seq,
                        dropped_run.last_seq(),
                    ));
                } else {
                    applied_frames.push(frame);
                }
            }
        }
        Ok((applied_frames, has_dropped))
    }

    /// Moves the replica's pending entries to the write queue.
    pub fn submit_pending_entries(&mut self, shard: ShardId) {
        let Some(host) = self.shard_hosts.get_mut(&shard) else { return };
        if !host.unsubmitted_volume_entries.is_empty() {
            host.queue_applied_seq_write(shard);
            let mut entries: Vec<VolumeEntry> = std::mem::take(&mut host.unsubmitted_volume_entries);
            if let doubt_start_seq @ Some(_) = host.replica.doubt_start_seq_to_rewrite()
                && !mutant::is(Mutant::DoubtNotWritten)
            {
                entries.insert(0, VolumeEntry::InDoubtStateChange { shard, doubt_start_seq });
            }
            self.write_queue.append(shard, entries);
        }
    }

    /// Returns up to `max_frames` frames starting at `from`, for sending to a follower. A checkpoint replaces deleted
    /// frames.
    pub fn log_from(&self, shard: ShardId, from: Seq, max_frames: usize) -> Vec<Frame> {
        let Some(host) = self.shard_hosts.get(&shard) else { return Vec::new() };
        if !host.has_dropped_frames || from > host.replica.log_positions().applied_seq {
            return host.log_from(from, max_frames);
        }
        // A read that hits damage returns nothing and is retried later.
        let mut frames = self.frame_reader.read_applied_frames(shard, from, 1 << 16).unwrap_or_default();
        frames.truncate(max_frames);
        frames
    }

    /// Returns the newest applied frame at or below `seq` whose epoch is at most `epoch`, or `None` if it cannot be
    /// read.
    pub fn newest_log_point_up_to(
        &self,
        shard: ShardId,
        seq: Seq,
        epoch: meridian_types::LogEpoch,
    ) -> Option<LogPoint> {
        self.frame_reader.newest_log_point_up_to(shard, seq, epoch).ok()
    }

    /// Returns whether the process knows of no damaged frames and of no log that may have lost frames.
    pub fn has_no_known_damage(&self) -> bool {
        self.frame_reader.quarantine().first_damaged_seq_per_shard().is_empty()
            && self.shard_hosts.values().all(|host| host.replica.doubt_start_seq().is_none())
    }
}

fn shard_kind(id: ShardId, local_origin: Origin) -> ShardKind {
    if id.origin == local_origin { ShardKind::Origin } else { ShardKind::Mirror }
}

fn new_shard_host(id: ShardId, local_origin: Origin, replica: Replica) -> ShardHost {
    let (committed, applied) = (replica.log_positions().committed_seq, replica.log_positions().applied_seq);
    ShardHost {
        kind: shard_kind(id, local_origin),
        replica,
        unapplied_frames: VecDeque::new(),
        log: Vec::<Frame>::new(),
        unsubmitted_volume_entries: Vec::new(),
        last_written_applied_seq: applied,
        is_applied_seq_write_scheduled: false,
        totals: ShardTotals::default(),
        applied_hlc: Hlc::ZERO,
        fault: None,
        pending_fences: Vec::new(),
        pending_requests: BTreeMap::new(),
        follower_progress: BTreeMap::new(),
        replica_set: None,
        flushed_seqs_seen_by_leader: Default::default(),
        invariants_checked_through_seq: committed,
        is_progress_report_scheduled: false,
        is_querying_latest_epoch: false,
        discard_from_seq: None,
        applied_seq_found_on_recovery: Seq::ZERO,
        is_past_incarnation: false,
        checkpoint_queue: CheckpointQueue::default(),
        is_checkpoint_skip_scheduled: false,
        has_dropped_frames: false,
        last_skipped_seq: Seq::ZERO,
    }
}
