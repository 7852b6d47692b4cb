//! `meridian backup prune`.

use std::num::NonZeroUsize;
use std::time::Duration;

use meridian_backup::{BackupRow, Keep, Pruning};
use meridian_terminal::exit::{Exit, Outcome};
use meridian_terminal::output::Page;
use meridian_terminal::{human, moment, output, question};
use serde_json::json;

use super::{Where, rows, to_failure};

/// `backup prune`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("kept").args(["keep_last", "keep_within"]).multiple(true).required(true))]
pub struct Args {
    #[command(flatten)]
    of: Where,
    /// Keep the last N complete backups.
    #[arg(long, value_name = "N", value_parser = parse_last)]
    keep_last: Option<NonZeroUsize>,
    /// Keep the backups started within this period, such as 30d, counting back from the latest backup. If you also pass
    /// --keep-last, a backup is kept if it matches either option.
    #[arg(long, value_name = "TIME", value_parser = human::parse_time)]
    keep_within: Option<Duration>,
    /// Show what would be deleted, without deleting anything.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt. Without a terminal, the command proceeds unless standard input is "no".
    #[arg(long)]
    yes: bool,
}

fn parse_last(text: &str) -> Result<NonZeroUsize, String> {
    text.parse().map_err(|_| "expected a number of at least 1: the latest backup is always kept".to_owned())
}

pub async fn run(args: Args) -> Outcome {
    let place = args.of.backups.place()?;
    let keep = Keep { last: args.keep_last, within: args.keep_within };
    let pruning = meridian_backup::prunable(&place, keep).await.map_err(to_failure)?;
    let removes = !args.dry_run && !pruning.is_empty();
    let asks = removes && !args.yes && question::can_ask();
    if !args.of.json {
        output::text(page(&pruning).text())?;
    } else if asks {
        eprint!("{}", page(&pruning).text());
    }
    if asks {
        question::confirm("Permanently delete the data listed above?")?;
    } else if removes && !args.yes {
        question::heed_no()?;
    }
    if removes {
        meridian_backup::prune(&pruning).await.map_err(to_failure)?;
    }
    if args.of.json {
        let backups = pruning.backups.iter().map(|backup| {
            let BackupRow { number, begun_at_ms, region, streams, events, is_whole, is_kept } = backup;
            json!({
                "backup": number, "begun_at_ms": begun_at_ms, "region": region, "streams": streams, "events": events, "whole": is_whole,
                "kept": is_kept,
            })
        });
        let backups: Vec<_> = backups.collect();
        output::json(&json!({
            "backups": backups, "bytes": pruning.bytes, "lost": rows(&pruning.lost), "removed": removes,
        }))?;
    } else if removes {
        output::line("pruning is complete")?;
    }
    Ok(Exit::Ok)
}

fn page(pruning: &Pruning) -> Page {
    let mut page = Page::default();
    page.line(format_args!(
        "{:>6}  {:<20}  {:<12} {:>8} {:>14}",
        "BACKUP", "STARTED", "REGION", "STREAMS", "EVENTS"
    ));
    for BackupRow { number, begun_at_ms, region, streams, events, is_whole, is_kept } in &pruning.backups {
        page.line(format_args!(
            "{number:>6}  {:<20}  {region:<12} {:>8} {:>14}  {}{}",
            moment::text(*begun_at_ms),
            human::count(*streams as u64),
            human::count(*events),
            if *is_kept { "keep" } else { "remove" },
            if *is_whole { "" } else { ", DAMAGED" }
        ));
    }
    let going = pruning.backups.iter().filter(|backup| !backup.is_kept).count() as u64;
    let bytes = human::bytes(pruning.bytes);
    page.line(match going {
        0 if pruning.is_empty() => "there are no backups or unreferenced data to remove".to_owned(),
        0 => format!("pruning removes {bytes} of data that no backup needs"),
        _ => format!(
            "pruning removes {} of {} and frees {bytes}",
            human::count(going),
            human::counted(pruning.backups.len() as u64, "backup")
        ),
    });
    if !pruning.lost.is_empty() {
        page.line("after pruning, you can no longer restore these events from this location:");
    }
    for of in &pruning.lost {
        page.line(format_args!("  {:<40} {:>14}", of.stream, human::events(of.events)));
    }
    page
}
