//! Checks the key-value rows stored in logs, such as those of consumer groups.
//!
//! Each replica has the latest value of each key up to its applied seq. A replica that skipped deleted frames may
//! temporarily lack a row that a later frame rewrites.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_storage::{Frame, FrameKind, KeptRow};
use meridian_types::{Seq, ShardId};

/// Tracks the values written under each key, in log order.
#[derive(Debug, Default)]
pub struct KeptRows {
    written: BTreeMap<ShardId, BTreeMap<Bytes, Vec<(Seq, Bytes)>>>,
}

impl KeptRows {
    /// Records the rows of the next committed frame.
    pub fn committed(&mut self, frame: &Frame) {
        let (shard, seq) = (frame.header.shard_id(), frame.header.seq);
        for KeptRow { key, value } in rows_of(frame) {
            self.written.entry(shard).or_default().entry(key).or_default().push((seq, value));
        }
    }

    /// Checks the rows of a replica that has applied its log up to `through`. `has_dropped` means that it lacks some
    /// deleted frames.
    pub fn has(
        &self,
        who: &str,
        (shard, through): (ShardId, Seq),
        rows: &[KeptRow],
        has_dropped: bool,
    ) -> Result<(), String> {
        let none = BTreeMap::new();
        let written = self.written.get(&shard).unwrap_or(&none);
        if let Some(row) = rows.iter().find(|row| !written.contains_key(&row.key)) {
            return Err(format!("{who} has {row:?} of shard {shard}, which nobody has written"));
        }
        let rows: BTreeMap<&Bytes, &Bytes> = rows.iter().map(|row| (&row.key, &row.value)).collect();
        for (key, values) in written {
            let (before, later) = values.split_at(values.partition_point(|(seq, _)| *seq <= through));
            let (last, has) = (before.last(), rows.get(key).copied());
            let is_earlier = has.is_none_or(|has| before.iter().any(|(_, value)| value == has));
            let comes_again = has_dropped && !later.is_empty() && is_earlier;
            if has != last.map(|(_, value)| value) && !comes_again {
                return Err(format!(
                    "{who} has shard {shard} up to {through} and {has:?} under {key:?}, where its log said {last:?}"
                ));
            }
        }
        Ok(())
    }
}

/// Returns the rows that an index rebuilt from `log` would contain.
pub fn said_by(log: &[Frame]) -> Vec<KeptRow> {
    let last: BTreeMap<Bytes, Bytes> = log.iter().flat_map(rows_of).map(|row| (row.key, row.value)).collect();
    last.into_iter().map(|(key, value)| KeptRow { key, value }).collect()
}

fn rows_of(frame: &Frame) -> Vec<KeptRow> {
    let keeps = frame.header.kind == FrameKind::CursorCommit;
    keeps.then(|| KeptRow::read(&frame.payload)).flatten().unwrap_or_default()
}
