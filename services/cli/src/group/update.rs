//! `meridian group update`: makes a regional group global, and sets its filter, deletion protection and majority lease.

use clap::Args;
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::{announce, suggest};

use super::filter::FilterChangeArgs;
use super::{GroupKind, GroupSelector};
use crate::scope::GroupScopeArg;

/// Arguments for `group update`.
#[derive(Debug, Args)]
pub struct UpdateGroupArgs {
    #[command(flatten)]
    selector: GroupSelector,
    /// Pass `global` to convert this region's group into a global group, which all regions share. The group keeps its
    /// positions. A global group cannot become regional again.
    #[arg(long, value_enum, required_unless_present_any = ["deletion_protection", "majority_lease", "filter", "remove_filter"])]
    scope: Option<GroupScopeArg>,
    /// Prevent deletion of the group and its stream over any protocol. Pass `=false` to turn protection off.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    deletion_protection: Option<bool>,
    /// Stop the global group in a region that is cut off from the majority, so that it does not run on both sides of a
    /// network partition. Requires three regions or witnesses. Pass `=false` to turn the lease off.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    majority_lease: Option<bool>,
    #[command(flatten)]
    filter: FilterChangeArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Changes the filter, the scope, the deletion protection or the majority lease of a group or a queue.
pub async fn update_group(args: UpdateGroupArgs, kind: GroupKind) -> CommandOutcome {
    let admin = args.selector.admin()?;
    let GroupSelector { stream, group, .. } = &args.selector;
    args.selector.check_kind(kind, &args.selector.fetch(&admin).await?, "update")?;
    args.change
        .run(&admin, Confirm::IfHarmful, async |admin| {
            if let Some(filter) = args.filter.new_filter() {
                let result = Box::pin(admin.set_group_filter(stream, group, filter)).await;
                suggest::with_group_suggestions(admin, stream, group, result).await?;
                match filter {
                    "" => announce!("{kind} {group} of stream {stream} has no filter"),
                    filter => announce!("{kind} {group} of stream {stream} has the filter {filter}"),
                }
            }
            if let Some(scope) = args.scope {
                let result = admin.set_group_scope(stream, group, scope.into()).await;
                if suggest::with_group_suggestions(admin, stream, group, result).await? {
                    announce!("{kind} {group} of stream {stream} is now global");
                } else {
                    announce!("{kind} {group} of stream {stream} already has the requested scope");
                }
            }
            args.selector.set_majority_lease(admin, kind, args.majority_lease, false).await?;
            args.selector.set_deletion_protection(admin, kind, args.deletion_protection).await?;
            Ok(CommandExitCode::Ok)
        })
        .await
}
