//! Stores the horizon of each stream that log compaction has processed (docs/internals/compaction.md).

use meridian_types::{Cursor, StreamId, Timestamp};
use meridian_wire::v1;

use super::error::CatalogError;
use super::fields::parse_cursor;

/// How far a stream is compacted in every region. Both cursors only advance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompactionHorizon {
    /// Increases whenever either cursor advances, and when an ordinary stream is converted.
    pub generation: u64,
    /// Superseded events before this cursor are removed.
    pub compact_before: Cursor,
    /// Tombstones and transaction markers before this cursor are removed too.
    pub purge_before: Cursor,
    /// The generation whose `compact_before` became `purge_before`, or 0.
    pub purge_generation: u64,
    /// No further tombstone is removed until `purge_generation` has reached this generation.
    pub min_purge_generation: u64,
    /// When the newest event before `purge_before` was received. The purge does not cover newer events, which a
    /// rolled-back origin can write at the same offsets.
    pub newest_purged_time: Timestamp,
    /// When `compact_before` last advanced, by the proposer's clock.
    pub time: Timestamp,
    /// When the newest event before `compact_before` was received.
    pub newest_event_time: Timestamp,
    /// The next value of `purge_before`, or `None` if the cursors are equal. Later generations wait for this purge, which
    /// bounds the row's size, and keeps a tombstone for up to twice the delete retention.
    pub pending_purge: Option<HorizonPosition>,
}

/// A value that [`CompactionHorizon::compact_before`] has had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HorizonPosition {
    pub generation: u64,
    pub cursor: Cursor,
    pub reached_at: Timestamp,
    pub newest_event_time: Timestamp,
}

impl CompactionHorizon {
    /// Returns generation 0, which removes nothing.
    pub fn start(stream: StreamId) -> Self {
        Self {
            generation: 0,
            compact_before: Cursor::start(stream),
            purge_before: Cursor::start(stream),
            purge_generation: 0,
            min_purge_generation: 0,
            newest_purged_time: Timestamp(0),
            time: Timestamp(0),
            newest_event_time: Timestamp(0),
            pending_purge: None,
        }
    }

    fn position(&self) -> HorizonPosition {
        HorizonPosition {
            generation: self.generation,
            cursor: self.compact_before.clone(),
            reached_at: self.time,
            newest_event_time: self.newest_event_time,
        }
    }

    /// Starts the next generation. Returns `false` if neither cursor would advance.
    pub(super) fn advance(&mut self, to: &HorizonPosition, purges: bool) -> bool {
        let purge = self.pending_purge.take_if(|_| purges);
        if !self.compact_before.has_reached(&to.cursor) {
            for (lane, offset) in to.cursor.lanes() {
                self.compact_before.advance(lane.origin, lane.partition, offset);
            }
            self.time = to.reached_at;
            self.newest_event_time = to.newest_event_time;
        } else if purge.is_none() {
            return false;
        }
        self.generation = to.generation;
        if let Some(purge) = purge {
            (self.purge_before, self.purge_generation) = (purge.cursor, purge.generation);
            self.newest_purged_time = purge.newest_event_time;
        }
        if self.pending_purge.is_none() && !self.purge_before.has_reached(&self.compact_before) {
            self.pending_purge = Some(self.position());
        }
        true
    }

    /// Starts a generation in which a tombstone also removes the values of other lanes. Even an expired tombstone must
    /// stay until every node has done that.
    pub(super) fn merge_scopes(&mut self) {
        self.generation += 1;
        self.min_purge_generation = self.generation;
        self.pending_purge = Some(self.position());
    }

    pub(super) fn to_wire(&self) -> v1::CatalogCompactionHorizon {
        v1::CatalogCompactionHorizon {
            compact_before: Some(self.position().to_wire()),
            purge_before: self.purge_before.to_bytes().into(),
            purge_generation: self.purge_generation,
            min_purge_generation: self.min_purge_generation,
            newest_purged_ms: self.newest_purged_time.0,
            pending_purge: self.pending_purge.as_ref().map(HorizonPosition::to_wire),
        }
    }

    pub(super) fn from_wire(wire: v1::CatalogCompactionHorizon) -> Result<Self, CatalogError> {
        let position = HorizonPosition::from_wire(wire.compact_before.unwrap_or_default())?;
        Ok(Self {
            generation: position.generation,
            compact_before: position.cursor,
            purge_before: parse_cursor(&wire.purge_before)?,
            purge_generation: wire.purge_generation,
            min_purge_generation: wire.min_purge_generation,
            newest_purged_time: Timestamp(wire.newest_purged_ms),
            time: position.reached_at,
            newest_event_time: position.newest_event_time,
            pending_purge: wire.pending_purge.map(HorizonPosition::from_wire).transpose()?,
        })
    }
}

impl HorizonPosition {
    fn to_wire(&self) -> v1::CatalogHorizonPosition {
        v1::CatalogHorizonPosition {
            generation: self.generation,
            cursor: self.cursor.to_bytes().into(),
            reached_at_ms: self.reached_at.0,
            newest_event_ms: self.newest_event_time.0,
        }
    }

    fn from_wire(wire: v1::CatalogHorizonPosition) -> Result<Self, CatalogError> {
        Ok(Self {
            generation: wire.generation,
            cursor: parse_cursor(&wire.cursor)?,
            reached_at: Timestamp(wire.reached_at_ms),
            newest_event_time: Timestamp(wire.newest_event_ms),
        })
    }
}
