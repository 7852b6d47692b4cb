//! The arguments of `meridian export`, which writes the cluster's resources as Terraform configuration or YAML.

use std::time::Duration;

use meridian_apply::ExportFormat;
use meridian_connect::target::ClusterConnectionFlags;
use meridian_terminal::exit::CommandOutcome;
use meridian_terminal::human;
use meridian_types::TenantName;

/// Arguments for `meridian export`.
#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("format").required(true)))]
pub struct Args {
    /// Export Terraform configuration (HCL), with a resource and an import block for each tenant, schema, schema
    /// config, stream, contract, consumer group, work queue, service account, grant, rate card, organisation, budget,
    /// quota and configured link.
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
    let format = if args.yaml { ExportFormat::Yaml } else { ExportFormat::Terraform };
    meridian_apply::export(&args.connection, format, args.tenant, args.region, args.timeout).await
}
