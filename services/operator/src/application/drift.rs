//! Detects drift: custom resources that no longer match their objects in the Meridian cluster. Needs only a few list
//! requests per region.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_resources::{Kind, Resource};

use super::connection::{ClientSettings, RegionConnectionCache};
use super::failure::ReconcileFailure;
use super::inventory::{JobAction, ReconcileJob};
use super::item::{CachedResource, RegionKey, ResourceKey};

const DRIFT_CHECK_TIMEOUT: Duration = Duration::from_secs(120);

/// The client settings of each region at its last check.
pub type ClientSettingsByRegion = HashMap<RegionKey, ClientSettings>;

/// Returns the resources whose job must run.
pub async fn find_drifted_resources(
    connections: &RegionConnectionCache,
    jobs: Vec<ReconcileJob>,
    known: &mut ClientSettingsByRegion,
) -> Vec<ResourceKey> {
    let mut stale = Vec::new();
    let mut by_region: BTreeMap<&RegionKey, (Vec<&CachedResource>, Vec<Resource>)> = BTreeMap::new();
    for job in &jobs {
        match &job.action {
            JobAction::Apply(target, resource) => {
                let (items, resources) = by_region.entry(&target.region).or_default();
                items.push(&job.resource);
                resources.push(Resource::clone(resource));
            }
            JobAction::ReportFailure(_) if !job.is_already_done() => stale.push(job.resource.key.clone()),
            _ => {}
        }
    }
    connections.retain(|region| by_region.contains_key(region)).await;
    known.retain(|region, _| by_region.contains_key(region));

    let mut checks = Vec::new();
    for (region, (items, resources)) in &by_region {
        let check =
            check_region_for_drift(connections, region, items, resources, known.get(*region).cloned());
        checks.push(tokio::time::timeout(DRIFT_CHECK_TIMEOUT, Box::pin(check)));
    }
    let results = join_all(checks).await;
    for ((region, (items, _)), result) in by_region.iter().zip(results) {
        match result.unwrap_or_else(|_| {
            Err(ReconcileFailure::unavailable(format!("timed out after {DRIFT_CHECK_TIMEOUT:?}")))
        }) {
            Ok((keys, settings)) => {
                stale.extend(keys);
                known.insert(RegionKey::clone(region), settings);
            }
            Err(failure) => {
                tracing::warn!("cannot check the resources of {region} for drift: {}", failure.message);
                // Report the outage only on the tenants. Updating every resource, at the start and the end of the
                // outage, would flood the API server.
                stale.extend(
                    items.iter().filter(|item| item.key.kind == Kind::Tenant).map(|item| item.key.clone()),
                );
            }
        }
    }
    stale
}

async fn check_region_for_drift(
    connections: &RegionConnectionCache,
    region: &RegionKey,
    items: &[&CachedResource],
    resources: &[Resource],
    previous_settings: Option<ClientSettings>,
) -> Result<(Vec<ResourceKey>, ClientSettings), ReconcileFailure> {
    let connection = connections.get(region).await?;
    let plans = connection.cluster.plan(resources).await;
    let has_accounts = items.iter().any(|item| item.key.kind == Kind::ServiceAccount);
    let keys = if has_accounts { connection.admin_client.list_api_keys().await? } else { Vec::new() };
    let key_ids: HashSet<String> = keys.into_iter().map(|key| key.id).collect();
    let have_settings_changed = previous_settings.as_ref() != Some(&connection.settings);

    let mut stale = Vec::new();
    for (item, plan) in items.iter().zip(plans) {
        let has_stale_secret = item.key.kind == Kind::ServiceAccount
            && (have_settings_changed || item.status.key_id.as_ref().is_some_and(|id| !key_ids.contains(id)));
        let has_drifted = match plan.map_err(ReconcileFailure::from) {
            Ok(change) => change.is_some() || !item.is_ready(),
            Err(failure) if failure.is_unavailable() => item.key.kind == Kind::Tenant,
            Err(failure) => item.ready_condition().is_none_or(|condition| condition.reason != failure.reason),
        };
        if has_drifted || has_stale_secret {
            stale.push(item.key.clone());
        }
    }
    Ok((stale, connection.settings.clone()))
}
