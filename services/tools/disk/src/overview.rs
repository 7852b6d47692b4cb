//! Formats a summary of a node's disk for `disk inspect`: files, shards, lanes and Raft logs.

use std::collections::BTreeSet;

use meridian_terminal::colour::Tone;
use meridian_terminal::output::Page;
use meridian_terminal::{human, moment};
use meridian_types::{Lane, Offset, Seq, ShardId};
use serde::Serialize;
use serde_json::{Value, json};

use super::names::Names;
use crate::inspect::{DataFolder, FileContents, LaneContents, Parts, StoreError, StoredGroup, StoredVolume};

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
struct GroupRow {
    term: u64,
    entries: u64,
    purged: u64,
    applied: u64,
}

fn files(volume: &StoredVolume) -> Vec<FileRow> {
    let row = |file: &FileContents| {
        let FileContents { number, generation, bytes, used, rounds, frames, records, .. } = *file;
        let (first_round, last_round) = rounds.unzip();
        FileRow { file: number, generation, first_round, last_round, frames, records, used, bytes }
    };
    volume.contents.files.iter().map(row).collect()
}

fn shards(parts: &Parts, volume: &StoredVolume, names: &Names) -> Vec<ShardRow> {
    let (contents, all) = (&volume.contents, &volume.all);
    let known: BTreeSet<ShardId> =
        contents.shards.keys().chain(all.shards.keys()).chain(all.promises.keys()).copied().collect();
    let row = |id: ShardId| {
        let stored = contents.shards.get(&id).cloned().unwrap_or_default();
        let found = all.shards.get(&id);
        let last = found.and_then(|found| found.last);
        let mark = parts.index.as_ref().ok().and_then(|index| index.marks.get(&id));
        let applied = found.map_or(Seq::ZERO, |found| found.applied);
        ShardRow {
            shard: names.shard(id),
            first: last.map(|_| stored.first),
            last: last.map(|last| last.seq),
            last_ms: last.map(|last| last.hlc.time().0),
            first_epoch: stored.epochs.first().map(|(epoch, _)| epoch.0),
            last_epoch: stored.epochs.last().map(|(epoch, _)| epoch.0),
            promised: all.promises.get(&id).map(|promise| promise.epoch.0),
            applied: mark.map_or(applied, |mark| mark.seq.max(applied)),
            truncations: stored.truncations,
            frames: stored.frames,
            bytes: stored.bytes,
            doubt: parts.openings.get(&id).and_then(|opening| opening.unsure),
        }
    };
    known.into_iter().map(row).collect()
}

fn lanes(parts: &Parts, volume: &StoredVolume, names: &Names) -> Vec<LaneRow> {
    let indexed = parts.index.as_ref().ok().map(|index| &index.lanes);
    let row = |(lane, stored): (&Lane, &LaneContents)| {
        let state = indexed.and_then(|lanes| lanes.get(lane));
        LaneRow {
            stream: lane.stream.0,
            name: names.stream(lane.stream),
            partition: lane.partition.0,
            origin: names.origin(lane.origin),
            shard: names.shard(stored.shard),
            start: state.map_or(stored.start, |state| state.start.max(stored.start)),
            end: stored.end,
            indexed: state.map_or(Offset::ZERO, |state| state.end),
        }
    };
    volume.contents.lanes.iter().map(row).collect()
}

fn group<M>(group: &StoredGroup<M>) -> GroupRow {
    let StoredGroup { term, entries, purged, applied, .. } = *group;
    GroupRow { term, entries, purged, applied }
}

/// Returns the node's region according to the catalog.
fn region(folder: &DataFolder, parts: &Parts) -> Option<String> {
    let catalog = &parts.catalog.as_ref().ok()?.as_ref()?.machine;
    let region = catalog.region(catalog.node(folder.identity.node)?.region)?;
    Some(region.name.to_string())
}

/// Returns the summary as JSON. An unreadable part becomes an object with an `error` field.
pub fn json(folder: &DataFolder, parts: &Parts, names: &Names) -> Value {
    fn or_why(value: Result<Value, String>) -> Value {
        value.unwrap_or_else(|why| json!({ "error": why }))
    }
    fn group_row<M>(found: &Result<Option<StoredGroup<M>>, StoreError>) -> Value {
        or_why(found.as_ref().map(|found| json!(found.as_ref().map(group))).map_err(ToString::to_string))
    }
    let (identity, room) = (&folder.identity, &folder.room);
    let volume = parts.volume.as_ref().map(|volume| {
        json!({
            "files": files(volume),
            "shards": shards(parts, volume, names),
            "lanes": lanes(parts, volume, names),
        })
    });
    json!({
        "folder": folder.root,
        "cluster": identity.cluster,
        "node": identity.node,
        "region": region(folder, parts),
        "disk": identity.disk,
        "boots": or_why(folder.boots.as_ref().map(|boot| json!(boot)).map_err(ToString::to_string)),
        "running": folder.holder,
        "removed": folder.is_removed,
        "bytes": { "volume": room.volume, "index": room.index, "raft": room.raft, "free": room.free, "disk": room.disk },
        "index_format": or_why(parts.index.as_ref().map(|index| json!(index.format)).map_err(ToString::to_string)),
        "catalog": group_row(&parts.catalog),
        "placement": group_row(&parts.placement),
        "volume": or_why(volume.map_err(ToString::to_string)),
    })
}

/// Formats the summary as text.
pub fn page(folder: &DataFolder, parts: &Parts, names: &Names) -> Page {
    let mut page = Page::default();
    let (identity, room) = (&folder.identity, &folder.room);
    let region = region(folder, parts).map(|name| format!(" of region {name}")).unwrap_or_default();
    page.line(format_args!("node {}{region}, cluster {}", identity.node, identity.cluster));
    page.line(format_args!(
        "disk {}, {}",
        identity.disk,
        match &folder.boots {
            Ok(boot) => format!("started {}", human::counted(boot.0, "time")),
            Err(error) => Tone::Bad.paint(error),
        }
    ));
    if folder.is_removed {
        page.line("this node was permanently removed from its cluster");
    }
    page.line(format_args!(
        "volume {}, index {}, Raft logs {}; disk has {} of {} free",
        human::bytes(room.volume),
        human::bytes(room.index),
        human::bytes(room.raft),
        human::bytes(room.free),
        human::bytes(room.disk)
    ));
    page.line(format_args!(
        "index: {}",
        match &parts.index {
            Ok(index) => index.format.map_or_else(|| "none".to_owned(), |format| format!("format {format}")),
            Err(error) => Tone::Bad.paint(error),
        }
    ));
    page.line(format_args!("catalog: {}", group_line(&parts.catalog)));
    page.line(format_args!("placement: {}", group_line(&parts.placement)));
    if let Ok(volume) = &parts.volume {
        file_table(&mut page, &files(volume));
        shard_table(&mut page, &shards(parts, volume, names));
        lane_table(&mut page, &lanes(parts, volume, names));
    }
    page
}

fn group_line<M>(found: &Result<Option<StoredGroup<M>>, StoreError>) -> String {
    match found.as_ref().map(|found| found.as_ref().map(group)) {
        Ok(Some(GroupRow { term, entries, purged, applied })) => {
            let gone = if purged > 0 {
                format!(" (the first {purged} compacted into a snapshot)")
            } else {
                String::new()
            };
            format!("term {term}, {entries} entries{gone}, {applied} applied")
        }
        Ok(None) => "none".to_owned(),
        Err(error) => Tone::Bad.paint(error),
    }
}

/// Formats a range as `3..7`, a single value as `3`, and an empty range as `-`.
fn span<T: PartialEq + std::fmt::Display>(first: Option<T>, last: Option<T>) -> String {
    match (first, last) {
        (Some(first), Some(last)) if first == last => first.to_string(),
        (Some(first), Some(last)) => format!("{first}..{last}"),
        _ => "-".to_owned(),
    }
}

fn or_dash(value: Option<impl std::fmt::Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

fn file_table(page: &mut Page, rows: &[FileRow]) {
    page.line(format_args!(
        "\n{:>6} {:>10} {:>17} {:>9} {:>9} {:>10} {:>10}",
        "FILE", "GENERATION", "ROUNDS", "FRAMES", "RECORDS", "USED", "SIZE"
    ));
    for row in rows {
        page.line(format_args!(
            "{:>6} {:>10} {:>17} {:>9} {:>9} {:>10} {:>10}",
            row.file,
            or_dash(row.generation),
            span(row.first_round, row.last_round),
            row.frames,
            row.records,
            human::bytes(row.used),
            human::bytes(row.bytes)
        ));
    }
}

fn shard_table(page: &mut Page, rows: &[ShardRow]) {
    if rows.is_empty() {
        return;
    }
    page.line(format_args!(
        "\n{:<10} {:>17} {:>9} {:>8} {:>9} {:>9} {:>10}  LAST WRITTEN",
        "SHARD", "FRAMES", "EPOCHS", "PROMISED", "APPLIED", "TRUNCATED", "STORED"
    ));
    for row in rows {
        let doubt = row.doubt.map(|from| Tone::Bad.paint(format_args!("  in doubt from frame {from}")));
        page.line(format_args!(
            "{:<10} {:>17} {:>9} {:>8} {:>9} {:>9} {:>10}  {}{}",
            row.shard,
            span(row.first, row.last),
            span(row.first_epoch, row.last_epoch),
            or_dash(row.promised),
            row.applied,
            row.truncations,
            human::bytes(row.bytes),
            or_dash(row.last_ms.map(moment::text)),
            doubt.unwrap_or_default()
        ));
    }
}

fn lane_table(page: &mut Page, rows: &[LaneRow]) {
    if rows.is_empty() {
        return;
    }
    page.line(format_args!(
        "\n{:<24} {:>9} {:<10} {:<10} {:>21} {:>10}",
        "STREAM", "PARTITION", "ORIGIN", "SHARD", "OFFSETS", "INDEXED TO"
    ));
    for row in rows {
        page.line(format_args!(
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
