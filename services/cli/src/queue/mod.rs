//! Implements `meridian queue`, which manages work queues. A queue is a kind of group, so `list`, `show`, `reset`
//! and `delete` reuse the `group` module.

mod position;
mod settings;
mod why;
mod work;

use std::sync::atomic::{AtomicBool, Ordering};

use clap::{Args, Subcommand};
use meridian_sdk::StartFrom;
use meridian_sdk::v1::{QueueSettings, RedriveResponse};
use meridian_terminal::change::{ChangeArgsWithJson, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::{announce, human, output, suggest};
use serde::Serialize;

use self::settings::{QueueSettingsArgs, describe_reset_settings};
use crate::consume::parse_start_position;
use crate::group::{
    self, FILTER_HELP, FilterChangeArgs, GroupKind, GroupSelector, QueueSettingsOutput, STREAM_POSITION_HELP,
    parse_filter,
};
use crate::scope::GroupScopeArg;

const QUEUE_SCOPE_HELP: &str = "Scope of the queue. With `region` (the default for a new queue), the queue serves only this region's \
 workers. With `global`, the queue serves workers in all regions and fails over between regions. A \
 global queue cannot become regional again";

/// Subcommands of `meridian queue`.
#[derive(Debug, Subcommand)]
#[command(mut_subcommands(reword_help_for_queues))]
pub enum Command {
    /// Create a work queue. If the queue already exists, replace its settings but keep its position. Settings that you
    /// omit revert to their defaults, with a warning.
    Create(CreateQueueArgs),
    /// Change a queue's settings. Settings that you omit are unchanged.
    Update(UpdateQueueArgs),
    /// List all queues, or the queues of one stream.
    List(group::ListGroupsArgs),
    /// Show a queue's settings, workers and events in progress, and the position of each partition.
    #[command(aliases = ["get", "describe"])]
    Show(group::DescribeGroupArgs),
    /// Show the state of one event in a queue. For example, the event can be waiting for a worker, a delay, or an
    /// earlier event with the same key.
    #[command(aliases = ["why", "inspect"])]
    Explain(why::ExplainQueuedEventArgs),
    /// Retry the events in the dead-letter queue.
    Redrive(RedriveArgs),
    /// Move a queue to another position in the stream. Fails if a worker holds a lease.
    Reset(group::ResetGroupArgs),
    /// Delete a queue and its progress. Fails if a worker holds a lease. The dead-letter stream is not deleted.
    Delete(group::DeleteGroupArgs),
    /// Run a command for each event, until Ctrl-C. The first worker creates the queue.
    Work(work::QueueWorkerArgs),
}

/// Rewrites the help of the arguments shared with `meridian group`, so that it refers to queues instead of groups.
fn reword_help_for_queues(command: clap::Command) -> clap::Command {
    let has_queue_arg = command.get_arguments().any(|arg| arg.get_id() == "group");
    command.mut_args(|arg| match arg.get_id().as_str() {
        "stream" if has_queue_arg => arg.help("Name of the stream that the queue reads"),
        "group" => arg.value_name("QUEUE").help("Name of the queue"),
        "ignore_not_found" => arg.help("Succeed even if the queue does not exist"),
        _ => arg,
    })
}

/// Arguments for `queue create`.
#[derive(Debug, Args)]
pub struct CreateQueueArgs {
    #[command(flatten)]
    selector: GroupSelector,
    #[command(flatten)]
    settings: QueueSettingsArgs,
    #[arg(long, value_name = "POSITION", default_value = "start", value_parser = parse_start_position, allow_hyphen_values = true,
        help = format!("Start position of a new queue: {STREAM_POSITION_HELP}"))]
    from: StartFrom,
    #[arg(long, value_name = "EXPRESSION", value_parser = parse_filter,
        help = format!("{FILTER_HELP}. If omitted, an existing queue keeps its filter"))]
    filter: Option<String>,
    #[arg(long, value_enum, help = QUEUE_SCOPE_HELP)]
    scope: Option<GroupScopeArg>,
    /// Prevent deletion of the queue and its stream over any protocol. Turn off with `queue update
    /// --deletion-protection=false`.
    #[arg(long)]
    deletion_protection: bool,
    /// Stop the global queue in a region that is cut off from the majority, so that it does not run on both sides of a
    /// network partition. Requires three regions or witnesses.
    #[arg(long)]
    majority_lease: bool,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

/// Arguments for `queue update`.
#[derive(Debug, Args)]
pub struct UpdateQueueArgs {
    #[command(flatten)]
    selector: GroupSelector,
    #[command(flatten)]
    settings: QueueSettingsArgs,
    #[arg(long, value_enum, help = QUEUE_SCOPE_HELP)]
    scope: Option<GroupScopeArg>,
    /// Prevent deletion of the queue and its stream over any protocol. Pass `=false` to turn protection off.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    deletion_protection: Option<bool>,
    /// Stop the global queue in a region that is cut off from the majority, so that it does not run on both sides of a
    /// network partition. Requires three regions or witnesses. Pass `=false` to turn the lease off.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    majority_lease: Option<bool>,
    #[command(flatten)]
    filter: FilterChangeArgs,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

/// Arguments for `queue redrive`.
#[derive(Debug, Args)]
pub struct RedriveArgs {
    #[command(flatten)]
    selector: GroupSelector,
    /// Maximum number of events to retry. Default: all dead letters that have not been redriven yet.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max: Option<u32>,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

/// The JSON output of `queue create` and `queue update`.
#[derive(Debug, Serialize)]
struct QueueChangeOutput<'a> {
    stream: &'a str,
    queue: &'a str,
    /// Whether this command created the queue.
    #[serde(rename = "created")]
    was_created: bool,
    #[serde(flatten)]
    settings: QueueSettingsOutput,
    /// `None` if the queue receives all events.
    filter: Option<&'a str>,
}

/// The JSON output of `queue redrive`.
#[derive(Debug, Serialize)]
struct RedriveSummary {
    #[serde(rename = "redriven")]
    redriven_count: u32,
    /// Dead letters that cannot be redriven, because the stream has deleted the original events and the dead letters
    /// lack their content.
    #[serde(rename = "gone")]
    unrecoverable_count: u32,
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Create(args) => create_queue(args).await,
        Command::Update(args) => update_queue(args).await,
        Command::List(args) => group::list_groups(args, GroupKind::WorkQueue).await,
        Command::Show(args) => group::describe_group(args, GroupKind::WorkQueue).await,
        Command::Explain(args) => why::run(args).await,
        Command::Redrive(args) => redrive(args).await,
        Command::Reset(args) => group::reset_group(args, GroupKind::WorkQueue).await,
        Command::Delete(args) => group::delete_group(args, GroupKind::WorkQueue).await,
        Command::Work(args) => work::run_queue_worker(args).await,
    }
}

async fn create_queue(args: CreateQueueArgs) -> CommandOutcome {
    let admin = args.selector.admin()?;
    let GroupSelector { stream, group: queue, .. } = &args.selector;
    let requested_settings = args.settings.clone().apply_to(QueueSettings::default());
    // A failed lookup must not stop the command, which reports its own errors.
    let existing = Box::pin(admin.get_group(stream, queue)).await.unwrap_or_default();
    let kept_settings = existing.queue.map(|settings| args.settings.clone().apply_to(settings));
    // The dry run warns, so that the user can still decline. The real call warns only if the dry run did not.
    let has_warned = AtomicBool::new(false);
    let creation = args.change.run(&admin, Confirm::IfHarmful, async |admin| {
        let (settings, from) = (requested_settings.clone(), args.from.clone());
        let result =
            Box::pin(admin.put_filtered_queue(stream, queue, settings, from, args.filter.as_deref())).await;
        let (settings, was_created) = suggest::with_stream_suggestions(admin, stream, result).await?;
        let warnings = match &kept_settings {
            Some(kept) => describe_reset_settings(kept, &settings),
            None if was_created => Vec::new(),
            None => {
                vec!["all omitted settings, including --ordered-by-key, return to their defaults".to_owned()]
            }
        };
        if !warnings.is_empty() && !has_warned.swap(true, Ordering::Relaxed) {
            for warning in warnings {
                eprintln!("meridian: warning: queue {queue} already exists: {warning}");
            }
        }
        if let Some(scope) = args.scope {
            let result = admin.set_group_scope(stream, queue, scope.into()).await;
            if result.is_err() && was_created {
                // If setting the scope failed, delete the new queue so that it does not remain regional. Ignore a deletion
                // error, because the scope error is the one to report.
                let _ = admin.delete_group(stream, queue).await;
            }
            suggest::with_group_suggestions(admin, stream, queue, result).await?;
        }
        if args.majority_lease {
            args.selector.set_majority_lease(admin, GroupKind::WorkQueue, Some(true), was_created).await?;
        }
        if args.deletion_protection {
            args.selector.enable_protection_or_roll_back(admin, GroupKind::WorkQueue, was_created).await?;
        }
        Ok((settings, was_created))
    });
    let (settings, was_created) = creation.await?;
    let already_exists_message = "already exists and keeps its position. The queue now has these settings:";
    let filter = Some(args.filter.as_deref().unwrap_or(&existing.filter)).filter(|text| !text.is_empty());
    print_queue_settings(
        &QueueChangeOutput { stream, queue, was_created, settings: settings.into(), filter },
        already_exists_message,
        args.change.json,
    )
}

async fn update_queue(args: UpdateQueueArgs) -> CommandOutcome {
    let admin = args.selector.admin()?;
    let GroupSelector { stream, group: queue, .. } = &args.selector;
    let existing_queue = args.selector.fetch(&admin).await?;
    args.selector.check_kind(GroupKind::WorkQueue, &existing_queue, "update")?;
    let update = args.change.run(&admin, Confirm::IfHarmful, async |admin| {
        if let Some(scope) = args.scope {
            let result = admin.set_group_scope(stream, queue, scope.into()).await;
            if suggest::with_group_suggestions(admin, stream, queue, result).await? {
                announce!("queue {queue} of stream {stream} is now global");
            }
        }
        args.selector.set_majority_lease(admin, GroupKind::WorkQueue, args.majority_lease, false).await?;
        args.selector.set_deletion_protection(admin, GroupKind::WorkQueue, args.deletion_protection).await?;
        let mut settings = existing_queue.queue.clone().unwrap_or_default();
        // Omit the dead-letter stream name if it is the default, because sending a name explicitly requires permission to
        // publish to that stream.
        if settings.dead_letters == format!("{stream}.{queue}.dead") {
            settings.dead_letters.clear();
        }
        // If the queue was deleted concurrently, this recreates the queue, positioned at the start of the stream.
        let (settings, filter) = (args.settings.clone().apply_to(settings), args.filter.new_filter());
        let result =
            Box::pin(admin.put_filtered_queue(stream, queue, settings, StartFrom::Start, filter)).await;
        suggest::with_stream_suggestions(admin, stream, result).await
    });
    let (settings, was_created) = update.await?;
    let filter =
        Some(args.filter.new_filter().unwrap_or(&existing_queue.filter)).filter(|text| !text.is_empty());
    print_queue_settings(
        &QueueChangeOutput { stream, queue, was_created, settings: settings.into(), filter },
        "now has these settings:",
        args.change.json,
    )
}

/// Prints the queue's settings. `existing_message` is shown if the queue already existed.
fn print_queue_settings(
    row: &QueueChangeOutput<'_>,
    existing_message: &str,
    as_json: bool,
) -> CommandOutcome {
    if as_json {
        output::print_json(row)?;
        return Ok(CommandExitCode::Ok);
    }
    let status = if row.was_created { "created" } else { existing_message };
    eprintln!("queue {} of stream {} {status}", row.queue, row.stream);
    let mut page = output::TextPage::default();
    row.settings.append_to_page(&mut page);
    if let Some(filter) = row.filter {
        page.append_line(format_args!("filter:       {filter}"));
    }
    output::print_text(page.as_str())?;
    Ok(CommandExitCode::Ok)
}

async fn redrive(args: RedriveArgs) -> CommandOutcome {
    let admin = args.selector.admin()?;
    let GroupSelector { stream, group: queue, .. } = &args.selector;
    let redrive = args.change.run(&admin, Confirm::IfHarmful, async |admin| {
        let result = admin.redrive(stream, queue, args.max.unwrap_or(0)).await;
        let response = suggest::with_group_suggestions(admin, stream, queue, result).await?;
        if args.change.dry_run {
            eprintln!("would redrive at most {}", human::format_event_count(u64::from(response.redriven)));
        }
        Ok(response)
    });
    let RedriveResponse { redriven, gone } = redrive.await?;
    if args.change.json {
        output::print_json(&RedriveSummary { redriven_count: redriven, unrecoverable_count: gone })?;
    } else {
        eprintln!("{}", describe_redrive(redriven, gone));
    }
    Ok(CommandExitCode::Ok)
}

fn describe_redrive(redriven: u32, unrecoverable_count: u32) -> String {
    let redriven = match redriven {
        0 => "no events redriven".to_owned(),
        1 => "1 event redriven".to_owned(),
        events => format!("{} redriven", human::format_event_count(u64::from(events))),
    };
    match unrecoverable_count {
        0 => redriven,
        unrecoverable_count => format!(
            "{redriven}; {} cannot be redriven, because the source stream no longer stores the \
             originals. To get copies, consume the dead-letter stream",
            human::format_event_count(u64::from(unrecoverable_count))
        ),
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::*;
    use crate::commands::{Cli, Command as CliCommand};

    #[test]
    fn describes_redrive_result() {
        assert_eq!(describe_redrive(0, 0), "no events redriven");
        assert_eq!(describe_redrive(1_200, 0), "1,200 events redriven");
        assert!(describe_redrive(1, 2).starts_with("1 event redriven; 2 events cannot be redriven"));
    }

    #[test]
    fn shared_subcommands_use_queue_wording() {
        for command_line in [
            "list orders --lag",
            "describe orders mails",
            "reset orders mails --to end",
            "delete orders mails -y",
        ] {
            let command_line = format!("meridian queue {command_line} --endpoint a:1");
            let parsed_command = Cli::try_parse_from(command_line.split(' ')).unwrap().command;
            assert!(matches!(parsed_command, CliCommand::Queue(_)), "{command_line}");
        }
        let mut root_command = Cli::command();
        root_command.build();
        let queue = root_command.find_subcommand("queue").unwrap();
        for command in queue.get_subcommands().filter(|command| command.get_name() != "help") {
            for arg in command.get_arguments() {
                let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
                assert!(!help.contains("group"), "{} {}: {help}", command.get_name(), arg.get_id());
            }
        }
        let usage = queue.find_subcommand("redrive").unwrap().clone().render_usage().to_string();
        assert!(usage.contains("<STREAM> <QUEUE>"), "{usage}");
    }
}
