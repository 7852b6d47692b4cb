//! Implements `meridian backup restore`.

use std::collections::BTreeMap;

use meridian_backup::{
    BillingRestoreCounts, InvoiceNumbers, LastInvoicedMonth, RestoreOptions, RestorePlan, RestoreSummary,
    StreamProblem, StreamRestoreState,
};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output};
use meridian_types::{StreamName, TenantName};
use serde_json::{Value, json};

use super::{
    BackupLocationAndFormatArgs, RegionConnectionArgs, backup_error_to_failure, format_schema_count_suffix,
    print_backup_omissions, progress_printer,
};
use crate::{retention, stream};

const METERING_RESTART_NOTICE: &str = "usage metering restarts from zero in this cluster. To see earlier usage and invoices, run `meridian \
 backup usage` and `meridian backup invoices`";

/// Arguments for `backup restore`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    source: BackupLocationAndFormatArgs,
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
    /// Do not restore schemas, schema settings or stream contracts.
    #[arg(long)]
    skip_schemas: bool,
    /// With --skip-schemas, fail without changing anything unless the cluster has the streams' schemas with the same ids.
    #[arg(long, requires = "skip_schemas")]
    check_schema_ids: bool,
    /// Add this number to the stream's schema ids, in the registry and in its events. Use it if the ids are taken.
    #[arg(long, value_name = "NUMBER", requires = "stream", conflicts_with = "skip_schemas")]
    shift_schema_ids: Option<u32>,
    /// Keep the offsets of every stream, even of a copy that --as would merge, or fail without changing anything.
    #[arg(long)]
    keep_offsets: bool,
    /// Publish the events of all regions in this region, in order and with new offsets.
    #[arg(long, conflicts_with = "keep_offsets")]
    merge: bool,
    /// Check the backup's files and show what would be restored, without changing anything.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    target: RegionConnectionArgs,
}

pub async fn run(args: Args) -> CommandOutcome {
    let timeout = args.source.location_args.timeout;
    let client = args.target.client(timeout)?;
    let backup_location = args.source.location_args.location()?;
    let restore_options = RestoreOptions {
        backup_number: args.backup,
        tenant: args.tenant.map(|name| name.to_string()),
        stream: args.stream.map(|name| name.to_string()),
        new_stream_name: args.rename.map(|name| name.to_string()),
        restores_only_missing_streams: args.missing_only,
        skips_schemas: args.skip_schemas,
        schema_id_increment: args.shift_schema_ids,
        checks_files: args.dry_run,
        merges_lanes: args.merge,
        keeps_offsets: args.keep_offsets,
    };
    let mut plan = meridian_backup::plan_restore(
        &backup_location,
        &client,
        &restore_options,
        timeout,
        &progress_printer("checked"),
    )
    .await
    .map_err(backup_error_to_failure)?;
    print_backup_omissions(&plan.gap_messages);
    super::print_inconsistencies(&plan.inconsistencies);
    for stream in list_trimmed_streams(&plan) {
        eprintln!(
            "warning: the backup of {stream} contains events that a trim had deleted, and a restore brings them back. \
             To delete them again, run `meridian stream trim` after the restore"
        );
    }
    for warning in &plan.billing_warnings {
        eprintln!("warning: {}", human::escape_control_chars(warning));
    }
    for note in &plan.cluster_notes {
        eprintln!("{}", human::escape_control_chars(note));
    }
    for risk in &plan.schemas.decoding_risks {
        eprintln!("warning: consumers may use the wrong schema: {}", human::escape_control_chars(risk));
    }
    if !plan.schemas.decoding_risks.is_empty() {
        eprintln!(
            "to restore a stream's schemas under free ids, use --shift-schema-ids instead of --skip-schemas"
        );
    }
    if args.check_schema_ids && !plan.schemas.decoding_risks.is_empty() {
        return Err(CommandFailure::bad_input(
            "cannot skip the schemas, because the restored events need them; nothing was changed. Restore without \
             --skip-schemas",
        ));
    }
    let renumbered_streams = list_renumbered_streams(&plan);
    for StreamProblem { stream, message } in &renumbered_streams {
        eprintln!("warning: the offsets of {stream} are not kept: {message}");
    }
    if args.keep_offsets && !renumbered_streams.is_empty() {
        return Err(CommandFailure::bad_input(format!(
            "cannot keep the offsets of {}; nothing was changed. Fix the listed causes, or omit --keep-offsets",
            human::format_count_with_noun(renumbered_streams.len() as u64, "stream")
        )));
    }
    let mut region_clients = BTreeMap::new();
    let topology = client.admin().topology().await?;
    for region in &plan.regions_to_connect {
        let nodes = topology.nodes.iter().filter(|node| node.region == *region);
        let endpoints: Vec<String> = nodes.map(|node| node.endpoint.clone()).collect();
        if *region == topology.region {
            region_clients.insert(region.clone(), client.clone());
        } else if !endpoints.is_empty() {
            region_clients
                .insert(region.clone(), args.target.cluster.named_region_client(region, endpoints, timeout)?);
        }
    }
    if args.dry_run {
        let forecast =
            Box::pin(meridian_backup::forecast_rejections(&plan, &client, &region_clients, timeout)).await;
        plan.expected_rejection_messages.extend(forecast.map_err(backup_error_to_failure)?);
        plan.expected_rejection_messages.append(&mut plan.compaction_faults);
        return print_restore_plan(&plan, args.source.json);
    }
    check_retention_not_shorter(&plan)?;
    let mut summary = meridian_backup::execute_restore(
        &plan,
        &client,
        &region_clients,
        timeout,
        &progress_printer("restored"),
    )
    .await
    .map_err(backup_error_to_failure)?;
    summary.rejection_messages.append(&mut plan.compaction_faults);
    let has_failed = !summary.damaged_streams.is_empty()
        || !summary.oversized_event_streams.is_empty()
        || !summary.rejection_messages.is_empty()
        || !summary.groups.failure_messages.is_empty();
    let retention_commands = list_retention_commands(&plan, &summary);
    if args.source.json {
        let (service_accounts_text, grants) = (plan.service_account_count, plan.grant_count);
        output::print_json(&json!({
            "backup": plan.backup_number, "streams": summary.stream_count, "published": summary.published_event_count, "service_accounts": service_accounts_text, "grants": grants,
            "passed_by": findings_json(&summary.skipped_streams), "damaged": findings_json(&summary.damaged_streams), "too_large": findings_json(&summary.oversized_event_streams),
            "terms": plan.billing_counts, "schemas": plan.schemas.version_count(), "refused": summary.rejection_messages, "lacking": plan.gap_messages, "inconsistent": plan.inconsistencies,
            "groups": summary.groups.restored_count, "repeated": summary.groups.redelivered_events_by_group, "failed_groups": summary.groups.failure_messages,
            "not_redrivable": summary.groups.orphaned_dead_letters_by_queue, "invoiced_through": summary.last_invoiced_months,
            "schema_risks": plan.schemas.decoding_risks, "notes": plan.cluster_notes,
            "offsets_not_kept": findings_json(&renumbered_streams), "retention_commands": retention_commands,
            "missing_jobs": summary.groups.missing_jobs_by_queue, "trimmed": list_trimmed_streams(&plan),
        }))?;
    } else {
        output::print_line(format_args!(
            "backup {} restored{}: {}, {} published; {}, {}{}{}{}",
            plan.backup_number,
            if !has_failed && summary.skipped_streams.is_empty() { "" } else { " in part" },
            human::format_count_with_noun(summary.stream_count as u64, "stream"),
            human::format_event_count(summary.published_event_count),
            human::format_count_with_noun(plan.service_account_count as u64, "service account"),
            human::format_count_with_noun(plan.grant_count as u64, "grant"),
            format_billing_object_counts(plan.billing_counts),
            format_group_count_suffix(summary.groups.restored_count),
            format_schema_count_suffix(plan.schemas.version_count())
        ))?;
        if summary.exact_stream_count > 0 {
            let streams = human::format_count_with_noun(summary.exact_stream_count as u64, "stream");
            eprintln!("the offsets of {streams} were kept");
        }
    }
    for (stream, command) in &retention_commands {
        eprintln!("{stream} was restored without retention limits; to reapply them, run: {command}");
    }
    for warning in &summary.warnings {
        eprintln!("warning: {}", human::escape_control_chars(warning));
    }
    if plan.service_account_count > 0 {
        eprintln!("API keys are not backed up: create new ones with `meridian api-key create`");
    }
    if plan.billing_counts.begins_metering {
        eprintln!("{METERING_RESTART_NOTICE}");
    }
    match summary.last_invoice_numbers {
        Some(InvoiceNumbers { last_invoice_number, last_credit_note_number }) => {
            eprintln!(
                "the next invoice and credit note numbers are INV-{:06} and CN-{:06}",
                last_invoice_number + 1,
                last_credit_note_number + 1
            );
        }
        None if plan.billing_counts.begins_metering => {
            eprintln!("invoice numbering restarts at INV-000001, because no invoice numbers were restored");
        }
        None => {}
    }
    for (organisation, LastInvoicedMonth { month, is_balance_carried_over }) in &summary.last_invoiced_months
    {
        let invoiced_notice = format!(
            "{} is already invoiced through {}",
            human::escape_control_chars(organisation),
            human::escape_control_chars(month)
        );
        if *is_balance_carried_over {
            eprintln!("{invoiced_notice}; its spending commitments and credits carry over");
        } else {
            eprintln!(
                "warning: {invoiced_notice}, but its balance was not restored, because the organisation \
                 is missing from this cluster or already has invoices here. To avoid billing twice, run \
                 `meridian backup invoices` and compare its output with the draft invoices before you \
                 seal any"
            );
        }
    }
    print_incomplete_restore_warnings(&summary);
    Ok(if has_failed { CommandExitCode::CheckFailed } else { CommandExitCode::Ok })
}

/// Formats the non-zero counts of restored billing objects, such as `, 1 organisation, 2 quotas`.
fn format_billing_object_counts(billing_counts: BillingRestoreCounts) -> String {
    let non_zero_counts = billing_counts.counts().into_iter().filter(|(count, _)| *count > 0);
    non_zero_counts
        .map(|(count, noun)| format!(", {}", human::format_count_with_noun(count as u64, noun)))
        .collect()
}

/// Formats a group count such as `, 2 groups and queues`. Returns an empty string for zero.
fn format_group_count_suffix(count: usize) -> String {
    match count {
        0 => String::new(),
        1 => ", 1 group or queue".to_owned(),
        _ => format!(", {} groups and queues", human::format_count(count as u64)),
    }
}

/// Returns the command that reapplies the backup's retention, for each restored stream that has no limits yet.
fn list_retention_commands(plan: &RestorePlan, summary: &RestoreSummary) -> BTreeMap<String, String> {
    let mut commands = BTreeMap::new();
    for stream in plan.streams.iter().filter(|stream| stream.is_filled_from_backup()) {
        let (name, tenant) = (&stream.name, &stream.tenant);
        let (key, options) =
            (format!("{tenant}/{name}"), retention::format_retention_as_flags(&stream.settings));
        let current_options =
            stream.existing_settings.as_ref().map(retention::format_retention_as_flags).unwrap_or_default();
        if !options.is_empty()
            && current_options.is_empty()
            && summary.damaged_streams.iter().all(|finding| finding.stream != key)
        {
            commands.insert(key, format!("meridian stream update {name} --tenant {tenant} {options}"));
        }
    }
    commands
}

fn list_renumbered_streams(plan: &RestorePlan) -> Vec<StreamProblem> {
    let streams = plan.streams.iter().filter_map(|stream| {
        let message = stream.renumbering_reason.clone()?;
        Some(StreamProblem { stream: format!("{}/{}", stream.tenant, stream.name), message })
    });
    streams.collect()
}

/// Lists the streams in which the restore brings back trimmed events.
fn list_trimmed_streams(plan: &RestorePlan) -> Vec<String> {
    let streams =
        plan.streams.iter().filter(|stream| stream.has_trimmed_events && stream.state.needs_events());
    streams.map(|stream| format!("{}/{}", stream.tenant, stream.name)).collect()
}

fn findings_json(findings: &[StreamProblem]) -> Vec<Value> {
    findings.iter().map(|finding| json!({ "stream": finding.stream, "what": finding.message })).collect()
}

/// Prints everything that was not fully restored, and how to proceed.
fn print_incomplete_restore_warnings(
    RestoreSummary {
        skipped_streams,
        damaged_streams,
        oversized_event_streams,
        rejection_messages,
        groups,
        ..
    }: &RestoreSummary,
) {
    for (group, events) in &groups.redelivered_events_by_group {
        let events = human::format_event_count(*events);
        eprintln!(
            "{group} will receive {events} a second time, because the group resumes at its earliest \
             unprocessed event"
        );
    }
    for (queue, dead_letters) in &groups.orphaned_dead_letters_by_queue {
        let dead_letters_text = human::format_count_with_noun(*dead_letters as u64, "dead letter");
        eprintln!(
            "{queue}: {dead_letters_text} cannot be redriven, because the original events are not in the \
             backup. To retry them, read them from the dead-letter stream and publish them again"
        );
    }
    for (queue, jobs) in &groups.missing_jobs_by_queue {
        let jobs_text = human::format_count_with_noun(*jobs, "unfinished job");
        eprintln!(
            "{queue}: the backup lacks up to {jobs_text}, which log compaction or retention had removed. If \
             they are still needed, publish them again"
        );
    }
    rejection_messages
        .iter()
        .chain(&groups.failure_messages)
        .for_each(|message| eprintln!("meridian: {}", human::escape_control_chars(message)));
    for StreamProblem { stream, message } in skipped_streams {
        eprintln!("{stream} was skipped: {message}");
    }
    for StreamProblem { stream, message } in oversized_event_streams.iter().chain(damaged_streams) {
        eprintln!("meridian: {stream} was not restored: {message}");
    }
    if !damaged_streams.is_empty() {
        eprintln!(
            "meridian: if this backup is damaged, restore the affected streams from another backup with --backup \
             and --stream; check that backup first with `meridian backup verify --backup NUMBER`"
        );
    }
}

/// Fails if an existing stream has shorter retention than in the backup, because the restored events would be deleted
/// again.
fn check_retention_not_shorter(plan: &RestorePlan) -> Result<(), CommandFailure> {
    let short_retention_streams = plan.streams.iter().filter(|planned_stream| {
        matches!(planned_stream.state, StreamRestoreState::Empty | StreamRestoreState::PartlyRestored(_))
            && planned_stream.existing_settings.as_ref().is_some_and(|existing_settings| {
                stream::shortens_retention(&planned_stream.settings, existing_settings)
            })
    });
    let commands: Vec<String> = short_retention_streams
        .map(|planned_stream| {
            format!(
                "meridian stream update {} --tenant {} --no-retention",
                planned_stream.name, planned_stream.tenant
            )
        })
        .collect();
    if commands.is_empty() {
        return Ok(());
    }
    Err(CommandFailure::bad_input(format!(
        "cannot restore the backup: the retention of some existing streams would delete the restored \
         events; nothing was changed. Run these commands first:\n{}",
        commands.join("\n")
    )))
}

fn print_restore_plan(plan: &RestorePlan, as_json: bool) -> CommandOutcome {
    let skip_conflicts = plan.skips_conflicting_streams;
    let state_to_json = |state: &StreamRestoreState| match state {
        StreamRestoreState::Missing => "comes back".to_owned(),
        StreamRestoreState::Empty => "comes back into the empty stream".to_owned(),
        StreamRestoreState::PartlyRestored(events) => {
            format!("goes on after {}", human::format_event_count(*events))
        }
        StreamRestoreState::FullyRestored => "is there".to_owned(),
        StreamRestoreState::Conflict(reason) if skip_conflicts => format!("stays as it is: {reason}"),
        StreamRestoreState::Conflict(reason)
        | StreamRestoreState::Damaged(reason)
        | StreamRestoreState::Unsupported(reason) => {
            format!("cannot come back: {reason}")
        }
    };
    // Describes each stream's state for the table. The wording differs from `state_to_json`, whose strings must not
    // change because scripts parse them.
    let describe_action = |state: &StreamRestoreState| match state {
        StreamRestoreState::Missing => "create and restore".to_owned(),
        StreamRestoreState::Empty => "restore into the empty stream".to_owned(),
        StreamRestoreState::PartlyRestored(events) => {
            format!("resume after {}", human::format_event_count(*events))
        }
        StreamRestoreState::FullyRestored => "already restored".to_owned(),
        StreamRestoreState::Conflict(reason) if skip_conflicts => format!("skip: {reason}"),
        StreamRestoreState::Conflict(reason)
        | StreamRestoreState::Damaged(reason)
        | StreamRestoreState::Unsupported(reason) => {
            format!("cannot restore: {reason}")
        }
    };
    let rejection_messages: Vec<&String> =
        plan.skipped_tenant_messages.iter().chain(&plan.expected_rejection_messages).collect();
    for message in &rejection_messages {
        eprintln!("meridian: {}", human::escape_control_chars(message));
    }
    let can_restore = rejection_messages.is_empty()
        && plan.schemas.conflicts.is_empty()
        && plan.streams.iter().all(|stream| match stream.state {
            StreamRestoreState::Conflict(_) => skip_conflicts,
            StreamRestoreState::Damaged(_) | StreamRestoreState::Unsupported(_) => false,
            _ => true,
        });
    let retention_check = check_retention_not_shorter(plan);
    if as_json {
        let is_possible = can_restore && retention_check.is_ok();
        let streams = plan.streams.iter().map(|stream| {
            json!({ "tenant": stream.tenant, "stream": stream.name, "events": stream.event_count, "what": state_to_json(&stream.state) })
        });
        output::print_json(&json!({
            "backup": plan.backup_number, "cluster": plan.cluster_uuid, "possible": is_possible, "streams": streams.collect::<Vec<_>>(),
            "service_accounts": plan.service_account_count, "grants": plan.grant_count, "terms": plan.billing_counts, "groups": plan.group_count,
            "lacking": plan.gap_messages, "inconsistent": plan.inconsistencies, "schemas": plan.schemas.version_count(), "schema_conflicts": plan.schemas.conflicts,
            "schema_risks": plan.schemas.decoding_risks, "notes": plan.cluster_notes, "trimmed": list_trimmed_streams(plan),
            "offsets_not_kept": findings_json(&list_renumbered_streams(plan)), "refused": rejection_messages,
        }))?;
    } else {
        output::print_line(format_args!("{:<40} {:>14}  ACTION", "STREAM", "EVENTS"))?;
        for stream in &plan.streams {
            let name = format!("{}/{}", stream.tenant, stream.name);
            output::print_line(format_args!(
                "{name:<40} {:>14}  {}",
                human::format_count(stream.event_count),
                describe_action(&stream.state)
            ))?;
        }
        let service_accounts_text =
            human::format_count_with_noun(plan.service_account_count as u64, "service account");
        output::print_line(format_args!(
            "{service_accounts_text}, {}{}{}{}",
            human::format_count_with_noun(plan.grant_count as u64, "grant"),
            format_billing_object_counts(plan.billing_counts),
            format_group_count_suffix(plan.group_count),
            format_schema_count_suffix(plan.schemas.version_count())
        ))?;
        if plan.billing_counts.begins_metering {
            eprintln!("{METERING_RESTART_NOTICE}");
        }
    }
    if can_restore {
        retention_check?;
        return Ok(CommandExitCode::Ok);
    }
    if let Some(message) = plan.schemas.conflict_message() {
        return Err(CommandFailure { exit_code: CommandExitCode::CheckFailed, message });
    }
    let has_conflict =
        plan.streams.iter().any(|stream| matches!(stream.state, StreamRestoreState::Conflict(_)));
    let message = match (has_conflict && !skip_conflicts, plan.streams.len()) {
        (true, 1) if plan.streams[0].existing_settings.is_none() => {
            "the stream cannot be created, so the restore would fail; resolve the listed conflict first"
        }
        (true, 1) => {
            "the stream cannot be restored under this name, so the restore would fail; use --stream and \
             --as to restore the stream under another name"
        }
        (true, _) => {
            "some streams cannot be restored, so nothing would be restored; add --missing-only to \
             restore the others"
        }
        (false, _) => {
            retention_check
                .map_err(|failure| CommandFailure { exit_code: CommandExitCode::CheckFailed, ..failure })?;
            "some streams or settings cannot be restored, so the restore would be incomplete"
        }
    };
    Err(CommandFailure { exit_code: CommandExitCode::CheckFailed, message: message.to_owned() })
}
