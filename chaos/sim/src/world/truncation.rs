//! The final scenario of a history with retention. A node truncates frames that no other node has, then releases the
//! file with the truncation record while the file with the frames remains. The frames must not reappear after a
//! restart.

use std::error::Error;

use bytes::Bytes;
use meridian_storage::{Entry, Frame, FrameHeader, FrameKind};
use meridian_types::{Hlc, NodeId, Seq, ShardId, Timestamp};

use super::World;
use crate::check::Law;
use crate::node::Process;
use crate::settler::Settler;

/// Number of frames that are written and then truncated.
const FRAMES: usize = 3;

pub(super) fn release_a_truncation(world: &mut World) {
    let up: Vec<NodeId> = world.nodes.values().filter(|node| node.is_up()).map(|node| node.id).collect();
    let Some(id) = world.pick(&up).filter(|_| world.retention.is_some()) else { return };
    let Some(process) = world.nodes.get_mut(&id).and_then(|node| node.process.as_mut()) else { return };
    // This bypasses the write queue, so it needs a shard whose log is already on disk.
    let mut written = process.hosts.iter().filter(|(shard, _)| process.queue.is_clear_of(**shard));
    let end = written.find_map(|(shard, host)| Some((*shard, host.view.last()?.header)));
    let Some((shard, last)) = end else { return };
    if let Err(error) = truncate(process, shard, last) {
        return world.judge(Law::OwnChecks, Err(format!("node {id} releases no truncation: {error}")));
    }
    world.met.met("end: a truncation's file released");
    world.crash(id, false);
    world.start(id);
}

fn truncate(process: &mut Process, shard: ShardId, mut last: FrameHeader) -> Result<(), Box<dyn Error>> {
    let (volume, index) = (&mut process.volume, &process.index);
    let from = last.seq.next();
    let mut in_vain = Vec::new();
    for _ in 0..FRAMES {
        let (seq, hlc) = (last.seq.next(), Hlc(last.hlc.0 + 1));
        let fields = FrameHeader { kind: FrameKind::Tick, seq, hlc, events: 0, ..last };
        let frame = Frame::build(fields, last.chain, Bytes::new());
        last = frame.header;
        in_vain.push(Entry::Frame(frame));
    }
    volume.write_round(&in_vain)?;
    volume.release(&[], &[])?;
    volume.write_round(&[Entry::Truncation { shard, from }])?;
    let (file, _) = volume.reader().end();
    volume.release(&[], &[])?;
    let mut settler = Settler::default();
    settler.due.push(file);
    while let Some((shard, entries)) = settler.next(index, volume)? {
        let places = volume.write_round(&entries)?;
        if let Some(settled) = settler.written(&places) {
            index.settle(shard, &settled, Timestamp(0))?;
        }
    }
    index.flush()?;
    let applied: Vec<(ShardId, Seq)> =
        index.shards()?.into_iter().map(|(shard, mark)| (shard, mark.seq)).collect();
    let gone = volume.release(&settler.empty, &applied)?;
    if gone == [file] { Ok(()) } else { Err(format!("file {file} stays").into()) }
}
