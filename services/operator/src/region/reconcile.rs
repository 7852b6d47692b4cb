//! One reconciliation of a region: load the state, observe, plan, and execute at most one step.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};

use super::cluster::Cluster;
use super::crd::{ACCEPT_DATA_LOSS_ANNOTATION, MeridianRegion, SKIP_REMOVAL_ANNOTATION};
use super::execute::{self, Executor};
use super::objects::{self, Objects};
use super::observation::{Deletion, Lifecycle, Observation, Problem};
use super::plan::{self, Action, Input, Plan, Step};
use super::release::check_release;
use super::render::{ClusterSeed, Renderer};
use super::state::{Phase, RegionState};
use super::status::Findings;
use super::step_error::StepError;
use super::store::{self, Store};
use super::support::{Support, SupportCache};
use crate::context::Context;
use crate::finalizer;

/// Returns what was done or is awaited. A step that fails is reported as blocked.
pub async fn reconcile(
    context: &Context,
    support_cache: &SupportCache,
    region: &MeridianRegion,
    findings: &mut Findings,
) -> Result<Plan, StepError> {
    let client = &context.client;
    let is_deleted = region.metadata.deletion_timestamp.is_some();
    if is_deleted && let Some(plan) = Box::pin(finish_early(context, region)).await? {
        return Ok(plan);
    }
    let (mut store, state) = Box::pin(Store::load(client, region)).await?;
    let objects = Box::pin(Objects::read(client, region)).await?;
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
            return Ok(Plan::save(state, reason, message));
        }
    };
    findings.state = Some(state.clone());

    let seed = state
        .joined_seed
        .clone()
        .unwrap_or_else(|| ClusterSeed::founding(region, &state.cluster_uuid, &state.founders));
    let support = if state.is_finishing {
        Support::default()
    } else {
        Box::pin(support_cache.reconcile(client, region, &state, &seed)).await
    };
    findings.certificates.clone_from(&support.certificates);

    let mut proven_region = Box::new(region.clone());
    if let Some(spec) = &state.proven_spec {
        proven_region.spec = spec.clone();
    }
    let desired = Renderer { region, seed: &seed, founding_disks: &state.founding_disks };
    let proven = Renderer { region: &proven_region, ..desired };
    let spec_error = check_spec(desired, &state).err();
    let current = if spec_error.is_some() { proven } else { desired };

    let now = Timestamp::now();
    let mut pods = BTreeMap::new();
    for (id, pod) in &objects.pods {
        let revision = current.revision(*id).ok();
        pods.insert(
            *id,
            objects::pod_view(pod, revision.as_deref(), region.spec.progress_deadline_seconds, now),
        );
    }
    let accepted_losses = region.annotations().get(ACCEPT_DATA_LOSS_ANNOTATION).map_or("", String::as_str);
    let mut observed = Observation {
        pods,
        claims: Box::pin(objects.claim_views(client, now)).await?,
        is_spec_proven: state.proven_spec.is_some() && desired.revision(0) == proven.revision(0),
        spec_error,
        accepted_losses: accepted_losses.split(',').filter_map(|id| id.trim().parse().ok()).collect(),
        deletion: is_deleted.then(Deletion::default),
        ..Observation::default()
    };
    let cluster = Cluster {
        region,
        state: &state,
        owner: support.owner.as_ref(),
        join_endpoint: support.join_endpoint.as_deref(),
    };
    if !state.is_finishing {
        Box::pin(cluster.observe(&mut observed)).await;
    }
    if is_deleted {
        Box::pin(find_unconfirmed_removal(client, &state, &mut observed)).await?;
    }

    let mut plan = plan::plan(Input { spec: &region.spec, state: &state, observed: &observed });
    if let Action::Execute(step) = &plan.action {
        let executor = Executor { client, cluster, objects: &objects, observed: &observed, current, proven };
        match Box::pin(executor.execute(step)).await {
            Ok(Some(changed)) => {
                Box::pin(store.save(&changed)).await?;
                findings.state = Some(changed);
            }
            Ok(None) => {}
            Err(error) if error.is_conflict() => return Err(error),
            Err(error) => plan = describe_failure(&plan, step, &error),
        }
    } else if let Some(problem) = support_problem(&support, &state).filter(|_| !is_deleted) {
        plan = Plan::blocked(problem.reason, problem.message);
    }
    findings.observed = Some(observed);
    Ok(plan)
}

fn check_spec(renderer: Renderer<'_>, state: &RegionState) -> Result<(), Problem> {
    check_release(&renderer.region.spec, state.feature_level)?;
    renderer
        .revision(0)
        .map(drop)
        .map_err(|error| Problem { reason: "InvalidSpec", message: error.to_string() })
}

fn describe_failure(plan: &Plan, step: &Step, error: &StepError) -> Plan {
    let remedy = match step {
        Step::RemoveRegion => format!(
            ". To delete the resource and leave the region in the cluster, set the annotation \
             {SKIP_REMOVAL_ANNOTATION}=true"
        ),
        Step::ResizeClaim(_) => {
            ". To get larger disks without expansion, delete one volume claim at a time".to_owned()
        }
        _ => String::new(),
    };
    let what = if plan.message.is_empty() { "updating the region" } else { plan.message.as_str() };
    Plan::blocked(error.reason(), format!("{what} failed: {error}{remedy}"))
}

/// Returns a fault of the supporting objects. Nodes that never started are probably waiting for their certificates.
fn support_problem(support: &Support, state: &RegionState) -> Option<Problem> {
    let pending =
        support.certificates.as_ref().filter(|status| !status.is_ready && state.phase == Phase::Formatting);
    support
        .problem
        .clone()
        .or_else(|| pending.map(|status| Problem { reason: status.reason, message: status.message.clone() }))
}

/// Finishes a deletion that cannot or need not wait for the cluster.
async fn finish_early(context: &Context, region: &MeridianRegion) -> Result<Option<Plan>, StepError> {
    let client = &context.client;
    let namespaces: Api<Namespace> = Api::all(client.clone());
    let namespace = Box::pin(namespaces.get(&region.namespace().unwrap_or_default())).await?;
    let is_namespace_deleted = namespace.metadata.deletion_timestamp.is_some();
    // A resource that never adopted the retained objects must leave them alone.
    let is_managed = is_namespace_deleted
        || match Box::pin(Store::load(client, region)).await {
            Ok((_, state)) => {
                state.is_some_and(|state| Some(&state.resource_uid) == region.metadata.uid.as_ref())
            }
            Err(StepError::Blocked(_)) => false,
            Err(error) => return Err(error),
        };
    let message = if is_namespace_deleted
        || region.annotations().get(SKIP_REMOVAL_ANNOTATION).is_some_and(|value| value == "true")
    {
        format!(
            "deleted without removing region {0} from its cluster; if other regions remain, run `meridian region remove \
             {0} --force` in one of them",
            region.region_name()
        )
    } else if is_managed {
        return Ok(None);
    } else {
        "deleted before it had any nodes".to_owned()
    };
    if is_managed && !is_namespace_deleted {
        Box::pin(execute::finish(client, region)).await?;
    } else {
        Box::pin(finalizer::remove(&objects::api(client, region), region)).await?;
    }
    Ok(Some(Plan::execute(Step::Finish, "Deleting", message)))
}

/// Looks for a resource that is being deleted, and has yet to learn from this region that its own region was removed.
async fn find_unconfirmed_removal(
    client: &kube::Client,
    state: &RegionState,
    observed: &mut Observation,
) -> kube::Result<()> {
    let (Some(catalog), Some(deletion)) = (&observed.catalog, &mut observed.deletion) else { return Ok(()) };
    let regions: Api<MeridianRegion> = Api::all(client.clone());
    for other in Box::pin(regions.list(&ListParams::default())).await?.items {
        let name = other.region_name();
        let is_same_cluster = other
            .status
            .as_ref()
            .is_some_and(|status| status.cluster_uuid.as_ref() == Some(&state.cluster_uuid));
        let is_removed = catalog.regions.get(name).is_some_and(|row| row.lifecycle == Lifecycle::Removed);
        if is_same_cluster
            && is_removed
            && other.metadata.deletion_timestamp.is_some()
            && finalizer::is_present(&other)
        {
            deletion.unconfirmed_removal = Some(name.to_owned());
        }
    }
    Ok(())
}
