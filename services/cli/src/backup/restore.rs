//! Implements `meridian backup restore`.

use std::collections::BTreeMap;

use meridian_backup::{Finding, InvoiceNumbers, InvoicedThrough, Plan, Restored, State, TermsBack, Wanted};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::{human, output};
use meridian_types::{StreamName, TenantName};
use serde_json::{Value, json};

use super::{Where, Whom, say_lacking, telling, to_failure};
use crate::{retention, stream};

const METERED_ANEW: &str = "metering restarts from zero: run `meridian backup usage` and `meridian backup invoices` to see \
     earlier usage and invoices";

/// Arguments for `backup restore`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    from: Where,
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
    whom: Whom,
}

pub async fn run(args: Args) -> Outcome {
    let patience = args.from.backups.timeout;
    let client = args.whom.client(patience)?;
    let place = args.from.backups.place()?;
    let wanted = Wanted {
        backup: args.backup,
        tenant: args.tenant.map(|name| name.to_string()),
        stream: args.stream.map(|name| name.to_string()),
        rename: args.rename.map(|name| name.to_string()),
        is_missing_only: args.missing_only,
    };
    let plan = meridian_backup::plan(&place, &client, &wanted, patience, &telling("checked"))
        .await
        .map_err(to_failure)?;
    say_lacking(&plan.lacking);
    if args.dry_run {
        return show(&plan, args.from.json);
    }
    check_kept(&plan)?;
    let mut regions = BTreeMap::new();
    let topology = client.admin().topology().await?;
    for region in &plan.group_regions {
        let nodes = topology.nodes.iter().filter(|node| node.region == *region);
        let endpoints: Vec<String> = nodes.map(|node| node.endpoint.clone()).collect();
        if *region == topology.region {
            regions.insert(region.clone(), client.clone());
        } else if !endpoints.is_empty() {
            regions.insert(region.clone(), args.whom.anywhere.other_region(region, endpoints, patience)?);
        }
    }
    let restored = meridian_backup::restore(&plan, &client, &regions, patience, &telling("restored"))
        .await
        .map_err(to_failure)?;
    let has_failed = !restored.damaged.is_empty()
        || !restored.too_large.is_empty()
        || !restored.refused.is_empty()
        || !restored.groups.failed.is_empty();
    if args.from.json {
        let (accounts, grants) = (plan.service_accounts, plan.grants);
        output::json(&json!({
            "backup": plan.backup, "streams": restored.streams, "published": restored.events, "service_accounts": accounts, "grants": grants,
            "passed_by": findings(&restored.passed_by), "damaged": findings(&restored.damaged), "too_large": findings(&restored.too_large),
            "terms": plan.terms, "refused": restored.refused, "lacking": plan.lacking,
            "groups": restored.groups.count, "repeated": restored.groups.repeated, "failed_groups": restored.groups.failed,
            "not_redrivable": restored.groups.not_redrivable, "invoiced_through": restored.invoiced_through,
        }))?;
    } else {
        output::line(format_args!(
            "backup {} restored{}: {}, {} published; {}, {}{}{}",
            plan.backup,
            if !has_failed && restored.passed_by.is_empty() { "" } else { " in part" },
            human::counted(restored.streams as u64, "stream"),
            human::events(restored.events),
            human::counted(plan.service_accounts as u64, "service account"),
            human::counted(plan.grants as u64, "grant"),
            terms(plan.terms),
            groups(restored.groups.count)
        ))?;
    }
    let is_damaged = |name: &str| restored.damaged.iter().any(|finding| finding.stream == name);
    let kept = plan.streams.iter().filter(|stream| {
        stream.state == State::New && !is_damaged(&format!("{}/{}", stream.tenant, stream.name))
    });
    for (stream, options) in kept.map(|stream| (stream, retention::options(&stream.settings))) {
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
        eprintln!("{METERED_ANEW}");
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
            format!("{} is already invoiced through {}", human::plain(organisation), human::plain(month));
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
    say(&restored);
    Ok(if has_failed { Exit::NotSo } else { Exit::Ok })
}

/// Formats the non-zero counts of restored billing objects, such as `, 1 organisation, 2 quotas`.
fn terms(terms: TermsBack) -> String {
    let some = terms.counts().into_iter().filter(|(count, _)| *count > 0);
    some.map(|(count, thing)| format!(", {}", human::counted(count as u64, thing))).collect()
}

/// Formats a group count such as `, 2 groups and queues`. Returns an empty string for zero.
fn groups(count: usize) -> String {
    match count {
        0 => String::new(),
        1 => ", 1 group or queue".to_owned(),
        _ => format!(", {} groups and queues", human::count(count as u64)),
    }
}

fn findings(all: &[Finding]) -> Vec<Value> {
    all.iter().map(|finding| json!({ "stream": finding.stream, "what": finding.what })).collect()
}

/// Prints everything that was not fully restored, and how to proceed.
fn say(Restored { passed_by, damaged, too_large, refused, groups, .. }: &Restored) {
    for (group, events) in &groups.repeated {
        let events = human::events(*events);
        eprintln!(
            "{group} will receive {events} a second time, because the group resumes at its earliest \
             unprocessed event"
        );
    }
    for (queue, letters) in &groups.not_redrivable {
        let letters = human::counted(*letters as u64, "dead letter");
        eprintln!(
            "{queue}: {letters} cannot be redriven, because the original events are not in the backup. \
             Republish the events from the dead-letter stream"
        );
    }
    refused.iter().chain(&groups.failed).for_each(|what| eprintln!("meridian: {}", human::plain(what)));
    for Finding { stream, what } in passed_by {
        eprintln!("{stream} was skipped: {what}");
    }
    for Finding { stream, what } in too_large.iter().chain(damaged) {
        eprintln!("meridian: {stream} was not restored: {what}");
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
fn check_kept(plan: &Plan) -> Result<(), Failure> {
    let keeps_less = plan.streams.iter().filter(|of| {
        matches!(of.state, State::Empty | State::Begun(_))
            && of.present.as_ref().is_some_and(|present| stream::keeps_less(&of.settings, present))
    });
    let first: Vec<String> = keeps_less
        .map(|of| format!("meridian stream update {} --tenant {} --no-retention", of.name, of.tenant))
        .collect();
    if first.is_empty() {
        return Ok(());
    }
    Err(Failure::input(format!(
        "cannot restore the backup: the retention of some existing streams would delete the restored \
         events; nothing was changed. Run these commands first:\n{}",
        first.join("\n")
    )))
}

fn show(plan: &Plan, as_json: bool) -> Outcome {
    let passes_by = plan.passes_by;
    let word = |state: &State| match state {
        State::New => "comes back".to_owned(),
        State::Empty => "comes back into the empty stream".to_owned(),
        State::Begun(events) => format!("goes on after {}", human::events(*events)),
        State::Whole => "is there".to_owned(),
        State::InTheWay(why) if passes_by => format!("stays as it is: {why}"),
        State::InTheWay(why) | State::Damaged(why) => format!("cannot come back: {why}"),
    };
    // The wording above is the only state in the JSON output, so it is an interface. The table uses this wording.
    let action = |state: &State| match state {
        State::New => "create and restore".to_owned(),
        State::Empty => "restore into the empty stream".to_owned(),
        State::Begun(events) => format!("resume after {}", human::events(*events)),
        State::Whole => "already restored".to_owned(),
        State::InTheWay(why) if passes_by => format!("skip: {why}"),
        State::InTheWay(why) | State::Damaged(why) => format!("cannot restore: {why}"),
    };
    let is_free = plan.streams.iter().all(|stream| match stream.state {
        State::InTheWay(_) => passes_by,
        State::Damaged(_) => false,
        _ => true,
    });
    if as_json {
        let streams = plan.streams.iter().map(|stream| {
            json!({ "tenant": stream.tenant, "stream": stream.name, "events": stream.events, "what": word(&stream.state) })
        });
        output::json(&json!({
            "backup": plan.backup, "cluster": plan.cluster, "possible": is_free, "streams": streams.collect::<Vec<_>>(),
            "service_accounts": plan.service_accounts, "grants": plan.grants, "terms": plan.terms, "groups": plan.groups,
            "lacking": plan.lacking,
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
        let accounts = human::counted(plan.service_accounts as u64, "service account");
        output::line(format_args!(
            "{accounts}, {}{}{}",
            human::counted(plan.grants as u64, "grant"),
            terms(plan.terms),
            groups(plan.groups)
        ))?;
        if plan.terms.begins_metering {
            eprintln!("{METERED_ANEW}");
        }
    }
    if is_free {
        check_kept(plan)?;
        return Ok(Exit::Ok);
    }
    let is_in_the_way = plan.streams.iter().any(|stream| matches!(stream.state, State::InTheWay(_)));
    let message = match (is_in_the_way && !passes_by, plan.streams.len()) {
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
    Err(Failure { exit: Exit::NotSo, message: message.to_owned() })
}
