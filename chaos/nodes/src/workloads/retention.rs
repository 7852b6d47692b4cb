//! Trims and retention by age. An operator deletes events during the faults, while slow readers follow the stream.
//! Afterwards, every region must have the remaining events, and none of the deleted ones.

mod groups;

use std::cell::OnceCell;
use std::time::Duration;

use futures::future::{join, join_all, join3};
use meridian_sdk::types::Cursor;
use tokio::time::{Instant, sleep, timeout};

use super::content::Content;
use super::events::history::{History, ReadEvent, Reading};
use super::events::{EVENTS_PER_SECOND, LIVE_READER_COUNT, filtered, follow_all, has_filter, read_to};
use super::writer::{Writer, acknowledged_events};
use crate::context::Context;
use crate::violation::{Invariant, Violation};

/// The shortest retention that the server accepts.
pub const MAX_AGE: Duration = Duration::from_secs(60);
/// Three retention checks. The manual promises that the first one deletes an expired event.
pub const EXPIRY_MARGIN: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REREAD_INTERVAL: Duration = Duration::from_secs(3);

pub struct Trims {
    /// Includes the trims that failed, because one of the client's attempts may have taken effect.
    pub requested: Cursor,
    confirmed: Cursor,
}

impl Trims {
    pub fn new(start: &Cursor) -> Self {
        Self { requested: start.clone(), confirmed: start.clone() }
    }
}

pub async fn run(context: &Context) -> Result<Vec<Violation>, Violation> {
    let writer = &Writer::create(context, "retention").await?;
    let start = &writer.end_of(&writer.stream).await;
    Box::pin(groups::create_old_group(writer)).await?;
    writer.use_for_filters(Content::MIXED);
    context.ready().await;
    let started_at = Instant::now();
    // Waiting for expiry makes a run several times longer. A run with clock jumps does not wait.
    let limits_age = rand::random_bool(if context.has_clock_jumps() { 0.5 } else { 0.2 });
    let mut trims = Trims::new(start);
    let mut live: Vec<_> = (0..LIVE_READER_COUNT)
        .map(|index| Reading {
            is_slow: index > 0,
            ..Reading::from_cursor(format!("live reader {index}"), start)
                .filtered_if(has_filter(context, index))
        })
        .collect();
    let end = OnceCell::<Cursor>::new();
    let mut replays: Vec<Vec<Reading>> = context.regions().iter().map(|_| Vec::new()).collect();
    let mut members = groups::readings(context.cluster.plan.has_filters());
    let delete_and_replay = async {
        let limit = async {
            if limits_age {
                limit_age(writer).await;
            }
        };
        let publish = writer.publish_during_faults(EVENTS_PER_SECOND);
        Box::pin(join3(publish, trim_during_faults(writer, &mut trims), limit)).await;
        let cursor = writer.mark_end().await;
        let end = end.get_or_init(|| cursor);
        let regions = context.live_regions().into_iter().zip(&mut replays);
        join_all(regions.map(|(region, readings)| replay(writer, region, readings, &trims.confirmed, end)))
            .await;
        // Events that expire while a member reads would make its gaps and its last event unpredictable.
        if !limits_age {
            Box::pin(groups::check(writer, &mut members, &replays[0][0], &trims)).await;
        }
    };
    let work = Box::pin(join(follow_all(writer, &mut live, &end), delete_and_replay));
    let progress = context.within_bound("deleting and reading", work).await;

    // A wrong clock makes events expire early or late.
    let may_have_expired = limits_age && (context.has_clock_jumps() || started_at.elapsed() >= MAX_AGE);
    if let Some(end) = end.get() {
        let mut finished =
            replays.iter().filter_map(|readings| readings.last()).filter(|reading| reading.has_reached(end));
        if let Some(detail) = finished.find_map(|reading| find_deleted_event(reading, &trims.confirmed)) {
            writer.report(Invariant::TrimmedEventsStayDeleted.violated(detail));
        }
        if limits_age && progress.is_ok() && !context.has_clock_jumps() {
            join_all(context.live_regions().into_iter().map(|region| check_expiry(writer, region, end)))
                .await;
        }
    }
    let deletable_before = if may_have_expired { end.into_inner() } else { Some(trims.requested) };
    let replays = replays.into_iter().flatten().map(|reading| (reading, None)).collect();
    live.extend(members);
    let history = History { live, replays, deletable_before };
    filtered::check(writer, &history);
    let violations = history.check(&writer.sent());
    Ok(writer.finish(violations.into_iter().chain(progress.err())))
}

pub async fn trim_during_faults(writer: &Writer<'_>, trims: &mut Trims) {
    loop {
        sleep(Duration::from_millis(rand::random_range(500..5000))).await;
        // A trim after the faults would repair a node that has missed an earlier one.
        if writer.context.is_healed() {
            return;
        }
        let acknowledged: Vec<_> = acknowledged_events(&writer.sent()).map(|(_, at)| at).collect();
        if acknowledged.is_empty() {
            continue;
        }
        // Trim either one lane or all of them. The newest event is the least likely to have been mirrored.
        let newest = acknowledged.len() - 1;
        let last = if rand::random_bool(0.3) { newest } else { rand::random_range(0..=newest) };
        let first = if rand::random_bool(0.5) { last } else { 0 };
        let advance =
            |cursor: &mut Cursor| acknowledged[first..=last].iter().for_each(|at| at.include_in(cursor));
        let mut before = Cursor::start(trims.requested.stream);
        advance(&mut before);
        advance(&mut trims.requested);

        let region = writer.context.random_region();
        let lanes: Vec<_> = before.lanes().map(|(lane, offset)| format!("{lane} before {offset}")).collect();
        let detail = format!("{} in {region}", lanes.join(", "));
        let admin = writer.clients[region].admin();
        match timeout(REQUEST_TIMEOUT, Box::pin(admin.trim_stream(&writer.stream, &before))).await {
            Ok(Ok(())) => {
                advance(&mut trims.confirmed);
                writer.trace("trim confirmed", detail);
            }
            Ok(Err(error)) => writer.trace("trim failed", format_args!("{detail}: {error}")),
            Err(_) => writer.trace("trim timed out", detail),
        }
    }
}

/// Returns when the limit is confirmed.
async fn limit_age(writer: &Writer<'_>) {
    let args = format!(
        "stream update {} --retention {MAX_AGE:?} --yes --timeout {REQUEST_TIMEOUT:?}",
        writer.stream
    );
    loop {
        sleep(Duration::from_millis(rand::random_range(500..8000))).await;
        match writer.context.command(writer.context.random_region(), &args).await {
            Ok(_) => return writer.count("age limit confirmed"),
            Err(_) => writer.count("age limit failed"),
        }
    }
}

/// Reads a whole region until it serves no trimmed event, because a node may still be catching up with the catalog.
/// Only the first of `readings` can be unfinished.
async fn replay(
    writer: &Writer<'_>,
    region: &str,
    readings: &mut Vec<Reading>,
    trimmed: &Cursor,
    end: &Cursor,
) {
    // With a cursor, a node also fetches the events that it has deleted from other regions.
    let uses_cursor = rand::random_bool(0.5);
    let new_reading = || {
        let name = format!("the final reader in {region}");
        if uses_cursor { Reading::from_cursor(name, &Cursor::start(end.stream)) } else { Reading::new(name) }
    };
    readings.push(new_reading());
    read_to(writer, region, &mut readings[0], end).await;
    while let Some(detail) = readings.last().and_then(|reading| find_deleted_event(reading, trimmed)) {
        writer.trace("trim not yet applied", detail);
        sleep(REREAD_INTERVAL).await;
        let mut reading = new_reading();
        read_to(writer, region, &mut reading, end).await;
        readings.push(reading);
    }
}

/// Call this once every region has reached `end`, because a region may retain an event for `MAX_AGE` after it arrives.
async fn check_expiry(writer: &Writer<'_>, region: &str, end: &Cursor) {
    sleep(MAX_AGE + EXPIRY_MARGIN).await;
    let mut reading = Reading::new(format!("the reader of the expired stream in {region}"));
    if timeout(REQUEST_TIMEOUT, read_to(writer, region, &mut reading, end)).await.is_err() {
        return writer
            .report(Invariant::Progress.violated(format!("{} did not reach the end", reading.name)));
    }
    // An origin retains its expired events until a lost region has mirrored them. Region IDs start at 1.
    let regions = writer.context.regions();
    if writer.context.live_regions().len() < regions.len() {
        reading.events.retain(|event| {
            regions.get(usize::from(event.position.lane.origin.region.0) - 1) != Some(&region)
        });
    }
    if let Some(detail) = find_deleted_event(&reading, end) {
        writer.report(Invariant::ExpiredEventsAreDeleted.violated(detail));
    } else {
        writer.count("events expired");
    }
}

/// Only whole batches are deleted, so an event may remain if its batch continues past `deleted_before`.
fn find_deleted_event(reading: &Reading, deleted_before: &Cursor) -> Option<String> {
    let batch_of = |event: &ReadEvent| (event.position.lane, event.hlc);
    let retained = reading.events.iter().filter(|event| !event.position.is_before(deleted_before));
    let retained_batches: Vec<_> = retained.map(batch_of).collect();
    let ReadEvent { number, position, .. } =
        reading.events.iter().find(|event| !retained_batches.contains(&batch_of(event)))?;
    Some(format!("{} received event {number} at {position}, which should have been deleted", reading.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workloads::events::history::tests::reading;

    #[test]
    fn a_trimmed_event_may_remain_only_with_its_batch() {
        let trimmed = reading(&[0]).cursor.unwrap();
        let mut replay = reading(&[0, 1]);
        assert!(find_deleted_event(&replay, &trimmed).is_some());
        replay.events[0].hlc = replay.events[1].hlc;
        assert_eq!(find_deleted_event(&replay, &trimmed), None);
        replay.events.remove(0);
        assert_eq!(find_deleted_event(&replay, &trimmed), None);
    }
}
