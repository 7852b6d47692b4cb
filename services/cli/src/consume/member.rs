//! Implements `meridian consume --group`, which reads as a member of a consumer group. Events are committed only after
//! they are flushed to stdout.

use std::collections::HashSet;
use std::io::{self, Write as _};
use std::time::Duration;

use futures::FutureExt as _;
use meridian_sdk::{GroupConsumer, GroupError, GroupItem, GroupOptions, GroupScope, v1};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::signals::Signals;
use meridian_terminal::{near, output};
use meridian_types::Cursor;
use tokio::time::{Instant, sleep_until};

use super::{Args, Goal, Printer, held_up};
use crate::transaction::reporting_stalls;

/// Events printed within this interval may be delivered again after a crash.
const COMMIT_EVERY: Duration = Duration::from_secs(5);
/// Commit interval with `--until-caught-up`. The group's progress is checked after each commit.
const LOOK_EVERY: Duration = Duration::from_secs(1);

pub async fn run(args: &Args, group: &str) -> Outcome {
    let client = args.target.region(args.timeout)?;
    let mut options = GroupOptions::default().start(args.from.clone()).manual_commit();
    if let Some(name) = &args.instance {
        options = options.instance(name);
    }
    if let Some(scope) = args.scope {
        options = options.scope(GroupScope::from(scope));
    }
    // Fetch the end before joining, because a member that joins and then fails blocks the others.
    let end = match args.until_caught_up {
        true => {
            let latest = client.latest(&args.stream).await;
            Some(near::stream(&client.admin(), &args.stream, latest).await?.cursor)
        }
        false => None,
    };
    let mut printer = Printer::new(client.clone(), args.with_metadata).await?;
    let signals = Signals::listen()?;
    let joined = client.group_consumer(&args.stream, group, options).await;
    let mut consumer = near::stream(&client.admin(), &args.stream, joined).await?;
    let stalls = consumer.stalled_transactions();
    let reading =
        Box::pin(read(args, group, end.as_ref().map(Goal::new), &mut consumer, &mut printer, &signals));
    let ended =
        held_up::telling(&client, &args.stream, end.as_ref(), reporting_stalls(stalls, reading)).await;
    let outcome = match ended {
        Ok(exit) => commit(&mut consumer, &mut printer).await.map(|()| exit),
        // Do not commit after a failure, so that possibly unread events are redelivered.
        Err(failure) => Err(failure),
    };
    let closed = consumer.close().await;
    let exit = outcome?;
    closed?;
    Ok(exit)
}

async fn read(
    args: &Args,
    group: &str,
    mut goal: Option<Goal>,
    consumer: &mut GroupConsumer,
    printer: &mut Printer,
    signals: &Signals,
) -> Outcome {
    let mut left = args.limit.unwrap_or(u64::MAX);
    let pause = if goal.is_some() { LOOK_EVERY } else { COMMIT_EVERY };
    let mut next_commit = Instant::now() + pause;
    let mut active_region = None;
    let mut reader_gone = std::pin::pin!(output::reader_gone());
    while left > 0 {
        if let Some(exit) = signals.came() {
            return Ok(exit);
        }
        if Instant::now() >= next_commit {
            commit(consumer, printer).await?;
            if let Some(goal) = &mut goal {
                goal.pass_group(&printer.client.admin().get_group(&args.stream, group).await?);
                if goal.is_reached() {
                    return Ok(Exit::Ok);
                }
            }
            next_commit = Instant::now() + pause;
        }
        // Buffer output while events are ready, and flush before waiting for more.
        let item = match consumer.next_item().now_or_never() {
            Some(item) => item,
            None => {
                printer.out.flush().map_err(output::failed)?;
                tell_who_works(consumer.active_region(), &mut active_region);
                tokio::select! {
                    item = consumer.next_item() => item,
                    exit = signals.wait() => return Ok(exit),
                    () = &mut reader_gone => return Err(output::failed(io::ErrorKind::BrokenPipe.into())),
                    () = sleep_until(next_commit) => continue,
                }
            }
        };
        match item {
            Ok(Some(GroupItem::Event(event))) => {
                printer.event(&event, event.may_be_repeated).await?;
                left -= 1;
            }
            Ok(Some(GroupItem::Gap(gap))) => printer.gap(&gap).await?,
            // This is the last chance to commit: the new owner resumes from the committed position.
            Ok(Some(GroupItem::Revoking(_))) => commit(consumer, printer).await?,
            Ok(Some(_)) => {}
            Ok(None) => break,
            Err(error) => go_on_after(error)?,
        }
    }
    Ok(Exit::Ok)
}

impl Goal {
    /// Removes the lanes that the group as a whole has finished.
    fn pass_group(&mut self, group: &v1::Group) {
        // Events deleted before they were read do not advance the cursor, but do not count as lag either.
        let is_done = |row: &&v1::GroupPartition| row.lag.as_ref().is_some_and(|lag| lag.events == 0);
        let done: HashSet<u32> = group.partitions.iter().filter(is_done).map(|row| row.partition).collect();
        let cursor = Cursor::from_bytes(&group.cursor).ok();
        self.0.retain(|lane, next| {
            let is_passed = cursor.as_ref().is_some_and(|cursor| {
                // A recreated stream has none of the old stream's events.
                cursor.stream != lane.stream || cursor.next(lane.origin, lane.partition) >= *next
            });
            !is_passed && !done.contains(&lane.partition.0)
        });
    }
}

/// Flushes the output, then commits the group's position.
async fn commit(consumer: &mut GroupConsumer, printer: &mut Printer) -> Result<(), Failure> {
    printer.out.flush().map_err(output::failed)?;
    consumer.commit().await.or_else(go_on_after)
}

/// Logs and ignores the loss of partitions to other members, for example after stdout was blocked. The member rejoins
/// on its next read.
fn go_on_after(error: GroupError) -> Result<(), Failure> {
    match error {
        GroupError::HandledTooLong { .. } | GroupError::Lost { .. } => {
            eprintln!("meridian: {error}");
            Ok(())
        }
        error => Err(error.into()),
    }
}

/// Tells a standby member which region is active, so that the user knows why no events arrive.
fn tell_who_works(now: Option<String>, told: &mut Option<String>) {
    if now != *told {
        if let Some(region) = &now {
            eprintln!("the group is active in region {region}; this member is on standby");
        }
        *told = now;
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Offset, Origin, Partition, RegionId, StreamId};

    use super::*;

    fn cursor(stream: u64, nexts: &[(u32, u64)]) -> Cursor {
        let mut cursor = Cursor::start(StreamId(stream));
        for &(partition, next) in nexts {
            cursor.set(Origin::first(RegionId(1)), Partition(partition), Offset(next));
        }
        cursor
    }

    /// Returns a group on a three-partition stream, with the given lag for each partition.
    fn group(cursor: &Cursor, left: [u64; 3]) -> v1::Group {
        let partitions = (0..).zip(left).map(|(partition, events)| v1::GroupPartition {
            partition,
            lag: Some(v1::GroupLag { events, ..v1::GroupLag::default() }),
            ..v1::GroupPartition::default()
        });
        let cursor = cursor.to_bytes().into();
        v1::Group { cursor, partitions: partitions.collect(), ..v1::Group::default() }
    }

    #[test]
    fn all_is_handled_once_the_group_is_behind_what_there_was() {
        let mut goal = Goal::new(&cursor(7, &[(0, 10), (1, 20), (2, 5)]));
        goal.pass_group(&group(&cursor(7, &[(0, 10), (1, 19)]), [3, 1, 5]));
        assert!(!goal.is_reached(), "partition 1 lacks one, and partition 2 all");
        goal.pass_group(&group(&cursor(7, &[(1, 25)]), [8, 900, 5]));
        assert!(!goal.is_reached(), "partition 2 lacks all");
        goal.pass_group(&group(&cursor(7, &[]), [8, 900, 0]));
        assert!(goal.is_reached(), "its events were dropped");

        let mut goal = Goal::new(&cursor(7, &[(0, 10)]));
        let silent = v1::Group { cursor: Default::default(), ..group(&cursor(7, &[]), [10, 0, 0]) };
        goal.pass_group(&silent);
        assert!(!goal.is_reached(), "another region has the group, and does not say how far it is");
        goal.pass_group(&group(&cursor(9, &[]), [1, 0, 0]));
        assert!(goal.is_reached(), "the stream was deleted and made anew");
    }
}
