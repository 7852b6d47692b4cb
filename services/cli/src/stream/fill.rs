//! Implements `meridian stream fill`, which asks regions to copy the events that they lack.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use meridian_connect::target::ConnectionFlags;
use meridian_sdk::v1::{FillStreamRequest, Stream, StreamFill};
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
    while args.wait && fills.values().any(|fill| fill.finished_at_ms.is_none()) {
        tokio::time::sleep(POLL_INTERVAL).await;
        let stream = admin.get_stream(name).await?;
        for (region, fill) in &mut fills {
            let Some(latest) = latest_fill(&stream, region, fill).filter(|_| stream.id == response.stream_id)
            else {
                let message =
                    format!("cannot finish the fill: region {region} no longer stores stream {name}");
                return Err(CommandFailure { exit_code: CommandExitCode::CheckFailed, message });
            };
            if latest.finished_at_ms.is_none() && latest.error != fill.error {
                eprintln!("{region}: {}", FillRow::new(&latest).describe());
            }
            *fill = latest;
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
    let has_failed =
        |fill: &StreamFill| !fill.error.is_empty() || (fill.missing_offsets > 0 && !args.accept_loss);
    Ok(if fills.values().any(has_failed) { CommandExitCode::CheckFailed } else { CommandExitCode::Ok })
}

/// Returns `None` if the region has left the stream. A lagging node can still report an earlier fill, which is ignored.
fn latest_fill(stream: &Stream, region: &str, known: &StreamFill) -> Option<StreamFill> {
    let tier =
        stream.tiering.as_ref()?.regions.iter().find(|tier| tier.region == region && !tier.is_erasing)?;
    Some(tier.fill.as_ref().filter(|fill| fill.id >= known.id).unwrap_or(known).clone())
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::{RegionTier, TieringStatus};

    use super::*;

    #[test]
    fn an_earlier_fill_does_not_end_the_wait() {
        let finished = StreamFill { id: 5, finished_at_ms: Some(1), ..StreamFill::default() };
        let regions = vec![RegionTier { region: "eu".into(), fill: Some(finished), ..RegionTier::default() }];
        let stream =
            Stream { tiering: Some(TieringStatus { regions, ..Default::default() }), ..Stream::default() };
        let has_finished = |(region, id)| {
            latest_fill(&stream, region, &StreamFill { id, ..StreamFill::default() })
                .map(|fill| fill.finished_at_ms.is_some())
        };
        assert_eq!(
            [("eu", 4), ("eu", 5), ("eu", 6), ("us", 5)].map(has_finished),
            [Some(true), Some(true), Some(false), None]
        );
    }
}
