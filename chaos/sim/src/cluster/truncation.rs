//! Checks that truncated frames do not reappear after a restart. This is the last scenario of a simulation run that has
//! retention enabled.
//!
//! A node truncates frames that no other node has. It then releases the volume file that holds the truncation record,
//! but keeps the file that holds the frames.

use std::error::Error;

use bytes::Bytes;
use meridian_storage::{Frame, FrameHeader, FrameKind, VolumeEntry};
use meridian_types::{Hlc, NodeId, Seq, ShardId, Timestamp};

use super::SimCluster;
use crate::check::Invariant;
use crate::compactor::SimCompactor;
use crate::node::Process;

/// Number of frames that are written and then truncated.
const TRUNCATED_FRAME_COUNT: usize = 3;

pub(super) fn check_truncated_frames_stay_deleted(cluster: &mut SimCluster) {
    let running_nodes: Vec<NodeId> =
        cluster.nodes.values().filter(|node| node.is_up()).map(|node| node.id).collect();
    let Some(id) = cluster.pick_random(&running_nodes).filter(|_| cluster.retention.is_some()) else {
        return;
    };
    let Some(process) = cluster.nodes.get_mut(&id).and_then(|node| node.process.as_mut()) else { return };
    // Choose a shard with no queued writes, because this check writes to the volume directly.
    let mut idle_hosts =
        process.shard_hosts.iter().filter(|(shard, _)| process.write_queue.is_idle_for(**shard));
    let idle_log_end = idle_hosts.find_map(|(shard, host)| Some((*shard, host.log.last()?.header)));
    let Some((shard, last_header)) = idle_log_end else { return };
    if let Err(error) = truncate_log_and_release_files(process, shard, last_header) {
        return cluster.record_result(
            Invariant::NoAssertionFails,
            Err(format!("node {id} releases no truncation: {error}")),
        );
    }
    cluster.coverage.record_hit("end: a truncation's file released");
    cluster.crash(id, false);
    cluster.start_node(id);
}

fn truncate_log_and_release_files(
    process: &mut Process,
    shard: ShardId,
    mut last_header: FrameHeader,
) -> Result<(), Box<dyn Error>> {
    let (volume, index) = (&mut process.volume, &process.index);
    let first_truncated_seq = last_header.seq.next();
    let mut extra_frames = Vec::new();
    for _ in 0..TRUNCATED_FRAME_COUNT {
        let (seq, hlc) = (last_header.seq.next(), Hlc(last_header.hlc.0 + 1));
        let tick_header = FrameHeader {
            kind: FrameKind::Tick,
            seq,
            hlc,
            event_count: 0,
            extension: Default::default(),
            ..last_header
        };
        let frame = Frame::build(tick_header, last_header.chain_hash, Bytes::new());
        last_header = frame.header;
        extra_frames.push(VolumeEntry::Frame(frame));
    }
    volume.write_round(&extra_frames)?;
    volume.release_files(&[], &[])?;
    volume.write_round(&[VolumeEntry::Truncation { shard, first_dropped_seq: first_truncated_seq }])?;
    let (file, _) = volume.reader().write_position();
    volume.release_files(&[], &[])?;
    let mut compactor = SimCompactor::default();
    compactor.files_to_compact.push(file);
    while let Some((shard, entries)) = compactor.next_compaction_entries(index, volume)? {
        let locations = volume.write_round(&entries)?;
        if let Some(compaction_result) = compactor.finish_step(&locations) {
            index.apply_compaction(shard, &compaction_result, Timestamp(0))?;
        }
    }
    index.flush()?;
    let applied_seqs: Vec<(ShardId, Seq)> =
        index.last_applied_frames()?.into_iter().map(|(shard, mark)| (shard, mark.seq)).collect();
    let released_files = volume.release_files(&compactor.compacted_files_to_release, &applied_seqs)?;
    if released_files == [file] { Ok(()) } else { Err(format!("file {file} stays").into()) }
}
