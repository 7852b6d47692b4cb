//! Implements `meridian export`, which writes the cluster's resources as Terraform configuration or YAML.

mod billing;
mod groups;
mod hcl;

use std::time::Duration;

use meridian_connect::target::ClusterConnectionFlags;
use meridian_sdk::residency::active_regions;
use meridian_sdk::v1::{RegionRetention, StreamPriority};
use meridian_sdk::{Admin, SdkError};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, suggest};
use meridian_types::TenantName;
use meridian_types::limits::BATCH_BYTES;
use meridian_types::settings::{CleanupPolicy, Labels, MaxMessageBytes, Setting};

use self::billing::add_billing;
use self::groups::add_group_resources;
use self::hcl::{HclDocument, HclValue, ResourceBlock};

/// Arguments for `meridian export`.
#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("format").required(true)))]
pub struct Args {
    /// Export Terraform configuration (HCL), with a resource and an import block for each tenant, stream, consumer
    /// group, work queue, service account, grant, rate card, organisation, budget, quota and configured link.
    #[arg(long, group = "format")]
    hcl: bool,
    /// Export YAML for `meridian apply` and the Kubernetes operator: tenants with their quotas, schemas, streams,
    /// consumer groups, work queues, service accounts and grants.
    #[arg(long, group = "format")]
    yaml: bool,
    /// Export only this tenant, with its streams, grants and quota.
    #[arg(long, value_name = "TENANT")]
    tenant: Option<TenantName>,
    /// Region that the Terraform provider or `meridian apply` connects to. In a multi-region cluster, region-scoped
    /// groups and queues are exported only with this flag.
    #[arg(long, value_name = "REGION")]
    region: Option<String>,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ClusterConnectionFlags,
}

pub async fn run(args: Args) -> CommandOutcome {
    if args.yaml {
        return meridian_apply::export(&args.connection, args.tenant, args.region, args.timeout).await;
    }
    let admin = args.connection.client(Vec::new(), args.timeout)?.admin();
    let is_tenant_selected =
        |tenant: &str| args.tenant.as_ref().is_none_or(|selected| selected.as_str() == tenant);
    let mut document = HclDocument::default();
    let mut tenants = admin.list_tenants().await?;
    tenants.retain(|tenant| is_tenant_selected(&tenant.name));
    if let (Some(tenant), []) = (&args.tenant, &tenants[..]) {
        return Err(CommandFailure::bad_input(format!(
            "tenant {tenant} does not exist, or you have no permissions in it"
        )));
    }
    // Skip the built-in tenants, which Terraform must never delete.
    let is_user_created =
        |name: &str| name != TenantName::default().as_str() && name != TenantName::system().as_str();
    for tenant in tenants.iter().filter(|tenant| is_user_created(&tenant.name)) {
        let (name, kafka) = (tenant.name.as_str(), tenant.kafka_defaults.unwrap_or_default());
        let survival = tenant.survival.clone().unwrap_or_default();
        let block = ResourceBlock::new()
            .with_attribute("name", HclValue::text(name))
            .with_optional("regions", hcl_list_or_unset(active_regions(&tenant.regions)))
            .with_optional("survive", tenant.survival.is_some().then(|| HclValue::text("region")))
            .with_optional("preferred_regions", hcl_list_or_unset(survival.preferred_regions))
            .with_optional("excluded_streams", hcl_list_or_unset(survival.excluded_streams))
            .with_optional("kafka_home_topics", hcl_true_or_unset(kafka.home_topics))
            .with_optional("kafka_ordered_topics", hcl_true_or_unset(kafka.ordered_topics))
            .with_optional("kafka_automatic_failover", hcl_true_or_unset(kafka.automatic_failover))
            .with_optional("kafka_global_groups", hcl_true_or_unset(kafka.global_groups));
        document.add("meridian_tenant", name, name, block);
    }
    if tenants.iter().any(|tenant| !is_user_created(&tenant.name) && tenant.kafka_defaults.is_some()) {
        eprintln!(
            "meridian: skipped the Kafka defaults of the built-in tenant default; set them with `meridian tenant update`"
        );
    }
    if tenants.iter().any(|tenant| !is_user_created(&tenant.name) && tenant.survival.is_some()) {
        eprintln!(
            "meridian: skipped `survive` of the built-in tenant default; to manage it, import the tenant as a meridian_tenant"
        );
    }
    let is_single_region = admin.topology().await?.regions.len() == 1;
    let mut all_groups_exported = true;
    for tenant in tenants.iter().filter(|tenant| tenant.name != TenantName::system().as_str()) {
        let tenant = TenantName::new(tenant.name.as_str())
            .map_err(|error| CommandFailure::bad_input(error.to_string()))?;
        let admin = match &args.region {
            Some(region) => region_admin_client(&args, region, &tenant).await?,
            None => args.connection.tenant_client(tenant.clone(), args.timeout)?.admin(),
        };
        add_stream_resources(&mut document, &tenant, &admin).await?;
        all_groups_exported &=
            add_group_resources(&mut document, &tenant, &admin, is_single_region || args.region.is_some())
                .await?;
    }
    if !all_groups_exported {
        eprintln!(
            "meridian: skipped regional consumer groups and work queues; to export them, set --region to \
             the region that your Terraform provider connects to"
        );
    }
    if args.tenant.is_none() {
        add_link_resources(&mut document, &admin).await?;
        let home_tenants = match admin.list_home_tenants().await {
            // Older nodes do not support home tenants (a principal's default tenant).
            Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Vec::new(),
            home_tenants => home_tenants?,
        };
        for account in admin.list_service_accounts().await? {
            let home_tenant = home_tenants
                .iter()
                .find(|home_tenant| home_tenant.principal == account.name && !home_tenant.automatic);
            let home_tenant = home_tenant.map(|home_tenant| {
                document.reference_or_literal(
                    "meridian_tenant",
                    &home_tenant.tenant,
                    "name",
                    &home_tenant.tenant,
                    "",
                )
            });
            let name = account.name.trim_start_matches("service:");
            let description = (!account.description.is_empty()).then(|| HclValue::text(&account.description));
            let block = ResourceBlock::new()
                .with_attribute("name", HclValue::text(name))
                .with_optional("description", description)
                .with_optional("home_tenant", home_tenant);
            document.add("meridian_service_account", name, name, block);
        }
    }
    for grant in admin.list_grants().await? {
        let (principal, role, resource) = (&grant.principal, &grant.role, &grant.resource);
        if args.tenant.is_some()
            && !resource.split_once('/').is_some_and(|(tenant, _)| is_tenant_selected(tenant))
        {
            continue;
        }
        let account = principal.trim_start_matches("service:");
        let principal_ref =
            document.reference_or_literal("meridian_service_account", account, "principal", principal, "");
        let (tenant, resource_suffix) = resource.split_at(resource.find('/').unwrap_or(resource.len()));
        let resource_ref =
            document.reference_or_literal("meridian_tenant", tenant, "name", tenant, resource_suffix);
        let block = ResourceBlock::new()
            .with_attribute("principal", principal_ref)
            .with_attribute("role", HclValue::text(role))
            .with_attribute("resource", resource_ref);
        let name = format!("{}_{role}_{resource}", principal.trim_start_matches("service:"));
        document.add("meridian_grant", &name, &format!("{principal} {role} {resource}"), block);
    }
    add_billing(&mut document, args.tenant.as_ref(), &admin).await?;
    output::print_text(&document.into_text())?;
    Ok(CommandExitCode::Ok)
}

/// Returns an admin client for `tenant` in the named region.
async fn region_admin_client(args: &Args, name: &str, tenant: &TenantName) -> Result<Admin, CommandFailure> {
    let regions = args.connection.tenant_region_clients(tenant.clone(), args.timeout).await?;
    let names: Vec<&str> = regions.iter().map(|region| region.name.as_str()).collect();
    let unknown_region_error = suggest::unknown_region_error(name, &names);
    regions
        .into_iter()
        .find(|region| region.name == name)
        .map(|region| region.admin)
        .ok_or(unknown_region_error)
}

/// Converts a limit to its Terraform value, in which -1 means unlimited.
fn to_terraform_limit(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(-1)
}

/// Returns the value of an attribute whose default is false.
fn hcl_true_or_unset(value: bool) -> Option<HclValue> {
    value.then_some(HclValue::Bool(true))
}

/// Returns the value of a list attribute, which is omitted if it is empty.
fn hcl_list_or_unset(names: Vec<String>) -> Option<HclValue> {
    (!names.is_empty()).then(|| HclValue::List(names.into_iter().map(HclValue::Text).collect()))
}

/// Adds the links that have a limit or compression. Pauses are temporary, so they are not exported.
async fn add_link_resources(document: &mut HclDocument, admin: &Admin) -> Result<(), CommandFailure> {
    let links = match admin.list_links().await {
        // Older nodes do not support link settings.
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Vec::new(),
        links => links?,
    };
    for link in links.iter().filter(|link| link.max_bytes_per_second.is_some() || link.compression) {
        let (from, to) = (&link.origin, &link.region);
        let limit = link.max_bytes_per_second.map(|limit| i64::try_from(limit).unwrap_or(i64::MAX));
        let block = ResourceBlock::new()
            .with_attribute("from", HclValue::text(from))
            .with_attribute("to", HclValue::text(to))
            .with_optional("max_bytes_per_second", limit.map(HclValue::Number))
            .with_optional("compression", hcl_true_or_unset(link.compression));
        document.add("meridian_link", &format!("{from}_to_{to}"), &format!("{from}/{to}"), block);
    }
    Ok(())
}

fn retention_limits(retention: &RegionRetention) -> Vec<(&'static str, i64)> {
    let bounds = [("retention_ms", retention.retention_ms), ("retention_bytes", retention.retention_bytes)];
    bounds.into_iter().filter_map(|(name, value)| Some((name, to_terraform_limit(value?)))).collect()
}

/// Removes the label that stores setting `S`, and returns the setting.
///
/// Returns `None` and keeps the label if the Terraform attribute would format the value differently, so that Terraform
/// plans no change after the import.
fn take_setting_from_labels<S: Setting>(labels: &mut Labels, is_allowed: impl Fn(&S) -> bool) -> Option<S> {
    let setting =
        S::get(labels).filter(|setting| is_allowed(setting) && labels[S::LABEL] == setting.to_string())?;
    labels.remove(S::LABEL);
    Some(setting)
}

async fn add_stream_resources(
    document: &mut HclDocument,
    tenant: &TenantName,
    admin: &Admin,
) -> Result<(), CommandFailure> {
    for stream in admin.list_streams().await? {
        let name = stream.name.unwrap_or_default().stream;
        let settings = stream.settings.unwrap_or_default();
        let priority = match settings.priority() {
            StreamPriority::Low => Some("low"),
            StreamPriority::High => Some("high"),
            StreamPriority::Normal | StreamPriority::Unspecified => None,
        };
        let global_order = settings.home.as_ref().is_some_and(|home| home.global_order);
        // `terraform import` sets no other home attribute for an ordered stream, or if the home is the tenant's.
        let fails_over_with_tenant = stream.home.is_some_and(|home| home.fails_over_with_tenant);
        let home = settings.home.filter(|_| !global_order && !fails_over_with_tenant);
        let automatic_failover = home.as_ref().is_some_and(|home| home.automatic_failover);
        let mut labels = settings.labels;
        // `terraform import` sets `labels` if the stream has any label. Write the attribute in that case, even if no
        // label remains after the settings are extracted.
        let has_labels = !labels.is_empty();
        let max_bytes = take_setting_from_labels(&mut labels, |bytes: &MaxMessageBytes| {
            (1..=BATCH_BYTES as u64).contains(&bytes.0)
        });
        let cleanup_policy = take_setting_from_labels(&mut labels, |_: &CleanupPolicy| true);
        let regions: Vec<_> = settings
            .region_retention
            .iter()
            .map(|(name, retention)| (name.clone(), retention_limits(retention)))
            .collect();
        let tenant_ref =
            document.reference_or_literal("meridian_tenant", tenant.as_str(), "name", tenant.as_str(), "");
        let block = ResourceBlock::new()
            .with_attribute("tenant", tenant_ref)
            .with_attribute("name", HclValue::text(&name))
            .with_attribute("partitions", HclValue::Number(settings.partitions.into()))
            .with_optional(
                "retention_ms",
                settings.retention_ms.map(to_terraform_limit).map(HclValue::Number),
            )
            .with_optional(
                "retention_bytes",
                settings.retention_bytes.map(to_terraform_limit).map(HclValue::Number),
            )
            .with_optional(
                "min_regions",
                (settings.min_regions > 0).then_some(HclValue::Number(settings.min_regions.into())),
            )
            .with_optional("regions", settings.regions.and_then(|regions| hcl_list_or_unset(regions.names)))
            .with_optional("order", global_order.then(|| HclValue::text("global")))
            .with_optional("home_region", home.map(|home| HclValue::Text(home.region)))
            .with_optional("automatic_failover", hcl_true_or_unset(automatic_failover))
            .with_optional("priority", priority.map(HclValue::text))
            .with_optional(
                "max_message_bytes",
                max_bytes.map(|bytes| HclValue::Number(to_terraform_limit(bytes.0))),
            )
            .with_optional(
                "cleanup_policy",
                cleanup_policy.map(|cleanup_policy| HclValue::Text(cleanup_policy.to_string())),
            )
            .with_optional("deletion_protection", settings.deletion_protection.map(HclValue::Bool))
            .with_optional("labels", has_labels.then(|| HclValue::Map(labels.into_iter().collect())))
            .with_optional(
                "region_retention",
                (!regions.is_empty()).then_some(HclValue::NumericFieldsByName(regions)),
            );
        let resource_name =
            if *tenant == TenantName::default() { name.clone() } else { format!("{tenant}_{name}") };
        document.add("meridian_stream", &resource_name, &format!("{tenant}/{name}"), block);
    }
    Ok(())
}
