//! Finds a queue's dead letters in a backup, so that the queue need not write them again, and can redrive those whose
//! events the backup lacks.

use std::collections::{BTreeMap, BTreeSet};

use meridian_batch::Header;
use meridian_sdk::{Client, Event, PublisherOptions, v1};
use meridian_types::{Cursor, Incarnation, Lane, Offset, Partition, RegionId, StreamId};

use crate::BackupError;
use crate::archive::Archive;
use crate::cut_reader::CutReader;
use crate::exact_restore::ExactRestore;
use crate::manifest::{GroupEntry, StreamEntry};
use crate::merge::decode_records;
use crate::pack::LaneKey;
use crate::schema_id_shift::SchemaIdShift;

const ORIGINAL_LANE_HEADER: &str = "meridian-dead-lane";
const MAX_JOBS_PER_CALL: usize = 1000;

/// The lane and offset of an event in the backup.
pub(crate) type SavedPosition = (LaneKey, u64);

/// A stream that was restored with its offsets.
#[derive(Clone, Copy)]
pub(crate) struct ExactStream<'a> {
    /// The stream's id in the cluster.
    pub id: StreamId,
    pub entry: &'a StreamEntry,
    pub plan: &'a ExactRestore,
}

/// Returns the part of `dead_letter_stream` in which all letters of `queue` are those of `dead_events`, and the events
/// whose letters it contains.
pub(crate) async fn find_dead_letters(
    archive: &Archive,
    (stream, queue): (ExactStream<'_>, &str),
    dead_letter_stream: ExactStream<'_>,
    dead_events: &BTreeSet<SavedPosition>,
) -> Result<(v1::RestoredLetters, BTreeSet<SavedPosition>), BackupError> {
    let mut lanes: BTreeMap<LaneKey, PendingLetters> = BTreeMap::new();
    let mut reader = CutReader::new(archive, dead_letter_stream.entry);
    while let Some(batches) = reader.next_pack().await? {
        for batch in batches {
            let (lane, base_offset) = (batch.lane, batch.base_offset.0);
            for (offset, record) in (base_offset..).zip(decode_records(batch)?) {
                if let Some(event) = original_event(&record.event.headers, stream.entry.id, queue) {
                    lanes.entry(lane).or_default().add(offset, event, dead_events.contains(&event));
                }
            }
        }
    }
    let id = dead_letter_stream.id;
    let (mut start, mut end, mut events) = (Cursor::start(id), Cursor::start(id), BTreeSet::new());
    for (key, letters) in lanes {
        let Some(lane) = dead_letter_stream.plan.target_lane(id, key) else { continue };
        start.set(lane.origin, lane.partition, Offset(letters.start));
        end.set(lane.origin, lane.partition, Offset(letters.end));
        events.extend(letters.events());
    }
    let letters = v1::RestoredLetters {
        start: start.to_bytes().into(),
        end: end.to_bytes().into(),
        count: events.len() as u64,
        source_stream_id: stream.entry.id.0,
        origins: stream
            .plan
            .origins
            .iter()
            .map(|(source, target)| (source.to_u32(), target.to_u32()))
            .collect(),
    };
    Ok((letters, events))
}

/// Restores those of `jobs` whose content is in a dead letter of the backup, and returns their number. Unless the
/// dead-letter stream is one of `exact_streams`, the letters are copied to the restored queue's.
pub(crate) async fn restore_jobs_from_letters(
    archive: &Archive,
    (client, name): (&Client, &str),
    (stream, queue): (ExactStream<'_>, &GroupEntry),
    exact_streams: &[ExactStream<'_>],
    id_shift: Option<&SchemaIdShift>,
    mut jobs: BTreeMap<SavedPosition, v1::StoredJob>,
) -> Result<usize, BackupError> {
    // The plan's manifest has only the selected streams.
    let number = stream.plan.source.backup.split_once('/').and_then(|(number, _)| number.parse().ok());
    let entries = archive.require_backup(number).await?.streams;
    let saved_name = queue.settings().queue.unwrap_or_default().dead_letters;
    let admin = client.admin();
    let target_name = Box::pin(admin.restore_jobs_from_letters(name, &queue.name, &[])).await?;
    let mut events_by_letter: BTreeMap<(Lane, u64), SavedPosition> = BTreeMap::new();
    for (event, job) in &jobs {
        if let Some(Ok(lane)) = job.letter_lane.as_ref().map(Lane::try_from) {
            events_by_letter.insert((lane, job.letter_offset), *event);
        }
    }
    let (mut publisher, mut deliveries, mut restored) = (None, Vec::new(), Vec::new());
    let with_letter = |job: v1::StoredJob, lane: Lane, letter_offset: u64| v1::StoredJob {
        letter_lane: Some(lane.into()),
        letter_offset,
        ..job
    };
    for entry in &entries {
        let has_letters =
            entry.name == saved_name || events_by_letter.keys().any(|(lane, _)| lane.stream == entry.id);
        if entry.tenant != stream.entry.tenant || !has_letters {
            continue;
        }
        let exact =
            exact_streams.iter().find(|other| other.entry.id == entry.id && entry.name == target_name);
        let mut reader = CutReader::new(archive, entry);
        while let Some(batches) = reader.next_pack().await? {
            for batch in batches {
                let (lane, base_offset) = (batch.lane, batch.base_offset.0);
                for (offset, record) in (base_offset..).zip(decode_records(batch)?) {
                    let mut letter = record.event;
                    // Backups of release 0.3.0 do not record the positions of dead letters.
                    let event =
                        events_by_letter.get(&(lane.to_lane(entry.id), offset)).copied().or_else(|| {
                            original_event(&letter.headers, stream.entry.id, &queue.name)
                                .filter(|event| jobs.get(event).is_some_and(|job| job.letter_lane.is_none()))
                        });
                    let Some(job) = event.and_then(|event| jobs.remove(&event)) else { continue };
                    if let Some(lane) = exact.and_then(|exact| exact.plan.target_lane(exact.id, lane)) {
                        restored.push(with_letter(job, lane, offset));
                        continue;
                    }
                    if let Some(shift) = id_shift {
                        shift.apply(&mut letter)?;
                    }
                    let meridian_batch::Event { key, value, mut headers, timestamp } = letter;
                    // Without this header, the copy is not redriven as a second dead letter.
                    headers.retain(|header| header.key != ORIGINAL_LANE_HEADER);
                    let copy = Event {
                        key,
                        value,
                        headers,
                        timestamp: Some(timestamp),
                        partition: Some(Partition(0)),
                    };
                    let open = match publisher.take() {
                        Some(open) => open,
                        None => Box::pin(client.publisher(&target_name, PublisherOptions::default())).await?,
                    };
                    deliveries.push((job, open.send(copy).await?));
                    publisher = Some(open);
                }
            }
        }
    }
    for (job, delivery) in deliveries {
        let ack = delivery.await?;
        restored.push(with_letter(job, ack.lane, ack.offset.0));
    }
    for jobs in restored.chunks(MAX_JOBS_PER_CALL) {
        Box::pin(admin.restore_jobs_from_letters(name, &queue.name, jobs)).await?;
    }
    Ok(restored.len())
}

/// The last letters of a queue in one lane, none of which was redriven.
#[derive(Default)]
struct PendingLetters {
    start: u64,
    end: u64,
    offsets: BTreeMap<SavedPosition, u64>,
}

impl PendingLetters {
    fn add(&mut self, offset: u64, event: SavedPosition, is_dead: bool) {
        self.end = offset + 1;
        let redriven_letter = if is_dead { self.offsets.insert(event, offset) } else { Some(offset) };
        self.start = self.start.max(redriven_letter.map_or(0, |letter| letter + 1));
    }

    fn events(&self) -> impl Iterator<Item = SavedPosition> {
        self.offsets.iter().filter(|(_, offset)| **offset >= self.start).map(|(event, _)| *event)
    }
}

/// Returns the event to which a dead letter refers, if the letter belongs to `queue` of `stream`.
fn original_event(headers: &[Header], stream: StreamId, queue: &str) -> Option<SavedPosition> {
    let text = |key: &str| {
        std::str::from_utf8(headers.iter().rfind(|header| header.key == key)?.value.as_deref()?).ok()
    };
    let mut parts = text(ORIGINAL_LANE_HEADER)?.split('/');
    if StreamId(parts.next()?.parse().ok()?) != stream || text("meridian-dead-group")? != queue {
        return None;
    }
    let lane = LaneKey {
        partition: Partition(parts.next()?.parse().ok()?),
        region: RegionId(parts.next()?.parse().ok()?),
        incarnation: Incarnation(parts.next()?.parse().ok()?),
    };
    Some((lane, text("meridian-dead-offset")?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_letters_start_after_the_last_redriven_one() {
        let lane = LaneKey { partition: Partition(0), region: RegionId(1), incarnation: Incarnation(1) };
        let mut letters = PendingLetters::default();
        // Events 7 and 8 were redriven, and 8 failed again.
        for (offset, event) in (0..).zip([7, 8, 9, 8]) {
            letters.add(offset, (lane, event), event != 7);
        }
        assert_eq!((letters.start, letters.end), (2, 4));
        assert_eq!(Vec::from_iter(letters.events()), [(lane, 8), (lane, 9)]);
    }
}
