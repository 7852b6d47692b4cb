//! Implements `meridian region failover`, which makes another region take over a region's role as the home of streams
//! and the active region of global groups.

use std::time::Duration;

use meridian_connect::target::ConnectionFlags;
use meridian_sdk::v1::left_behind::Kind;
use meridian_sdk::{Admin, v1};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output::TextPage;
use meridian_terminal::table::Column::Text;
use meridian_terminal::table::append_table;
use meridian_terminal::{human, output, prompt};
use meridian_types::RegionName;
use serde_json::json;

/// The estimate of the data at risk must not delay a failover for longer than this.
const DATA_AT_RISK_ESTIMATE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of successful moves shown in a table. Failed and pending moves do not count towards this limit.
const MAX_HOME_MOVES_IN_TABLE: usize = 50;

pub const HELP: &str = "\
Move the homes of all home streams and ordered streams, in all tenants, from one region to another, and then the global \
consumer groups and queues that are active there. To undo it, use `region failback`. Safe to repeat. Interrupting the command does not cancel the failover.

If the region is reachable, the moves are planned: publishers pause briefly, and no event is at risk. Otherwise they are \
forced: a home stream's events that the new home does not have are appended when the old home returns, with the header `meridian-late`. \
No move changes the order of an ordered stream. A failover needs a majority of the catalog's voters, so a cluster with two regions needs a witness.

A tenant with `--survive region` moves as a whole, and loses no acknowledged write. If it is out of sync, it moves only while its home is reachable.

A group that still has members in the old region is pending: it follows its consumers once those members are gone. \
Streams without a home need no move. Regional groups and queues stay behind and are listed, as are the open transactions of a planned failover. The exit code is 3 if any stream or group cannot be moved.";

/// Arguments for `region failover`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The region whose homes are moved.
    #[arg(value_name = "REGION")]
    from: RegionName,
    /// The new home region.
    #[arg(long, value_name = "REGION")]
    to: RegionName,
    /// Force the moves even if the old home is reachable.
    #[arg(long)]
    force: bool,
    /// Only report the streams and groups that would be moved, what would stay behind, and the data at risk.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt. Without a terminal, the command proceeds unless standard input is "no".
    #[arg(long, short)]
    yes: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// How long to wait for a node to respond. The failover itself may take longer.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// An estimate of the old home's events that the new home does not have. It covers all streams, because replication
/// lag is measured per link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DataAtRisk {
    event_count: u64,
    /// False if the old home is unreachable, or if some shards have not reported.
    is_estimate_complete: bool,
    /// Age of the old home's last status report.
    status_report_age_ms: Option<u64>,
}

impl DataAtRisk {
    /// Returns `None` if neither region has reported a figure.
    fn from_overview(overview: &v1::GetWorldResponse, from: &str, to: &str) -> Option<Self> {
        let region = overview.regions.iter().find(|region| region.name == from)?;
        let link = overview.links.iter().find(|link| link.origin == from && link.region == to);
        let link = link.and_then(|link| link.link.as_ref());
        let is_backlog_known = link.is_some_and(|link| link.known == Some(true));
        let backlog = link.and_then(|link| link.backlog.as_ref()).map(|backlog| backlog.events);
        let backlog = backlog.filter(|events| is_backlog_known || *events > 0);
        let unmirrored =
            region.at_risk.as_ref().filter(|at_risk| at_risk.unknown_shards == 0 || at_risk.events > 0);
        Some(Self {
            event_count: backlog.max(unmirrored.map(|at_risk| at_risk.events))?,
            is_estimate_complete: is_backlog_known && region.unreachable.is_empty(),
            status_report_age_ms: region.age_ms,
        })
    }
}

/// The result or dry run of a failover, or of a failback from one region.
pub(crate) struct FailoverReport {
    is_failback: bool,
    request: v1::FailOverRegionRequest,
    response: v1::FailOverRegionResponse,
    /// The data at risk, as estimated before the failover. `None` if it is unknown.
    data_at_risk: Option<DataAtRisk>,
}

pub async fn run(args: Args) -> CommandOutcome {
    let admin = args.connection.preferred_region_client(args.to.as_str(), args.timeout)?.admin();
    if !args.dry_run && !args.yes {
        if prompt::is_interactive() {
            let preview = Box::pin(fail_over(&admin, &args, true)).await?;
            if preview.response.moved_count + preview.response.moved_group_count > 0
                || preview.response.pending_group_count > 0
                || !preview.response.tenant_moves.is_empty()
            {
                eprint!("{}", preview.render().as_str());
                prompt::confirm(&format!("Fail over region {} to {}?", args.from, args.to))?;
            }
        } else {
            prompt::confirm_script()?;
        }
    }
    let report = Box::pin(fail_over(&admin, &args, args.dry_run)).await?;
    if args.json {
        output::print_json(&report.to_json())?;
    } else {
        output::print_text(report.render().as_str())?;
    }
    report.outcome()
}

async fn fail_over(admin: &Admin, args: &Args, dry_run: bool) -> Result<FailoverReport, CommandFailure> {
    let (from, to) = (args.from.to_string(), args.to.to_string());
    let overview =
        tokio::time::timeout(DATA_AT_RISK_ESTIMATE_TIMEOUT, Box::pin(admin.world(Duration::ZERO))).await;
    let overview = overview.ok().and_then(Result::ok);
    let data_at_risk = overview.and_then(|overview| DataAtRisk::from_overview(&overview, &from, &to));
    let request = v1::FailOverRegionRequest { from, to, force: args.force, dry_run };
    let response = Box::pin(admin.fail_over_region(request.clone())).await?;
    Ok(FailoverReport { is_failback: false, request, response, data_at_risk })
}

impl FailoverReport {
    pub(crate) fn of_failback(transfer: v1::RegionTransfer, to: &str, dry_run: bool) -> Self {
        let request =
            v1::FailOverRegionRequest { from: transfer.from, to: to.to_owned(), force: false, dry_run };
        Self { is_failback: true, request, response: transfer.result.unwrap_or_default(), data_at_risk: None }
    }

    pub(crate) fn render(&self) -> TextPage {
        let v1::FailOverRegionRequest { from, to, dry_run, .. } = &self.request;
        let (response, mut page) = (&self.response, TextPage::default());
        let verb = if *dry_run { "would move" } else { "moved" };
        if !response.tenant_moves.is_empty() {
            page.append_line("These tenants move with their groups, queues and transactions, and lose no acknowledged write:");
            append_home_moves_table(
                &mut page,
                "tenant",
                &response.tenant_moves,
                response.tenant_moves.len() as u64,
                verb,
            );
        }
        let stream_count = response.moved_count + response.failed_count;
        if stream_count == 0 && self.is_failback {
            page.append_line(format_args!("No home has to return from {from} to {to}."));
        } else if stream_count == 0 {
            page.append_line(format_args!("Region {from} is not the home of any stream."));
        } else {
            page.append_line(format_args!(
                "{} {} from {from} to {to}: {verb} {} of {}.",
                if response.forced { "Forced" } else { "Planned" },
                if self.is_failback { "failback" } else { "failover" },
                human::format_count(response.moved_count + response.awaiting_transactions_count),
                human::format_count_with_noun(stream_count, "stream")
            ));
            append_home_moves_table(&mut page, "stream", &response.moves, stream_count, verb);
            page.append_line(self.describe_data_at_risk());
        }
        let group_count =
            response.moved_group_count + response.pending_group_count + response.failed_group_count;
        if group_count == 0 && !response.tenant_moves.is_empty() {
            page.append_line("Groups and queues that move with their tenant are not listed separately.");
        } else if group_count == 0 && self.is_failback {
            page.append_line(format_args!("No group or queue has to return from {from} to {to}."));
        } else if group_count == 0 {
            page.append_line(format_args!(
                "No global consumer group or queue is known to be active in {from}."
            ));
        } else {
            page.append_line(format_args!(
                "Global consumer groups and queues: {verb} {} of {}. Regional ones do not move.",
                human::format_count(response.moved_group_count),
                human::format_count(group_count)
            ));
            append_home_moves_table(&mut page, "group", &response.group_moves, group_count, verb);
        }
        if response.pending_group_count > 0 {
            page.append_line(format_args!(
                "Pending groups still have members in {from}. Stop their consumers and start them in {to}; each \
                 group follows when its old members have left or timed out."
            ));
        }
        self.append_left_behind(&mut page);
        for warning in &response.warnings {
            page.append_line(format_args!("Warning: {warning}"));
        }
        page
    }

    fn append_left_behind(&self, page: &mut TextPage) {
        let v1::FailOverRegionRequest { from, to, .. } = &self.request;
        let entries = &self.response.left_behind;
        if entries.is_empty() {
            return;
        }
        page.append_line(format_args!("These stay behind in {from}:"));
        let rows = entries.iter().map(|entry| {
            let v1::LeftBehind { tenant, stream, name, .. } = entry;
            match entry.kind() {
                Kind::Transaction => vec![
                    format!("{tenant}/{name}"),
                    format!("open transaction; it can still commit in {from}"),
                ],
                kind => vec![
                    format!("{tenant}/{stream}/{name}"),
                    format!("regional {}; its progress does not apply in {to}", left_behind_noun(kind)),
                ],
            }
        });
        append_table(page, &[Text("name"), Text("reason")], rows);
        let hidden_count = self.response.left_behind_count.saturating_sub(entries.len() as u64);
        if hidden_count > 0 {
            page.append_line(format_args!("and {} more", human::format_count(hidden_count)));
        }
    }

    fn describe_data_at_risk(&self) -> String {
        let v1::FailOverRegionRequest { from, to, .. } = &self.request;
        if self.response.awaiting_transactions_count > 0 {
            return format!(
                "Data at risk: the transactions that are open in {from}, or whose outcome is not mirrored yet."
            );
        }
        if !self.response.forced {
            return "Data at risk: none, because a planned move waits for every event.".to_owned();
        }
        let estimate = match self.data_at_risk {
            None => format!("unknown, because the replication lag from {from} to {to} is not available."),
            Some(DataAtRisk { event_count, is_estimate_complete: true, .. }) => {
                format!(
                    "about {}, the replication lag of all streams from {from} to {to}.",
                    human::format_event_count(event_count)
                )
            }
            Some(DataAtRisk { event_count, status_report_age_ms, .. }) => {
                let age =
                    status_report_age_ms.map(|millis| human::format_duration(Duration::from_millis(millis)));
                format!(
                    "not known exactly. The last known replication lag of all streams from {from} to {to} is {}, \
                     and {from} may have accepted more{}.",
                    human::format_event_count(event_count),
                    age.map(|age| format!(" since its last report, {age} ago")).unwrap_or_default()
                )
            }
        };
        let scope = if self.response.tenant_moves.is_empty() {
            ""
        } else {
            " in streams that --survive region does not cover"
        };
        format!(
            "Data at risk{scope}: {estimate}\nEvents that region {to} does not have are appended when they arrive. They are lost if \
             they exist only in {from} and it never returns.\nIn a home stream, they get the header `meridian-late: \
             {from}`. In an ordered stream, no event that a reader has received is lost or reordered."
        )
    }

    pub(crate) fn to_json(&self) -> serde_json::Value {
        let move_to_json = |entry: &v1::HomeMove| {
            let name = entry.stream.clone().unwrap_or_default();
            let error = (!entry.error.is_empty()).then_some(&entry.error);
            let mut row = json!({ "tenant": name.tenant, "stream": name.stream, "error": error });
            if !entry.group.is_empty() {
                row["group"] = json!(entry.group);
                row["pending"] = json!(entry.pending);
            }
            if entry.awaits_transactions {
                row["awaits_transactions"] = json!(true);
            }
            row
        };
        let left_behind = self.response.left_behind.iter().map(|entry| {
            let (kind, stream) =
                (left_behind_noun(entry.kind()), (!entry.stream.is_empty()).then_some(&entry.stream));
            json!({ "kind": kind, "tenant": entry.tenant, "stream": stream, "name": entry.name })
        });
        let tenants = self.response.tenant_moves.iter().map(|entry| {
            let error = (!entry.error.is_empty()).then_some(&entry.error);
            json!({ "tenant": entry.stream.as_ref().map(|name| &name.tenant), "error": error })
        });
        let is_estimate_complete = self.response.awaiting_transactions_count == 0;
        let no_risk = DataAtRisk { event_count: 0, is_estimate_complete, status_report_age_ms: None };
        let at_risk = if self.response.forced { self.data_at_risk } else { Some(no_risk) };
        json!({
            "from": self.request.from,
            "to": self.request.to,
            "dry_run": self.request.dry_run,
            "forced": self.response.forced,
            "moved": self.response.moved_count,
            "failed": self.response.failed_count,
            "streams": self.response.moves.iter().map(move_to_json).collect::<Vec<_>>(),
            "tenants": tenants.collect::<Vec<_>>(),
            "moved_groups": self.response.moved_group_count,
            "pending_groups": self.response.pending_group_count,
            "failed_groups": self.response.failed_group_count,
            "groups": self.response.group_moves.iter().map(move_to_json).collect::<Vec<_>>(),
            "left_behind_count": self.response.left_behind_count,
            "left_behind": left_behind.collect::<Vec<_>>(),
            "warnings": self.response.warnings,
            "at_risk": {
                "estimated_events": at_risk.map(|at_risk| at_risk.event_count),
                "complete": at_risk.is_some_and(|at_risk| at_risk.is_estimate_complete),
                "report_age_ms": at_risk.and_then(|at_risk| at_risk.status_report_age_ms),
            },
        })
    }

    pub(crate) fn outcome(&self) -> CommandOutcome {
        let failed_tenants = self.response.tenant_moves.iter().filter(|entry| !entry.error.is_empty());
        let awaiting_count = self.response.awaiting_transactions_count;
        let counts = [
            (failed_tenants.count() as u64, "tenant"),
            (self.response.failed_count.saturating_sub(awaiting_count), "stream"),
            (self.response.failed_group_count, "group"),
        ];
        let failures = counts.into_iter().filter(|(count, _)| *count > 0);
        let failures: Vec<String> =
            failures.map(|(count, noun)| human::format_count_with_noun(count, noun)).collect();
        if failures.is_empty() && awaiting_count > 0 {
            let message = format!(
                "region {} must still end transactions in {}; keep it running, and run the command again",
                self.request.from,
                human::format_count_with_noun(awaiting_count, "moved stream")
            );
            return Err(CommandFailure { exit_code: CommandExitCode::Rejected, message });
        }
        if failures.is_empty() {
            return Ok(CommandExitCode::Ok);
        }
        let message = format!(
            "cannot move {} from region {} to {}; fix the reported causes and run the command again{}",
            failures.join(" and "),
            self.request.from,
            self.request.to,
            if self.is_failback { "" } else { ", or choose another region" }
        );
        Err(CommandFailure { exit_code: CommandExitCode::Rejected, message })
    }
}

fn left_behind_noun(kind: Kind) -> &'static str {
    match kind {
        Kind::Group => "group",
        Kind::Queue => "queue",
        Kind::Transaction => "transaction",
        Kind::Unspecified => "object",
    }
}

/// Appends a table of `moves`, which lists some of `total_count` streams or groups.
fn append_home_moves_table(
    page: &mut TextPage,
    noun: &'static str,
    moves: &[v1::HomeMove],
    total_count: u64,
    verb: &str,
) {
    // The server lists the failed and pending moves first.
    let row_limit = moves.iter().filter(|entry| entry.pending || !entry.error.is_empty()).count()
        + MAX_HOME_MOVES_IN_TABLE;
    let rows = moves.iter().take(row_limit).map(|entry| {
        let name = entry.stream.clone().unwrap_or_default();
        let result = match entry.error.as_str() {
            "" if entry.pending => "pending".to_owned(),
            "" => verb.to_owned(),
            error if entry.awaits_transactions => format!("moved, but {error}"),
            error => format!("cannot be moved: {error}"),
        };
        let path = format!("{}/{}/{}", name.tenant, name.stream, entry.group);
        vec![if entry.group.is_empty() { path.trim_end_matches('/').to_owned() } else { path }, result]
    });
    append_table(page, &[Text(noun), Text("result")], rows);
    let hidden_count = total_count.saturating_sub(moves.len().min(row_limit) as u64);
    if hidden_count > 0 {
        page.append_line(format_args!(
            "and {} more; --json lists up to 1,000",
            human::format_count(hidden_count)
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the report of a failover that moved `orders` and its group, but not `carts`.
    fn report(forced: bool, data_at_risk: Option<DataAtRisk>) -> FailoverReport {
        let entry = |stream: &str, error: &str| v1::HomeMove {
            stream: Some(v1::StreamRef { tenant: "shop".into(), stream: stream.into() }),
            error: error.into(),
            ..Default::default()
        };
        let moves = vec![entry("carts", "not stored in eu"), entry("orders", "")];
        FailoverReport {
            is_failback: false,
            request: v1::FailOverRegionRequest { from: "us".into(), to: "eu".into(), ..Default::default() },
            response: v1::FailOverRegionResponse {
                forced,
                moved_count: 1,
                failed_count: 1,
                moves,
                changed: true,
                moved_group_count: 1,
                failed_group_count: 0,
                pending_group_count: 0,
                group_moves: vec![v1::HomeMove { group: "billing".into(), ..entry("orders", "") }],
                ..Default::default()
            },
            data_at_risk,
        }
    }

    #[test]
    fn lists_the_streams_and_fails_if_one_stays() {
        let report = report(false, None);
        let expected = "\
Planned failover from us to eu: moved 1 of 2 streams.
STREAM       RESULT
shop/carts   cannot be moved: not stored in eu
shop/orders  moved
Data at risk: none, because a planned move waits for every event.
Global consumer groups and queues: moved 1 of 1. Regional ones do not move.
GROUP                RESULT
shop/orders/billing  moved
";
        assert_eq!(report.render().as_str(), expected);
        assert_eq!(report.outcome().unwrap_err().exit_code, CommandExitCode::Rejected);
        let json = report.to_json();
        assert_eq!(json["streams"][1], json!({ "tenant": "shop", "stream": "orders", "error": null }));
        assert_eq!(json["at_risk"]["estimated_events"], 0);
        assert_eq!(json["groups"][0]["group"], "billing");
    }

    #[test]
    fn names_what_stays_behind_without_failing() {
        let mut report = report(false, None);
        (report.response.failed_count, report.response.left_behind_count) = (0, 1);
        let (tenant, stream, name) = ("shop".into(), "orders".into(), "jobs".into());
        report.response.left_behind = vec![v1::LeftBehind { kind: Kind::Queue.into(), tenant, stream, name }];
        assert!(report.render().as_str().contains("shop/orders/jobs  regional queue"));
        assert_eq!(report.to_json()["left_behind"][0]["kind"], "queue");
        assert!(report.outcome().is_ok());
    }

    #[test]
    fn stream_that_awaits_a_transaction_has_moved_but_is_at_risk() {
        let mut report = report(false, None);
        report.response.awaiting_transactions_count = 1;
        report.response.moves[0].awaits_transactions = true;
        let text = report.render().as_str().to_owned();
        for expected in ["moved 2 of 2 streams", "shop/carts   moved, but", "Data at risk: the transactions"]
        {
            assert!(text.contains(expected), "{text}");
        }
        assert_eq!(report.to_json()["at_risk"]["complete"], false);
        assert!(report.outcome().unwrap_err().message.starts_with("region us must still end transactions"));
    }

    #[test]
    fn fails_if_only_a_tenant_stays() {
        let mut report = report(false, None);
        let stream = Some(v1::StreamRef { tenant: "ledger".into(), stream: String::new() });
        report.response.failed_count = 0;
        report.response.tenant_moves =
            vec![v1::HomeMove { stream, error: "out of sync".into(), ..Default::default() }];
        assert!(report.render().as_str().contains("ledger  cannot be moved: out of sync"));
        assert_eq!(report.to_json()["tenants"], json!([{ "tenant": "ledger", "error": "out of sync" }]));
        assert!(report.outcome().unwrap_err().message.starts_with("cannot move 1 tenant from region us"));
    }

    #[test]
    fn fails_if_only_a_group_stays() {
        let mut report = report(false, None);
        (report.response.failed_count, report.response.failed_group_count) = (0, 2);
        assert!(report.outcome().unwrap_err().message.starts_with("cannot move 2 groups from region us"));
    }

    #[test]
    fn a_pending_group_is_reported_but_is_not_a_failure() {
        let mut report = report(false, None);
        let response = &mut report.response;
        (response.failed_count, response.moved_group_count, response.pending_group_count) = (0, 0, 1);
        response.group_moves[0].pending = true;
        let text = report.render().as_str().to_owned();
        assert!(
            text.contains("shop/orders/billing  pending\nPending groups still have members in us."),
            "{text}"
        );
        assert_eq!(report.to_json()["pending_groups"], 1);
        assert!(report.outcome().is_ok());
    }

    #[test]
    fn forced_failover_reports_only_the_risk_that_is_known() {
        let forced_report = |events: u64, known: bool, unreachable: &str| {
            let backlog = Some(v1::Backlog { events, ..Default::default() });
            let link = Some(v1::Link { backlog, known: Some(known), ..Default::default() });
            let region =
                v1::WorldRegion { name: "us".into(), unreachable: unreachable.into(), ..Default::default() };
            let overview = v1::GetWorldResponse {
                regions: vec![region],
                links: vec![v1::WorldLink {
                    origin: "us".into(),
                    region: "eu".into(),
                    link,
                    ..Default::default()
                }],
                ..Default::default()
            };
            report(true, DataAtRisk::from_overview(&overview, "us", "eu"))
        };
        for (events, known, unreachable, expected) in [
            (7, true, "", "Data at risk: about 7 events"),
            (0, true, "timed out", "Data at risk: not known exactly"),
            (7, false, "", "Data at risk: not known exactly"),
            (0, false, "timed out", "Data at risk: unknown"),
        ] {
            let text = forced_report(events, known, unreachable).describe_data_at_risk();
            assert!(text.starts_with(expected), "{text}");
        }
        let unknown = json!({ "estimated_events": null, "complete": false, "report_age_ms": null });
        assert_eq!(forced_report(0, false, "timed out").to_json()["at_risk"], unknown);
    }
}
