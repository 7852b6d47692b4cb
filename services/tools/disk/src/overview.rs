//! Formats a summary of a node's disk for `disk inspect`: files, shards, lanes and Raft logs.

use std::collections::BTreeSet;

use meridian_terminal::colour::Severity;
use meridian_terminal::output::TextPage;
use meridian_terminal::{human, timestamp};
use meridian_types::{Lane, Offset, Seq, ShardId};
use serde::Serialize;
use serde_json::{Value, json};

use super::names::RegionAndStreamNames;
use crate::inspect::{
    DataDirContents, DataDirInspector, FileSummary, InspectedVolume, LaneContents, StoreError,
    StoredRaftGroup,
};

/// Summary of one volume file.
#[derive(Debug, Serialize)]
struct VolumeFileRow {
    #[serde(rename = "file")]
    file_number: u64,
    generation: Option<u64>,
    #[serde(rename = "first_round")]
    first_write_round: Option<u64>,
    #[serde(rename = "last_round")]
    last_write_round: Option<u64>,
    #[serde(rename = "frames")]
    frame_count: u64,
    #[serde(rename = "records")]
    record_count: u64,
    #[serde(rename = "used")]
    used_bytes: u64,
    #[serde(rename = "bytes")]
    size_bytes: u64,
}

/// The state of one shard in the volume and the index.
#[derive(Debug, Serialize)]
struct ShardRow {
    shard: String,
    /// Sequence number of the first frame. `None` if the shard has no frames.
    #[serde(rename = "first")]
    first_seq: Option<Seq>,
    #[serde(rename = "last")]
    last_seq: Option<Seq>,
    #[serde(rename = "last_ms")]
    last_frame_time_ms: Option<u64>,
    first_epoch: Option<u32>,
    last_epoch: Option<u32>,
    #[serde(rename = "promised")]
    promised_epoch: Option<u32>,
    #[serde(rename = "applied")]
    applied_seq: Seq,
    #[serde(rename = "truncations")]
    truncation_count: u64,
    #[serde(rename = "frames")]
    frame_count: u64,
    #[serde(rename = "bytes")]
    frame_bytes: u64,
    /// First frame that the node will treat as possibly missing at its next start.
    #[serde(rename = "doubt")]
    first_in_doubt_seq: Option<Seq>,
}

/// The state of one lane in the volume and the index.
#[derive(Debug, Serialize)]
struct LaneRow {
    #[serde(rename = "stream")]
    stream_id: u64,
    #[serde(rename = "name")]
    stream_name: String,
    partition: u32,
    origin: String,
    shard: String,
    #[serde(rename = "start")]
    start_offset: Offset,
    #[serde(rename = "end")]
    end_offset: Offset,
    #[serde(rename = "indexed")]
    indexed_end_offset: Offset,
}

/// Summary of a Raft group's log.
#[derive(Debug, Serialize)]
struct RaftGroupRow {
    term: u64,
    #[serde(rename = "entries")]
    appended_entry_count: u64,
    #[serde(rename = "purged")]
    purged_entry_count: u64,
    #[serde(rename = "applied")]
    applied_entry_count: u64,
}

fn file_rows(volume: &InspectedVolume) -> Vec<VolumeFileRow> {
    let to_file_row = |file: &FileSummary| {
        let FileSummary {
            file_number,
            generation,
            size_bytes,
            used_bytes,
            first_and_last_round,
            frame_count,
            record_count,
            ..
        } = *file;
        let (first_write_round, last_write_round) = first_and_last_round.unzip();
        VolumeFileRow {
            file_number,
            generation,
            first_write_round,
            last_write_round,
            frame_count,
            record_count,
            used_bytes,
            size_bytes,
        }
    };
    volume.contents.files.iter().map(to_file_row).collect()
}

fn shard_rows(
    dir_contents: &DataDirContents,
    volume: &InspectedVolume,
    names: &RegionAndStreamNames,
) -> Vec<ShardRow> {
    let (contents, recovery) = (&volume.contents, &volume.full_recovery_result);
    let shard_ids: BTreeSet<ShardId> = contents
        .shards
        .keys()
        .chain(recovery.shards.keys())
        .chain(recovery.epoch_promises.keys())
        .copied()
        .collect();
    let build_row = |id: ShardId| {
        let stored_shard = contents.shards.get(&id).cloned().unwrap_or_default();
        let recovered_shard = recovery.shards.get(&id);
        let last_frame = recovered_shard.and_then(|recovered_shard| recovered_shard.last_header);
        let index_applied_position =
            dir_contents.index.as_ref().ok().and_then(|index| index.last_applied_frames.get(&id));
        let applied = recovered_shard.map_or(Seq::ZERO, |recovered_shard| recovered_shard.applied_seq);
        ShardRow {
            shard: names.format_shard(id),
            first_seq: last_frame.map(|_| stored_shard.first_seq),
            last_seq: last_frame.map(|last_frame| last_frame.seq),
            last_frame_time_ms: last_frame.map(|last_frame| last_frame.hlc.time().0),
            first_epoch: stored_shard.epoch_start_seqs.first().map(|(epoch, _)| epoch.0),
            last_epoch: stored_shard.epoch_start_seqs.last().map(|(epoch, _)| epoch.0),
            promised_epoch: recovery.epoch_promises.get(&id).map(|promise| promise.epoch.0),
            applied_seq: index_applied_position
                .map_or(applied, |index_applied_position| index_applied_position.seq.max(applied)),
            truncation_count: stored_shard.truncation_count,
            frame_count: stored_shard.frame_count,
            frame_bytes: stored_shard.bytes,
            first_in_doubt_seq: dir_contents
                .shard_startup_states
                .get(&id)
                .and_then(|opening| opening.doubt_start_seq),
        }
    };
    shard_ids.into_iter().map(build_row).collect()
}

fn lane_rows(
    dir_contents: &DataDirContents,
    volume: &InspectedVolume,
    names: &RegionAndStreamNames,
) -> Vec<LaneRow> {
    let indexed_lanes = dir_contents.index.as_ref().ok().map(|index| &index.lanes);
    let catalog =
        dir_contents.catalog.as_ref().ok().and_then(Option::as_ref).map(|group| &group.state_machine);
    let build_lane_row = |(lane, stored_lane): (&Lane, &LaneContents)| {
        let indexed_lane = indexed_lanes.and_then(|lanes| lanes.get(lane));
        let logical = catalog.and_then(|catalog| catalog.active_generation(lane.stream).logical_lane(*lane));
        LaneRow {
            stream_id: lane.stream.0,
            stream_name: names.format_stream(lane.stream),
            partition: lane.partition.logical().0,
            origin: names.format_origin(logical.unwrap_or(*lane).origin),
            shard: names.format_shard(stored_lane.shard),
            start_offset: indexed_lane.map_or(stored_lane.start_offset, |indexed_lane| {
                indexed_lane.start_offset.max(stored_lane.start_offset)
            }),
            end_offset: stored_lane.end_offset,
            indexed_end_offset: indexed_lane.map_or(Offset::ZERO, |indexed_lane| indexed_lane.end_offset),
        }
    };
    volume.contents.lanes.iter().map(build_lane_row).collect()
}

fn to_raft_group_row<M>(group: &StoredRaftGroup<M>) -> RaftGroupRow {
    let StoredRaftGroup { term, appended_entry_count, purged_entry_count, applied_entry_count, .. } = *group;
    RaftGroupRow { term, appended_entry_count, purged_entry_count, applied_entry_count }
}

/// Returns the node's region according to the catalog.
fn region_name(data_dir: &DataDirInspector, dir_contents: &DataDirContents) -> Option<String> {
    let catalog = &dir_contents.catalog.as_ref().ok()?.as_ref()?.state_machine;
    let region = catalog.region(catalog.node(data_dir.identity.node)?.region)?;
    Some(region.name.to_string())
}

/// Returns the summary as JSON. An unreadable part becomes an object with an `error` field.
pub fn overview_to_json(
    data_dir: &DataDirInspector,
    dir_contents: &DataDirContents,
    names: &RegionAndStreamNames,
) -> Value {
    fn value_or_error_json(value: Result<Value, String>) -> Value {
        value.unwrap_or_else(|reason| json!({ "error": reason }))
    }
    fn raft_group_json<M>(stored: &Result<Option<StoredRaftGroup<M>>, StoreError>) -> Value {
        value_or_error_json(
            stored
                .as_ref()
                .map(|stored| json!(stored.as_ref().map(to_raft_group_row)))
                .map_err(ToString::to_string),
        )
    }
    let (identity, disk_usage) = (&data_dir.identity, &data_dir.disk_usage);
    let volume = dir_contents.volume.as_ref().map(|volume| {
        json!({
            "files": file_rows(volume),
            "shards": shard_rows(dir_contents, volume, names),
            "lanes": lane_rows(dir_contents, volume, names),
        })
    });
    json!({
        "folder": data_dir.root,
        "cluster": identity.cluster,
        "node": identity.node,
        "region": region_name(data_dir, dir_contents),
        "disk": identity.disk,
        "boots": value_or_error_json(data_dir.boot_count.as_ref().map(|boot| json!(boot)).map_err(ToString::to_string)),
        "running": data_dir.lock_holder,
        "removed": data_dir.is_node_removed,
        "bytes": { "volume": disk_usage.volume_bytes, "index": disk_usage.index_bytes, "raft": disk_usage.raft_log_bytes, "free": disk_usage.free_bytes, "disk": disk_usage.capacity_bytes },
        "index_format": value_or_error_json(dir_contents.index.as_ref().map(|index| json!(index.format_version)).map_err(ToString::to_string)),
        "catalog": raft_group_json(&dir_contents.catalog),
        "placement": raft_group_json(&dir_contents.placement),
        "volume": value_or_error_json(volume.map_err(ToString::to_string)),
    })
}

/// Formats the summary as text.
pub fn render_overview(
    data_dir: &DataDirInspector,
    dir_contents: &DataDirContents,
    names: &RegionAndStreamNames,
) -> TextPage {
    let mut page = TextPage::default();
    let (identity, disk_usage) = (&data_dir.identity, &data_dir.disk_usage);
    let region =
        region_name(data_dir, dir_contents).map(|name| format!(" of region {name}")).unwrap_or_default();
    page.append_line(format_args!("node {}{region}, cluster {}", identity.node, identity.cluster));
    page.append_line(format_args!(
        "disk {}, {}",
        identity.disk,
        match &data_dir.boot_count {
            Ok(boot) => format!("started {}", human::format_count_with_noun(boot.0, "time")),
            Err(error) => Severity::Error.paint(error),
        }
    ));
    if data_dir.is_node_removed {
        page.append_line("this node was permanently removed from its cluster");
    }
    page.append_line(format_args!(
        "volume {}, index {}, Raft logs {}; disk has {} of {} free",
        human::format_bytes(disk_usage.volume_bytes),
        human::format_bytes(disk_usage.index_bytes),
        human::format_bytes(disk_usage.raft_log_bytes),
        human::format_bytes(disk_usage.free_bytes),
        human::format_bytes(disk_usage.capacity_bytes)
    ));
    page.append_line(format_args!(
        "index: {}",
        match &dir_contents.index {
            Ok(index) =>
                index.format_version.map_or_else(|| "none".to_owned(), |format| format!("format {format}")),
            Err(error) => Severity::Error.paint(error),
        }
    ));
    page.append_line(format_args!("catalog: {}", format_raft_group(&dir_contents.catalog)));
    page.append_line(format_args!("placement: {}", format_raft_group(&dir_contents.placement)));
    if let Ok(volume) = &dir_contents.volume {
        append_file_table(&mut page, &file_rows(volume));
        append_shard_table(&mut page, &shard_rows(dir_contents, volume, names));
        append_lane_table(&mut page, &lane_rows(dir_contents, volume, names));
    }
    page
}

fn format_raft_group<M>(stored_group: &Result<Option<StoredRaftGroup<M>>, StoreError>) -> String {
    match stored_group.as_ref().map(|stored_group| stored_group.as_ref().map(to_raft_group_row)) {
        Ok(Some(RaftGroupRow { term, appended_entry_count, purged_entry_count, applied_entry_count })) => {
            let purged_note = if purged_entry_count > 0 {
                format!(" (the first {purged_entry_count} compacted into a snapshot)")
            } else {
                String::new()
            };
            format!("term {term}, {appended_entry_count} entries{purged_note}, {applied_entry_count} applied")
        }
        Ok(None) => "none".to_owned(),
        Err(error) => Severity::Error.paint(error),
    }
}

/// Formats a range as `3..7`, a single value as `3`, and an empty range as `-`.
fn format_range<T: PartialEq + std::fmt::Display>(first: Option<T>, last: Option<T>) -> String {
    match (first, last) {
        (Some(first), Some(last)) if first == last => first.to_string(),
        (Some(first), Some(last)) => format!("{first}..{last}"),
        _ => "-".to_owned(),
    }
}

fn display_or_dash(value: Option<impl std::fmt::Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

fn append_file_table(page: &mut TextPage, rows: &[VolumeFileRow]) {
    page.append_line(format_args!(
        "\n{:>6} {:>10} {:>17} {:>9} {:>9} {:>10} {:>10}",
        "FILE", "GENERATION", "ROUNDS", "FRAMES", "RECORDS", "USED", "SIZE"
    ));
    for row in rows {
        page.append_line(format_args!(
            "{:>6} {:>10} {:>17} {:>9} {:>9} {:>10} {:>10}",
            row.file_number,
            display_or_dash(row.generation),
            format_range(row.first_write_round, row.last_write_round),
            row.frame_count,
            row.record_count,
            human::format_bytes(row.used_bytes),
            human::format_bytes(row.size_bytes)
        ));
    }
}

fn append_shard_table(page: &mut TextPage, rows: &[ShardRow]) {
    if rows.is_empty() {
        return;
    }
    page.append_line(format_args!(
        "\n{:<10} {:>17} {:>9} {:>8} {:>9} {:>9} {:>10}  LAST WRITTEN",
        "SHARD", "FRAMES", "EPOCHS", "PROMISED", "APPLIED", "TRUNCATED", "STORED"
    ));
    for row in rows {
        let doubt = row
            .first_in_doubt_seq
            .map(|from| Severity::Error.paint(format_args!("  in doubt from frame {from}")));
        page.append_line(format_args!(
            "{:<10} {:>17} {:>9} {:>8} {:>9} {:>9} {:>10}  {}{}",
            row.shard,
            format_range(row.first_seq, row.last_seq),
            format_range(row.first_epoch, row.last_epoch),
            display_or_dash(row.promised_epoch),
            row.applied_seq,
            row.truncation_count,
            human::format_bytes(row.frame_bytes),
            display_or_dash(row.last_frame_time_ms.map(timestamp::format_utc)),
            doubt.unwrap_or_default()
        ));
    }
}

fn append_lane_table(page: &mut TextPage, rows: &[LaneRow]) {
    if rows.is_empty() {
        return;
    }
    page.append_line(format_args!(
        "\n{:<24} {:>9} {:<10} {:<10} {:>21} {:>10}",
        "STREAM", "PARTITION", "ORIGIN", "SHARD", "OFFSETS", "INDEXED TO"
    ));
    for row in rows {
        page.append_line(format_args!(
            "{:<24} {:>9} {:<10} {:<10} {:>21} {:>10}",
            row.stream_name,
            row.partition,
            row.origin,
            row.shard,
            format!("{}..{}", row.start_offset, row.end_offset),
            row.indexed_end_offset
        ));
    }
}
