//! One reconciliation of a region: load the state, observe, plan, and execute at most one step.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};

use super::backup::reconcile_backups;
use super::cluster::ClusterClient;
use super::crd::{ACCEPT_DATA_LOSS_ANNOTATION, MeridianRegion, SKIP_REMOVAL_ANNOTATION};
use super::execute::{self, StepExecutor};
use super::objects::{self, PodsAndVolumeClaims};
use super::observation::{ConditionProblem, DeletionProgress, RegionLifecycle, RegionObservation};
use super::plan::{self, PlannedAction, PlannerInput, ReconcileStep, RegionPlan};
use super::release::check_release_feature_level;
use super::render::{ClusterSeedConfig, NodeManifestRenderer, peer_url};
use super::state::{RegionPhase, RegionState};
use super::status::ReconcileFindings;
use super::step_error::StepError;
use super::store::{self, RegionStateStore};
use super::support::{SupportingObjectCache, SupportingObjects};
use super::zones::PodZones;
use crate::context::Context;
use crate::finalizer;

/// Reconciles a region once, and returns the step that was executed or the reason for waiting. A step that fails is
/// reported as blocked.
pub async fn reconcile(
    context: &Context,
    support_cache: &SupportingObjectCache,
    region: &MeridianRegion,
    findings: &mut ReconcileFindings,
) -> Result<RegionPlan, StepError> {
    let client = &context.client;
    let is_deleted = region.metadata.deletion_timestamp.is_some();
    if is_deleted && let Some(plan) = Box::pin(finish_deletion_without_cluster(context, region)).await? {
        return Ok(plan);
    }
    let (mut store, state) = Box::pin(RegionStateStore::load(client, region)).await?;
    let objects = Box::pin(PodsAndVolumeClaims::read(client, region)).await?;
    let state = match state {
        Some(state) if Some(&state.resource_uid) == region.metadata.uid.as_ref() => state,
        previous => {
            let (state, is_adopted) =
                Box::pin(store::initial_state(client, region, previous, &objects)).await?;
            Box::pin(store.save(&state)).await?;
            let (reason, what) = if is_adopted {
                ("Adopting", "adopted the retained disks of")
            } else {
                ("Creating", "creating")
            };
            let message = format!("{what} region {} in cluster {}", state.region_name, state.cluster_uuid);
            findings.state = Some(state.clone());
            return Ok(RegionPlan::save_state(state, reason, message));
        }
    };
    findings.state = Some(state.clone());

    let seed = state
        .seed_of_joined_cluster
        .clone()
        .unwrap_or_else(|| ClusterSeedConfig::for_new_cluster(region, &state.cluster_uuid, &state.founders));
    let support = if state.is_finishing_deletion {
        SupportingObjects::default()
    } else {
        Box::pin(support_cache.reconcile(client, region, &state, &seed)).await
    };
    findings.certificates.clone_from(&support.certificates);

    let mut proven_region = Box::new(region.clone());
    if let Some(spec) = &state.proven_spec {
        proven_region.spec = spec.clone();
    }
    let desired = NodeManifestRenderer { region, cluster_seed: &seed, founding_disks: &state.founding_disks };
    let proven_spec_renderer = NodeManifestRenderer { region: &proven_region, ..desired };
    let spec_error = check_spec(desired, &state).err();
    let current_spec_renderer = if spec_error.is_some() { proven_spec_renderer } else { desired };

    let zones = if state.is_finishing_deletion {
        PodZones::default()
    } else {
        Box::pin(PodZones::reconcile(client, region, &objects.pods)).await?
    };
    Box::pin(objects.update_eviction_annotations(client, region)).await;
    let peer_address_template = peer_url(region, 0);
    let now = Timestamp::now();
    let mut pods = BTreeMap::new();
    for (id, pod) in &objects.pods {
        let revision = current_spec_renderer.pod_revision(*id).ok();
        let mut view =
            objects::pod_view(pod, revision.as_deref(), region.spec.progress_deadline_seconds, now);
        view.scheduled_zone = zones.scheduled.get(id).cloned();
        view.has_outdated_zone = zones.is_outdated(*id);
        pods.insert(*id, view);
    }
    let accepted_losses = region.annotations().get(ACCEPT_DATA_LOSS_ANNOTATION).map_or("", String::as_str);
    let mut observed = RegionObservation {
        pods,
        volume_claims: Box::pin(objects.volume_claim_views(client, now)).await?,
        matches_proven_spec: state.proven_spec.is_some()
            && desired.pod_revision(0) == proven_spec_renderer.pod_revision(0),
        spec_error,
        new_peer_address_template: (peer_address_template != state.peer_address_template)
            .then_some(peer_address_template),
        nodes_with_accepted_data_loss: accepted_losses
            .split(',')
            .filter_map(|id| id.trim().parse().ok())
            .collect(),
        deletion: is_deleted.then(DeletionProgress::default),
        ..RegionObservation::default()
    };
    let cluster = ClusterClient {
        region,
        state: &state,
        owner_credentials: support.owner_credentials.as_ref(),
        join_endpoint: support.join_endpoint.as_deref(),
    };
    if !state.is_finishing_deletion {
        Box::pin(cluster.observe(&mut observed)).await;
    }
    if is_deleted {
        Box::pin(observe_other_regions(client, &state, &mut observed)).await?;
    }

    let input = PlannerInput { spec: &region.spec, state: &state, observation: &observed };
    // A backup from a joining region would lack the events that it has not copied yet.
    let is_joining = input.own_region().is_some_and(|row| row.lifecycle == RegionLifecycle::Joining);
    let backup_error = if state.phase == RegionPhase::Running && !is_joining {
        Box::pin(reconcile_backups(client, cluster, &observed, &mut findings.backups)).await.err()
    } else {
        None
    };

    let mut plan = plan::plan_next_step(input);
    if let PlannedAction::Execute(step) = &plan.action {
        let executor = StepExecutor {
            client,
            cluster,
            pods_and_volume_claims: &objects,
            observation: &observed,
            current_spec_renderer,
            proven_spec_renderer,
        };
        match Box::pin(executor.execute(step)).await {
            Ok(Some(changed)) => {
                Box::pin(store.save(&changed)).await?;
                findings.state = Some(changed);
            }
            Ok(None) => {}
            Err(error) if error.is_conflict() => return Err(error),
            Err(error) => plan = plan_for_failed_step(&plan, step, &error),
        }
    } else if let Some(problem) = supporting_objects_problem(&support, &state).filter(|_| !is_deleted) {
        plan = RegionPlan::blocked(problem.reason, problem.message);
    } else if let (PlannedAction::Done, Some(error)) = (&plan.action, backup_error) {
        plan = RegionPlan::blocked(error.reason(), format!("cannot update the scheduled backups: {error}"));
    }
    findings.observation = Some(observed);
    Ok(plan)
}

fn check_spec(renderer: NodeManifestRenderer<'_>, state: &RegionState) -> Result<(), ConditionProblem> {
    check_release_feature_level(&renderer.region.spec, state.feature_level)?;
    renderer
        .pod_revision(0)
        .map(drop)
        .map_err(|error| ConditionProblem { reason: "InvalidSpec", message: error.to_string() })
}

fn plan_for_failed_step(plan: &RegionPlan, step: &ReconcileStep, error: &StepError) -> RegionPlan {
    let remedy = match step {
        ReconcileStep::RemoveRegion => format!(
            ". To delete the resource and leave the region in the cluster, set the annotation \
             {SKIP_REMOVAL_ANNOTATION}=true"
        ),
        ReconcileStep::ResizeVolumeClaim(_) => {
            ". To get larger disks without expansion, delete one volume claim at a time".to_owned()
        }
        _ => String::new(),
    };
    let what = if plan.message.is_empty() { "updating the region" } else { plan.message.as_str() };
    RegionPlan::blocked(error.reason(), format!("{what} failed: {error}{remedy}"))
}

/// Returns a problem with the region's certificates, credentials, Services or disruption budget. Unready certificates
/// count only before bootstrap, when they probably keep the nodes from starting.
fn supporting_objects_problem(support: &SupportingObjects, state: &RegionState) -> Option<ConditionProblem> {
    let pending = support
        .certificates
        .as_ref()
        .filter(|status| !status.is_ready && state.phase == RegionPhase::Formatting);
    support.update_problem.clone().or_else(|| {
        pending.map(|status| ConditionProblem { reason: status.reason, message: status.message.clone() })
    })
}

/// Finishes deleting a region's resource without contacting the Meridian cluster, if that is impossible or unwanted.
async fn finish_deletion_without_cluster(
    context: &Context,
    region: &MeridianRegion,
) -> Result<Option<RegionPlan>, StepError> {
    let client = &context.client;
    let namespaces: Api<Namespace> = Api::all(client.clone());
    let namespace = Box::pin(namespaces.get(&region.namespace().unwrap_or_default())).await?;
    let is_namespace_deleted = namespace.metadata.deletion_timestamp.is_some();
    // Objects retained from an earlier resource of the same name must be left alone, unless this resource has adopted
    // them.
    let is_managed = is_namespace_deleted
        || match Box::pin(RegionStateStore::load(client, region)).await {
            Ok((_, state)) => {
                state.is_some_and(|state| Some(&state.resource_uid) == region.metadata.uid.as_ref())
            }
            Err(StepError::Blocked(_)) => false,
            Err(error) => return Err(error),
        };
    let Some(plan) = plan::plan_deletion_without_removal(region, is_managed, is_namespace_deleted) else {
        return Ok(None);
    };
    if is_managed && !is_namespace_deleted {
        Box::pin(execute::finish_region_deletion(client, region)).await?;
    } else {
        Box::pin(finalizer::remove(&objects::namespaced_api(client, region), region)).await?;
    }
    Ok(Some(plan))
}

/// Looks for the cluster's other `MeridianRegion` resources. One that is being deleted still needs to query this region to
/// confirm that the cluster has removed its region. A witness also needs this region to request its removal.
async fn observe_other_regions(
    client: &kube::Client,
    state: &RegionState,
    observed: &mut RegionObservation,
) -> kube::Result<()> {
    let Some(deletion) = &mut observed.deletion else { return Ok(()) };
    let regions: Api<MeridianRegion> = Api::all(client.clone());
    for other in Box::pin(regions.list(&ListParams::default())).await?.items {
        let name = other.region_name();
        let is_same_cluster = other
            .status
            .as_ref()
            .is_some_and(|status| status.cluster_uuid.as_ref() == Some(&state.cluster_uuid));
        deletion.has_other_region_resource |= is_same_cluster && name != state.region_name;
        let Some(catalog) = &observed.catalog else { continue };
        let is_removed =
            catalog.regions.get(name).is_some_and(|row| row.lifecycle == RegionLifecycle::Removed);
        if is_same_cluster
            && (is_removed || other.spec.witness)
            && other.metadata.deletion_timestamp.is_some()
            && finalizer::is_present(&other)
        {
            deletion.region_awaiting_removal_confirmation = Some(name.to_owned());
        }
    }
    Ok(())
}
