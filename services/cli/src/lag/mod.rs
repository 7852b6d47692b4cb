//! Implements `meridian lag`, which shows the lag of each mirror and the data that would be lost if a region failed
//! now.

mod report;

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_connect::target::ConnectionFlags;
use meridian_sdk::v1::GetWorldResponse;
use meridian_terminal::colour::Severity;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output::TextPage;
use meridian_terminal::{human, output};
use serde_json::{Value, json};

use self::report::{DataAtRiskRow, LagReport, LinkLagRow, SoleCopiesRow, build_lag_report};
use crate::overview::ClusterOverviewClient;

/// How long to wait for a single node to report on the whole cluster. After this time, the command queries each node
/// directly.
const SINGLE_NODE_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Arguments for `meridian lag`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Refresh continuously until Ctrl-C.
    #[arg(long)]
    watch: bool,
    /// Refresh interval for --watch.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = human::parse_duration)]
    interval: Duration,
    /// Print JSON, one object per refresh.
    #[arg(long)]
    json: bool,
    /// How long to wait for a region before reporting it as unreachable.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// Renders the lag report as JSON and as text.
pub fn render_lag_report(cluster_overview: &GetWorldResponse) -> (Value, TextPage) {
    let report = build_lag_report(cluster_overview);
    (json!(report), render_page(&report))
}

pub async fn run(args: Args) -> CommandOutcome {
    let mut overview_client = ClusterOverviewClient::new(
        &args.connection,
        args.timeout.min(SINGLE_NODE_QUERY_TIMEOUT),
        args.timeout,
    )?;
    let ctrl_c_signal = tokio::signal::ctrl_c();
    tokio::pin!(ctrl_c_signal);
    loop {
        let (cluster_overview, is_rejected) = tokio::select! {
            result = overview_client.fetch_with_fallback() => result?,
            _ = &mut ctrl_c_signal => return Ok(CommandExitCode::Interrupted),
        };
        let report = build_lag_report(&cluster_overview);
        if !args.watch && report.unreachable_regions.len() == cluster_overview.regions.len() {
            let lines: Vec<String> = report
                .unreachable_regions
                .iter()
                .map(|row| format!("region {}: {}", row.region, row.error))
                .collect();
            let exit_code =
                if is_rejected { CommandExitCode::Rejected } else { CommandExitCode::Unreachable };
            return Err(CommandFailure { exit_code, message: lines.join("\n") });
        }
        if args.json {
            output::print_json(&report)?;
        } else {
            print_lag_report(&report, args.watch)?;
        }
        if !args.watch {
            return Ok(CommandExitCode::Ok);
        }
        tokio::select! {
            () = tokio::time::sleep(args.interval) => {}
            _ = &mut ctrl_c_signal => return Ok(CommandExitCode::Interrupted),
        }
    }
}

fn print_lag_report(report: &LagReport, watch: bool) -> Result<(), CommandFailure> {
    use std::io::IsTerminal as _;
    // On a terminal, clear the screen to replace the previous report.
    if watch && std::io::stdout().is_terminal() {
        output::print_line("\x1b[2J\x1b[H")?;
    }
    output::print_text(render_page(report).as_str())
}

fn render_page(report: &LagReport) -> TextPage {
    let mut page = TextPage::default();
    page.append_line(format_args!(
        "{:<20} {:<11} {:>12} {:>12} {:>10} {:>12}",
        "LINK", "STATE", "EVENTS", "BYTES", "OLDEST", "ROUND TRIP"
    ));
    for link in &report.links {
        let round_trip_cell = link.round_trip_ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms"));
        let format_unknown = || "?".to_owned();
        // Show a live link as `relayed` if its events arrive through a third region.
        let state =
            if link.state == "live" && !link.relay_region.is_empty() { "relayed" } else { link.state };
        page.append_line(format_args!(
            "{:<20} {} {:>12} {:>12} {:>10} {:>12}",
            format!("{} -> {}", link.origin, link.region),
            link_state_tone(state).paint(format_args!("{state:<11}")),
            format_backlog_events(link),
            link.backlog_bytes.map_or_else(format_unknown, human::format_bytes),
            link.oldest_event_age_seconds.map_or_else(format_unknown, format_age),
            round_trip_cell,
        ));
        if !link.relay_region.is_empty() && link.state != "unreachable" {
            page.append_line(format_args!(
                "    {} is unreachable: relayed through {}",
                link.origin, link.relay_region
            ));
        }
        for fault in &link.faults {
            page.append_line(Severity::Error.paint(format_args!(
                "    FAULT shard {}/{} at {}: {} {}",
                link.origin, fault.shard, fault.seq, fault.reason, fault.message
            )));
        }
        for line in format_transaction_lines(link) {
            page.append_line(line);
        }
    }
    for risk in &report.data_at_risk {
        page.append_line(describe_data_at_risk(risk));
    }
    if let Some(note) = data_at_risk_footnote(report) {
        page.append_line(note);
    }
    for row in &report.unreachable_regions {
        page.append_line(format_args!(
            "region {} is unreachable, so its data at risk is unknown: {}",
            row.region, row.error
        ));
    }
    page
}

/// Summarises the link's stalled and skipped transactions, with one line for each combination of stream and transaction
/// state.
fn format_transaction_lines(link: &LinkLagRow) -> Vec<String> {
    let mut totals_by_stream_state: BTreeMap<(&str, &str, &str), (u64, u64)> = BTreeMap::new();
    for row in &link.blocking_or_skipped_transactions {
        let (count, age_ms) =
            totals_by_stream_state.entry((&row.tenant, &row.stream, row.state)).or_default();
        (*count, *age_ms) = (*count + 1, row.time_in_state_ms.max(*age_ms));
    }
    let lines = totals_by_stream_state.into_iter().map(|((tenant, stream, state), (count, age_ms))| {
        let (count, age) = (
            human::format_count_with_noun(count, "transaction"),
            human::format_duration(Duration::from_millis(age_ms)),
        );
        let state_description = match state {
            "stalled" => format!("open, blocking readers for {age}"),
            "skipped" => format!("skipped {age} ago, outcome unknown"),
            _ => "committed after being skipped".to_owned(),
        };
        format!(
            "    {} {tenant}/{stream}: {count} {state_description}; see `meridian transaction list`",
            state.to_uppercase()
        )
    });
    lines.collect()
}

fn link_state_tone(state: &str) -> Severity {
    match state {
        "live" | "paused" | "throttled" => Severity::Normal,
        "stalled" | "faulted" => Severity::Error,
        _ => Severity::Warning,
    }
}

/// Formats the number of missing events, or a lower bound if the exact number is unknown.
fn format_backlog_events(link: &LinkLagRow) -> String {
    match (link.backlog_events, link.min_backlog_events) {
        (Some(events), _) => human::format_count(events),
        (None, 0) => "?".to_owned(),
        (None, lower_bound) => format!("{}+", human::format_count(lower_bound)),
    }
}

/// Returns a footnote that explains why link lag and data at risk can differ: a mirror may have stored events before
/// the origin receives its confirmation.
fn data_at_risk_footnote(report: &LagReport) -> Option<&'static str> {
    report.data_at_risk.iter().any(|risk| risk.events > 0).then_some(
        "(Link lag counts events that a mirror is known to be missing. Data at risk counts events that \
         no other region has confirmed storing.)",
    )
}

/// Describes a region's data at risk in one line.
fn describe_data_at_risk(risk: &DataAtRiskRow) -> String {
    let region = &risk.region;
    let sole_note = describe_sole_copies(risk.sole_copies.as_ref())
        .map(|text| format!("; also stored only in {region}: {text}"))
        .unwrap_or_default();
    let risk_summary = match risk.events {
        0 if risk.shards_with_unknown_risk == 0 && sole_note.is_empty() => "0 events".to_owned(),
        0 if risk.shards_with_unknown_risk == 0 => "0 events waiting to be mirrored".to_owned(),
        0 => "unknown".to_owned(),
        events => {
            let oldest_age_text = match risk.oldest_event_age_seconds {
                _ if events == risk.events_skipped_by_mirrors => "none waiting to be mirrored".to_owned(),
                Some(seconds) => format!("oldest published {} ago", format_age(seconds)),
                None => "age unknown".to_owned(),
            };
            format!(
                "{}, {}, {oldest_age_text}",
                human::format_event_count(events),
                human::format_bytes(risk.bytes)
            )
        }
    };
    let unknown_note = match risk.shards_with_unknown_risk {
        0 => String::new(),
        shards => format!(
            "; no figures for {shards} of its shards (unreachable, or not yet reported by other regions)"
        ),
    };
    let skipped_note = match risk.events_skipped_by_mirrors {
        0 => String::new(),
        events => {
            format!("; the other regions skipped {} because of --from", human::format_event_count(events))
        }
    };
    format!("data at risk (RPO) in {region}: {risk_summary}{skipped_note}{unknown_note}{sole_note}")
}

/// Returns `None` if the region is known to have no sole copies.
fn describe_sole_copies(sole: Option<&SoleCopiesRow>) -> Option<String> {
    let Some(sole) = sole else { return Some("unknown (needs release 0.4.0)".to_owned()) };
    let amount = format!("{}, {}", human::format_event_count(sole.events), human::format_bytes(sole.bytes));
    let shards = human::format_count_with_noun(sole.unknown_shards.into(), "shard");
    match (sole.events, sole.unknown_shards) {
        (0, 0) => None,
        (_, 0) => Some(amount),
        (0, _) => Some(format!("unknown ({shards} not compared with other regions)")),
        _ => Some(format!("at least {amount} ({shards} not compared with other regions)")),
    }
}

fn format_age(seconds: f64) -> String {
    if seconds > 0.0 { human::format_duration(Duration::from_secs_f64(seconds)) } else { "-".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_known_and_unknown_data_at_risk() {
        let describe_risk_of = |events, oldest_event_age_seconds, shards_with_unknown_risk: u32| {
            let is_complete = (shards_with_unknown_risk == 0).into();
            describe_data_at_risk(&DataAtRiskRow {
                region: "us".into(),
                certainty: is_complete,
                events,
                bytes: 70,
                events_skipped_by_mirrors: 0,
                oldest_event_age_seconds,
                shards_with_unknown_risk,
                sole_copies: Some(SoleCopiesRow::default()),
            })
        };
        assert_eq!(describe_risk_of(0, Some(0.0), 0), "data at risk (RPO) in us: 0 events");
        let make_risk_row = |events| DataAtRiskRow {
            region: "us".into(),
            certainty: true.into(),
            events,
            bytes: 0,
            events_skipped_by_mirrors: 0,
            oldest_event_age_seconds: None,
            shards_with_unknown_risk: 0,
            sole_copies: None,
        };
        let sole =
            |events, unknown_shards| Some(SoleCopiesRow { events, bytes: 70, unknown_shards, age_ms: 0 });
        for (sole_copies, text) in [
            (None, "unknown"),
            (sole(0, 2), "unknown (2 shards"),
            (sole(7, 0), "7 events, 70 B"),
            (sole(7, 2), "at least 7"),
        ] {
            let line = describe_data_at_risk(&DataAtRiskRow { sole_copies, ..make_risk_row(0) });
            assert!(line.contains(&format!("mirrored; also stored only in us: {text}")), "{line}");
        }
        let report_with_risk = |events| LagReport {
            links: vec![],
            data_at_risk: vec![make_risk_row(events)],
            unreachable_regions: vec![],
        };
        assert!(
            data_at_risk_footnote(&report_with_risk(0)).is_none()
                && data_at_risk_footnote(&report_with_risk(7)).is_some_and(|note| note.contains("confirmed"))
        );
        assert_eq!(
            describe_risk_of(7, Some(2.0), 0),
            "data at risk (RPO) in us: 7 events, 70 B, oldest published 2.0 s ago"
        );
        assert!(describe_risk_of(7, None, 0).ends_with("70 B, age unknown"));
        assert!(
            describe_risk_of(0, Some(0.0), 3)
                .starts_with("data at risk (RPO) in us: unknown; no figures for 3 of")
        );
        assert!(
            describe_risk_of(7, Some(2.0), 3)
                .contains("7 events, 70 B, oldest published 2.0 s ago; no figures for 3 of its shards")
        );
    }
}
