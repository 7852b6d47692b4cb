//! Reports the outcome of a reconciliation in the resource's status, its events and the metrics.

use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::crd::{MeridianRegion, NodeState, RegionStatus};
use super::observation::Observation;
use super::plan::{Action, Plan};
use super::state::RegionState;
use super::support::CertificateStatus;
use super::{objects, store};
use crate::conditions::{self, READY};
use crate::context::Context;
use crate::metrics::RegionGauges;

/// The condition that says whether the region serves clients, even while it changes.
const AVAILABLE: &str = "Available";
const CERTIFICATES_READY: &str = "CertificatesReady";

/// What a reconciliation found out. A part is `None` if it ended before it got that far.
#[derive(Default)]
pub struct Findings {
    pub state: Option<RegionState>,
    pub observed: Option<Observation>,
    pub certificates: Option<CertificateStatus>,
}

pub async fn publish(
    context: &Context,
    region: &MeridianRegion,
    plan: &Plan,
    findings: &Findings,
) -> kube::Result<()> {
    let previous = region.status.clone().unwrap_or_default();
    let status = next_status(region, previous.clone(), plan, findings, Timestamp::now());
    let gauges = RegionGauges {
        is_ready: conditions::is_true(&status.conditions, READY),
        desired_nodes: region.spec.nodes.into(),
        ready_nodes: status.ready_nodes.into(),
        certificate_expiry: findings.certificates.as_ref().and_then(|certificates| certificates.expires_at),
    };
    context.metrics.set_region(&region.namespace().unwrap_or_default(), &region.name_any(), gauges);

    let is_new =
        conditions::find(&previous.conditions, READY).is_none_or(|ready| ready.message != plan.message);
    match plan.action {
        Action::Execute(_) if is_new && !plan.reason.is_empty() => {
            context.event(region, plan.reason, &plan.message).await
        }
        Action::Done if is_new => context.event(region, plan.reason, &plan.message).await,
        Action::Blocked if is_new => context.warning(region, plan.reason, &plan.message).await,
        _ => {}
    }
    if status == previous {
        return Ok(());
    }
    // The UID keeps this status from reaching a resource that was recreated in the meantime.
    let operations = json!([
        {"op": "test", "path": "/metadata/uid", "value": region.uid()},
        {"op": "add", "path": "/status", "value": status},
    ]);
    let patch = Patch::<()>::Json(serde_json::from_value(operations).map_err(kube::Error::SerdeError)?);
    let api = objects::api::<MeridianRegion>(&context.client, region);
    Box::pin(api.patch_status(&region.name_any(), &PatchParams::default(), &patch)).await.map(drop)
}

fn next_status(
    region: &MeridianRegion,
    mut status: RegionStatus,
    plan: &Plan,
    findings: &Findings,
    now: Timestamp,
) -> RegionStatus {
    let generation = region.metadata.generation;
    let mut updates = Vec::new();
    let mut set = |type_: &str, is_true: bool, reason: &str, message: &str| {
        updates.push(conditions::new(type_, is_true, reason, message, generation, now));
    };
    if !plan.reason.is_empty() {
        set(READY, plan.action == Action::Done, plan.reason, &plan.message);
        status.observed_generation = generation;
    }
    if let Some(certificates) = &findings.certificates {
        set(CERTIFICATES_READY, certificates.is_ready, certificates.reason, &certificates.message);
    }
    if let Some(state) = &findings.state {
        status.cluster_uuid = Some(state.cluster_uuid.clone());
        status.nodes.clone_from(&state.nodes);
        status.feature_level = state.feature_level;
        status.state_backup = Some(store::backup(state));
    }
    if let (Some(state), Some(observed)) = (&findings.state, &findings.observed) {
        status.ready_nodes =
            state.nodes_in(NodeState::Member).filter(|node| observed.is_up(node.id)).count() as u32;
        match &observed.placement {
            None => set(AVAILABLE, false, "NoMajority", "no majority of the nodes responds to the operator"),
            Some(placement) => {
                let leaderless = placement.shards.iter().filter(|shard| shard.leader.is_none()).count();
                if placement.shards.is_empty() || leaderless > 0 {
                    set(AVAILABLE, false, "NoLeader", "some shards have no leader");
                } else {
                    set(AVAILABLE, true, "Available", "every shard has a leader");
                }
                if !placement.versions.is_empty() {
                    status.version = Some(placement.versions.iter().cloned().collect::<Vec<_>>().join(", "));
                }
            }
        }
    }
    for condition in updates {
        conditions::set(&mut status.conditions, condition);
    }
    status
}
