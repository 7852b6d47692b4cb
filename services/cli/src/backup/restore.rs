//! Implements `meridian backup restore`.

use std::collections::BTreeMap;

use meridian_backup::{
    Finding, InvoiceNumbers, InvoicedThrough, RestoreOptions, RestorePlan, RestoreSummary, StreamState,
    TermsBack,
};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::{human, output};
use meridian_types::{StreamName, TenantName};
use serde_json::{Value, json};

use super::{LocationOutputArgs, RegionArgs, print_missing, progress_printer, to_failure};
use crate::{retention, stream};

const METERING_RESTART_NOTICE: &str = "metering restarts from zero: run `meridian backup usage` and `meridian backup invoices` to see \
     earlier usage and invoices";

/// Arguments for `backup restore`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    from: LocationOutputArgs,
    /// Backup number to restore. Default: the latest backup.
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    /// Restore only this tenant.
    #[arg(long, value_name = "NAME")]
    tenant: Option<TenantName>,
    /// Restore only this stream. Permissions are not restored.
    #[arg(long, value_name = "STREAM")]
    stream: Option<StreamName>,
    /// Restore the stream under this name.
    #[arg(long = "as", value_name = "NAME", requires = "stream")]
    rename: Option<StreamName>,
    /// Restore only the streams that are missing from the cluster or have never had an event. Existing data and
    /// permissions are unchanged.
    #[arg(long, conflicts_with = "stream")]
    missing_only: bool,
    /// Show what would be restored, without changing anything.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    target: RegionArgs,
}

pub async fn run(args: Args) -> Outcome {
    let timeout = args.from.backups.timeout;
    let client = args.target.client(timeout)?;
    let store = args.from.backups.location()?;
    let selection = RestoreOptions {
        backup: args.backup,
        tenant: args.tenant.map(|name| name.to_string()),
        stream: args.stream.map(|name| name.to_string()),
        rename: args.rename.map(|name| name.to_string()),
        is_missing_only: args.missing_only,
    };
    let plan = meridian_backup::plan(&store, &client, &selection, timeout, &progress_printer("checked"))
        .await
        .map_err(to_failure)?;
    print_missing(&plan.gaps);
    if args.dry_run {
        return print_plan(&plan, args.from.json);
    }
    check_retention(&plan)?;
    let mut regions = BTreeMap::new();
    let topology = client.admin().topology().await?;
    for region in &plan.group_regions {
        let nodes = topology.nodes.iter().filter(|node| node.region == *region);
        let endpoints: Vec<String> = nodes.map(|node| node.endpoint.clone()).collect();
        if *region == topology.region {
            regions.insert(region.clone(), client.clone());
        } else if !endpoints.is_empty() {
            regions.insert(region.clone(), args.target.cluster.other_region(region, endpoints, timeout)?);
        }
    }
    let restored = meridian_backup::restore(&plan, &client, &regions, timeout, &progress_printer("restored"))
        .await
        .map_err(to_failure)?;
    let has_failed = !restored.damaged.is_empty()
        || !restored.too_large.is_empty()
        || !restored.rejected.is_empty()
        || !restored.groups.failed.is_empty();
    if args.from.json {
        let (accounts, grants) = (plan.service_accounts, plan.grants);
        output::json(&json!({
            "backup": plan.backup, "streams": restored.streams, "published": restored.events, "service_accounts": accounts, "grants": grants,
            "passed_by": findings_json(&restored.skipped), "damaged": findings_json(&restored.damaged), "too_large": findings_json(&restored.too_large),
            "terms": plan.terms, "refused": restored.rejected, "lacking": plan.gaps,
            "groups": restored.groups.count, "repeated": restored.groups.repeated, "failed_groups": restored.groups.failed,
            "not_redrivable": restored.groups.not_redrivable, "invoiced_through": restored.invoiced_through,
        }))?;
    } else {
        output::line(format_args!(
            "backup {} restored{}: {}, {} published; {}, {}{}{}",
            plan.backup,
            if !has_failed && restored.skipped.is_empty() { "" } else { " in part" },
            human::pluralise(restored.streams as u64, "stream"),
            human::events(restored.events),
            human::pluralise(plan.service_accounts as u64, "service account"),
            human::pluralise(plan.grants as u64, "grant"),
            format_terms(plan.terms),
            format_groups(restored.groups.count)
        ))?;
    }
    let is_damaged = |name: &str| restored.damaged.iter().any(|finding| finding.stream == name);
    let created = plan.streams.iter().filter(|stream| {
        stream.state == StreamState::New && !is_damaged(&format!("{}/{}", stream.tenant, stream.name))
    });
    for (stream, options) in created.map(|stream| (stream, retention::to_options(&stream.settings))) {
        if !options.is_empty() {
            let (name, tenant) = (&stream.name, &stream.tenant);
            eprintln!(
                "{tenant}/{name} was restored without retention limits; to reapply them, run: meridian \
                 stream update {name} --tenant {tenant} {options}"
            );
        }
    }
    if plan.service_accounts > 0 {
        eprintln!("API keys are not backed up: create new ones with `meridian api-key create`");
    }
    if plan.terms.begins_metering {
        eprintln!("{METERING_RESTART_NOTICE}");
    }
    match restored.invoice_numbers {
        Some(InvoiceNumbers { invoices, credit_notes }) => {
            eprintln!(
                "the next invoice and credit note numbers are INV-{:06} and CN-{:06}",
                invoices + 1,
                credit_notes + 1
            );
        }
        None if plan.terms.begins_metering => {
            eprintln!("invoice numbering restarts at INV-000001, because no invoice numbers were restored");
        }
        None => {}
    }
    for (organisation, InvoicedThrough { month, carried_over }) in &restored.invoiced_through {
        let invoiced =
            format!("{} is already invoiced through {}", human::escape(organisation), human::escape(month));
        if *carried_over {
            eprintln!("{invoiced}; its commitments and credits continue from there");
        } else {
            eprintln!(
                "warning: {invoiced}, but its balance was not restored. Either the organisation does not \
                 exist in this cluster, or this cluster has already invoiced it. To avoid billing twice, \
                 compare the draft invoices with `meridian backup invoices` before sealing"
            );
        }
    }
    print_warnings(&restored);
    Ok(if has_failed { Exit::CheckFailed } else { Exit::Ok })
}

/// Formats the non-zero counts of restored billing objects, such as `, 1 organisation, 2 quotas`.
fn format_terms(terms: TermsBack) -> String {
    let non_zero = terms.counts().into_iter().filter(|(count, _)| *count > 0);
    non_zero.map(|(count, noun)| format!(", {}", human::pluralise(count as u64, noun))).collect()
}

/// Formats a group count such as `, 2 groups and queues`. Returns an empty string for zero.
fn format_groups(count: usize) -> String {
    match count {
        0 => String::new(),
        1 => ", 1 group or queue".to_owned(),
        _ => format!(", {} groups and queues", human::count(count as u64)),
    }
}

fn findings_json(findings: &[Finding]) -> Vec<Value> {
    findings.iter().map(|finding| json!({ "stream": finding.stream, "what": finding.message })).collect()
}

/// Prints everything that was not fully restored, and how to proceed.
fn print_warnings(RestoreSummary { skipped, damaged, too_large, rejected, groups, .. }: &RestoreSummary) {
    for (group, events) in &groups.repeated {
        let events = human::events(*events);
        eprintln!(
            "{group} will receive {events} a second time, because the group resumes at its earliest \
             unprocessed event"
        );
    }
    for (queue, dead_letters) in &groups.not_redrivable {
        let dead_letters = human::pluralise(*dead_letters as u64, "dead letter");
        eprintln!(
            "{queue}: {dead_letters} cannot be redriven, because the original events are not in the backup. \
             Republish the events from the dead-letter stream"
        );
    }
    rejected
        .iter()
        .chain(&groups.failed)
        .for_each(|message| eprintln!("meridian: {}", human::escape(message)));
    for Finding { stream, message } in skipped {
        eprintln!("{stream} was skipped: {message}");
    }
    for Finding { stream, message } in too_large.iter().chain(damaged) {
        eprintln!("meridian: {stream} was not restored: {message}");
    }
    if !damaged.is_empty() {
        eprintln!(
            "meridian: restore the affected streams from another backup with --backup and --stream; \
             check that backup first with `meridian backup verify --backup NUMBER`"
        );
    }
}

/// Fails if an existing stream has shorter retention than in the backup, because the restored events would be deleted
/// again.
fn check_retention(plan: &RestorePlan) -> Result<(), Failure> {
    let shorter_retention = plan.streams.iter().filter(|planned| {
        matches!(planned.state, StreamState::Empty | StreamState::Partial(_))
            && planned
                .existing_settings
                .as_ref()
                .is_some_and(|present| stream::shortens_retention(&planned.settings, present))
    });
    let commands: Vec<String> = shorter_retention
        .map(|planned| {
            format!("meridian stream update {} --tenant {} --no-retention", planned.name, planned.tenant)
        })
        .collect();
    if commands.is_empty() {
        return Ok(());
    }
    Err(Failure::input(format!(
        "cannot restore the backup: the retention of some existing streams would delete the restored \
         events; nothing was changed. Run these commands first:\n{}",
        commands.join("\n")
    )))
}

fn print_plan(plan: &RestorePlan, as_json: bool) -> Outcome {
    let skip_conflicts = plan.skips_conflicts;
    let json_state = |state: &StreamState| match state {
        StreamState::New => "comes back".to_owned(),
        StreamState::Empty => "comes back into the empty stream".to_owned(),
        StreamState::Partial(events) => format!("goes on after {}", human::events(*events)),
        StreamState::Complete => "is there".to_owned(),
        StreamState::Conflict(reason) if skip_conflicts => format!("stays as it is: {reason}"),
        StreamState::Conflict(reason) | StreamState::Damaged(reason) => format!("cannot come back: {reason}"),
    };
    // The table's wording for each state. It differs from `json_state`, whose strings must not change because scripts
    // parse them.
    let action = |state: &StreamState| match state {
        StreamState::New => "create and restore".to_owned(),
        StreamState::Empty => "restore into the empty stream".to_owned(),
        StreamState::Partial(events) => format!("resume after {}", human::events(*events)),
        StreamState::Complete => "already restored".to_owned(),
        StreamState::Conflict(reason) if skip_conflicts => format!("skip: {reason}"),
        StreamState::Conflict(reason) | StreamState::Damaged(reason) => format!("cannot restore: {reason}"),
    };
    let is_possible = plan.streams.iter().all(|stream| match stream.state {
        StreamState::Conflict(_) => skip_conflicts,
        StreamState::Damaged(_) => false,
        _ => true,
    });
    if as_json {
        let streams = plan.streams.iter().map(|stream| {
            json!({ "tenant": stream.tenant, "stream": stream.name, "events": stream.events, "what": json_state(&stream.state) })
        });
        output::json(&json!({
            "backup": plan.backup, "cluster": plan.cluster, "possible": is_possible, "streams": streams.collect::<Vec<_>>(),
            "service_accounts": plan.service_accounts, "grants": plan.grants, "terms": plan.terms, "groups": plan.groups,
            "lacking": plan.gaps,
        }))?;
    } else {
        output::line(format_args!("{:<40} {:>14}  ACTION", "STREAM", "EVENTS"))?;
        for stream in &plan.streams {
            let name = format!("{}/{}", stream.tenant, stream.name);
            output::line(format_args!(
                "{name:<40} {:>14}  {}",
                human::count(stream.events),
                action(&stream.state)
            ))?;
        }
        let accounts = human::pluralise(plan.service_accounts as u64, "service account");
        output::line(format_args!(
            "{accounts}, {}{}{}",
            human::pluralise(plan.grants as u64, "grant"),
            format_terms(plan.terms),
            format_groups(plan.groups)
        ))?;
        if plan.terms.begins_metering {
            eprintln!("{METERING_RESTART_NOTICE}");
        }
    }
    if is_possible {
        check_retention(plan)?;
        return Ok(Exit::Ok);
    }
    let has_conflict = plan.streams.iter().any(|stream| matches!(stream.state, StreamState::Conflict(_)));
    let message = match (has_conflict && !skip_conflicts, plan.streams.len()) {
        (true, 1) => {
            "the restore would fail without changing anything; use --stream and --as to restore the stream \
         under another name"
        }
        (true, _) => {
            "some streams cannot be restored, so the restore would fail without changing anything; add \
             --missing-only to restore the others"
        }
        (false, _) => "some streams cannot be restored; the others would be restored",
    };
    Err(Failure { exit: Exit::CheckFailed, message: message.to_owned() })
}
