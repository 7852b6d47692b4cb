//! Compares the regions that store a stream or a tenant.

use std::collections::BTreeSet;

use meridian_metadata::catalog::{Catalog, FeatureLevel, ShardSetMembership, TenantRow};
use meridian_types::{RegionId, ShardNo, ShardRange};
use meridian_wire::v1::consequence::Kind;

use super::change::Change;
use super::report::{Object, Report, region_names};

/// The regions that store a stream or tenant.
pub(super) struct Residency {
    /// The regions that have a copy, including those that are giving it up.
    pub storing: BTreeSet<RegionId>,
    /// The regions that the restriction allows.
    allowed: BTreeSet<RegionId>,
    /// The allowed regions that are not leaving the cluster.
    pub lasting: BTreeSet<RegionId>,
    pub is_restricted: bool,
}

impl Residency {
    /// `shards` is the `shard_set_shards` field of the stream or tenant.
    pub fn of(catalog: &Catalog, shards: Option<ShardRange>) -> Self {
        let shard = ShardNo(shards.map_or(0, |shards| shards.first));
        let storing = catalog.event_storing_regions().filter(|row| catalog.may_store_shard(row.id, shard));
        let allowed: Vec<_> = catalog
            .event_storing_regions()
            .filter(|row| catalog.shard_set_membership(row.id, shard) == Some(ShardSetMembership::Active))
            .collect();
        Self {
            storing: storing.map(|row| row.id).collect(),
            allowed: allowed.iter().map(|row| row.id).collect(),
            lasting: allowed.iter().filter(|row| row.removal.is_none()).map(|row| row.id).collect(),
            is_restricted: catalog.shard_set(shard).is_some_and(|set| set.regions.is_some()),
        }
    }

    /// Counts the regions that a pending move has requested as the allowed ones.
    pub fn of_tenant(catalog: &Catalog, tenant: &TenantRow) -> Self {
        let current = Self::of(catalog, tenant.shard_set_shards);
        let Some(pending) = catalog.tenant_move(tenant.id) else { return current };
        let is_restricted = !pending.regions.is_empty();
        let allowed: Vec<_> = catalog
            .event_storing_regions()
            .filter(|row| !is_restricted || pending.regions.contains(&row.name))
            .collect();
        Self {
            storing: current.storing,
            allowed: allowed.iter().map(|row| row.id).collect(),
            lasting: allowed.iter().filter(|row| row.removal.is_none()).map(|row| row.id).collect(),
            is_restricted,
        }
    }

    /// Describes how `new` lets the data reach more regions, if it does.
    pub fn describe_widening(&self, new: &Self, catalog: &Catalog) -> Option<String> {
        let gained = region_names(catalog, &new.allowed - &self.allowed);
        if self.is_restricted && !new.is_restricted {
            let targets = if gained.is_empty() { "any region that is added later" } else { gained.as_str() };
            let current = region_names(catalog, self.allowed.iter().copied());
            let current = if current.is_empty() { "removed regions" } else { current.as_str() };
            return Some(format!("be copied to {targets}, and no longer be restricted to {current}"));
        }
        (!gained.is_empty()).then(|| format!("be copied to {gained}"))
    }
}

pub(super) fn compare_residency(
    change: Change<'_>,
    [old, new]: [Residency; 2],
    object: &Object,
    report: &mut Report,
) {
    let Change { before, after } = change;
    if let Some(effect) = old.describe_widening(&new, after) {
        report.add(Kind::DataLeavesRegion, object, effect);
    }
    // A region that leaves the cluster is reported once, not for each object.
    let stays_in_cluster = |id: &RegionId| after.region(*id).is_some_and(|row| row.removal.is_none());
    let erasing = region_names(after, old.lasting.difference(&new.lasting).copied().filter(stays_in_cluster));
    if !erasing.is_empty() {
        let permanence = if after.has_feature_level(FeatureLevel::V0_4) {
            ""
        } else {
            ", which cannot be added again until the upgrade is finalised"
        };
        let effect = format!(
            "be erased in {erasing}{permanence}; clients there stop, and their regional groups and queues end"
        );
        report.add(Kind::DataErased, object, effect);
    }
    if !old.storing.is_empty() && old.storing.is_disjoint(&new.storing) {
        let effect = format!("lose all data, which is stored only in {}", region_names(before, old.storing));
        report.add(Kind::DataErased, object, effect);
    } else if old.storing.len() == 1 && old.storing.iter().all(|id| change.begins_restore_of(*id)) {
        let region = region_names(before, old.storing);
        let effect =
            format!("lose all data that no surviving node of {region} has, as no other region has a copy");
        report.add(Kind::DataErased, object, effect);
    } else if !old.lasting.is_empty() && new.lasting.is_empty() {
        let draining = region_names(after, new.storing);
        let effect = format!("accept no publishes, because only draining regions remain: {draining}");
        report.add(Kind::ClientsStopped, object, effect);
    } else if old.lasting.len() > 1 && new.lasting.len() == 1 {
        let effect = format!(
            "be stored only in {}, and not survive the loss of that region",
            region_names(after, new.lasting)
        );
        report.add(Kind::GuaranteeWeakened, object, effect);
    }
}
