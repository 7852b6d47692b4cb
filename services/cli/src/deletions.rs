//! Implements `meridian stream list --deleted`, `recover` and `forget`. These commands handle stray events: events that
//! a disconnected region accepted for a stream that another region had already deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use meridian_connect::target::ConnectionFlags;
use meridian_sdk::residency::active_regions;
use meridian_sdk::v1::{Deletion, StrayEvents};
use meridian_sdk::{Admin, ConsumerOptions, Event, Item, Publisher, PublisherOptions};
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, suggest};
use meridian_types::{Lane, Offset, StreamId};
use serde::Serialize;

/// Number of events between saves of the recovery progress. After an interruption, at most this many are published
/// twice.
const EVENTS_BETWEEN_PROGRESS_SAVES: u64 = 10_000;

/// Arguments for `stream recover`.
#[derive(Debug, Args)]
pub struct RecoverStrayEventsArgs {
    /// ID of the deleted stream, from `stream list --deleted`.
    id: u64,
    /// Stream to publish the events to. Default: the existing stream with the same name as the deleted stream.
    #[arg(long, value_name = "STREAM")]
    into: Option<String>,
    /// Check the destination and count the events, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Fail if there is no progress for this long.
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// Arguments for `stream forget`.
#[derive(Debug, Args)]
pub struct ForgetStrayEventsArgs {
    /// ID of the deleted stream, from `stream list --deleted`.
    id: u64,
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    change: ChangeArgs,
}

/// A deleted stream in the output of `stream list --deleted`.
#[derive(Debug, Serialize)]
struct DeletedStreamRow {
    name: String,
    id: u64,
    deleted_at_ms: u64,
    /// ID of the stream that was created later under the same name, if any.
    #[serde(rename = "recreated_as")]
    recreated_stream_id: Option<u64>,
    /// For each region, the number of events that it accepted after the deletion. Regions that may not know of the
    /// deletion yet are listed too.
    #[serde(rename = "regions")]
    stray_events_by_region: BTreeMap<String, u64>,
    #[serde(rename = "events")]
    stray_event_count: u64,
}

impl From<&Deletion> for DeletedStreamRow {
    fn from(deletion: &Deletion) -> Self {
        let mut stray_events_by_region: BTreeMap<String, u64> =
            deletion.unheard.iter().map(|node| (node.region.clone(), 0)).collect();
        for stray in &deletion.strays {
            *stray_events_by_region.entry(stray.origin_region.clone()).or_default() +=
                Offset(stray.next).count_since(Offset(stray.first));
        }
        Self {
            name: deleted_stream_name(deletion),
            id: deleted_stream_id(deletion).0,
            deleted_at_ms: deletion.deleted_at_ms,
            recreated_stream_id: (deletion.recreated_as > 0).then_some(deletion.recreated_as),
            stray_event_count: stray_events_by_region.values().sum(),
            stray_events_by_region,
        }
    }
}

fn deleted_stream_name(deletion: &Deletion) -> String {
    let stream = deletion.stream.as_ref().and_then(|stream| stream.name.as_ref());
    stream.map(|name| name.stream.clone()).unwrap_or_default()
}

fn deleted_stream_id(deletion: &Deletion) -> StreamId {
    StreamId(deletion.stream.as_ref().map_or(0, |stream| stream.id))
}

/// Runs `stream list --deleted`.
pub async fn list_deleted_streams(admin: &Admin, as_json: bool) -> CommandOutcome {
    let rows: Vec<DeletedStreamRow> =
        admin.list_deletions().await?.iter().map(DeletedStreamRow::from).collect();
    if as_json {
        output::print_json(&rows)?;
        return Ok(CommandExitCode::Ok);
    }
    let print_row = |name: &str, id: &str, new_id: &str, region: &str, events: &str| {
        output::print_line(format_args!("{name:<32} {id:>8} {new_id:>8}  {region:<16} {events:>12}"))
    };
    print_row("DELETED STREAM", "ID", "NEW ID", "REGION", "EVENTS SINCE")?;
    for row in &rows {
        let new_id = row.recreated_stream_id.map_or_else(|| "-".to_owned(), |id| id.to_string());
        for (region, events) in &row.stray_events_by_region {
            print_row(&row.name, &row.id.to_string(), &new_id, region, &human::format_count(*events))?;
        }
    }
    Ok(CommandExitCode::Ok)
}

async fn find_deletion(admin: &Admin, id: u64) -> Result<Deletion, CommandFailure> {
    let deletions = admin.list_deletions().await?;
    deletions.into_iter().find(|deletion| deleted_stream_id(deletion).0 == id).ok_or_else(|| {
        CommandFailure::bad_input(format!(
            "nothing to recover or forget: no deleted stream with id {id} has \
             leftover events; see `meridian stream list --deleted`"
        ))
    })
}

/// Runs `stream forget`.
pub async fn forget_stray_events(args: ForgetStrayEventsArgs) -> CommandOutcome {
    let admin = args.connection.any_region_client(args.timeout)?.admin();
    let deletion = find_deletion(&admin, args.id).await?;
    let row = DeletedStreamRow::from(&deletion);
    args.change
        .run(&admin, Confirm::IfHarmful, async |admin| {
            Ok(admin.settle_deletion(StreamId(args.id), deletion.strays.clone()).await?)
        })
        .await?;
    eprintln!(
        "discarded {} of deleted stream {} (id {})",
        human::format_event_count(row.stray_event_count),
        row.name,
        row.id
    );
    Ok(CommandExitCode::Ok)
}

/// Runs `stream recover`.
pub async fn recover_stray_events(args: RecoverStrayEventsArgs) -> CommandOutcome {
    let client = args.connection.any_region_client(args.timeout)?;
    let admin = client.admin();
    let deletion = find_deletion(&admin, args.id).await?;
    let (name, id) = (deleted_stream_name(&deletion), StreamId(args.id));
    let destination_stream = args.into.as_ref().unwrap_or(&name);
    let mut progress = StrayEventRecoveryProgress::new(&deletion.strays)?;
    let options = PublisherOptions { progress_timeout: args.timeout, ..PublisherOptions::default() };
    let publisher = suggest::with_stream_suggestions(
        &admin,
        destination_stream,
        client.publisher(destination_stream, options).await,
    )
    .await?;
    let allowed = deletion.stream.as_ref().map(|stream| active_regions(&stream.regions)).unwrap_or_default();
    if !allowed.is_empty() {
        let reached = active_regions(&admin.get_stream(destination_stream).await?.regions);
        if reached.is_empty() || !reached.iter().all(|region| allowed.contains(region)) {
            return Err(CommandFailure::bad_input(format!(
                "cannot recover into stream {destination_stream}: the deleted stream was restricted to {0}. Use --into \
                 with a stream that was created with `--regions {0}`",
                allowed.join(",")
            )));
        }
    }
    if args.dry_run {
        let settle = async |admin: Admin| admin.settle_deletion(id, deletion.strays.clone()).await;
        Box::pin(admin.dry_run(settle)).await?;
        let events = human::format_event_count(DeletedStreamRow::from(&deletion).stray_event_count);
        output::print_line(format_args!("would recover {events} into stream {destination_stream}"))?;
        return Ok(CommandExitCode::Ok);
    }
    let options = ConsumerOptions { timeout: args.timeout, ..ConsumerOptions::default() };
    let mut consumer = client.consumer_of_deleted(&name, id, options)?;
    let mut republished_count = 0;
    while !progress.is_complete() {
        match consumer.next().await? {
            Item::Event(event)
                if progress.mark_offsets_handled(event.lane, event.offset, event.offset.plus(1)) =>
            {
                let republished_event = Event {
                    key: event.key,
                    value: event.value,
                    headers: event.headers,
                    timestamp: Some(event.timestamp),
                    partition: None,
                };
                publisher.send(republished_event).await?;
                republished_count += 1;
                if republished_count % EVENTS_BETWEEN_PROGRESS_SAVES == 0 {
                    save_recovery_progress(&admin, id, &publisher, &mut progress).await?;
                }
            }
            Item::Gap(gap) => {
                let (lane, first, next) = (gap.lane, gap.first, gap.next);
                let stray = deletion.strays.iter().find(|stray| stray.lane == Some(lane.into()));
                let region =
                    stray.map_or_else(|| lane.origin.to_string(), |stray| stray.origin_region.clone());
                let partition = lane.partition;
                eprintln!(
                    "meridian: offsets {first} to {} of partition {partition} from {region} are lost: {}",
                    next.0.saturating_sub(1),
                    gap.reason
                );
                progress.mark_offsets_handled(lane, first, next);
            }
            Item::Event(_) | Item::Mark(_) => {}
        }
    }
    save_recovery_progress(&admin, id, &publisher, &mut progress).await?;
    eprintln!(
        "recovered {} of deleted stream {name} (id {id}) into stream {destination_stream}",
        human::format_event_count(republished_count)
    );
    Ok(CommandExitCode::Ok)
}

/// Waits until the republished events are stored, then tells the cluster that the original stray events have been
/// recovered.
async fn save_recovery_progress(
    admin: &Admin,
    id: StreamId,
    publisher: &Publisher,
    progress: &mut StrayEventRecoveryProgress,
) -> Result<(), CommandFailure> {
    publisher.flush().await?;
    Ok(admin.settle_deletion(id, progress.take_unsaved_progress()).await?)
}

/// Tracks which events of a deleted stream still have to be republished.
struct StrayEventRecoveryProgress {
    /// End offset of each lane that still has events to recover.
    end_offsets: BTreeMap<Lane, Offset>,
    /// Next offset of each lane that has advanced since the progress was last saved.
    unsaved_next_offsets: BTreeMap<Lane, Offset>,
}

impl StrayEventRecoveryProgress {
    fn new(strays: &[StrayEvents]) -> Result<Self, CommandFailure> {
        let mut end_offsets = BTreeMap::new();
        for stray in strays.iter().filter(|stray| stray.first < stray.next) {
            let lane = stray.lane.as_ref().map(Lane::try_from).and_then(Result::ok);
            let lane = lane.ok_or_else(|| {
                CommandFailure::bad_input("invalid response from the node: a range of events is missing its partition and origin region")
            })?;
            end_offsets.insert(lane, Offset(stray.next));
        }
        Ok(Self { end_offsets, unsaved_next_offsets: BTreeMap::new() })
    }

    fn is_complete(&self) -> bool {
        self.end_offsets.is_empty()
    }

    /// Marks offsets `first_offset..next_offset` of `lane` as handled. Returns `false` if none of them needed recovery.
    fn mark_offsets_handled(&mut self, lane: Lane, first_offset: Offset, next_offset: Offset) -> bool {
        let Some(&end) = self.end_offsets.get(&lane) else { return false };
        if next_offset >= end {
            self.end_offsets.remove(&lane);
        }
        if first_offset < end {
            self.unsaved_next_offsets.insert(lane, next_offset.min(end));
        }
        first_offset < end
    }

    fn take_unsaved_progress(&mut self) -> Vec<StrayEvents> {
        let advanced_lanes = std::mem::take(&mut self.unsaved_next_offsets).into_iter();
        advanced_lanes
            .map(|(lane, next)| StrayEvents {
                lane: Some(lane.into()),
                next: next.0,
                ..StrayEvents::default()
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1;
    use meridian_types::{Origin, Partition, RegionId};

    use super::*;

    fn lane(region: u16) -> Lane {
        Lane { stream: StreamId(7), partition: Partition(0), origin: Origin::first(RegionId(region)) }
    }

    #[test]
    fn recovery_accepts_only_stray_offsets_and_checkpoints_each_once() {
        let new_stray = |region, first, next| StrayEvents {
            lane: Some(lane(region).into()),
            origin_region: String::new(),
            first,
            next,
        };
        let mut progress =
            StrayEventRecoveryProgress::new(&[new_stray(1, 5, 7), new_stray(2, 0, 9), new_stray(3, 4, 4)])
                .unwrap();
        let mark_offset_handled = |progress: &mut StrayEventRecoveryProgress, region, offset| {
            progress.mark_offsets_handled(lane(region), Offset(offset), Offset(offset + 1))
        };
        assert!(
            mark_offset_handled(&mut progress, 1, 5)
                && !mark_offset_handled(&mut progress, 4, 0)
                && !mark_offset_handled(&mut progress, 3, 4)
        );
        assert_eq!(progress.take_unsaved_progress().iter().map(|stray| stray.next).collect::<Vec<_>>(), [6]);
        assert_eq!(progress.take_unsaved_progress(), []);
        assert!(mark_offset_handled(&mut progress, 1, 6));
        assert!(!mark_offset_handled(&mut progress, 1, 7), "the event is past the requested range");
        // The gap extends past the lane's end offset.
        assert!(progress.mark_offsets_handled(lane(2), Offset(0), Offset(20)) && progress.is_complete());
        assert_eq!(
            progress.take_unsaved_progress().iter().map(|stray| stray.next).collect::<Vec<_>>(),
            [7, 9]
        );
    }

    #[test]
    fn row_counts_events_by_region() {
        let build_stray_events = |region: &str, first, next| StrayEvents {
            lane: None,
            origin_region: region.to_owned(),
            first,
            next,
        };
        let node = |id, region: &str| v1::UnheardNode { id, region: region.to_owned() };
        let deletion = Deletion {
            unheard: vec![node(2, "eu"), node(3, "ap")],
            strays: vec![build_stray_events("ap", 5, 7), build_stray_events("ap", 0, 9)],
            ..Deletion::default()
        };
        let row = DeletedStreamRow::from(&deletion);
        assert_eq!(row.stray_events_by_region, [("ap".to_owned(), 11), ("eu".to_owned(), 0)].into());
        assert_eq!((row.stray_event_count, row.recreated_stream_id), (11, None));
    }
}
