//! Deletions that some nodes may not have heard of. Whoever has not, being cut off, goes on taking events for the stream: they belong to
//! no stream that anybody reads, and are kept until somebody decides.
//!
//! A deletion is remembered until every node is known to have heard of it, with nothing left to decide: mostly for as long as it
//! takes to ask them.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::{Cursor, RegionId, StreamId, Timestamp};

use super::DELETIONS_KEPT;
use super::command::SettleDeletion;
use super::refusal::malformed;
use super::reply::{Outcome, Reply};
use super::rows::{Deletion, StreamRow};
use super::state::Catalog;

impl Catalog {
    /// The deletions that are not settled, by stream.
    pub fn deletions(&self) -> impl Iterator<Item = &Arc<Deletion>> {
        self.deletions.values()
    }

    /// A stream's deletion, until it is settled.
    pub fn deletion(&self, stream: StreamId) -> Option<&Arc<Deletion>> {
        self.deletions.get(&stream)
    }

    /// Remembers a deletion, which nobody has heard of yet.
    pub(super) fn note_deletion(&mut self, stream: &Arc<StreamRow>, at: Timestamp) {
        if self.feature_level < DELETIONS_KEPT {
            return;
        }
        let unheard = self.nodes().map(|node| (node.id, node.region)).collect();
        let (id, stream) = (stream.id, Arc::clone(stream));
        let deletion = Deletion { stream, at, unheard, decided: Cursor::start(id) };
        self.deletions.insert_mut(id, Arc::new(deletion));
    }

    /// Of a deletion that is settled, or that was never noted, there is nothing to say.
    pub(super) fn settle_deletion(&mut self, settle: SettleDeletion) -> Reply {
        let SettleDeletion { stream, heard, decided } = settle;
        if decided.as_ref().is_some_and(|decided| decided.stream != stream) {
            return Err(malformed(format!("the cursor does not belong to stream {stream}")));
        }
        if let Some(deletion) = self.deletion(stream) {
            let mut unheard = deletion.unheard.clone();
            unheard.retain(|node, _| !heard.contains(node));
            if unheard.is_empty() {
                self.deletions.remove_mut(&stream);
            } else {
                let regions: BTreeSet<RegionId> = unheard.values().copied().collect();
                let mut merged = Cursor::start(stream);
                for (lane, next) in deletion.decided.lanes().chain(decided.iter().flat_map(Cursor::lanes)) {
                    if regions.contains(&lane.origin.region) {
                        merged.advance(lane.origin, lane.partition, next);
                    }
                }
                let deletion = Deletion { unheard, decided: merged, ..Deletion::clone(deletion) };
                self.deletions.insert_mut(stream, Arc::new(deletion));
            }
        }
        Ok(Outcome::DeletionSettled(stream))
    }
}
