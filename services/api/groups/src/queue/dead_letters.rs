//! Publishes a queue's dead letters exactly once, looks them up, and redrives them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{
    BatchLimits, IdempotentProducer, ProducerSequence, Record, clear_transactional_flag, decode_batch,
};
use meridian_coordination::queue::dead_letters::{
    DeadLetterBatch, DeadLetterInfo, DeadLetterStreamState, parse_dead_letter,
};
use meridian_coordination::queue::jobs::EventPosition;
use meridian_coordination::queue::key_hash;
use meridian_coordination::queue::redrive::{DeadLetterToRedrive, RedriveBatch, RedriveNextStep};
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{
    CatalogChange, CommandOutcome, CreateStream, ShardSetChange, StreamRow, StreamSettings,
};
use meridian_types::limits::{BATCH_BYTES, EVENT_BYTES};
use meridian_types::mutant::NodeMutant;
use meridian_types::settings::{MaxMessageBytes, Setting};
use meridian_types::{Cursor, Hlc, Lane, Offset, Partition, ProducerEpoch, StreamId, StreamName, Timestamp};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use super::dead_letter_batch::{
    TARGET_BATCH_BYTES, UnencodedDeadLetterBatch, is_complete_dead_letter, stored_event_to_batch_event,
};
use super::fetch::FetchedEvents;
use super::handle::QueueHandle;
use super::residency::check_dead_letter_regions;
use meridian_gateway::publish::batch::{AckPolicy, BatchSource, batch_error_to_api};
use meridian_gateway::publish::limits::batch_limits;
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};

/// Maximum number of dead letters in one batch.
const MAX_DEAD_LETTERS_PER_BATCH: usize = 100;
const DEAD_LETTER_PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);
const DEAD_LETTER_CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a redrive checks whether the queue has recorded a dead letter as stored.
const DEAD_LETTER_CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(50);
const DEAD_LETTER_RETENTION: Duration = Duration::from_secs(14 * 24 * 3600);

/// A dead letter read from its stream, with the key of its event.
struct StoredDeadLetter {
    info: DeadLetterInfo,
    key: Option<Bytes>,
    /// Whether the dead letter contains the entire original event.
    has_complete_event: bool,
}

/// The parameters of one redrive request.
struct RedriveParameters {
    call_id: Bytes,
    max_events: u32,
    /// The first retained offset of each lane of the stream that the queue reads.
    first_retained_offsets: BTreeMap<Lane, Offset>,
    /// When the redrive call stops waiting for the queue to record pending dead letters as stored.
    confirmation_deadline: Instant,
}

impl RedriveParameters {
    /// Returns whether this event is no longer retained in the queue's stream.
    fn is_past_retention(&self, position: EventPosition) -> bool {
        self.first_retained_offsets.get(&position.lane).is_none_or(|start| position.offset < *start)
    }
}

impl QueueHandle {
    /// Raises the feature level so that a redriven event can be read from its copy in the dead-letter stream. Returns
    /// `false` if a node still runs release 0.2.0, which would wrongly report such an event as done.
    async fn try_enable_dlq_redrive(&self) -> Result<bool, ApiError> {
        match Box::pin(self.manager.gateway().raise_feature_level(FeatureLevel::V0_3)).await {
            Err(error) if error.reason == Reason::CatalogRefused => Ok(false),
            raised => raised.map(|()| true),
        }
    }

    /// Publishes the next batch of dead letters. The batch and its producer sequence are persisted first, so that a
    /// retry stores no duplicates, even from the next home of a failover domain.
    pub async fn publish_dead_letters(&self) -> Result<(), ApiError> {
        let ((pending, last_batch, name), mut ticket) = self.update(|queue_state, _| {
            let queue = &queue_state.queue;
            (
                queue.pending_dead_letters(MAX_DEAD_LETTERS_PER_BATCH),
                queue.last_dead_letter_batch().cloned(),
                queue.settings.dead_letter_stream.clone(),
            )
        })?;
        let Some((mut letters, retried_batch)) = pending else { return Ok(()) };
        let dead_letter_stream = match &retried_batch {
            None => self.ensure_dead_letter_stream(&name).await?,
            Some(batch) => match self.manager.catalog().state().stream(batch.stream).cloned() {
                Some(dead_letter_stream) => dead_letter_stream,
                None => {
                    return self
                        .update(|queue_state, _| queue_state.queue.set_dead_letter_batch(None))
                        .map(drop);
                }
            },
        };
        // Check the streams' regions again, because they may have changed since the queue was configured.
        let Some(source) = self.source_stream() else { return Ok(()) };
        check_dead_letter_regions(&self.manager, &source, &dead_letter_stream)?;
        // A retried batch must contain the same dead letters as before.
        let max_bytes = if retried_batch.is_none() { TARGET_BATCH_BYTES } else { usize::MAX };
        let positions = letters.iter().map(|letter| letter.position).collect();
        let FetchedEvents { contents, unavailable_lanes, positions_over_byte_limit, .. } =
            self.fetch_events(positions, max_bytes).await;
        if retried_batch.is_none() {
            letters.retain(|letter| {
                !unavailable_lanes.contains(&letter.position.lane)
                    && !positions_over_byte_limit.contains(&letter.position)
            });
        }
        if letters.is_empty() || retried_batch.is_some() && !unavailable_lanes.is_empty() {
            return Err(ApiError::new(
                Reason::NotReady,
                "cannot move failed events to the dead-letter stream yet: the events are temporarily \
                 unreadable in the queue's stream",
            ));
        }
        let (producer, sequence) = match (
            &retried_batch,
            last_batch.filter(|last_batch| last_batch.stream == dead_letter_stream.id),
        ) {
            (Some(batch), _) => (batch.producer, batch.sequence),
            // Reuse the previous producer id, because lanes remember every producer permanently.
            (None, Some(last_batch)) => (
                last_batch.producer,
                last_batch.sequence.plus(last_batch.job_positions_and_lease_ids.len() as u32),
            ),
            (None, None) => {
                (self.manager.gateway().producer_id_allocator().allocate_id()?, ProducerSequence::ZERO)
            }
        };
        let batch_producer =
            IdempotentProducer { id: producer, epoch: ProducerEpoch(0), base_sequence: sequence };
        let original_events = contents
            .into_iter()
            .map(|(position, content)| (position, stored_event_to_batch_event(content)))
            .collect();
        let draft = UnencodedDeadLetterBatch {
            stream_name: source.name.as_str(),
            queue_name: &self.id.name,
            producer: batch_producer,
            failed_jobs: &letters,
            original_events,
        };
        let limits =
            batch_limits(self.manager.gateway(), &dead_letter_stream, BatchSource::MeridianClient(None));
        let encode_result =
            if retried_batch.is_none() { draft.encode(limits) } else { draft.encode_for_retry(limits) };
        let (encoded_batch, count) = encode_result.map_err(batch_error_to_api)?;
        // Free the events before waiting for the batch to be stored.
        drop(draft);
        letters.truncate(count);
        let letter_leases = letters.iter().map(|letter| (letter.position, letter.lease_id)).collect();
        let batch = DeadLetterBatch {
            stream: dead_letter_stream.id,
            producer,
            sequence,
            job_positions_and_lease_ids: letter_leases,
        };
        if retried_batch.is_none() && !NodeMutant::LettersNotNoted.is_enabled() {
            ticket =
                self.update(|queue_state, _| queue_state.queue.set_dead_letter_batch(Some(batch.clone())))?.1;
        }
        // Wait on a retry too, because persisting the batch may have timed out on the first attempt.
        self.wait_confirmed(ticket).await?;
        let ack_policy = AckPolicy { min_regions: 1, deadline: Instant::now() + DEAD_LETTER_PUBLISH_TIMEOUT };
        let manager = &self.manager;
        let checked_batch = manager.gateway().validate_internal_batch(
            &dead_letter_stream,
            Partition(0),
            encoded_batch,
            ack_policy,
        )?;
        match manager.gateway().finish_publish(manager.gateway().enqueue_batch(checked_batch).await?).await {
            Ok(published) => {
                let batch_end = published_batch_end(&published)?;
                self.update(|queue_state, _| queue_state.queue.on_dead_letters_stored(&batch, batch_end))
                    .map(drop)
            }
            Err(error) => {
                if matches!(
                    error.reason,
                    Reason::OutOfSequence | Reason::ProducerExpired | Reason::ProducerFenced
                ) {
                    // The stream rejected the batch's producer state, so no event of the batch was stored. Forget the
                    // batch, so that a new producer publishes the dead letters.
                    self.update(|queue_state, _| queue_state.queue.set_dead_letter_batch(None))?;
                }
                Err(error)
            }
        }
    }

    /// Returns the queue's stream, or `None` if it was deleted.
    pub(super) fn source_stream(&self) -> Option<Arc<StreamRow>> {
        self.manager.catalog().state().stream(self.id.stream).cloned()
    }

    /// Returns the dead-letter stream if it exists.
    async fn find_dead_letter_stream(&self, name: &StreamName) -> Result<Option<Arc<StreamRow>>, ApiError> {
        let catalog = self.manager.catalog();
        let find_in_catalog = || {
            let state = catalog.state();
            let tenant = self.id.tenant;
            state.stream_by_name(tenant, name).cloned()
        };
        if let Some(row) = find_in_catalog() {
            return Ok(Some(row));
        }
        // Refresh the catalog, because the stream may have been created through another node.
        Box::pin(catalog.confirm_state_current()).await.map_err(|error| {
            ApiError::new(Reason::CatalogUnavailable, format!("cannot query the catalog: {error}"))
        })?;
        Ok(find_in_catalog())
    }

    /// Returns the dead-letter stream, creating it if necessary.
    pub(super) async fn ensure_dead_letter_stream(&self, name: &str) -> Result<Arc<StreamRow>, ApiError> {
        let name = parse_stream_name(name)?;
        if let Some(row) = self.find_dead_letter_stream(&name).await? {
            return Ok(row);
        }
        let max_event_bytes = self.source_stream().map(|row| {
            batch_limits(self.manager.gateway(), &row, BatchSource::MeridianClient(None)).max_event_bytes
        });
        let retention_ms = u64::try_from(DEAD_LETTER_RETENTION.as_millis()).ok();
        let mut settings = StreamSettings { partitions: 1, retention_ms, ..StreamSettings::default() };
        if let Some(bytes) = max_event_bytes.filter(|bytes| *bytes > EVENT_BYTES) {
            MaxMessageBytes(bytes as u64).set(&mut settings.labels);
        }
        let source =
            self.source_stream().filter(|source| self.manager.catalog().state().has_own_placement(source));
        let change = match source {
            Some(source) => CatalogChange::ShardSets(ShardSetChange::CreateDeadLetterStream {
                source: source.id,
                name,
                settings,
            }),
            None => CatalogChange::CreateStream(CreateStream { tenant: self.id.tenant, name, settings }),
        };
        // The queue outlives the call that loaded it, so that call's deadline does not apply.
        let manager = self.manager.with_gateway(self.manager.gateway().clone().with_deadline(None));
        match manager.gateway().commit_change(change).await? {
            CommandOutcome::StreamCreated { stream, is_new } => {
                if let Some(change) = self.build_subject_inheritance_change(&stream).filter(|_| is_new) {
                    Box::pin(manager.gateway().commit_change(change)).await?;
                }
                Ok(stream)
            }
            other => {
                let message = format!("unexpected response from the catalog: {other:?}");
                Err(ApiError::new(Reason::Internal, message))
            }
        }
    }

    /// Returns a catalog change that copies the schema subjects of the queue's stream to its dead-letter stream, if
    /// either subject is in a schema context. Without it, readers would look up the schema ids of dead letters in the
    /// default context.
    fn build_subject_inheritance_change(&self, dead_letter_stream: &StreamRow) -> Option<CatalogChange> {
        let catalog = self.manager.catalog().state();
        let source = catalog.schemas().tenant(self.id.tenant).contract(self.id.stream)?;
        let (key_subject, value_subject) = (source.key_subject.clone(), source.value_subject.clone());
        if !key_subject.starts_with(":.") && !value_subject.starts_with(":.") {
            return None;
        }
        let contract = Some(v1::StreamContract { key_subject, value_subject, ..Default::default() });
        let row = v1::StoredStreamContract { stream_id: dead_letter_stream.id.0, contract };
        let change = Some(v1::schema_command::Change::PutContract(row));
        Some(CatalogChange::Schemas(Box::new(v1::SchemaCommand { tenant_id: self.id.tenant.0, change })))
    }

    /// Returns the streams that contain the queue's dead letters, oldest first. New dead letters go to the last one.
    async fn dead_letter_streams(&self) -> Result<Vec<Arc<StreamRow>>, ApiError> {
        let ((name, streams), _) = self.update(|queue_state, _| {
            (queue_state.queue.settings.dead_letter_stream.clone(), queue_state.queue.dead_letter_streams())
        })?;
        let current_dead_letter_stream = self.find_dead_letter_stream(&parse_stream_name(&name)?).await?;
        let catalog_state = self.manager.catalog().state();
        let is_current = |id: &StreamId| {
            current_dead_letter_stream
                .as_ref()
                .is_some_and(|current_dead_letter_stream| current_dead_letter_stream.id == *id)
        };
        let earlier_streams =
            streams.iter().filter(|id| !is_current(id)).filter_map(|id| catalog_state.stream(*id).cloned());
        Ok(earlier_streams.chain(current_dead_letter_stream.clone()).collect())
    }

    /// Returns the lanes that may contain the queue's dead letters: this region's, and those of regions in which a
    /// global queue was active before.
    fn dead_letter_lanes(&self, stream_state: &DeadLetterStreamState) -> BTreeSet<Lane> {
        let (state, local_origin) =
            (self.manager.catalog().state(), self.manager.shard_host().local_origin());
        let origins = state.region(local_origin.region).into_iter().flat_map(|region| region.origins());
        let local_lanes = origins.map(|origin| Lane {
            stream: stream_state.redrive_cursor.stream,
            partition: Partition(0),
            origin,
        });
        local_lanes.chain(stream_state.end_cursor.lanes().map(|(lane, _)| lane)).collect()
    }

    fn dead_letter_state(&self, stream: StreamId) -> Result<DeadLetterStreamState, ApiError> {
        self.update(|queue_state, _| queue_state.queue.dead_letter_stream_state(stream))
            .map(|(stream_state, _)| stream_state)
    }

    /// Reads the next events of a dead-letter lane, each with the offset that follows it. The result is empty at the
    /// end of the lane.
    async fn read_dead_letters(
        &self,
        lane: Lane,
        from: Offset,
    ) -> Result<Vec<(Offset, Option<StoredDeadLetter>)>, ApiError> {
        let (batches, end, _permit) = self.manager.read_batches(lane, from).await?;
        if from >= end {
            return Ok(Vec::new());
        }
        let _decode_permit =
            self.manager.gateway().memory_budgets().batch_unpacking_memory.acquire(BATCH_BYTES as u64).await;
        let (stream, group, created) = (self.id.stream, self.id.name.clone(), self.created_at);
        let stream_state = self.dead_letter_state(lane.stream)?;
        let resolve_letter = move |letter: DeadLetterInfo, offset: Offset, stored_at: Timestamp| {
            let position = EventPosition { lane, offset };
            stream_state.resolve_letter((stream, &group), position, stored_at < created, letter)
        };
        let decode_result =
            tokio::task::spawn_blocking(move || decode_dead_letters(lane, from, batches, resolve_letter))
                .await;
        decode_result.map_err(|_| self.manager.not_ready_error())?
    }

    /// Calls `visit` for each valid dead letter that has not been redriven, with the letter's position in the
    /// dead-letter stream.
    async fn scan_dead_letters(
        &self,
        stream_state: &DeadLetterStreamState,
        mut visit: impl FnMut(EventPosition, DeadLetterInfo),
    ) -> Result<(), ApiError> {
        for lane in self.dead_letter_lanes(stream_state) {
            let mut from = stream_state.redrive_cursor.next(lane.origin, lane.partition);
            loop {
                let letters = self.read_dead_letters(lane, from).await?;
                let Some((next, _)) = letters.last() else { break };
                from = *next;
                for (next, stored) in letters {
                    let Some(stored) = stored else { continue };
                    visit(EventPosition { lane, offset: Offset(next.0 - 1) }, stored.info);
                }
            }
        }
        Ok(())
    }

    /// Returns the dead letter of an event, unless it has been redriven.
    pub async fn find_dead_letter(
        &self,
        position: EventPosition,
    ) -> Result<Option<DeadLetterInfo>, ApiError> {
        let mut dead_letter = None;
        for row in self.dead_letter_streams().await? {
            let stream_state = self.dead_letter_state(row.id)?;
            let match_dead_letter = |_: EventPosition, letter: DeadLetterInfo| {
                if letter.original_position == position {
                    dead_letter = Some(letter);
                }
            };
            self.scan_dead_letters(&stream_state, match_dead_letter).await?;
        }
        Ok(dead_letter)
    }

    /// Recounts the dead letters after a queue reset, leaving out obsolete ones. A stream that cannot be read now is
    /// recounted by the next call.
    pub async fn recount_dead_letters(&self) {
        let Ok((streams, _)) = self.update(|queue_state, _| queue_state.queue.dead_letter_streams()) else {
            return;
        };
        for stream in streams {
            let stream_exists = self.manager.catalog().state().stream(stream).is_some();
            let Some(stream_state) = self
                .dead_letter_state(stream)
                .ok()
                .filter(|stream_state| stream_exists && stream_state.needs_recount)
            else {
                continue;
            };
            let mut valid_count = 0;
            let count_if_valid = |position: EventPosition, _: DeadLetterInfo| {
                valid_count += u64::from(
                    position.offset
                        < stream_state.end_cursor.next(position.lane.origin, position.lane.partition),
                );
            };
            if self.scan_dead_letters(&stream_state, count_if_valid).await.is_ok() {
                // Ignore a failure, which means that the queue was deleted or reset meanwhile and no longer needs the
                // dead-letter count.
                let _ = self.update(|queue_state, _| {
                    queue_state.queue.recount_dead_letters(&stream_state, valid_count)
                });
            }
        }
    }

    /// Redrives dead letters, starting where the last redrive stopped. A retried request resumes its work and gets the
    /// same response.
    pub async fn redrive(&self, request: &v1::RedriveRequest) -> Result<v1::RedriveResponse, ApiError> {
        let id = Some(request.call_id.clone()).filter(|id| !id.is_empty());
        let call = RedriveParameters {
            call_id: id.unwrap_or_else(|| Bytes::copy_from_slice(&rand::random::<[u8; 16]>())),
            max_events: if request.max_events == 0 { u32::MAX } else { request.max_events },
            first_retained_offsets: self
                .manager
                .first_retained_offsets(&Cursor::start(self.id.stream))
                .await?,
            confirmation_deadline: Instant::now() + DEAD_LETTER_CONFIRMATION_TIMEOUT,
        };
        let streams = self.dead_letter_streams().await?;
        let is_deleted = |stream| self.manager.catalog().state().is_stream_deleted(stream);
        self.update(|queue_state, _| queue_state.queue.remove_dead_letter_streams(is_deleted))?;
        let mut lanes: Vec<Lane> = Vec::new();
        for row in &streams {
            lanes.extend(self.dead_letter_lanes(&self.dead_letter_state(row.id)?));
        }
        for lane in lanes {
            if !self.redrive_lane(lane, &call).await? {
                break;
            }
        }
        let (totals, ticket) =
            self.update(|queue_state, _| queue_state.queue.finish_redrive(&call.call_id))?;
        self.wait_persisted(ticket).await?;
        Ok(v1::RedriveResponse { redriven: totals.redriven_count, gone: totals.already_deleted_count })
    }

    /// Redrives the dead letters of one lane. Returns false if the redrive must stop.
    async fn redrive_lane(&self, lane: Lane, call: &RedriveParameters) -> Result<bool, ApiError> {
        loop {
            let (redriven, _) =
                self.update(|queue_state, _| queue_state.queue.redrive_cursor(lane.stream))?;
            let start_offset = redriven.next(lane.origin, lane.partition);
            let dead_letters = self.read_dead_letters(lane, start_offset).await?;
            if dead_letters.is_empty() {
                return Ok(true);
            }
            if self.coordinator.memory_budget.is_full() {
                return Err(self.coordinator.memory_budget.memory_limit_error());
            }
            let has_expired_originals =
                dead_letters.iter().filter_map(|(_, stored)| stored.as_ref()).any(|stored| {
                    stored.has_complete_event && call.is_past_retention(stored.info.original_position)
                });
            let delivers_from_letters = has_expired_originals && self.try_enable_dlq_redrive().await?;
            let to_redriven = |StoredDeadLetter { info, key, has_complete_event }: StoredDeadLetter| {
                let original_position = info.original_position;
                let is_lost = call.is_past_retention(original_position)
                    && !(has_complete_event && delivers_from_letters);
                DeadLetterToRedrive { original_position, key_hash: key_hash(key.as_ref()), is_lost }
            };
            let dead_letters = dead_letters
                .into_iter()
                .map(|(redrive_step, stored)| (redrive_step, stored.map(to_redriven)))
                .collect();
            let redrive_batch = RedriveBatch { lane, start_offset, dead_letters };
            let (redrive_step, ticket) = self.update(|queue_state, _| {
                queue_state.queue.redrive(redrive_batch, call.max_events, &call.call_id)
            })?;
            self.group_cell.waiting_workers.notify_one();
            self.wait_persisted(ticket).await?;
            match redrive_step {
                // `None` means that another request has redriven these dead letters.
                None | Some(RedriveNextStep::Continue) => {}
                Some(RedriveNextStep::RetryLater) if Instant::now() < call.confirmation_deadline => {
                    tokio::time::sleep(DEAD_LETTER_CONFIRMATION_POLL_INTERVAL).await
                }
                Some(RedriveNextStep::RetryLater | RedriveNextStep::Done) => return Ok(false),
            }
        }
    }

    /// Updates the counts of lost events and dead letters, since retention may have deleted some. A count stays
    /// unchanged if its stream is unreachable.
    pub async fn refresh_lost_and_dead_letter_counts(&self) {
        self.manager.refresh_first_retained_offsets(&self.group_cell).await;
        Box::pin(self.manager.skip_markers_and_aborted_events(&self.coordinator, &self.id, &self.group_cell))
            .await;
        self.wait_for_lane_inspection().await;
        self.recount_dead_letters().await;
        let Ok((streams, _)) = self.update(|queue_state, _| queue_state.queue.dead_letter_streams()) else {
            return;
        };
        for stream in streams {
            // If the lookup fails, for example because the stream was deleted, treat the stream as having no lanes.
            let lanes = self.lane_start_offsets(stream).await.unwrap_or_default();
            if !lanes.is_empty() {
                // Ignore a failure, because the update is not needed if the queue was deleted meanwhile.
                let _ = self.update(|queue_state, _| {
                    queue_state.queue.set_first_retained_dead_letters(stream, &lanes)
                });
            }
        }
    }

    /// Returns the first offset of each lane of a stream in this region.
    async fn lane_start_offsets(&self, stream: StreamId) -> Result<BTreeMap<Lane, Offset>, ApiError> {
        let extents = self.manager.stream_extents(stream).await?;
        Ok(extents.iter().map(|extent| (extent.lane, extent.start_offset)).collect())
    }
}

fn parse_stream_name(name: &str) -> Result<StreamName, ApiError> {
    StreamName::new(name).map_err(|error| ApiError::new(Reason::BadName, error.to_string()))
}

/// Returns the lane of a published batch and the offset that follows the batch.
fn published_batch_end(published: &v1::PublishedBatch) -> Result<(Lane, Offset), ApiError> {
    let first_position = published
        .first
        .as_ref()
        .and_then(|first_position| Some((first_position.lane.as_ref()?, first_position.offset)));
    let no_position_error = || {
        ApiError::new(
            Reason::Internal,
            "internal error: dead letters were published, but the publish response does not contain their offsets",
        )
    };
    let (lane, offset) = first_position.ok_or_else(no_position_error)?;
    Ok((Lane::try_from(lane)?, Offset(offset).plus(published.events.into())))
}

fn decode_dead_letters(
    lane: Lane,
    from: Offset,
    batches: Vec<LaneBatch>,
    resolve_letter: impl Fn(DeadLetterInfo, Offset, Timestamp) -> Option<DeadLetterInfo>,
) -> Result<Vec<(Offset, Option<StoredDeadLetter>)>, ApiError> {
    let mut dead_letters = Vec::new();
    for batch in batches {
        let (base, next, stored_at) = (batch.base_offset, batch.next_offset(), Hlc(batch.hlc).time());
        // Skip gaps, transaction markers and aborted batches. These can occur if other producers also publish to the
        // dead-letter stream.
        if batch.event_count == 0 || batch.is_marker_or_aborted() {
            dead_letters.push((next, None));
            continue;
        }
        let records = decode_batch(clear_transactional_flag(batch.batch), &BatchLimits::FOR_STORED_BATCHES)
            .map_err(|error| damaged_batch_error(lane, base, &error))?;
        for (number, Record { event, .. }) in (1..).zip(records) {
            let next_offset = base.plus(number);
            if next_offset > from {
                let letter = parse_dead_letter(&event.headers)
                    .and_then(|letter| resolve_letter(letter, base.plus(number - 1), stored_at));
                let has_complete_event = is_complete_dead_letter(&event);
                dead_letters.push((
                    next_offset,
                    letter.map(|letter| StoredDeadLetter {
                        info: letter,
                        key: event.key,
                        has_complete_event,
                    }),
                ));
            }
        }
    }
    Ok(dead_letters)
}
