//! Computes which events of a stream a region retains, from the stream's settings, trims and deletion.
//!
//! Events published after a stream's deletion are kept until an operator discards or republishes them.

use std::sync::Arc;
use std::time::Duration;

use meridian_types::{Cursor, Hlc, Lane, Offset, Partition, RegionId, StreamId};

use super::error::malformed;
use super::reply::{Outcome, Reply};
use super::rows::Deletion;
use super::state::Catalog;
use super::trim_times::TrimTimes;
use crate::catalog::FeatureLevel;

/// A stream's retention in one region. An event is deleted as soon as any field allows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetentionPolicy {
    /// How long events are retained after they were received. `None` if unlimited.
    pub max_age: Option<Duration>,
    /// Payload bytes retained per lane. `None` if unlimited.
    pub max_bytes: Option<u64>,
    /// Events before this cursor are deleted. The cursor may point past the end of a lane.
    pub trimmed: Option<Cursor>,
    /// Whether the stream is permanently deleted, so that nothing is retained.
    pub deleted: bool,
}

impl Catalog {
    /// Whether no stream was trimmed between the `previous` catalog version and this version.
    pub fn has_same_trims(&self, previous: &Self) -> bool {
        self.trimmed.ptr_eq(&previous.trimmed)
    }

    /// Returns the offset that a lane was trimmed to. Retention may have deleted more.
    pub fn trimmed_before(&self, lane: Lane) -> Offset {
        self.trimmed.get(&lane.stream).map_or(Offset::ZERO, |before| before.next(lane.origin, lane.partition))
    }

    /// Returns a stream's retention in `region`. A stream that this catalog replica does not know yet is retained in
    /// full.
    pub fn retention_policy(&self, stream: StreamId, region: RegionId) -> RetentionPolicy {
        if !self.has_level(FeatureLevel::Retention) {
            return RetentionPolicy::default();
        }
        if let Some(row) = self.stream(stream) {
            let retention = self.region(region).map(|region| row.settings.retention_in(&region.name));
            let (ms, max_bytes) = retention.unwrap_or_default();
            let trimmed = self.trimmed.get(&stream).map(|before| Cursor::clone(before));
            return RetentionPolicy {
                max_age: ms.map(Duration::from_millis),
                max_bytes,
                trimmed,
                deleted: false,
            };
        }
        match self.deletion(stream) {
            Some(deletion) => RetentionPolicy {
                trimmed: Some(self.deletable_before(deletion)),
                ..RetentionPolicy::default()
            },
            None => RetentionPolicy { deleted: self.is_deleted(stream), ..RetentionPolicy::default() },
        }
    }

    /// Returns the cursor before which a deleted stream's events can be dropped. Events published after the deletion
    /// are excluded until an operator discards or republishes them.
    fn deletable_before(&self, deletion: &Deletion) -> Cursor {
        let stream = deletion.stream.id;
        let origins = self.regions().flat_map(|region| region.origins());
        let mut before = Cursor::start(stream);
        for origin in origins {
            for partition in (0..deletion.stream.settings.partitions).map(Partition) {
                let strays = deletion.first_stray_offset(Lane { stream, partition, origin });
                before.set(origin, partition, strays.unwrap_or(Offset(u64::MAX)));
            }
        }
        before
    }

    /// The HLC of a lane's newest trimmed event, if the trim left older events in another lane.
    pub fn trim_time(&self, lane: Lane) -> Option<Hlc> {
        self.trim_times.get(&lane.stream)?.lanes.get(&lane).copied()
    }

    pub(super) fn record_trim_times(&mut self, mut times: TrimTimes) -> Reply {
        let stream = self.require_user_stream(times.stream)?.id;
        for (lane, existing) in self.trim_times.get(&stream).into_iter().flat_map(|existing| &existing.lanes)
        {
            let hlc = times.lanes.entry(*lane).or_insert(*existing);
            *hlc = (*hlc).max(*existing);
        }
        self.trim_times.insert_mut(stream, Arc::new(times));
        Ok(Outcome::StreamTrimmed(stream))
    }

    /// Advances a stream's trim cursor. The cursor never moves back.
    pub(super) fn trim_stream(&mut self, before: &Cursor) -> Reply {
        let stream = self.require_user_stream(before.stream)?;
        let mut trimmed = self
            .trimmed
            .get(&stream.id)
            .map_or_else(|| Cursor::start(stream.id), |existing| Cursor::clone(existing));
        for (lane, next) in before.lanes() {
            let origin_region = self.region(lane.origin.region);
            let is_known =
                origin_region.is_some_and(|region| region.origins().any(|origin| origin == lane.origin));
            if !is_known || lane.partition.0 >= stream.settings.partitions {
                return Err(malformed(format!("stream {} has no lane {lane}", stream.name)));
            }
            trimmed.advance(lane.origin, lane.partition, next);
        }
        self.trimmed.insert_mut(stream.id, Arc::new(trimmed));
        Ok(Outcome::StreamTrimmed(stream.id))
    }
}
