//! Decides which holes work queues and the Rust clients of earlier releases receive as gaps.
//!
//! The backup command of releases 0.2.0 and 0.3.0 cannot see the compaction horizon, but records gaps. A gap is therefore
//! the only evidence that such a backup has missed a purged tombstone.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use meridian_reads::lane_read::LaneBatch;
use meridian_types::{Cursor, Lane, Offset, StreamId};
use meridian_wire::v1;
use v1::subscribe_start::From;

use crate::gateway::Gateway;
use crate::subscribe::delivery_format::{may_be_unchecked_backup, may_ignore_skipped};
use crate::subscribe::purged_tombstones::PurgedTombstones;

/// Identifies the gaps that stand for compacted holes in a work queue's subscription.
pub const GAP_REASON_REMOVED: &str = "log compaction has removed these offsets";
const GAP_REASON_COMPACTED: &str = "log compaction has removed these offsets, and no current value is missing. To skip them \
 silently, upgrade the client or set max_message_bytes";
/// Backups store this text, and `meridian backup verify` recognises the part before the first comma.
const GAP_REASON_PURGED_BEFORE_BACKUP: &str = "log compaction may have purged unread tombstones, so a backup or table that is built \
 from this read may contain deleted keys. Back up with release 0.4.0 or later, or read from the start into an empty table";

pub(super) enum HoleReports {
    Never,
    /// Every compacted hole, but no marker, because a work queue counts the events that it has missed. Has the last
    /// read's holes that are not reported yet.
    Exact(VecDeque<Range<Offset>>),
    /// Every compacted hole, because no other response moves a reader that ignores `Skipped` past it.
    Compacted,
    /// In each lane, the first hole that may have had a tombstone of a value that the reader has.
    Purged {
        tombstones: PurgedTombstones,
        initial_purge_generation: u64,
        /// That hole, if the last read has it.
        pending_hole: Option<PurgedHole>,
    },
}

pub(super) struct PurgedHole {
    lane: Lane,
    first_offset: Offset,
    purge_before: Offset,
}

impl HoleReports {
    pub fn new(gateway: &Gateway, stream: StreamId, start: &v1::SubscribeStart) -> Self {
        if may_ignore_skipped(gateway.client_software_id(), start) {
            return Self::Compacted;
        }
        if !may_be_unchecked_backup(gateway.client_software_id(), start) {
            return Self::Never;
        }
        let catalog = gateway.catalog().state();
        let initial_purge_generation = match &start.from {
            Some(From::Cursor(cursor)) if cursor[..] != Cursor::start(stream).to_bytes()[..] => 0,
            _ => catalog.compaction_horizon(stream).map_or(0, |horizon| horizon.purge_generation),
        };
        Self::Purged { tombstones: PurgedTombstones::default(), initial_purge_generation, pending_hole: None }
    }

    /// Prepares [`HoleReports::gap_reason`] for a read. The read stays whole, because the lane merge has released it.
    pub async fn inspect_read(&mut self, gateway: &Gateway, lane: Lane, from: Offset, batches: &[LaneBatch]) {
        let Self::Purged { tombstones, initial_purge_generation, pending_hole } = self else { return };
        let purge_before =
            purge_offset(gateway, tombstones, *initial_purge_generation, lane, from, batches).await;
        *pending_hole = tombstones.first_needed_hole(lane, from..purge_before, batches).map(|index| {
            PurgedHole { lane, first_offset: batches[index].previous_end().max(from), purge_before }
        });
    }

    /// Prepares [`HoleReports::take_hole_before`] for the new batches of a read, each with its first unread offset.
    pub async fn find_holes(&mut self, gateway: &Gateway, lane: Lane, batches: &[(LaneBatch, Offset)]) {
        let Self::Exact(holes) = self else { return };
        debug_assert!(holes.is_empty(), "every hole is among the skipped offsets of its read");
        for (batch, first_unread) in batches {
            let hole = *first_unread..batch.hole().end;
            if !hole.is_empty() && Box::pin(may_be_compacted(gateway, lane, hole.start)).await {
                holes.push_back(hole);
            }
        }
    }

    /// Removes and returns the next hole among the skipped offsets before `end`.
    pub fn take_hole_before(&mut self, end: Offset) -> Option<Range<Offset>> {
        let Self::Exact(holes) = self else { return None };
        holes.pop_front_if(|hole| hole.start < end)
    }

    /// Returns why the skipped offsets `[first, next)` are a gap for this reader, if they are.
    pub fn gap_reason(
        &mut self,
        gateway: &Gateway,
        lane: Lane,
        first: Offset,
        next: Offset,
    ) -> Option<&'static str> {
        match self {
            Self::Never | Self::Exact(_) => None,
            Self::Compacted => {
                (first < gateway.reads().compacted_before(lane)).then_some(GAP_REASON_COMPACTED)
            }
            Self::Purged { tombstones, pending_hole, .. } => {
                let hole = pending_hole.take_if(|hole| hole.lane == lane && hole.first_offset < next)?;
                tombstones.ignore_before(lane, hole.purge_before);
                Some(GAP_REASON_PURGED_BEFORE_BACKUP)
            }
        }
    }
}

/// Whether log compaction may have removed `offset` on a node that this one has read from. That node can know of a later
/// horizon, so the answer is yes if this node cannot confirm that its catalog is current.
pub async fn may_be_compacted(gateway: &Gateway, lane: Lane, offset: Offset) -> bool {
    let is_before_horizon = || offset < gateway.reads().compacted_before(lane);
    is_before_horizon()
        || gateway.catalog().state().compaction_policy(lane.stream).is_some()
            && (gateway.catalog().read_barrier_failing_on_outage().await.is_err() || is_before_horizon())
}

/// Returns the offset before which a read may lack tombstones, or 0 if no purge has followed `initial_purge_generation`.
pub(super) async fn purge_offset(
    gateway: &Gateway,
    tombstones: &PurgedTombstones,
    initial_purge_generation: u64,
    lane: Lane,
    from: Offset,
    batches: &[LaneBatch],
) -> Offset {
    // The hole may come from a node that knows of a later purge than this one.
    if let Some(due_end) = due_purge_end(gateway, lane)
        && tombstones.first_needed_hole(lane, from..due_end, batches).is_some()
        && Box::pin(gateway.catalog().read_barrier_failing_on_outage()).await.is_err()
    {
        return due_end;
    }
    let catalog = gateway.catalog().state();
    catalog
        .compaction_horizon(lane.stream)
        .filter(|horizon| horizon.purge_generation > initial_purge_generation)
        .map_or(Offset::ZERO, |horizon| horizon.purge_before.next(lane.origin, lane.partition))
}

/// Returns the offset before which a lane's tombstones have outlived their retention, and await their purge.
fn due_purge_end(gateway: &Gateway, lane: Lane) -> Option<Offset> {
    let catalog = gateway.catalog().state();
    let purge = catalog.compaction_horizon(lane.stream)?.pending_purge.as_ref()?;
    let age = Duration::from_millis(gateway.clock().now().0.saturating_sub(purge.reached_at.0));
    (age >= catalog.compaction_policy(lane.stream)?.delete_retention)
        .then(|| purge.cursor.next(lane.origin, lane.partition))
}
