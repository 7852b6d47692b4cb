//! The row that describes what one region's bucket holds of one stream (docs/internals/tiered-storage.md).

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use meridian_types::{Hlc, Lane, Offset, RegionId, ShardNo, StreamId, TenantId, Timestamp};
use meridian_wire::v1;

use super::error::{CatalogError, malformed_error};
use super::fields::field_to_u16;

/// Summarises the segments of one lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TierLane {
    pub start: Offset,
    /// The offset after the last tiered one. Equals `start` if no segment remains.
    pub end: Offset,
    /// Size of the batches.
    pub bytes: u64,
    pub events: u64,
    pub first_hlc: Hlc,
    pub last_hlc: Hlc,
    /// The highest timestamp that a publisher gave an event.
    pub max_timestamp: Timestamp,
    /// Ascending ranges that include every offset from `start` to `end` that is in no segment. A commit merges the
    /// closest ones until [`Self::MAX_GAPS`] remain, so only the manifest proves that an offset is missing.
    pub gaps: Vec<Range<Offset>>,
    /// Retention has deleted the earlier offsets, so they must not be filled.
    pub expired_before: Offset,
    /// Total size of the batches that were ever copied from other regions.
    pub filled_bytes: u64,
}

impl TierLane {
    pub const MAX_GAPS: usize = 16;

    pub fn is_empty(&self) -> bool {
        self.start == self.end
    }

    /// Returns the end of the gapless tiered range that begins at `from`, or `from` if that offset may not be tiered.
    pub fn covered_until(&self, from: Offset) -> Offset {
        if from < self.start {
            return from;
        }
        self.gaps.iter().find(|gap| gap.end > from).map_or(self.end, |gap| gap.start).max(from)
    }

    fn to_wire(&self, lane: Lane) -> v1::CatalogTierLane {
        // Keep the longest tiered ranges between the gaps.
        let mut between: Vec<_> = self.gaps.windows(2).map(|pair| [pair[0].end.0, pair[1].start.0]).collect();
        between.sort_by_key(|[start, end]| std::cmp::Reverse(end.saturating_sub(*start)));
        between.truncate(Self::MAX_GAPS - 1);
        between.sort_unstable();
        let (first, last) = (self.gaps.first().map(|gap| gap.start.0), self.gaps.last().map(|gap| gap.end.0));
        v1::CatalogTierLane {
            lane: Some(lane.into()),
            start: self.start.0,
            end: self.end.0,
            bytes: self.bytes,
            events: self.events,
            first_hlc: self.first_hlc.0,
            last_hlc: self.last_hlc.0,
            max_timestamp_ms: self.max_timestamp.0,
            expired_before: self.expired_before.0,
            filled_bytes: self.filled_bytes,
            gap_bounds: first.into_iter().chain(between.into_iter().flatten()).chain(last).collect(),
        }
    }

    fn from_wire(wire: &v1::CatalogTierLane) -> Result<(Lane, Self), CatalogError> {
        let lane = parse_lane(&wire.lane.unwrap_or_default())?;
        let (gaps, unpaired) = wire.gap_bounds.as_chunks::<2>();
        let is_ascending = [&wire.start].into_iter().chain(&wire.gap_bounds).chain([&wire.end]).is_sorted();
        if !is_ascending || !unpaired.is_empty() || gaps.len() > Self::MAX_GAPS {
            return Err(malformed_error(format!(
                "internal error: the tiered ranges of lane {lane} are invalid"
            )));
        }
        let summary = Self {
            start: Offset(wire.start),
            end: Offset(wire.end),
            bytes: wire.bytes,
            events: wire.events,
            first_hlc: Hlc(wire.first_hlc),
            last_hlc: Hlc(wire.last_hlc),
            max_timestamp: Timestamp(wire.max_timestamp_ms),
            expired_before: Offset(wire.expired_before),
            filled_bytes: wire.filled_bytes,
            gaps: gaps.iter().map(|[start, end]| Offset(*start)..Offset(*end)).collect(),
        };
        Ok((lane, summary))
    }
}

/// A stream's tiered data in one region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamTier {
    pub stream: StreamId,
    pub tenant: TenantId,
    pub region: RegionId,
    /// Identifies the stream's shard set, also after the stream is deleted.
    pub first_shard: ShardNo,
    /// Number of changes so far. It never restarts.
    pub version: u64,
    /// The sealed reference to the manifest. Empty if there is no manifest.
    pub manifest: Bytes,
    /// The version of the tenant key that seals `manifest`, or 0 if that is empty.
    pub key_version: u32,
    /// No segment has an event that this generation of the compaction horizon supersedes.
    pub compacted_generation: u64,
    /// Size of the segments.
    pub object_bytes: u64,
    /// When `version` last increased, by the proposer's clock.
    pub changed_at: Timestamp,
    /// The stream was deleted or has left the region. The row is empty and final, and stays until its objects are deleted.
    pub is_erasing: bool,
    pub lanes: BTreeMap<Lane, TierLane>,
}

impl StreamTier {
    pub fn has_segments(&self) -> bool {
        !self.lanes.values().all(TierLane::is_empty)
    }

    /// Returns the size of the batches in all lanes.
    pub fn bytes(&self) -> u64 {
        self.lanes.values().map(|lane| lane.bytes).sum()
    }

    /// Returns the commit that replaces this row with `next`, and increments the version.
    pub(super) fn commit_to(&self, next: &Self) -> v1::CatalogTierCommit {
        let changed = next.lanes.iter().filter(|(lane, summary)| self.lanes.get(*lane) != Some(*summary));
        let removed = self.lanes.keys().filter(|lane| !next.lanes.contains_key(*lane));
        v1::CatalogTierCommit {
            tier: Some(v1::CatalogStreamTier {
                stream_id: self.stream.0,
                version: self.version + 1,
                ..next.to_wire(changed)
            }),
            removed_lanes: removed.map(|lane| (*lane).into()).collect(),
        }
    }

    pub(super) fn to_wire<'a>(
        &self,
        lanes: impl Iterator<Item = (&'a Lane, &'a TierLane)>,
    ) -> v1::CatalogStreamTier {
        v1::CatalogStreamTier {
            stream_id: self.stream.0,
            region: self.region.0.into(),
            tenant_id: self.tenant.0,
            first_shard: self.first_shard.0.into(),
            version: self.version,
            manifest: self.manifest.clone(),
            key_version: self.key_version,
            compacted_generation: self.compacted_generation,
            object_bytes: self.object_bytes,
            changed_at_ms: self.changed_at.0,
            is_erasing: self.is_erasing,
            lanes: lanes.map(|(lane, summary)| summary.to_wire(*lane)).collect(),
        }
    }

    pub(super) fn from_wire(wire: &v1::CatalogStreamTier) -> Result<Self, CatalogError> {
        Ok(Self {
            stream: StreamId(wire.stream_id),
            tenant: TenantId(wire.tenant_id),
            region: RegionId(field_to_u16("region", wire.region)?),
            first_shard: ShardNo(field_to_u16("shard", wire.first_shard)?),
            version: wire.version,
            manifest: wire.manifest.clone(),
            key_version: wire.key_version,
            compacted_generation: wire.compacted_generation,
            object_bytes: wire.object_bytes,
            changed_at: Timestamp(wire.changed_at_ms),
            is_erasing: wire.is_erasing,
            lanes: wire.lanes.iter().map(TierLane::from_wire).collect::<Result<_, _>>()?,
        })
    }
}

pub(super) fn parse_lane(wire: &v1::Lane) -> Result<Lane, CatalogError> {
    Lane::try_from(wire).map_err(|error| malformed_error(error.to_string()))
}
