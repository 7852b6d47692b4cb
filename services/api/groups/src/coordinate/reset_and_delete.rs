//! Resets and deletes a group or work queue, after checking that no member or worker is using it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_coordination::group::Group;
use meridian_coordination::queue::Queue;
use meridian_storage::StateRow;
use meridian_types::Cursor;
use meridian_wire::{ApiError, Reason};

use super::all_regions::{begin_rewind, confirm_rewind, is_absence_unconfirmed, prepare_rewind};
use super::{GroupRequestContext, active_in_other_region_error};
use crate::errors::{group_not_found_error, not_leader_error};
use crate::lookup::progress_rows;
use crate::runtime::coordinator::{GroupState, QueueState};

impl GroupRequestContext<'_> {
    /// Returns the group, or fails with GROUP_IN_USE if it has active members or workers.
    pub(super) fn require_unused_group<'a>(
        &self,
        state: &'a mut GroupState,
        action: &str,
    ) -> Result<&'a mut Group, ApiError> {
        if let Some(region) = self.remote_active_region_name(state) {
            return Err(active_in_other_region_error(&region));
        }
        if let Some(queue_state) = &state.queue_state {
            self.check_queue_unused(&queue_state.queue, action)?;
        }
        if is_absence_unconfirmed(self, state) {
            return Err(not_leader_error());
        }
        let group = state.group.as_mut().ok_or_else(|| group_not_found_error(&self.id))?;
        if group.members.is_empty() {
            return Ok(group);
        }
        let member_hosts: BTreeSet<&str> =
            group.members.values().map(|member| member.client_host.as_str()).collect();
        let member_hosts: Vec<&str> =
            member_hosts.into_iter().filter(|host| !host.is_empty()).take(5).collect();
        let hosts_suffix = if member_hosts.is_empty() {
            String::new()
        } else {
            format!(" (on {})", member_hosts.join(", "))
        };
        let message = format!(
            "cannot {action} group {}: it has active members, {} in total{hosts_suffix}. Stop the members \
             first. If a member has crashed, wait for its session timeout",
            self.id.name,
            group.members.len()
        );
        Err(ApiError::new(Reason::GroupInUse, message))
    }

    /// Fails if members, workers or other regions would prevent a reset or a deletion. Returns whether it must be confirmed.
    pub(super) async fn check_may_rewind(&self, action: &str) -> Result<bool, ApiError> {
        if action == "delete" {
            self.check_no_waiting_workers().await?;
        }
        self.require_unused_group(&mut *self.state()?, action)?;
        Box::pin(prepare_rewind(self)).await
    }

    fn check_queue_unused(&self, queue: &Queue, action: &str) -> Result<(), ApiError> {
        let workers = queue.lease_holders();
        let message = if !workers.is_empty() {
            let names: Vec<&str> =
                workers.keys().map(|name| &**name).filter(|name| !name.is_empty()).take(5).collect();
            let worker_names_suffix =
                if names.is_empty() { String::new() } else { format!(" ({})", names.join(", ")) };
            format!(
                "cannot {action} queue {1}: it has workers with leased events, {0} in total{worker_names_suffix}. \
                 Stop the workers first. If a worker has crashed, wait for its leases to expire",
                workers.len(),
                self.id.name
            )
        } else if queue.has_failed_jobs() {
            format!("queue {} is still moving events to its dead-letter stream: try again", self.id.name)
        } else {
            return Ok(());
        };
        Err(ApiError::new(Reason::GroupInUse, message).retry_after(Duration::from_secs(1)))
    }

    /// Moves the group to the requested start position, and returns its previous cursor.
    pub(super) async fn reset(&self, dry_run: bool) -> Result<Cursor, ApiError> {
        let resets_queue = !dry_run && self.state()?.queue_state.is_some();
        let queue_start = if resets_queue {
            Box::pin(self.manager.advance_to_retained_events(&self.start_cursor)).await?
        } else {
            self.start_cursor.clone()
        };
        let needs_confirmation = !dry_run && self.check_may_rewind("reset").await?;
        let (previous_cursor, ticket) = {
            let mut state = self.state()?;
            let queue_cursor =
                state.queue_state.as_ref().map(|queue_state| queue_state.queue.unfinished_cursor());
            if let Some(group) = state.group.as_ref().filter(|_| dry_run) {
                return Ok(queue_cursor.unwrap_or_else(|| group.resume_cursor(|_| true)));
            }
            let group = self.require_unused_group(&mut state, "reset")?;
            let previous_cursor = queue_cursor.unwrap_or_else(|| group.resume_cursor(|_| true));
            group.reset_to(queue_start.clone());
            group.first_retained.clone_from(&self.first_retained);
            if resets_queue {
                group.start_compaction_generation = self.manager.compaction_generation(self.id.stream);
            }
            let term = group.term;
            if let Some(queue_state) = &mut state.queue_state {
                *queue_state = QueueState::new(queue_state.queue.reset_to(term, queue_start));
            }
            match needs_confirmation {
                true => begin_rewind(self, &mut state),
                false => self.coordinator.persist_group(&self.id, &mut state, &self.group_cell),
            }
            (previous_cursor, state.last_write_ticket)
        };
        // Wake the waiting workers, so that they continue from the new position.
        self.group_cell.waiting_workers.notify_waiters();
        self.wait_until_write_committed(ticket).await?;
        if needs_confirmation {
            Box::pin(confirm_rewind(self)).await?;
        }
        Ok(previous_cursor)
    }

    pub(super) async fn delete(&self) -> Result<bool, ApiError> {
        self.check_no_deletion_protection(self.state()?.group.as_ref())?;
        let needs_confirmation = self.check_may_rewind("delete").await?;
        self.wait_until_rows_applied().await?;
        let progress = progress_rows(self.manager, &self.id, self.coordinator.shard_leader.id.into()).await?;
        let is_global = self.state()?.group.as_ref().is_some_and(|group| group.is_global);
        let others = if is_global {
            Box::pin(self.manager.same_name_groups(&self.id)).await?
        } else {
            BTreeMap::new()
        };
        let ticket = {
            let mut state = self.state()?;
            self.check_no_deletion_protection(state.group.as_ref())?;
            let group = self.require_unused_group(&mut state, "delete")?;
            let (term, since) = (group.effective_term(), group.is_provisional.then_some(group.created_at));
            // Only a higher term keeps hiding the provisional groups that this group has replaced.
            if others.values().any(|other| other.term() == term && other.provisional_since() > since) {
                group.min_term = term + 1;
            }
            // Write the tombstone first, because a group that lost only its positions would restart from the
            // beginning.
            let (mut rows, term) = (vec![group.tombstone_row(&self.id)], group.effective_term());
            (state.group, state.queue_state, state.term) = (None, None, term);
            state.may_exist_elsewhere |= needs_confirmation;
            rows.extend(progress.into_iter().map(|row| StateRow { key: row.key, value: Bytes::new() }));
            state.last_write_ticket = self.coordinator.row_writer.enqueue(rows);
            state.last_write_ticket
        };
        self.wait_until_write_committed(ticket).await?;
        if needs_confirmation {
            Box::pin(confirm_rewind(self)).await?;
        }
        Ok(true)
    }

    /// Fails if a worker is waiting for events, because that worker would recreate the deleted queue and reprocess the
    /// stream from the start. Waits up to a second, so that the node can notice a worker that has just stopped.
    async fn check_no_waiting_workers(&self) -> Result<(), ApiError> {
        let deadline = Instant::now() + Duration::from_secs(1);
        while self.group_cell.waiting_worker_count.load(Ordering::Relaxed) > 0
            || self.was_global_queue_just_polled()?
        {
            if Instant::now() >= deadline {
                let message = format!(
                    "workers are waiting for events from queue {}: stop them before you delete the queue",
                    self.id.name
                );
                return Err(ApiError::new(Reason::GroupInUse, message));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }
}
