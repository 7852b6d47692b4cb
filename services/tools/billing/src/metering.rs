//! Implements `meridian billing`, which starts, inspects and reconciles usage metering.

use std::time::Duration;

use clap::{Args, Subcommand};
use meridian_rating::Month;
use meridian_sdk::v1;
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output::{self, TextPage};
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{announce, human, table, timestamp};
use serde_json::{Value, json};

use super::common::{ConnectionArgs, to_failure};
use super::text;

/// Subcommands of `meridian billing`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Enable usage metering permanently. Creating the first organisation also enables metering. Safe to repeat.
    #[command(visible_alias = "enable")]
    Start(StartMeteringArgs),
    /// Show whether metering is enabled, and the time up to which each region's usage is sealed (final).
    Status(MeteringStatusArgs),
    /// Cross-check the usage recorded by gateways, logs, mirrors and invoices. Exits with code 1 if a difference has no
    /// known cause.
    Reconcile(ReconcileUsageArgs),
}

/// Arguments for `billing start`.
#[derive(Debug, Args)]
pub struct StartMeteringArgs {
    /// Length of a metering window. Must be a whole number of seconds that divides evenly into one hour. Cannot be
    /// changed later. Default: 1h.
    #[arg(long, value_name = "TIME", value_parser = parse_window_length)]
    window: Option<Duration>,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments for `billing status`.
#[derive(Debug, Args)]
pub struct MeteringStatusArgs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Arguments for `billing reconcile`.
#[derive(Debug, Args)]
pub struct ReconcileUsageArgs {
    /// Month in UTC: YYYY-MM, `this` or `last`. Default: the current month.
    #[arg(long, value_name = "MONTH", value_parser = text::parse_month)]
    month: Option<Month>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Parses a metering window length of at least one second. Zero is rejected because the node would treat it as the
/// default length.
fn parse_window_length(text: &str) -> Result<Duration, String> {
    let window = human::parse_duration(text)?;
    if window < Duration::from_secs(1) {
        Err("the window must be at least 1s".to_owned())
    } else {
        Ok(window)
    }
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Start(args) => start_metering(&args).await,
        Command::Status(MeteringStatusArgs { json, connection }) => {
            let status = connection.admin()?.metering().await.map_err(to_failure)?;
            if json {
                output::print_json(&metering_status_json(&status))
            } else {
                output::print_text(render_metering_status(&status).as_str())
            }?;
            Ok(CommandExitCode::Ok)
        }
        Command::Reconcile(ReconcileUsageArgs { month, json, connection }) => {
            let report = connection
                .admin()?
                .reconciliation(&text::format_month_param(month))
                .await
                .map_err(to_failure)?;
            if json {
                output::print_json(&reconciliation_json(&report))
            } else {
                output::print_text(render_reconciliation(&report).as_str())
            }?;
            Ok(if reconciliation_alarm_count(&report) == 0 {
                CommandExitCode::Ok
            } else {
                CommandExitCode::CheckFailed
            })
        }
    }
}

async fn start_metering(args: &StartMeteringArgs) -> CommandOutcome {
    let admin = args.connection.admin()?;
    let existing = admin.metering().await.map_err(to_failure)?.metering;
    let confirm = Confirm::UnlessHarmless("enable usage metering permanently?".to_owned());
    let start = args.change.run(&admin, confirm, async |admin| {
        let (metering, is_new) = match existing {
            Some(metering) => (metering, false),
            None => {
                let response =
                    admin.start_metering(args.window.unwrap_or_default()).await.map_err(to_failure)?;
                (response.metering.unwrap_or_default(), response.started)
            }
        };
        if args.window.is_some_and(|window| window != Duration::from_millis(metering.window_ms)) {
            let message = format!("{}; the window length cannot be changed", describe_metering(&metering));
            return Err(CommandFailure { exit_code: CommandExitCode::Rejected, message });
        }
        announce!("{}{}", if is_new { "" } else { "no change: " }, describe_metering(&metering));
        Ok(CommandExitCode::Ok)
    });
    start.await
}

fn describe_metering(metering: &v1::Metering) -> String {
    let window = human::format_exact_duration(Duration::from_millis(metering.window_ms));
    format!(
        "usage metering is enabled from {}, in windows of {window}",
        timestamp::format_utc(metering.since_ms)
    )
}

/// Formats a timestamp. Returns an empty string for 0, which means unset.
fn format_time(unix_ms: u64) -> String {
    if unix_ms == 0 { String::new() } else { timestamp::format_utc(unix_ms) }
}

fn render_metering_status(status: &v1::GetMeteringResponse) -> TextPage {
    let mut page = TextPage::default();
    let Some(metering) = &status.metering else {
        page.append_line("usage is not metered; run `meridian billing start` to enable metering");
        return page;
    };
    page.append_line(describe_metering(metering));
    let table_rows = status.regions.iter().map(|row| vec![row.region.clone(), format_time(row.through_ms)]);
    table::append_table(&mut page, &[Text("region"), Text("sealed through")], table_rows);
    page
}

fn metering_status_json(status: &v1::GetMeteringResponse) -> Value {
    let regions =
        status.regions.iter().map(|row| json!({ "region": row.region, "sealed_through_ms": row.through_ms }));
    json!({
        "metered": status.metering.is_some(),
        "since_ms": status.metering.as_ref().map(|metering| metering.since_ms),
        "window_ms": status.metering.as_ref().map(|metering| metering.window_ms),
        "regions": regions.collect::<Value>(),
    })
}

fn reconciliation_alarm_count(report: &v1::GetReconciliationResponse) -> u64 {
    report.differences.iter().filter(|difference| difference.alarm).count() as u64
}

fn format_difference_location(difference: &v1::UsageDifference) -> String {
    let v1::UsageDifference { region, tenant, stream, node, .. } = difference;
    let node = if *node == 0 { String::new() } else { format!("node {node}") };
    let resource = if stream.is_empty() { tenant.clone() } else { format!("{tenant}/{stream}") };
    let location_parts: Vec<&str> =
        [region, &node, &resource].into_iter().map(String::as_str).filter(|part| !part.is_empty()).collect();
    location_parts.join(", ")
}

fn render_reconciliation(report: &v1::GetReconciliationResponse) -> TextPage {
    let sum_rows = report.sums.iter().cloned();
    let sum_rows =
        sum_rows.map(|sum| vec![sum.check, sum.place, sum.left_name, sum.left, sum.right_name, sum.right]);
    let columns = [
        Text("check"),
        Text("location"),
        Text("source"),
        Number("value"),
        Text("compared with"),
        Number("value"),
    ];
    let mut page = table::table_page(&columns, sum_rows);
    if !report.differences.is_empty() {
        let rows = report.differences.iter().map(|row| {
            let status_label = if row.alarm { "ALARM" } else { "explained" };
            vec![
                status_label.to_owned(),
                row.check.clone(),
                format_time(row.window_ms),
                format_difference_location(row),
                row.message.clone(),
            ]
        });
        page.append_line("");
        table::append_table(
            &mut page,
            &[Text("state"), Text("check"), Text("window"), Text("location"), Text("difference")],
            rows,
        );
    }
    let (month, alarms) = (human::escape_control_chars(&report.month), reconciliation_alarm_count(report));
    let explained_differences_text =
        human::format_count_with_noun(report.differences.len() as u64 - alarms, "difference");
    page.append_line(format_args!(
        "\n{month}: {}; {explained_differences_text} with a known cause",
        human::format_count_with_noun(alarms, "alarm")
    ));
    page
}

fn reconciliation_json(report: &v1::GetReconciliationResponse) -> Value {
    let sums = report.sums.iter().map(|v1::ReconciledSum { check, place, left_name, left, right_name, right }| {
        json!({ "check": check, "place": place, "left_name": left_name, "left": left, "right_name": right_name, "right": right })
    });
    let differences = report.differences.iter().map(|row| {
        json!({
            "check": row.check, "region": row.region, "tenant": row.tenant, "stream": row.stream, "node": row.node,
            "window_ms": row.window_ms, "message": row.message, "alarm": row.alarm,
        })
    });
    json!({
        "month": report.month, "alarms": reconciliation_alarm_count(report), "sums": sums.collect::<Value>(), "differences": differences.collect::<Value>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unexplained_differences_are_alarms() {
        let explained_difference = v1::UsageDifference {
            check: "reports".into(),
            region: "us".into(),
            node: 2,
            message: "it was killed".into(),
            ..Default::default()
        };
        let unexplained_difference = v1::UsageDifference {
            check: "gateways".into(),
            region: "eu".into(),
            tenant: "shop".into(),
            stream: "orders".into(),
            window_ms: 1_709_553_600_000,
            message: "9 bytes more".into(),
            alarm: true,
            ..Default::default()
        };
        let report = v1::GetReconciliationResponse {
            month: "2024-03".into(),
            sums: Vec::new(),
            differences: vec![explained_difference, unexplained_difference],
        };
        let expected_output = "
STATE      CHECK     WINDOW                LOCATION         DIFFERENCE
explained  reports   -                     us, node 2       it was killed
ALARM      gateways  2024-03-04T12:00:00Z  eu, shop/orders  9 bytes more

2024-03: 1 alarm; 1 difference with a known cause
";
        let page = render_reconciliation(&report);
        assert!(page.as_str().ends_with(expected_output), "{}", page.as_str());
        assert_eq!(reconciliation_json(&report)["alarms"], 1);
    }

    #[test]
    fn status_explains_how_to_enable_metering() {
        let status = v1::GetMeteringResponse::default();
        assert!(render_metering_status(&status).as_str().contains("meridian billing start"));
        assert_eq!(metering_status_json(&status)["metered"], false);
        assert!(parse_window_length("0s").is_err(), "it would be taken for an hour");
    }
}
