//! Implements `meridian disk salvage`, which compares an old disk's logs with those of a current node.
//!
//! Frames that continue a past incarnation's log become a saved tail. Other missing events become input for
//! `meridian publish`. Anything that the two disks cannot decide fails the command.

mod difference;
mod volume_logs;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;

use meridian_metadata::catalog::{Catalog, FeatureLevel};
use meridian_metadata::placement::Placement;
use meridian_node::batch_to_json_lines;
use meridian_node::data_dir::DataDirLayout;
use meridian_shard::ShardOpenPlan;
use meridian_storage::{Disk as _, FrameHeader, RealDisk, RecoveredShard, SavedTail, SavedTailStore};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output};
use meridian_types::{NodeId, Origin, Seq, ShardId, StreamId, listed};

use self::difference::{FrameContent, LogDifference, OldFrame};
use self::volume_logs::VolumeLogs;
use crate::inspect::{DataDirInspector, InspectedIndex};
use crate::names::RegionAndStreamNames;

/// The reason why some of a shard's events may not be salvaged.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
enum ShardProblem {
    #[error(
        "--into has no up-to-date replica; repeat the command with a node that has one (`meridian shard list`)"
    )]
    NoReplica,
    #[error("some frames of --from are unreadable; see `meridian disk check`")]
    Damaged,
    #[error("the restore has lost commit markers, so some transactions stay incomplete")]
    LostCommits,
    #[error("some events are transactional, or may be duplicates or deleted; review the withheld-* files")]
    Withheld,
    #[error("--from has saved tails; copy its files volume/tail-1-* to the same place in --into")]
    SavedTails,
}

#[derive(Default)]
struct SalvagePlan {
    tails: Vec<Vec<OldFrame>>,
    /// The batches to write, by stream and by whether they are withheld.
    files: BTreeMap<(StreamId, bool), Vec<OldFrame>>,
    problems: BTreeMap<ShardProblem, BTreeSet<ShardId>>,
}

/// The stopped node of the restored region.
struct CurrentNode {
    origin: Origin,
    catalog: Arc<Catalog>,
    index: InspectedIndex,
    logs: VolumeLogs,
}

pub fn salvage_events(source: &DataDirInspector, target: &DataDirInspector, out: &Path) -> CommandOutcome {
    if let Some(dir) = [source, target].into_iter().find(|dir| dir.lock_holder.is_some()) {
        return Err(path_error(&dir.root, "the node is running; stop it first"));
    }
    let (stored, old_node) = (target.catalog(), source.identity.node);
    let names = RegionAndStreamNames::new(&stored, None);
    let stored = stored.map_err(|error| path_error(&target.root, error))?;
    let catalog = stored.map(|group| group.state_machine).unwrap_or_default();
    if source.identity.cluster != target.identity.cluster
        || !(catalog.is_node_removed(old_node) || old_node == target.identity.node)
    {
        return Err(path_error(&source.root, "--from must be a node that was removed from the same cluster"));
    }
    let [from, into] = [source, target].map(|dir| DataDirLayout::new(dir.root.clone()));
    let current = CurrentNode::open(target.identity.node, &into, catalog)?;
    let old = VolumeLogs::open(&from.volume_dir).map_err(|error| path_error(&source.root, error))?;
    let placement = target.read_raft_group::<Placement>(&into.placement_dir(current.origin.incarnation));
    let placement = placement.map_err(|error| path_error(&target.root, error))?;
    let mut plan = SalvagePlan::default();
    for (&shard, log) in &old.recovered.shards {
        let row = placement.as_ref().and_then(|group| group.state_machine.shard(shard));
        let has_lost_nothing = shard.origin == current.origin
            && current.catalog.shard_era(shard) == 0
            && row.is_some_and(|row| row.restorer.is_none() && !row.members.contains(&old_node));
        if shard.origin.region == current.origin.region && !has_lost_nothing {
            plan.add_shard(shard, log, &old, &current);
        }
    }
    let file_names = source.volume().list().map_err(|error| path_error(&source.root, error))?;
    for tail in file_names.iter().filter_map(|name| SavedTail::from_file_name(name)) {
        plan.report(ShardProblem::SavedTails, tail.shard);
    }

    if !plan.tails.is_empty() {
        save_tails(&into.volume_dir, &old, &plan.tails).map_err(|error| path_error(&target.root, error))?;
        output::print_line(format_args!(
            "queued {}; start node {} to append them. If they do not arrive, repeat this command",
            format_event_count(&plan.tails.concat()),
            target.identity.node
        ))?;
    }
    for (&(stream, is_withheld), frames) in &mut plan.files {
        let (kind, advice) = if is_withheld {
            ("withheld", "review them")
        } else {
            ("lost", "publish them with --with-metadata")
        };
        let path = out.join(format!("{kind}-{}-{}-{}.jsonl", old_node.0, target.identity.node.0, stream.0));
        frames.sort_by_key(|frame| (frame.header.lane().origin, frame.header.received_hlc()));
        std::fs::create_dir_all(out).map_err(|error| path_error(out, error))?;
        write_events(&path, &old, frames).map_err(|error| path_error(&path, error))?;
        let (count, stream) = (format_event_count(frames), names.format_stream(stream));
        output::print_line(format_args!("{}: {count} of stream {stream}; {advice}", path.display()))?;
    }
    for (problem, shards) in &plan.problems {
        eprintln!("{}: {problem}", listed(shards.iter().map(|shard| names.format_shard(*shard))));
    }
    if old.recovered.has_unidentified_damage {
        eprintln!("{}", ShardProblem::Damaged);
    } else if plan.problems.is_empty() {
        if plan.tails.is_empty() && plan.files.is_empty() {
            let region = names.format_origin(current.origin);
            output::print_line(format_args!(
                "the disk has no lost events that were published in region {region}"
            ))?;
        }
        return Ok(CommandExitCode::Ok);
    }
    Ok(CommandExitCode::CheckFailed)
}

impl CurrentNode {
    fn open(node: NodeId, layout: &DataDirLayout, catalog: Arc<Catalog>) -> Result<Self, CommandFailure> {
        let is_restored = |origin: &Origin| {
            origin.incarnation.0 > 1 || catalog.shards_of(*origin).any(|shard| catalog.shard_era(shard) > 0)
        };
        let origin = catalog
            .node(node)
            .and_then(|node| catalog.region(node.region))
            .map(|region| region.origin())
            .filter(|origin| is_restored(origin) && catalog.has_feature_level(FeatureLevel::V0_4))
            .ok_or_else(|| {
                path_error(&layout.root, "--into must be a node of a restored region, at feature level 14")
            })?;
        let index =
            InspectedIndex::read(&layout.index_dir).map_err(|error| path_error(&layout.root, error))?;
        let logs = VolumeLogs::open(&layout.volume_dir).map_err(|error| path_error(&layout.root, error))?;
        Ok(Self { origin, catalog, index, logs })
    }

    /// Returns the last frame that this replica will never truncate.
    fn committed_seq(&self, shard: ShardId) -> Seq {
        let volume = &self.logs.recovered;
        let Some(log) = volume.shards.get(&shard) else { return Seq::ZERO };
        let epoch = volume.epoch_promises.get(&shard).map(|promise| promise.epoch).unwrap_or_default();
        if shard.origin.is_past(self.origin) && !ShardOpenPlan::is_past_incarnation(shard, self.origin, epoch)
        {
            return log.end_seq;
        }
        log.applied_seq.max(self.index.last_applied_frames.get(&shard).map_or(Seq::ZERO, |frame| frame.seq))
    }

    /// Whether a batch may have been deleted, or excluded by a failover, or belongs to an unfinished backup restore.
    fn may_be_unwanted(&self, header: &FrameHeader) -> bool {
        let (homes, lane, offset) = (self.catalog.homes(), header.lane(), header.base_offset);
        self.index
            .lanes
            .get(&self.catalog.active_generation(lane.stream).stored_lane(lane))
            .is_some_and(|state| offset < state.start_offset)
            || self.catalog.is_restoring(lane.stream)
            || homes.quarantined_ranges(lane).any(|range| range.contains(&offset))
            || homes.quarantined_tail_start(lane).is_some_and(|start| start <= offset)
    }
}

impl SalvagePlan {
    fn report(&mut self, problem: ShardProblem, shard: ShardId) {
        self.problems.entry(problem).or_default().insert(shard);
    }

    fn add_shard(&mut self, shard: ShardId, log: &RecoveredShard, old: &VolumeLogs, current: &CurrentNode) {
        let end_seq = current.committed_seq(shard);
        let hash_at = |seq: Seq| if seq <= end_seq { current.logs.chain_hash_at(shard, seq) } else { None };
        let frames = log.unapplied_frames.iter().rev().filter_map(|(_, at)| Some((*at, old.read(*at)?)));
        let difference = LogDifference::new(frames, hash_at);
        if !difference.is_complete(log.end_seq) {
            self.report(ShardProblem::Damaged, shard);
        }
        let is_active = |frame: &OldFrame| {
            current.catalog.active_generation(frame.header.stream).number
                == frame.header.partition.generation()
        };
        let mut wanted = difference.frames.clone();
        wanted.retain(|frame| {
            frame.content != FrameContent::Other
                && (is_active(frame) || !frame.header.is_copied())
                && !current.catalog.is_stream_deleted(frame.header.stream)
        });
        let Some(last_wanted_seq) = wanted.last().map(|frame| frame.header.seq) else { return };
        let has_whole_past_log = shard.origin.is_past(current.origin)
            && current.catalog.may_store_shard(current.origin.region, shard.no)
            && current.catalog.recovery_targets(current.origin).get(&shard).is_none_or(|seq| *seq <= end_seq);
        // Events that are appended to a discarded copy would be deleted unread.
        if has_whole_past_log
            && wanted.iter().all(is_active)
            && hash_at(end_seq).is_some_and(|hash| difference.continues(hash))
        {
            self.tails.push(difference.frames);
            return;
        }
        let first_lost_seq = difference.diverged_seq.or(has_whole_past_log.then_some(end_seq.next()));
        if first_lost_seq.is_none() && last_wanted_seq > end_seq {
            self.report(ShardProblem::NoReplica, shard);
            return;
        }
        for frame in wanted {
            if frame.content == FrameContent::CommitMarker {
                self.report(ShardProblem::LostCommits, shard);
                continue;
            }
            let is_withheld = frame.content == FrameContent::TransactionalEvents
                || first_lost_seq.is_none_or(|seq| frame.header.seq < seq)
                || current.may_be_unwanted(&frame.header);
            if is_withheld {
                self.report(ShardProblem::Withheld, shard);
            }
            self.files.entry((frame.header.stream, is_withheld)).or_default().push(frame);
        }
    }
}

fn save_tails(volume_dir: &Path, old: &VolumeLogs, tails: &[Vec<OldFrame>]) -> io::Result<()> {
    let store = SavedTailStore(Arc::new(RealDisk::open(volume_dir)?));
    for frames in tails {
        let saved = store.save(frames.iter().map_while(|frame| old.read(frame.location)))?;
        if saved.map(|tail| tail.end.seq) != frames.last().map(|frame| frame.header.seq) {
            return Err(io::Error::other(ShardProblem::Damaged));
        }
    }
    Ok(())
}

fn write_events(path: &Path, old: &VolumeLogs, frames: &[OldFrame]) -> io::Result<()> {
    let mut file =
        std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    for frame in frames {
        let frame = old.read(frame.location).ok_or_else(|| io::Error::other(ShardProblem::Damaged))?;
        file.write_all(&batch_to_json_lines(frame.payload)?)?;
    }
    file.sync_all()
}

fn format_event_count(frames: &[OldFrame]) -> String {
    let batches = frames
        .iter()
        .filter(|frame| matches!(frame.content, FrameContent::Events | FrameContent::TransactionalEvents));
    human::format_event_count(batches.map(|frame| u64::from(frame.header.event_count)).sum())
}

fn path_error(path: &Path, problem: impl Display) -> CommandFailure {
    CommandFailure::bad_input(format!("{}: {problem}", path.display()))
}
