//! Deletions that some nodes may not have heard of. Whoever has not, being cut off, goes on taking events for the stream: they belong to
//! no stream that anybody reads, and are kept until somebody decides.
//!
//! A deletion is remembered until every node is known to have heard of it, with nothing left to decide: mostly for as long as it
//! takes to ask them.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::{Cursor, RegionId, Timestamp};

use super::command::SettleDeletion;
use super::refusal::malformed;
use super::reply::{Outcome, Reply};
use super::rows::{Deletion, StreamRow};
use super::state::Catalog;
use crate::catalog::FeatureLevel;

/// Remembers a deletion, which nobody has heard of yet.
pub(super) fn note_deletion(catalog: &mut Catalog, stream: &Arc<StreamRow>, at: Timestamp) {
    if !catalog.has_level(FeatureLevel::Deletions) {
        return;
    }
    let unheard = catalog.nodes().map(|node| (node.id, node.region)).collect();
    let (id, stream) = (stream.id, Arc::clone(stream));
    let deletion = Deletion { stream, at, unheard, decided: Cursor::start(id) };
    catalog.deletions.insert_mut(id, Arc::new(deletion));
}

/// Of a deletion that is settled, or that was never noted, there is nothing to say.
pub(super) fn settle_deletion(catalog: &mut Catalog, settle: SettleDeletion) -> Reply {
    let SettleDeletion { stream, heard, decided } = settle;
    if decided.as_ref().is_some_and(|decided| decided.stream != stream) {
        return Err(malformed(format!("the cursor does not belong to stream {stream}")));
    }
    if let Some(deletion) = catalog.deletion(stream) {
        let mut unheard = deletion.unheard.clone();
        unheard.retain(|node, _| !heard.contains(node));
        if unheard.is_empty() {
            catalog.deletions.remove_mut(&stream);
        } else {
            let regions: BTreeSet<RegionId> = unheard.values().copied().collect();
            let mut merged = Cursor::start(stream);
            for (lane, next) in deletion.decided.lanes().chain(decided.iter().flat_map(Cursor::lanes)) {
                if regions.contains(&lane.origin.region) {
                    merged.advance(lane.origin, lane.partition, next);
                }
            }
            let deletion = Deletion { unheard, decided: merged, ..Deletion::clone(deletion) };
            catalog.deletions.insert_mut(stream, Arc::new(deletion));
        }
    }
    Ok(Outcome::DeletionSettled(stream))
}
