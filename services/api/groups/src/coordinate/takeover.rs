//! Activates a global group or queue in a standby region.
//!
//! A takeover is *exact* if the active region hands the group over. Otherwise it is *inexact*: it starts from the
//! mirrored rows, and loses whatever the active region confirmed after them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use meridian_coordination::group::{Group, TimeAndPartitionHlcs};
use meridian_metadata::catalog::RegionState;
use meridian_reads::log_ends::{SURVEY_TIMEOUT, log_ends_by_region, wait_for_replicas};
use meridian_types::{Origin, RegionId, Seq, ShardId};
use meridian_wire::{ApiError, v1};
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinHandle;
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;
use v1::hand_over_group_response::Status;

use super::GroupRequestContext;
use super::failover::TAKEOVER_TIMEOUT;
use crate::content_keys::has_keys_of_group;
use crate::coordinate::journalled_commits::align_with_cuts;
use crate::errors::{group_not_found_error, not_leader_error};
use crate::lookup::{GroupRecord, RowSource, check_outside_domain};
use crate::majority_lease::are_other_regions_inactive;
use crate::region_inventory::abort_transactions_of_group;
use crate::routing::build_coordinator_request;
use crate::runtime::coordinator::{ActiveRegion, GroupState};

const HANDOVER_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long one attempt waits until an offered group is mirrored.
const OFFER_MIRROR_TIMEOUT: Duration = Duration::from_millis(500);
/// How long an inexact takeover waits for rows that a third region has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long clients wait for a handover before the takeover is inexact, so that a paused link does not stop them.
const MAX_CLIENT_HANDOVER_WAIT: Duration = Duration::from_secs(30);
/// The clients' wait starts again after this long without an attempt.
const MAX_ATTEMPT_INTERVAL: Duration = Duration::from_secs(10);

/// The cause of a takeover, which decides whether the takeover may be inexact.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    /// Never inexact, unless the group follows a home that was moved by force.
    PlannedMove,
    /// Inexact if one attempt at a handover fails.
    ForcedMove,
    /// Inexact if the active region is unavailable, or after `MAX_CLIENT_HANDOVER_WAIT`.
    Clients,
}

/// The reason why an attempt did not activate the group.
enum Obstacle {
    /// The group has members, workers or leases in the active region.
    Members,
    /// The active region does not respond, or does not consider itself active.
    Unavailable,
    NotMirrored,
    PendingTransaction,
    PendingDeadLetters,
    /// The group changed during the attempt, or the takeover timeout is still running.
    StillActive,
    Joining,
    /// Only the cut of their output streams decides which of the group's transactions count.
    UndecidedCommits,
    /// The group needs a majority's lease, which this region lacks or another region may still hold.
    MajorityLease,
    Failed(ApiError),
}

impl From<ApiError> for Obstacle {
    fn from(error: ApiError) -> Self {
        Self::Failed(error)
    }
}

fn is_standby_for(state: &GroupState, region: RegionId) -> bool {
    matches!(state.active_region, ActiveRegion::Remote(active, _) if active == region)
}

impl GroupRequestContext<'_> {
    /// Takes the group over for a client of this region, if the group is no longer in use in `from`.
    pub(super) async fn take_over_for_client(
        &self,
        record: &GroupRecord,
        from: RegionId,
    ) -> Result<(), ApiError> {
        let is_reachable = !self.skips_handover(record, from) && self.poll_active_region(from).await?;
        let is_immediate = !is_reachable && self.follows_home(record, from);
        if !is_immediate && !self.has_takeover_timeout_expired(&*self.state()?) {
            return Ok(());
        }
        let Ok(guard) = self.group_cell.takeover_lock.clone().try_lock_owned() else { return Ok(()) };
        match self.spawn_takeover(guard, from, Trigger::Clients, is_reachable).await {
            Ok(Err(Obstacle::Failed(error))) => Err(error),
            Ok(Err(Obstacle::Members)) => self.record_remote_activity(from, Instant::now()),
            _ => Ok(()),
        }
    }

    /// Makes one attempt to move the group to this region.
    pub(super) async fn move_group(
        &self,
        request: v1::MoveGroupRequest,
    ) -> Result<v1::MoveGroupResponse, ApiError> {
        let from = meridian_wire::parse_origin(request.from.as_ref())?.region;
        let name = self.region_name(from);
        let obstacle = match self.try_move(from, request).await {
            Ok(()) => String::new(),
            Err(Obstacle::Failed(error)) => return Err(error),
            Err(Obstacle::Members) => {
                return Ok(v1::MoveGroupResponse { pending: true, obstacle: String::new() });
            }
            Err(Obstacle::Unavailable) => {
                format!("its coordinator in region {name} is unavailable; try again, or use --force")
            }
            Err(Obstacle::NotMirrored) => format!(
                "its last commits in region {name} have not been mirrored; check `meridian lag`, or use --force \
                 to process those events again"
            ),
            Err(Obstacle::PendingTransaction) => format!(
                "an unfinished transaction in region {name} has offsets for it; wait until the transaction ends, \
                 or use --force"
            ),
            Err(Obstacle::PendingDeadLetters) => {
                format!("it is still publishing dead letters in region {name}; try again, or use --force")
            }
            Err(Obstacle::StillActive) => format!("it is still active in region {name}; try again"),
            Err(Obstacle::UndecidedCommits) => format!(
                "its transactions write to a stream whose home is still region {name}; move that home first"
            ),
            Err(Obstacle::MajorityLease) => format!(
                "it requires a majority lease, so the new region must reach a majority, and region {name} must \
                 hand it over or be cut off from that majority; check `meridian lag`"
            ),
            Err(Obstacle::Joining) => {
                "the new region is still joining the cluster; try again later".to_owned()
            }
        };
        Ok(v1::MoveGroupResponse { pending: false, obstacle })
    }

    async fn try_move(&self, from: RegionId, request: v1::MoveGroupRequest) -> Result<(), Obstacle> {
        let guard = self.group_cell.takeover_lock.clone().lock_owned().await;
        self.wait_until_rows_applied().await?;
        let active_region = self.state()?.active_region;
        let record = self.check_mirrored_rows(active_region).await?.ok_or(Obstacle::NotMirrored)?;
        if !is_standby_for(&*self.state()?, from) {
            return if record.term() >= request.min_term { Ok(()) } else { Err(Obstacle::NotMirrored) };
        }
        let (trigger, is_reachable) = if request.force {
            (Trigger::ForcedMove, !self.skips_handover(&record, from) && self.poll_active_region(from).await?)
        } else {
            (Trigger::PlannedMove, true)
        };
        self.spawn_takeover(guard, from, trigger, is_reachable).await.map_err(|_| not_leader_error())?
    }

    fn follows_home(&self, record: &GroupRecord, from: RegionId) -> bool {
        record.follows_home_here(self.manager, self.id.stream, from)
    }

    /// Whether the group is taken even from a healthy region, whose offset commits after the cut must be discarded.
    fn skips_handover(&self, record: &GroupRecord, from: RegionId) -> bool {
        !record.is_queue() && self.follows_home(record, from)
    }

    /// Runs an attempt in its own task, because it can take longer than a client waits for a response.
    fn spawn_takeover(
        &self,
        guard: OwnedMutexGuard<()>,
        from: RegionId,
        trigger: Trigger,
        is_reachable: bool,
    ) -> JoinHandle<Result<(), Obstacle>> {
        let manager = self.manager.for_internal_caller();
        let (coordinator, group_cell, id) =
            (self.coordinator.clone(), self.group_cell.clone(), self.id.clone());
        let (start_cursor, stream_name) = (self.start_cursor.clone(), self.stream_name.clone());
        let (partition_count, previous_partition_counts) =
            (self.partition_count, self.previous_partition_counts.clone());
        tokio::spawn(async move {
            let _guard = guard;
            let context = GroupRequestContext {
                manager: &manager,
                coordinator,
                group_cell,
                id,
                start_cursor,
                first_retained: None,
                requested_filter: None,
                stream_name,
                partition_count,
                previous_partition_counts,
            };
            let attempt = Box::pin(context.attempt_takeover(from, trigger, is_reachable));
            tokio::select! {
                () = manager.wait_until_draining() => Err(Obstacle::Failed(not_leader_error())),
                result = attempt => result,
            }
        })
    }

    async fn attempt_takeover(
        &self,
        from: RegionId,
        trigger: Trigger,
        is_reachable: bool,
    ) -> Result<(), Obstacle> {
        let local_region = self.manager.shard_host().local_origin().region;
        // A joining region may have mirrored only the group's oldest commits.
        if self
            .manager
            .catalog()
            .state()
            .region(local_region)
            .is_some_and(|row| row.state == RegionState::Joining)
        {
            return Err(Obstacle::Joining);
        }
        self.wait_until_rows_applied().await?;
        let record =
            self.manager.find_group(&self.id).await?.ok_or_else(|| group_not_found_error(&self.id))?;
        if !is_standby_for(&*self.state()?, from)
            || ![from, local_region].contains(&record.active_region(local_region))
        {
            return Err(Obstacle::StillActive);
        }
        Box::pin(self.end_transactions_of_replaced_group(&record)).await?;
        let needs_lease = record.stored_group.majority_lease;
        if needs_lease && self.manager.catalog().home_lease_held_since().is_none() {
            return Err(Obstacle::MajorityLease);
        }
        if !self.skips_handover(&record, from) {
            let handover = if is_reachable && self.manager.supports_handovers() {
                Box::pin(self.request_handover(&record, from)).await
            } else {
                Err(Obstacle::Unavailable)
            };
            match handover {
                Ok((record, source)) => return Box::pin(self.activate(&record, source, from, true)).await,
                Err(Obstacle::Unavailable) if self.follows_home(&record, from) => {}
                Err(Obstacle::PendingTransaction) => {
                    self.check_may_be_inexact(trigger, Obstacle::PendingTransaction)?;
                    // The transaction could otherwise commit its output before `from` learns of the takeover.
                    Box::pin(abort_transactions_of_group(self.manager, record.shard.origin, &self.id))
                        .await?;
                    match Box::pin(self.request_handover(&record, from)).await {
                        Ok((record, source)) => {
                            return Box::pin(self.activate(&record, source, from, true)).await;
                        }
                        Err(obstacle) => self.check_may_be_inexact(trigger, obstacle)?,
                    }
                }
                Err(obstacle) => self.check_may_be_inexact(trigger, obstacle)?,
            }
        }
        if needs_lease {
            let lease_duration = self.manager.catalog().home_lease_duration();
            if !are_other_regions_inactive(self.manager, &self.id, lease_duration).await {
                return Err(Obstacle::MajorityLease);
            }
            // Another standby may have taken over during the wait.
            let latest = self.manager.find_group(&self.id).await?;
            if latest.is_none_or(|latest| latest.precedence() != record.precedence()) {
                return Err(Obstacle::StillActive);
            }
        }
        let (record, source) = Box::pin(self.catch_up_with_third_regions(record, from)).await?;
        let result = Box::pin(self.activate(&record, source, from, false)).await;
        // Only the group's input may have been forced away from a region that is still running.
        if matches!(result, Err(Obstacle::UndecidedCommits))
            && self.follows_home(&record, from)
            && let Ok((record, source)) = Box::pin(self.request_handover(&record, from)).await
        {
            return Box::pin(self.activate(&record, source, from, true)).await;
        }
        result
    }

    /// Aborts the transactions of this region's provisional group if `record` has replaced it. They would otherwise
    /// commit its offsets to the group that is taken over.
    async fn end_transactions_of_replaced_group(&self, record: &GroupRecord) -> Result<(), Obstacle> {
        let own_shard = self.coordinator.shard_leader.id;
        let own =
            self.manager.read_group_record(&self.id, own_shard.into()).await?.map(|own| own.stored_group);
        if own.is_some_and(|own| own.provisional && own.created_ms != record.stored_group.created_ms)
            && self.has_pending_transaction().await?
        {
            abort_transactions_of_group(self.manager, own_shard.origin, &self.id).await?;
            return Err(Obstacle::StillActive);
        }
        Ok(())
    }

    /// Succeeds if an inexact takeover may replace the handover that `obstacle` prevented.
    fn check_may_be_inexact(&self, trigger: Trigger, obstacle: Obstacle) -> Result<(), Obstacle> {
        let (mut state, now) = (self.state()?, Instant::now());
        let blocked = state.handover_blocked.filter(|(_, last)| now - *last < MAX_ATTEMPT_INTERVAL);
        let is_allowed = match (trigger, &obstacle) {
            (Trigger::PlannedMove, _) | (_, Obstacle::Members | Obstacle::Failed(_)) => false,
            (Trigger::ForcedMove, _) => true,
            // A region that has just responded may only be electing a coordinator.
            (Trigger::Clients, Obstacle::Unavailable) => {
                blocked.is_none_or(|(_, last)| now - last >= TAKEOVER_TIMEOUT)
            }
            (Trigger::Clients, _) => {
                let first = blocked.map_or(now, |(first, _)| first);
                state.handover_blocked = Some((first, now));
                now - first >= MAX_CLIENT_HANDOVER_WAIT
            }
        };
        if !is_allowed {
            return Err(obstacle);
        }
        if self.has_takeover_timeout_expired(&state) { Ok(()) } else { Err(Obstacle::StillActive) }
    }

    /// Asks `from` to hand the group over. Returns the group's final record, and a replica that has all its rows.
    async fn request_handover(
        &self,
        known: &GroupRecord,
        from: RegionId,
    ) -> Result<(GroupRecord, RowSource), Obstacle> {
        let region = u32::from(self.manager.shard_host().local_origin().region.0);
        let min_term = known.min_term_in(from).max(self.state()?.term);
        let mut request = v1::HandOverGroupRequest { region, min_term, mirrored_offer: None };
        loop {
            let Some(Answer::Handover(response)) = self.call_region(from, Ask::HandOver(request)).await
            else {
                return Err(Obstacle::Unavailable);
            };
            match (response.status(), response.handover) {
                (Status::Offered, Some(offer)) if request.mirrored_offer.is_none() => {
                    let source = self.replica_with(offer).await?;
                    // The active region must keep the group unless this region can read all of it.
                    self.manager.read_group_record(&self.id, source).await?;
                    if !has_keys_of_group(self.manager, &self.id, source).await.unwrap_or(false) {
                        return Err(Obstacle::NotMirrored);
                    }
                    request.mirrored_offer = Some(offer);
                }
                (Status::HandedOver, Some(handover)) if handover.region == region => {
                    let source = self.replica_with(handover).await?;
                    let record = self.manager.read_group_record(&self.id, source).await?;
                    let record = record.filter(|record| record.term() == handover.term);
                    let record = record.ok_or(Obstacle::StillActive)?;
                    // `from` may have run a provisional group that the known one replaces.
                    let is_replaced = record.stored_group.provisional && record.is_superseded_by(known);
                    return if is_replaced { Err(Obstacle::Unavailable) } else { Ok((record, source)) };
                }
                // The mirror will show which region has the group.
                (Status::HandedOver, _) => return Err(Obstacle::NotMirrored),
                (Status::Inactive, _) if known.handed_over_to() == Some(from) => {
                    // The handover to `from` was interrupted. That region must finish it before it can pass the group on.
                    let origin = Some(known.shard.origin.into());
                    let finish = v1::MoveGroupRequest { from: origin, min_term: known.term(), force: false };
                    self.call_region(from, Ask::MoveGroup(finish)).await;
                    return Err(Obstacle::StillActive);
                }
                (Status::Inactive, _) => return Err(Obstacle::Unavailable),
                (Status::HasMembers, _) => return Err(Obstacle::Members),
                (Status::PendingTransaction, _) => return Err(Obstacle::PendingTransaction),
                (Status::PendingDeadLetters, _) => return Err(Obstacle::PendingDeadLetters),
                (Status::Offered | Status::Changed | Status::Unspecified, _) => {
                    return Err(Obstacle::StillActive);
                }
            }
        }
    }

    async fn call_region(&self, region: RegionId, operation: Ask) -> Option<Answer> {
        let request = build_coordinator_request(&self.id, operation);
        Box::pin(self.manager.ask_region(region, request, HANDOVER_REQUEST_TIMEOUT)).await
    }

    fn shard_in(&self, origin: Origin) -> Option<ShardId> {
        self.manager.catalog().state().shard_of_group(origin, self.id.tenant, &self.id.name)
    }

    async fn replica_with(&self, handover: v1::GroupHandover) -> Result<RowSource, Obstacle> {
        let origin = meridian_wire::parse_origin(handover.origin.as_ref()).map_err(ApiError::from)?;
        let shard = self.shard_in(origin).ok_or(Obstacle::NotMirrored)?;
        self.wait_for_replica(shard, Seq(handover.seq), OFFER_MIRROR_TIMEOUT)
            .await
            .ok_or(Obstacle::NotMirrored)
    }

    /// Waits until a node of this region has applied `shard` up to `seq`.
    async fn wait_for_replica(&self, shard: ShardId, seq: Seq, timeout: Duration) -> Option<RowSource> {
        let wanted = BTreeMap::from([(shard, seq)]);
        let nodes =
            tokio::time::timeout(timeout, wait_for_replicas(self.manager.reads(), &wanted)).await.ok()?;
        Some(RowSource { shard, node: Some(nodes[&shard]) })
    }

    /// Returns the record and the rows from which an inexact takeover starts.
    async fn catch_up_with_third_regions(
        &self,
        known: GroupRecord,
        from: RegionId,
    ) -> Result<(GroupRecord, RowSource), Obstacle> {
        let local_region = self.manager.shard_host().local_origin().region;
        let origin = self.manager.catalog().state().region(from).and_then(|row| row.origins().last());
        if let Some(shard) = origin.and_then(|origin| self.shard_in(origin))
            && self.manager.supports_handovers()
        {
            let is_third_region = move |region: RegionId| region != from && region != local_region;
            let shards = BTreeSet::from([shard]);
            let regions =
                log_ends_by_region(self.manager.reads(), &shards, is_third_region, SURVEY_TIMEOUT).await;
            let end = regions.values().filter_map(|region| region.ends.get(&shard).copied()).max();
            if let Some(end) = end
                && let Some(source) = self.wait_for_replica(shard, end, CATCH_UP_TIMEOUT).await
                && let Some(record) = self.manager.read_group_record(&self.id, source).await?
                && !record.is_superseded_by(&known)
            {
                let has_moved = record.active_region(local_region) != from;
                return if has_moved { Err(Obstacle::StillActive) } else { Ok((record, source)) };
            }
        }
        let source = RowSource::from(known.shard);
        Ok((known, source))
    }

    /// Loads the group from `source`, and makes this region active in a new term. Every takeover ends here.
    async fn activate(
        &self,
        record: &GroupRecord,
        source: RowSource,
        from: RegionId,
        is_exact: bool,
    ) -> Result<(), Obstacle> {
        let positions = self.manager.scan_rows_of(source, self.id.positions_key_prefix()).await?;
        let mut group = Group::from_rows(&record.stored_group, &positions, Instant::now())
            .ok_or_else(not_leader_error)?;
        let mut queue_state = Box::pin(self.load_queue(&group, source)).await?;
        // The rows of a later term, or a deletion, may have replaced some of the group's rows during the scan.
        let latest = self.manager.read_group_record(&self.id, source).await?;
        if latest.is_none_or(|latest| latest.term() != record.term() || latest.stored_group.deleted) {
            return Err(Obstacle::StillActive);
        }
        if !is_exact && !Box::pin(align_with_cuts(self, &mut group, record.shard.origin)).await? {
            return Err(Obstacle::UndecidedCommits);
        }
        check_outside_domain(self.manager, &self.id, record)?;
        self.apply_partition_increase(&mut group);
        self.record_home_term(&mut group);
        if record.handed_over_to() == Some(from) {
            // Skip the term that `from` may have started.
            group.min_term = record.min_term_in(from);
        }
        let (now, last_hlc) = (self.manager.now(), |partition| self.latest_hlc(partition));
        group.take_over(from, self.partition_count, TimeAndPartitionHlcs { now, last_hlc: &last_hlc });
        if let Some(queue_state) = &mut queue_state {
            queue_state.queue.take_over_from_other_region(group.term);
        }
        // The log shows where a consumer group resumes. A whole cursor can be too long for a log line.
        let is_consumer_group = queue_state.is_none();
        let offset_sum = is_consumer_group.then(|| {
            group.resume_cursor(|_| true).lanes().map(|(_, next)| next.0).fold(0, u64::saturating_add)
        });
        let last_commit_ms = is_consumer_group.then(|| group.last_commit_time().0);
        let stream_id = self.id.stream.0;
        let ticket = {
            let mut state = self.state()?;
            // Check again, because the active region may have renewed its claim on the group.
            let is_due =
                is_exact || self.follows_home(record, from) || self.has_takeover_timeout_expired(&state);
            if !is_due || !is_standby_for(&state, from) {
                return Err(Obstacle::StillActive);
            }
            if is_exact {
                tracing::info!(group = %self.id.name, %from, stream_id, offset_sum, "a global group or queue was handed over to this region with all its state");
            } else {
                tracing::warn!(group = %self.id.name, %from, stream_id, offset_sum, last_commit_ms,
                 "a global group is failing over to this region without a handover; \
                 work whose commits or acknowledgements were not mirrored will be repeated, \
                 including transactions that wrote to ordinary or ordered streams");
            }
            (state.group, state.queue_state, state.active_region) =
                (Some(group), queue_state, ActiveRegion::Local);
            (state.active_region_queried_at, state.handover_blocked) = (Instant::now(), None);
            self.persist_all_rows(&mut state);
            state.last_write_ticket
        };
        self.wait_until_write_committed(ticket).await.map_err(Obstacle::Failed)
    }
}
