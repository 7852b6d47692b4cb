//! Tracks stream deletions until every node has seen them.
//!
//! A partitioned node keeps accepting events for a deleted stream. These stray events are unreadable, and are retained
//! until an operator discards or republishes them. A deletion is settled once every node has seen it and no stray
//! events remain, which usually takes one poll of the nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::{Cursor, RegionId, Timestamp};

use super::command::SettleDeletion;
use super::error::malformed_error;
use super::reply::{Outcome, Reply};
use super::rows::{StreamDeletion, StreamRow};
use super::state::Catalog;
use crate::catalog::FeatureLevel;

/// Starts tracking a stream's deletion, which no node has acknowledged yet.
pub(super) fn record_deletion(catalog: &mut Catalog, stream: &Arc<StreamRow>, deleted_at: Timestamp) {
    if !catalog.has_feature_level(FeatureLevel::Deletions) {
        return;
    }
    let pending_nodes = catalog.nodes().map(|node| (node.id, node.region)).collect();
    let (id, stream) = (stream.id, Arc::clone(stream));
    let deletion = StreamDeletion { stream, deleted_at, pending_nodes, resolved_before: Cursor::start(id) };
    catalog.deletions.insert_mut(id, Arc::new(deletion));
}

/// Records which nodes have acknowledged a stream's deletion, and any other progress. Does nothing if every node has
/// already acknowledged the deletion, or if the catalog never tracked the deletion.
pub(super) fn settle_deletion(catalog: &mut Catalog, progress: SettleDeletion) -> Reply {
    let SettleDeletion { stream, acked_nodes, resolved_before } = progress;
    if resolved_before.as_ref().is_some_and(|resolved_before| resolved_before.stream != stream) {
        return Err(malformed_error(format!(
            "internal error: the deletion progress of stream {stream} contains a cursor of another stream"
        )));
    }
    if let Some(deletion) = catalog.deletion(stream) {
        let mut pending_nodes = deletion.pending_nodes.clone();
        pending_nodes.retain(|node, _| !acked_nodes.contains(node));
        if pending_nodes.is_empty() {
            catalog.deletions.remove_mut(&stream);
        } else {
            let pending_regions: BTreeSet<RegionId> = pending_nodes.values().copied().collect();
            let mut merged_cursor = Cursor::start(stream);
            for (lane, next_offset) in
                deletion.resolved_before.lanes().chain(resolved_before.iter().flat_map(Cursor::lanes))
            {
                if pending_regions.contains(&lane.origin.region) {
                    merged_cursor.advance(lane.origin, lane.partition, next_offset);
                }
            }
            let deletion = StreamDeletion {
                pending_nodes,
                resolved_before: merged_cursor,
                ..StreamDeletion::clone(deletion)
            };
            catalog.deletions.insert_mut(stream, Arc::new(deletion));
        }
    }
    Ok(Outcome::DeletionSettled(stream))
}
