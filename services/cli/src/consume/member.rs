//! Implements `meridian consume --group`, which reads as a member of a consumer group. Events are committed only after
//! they are flushed to stdout.

use std::collections::HashSet;
use std::io::{self, Write as _};
use std::time::Duration;

use futures::FutureExt as _;
use meridian_sdk::{GroupConsumer, GroupError, GroupItem, GroupOptions, GroupScope, v1};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::signals::TerminationSignals;
use meridian_terminal::{output, suggest};
use meridian_types::Cursor;
use tokio::time::{Instant, sleep_until};

use super::{Args, EventPrinter, RemainingLaneEnds, open_transactions};
use crate::transaction::await_reporting_stalled_transactions;

/// The interval between commits of the group's position. Events printed since the last commit may be delivered again
/// after a crash.
const COMMIT_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between commits when `--until-caught-up` is set. After each commit, the command checks whether the group
/// has caught up.
const COMMIT_INTERVAL_WHILE_CATCHING_UP: Duration = Duration::from_secs(1);

pub async fn run(args: &Args, group: &str) -> CommandOutcome {
    let client = args.client()?;
    let mut options = GroupOptions::default().start(args.from.clone()).manual_commit();
    if let Some(name) = &args.instance {
        options = options.instance(name);
    }
    if let Some(scope) = args.scope {
        options = options.scope(GroupScope::from(scope));
    }
    // Fetch the stream's end offsets before joining the group. If the fetch failed after joining, this member would
    // block the other members.
    let end_cursor = match args.until_caught_up {
        true => {
            let latest_cursor_result = client.latest(&args.stream).await;
            Some(
                suggest::with_stream_suggestions(&client.admin(), &args.stream, latest_cursor_result)
                    .await?
                    .cursor,
            )
        }
        false => None,
    };
    let mut printer = EventPrinter::new(client.clone(), &args.stream, &args.format).await?;
    options = options
        .filter(args.filter.clone().unwrap_or_default())
        .on_filter_failure(printer.filter_failure_callback());
    let signals = TerminationSignals::listen()?;
    let join_result = client.group_consumer(&args.stream, group, options).await;
    let mut consumer = suggest::with_stream_suggestions(&client.admin(), &args.stream, join_result).await?;
    let stalled_transactions = consumer.stalled_transactions();
    let read_future = Box::pin(read_and_print_group_events(
        args,
        group,
        end_cursor.as_ref().map(RemainingLaneEnds::new),
        &mut consumer,
        &mut printer,
        &signals,
    ));
    let result = open_transactions::await_reporting_open_transactions(
        &client,
        &args.stream,
        end_cursor.as_ref(),
        await_reporting_stalled_transactions(stalled_transactions, read_future),
    )
    .await;
    let outcome = match result {
        Ok(exit_code) => flush_and_commit(&mut consumer, &mut printer).await.map(|()| exit_code),
        // Do not commit after a failure, so that any events that may not have been read are delivered again.
        Err(failure) => Err(failure),
    };
    printer.report_filter_failure_total();
    let close_result = consumer.close().await;
    let exit_code = outcome?;
    close_result?;
    Ok(exit_code)
}

async fn read_and_print_group_events(
    args: &Args,
    group: &str,
    mut end_offsets: Option<RemainingLaneEnds>,
    consumer: &mut GroupConsumer,
    printer: &mut EventPrinter,
    signals: &TerminationSignals,
) -> CommandOutcome {
    let mut remaining_events = args.limit.unwrap_or(u64::MAX);
    let commit_interval =
        if end_offsets.is_some() { COMMIT_INTERVAL_WHILE_CATCHING_UP } else { COMMIT_INTERVAL };
    let mut next_commit_at = Instant::now() + commit_interval;
    let mut active_region = None;
    let mut stdout_closed = std::pin::pin!(output::wait_for_stdout_close());
    while remaining_events > 0 {
        if let Some(exit) = signals.received_exit_code() {
            return Ok(exit);
        }
        if Instant::now() >= next_commit_at {
            flush_and_commit(consumer, printer).await?;
            if let Some(end_offsets) = &mut end_offsets {
                end_offsets.remove_lanes_finished_by_group(
                    &printer.client.admin().get_group(&args.stream, group).await?,
                );
                if end_offsets.are_all_reached() {
                    return Ok(CommandExitCode::Ok);
                }
            }
            next_commit_at = Instant::now() + commit_interval;
        }
        // Buffer output while events are ready, and flush before waiting for more.
        let item = match consumer.next_item().now_or_never() {
            Some(item) => item,
            None => {
                printer.out.flush().map_err(output::output_write_failure)?;
                report_active_region(consumer.active_region(), &mut active_region);
                tokio::select! {
                    item = consumer.next_item() => item,
                    Some(failure) = printer.filter_failures.recv() => {
                        printer.write_filter_failure(&failure).await?;
                        continue;
                    }
                    exit = signals.wait() => return Ok(exit),
                    () = &mut stdout_closed => return Err(output::output_write_failure(io::ErrorKind::BrokenPipe.into())),
                    () = sleep_until(next_commit_at) => continue,
                }
            }
        };
        match item {
            Ok(Some(GroupItem::Event(event))) => {
                printer.write_event(&event, event.stream_offset(), event.may_be_repeated).await?;
                remaining_events -= 1;
            }
            Ok(Some(GroupItem::Gap(gap))) => printer.write_gap(&gap).await?,
            // Commit before the partitions are revoked, because their new owner resumes from the committed position.
            Ok(Some(GroupItem::Revoking(_))) => flush_and_commit(consumer, printer).await?,
            Ok(Some(_)) => {}
            Ok(None) => break,
            Err(error) => ignore_recoverable_group_error(error)?,
        }
    }
    Ok(CommandExitCode::Ok)
}

impl RemainingLaneEnds {
    /// Removes the lanes that the group as a whole has finished.
    fn remove_lanes_finished_by_group(&mut self, group: &v1::Group) {
        // Treat a partition without lag as finished. The group's cursor might never reach the end offset, because the
        // cursor does not advance over events that were deleted before they were read.
        let has_no_lag = |row: &&v1::GroupPartition| row.lag.as_ref().is_some_and(|lag| lag.events == 0);
        let finished_partitions: HashSet<u32> =
            group.partitions.iter().filter(has_no_lag).map(|row| row.partition).collect();
        let cursor = Cursor::from_bytes(&group.cursor).ok();
        self.0.retain(|lane, next_offset| {
            let is_lane_finished = cursor.as_ref().is_some_and(|cursor| {
                // A different stream id means that the stream was recreated, so the old lane has nothing left to read.
                cursor.stream != lane.stream || cursor.next(lane.origin, lane.partition) >= *next_offset
            });
            !is_lane_finished && !finished_partitions.contains(&lane.partition.0)
        });
    }
}

/// Flushes the output, then commits the group's position.
async fn flush_and_commit(
    consumer: &mut GroupConsumer,
    printer: &mut EventPrinter,
) -> Result<(), CommandFailure> {
    printer.write_pending_filter_failures().await?;
    printer.out.flush().map_err(output::output_write_failure)?;
    consumer.commit().await.or_else(ignore_recoverable_group_error)
}

/// Logs and ignores the loss of partitions to other members, for example after stdout was blocked. The member rejoins
/// on its next read.
fn ignore_recoverable_group_error(error: GroupError) -> Result<(), CommandFailure> {
    match error {
        GroupError::HandledTooLong { .. } | GroupError::Lost { .. } => {
            eprintln!("meridian: {error}");
            Ok(())
        }
        error => Err(error.into()),
    }
}

/// Tells a standby member which region is active, so that the user knows why no events arrive.
fn report_active_region(active_region: Option<String>, last_reported_region: &mut Option<String>) {
    if active_region != *last_reported_region {
        if let Some(region) = &active_region {
            eprintln!("the group is active in region {region}; this member is on standby");
        }
        *last_reported_region = active_region;
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Offset, Origin, Partition, RegionId, StreamId};

    use super::*;

    fn cursor(stream: u64, offsets: &[(u32, u64)]) -> Cursor {
        let mut cursor = Cursor::start(StreamId(stream));
        for &(partition, next_offset) in offsets {
            cursor.set(Origin::first(RegionId(1)), Partition(partition), Offset(next_offset));
        }
        cursor
    }

    /// Returns a group on a three-partition stream, with the given lag for each partition.
    fn group_with_lag(cursor: &Cursor, lag_per_partition: [u64; 3]) -> v1::Group {
        let partitions = (0..).zip(lag_per_partition).map(|(partition, events)| v1::GroupPartition {
            partition,
            lag: Some(v1::GroupLag { events, ..v1::GroupLag::default() }),
            ..v1::GroupPartition::default()
        });
        let cursor = cursor.to_bytes().into();
        v1::Group { cursor, partitions: partitions.collect(), ..v1::Group::default() }
    }

    #[test]
    fn end_is_reached_when_group_passes_all_lanes() {
        let mut end_offsets = RemainingLaneEnds::new(&cursor(7, &[(0, 10), (1, 20), (2, 5)]));
        end_offsets
            .remove_lanes_finished_by_group(&group_with_lag(&cursor(7, &[(0, 10), (1, 19)]), [3, 1, 5]));
        assert!(!end_offsets.are_all_reached(), "partition 1 lacks one, and partition 2 all");
        end_offsets.remove_lanes_finished_by_group(&group_with_lag(&cursor(7, &[(1, 25)]), [8, 900, 5]));
        assert!(!end_offsets.are_all_reached(), "partition 2 lacks all");
        end_offsets.remove_lanes_finished_by_group(&group_with_lag(&cursor(7, &[]), [8, 900, 0]));
        assert!(end_offsets.are_all_reached(), "its events were dropped");

        let mut end_offsets = RemainingLaneEnds::new(&cursor(7, &[(0, 10)]));
        let without_cursor =
            v1::Group { cursor: Default::default(), ..group_with_lag(&cursor(7, &[]), [10, 0, 0]) };
        end_offsets.remove_lanes_finished_by_group(&without_cursor);
        assert!(
            !end_offsets.are_all_reached(),
            "another region has the group, and does not report its position"
        );
        end_offsets.remove_lanes_finished_by_group(&group_with_lag(&cursor(9, &[]), [1, 0, 0]));
        assert!(end_offsets.are_all_reached(), "the stream was deleted and recreated");
    }
}
