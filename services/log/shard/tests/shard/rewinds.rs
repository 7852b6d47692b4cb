//! Tests that a rewound mirror keeps its earlier frames, and never recovers the later ones.

use std::sync::Arc;

use bytes::Bytes;
use meridian_storage::index::{Index, MemoryKeyValueStore};
use meridian_storage::volume::{prepare_rewinds, request_rewinds};
use meridian_storage::{
    ChainHash, DroppedFrameRun, Frame, FrameHeader, FrameKind, PowerLossMode, Volume, VolumeEntry,
};
use meridian_types::{Offset, Seq, Timestamp};

use crate::node::{MIRROR_SHARD, STREAM, SimNode, VOLUME_CONFIG, origin_frames, runtime};

/// Builds a log of single events. Logs of different lengths share their first three frames.
fn history(frame_count: u8) -> Vec<Frame> {
    let mut frames: Vec<Frame> = Vec::new();
    for (tick, offset) in origin_frames(frame_count.into()).into_iter().zip(0_u64..) {
        let (kind, base_offset) = (FrameKind::Events, Offset(offset));
        let header = FrameHeader { kind, stream: STREAM, base_offset, event_count: 1, ..tick.header };
        let previous = frames.last().map_or(ChainHash::GENESIS, |frame| frame.header.chain_hash);
        frames.push(Frame::build(
            header,
            previous,
            Bytes::from(vec![if offset < 3 { 0 } else { frame_count }]),
        ));
    }
    frames
}

/// Starts the node, checks that it has `stored_count` frames, and mirrors the rest of `log`. Returns its applied frames.
fn mirror(node: &mut SimNode, stored_count: usize, log: &[Frame]) -> Vec<Frame> {
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        let shard = process.host.get_or_open(MIRROR_SHARD).unwrap();
        let mut progress = shard.watch_progress();
        let start = progress.wait_for(|progress| progress.leader_epoch.is_some()).await.unwrap().clone();
        assert_eq!((start.appended_seq, start.is_in_doubt), (Seq(stored_count as u64), false));
        assert!(shard.append_mirrored(start.leader_epoch.unwrap(), log[stored_count..].to_vec()).await);
        progress.wait_for(|progress| progress.applied_seq == Seq(log.len() as u64)).await.unwrap();
        process.host.flush_index().await;
        process
    });
    let reader = process.host.reader();
    assert_eq!(reader.lanes_of(STREAM).unwrap()[0].1.end_offset, Offset(log.len() as u64));
    let read = |seq| reader.read_applied_frames(MIRROR_SHARD, Seq(seq), 1).unwrap().remove(0);
    let frames = (1..=log.len() as u64).map(read).collect();
    drop(runtime);
    node.shut_down(process);
    frames
}

fn open_volume(node: &SimNode) -> Option<Volume> {
    let index = Index::open(node.kv.clone()).unwrap();
    prepare_rewinds(&node.disk, &index, Timestamp(0)).ok()?;
    let applied_seq_of =
        |shard| index.last_applied_frame(shard).unwrap().map_or(Seq::ZERO, |frame| frame.seq);
    Some(Volume::open(Arc::new(node.disk.clone()), VOLUME_CONFIG, &applied_seq_of).ok()?.0)
}

#[test]
fn rewind_survives_crashes_and_an_index_rebuild() {
    let (old, new) = (history(9), history(5));
    for operation_count in 1.. {
        let mut node = SimNode::new(operation_count);
        mirror(&mut node, 0, &old);
        request_rewinds(&node.disk, &[(MIRROR_SHARD, Seq(3))].into()).unwrap();
        node.disk.crash_at_operation(node.disk.op_count() + operation_count);
        let is_complete = open_volume(&node).is_some();
        node.disk.lose_power(PowerLossMode::KeepNone);
        node.kv.crash();
        open_volume(&node).unwrap();
        assert_eq!(mirror(&mut node, 3, &new), new);
        node.kv = Arc::new(MemoryKeyValueStore::new());
        assert_eq!(mirror(&mut node, 5, &new), new);
        if is_complete {
            break;
        }
    }
}

#[test]
fn rewind_into_a_checkpoint_drops_all_of_it() {
    let (old, new, mut node) = (history(9), history(5), SimNode::new(1));
    let mut run = DroppedFrameRun::new(&old[2].header, Timestamp(0));
    run.add(&old[3].header, Timestamp(0));
    let mut entries: Vec<VolumeEntry> = old.iter().cloned().map(VolumeEntry::Frame).collect();
    entries.push(VolumeEntry::MovedFrame(run.to_checkpoint()));
    entries.push(VolumeEntry::AppliedSeq { shard: MIRROR_SHARD, through_seq: Seq(9) });
    entries.push(VolumeEntry::Truncation { shard: MIRROR_SHARD, first_dropped_seq: Seq(10) });
    open_volume(&node).unwrap().write_round(&entries).unwrap();
    mirror(&mut node, 9, &old);
    request_rewinds(&node.disk, &[(MIRROR_SHARD, Seq(3))].into()).unwrap();
    open_volume(&node).unwrap();
    assert_eq!(mirror(&mut node, 2, &new), new);
}
