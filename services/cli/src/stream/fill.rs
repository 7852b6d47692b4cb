//! Implements `meridian stream fill`, which asks regions to copy the events that they lack.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use meridian_connect::target::ConnectionFlags;
use meridian_sdk::Admin;
use meridian_sdk::v1::stream_region::State;
use meridian_sdk::v1::{FillStreamRequest, RegionState, RegionTier, Stream, StreamFill};
use meridian_terminal::change::{ChangeArgsWithJson, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, suggest};
use meridian_types::RegionName;

use super::tiering_row::FillRow;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments for `stream fill`.
#[derive(Debug, Args)]
pub struct FillStreamArgs {
    /// Name of the stream.
    stream: String,
    /// Fill only this region. Default: the region that `--region` names, or else all of the stream's regions that have a
    /// bucket.
    #[arg(long, value_name = "REGION")]
    into: Option<RegionName>,
    /// Turn the events of lost or damaged objects into a permanent gap, if they have no other copy.
    #[arg(long)]
    accept_loss: bool,
    /// Wait until the fill has finished. Exits with 1 if it fails, or if events remain missing without `--accept-loss`.
    #[arg(long)]
    wait: bool,
    /// Exit with 1 if the fill has not finished after this time. The fill continues. Default: no limit.
    #[arg(long, value_name = "TIME", requires = "wait", value_parser = human::parse_duration)]
    wait_timeout: Option<Duration>,
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

pub async fn fill_stream(args: FillStreamArgs) -> CommandOutcome {
    let (admin, name) = (args.connection.any_region_client(args.timeout)?.admin(), &args.stream);
    let region = args
        .into
        .as_ref()
        .map(ToString::to_string)
        .or_else(|| args.connection.region_name().map(ToString::to_string));
    let request =
        FillStreamRequest { stream: None, region: region.unwrap_or_default(), accept_loss: args.accept_loss };
    let response = args.change.run(&admin, Confirm::IfHarmful, async |admin| {
        suggest::with_stream_suggestions(admin, name, admin.fill_stream(name, request.clone()).await).await
    });
    let response = response.await?;
    let mut fills: BTreeMap<String, StreamFill> =
        response.regions.into_iter().map(|tier| (tier.region, tier.fill.unwrap_or_default())).collect();
    eprintln!("filling stream {name}; `meridian stream show {name}` shows the progress");
    let mut has_timed_out = false;
    if args.wait {
        let wait = Box::pin(wait_for_fills(&admin, name, response.stream_id, &mut fills));
        match tokio::time::timeout(args.wait_timeout.unwrap_or(Duration::MAX), wait).await {
            Ok(result) => result?,
            Err(_) => has_timed_out = true,
        }
    }
    let rows: BTreeMap<_, _> = fills.iter().map(|(region, fill)| (region, FillRow::new(fill))).collect();
    if args.change.json {
        output::print_json(&rows)?;
    } else {
        for (region, row) in rows {
            output::print_line(format_args!("{region}: {}", row.describe()))?;
        }
    }
    if has_timed_out {
        let message = format!(
            "the fill of stream {name} has not finished within --wait-timeout; it continues in the background"
        );
        return Err(CommandFailure { exit_code: CommandExitCode::CheckFailed, message });
    }
    let has_failed =
        |fill: &StreamFill| !fill.error.is_empty() || (fill.missing_offsets > 0 && !args.accept_loss);
    Ok(if args.wait && fills.values().any(has_failed) {
        CommandExitCode::CheckFailed
    } else {
        CommandExitCode::Ok
    })
}

/// Updates `fills` until all have finished. Any response can come from a lagging node, so only a final state is an error.
async fn wait_for_fills(
    admin: &Admin,
    name: &str,
    stream_id: u64,
    fills: &mut BTreeMap<String, StreamFill>,
) -> Result<(), CommandFailure> {
    while fills.values().any(|fill| fill.finished_at_ms.is_none()) {
        tokio::time::sleep(POLL_INTERVAL).await;
        let stream = admin.get_stream(name).await?;
        for (region, fill) in &mut *fills {
            if fill.finished_at_ms.is_some() || stream.id < stream_id {
                continue;
            } else if stream.id > stream_id
                || has_erased(&stream, region)
                || (tier_in(&stream, region).is_none() && is_removed(admin, region).await)
            {
                let message =
                    format!("cannot finish the fill: region {region} no longer stores stream {name}");
                return Err(CommandFailure { exit_code: CommandExitCode::CheckFailed, message });
            }
            let Some(latest) = latest_fill(&stream, region, fill.id) else { continue };
            if latest.finished_at_ms.is_none() && latest.error != fill.error {
                eprintln!("{region}: {}", FillRow::new(latest).describe());
            }
            fill.clone_from(latest);
        }
    }
    Ok(())
}

async fn is_removed(admin: &Admin, region: &str) -> bool {
    let Ok(topology) = admin.topology().await else { return false };
    topology.regions.iter().any(|row| row.name == region && row.state() == RegionState::Removed)
}

fn has_erased(stream: &Stream, region: &str) -> bool {
    stream
        .regions
        .iter()
        .any(|row| row.name == region && matches!(row.state(), State::Erasing | State::Erased))
}

fn tier_in<'a>(stream: &'a Stream, region: &str) -> Option<&'a RegionTier> {
    stream.tiering.as_ref()?.regions.iter().find(|tier| tier.region == region)
}

fn latest_fill<'a>(stream: &'a Stream, region: &str, min_id: u64) -> Option<&'a StreamFill> {
    tier_in(stream, region)?.fill.as_ref().filter(|fill| fill.id >= min_id)
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::{StreamRegion, TieringStatus};

    use super::*;

    #[test]
    fn a_lagging_node_does_not_end_the_wait() {
        let mut stream = Stream::default();
        assert!(!has_erased(&stream, "eu") && latest_fill(&stream, "eu", 5).is_none());
        let finished = StreamFill { id: 5, finished_at_ms: Some(1), ..StreamFill::default() };
        let regions = vec![RegionTier { region: "eu".into(), fill: Some(finished), ..RegionTier::default() }];
        stream.tiering = Some(TieringStatus { regions, ..Default::default() });
        assert_eq!([4, 5, 6].map(|id| latest_fill(&stream, "eu", id).is_some()), [true, true, false]);
        stream.regions.push(StreamRegion {
            name: "eu".into(),
            state: State::Erased.into(),
            ..Default::default()
        });
        assert!(has_erased(&stream, "eu") && !has_erased(&stream, "us"));
    }
}
