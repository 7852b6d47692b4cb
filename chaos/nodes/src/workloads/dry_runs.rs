//! An operator validates lists of changes to a tenant that nobody else uses, makes the changes, and compares the outcomes.
//!
//! A list goes to one node without retries, because a retry can be refused when the first attempt has succeeded.

mod changes;
mod snapshot;

use std::time::Duration;

use meridian_sdk::{Admin, ApiError, Client, ClientOptions, Reason, Rpc as _, SdkError, v1};
use meridian_sim_hosts::control;
use tokio::time::{sleep, timeout};

use self::changes::{Change, lock_and_widen, random_changes};
use self::snapshot::Snapshot;
use crate::context::Context;
use crate::violation::{Invariant, Violation};

/// Bounds the cost of a run, because an abandoned tenant keeps its shards.
const MAX_ABANDONED_TENANTS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Why a list was not checked to its end.
#[derive(Debug, thiserror::Error)]
enum Interruption {
    #[error("no answer")]
    Unanswered(#[from] SdkError),
    #[error("something else changed")]
    ConcurrentChange,
    /// The change may still take effect at any time, so its tenant must be abandoned.
    #[error("unknown outcome")]
    UnknownOutcome(#[source] SdkError),
    #[error("violation")]
    Violated(#[from] Violation),
}

pub async fn run(context: &Context) -> Result<Vec<Violation>, Violation> {
    context.ready().await;
    let lists = context.within_bound("the dry runs", Box::pin(check_lists(context))).await?;
    Ok(Vec::from_iter(lists.err()))
}

async fn check_lists(context: &Context) -> Result<(), Violation> {
    let new_tenant = || format!("dry-{:08x}", rand::random::<u32>());
    let (mut tenant, mut abandoned_count) = (new_tenant(), 0);
    while !context.is_healed() && abandoned_count < MAX_ABANDONED_TENANTS {
        let choose = |snapshot: &Snapshot| random_changes(&tenant, context.regions(), snapshot);
        let result = Box::pin(check_list(context, &tenant, choose)).await;
        if matches!(result, Err(Interruption::UnknownOutcome(_))) {
            (tenant, abandoned_count) = (new_tenant(), abandoned_count + 1);
        }
        record_list(context, "random list", result)?;
        timeout(Duration::from_millis(rand::random_range(200..2000)), context.healed()).await.ok();
    }
    context.healed().await;
    loop {
        let tenant = new_tenant();
        let choose = |_: &Snapshot| lock_and_widen(&tenant, context.random_region());
        let result = Box::pin(check_list(context, &tenant, choose)).await;
        if record_list(context, "final list", result)? {
            return Ok(());
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Returns whether the whole list was checked.
fn record_list(context: &Context, list: &str, result: Result<(), Interruption>) -> Result<bool, Violation> {
    match &result {
        Ok(()) => context.count(&format!("dry runs: {list} checked")),
        Err(Interruption::Violated(violation)) => return Err(violation.clone()),
        Err(interruption) => context.count(&format!("dry runs: {list} interrupted: {interruption}")),
    }
    context.log(format_args!("{list}: {result:?}"));
    Ok(result.is_ok())
}

async fn check_list(
    context: &Context,
    tenant: &str,
    choose: impl FnOnce(&Snapshot) -> Vec<Change>,
) -> Result<(), Interruption> {
    let admin = &connect_to_one_node(context, tenant);
    let observe = || Box::pin(read_snapshot(admin, tenant, context.regions()));
    let initial = observe().await?;
    let changes = choose(&initial);
    let mut down_nodes: Vec<_> =
        context.cluster.nodes.iter().map(|node| (node, node.process.get())).collect();
    down_nodes.retain(|(_, process)| process.and_then(control::exit_of).is_some());
    let results = validate(admin, changes.iter().map(|change| change.call.clone()).collect()).await?;
    down_nodes.retain(|(node, process)| node.process.get() == *process);
    let was_down =
        |unheard: &v1::UnheardNode| down_nodes.iter().any(|(node, _)| node.id == unheard.id as usize);
    let mut deletions: Vec<v1::DeleteStreamResponse> = Vec::new();
    let mut before = observe().await?;
    initial.check_unchanged(&before)?;
    context.count("dry runs: nothing changed");

    let mut is_outdated = initial.has_background_change(&before);
    for (Change { call, description }, result) in changes.into_iter().zip(results) {
        let predicted = result.outcome().err();
        if let Some(error) = predicted.clone().filter(|error| result.inconclusive || is_node_fault(error)) {
            return Err(Interruption::Unanswered(error.into()));
        }
        let actual = match Box::pin(admin.execute_change(&call)).await {
            Ok(response) if call.method == v1::DeleteStreamRequest::PATH => {
                let real = v1::ChangeResult { response, ..Default::default() };
                deletions.push(real.response_to::<v1::DeleteStreamRequest>().map_err(SdkError::from)?);
                None
            }
            Ok(_) => None,
            Err(SdkError::Refused(error)) if !is_node_fault(&error) => Some(error),
            Err(error) => return Err(Interruption::UnknownOutcome(error)),
        };
        let detail =
            format!("the refusal of {description} is {predicted:?} in the dry run, and then {actual:?}");
        context.log(&detail);
        let after = observe().await?;
        if before.check_lock(&after)? {
            context.count("dry runs: lock held");
        }
        is_outdated |= before.has_background_change(&after);
        if predicted.as_ref().map(|error| error.reason) != actual.as_ref().map(|error| error.reason) {
            let have_confirmations_changed = match (&predicted, &actual) {
                (Some(error), None) => awaits_stream_deletion(error),
                // The dry run must foresee an earlier list's deletion, and a node that was down throughout.
                (None, Some(error)) if awaits_stream_deletion(error) => {
                    !deletions.is_empty() && !deletions.iter().flat_map(|row| &row.unheard).any(was_down)
                }
                _ => false,
            };
            if is_outdated || have_confirmations_changed {
                return Err(Interruption::ConcurrentChange);
            }
            return Err(Invariant::DryRunsPredictChanges.violated(detail).into());
        }
        context.count(if actual.is_none() {
            "dry runs: success predicted"
        } else {
            "dry runs: refusal predicted"
        });
        if before.check_gains(&after, &result.consequences)? {
            context.count("dry runs: gained region predicted");
        }
        before = after;
    }
    Ok(())
}

fn is_node_fault(error: &ApiError) -> bool {
    error.reason.is_passing() || matches!(error.reason, Reason::Internal | Reason::Damaged)
}

/// A tenant can be deleted only once every node, even one that is down, has confirmed the deletion of its streams.
fn awaits_stream_deletion(error: &ApiError) -> bool {
    error.message.contains("has a deleted stream that is still retained")
}

fn connect_to_one_node(context: &Context, tenant: &str) -> Admin {
    let nodes: Vec<_> = context.cluster.nodes_in(context.random_region()).collect();
    let index: usize = rand::random_range(0..nodes.len());
    let options = ClientOptions {
        tenant: tenant.parse().expect("a valid name"),
        discover: false,
        retry_for: Duration::ZERO,
        ..ClientOptions::default()
    };
    let client = Client::connect(vec![nodes[index].endpoint()], options).expect("the endpoint is valid");
    match context.cluster.owner_api_key() {
        Some(key) => client.with_api_key(&key.parse().expect("the key is valid")).admin(),
        None => client.admin(),
    }
}

async fn validate(admin: &Admin, calls: Vec<v1::ProposedChange>) -> Result<Vec<v1::ChangeResult>, SdkError> {
    let results = Box::pin(admin.validate_changes(calls)).await?;
    results.ok_or_else(|| SdkError::Protocol("the node has no dry runs".into()))
}

async fn read_snapshot(admin: &Admin, tenant: &str, regions: &[&'static str]) -> Result<Snapshot, SdkError> {
    // Reads can be stale, but a node accepts a dry run only after it has caught up with the catalog.
    let barrier = v1::ProposedChange::new(&v1::CreateTenantRequest { name: "default".into() });
    for result in validate(admin, vec![barrier]).await? {
        result.outcome()?;
    }
    let row = Box::pin(admin.list_tenants()).await?.into_iter().find(|row| row.name == tenant);
    let streams = if row.is_some() { Box::pin(admin.list_streams()).await? } else { Vec::new() };
    let topology = Box::pin(admin.topology()).await?.regions;
    Ok(Snapshot::new(row, streams, topology, regions))
}
