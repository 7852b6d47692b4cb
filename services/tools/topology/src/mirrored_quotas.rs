//! Warns about the tenants whose `--mirrored` quota a new region would use up by copying their history.

use std::time::Duration;

use meridian_sdk::residency::is_stored_in;
use meridian_sdk::{Client, ClientOptions, SdkError, v1};
use meridian_terminal::human;
use meridian_types::TenantName;

/// Prints a warning for each tenant that is at risk. A failed check is only a warning too.
pub(crate) async fn warn(client: &Client, region: &str, timeout: Duration) {
    let quotas = match client.admin().list_quotas(v1::ListQuotasRequest::default()).await {
        Ok(response) => response.quotas,
        Err(error) => {
            eprintln!("warning: cannot check the tenants' --mirrored quotas: {error}");
            return;
        }
    };
    for standing in &quotas {
        let Some((tenant, remaining_bytes)) = remaining_quota(standing) else { continue };
        match history_bytes(client, tenant, region, timeout).await {
            Ok(bytes) if bytes > 0 && bytes >= remaining_bytes => eprintln!(
                "warning: region {region} will copy up to {} of tenant {tenant}, which has {} of its --mirrored \
                 quota left this month. The tenant cannot publish once the quota is used up; raise it with \
                 `meridian quota set --tenant {tenant} --mirrored SIZE`",
                human::bytes(bytes),
                human::bytes(remaining_bytes)
            ),
            Ok(_) => {}
            Err(error) => eprintln!(
                "warning: cannot check whether the history of tenant {tenant} fits in its --mirrored quota: {error}"
            ),
        }
    }
}

/// Returns the tenant and the bytes that it may still mirror this month, or `None` if the quota has no such limit.
fn remaining_quota(standing: &v1::QuotaStanding) -> Option<(&str, u64)> {
    let quota = standing.quota.as_ref()?;
    let used_bytes = standing.used.as_ref().and_then(|used| used.mirrored_bytes).unwrap_or(0);
    Some((quota.tenant.as_str(), quota.mirrored_bytes?.saturating_sub(used_bytes)))
}

/// Returns the bytes that the contacted region stores of the tenant's streams that `region` will copy.
async fn history_bytes(
    client: &Client,
    tenant: &str,
    region: &str,
    timeout: Duration,
) -> Result<u64, SdkError> {
    let tenant = TenantName::new(tenant).map_err(SdkError::from)?;
    let options = ClientOptions { tenant, retry_for: timeout, ..ClientOptions::default() };
    let admin = client.with_options(options)?.admin();
    let mut bytes = 0;
    for stream in admin.list_streams().await? {
        if let Some(name) = stream.name.as_ref().filter(|_| is_stored_in(&stream.regions, region)) {
            let lanes = admin.retention(&name.stream, None).await?.lanes;
            bytes += lanes.iter().map(|lane| lane.bytes).sum::<u64>();
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_quota_is_the_limit_minus_the_usage() {
        let quota = |mirrored_bytes: Option<u64>| {
            Some(v1::Quota { tenant: "shop".into(), mirrored_bytes, ..Default::default() })
        };
        for (limit, used, expected) in [
            (Some(10), Some(3), Some(("shop", 7))),
            (Some(10), Some(12), Some(("shop", 0))),
            (Some(10), None, Some(("shop", 10))),
            (None, None, None),
        ] {
            let standing = v1::QuotaStanding { quota: quota(limit), used: quota(used), reached: Vec::new() };
            assert_eq!(remaining_quota(&standing), expected);
        }
    }
}
