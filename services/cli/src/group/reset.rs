//! Implements `meridian group reset`. It reports how many events are redelivered or skipped, and asks for confirmation
//! before skipping any.

use clap::Args;
use meridian_sdk::v1::ResetGroupResponse;
use meridian_sdk::{Admin, StartFrom};
use meridian_terminal::change::{ChangeArgsWithJson, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, suggest};
use meridian_types::Cursor;
use serde::Serialize;

use super::{GroupKind, GroupSelector, STREAM_POSITION_HELP};
use crate::consume::parse_start_position;

/// Arguments for `group reset` and `queue reset`.
#[derive(Debug, Args)]
pub struct ResetGroupArgs {
    #[command(flatten)]
    selector: GroupSelector,
    #[arg(long, value_name = "POSITION", value_parser = parse_start_position, allow_hyphen_values = true,
        help = format!("New position: {STREAM_POSITION_HELP}"))]
    to: StartFrom,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

/// The JSON output of a reset.
#[derive(Debug, Serialize)]
struct GroupResetSummary {
    /// Number of events that will be redelivered.
    #[serde(rename = "again")]
    redelivered_events: u64,
    #[serde(rename = "skipped")]
    skipped_events: u64,
    /// The group's cursor before the reset.
    #[serde(rename = "before")]
    cursor_before: Option<String>,
    #[serde(rename = "after")]
    cursor_after: Option<String>,
    dry_run: bool,
}

/// Moves a group or a queue to another position.
pub async fn reset_group(args: ResetGroupArgs, kind: GroupKind) -> CommandOutcome {
    let admin = args.selector.admin()?;
    let GroupSelector { stream, group, .. } = &args.selector;
    args.selector.check_kind(kind, &args.selector.fetch(&admin).await?, "reset")?;
    let reset_preview = admin.reset_group(stream, group, args.to, true).await;
    let reset_preview = suggest::with_group_suggestions(&admin, stream, group, reset_preview).await?;
    // Reset to the cursor from the dry run, so that the reported counts stay true even if new events have arrived.
    let position = Cursor::from_bytes(&reset_preview.after).map_err(|error| {
        CommandFailure::bad_input(format!(
            "cannot reset the position: the node returned an invalid cursor ({error}); nothing was changed"
        ))
    })?;
    let reset = async |admin: &Admin| {
        let result = admin.reset_group(stream, group, StartFrom::Cursor(position.clone()), false).await;
        suggest::with_group_suggestions(admin, stream, group, result).await
    };
    let question = format!(
        "permanently skip up to {} of stream {stream}?",
        human::format_event_count(reset_preview.skipped)
    );
    let confirm = if reset_preview.skipped > 0 { Confirm::Always(question) } else { Confirm::IfHarmful };
    if args.change.dry_run {
        args.change.review(&admin, confirm, reset).await?;
    } else {
        args.change.run(&admin, confirm, reset).await?;
    }
    if args.change.json {
        output::print_json(&GroupResetSummary {
            redelivered_events: reset_preview.again,
            skipped_events: reset_preview.skipped,
            cursor_before: cursor_text(&reset_preview.before),
            cursor_after: cursor_text(&reset_preview.after),
            dry_run: args.change.dry_run,
        })?;
    } else if args.change.dry_run {
        output::print_line(describe_reset(&reset_preview, true))?;
    } else {
        eprintln!("reset {kind} {group} of stream {stream}: {}", describe_reset(&reset_preview, false));
        if let Some(previous_cursor) = cursor_for_undo(&reset_preview) {
            eprintln!("to undo, run the same command with --to {previous_cursor}");
        }
    }
    Ok(CommandExitCode::Ok)
}

/// Formats an encoded cursor as `--to` accepts it.
fn cursor_text(bytes: &[u8]) -> Option<String> {
    Cursor::from_bytes(bytes).ok().map(|cursor| cursor.to_string())
}

/// Returns the previous cursor if the reset changed the position.
fn cursor_for_undo(plan: &ResetGroupResponse) -> Option<String> {
    cursor_text(&plan.before).filter(|_| plan.again > 0 || plan.skipped > 0)
}

/// The counts are differences of offsets, so they include aborted events and transaction markers.
fn describe_reset(plan: &ResetGroupResponse, is_dry_run: bool) -> String {
    let would_or_will_be = if is_dry_run { "would be" } else { "will be" };
    let redelivered_text =
        format!("up to {} {would_or_will_be} redelivered", human::format_event_count(plan.again));
    let skipped = format!("up to {} {would_or_will_be} skipped", human::format_event_count(plan.skipped));
    match (plan.again, plan.skipped) {
        (0, 0) => "no events redelivered or skipped".to_owned(),
        (_, 0) => format!("{redelivered_text}, none skipped"),
        (0, _) => skipped,
        _ => format!("{redelivered_text}, and {skipped}"),
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::StreamId;

    use super::*;

    #[test]
    fn describes_redelivered_and_skipped_events() {
        let describe = |redelivered_count, skipped, is_dry_run| {
            describe_reset(
                &ResetGroupResponse { again: redelivered_count, skipped, ..ResetGroupResponse::default() },
                is_dry_run,
            )
        };
        assert_eq!(describe(1_200, 0, true), "up to 1,200 events would be redelivered, none skipped");
        assert_eq!(describe(0, 3, true), "up to 3 events would be skipped");
        assert_eq!(
            describe(5, 1, false),
            "up to 5 events will be redelivered, and up to 1 event will be skipped"
        );
        assert_eq!(describe(0, 0, false), "no events redelivered or skipped");
    }

    #[test]
    fn offers_undo_cursor_if_position_changed() {
        let previous_cursor = Cursor::start(StreamId(7));
        let undo_cursor_for = |redelivered_count, skipped| {
            let previous_cursor = previous_cursor.to_bytes().into();
            cursor_for_undo(&ResetGroupResponse {
                again: redelivered_count,
                skipped,
                before: previous_cursor,
                ..ResetGroupResponse::default()
            })
        };
        let position = undo_cursor_for(0, 3).map(|position| parse_start_position(&position));
        assert_eq!(position, Some(Ok(StartFrom::Cursor(previous_cursor.clone()))));
        assert_eq!((undo_cursor_for(1, 0).is_some(), undo_cursor_for(0, 0)), (true, None));
    }
}
