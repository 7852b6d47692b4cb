//! Restarts the node to rewind diverged mirrors (docs/internals/mirroring.md#diverged-mirrors).
//!
//! The discarded events are first saved as input for `meridian publish`. The files stay until this node has mirrored the
//! events again, so the origin never has the only copy. Withheld events stay until an operator removes their file.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use meridian_batch::{BatchLimits, Event, clear_transactional_flag, decode_batch};
use meridian_region::{BatchOutcome, RewindRequest, batch_outcome, wait_for_rewind_request};
use meridian_shard::LogReader;
use meridian_shard::histories::marked_status;
use meridian_storage::index::TransactionStatus;
use meridian_storage::volume::request_rewinds;
use meridian_storage::{ChainHash, Disk, FrameKind};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Origin, Seq, ShardId, ShardNo, StreamId};
use serde_json::{Value, json};

use super::Node;
use super::error::ServeError;

const MAX_BYTES_PER_READ: usize = 2 << 20;
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A file with the events of one stream that a rewind has discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DiscardedEventsFile {
    stream: StreamId,
    shard: ShardId,
    /// The seq and chain hash of the last frame that the repair has published.
    published_end: (Seq, ChainHash),
    /// Whether the repair may not have published the events.
    is_withheld: bool,
}

impl DiscardedEventsFile {
    fn name(&self) -> String {
        let (stream, origin, number) = (self.stream.0, self.shard.origin.to_u32(), self.shard.no.0);
        let (Seq(seq), ChainHash(hash)) = self.published_end;
        let kind = if self.is_withheld { "withheld" } else { "discarded" };
        format!("{kind}-{stream}-{origin}-{number}-{seq}-{:032x}.jsonl", u128::from_be_bytes(hash))
    }

    fn from_name(name: &str) -> Option<Self> {
        let fields: Vec<&str> = name.strip_suffix(".jsonl")?.split('-').collect();
        let [kind @ ("discarded" | "withheld"), stream, origin, number, seq, hash] = fields[..] else {
            return None;
        };
        let hash = ChainHash(u128::from_str_radix(hash, 16).ok()?.to_be_bytes());
        Some(Self {
            stream: StreamId(stream.parse().ok()?),
            shard: ShardId {
                origin: Origin::from_u32(origin.parse().ok()?),
                no: ShardNo(number.parse().ok()?),
            },
            published_end: (Seq(seq.parse().ok()?), hash),
            is_withheld: kind == "withheld",
        })
    }
}

/// Waits until a repair asks this node to rewind mirrors, and returns the error that restarts the node.
pub(super) async fn wait_for_mirror_rewind(node: &Node, disk: &dyn Disk, reader: LogReader) -> ServeError {
    let requests = tokio::select! {
        biased;
        requests = wait_for_rewind_request(&node.region) => requests,
        () = remove_files_once_mirrored(node, disk, &reader) => wait_for_rewind_request(&node.region).await,
    };
    // A replica that restarts sooner must not copy the frames back while this node drains.
    node.region.close();
    // Nothing below awaits, so that the end of the region's tasks cannot cancel it.
    let mut last_kept_seqs = BTreeMap::new();
    for (shard, request) in requests {
        let mut file_lens = BTreeMap::new();
        if let Err(error) = save_events(node, disk, &reader, shard, request, &mut file_lens) {
            tracing::error!(%shard, %error, "cannot save the diverged events of a mirror, so it keeps them; check the disk, and repeat the repair");
            for name in file_lens.keys() {
                let _ = disk.erase(name);
            }
            continue;
        }
        tracing::warn!(%shard, last_kept_seq = %request.last_kept_seq, "restarting to discard the diverged frames of a mirror");
        last_kept_seqs.insert(shard, request.last_kept_seq);
    }
    match request_rewinds(disk, &last_kept_seqs) {
        Ok(()) => ServeError::MirrorDiverged,
        Err(error) => error.into(),
    }
}

/// Durably saves the events that the rewind discards. Adds each file to `file_lens` before creating it.
fn save_events(
    node: &Node,
    disk: &dyn Disk,
    reader: &LogReader,
    shard: ShardId,
    request: RewindRequest,
    file_lens: &mut BTreeMap<String, u64>,
) -> io::Result<()> {
    let Some(published_end) = request.published_end else { return Ok(()) };
    let (catalog, mut saved_seq) = (node.catalog.state(), request.last_kept_seq);
    while saved_seq < request.end_seq {
        let from = saved_seq.next();
        let frames = reader.read_log_frames(shard, from, MAX_BYTES_PER_READ).map_err(io::Error::other)?;
        let last = frames.last().ok_or_else(|| io::Error::other(format!("frame {from} is missing")))?;
        saved_seq = last.header.last_seq();
        for frame in frames.into_iter().filter(|frame| frame.header.kind == FrameKind::Events) {
            let stream = frame.header.stream;
            let outcome = batch_outcome(&catalog, reader, &frame).map_err(io::Error::other)?;
            if outcome == BatchOutcome::Aborted
                || frame.header.lane().partition == ORDER_PARTITION
                || catalog.is_stream_deleted(stream)
                || reader.deletion_of(&frame.header).is_some()
            {
                continue;
            }
            // A cut may have committed an open transaction only after the repair read it.
            let is_withheld = outcome == BatchOutcome::Withheld
                || marked_status(reader, &frame).map_err(io::Error::other)? != TransactionStatus::Committed;
            let name = DiscardedEventsFile { stream, shard, published_end, is_withheld }.name();
            let len = file_lens.entry(name.clone()).or_default();
            let file = if *len == 0 { disk.create(&name)? } else { disk.open(&name)? };
            let lines = batch_to_json_lines(frame.payload)?;
            file.write_at(&lines, *len)?;
            *len += lines.len() as u64;
        }
    }
    for name in file_lens.keys() {
        disk.open(name)?.sync_data()?;
    }
    disk.sync_dir()
}

/// Encodes a batch as the input of `meridian publish --with-metadata`.
pub fn batch_to_json_lines(batch: Bytes) -> io::Result<Vec<u8>> {
    let with_value = |mut object: Value, value: Option<Bytes>| {
        match value {
            Some(bytes) => object["value_base64"] = Value::String(BASE64.encode(bytes)),
            None => object["value"] = Value::Null,
        }
        object
    };
    let mut lines = Vec::new();
    let batch = clear_transactional_flag(batch);
    let runs = meridian_batch::dense_runs(batch).map_err(io::Error::other)?;
    let runs: Result<Vec<_>, _> =
        runs.into_iter().map(|run| decode_batch(run, &BatchLimits::FOR_STORED_BATCHES)).collect();
    for record in runs.map_err(io::Error::other)?.into_iter().flatten() {
        let Event { key, value, headers, timestamp } = record.event;
        let key = key.map(|key| BASE64.encode(key));
        let headers: Vec<Value> =
            headers.into_iter().map(|header| with_value(json!({"name": header.key}), header.value)).collect();
        let row = json!({"timestamp": timestamp.0, "key_base64": key, "headers": headers});
        serde_json::to_writer(&mut lines, &with_value(row, value))?;
        lines.push(b'\n');
    }
    Ok(lines)
}

/// Also removes the files of streams that this region must no longer store. Returns when no file remains.
async fn remove_files_once_mirrored(node: &Node, disk: &dyn Disk, reader: &LogReader) {
    let names = disk.list().unwrap_or_default();
    let mut files: Vec<_> = names.iter().filter_map(|name| DiscardedEventsFile::from_name(name)).collect();
    for file in &files {
        let stream =
            node.catalog.state().stream(file.stream).map(|row| row.name.to_string()).unwrap_or_default();
        if file.is_withheld {
            tracing::warn!(file = %file.name(), %stream, "a mirror repair has withheld events that may not be committed; publish those that are needed, and delete this file");
            continue;
        }
        tracing::warn!(file = %file.name(), %stream, "keeping discarded events until they are mirrored again; if the origin has lost them, publish this file");
    }
    while !files.is_empty() {
        tokio::time::sleep(REMOVAL_CHECK_INTERVAL).await;
        let catalog = node.catalog.state();
        files.retain(|file| {
            let (seq, hash) = file.published_end;
            let is_obsolete = catalog.is_stream_deleted(file.stream)
                || catalog.must_erase_shard(node.local_origin.region, file.shard.no)
                || catalog.stream(file.stream).is_some_and(|row| {
                    row.generation() > 0
                        && !catalog.may_store_shard(node.local_origin.region, row.first_shard())
                })
                || (!file.is_withheld
                    && reader.chain_hash_at(file.shard, seq).is_ok_and(|found| found == Some(hash)));
            !is_obsolete
                || disk.erase(&file.name()).is_err_and(|error| error.kind() != io::ErrorKind::NotFound)
        });
    }
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Header, set_transactional_flag};
    use meridian_types::Timestamp;

    use super::*;

    #[test]
    fn file_name_is_stable() {
        let shard = ShardId { origin: Origin::from_u32(0x1_0001), no: ShardNo(3) };
        let file = DiscardedEventsFile {
            stream: StreamId(7),
            shard,
            published_end: (Seq(9), ChainHash([1; 16])),
            is_withheld: false,
        };
        assert_eq!(file.name(), format!("discarded-7-65537-3-9-{}.jsonl", "01".repeat(16)));
        assert_eq!(DiscardedEventsFile::from_name(&file.name()), Some(file));
        let name = file.name().replace("discarded", "withheld");
        assert_eq!(
            DiscardedEventsFile::from_name(&name),
            Some(DiscardedEventsFile { is_withheld: true, ..file })
        );
        assert_eq!(DiscardedEventsFile::from_name("deletions-1"), None);
    }

    #[test]
    fn saved_event_keeps_binary_empty_and_null_fields() {
        let headers = vec![Header { key: "a".to_owned(), value: Some(Bytes::new()) }];
        let event =
            Event { key: Some(Bytes::from_static(&[255])), value: None, headers, timestamp: Timestamp(5) };
        let mut builder = BatchBuilder::new(Codec::None);
        builder.push(&event).unwrap();
        let lines = batch_to_json_lines(set_transactional_flag(builder.build().unwrap())).unwrap();
        let headers = json!([{"name": "a", "value_base64": ""}]);
        assert_eq!(
            serde_json::from_slice::<Value>(&lines).unwrap(),
            json!({"timestamp": 5, "key_base64": "/w==", "value": null, "headers": headers})
        );
    }
}
