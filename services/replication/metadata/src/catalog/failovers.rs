//! Stores each region's latest failover or failback, and the regions from which failovers took homes and groups.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::{RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::v1;
use rpds::RedBlackTreeMapSync;

use super::error::CatalogError;
use super::fields::field_to_u16;

/// An operation that no node has renewed for this long is abandoned, because its operator no longer expects any moves.
pub const FAILOVER_EXPIRY: Duration = Duration::from_secs(60);

/// A failover from `region` to `to`, or a failback if the two are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailoverOperation {
    pub region: RegionId,
    pub to: RegionId,
    pub is_forced: bool,
}

impl FailoverOperation {
    pub fn is_failback(self) -> bool {
        self.region == self.to
    }

    pub fn to_wire(self) -> v1::CatalogFailover {
        v1::CatalogFailover { region: self.region.0.into(), to: self.to.0.into(), forced: self.is_forced }
    }

    pub(super) fn from_wire(wire: v1::CatalogFailover) -> Result<Self, CatalogError> {
        Ok(Self {
            region: parse_region_id(wire.region)?,
            to: parse_region_id(wire.to)?,
            is_forced: wire.forced,
        })
    }
}

/// The latest failover or failback of a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredFailover {
    pub operation: FailoverOperation,
    /// When a node last reported that it was running the operation, by that node's clock.
    pub renewed_at: Timestamp,
    pub has_ended: bool,
}

impl StoredFailover {
    pub fn has_expired(&self, now: Timestamp) -> bool {
        Duration::from_millis(now.0.abs_diff(self.renewed_at.0)) > FAILOVER_EXPIRY
    }
}

/// The regions through which failovers have moved a home or group, starting with its original region. It is empty, or
/// has at least two regions, all different.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailoverPath(Vec<RegionId>);

impl FailoverPath {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the regions from which a failback to `region` takes the home or group.
    pub fn regions_after(&self, region: RegionId) -> &[RegionId] {
        let start = self.0.iter().position(|id| *id == region).map_or(self.0.len(), |index| index + 1);
        &self.0[start..]
    }

    /// Records that the home or group is in `region`, and that a failover is about to move it to `moving_to`. A region
    /// outside the path was not reached by a failover, so it starts a new path.
    pub(super) fn locate(&mut self, region: RegionId, moving_to: Option<RegionId>) {
        let earlier_count = self.0.iter().position(|id| *id == region).unwrap_or(0);
        self.0.truncate(earlier_count);
        self.0.push(region);
        let new_region = moving_to.filter(|to| !self.0.contains(to));
        self.0.extend(new_region);
        if self.0.len() == 1 {
            self.0.clear();
        }
    }

    fn to_wire(&self) -> Vec<u32> {
        self.0.iter().map(|region| region.0.into()).collect()
    }

    fn from_wire(regions: &[u32]) -> Result<Self, CatalogError> {
        Ok(Self(regions.iter().copied().map(parse_region_id).collect::<Result<_, _>>()?))
    }
}

/// The failover paths of a stream's home and groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StreamFailoverPaths {
    pub home: FailoverPath,
    /// The home's revision during a move that an operator requested for this stream.
    pub assigned_revision: Option<u64>,
    /// Keyed by the group's name and creation time.
    pub groups: RedBlackTreeMapSync<(String, u64), FailoverPath>,
}

impl StreamFailoverPaths {
    /// Excludes the home from failbacks. If a failover had moved it, the stream's groups stay with it.
    pub fn keep_home(&mut self) {
        if !self.home.is_empty() {
            *self = Self::default();
        }
    }

    fn group_paths(&self, stream: StreamId) -> impl Iterator<Item = (v1::CatalogGroupKey, &FailoverPath)> {
        self.groups.iter().map(move |((name, created_ms), path)| {
            (v1::CatalogGroupKey { stream_id: stream.0, name: name.clone(), created_ms: *created_ms }, path)
        })
    }
}

/// The catalog's record of failovers. Empty below feature level 14.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failovers {
    pub(super) operations: BTreeMap<RegionId, StoredFailover>,
    pub(super) paths: RedBlackTreeMapSync<StreamId, StreamFailoverPaths>,
    pub(super) domain_paths: RedBlackTreeMapSync<TenantId, FailoverPath>,
}

impl Failovers {
    /// Iterates over each region's latest operation.
    pub fn operations(&self) -> impl Iterator<Item = StoredFailover> {
        self.operations.values().copied()
    }

    /// Returns the path of a stream's home, or `None` unless a failover has moved the home.
    pub fn home_path(&self, stream: StreamId) -> Option<&FailoverPath> {
        self.paths.get(&stream).map(|paths| &paths.home).filter(|path| !path.is_empty())
    }

    /// Returns the path of a tenant's failover domain, or `None` unless a failover has moved it.
    pub fn domain_path(&self, tenant: TenantId) -> Option<&FailoverPath> {
        self.domain_paths.get(&tenant)
    }

    /// Returns the path of a group. Its moves are recorded in advance, so the group can be in any of these regions.
    pub fn group_path(&self, key: &v1::CatalogGroupKey) -> Option<&FailoverPath> {
        self.paths.get(&StreamId(key.stream_id))?.groups.get(&(key.name.clone(), key.created_ms))
    }

    /// Iterates over the groups that have a path.
    pub fn group_paths(&self) -> impl Iterator<Item = (v1::CatalogGroupKey, &FailoverPath)> {
        self.paths.iter().flat_map(|(stream, paths)| paths.group_paths(*stream))
    }

    pub(super) fn update_paths(&mut self, stream: StreamId, update: impl FnOnce(&mut StreamFailoverPaths)) {
        let mut paths = self.paths.get(&stream).cloned().unwrap_or_default();
        update(&mut paths);
        if paths == StreamFailoverPaths::default() {
            self.paths.remove_mut(&stream);
        } else {
            self.paths.insert_mut(stream, paths);
        }
    }

    pub(super) fn write_to_snapshot(&self, state: &mut v1::CatalogState) {
        state.failovers.extend(self.operations().map(|stored| v1::CatalogStoredFailover {
            operation: Some(stored.operation.to_wire()),
            renewed_at_ms: stored.renewed_at.0,
            ended: stored.has_ended,
        }));
        for (stream, paths) in &self.paths {
            let groups = paths.group_paths(*stream).map(|(key, path)| v1::catalog_failover_paths::Group {
                key: Some(key),
                path: path.to_wire(),
            });
            state.failover_paths.push(v1::CatalogFailoverPaths {
                stream_id: stream.0,
                home: paths.home.to_wire(),
                assigned_revision: paths.assigned_revision,
                groups: groups.collect(),
                tenant_id: None,
            });
        }
        state.failover_paths.extend(self.domain_paths.iter().map(|(tenant, path)| {
            v1::CatalogFailoverPaths { tenant_id: Some(tenant.0), home: path.to_wire(), ..Default::default() }
        }));
    }

    pub(super) fn from_snapshot(state: &v1::CatalogState) -> Result<Self, CatalogError> {
        let mut failovers = Self::default();
        for row in &state.failovers {
            let operation = FailoverOperation::from_wire(row.operation.unwrap_or_default())?;
            let stored =
                StoredFailover { operation, renewed_at: Timestamp(row.renewed_at_ms), has_ended: row.ended };
            failovers.operations.insert(operation.region, stored);
        }
        for row in &state.failover_paths {
            if let Some(tenant) = row.tenant_id {
                failovers.domain_paths.insert_mut(TenantId(tenant), FailoverPath::from_wire(&row.home)?);
                continue;
            }
            let mut paths = StreamFailoverPaths {
                home: FailoverPath::from_wire(&row.home)?,
                assigned_revision: row.assigned_revision,
                ..Default::default()
            };
            for group in &row.groups {
                let key = group.key.clone().unwrap_or_default();
                paths.groups.insert_mut((key.name, key.created_ms), FailoverPath::from_wire(&group.path)?);
            }
            failovers.paths.insert_mut(StreamId(row.stream_id), paths);
        }
        Ok(failovers)
    }
}

pub(super) fn parse_region_id(id: u32) -> Result<RegionId, CatalogError> {
    field_to_u16("region", id).map(RegionId)
}
