//! Implements `meridian lag`, which shows the lag of each mirror and the data that would be lost if a region failed
//! now.

mod report;

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_connect::target::Target;
use meridian_sdk::v1::GetWorldResponse;
use meridian_terminal::colour::Tone;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::output::Page;
use meridian_terminal::{human, output};
use serde_json::{Value, json};

use self::report::{LagReport, LinkRow, RiskRow, build_report};
use crate::overview::OverviewClient;

/// How long to wait for a single node to report on the whole cluster. After this time, the command queries each node
/// directly.
const SINGLE_NODE_OVERVIEW_TIMEOUT: Duration = Duration::from_secs(2);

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
    target: Target,
}

/// Renders the lag report as JSON and as text.
pub fn render(cluster_overview: &GetWorldResponse) -> (Value, Page) {
    let report = build_report(cluster_overview);
    (json!(report), render_page(&report))
}

pub async fn run(args: Args) -> Outcome {
    let mut overview_client =
        OverviewClient::new(&args.target, args.timeout.min(SINGLE_NODE_OVERVIEW_TIMEOUT), args.timeout)?;
    let ctrl_c_signal = tokio::signal::ctrl_c();
    tokio::pin!(ctrl_c_signal);
    loop {
        let (cluster_overview, is_rejected) = tokio::select! {
            result = overview_client.fetch_with_fallback() => result?,
            _ = &mut ctrl_c_signal => return Ok(Exit::Interrupted),
        };
        let report = build_report(&cluster_overview);
        if !args.watch && report.unreachable.len() == cluster_overview.regions.len() {
            let lines: Vec<String> = report
                .unreachable
                .iter()
                .map(|row| format!("region {}: {}", row.region, row.error))
                .collect();
            let exit_code = if is_rejected { Exit::Rejected } else { Exit::Unreachable };
            return Err(Failure { exit_code, message: lines.join("\n") });
        }
        if args.json {
            output::print_json(&report)?;
        } else {
            print(&report, args.watch)?;
        }
        if !args.watch {
            return Ok(Exit::Ok);
        }
        tokio::select! {
            () = tokio::time::sleep(args.interval) => {}
            _ = &mut ctrl_c_signal => return Ok(Exit::Interrupted),
        }
    }
}

fn print(report: &LagReport, watch: bool) -> Result<(), Failure> {
    use std::io::IsTerminal as _;
    // On a terminal, clear the screen to replace the previous report.
    if watch && std::io::stdout().is_terminal() {
        output::print_line("\x1b[2J\x1b[H")?;
    }
    output::print_text(render_page(report).print_text())
}

fn render_page(report: &LagReport) -> Page {
    let mut page = Page::default();
    page.print_line(format_args!(
        "{:<20} {:<11} {:>12} {:>12} {:>10} {:>12}",
        "LINK", "STATE", "EVENTS", "BYTES", "OLDEST", "ROUND TRIP"
    ));
    for link in &report.links {
        let round_trip_cell = link.round_trip_ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms"));
        let format_unknown = || "?".to_owned();
        // Show a live link as `relayed` if its events arrive through a third region.
        let state = if link.state == "live" && !link.relay.is_empty() { "relayed" } else { link.state };
        page.print_line(format_args!(
            "{:<20} {} {:>12} {:>12} {:>10} {:>12}",
            format!("{} -> {}", link.origin, link.region),
            state_tone(state).paint(format_args!("{state:<11}")),
            format_missing_events(link),
            link.bytes.map_or_else(format_unknown, human::bytes),
            link.seconds.map_or_else(format_unknown, format_age),
            round_trip_cell,
        ));
        if !link.relay.is_empty() && link.state != "unreachable" {
            page.print_line(format_args!(
                "    {} is unreachable: relayed through {}",
                link.origin, link.relay
            ));
        }
        for fault in &link.faults {
            page.print_line(Tone::Error.paint(format_args!(
                "    FAULT shard {}/{} at {}: {} {}",
                link.origin, fault.shard, fault.seq, fault.reason, fault.message
            )));
        }
        for line in format_transaction_lines(link) {
            page.print_line(line);
        }
    }
    for risk in &report.at_risk {
        page.print_line(describe_risk(risk));
    }
    if let Some(note) = data_at_risk_footnote(report) {
        page.print_line(note);
    }
    for row in &report.unreachable {
        page.print_line(format_args!(
            "region {} is unreachable, so its data at risk is unknown: {}",
            row.region, row.error
        ));
    }
    page
}

/// Summarises the link's stalled and skipped transactions, with one line for each combination of stream and transaction
/// state.
fn format_transaction_lines(link: &LinkRow) -> Vec<String> {
    let mut totals_by_stream_state: BTreeMap<(&str, &str, &str), (u64, u64)> = BTreeMap::new();
    for row in &link.transactions {
        let (count, age_ms) =
            totals_by_stream_state.entry((&row.tenant, &row.stream, row.state)).or_default();
        (*count, *age_ms) = (*count + 1, row.age_ms.max(*age_ms));
    }
    let lines = totals_by_stream_state.into_iter().map(|((tenant, stream, state), (count, age_ms))| {
        let (count, age) =
            (human::pluralise(count, "transaction"), human::format_duration(Duration::from_millis(age_ms)));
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

fn state_tone(state: &str) -> Tone {
    match state {
        "live" | "paused" | "throttled" => Tone::Normal,
        "stalled" | "faulted" => Tone::Error,
        _ => Tone::Warning,
    }
}

/// Formats the number of missing events, or a lower bound if the exact number is unknown.
fn format_missing_events(link: &LinkRow) -> String {
    match (link.events, link.at_least) {
        (Some(events), _) => human::format_count(events),
        (None, 0) => "?".to_owned(),
        (None, lower_bound) => format!("{}+", human::format_count(lower_bound)),
    }
}

/// Returns a footnote that explains why link lag and data at risk can differ: a mirror may have stored events before
/// the origin receives its confirmation.
fn data_at_risk_footnote(report: &LagReport) -> Option<&'static str> {
    report.at_risk.iter().any(|risk| risk.events > 0).then_some(
        "(Link lag counts events that a mirror is known to be missing. Data at risk counts events that \
         no other region has confirmed storing.)",
    )
}

/// Describes a region's data at risk in one line.
fn describe_risk(risk: &RiskRow) -> String {
    let region = &risk.region;
    let risk_summary = match risk.events {
        0 if risk.unknown_shards == 0 => return format!("data at risk (RPO) in {region}: 0 events"),
        0 => "unknown".to_owned(),
        events => {
            let oldest_age_text = match risk.seconds {
                _ if events == risk.skipped_events => "none waiting to be mirrored".to_owned(),
                Some(seconds) => format!("oldest published {} ago", format_age(seconds)),
                None => "age unknown".to_owned(),
            };
            format!("{}, {}, {oldest_age_text}", human::events(events), human::bytes(risk.bytes))
        }
    };
    let unknown_note = match risk.unknown_shards {
        0 => String::new(),
        shards => format!(
            "; no figures for {shards} of its shards (unreachable, or not yet reported by other regions)"
        ),
    };
    let skipped_note = match risk.skipped_events {
        0 => String::new(),
        events => format!("; the other regions skipped {} because of --from", human::events(events)),
    };
    format!("data at risk (RPO) in {region}: {risk_summary}{skipped_note}{unknown_note}")
}

fn format_age(seconds: f64) -> String {
    if seconds > 0.0 { human::format_duration(Duration::from_secs_f64(seconds)) } else { "-".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_known_and_unknown_data_at_risk() {
        let describe_risk_of = |events, seconds, unknown_shards: u32| {
            let is_complete = (unknown_shards == 0).into();
            describe_risk(&RiskRow {
                region: "us".into(),
                state: is_complete,
                events,
                bytes: 70,
                skipped_events: 0,
                seconds,
                unknown_shards,
            })
        };
        assert_eq!(describe_risk_of(0, Some(0.0), 0), "data at risk (RPO) in us: 0 events");
        let make_risk_row = |events| RiskRow {
            region: "us".into(),
            state: true.into(),
            events,
            bytes: 0,
            skipped_events: 0,
            seconds: None,
            unknown_shards: 0,
        };
        let report_with_risk =
            |events| LagReport { links: vec![], at_risk: vec![make_risk_row(events)], unreachable: vec![] };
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
