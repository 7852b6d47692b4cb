//! Observes the tenants that have `--survive region`, as their operator does.

use std::time::Duration;

use meridian_sdk::Admin;
use meridian_sdk::v1::SurvivalStatus;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;

pub const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
pub const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Shorter than most takeovers, which take a few round trips.
const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_millis(50);
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(8);
const LOST_REGION_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the command that switches the setting on.
pub fn survive_command(cluster: &Cluster, tenant: &str) -> String {
    let preferred = cluster.plan.preferred_regions.join(",");
    format!("tenant update {tenant} --survive region --prefer-regions {preferred}")
}

/// Returns one node's view of the tenants that have the setting.
pub async fn statuses(admin: &Admin) -> Option<Vec<SurvivalStatus>> {
    let tenants = timeout(STATUS_TIMEOUT, Box::pin(admin.list_tenants())).await.ok()?.ok()?;
    Some(tenants.into_iter().filter_map(|tenant| tenant.survival_status).collect())
}

/// Waits until `region` is taking over a tenant, or has just done so. Gives up after a while.
pub async fn wait_for_takeover(cluster: &Cluster, region: &str) {
    let admin = cluster.admin(region);
    let has_begun = |status: &SurvivalStatus| status.moving_to == region || status.home == region;
    let watch = async {
        while !statuses(&admin).await.unwrap_or_default().iter().any(has_begun) {
            sleep(TAKEOVER_POLL_INTERVAL).await;
        }
        cluster.count("step: struck during a takeover");
    };
    let _ = timeout(TAKEOVER_TIMEOUT, watch).await;
}

/// Returns whether a tenant may wait for the stopped `region`, because the only other region is out of sync.
pub async fn is_only_copy(cluster: &Cluster, region: &str, observer: &str) -> bool {
    let admin = cluster.admin(observer);
    let watch = async {
        loop {
            sleep(STATUS_POLL_INTERVAL).await;
            let Some(statuses) = statuses(&admin).await else { continue };
            if cluster.plan.regions == 2
                && statuses
                    .iter()
                    .any(|status| status.home == region && !status.in_sync && !status.awaits_majority)
            {
                return true;
            }
            if statuses.iter().all(|status| status.home != region && status.moving_to != region) {
                return false;
            }
        }
    };
    // If the failover never happens, the workloads report it.
    timeout(LOST_REGION_TIMEOUT, watch).await.unwrap_or(false)
}
