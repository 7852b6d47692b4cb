//! Row types stored in the catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_access::PrincipalName;
use meridian_types::{
    Cursor, DiskUuid, Incarnation, Lane, NodeId, Offset, Origin, Priority, RegionId, RegionName, Seq,
    ShardId, ShardNo, ShardRange, StreamId, StreamName, TenantId, TenantName, Timestamp, listed,
};

use super::move_rows::StreamPlacement;
use super::past_incarnation::PastIncarnation;
use super::region_state::RegionState;
use super::removal_step::RegionRemoval;
use super::restore_command::PendingRestore;
use crate::catalog::FeatureLevel;

/// Maximum number of earlier partition counts recorded per stream, for deduplicating retried publishes. This is enough,
/// because a retry arrives long before the partition count can increase this many times.
pub(super) const MAX_PAST_PARTITION_COUNTS: usize = 16;

/// A region, which is a failure domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionRow {
    pub id: RegionId,
    pub name: RegionName,
    /// The current incarnation.
    pub incarnation: Incarnation,
    /// Number of shards in each incarnation.
    pub shard_count: u16,
    /// The nodes that bootstrap this incarnation's placement. Empty if the cluster's original founders do so.
    pub founders: Vec<NodeId>,
    /// Surviving data of past incarnations, as of this region's last restore.
    pub past_incarnations: Vec<PastIncarnation>,
    pub state: RegionState,
    /// When the region was added, by the proposer's clock. `None` for a region that the cluster was bootstrapped with.
    pub added_at: Option<Timestamp>,
    /// When an added region became active, having copied the other regions' events.
    pub activated_at: Option<Timestamp>,
    /// The region copies only the events that were received from this time on. `None` if it copies all events.
    pub copy_history_from: Option<Timestamp>,
    /// Set while the region is being removed, and afterwards.
    pub removal: Option<RegionRemoval>,
    pub pending_restore: Option<PendingRestore>,
}

impl RegionRow {
    /// Creates a region at incarnation 1.
    pub const fn at_first_incarnation(id: RegionId, name: RegionName, shard_count: u16) -> RegionRow {
        RegionRow {
            id,
            name,
            incarnation: Incarnation(1),
            shard_count,
            founders: vec![],
            past_incarnations: vec![],
            state: RegionState::Active,
            added_at: None,
            activated_at: None,
            copy_history_from: None,
            removal: None,
            pending_restore: None,
        }
    }

    /// Whether the region's removal has finished. A removed witness keeps the state `Witness`.
    pub fn is_removed(&self) -> bool {
        self.state == RegionState::Removed || (self.state == RegionState::Witness && self.removal.is_some())
    }

    /// The origin of the region's current incarnation.
    pub const fn origin(&self) -> Origin {
        Origin { region: self.id, incarnation: self.incarnation }
    }

    /// Iterates over the region's origins, oldest first. All have the same shard count, so a partition keeps its shard
    /// number.
    pub fn origins(&self) -> impl Iterator<Item = Origin> + use<> {
        let region = self.id;
        (1..=self.incarnation.0).map(move |no| Origin { region, incarnation: Incarnation(no) })
    }

    /// For each earlier incarnation, returns the shard with the same number and the seq up to which the region must
    /// recover it before `shard` accepts publishes. Empty if there is nothing to recover.
    pub fn recovery_targets(&self, shard: ShardId) -> Vec<(ShardId, Seq)> {
        // Select the incarnations before the shard's own, not before the region's current one. The region may have
        // been restored again without the caller knowing.
        let earlier_incarnations =
            self.past_incarnations.iter().filter(|past| past.origin.is_past(shard.origin));
        let to_recovery_target = |past: &PastIncarnation| {
            Some((ShardId { origin: past.origin, ..shard }, past.highest_seq(shard.no.0)?))
        };
        earlier_incarnations.filter_map(to_recovery_target).collect()
    }

    /// Returns, for each shard of a past incarnation, the region's nodes that stored the shard's frames when the region
    /// was restored, and the highest seq on each node.
    pub fn past_shard_seqs_by_node(&self) -> BTreeMap<ShardId, BTreeMap<NodeId, Seq>> {
        let mut node_seqs_by_shard: BTreeMap<ShardId, BTreeMap<NodeId, Seq>> = BTreeMap::new();
        for past in &self.past_incarnations {
            for (node, seqs) in &past.shard_seqs_by_node {
                for (no, seq) in past.shard_numbers().zip(seqs).filter(|(_, seq)| **seq > Seq::ZERO) {
                    let shard = ShardId { origin: past.origin, no };
                    node_seqs_by_shard.entry(shard).or_default().insert(*node, *seq);
                }
            }
        }
        node_seqs_by_shard
    }

    /// Iterates over an origin's shards, excluding those of shard sets. `Catalog::shards_of` includes them.
    pub fn shards_of(&self, origin: Origin) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.shard_count).map(move |no| ShardId { origin, no: ShardNo(no) })
    }
}

/// A node: a server process and its disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRow {
    pub id: NodeId,
    pub region: RegionId,
    /// The UUID of the node's disk. The disk is part of the node's identity, so a node with a new disk needs a new id.
    pub disk: DiskUuid,
    /// `host:port` of the peer listener.
    pub peer_address: String,
    /// The address that clients connect to.
    pub client_address: String,
    /// The highest feature level that the node's build supports.
    pub max_feature_level: u32,
    /// Whether the node joined after the cluster was bootstrapped. The catalog sets this field and ignores the value in
    /// a command.
    pub added_after_bootstrap: bool,
    /// The id of a node with a lost or abandoned disk that this node replaces.
    pub replaced_node: Option<NodeId>,
}

impl NodeRow {
    /// Whether the node's build supports the feature level `level`.
    pub fn supports_feature_level(&self, level: FeatureLevel) -> bool {
        self.max_feature_level >= level.number()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantRow {
    pub id: TenantId,
    pub name: TenantName,
    /// The tenant's shard set. `None` if the tenant has never been restricted to regions.
    pub shard_set_shards: Option<ShardRange>,
    /// Whether the catalog rejects adding regions to the tenant.
    pub regions_locked: bool,
}

impl TenantRow {
    pub(super) const fn unrestricted(id: TenantId, name: TenantName) -> Self {
        Self { id, name, shard_set_shards: None, regions_locked: false }
    }
}

/// The identity of an application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceAccountRow {
    /// Has the form `service:NAME`.
    pub name: PrincipalName,
    pub description: String,
    /// Creation time, by the proposer's clock.
    pub created_at: Timestamp,
}

/// User-configurable settings of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamSettings {
    /// From 1 to [`meridian_types::limits::PARTITIONS`]. Can only increase.
    pub partitions: u32,
    /// How long events are retained. `None` if unlimited.
    pub retention_ms: Option<u64>,
    /// Bytes retained per lane. `None` if unlimited.
    pub retention_bytes: Option<u64>,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
    /// Per-region overrides of the retention.
    pub region_retention: BTreeMap<RegionName, RegionRetention>,
    /// Minimum number of regions that must store an event before it is acknowledged, even if the publisher asks for
    /// fewer. 0 leaves it to the publisher.
    pub min_regions: u32,
    /// Whether the catalog rejects deleting the stream.
    pub deletion_protection: bool,
    /// The regions that may store the stream. Empty for all regions that the stream's tenant may use.
    pub regions: BTreeSet<RegionName>,
    pub priority: Priority,
}

/// Retention override for one region. `None` inherits the stream's setting, and [`u64::MAX`] means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionRetention {
    pub retention_ms: Option<u64>,
    /// Bytes retained per lane in this region.
    pub retention_bytes: Option<u64>,
}

impl StreamSettings {
    /// Whether these settings let any region delete events.
    pub fn has_retention(&self) -> bool {
        self.retention_ms.is_some() || self.retention_bytes.is_some() || !self.region_retention.is_empty()
    }

    /// Whether a stream that is created with these settings gets a shard set of its own.
    pub fn needs_own_shards(&self) -> bool {
        !self.regions.is_empty() || self.priority != Priority::Normal
    }

    /// Returns these settings with the regions and priority of `other`.
    pub(super) fn with_regions_and_priority_of(self, other: &Self) -> Self {
        Self { regions: other.regions.clone(), priority: other.priority, ..self }
    }

    /// The feature level that these settings need.
    pub fn required_feature_level(&self) -> FeatureLevel {
        match self {
            Self { deletion_protection: true, .. } => FeatureLevel::V0_3,
            _ if self.needs_own_shards() => FeatureLevel::V0_3,
            Self { min_regions: 1.., .. } => FeatureLevel::MinRegionsSetting,
            _ if self.has_retention() => FeatureLevel::Retention,
            _ => FeatureLevel::Initial,
        }
    }

    /// Returns the retention in `region`, as milliseconds and bytes per lane. `None` means unlimited.
    pub fn retention_ms_and_bytes_in(&self, region: &RegionName) -> (Option<u64>, Option<u64>) {
        let region_override = self.region_retention.get(region).copied().unwrap_or_default();
        let effective_limit = |region_override: Option<u64>, default: Option<u64>| {
            region_override.or(default).filter(|limit| *limit < u64::MAX)
        };
        (
            effective_limit(region_override.retention_ms, self.retention_ms),
            effective_limit(region_override.retention_bytes, self.retention_bytes),
        )
    }

    /// Describes how these settings differ from `requested`, such as `partitions 3, not 4`. Empty if they are equal.
    pub(super) fn describe_differences(&self, requested: &Self) -> String {
        let mut differences = Vec::new();
        let mut record_difference = |field: &str, actual: String, requested: String| {
            if actual != requested {
                differences.push(format!("{field} {actual}, not {requested}"));
            }
        };
        let format_limit =
            |limit: Option<u64>| limit.map_or_else(|| "none".to_owned(), |limit| limit.to_string());
        record_difference("partitions", self.partitions.to_string(), requested.partitions.to_string());
        record_difference(
            "retention_ms",
            format_limit(self.retention_ms),
            format_limit(requested.retention_ms),
        );
        record_difference(
            "retention_bytes",
            format_limit(self.retention_bytes),
            format_limit(requested.retention_bytes),
        );
        record_difference("labels", format!("{:?}", self.labels), format!("{:?}", requested.labels));
        let regions = |settings: &Self| {
            let actual = settings.region_retention.iter().map(|(region, actual)| {
                format!(
                    "{region}: {} ms, {} bytes",
                    format_limit(actual.retention_ms),
                    format_limit(actual.retention_bytes)
                )
            });
            actual.collect::<Vec<_>>().join("; ")
        };
        record_difference("min_regions", self.min_regions.to_string(), requested.min_regions.to_string());
        record_difference(
            "deletion_protection",
            self.deletion_protection.to_string(),
            requested.deletion_protection.to_string(),
        );
        record_difference(
            "region_retention",
            format!("{{{}}}", regions(self)),
            format!("{{{}}}", regions(requested)),
        );
        let format_regions = |settings: &Self| format!("[{}]", listed(&settings.regions));
        record_difference("regions", format_regions(self), format_regions(requested));
        record_difference("priority", self.priority.to_string(), requested.priority.to_string());
        differences.join(", ")
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamRow {
    /// Stream ids are never reused.
    pub id: StreamId,
    pub tenant: TenantId,
    /// The stream's name, which is unique within its tenant.
    pub name: StreamName,
    pub settings: StreamSettings,
    /// Creation time, by the proposer's clock.
    pub created_at: Timestamp,
    /// Starts at 1 and increases with each update.
    pub version: u64,
    /// The stream's last few partition counts before the current one, ascending. Used to find the partition to which a
    /// retried event was first published.
    pub past_partition_counts: Vec<u32>,
    /// The stream's shard set, which a move changes. `None` if the stream uses each region's own shards, which are in no
    /// set.
    pub shard_set_shards: Option<ShardRange>,
    /// `None` until the stream first moves.
    pub placement: Option<Arc<StreamPlacement>>,
}

impl StreamRow {
    /// Identifies the stream's current copy in storage.
    pub fn generation(&self) -> u32 {
        self.placement.as_ref().map_or(0, |placement| placement.generation)
    }

    /// Returns the origin whose shards store the lanes of `origin`. Another origin's shards never append to them.
    pub fn custodian(&self, origin: Origin) -> Origin {
        self.placement.as_ref().map_or(origin, |placement| placement.custodian(origin))
    }

    /// Returns the partition counts that the stream may have had, including the current one.
    pub fn possible_partition_counts(&self) -> Vec<u32> {
        let past = &self.past_partition_counts;
        let forgotten_below = if past.len() < MAX_PAST_PARTITION_COUNTS { 0 } else { past[0] };
        (1..forgotten_below).chain(past.iter().copied()).chain([self.settings.partitions]).collect()
    }

    /// The number that identifies the stream's shard set, or 0 if it has none.
    pub fn first_shard(&self) -> ShardNo {
        ShardNo(self.shard_set_shards.map_or(0, |shards| shards.first))
    }
}

/// A deleted stream, and the nodes that may not have seen the deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamDeletion {
    /// The stream as it was before deletion.
    pub stream: Arc<StreamRow>,
    /// Deletion time, by the proposer's clock.
    pub deleted_at: Timestamp,
    /// Nodes that may have accepted events for the stream since its deletion, with their regions.
    pub unconfirmed_nodes: BTreeMap<NodeId, RegionId>,
    /// The cursor up to which stray events (those published after the deletion) have been discarded or republished.
    /// Covers only the lanes of regions that have a node in `unconfirmed_nodes`.
    pub stray_events_resolved_before: Cursor,
}

impl StreamDeletion {
    /// Returns the offset from which `lane` may hold events published after the deletion. `None` if it holds none.
    pub fn first_stray_offset(&self, lane: Lane) -> Option<Offset> {
        let may_have_late_events =
            lane.stream == self.stream.id && self.may_have_stray_events(lane.origin.region);
        may_have_late_events.then(|| self.stray_events_resolved_before.next(lane.origin, lane.partition))
    }

    /// Whether `region` may hold events published after the deletion.
    pub fn may_have_stray_events(&self, region: RegionId) -> bool {
        self.unconfirmed_nodes.values().any(|node_region| *node_region == region)
    }
}
