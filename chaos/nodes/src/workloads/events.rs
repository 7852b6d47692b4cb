//! Keyed events. Live readers follow a stream through the faults, and sometimes resume in another region. Afterwards,
//! every region is read from the start, and latest by key.

pub mod filtered;
pub mod history;
mod homes;
mod lease;

use std::cell::OnceCell;
use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use meridian_sdk::types::home::{HOLE_LENGTH, LATE_HEADER};
use meridian_sdk::types::{Cursor, Offset};
use meridian_sdk::{ConsumeError, ConsumedEvent, ConsumerOptions, Item, Reason, SdkError, StartFrom};
use tokio::time::{Instant, sleep, timeout};

use self::history::{History, ReadEvent, Reading};
use super::at_risk::check_isolated_regions;
use super::content::{Content, FILTER};
use super::writer::{POLL_INTERVAL, Position, Writer};
use crate::context::Context;
use crate::plan::StreamKind;
use crate::violation::{Invariant, Violation};

pub const EVENTS_PER_SECOND: usize = 6;
pub const LIVE_READER_COUNT: usize = 3;
/// Additional live readers that change region often, and so visit both homes while a move is known in only one.
const ROAMING_READER_COUNT: usize = 2;
/// Room for about three events, so that a slow reader's backlog stays on the server.
const SLOW_READER_CREDIT_BYTES: u64 = 256;

pub async fn run(context: &Context) -> Result<Vec<Violation>, Violation> {
    let writer = &Writer::create(context, "events").await?;
    writer.use_for_filters(Content::MIXED);
    context.ready().await;
    let has_home = context.kind() != StreamKind::Regional;
    let roaming_count = if has_home && context.regions().len() > 1 { ROAMING_READER_COUNT } else { 0 };
    let mut live: Vec<_> = (0..LIVE_READER_COUNT + roaming_count)
        .map(|index| Reading::new(format!("live reader {index}")).filtered_if(has_filter(context, index)))
        .collect();
    let end = OnceCell::<Cursor>::new();
    let mut replays: Vec<(Reading, Option<Reading>)> = Vec::new();
    let readers = follow_all(writer, &mut live, &end);
    let publish_and_replay = async {
        writer.publish_during_faults(EVENTS_PER_SECOND).await;
        let cursor = writer.mark_end().await;
        let end = end.get_or_init(|| cursor);
        for region in context.live_regions() {
            replays.push((Reading::new(format!("the final reader in {region}")), None));
        }
        join_all(replays.iter_mut().zip(context.live_regions()).map(
            |((reading, table), region)| async move {
                read_to(writer, region, reading, end).await;
                *table = Some(read_table(writer, region, reading.cursor.as_ref().unwrap_or(end)).await);
            },
        ))
        .await;
    };
    let work = Box::pin(futures::future::join(readers, publish_and_replay));
    let work = context.within_bound("publishing and reading", work);
    let (terms, risk) = (Box::pin(lease::watch_terms(writer)), Box::pin(check_isolated_regions(writer)));
    let (progress, terms, ()) = futures::future::join3(work, terms, risk).await;
    let history = History { live, replays, deletable_before: None };
    let mut violations = history.check(&writer.sent());
    filtered::check(writer, &history);
    if has_home {
        match Box::pin(homes::check(writer, &history)).await {
            Ok(()) => violations.extend(Box::pin(lease::check(writer, &terms)).await),
            Err(violation) => violations.push(violation),
        }
    }
    Ok(writer.finish(progress.err().into_iter().chain(violations)))
}

/// Whether the live reader with this index has a filter.
pub fn has_filter(context: &Context, index: usize) -> bool {
    context.cluster.plan.has_filters() && index != LIVE_READER_COUNT - 1
}

/// Runs live readers, which start in different regions. Those after the first [`LIVE_READER_COUNT`] roam.
pub async fn follow_all(writer: &Writer<'_>, live: &mut [Reading], end: &OnceCell<Cursor>) {
    let readers = live.iter_mut().zip(writer.context.regions().iter().cycle());
    join_all(readers.enumerate().map(|(index, (reading, &region))| {
        let stay_ms = match index {
            // A new subscription would hide that an old one has stalled.
            1 if writer.context.cluster.plan.survives => 3_600_000..3_600_001,
            0..LIVE_READER_COUNT => 1000..20_000,
            _ => 200..1500,
        };
        follow(writer, region, stay_ms, reading, end)
    }))
    .await;
}

pub async fn read_to(writer: &Writer<'_>, region: &str, reading: &mut Reading, end: &Cursor) {
    read(writer, region, reading, |reading| reading.has_reached(end)).await;
}

/// Reads until `end` is known and reached.
async fn follow(
    writer: &Writer<'_>,
    mut region: &'static str,
    stay_ms: Range<u64>,
    reading: &mut Reading,
    end: &OnceCell<Cursor>,
) {
    let is_finished = |reading: &Reading| end.get().is_some_and(|end| reading.has_reached(end));
    loop {
        let move_at = Instant::now() + Duration::from_millis(rand::random_range(stay_ms.clone()));
        // Moving after the faults have ended would hide a subscription that is stuck.
        let should_move = || {
            (Instant::now() >= move_at && !writer.context.is_healed())
                || writer.context.cluster.is_lost(region)
        };
        read(writer, region, reading, |reading| is_finished(reading) || should_move()).await;
        if is_finished(reading) {
            return;
        }
        region = writer.context.random_region();
        writer.trace("reader resumed from its cursor", format_args!("{} in {region}", reading.name));
    }
}

pub async fn read_table(writer: &Writer<'_>, region: &str, end: &Cursor) -> Reading {
    let name = format!("the latest-by-key reader in {region}");
    let mut table = Reading { is_latest_by_key: true, ..Reading::new(name) };
    read(writer, region, &mut table, |table| table.has_caught_up && table.has_reached(end)).await;
    table
}

/// Continues a reading from its cursor, and subscribes again after every error.
pub async fn read(
    writer: &Writer<'_>,
    region: &str,
    reading: &mut Reading,
    should_stop: impl Fn(&Reading) -> bool,
) {
    while let Err(error) = Box::pin(subscribe(writer, region, reading, &should_stop)).await {
        let detail = format!("{} failed in {region}: {error}", reading.name);
        match error {
            ConsumeError::Client(SdkError::Refused(ref refusal)) if refusal.reason == Reason::BadCursor => {
                match cursor_at_cut(writer.context, &error) {
                    Some(cursor) => {
                        writer.trace("reader rewound to a cut", detail);
                        if let Err(violation) = reading.rewind(cursor) {
                            writer.report(violation);
                        }
                    }
                    None => writer.report(Invariant::ReadersAgree.violated(detail)),
                }
            }
            ConsumeError::Client(_) => writer.trace("read failed", detail),
            ConsumeError::Hole { .. } => writer.report(Invariant::LossesAreReported.violated(detail)),
            _ => writer.report(Invariant::EventsAreGenuine.violated(detail)),
        }
        sleep(POLL_INTERVAL).await;
    }
    writer.trace("read finished", format_args!("{} has {} events", reading.name, reading.events.len()));
}

async fn subscribe(
    writer: &Writer<'_>,
    region: &str,
    reading: &mut Reading,
    should_stop: &impl Fn(&Reading) -> bool,
) -> Result<(), ConsumeError> {
    let start = reading.start_time.map_or(StartFrom::Start, StartFrom::Time);
    let from = reading.cursor.clone().map_or(start, StartFrom::Cursor);
    let mut options = ConsumerOptions { from, ..ConsumerOptions::default() };
    if reading.is_slow {
        options.credit_bytes = SLOW_READER_CREDIT_BYTES;
    }
    let stream = reading.other_stream.as_ref().unwrap_or(&writer.stream);
    let mut consumer = writer.clients[region].consumer(stream, options)?;
    if let Some(time) = reading.start_time {
        consumer = consumer.not_before(time);
    }
    if reading.is_latest_by_key {
        consumer = consumer.latest_by_key();
    }
    if let Some(failures) = &reading.filter_failures {
        consumer = consumer.filter(FILTER).on_filter_failure(failures.recorder());
    }
    while !should_stop(reading) {
        let item = timeout(POLL_INTERVAL, consumer.next()).await.ok().transpose()?;
        reading.may_have_hidden_retries = may_have_late_events(writer.context);
        if let Some(cursor) = consumer.cursor() {
            reading.cursor = Some(cursor.clone());
        }
        match item {
            Some(Item::Event(event)) => {
                record_event(writer, reading, &event, consumer.last_stream_offset());
                if reading.is_slow && !writer.context.is_healed() {
                    sleep(Duration::from_millis(rand::random_range(0..1500))).await;
                }
            }
            Some(Item::Gap(gap)) => {
                writer.trace("gap reported", format_args!("{}: {gap:?}", reading.name));
                reading.gaps.push((gap.lane, gap.first..gap.next));
            }
            Some(Item::Mark(mark)) => reading.has_caught_up |= mark.caught_up,
            None => {}
        }
    }
    Ok(())
}

pub fn record_event(
    writer: &Writer<'_>,
    reading: &mut Reading,
    event: &ConsumedEvent,
    stream_offset: Option<Offset>,
) {
    let Some(number) = writer.identify(event.key.as_deref(), event.value.as_deref()) else {
        return;
    };
    let position = Position { lane: event.lane, offset: event.offset };
    let is_marked_late = event.headers.iter().any(|header| header.key == LATE_HEADER);
    let is_late = is_marked_late && may_have_late_events(writer.context);
    writer.count(if is_late { "late event read" } else { "event read" });
    if reading.other_stream.is_none() {
        writer.record_read(number, position);
    }
    let follows_hole = stream_offset >= Some(Offset(HOLE_LENGTH)) && !reading.may_skip_ahead;
    if writer.context.is_strict() && (is_marked_late || follows_hole) {
        let fault = if is_marked_late { "as a late event" } else { "after a hole" };
        let detail = format!("{} received event {number} at {position} {fault}", reading.name);
        writer.report(Invariant::FailoversAreTransparent.violated(detail));
    }
    let (hlc, timestamp) = (event.hlc, event.timestamp);
    reading.events.push(ReadEvent { number, position, stream_offset, hlc, timestamp, is_late });
}

/// Returns the cursor from which a reader resumes if it was past the cut of a forced move, and the plan allows that.
pub fn cursor_at_cut(context: &Context, error: &ConsumeError) -> Option<Cursor> {
    let ConsumeError::Client(SdkError::Refused(error)) = error else { return None };
    let is_allowed = error.reason == Reason::BadCursor && may_have_late_events(context);
    error.metadata.get("cursor").filter(|_| is_allowed)?.parse().ok()
}

fn may_have_late_events(context: &Context) -> bool {
    context.kind() == StreamKind::Home && context.may_have_forced_failover()
}
