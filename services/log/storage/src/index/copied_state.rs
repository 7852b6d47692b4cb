//! Carries a lane's state to its copy in state rows, because a producer's last batches may have been deleted. All lanes
//! here are stored lanes. The functions fail if the index cannot be read.

use std::collections::BTreeSet;

use meridian_types::{Lane, ProducerId, Seq};

use super::keys::Family;
use super::rows::{FieldReader, IndexRow};
use super::{Index, IndexError, LaneState, MAX_RECENT_BATCHES, ProducerState, RowError};
use crate::StateRow;
use crate::partition_barrier::BarrierRowKind;

fn totals_key(lane: Lane) -> Vec<u8> {
    BarrierRowKind::CopiedState.key(lane.stream, lane.partition.0)
}

fn producer_key(lane: Lane, id: ProducerId) -> Vec<u8> {
    [&totals_key(lane)[..], &id.0.to_be_bytes()].concat()
}

/// A lane's byte counts at the end of its move.
#[derive(Default)]
struct CopiedTotals {
    /// The source's [`Index::published_bytes`].
    published_bytes: u64,
    /// The copy's `total_bytes`.
    copied_bytes: u64,
}

impl IndexRow for CopiedTotals {
    const COLUMN_FAMILY: Family = Family::Cursors;

    fn encode_fields(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.published_bytes.to_le_bytes());
        out.extend_from_slice(&self.copied_bytes.to_le_bytes());
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        Ok(Self { published_bytes: fields.read_u64()?, copied_bytes: fields.read_u64()? })
    }
}

impl ProducerState {
    /// Returns the row that adds this state to the copy `target`. It is harmless if the producer writes again.
    pub fn into_copied_row(mut self, target: Lane, id: ProducerId) -> StateRow {
        // A move ends only when its events are durable in every region, so no retry has to wait for a frame.
        self.batches.iter_mut().for_each(|batch| batch.seq = Seq::ZERO);
        StateRow { key: producer_key(target, id).into(), value: self.encode().into() }
    }

    fn merge(mut self, copied: Self) -> Self {
        if self.epoch != copied.epoch {
            return if self.epoch > copied.epoch { self } else { copied };
        }
        // A compacted batch comes from a bucket as several frames, each with only some of its sequences.
        self.batches.retain(|own| copied.batches.iter().all(|batch| batch.hlc != own.hlc));
        self.batches.extend(copied.batches);
        self.batches.sort_by_key(|batch| batch.base_offset);
        self.batches.dedup_by_key(|batch| batch.base_offset);
        self.batches.drain(..self.batches.len().saturating_sub(MAX_RECENT_BATCHES));
        self
    }
}

impl Index {
    /// Like [`Self::producer_state`], but includes the state that was copied from the lane's previous generation.
    pub fn full_producer_state(
        &self,
        lane: Lane,
        id: ProducerId,
    ) -> Result<Option<ProducerState>, IndexError> {
        let own = self.producer_state(lane, id)?;
        if lane.partition.generation() == 0 {
            return Ok(own);
        }
        let copied = self.copied_row::<ProducerState>(lane, producer_key(lane, id))?;
        Ok(own.into_iter().chain(copied).reduce(ProducerState::merge))
    }

    /// Like [`Self::producers_of`], but includes copied state.
    pub fn full_producers_of(
        &self,
        lane: Lane,
        from: ProducerId,
        limit: usize,
    ) -> Result<Vec<(ProducerId, ProducerState)>, IndexError> {
        let own = self.producers_of(lane, from, limit)?;
        let Some(state) = self.lane_state(lane)?.filter(|_| lane.partition.generation() > 0) else {
            return Ok(own);
        };
        let after = if from.0 > 0 { producer_key(lane, ProducerId(from.0 - 1)) } else { totals_key(lane) };
        let rows = self.state_rows(state.shard, &totals_key(lane), Some(&after), limit)?;
        let copied =
            rows.iter().filter_map(|row| Some(ProducerId(i64::from_be_bytes(*row.key.last_chunk::<8>()?))));
        let ids: BTreeSet<ProducerId> = own.iter().map(|(id, _)| *id).chain(copied).collect();
        let mut producers = Vec::new();
        for id in ids.into_iter().take(limit) {
            producers.extend(self.full_producer_state(lane, id)?.map(|state| (id, state)));
        }
        Ok(producers)
    }

    /// Returns the row with which a finished copy continues from its source's `published_bytes`, or `None` if the copy has
    /// no frame.
    pub fn copied_totals_row(
        &self,
        lane: Lane,
        published_bytes: u64,
    ) -> Result<Option<StateRow>, IndexError> {
        Ok(self.lane_state(lane)?.map(|state| {
            let totals = CopiedTotals { published_bytes, copied_bytes: state.total_bytes };
            StateRow { key: totals_key(lane).into(), value: totals.encode().into() }
        }))
    }

    /// Returns the `total_bytes` that a lane in `state` would have if it had never moved.
    pub fn published_bytes(&self, lane: Lane, state: &LaneState) -> Result<u64, IndexError> {
        if lane.partition.generation() == 0 {
            return Ok(state.total_bytes);
        }
        let totals = self.copied_row::<CopiedTotals>(lane, totals_key(lane))?.unwrap_or_default();
        Ok(totals.published_bytes.saturating_add(state.total_bytes.saturating_sub(totals.copied_bytes)))
    }

    fn copied_row<R: IndexRow>(&self, lane: Lane, key: Vec<u8>) -> Result<Option<R>, IndexError> {
        let Some(state) = self.lane_state(lane)? else { return Ok(None) };
        let row = self.state_rows(state.shard, &key, None, 1)?.pop();
        let decoded =
            row.filter(|row| row.key == key && !row.value.is_empty()).map(|row| R::decode(&row.value));
        decoded.transpose().map_err(|error| IndexError::InvalidRow { family: Family::Cursors, key, error })
    }
}
