//! Publishes a queue's dead letters exactly once, looks them up, and redrives them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{Limits, Producer, Record, Sequence, decode, outside_transaction};
use meridian_coordination::queue::hash_of;
use meridian_coordination::queue::jobs::Place;
use meridian_coordination::queue::letters::{Grave, Letter, LetterBatch, read_letter};
use meridian_coordination::queue::redrive::{Driven, Next, Part};
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{Change, CreateStream, Outcome, StreamRow, StreamSettings};
use meridian_types::limits::{BATCH_BYTES, EVENT_BYTES};
use meridian_types::settings::{MaxMessageBytes, Setting};
use meridian_types::{Cursor, Hlc, Lane, Offset, Partition, ProducerEpoch, StreamId, StreamName, Timestamp};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use super::desk::Desk;
use super::events_at::Contents;
use super::letter_batch::{Draft, FULL_BYTES, event_of, is_complete};
use meridian_gateway::publish::batch::{Awaited, Sender, batch_error};
use meridian_gateway::publish::limits::limits_of;
use meridian_reads::lane_read::{LaneBatch, damaged};

/// Maximum number of dead letters in one batch.
const AT_ONCE: usize = 100;
const STORED_WITHIN: Duration = Duration::from_secs(10);
const KNOWN_WITHIN: Duration = Duration::from_secs(5);
/// Interval at which a redrive checks whether the queue has recorded a dead letter as stored.
const EARLY: Duration = Duration::from_millis(50);
const KEPT_FOR: Duration = Duration::from_secs(14 * 24 * 3600);

/// A dead letter read from its stream, with the key of its event.
struct Found {
    letter: Letter,
    key: Option<Bytes>,
    /// Whether the dead letter contains the entire original event.
    is_complete: bool,
}

/// The parameters of one redrive request.
struct Call {
    id: Bytes,
    most: u32,
    /// The first retained offset of each lane of the queue's stream.
    begins: BTreeMap<Lane, Offset>,
    /// Deadline for waiting on dead letters that the queue has not yet recorded as stored.
    patient_until: Instant,
}

impl Call {
    /// Returns whether this event is no longer retained in the queue's stream.
    fn is_dropped(&self, place: Place) -> bool {
        self.begins.get(&place.lane).is_none_or(|begin| place.offset < *begin)
    }
}

impl Desk {
    /// Raises the feature level so that events can be delivered from their dead letters. Returns false if a node is too
    /// old: release 0.2.0 would report such a job as done.
    async fn enable_redrive_from_letters(&self) -> Result<bool, ApiError> {
        match Box::pin(self.manager.gateway().raise_feature_level(FeatureLevel::V0_3)).await {
            Err(error) if error.reason == Reason::CatalogRefused => Ok(false),
            raised => raised.map(|()| true),
        }
    }

    /// Publishes the next batch of dead letters. The batch and its producer sequence are persisted first, so that a
    /// retry stores no duplicates.
    pub async fn bury(&self) -> Result<(), ApiError> {
        let ((dying, last, name), mut ticket) = self.change(|work, _| {
            let queue = &work.queue;
            (queue.dying(AT_ONCE), queue.last_letters().cloned(), queue.settings.dead_letters.clone())
        })?;
        let Some((mut letters, before)) = dying else { return Ok(()) };
        let row = match &before {
            None => self.dead_stream(&name).await?,
            Some(batch) => match self.manager.catalog().state().stream(batch.stream).cloned() {
                Some(row) => row,
                None => return self.change(|work, _| work.queue.bury(None)).map(drop),
            },
        };
        // A retried batch must contain the same dead letters as before.
        let most = if before.is_none() { FULL_BYTES } else { usize::MAX };
        let places = letters.iter().map(|letter| letter.place).collect();
        let Contents { found, late, left } = self.contents(places, most).await;
        if before.is_none() {
            letters.retain(|letter| !late.contains(&letter.place.lane) && !left.contains(&letter.place));
        }
        if letters.is_empty() || before.is_some() && !late.is_empty() {
            return Err(ApiError::new(
                Reason::NotReady,
                "cannot read the original events of the dead letters at the moment",
            ));
        }
        let (producer, sequence) = match (&before, last.filter(|last| last.stream == row.id)) {
            (Some(batch), _) => (batch.producer, batch.sequence),
            // Lanes remember their producers permanently, so one producer id is reused.
            (None, Some(last)) => (last.producer, last.sequence.plus(last.letters.len() as u32)),
            (None, None) => (self.manager.gateway().producers().next()?, Sequence::ZERO),
        };
        let by = Producer { id: producer, epoch: ProducerEpoch(0), sequence };
        let stream = self.own_stream().map(|row| row.name.to_string()).unwrap_or_default();
        let events = found.into_iter().map(|(place, content)| (place, event_of(content))).collect();
        let draft = Draft { stream: &stream, queue: &self.id.name, producer: by, letters: &letters, events };
        let limits = limits_of(self.manager.gateway(), &row, Sender::Client(None));
        let encoded = if before.is_none() { draft.encode(limits) } else { draft.encode_again(limits) };
        let (encoded, count) = encoded.map_err(batch_error)?;
        // Free the events before waiting for the batch to be stored.
        drop(draft);
        letters.truncate(count);
        let letters = letters.iter().map(|letter| (letter.place, letter.number)).collect();
        let batch = LetterBatch { stream: row.id, producer, sequence, letters };
        if before.is_none() {
            ticket = self.change(|work, _| work.queue.bury(Some(batch.clone())))?.1;
        }
        // A retried batch waits too, because persisting it may have timed out the first time.
        self.until_kept(ticket).await?;
        let awaited = Awaited { regions: 1, deadline: Instant::now() + STORED_WITHIN };
        let manager = &self.manager;
        let checked = manager.gateway().check_batch(&row, Partition(0), encoded, awaited)?;
        match manager.gateway().finish_publish(manager.gateway().queue_in_time(checked).await?).await {
            Ok(published) => {
                let end = end_of(&published)?;
                self.change(|work, _| work.queue.buried(&batch, end)).map(drop)
            }
            Err(error) => {
                if matches!(
                    error.reason,
                    Reason::OutOfSequence | Reason::ProducerExpired | Reason::ProducerFenced
                ) {
                    // The stream rejected this producer state, so nothing of the batch was stored. A new producer
                    // publishes it.
                    self.change(|work, _| work.queue.bury(None))?;
                }
                Err(error)
            }
        }
    }

    /// Returns the queue's stream, or `None` if it was deleted.
    pub(super) fn own_stream(&self) -> Option<Arc<StreamRow>> {
        self.manager.catalog().state().stream(self.id.stream).cloned()
    }

    /// Returns the dead-letter stream if it exists.
    async fn known_dead_stream(&self, name: &StreamName) -> Result<Option<Arc<StreamRow>>, ApiError> {
        let catalog = self.manager.catalog();
        let find = || {
            let state = catalog.state();
            let tenant = self.id.tenant;
            state.stream_named(tenant, name).cloned()
        };
        if let Some(row) = find() {
            return Ok(Some(row));
        }
        // The stream may have been created through another node.
        Box::pin(catalog.confirm_current()).await.map_err(|error| {
            ApiError::new(Reason::CatalogUnavailable, format!("cannot query the catalog: {error}"))
        })?;
        Ok(find())
    }

    /// Returns the dead-letter stream, creating it if necessary.
    async fn dead_stream(&self, name: &str) -> Result<Arc<StreamRow>, ApiError> {
        let name = stream_name(name)?;
        if let Some(row) = self.known_dead_stream(&name).await? {
            return Ok(row);
        }
        let largest = self
            .own_stream()
            .map(|row| limits_of(self.manager.gateway(), &row, Sender::Client(None)).event_bytes);
        let retention_ms = u64::try_from(KEPT_FOR.as_millis()).ok();
        let mut settings = StreamSettings { partitions: 1, retention_ms, ..StreamSettings::default() };
        if let Some(bytes) = largest.filter(|bytes| *bytes > EVENT_BYTES) {
            MaxMessageBytes(bytes as u64).set(&mut settings.labels);
        }
        let change = Change::CreateStream(CreateStream { tenant: self.id.tenant, name, settings });
        // The queue outlives the call that loaded it, so that call's deadline does not apply.
        let manager = self.manager.with_gateway(self.manager.gateway().clone().with_deadline(None));
        match manager.gateway().commit_change(change).await? {
            Outcome::StreamCreated { stream, .. } => Ok(stream),
            other => {
                let message = format!("unexpected response from the catalog: {other:?}");
                Err(ApiError::new(Reason::Internal, message))
            }
        }
    }

    /// Returns the streams that contain the queue's dead letters, oldest first. New dead letters go to the last one.
    async fn graves(&self) -> Result<Vec<Arc<StreamRow>>, ApiError> {
        let ((name, graves), _) =
            self.change(|work, _| (work.queue.settings.dead_letters.clone(), work.queue.graves()))?;
        let next = self.known_dead_stream(&stream_name(&name)?).await?;
        let state = self.manager.catalog().state();
        let is_next = |id: &StreamId| next.as_ref().is_some_and(|next| next.id == *id);
        let before = graves.iter().filter(|id| !is_next(id)).filter_map(|id| state.stream(*id).cloned());
        Ok(before.chain(next.clone()).collect())
    }

    /// Returns the lanes that may contain the queue's dead letters: this region's, and those of regions in which a
    /// global queue was active before.
    fn dead_lanes(&self, grave: &Grave) -> BTreeSet<Lane> {
        let (state, home) = (self.manager.catalog().state(), self.manager.host().home());
        let origins = state.region(home.region).into_iter().flat_map(|region| region.origins());
        let own = origins.map(|origin| Lane { stream: grave.driven.stream, partition: Partition(0), origin });
        own.chain(grave.end.lanes().map(|(lane, _)| lane)).collect()
    }

    fn grave(&self, stream: StreamId) -> Result<Grave, ApiError> {
        self.change(|work, _| work.queue.grave(stream)).map(|(grave, _)| grave)
    }

    /// Reads the next events of a dead-letter lane, each with the offset that follows it. The result is empty at the
    /// end of the lane.
    async fn read_letters(&self, lane: Lane, from: Offset) -> Result<Vec<(Offset, Option<Found>)>, ApiError> {
        let (batches, end, _room) = self.manager.read_batches(lane, from).await?;
        if from >= end {
            return Ok(Vec::new());
        }
        let _opened = self.manager.gateway().budgets().opened.acquire(BATCH_BYTES as u64).await;
        let (stream, group, created) = (self.id.stream, self.id.name.clone(), self.created);
        let grave = self.grave(lane.stream)?;
        let is_own = move |letter: &Letter, offset: Offset, stored: Timestamp| {
            // A deleted queue with the same name may have written earlier dead letters.
            letter.place.lane.stream == stream
                && letter.group == group
                && stored >= created
                && !grave.is_obsolete(Place { lane, offset }, letter.place)
        };
        let read = tokio::task::spawn_blocking(move || letters_in(lane, from, batches, is_own)).await;
        read.map_err(|_| self.manager.not_ready())?
    }

    /// Visits the valid dead letters in a stream that were not redriven, each with its position there.
    async fn scan_letters(
        &self,
        grave: &Grave,
        mut visit: impl FnMut(Place, Letter),
    ) -> Result<(), ApiError> {
        for lane in self.dead_lanes(grave) {
            let mut from = grave.driven.next(lane.origin, lane.partition);
            loop {
                let letters = self.read_letters(lane, from).await?;
                let Some((next, _)) = letters.last() else { break };
                from = *next;
                for (next, found) in letters {
                    let Some(found) = found else { continue };
                    visit(Place { lane, offset: Offset(next.0 - 1) }, found.letter);
                }
            }
        }
        Ok(())
    }

    /// Returns the dead letter of an event, unless it has been redriven.
    pub async fn find_letter(&self, place: Place) -> Result<Option<Letter>, ApiError> {
        let mut found = None;
        for row in self.graves().await? {
            let grave = self.grave(row.id)?;
            let visit = |_: Place, letter: Letter| {
                if letter.place == place {
                    found = Some(letter);
                }
            };
            self.scan_letters(&grave, visit).await?;
        }
        Ok(found)
    }

    /// After a reset, removes obsolete dead letters from the count. What cannot be read now is counted at the next call.
    pub async fn recount_letters(&self) {
        let Ok((streams, _)) = self.change(|work, _| work.queue.graves()) else { return };
        for stream in streams {
            let is_there = self.manager.catalog().state().stream(stream).is_some();
            let Some(grave) = self.grave(stream).ok().filter(|grave| is_there && grave.needs_recount) else {
                continue;
            };
            let mut valid = 0;
            let visit = |at: Place, _: Letter| {
                valid += u64::from(at.offset < grave.end.next(at.lane.origin, at.lane.partition));
            };
            if self.scan_letters(&grave, visit).await.is_ok() {
                // If the queue was deleted or reset meanwhile, the count is obsolete.
                let _ = self.change(|work, _| work.queue.recount(&grave, valid));
            }
        }
    }

    /// Redrives dead letters, starting where the last redrive stopped. A retried request resumes its work and gets the
    /// same response.
    pub async fn redrive(&self, request: &v1::RedriveRequest) -> Result<v1::RedriveResponse, ApiError> {
        let id = Some(request.call_id.clone()).filter(|id| !id.is_empty());
        let call = Call {
            id: id.unwrap_or_else(|| Bytes::copy_from_slice(&rand::random::<[u8; 16]>())),
            most: if request.max_events == 0 { u32::MAX } else { request.max_events },
            begins: self.manager.first_retained(&Cursor::start(self.id.stream)).await?,
            patient_until: Instant::now() + KNOWN_WITHIN,
        };
        let graves = self.graves().await?;
        let is_deleted = |stream| self.manager.catalog().state().is_deleted(stream);
        self.change(|work, _| work.queue.forget_graves(is_deleted))?;
        let mut lanes: Vec<Lane> = Vec::new();
        for row in &graves {
            lanes.extend(self.dead_lanes(&self.grave(row.id)?));
        }
        for lane in lanes {
            if !self.redrive_lane(lane, &call).await? {
                break;
            }
        }
        let (told, ticket) = self.change(|work, _| work.queue.answer(&call.id))?;
        self.until_kept(ticket).await?;
        Ok(v1::RedriveResponse { redriven: told.redriven, gone: told.gone })
    }

    /// Redrives the dead letters of one lane. Returns false if the redrive must stop.
    async fn redrive_lane(&self, lane: Lane, call: &Call) -> Result<bool, ApiError> {
        loop {
            let (driven, _) = self.change(|work, _| work.queue.driven(lane.stream))?;
            let from = driven.next(lane.origin, lane.partition);
            let letters = self.read_letters(lane, from).await?;
            if letters.is_empty() {
                return Ok(true);
            }
            if self.coordinator.memory.is_full() {
                return Err(self.coordinator.memory.full());
            }
            let needs_letters = letters
                .iter()
                .filter_map(|(_, found)| found.as_ref())
                .any(|found| found.is_complete && call.is_dropped(found.letter.place));
            let uses_letters = needs_letters && self.enable_redrive_from_letters().await?;
            let driven = |Found { letter, key, is_complete }: Found| {
                let place = letter.place;
                let is_gone = call.is_dropped(place) && !(is_complete && uses_letters);
                Driven { place, key: hash_of(key.as_ref()), is_gone }
            };
            let letters = letters.into_iter().map(|(next, found)| (next, found.map(driven))).collect();
            let part = Part { lane, from, letters };
            let (next, ticket) = self.change(|work, _| work.queue.drive(part, call.most, &call.id))?;
            self.cell.free.notify_one();
            self.until_kept(ticket).await?;
            match next {
                // `None` means that another request has redriven these dead letters.
                None | Some(Next::More) => {}
                Some(Next::Early) if Instant::now() < call.patient_until => tokio::time::sleep(EARLY).await,
                Some(Next::Early | Next::Over) => return Ok(false),
            }
        }
    }

    /// Updates the counts of lost events and dead letters, since retention may have deleted some. A count stays
    /// unchanged if its stream is unreachable.
    pub async fn count_letters(&self) {
        self.manager.refresh_retention(&self.cell).await;
        Box::pin(self.manager.skip_hidden_events(&self.coordinator, &self.id, &self.cell)).await;
        self.recount_letters().await;
        let Ok((graves, _)) = self.change(|work, _| work.queue.graves()) else { return };
        for stream in graves {
            // A deleted stream has no lanes.
            let lanes = self.begins(stream).await.unwrap_or_default();
            if !lanes.is_empty() {
                // The update is irrelevant if the queue was deleted meanwhile.
                let _ = self.change(|work, _| work.queue.begins(stream, &lanes));
            }
        }
    }

    /// Returns the first offset of each lane of a stream in this region.
    async fn begins(&self, stream: StreamId) -> Result<BTreeMap<Lane, Offset>, ApiError> {
        let extents = self.manager.queue_extents(stream).await?;
        Ok(extents.iter().map(|extent| (extent.lane, extent.start)).collect())
    }
}

fn stream_name(name: &str) -> Result<StreamName, ApiError> {
    StreamName::new(name).map_err(|error| ApiError::new(Reason::BadName, error.to_string()))
}

/// Returns the lane of a published batch and the offset that follows the batch.
fn end_of(published: &v1::PublishedBatch) -> Result<(Lane, Offset), ApiError> {
    let first = published.first.as_ref().and_then(|first| Some((first.lane.as_ref()?, first.offset)));
    let nowhere =
        || ApiError::new(Reason::Internal, "dead letters were published, but the response has no position");
    let (lane, offset) = first.ok_or_else(nowhere)?;
    Ok((Lane::try_from(lane)?, Offset(offset).plus(published.events.into())))
}

fn letters_in(
    lane: Lane,
    from: Offset,
    batches: Vec<LaneBatch>,
    is_own: impl Fn(&Letter, Offset, Timestamp) -> bool,
) -> Result<Vec<(Offset, Option<Found>)>, ApiError> {
    let mut letters = Vec::new();
    for batch in batches {
        let (base, next, stored) = (batch.base, batch.next(), Hlc(batch.hlc).time());
        // Other producers may write to this stream too.
        if batch.events == 0 || batch.is_hidden() {
            letters.push((next, None));
            continue;
        }
        let records = decode(outside_transaction(batch.batch), &Limits::STORED)
            .map_err(|error| damaged(lane, base, &error))?;
        for (place, Record { event, .. }) in (1..).zip(records) {
            let behind = base.plus(place);
            if behind > from {
                let letter =
                    read_letter(&event.headers).filter(|letter| is_own(letter, base.plus(place - 1), stored));
                let is_complete = is_complete(&event);
                letters.push((behind, letter.map(|letter| Found { letter, key: event.key, is_complete })));
            }
        }
    }
    Ok(letters)
}
