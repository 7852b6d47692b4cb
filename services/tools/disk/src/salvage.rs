//! Implements `meridian disk salvage`, which turns the end of a removed node's logs into saved tails of a current node.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use meridian_metadata::catalog::FeatureLevel;
use meridian_node::data_dir::DataDirLayout;
use meridian_shard::intact_frames_after;
use meridian_storage::volume::{recover_volume_read_only, volume_file_name};
use meridian_storage::{Disk as _, Frame, FrameLocation, ReadOnlyDisk, RealDisk, SavedTailStore};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output};
use meridian_types::{Seq, ShardId};

use crate::inspect::DataDirInspector;

/// A seq that no log reaches. Recovery lists no frames of a shard that is applied up to it.
const UNREACHABLE_SEQ: Seq = Seq(u64::MAX / 2);

pub fn salvage_events(source: &DataDirInspector, target: &DataDirInspector) -> CommandOutcome {
    if let Some(dir) = [source, target].into_iter().find(|dir| dir.lock_holder.is_some()) {
        return Err(dir_error(&dir.root, "the node is running; stop it first"));
    }
    let stored = target.catalog().map_err(|error| dir_error(&target.root, error))?;
    let catalog = stored.map(|group| group.state_machine).unwrap_or_default();
    let origin = catalog
        .node(target.identity.node)
        .and_then(|node| catalog.region(node.region))
        .map(|region| region.origin())
        .filter(|origin| origin.incarnation.0 > 1 && catalog.has_feature_level(FeatureLevel::V0_4))
        .ok_or_else(|| {
            dir_error(&target.root, "--into must be a node of a restored region, at feature level 14")
        })?;
    if source.identity.cluster != target.identity.cluster || !catalog.is_node_removed(source.identity.node) {
        return Err(dir_error(&source.root, "--from must be a node that was removed from the same cluster"));
    }
    let recovered_seqs = catalog.recovery_targets(origin);
    let recovered_seq = |shard: ShardId| {
        if shard.origin.is_past(origin) && catalog.may_store_shard(origin.region, shard.no) {
            recovered_seqs.get(&shard).copied().unwrap_or_default()
        } else {
            UNREACHABLE_SEQ
        }
    };
    let [from, into] = [source, target].map(|dir| DataDirLayout::new(dir.root.clone()));
    let volume =
        Arc::new(ReadOnlyDisk::open(&from.volume_dir).map_err(|error| dir_error(&source.root, error))?);
    let target_disk = RealDisk::open(&into.volume_dir).map_err(|error| dir_error(&target.root, error))?;
    let store = SavedTailStore(Arc::new(target_disk));
    let recovered = recover_volume_read_only(&volume, None, &recovered_seq, &|_, _| {})
        .map_err(|error| dir_error(&source.root, error))?;
    let (mut event_count, mut is_complete) = (0_u64, !recovered.has_unidentified_damage);
    for (shard, log) in &recovered.shards {
        let seq = recovered_seq(*shard);
        let frames = intact_frames_after(log, seq, |location| read_frame(&volume, location))
            .inspect(|frame| event_count += u64::from(frame.header.event_count));
        let tail = store.save(frames).map_err(|error| dir_error(&target.root, error))?;
        is_complete &= tail.map_or(seq, |tail| tail.end.seq) >= log.end_seq;
    }
    output::print_line(format_args!(
        "copied {} that the restore did not list. Start node {}, and keep the old disk until you can read them",
        human::format_event_count(event_count),
        target.identity.node
    ))?;
    if !is_complete {
        eprintln!(
            "some logs could be copied only up to a damaged or deleted frame; see `meridian disk check`"
        );
    }
    Ok(if is_complete { CommandExitCode::Ok } else { CommandExitCode::CheckFailed })
}

fn read_frame(volume: &ReadOnlyDisk, location: FrameLocation) -> Option<Frame> {
    let mut bytes = vec![0_u8; location.len as usize];
    volume
        .open(&volume_file_name(location.file_number))
        .ok()?
        .read_at(&mut bytes, location.byte_offset)
        .ok()?;
    Frame::parse(bytes.into()).ok()
}

fn dir_error(dir: &Path, problem: impl Display) -> CommandFailure {
    CommandFailure::bad_input(format!("{}: {problem}", dir.display()))
}
