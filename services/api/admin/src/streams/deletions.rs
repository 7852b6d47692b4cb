//! Tracks stray events, which a partitioned region accepted for a stream after the stream was deleted. They are
//! retained, counted and listed until an operator decides what to do with them.
//!
//! The deleting node asks all other nodes to confirm the deletion. It records in the catalog which nodes confirmed, and
//! the end offsets it had for the other nodes' lanes. Events beyond those offsets came later or were unknown to whoever
//! deleted the stream. A node that learns of the deletion late checks its region for such events and reports once none
//! are left undecided.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{self, Catalog, Command, Deletion, SettleDeletion, StreamRow};
use meridian_types::{Cursor, Lane, NodeId, Offset, StreamId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use super::stream_message::message as stream_message;
use crate::admin::Admin;
use meridian_gateway::admission::admit::settled;
use meridian_transport::pages::PageRoom;

const PROPOSE_WITHIN: Duration = Duration::from_secs(3);
/// Timeout for reading lane end offsets before a deletion. Events of lanes with an unknown end count as later than the
/// deletion.
const LOOK_WITHIN: Duration = Duration::from_secs(1);
/// How often this region is checked for stray events.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How long a node waits after learning of a deletion before it reports. By then the deleting node has recorded the
/// confirmations, and in-flight publishes are stored.
const SPEAK_AFTER: Duration = Duration::from_secs(10);
const LANES: usize = 2000;
const PAGE: u32 = 100;

/// Stray events `[first, next)` of a lane.
struct Stray {
    lane: Lane,
    first: Offset,
    next: Offset,
}

impl Admin {
    /// Returns the lane end offsets of a stream that is about to be deleted.
    pub(crate) async fn held_of(&self, row: &StreamRow) -> Cursor {
        let mut held = Cursor::start(row.id);
        let extents = self.reads().extents(row.id, self.reads().shards_of_stream(row), None);
        match tokio::time::timeout(LOOK_WITHIN, extents).await {
            Ok(Ok(extents)) => {
                extents.iter().for_each(|e| held.set(e.lane.origin, e.lane.partition, e.end));
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, stream = %row.id, "failed to read the stream's end offsets")
            }
            Err(_) => tracing::warn!(stream = %row.id, "timed out reading the stream's end offsets"),
        }
        held
    }

    /// Raises the feature level so that the events of deleted streams are dropped, or failing that, so that deletions
    /// are at least recorded. Every node must support the level.
    pub(crate) async fn keep_deletions(&self) {
        let raised = match self.gateway().raise_feature_level(FeatureLevel::Retention).await {
            Err(error) if error.reason == Reason::CatalogRefused => {
                tracing::info!(%error, "cannot remove the data of deleted streams yet");
                self.gateway().raise_feature_level(FeatureLevel::Deletions).await
            }
            raised => raised,
        };
        if let Err(error) = raised {
            tracing::info!(%error, "cannot track stream deletions yet");
        }
    }

    /// Records which nodes confirmed a deletion, and the pre-deletion end offsets of the other nodes' lanes. Retries
    /// continue in the background after this returns.
    pub(crate) async fn note_heard(&self, stream: StreamId, unheard: BTreeSet<NodeId>, held: Cursor) {
        let admin = self.clone();
        let noting = tokio::spawn(async move {
            let state = admin.catalog().state();
            let Some(deletion) = state.deletion(stream).cloned() else { return };
            let regions: BTreeSet<_> =
                unheard.iter().filter_map(|node| deletion.unheard.get(node)).copied().collect();
            let lanes: Vec<_> =
                held.lanes().filter(|(lane, _)| regions.contains(&lane.origin.region)).collect();
            let heard = deletion.unheard.keys().copied().filter(|node| !unheard.contains(node)).collect();
            // Record the nodes last, so that no lane is taken for stray events merely because its end offset is not
            // recorded yet.
            let parts = lanes.chunks(LANES).map(|lanes| (Vec::new(), Some(cursor_of(stream, lanes))));
            for (heard, decided) in parts.chain([(heard, None)]) {
                let change = catalog::Change::SettleDeletion(SettleDeletion { stream, heard, decided });
                while let Err(error) = admin.settle(change.clone()).await {
                    tracing::warn!(%error, %stream, "failed to record which nodes have applied a deletion; will retry");
                    if admin.is_draining() {
                        return;
                    }
                    tokio::time::sleep(LOOK_EVERY).await;
                }
            }
        });
        let _ = tokio::time::timeout(PROPOSE_WITHIN, noting).await;
    }

    async fn settle(&self, change: catalog::Change) -> Result<(), ApiError> {
        let command = Command::new(self.clock().now(), change);
        self.catalog().propose(command, PROPOSE_WITHIN).await??;
        Ok(())
    }

    /// The stray events that this region holds.
    async fn strays(&self, deletion: &Deletion, only_own: bool) -> Result<Vec<Stray>, ApiError> {
        let home = self.host().home().region;
        let mut shards = self.reads().shards_of_stream(&deletion.stream);
        shards.retain(|shard| {
            deletion.may_hold(shard.origin.region) && (!only_own || shard.origin.region == home)
        });
        let extents = self.reads().extents(deletion.stream.id, shards, None).await?;
        let stray = extents.into_iter().filter_map(|extent| {
            let first = deletion.strays_from(extent.lane)?.max(extent.start);
            (first < extent.end).then_some(Stray { lane: extent.lane, first, next: extent.end })
        });
        Ok(stray.collect())
    }

    pub(crate) async fn list_deletions(
        &self,
        request: &v1::ListDeletionsRequest,
    ) -> Result<v1::ListDeletionsResponse, ApiError> {
        let principal = self.gateway().admit(&request.tenant)?;
        let bad = |_| {
            ApiError::new(
                Reason::InvalidArgument,
                "invalid page_token: use the token from the previous ListDeletions response",
            )
        };
        let after = match request.page_token.as_str() {
            "" => StreamId(0),
            token => StreamId(token.parse().map_err(bad)?),
        };
        let size = if request.page_size == 0 { PAGE } else { request.page_size.min(PAGE) } as usize;
        let state = self.catalog().state();
        let rows =
            state.deletions().filter(|row| row.stream.tenant == principal.tenant && row.stream.id > after);
        let (mut page, mut room) = (v1::ListDeletionsResponse::default(), PageRoom::of(size));
        let mut last = after;
        for deletion in rows {
            // A full page needs no lookup.
            let row = if room.is_full() {
                None
            } else {
                let strays = self.strays(deletion, false).await?;
                Some(message(&state, principal.tenant_name.as_str(), deletion, &strays))
            };
            let Some(row) = row.filter(|row| room.takes(row)) else {
                page.next_page_token = last.0.to_string();
                break;
            };
            last = deletion.stream.id;
            page.deletions.push(row);
        }
        Ok(page)
    }

    pub(crate) async fn settle_deletion(
        &self,
        request: v1::SettleDeletionRequest,
    ) -> Result<v1::SettleDeletionResponse, ApiError> {
        let principal = self.gateway().admit(&request.tenant)?;
        let stream = StreamId(request.stream_id);
        let row = self.gateway().deleted_stream(stream)?;
        if row.tenant != principal.tenant {
            return Err(settled(stream));
        }
        let mut lanes = Vec::new();
        for stray in &request.strays {
            let lane = stray.lane.as_ref().ok_or_else(|| {
                ApiError::new(
                    Reason::InvalidArgument,
                    "an entry in `strays` does not specify a lane; send the entries that ListDeletions returned",
                )
            })?;
            let lane = Lane::try_from(lane)?;
            if lane.stream != stream {
                let message = format!("lane {lane} does not belong to stream {stream}");
                return Err(ApiError::new(Reason::InvalidArgument, message));
            }
            lanes.push((lane, Offset(stray.next)));
        }
        for lanes in lanes.chunks(LANES) {
            let decided = Some(cursor_of(stream, lanes));
            let settle = SettleDeletion { stream, heard: vec![], decided };
            self.gateway().commit_change(catalog::Change::SettleDeletion(settle)).await?;
        }
        Ok(v1::SettleDeletionResponse {})
    }

    /// Periodically counts this region's stray events and settles each deletion that has none left. Never returns.
    pub async fn watch_deletions(self) {
        let mut heard: BTreeMap<StreamId, Instant> = BTreeMap::new();
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let state = self.catalog().state();
            let mine: Vec<_> = state
                .deletions()
                .map(|deletion| (deletion, self.speaks_for(&state, deletion)))
                .filter(|(_, nodes)| !nodes.is_empty())
                .collect();
            heard.retain(|stream, _| mine.iter().any(|(deletion, _)| deletion.stream.id == *stream));
            if !self.is_ready() {
                continue;
            }
            let (mut count, mut is_known) = (0, true);
            for (deletion, nodes) in mine {
                let stream = deletion.stream.id;
                if heard.entry(stream).or_insert_with(Instant::now).elapsed() < SPEAK_AFTER {
                    is_known = false;
                    continue;
                }
                match self.strays(deletion, true).await {
                    Ok(strays) if strays.is_empty() => {
                        let settle = SettleDeletion { stream, heard: nodes, decided: None };
                        // A failure is retried on the next poll.
                        let _ = self.settle(catalog::Change::SettleDeletion(settle)).await;
                    }
                    Ok(strays) => {
                        count += strays.iter().map(|stray| stray.next.0 - stray.first.0).sum::<u64>()
                    }
                    Err(error) => {
                        tracing::debug!(%error, %stream, "failed to count the events accepted after a deletion");
                        is_known = false;
                    }
                }
            }
            self.metrics().stray_events.set(is_known.then_some(count));
        }
    }

    /// The nodes that this one reports for: itself, and removed nodes of its region.
    fn speaks_for(&self, state: &Catalog, deletion: &Deletion) -> Vec<NodeId> {
        let (me, home) = (self.me().node, self.host().home().region);
        let unheard = deletion.unheard.iter();
        let mine =
            unheard.filter(|(node, region)| **node == me || **region == home && state.node(**node).is_none());
        mine.map(|(node, _)| *node).collect()
    }
}

fn cursor_of(stream: StreamId, lanes: &[(Lane, Offset)]) -> Cursor {
    let mut cursor = Cursor::start(stream);
    lanes.iter().for_each(|(lane, next)| cursor.set(lane.origin, lane.partition, *next));
    cursor
}

fn message(state: &Catalog, tenant: &str, deletion: &Deletion, strays: &[Stray]) -> v1::Deletion {
    let region = |id| state.region(id).map(|row| row.name.to_string()).unwrap_or_default();
    let row = &deletion.stream;
    let unheard = deletion.unheard.iter();
    v1::Deletion {
        stream: Some(stream_message(tenant, row)),
        deleted_at_ms: deletion.at.0,
        unheard: unheard.map(|(node, of)| v1::UnheardNode { id: node.0, region: region(*of) }).collect(),
        strays: strays
            .iter()
            .map(|stray| v1::StrayEvents {
                lane: Some(stray.lane.into()),
                origin_region: region(stray.lane.origin.region),
                first: stray.first.0,
                next: stray.next.0,
            })
            .collect(),
        recreated_as: state.stream_named(row.tenant, &row.name).map_or(0, |row| row.id.0),
    }
}
