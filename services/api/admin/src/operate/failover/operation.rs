//! Stores a failover or failback in the catalog while it runs, and resumes it if its caller or node disappears.
//!
//! The node that runs an operation keeps renewing it. If the renewals stop, the placement leader of the target region
//! runs it again. Every step is idempotent, so two concurrent runs are harmless. An operation is not resumed once it
//! has ended, even with an error, or has expired.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_metadata::catalog::{FAILOVER_EXPIRY, FailoverChange, FailoverOperation, StoredFailover};
use meridian_types::RegionId;
use meridian_wire::{ApiError, Reason, v1};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::transfer::run_transfers;
use crate::admin::Admin;
use crate::homes::failover_records::{
    are_failovers_recorded, audit_unattended_failover, propose_failover_change,
};
use crate::homes::mover::is_placement_leader;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// An operation that has not been renewed for this long is resumed.
const RESUME_DELAY: Duration = Duration::from_secs(5);
/// How often a resumed operation is retried after a transient error, as its client would have done.
const RESUMED_RETRY_COUNT: usize = 3;
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Runs an operation for a caller.
pub(super) async fn run_operation(
    admin: &Admin,
    operation: FailoverOperation,
    dry_run: bool,
) -> Result<Vec<v1::RegionTransfer>, ApiError> {
    if dry_run || !are_failovers_recorded(admin) {
        return Box::pin(run_transfers(admin, operation, dry_run)).await;
    }
    let begin = FailoverChange::Begin(operation.to_wire());
    propose_failover_change(admin, begin).await.map_err(mention_possible_resumption)?;
    run_stored_operation(admin, operation, 0).await
}

fn mention_possible_resumption(error: ApiError) -> ApiError {
    let message = format!(
        "{}. Another node may resume the operation within {} s",
        error.message,
        FAILOVER_EXPIRY.as_secs()
    );
    ApiError { message, ..error }
}

async fn run_stored_operation(
    admin: &Admin,
    operation: FailoverOperation,
    mut retries_left: usize,
) -> Result<Vec<v1::RegionTransfer>, ApiError> {
    let transfers = async {
        loop {
            match Box::pin(run_transfers(admin, operation, false)).await {
                Err(error) if error.reason.is_passing() && retries_left > 0 => retries_left -= 1,
                result => return result,
            }
            sleep(RETRY_DELAY).await;
        }
    };
    let result = tokio::select! {
        biased;
        () = renew_until_rejected(admin, operation) => {
            let message = "the operation has stopped, because it expired or a later failover or failback of the \
                           region replaced it; a dry run shows what is left to move";
            return Err(ApiError::new(Reason::CatalogRefused, message));
        }
        result = transfers => result,
    };
    if admin.is_draining() {
        // Moves may have failed only because this node is stopping, so leave the operation to another node.
        return Err(mention_possible_resumption(ApiError::new(Reason::NotReady, "the node is stopping")));
    }
    let end = FailoverChange::End(operation.to_wire());
    match propose_failover_change(admin, end).await {
        // Do not report a failure as final if the operation can still be resumed.
        Err(error) if check_all_moved(&result).is_err() => Err(mention_possible_resumption(error)),
        _ => result,
    }
}

async fn renew_until_rejected(admin: &Admin, operation: FailoverOperation) {
    let mut renewed_at = Instant::now();
    loop {
        sleep(RENEWAL_INTERVAL).await;
        // A node that was frozen or cut off stops without asking the catalog.
        if renewed_at.elapsed() > FAILOVER_EXPIRY {
            return;
        }
        match propose_failover_change(admin, FailoverChange::Renew(operation.to_wire())).await {
            Ok(true) => renewed_at = Instant::now(),
            Ok(false) => return,
            Err(error) => tracing::debug!(%error, "failed to renew a failover; retrying"),
        }
    }
}

fn check_all_moved(result: &Result<Vec<v1::RegionTransfer>, ApiError>) -> Result<(), ApiError> {
    let results =
        result.as_ref().map_err(ApiError::clone)?.iter().filter_map(|transfer| transfer.result.as_ref());
    let failures = results.map(|result| {
        let tenants = result.tenant_moves.iter().filter(|entry| !entry.error.is_empty());
        tenants.count() as u64 + result.failed_count + result.failed_group_count
    });
    match failures.sum::<u64>() {
        0 => Ok(()),
        count => {
            let message =
                format!("cannot move {count} of the tenants, streams and groups; run the command again");
            Err(ApiError::new(Reason::CatalogRefused, message))
        }
    }
}

/// Resumes the interrupted operations whose target is this region. Never returns.
pub async fn resume_interrupted_failovers(admin: Admin) {
    let local_region = admin.shard_host().local_origin().region;
    let mut unchanged_since: BTreeMap<RegionId, (StoredFailover, Instant)> = BTreeMap::new();
    let (mut tasks, mut running) = (JoinSet::<RegionId>::new(), BTreeSet::<RegionId>::new());
    loop {
        sleep(RENEWAL_INTERVAL).await;
        while let Some(Ok(region)) = tasks.try_join_next() {
            running.remove(&region);
        }
        let (catalog, previous) = (admin.catalog().state(), std::mem::take(&mut unchanged_since));
        for stored in catalog.failovers().operations() {
            let operation = stored.operation;
            if operation.to != local_region || stored.has_ended || stored.has_expired(admin.clock().now()) {
                continue;
            }
            let unchanged = previous.get(&operation.region).filter(|(seen, _)| *seen == stored);
            let since = unchanged.map_or_else(Instant::now, |(_, since)| *since);
            unchanged_since.insert(operation.region, (stored, since));
            if since.elapsed() >= RESUME_DELAY
                && is_placement_leader(&admin)
                && running.insert(operation.region)
            {
                let admin = admin.clone();
                tasks.spawn(async move {
                    Box::pin(resume_operation(admin, operation)).await;
                    operation.region
                });
            }
        }
    }
}

async fn resume_operation(admin: Admin, operation: FailoverOperation) {
    // The renewal also brings this node's catalog up to date, which may show that the operation has ended.
    let renewal = propose_failover_change(&admin, FailoverChange::Renew(operation.to_wire())).await;
    let catalog = admin.catalog().state();
    let is_unfinished =
        catalog.failovers().operations().any(|stored| stored.operation == operation && !stored.has_ended);
    if !matches!(renewal, Ok(true)) || !is_unfinished {
        return;
    }
    let region = catalog.region(operation.region).map(|row| row.name.to_string()).unwrap_or_default();
    let result = check_all_moved(&run_stored_operation(&admin, operation, RESUMED_RETRY_COUNT).await);
    match &result {
        Ok(()) => tracing::info!(%region, "finished an interrupted failover or failback"),
        Err(error) => tracing::warn!(%region, %error, "failed to finish an interrupted failover or failback"),
    }
    audit_unattended_failover(admin, operation, "resumed", result).await;
}
