//! Finds the stored state of a group. Searches the shard logs of this region, of its past incarnations and, for a
//! global group, of the other regions.
//!
//! If several logs have the group, the highest term wins. Within a region, ties go to the later incarnation. Between
//! regions, they go to the group that was created first if either is provisional, and otherwise to the lower region id.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use meridian_coordination::domain_terms::stored_domain_term;
use meridian_coordination::stored::{GroupId, decode_group};
use meridian_reads::log_ends::scan_rows;
use meridian_shard::ShardHandle;
use meridian_storage::StateRow;
use meridian_types::home::{SegmentKind, StreamHome};
use meridian_types::limits::PARTITIONS;
use meridian_types::{NodeId, Origin, RegionId, ShardId, ShardNo, StreamId, Timestamp};
use meridian_wire::{ApiError, v1};

use super::errors::invalid_argument;
use super::errors::not_leader_error;
use super::routing::RegionStatuses;
use crate::manager::GroupManager;
use meridian_metadata::catalog::{Catalog, RegionRow};
use meridian_reads::residency::stores_stream;
use meridian_reads::state_rows::{RowsByShard, StateRowQuery};

/// For how long after a forced move a queue, or a group without a `home_term`, follows its stream's home.
const FOLLOW_HOME_PERIOD_MS: u64 = 10_000;

/// The copy of a log from which a group's rows are read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowSource {
    pub shard: ShardId,
    /// The node of this region to read from, or `None` for any replica.
    pub node: Option<NodeId>,
}

impl From<ShardId> for RowSource {
    fn from(shard: ShardId) -> Self {
        Self { shard, node: None }
    }
}

/// A stored group and the shard whose log it was read from.
#[derive(Clone, Debug)]
pub(crate) struct GroupRecord {
    pub shard: ShardId,
    pub stored_group: v1::StoredGroup,
}

impl GroupRecord {
    /// Orders the records of one region, or of a group that was created once. See [`current_record`] for all others.
    pub fn precedence(&self) -> (u64, Reverse<RegionId>, Origin) {
        let Origin { region, .. } = self.shard.origin;
        (self.term(), Reverse(region), self.shard.origin)
    }

    /// Returns the group's term (its ownership generation), which decides which record of the group is newest when
    /// several logs have one.
    pub fn term(&self) -> u64 {
        self.stored_group.term.max(self.stored_group.min_term)
    }

    pub fn is_global(&self) -> bool {
        self.stored_group.scope() == v1::GroupScope::Global
    }

    /// Returns the term in which a global group of this name was deleted, or 0. A regional group that overwrites the
    /// tombstone keeps that term as its `min_term`.
    pub fn deleted_global_term(&self) -> u64 {
        match self.is_global() {
            true if self.stored_group.deleted => self.term(),
            true => 0,
            false => self.stored_group.min_term,
        }
    }

    /// Returns the creation time of a provisional group. Any other group counts as older, and gets `None`.
    pub fn provisional_since(&self) -> Option<Timestamp> {
        self.stored_group.provisional.then_some(Timestamp(self.stored_group.created_ms))
    }

    /// Whether this is the tombstone of a group that was created and deleted without knowledge of `other`.
    fn is_unrelated_tombstone(&self, other: &Self) -> bool {
        let (tombstone, group) = (&self.stored_group, &other.stored_group);
        tombstone.deleted
            && !group.deleted
            && (tombstone.provisional || group.provisional)
            && tombstone.created_ms != group.created_ms
            && self.term() == other.term()
    }

    pub fn is_superseded_by(&self, other: &Self) -> bool {
        is_group_record_superseded(self, std::slice::from_ref(other))
    }

    pub fn handed_over_to(&self) -> Option<RegionId> {
        u16::try_from(self.stored_group.handover?.region).ok().map(RegionId)
    }

    /// Returns the region that has the group, as `observer` sees it. The target of a handover stays on standby for the
    /// old region until it has loaded the group.
    pub fn active_region(&self, observer: RegionId) -> RegionId {
        self.handed_over_to().filter(|region| *region != observer).unwrap_or(self.shard.origin.region)
    }

    /// Returns the lowest term that the group can have while it is active in `region`.
    pub fn min_term_in(&self, region: RegionId) -> u64 {
        self.term() + u64::from(self.handed_over_to() == Some(region))
    }

    /// Whether the record's region has nodes and stores the stream.
    pub fn is_served(&self, catalog: &Catalog, stream: StreamId) -> bool {
        let region = self.shard.origin.region;
        catalog.nodes().any(|node| node.region == region)
            && catalog.stream(stream).is_some_and(|row| stores_stream(catalog, region, row))
    }

    pub fn is_queue(&self) -> bool {
        self.stored_group.queue.is_some()
    }

    /// Whether the group should leave `old_home`, because the stream's home was forced away from there and is now here. A
    /// consumer group leaves at once. A queue needs a handover, unless `old_home` is unavailable.
    /// With a majority lease, neither follows the home, because `old_home` may still hold that lease.
    pub fn follows_home_here(&self, manager: &GroupManager, stream: StreamId, old_home: RegionId) -> bool {
        let (catalog, origin) = (manager.catalog().state(), manager.shard_host().local_origin());
        let home = catalog.homes().get(stream).filter(|home| home.origin == origin);
        self.shard.origin.region == old_home
            && !self.stored_group.majority_lease
            && (!self.is_queue() || manager.supports_handovers())
            && home.is_some_and(|home| self.precedes_forced_move(home, manager.clock().now()))
    }

    /// Whether the group was already active in its region when that region lost the home by force.
    fn precedes_forced_move(&self, home: &StreamHome, now: Timestamp) -> bool {
        let region = self.shard.origin.region;
        let last = home
            .segments
            .iter()
            .rfind(|segment| segment.origin.region == region && segment.kind != SegmentKind::Late);
        let Some(segment) = last.filter(|segment| segment.kind == SegmentKind::Forced) else { return false };
        let is_recent = now.0.abs_diff(segment.ended_at.0) < FOLLOW_HOME_PERIOD_MS;
        match self.stored_group.home_term {
            // A queue that has stayed with its workers must not be taken during a later outage or pause.
            _ if self.is_queue() && (home.is_ordered() || !is_recent) => false,
            0 => is_recent,
            home_term => home_term <= u32::from(segment.term),
        }
    }
}

/// Returns the record that applies in `region`. Groups with the same name in two regions are distinct unless their scope
/// is global.
pub(crate) fn current_record<'a>(
    region: RegionId,
    records: impl IntoIterator<Item = &'a GroupRecord>,
) -> Option<GroupRecord> {
    let mut candidates = Vec::from_iter(records);
    let regional = candidates.iter().filter(|record| !record.is_global());
    let deletion = regional.map(|record| (record.deleted_global_term(), record.shard)).max();
    candidates.retain(|record| record.shard.origin.region == region || record.is_global());
    candidates.sort_by_key(|record| record.precedence());
    let latest: BTreeMap<RegionId, &GroupRecord> =
        candidates.into_iter().map(|record| (record.shard.origin.region, record)).collect();
    let record = *latest
        .values()
        .filter(|record| !latest.values().any(|other| record.is_unrelated_tombstone(other)))
        .max_by_key(|record| (record.term(), Reverse(record.provisional_since()), record.precedence()))?;
    Some(match deletion {
        // A regional group has overwritten the tombstone.
        Some((term, shard)) if record.is_global() && record.term() < term => {
            let v1::StoredGroup { scope, created_ms, .. } = record.stored_group;
            let stored_group =
                v1::StoredGroup { term, deleted: true, scope, created_ms, ..Default::default() };
            GroupRecord { shard, stored_group }
        }
        _ => record.clone(),
    })
}

/// Returns whether one of `records`, which may include it, has replaced `record` in its region.
pub(crate) fn is_group_record_superseded(record: &GroupRecord, records: &[GroupRecord]) -> bool {
    current_record(record.shard.origin.region, records.iter().chain([record]))
        .is_some_and(|current| current.precedence() != record.precedence())
}

/// Selects, among the records of all logs, the one with which a failover domain continues. Until the first adoption,
/// regional groups are independent, so one region's tombstone does not hide another region's group.
pub(crate) fn record_to_adopt<'a>(
    catalog: &Catalog,
    id: &GroupId,
    records: &'a [GroupRecord],
) -> Option<&'a GroupRecord> {
    records.iter().filter(|record| !is_group_record_superseded(record, records)).max_by_key(|record| {
        let group = &record.stored_group;
        (stored_domain_term(group), !group.deleted, record.is_served(catalog, id.stream), record.precedence())
    })
}

/// Keeps a node whose catalog is stale from serving or taking over a group of a failover domain as an ordinary one.
pub(crate) fn check_outside_domain(
    manager: &GroupManager,
    id: &GroupId,
    record: &GroupRecord,
) -> Result<(), ApiError> {
    let catalog = manager.catalog().state();
    if stored_domain_term(&record.stored_group) > catalog.revision() || catalog.domain_of(id.stream).is_some()
    {
        return Err(not_leader_error());
    }
    Ok(())
}

/// Returns the rows that hold a group's positions, settled events, jobs and dead-letter records.
pub(crate) async fn progress_rows(
    manager: &GroupManager,
    id: &GroupId,
    source: RowSource,
) -> Result<Vec<StateRow>, ApiError> {
    let mut rows = Vec::new();
    for prefix in
        [id.positions_key_prefix(), id.settled_rows_key_prefix(), id.jobs_key_prefix(), id.dead_letters_key()]
    {
        rows.extend(manager.scan_rows_of(source, prefix).await?);
    }
    rows.retain(|row| !row.value.is_empty());
    Ok(rows)
}

/// Returns the highest term (ownership generation) of any group with this name. This includes deleted groups that
/// `region_statuses` reports, even if their deletion is not mirrored yet.
///
/// A new global group must start with a higher term, or the record of a deleted regional group would take precedence
/// over the new group.
pub(super) fn highest_group_term(
    same_name_groups: &BTreeMap<RegionId, GroupRecord>,
    region_statuses: &RegionStatuses,
) -> u64 {
    let deleted_terms =
        region_statuses.iter().filter_map(|(_, reply)| reply.as_ref().ok()?.as_ref()?.term_at_deletion);
    same_name_groups.values().map(GroupRecord::term).chain(deleted_terms).max().unwrap_or_default()
}

/// Waits until the shard leader's index contains everything that an earlier coordinator, on any node, has acknowledged.
pub(super) async fn wait_until_commits_applied(leader: &ShardHandle) -> Result<(), ApiError> {
    let committed_seq = leader.read_committed_seq().await.map_err(|_| not_leader_error())?;
    leader
        .watch_progress()
        .wait_for(|progress| progress.applied_seq >= committed_seq)
        .await
        .map_err(|_| not_leader_error())?;
    Ok(())
}

/// Returns the query for a group's main row.
pub(crate) fn group_row_query(id: &GroupId) -> StateRowQuery {
    StateRowQuery { key_prefix: id.group_key(), after_key: None, max_rows_per_shard: 1 }
}

fn parse_group_records(rows: RowsByShard) -> impl Iterator<Item = GroupRecord> {
    rows.into_iter().filter_map(|(shard, rows)| {
        let stored_group = decode_group(&rows.first()?.value)?;
        Some(GroupRecord { shard, stored_group })
    })
}

impl GroupManager {
    /// Returns the shard of this region that stores a group.
    pub fn shard_of_group(&self, id: &GroupId) -> ShardId {
        let (state, origin) = (self.catalog().state(), self.shard_host().local_origin());
        // If the tenant has its own shard set, use it even in a region that does not store that set, so that the
        // tenant's groups are never written to other shards.
        let shards = state
            .tenant(id.tenant)
            .and_then(|row| row.shard_set_shards)
            .or_else(|| state.shard_range(origin, None));
        ShardId { origin, no: shards.map_or(ShardNo(0), |shards| shards.shard_of_group(id.tenant, &id.name)) }
    }

    /// Returns the record of a group that applies in this region, or `None` if no log has it. Only the group's
    /// coordinator may call this, because its copy of the local log is complete.
    ///
    /// # Errors
    /// SHARD_UNREACHABLE if no reachable log has the group and an unreachable one might. The group must not be
    /// recreated in that case.
    pub(crate) async fn find_group(&self, id: &GroupId) -> Result<Option<GroupRecord>, ApiError> {
        let local_rows =
            self.reads().read_local_rows(vec![self.shard_of_group(id)], group_row_query(id)).await?;
        let (other_records, unreachable_shard) = self.same_name_records_in_other_origins(id).await?;
        let records: Vec<GroupRecord> = parse_group_records(local_rows).chain(other_records).collect();
        let record = current_record(self.shard_host().local_origin().region, &records);
        if let Some(record) = &record {
            check_outside_domain(self, id, record)?;
        }
        match unreachable_shard {
            Some(unreachable_shard) if record.is_none() => {
                Err(self.reads().shard_unreachable_error(unreachable_shard))
            }
            _ => Ok(record),
        }
    }

    /// Returns whether the log of another region or incarnation still has the group, in which case the group's
    /// tombstone must be retained. An unreachable log is assumed to have the group.
    pub(super) async fn exists_in_other_origins(&self, id: &GroupId) -> Result<bool, ApiError> {
        // A global group's tombstone also hides the regional groups that it has replaced.
        let (other_records, unreachable_shard) = self.same_name_records_in_other_origins(id).await?;
        Ok(unreachable_shard.is_some() || other_records.iter().any(|record| !record.stored_group.deleted))
    }

    /// Returns the latest mirrored record of each other region's group with this name, whether regional or global.
    pub(super) async fn same_name_groups(
        &self,
        id: &GroupId,
    ) -> Result<BTreeMap<RegionId, GroupRecord>, ApiError> {
        let local_region = self.shard_host().local_origin().region;
        let rows = self.reads().read_rows(self.other_candidate_shards(id), &group_row_query(id)).await?;
        let mut records: Vec<GroupRecord> =
            parse_group_records(rows).filter(|row| row.shard.origin.region != local_region).collect();
        records.sort_by_key(GroupRecord::precedence);
        Ok(records.into_iter().map(|row| (row.shard.origin.region, row)).collect())
    }

    /// Returns the shards that may store a group, except the shard of the group's coordinator in this region.
    fn other_candidate_shards(&self, id: &GroupId) -> Vec<ShardId> {
        let catalog_state = self.catalog().state();
        let origins = catalog_state.regions().flat_map(|region| region.origins());
        let shards = origins.filter_map(|origin| catalog_state.shard_of_group(origin, id.tenant, &id.name));
        let coordinator_shard = self.shard_of_group(id);
        shards.filter(|shard| *shard != coordinator_shard).collect()
    }

    /// Looks for the group in shards other than its coordinator's. Returns the records found and, if any shard that
    /// might store the group is unreachable, one such shard.
    async fn same_name_records_in_other_origins(
        &self,
        id: &GroupId,
    ) -> Result<(Vec<GroupRecord>, Option<ShardId>), ApiError> {
        let other_records = self.other_candidate_shards(id);
        let rows = self.reads().read_rows(other_records.clone(), &group_row_query(id)).await?;
        let responding_shards: Vec<ShardId> = rows.iter().map(|(shard, _)| *shard).collect();
        let is_unreachable =
            |shard: &ShardId| !responding_shards.contains(shard) && self.has_replicas(*shard);
        Ok((parse_group_records(rows).collect(), other_records.into_iter().find(is_unreachable)))
    }

    /// A shard that has no replicas yet does not count as unreachable, because its region has only just been added.
    pub(crate) fn has_replicas(&self, shard: ShardId) -> bool {
        !self.region().readable_replicas(shard).replica_set_members.is_empty()
    }

    /// Returns all rows of a shard whose keys start with `prefix`. Called by the group's coordinator.
    ///
    /// # Errors
    /// SHARD_UNREACHABLE if the shard does not respond, which must not be mistaken for an empty result. NOT_READY
    /// if the replica's rows are incomplete.
    pub(crate) async fn scan_state_rows(
        &self,
        prefix: Vec<u8>,
        shard: ShardId,
    ) -> Result<Vec<StateRow>, ApiError> {
        self.scan_rows_of(RowSource::from(shard), prefix).await
    }

    /// Like [`GroupManager::scan_state_rows`], but can read from a specific replica.
    pub(crate) fn scan_rows_of(
        &self,
        source: RowSource,
        prefix: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<StateRow>, ApiError>> {
        let is_own_log = source.shard.origin == self.shard_host().local_origin();
        let node = source.node.or(is_own_log.then_some(self.reads().local_node().node));
        async move { scan_rows(self.reads(), node, source.shard, prefix).await?.into_complete(self.reads()) }
            .boxed()
    }

    /// Returns the group's record in one log.
    pub(crate) async fn read_group_record(
        &self,
        id: &GroupId,
        source: RowSource,
    ) -> Result<Option<GroupRecord>, ApiError> {
        let rows = self.scan_rows_of(source, id.group_key()).await?;
        Ok(parse_group_records(vec![(source.shard, rows)]).next())
    }

    /// Returns the rows that store a group's positions, or no rows if the shard is unreachable.
    pub(crate) async fn position_rows(
        &self,
        id: &GroupId,
        shard: ShardId,
    ) -> Result<Vec<StateRow>, ApiError> {
        let query = StateRowQuery {
            key_prefix: id.positions_key_prefix(),
            after_key: None,
            max_rows_per_shard: PARTITIONS as usize,
        };
        Ok(self.reads().read_rows([shard], &query).await?.into_iter().flat_map(|(_, rows)| rows).collect())
    }

    /// Looks up a region by name. An empty name means this node's region.
    pub fn region_or_local(&self, name: &str) -> Result<std::sync::Arc<RegionRow>, ApiError> {
        let (state, local) = (self.catalog().state(), self.shard_host().local_origin().region);
        let is_requested_region =
            |row: &RegionRow| if name.is_empty() { row.id == local } else { row.name.as_str() == name };
        let region = state.regions().find(|row| is_requested_region(row)).cloned();
        region.ok_or_else(|| {
            invalid_argument(format!("region {name:?} does not exist; `meridian lag` lists the regions"))
        })
    }
}

#[cfg(test)]
mod tests {
    use meridian_coordination::domain_terms::first_group_term;
    use meridian_types::TenantId;
    use meridian_types::home::Segment;

    use super::super::routing::{RegionUnreachable, RemoteGroupStatus};
    use super::*;

    const US: RegionId = RegionId(1);
    const EU: RegionId = RegionId(2);

    fn record_in_us(stored_group: v1::StoredGroup) -> GroupRecord {
        GroupRecord { shard: ShardId { origin: Origin::first(US), no: ShardNo(0) }, stored_group }
    }

    #[test]
    fn handover_makes_every_region_a_standby_until_the_target_starts_its_term() {
        let handover = Some(v1::GroupHandover { region: 2, ..Default::default() });
        let record = record_in_us(v1::StoredGroup { term: 4, handover, ..Default::default() });
        assert_eq!([US, EU, RegionId(3)].map(|observer| record.active_region(observer)), [EU, US, EU]);
        assert_eq!([US, EU].map(|region| record.min_term_in(region)), [4, 5]);
    }

    #[test]
    fn group_follows_a_forced_move_at_any_time_unless_it_arrived_later() {
        use SegmentKind::{Forced, Late, Planned};
        for (kinds, home_term, now_ms, follows) in [
            ([Forced, Late], 1, 3_600_000, true),
            ([Forced, Late], 2, 0, false),
            ([Forced, Planned], 1, 0, false),
            ([Forced, Late], 0, 9_000, true),
            ([Forced, Late], 0, 11_000, false),
        ] {
            let segment = |kind| Segment {
                origin: Origin::first(US),
                term: 1,
                kind,
                ends: Vec::new(),
                ended_at: Timestamp(0),
            };
            let home = StreamHome {
                segments: kinds.map(segment).into(),
                ..StreamHome::new(Origin::first(EU), false)
            };
            let record = record_in_us(v1::StoredGroup { home_term, ..Default::default() });
            assert_eq!(
                record.precedes_forced_move(&home, Timestamp(now_ms)),
                follows,
                "{kinds:?} {home_term} {now_ms}"
            );
            let queue =
                record_in_us(v1::StoredGroup { queue: Some(Default::default()), ..record.stored_group });
            assert_eq!(
                queue.precedes_forced_move(&home, Timestamp(now_ms)),
                follows && now_ms < FOLLOW_HOME_PERIOD_MS,
                "a queue follows only a recent move"
            );
        }
    }

    #[test]
    fn domain_adopts_the_latest_home_or_else_the_live_regional_group() {
        use v1::GroupScope::{Global, Region};
        let id = GroupId { tenant: TenantId(1), name: "billing".into(), stream: StreamId(1) };
        let record = |region, (term, scope, deleted): (u64, v1::GroupScope, bool)| GroupRecord {
            shard: ShardId { origin: Origin::first(region), no: ShardNo(0) },
            stored_group: v1::StoredGroup { term, scope: scope.into(), deleted, ..Default::default() },
        };
        for (loser, winner) in [
            ((5, Region, true), (1, Region, false)),
            ((1, Global, false), (2, Global, true)),
            ((5, Region, false), (first_group_term(7), Global, true)),
            ((first_group_term(7) + 5, Global, false), (first_group_term(9), Global, false)),
        ] {
            let records = [record(US, loser), record(EU, winner)];
            let adopted = record_to_adopt(&Catalog::default(), &id, &records).unwrap();
            assert_eq!(adopted.shard.origin.region, EU, "{loser:?} {winner:?}");
        }
    }

    #[test]
    fn first_creation_wins_between_regions_that_did_not_know_of_each_other() {
        use v1::GroupScope::{Global, Region};
        let record = |region, scope: v1::GroupScope, created_ms, provisional| GroupRecord {
            shard: ShardId { origin: Origin::first(region), no: ShardNo(0) },
            stored_group: v1::StoredGroup {
                term: 1,
                scope: scope.into(),
                created_ms,
                provisional,
                ..Default::default()
            },
        };
        let deleted = |mut record: GroupRecord, term| {
            (record.stored_group.deleted, record.stored_group.term) = (true, term);
            record
        };
        for (here, there) in [(US, EU), (EU, US)] {
            let (regional, global) = (record(here, Region, 20, true), record(there, Global, 10, true));
            for (case, records, winner) in [
                ("an older global group", [regional.clone(), global.clone()], there),
                ("two global groups", [record(here, Global, 20, true), global.clone()], there),
                ("a clock that is ahead", [regional.clone(), record(there, Global, 30, false)], there),
                ("a newer global group", [regional.clone(), record(there, Global, 30, true)], here),
                ("two regional groups", [regional.clone(), record(there, Region, 10, false)], here),
                ("an unrelated deletion", [regional.clone(), deleted(global.clone(), 1)], here),
                ("a deletion after the replacement", [regional.clone(), deleted(global.clone(), 2)], there),
                ("a deleted regional group", [deleted(record(here, Region, 5, false), 1), global], there),
                ("released data", [record(US, Global, 20, false), record(EU, Global, 10, false)], US),
            ] {
                assert_eq!(current_record(here, &records).unwrap().shard.origin.region, winner, "{case}");
            }
        }
    }

    #[test]
    fn regional_group_keeps_hiding_the_global_group_whose_tombstone_it_overwrote() {
        let global = |term| {
            record_in_us(v1::StoredGroup { term, scope: v1::GroupScope::Global.into(), ..Default::default() })
        };
        let regional = |min_term| GroupRecord {
            shard: ShardId { origin: Origin::first(EU), no: ShardNo(0) },
            stored_group: v1::StoredGroup {
                term: 4,
                min_term,
                scope: v1::GroupScope::Region.into(),
                ..Default::default()
            },
        };
        for (term, min_term, expected) in [(2, 3, (true, 3)), (2, 0, (false, 2)), (5, 3, (false, 5))] {
            let record = current_record(US, &[global(term), regional(min_term)]).unwrap();
            assert_eq!((record.stored_group.deleted, record.term()), expected);
        }
    }

    #[test]
    fn only_a_newer_record_supersedes_another() {
        let record = |term| record_in_us(v1::StoredGroup { term, ..Default::default() });
        assert_eq!([1, 2, 3].map(|term| record(2).is_superseded_by(&record(term))), [false, false, true]);
    }

    #[test]
    fn highest_term_includes_unmirrored_deletion() {
        let deleted_group_status =
            RemoteGroupStatus { is_active: false, group: v1::Group::default(), term_at_deletion: Some(2) };
        let region_statuses = vec![
            (RegionId(2), Ok(Some(deleted_group_status))),
            (RegionId(3), Ok(None)),
            (RegionId(4), Err(RegionUnreachable)),
        ];
        assert_eq!(highest_group_term(&BTreeMap::new(), &region_statuses), 2);
    }
}
