//! Implements `meridian backup prune`, which deletes old backups.

use std::num::NonZeroUsize;
use std::time::Duration;

use meridian_backup::{BackupInfo, BackupRetentionPolicy, PrunePlan};
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::output::TextPage;
use meridian_terminal::{human, output, prompt, timestamp};
use serde_json::json;

use super::{BackupLocationAndFormatArgs, backup_error_to_failure, stream_event_counts_json};

/// `backup prune`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("kept").args(["keep_last", "keep_within"]).multiple(true).required(true))]
pub struct Args {
    #[command(flatten)]
    location_and_format: BackupLocationAndFormatArgs,
    /// Keep the last N complete backups.
    #[arg(long, value_name = "N", value_parser = parse_keep_last)]
    keep_last: Option<NonZeroUsize>,
    /// Keep the backups that are at most this much older than the latest backup, such as 30d. If you also pass
    /// --keep-last, a backup is kept if it matches either option.
    #[arg(long, value_name = "TIME", value_parser = human::parse_duration)]
    keep_within: Option<Duration>,
    /// Show what would be deleted, without deleting anything.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt. Without a terminal, the command proceeds unless standard input is "no".
    #[arg(long)]
    yes: bool,
}

fn parse_keep_last(text: &str) -> Result<NonZeroUsize, String> {
    text.parse().map_err(|_| "expected a number of at least 1: the latest backup is always kept".to_owned())
}

pub async fn run(args: Args) -> CommandOutcome {
    let location = args.location_and_format.location_args.location()?;
    let keep_policy =
        BackupRetentionPolicy { min_backups_to_keep: args.keep_last, max_age: args.keep_within };
    let plan = meridian_backup::plan_prune(&location, keep_policy).await.map_err(backup_error_to_failure)?;
    let should_remove = !args.dry_run && !plan.is_empty();
    let should_prompt = should_remove && !args.yes && prompt::is_interactive();
    if !args.location_and_format.json {
        output::print_text(render_prune_plan(&plan).as_str())?;
    } else if should_prompt {
        eprint!("{}", render_prune_plan(&plan).as_str());
    }
    if should_prompt {
        prompt::confirm("Permanently delete the data listed above?")?;
    } else if should_remove && !args.yes {
        prompt::confirm_script()?;
    }
    if should_remove {
        meridian_backup::execute_prune(&plan).await.map_err(backup_error_to_failure)?;
    }
    if args.location_and_format.json {
        let backups = plan.all_backups.iter().map(|backup| {
            let BackupInfo { number, begun_at_ms, region, stream_count, event_count, is_complete, is_kept_by_policy } = backup;
            json!({
                "backup": number, "begun_at_ms": begun_at_ms, "region": region, "streams": stream_count, "events": event_count, "whole": is_complete,
                "kept": is_kept_by_policy,
            })
        });
        let backups: Vec<_> = backups.collect();
        output::print_json(&json!({
            "backups": backups, "bytes": plan.freed_bytes, "lost": stream_event_counts_json(&plan.lost_events), "removed": should_remove,
        }))?;
    } else if should_remove {
        output::print_line("pruning is complete")?;
    }
    Ok(CommandExitCode::Ok)
}

fn render_prune_plan(plan: &PrunePlan) -> TextPage {
    let mut page = TextPage::default();
    page.append_line(format_args!(
        "{:>6}  {:<20}  {:<12} {:>8} {:>14}",
        "BACKUP", "STARTED", "REGION", "STREAMS", "EVENTS"
    ));
    for BackupInfo {
        number,
        begun_at_ms,
        region,
        stream_count,
        event_count,
        is_complete,
        is_kept_by_policy,
    } in &plan.all_backups
    {
        page.append_line(format_args!(
            "{number:>6}  {:<20}  {region:<12} {:>8} {:>14}  {}{}",
            timestamp::format_utc(*begun_at_ms),
            human::format_count(*stream_count as u64),
            human::format_count(*event_count),
            if *is_kept_by_policy { "keep" } else { "remove" },
            if *is_complete { "" } else { ", DAMAGED" }
        ));
    }
    let removed_count = plan.all_backups.iter().filter(|backup| !backup.is_kept_by_policy).count() as u64;
    let freed_size_text = human::format_bytes(plan.freed_bytes);
    page.append_line(match removed_count {
        0 if plan.is_empty() => "there are no backups or unreferenced data to remove".to_owned(),
        0 => format!("pruning removes {freed_size_text} of data that no backup needs"),
        _ => format!(
            "pruning removes {} of {} and frees {freed_size_text}",
            human::format_count(removed_count),
            human::format_count_with_noun(plan.all_backups.len() as u64, "backup")
        ),
    });
    if !plan.lost_events.is_empty() {
        page.append_line("after pruning, you can no longer restore these events from this location:");
    }
    for entry in &plan.lost_events {
        page.append_line(format_args!(
            "  {:<40} {:>14}",
            entry.stream,
            human::format_event_count(entry.event_count)
        ));
    }
    page
}
