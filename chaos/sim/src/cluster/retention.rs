//! Simulates retention one step at a time: trims lanes, then compacts and releases volume files.
//!
//! Production code decides what is retained, where a file's frames go and which files are released. The simulation
//! chooses which files to compact.

use meridian_shard::{LaneRetention, ReadError};
use meridian_storage::{FrameLocation, WriteError};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{Cursor, Lane, Offset, Seq, ShardId};

use super::{ProcessId, SimCluster, SimEvent};
use crate::check::Invariant;

/// Maximum number of volume files compacted in one retention pass.
const MAX_COMPACTED_FILES_PER_PASS: usize = 4;

/// Trims all lanes and chooses the volume files to compact.
pub(super) fn run_retention(cluster: &mut SimCluster, pid: ProcessId) {
    if !cluster.faults_stopped && cluster.percent_chance(2) {
        simulate_operator_trim(cluster);
    }
    let policy =
        cluster.retention.as_ref().map(|retention| retention.policy(SimCluster::region_of(pid.node)));
    let Some(policy) = policy else { return };
    if let Err(error) = trim_lanes(cluster, pid, &policy) {
        if cluster.nodes.get(&pid.node).is_some_and(|node| node.disk.has_crashed()) {
            return cluster.crash(pid.node, true);
        }
        return cluster.record_result(
            Invariant::NoAssertionFails,
            Err(format!("node {} trims nothing: {error}", pid.node)),
        );
    }
    let should_roll_file = cluster.percent_chance(20);
    let Some(process) = cluster.process(pid) else { return };
    let (active_file, _) = process.volume.reader().write_position();
    let mut dead_bytes_and_files: Vec<(u64, u64)> = process
        .index
        .dead_bytes_by_file()
        .into_iter()
        .map(|(file, dead_space)| (dead_space.bytes, file))
        .collect();
    dead_bytes_and_files.retain(|(_, file)| {
        *file < active_file
            && process
                .compactor
                .compacted_files_to_release
                .iter()
                .all(|(settled_file, _)| settled_file != file)
    });
    dead_bytes_and_files.sort_unstable();
    process.compactor.files_to_compact = dead_bytes_and_files
        .into_iter()
        .rev()
        .take(MAX_COMPACTED_FILES_PER_PASS)
        .map(|(_, file)| file)
        .collect();
    if should_roll_file && matches!(process.volume.release_files(&[], &[]), Err(WriteError::Fatal(_))) {
        return cluster.crash(pid.node, true);
    }
    if mutant::is(Mutant::ReleasedTooEarly) || cluster.make_index_durable(pid) {
        rewrite_live_frames(cluster, pid);
    }
}

/// Simulates an operator trimming the stream at random offsets.
fn simulate_operator_trim(cluster: &mut SimCluster) {
    let lanes: Vec<(Lane, Offset)> = cluster.checkers.retention.lane_ends().collect();
    let Some((Lane { stream, .. }, _)) = lanes.first() else { return };
    let mut cursor = Cursor::start(*stream);
    for (lane, end) in lanes {
        let trim_offset = Offset(cluster.random_up_to(end.0));
        cursor.set(lane.origin, lane.partition, trim_offset);
    }
    if let Some(retention) = &mut cluster.retention {
        cluster.coverage.record_hit("operator: trim");
        retention.trim(&cursor);
    }
}

fn trim_lanes(cluster: &mut SimCluster, pid: ProcessId, policy: &LaneRetention) -> Result<(), ReadError> {
    let now = cluster.wall_clock(pid.node);
    let Some(process) = cluster.process(pid) else { return Ok(()) };
    let (index, reader) = (process.index.clone(), process.frame_reader.clone());
    for (lane, state) in index.all_lanes()? {
        if state.start_offset == state.end_offset {
            continue;
        }
        cluster.checkers.retention.apply_policy(lane, policy, state.end_offset, now);
        let mut retained_start = policy.retained_start_offset(&reader, lane, &state, now)?;
        if mutant::is(Mutant::TrimmedPastReader) {
            let first_retained = index.read_lane(lane, retained_start, 1)?.pop();
            retained_start = first_retained.map_or(retained_start, |frame| frame.next_offset());
        }
        loop {
            let trim_result = index.trim(lane, retained_start, now)?;
            cluster.coverage.add("dropping: event", trim_result.removed_events);
            if !trim_result.has_more_to_trim {
                break;
            }
        }
    }
    Ok(())
}

/// Queues a rewrite of the next live frames in the file being compacted.
pub(super) fn rewrite_live_frames(cluster: &mut SimCluster, pid: ProcessId) {
    let Some(process) = cluster.process(pid) else { return };
    match process.compactor.next_compaction_entries(&process.index, &process.volume) {
        Ok(Some((shard, entries))) => {
            process.write_queue.enqueue_compaction_write(shard, entries);
            cluster.coverage.record_hit("dropping: frames are stored again");
            cluster.wake_writer(pid);
        }
        Ok(None) => {
            let release_delay_us = cluster.random_up_to(20_000);
            cluster.schedule_after(release_delay_us, SimEvent::ReleaseCompactedFiles(pid));
        }
        Err(_) if cluster.nodes.get(&pid.node).is_some_and(|node| node.disk.has_crashed()) => {
            cluster.crash(pid.node, true);
        }
        Err(error) => {
            cluster.record_result(
                Invariant::RecoveryMatchesDisk,
                Err(format!("node {} cannot settle a file: {error}", pid.node)),
            );
        }
    }
}

/// Updates the index once the rewritten frames are synced.
pub(super) fn on_frames_rewritten(
    cluster: &mut SimCluster,
    pid: ProcessId,
    shard: ShardId,
    locations: &[Option<FrameLocation>],
) {
    let now = cluster.wall_clock(pid.node);
    let Some(process) = cluster.process(pid) else { return };
    let compaction_result = process.compactor.finish_step(locations);
    if let Some(host) = process.shard_hosts.get_mut(&shard) {
        host.has_dropped_frames = true;
    }
    let result = compaction_result
        .map_or(Ok(()), |compaction_result| process.index.apply_compaction(shard, &compaction_result, now));
    cluster.record_result(Invariant::NoAssertionFails, result.map_err(|error| error.to_string()));
    let delay_us = cluster.random_up_to(5_000);
    cluster.schedule_after(delay_us, SimEvent::CompactVolumeFiles(pid));
}

/// Releases the volume files whose live frames have all been rewritten elsewhere.
pub(super) fn release_compacted_files(cluster: &mut SimCluster, pid: ProcessId) {
    let releases_early = mutant::is(Mutant::ReleasedTooEarly);
    if !releases_early && !cluster.make_index_durable(pid) {
        return;
    }
    let should_crash = !cluster.faults_stopped && cluster.percent_chance(10);
    let ops_until_crash = 1 + cluster.random_up_to(12);
    let Some(node) = cluster.nodes.get_mut(&pid.node) else { return };
    let Some(process) = node.process.as_mut().filter(|process| process.generation == pid.generation) else {
        return;
    };
    let applied_marks = match process.index.last_applied_frames() {
        Ok(applied_marks) => applied_marks,
        Err(error) => return cluster.record_result(Invariant::NoAssertionFails, Err(error.to_string())),
    };
    let applied_seqs: Vec<(ShardId, Seq)> =
        applied_marks.into_iter().map(|(shard, mark)| (shard, mark.seq)).collect();
    let settled_files = std::mem::take(&mut process.compactor.compacted_files_to_release);
    let mut released_files = Vec::new();
    if !settled_files.is_empty() {
        if should_crash {
            node.disk.crash_at_operation(node.disk.op_count() + ops_until_crash);
            cluster.coverage.record_hit("fault: crash while files are released");
        }
        match process.volume.release_files(&settled_files, &applied_seqs) {
            Ok(released) => released_files = released,
            Err(WriteError::NoSpace) => cluster.coverage.record_hit("dropping: no room to release files"),
            Err(_) => return cluster.crash(pid.node, true),
        }
        cluster.coverage.add("dropping: file released", released_files.len() as u64);
        cluster.trace.write_line(
            cluster.now_us,
            format_args!("{} releases {released_files:?} of {settled_files:?}", pid.node),
        );
    }
    process.compactor.compacted_files_to_release =
        settled_files.into_iter().filter(|(file, _)| !released_files.contains(file)).collect();
    // Flush the index again, so that the replay at the next startup begins after the released files.
    if !releases_early && !released_files.is_empty() && !cluster.make_index_durable(pid) {
        return;
    }
    let grace_period_us =
        cluster.retention.as_ref().map_or(0, |retention| retention.released_file_grace_period_us);
    cluster.schedule_after(grace_period_us, SimEvent::RemoveReleasedFiles(pid, released_files));
}

/// Deletes released files after their grace period.
pub(super) fn remove_released_files(cluster: &mut SimCluster, pid: ProcessId, files: &[u64]) {
    let Some(node) = cluster.nodes.get_mut(&pid.node) else { return };
    let Some(process) = node.process.as_mut().filter(|process| process.generation == pid.generation) else {
        return;
    };
    for &file in files {
        if process.volume.recycle_file(file).is_err() {
            return cluster.crash(pid.node, true);
        }
        if let Err(error) = process.index.remove_dead_bytes_row(file) {
            return cluster.record_result(Invariant::NoAssertionFails, Err(error.to_string()));
        }
    }
    let interval_us = cluster.retention.as_ref().map_or(0, |retention| retention.enforcement_interval_us);
    let delay_us = interval_us / 2 + cluster.random_up_to(interval_us);
    cluster.schedule_after(delay_us, SimEvent::RunRetention(pid));
}
