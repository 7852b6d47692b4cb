//! The rows of the catalog.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_access::PrincipalName;
use meridian_types::{
    Cursor, DiskUuid, Incarnation, Lane, NodeId, Offset, Origin, RegionId, RegionName, Seq, ShardId, ShardNo,
    StreamId, StreamName, TenantId, TenantName, Timestamp,
};

use super::past::Past;
use crate::catalog::FeatureLevel;

/// A failure domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionRow {
    /// Its number.
    pub id: RegionId,
    /// Its name.
    pub name: RegionName,
    /// The incarnation that writes now.
    pub incarnation: Incarnation,
    /// How many shards each incarnation has.
    pub shards: u16,
    /// The nodes that found the placement of this incarnation. Empty: those of the genesis.
    pub founders: Vec<NodeId>,
    /// What is left of past incarnations, as the last restore of this region found it.
    pub past: Vec<Past>,
}

impl RegionRow {
    /// A region as the genesis has it.
    pub const fn first(id: RegionId, name: RegionName, shards: u16) -> RegionRow {
        RegionRow { id, name, incarnation: Incarnation(1), shards, founders: vec![], past: vec![] }
    }

    /// The writer of the region's lanes now.
    pub const fn origin(&self) -> Origin {
        Origin { region: self.id, incarnation: self.incarnation }
    }

    /// Every writer that the region has had, the present one last. Each has as many shards as the others, so a partition
    /// keeps its shard's number.
    pub fn origins(&self) -> impl Iterator<Item = Origin> + use<> {
        let region = self.id;
        (1..=self.incarnation.0).map(move |no| Origin { region, incarnation: Incarnation(no) })
    }

    /// The same shard of each incarnation before, and how far this region is to hold that again before it takes publishes; none:
    /// it waits for nothing.
    pub fn held_before(&self, shard: ShardId) -> Vec<(ShardId, Seq)> {
        // Also where the region is restored again, and whoever asks has not heard of it yet.
        let own = self.past.iter().filter(|past| past.origin.is_past(shard.origin));
        let through =
            |past: &Past| Some((ShardId { origin: past.origin, ..shard }, past.through(shard.no.0)?));
        own.filter_map(through).collect()
    }

    /// Who of this region held something of a past shard when it was restored, and how far.
    pub fn holders(&self) -> BTreeMap<ShardId, BTreeMap<NodeId, Seq>> {
        let mut holders: BTreeMap<ShardId, BTreeMap<NodeId, Seq>> = BTreeMap::new();
        for past in &self.past {
            for (node, held) in &past.held {
                for (no, seq) in (0..).zip(held).filter(|(_, seq)| **seq > Seq::ZERO) {
                    let shard = ShardId { origin: past.origin, no: ShardNo(no) };
                    holders.entry(shard).or_default().insert(*node, *seq);
                }
            }
        }
        holders
    }

    /// The shards of a writer of this region.
    pub fn shards_of(&self, origin: Origin) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.shards).map(move |no| ShardId { origin, no: ShardNo(no) })
    }
}

/// A process with a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRow {
    /// Its number.
    pub id: NodeId,
    /// Where it is.
    pub region: RegionId,
    /// The disk that makes it this node: with another it would be another node.
    pub disk: DiskUuid,
    /// `host:port` of its peer listener.
    pub peer_address: String,
    /// What clients dial.
    pub client_address: String,
    /// The highest feature level that its software knows.
    pub max_feature_level: u32,
    /// It came after the genesis. The machine says so, whatever a command says.
    pub added: bool,
    /// The node whose disk is lost, or given up, and in whose place this one came.
    pub replaces: Option<NodeId>,
}

impl NodeRow {
    /// Whether the node's release knows `level`.
    pub fn supports(&self, level: FeatureLevel) -> bool {
        self.max_feature_level >= level.number()
    }
}

/// A tenant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantRow {
    /// Its number.
    pub id: TenantId,
    /// Its name.
    pub name: TenantName,
}

/// A program that calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceAccountRow {
    /// `service:NAME`.
    pub name: PrincipalName,
    /// What it is for.
    pub description: String,
    /// By the clock of the node that proposed it.
    pub created_at: Timestamp,
}

/// What a stream's owner chooses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamSettings {
    /// 1 to [`meridian_types::limits::PARTITIONS`]; may only grow.
    pub partitions: u32,
    /// How long events are kept; `None`: for ever.
    pub retention_ms: Option<u64>,
    /// How many bytes of a lane are kept; `None`: all.
    pub retention_bytes: Option<u64>,
    /// The owner's notes.
    pub labels: BTreeMap<String, String>,
    /// Regions that keep something else.
    pub region_retention: BTreeMap<RegionName, RegionRetention>,
    /// Publishes are acknowledged once so many regions have them, whatever less they ask for; 0: as they ask.
    pub min_regions: u32,
    /// Whether the catalog refuses to delete the stream.
    pub deletion_protection: bool,
}

/// What one region keeps. `None`: as the others do; [`u64::MAX`]: for ever, or all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionRetention {
    /// How long events are kept there.
    pub retention_ms: Option<u64>,
    /// How many bytes of a lane are kept there.
    pub retention_bytes: Option<u64>,
}

impl StreamSettings {
    /// Whether any region may drop events by them.
    pub fn have_retention(&self) -> bool {
        self.retention_ms.is_some() || self.retention_bytes.is_some() || !self.region_retention.is_empty()
    }

    /// The feature level from which on every node can act on them.
    pub fn level(&self) -> FeatureLevel {
        match self {
            Self { deletion_protection: true, .. } => FeatureLevel::V0_3,
            Self { min_regions: 1.., .. } => FeatureLevel::MinRegions,
            _ if self.have_retention() => FeatureLevel::Retention,
            _ => FeatureLevel::Initial,
        }
    }

    /// For how many milliseconds a region keeps events, and how many bytes of a lane. `None`: for ever, and all.
    pub fn retention_in(&self, region: &RegionName) -> (Option<u64>, Option<u64>) {
        let own = self.region_retention.get(region).copied().unwrap_or_default();
        let bound = |own: Option<u64>, all: Option<u64>| own.or(all).filter(|bound| *bound < u64::MAX);
        (bound(own.retention_ms, self.retention_ms), bound(own.retention_bytes, self.retention_bytes))
    }

    /// What of these is unlike `wanted`, for people: `partitions 3, not 4`. Empty: nothing is.
    pub(super) fn unlike(&self, wanted: &Self) -> String {
        let mut all = Vec::new();
        let mut compare = |what: &str, own: String, wanted: String| {
            if own != wanted {
                all.push(format!("{what} {own}, not {wanted}"));
            }
        };
        let bound = |bound: Option<u64>| bound.map_or_else(|| "none".to_owned(), |bound| bound.to_string());
        compare("partitions", self.partitions.to_string(), wanted.partitions.to_string());
        compare("retention_ms", bound(self.retention_ms), bound(wanted.retention_ms));
        compare("retention_bytes", bound(self.retention_bytes), bound(wanted.retention_bytes));
        compare("labels", format!("{:?}", self.labels), format!("{:?}", wanted.labels));
        let regions = |settings: &Self| {
            let own = settings.region_retention.iter().map(|(region, own)| {
                format!("{region}: {} ms, {} bytes", bound(own.retention_ms), bound(own.retention_bytes))
            });
            own.collect::<Vec<_>>().join("; ")
        };
        compare("min_regions", self.min_regions.to_string(), wanted.min_regions.to_string());
        compare(
            "deletion_protection",
            self.deletion_protection.to_string(),
            wanted.deletion_protection.to_string(),
        );
        compare("region_retention", format!("{{{}}}", regions(self)), format!("{{{}}}", regions(wanted)));
        all.join(", ")
    }
}

/// A stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamRow {
    /// Its number, never given again.
    pub id: StreamId,
    /// Whose it is.
    pub tenant: TenantId,
    /// Its name, unique in its tenant.
    pub name: StreamName,
    /// What its owner chose.
    pub settings: StreamSettings,
    /// By the clock of the node that proposed it.
    pub created_at: Timestamp,
    /// From 1, rising with each update.
    pub version: u64,
    /// How many partitions it had before it grew, the last times, rising: where a retry's original may be.
    pub grown_from: Vec<u32>,
}

/// A stream that was deleted, and who may not know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deletion {
    /// The stream as it was.
    pub stream: Arc<StreamRow>,
    /// When, by the clock of the node that proposed it.
    pub at: Timestamp,
    /// Nodes that may have taken events for it since, and their regions.
    pub unheard: BTreeMap<NodeId, RegionId>,
    /// Where, in the lanes of those regions, what is to be decided begins.
    pub decided: Cursor,
}

impl Deletion {
    /// Whether a lane may hold events that came after the deletion: those from this offset on.
    pub fn strays_from(&self, lane: Lane) -> Option<Offset> {
        let is_of = lane.stream == self.stream.id && self.may_hold(lane.origin.region);
        is_of.then(|| self.decided.next(lane.origin, lane.partition))
    }

    /// Whether a region may hold such events.
    pub fn may_hold(&self, region: RegionId) -> bool {
        self.unheard.values().any(|of| *of == region)
    }
}
