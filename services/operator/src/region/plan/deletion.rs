//! Removes the region from its cluster before its resource is deleted. The last region and a protected one are only
//! stopped.

use kube::ResourceExt as _;

use super::input::PlannerInput;
use super::step::{ReconcileStep, RegionPlan};
use crate::region::crd::{MeridianRegion, SKIP_REMOVAL_ANNOTATION};
use crate::region::observation::RegionLifecycle;
use crate::region::state::RegionPhase;

const DELETING_REASON: &str = "Deleting";

/// Decides whether a deletion finishes at once, and leaves the cluster unchanged. `is_managed` says whether the saved
/// state belongs to this resource.
pub fn plan_deletion_without_removal(
    region: &MeridianRegion,
    is_managed: bool,
    is_namespace_deleted: bool,
) -> Option<RegionPlan> {
    let name = region.region_name();
    let skips_removal =
        region.annotations().get(SKIP_REMOVAL_ANNOTATION).is_some_and(|value| value == "true");
    let (reason, message) = if region.spec.deletion_protection && is_managed && !is_namespace_deleted {
        let message = format!(
            "region {name} is stopped, but keeps its disks and stays in its cluster (spec.deletionProtection); \
             create the resource again to resume it"
        );
        ("DeletionProtected", message)
    } else if is_namespace_deleted || skips_removal {
        let message = format!(
            "deleted without removing region {name} from its cluster; if other regions remain, run `meridian region \
             remove {name} --force` in one of them"
        );
        (DELETING_REASON, message)
    } else if is_managed {
        return None;
    } else {
        (DELETING_REASON, "deleted before it had any nodes".to_owned())
    };
    Some(RegionPlan::execute(ReconcileStep::FinishDeletion, reason, message))
}

pub fn plan_region_deletion(input: PlannerInput<'_>) -> Option<RegionPlan> {
    let PlannerInput { state, observation, .. } = input;
    let deletion = observation.deletion.as_ref()?;
    let name = &state.region_name;
    if state.is_finishing_deletion {
        return Some(RegionPlan::execute(
            ReconcileStep::FinishDeletion,
            DELETING_REASON,
            format!("stopping the nodes of region {name}"),
        ));
    }
    // Save the decision to finish the deletion before stopping the nodes, because the cluster cannot be queried
    // afterwards.
    let finish = || {
        Some(RegionPlan::save_state_without_message(
            state.with_change(|state| state.is_finishing_deletion = true),
        ))
    };
    let wait = |what: &str| {
        let message = format!(
            "waiting for {what}. To delete the resource and leave the region in the cluster, set the annotation \
             {SKIP_REMOVAL_ANNOTATION}=true"
        );
        Some(RegionPlan::wait(DELETING_REASON, message))
    };
    if state.phase == RegionPhase::Removed || state.founders.is_empty() {
        return finish();
    }
    let Some(catalog) = &observation.catalog else {
        return if state.remote_endpoints.is_empty() && !deletion.has_other_region_resource {
            finish()
        } else {
            wait("a node of the cluster to respond")
        };
    };
    let Some(region) = input.own_region() else {
        return if state.phase == RegionPhase::Registering {
            finish()
        } else {
            wait("the cluster to list the region")
        };
    };
    let is_foreign = state.phase == RegionPhase::Registering && region.founders != state.founders;
    if is_foreign || region.lifecycle == RegionLifecycle::Removed {
        return finish();
    }
    if region.lifecycle == RegionLifecycle::Draining {
        return wait(deletion.wait_reason.as_deref().unwrap_or("the other regions to copy the last events"));
    }
    let others = || {
        catalog
            .regions
            .iter()
            .filter(|(other, row)| *other != name && row.lifecycle != RegionLifecycle::Removed)
    };
    if others().any(|(_, row)| row.lifecycle == RegionLifecycle::Active) {
        return Some(RegionPlan::execute(
            ReconcileStep::RemoveRegion,
            DELETING_REASON,
            format!("removing region {name} from the cluster"),
        ));
    }
    match (others().next(), &deletion.region_awaiting_removal_confirmation) {
        (Some((other, _)), _) => wait(&format!("region {other} to finish joining or leaving")),
        (None, Some(other)) => wait(&format!("the resource of region {other} to be deleted")),
        (None, None) => finish(),
    }
}
