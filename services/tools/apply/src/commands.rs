//! Implements `meridian apply` and `meridian diff`.

use std::io::{IsTerminal as _, stderr};
use std::path::PathBuf;
use std::time::Duration;

use meridian_connect::target::ConnectionFlags;
use meridian_resources::{Change, ClusterReconciler, Kind};
use meridian_sdk::ClientOptions;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, prompt};
use meridian_types::TenantName;

use crate::manifest::{Manifest, NOTHING_CHANGED_MESSAGE, ParsedDocuments};
use crate::plan::ApplyPlan;
use crate::{files, prune};

/// Arguments for `meridian apply`.
#[derive(Debug, clap::Args)]
pub struct ApplyArgs {
    /// Print the changes without making them.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt that appears if a change has consequences, such as deleted events. Without a
    /// terminal, the command proceeds, unless standard input is "no" or a file omits the regions of a restricted tenant
    /// or stream.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    diff_args: DiffArgs,
}

/// Arguments for `meridian diff`.
#[derive(Debug, clap::Args)]
pub struct DiffArgs {
    /// A YAML file, a directory to search for .yaml and .yml files, or `-` for standard input. Can be repeated.
    #[arg(long, short, value_name = "PATH", required = true)]
    filename: Vec<PathBuf>,
    /// Include the deletion of objects that the files do not declare. This affects a kind of object only in the tenants
    /// for which the files declare that kind. Add --previous to spare the objects that clients created.
    #[arg(long)]
    prune: bool,
    /// The files as they were last applied. A stream, group or schema is then pruned only if they declare it, which
    /// spares everything that clients created. Can be repeated.
    #[arg(long, value_name = "PATH", requires = "prune")]
    previous: Vec<PathBuf>,
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// Makes the cluster match the files.
///
/// # Errors
/// A file is invalid, the user declines, or the cluster rejects a change.
pub async fn apply(args: ApplyArgs) -> CommandOutcome {
    let (cluster, plan) = Box::pin(connect_and_plan(&args.diff_args)).await?;
    if args.dry_run {
        return print_plan(&plan).map(|()| CommandExitCode::Ok);
    }
    warn_and_confirm(&args, &plan)?;
    plan.execute(&cluster).await?;
    eprintln!("{}", plan.format_change_counts(["created", "updated", "deleted"]));
    Ok(CommandExitCode::Ok)
}

fn warn_and_confirm(args: &ApplyArgs, plan: &ApplyPlan) -> Result<(), CommandFailure> {
    let warnings: Vec<String> = plan.changes().flat_map(Change::warnings).collect();
    for warning in &warnings {
        print_notice(&format!("warning: {warning}"));
    }
    let destructive = plan.changes().filter(|change| change.is_destructive());
    let destructive: Vec<String> =
        destructive.map(|change| human::escape_control_chars(&change.to_string())).collect();
    if !destructive.is_empty() {
        eprintln!("these changes cannot be undone:\n  {}", destructive.join("\n  "));
    }
    let refuse = |fault: &str| CommandFailure::bad_input(format!("{fault}\n{NOTHING_CHANGED_MESSAGE}"));
    if args.yes || (destructive.is_empty() && warnings.is_empty()) {
        Ok(())
    } else if prompt::is_interactive() {
        prompt::confirm("apply the changes?")
    } else if destructive.is_empty() {
        prompt::abort_if_yes_is_required()
    } else if !plan.omissions.is_empty() {
        Err(refuse(
            "lifting a restriction needs confirmation; list the regions in spec.regions, or pass --yes",
        ))
    } else if stderr().is_terminal() && args.diff_args.filename.contains(&PathBuf::from("-")) {
        Err(refuse("cannot ask for confirmation, because the resources come from standard input; pass --yes"))
    } else {
        prompt::confirm_script()
    }
}

/// Prints the differences between the cluster and the files.
///
/// # Errors
/// A file is invalid, or a change is impossible.
pub async fn diff(args: DiffArgs) -> CommandOutcome {
    let (_, plan) = Box::pin(connect_and_plan(&args)).await?;
    print_plan(&plan)?;
    Ok(if plan.is_empty() { CommandExitCode::Ok } else { CommandExitCode::CheckFailed })
}

fn print_plan(plan: &ApplyPlan) -> Result<(), CommandFailure> {
    match output::print_text(&plan.diff()) {
        // A closed pipe must not hide the exit code of `diff`.
        Err(failure) if failure.exit_code != CommandExitCode::Ok => return Err(failure),
        _ => eprintln!("{}", plan.format_change_counts(["to create", "to update", "to delete"])),
    }
    Ok(())
}

fn print_notice(notice: &str) {
    eprintln!("meridian: {}", human::escape_control_chars(notice));
}

async fn read_manifest(args: &DiffArgs, paths: &[PathBuf]) -> Result<Manifest, CommandFailure> {
    let documents = ParsedDocuments::parse(&files::read_source_files(paths)?);
    if let Some(notice) = documents.ignored_documents_notice() {
        print_notice(&notice);
    }
    // Invalid files are reported before any connection is made.
    let mut manifest = documents.resolve(None)?;
    if documents.needs_default_tenant() {
        let tenant = args.connection.any_region_client(args.timeout)?.tenant().await?;
        manifest = documents.resolve(Some(&tenant))?;
    }
    Ok(manifest)
}

async fn connect_and_plan(args: &DiffArgs) -> Result<(ClusterReconciler, ApplyPlan), CommandFailure> {
    let manifest = Box::pin(read_manifest(args, &args.filename)).await?;
    for warning in &manifest.warnings {
        print_notice(&format!("warning: {warning}"));
    }
    let mut previous = None;
    if !args.previous.is_empty() {
        let result = Box::pin(read_manifest(args, &args.previous)).await;
        previous = Some(result.inspect_err(|_| print_notice("cannot use the files of --previous"))?);
    }
    let target = args.connection.with_tenant(TenantName::default());
    // Each region has its own consumer groups, so files that declare a group need a specific region.
    let client = match manifest.resources.iter().any(|resource| resource.id().kind == Kind::Group) {
        true => target.region_client(args.timeout)?,
        false => target.any_region_client(args.timeout)?,
    };
    // This call reports an unreachable cluster once, instead of once for each resource.
    let identity = client.admin().who_am_i().await?;
    let callers = [vec![identity.principal], identity.groups].concat();
    let cluster =
        ClusterReconciler::new(client, ClientOptions { retry_for: args.timeout, ..ClientOptions::default() });
    let mut selection = prune::PruneSelection::default();
    if args.prune {
        selection = prune::select_objects_to_prune(
            &manifest,
            previous.as_ref(),
            prune::existing_objects(&cluster, &manifest).await?,
            &callers,
        );
    } else {
        for warning in prune::kept_grant_warnings(&cluster, &manifest).await {
            print_notice(&format!("warning: {warning}"));
        }
    }
    for notice in &selection.notices {
        print_notice(notice);
    }
    let plan = ApplyPlan::new(&cluster, &manifest, &selection.deletions).await?;
    for warning in plan.unchecked_notice().iter().chain(&plan.denial_notice()).chain(&plan.omissions) {
        print_notice(&format!("warning: {warning}"));
    }
    Ok((cluster, plan))
}
