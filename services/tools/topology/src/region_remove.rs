//! Implements `meridian region remove`.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use meridian_connect::target::ClusterConnectionFlags;
use meridian_sdk::Client;
use meridian_sdk::topology::{region_removal, remove_region};
use meridian_sdk::v1::{self, RegionState};
use meridian_terminal::change::{ChangeArgsWithJson, Confirm, consequences_to_json};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::table::Column::{Number, Text};
use meridian_terminal::table::table_page;
use meridian_terminal::{human, output, prompt, timestamp};
use meridian_types::listed;
use serde_json::json;

const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum number of lanes in the table of losses. The JSON output lists more.
const MAX_LANES_IN_TABLE: usize = 20;

/// Arguments for `region remove`.
#[derive(Debug, Args)]
pub struct RemoveRegionArgs {
    /// Name of the region or witness to remove.
    name: String,
    /// Return once the region has started draining. The removal continues by itself.
    #[arg(long, conflicts_with_all = ["cancel", "force"])]
    no_wait: bool,
    /// Remove the region even if it retains older events than any other region. Those events are lost.
    #[arg(long, conflicts_with = "cancel")]
    discard_history: bool,
    /// Cancel a removal that is still draining, so that the region accepts publishes again.
    #[arg(long, conflicts_with = "force")]
    cancel: bool,
    /// Remove the region without waiting for it, for example because it is permanently down. First reports what
    /// will be lost or weakened. Without a terminal, requires --yes unless nothing is lost.
    #[arg(long)]
    force: bool,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ClusterConnectionFlags,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

pub async fn run(args: RemoveRegionArgs) -> CommandOutcome {
    let (client, name) = (connect_to_remaining_region(&args).await?, &args.name);
    let request = v1::RemoveRegionRequest {
        name: name.clone(),
        discard_history: args.discard_history,
        cancel: args.cancel,
        force: args.force,
    };
    if args.force {
        return force_remove_region(&args, &client, request).await;
    }
    let question =
        format!("Permanently remove region {name}, with its nodes and its regional groups and queues?");
    let confirm = if args.cancel { Confirm::IfHarmful } else { Confirm::Always(question) };
    let mut removal = args
        .change
        .run(&client.admin(), confirm, async |admin| Ok(remove_region(admin, request.clone()).await?))
        .await?;
    if !args.cancel && !args.no_wait && !removal.removed {
        eprintln!(
            "region {name} is draining and rejects publishes. The removal continues if you interrupt this \
             command; `meridian region remove {name} --cancel` stops it"
        );
        removal = wait_until_removed(&client, name).await?;
    }
    if args.change.json {
        print_removal_json(name, &removal, None)?;
    } else if removal.removed {
        print_region_removed(name, &removal);
    } else if args.cancel {
        eprintln!("region {name} is not being removed, and accepts publishes");
    } else {
        eprintln!("region {name} is draining; `meridian region remove {name}` shows the progress");
    }
    Ok(CommandExitCode::Ok)
}

/// Connects to another region if the selected node is in the region that is removed, because that node will exit.
async fn connect_to_remaining_region(args: &RemoveRegionArgs) -> Result<Client, CommandFailure> {
    let client = args.connection.client(Vec::new(), args.timeout)?;
    let topology = client.admin().topology().await?;
    let other_region = topology.regions.iter().find(|row| {
        row.name != args.name
            && row.state() == RegionState::Active
            && topology.nodes.iter().any(|node| node.region == row.name)
    });
    match other_region.filter(|_| topology.region == args.name && !args.cancel) {
        Some(other) => {
            let nodes = topology.nodes.iter().filter(|node| node.region == other.name);
            let endpoints = nodes.map(|node| node.endpoint.clone()).collect();
            args.connection.named_region_client(&other.name, endpoints, args.timeout)
        }
        None => Ok(client),
    }
}

async fn wait_until_removed(client: &Client, name: &str) -> Result<v1::RegionRemoval, CommandFailure> {
    let (mut last_reason, mut was_not_draining) = (String::new(), false);
    loop {
        let removal = region_removal(&client.admin(), name, false).await?;
        if removal.removed {
            return Ok(removal);
        }
        let is_draining = removal.region.as_ref().is_some_and(|row| row.state() == RegionState::Draining);
        // Require two such responses before reporting a cancellation, because the first may come from a node that has
        // not seen the removal yet.
        if !is_draining && std::mem::replace(&mut was_not_draining, true) {
            let message = format!("the removal of region {name} was cancelled by another command");
            return Err(CommandFailure { exit_code: CommandExitCode::Rejected, message });
        }
        if removal.waiting_for != last_reason && !removal.waiting_for.is_empty() {
            eprintln!("waiting for {}", human::escape_control_chars(&removal.waiting_for));
        }
        last_reason = removal.waiting_for;
        tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
    }
}

async fn force_remove_region(
    args: &RemoveRegionArgs,
    client: &Client,
    request: v1::RemoveRegionRequest,
) -> CommandOutcome {
    let name = &args.name;
    let mut removal = region_removal(&client.admin(), name, true).await?;
    let mut estimate = None;
    if let Some(preview) = removal.losses.clone() {
        if !preview.unreachable_nodes.is_empty() {
            estimate = estimate_lost_events(client, name).await;
        }
        if !args.change.json {
            print_removal_losses(name, &preview, estimate)?;
            // The notes are optional, so a failed listing must not prevent the removal.
            let tenants = Box::pin(client.admin().list_tenants()).await.unwrap_or_default();
            for note in tenants.iter().filter_map(|tenant| survival_note(name, &preview, tenant)) {
                output::print_line(note)?;
            }
        }
        let warn =
            |row: &v1::Consequence| eprintln!("warning: {}", human::escape_control_chars(&row.message));
        preview.consequences.iter().for_each(warn);
        if !args.change.dry_run {
            let may_lose_events = preview.events > 0 || !preview.unreachable_nodes.is_empty();
            if may_lose_events && !args.change.yes && !prompt::is_interactive() {
                return Err(CommandFailure::bad_input(format!(
                    "region {name} was not removed, because events may be lost; to accept that, add --yes"
                )));
            }
            let question = format!("Permanently remove region {name}, and lose what only it stores?");
            prompt::confirm_unless_assume_yes(args.change.yes, &question)?;
            removal = remove_region(&client.admin(), request).await?;
            // A retried call has no report if the region was removed in the meantime.
            let losses = removal.losses.get_or_insert_with(|| preview.clone());
            if !args.change.json && losses.events != preview.events {
                output::print_line("The figures changed before the region stopped accepting publishes.")?;
                print_removal_losses(name, losses, estimate)?;
            }
            losses.consequences.iter().filter(|row| !preview.consequences.contains(row)).for_each(warn);
        }
    }
    if args.change.json {
        print_removal_json(name, &removal, estimate)?;
    } else if removal.removed {
        print_region_removed(name, &removal);
    }
    Ok(CommandExitCode::Ok)
}

#[derive(Clone, Copy)]
struct LossEstimate {
    events: u64,
    /// `None` if the region has not reported since the responding node started.
    report_age: Option<Duration>,
}

/// Estimates how many events exist only in an unreachable region. Returns the larger of the region's last report, which
/// is some seconds old, and the smallest backlog of its links, which is updated until the connection breaks. Adds the
/// sole copies in that report. An incomplete report of no events gives no estimate.
async fn estimate_lost_events(client: &Client, name: &str) -> Option<LossEstimate> {
    let overview = client.admin().world(Duration::ZERO).await.ok()?;
    let region = overview.regions.iter().find(|region| region.name == name)?;
    let links = overview.links.iter().filter(|link| link.origin == name);
    let backlog = links.filter_map(|link| Some(link.link.as_ref()?.backlog.as_ref()?.events)).min();
    let sole_copies = region.at_risk.and_then(|at_risk| at_risk.sole_copies).unwrap_or_default();
    let events = region.at_risk.map(|at_risk| at_risk.events).max(backlog)? + sole_copies.events;
    let report_age = region.age_ms.map(|ms| Duration::from_millis(ms.saturating_add(sole_copies.age_ms)));
    (events > 0 || sole_copies.unknown_shards == 0).then_some(LossEstimate { events, report_age })
}

fn print_removal_losses(
    name: &str,
    losses: &v1::RemovalLosses,
    estimate: Option<LossEstimate>,
) -> Result<(), CommandFailure> {
    let is_exact = losses.unreachable_nodes.is_empty();
    if is_exact {
        output::print_line(format_args!(
            "Forcing the removal of region {name} loses {}.",
            human::format_event_count(losses.events)
        ))?;
    } else {
        output::print_line(format_args!(
            "Region {name} has unreachable nodes ({}), so the loss cannot be counted exactly. In each lane below, \
             any event from the listed offset on is lost, as is any event in a lane that was never mirrored.",
            listed(&losses.unreachable_nodes)
        ))?;
    }
    if let Some(LossEstimate { events, report_age }) = estimate {
        let age = report_age.map_or_else(
            || "of unknown age".to_owned(),
            |age| format!("{} old", human::format_approx_duration(age)),
        );
        output::print_line(format_args!(
            "The region's last report is {age}, and counts about {} that no other region had. Events published \
             after that report are lost too, unless they were mirrored.",
            human::format_event_count(events)
        ))?;
    }
    if !losses.unreachable_other_nodes.is_empty() {
        output::print_line(format_args!(
            "Unreachable nodes of other regions ({}) may have some of these events.",
            listed(&losses.unreachable_other_nodes)
        ))?;
    }
    if losses.lanes.is_empty() {
        return Ok(());
    }
    let stream_of = |lane: &v1::LaneLoss| format!("{}/{}", lane.tenant, lane.stream);
    let mut lost_streams: BTreeSet<String> = losses.lanes.iter().map(stream_of).collect();
    for lane in losses.lanes.iter().filter(|lane| lane.first_offset > 0 || lane.end_offset.is_some()) {
        lost_streams.remove(&stream_of(lane));
    }
    if !lost_streams.is_empty() {
        output::print_line(format_args!(
            "Never mirrored, so any events in their listed lanes are lost entirely: {}.",
            Vec::from_iter(lost_streams).join(", ")
        ))?;
    }
    let columns = [
        Text("STREAM"),
        Text("ORIGIN"),
        Number("PARTITION"),
        Number("LOST FROM OFFSET"),
        Number("EVENTS"),
        Text("LAST SURVIVING EVENT"),
    ];
    let rows = losses.lanes.iter().take(MAX_LANES_IN_TABLE).map(|lane| {
        let events = human::format_count(lane.events);
        vec![
            format!("{}/{}", lane.tenant, lane.stream),
            lane.origin.clone(),
            lane.partition.to_string(),
            match lane.end_offset {
                Some(end) => format!("{} to {}", lane.first_offset, end.saturating_sub(1)),
                None => lane.first_offset.to_string(),
            },
            if is_exact { events } else { format!("{events} or more") },
            if lane.last_surviving_ms == 0 {
                String::new()
            } else {
                timestamp::format_utc(lane.last_surviving_ms)
            },
        ]
    });
    output::print_text(table_page(&columns, rows).as_str())?;
    let hidden_lanes = losses.lanes.len().saturating_sub(MAX_LANES_IN_TABLE) as u64 + losses.omitted_lanes;
    if hidden_lanes > 0 {
        output::print_line(format_args!(
            "and {}; see --json",
            human::format_count_with_noun(hidden_lanes, "more lane")
        ))?;
    }
    Ok(())
}

/// Returns a note that the listed lanes of a tenant's covered streams lose no acknowledged event, if that is certain.
///
/// The tenant's home has every acknowledged event, so it must be another region, and reachable. A range of older events
/// is lost in spite of the setting, and an omitted lane may be such a range.
fn survival_note(region: &str, losses: &v1::RemovalLosses, tenant: &v1::Tenant) -> Option<String> {
    let status = tenant.survival_status.as_ref()?;
    let lanes = || losses.lanes.iter().filter(|lane| lane.tenant == tenant.name);
    let excluded = &tenant.survival.as_ref()?.excluded_streams;
    let has_safe_home = status.in_sync
        && status.home != region
        && status.moving_to.is_empty()
        && losses.unreachable_other_nodes.is_empty();
    let may_lose_history = losses.omitted_lanes > 0 || lanes().any(|lane| lane.end_offset.is_some());
    let lists_covered_stream = lanes().any(|lane| !excluded.contains(&lane.stream));
    (has_safe_home && lists_covered_stream && !may_lose_history).then(|| {
        format!(
            "Tenant {} is in sync and has its home in {}. Its streams that --survive region covers (see `meridian \
             stream show`) lose no event that was acknowledged since the setting last took effect, even if they \
             are listed above.",
            tenant.name, status.home
        )
    })
}

fn print_region_removed(name: &str, removal: &v1::RegionRemoval) {
    if removal.region.as_ref().is_some_and(|row| row.state() == RegionState::Witness) {
        eprintln!("removed witness {name}; its node can be deleted");
    } else {
        let events = if removal.forced { "The events that it had mirrored" } else { "Its events" };
        eprintln!(
            "removed region {name}. {events} remain readable in the other regions, and its nodes can be deleted"
        );
    }
}

fn print_removal_json(
    name: &str,
    removal: &v1::RegionRemoval,
    estimate: Option<LossEstimate>,
) -> Result<(), CommandFailure> {
    let lane_to_json = |lane: &v1::LaneLoss| {
        json!({
            "tenant": lane.tenant,
            "stream": lane.stream,
            "origin": lane.origin,
            "partition": lane.partition,
            "first_offset": lane.first_offset,
            "end_offset": lane.end_offset,
            "events": lane.events,
            "last_surviving_ms": lane.last_surviving_ms,
        })
    };
    let losses = removal.losses.as_ref().map(|losses| {
        json!({
            "events": losses.events,
            "exact": losses.unreachable_nodes.is_empty() && losses.unreachable_other_nodes.is_empty(),
            "lanes": losses.lanes.iter().map(lane_to_json).collect::<Vec<_>>(),
            "omitted_lanes": losses.omitted_lanes,
            "unreachable_nodes": losses.unreachable_nodes,
            "unreachable_other_nodes": losses.unreachable_other_nodes,
            "estimated_events": estimate.map(|estimate| estimate.events),
            "consequences": consequences_to_json(&losses.consequences),
        })
    });
    let is_draining = removal.region.as_ref().is_some_and(|row| row.state() == RegionState::Draining);
    output::print_json(&json!({
        "region": name,
        "draining": is_draining,
        "removed": removal.removed,
        "forced": removal.forced,
        "losses": losses,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survival_note_appears_only_if_no_acknowledged_event_can_be_lost() {
        let lane = v1::LaneLoss { tenant: "shop".into(), stream: "payments".into(), ..Default::default() };
        let losses =
            v1::RemovalLosses { lanes: vec![lane], unreachable_nodes: vec![1], ..Default::default() };
        let status = v1::SurvivalStatus { home: "eu".into(), in_sync: true, ..Default::default() };
        let tenant = v1::Tenant {
            name: "shop".into(),
            survival: Some(v1::Survival { excluded_streams: vec!["logs".into()], ..Default::default() }),
            survival_status: Some(status.clone()),
            ..Default::default()
        };
        let note = survival_note("us", &losses, &tenant).unwrap();
        assert!(note.starts_with("Tenant shop is in sync and has its home in eu."), "{note}");

        for survival_status in [
            None,
            Some(v1::SurvivalStatus { home: "us".into(), ..status.clone() }),
            Some(v1::SurvivalStatus { moving_to: "us".into(), ..status.clone() }),
            Some(v1::SurvivalStatus { in_sync: false, ..status }),
        ] {
            let tenant = v1::Tenant { survival_status, ..tenant.clone() };
            assert_eq!(survival_note("us", &losses, &tenant), None, "{tenant:?}");
        }
        let changes: [fn(&mut v1::RemovalLosses); 5] = [
            |losses| losses.unreachable_other_nodes.push(2),
            |losses| losses.omitted_lanes = 1,
            |losses| losses.lanes[0].end_offset = Some(8),
            |losses| losses.lanes[0].stream = "logs".into(),
            |losses| losses.lanes[0].tenant = "other".into(),
        ];
        for change in changes {
            let mut losses = losses.clone();
            change(&mut losses);
            assert_eq!(survival_note("us", &losses, &tenant), None, "{losses:?}");
        }
    }
}
