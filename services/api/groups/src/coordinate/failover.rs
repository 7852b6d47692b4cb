//! Failover of global groups. Decides which region is active for a group, based on the shard logs and on the other
//! regions' status reports.
//!
//! The active region queries the other regions every second. While another region is unreachable, events that the
//! unreachable region may have handled are marked as possible repeats. After a region reports that it is on standby, it
//! does not take over for 3 s.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meridian_coordination::group::{Group, TimeAndPartitionHlcs, VoteOnActiveRegion};
use meridian_coordination::stored::GroupId;
use meridian_types::RegionId;
use meridian_wire::{ApiError, Reason, v1};

use super::super::lookup::{GroupRecord, highest_group_term};
use super::super::routing::{
    RegionStatuses, RegionUnreachable, RemoteGroupStatus, find_active_region, unreachable_regions,
};
use super::all_regions::check_no_other_group;
use super::{GroupRequestContext, MAX_GLOBAL_GROUP_POLL_WAIT};
use crate::manager::GroupManager;
use crate::runtime::coordinator::{ActiveRegion, Coordinator, GroupCell, GroupState};

/// A standby region takes over after a global group has had no active members for this long. An active region that is
/// cut off notices before the takeover, because it queries the other regions every second, with a one-second timeout.
pub(super) const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which the active region of a global group queries the other regions.
const REGION_QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a provisional regional group looks for a global group that replaces it.
const PROVISIONAL_CHECK_INTERVAL: Duration = Duration::from_secs(3);

impl GroupRequestContext<'_> {
    /// Checks whether another region has taken over a global, provisional or not yet created group, or whether this region
    /// should take over. A read-only request never triggers a takeover, so the group stays in its region while all its
    /// members restart.
    pub(super) async fn check_failover(&self, may_take_over: bool) -> Result<(), ApiError> {
        self.spawn_region_query()?;
        let active_region = {
            let mut state = self.state()?;
            let regional = state.group.as_ref().filter(|group| !group.is_global);
            let is_regional = regional.is_some_and(|group| {
                !group.is_provisional || state.mirrored_rows_checked_at.elapsed() < PROVISIONAL_CHECK_INTERVAL
            });
            let is_local = state.active_region == ActiveRegion::Local;
            let was_just_checked = state.mirrored_rows_checked_at.elapsed() < MAX_GLOBAL_GROUP_POLL_WAIT / 2;
            if is_regional && is_local || was_just_checked && !self.is_active_region_removed(&state) {
                return Ok(());
            }
            if !is_local && may_take_over {
                state.mirrored_rows_checked_at = Instant::now();
            }
            state.active_region
        };
        let result = self.check_mirrored_rows(active_region).await;
        if active_region == ActiveRegion::Local {
            // Concurrent requests must not rely on an unfinished check, which may yet find a takeover.
            self.state()?.mirrored_rows_checked_at = Instant::now();
        }
        let (record, current) = (result?, self.state()?.active_region);
        match (record, active_region, current) {
            (Some(record), ActiveRegion::Remote(previous, _), ActiveRegion::Remote(region, _))
                if may_take_over && region == previous =>
            {
                self.take_over_for_client(&record, region).await
            }
            _ => Ok(()),
        }
    }

    /// Updates the group's active region from the logs, and returns the group's newest record.
    pub(super) async fn check_mirrored_rows(
        &self,
        active_region: ActiveRegion,
    ) -> Result<Option<GroupRecord>, ApiError> {
        let group_record = self.manager.find_group(&self.id).await?;
        let is_deleted_or_missing =
            group_record.as_ref().is_none_or(|group_record| group_record.stored_group.deleted);
        if is_deleted_or_missing && let ActiveRegion::Remote(region, _) = active_region {
            // The group either has not been mirrored yet or was deleted. Ask the active region which is the case.
            let status = self.manager.group_status_in(region, &self.id).await;
            if status.is_some_and(|status| is_unmirrored_global_group(&status, group_record.as_ref())) {
                return Ok(None);
            }
            let mut state = self.state()?;
            state.term = state.term.max(group_record.as_ref().map_or(0, GroupRecord::term));
            (state.active_region, state.may_exist_elsewhere) = (ActiveRegion::Local, true);
            return Ok(group_record);
        }
        let Some(group_record) = group_record else { return Ok(None) };
        let local_region = self.manager.shard_host().local_origin().region;
        let region = group_record.active_region(local_region);
        match active_region {
            ActiveRegion::Local if group_record.shard.origin.region != local_region => {
                let mut state = self.state()?;
                if group_record.stored_group.deleted && state.group.is_none() {
                    // Another region deleted the group. Remember that group's term (ownership generation), so that a
                    // group recreated in this region gets a higher term.
                    state.term = state.term.max(group_record.term());
                } else if group_record.term() >= state.term {
                    tracing::info!(group = %self.id.name, %region, "another region has taken over the consumer group or queue");
                    state.term = group_record.term();
                    self.become_standby(&mut state, region);
                }
            }
            // If the newest record names this region, then the active region's state has not been mirrored here yet.
            ActiveRegion::Remote(previous_region, _)
                if region != previous_region && region != local_region =>
            {
                self.record_remote_activity(region, Instant::now())?;
            }
            _ => {}
        }
        Ok(Some(group_record))
    }

    /// Stops serving the group, which is now active in `region`.
    pub(super) fn become_standby(&self, state: &mut GroupState, region: RegionId) {
        (state.group, state.queue_state) = (None, None);
        state.active_region = ActiveRegion::Remote(region, Instant::now());
        self.group_cell.membership_changed.send_replace(());
    }

    /// Records the home's current term in a global group, so that only later forced moves take the group along.
    pub(super) fn record_home_term(&self, group: &mut Group) {
        let catalog = self.manager.catalog().state();
        if let Some(home) = catalog.homes().get(self.id.stream)
            && group.is_global
            && !home.is_ordered()
            && self.manager.supports_handovers()
        {
            group.home_term = group.home_term.max(u32::from(home.term));
        }
    }

    /// Asks the active region when the group was last in use. Returns whether the region reported the group.
    pub(super) async fn poll_active_region(&self, region: RegionId) -> Result<bool, ApiError> {
        let Some(status) = Box::pin(self.manager.group_status_in(region, &self.id)).await else {
            return Ok(false);
        };
        if let Some(active_at) = group_last_active_at(&status.group).filter(|_| status.is_active) {
            self.record_remote_activity(region, active_at)?;
        }
        Ok(true)
    }

    /// Records when the group was active in `region`, unless a concurrent request has taken the group over.
    pub(super) fn record_remote_activity(
        &self,
        region: RegionId,
        active_at: Instant,
    ) -> Result<(), ApiError> {
        let mut state = self.state()?;
        if state.active_region != ActiveRegion::Local {
            state.active_region = ActiveRegion::Remote(region, active_at);
        }
        Ok(())
    }

    pub(super) fn has_takeover_timeout_expired(&self, state: &GroupState) -> bool {
        matches!(state.active_region, ActiveRegion::Remote(_, active_at) if active_at.elapsed() >= TAKEOVER_TIMEOUT)
            || self.is_active_region_removed(state)
    }

    fn is_active_region_removed(&self, state: &GroupState) -> bool {
        let ActiveRegion::Remote(region, _) = state.active_region else { return false };
        self.manager.catalog().state().region(region).is_some_and(|row| row.is_removed())
    }

    /// Restarts this standby region's takeover timeout if `active_region_id` is the group's active region. Returns
    /// whether the timeout was restarted.
    pub(super) fn restart_takeover_timeout(&self, active_region_id: u32) -> Result<bool, ApiError> {
        let mut state = self.state()?;
        let ActiveRegion::Remote(region, _) = state.active_region else { return Ok(false) };
        let is_from_active_region = u32::from(region.0) == active_region_id;
        if is_from_active_region {
            state.active_region = ActiveRegion::Remote(region, Instant::now());
        }
        Ok(is_from_active_region)
    }

    /// If this is a global group with members in this region, starts a background query to find out whether another
    /// region may also be active.
    fn spawn_region_query(&self) -> Result<(), ApiError> {
        {
            let mut state = self.state()?;
            let is_active_global = |group: &Group| group.is_global && !group.members.is_empty();
            if !state.group.as_ref().is_some_and(is_active_global)
                || state.active_region_queried_at.elapsed() < REGION_QUERY_INTERVAL
            {
                return Ok(());
            }
            state.active_region_queried_at = Instant::now();
        }
        let (manager, coordinator, cell) =
            (self.manager.clone(), self.coordinator.clone(), self.group_cell.clone());
        let id = self.id.clone();
        tokio::spawn(async move {
            let statuses = manager.query_group_statuses(&id, true).await;
            apply_region_statuses((&manager, &coordinator), (&id, &cell), &statuses);
        });
        Ok(())
    }

    /// Queries the other regions before a group is created or reported as missing, or a global group gets its first local
    /// member, because those regions' group records may not be mirrored here yet.
    ///
    /// # Errors
    /// GROUP_EXISTS if `creates_global` is set and a region has a regional group of that name, because the two groups
    /// would each handle all events. NODE_UNREACHABLE if the stream needs all regions, and one may have the missing
    /// group.
    pub(super) async fn query_regions_before_activation(&self, creates_global: bool) -> Result<(), ApiError> {
        let (exists, needs_query) = {
            let state = self.state()?;
            let needs_query = match &state.group {
                Some(group) => {
                    group.is_global
                        && group.members.is_empty()
                        && state.active_region_queried_at.elapsed() >= REGION_QUERY_INTERVAL
                }
                None => state.active_region == ActiveRegion::Local,
            };
            (state.group.is_some(), needs_query)
        };
        if !needs_query || self.is_covered() {
            return Ok(());
        }
        let statuses = match exists || creates_global {
            true => Box::pin(self.manager.query_group_statuses(&self.id, false)).await,
            false => Box::pin(self.manager.query_responsive_regions(&self.id)).await,
        };
        apply_region_statuses((self.manager, &self.coordinator), (&self.id, &self.group_cell), &statuses);
        let same_name_groups = match exists || creates_global {
            true => Box::pin(self.manager.same_name_groups(&self.id)).await?,
            false => BTreeMap::new(),
        };
        let mut active = find_active_region(&statuses, v1::GroupScope::Global);
        let mut tombstone = None;
        if !exists && !creates_global && self.state()?.term > 0 {
            Box::pin(self.wait_until_rows_applied()).await?;
            tombstone = Box::pin(self.manager.find_group(&self.id))
                .await?
                .filter(|record| record.stored_group.deleted);
            active.take_if(|(_, status)| !is_unmirrored_global_group(status, tombstone.as_ref()));
        }
        let mut state = self.state()?;
        state.active_region_queried_at = Instant::now();
        if let Some(group) = &mut state.group {
            // The tombstone of another region's regional group would hide this group there, so that it could not fail over.
            let tombstones =
                same_name_groups.values().filter(|record| record.stored_group.deleted && !record.is_global());
            if let Some(term) = tombstones.map(GroupRecord::term).max()
                && group.is_global
                && term >= group.effective_term()
            {
                group.min_term = term + 1;
                self.coordinator.persist_group(&self.id, &mut state, &self.group_cell);
            }
            return Ok(());
        }
        if creates_global && let Some((_, status)) = find_active_region(&statuses, v1::GroupScope::Region) {
            return Err(regional_group_exists_error(&status.group.active_region, &self.id.name));
        }
        state.deleted_global_term = tombstone.as_ref().map_or(0, GroupRecord::deleted_global_term);
        let mut possible_holders = unreachable_regions(&statuses);
        if possible_holders.is_empty() {
            possible_holders.extend(statuses.iter().filter_map(|(region, status)| {
                (status.as_ref().ok()?.as_ref()?.group.scope() == v1::GroupScope::Global).then_some(*region)
            }));
        }
        state.may_exist_elsewhere = !possible_holders.is_empty();
        if let Some((region, _)) = active
            && state.active_region == ActiveRegion::Local
        {
            state.active_region = ActiveRegion::Remote(region, Instant::now());
            return Ok(());
        }
        if creates_global {
            state.term = state.term.max(highest_group_term(&same_name_groups, &statuses));
        }
        check_no_other_group(self, &possible_holders)
    }

    /// Returns the name of the region in which the group is active, or `None` unless that is another region.
    pub(super) fn remote_active_region_name(&self, state: &GroupState) -> Option<String> {
        let ActiveRegion::Remote(region, _) = state.active_region else { return None };
        Some(self.region_name(region))
    }

    pub(super) fn region_name(&self, region: RegionId) -> String {
        let catalog = self.manager.catalog().state();
        catalog.region(region).map_or_else(|| region.to_string(), |row| row.name.to_string())
    }
}

/// Returns the error for a global group whose name is already used by a regional group in `region`. This is rejected
/// because both groups would handle every event.
pub(super) fn regional_group_exists_error(region: &str, name: &str) -> ApiError {
    let message = format!(
        "region {region} has its own group or queue named {name}; delete that group or queue first, or \
         use another name"
    );
    ApiError::new(Reason::GroupExists, message).with("region", region)
}

/// Updates a global group with the statuses that the other regions report for it. Does nothing unless the group is
/// active in this region.
pub(super) fn apply_region_statuses(
    (manager, coordinator): (&GroupManager, &Coordinator),
    (id, cell): (&GroupId, &GroupCell),
    statuses: &RegionStatuses,
) {
    let Some(mut state) = cell.lock() else { return };
    let votes = active_region_votes(statuses, &manager.local_node().region.to_string());
    let (now, last_hlc) =
        (manager.now(), |partition| coordinator.latest_hlc_reader.hlc_upper_bound(id.stream, partition));
    if let Some(group) = &mut state.group
        && group.is_global
        && group.on_region_votes(&votes, TimeAndPartitionHlcs { now, last_hlc: &last_hlc })
    {
        coordinator.persist_group(id, &mut state, cell);
    }
}

/// Returns when a group was last in use, according to the active region's report `group`, or `None` if the report does
/// not show that. A queue's idle time counts from the last worker request, because a killed worker stays a member until
/// its leases expire.
fn group_last_active_at(group: &v1::Group) -> Option<Instant> {
    if !group.members.is_empty() {
        return Some(Instant::now());
    }
    let idle_time = Duration::from_millis(group.queue_idle_ms);
    Instant::now().checked_sub(TAKEOVER_TIMEOUT).filter(|_| idle_time >= TAKEOVER_TIMEOUT)
}

/// Whether a region runs a global group other than the one whose `tombstone` this region has.
fn is_unmirrored_global_group(status: &RemoteGroupStatus, tombstone: Option<&GroupRecord>) -> bool {
    status.is_active
        && status.group.scope() == v1::GroupScope::Global
        && tombstone.is_none_or(|tombstone| tombstone.stored_group.created_ms != status.group.created_ms)
}

/// Determines for each other region whether it agrees that the global group is active in `local_region`.
pub(super) fn active_region_votes(
    statuses: &RegionStatuses,
    local_region: &str,
) -> BTreeMap<RegionId, VoteOnActiveRegion> {
    let to_vote = |(region, status): &(RegionId, Result<Option<RemoteGroupStatus>, RegionUnreachable>)| {
        let vote = match status {
            Err(RegionUnreachable) => VoteOnActiveRegion::Unreachable,
            // Only a global group that is active elsewhere conflicts with this one. A regional group of the same name
            // is a different group.
            Ok(Some(RemoteGroupStatus { group, .. }))
                if group.scope() == v1::GroupScope::Global && group.active_region != local_region =>
            {
                VoteOnActiveRegion::Disagrees
            }
            Ok(_) => VoteOnActiveRegion::Agrees,
        };
        (*region, vote)
    };
    statuses.iter().map(to_vote).collect()
}
