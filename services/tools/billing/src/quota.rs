//! Implements `meridian quota`, which limits the usage of a tenant or a principal.

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use meridian_sdk::{Admin, v1};
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output::{self, TextPage};
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{announce, human, table};
use serde_json::{Map, Value, json};

use super::common::{
    ConnectionArgs, IgnoreNotFoundArgs, ResourceName, add_name_suggestions, not_found_error, to_failure,
};

/// Subcommands of `meridian quota`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Set limits for a tenant or a principal. Limits that you omit are unchanged. The value `none` removes a limit;
    /// the value 0 blocks all use.
    Set(SetQuotaArgs),
    /// List the quotas you can access, with their current usage.
    List(ListQuotasArgs),
    /// Remove all limits of a tenant or a principal.
    Delete(DeleteQuotaArgs),
}

/// The tenant or principal that a quota applies to.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct QuotaSubjectArgs {
    /// Tenant that the quota applies to. All clients of the tenant's streams share the quota.
    #[arg(long, value_name = "TENANT", value_parser = NonEmptyStringValueParser::new())]
    tenant: Option<String>,
    /// Principal that the quota applies to, across all tenants: user:NAME@example.com or service:NAME.
    #[arg(long, value_name = "PRINCIPAL", value_parser = NonEmptyStringValueParser::new())]
    principal: Option<String>,
}

/// A limit from the command line. `None` removes the limit.
#[derive(Clone, Copy, Debug)]
struct QuotaLimitArg(Option<u64>);

/// The limits to change. At least one is required.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct QuotaLimitArgs {
    /// Maximum bytes published per second in each region, such as 10MiB.
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| parse_size_limit(strip_per_second_suffix(text)))]
    ingress: Option<QuotaLimitArg>,
    /// Maximum bytes read per second in each region.
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| parse_size_limit(strip_per_second_suffix(text)))]
    egress: Option<QuotaLimitArg>,
    /// Maximum requests per second in each region.
    #[arg(long, value_name = "NUMBER", value_parser = |text: &str| parse_count_limit(strip_per_second_suffix(text)))]
    requests: Option<QuotaLimitArg>,
    /// Maximum number of connections in each region.
    #[arg(long, value_name = "NUMBER", value_parser = parse_count_limit)]
    connections: Option<QuotaLimitArg>,
    /// Maximum number of streams in the tenant.
    #[arg(long, value_name = "NUMBER", value_parser = parse_count_limit)]
    streams: Option<QuotaLimitArg>,
    /// Maximum number of partitions across all of the tenant's streams.
    #[arg(long, value_name = "NUMBER", value_parser = parse_count_limit)]
    partitions: Option<QuotaLimitArg>,
    /// Maximum bytes stored for the tenant in each region. Setting this limit enables metering permanently.
    #[arg(long, value_name = "SIZE", value_parser = parse_size_limit)]
    stored: Option<QuotaLimitArg>,
    /// Maximum bytes that the tenant can mirror between regions per month. Setting this limit enables metering
    /// permanently.
    #[arg(long, value_name = "SIZE", value_parser = parse_size_limit)]
    mirrored: Option<QuotaLimitArg>,
}

/// Arguments for `quota set`.
#[derive(Debug, Args)]
pub struct SetQuotaArgs {
    #[command(flatten)]
    subject: QuotaSubjectArgs,
    #[command(flatten)]
    limits: QuotaLimitArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments for `quota list`.
#[derive(Debug, Args)]
pub struct ListQuotasArgs {
    /// List only the quota of this tenant.
    #[arg(long, value_name = "TENANT", conflicts_with = "principal")]
    tenant: Option<String>,
    /// List only the quota of this principal.
    #[arg(long, value_name = "PRINCIPAL")]
    principal: Option<String>,
    /// Show the usage in this region. Default: the region of the node that responds.
    #[arg(long, value_name = "REGION")]
    region: Option<String>,
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `quota delete`.
#[derive(Debug, Args)]
pub struct DeleteQuotaArgs {
    #[command(flatten)]
    subject: QuotaSubjectArgs,
    #[command(flatten)]
    ignore_not_found: IgnoreNotFoundArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

fn strip_per_second_suffix(text: &str) -> &str {
    text.strip_suffix("/s").unwrap_or(text)
}

fn parse_size_limit(text: &str) -> Result<QuotaLimitArg, String> {
    if text == "none" {
        return Ok(QuotaLimitArg(None));
    }
    human::parse_bytes(text)
        .map(|bytes| QuotaLimitArg(Some(bytes)))
        .map_err(|error| format!("{error}; use none to remove the limit"))
}

fn parse_count_limit(text: &str) -> Result<QuotaLimitArg, String> {
    if text == "none" {
        return Ok(QuotaLimitArg(None));
    }
    text.parse()
        .map(|number| QuotaLimitArg(Some(number)))
        .map_err(|_| format!("invalid limit {text:?}: expected a whole number, such as 100, or none"))
}

/// One limit of a quota, with its API field name, its command-line flag and its display format.
pub struct QuotaField {
    /// Field name in the gRPC API and in Terraform.
    pub api_name: &'static str,
    /// The limit, in the unit that `api_name` gives. `None` if unlimited.
    pub limit: Option<u64>,
    cli_flag: &'static str,
    formatter: fn(u64) -> String,
}

/// Returns every limit of `quota`, whether set or not.
pub fn quota_fields(quota: &v1::Quota) -> [QuotaField; 8] {
    let new_field = |api_name, limit, cli_flag, formatter: fn(u64) -> String| QuotaField {
        api_name,
        limit,
        cli_flag,
        formatter,
    };
    let format_byte_rate = |bytes| format!("{}/s", human::format_bytes(bytes));
    [
        new_field("ingress_bytes_per_second", quota.ingress_bytes_per_second, "ingress", format_byte_rate),
        new_field("egress_bytes_per_second", quota.egress_bytes_per_second, "egress", format_byte_rate),
        new_field("requests_per_second", quota.requests_per_second, "requests", |count| {
            format!("{}/s", human::format_count(count))
        }),
        new_field("connections", quota.connections, "connections", human::format_count),
        new_field("streams", quota.streams, "streams", human::format_count),
        new_field("partitions", quota.partitions, "partitions", human::format_count),
        new_field("stored_bytes", quota.stored_bytes, "stored", human::format_bytes),
        new_field("mirrored_bytes", quota.mirrored_bytes, "mirrored", human::format_bytes),
    ]
}

/// Returns the quota's subject, such as `tenant:shop` or a principal.
pub fn quota_subject_name(quota: &v1::Quota) -> String {
    if quota.tenant.is_empty() { quota.principal.clone() } else { format!("tenant:{}", quota.tenant) }
}

impl QuotaSubjectArgs {
    fn unlimited_quota(&self) -> v1::Quota {
        let (tenant, principal) =
            (self.tenant.clone().unwrap_or_default(), self.principal.clone().unwrap_or_default());
        v1::Quota { tenant, principal, ..Default::default() }
    }
}

impl QuotaLimitArgs {
    fn apply_to(&self, quota: v1::Quota) -> v1::Quota {
        let apply_limit_update =
            |update: Option<QuotaLimitArg>, old_limit| update.map_or(old_limit, |limit| limit.0);
        v1::Quota {
            ingress_bytes_per_second: apply_limit_update(self.ingress, quota.ingress_bytes_per_second),
            egress_bytes_per_second: apply_limit_update(self.egress, quota.egress_bytes_per_second),
            requests_per_second: apply_limit_update(self.requests, quota.requests_per_second),
            connections: apply_limit_update(self.connections, quota.connections),
            streams: apply_limit_update(self.streams, quota.streams),
            partitions: apply_limit_update(self.partitions, quota.partitions),
            stored_bytes: apply_limit_update(self.stored, quota.stored_bytes),
            mirrored_bytes: apply_limit_update(self.mirrored, quota.mirrored_bytes),
            ..quota
        }
    }
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Set(args) => set_quota(&args).await?,
        Command::List(ListQuotasArgs { tenant, principal, region, json, connection }) => {
            let admin =
                region.map_or_else(|| connection.admin(), |region| connection.admin_in_region(region))?;
            let response =
                fetch_quotas(&admin, &QuotaSubjectArgs { tenant, principal }.unlimited_quota()).await?;
            match json {
                true => response
                    .quotas
                    .iter()
                    .try_for_each(|row| output::print_json(&quota_to_json(row, &response.region)))?,
                false => output::print_text(render_quota_list(&response).as_str())?,
            }
        }
        Command::Delete(DeleteQuotaArgs { subject, ignore_not_found, connection, change }) => {
            let (admin, quota) = (connection.admin()?, subject.unlimited_quota());
            let subject = quota_subject_name(&quota);
            let deletion = change.run(&admin, Confirm::IfHarmful, async |admin| {
                if !delete_quota(admin, &quota).await? {
                    let quotas = fetch_quotas(admin, &v1::Quota::default())
                        .await
                        .map(|quotas| quotas.quotas)
                        .unwrap_or_default();
                    let subject_names: Vec<String> =
                        quotas.iter().filter_map(|row| row.quota.as_ref().map(quota_subject_name)).collect();
                    return ignore_not_found.handle_missing(not_found_error(
                        &format!("quota of {subject}"),
                        &subject,
                        &subject_names,
                        "quota",
                    ));
                }
                announce!("{}", describe_quota_limits(&quota));
                Ok(CommandExitCode::Ok)
            });
            return deletion.await;
        }
    }
    Ok(CommandExitCode::Ok)
}

/// Fetches the quota of the tenant or principal in `subject`, or all quotas if it names neither.
async fn fetch_quotas(admin: &Admin, subject: &v1::Quota) -> Result<v1::ListQuotasResponse, CommandFailure> {
    let request = v1::ListQuotasRequest {
        tenant: subject.tenant.clone(),
        principal: subject.principal.clone(),
        ..Default::default()
    };
    add_name_suggestions(admin, [ResourceName::Tenant(&subject.tenant)], admin.list_quotas(request).await)
        .await
}

async fn delete_quota(admin: &Admin, subject: &v1::Quota) -> Result<bool, CommandFailure> {
    let request =
        v1::DeleteQuotaRequest { tenant: subject.tenant.clone(), principal: subject.principal.clone() };
    admin.delete_quota(request).await.map_err(to_failure)
}

async fn set_quota(
    SetQuotaArgs { subject, limits, connection, change }: &SetQuotaArgs,
) -> Result<(), CommandFailure> {
    let (admin, unlimited_quota) = (connection.admin()?, subject.unlimited_quota());
    let existing_quota =
        fetch_quotas(&admin, &unlimited_quota).await?.quotas.into_iter().find_map(|row| row.quota);
    let quota = limits.apply_to(existing_quota.unwrap_or_else(|| unlimited_quota.clone()));
    let update = change.run(&admin, Confirm::IfHarmful, async |admin| {
        if quota == unlimited_quota {
            return delete_quota(admin, &quota).await;
        }
        let result = admin.put_quota(quota.clone()).await;
        add_name_suggestions(admin, [ResourceName::Tenant(&quota.tenant)], result).await
    });
    let is_changed = update.await?;
    eprintln!("{}{}", if is_changed { "" } else { "quota unchanged: " }, describe_quota_limits(&quota));
    Ok(())
}

fn describe_quota_limits(quota: &v1::Quota) -> String {
    let format_limit =
        |field: QuotaField| Some(format!("{} {}", field.cli_flag, (field.formatter)(field.limit?)));
    let limits: Vec<String> = quota_fields(quota).into_iter().filter_map(format_limit).collect();
    let subject = human::escape_control_chars(&quota_subject_name(quota));
    if limits.is_empty() {
        format!("{subject} has no limits")
    } else {
        format!("{subject} is limited to {}", limits.join(", "))
    }
}

fn render_quota_list(response: &v1::ListQuotasResponse) -> TextPage {
    let mut rows = Vec::new();
    for status in &response.quotas {
        let Some(quota) = &status.quota else { continue };
        for (field, used) in
            quota_fields(quota).into_iter().zip(quota_fields(&status.used.clone().unwrap_or_default()))
        {
            let Some(limit) = field.limit.map(field.formatter) else { continue };
            let status_label =
                if status.reached.iter().any(|name| name == field.api_name) { "reached" } else { "" };
            let usage_text = used.limit.map(field.formatter).unwrap_or_default();
            rows.push(vec![
                quota_subject_name(quota),
                field.cli_flag.to_owned(),
                limit,
                usage_text,
                status_label.to_owned(),
            ]);
        }
    }
    let usage_heading = format!("used in {}", response.region);
    table::table_page(
        &[Text("subject"), Text("quota"), Number("limit"), Number(&usage_heading), Text("state")],
        rows,
    )
}

fn quota_to_json(status: &v1::QuotaStanding, region: &str) -> Value {
    let to_json_map = |quota: &Option<v1::Quota>| -> Map<String, Value> {
        quota
            .iter()
            .flat_map(quota_fields)
            .filter_map(|field| Some((field.api_name.to_owned(), field.limit?.into())))
            .collect()
    };
    let v1::Quota { tenant, principal, .. } = status.quota.clone().unwrap_or_default();
    json!({
        "tenant": tenant, "principal": principal, "limits": to_json_map(&status.quota), "region": region, "used": to_json_map(&status.used),
        "reached": status.reached,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        set: SetQuotaArgs,
    }

    fn parse_set(args: &str) -> Result<SetQuotaArgs, clap::Error> {
        TestCli::try_parse_from(format!("set {args}").split(' ')).map(|cli| cli.set)
    }

    #[test]
    fn set_preserves_omitted_limits() {
        let set_args = parse_set("--tenant shop --ingress 10MiB/s --requests 1000 --streams 0").unwrap();
        let quota = set_args.limits.apply_to(set_args.subject.unlimited_quota());
        assert_eq!(
            describe_quota_limits(&quota),
            "tenant:shop is limited to ingress 10.0 MiB/s, requests 1,000/s, streams 0"
        );
        let quota = parse_set("--tenant shop --requests none --stored 1GB").unwrap().limits.apply_to(quota);
        let limits =
            [quota.ingress_bytes_per_second, quota.requests_per_second, quota.streams, quota.stored_bytes];
        assert_eq!(limits, [Some(10 << 20), None, Some(0), Some(1_000_000_000)]);
    }

    #[test]
    fn requires_one_subject_and_a_valid_limit() {
        for invalid_args in [
            "--tenant shop",
            "--streams 1",
            "--tenant= --streams 1",
            "--tenant a --principal user:b --streams 1",
            "--tenant a --streams 1k",
            "--tenant a --stored 1GiB/s",
        ] {
            assert!(parse_set(invalid_args).is_err(), "{invalid_args}");
        }
    }

    #[test]
    fn lists_each_limit_with_its_usage() {
        let quota = v1::Quota {
            principal: "service:etl".into(),
            egress_bytes_per_second: Some(2048),
            connections: Some(5),
            ..Default::default()
        };
        let quota_usage = v1::Quota { egress_bytes_per_second: Some(2000), ..Default::default() };
        let status = v1::QuotaStanding {
            quota: Some(quota),
            used: Some(quota_usage),
            reached: vec!["egress_bytes_per_second".into()],
        };
        assert_eq!(
            quota_to_json(&status, "us")["limits"],
            json!({ "egress_bytes_per_second": 2048, "connections": 5 })
        );
        let response =
            v1::ListQuotasResponse { quotas: vec![status], region: "us".into(), ..Default::default() };
        let expected_output = "\
SUBJECT      QUOTA            LIMIT  USED IN US  STATE
service:etl  egress       2.0 KiB/s   2.0 KiB/s  reached
service:etl  connections          5           -  -
";
        assert_eq!(render_quota_list(&response).as_str(), expected_output);
    }
}
