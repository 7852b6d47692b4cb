//! The rows that frames keep ([`crate::kept`]), as a run of frames writes them: each with the frame that wrote it last.
//!
//! In: frames that are applied. Out: rows, and how many bytes of earlier frames are dead by them. Must never drop a row but where a frame has it
//! forgotten: that it is gone is a row too.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_types::{Seq, ShardId};

use super::keys::{self, Family};
use super::rows::places_row;
use super::{Batch, Direction, IndexError, KeyRange, KeyValue, RowError};
use crate::Place;
use crate::kept::KeptRow;

/// Of the frame that wrote a row, before its value.
pub(super) const SEQ_BYTES: usize = 8;
/// Rows that are looked at in one go where some are forgotten.
const LOOKED_AT: usize = 1024;

/// The rows of a run, by key: the frame that wrote each last, and its value.
#[derive(Default)]
pub(super) struct KeptRun {
    rows: BTreeMap<Bytes, (Seq, Bytes)>,
    /// Bytes of rows that were written over, by frame.
    over: BTreeMap<Seq, u64>,
    /// Rows of frames up to here are forgotten.
    forgotten: Seq,
}

impl KeptRun {
    /// Adds what a frame says. What this version cannot read changes nothing.
    pub fn add(&mut self, seq: Seq, payload: &Bytes) {
        for row in KeptRow::read(payload).into_iter().flatten() {
            // No frame can know of later ones.
            self.forgotten = self.forgotten.max(row.forgets().unwrap_or_default().min(seq.prev()));
            let KeptRow { key, value } = row;
            let len = key.len();
            if let Some((before, old)) = self.rows.insert(key, (seq, value)) {
                *self.over.entry(before).or_default() += (len + old.len()) as u64;
            }
        }
    }

    /// Puts the rows into a batch. How many bytes are dead by them in each file; `places` are the run's own, from its first frame on.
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

/// Removes the rows of frames up to `through`, but for those that are written anew.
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

/// The key of a row.
pub(super) fn name(shard: ShardId, key: &[u8]) -> Vec<u8> {
    keys::cursor(keys::KEPT_ROWS, &[&keys::shard(shard)[..], key].concat())
}

/// Which frame wrote a row, and what it says.
pub(super) fn split<'a>(name: &[u8], value: &'a [u8]) -> Result<(Seq, &'a [u8]), IndexError> {
    let (seq, value) = value.split_first_chunk::<SEQ_BYTES>().ok_or_else(|| IndexError::Row {
        family: Family::Cursors,
        key: name.to_vec(),
        error: RowError::Short,
    })?;
    Ok((Seq(u64::from_le_bytes(*seq)), value))
}
