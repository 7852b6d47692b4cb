//! The state of the fake bus (the in-memory test server). Requests can long-poll for changes to this state.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec, Event, Header};
use meridian_types::{Cursor, Hlc, Lane, Origin, Partition, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::group::Group;
use super::hooks::Hooks;
use super::queue::{DeadLetter, Queue, effective_queue_settings};
use super::stream::{REGION_NAME, Stream};
use crate::StartFrom;

/// The fake region, shared by all calls.
#[derive(Debug)]
pub(super) struct Region {
    state: Mutex<RegionState>,
    /// Publishes the state's change counter.
    change_notifier: watch::Sender<u64>,
    start_instant_and_timestamp: (Instant, Timestamp),
}

/// A long poll's result, or the time at which to poll again if nothing changes earlier.
pub(super) enum PollResult<T> {
    Ready(T),
    RetryAt(u64),
}

impl Region {
    pub(super) fn new(now_ms: Timestamp) -> Self {
        let (state, change_rx) = (Mutex::new(RegionState::default()), watch::Sender::new(0));
        Self { state, change_notifier: change_rx, start_instant_and_timestamp: (Instant::now(), now_ms) }
    }

    /// Milliseconds since 1970, by Tokio's clock.
    fn now_ms(&self) -> u64 {
        let (base_instant, base_time) = self.start_instant_and_timestamp;
        base_time.0 + base_instant.elapsed().as_millis() as u64
    }

    /// Runs `action` on the locked state, and wakes long polls if it changed.
    pub(super) fn with_state<T>(&self, action: impl FnOnce(&mut RegionState, u64) -> T) -> T {
        let now_ms = self.now_ms();
        let (result, changes) = {
            let mut state = self.state.lock();
            (action(&mut state, now_ms), state.change_count)
        };
        self.change_notifier.send_if_modified(|version| std::mem::replace(version, changes) != changes);
        result
    }

    /// Calls `poll` after every change until it is ready.
    pub(super) async fn poll_until_ready<T>(
        &self,
        mut poll: impl FnMut(&mut RegionState, u64) -> Result<PollResult<T>, ApiError>,
    ) -> Result<T, ApiError> {
        let mut change_rx = self.watch_changes();
        loop {
            change_rx.mark_unchanged();
            match self.with_state(&mut poll)? {
                PollResult::Ready(result) => return Ok(result),
                PollResult::RetryAt(retry_at) => {
                    let retry_delay = Duration::from_millis(retry_at.saturating_sub(self.now_ms()));
                    let _ = tokio::time::timeout(retry_delay, change_rx.changed()).await;
                }
            }
        }
    }

    pub(super) fn watch_changes(&self) -> watch::Receiver<u64> {
        self.change_notifier.subscribe()
    }
}

/// A tenant and a stream name.
type StreamKey = (String, String);

/// The event that was stored under an idempotency key.
#[derive(Debug)]
pub(super) struct IdempotencyKeyUse {
    /// The parts of the event that a repeat must match.
    pub(super) content: v1::Event,
    pub(super) position: v1::Position,
    pub(super) stored_at_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct RegionState {
    pub(super) streams: BTreeMap<StreamKey, Stream>,
    pub(super) groups: BTreeMap<(StreamId, String), Group>,
    queues: BTreeMap<(StreamId, String), Queue>,
    pub(super) idempotency_keys: BTreeMap<(StreamId, String), IdempotencyKeyUse>,
    latest_hlc: Hlc,
    last_stream_id: u64,
    last_producer_id: i64,
    change_count: u64,
    /// Test hooks that control the fake's behaviour. `None` except in Meridian's own tests.
    pub(super) test_hooks: Option<Hooks>,
}

fn stream_key(stream_ref: Option<&v1::StreamRef>) -> StreamKey {
    stream_ref.map(|stream_ref| (stream_ref.tenant.clone(), stream_ref.stream.clone())).unwrap_or_default()
}

fn find_stream<'a>(
    streams: &'a BTreeMap<StreamKey, Stream>,
    stream_ref: Option<&v1::StreamRef>,
) -> Result<&'a Stream, ApiError> {
    streams.get(&stream_key(stream_ref)).ok_or_else(|| stream_not_found_error(stream_ref))
}

fn stream_not_found_error(stream_ref: Option<&v1::StreamRef>) -> ApiError {
    ApiError::new(
        Reason::StreamNotFound,
        format!("stream {} does not exist; create it first", stream_key(stream_ref).1),
    )
}

fn group_not_found_error(name: &str) -> ApiError {
    ApiError::new(Reason::GroupNotFound, format!("group {name} does not exist"))
}

impl RegionState {
    pub(super) fn stream(&self, stream_ref: Option<&v1::StreamRef>) -> Result<&Stream, ApiError> {
        find_stream(&self.streams, stream_ref)
    }

    /// Returns the named stream, and fails if its ID differs from `id`. An `id` of 0 skips that check.
    pub(super) fn stream_with_id(
        &self,
        stream_ref: Option<&v1::StreamRef>,
        id: u64,
    ) -> Result<&Stream, ApiError> {
        let stream = self.stream(stream_ref)?;
        if id != 0 && id != stream.id().0 {
            let message = "the stream was deleted and created again";
            return Err(ApiError::new(Reason::StreamRecreated, message));
        }
        Ok(stream)
    }

    /// Creates a stream. The returned flag is `false` if the stream already existed.
    pub(super) fn create_stream(
        &mut self,
        stream_ref: Option<&v1::StreamRef>,
        mut settings: v1::StreamSettings,
        now_ms: u64,
    ) -> Result<(v1::Stream, bool), ApiError> {
        if let Some(home) = &mut settings.home {
            home.automatic_failover |= home.global_order;
        }
        if !(1..=1024).contains(&settings.partitions) {
            return Err(ApiError::new(
                Reason::BadPartitionCount,
                "the partition count must be between 1 and 1,024",
            ));
        }
        if let Ok(existing) = self.stream(stream_ref) {
            if existing.metadata.settings.as_ref() == Some(&settings) {
                return Ok((existing.metadata.clone(), false));
            }
            return Err(ApiError::new(
                Reason::StreamExists,
                "the stream already exists with different settings",
            ));
        }
        self.last_stream_id += 1;
        let stream_metadata = v1::Stream {
            id: self.last_stream_id,
            name: stream_ref.cloned(),
            home: settings.home.as_ref().map(|home| v1::HomeStatus {
                term: 1,
                voters: if home.global_order { vec![REGION_NAME.to_owned()] } else { Vec::new() },
                ..v1::HomeStatus::default()
            }),
            settings: Some(settings),
            created_at_ms: now_ms,
            version: 1,
            ..v1::Stream::default()
        };
        self.streams.insert(stream_key(stream_ref), Stream::new(stream_metadata.clone()));
        Ok((stream_metadata, true))
    }

    pub(super) fn update_stream(&mut self, request: v1::UpdateStreamRequest) -> Result<v1::Stream, ApiError> {
        let partitions = self.stream(request.stream.as_ref())?.partition_count();
        let settings = request.settings.unwrap_or_default();
        if settings.partitions < partitions {
            return Err(ApiError::new(Reason::BadPartitionCount, "the partition count cannot be reduced"));
        }
        let stream_ref = request.stream.as_ref();
        let stream = self
            .streams
            .get_mut(&stream_key(stream_ref))
            .ok_or_else(|| stream_not_found_error(stream_ref))?;
        if request.expected_version != 0 && request.expected_version != stream.metadata.version {
            return Err(ApiError::new(Reason::VersionConflict, "the stream is not at the expected version"));
        }
        let home = stream.metadata.settings.as_ref().and_then(|current| current.home.clone());
        if settings.home.is_some() && settings.home != home {
            return Err(ApiError::new(Reason::InvalidArgument, "an update cannot change the stream's home"));
        }
        stream.metadata.settings = Some(v1::StreamSettings { home, ..settings });
        stream.metadata.version += 1;
        stream.add_missing_partition_logs();
        self.change_count += 1;
        Ok(stream.metadata.clone())
    }

    pub(super) fn trim_stream(&mut self, request: &v1::TrimStreamRequest) -> Result<(), ApiError> {
        let stream_ref = request.stream.as_ref();
        let stream = self
            .streams
            .get_mut(&stream_key(stream_ref))
            .ok_or_else(|| stream_not_found_error(stream_ref))?;
        let cursor = stream.start_cursor(&StartFrom::Cursor(parse_cursor(&request.before)?))?;
        stream.trim(&cursor);
        self.change_count += 1;
        Ok(())
    }

    pub(super) fn delete_stream(&mut self, stream_ref: Option<&v1::StreamRef>) -> Result<(), ApiError> {
        let id = self.stream(stream_ref)?.id();
        self.streams.remove(&stream_key(stream_ref));
        self.groups.retain(|(stream, _), _| *stream != id);
        self.queues.retain(|(stream, _), _| *stream != id);
        self.idempotency_keys.retain(|(stream, _), _| *stream != id);
        self.change_count += 1;
        Ok(())
    }

    pub(super) fn allocate_producer_id(&mut self) -> i64 {
        self.last_producer_id += 1;
        self.last_producer_id
    }

    pub(super) fn publish(
        &mut self,
        request: &v1::PublishBatchesRequest,
        now_ms: u64,
    ) -> Result<v1::PublishedBatch, ApiError> {
        let hlc = self.latest_hlc.tick(Timestamp(now_ms));
        let stream_ref = request.stream.as_ref();
        self.stream_with_id(stream_ref, request.stream_id)?;
        if let Some(required_regions) = request
            .durability
            .map(|durability| durability.regions)
            .filter(|required_regions| *required_regions > 1)
        {
            let message = format!("{required_regions} regions are required, but the fake bus has only one");
            return Err(ApiError::new(Reason::DurabilityUnavailable, message));
        }
        let stream = self
            .streams
            .get_mut(&stream_key(stream_ref))
            .ok_or_else(|| stream_not_found_error(stream_ref))?;
        let published_batch = stream.publish(request, hlc)?;
        (self.latest_hlc, self.change_count) = (hlc, self.change_count + 1);
        Ok(published_batch)
    }

    /// Appends a batch as if it were mirrored from another region, without waking readers.
    pub(super) fn append_mirrored(
        &mut self,
        stream_ref: Option<&v1::StreamRef>,
        lane: (Partition, Origin),
        batch: Bytes,
        now_ms: u64,
    ) -> Result<(), ApiError> {
        self.latest_hlc = self.latest_hlc.tick(Timestamp(now_ms));
        self.streams
            .get_mut(&stream_key(stream_ref))
            .ok_or_else(|| stream_not_found_error(stream_ref))?
            .append_mirrored(lane, batch, self.latest_hlc)
    }

    /// Records a call in the test hooks' call log. Returns `false` if no hooks are installed.
    pub(super) fn record_call(&mut self, log: impl FnOnce(&mut Hooks)) -> bool {
        let Some(hooks) = &mut self.test_hooks else { return false };
        log(hooks);
        self.change_count += 1;
        true
    }

    /// Returns whether test hooks are installed and the fault flag that `switch` selects is on.
    pub(super) fn is_hook_enabled(&self, switch: impl FnOnce(&Hooks) -> bool) -> bool {
        self.test_hooks.as_ref().is_some_and(switch)
    }

    /// Handles a member's heartbeat, creating the group if necessary.
    pub(super) fn heartbeat(
        &mut self,
        request: &v1::HeartbeatRequest,
        now_ms: u64,
    ) -> Result<v1::HeartbeatResponse, ApiError> {
        let stream = find_stream(&self.streams, request.stream.as_ref())?;
        let group_key = (stream.id(), request.group.clone());
        if self.queues.contains_key(&group_key) {
            let message = format!("{} is a work queue, not a consumer group", request.group);
            return Err(ApiError::new(Reason::InvalidArgument, message));
        }
        let group = match self.groups.entry(group_key) {
            Entry::Occupied(existing) => existing.into_mut(),
            Entry::Vacant(slot) => {
                let start_cursor = stream.start_cursor(&parse_start_position(request.start.as_ref())?)?;
                slot.insert(Group::new(request.scope(), start_cursor, now_ms))
            }
        };
        if request.scope() != v1::GroupScope::Unspecified && request.scope() != group.scope {
            return Err(ApiError::new(Reason::InvalidArgument, "the group exists with a different scope"));
        }
        let previous_generation = group.generation;
        group.on_heartbeat(request, stream.partition_count(), (now_ms, self.latest_hlc))?;
        let partitions = match &mut self.test_hooks {
            Some(hooks) => {
                group.generation += u64::from(hooks.release_revoked_partitions(request));
                hooks.assignment.clone()
            }
            None => group.assigned_partitions(&request.member),
        };
        self.change_count += u64::from(group.generation != previous_generation);
        Ok(v1::HeartbeatResponse {
            stream_id: stream.id().0,
            generation: group.generation,
            partitions,
            cursor: group.committed_cursor.to_bytes().into(),
            next_within_ms: request.session_timeout_ms,
            active_region: String::new(),
            stream_partitions: stream.partition_count(),
            assignment_units: stream.partition_count(),
            filter: String::new(),
        })
    }

    /// Stores a group member's positions, and returns the partitions that the member no longer owns.
    pub(super) fn commit(&mut self, request: &v1::CommitRequest, now_ms: u64) -> Result<Vec<u32>, ApiError> {
        let latest_hlc = self.latest_hlc;
        let fixed_assignment = self.test_hooks.as_ref().map(|hooks| hooks.assignment.clone());
        let group = self.group((request.stream.as_ref(), &request.group))?;
        Ok(group.commit(request, &parse_cursor(&request.cursor)?, fixed_assignment, (now_ms, latest_hlc)))
    }

    fn group(&mut self, (stream_ref, name): (Option<&v1::StreamRef>, &str)) -> Result<&mut Group, ApiError> {
        let group_key = (find_stream(&self.streams, stream_ref)?.id(), name.to_owned());
        self.groups.get_mut(&group_key).ok_or_else(|| group_not_found_error(name))
    }

    /// Creates a group, and returns the group and whether it already existed.
    pub(super) fn create_group(
        &mut self,
        request: &v1::CreateGroupRequest,
        now_ms: u64,
    ) -> Result<(v1::Group, bool), ApiError> {
        let stream_ref = (request.stream.as_ref(), request.group.as_str());
        if let Ok(existing) = self.describe_group(stream_ref, now_ms) {
            if existing.queue.is_some() || ![0, existing.scope].contains(&request.scope) {
                return Err(ApiError::new(
                    Reason::GroupExists,
                    "a different group with this name already exists",
                ));
            }
            return Ok((existing, true));
        }
        let stream = find_stream(&self.streams, stream_ref.0)?;
        let start_cursor = stream.start_cursor(&parse_start_position(request.start.as_ref())?)?;
        let group_key = (stream.id(), request.group.clone());
        self.groups.insert(group_key, Group::new(request.scope(), start_cursor, now_ms));
        Ok((self.describe_group(stream_ref, now_ms)?, false))
    }

    /// Describes a group or a queue.
    pub(super) fn describe_group(
        &mut self,
        (stream_ref, name): (Option<&v1::StreamRef>, &str),
        now_ms: u64,
    ) -> Result<v1::Group, ApiError> {
        let stream = find_stream(&self.streams, stream_ref)?;
        let group_key = (stream.id(), name.to_owned());
        let description = match (self.groups.get(&group_key), self.queues.get_mut(&group_key)) {
            (Some(group), _) => group.describe(stream, now_ms),
            (None, Some(queue)) => {
                queue.sync_with_stream(stream, now_ms);
                queue.describe(now_ms)
            }
            (None, None) => return Err(group_not_found_error(name)),
        };
        Ok(v1::Group { stream: stream_ref.cloned(), group: name.to_owned(), ..description })
    }

    /// Lists the groups and queues of one stream, or of all.
    pub(super) fn list_groups(
        &mut self,
        stream_ref: Option<&v1::StreamRef>,
        now_ms: u64,
    ) -> Vec<v1::GroupSummary> {
        let is_requested_stream = |row: &v1::Stream| {
            stream_ref.is_none_or(|stream_ref| stream_ref.stream.is_empty())
                || row.name.as_ref() == stream_ref
        };
        let requested_streams =
            self.streams.values().map(|stream| &stream.metadata).filter(|row| is_requested_stream(row));
        let streams: Vec<(StreamId, Option<v1::StreamRef>)> =
            requested_streams.map(|row| (StreamId(row.id), row.name.clone())).collect();
        let group_keys: Vec<(StreamId, String)> =
            self.groups.keys().chain(self.queues.keys()).cloned().collect();
        let mut summaries = Vec::new();
        for (id, stream) in &streams {
            for (_, name) in group_keys.iter().filter(|(stream_ref, _)| stream_ref == id) {
                let Ok(group) = self.describe_group((stream.as_ref(), name), now_ms) else { continue };
                summaries.push(v1::GroupSummary {
                    members: group.members.len() as u32,
                    is_queue: group.queue.is_some(),
                    stream: group.stream,
                    group: group.group,
                    scope: group.scope,
                    active_region: group.active_region,
                    committed_ms: group.committed_ms,
                });
            }
        }
        summaries
    }

    /// Resets a group or queue, and returns its positions before and after.
    pub(super) fn reset_group(
        &mut self,
        request: &v1::ResetGroupRequest,
        now_ms: u64,
    ) -> Result<(Cursor, Cursor), ApiError> {
        let stream = find_stream(&self.streams, request.stream.as_ref())?;
        let new_cursor = stream.start_cursor(&parse_start_position(request.to.as_ref())?)?;
        let group_key = (stream.id(), request.group.clone());
        if let Some(queue) = self.queues.get_mut(&group_key) {
            let previous_cursor = queue.cursor().clone();
            if !request.dry_run {
                queue.reset(new_cursor.clone())?;
                self.change_count += 1;
            }
            return Ok((previous_cursor, new_cursor));
        }
        let group = self.groups.get_mut(&group_key).ok_or_else(|| group_not_found_error(&request.group))?;
        let previous_cursor = group.committed_cursor.clone();
        if !request.dry_run {
            group.reset(new_cursor.clone(), now_ms)?;
        }
        Ok((previous_cursor, new_cursor))
    }

    pub(super) fn delete_group(
        &mut self,
        stream_ref: Option<&v1::StreamRef>,
        name: &str,
    ) -> Result<(), ApiError> {
        let group_key = (find_stream(&self.streams, stream_ref)?.id(), name.to_owned());
        match (self.groups.get(&group_key), self.queues.get(&group_key)) {
            (Some(group), _) => group.ensure_no_members()?,
            (None, Some(queue)) => queue.ensure_no_leases()?,
            (None, None) => return Err(group_not_found_error(name)),
        }
        self.groups.remove(&group_key);
        self.queues.remove(&group_key);
        Ok(())
    }

    /// Creates a queue or changes its settings. The returned flag is `true` if the queue already existed.
    pub(super) fn put_queue(
        &mut self,
        (stream_ref, name): (Option<&v1::StreamRef>, &str),
        settings: v1::QueueSettings,
        start_cursor: &StartFrom,
        now_ms: u64,
    ) -> Result<(v1::QueueSettings, bool), ApiError> {
        let stream = find_stream(&self.streams, stream_ref)?;
        let group_key = (stream.id(), name.to_owned());
        if self.groups.contains_key(&group_key) {
            return Err(not_a_queue_error(name));
        }
        let settings =
            effective_queue_settings(settings, stream_ref.map_or("", |stream_ref| &stream_ref.stream), name)?;
        let already_existed = match self.queues.get_mut(&group_key) {
            Some(queue) => {
                queue.settings = settings.clone();
                true
            }
            None => {
                let start_cursor = stream.start_cursor(start_cursor)?;
                self.queues.insert(group_key, Queue::new(settings.clone(), start_cursor, now_ms));
                false
            }
        };
        self.change_count += 1;
        Ok((settings, already_existed))
    }

    /// Creates a queue with default settings, unless a queue or group has that name.
    pub(super) fn ensure_queue(
        &mut self,
        (stream_ref, name): (Option<&v1::StreamRef>, &str),
        now_ms: u64,
    ) -> Result<(), ApiError> {
        let group_key = (find_stream(&self.streams, stream_ref)?.id(), name.to_owned());
        if !self.groups.contains_key(&group_key) && !self.queues.contains_key(&group_key) {
            self.put_queue((stream_ref, name), v1::QueueSettings::default(), &StartFrom::Start, now_ms)?;
        }
        Ok(())
    }

    /// Brings a queue up to date with new events and expired leases, runs `action` on the queue, and publishes the
    /// resulting dead letters.
    pub(super) fn with_queue<T>(
        &mut self,
        (stream_ref, name): (Option<&v1::StreamRef>, &str),
        now_ms: u64,
        action: impl FnOnce(&mut Queue) -> T,
    ) -> Result<T, ApiError> {
        let stream = find_stream(&self.streams, stream_ref)?;
        let group_key = (stream.id(), name.to_owned());
        if self.groups.contains_key(&group_key) {
            return Err(not_a_queue_error(name));
        }
        let queue = self.queues.get_mut(&group_key).ok_or_else(|| group_not_found_error(name))?;
        // If test hooks are set, freeze the queue's time at 0, so that leases never expire and a slow test sees no
        // redelivery.
        queue.sync_with_stream(stream, if self.test_hooks.is_some() { 0 } else { now_ms });
        let result = action(queue);
        let (dead_letters, dead_letter_stream) =
            (queue.take_dead_letters(), queue.settings.dead_letters.clone());
        if !dead_letters.is_empty() {
            let dead_letter_stream =
                v1::StreamRef { stream: dead_letter_stream, ..stream_ref.cloned().unwrap_or_default() };
            self.publish_dead_letters((name, dead_letter_stream), dead_letters, now_ms)?;
        }
        Ok(result)
    }

    /// Wakes the workers that are long-polling.
    pub(super) fn mark_changed(&mut self) {
        self.change_count += 1;
    }

    fn publish_dead_letters(
        &mut self,
        (queue, dead_letter_stream): (&str, v1::StreamRef),
        dead_letters: Vec<DeadLetter>,
        now_ms: u64,
    ) -> Result<(), ApiError> {
        if self.stream(Some(&dead_letter_stream)).is_err() {
            let settings = v1::StreamSettings { partitions: 1, ..v1::StreamSettings::default() };
            self.create_stream(Some(&dead_letter_stream), settings, now_ms)?;
        }
        for DeadLetter { lane, event, delivery_attempts, reason } in dead_letters {
            let Lane { stream, partition, origin: Origin { region, incarnation } } = lane;
            let dead_letter_headers = [
                ("lane", format!("{stream}/{partition}/{region}/{incarnation}")),
                ("offset", event.offset.to_string()),
                ("group", queue.to_owned()),
                ("tries", delivery_attempts.to_string()),
                ("reason", reason),
            ];
            let dead_letter_headers = dead_letter_headers.map(|(group_key, value)| Header {
                key: format!("meridian-dead-{group_key}"),
                value: Some(value.into()),
            });
            let original_headers =
                event.headers.into_iter().map(|header| Header { key: header.key, value: header.value });
            let event = Event {
                key: event.key,
                value: event.value,
                headers: original_headers.chain(dead_letter_headers).collect(),
                timestamp: Timestamp(event.timestamp_ms),
            };
            let mut batch = BatchBuilder::new(Codec::None);
            let batch = batch.push(&event).and_then(|()| batch.build());
            let batch = batch.map_err(|error| ApiError::new(Reason::BadBatch, error.to_string()))?;
            let stream = Some(dead_letter_stream.clone());
            let request = v1::PublishBatchesRequest { stream, batch, ..v1::PublishBatchesRequest::default() };
            self.publish(&request, now_ms)?;
        }
        Ok(())
    }
}

fn not_a_queue_error(name: &str) -> ApiError {
    ApiError::new(Reason::InvalidArgument, format!("{name} is a consumer group, not a work queue"))
}

/// Parses a cursor from a request.
pub(super) fn parse_cursor(bytes: &[u8]) -> Result<Cursor, ApiError> {
    Cursor::from_bytes(bytes).map_err(|error| ApiError::new(Reason::BadCursor, error.to_string()))
}

fn parse_start_position(start_cursor: Option<&v1::GroupStart>) -> Result<StartFrom, ApiError> {
    use v1::group_start::From;
    Ok(match start_cursor.and_then(|start_cursor| start_cursor.from.as_ref()) {
        None | Some(From::Earliest(_)) => StartFrom::Start,
        Some(From::Latest(_)) => StartFrom::End,
        Some(From::TimeMs(time)) => StartFrom::Time(Timestamp(*time)),
        Some(From::Cursor(cursor)) => StartFrom::Cursor(parse_cursor(cursor)?),
    })
}
