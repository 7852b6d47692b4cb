//! Implements `meridian region failback`, which returns the homes and global groups that failovers took from a region.

use std::time::Duration;

use meridian_connect::target::ConnectionFlags;
use meridian_sdk::{Admin, v1};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, prompt};
use meridian_types::RegionName;
use serde_json::json;

use crate::region_failover::FailoverReport;

/// How long the returning region may take to respond before another region is asked.
const RETURNING_REGION_TIMEOUT: Duration = Duration::from_secs(3);

pub const HELP: &str = "\
Return the homes, global consumer groups and global queues that manual or automatic failovers took from a region, \
even if they have failed over again since. Streams and tenants that were moved with `stream move` or \
`tenant update --home` afterwards stay where they are. \
Safe to repeat.

The moves are always planned: publishers pause briefly, and no event is at risk. The exit code is 3 if any stream or \
group cannot be moved.";

/// Arguments for `region failback`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The region that was failed over.
    #[arg(value_name = "REGION")]
    to: RegionName,
    /// Only report the streams and groups that would be moved, and what would stay behind.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt. Without a terminal, the command proceeds unless standard input is "no".
    #[arg(long, short)]
    yes: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// How long to wait for a node to respond. The failback itself may take longer.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub async fn run(args: Args) -> CommandOutcome {
    let region = args.to.as_str();
    let mut admin = args.connection.preferred_region_client(region, args.timeout)?.admin();
    let probe = tokio::time::timeout(RETURNING_REGION_TIMEOUT, Box::pin(admin.topology())).await;
    if !matches!(probe, Ok(Ok(_))) {
        // Another region can tell whether the returning one is down.
        admin = args.connection.any_region_client(args.timeout)?.admin();
    }
    if !args.dry_run && !args.yes {
        if prompt::is_interactive() {
            let preview = Box::pin(fail_back(&admin, region, true)).await?;
            if !preview.is_empty() {
                eprint!("{}", render_reports(region, &preview));
                prompt::confirm(&format!("Fail back to region {region}?"))?;
            }
        } else {
            prompt::confirm_script()?;
        }
    }
    let reports = Box::pin(fail_back(&admin, region, args.dry_run)).await?;
    if args.json {
        let transfers: Vec<_> = reports.iter().map(FailoverReport::to_json).collect();
        output::print_json(&json!({ "region": region, "dry_run": args.dry_run, "transfers": transfers }))?;
    } else {
        output::print_text(&render_reports(region, &reports))?;
    }
    for report in &reports {
        report.outcome()?;
    }
    Ok(CommandExitCode::Ok)
}

/// Returns one report for each region from which something returns.
async fn fail_back(
    admin: &Admin,
    region: &str,
    dry_run: bool,
) -> Result<Vec<FailoverReport>, CommandFailure> {
    let request = v1::FailBackRegionRequest { region: region.to_owned(), dry_run };
    let transfers = Box::pin(admin.fail_back_region(request)).await?.transfers;
    Ok(transfers.into_iter().map(|transfer| FailoverReport::of_failback(transfer, region, dry_run)).collect())
}

fn render_reports(region: &str, reports: &[FailoverReport]) -> String {
    if reports.is_empty() {
        return format!("No home, group or queue has to return to region {region}.\n");
    }
    reports.iter().map(|report| report.render().as_str().to_owned()).collect::<Vec<_>>().join("\n")
}
