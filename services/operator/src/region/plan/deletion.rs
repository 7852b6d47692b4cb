//! Removes the region from its cluster before its resource is deleted. The last region is only stopped.

use super::input::Input;
use super::step::{Plan, Step};
use crate::region::crd::SKIP_REMOVAL_ANNOTATION;
use crate::region::observation::Lifecycle;
use crate::region::state::Phase;

const REASON: &str = "Deleting";

pub fn delete(input: Input<'_>) -> Option<Plan> {
    let Input { state, observed, .. } = input;
    let deletion = observed.deletion.as_ref()?;
    let name = &state.region_name;
    if state.is_finishing {
        return Some(Plan::execute(Step::Finish, REASON, format!("stopping the nodes of region {name}")));
    }
    // Stopping the nodes makes the cluster unreachable, so the decision is saved first.
    let finish = || Some(Plan::save_quietly(state.with(|state| state.is_finishing = true)));
    let wait = |what: &str| {
        let message = format!(
            "waiting for {what}. To delete the resource and leave the region in the cluster, set the annotation \
             {SKIP_REMOVAL_ANNOTATION}=true"
        );
        Some(Plan::wait(REASON, message))
    };
    if state.phase == Phase::Removed || state.founders.is_empty() {
        return finish();
    }
    let Some(catalog) = &observed.catalog else {
        return if state.remote_endpoints.is_empty() {
            finish()
        } else {
            wait("a node of the cluster to respond")
        };
    };
    let Some(region) = input.own_region() else {
        return if state.phase == Phase::Registering {
            finish()
        } else {
            wait("the cluster to list the region")
        };
    };
    let is_foreign = state.phase == Phase::Registering && region.founders != state.founders;
    if is_foreign || region.lifecycle == Lifecycle::Removed {
        return finish();
    }
    if region.lifecycle == Lifecycle::Draining {
        return wait(deletion.waiting_for.as_deref().unwrap_or("the other regions to copy the last events"));
    }
    let others = || {
        catalog.regions.iter().filter(|(other, row)| *other != name && row.lifecycle != Lifecycle::Removed)
    };
    if others().any(|(_, row)| row.lifecycle == Lifecycle::Active) {
        return Some(Plan::execute(
            Step::RemoveRegion,
            REASON,
            format!("removing region {name} from the cluster"),
        ));
    }
    match (others().next(), &deletion.unconfirmed_removal) {
        (Some((other, _)), _) => wait(&format!("region {other} to finish joining or leaving")),
        (None, Some(other)) => wait(&format!("the resource of region {other} to be deleted")),
        (None, None) => finish(),
    }
}
