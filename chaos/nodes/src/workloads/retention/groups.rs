//! Two consumer groups that start at the earliest event, and read after the faults. The old group was created before
//! the trims, and must be told of them, even if it has a filter. The new group is created afterwards, and must not be.

use futures::future::join;
use meridian_sdk::types::Cursor;
use meridian_sdk::{GroupItem, GroupOptions};
use tokio::time::sleep;

use super::Trims;
use crate::violation::{Invariant, Violation};
use crate::workloads::content::{FILTER, Verdict};
use crate::workloads::events::history::Reading;
use crate::workloads::events::record_event;
use crate::workloads::writer::{POLL_INTERVAL, Position, Writer};

pub async fn create_old_group(writer: &Writer<'_>) -> Result<(), Violation> {
    let context = writer.context;
    // Only a surviving plan can lose the first region.
    let scope = if context.cluster.plan.survives { "global" } else { "region" };
    let filter =
        if context.cluster.plan.has_filters() { format!("--filter {FILTER}") } else { String::new() };
    let args = format!("group create {} {} --scope {scope} {filter}", writer.stream, context.name("old"));
    context.command(context.regions()[0], args.trim_end()).await.map(drop)
}

/// Returns the empty readings of the old and the new group. The workload checks them like those of its other readers.
pub fn readings(has_filter: bool) -> [Reading; 2] {
    let old = Reading { has_initial_cursor: true, ..Reading::new("the old group".into()) };
    [old.filtered_if(has_filter), Reading::new("the new group".into())]
}

/// `replay` is a finished reading of the first live region.
pub async fn check(writer: &Writer<'_>, [old, new]: &mut [Reading; 2], replay: &Reading, trims: &Trims) {
    let [mut old_end, mut end] = [trims.requested.stream; 2].map(Cursor::start);
    for event in replay.events.iter().filter(|event| !event.position.is_before(&trims.requested)) {
        event.position.include_in(&mut end);
        if writer.sent()[event.number].content.verdict() == Verdict::Match {
            event.position.include_in(&mut old_end);
        }
    }
    old.may_have_hidden_retries = replay.may_have_hidden_retries;
    new.may_have_hidden_retries = replay.may_have_hidden_retries;
    join(read_to(writer, "old", old, &old_end), read_to(writer, "new", new, &end)).await;
    if old.filter_failures.is_some() && !old.gaps.is_empty() {
        writer.count("filtered group had a gap");
    }

    let mut gaps = new.gaps.iter();
    let trimmed = gaps.find(|(lane, gap)| gap.start < trims.confirmed.next(lane.origin, lane.partition));
    if let Some((lane, gap)) = trimmed {
        let detail = format!(
            "{} received a gap at offset {} of lane {lane}, which was already trimmed",
            new.name, gap.start
        );
        writer.report(Invariant::NewGroupsHaveNoGap.violated(detail));
    } else {
        writer.count(if old.gaps.is_empty() {
            "groups checked without a gap"
        } else {
            "only the old group had a gap"
        });
    }
}

/// Reads as the group's only member. Joining creates a missing group.
async fn read_to(writer: &Writer<'_>, group: &str, reading: &mut Reading, end: &Cursor) {
    let (client, group) = (&writer.clients[writer.context.live_regions()[0]], writer.context.name(group));
    let mut options = GroupOptions::default();
    if let Some(failures) = &reading.filter_failures {
        options = options.on_filter_failure(failures.recorder());
    }
    let mut member = loop {
        match Box::pin(client.group_consumer(&writer.stream, &group, options.clone())).await {
            Ok(member) => break member,
            Err(error) => writer.trace("member failed", format_args!("{group}: {error}")),
        }
        sleep(POLL_INTERVAL).await;
    };
    let mut cursor = Cursor::start(end.stream);
    while !cursor.has_reached(end) {
        match Box::pin(member.next_item()).await {
            Ok(Some(GroupItem::Event(event))) => {
                let position = Position { lane: event.lane, offset: event.offset };
                // A member that has lost its session receives its uncommitted events again.
                if !(event.may_be_repeated && position.is_before(&cursor)) {
                    record_event(writer, reading, &event, event.stream_offset());
                }
                position.include_in(&mut cursor);
            }
            Ok(Some(GroupItem::Gap(gap))) => {
                writer.trace("gap reported", format_args!("{}: {gap:?}", reading.name));
                reading.gaps.push((gap.lane, gap.first..gap.next));
                cursor.advance(gap.lane.origin, gap.lane.partition, gap.next);
            }
            Ok(_) => {}
            Err(error) => {
                writer.trace("member failed", format_args!("{group}: {error}"));
                sleep(POLL_INTERVAL).await;
            }
        }
        reading.cursor = Some(cursor.clone());
    }
    if let Err(error) = Box::pin(member.close()).await {
        writer.trace("member failed", format_args!("{group}: {error}"));
    }
}
