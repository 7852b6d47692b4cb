//! Implements `meridian group reset`. It reports how many events are redelivered or skipped, and asks for confirmation
//! before skipping any.

use clap::Args;
use meridian_sdk::StartFrom;
use meridian_sdk::v1::ResetGroupResponse;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::{human, near, output, question};
use meridian_types::Cursor;
use serde::Serialize;

use super::{Kind, PLACES, Which};
use crate::consume::parse_from;

/// Arguments for `group reset` and `queue reset`.
#[derive(Debug, Args)]
pub struct Reset {
    #[command(flatten)]
    which: Which,
    #[arg(long, value_name = "POSITION", value_parser = parse_from, allow_hyphen_values = true,
        help = format!("New position: {PLACES}"))]
    to: StartFrom,
    /// Report how many events would be redelivered and skipped, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt that appears if events would be skipped. Without a terminal, the command proceeds
    /// unless standard input is "no".
    #[arg(long, short)]
    yes: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The JSON output of a reset.
#[derive(Debug, Serialize)]
struct Row {
    /// Number of events that will be redelivered.
    again: u64,
    skipped: u64,
    /// The group's cursor before the reset.
    before: Option<String>,
    after: Option<String>,
    dry_run: bool,
}

/// Moves a group or a queue to another position.
pub async fn reset(args: Reset, kind: Kind) -> Outcome {
    let admin = args.which.admin()?;
    let Which { stream, group, .. } = &args.which;
    args.which.check(kind, &args.which.get(&admin).await?, "reset")?;
    let plan = admin.reset_group(stream, group, args.to, true).await;
    let plan = near::group(&admin, stream, group, plan).await?;
    if !args.dry_run {
        confirm(&plan, &format!("{kind} {group}"), stream, args.yes)?;
        // Reset to the planned cursor, so that the result matches the report even if events or time have advanced.
        let place = Cursor::from_bytes(&plan.after).map_err(|error| {
            Failure::input(format!("cannot reset the position: the node returned an invalid cursor ({error}); nothing was changed"))
        })?;
        let done = admin.reset_group(stream, group, StartFrom::Cursor(place), false).await;
        near::group(&admin, stream, group, done).await?;
    }
    if args.json {
        output::json(&Row {
            again: plan.again,
            skipped: plan.skipped,
            before: cursor(&plan.before),
            after: cursor(&plan.after),
            dry_run: args.dry_run,
        })?;
    } else if args.dry_run {
        output::line(told(&plan, true))?;
    } else {
        eprintln!("reset {kind} {group} of stream {stream}: {}", told(&plan, false));
        if let Some(before) = way_back(&plan) {
            eprintln!("to undo, run the same command with --to {before}");
        }
    }
    Ok(Exit::Ok)
}

/// Formats an encoded cursor as `--to` accepts it.
fn cursor(bytes: &[u8]) -> Option<String> {
    Cursor::from_bytes(bytes).ok().map(|cursor| cursor.to_string())
}

/// Returns the previous cursor if the reset changed the position.
fn way_back(plan: &ResetGroupResponse) -> Option<String> {
    cursor(&plan.before).filter(|_| plan.again > 0 || plan.skipped > 0)
}

/// Asks for confirmation if events would be skipped and `--yes` was not given.
fn confirm(plan: &ResetGroupResponse, whom: &str, stream: &str, yes: bool) -> Result<(), Failure> {
    if plan.skipped == 0 || yes {
        return Ok(());
    }
    if !question::can_ask() {
        return question::heed_no();
    }
    let skipped = human::events(plan.skipped);
    question::confirm(&format!("{whom} will permanently skip {skipped} of stream {stream}. Continue?"))
}

fn told(plan: &ResetGroupResponse, would: bool) -> String {
    let verb = if would { "would be" } else { "will be" };
    let again = format!("{} {verb} redelivered", human::events(plan.again));
    let skipped = format!("{} {verb} skipped", human::events(plan.skipped));
    match (plan.again, plan.skipped) {
        (0, 0) => "no events redelivered or skipped".to_owned(),
        (_, 0) => format!("{again}, none skipped"),
        (0, _) => skipped,
        _ => format!("{again}, and {skipped}"),
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::StreamId;

    use super::*;

    #[test]
    fn what_a_reset_does_is_told_in_a_line() {
        let of = |again, skipped, would| {
            told(&ResetGroupResponse { again, skipped, ..ResetGroupResponse::default() }, would)
        };
        assert_eq!(of(1_200, 0, true), "1,200 events would be redelivered, none skipped");
        assert_eq!(of(0, 3, true), "3 events would be skipped");
        assert_eq!(of(5, 1, false), "5 events will be redelivered, and 1 event will be skipped");
        assert_eq!(of(0, 0, false), "no events redelivered or skipped");
    }

    #[test]
    fn a_reset_that_moved_something_says_how_to_take_it_back() {
        let before = Cursor::start(StreamId(7));
        let of = |again, skipped| {
            let before = before.to_bytes().into();
            way_back(&ResetGroupResponse { again, skipped, before, ..ResetGroupResponse::default() })
        };
        let place = of(0, 3).map(|place| parse_from(&place));
        assert_eq!(place, Some(Ok(StartFrom::Cursor(before.clone()))));
        assert_eq!((of(1, 0).is_some(), of(0, 0)), (true, None));
    }
}
