//! Names the tenants that can lose acknowledged writes despite `--survive region`, before a region's data is abandoned.

use std::time::Duration;

use meridian_sdk::{Client, v1};

const MAX_LIST_TIME: Duration = Duration::from_secs(5);

/// Prints the warnings to standard error. Never fails, because a repair must not depend on the list of tenants.
pub(crate) async fn warn_of_tenants_at_risk(client: &Client, region: &str, command_timeout: Duration) {
    let (admin, timeout) = (client.admin(), MAX_LIST_TIME.min(command_timeout / 3));
    let Ok(Ok(tenants)) = tokio::time::timeout(timeout, Box::pin(admin.list_tenants())).await else {
        eprintln!(
            "warning: cannot check whether region {region} is the home of an out-of-sync tenant; run `meridian \
             tenant list` in another region"
        );
        return;
    };
    for tenant in tenants.iter().filter(|tenant| is_at_risk(tenant, region)) {
        eprintln!(
            "warning: tenant {} has --survive region, but is out of sync, and its home is region {region}. It loses \
             any acknowledged writes that only the abandoned nodes store; to keep them, restart those nodes instead",
            tenant.name
        );
    }
}

fn is_at_risk(tenant: &v1::Tenant, region: &str) -> bool {
    tenant.survival_status.as_ref().is_some_and(|status| status.home == region && !status.in_sync)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_out_of_sync_home_loses_acknowledged_writes() {
        let tenant = |home: &str, in_sync| v1::Tenant {
            survival_status: Some(v1::SurvivalStatus { home: home.into(), in_sync, ..Default::default() }),
            ..Default::default()
        };
        let tenants = [tenant("us", false), tenant("us", true), tenant("eu", false), v1::Tenant::default()];
        assert_eq!(tenants.map(|tenant| is_at_risk(&tenant, "us")), [true, false, false, false]);
    }
}
