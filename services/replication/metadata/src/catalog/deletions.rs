//! Tracks stream deletions until every node has seen them.
//!
//! A node cut off from the catalog keeps accepting events for a deleted stream. These stray events are unreadable, and
//! are retained until an operator discards or republishes them. A deletion is settled once every node has seen it and
//! no stray events remain, which usually takes one poll of the nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::{Cursor, RegionId, Timestamp};

use super::command::RecordDeletionProgress;
use super::error::malformed_error;
use super::move_cleanups::forget_generations_if_unused;
use super::reply::{CommandOutcome, Reply};
use super::rows::{StreamDeletion, StreamRow};
use super::state::Catalog;
use crate::catalog::FeatureLevel;

/// Starts tracking a stream's deletion, which no node has acknowledged yet.
pub(super) fn record_stream_deletion(catalog: &mut Catalog, stream: &Arc<StreamRow>, deleted_at: Timestamp) {
    if !catalog.has_feature_level(FeatureLevel::StreamDeletionTracking) {
        return;
    }
    let unconfirmed_nodes = catalog.nodes().map(|node| (node.id, node.region)).collect();
    let (id, stream) = (stream.id, Arc::clone(stream));
    let deletion = StreamDeletion {
        stream,
        deleted_at,
        unconfirmed_nodes,
        stray_events_resolved_before: Cursor::start(id),
    };
    catalog.stream_deletions.insert_mut(id, Arc::new(deletion));
}

/// Records which nodes have acknowledged a stream's deletion, and any other progress. Does nothing if every node has
/// already acknowledged the deletion, or if the catalog never tracked the deletion.
pub(super) fn record_deletion_progress(catalog: &mut Catalog, progress: RecordDeletionProgress) -> Reply {
    let RecordDeletionProgress { stream, acked_nodes, stray_events_resolved_before: resolved_before } =
        progress;
    if resolved_before.as_ref().is_some_and(|resolved_before| resolved_before.stream != stream) {
        return Err(malformed_error(format!(
            "internal error: the deletion progress of stream {stream} contains a cursor of another stream"
        )));
    }
    if let Some(deletion) = catalog.stream_deletion(stream) {
        let mut unconfirmed_nodes = deletion.unconfirmed_nodes.clone();
        unconfirmed_nodes.retain(|node, _| !acked_nodes.contains(node));
        if unconfirmed_nodes.is_empty() {
            catalog.stream_deletions.remove_mut(&stream);
            forget_generations_if_unused(catalog, stream);
        } else {
            let pending_regions: BTreeSet<RegionId> = unconfirmed_nodes.values().copied().collect();
            let mut merged_cursor = Cursor::start(stream);
            for (lane, next_offset) in deletion
                .stray_events_resolved_before
                .lanes()
                .chain(resolved_before.iter().flat_map(Cursor::lanes))
            {
                if pending_regions.contains(&lane.origin.region) {
                    merged_cursor.advance(lane.origin, lane.partition, next_offset);
                }
            }
            let deletion = StreamDeletion {
                unconfirmed_nodes,
                stray_events_resolved_before: merged_cursor,
                ..StreamDeletion::clone(deletion)
            };
            catalog.stream_deletions.insert_mut(stream, Arc::new(deletion));
        }
    }
    Ok(CommandOutcome::DeletionProgressRecorded(stream))
}
