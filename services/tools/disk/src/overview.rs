//! Formats a summary of a node's disk for `disk inspect`: files, shards, lanes and Raft logs.

use std::collections::BTreeSet;

use meridian_terminal::colour::Tone;
use meridian_terminal::output::Page;
use meridian_terminal::{human, timestamp};
use meridian_types::{Lane, Offset, Seq, ShardId};
use serde::Serialize;
use serde_json::{Value, json};

use super::names::RegionAndStreamNames;
use crate::inspect::{
    DataDirContents, DataDirInspector, FileSummary, LaneContents, StoreError, StoredGroup, StoredVolume,
};

/// Summary of one volume file.
#[derive(Debug, Serialize)]
struct FileRow {
    file: u64,
    generation: Option<u64>,
    first_round: Option<u64>,
    last_round: Option<u64>,
    frames: u64,
    records: u64,
    used: u64,
    bytes: u64,
}

/// The state of one shard in the volume and the index.
#[derive(Debug, Serialize)]
struct ShardRow {
    shard: String,
    /// Sequence number of the first frame. `None` if the shard has no frames.
    first: Option<Seq>,
    last: Option<Seq>,
    last_ms: Option<u64>,
    first_epoch: Option<u32>,
    last_epoch: Option<u32>,
    promised: Option<u32>,
    applied: Seq,
    truncations: u64,
    frames: u64,
    bytes: u64,
    /// First frame that the node will treat as possibly missing at its next start.
    doubt: Option<Seq>,
}

/// The state of one lane in the volume and the index.
#[derive(Debug, Serialize)]
struct LaneRow {
    stream: u64,
    name: String,
    partition: u32,
    origin: String,
    shard: String,
    start: Offset,
    end: Offset,
    indexed: Offset,
}

/// Summary of a Raft group's log.
#[derive(Debug, Serialize)]
struct RaftGroupRow {
    term: u64,
    entries: u64,
    purged: u64,
    applied: u64,
}

fn file_rows(volume: &StoredVolume) -> Vec<FileRow> {
    let to_file_row = |file: &FileSummary| {
        let FileSummary {
            number,
            generation,
            size_bytes,
            used_bytes,
            round_range,
            frame_count,
            record_count,
            ..
        } = *file;
        let (first_round, last_round) = round_range.unzip();
        FileRow {
            file: number,
            generation,
            first_round,
            last_round,
            frames: frame_count,
            records: record_count,
            used: used_bytes,
            bytes: size_bytes,
        }
    };
    volume.contents.files.iter().map(to_file_row).collect()
}

fn shard_rows(
    dir_contents: &DataDirContents,
    volume: &StoredVolume,
    names: &RegionAndStreamNames,
) -> Vec<ShardRow> {
    let (contents, recovery) = (&volume.contents, &volume.full_recovery);
    let shard_ids: BTreeSet<ShardId> = contents
        .shards
        .keys()
        .chain(recovery.shards.keys())
        .chain(recovery.promises.keys())
        .copied()
        .collect();
    let build_row = |id: ShardId| {
        let stored_shard = contents.shards.get(&id).cloned().unwrap_or_default();
        let recovered_shard = recovery.shards.get(&id);
        let last_frame = recovered_shard.and_then(|recovered_shard| recovered_shard.last_header);
        let index_applied_position =
            dir_contents.index.as_ref().ok().and_then(|index| index.applied_marks.get(&id));
        let applied = recovered_shard.map_or(Seq::ZERO, |recovered_shard| recovered_shard.applied_seq);
        ShardRow {
            shard: names.format_shard(id),
            first: last_frame.map(|_| stored_shard.first_seq),
            last: last_frame.map(|last_frame| last_frame.seq),
            last_ms: last_frame.map(|last_frame| last_frame.hlc.time().0),
            first_epoch: stored_shard.epochs.first().map(|(epoch, _)| epoch.0),
            last_epoch: stored_shard.epochs.last().map(|(epoch, _)| epoch.0),
            promised: recovery.promises.get(&id).map(|promise| promise.epoch.0),
            applied: index_applied_position
                .map_or(applied, |index_applied_position| index_applied_position.seq.max(applied)),
            truncations: stored_shard.truncation_count,
            frames: stored_shard.frame_count,
            bytes: stored_shard.bytes,
            doubt: dir_contents.open_plans.get(&id).and_then(|opening| opening.doubt_from),
        }
    };
    shard_ids.into_iter().map(build_row).collect()
}

fn lane_rows(
    dir_contents: &DataDirContents,
    volume: &StoredVolume,
    names: &RegionAndStreamNames,
) -> Vec<LaneRow> {
    let indexed_lanes = dir_contents.index.as_ref().ok().map(|index| &index.lanes);
    let build_lane_row = |(lane, stored_lane): (&Lane, &LaneContents)| {
        let indexed_lane = indexed_lanes.and_then(|lanes| lanes.get(lane));
        LaneRow {
            stream: lane.stream.0,
            name: names.format_stream(lane.stream),
            partition: lane.partition.0,
            origin: names.format_origin(lane.origin),
            shard: names.format_shard(stored_lane.shard),
            start: indexed_lane
                .map_or(stored_lane.start, |indexed_lane| indexed_lane.start_offset.max(stored_lane.start)),
            end: stored_lane.end,
            indexed: indexed_lane.map_or(Offset::ZERO, |indexed_lane| indexed_lane.end),
        }
    };
    volume.contents.lanes.iter().map(build_lane_row).collect()
}

fn to_raft_group_row<M>(group: &StoredGroup<M>) -> RaftGroupRow {
    let StoredGroup { term, appended_entries, purged_entries, applied_entry_count, .. } = *group;
    RaftGroupRow { term, entries: appended_entries, purged: purged_entries, applied: applied_entry_count }
}

/// Returns the node's region according to the catalog.
fn region_name(data_dir: &DataDirInspector, dir_contents: &DataDirContents) -> Option<String> {
    let catalog = &dir_contents.catalog.as_ref().ok()?.as_ref()?.state_machine;
    let region = catalog.region(catalog.node(data_dir.identity.node)?.region)?;
    Some(region.name.to_string())
}

/// Returns the summary as JSON. An unreadable part becomes an object with an `error` field.
pub fn to_json(
    data_dir: &DataDirInspector,
    dir_contents: &DataDirContents,
    names: &RegionAndStreamNames,
) -> Value {
    fn value_or_error_json(value: Result<Value, String>) -> Value {
        value.unwrap_or_else(|reason| json!({ "error": reason }))
    }
    fn raft_group_json<M>(stored: &Result<Option<StoredGroup<M>>, StoreError>) -> Value {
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
        "boots": value_or_error_json(data_dir.last_boot.as_ref().map(|boot| json!(boot)).map_err(ToString::to_string)),
        "running": data_dir.lock_holder,
        "removed": data_dir.is_removed,
        "bytes": { "volume": disk_usage.volume_bytes, "index": disk_usage.index_bytes, "raft": disk_usage.raft_log_bytes, "free": disk_usage.free_bytes, "disk": disk_usage.capacity_bytes },
        "index_format": value_or_error_json(dir_contents.index.as_ref().map(|index| json!(index.format)).map_err(ToString::to_string)),
        "catalog": raft_group_json(&dir_contents.catalog),
        "placement": raft_group_json(&dir_contents.placement),
        "volume": value_or_error_json(volume.map_err(ToString::to_string)),
    })
}

/// Formats the summary as text.
pub fn render(
    data_dir: &DataDirInspector,
    dir_contents: &DataDirContents,
    names: &RegionAndStreamNames,
) -> Page {
    let mut page = Page::default();
    let (identity, disk_usage) = (&data_dir.identity, &data_dir.disk_usage);
    let region =
        region_name(data_dir, dir_contents).map(|name| format!(" of region {name}")).unwrap_or_default();
    page.print_line(format_args!("node {}{region}, cluster {}", identity.node, identity.cluster));
    page.print_line(format_args!(
        "disk {}, {}",
        identity.disk,
        match &data_dir.last_boot {
            Ok(boot) => format!("started {}", human::pluralise(boot.0, "time")),
            Err(error) => Tone::Error.paint(error),
        }
    ));
    if data_dir.is_removed {
        page.print_line("this node was permanently removed from its cluster");
    }
    page.print_line(format_args!(
        "volume {}, index {}, Raft logs {}; disk has {} of {} free",
        human::bytes(disk_usage.volume_bytes),
        human::bytes(disk_usage.index_bytes),
        human::bytes(disk_usage.raft_log_bytes),
        human::bytes(disk_usage.free_bytes),
        human::bytes(disk_usage.capacity_bytes)
    ));
    page.print_line(format_args!(
        "index: {}",
        match &dir_contents.index {
            Ok(index) => index.format.map_or_else(|| "none".to_owned(), |format| format!("format {format}")),
            Err(error) => Tone::Error.paint(error),
        }
    ));
    page.print_line(format_args!("catalog: {}", format_raft_group(&dir_contents.catalog)));
    page.print_line(format_args!("placement: {}", format_raft_group(&dir_contents.placement)));
    if let Ok(volume) = &dir_contents.volume {
        append_file_table(&mut page, &file_rows(volume));
        append_shard_table(&mut page, &shard_rows(dir_contents, volume, names));
        append_lane_table(&mut page, &lane_rows(dir_contents, volume, names));
    }
    page
}

fn format_raft_group<M>(stored_group: &Result<Option<StoredGroup<M>>, StoreError>) -> String {
    match stored_group.as_ref().map(|stored_group| stored_group.as_ref().map(to_raft_group_row)) {
        Ok(Some(RaftGroupRow { term, entries, purged, applied })) => {
            let purged_note = if purged > 0 {
                format!(" (the first {purged} compacted into a snapshot)")
            } else {
                String::new()
            };
            format!("term {term}, {entries} entries{purged_note}, {applied} applied")
        }
        Ok(None) => "none".to_owned(),
        Err(error) => Tone::Error.paint(error),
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

fn append_file_table(page: &mut Page, rows: &[FileRow]) {
    page.print_line(format_args!(
        "\n{:>6} {:>10} {:>17} {:>9} {:>9} {:>10} {:>10}",
        "FILE", "GENERATION", "ROUNDS", "FRAMES", "RECORDS", "USED", "SIZE"
    ));
    for row in rows {
        page.print_line(format_args!(
            "{:>6} {:>10} {:>17} {:>9} {:>9} {:>10} {:>10}",
            row.file,
            display_or_dash(row.generation),
            format_range(row.first_round, row.last_round),
            row.frames,
            row.records,
            human::bytes(row.used),
            human::bytes(row.bytes)
        ));
    }
}

fn append_shard_table(page: &mut Page, rows: &[ShardRow]) {
    if rows.is_empty() {
        return;
    }
    page.print_line(format_args!(
        "\n{:<10} {:>17} {:>9} {:>8} {:>9} {:>9} {:>10}  LAST WRITTEN",
        "SHARD", "FRAMES", "EPOCHS", "PROMISED", "APPLIED", "TRUNCATED", "STORED"
    ));
    for row in rows {
        let doubt = row.doubt.map(|from| Tone::Error.paint(format_args!("  in doubt from frame {from}")));
        page.print_line(format_args!(
            "{:<10} {:>17} {:>9} {:>8} {:>9} {:>9} {:>10}  {}{}",
            row.shard,
            format_range(row.first, row.last),
            format_range(row.first_epoch, row.last_epoch),
            display_or_dash(row.promised),
            row.applied,
            row.truncations,
            human::bytes(row.bytes),
            display_or_dash(row.last_ms.map(timestamp::format_utc)),
            doubt.unwrap_or_default()
        ));
    }
}

fn append_lane_table(page: &mut Page, rows: &[LaneRow]) {
    if rows.is_empty() {
        return;
    }
    page.print_line(format_args!(
        "\n{:<24} {:>9} {:<10} {:<10} {:>21} {:>10}",
        "STREAM", "PARTITION", "ORIGIN", "SHARD", "OFFSETS", "INDEXED TO"
    ));
    for row in rows {
        page.print_line(format_args!(
            "{:<24} {:>9} {:<10} {:<10} {:>21} {:>10}",
            row.name,
            row.partition,
            row.origin,
            row.shard,
            format!("{}..{}", row.start, row.end),
            row.indexed
        ));
    }
}
