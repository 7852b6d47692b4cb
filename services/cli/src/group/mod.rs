//! Implements `meridian group`, which manages consumer groups. Several commands are shared with work queues. To read as
//! a member, use `meridian consume --group`.

mod describe;
mod filter;
mod lag;
mod list;
mod queue;
mod reset;
mod selector;
mod update;

use clap::{Args, Subcommand};
use meridian_sdk::{GroupScope, Reason, SdkError, StartFrom, v1};
use meridian_terminal::change::{ChangeArgs, ChangeArgsWithJson, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::suggest::{self, HasReason as _};
use meridian_terminal::{announce, output};

use self::describe::GroupDetails;
use crate::consume::parse_start_position;
use crate::region_names::region_names;
use crate::scope::GroupScopeArg;

pub use self::filter::{FILTER_HELP, FilterChangeArgs, parse_filter};
pub use self::list::{ListGroupsArgs, list_groups};
pub use self::queue::QueueSettingsOutput;
pub use self::reset::{ResetGroupArgs, reset_group};
pub use self::selector::{GroupKind, GroupSelector};
pub use self::update::{UpdateGroupArgs, update_group};

/// Help text that lists the accepted forms of a stream position.
pub const STREAM_POSITION_HELP: &str = "start, end, a cursor, or a time (now, -5m, 2024-03-04, 2024-03-04T12:00:00Z, or Unix seconds or \
 milliseconds). Times without a zone offset are UTC";

/// Subcommands of `meridian group`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a consumer group with a given start position and scope. Without this command, the first member to join
    /// creates the group. Safe to repeat.
    Create(CreateGroupArgs),
    /// List all groups, or the groups of one stream.
    List(ListGroupsArgs),
    /// Show a group's members, and the position and consumer lag of each partition.
    #[command(aliases = ["get", "describe"])]
    Show(DescribeGroupArgs),
    /// Make a regional group global, or set its filter, deletion protection or majority lease. The group keeps its
    /// positions. Its members keep running, but must be stopped to change the filter.
    Update(UpdateGroupArgs),
    /// Move a group to another position in the stream. Fails if the group has members.
    Reset(ResetGroupArgs),
    /// Delete a group and its committed positions. Fails if the group has members.
    Delete(DeleteGroupArgs),
}

/// Arguments for `group create`.
#[derive(Debug, Args)]
pub struct CreateGroupArgs {
    #[command(flatten)]
    selector: GroupSelector,
    #[arg(long, value_name = "POSITION", default_value = "start", value_parser = parse_start_position, allow_hyphen_values = true,
        help = format!("Start position: {STREAM_POSITION_HELP}"))]
    from: StartFrom,
    /// Scope of the group. With `region` (the default), each region has an independent group that processes all events.
    /// With `global`, all regions share one group. Members in one region are active, and members in other regions are
    /// on standby.
    #[arg(long, value_enum)]
    scope: Option<GroupScopeArg>,
    #[arg(long, value_name = "EXPRESSION", value_parser = parse_filter, help = FILTER_HELP)]
    filter: Option<String>,
    /// Prevent deletion of the group and its stream over any protocol. Turn off with `group update
    /// --deletion-protection=false`.
    #[arg(long)]
    deletion_protection: bool,
    /// Stop the global group in a region that is cut off from the majority, so that it does not run on both sides of a
    /// network partition. Requires three regions or witnesses.
    #[arg(long)]
    majority_lease: bool,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

/// Arguments for `group show` and `queue show`.
#[derive(Debug, Args)]
pub struct DescribeGroupArgs {
    #[command(flatten)]
    selector: GroupSelector,
    /// For a work queue, list up to this many scheduled events, the earliest first.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(0..=1000))]
    scheduled: u32,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Arguments for `group delete` and `queue delete`.
#[derive(Debug, Args)]
pub struct DeleteGroupArgs {
    #[command(flatten)]
    selector: GroupSelector,
    /// Succeed even if the group does not exist.
    #[arg(long)]
    ignore_not_found: bool,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Returns the name of a protobuf `GroupScope` value.
fn group_scope_name(scope: i32) -> &'static str {
    match v1::GroupScope::try_from(scope) {
        Ok(v1::GroupScope::Global) => "global",
        Ok(v1::GroupScope::Region | v1::GroupScope::Unspecified) => "region",
        Err(_) => "?",
    }
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Create(args) => create_group(args).await,
        Command::List(args) => list_groups(args, GroupKind::ConsumerGroup).await,
        Command::Show(args) => describe_group(args, GroupKind::ConsumerGroup).await,
        Command::Update(args) => update_group(args, GroupKind::ConsumerGroup).await,
        Command::Reset(args) => reset_group(args, GroupKind::ConsumerGroup).await,
        Command::Delete(args) => delete_group(args, GroupKind::ConsumerGroup).await,
    }
}

async fn create_group(args: CreateGroupArgs) -> CommandOutcome {
    let admin = args.selector.admin()?;
    let GroupSelector { stream, group, .. } = &args.selector;
    let creation = args.change.run(&admin, Confirm::IfHarmful, async |admin| {
        let (scope, filter) = (args.scope.map(GroupScope::from), args.filter.as_deref().unwrap_or_default());
        let result =
            Box::pin(admin.create_filtered_group(stream, group, args.from.clone(), scope, filter)).await;
        let (mut created_group, is_new) = suggest::with_stream_suggestions(admin, stream, result).await?;
        if args.majority_lease {
            args.selector.set_majority_lease(admin, GroupKind::ConsumerGroup, Some(true), is_new).await?;
            created_group.majority_lease = true;
        }
        if args.deletion_protection {
            args.selector.enable_protection_or_roll_back(admin, GroupKind::ConsumerGroup, is_new).await?;
            created_group.deletion_protection = true;
        }
        Ok((created_group, is_new))
    });
    let (created_group, is_new) = creation.await?;
    if args.change.json {
        let mut view = GroupDetails::new(created_group, &region_names(&admin).await?);
        view.was_created = Some(is_new);
        output::print_json(&view)?;
    } else if is_new {
        eprintln!("group {group} of stream {stream} created");
    } else {
        eprintln!(
            "group {group} of stream {stream} already exists; its position is unchanged (use `meridian \
             group reset` to move it)"
        );
    }
    Ok(CommandExitCode::Ok)
}

/// Runs `group show` or `queue show`.
pub async fn describe_group(args: DescribeGroupArgs, kind: GroupKind) -> CommandOutcome {
    let admin = args.selector.admin()?;
    let existing_group = args.selector.fetch(&admin).await?;
    if kind == GroupKind::WorkQueue {
        args.selector.check_kind(kind, &existing_group, "show")?;
    }
    let has_scheduled = existing_group.queue_counts.as_ref().is_some_and(|counts| counts.scheduled > 0);
    let regions = region_names(&admin).await?;
    let mut view = GroupDetails::new(existing_group, &regions);
    if has_scheduled && args.scheduled > 0 {
        let GroupSelector { stream, group, .. } = &args.selector;
        match Box::pin(admin.scheduled_events(stream, group, args.scheduled)).await {
            // A standby region has the counts, but only the active region has the list.
            Err(error) if error.reason() == Some(Reason::GroupInUse) => {
                eprintln!("meridian: warning: cannot list the scheduled events: {error}");
            }
            result => view.set_scheduled_events(&result?, &regions),
        }
    }
    if args.json {
        output::print_json(&view)?;
    } else {
        output::print_text(view.render_page().as_str())?;
    }
    Ok(CommandExitCode::Ok)
}

/// Runs `group delete` or `queue delete`.
pub async fn delete_group(args: DeleteGroupArgs, kind: GroupKind) -> CommandOutcome {
    let admin = args.selector.admin()?;
    let GroupSelector { stream, group, .. } = &args.selector;
    // A missing stream counts as a missing group, because deleting a stream also deletes its groups.
    let is_ignorable_not_found = |error: &SdkError| {
        args.ignore_not_found
            && matches!(error.reason(), Some(Reason::GroupNotFound | Reason::StreamNotFound))
    };
    match admin.get_group(stream, group).await {
        Err(error) if is_ignorable_not_found(&error) => {}
        result => {
            let existing_group = suggest::with_group_suggestions(&admin, stream, group, result).await?;
            args.selector.check_kind(kind, &existing_group, "delete")?;
        }
    }
    let confirm =
        Confirm::UnlessHarmless(format!("delete {kind} {group} of stream {stream} and its position?"));
    args.change
        .run(&admin, confirm, async |admin| {
            match admin.delete_group(stream, group).await {
                Err(error) if is_ignorable_not_found(&error) => {
                    announce!("{kind} {group} of stream {stream} does not exist")
                }
                result => {
                    suggest::with_group_suggestions(admin, stream, group, result).await?;
                    announce!("deleted {kind} {group} of stream {stream}");
                }
            }
            Ok(CommandExitCode::Ok)
        })
        .await
}
