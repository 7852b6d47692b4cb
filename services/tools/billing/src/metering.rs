//! Implements `meridian billing`, which starts, inspects and reconciles usage metering.

use std::time::Duration;

use clap::{Args, Subcommand};
use meridian_rating::Month;
use meridian_sdk::v1;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::output::{self, Page};
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::{human, moment, table};
use serde_json::{Value, json};

use super::asking::{Asked, Sure, failure};
use super::words;

/// Subcommands of `meridian billing`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Enable usage metering permanently. Creating the first organisation also enables metering. Safe to repeat.
    #[command(visible_alias = "enable")]
    Start(Start),
    /// Show whether metering is enabled, and the time up to which each region's usage is sealed (final).
    Status(Status),
    /// Cross-check the usage recorded by gateways, logs, mirrors and invoices. Exits with code 1 if a difference has no
    /// known cause.
    Reconcile(Reconcile),
}

/// Arguments for `billing start`.
#[derive(Debug, Args)]
pub struct Start {
    /// Length of a metering window. Must be a whole number of seconds that divides evenly into one hour. Cannot be
    /// changed later. Default: 1h.
    #[arg(long, value_name = "TIME", value_parser = parse_window)]
    window: Option<Duration>,
    #[command(flatten)]
    sure: Sure,
    #[command(flatten)]
    asked: Asked,
}

/// Arguments for `billing status`.
#[derive(Debug, Args)]
pub struct Status {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    asked: Asked,
}

/// Arguments for `billing reconcile`.
#[derive(Debug, Args)]
pub struct Reconcile {
    /// Month in UTC: YYYY-MM, `this` or `last`. Default: the current month.
    #[arg(long, value_name = "MONTH", value_parser = words::parse_month)]
    month: Option<Month>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    asked: Asked,
}

/// Parses a window of at least one second. The node would treat zero as its default length.
fn parse_window(text: &str) -> Result<Duration, String> {
    let window = human::parse_time(text)?;
    if window < Duration::from_secs(1) {
        Err("the window must be at least 1s".to_owned())
    } else {
        Ok(window)
    }
}

pub async fn run(command: Command) -> Outcome {
    match command {
        Command::Start(args) => start(&args).await,
        Command::Status(Status { json, asked }) => {
            let status = asked.admin()?.metering().await.map_err(failure)?;
            if json {
                output::json(&status_json(&status))
            } else {
                output::text(status_page(&status).text())
            }?;
            Ok(Exit::Ok)
        }
        Command::Reconcile(Reconcile { month, json, asked }) => {
            let found = asked.admin()?.reconciliation(&words::month_asked(month)).await.map_err(failure)?;
            if json { output::json(&found_json(&found)) } else { output::text(found_page(&found).text()) }?;
            Ok(if alarms(&found) == 0 { Exit::Ok } else { Exit::NotSo })
        }
    }
}

async fn start(args: &Start) -> Outcome {
    let admin = args.asked.admin()?;
    let (metering, is_new) = match admin.metering().await.map_err(failure)?.metering {
        Some(metering) => (metering, false),
        None => {
            args.sure.ask(
                "enable usage metering? Metering cannot be disabled later, and nodes cannot be \
                 downgraded to a release without metering.",
            )?;
            let answer = admin.start_metering(args.window.unwrap_or_default()).await.map_err(failure)?;
            (answer.metering.unwrap_or_default(), answer.started)
        }
    };
    if args.window.is_some_and(|window| window != Duration::from_millis(metering.window_ms)) {
        let message = format!("{}; the window length cannot be changed", begun(&metering));
        return Err(Failure { exit: Exit::Refused, message });
    }
    eprintln!("{}{}", if is_new { "" } else { "no change: " }, begun(&metering));
    Ok(Exit::Ok)
}

fn begun(metering: &v1::Metering) -> String {
    let window = human::exact_time(Duration::from_millis(metering.window_ms));
    format!("usage metering is enabled from {}, in windows of {window}", moment::text(metering.since_ms))
}

/// Formats a timestamp. Returns an empty string for 0, which means unset.
fn time(ms: u64) -> String {
    if ms == 0 { String::new() } else { moment::text(ms) }
}

fn status_page(status: &v1::GetMeteringResponse) -> Page {
    let mut page = Page::default();
    let Some(metering) = &status.metering else {
        page.line("usage is not metered; run `meridian billing start` to enable metering");
        return page;
    };
    page.line(begun(metering));
    let rows = status.regions.iter().map(|row| vec![row.region.clone(), time(row.through_ms)]);
    table::add(&mut page, &[Text("region"), Text("sealed through")], rows);
    page
}

fn status_json(status: &v1::GetMeteringResponse) -> Value {
    let regions =
        status.regions.iter().map(|row| json!({ "region": row.region, "sealed_through_ms": row.through_ms }));
    json!({
        "metered": status.metering.is_some(),
        "since_ms": status.metering.as_ref().map(|metering| metering.since_ms),
        "window_ms": status.metering.as_ref().map(|metering| metering.window_ms),
        "regions": regions.collect::<Value>(),
    })
}

fn alarms(found: &v1::GetReconciliationResponse) -> u64 {
    found.differences.iter().filter(|difference| difference.alarm).count() as u64
}

fn place(difference: &v1::UsageDifference) -> String {
    let v1::UsageDifference { region, tenant, stream, node, .. } = difference;
    let node = if *node == 0 { String::new() } else { format!("node {node}") };
    let whose = if stream.is_empty() { tenant.clone() } else { format!("{tenant}/{stream}") };
    let parts: Vec<&str> =
        [region, &node, &whose].into_iter().map(String::as_str).filter(|part| !part.is_empty()).collect();
    parts.join(", ")
}

fn found_page(found: &v1::GetReconciliationResponse) -> Page {
    let sums = found.sums.iter().cloned();
    let sums = sums.map(|sum| vec![sum.check, sum.place, sum.left_name, sum.left, sum.right_name, sum.right]);
    let columns = [
        Text("check"),
        Text("location"),
        Text("source"),
        Number("value"),
        Text("compared with"),
        Number("value"),
    ];
    let mut page = table::page(&columns, sums);
    if !found.differences.is_empty() {
        let rows = found.differences.iter().map(|row| {
            let state = if row.alarm { "ALARM" } else { "explained" };
            vec![state.to_owned(), row.check.clone(), time(row.window_ms), place(row), row.message.clone()]
        });
        page.line("");
        table::add(
            &mut page,
            &[Text("state"), Text("check"), Text("window"), Text("location"), Text("difference")],
            rows,
        );
    }
    let (month, alarms) = (human::plain(&found.month), alarms(found));
    let explained = human::counted(found.differences.len() as u64 - alarms, "difference");
    page.line(format_args!("\n{month}: {}; {explained} with a known cause", human::counted(alarms, "alarm")));
    page
}

fn found_json(found: &v1::GetReconciliationResponse) -> Value {
    let sums = found.sums.iter().map(|v1::ReconciledSum { check, place, left_name, left, right_name, right }| {
        json!({ "check": check, "place": place, "left_name": left_name, "left": left, "right_name": right_name, "right": right })
    });
    let differences = found.differences.iter().map(|row| {
        json!({
            "check": row.check, "region": row.region, "tenant": row.tenant, "stream": row.stream, "node": row.node,
            "window_ms": row.window_ms, "message": row.message, "alarm": row.alarm,
        })
    });
    json!({
        "month": found.month, "alarms": alarms(found), "sums": sums.collect::<Value>(), "differences": differences.collect::<Value>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_is_told_with_its_place_and_only_one_without_a_cause_is_an_alarm() {
        let killed = v1::UsageDifference {
            check: "reports".into(),
            region: "us".into(),
            node: 2,
            message: "it was killed".into(),
            ..Default::default()
        };
        let lacking = v1::UsageDifference {
            check: "gateways".into(),
            region: "eu".into(),
            tenant: "shop".into(),
            stream: "orders".into(),
            window_ms: 1_709_553_600_000,
            message: "9 bytes more".into(),
            alarm: true,
            ..Default::default()
        };
        let found = v1::GetReconciliationResponse {
            month: "2024-03".into(),
            sums: Vec::new(),
            differences: vec![killed, lacking],
        };
        let expected = "
STATE      CHECK     WINDOW                LOCATION         DIFFERENCE
explained  reports   -                     us, node 2       it was killed
ALARM      gateways  2024-03-04T12:00:00Z  eu, shop/orders  9 bytes more

2024-03: 1 alarm; 1 difference with a known cause
";
        let page = found_page(&found);
        assert!(page.text().ends_with(expected), "{}", page.text());
        assert_eq!(found_json(&found)["alarms"], 1);
    }

    #[test]
    fn who_has_not_begun_is_told_how() {
        let status = v1::GetMeteringResponse::default();
        assert!(status_page(&status).text().contains("meridian billing start"));
        assert_eq!(status_json(&status)["metered"], false);
        assert!(parse_window("0s").is_err(), "it would be taken for an hour");
    }
}
