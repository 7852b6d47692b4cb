//! Stores the catalog's streams, of which there may be millions. Periodic tasks use an index instead of visiting them all,
//! and snapshots convert one row at a time.

use std::ops::Deref;
use std::sync::Arc;

use meridian_types::settings::{LogCompaction, TieringPolicy};
use meridian_types::{ShardNo, StreamId};
use meridian_wire::v1;
use prost::encoding::{DecodeContext, decode_key, message, skip_field};
use prost::{DecodeError, Message as _};
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use super::move_rows::SetReferences;
use super::rows::StreamRow;

/// Field number of `CatalogState.streams`.
const STREAMS_FIELD_NUMBER: u32 = 9;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StreamTable {
    rows: RedBlackTreeMapSync<StreamId, Arc<StreamRow>>,
    set_references: SetReferences,
    pub(super) compacted_or_tiered: RedBlackTreeSetSync<StreamId>,
}

impl Deref for StreamTable {
    type Target = RedBlackTreeMapSync<StreamId, Arc<StreamRow>>;

    fn deref(&self) -> &Self::Target {
        &self.rows
    }
}

impl StreamTable {
    pub fn insert_mut(&mut self, id: StreamId, row: Arc<StreamRow>) {
        let labels = &row.settings.labels;
        if LogCompaction::applies(labels, true) || TieringPolicy::from_labels(labels).is_some() {
            self.compacted_or_tiered.insert_mut(id);
        } else if self.compacted_or_tiered.contains(&id) {
            self.compacted_or_tiered.remove_mut(&id);
        }
        if let Some(old) = self.rows.get(&id) {
            self.set_references.remove(old.first_shard());
        }
        self.set_references.add(row.first_shard());
        self.rows.insert_mut(id, row);
    }

    pub fn remove_mut(&mut self, id: &StreamId) {
        self.compacted_or_tiered.remove_mut(id);
        if let Some(old) = self.rows.get(id) {
            self.set_references.remove(old.first_shard());
        }
        self.rows.remove_mut(id);
    }

    pub(super) fn uses_set(&self, set: ShardNo) -> bool {
        self.set_references.contains(set)
    }

    /// Encodes `state` as if its empty list of streams held these rows.
    pub(super) fn encode_snapshot(&self, state: &v1::CatalogState) -> Vec<u8> {
        let other_fields = state.encode_to_vec();
        let mut later_fields = &other_fields[..];
        while let Ok((..STREAMS_FIELD_NUMBER, rest)) = skip_first_field(later_fields) {
            later_fields = rest;
        }
        let mut bytes = other_fields[..other_fields.len() - later_fields.len()].to_vec();
        for row in self.rows.values() {
            message::encode(STREAMS_FIELD_NUMBER, &v1::CatalogStream::from(row.as_ref()), &mut bytes);
        }
        bytes.extend_from_slice(later_fields);
        bytes
    }
}

/// Decodes a snapshot except for its streams, which it returns as length-delimited [`v1::CatalogStream`] messages.
pub(super) fn split_snapshot(mut bytes: &[u8]) -> Result<(v1::CatalogState, Vec<&[u8]>), DecodeError> {
    let (mut state, mut streams) = (v1::CatalogState::default(), Vec::new());
    while !bytes.is_empty() {
        let (number, rest) = skip_first_field(bytes)?;
        let mut field = &bytes[..bytes.len() - rest.len()];
        if number == STREAMS_FIELD_NUMBER {
            decode_key(&mut field)?;
            streams.push(field);
        } else {
            state.merge(field)?;
        }
        bytes = rest;
    }
    Ok((state, streams))
}

/// Returns the number of a message's first field, and the bytes that follow the field.
fn skip_first_field(mut bytes: &[u8]) -> Result<(u32, &[u8]), DecodeError> {
    let (number, wire_type) = decode_key(&mut bytes)?;
    skip_field(wire_type, number, &mut bytes, DecodeContext::default())?;
    Ok((number, bytes))
}
