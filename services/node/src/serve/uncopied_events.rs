//! Saves the events that a rolled-back region has appended to a stream's old copy, before that copy is deleted.
//!
//! Such a region has lost the move's fence and its own record of the move. The files are input for `meridian publish`, and
//! stay until an operator removes them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use meridian_metadata::catalog::Catalog;
use meridian_shard::LogReader;
use meridian_shard::histories::marked_status;
use meridian_storage::index::{Index, TransactionStatus};
use meridian_storage::{Disk, VolumeReader};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Hlc, Lane, Offset};

use super::mirror_rewind::batch_to_json_lines;

const FILE_PREFIX: &str = "uncopied-";
const MAX_BYTES_PER_READ: usize = 2 << 20;

pub(super) struct UncopiedEvents {
    index: Arc<Index>,
    volume: VolumeReader,
    disk: Arc<dyn Disk>,
}

fn report_file(file: &str) {
    tracing::error!(
        file,
        "this node accepted events for a stream's old shards after its disk was rolled back; publish this file, and \
         delete it (docs/operate/disks.md#recover-discarded-events)"
    );
}

/// Returns the HLC after which the batches of a replaced stored lane are in no other copy.
fn last_copied_hlc(catalog: &Catalog, stored: Lane) -> Option<Hlc> {
    let placement = catalog.stream(stored.stream)?.placement.as_ref()?;
    let is_replaced = stored.partition.generation() < placement.generation;
    let hlc = placement.last_copied_hlcs.get(&stored.origin).copied();
    hlc.filter(|_| is_replaced && stored.partition.logical() != ORDER_PARTITION)
}

impl UncopiedEvents {
    /// Also reports the files of earlier runs.
    pub fn new(index: Arc<Index>, volume: VolumeReader, disk: Arc<dyn Disk>) -> Self {
        for name in disk.list().unwrap_or_default().iter().filter(|name| name.starts_with(FILE_PREFIX)) {
            report_file(name);
        }
        Self { index, volume, disk }
    }

    /// Blocks. A repeated call replaces the same files.
    pub fn save(&self, catalog: &Catalog, stored: Lane) -> io::Result<()> {
        let Some(copied_hlc) = last_copied_hlc(catalog, stored) else { return Ok(()) };
        let state = self.index.lane_state(stored).map_err(io::Error::other)?;
        let Some(state) = state.filter(|state| state.last_hlc > copied_hlc) else { return Ok(()) };
        let reader = LogReader::new(self.index.clone(), self.volume.clone());
        // Copied frames come first. A lane that has only those can be newer than its custodian's own.
        let last = reader.header_at_offset(stored, Offset(state.end_offset.0.saturating_sub(1)));
        if last.is_ok_and(|last| last.is_some_and(|header| header.is_copied())) {
            return Ok(());
        }
        let (mut from, mut file_lens) = (state.start_offset, BTreeMap::<String, u64>::new());
        let stem = format!(
            "{FILE_PREFIX}{}-{}-{}-{}",
            stored.stream.0,
            stored.origin.to_u32(),
            stored.partition.0,
            from.0
        );
        while from < state.end_offset {
            let frames =
                reader.lane_frames(stored, from, MAX_BYTES_PER_READ).map_err(io::Error::other)?.frames;
            from = frames.last().map_or(state.end_offset, |last| last.header.next_offset());
            for frame in
                frames.into_iter().filter(|frame| !frame.header.is_copied() && frame.header.hlc > copied_hlc)
            {
                let name = match marked_status(&reader, &frame).map_err(io::Error::other)? {
                    TransactionStatus::Aborted => continue,
                    TransactionStatus::Committed => format!("{stem}.jsonl"),
                    TransactionStatus::Open | TransactionStatus::Unknown => format!("{stem}-withheld.jsonl"),
                };
                let len = file_lens.entry(name.clone()).or_default();
                let file = if *len == 0 { self.disk.create(&name)? } else { self.disk.open(&name)? };
                let lines = batch_to_json_lines(frame.payload)?;
                file.write_at(&lines, *len)?;
                *len += lines.len() as u64;
            }
        }
        for name in file_lens.keys() {
            self.disk.open(name)?.sync_data()?;
            self.disk.sync_dir()?;
            report_file(name);
        }
        Ok(())
    }
}
