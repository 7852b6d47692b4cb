//! Asks the transaction coordinators of all regions to keep new transactions out of a stream.

use std::time::Duration;

use futures::future::join_all;
use meridian_metadata::catalog::{StreamRow, possible_homes};
use meridian_types::{RegionId, TenantId};
use meridian_wire::v1;
use tokio::time::{Instant, sleep, timeout};
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;
use v1::transaction_request::{Ask as Operation, Drain};
use v1::transaction_response::Refusal;

use super::role::coordinator_id;
use crate::manager::GroupManager;
use crate::routing::build_coordinator_request;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Holds back a stream's new transactions, and waits up to `max_wait` for its open ones. The hold ends with
/// [`resume_transactions`], or after a few seconds. Unreachable coordinators are ignored.
pub async fn drain_transactions(manager: &GroupManager, stream: &StreamRow, max_wait: Duration) {
    let deadline = Instant::now() + max_wait;
    while broadcast_drain(manager, stream, false).await && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}

pub async fn resume_transactions(manager: &GroupManager, stream: &StreamRow) {
    broadcast_drain(manager, stream, true).await;
}

/// Returns whether any region has reported an unfinished transaction.
async fn broadcast_drain(manager: &GroupManager, stream: &StreamRow, is_finished: bool) -> bool {
    let (catalog, mut calls) = (manager.catalog().state(), Vec::new());
    for region in possible_homes(&catalog, stream) {
        let drain = Drain { stream_id: stream.id.0, is_finished };
        calls.push(Box::pin(send_drain(manager, region.id, stream.tenant, drain)));
    }
    join_all(calls).await.contains(&Some(Refusal::Ending))
}

async fn send_drain(
    manager: &GroupManager,
    region: RegionId,
    tenant: TenantId,
    drain: Drain,
) -> Option<Refusal> {
    let request = v1::TransactionRequest { ask: Some(Operation::Drain(drain)), ..Default::default() };
    if region == manager.shard_host().local_origin().region {
        let call = Box::pin(manager.call_transaction_coordinator(tenant, request));
        return Some(timeout(REQUEST_TIMEOUT, call).await.ok()?.ok()?.refusal());
    }
    let request = build_coordinator_request(&coordinator_id(tenant), Ask::Transaction(request));
    match Box::pin(manager.ask_region(region, request, REQUEST_TIMEOUT)).await? {
        Answer::Transaction(response) => Some(response.refusal()),
        _ => None,
    }
}
