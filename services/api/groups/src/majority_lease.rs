//! Keeps a global group or queue with the `majority_lease` setting from running on both sides of a network partition.
//!
//! The coordinator serves the group only while its node holds the home lease. Another region may have taken over during
//! any gap in that lease, so the coordinator first verifies that no other region is active.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use meridian_coordination::stored::GroupId;
use meridian_metadata::catalog::{RegionState, failover_voters};
use meridian_types::RegionId;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, sleep};
use v1::ask_group_request::Ask;

use crate::errors::{CLIENT_RETRY_DELAY, not_leader_error};
use crate::manager::GroupManager;
use crate::runtime::coordinator::GroupCell;

const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Updates are exempt, so that an operator can turn the setting off in an isolated region. So are the offsets of a
/// transaction that has already committed.
pub(crate) fn needs_majority_lease(operation: &Ask) -> bool {
    match operation {
        Ask::Heartbeat(heartbeat) => !heartbeat.leaves,
        // Without positions, this is the query that precedes the decision to commit.
        Ask::JournalledCommit(commit) => commit.positions.is_empty(),
        Ask::Commit(_)
        | Ask::ConfirmActive(_)
        | Ask::Receive(_)
        | Ask::Settle(_)
        | Ask::Redrive(_)
        | Ask::Reset(_)
        | Ask::Delete(_) => true,
        _ => false,
    }
}

/// Checks that this region may serve the group. Verification runs in the background, because it can take longer than a
/// client waits.
///
/// # Errors
/// NOT_LEADER, which the routing node and clients retry.
pub(crate) fn check_majority_lease(
    manager: &GroupManager,
    id: &GroupId,
    cell: &Arc<GroupCell>,
) -> Result<(), ApiError> {
    if cell.domain_term.is_some() {
        return Ok(());
    }
    let (term, verified_lease) = {
        let state = cell.lock().ok_or_else(not_leader_error)?;
        let Some(group) = state.group.as_ref().filter(|group| group.majority_lease) else { return Ok(()) };
        (group.effective_term(), state.verified_lease)
    };
    let Some(held_since) = manager.catalog().home_lease_held_since() else {
        return Err(no_lease_error(manager, id, "cannot reach a majority of the regions and witnesses"));
    };
    let lease = Some((term, held_since.into_std()));
    if verified_lease == lease {
        return Ok(());
    }
    if let Ok(guard) = cell.takeover_lock.clone().try_lock_owned() {
        let (manager, id, cell) = (manager.for_internal_caller(), id.clone(), cell.clone());
        tokio::spawn(async move {
            let _guard = guard;
            let is_verified = tokio::select! {
                () = manager.wait_until_draining() => return,
                result = are_other_regions_inactive(&manager, &id, Duration::ZERO) => result,
            };
            if !is_verified {
                sleep(PROBE_INTERVAL).await;
            } else if let Some(mut state) = cell.lock() {
                state.verified_lease = lease;
            }
        });
    }
    Err(no_lease_error(manager, id, "has not yet verified that no other region is active"))
}

fn no_lease_error(manager: &GroupManager, id: &GroupId, fault: &str) -> ApiError {
    let message = format!(
        "group or queue {} requires a majority lease, but region {} {fault}; try again, or use another region",
        id.name,
        manager.local_node().region
    );
    ApiError::new(Reason::NotLeader, message).retry_after(CLIENT_RETRY_DELAY)
}

/// Whether every other region either reports that the group is not active there, or stays cut off for `min_outage`.
pub(crate) fn are_other_regions_inactive<'a>(
    manager: &'a GroupManager,
    id: &'a GroupId,
    min_outage: Duration,
) -> BoxFuture<'a, bool> {
    Box::pin(async move {
        let (catalog, mut outages) = (manager.catalog().state(), Vec::new());
        for (region, status) in manager.query_group_statuses(id, false).await {
            let may_be_active = catalog
                .region(region)
                .is_none_or(|row| row.state != RegionState::Joining && !row.is_removed());
            match status {
                Ok(Some(status)) if status.is_active && status.group.scope() == v1::GroupScope::Global => {
                    return false;
                }
                Err(_) if may_be_active => outages.push(stays_cut_off(manager, region, min_outage)),
                _ => {}
            }
        }
        !join_all(outages).await.contains(&false)
    })
}

async fn stays_cut_off(manager: &GroupManager, region: RegionId, duration: Duration) -> bool {
    let voters: Vec<RegionId> = failover_voters(&manager.catalog().state()).map(|voter| voter.id).collect();
    let started_at = Instant::now();
    loop {
        let mut probes = Vec::new();
        for &voter in &voters {
            if voter != region {
                probes.push(manager.catalog().observer_reaches_region(voter, region));
            }
        }
        if !is_cut_off(&join_all(probes).await, voters.len()) {
            return false;
        }
        if started_at.elapsed() >= duration {
            return true;
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// A majority must respond, and none may reach the region, because the catalog's leader alone can renew its lease.
fn is_cut_off(probes: &[Option<bool>], voter_count: usize) -> bool {
    !probes.contains(&Some(true)) && probes.iter().flatten().count() > voter_count / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transaction_needs_the_lease_only_until_it_has_committed() {
        let mut commit = v1::CommitPart::default();
        assert!(needs_majority_lease(&Ask::JournalledCommit(commit.clone())));
        commit.positions.entry(0).or_default();
        assert!(!needs_majority_lease(&Ask::JournalledCommit(commit)));
    }

    #[test]
    fn only_a_unanimous_majority_declares_a_region_cut_off() {
        let (reached, failed) = (Some(true), Some(false));
        assert!(is_cut_off(&[failed, failed], 3));
        assert!(is_cut_off(&[failed, failed, failed, None], 5));
        assert!(!is_cut_off(&[failed, None], 3));
        assert!(!is_cut_off(&[failed, failed, None], 4));
        assert!(!is_cut_off(&[failed, failed, failed, reached], 5));
    }
}
