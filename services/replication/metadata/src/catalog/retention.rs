//! Computes which events of a stream a region retains, from the stream's settings, trims and deletion.
//!
//! Events published after a stream's deletion are kept until an operator discards or republishes them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_types::{Cursor, Hlc, Lane, Offset, Partition, RegionId, StreamId, Timestamp};

use super::error::malformed_error;
use super::reply::{CommandOutcome, Reply};
use super::rows::StreamDeletion;
use super::state::Catalog;
use super::trim_times::TrimTimes;
use crate::catalog::FeatureLevel;

/// A stream's retention in one region. An event is deleted as soon as any one of these limits applies to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetentionPolicy {
    /// How long events are retained after they were received. `None` if unlimited.
    pub max_age: Option<Duration>,
    /// Payload bytes retained per lane. `None` if unlimited.
    pub max_bytes_per_lane: Option<u64>,
    /// Events before this cursor are deleted. The cursor may point past the end of a lane.
    pub trim_cursor: Option<Cursor>,
    /// Whether the stream is permanently deleted, so that nothing is retained.
    pub is_stream_deleted: bool,
    /// When the stream's restore from a backup ended. The age of the restored events counts from then.
    pub restored_at: Option<Timestamp>,
    /// The size limit applies only once the events from this offset on exceed it. The earlier events were restored.
    pub size_counts_from: Offset,
}

impl RetentionPolicy {
    /// Returns the age limit, or `None` while the restored events are too young for it, whatever their own times.
    pub fn max_age_at(&self, now: Timestamp) -> Option<Duration> {
        let since_restore = self.restored_at.map(|at| Duration::from_millis(now.0.saturating_sub(at.0)));
        self.max_age.filter(|age| since_restore.is_none_or(|elapsed| elapsed >= *age))
    }
}

impl Catalog {
    /// Whether no stream was trimmed between the `previous` catalog version and this version.
    pub fn has_same_trim_cursors(&self, previous: &Self) -> bool {
        self.trim_cursors.ptr_eq(&previous.trim_cursors)
    }

    /// Returns the offset before which a lane was explicitly trimmed. Age or size limits may have deleted later events
    /// too.
    pub fn trimmed_before_offset(&self, lane: Lane) -> Offset {
        self.trim_cursors
            .get(&lane.stream)
            .map_or(Offset::ZERO, |cutoff| cutoff.next(lane.origin, lane.partition))
    }

    /// Returns a stream's retention in `region`. A stream that this catalog replica does not know yet is retained in
    /// full.
    pub fn retention_policy(&self, stream: StreamId, region: RegionId) -> RetentionPolicy {
        if !self.has_feature_level(FeatureLevel::Retention) {
            return RetentionPolicy::default();
        }
        if let Some(row) = self.stream(stream) {
            let retention =
                self.region(region).map(|region| row.settings.retention_ms_and_bytes_in(&region.name));
            let (max_age_ms, max_bytes_per_lane) =
                retention.filter(|_| !self.is_restoring(stream)).unwrap_or_default();
            let restore = self.restores.of_stream(stream);
            let trim_cursor = self.trim_cursors.get(&stream).map(|cutoff| Cursor::clone(cutoff));
            return RetentionPolicy {
                max_age: max_age_ms.map(Duration::from_millis),
                max_bytes_per_lane,
                trim_cursor,
                is_stream_deleted: false,
                restored_at: restore.and_then(|restore| restore.ended_at_ms).map(Timestamp),
                size_counts_from: match restore {
                    Some(restore) if !restore.retention_changed => self.restores.restored_before(stream),
                    _ => Offset::ZERO,
                },
            };
        }
        match self.stream_deletion(stream) {
            Some(deletion) => RetentionPolicy {
                trim_cursor: Some(self.deletable_before_cursor(deletion)),
                ..RetentionPolicy::default()
            },
            None => RetentionPolicy {
                is_stream_deleted: self.is_stream_deleted(stream),
                ..RetentionPolicy::default()
            },
        }
    }

    /// Returns the cursor before which a deleted stream's events can be dropped. Events published after the deletion
    /// are excluded until an operator discards or republishes them.
    fn deletable_before_cursor(&self, deletion: &StreamDeletion) -> Cursor {
        let stream = deletion.stream.id;
        let origins = self.regions().flat_map(|region| region.origins());
        let mut deletable_cursor = Cursor::start(stream);
        for origin in origins {
            for partition in (0..deletion.stream.settings.partitions).map(Partition) {
                let first_stray_offset = deletion.first_stray_offset(Lane { stream, partition, origin });
                deletable_cursor.set(origin, partition, first_stray_offset.unwrap_or(Offset(u64::MAX)));
            }
        }
        deletable_cursor
    }

    /// Returns the HLC timestamp of a lane's newest trimmed event. The timestamp is recorded only if another lane kept
    /// older events after the trim.
    pub fn newest_trimmed_hlc(&self, lane: Lane) -> Option<Hlc> {
        self.trim_times.get(&lane.stream)?.hlc_by_lane.get(&lane).copied()
    }

    /// Returns [`TrimTimes::anchors`], except for ended origins, whose mirrors cannot be repaired.
    pub fn trim_anchors(&self, stream: StreamId) -> BTreeMap<Lane, (Offset, Hlc)> {
        let mut anchors = self.trim_times.get(&stream).map(|times| times.anchors.clone()).unwrap_or_default();
        anchors.retain(|lane, _| !self.origin_has_ended(lane.origin));
        anchors
    }

    pub(super) fn record_trim_times(&mut self, mut trim_times: TrimTimes) -> Reply {
        let stream = self.require_non_system_stream(trim_times.stream)?.id;
        for (lane, existing) in
            self.trim_times.get(&stream).into_iter().flat_map(|existing| &existing.hlc_by_lane)
        {
            let hlc = trim_times.hlc_by_lane.entry(*lane).or_insert(*existing);
            *hlc = (*hlc).max(*existing);
        }
        for (lane, existing) in self.trim_anchors(stream) {
            let anchor = trim_times.anchors.entry(lane).or_insert(existing);
            *anchor = (*anchor).max(existing);
        }
        trim_times.anchors.retain(|_, (_, hlc)| *hlc != TrimTimes::REMOVED_ANCHOR_HLC);
        self.trim_times.insert_mut(stream, Arc::new(trim_times));
        Ok(CommandOutcome::StreamTrimmed(stream))
    }

    /// Advances a stream's trim cursor. The cursor never moves back.
    pub(super) fn trim_stream(&mut self, cutoff: &Cursor) -> Reply {
        let stream = self.require_non_system_stream(cutoff.stream)?;
        let mut trim_cursor = self
            .trim_cursors
            .get(&stream.id)
            .map_or_else(|| Cursor::start(stream.id), |existing| Cursor::clone(existing));
        for (lane, next_offset) in cutoff.lanes() {
            let origin_region = self.region(lane.origin.region);
            let is_known_origin =
                origin_region.is_some_and(|region| region.origins().any(|origin| origin == lane.origin));
            if !is_known_origin || lane.partition.0 >= stream.settings.partitions {
                return Err(malformed_error(format!("stream {} has no lane {lane}", stream.name)));
            }
            trim_cursor.advance(lane.origin, lane.partition, next_offset);
        }
        self.trim_cursors.insert_mut(stream.id, Arc::new(trim_cursor));
        Ok(CommandOutcome::StreamTrimmed(stream.id))
    }
}
