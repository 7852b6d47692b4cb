//! Looks up a group in the logs of this region, of its past incarnations, and of the regions that share a global group.
//!
//! If several logs have the group, the highest term wins. Ties go to the region with the lower id, then to the later
//! incarnation.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use meridian_coordination::stored::{GroupId, read_group};
use meridian_shard::ShardHandle;
use meridian_storage::KeptRow;
use meridian_types::limits::PARTITIONS;
use meridian_types::{Origin, RegionId, ShardId, shard_of_group};
use meridian_wire::{ApiError, v1};

use super::ask::Words;
use super::refusals::invalid;
use super::refusals::not_leader;
use crate::manager::GroupManager;
use meridian_metadata::catalog::RegionRow;
use meridian_reads::kept_rows::{ByShard, Wanted};

/// Rows per page. This many rows of a queue always fit into one message.
const ROWS_AT_ONCE: usize = 100;

/// A stored group and the shard whose log it was read from.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    pub shard: ShardId,
    pub stored: v1::StoredGroup,
}

impl Found {
    /// Returns the precedence of this record. The record with the greatest rank wins.
    pub fn rank(&self) -> (u64, Reverse<RegionId>, Origin) {
        let Origin { region, .. } = self.shard.origin;
        (self.term(), Reverse(region), self.shard.origin)
    }

    /// The term by which this row is compared with others.
    pub fn term(&self) -> u64 {
        self.stored.term.max(self.stored.min_term)
    }
}

/// Returns the term that a global group must exceed. Otherwise the row of a deleted regional group would hide it in
/// that region.
///
/// The regions' replies cover rows that have not been mirrored yet.
pub(super) fn highest_term(namesakes: &BTreeMap<RegionId, Found>, words: &Words) -> u64 {
    let deleted = words.iter().filter_map(|(_, word)| word.as_ref().ok()?.as_ref()?.deleted_term);
    namesakes.values().map(Found::term).chain(deleted).max().unwrap_or_default()
}

/// Waits until the shard leader's index contains everything that an earlier coordinator, on any node, has acknowledged.
pub(super) async fn until_applied(leader: &ShardHandle) -> Result<(), ApiError> {
    let committed = leader.read().await.map_err(|_| not_leader())?;
    leader.watch().wait_for(|shown| shown.applied >= committed).await.map_err(|_| not_leader())?;
    Ok(())
}

/// Returns the query for a group's main row.
fn row_of(id: &GroupId) -> Wanted {
    Wanted { prefix: id.group_key(), after: None, limit: 1 }
}

fn found_in(rows: ByShard) -> impl Iterator<Item = Found> {
    rows.into_iter().filter_map(|(shard, rows)| {
        let stored = read_group(&rows.first()?.value)?;
        Some(Found { shard, stored })
    })
}

impl GroupManager {
    /// Returns the shard of this region that stores a group.
    pub fn shard_of_group(&self, id: &GroupId) -> ShardId {
        let home = self.host().home();
        let shards = self.catalog().state().region(home.region).map_or(1, |row| row.shards);
        ShardId { origin: home, no: shard_of_group(id.tenant, &id.name, shards) }
    }

    /// Returns the record of a group that applies in this region, or `None` if no log has it. Only the group's
    /// coordinator may call this, because its copy of the local log is complete.
    ///
    /// # Errors
    /// SHARD_UNREACHABLE if no reachable log has the group and an unreachable one might. The group must not be
    /// recreated in that case.
    pub(crate) async fn find_group(&self, id: &GroupId) -> Result<Option<Found>, ApiError> {
        let own = self.reads().kept_here(vec![self.shard_of_group(id)], row_of(id)).await?;
        let (others, silent) = self.find_in_other_logs(id).await?;
        let found = found_in(own).chain(others).max_by_key(Found::rank);
        match silent {
            Some(silent) if found.is_none() => Err(self.reads().shard_unreachable(silent)),
            _ => Ok(found),
        }
    }

    /// Returns whether another log has the group as not deleted, so that its tombstone must be retained. An unreachable
    /// log counts as having it.
    pub(super) async fn is_in_other_logs(&self, id: &GroupId) -> Result<bool, ApiError> {
        let (others, silent) = self.find_in_other_logs(id).await?;
        Ok(silent.is_some() || others.iter().any(|found| !found.stored.deleted))
    }

    /// The latest row that each other region has replicated under this group's name, whatever its scope.
    pub(super) async fn namesakes(&self, id: &GroupId) -> Result<BTreeMap<RegionId, Found>, ApiError> {
        let home = self.host().home().region;
        let rows = self.reads().kept_rows(self.other_logs(id), &row_of(id)).await?;
        let mut found: Vec<Found> = found_in(rows).filter(|row| row.shard.origin.region != home).collect();
        found.sort_by_key(Found::rank);
        Ok(found.into_iter().map(|row| (row.shard.origin.region, row)).collect())
    }

    /// The shards that may store a group, except its coordinator's.
    fn other_logs(&self, id: &GroupId) -> Vec<ShardId> {
        let state = self.catalog().state();
        let shards = state.regions().flat_map(|region| {
            let no = shard_of_group(id.tenant, &id.name, region.shards);
            region.origins().map(move |origin| ShardId { origin, no })
        });
        let own = self.shard_of_group(id);
        shards.filter(|shard| *shard != own).collect()
    }

    /// Returns the group's records from all logs but the coordinator's, and one unreachable shard that might have the
    /// group.
    async fn find_in_other_logs(&self, id: &GroupId) -> Result<(Vec<Found>, Option<ShardId>), ApiError> {
        let (others, home) = (self.other_logs(id), self.host().home().region);
        let rows = self.reads().kept_rows(others.clone(), &row_of(id)).await?;
        let heard: Vec<ShardId> = rows.iter().map(|(shard, _)| *shard).collect();
        // No node has a mirror of a newly added region yet.
        let is_silent =
            |shard: &ShardId| !heard.contains(shard) && !self.region().holders(*shard).members.is_empty();
        // Groups with the same name in two regions are distinct unless their scope is global.
        let is_ours = |found: &Found| {
            found.shard.origin.region == home || found.stored.scope == i32::from(v1::GroupScope::Global)
        };
        Ok((found_in(rows).filter(is_ours).collect(), others.into_iter().find(is_silent)))
    }

    /// Returns all rows of a shard whose keys start with `prefix`. Called by the group's coordinator.
    ///
    /// # Errors
    /// SHARD_UNREACHABLE if the shard does not respond, which must not be mistaken for an empty result.
    pub(crate) async fn rows_behind(
        &self,
        prefix: Vec<u8>,
        shard: ShardId,
    ) -> Result<Vec<KeptRow>, ApiError> {
        let (mut rows, mut after): (Vec<KeptRow>, Option<Vec<u8>>) = (Vec::new(), None);
        loop {
            let wanted = Wanted { prefix: prefix.clone(), after, limit: ROWS_AT_ONCE };
            let part = if shard.origin == self.host().home() {
                self.reads().kept_here(vec![shard], wanted).await?
            } else {
                self.reads().kept_rows([shard], &wanted).await?
            };
            if part.is_empty() {
                return Err(self.reads().shard_unreachable(shard));
            }
            let before = rows.len();
            rows.extend(part.into_iter().flat_map(|(_, rows)| rows));
            if rows.len() - before < ROWS_AT_ONCE {
                return Ok(rows);
            }
            after = rows.last().map(|row| row.key.to_vec());
        }
    }

    /// Returns the rows that store a group's positions, or no rows if the shard is unreachable.
    pub(crate) async fn positions_of(&self, id: &GroupId, shard: ShardId) -> Result<Vec<KeptRow>, ApiError> {
        let wanted = Wanted { prefix: id.positions_key(), after: None, limit: PARTITIONS as usize };
        Ok(self.reads().kept_rows([shard], &wanted).await?.into_iter().flat_map(|(_, rows)| rows).collect())
    }

    /// Looks up a region by name. An empty name means this node's region.
    pub fn region_or_own(&self, name: &str) -> Result<std::sync::Arc<RegionRow>, ApiError> {
        let (state, home) = (self.catalog().state(), self.host().home().region);
        let is_meant =
            |row: &RegionRow| if name.is_empty() { row.id == home } else { row.name.as_str() == name };
        let region = state.regions().find(|row| is_meant(row)).cloned();
        region.ok_or_else(|| {
            invalid(format!("region {name:?} does not exist; `meridian lag` lists the regions"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::ask::{Silent, Word};
    use super::*;

    #[test]
    fn the_term_of_a_deleted_group_counts_before_its_row_is_mirrored() {
        let deleted = Word { is_active: false, group: v1::Group::default(), deleted_term: Some(2) };
        let words =
            vec![(RegionId(2), Ok(Some(deleted))), (RegionId(3), Ok(None)), (RegionId(4), Err(Silent))];
        assert_eq!(highest_term(&BTreeMap::new(), &words), 2);
    }
}
