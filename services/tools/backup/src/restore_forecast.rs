//! Predicts the failures that executing a plan would meet in the cluster's current state, for a dry run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_sdk::{Client, Reason, SdkError, v1};
use meridian_types::limits::event_bytes;

use super::copies::find_missing_copies;
use super::{RestorePlan, StreamRestorePlan, StreamRestoreState};
use crate::BackupError;
use crate::billing::BillingTarget;
use crate::clients::tenant_client;
use crate::cluster_settings::find_paused_link;
use crate::cut_reader::{any_event, summarise_cut};
use crate::groups::ExistingGroupPolicy;
use crate::manifest::StreamEntry;

/// Returns the clients of the regions that respond, so that nothing else waits for the others. If the cluster lacks the
/// region in which the backup was taken, `client` takes its place.
pub(super) async fn reachable_region_clients(
    plan: &RestorePlan,
    client: &Client,
    regions: &BTreeMap<String, Client>,
) -> BTreeMap<String, Client> {
    let mut regions = regions.clone();
    regions.entry(plan.manifest.region.clone()).or_insert_with(|| client.clone());
    let probes = regions.into_iter().map(|(region, client)| async move {
        let result = Box::pin(client.admin().topology()).await;
        result.is_ok().then_some((region, client))
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// Returns a message for each rejection that the plan does not list itself. Takes the same clients as `execute_restore`.
///
/// # Errors
/// [`BackupError`] if the backup or the cluster cannot be read.
pub async fn forecast_rejections(
    plan: &RestorePlan,
    client: &Client,
    regions: &BTreeMap<String, Client>,
    idle_timeout: Duration,
) -> Result<Vec<String>, BackupError> {
    let regions = Box::pin(reachable_region_clients(plan, client, regions)).await;
    let topology = Box::pin(client.admin().topology()).await?;
    let mut messages = Box::pin(forecast_quotas(plan, client, idle_timeout)).await?;
    for (stream, entry) in plan.streams.iter().zip(&plan.manifest.streams) {
        if !stream.state.is_restorable() {
            continue;
        }
        let (name, local) = (
            format!("{}/{}", stream.tenant, stream.name),
            tenant_client(client, &stream.tenant, idle_timeout)?,
        );
        if Box::pin(has_oversized_event(plan, &local, stream, entry)).await? {
            messages.push(format!("cannot restore {name}: an event exceeds its size limit, and raising that needs the manage-streams permission"));
        }
        if stream.state == StreamRestoreState::FullyRestored {
            messages.extend(Box::pin(find_missing_copies(&local, stream, Duration::ZERO)).await?);
        }
        let origins = stream.written_regions(entry, &topology);
        for group in &entry.groups {
            let obstacle = if group.settings().scope() == v1::GroupScope::Global {
                Box::pin(find_group_obstacle(&local, stream, &group.name, None)).await?
            } else if let Some(regional) = regions.get(&group.region) {
                let regional = tenant_client(regional, &stream.tenant, idle_timeout)?;
                let pause = find_paused_link(&plan.own_links, &origins, &group.region);
                Box::pin(find_group_obstacle(&regional, stream, &group.name, pause)).await?
            } else {
                Some(format!("the cluster has no reachable nodes in region {}", group.region))
            };
            messages.extend(
                obstacle.map(|reason| format!("cannot restore group {} of {name}: {reason}", group.name)),
            );
        }
    }
    messages.extend(Box::pin(forecast_billing(plan, client)).await?);
    for entry in plan.manifest.audit_logs() {
        let damage = summarise_cut(&plan.archive, entry, None).await?.damage;
        messages.extend(damage.map(|reason| format!("cannot restore the audit log: {reason}")));
    }
    for v1::LinkSettings { origin, region, paused, .. } in &plan.manifest.cluster_settings.links {
        if *paused && !regions.contains_key(region) {
            messages.push(format!(
                "cannot restore the paused link from {origin} to {region}: region {region} is unreachable"
            ));
        }
    }
    Ok(messages)
}

/// Placed batches are exempt from the size limit, and a merge raises it if the credentials allow that.
async fn has_oversized_event(
    plan: &RestorePlan,
    client: &Client,
    stream: &StreamRestorePlan,
    entry: &StreamEntry,
) -> Result<bool, BackupError> {
    let resource = format!("{}/{}", stream.tenant, stream.name);
    let Some(settings) = &stream.existing_settings else { return Ok(false) };
    let limit = event_bytes(&settings.labels);
    Ok(stream.exact.is_none()
        && stream.state.needs_events()
        && !Box::pin(client.admin().check_access(None, "manage-streams", &resource)).await?.allowed
        && any_event(&plan.archive, entry, |event| event.payload_bytes() > limit).await?)
}

/// `pause` describes a paused link that keeps the stream's events from the group's region.
async fn find_group_obstacle(
    client: &Client,
    stream: &StreamRestorePlan,
    group: &str,
    pause: Option<String>,
) -> Result<Option<String>, BackupError> {
    if stream.state == StreamRestoreState::Missing || (stream.state.needs_events() && pause.is_some()) {
        return Ok(pause);
    }
    match Box::pin(client.admin().get_group(&stream.name, group)).await {
        Ok(group)
            if group.members.is_empty() || stream.existing_group_policy() == ExistingGroupPolicy::Keep =>
        {
            Ok(None)
        }
        Ok(_) => Ok(Some("the group has active members; stop them".to_owned())),
        Err(SdkError::Refused(error)) if error.reason == Reason::GroupNotFound => Ok(pause),
        Err(SdkError::Refused(error)) => Ok(Some(error.to_string())),
        Err(error) => Err(error.into()),
    }
}

/// Lists the quotas that the credentials can see, with their usage.
pub(super) async fn list_quotas(client: &Client) -> Result<Vec<v1::QuotaStanding>, SdkError> {
    match Box::pin(client.admin().list_quotas(v1::ListQuotasRequest::default())).await {
        Err(SdkError::Refused(_)) => Ok(Vec::new()),
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Ok(Vec::new()),
        result => result.map(|response| response.quotas),
    }
}

/// Checks the new streams against the quotas that the cluster already has.
async fn forecast_quotas(
    plan: &RestorePlan,
    client: &Client,
    idle_timeout: Duration,
) -> Result<Vec<String>, BackupError> {
    let mut messages = Vec::new();
    for standing in Box::pin(list_quotas(client)).await? {
        let Some(quota) = standing.quota else { continue };
        let new_streams = plan
            .streams
            .iter()
            .filter(|stream| stream.tenant == quota.tenant && stream.state == StreamRestoreState::Missing);
        let mut partitions: Vec<u64> =
            new_streams.map(|stream| u64::from(stream.settings.partitions)).collect();
        if partitions.is_empty() {
            continue;
        }
        let existing =
            Box::pin(tenant_client(client, &quota.tenant, idle_timeout)?.admin().list_streams()).await?;
        partitions
            .extend(existing.into_iter().map(|row| u64::from(row.settings.unwrap_or_default().partitions)));
        for (noun, limit, total) in [
            ("streams", quota.streams, partitions.len() as u64),
            ("partitions", quota.partitions, partitions.iter().sum::<u64>()),
        ] {
            if let Some(limit) = limit.filter(|limit| total > *limit) {
                messages.push(format!("the restore would stop at tenant {}: it needs {total} {noun}, but has a quota of {limit}; raise it with `meridian quota set`", quota.tenant));
            }
        }
    }
    Ok(messages)
}

async fn forecast_billing(plan: &RestorePlan, client: &Client) -> Result<Vec<String>, BackupError> {
    let (admin, Some(terms)) = (client.admin(), &plan.manifest.billing_config) else { return Ok(Vec::new()) };
    let counts = plan.billing_counts;
    let needs_role = counts.begins_metering || counts.rate_cards + counts.organisations + counts.quotas > 0;
    if !needs_role && counts.budgets == 0 {
        return Ok(Vec::new());
    }
    if !Box::pin(admin.check_access(None, "manage-billing", "cluster")).await?.allowed {
        if !needs_role {
            let caller = Box::pin(admin.who_am_i()).await?;
            let organisations = Box::pin(admin.list_organisations()).await?;
            return Ok(terms.denied_budgets(&caller, &organisations));
        }
        return Ok(vec![
            "cannot restore the billing settings: that needs the billing or owner role on the cluster"
                .to_owned(),
        ]);
    }
    let mut tenants: BTreeSet<String> =
        Box::pin(admin.list_tenants()).await?.into_iter().map(|tenant| tenant.name).collect();
    tenants.extend(plan.manifest.tenants.iter().cloned());
    let mut service_accounts = None;
    if Box::pin(admin.check_access(None, "manage-access", "cluster")).await?.allowed {
        let existing = Box::pin(admin.list_service_accounts()).await?.into_iter().map(|account| account.name);
        let restored = plan
            .manifest
            .access_control
            .iter()
            .flat_map(|access| access.service_account_descriptions.keys().cloned());
        service_accounts = Some(existing.chain(restored).collect());
    }
    let organisations = Box::pin(admin.list_organisations()).await?;
    Ok(terms.expected_rejections(&BillingTarget { tenants, service_accounts, organisations }))
}
