//! Restore rules for tenants that survive the loss of a region.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_sdk::residency::active_regions;
use meridian_sdk::{Client, SdkError, v1};

use crate::BackupError;
use crate::clients::tenant_client;
use crate::manifest::Manifest;

/// Gives a missing stream the home that it gets if its tenant survives the loss of a region. The error is the reason why
/// the stream cannot be restored here.
pub(crate) fn adapt_new_stream(
    tenants: &[v1::Tenant],
    tenant: &str,
    local_region: &str,
    unreachable_regions: &BTreeSet<String>,
    settings: &mut v1::StreamSettings,
) -> Result<(), String> {
    let status = tenants.iter().find(|row| row.name == tenant).and_then(|row| row.survival_status.as_ref());
    let Some(v1::SurvivalStatus { home, .. }) = status else { return Ok(()) };
    let has_regions = settings.regions.as_ref().is_some_and(|regions| !regions.names.is_empty());
    match (has_regions, settings.dead_letters_of.is_empty()) {
        (true, true) => Err(format!(
            "the stream has regions of its own, but its tenant has --survive region; first run `meridian tenant update \
             {tenant} --survive none`"
        )),
        // The dead letters of an excluded stream are excluded too.
        (true, false) => Ok(()),
        (false, _) if unreachable_regions.contains(home) => Err(format!(
            "the tenant's home is region {home}, which is unreachable; wait until `meridian tenant list` shows another \
             home, and restore the stream there"
        )),
        (false, _) if home != local_region => Err(format!(
            "the tenant's home is region {home}; restore the stream with --region {home}, or first run `meridian tenant \
             update {tenant} --home {local_region}`"
        )),
        (false, true) if settings.home.is_none() => {
            settings.home = Some(v1::HomeSettings {
                region: home.clone(),
                automatic_failover: true,
                global_order: false,
            });
            Ok(())
        }
        (false, _) => Ok(()),
    }
}

/// Restores the setting of each tenant that has none in the cluster, without the regions and streams that the cluster
/// lacks. Returns a message for each rejection.
pub(crate) async fn restore_survival(
    client: &Client,
    manifest: &Manifest,
    idle_timeout: Duration,
) -> Result<Vec<String>, BackupError> {
    let (admin, mut rejections) = (client.admin(), Vec::new());
    if manifest.tenant_settings.values().all(|saved| saved.0.survival.is_none()) {
        return Ok(rejections);
    }
    let topology = admin.topology().await?;
    for tenant in admin.list_tenants().await? {
        let name = &tenant.name;
        let saved = manifest.tenant_settings.get(name).filter(|_| tenant.survival.is_none());
        let Some(mut survival) = saved.and_then(|saved| saved.0.survival.clone()) else { continue };
        let mut regions = active_regions(&tenant.regions);
        if regions.is_empty() {
            regions.extend(topology.nodes.iter().map(|node| node.region.clone()));
        }
        let streams = tenant_client(client, name, idle_timeout)?.admin().list_streams().await?;
        let streams: BTreeSet<String> =
            streams.into_iter().filter_map(|row| Some(row.name?.stream)).collect();
        survival.preferred_regions.retain(|region| regions.contains(region));
        survival.excluded_streams.retain(|stream| streams.contains(stream));
        // The homes stay in this region, so that the restore can be repeated here.
        let home = regions.into_iter().find(|region| *region == topology.region).unwrap_or_default();
        match admin
            .set_survival(v1::SetSurvivalRequest { tenant: name.clone(), survival: Some(survival), home })
            .await
        {
            Ok(_) => {}
            Err(SdkError::Refused(reason)) => {
                rejections.push(format!("cannot restore --survive region for tenant {name}: {reason}"))
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(rejections)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_stream_is_restored_in_its_tenants_home() {
        let survival_status = Some(v1::SurvivalStatus { home: "us".into(), ..Default::default() });
        let tenants = [v1::Tenant { name: "shop".into(), survival_status, ..Default::default() }];
        let mut settings = v1::StreamSettings::default();
        let adapt = |tenant, region, down: &[&str], settings: &mut v1::StreamSettings| {
            adapt_new_stream(
                &tenants,
                tenant,
                region,
                &down.iter().map(ToString::to_string).collect(),
                settings,
            )
        };
        assert!(adapt("lab", "eu", &[], &mut settings).is_ok() && settings.home.is_none());
        assert!(adapt("shop", "eu", &[], &mut settings).unwrap_err().contains("--region us"));
        assert!(
            adapt("shop", "eu", &["us"], &mut settings).unwrap_err().contains("us, which is unreachable")
        );
        assert!(adapt("shop", "us", &["eu"], &mut settings).is_ok() && settings.home.is_some());
        settings.regions = Some(v1::StreamRegions { names: vec!["us".into()] });
        assert!(adapt("shop", "us", &[], &mut settings).unwrap_err().contains("--survive none"));
    }
}
