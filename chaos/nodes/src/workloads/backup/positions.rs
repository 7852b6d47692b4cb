//! Checks that the positions that applications have stored stay valid in a restored stream.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join, join_all};
use meridian_sdk::PublisherOptions;
use meridian_sdk::types::{Cursor, Partition};
use tokio::time::sleep;

use crate::violation::Invariant::{CursorsSurviveRestores, RestoresKeepPositions};
use crate::workloads::events::history::{ReadEvent, Reading};
use crate::workloads::events::read;
use crate::workloads::restore::was_cut;
use crate::workloads::writer::{POLL_INTERVAL, Position, Writer, acknowledged_events};

/// Publishes to the restored stream, so `writer` then has events that its own stream lacks.
pub async fn check(
    writer: &Writer<'_>,
    required_events: &BTreeSet<usize>,
    original: &Reading,
    restored: &Reading,
) {
    let context = writer.context;
    let is_cut = was_cut(context, &writer.stream).await;
    let has_one_position = |source: &ReadEvent, event: &ReadEvent| {
        !is_cut
            || (source.is_late == event.is_late
                && required_events.contains(&source.number)
                && writer.sent()[source.number].acknowledged_at == Some(source.position))
    };
    if let Some(detail) = find_moved_event(original, restored, has_one_position) {
        writer.report(RestoresKeepPositions.violated(detail));
    }

    let count = rand::random_range(0..=restored.events.len().min(original.events.len()));
    let mut partial = Reading::new(format!("the reader of {count} original events"));
    let has_enough = |reading: &Reading| reading.cursor.is_some() && reading.events.len() >= count;
    read(writer, context.random_region(), &mut partial, has_enough).await;

    // The original's end markers follow the backup, so its cursor is beyond the backup's end.
    let (sources, end) = ([&partial, original], &OnceCell::<Cursor>::new());
    let readers = join_all(sources.map(|source| async move {
        let cursor = source.cursor.as_ref().expect("the reader has subscribed");
        let mut resumed = Reading::from_cursor(format!("{}, in the restored stream,", source.name), cursor);
        resumed.other_stream.clone_from(&restored.other_stream);
        resumed.may_skip_ahead = true;
        // Some readers wait for the new events, and others start after them.
        sleep(Duration::from_millis(rand::random_range(0..2000))).await;
        let is_finished = |reading: &Reading| end.get().is_some_and(|end| reading.has_reached(end));
        read(writer, context.random_region(), &mut resumed, is_finished).await;
        resumed
    }));
    let stream = restored.other_stream.as_deref().expect("the restored stream has its own name");
    let (readings, mut expected) = join(readers, Box::pin(publish_new_events(writer, stream, end))).await;
    if !is_cut {
        expected.extend(restored.numbers());
    }
    for (source, resumed) in sources.into_iter().zip(&readings) {
        writer.count("cursor resumed in the restored stream");
        if let Some(detail) = find_skip_or_repeat(&expected, source, resumed) {
            writer.report(CursorsSurviveRestores.violated(detail));
        }
    }
}

/// Publishes to each partition from each region, sets `end`, and returns the numbers of the acknowledged events.
async fn publish_new_events(writer: &Writer<'_>, stream: &str, end: &OnceCell<Cursor>) -> BTreeSet<usize> {
    sleep(Duration::from_secs(1)).await;
    let first_number = writer.sent().len();
    join_all(writer.live_clients().into_iter().map(|client| async move {
        let publisher = loop {
            match Box::pin(client.publisher(stream, PublisherOptions::default())).await {
                Ok(publisher) => break publisher,
                Err(error) => writer.trace("publisher not created", error),
            }
            sleep(POLL_INTERVAL).await;
        };
        for partition in (0..publisher.partitions()).map(Partition) {
            while writer.publish_with(&publisher, "new".into(), Some(partition)).await.is_none() {
                sleep(POLL_INTERVAL).await;
            }
        }
    }))
    .await;
    let mut cursor = writer.end_of(stream).await;
    let mut numbers = BTreeSet::new();
    for (number, position) in
        acknowledged_events(&writer.sent()).filter(|(number, _)| *number >= first_number)
    {
        position.include_in(&mut cursor);
        numbers.insert(number);
    }
    end.get_or_init(|| cursor);
    numbers
}

fn find_moved_event(
    original: &Reading,
    restored: &Reading,
    has_one_position: impl Fn(&ReadEvent, &ReadEvent) -> bool,
) -> Option<String> {
    let place = |event: &ReadEvent| {
        let Position { lane, offset } = event.position;
        (lane.origin, lane.partition, offset, event.stream_offset, event.hlc, event.timestamp)
    };
    restored.events.iter().find_map(|event| {
        let source = original.events.iter().find(|source| source.number == event.number)?;
        let (before, after) = (place(source), place(event));
        (before != after && has_one_position(source, event))
            .then(|| format!("event {} was at {before:?}, but is restored at {after:?}", event.number))
    })
}

fn find_skip_or_repeat(expected: &BTreeSet<usize>, source: &Reading, resumed: &Reading) -> Option<String> {
    expected.iter().find_map(|&number| {
        let count =
            source.events.iter().chain(&resumed.events).filter(|event| event.number == number).count();
        (count != 1).then(|| format!("{} has received event {number} {count} times", resumed.name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workloads::events::history::tests::reading;

    #[test]
    fn restored_events_keep_their_offsets() {
        let is_moved =
            |numbers: &[usize]| find_moved_event(&reading(&[0, 1]), &reading(numbers), |_, _| true).is_some();
        assert_eq!([is_moved(&[0]), is_moved(&[1])], [false, true]);
    }

    #[test]
    fn a_resumed_cursor_neither_skips_nor_repeats() {
        let expected = BTreeSet::from([0, 1, 2]);
        let fails =
            |numbers: &[usize]| find_skip_or_repeat(&expected, &reading(&[0]), &reading(numbers)).is_some();
        assert_eq!([fails(&[1, 2]), fails(&[2]), fails(&[0, 1, 2])], [false, true, true]);
    }
}
