//! Reports the outcome of a reconciliation in the resource's status, its events and the metrics.

use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{Patch, PatchParams};
use meridian_types::feature_level::is_finalisation_pending;
use serde_json::json;

use super::crd::{MeridianRegion, NodeState, RegionStatus};
use super::observation::RegionObservation;
use super::plan::{PlannedAction, RegionPlan};
use super::state::RegionState;
use super::support::CertificateStatus;
use super::{objects, store};
use crate::conditions::{self, READY_CONDITION};
use crate::context::Context;
use crate::metrics::RegionGauges;

/// The condition that says whether the region serves clients, even while it changes.
const AVAILABLE_CONDITION: &str = "Available";
const CERTIFICATES_READY_CONDITION: &str = "CertificatesReady";
/// The operator only reports a pending finalisation, because finalising is irreversible and affects every region.
const FINALIZATION_PENDING_CONDITION: &str = "FinalizationPending";

/// The results of a reconciliation. A field is `None` if the reconciliation ended before determining it.
#[derive(Default)]
pub struct ReconcileFindings {
    pub state: Option<RegionState>,
    pub observation: Option<RegionObservation>,
    pub certificates: Option<CertificateStatus>,
}

pub async fn publish_status(
    context: &Context,
    region: &MeridianRegion,
    plan: &RegionPlan,
    findings: &ReconcileFindings,
) -> kube::Result<()> {
    let previous = region.status.clone().unwrap_or_default();
    let status = next_status(region, previous.clone(), plan, findings, Timestamp::now());
    let gauges = RegionGauges {
        is_ready: conditions::is_true(&status.conditions, READY_CONDITION),
        desired_nodes: region.spec.nodes.into(),
        ready_nodes: status.ready_nodes.into(),
        certificate_expires_at_secs: findings
            .certificates
            .as_ref()
            .and_then(|certificates| certificates.expires_at),
    };
    context.metrics.set_region_gauges(&region.namespace().unwrap_or_default(), &region.name_any(), gauges);

    let is_new = conditions::find(&previous.conditions, READY_CONDITION)
        .is_none_or(|ready| ready.message != plan.message);
    match plan.action {
        PlannedAction::Execute(_) if is_new && !plan.reason.is_empty() => {
            context.publish_normal_event(region, plan.reason, &plan.message).await
        }
        PlannedAction::Done if is_new => {
            context.publish_normal_event(region, plan.reason, &plan.message).await
        }
        PlannedAction::Blocked if is_new => {
            context.publish_warning_event(region, plan.reason, &plan.message).await
        }
        _ => {}
    }
    if status == previous {
        return Ok(());
    }
    // Test the UID, so that this status is not written to a resource that was recreated in the meantime.
    let operations = json!([
        {"op": "test", "path": "/metadata/uid", "value": region.uid()},
        {"op": "add", "path": "/status", "value": status},
    ]);
    let patch = Patch::<()>::Json(serde_json::from_value(operations).map_err(kube::Error::SerdeError)?);
    let api = objects::namespaced_api::<MeridianRegion>(&context.client, region);
    Box::pin(api.patch_status(&region.name_any(), &PatchParams::default(), &patch)).await.map(drop)
}

fn next_status(
    region: &MeridianRegion,
    mut status: RegionStatus,
    plan: &RegionPlan,
    findings: &ReconcileFindings,
    now: Timestamp,
) -> RegionStatus {
    let generation = region.metadata.generation;
    let mut updates = Vec::new();
    let mut set = |type_: &str, is_true: bool, reason: &str, message: &str| {
        updates.push(conditions::new(type_, is_true, reason, message, generation, now));
    };
    if !plan.reason.is_empty() {
        set(READY_CONDITION, plan.action == PlannedAction::Done, plan.reason, &plan.message);
        status.observed_generation = generation;
    }
    if let Some(certificates) = &findings.certificates {
        set(CERTIFICATES_READY_CONDITION, certificates.is_ready, certificates.reason, &certificates.message);
    }
    if let Some(state) = &findings.state {
        status.cluster_uuid = Some(state.cluster_uuid.clone());
        status.nodes.clone_from(&state.nodes);
        status.feature_level = state.feature_level;
        status.state_backup = Some(store::serialise_state_backup(state));
    }
    if let (Some(state), Some(observed)) = (&findings.state, &findings.observation) {
        status.ready_nodes =
            state.nodes_in_state(NodeState::Member).filter(|node| observed.is_node_up(node.id)).count()
                as u32;
        match &observed.placement {
            None => set(
                AVAILABLE_CONDITION,
                false,
                "NoMajority",
                "no majority of the nodes responds to the operator",
            ),
            Some(placement) => {
                let leaderless = placement.shards.iter().filter(|shard| shard.leader.is_none()).count();
                if placement.shards.is_empty() || leaderless > 0 {
                    set(AVAILABLE_CONDITION, false, "NoLeader", "some shards have no leader");
                } else {
                    set(AVAILABLE_CONDITION, true, "Available", "every shard has a leader");
                }
                let (active, supported) = (placement.feature_level, placement.supported_feature_level);
                if is_finalisation_pending(active, supported) {
                    let message = format!(
                        "all nodes support feature level {supported}, but the cluster is at level {active}; once \
                         you no longer need to downgrade, run `meridian upgrade finalize`"
                    );
                    set(FINALIZATION_PENDING_CONDITION, true, "NodesUpgraded", &message);
                } else {
                    // Remove the condition instead of setting it to false, which health checks may treat as a fault.
                    status.conditions.retain(|condition| condition.type_ != FINALIZATION_PENDING_CONDITION);
                }
                if !placement.release_versions.is_empty() {
                    status.version =
                        Some(placement.release_versions.iter().cloned().collect::<Vec<_>>().join(", "));
                }
            }
        }
    }
    for condition in updates {
        conditions::set(&mut status.conditions, condition);
    }
    status
}
