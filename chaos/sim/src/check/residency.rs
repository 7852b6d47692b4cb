//! Checks data residency: nothing about the log of a restricted shard reaches a region that may not store the shard.
//!
//! The checker tracks the operator's changes itself and does not ask the catalog. A region that was removed from the
//! stream may still receive frames from a node that has not applied the removal yet.

use std::collections::BTreeMap;

use meridian_types::{NodeId, ShardId, ShardRange};

/// Tracks the regions that may store the restricted shards.
#[derive(Debug, Default)]
pub struct ResidencyChecker {
    pub restricted_shards: Option<ShardRange>,
    /// Each region that ever stored the restricted shards. The value is the length of the catalog's log when the region
    /// left, or `None` if it has not left.
    catalog_len_when_region_left: BTreeMap<usize, Option<usize>>,
}

impl ResidencyChecker {
    pub fn record_region_joined(&mut self, region: usize) {
        self.catalog_len_when_region_left.insert(region, None);
    }

    pub fn record_region_left(&mut self, region: usize, catalog_entries: usize) {
        if let Some(left_at) = self.catalog_len_when_region_left.get_mut(&region) {
            left_at.get_or_insert(catalog_entries);
        }
    }

    pub fn is_restricted(&self, shard: ShardId) -> bool {
        self.restricted_shards.is_some_and(|shards| shards.contains(shard.no))
    }

    /// Checks that `sender`, having applied `catalog_entries` catalog entries, may send frames or a position of `shard`
    /// to `region`.
    pub fn check_send_allowed(
        &self,
        (sender, catalog_entries): (NodeId, usize),
        shard: ShardId,
        region: usize,
    ) -> Result<(), String> {
        let reason = match self.catalog_len_when_region_left.get(&region) {
            _ if !self.is_restricted(shard) => return Ok(()),
            None => "which was never allowed to store it",
            Some(Some(left_at)) if catalog_entries >= *left_at => {
                "although it knows that the region has left the set"
            }
            Some(_) => return Ok(()),
        };
        Err(format!("node {sender} sends data of shard {shard} to region {region}, {reason}"))
    }

    /// Checks that a node of `region` may have a replica of `shard`.
    pub fn check_storage_allowed(&self, node: NodeId, region: usize, shard: ShardId) -> Result<(), String> {
        if !self.is_restricted(shard) || self.catalog_len_when_region_left.contains_key(&region) {
            return Ok(());
        }
        Err(format!("node {node} stores shard {shard}, which region {region} was never allowed to store"))
    }
}
