//! Writes the state rows ([`crate::state_row`]) of applied frames, each tagged with the seq of the frame that last
//! wrote it.
//!
//! A deletion is stored as a tombstone row. Rows are removed only when a frame purges them.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_types::{Seq, ShardId};

use super::keys::{self, Family};
use super::rows::places_row;
use super::{Batch, Direction, IndexError, KeyRange, KeyValue, RowError};
use crate::Place;
use crate::kept::KeptRow;

/// Length of the seq that precedes each stored value.
pub(super) const SEQ_BYTES: usize = 8;
/// Number of rows scanned at a time during a purge.
const LOOKED_AT: usize = 1024;

/// The state rows that a run writes, by key, each with its last writer's seq and its value.
#[derive(Default)]
pub(super) struct KeptRun {
    rows: BTreeMap<Bytes, (Seq, Bytes)>,
    /// Bytes of overwritten rows, by the frame that wrote them.
    over: BTreeMap<Seq, u64>,
    /// Rows written by frames up to this seq are purged.
    forgotten: Seq,
}

impl KeptRun {
    /// Adds a frame's rows. A payload that this version cannot decode is ignored.
    pub fn add(&mut self, seq: Seq, payload: &Bytes) {
        for row in KeptRow::read(payload).into_iter().flatten() {
            // A frame can purge only the rows of earlier frames.
            self.forgotten = self.forgotten.max(row.forgets().unwrap_or_default().min(seq.prev()));
            let KeptRow { key, value } = row;
            let len = key.len();
            if let Some((before, old)) = self.rows.insert(key, (seq, value)) {
                *self.over.entry(before).or_default() += (len + old.len()) as u64;
            }
        }
    }

    /// Adds the rows to `batch` and returns the bytes that became dead in each file. `locations` holds the run's own
    /// frames, starting at `first`.
    pub fn write(
        self,
        kv: &dyn KeyValue,
        shard: ShardId,
        (first, places): (Seq, &[Place]),
        batch: &mut Batch,
    ) -> Result<BTreeMap<u64, u64>, IndexError> {
        let Self { mut rows, mut over, forgotten } = self;
        if forgotten > Seq::ZERO {
            rows.retain(|key, (seq, value)| {
                let stays = *seq > forgotten;
                if !stays {
                    *over.entry(*seq).or_default() += (key.len() + value.len()) as u64;
                }
                stays
            });
            forget(kv, shard, forgotten, &rows, (&mut over, &mut *batch))?;
        }
        for (key, (seq, value)) in rows {
            let name = name(shard, &key);
            if let Some(old) = kv.get(Family::Cursors, &name)? {
                let (before, old) = split(&name, &old)?;
                *over.entry(before).or_default() += (key.len() + old.len()) as u64;
            }
            batch.put(Family::Cursors, name, [&seq.0.to_le_bytes()[..], &value].concat());
        }
        let mut dead = BTreeMap::new();
        for (seq, bytes) in over {
            let own = seq.0.checked_sub(first.0).and_then(|at| places.get(usize::try_from(at).ok()?));
            let place = match own {
                Some(place) => Some(*place),
                None => places_row(kv, shard, seq)?
                    .and_then(|(first, row)| row.places.get(usize::try_from(seq.0 - first.0).ok()?).copied()),
            };
            if let Some(place) = place {
                *dead.entry(place.file).or_default() += bytes;
            }
        }
        Ok(dead)
    }
}

/// Deletes the rows of frames up to `through`, except for those in `written`.
fn forget(
    kv: &dyn KeyValue,
    shard: ShardId,
    through: Seq,
    written: &BTreeMap<Bytes, (Seq, Bytes)>,
    (over, batch): (&mut BTreeMap<Seq, u64>, &mut Batch),
) -> Result<(), IndexError> {
    let all = name(shard, &[]);
    let mut range = KeyRange::prefix(&all);
    loop {
        let pairs = kv.scan(Family::Cursors, &range, Direction::Forward, LOOKED_AT)?;
        for (name, value) in &pairs {
            let ((seq, value), key) = (split(name, value)?, &name[all.len()..]);
            if seq <= through && !written.contains_key(key) {
                *over.entry(seq).or_default() += (key.len() + value.len()) as u64;
                batch.delete(Family::Cursors, name.clone());
            }
        }
        let Some((last, _)) = pairs.last().filter(|_| pairs.len() == LOOKED_AT) else { return Ok(()) };
        range = KeyRange::prefix_from(&all, &[&last[..], &[0]].concat());
    }
}

/// Returns the store key of a state row.
pub(super) fn name(shard: ShardId, key: &[u8]) -> Vec<u8> {
    keys::cursor(keys::KEPT_ROWS, &[&keys::shard(shard)[..], key].concat())
}

/// Splits a stored value into the writer's seq and the row's value.
pub(super) fn split<'a>(name: &[u8], value: &'a [u8]) -> Result<(Seq, &'a [u8]), IndexError> {
    let (seq, value) = value.split_first_chunk::<SEQ_BYTES>().ok_or_else(|| IndexError::Row {
        family: Family::Cursors,
        key: name.to_vec(),
        error: RowError::Short,
    })?;
    Ok((Seq(u64::from_le_bytes(*seq)), value))
}
