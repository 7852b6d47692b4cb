//! Creates and finds the content keys of restricted streams, which encrypt the users' content in their group state
//! (docs/internals/groups-and-queues.md#restricted-streams).
//!
//! Before a key is used, it is committed to the stream's first shard in this region and in the stream's other reachable
//! regions. It never changes. Only a loaded queue keeps a key between requests, so a region that erases the stream's
//! shards can no longer read the content.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use meridian_coordination::compaction::CompactionPlan;
use meridian_coordination::content_key::{
    ContentKey, ContentKeyId, client_metadata, content_key_prefix, decrypt_note, key_id_of_note,
};
use meridian_coordination::group_filter::GroupFilter;
use meridian_coordination::stored::GroupId;
use meridian_coordination::unencrypted::{content_row_prefixes, has_unencrypted_content};
use meridian_metadata::catalog::{Catalog, FeatureLevel, ShardSetMembership, StreamRow};
use meridian_reads::generations::{ReadGeneration, moved_error};
use meridian_reads::log_ends::{SURVEY_TIMEOUT, log_ends_in, scan_rows_on};
use meridian_reads::residency::{first_shard_in_range, may_send_stream_to_region, stores_stream};
use meridian_reads::state_rows::{RowsByShard, StateRowQuery};
use meridian_storage::StateRow;
use meridian_types::{RegionId, ShardId, ShardNo, StreamId};
use meridian_wire::{ApiError, Message as _, Reason, v1};
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;

use crate::errors::{CLIENT_RETRY_DELAY, commit_error_to_api, invalid_argument, not_leader_error};
use crate::lookup::{RowSource, wait_until_commits_applied};
use crate::manager::GroupManager;
use crate::routing::build_coordinator_request;
use crate::runtime::coordinator::{Coordinator, GroupCell};

/// Timeout for copying a key to the stream's other regions, or fetching one from them.
const REMOTE_KEY_TIMEOUT: Duration = Duration::from_secs(2);
const ROWS_PER_SCAN_PAGE: usize = 500;

/// Returns the shards that can hold a stream's keys: one for each origin.
fn key_shards(manager: &GroupManager, stream: &StreamRow) -> Vec<ShardId> {
    let (catalog, no) = (manager.catalog().state(), first_shard_in_range(stream.shard_set_shards));
    catalog
        .origins_of(stream)
        .filter(|origin| stream.custodian(*origin) == *origin)
        .map(|origin| ShardId { origin, no })
        .collect()
}

fn key_query(key_prefix: Vec<u8>) -> StateRowQuery {
    StateRowQuery { key_prefix, after_key: None, max_rows_per_shard: 1 }
}

fn first_key(rows: RowsByShard) -> Option<ContentKey> {
    rows.into_iter().flat_map(|(_, rows)| rows).find_map(|row| ContentKey::from_row_value(&row.value))
}

fn first_encryption_key(rows: RowsByShard) -> Option<ContentKey> {
    let rows = rows.into_iter().flat_map(|(_, rows)| rows);
    rows.filter_map(|row| ContentKey::from_row_value(&row.value)).find(|key| !key.is_decrypt_only())
}

/// Whether another region may store a key for a stream. An excluded region must not choose the key that hides the
/// stream's content from it, so it may only hand over that of its old content, during its cleanup.
pub fn may_store_key(catalog: &Catalog, sender: RegionId, stream: StreamId, row_value: &[u8]) -> bool {
    let is_cleaning_up = catalog
        .moves()
        .cleanup(stream)
        .is_some_and(|row| row.excluded_regions.contains(&u32::from(sender.0)));
    may_send_stream_to_region(catalog, sender, stream)
        || (is_cleaning_up && ContentKey::from_row_value(row_value).is_some_and(|key| key.is_decrypt_only()))
}

/// Returns the row value of a key in the coordinator's shard, after creating one if necessary. Concurrent calls can
/// create several keys, which are all valid. Unless `copy` is empty, stores and returns that key instead.
pub(crate) async fn handle_content_key_request(
    manager: &GroupManager,
    coordinator: &Coordinator,
    id: &GroupId,
    copy: &[u8],
) -> Result<Bytes, ApiError> {
    let shard = coordinator.shard_leader.id;
    let (row, is_copied) = if copy.is_empty() {
        wait_until_commits_applied(&coordinator.shard_leader).await?;
        let query = key_query(content_key_prefix(id.stream));
        if let Some(key) = first_encryption_key(manager.reads().read_local_rows(vec![shard], query).await?) {
            return Ok(key.to_row(id.stream).value);
        }
        let row = ContentKey::new(rand::random(), rand::random()).to_row(id.stream);
        let is_copied = copy_to_other_regions(manager, id, shard, row.value.clone()).boxed().await;
        (row, is_copied)
    } else {
        let key =
            ContentKey::from_row_value(copy).ok_or_else(|| invalid_argument("malformed content key"))?;
        (key.to_row(id.stream), false)
    };
    // A draining region may already have been found drained, and would then erase the only copy.
    if !is_copied && !is_active_member(manager, shard.origin.region, shard.no) {
        let message = format!(
            "cannot store the state of group {}: this region is being removed from the group's stream, and the \
             remaining regions are unreachable; try again",
            id.name
        );
        return Err(ApiError::new(Reason::NotReady, message).retry_after(CLIENT_RETRY_DELAY));
    }
    Box::pin(check_keys_are_writable(manager, id.stream, shard)).await?;
    let ticket = coordinator.row_writer.enqueue(vec![row.clone()]);
    coordinator.row_writer.wait_committed(ticket).await.map_err(commit_error_to_api)?;
    Box::pin(check_keys_are_writable(manager, id.stream, shard)).await?;
    Ok(row.value)
}

/// Fails if a move may already have copied the stream's keys from `shard`.
async fn check_keys_are_writable(
    manager: &GroupManager,
    stream: StreamId,
    shard: ShardId,
) -> Result<(), ApiError> {
    let reads = manager.reads();
    let generation = ReadGeneration::of_local_shards(reads, stream, &[shard])?;
    generation.confirm(reads, vec![shard]).await?;
    if manager.catalog().state().moves().is_switching(stream) {
        Err(moved_error(stream))
    } else {
        generation.check(reads)
    }
}

fn is_active_member(manager: &GroupManager, region: RegionId, no: ShardNo) -> bool {
    manager.catalog().state().shard_set_membership(region, no) == Some(ShardSetMembership::Active)
}

/// Has the stream's other regions commit a new key, and returns whether any did. Mirroring alone could deliver the
/// group's rows long before the key, which waits behind the stream's events.
pub(crate) async fn copy_to_other_regions(
    manager: &GroupManager,
    id: &GroupId,
    shard: ShardId,
    row_value: Bytes,
) -> bool {
    let regions: BTreeSet<RegionId> = manager.catalog().state().nodes().map(|node| node.region).collect();
    let mut calls = Vec::new();
    for region in regions {
        if region != shard.origin.region && is_active_member(manager, region, shard.no) {
            let nodes = manager.reads().nodes_in(|other| other == region);
            let request = build_coordinator_request(id, Ask::ContentKey(row_value.clone()));
            calls.push(tokio::time::timeout(
                REMOTE_KEY_TIMEOUT,
                manager.query_nodes_until_answered(nodes, request),
            ));
        }
    }
    let answers = join_all(calls).await;
    answers.iter().any(|answer| matches!(answer, Ok(Some(Answer::ContentKey(_)))))
}

/// A stream's settings name its regions before it has moved to shards that keep a key in them.
pub(crate) fn encrypts_content(catalog: &Catalog, stream: &StreamRow) -> bool {
    !stream.settings.regions.is_empty()
        && catalog.has_feature_level(FeatureLevel::V0_4)
        && catalog.shard_set_of(stream).is_some_and(|set| set.regions.is_some())
}

/// Returns the key for a group's new content, or `None` if that content is stored unencrypted.
pub(crate) fn encryption_key<'a>(
    manager: &'a GroupManager,
    id: &'a GroupId,
) -> BoxFuture<'a, Result<Option<ContentKey>, ApiError>> {
    async move {
        let catalog = manager.catalog().state();
        let Some(stream) = catalog.stream(id.stream) else {
            return if catalog.is_stream_deleted(id.stream) { Ok(None) } else { Err(not_leader_error()) };
        };
        if !encrypts_content(&catalog, stream) {
            return Ok(None);
        }
        manager.check_stores_stream(stream)?;
        let query = key_query(content_key_prefix(id.stream));
        if let Some(key) = first_encryption_key(
            Box::pin(manager.reads().read_rows(key_shards(manager, stream), &query)).await?,
        ) {
            return Ok(Some(key));
        }
        let key = match manager.call_coordinator(id, Vec::new(), Ask::ContentKey(Bytes::new())).await? {
            Answer::ContentKey(value) => ContentKey::from_row_value(&value),
            _ => None,
        };
        key.map(Some).ok_or_else(|| {
            ApiError::new(Reason::Internal, "internal error: the shard's leader returned no content key")
        })
    }
    .boxed()
}

/// Encrypts commit metadata, if the group's stream is restricted.
pub(crate) async fn encrypt_notes(
    manager: &GroupManager,
    id: &GroupId,
    mut notes: Vec<&mut String>,
) -> Result<(), ApiError> {
    notes.retain(|note| !client_metadata(note).is_empty());
    if !notes.is_empty()
        && let Some(key) = encryption_key(manager, id).await?
    {
        for note in notes {
            key.encrypt_note(note);
        }
    }
    Ok(())
}

/// Returns the filter of a loaded group, which is decrypted on first use. Fails if its key is unavailable.
pub(crate) async fn decrypted_filter(
    manager: &GroupManager,
    id: &GroupId,
    cell: &GroupCell,
) -> Result<String, ApiError> {
    let mut key: Option<ContentKey> = None;
    loop {
        let key_id = {
            let mut state = cell.lock().ok_or_else(not_leader_error)?;
            let Some(group) = &mut state.group else { return Ok(String::new()) };
            if let Some(key) = &key {
                group.filter.decrypt(key);
            }
            match group.filter.missing_key_id() {
                None => return Ok(group.filter.to_wire()),
                // The group was replaced during the lookup.
                Some(_) if key.is_some() => return Err(not_leader_error()),
                Some(key_id) => key_id,
            }
        };
        key = Some(find_filter_key(manager, id, key_id).boxed().await?);
    }
}

pub(crate) async fn find_filter_key(
    manager: &GroupManager,
    id: &GroupId,
    key_id: ContentKeyId,
) -> Result<ContentKey, ApiError> {
    let stream = manager.catalog().state().stream(id.stream).cloned().ok_or_else(not_leader_error)?;
    let fault = format!("cannot decrypt the filter of group or queue {} of stream {}", id.name, stream.name);
    match find_key(manager, &stream, key_id).boxed().await? {
        KeyLookup::Local(key) | KeyLookup::Remote(key) => Ok(key),
        KeyLookup::Unreachable => {
            let message = format!(
                "{fault}: only an unreachable region can have its key; try again, or set the filter again"
            );
            Err(ApiError::new(Reason::NotReady, message).retry_after(CLIENT_RETRY_DELAY))
        }
        KeyLookup::Lost => Err(invalid_argument(format!(
            "{fault}: its key was lost, or erased with a deleted stream; set the filter again with `meridian group \
             update --filter` or `meridian queue update --filter`"
        ))),
    }
}

enum KeyLookup {
    Local(ContentKey),
    /// The key has not reached this region yet.
    Remote(ContentKey),
    /// Only a node of another region that did not respond can have the key.
    Unreachable,
    Lost,
}

/// Fails if the key is not found, and an unavailable shard of this region may have it.
async fn find_key(
    manager: &GroupManager,
    stream: &StreamRow,
    id: ContentKeyId,
) -> Result<KeyLookup, ApiError> {
    let current = Box::pin(find_key_row(manager, stream, id.row_key(stream.id))).await;
    // A move gives the keys that it copies their current row keys.
    if stream.generation() > 0 || matches!(current, Ok(KeyLookup::Local(_) | KeyLookup::Remote(_))) {
        return current;
    }
    match Box::pin(find_key_row(manager, stream, id.legacy_row_key())).await? {
        KeyLookup::Lost => current,
        KeyLookup::Unreachable => current.map(|_| KeyLookup::Unreachable),
        found => Ok(found),
    }
}

async fn find_key_row(
    manager: &GroupManager,
    stream: &StreamRow,
    row_key: Vec<u8>,
) -> Result<KeyLookup, ApiError> {
    manager.check_stores_stream(stream)?;
    let (reads, shards, query) = (manager.reads(), key_shards(manager, stream), key_query(row_key.clone()));
    if let Some(key) = first_key(Box::pin(reads.read_rows(shards.clone(), &query)).await?) {
        return Ok(KeyLookup::Local(key));
    }
    // The replica that responded may be behind its leader.
    let (catalog, local) = (manager.catalog().state(), manager.shard_host().local_origin().region);
    let mut unread_shards: BTreeSet<ShardId> = shards.iter().copied().collect();
    unread_shards.retain(|shard| !manager.region().readable_replicas(*shard).replica_set_members.is_empty());
    let leaders = Box::pin(log_ends_in(reads, local, &unread_shards, SURVEY_TIMEOUT)).await.leaders;
    for (shard, leader) in leaders {
        let Ok(rows) = Box::pin(scan_rows_on(reads, leader, shard, row_key.clone())).await else {
            continue;
        };
        if let Some(key) = first_key(vec![(shard, rows)]) {
            return Ok(KeyLookup::Local(key));
        }
        unread_shards.remove(&shard);
    }
    let nodes = reads.nodes_in(|region| region != local && stores_stream(&catalog, region, stream));
    let mut silent_node_count = nodes.len();
    let mut responses = FuturesUnordered::new();
    for node in nodes {
        responses.push(reads.read_remote_rows(node, shards.clone(), &query).boxed());
    }
    let deadline = tokio::time::Instant::now() + REMOTE_KEY_TIMEOUT;
    while let Ok(Some(response)) = tokio::time::timeout_at(deadline, responses.next()).await {
        silent_node_count -= usize::from(response.is_ok());
        if let Some(key) = first_key(response.unwrap_or_default().0) {
            return Ok(KeyLookup::Remote(key));
        }
    }
    if let Some(shard) = unread_shards.first() {
        let message = format!(
            "cannot read the group state of stream {}: shard {shard} is unavailable; try again",
            stream.name
        );
        return Err(ApiError::new(Reason::NotReady, message).retry_after(CLIENT_RETRY_DELAY));
    }
    // The key may be in shards to which the stream has moved. An isolated region must continue without knowing.
    let _ = Box::pin(manager.catalog().read_barrier_failing_on_outage()).await;
    ReadGeneration::of(stream).check(reads)?;
    Ok(if silent_node_count == 0 { KeyLookup::Lost } else { KeyLookup::Unreachable })
}

pub(crate) fn key_id_of_job_row(row: &StateRow) -> Option<ContentKeyId> {
    ContentKeyId::of_ciphertext(&v1::StoredJobs::decode(&row.value[..]).ok()?.encrypted_content)
}

/// Makes a compaction of `shard` drop the keys of streams that were deleted, or have moved to other shards.
pub(crate) async fn drop_unused_keys(
    manager: &GroupManager,
    shard: ShardId,
    plan: &mut CompactionPlan,
) -> Result<(), ApiError> {
    let is_unused = |stream: &StreamId| {
        let catalog = manager.catalog().state();
        let moves = catalog.moves();
        catalog.stream(*stream).is_none_or(|row| {
            row.first_shard() != shard.no
                && moves.get(row.id).is_none_or(|pending| pending.target_set() != shard.no)
                && moves.cleanup(row.id).is_none_or(|cleanup| cleanup.kept_generations.is_empty())
        })
    };
    if plan.streams_with_keys().iter().any(is_unused) {
        // An earlier leader may have stored a key for a stream or a move that this node does not know yet.
        Box::pin(manager.catalog().read_barrier(REMOTE_KEY_TIMEOUT)).await.map_err(|_| not_leader_error())?;
        plan.streams_with_keys().into_iter().filter(is_unused).for_each(|stream| plan.drop_keys(stream));
    }
    Ok(())
}

/// Whether this region has left a stream.
pub(crate) fn has_erased_keys(manager: &GroupManager, stream: StreamId) -> bool {
    let (catalog, region) = (manager.catalog().state(), manager.shard_host().local_origin().region);
    catalog.stream(stream).is_some_and(|row| {
        catalog.must_erase_shard(region, row.first_shard())
            || (row.generation() > 0 && !stores_stream(&catalog, region, row))
    })
}

/// Whether this region stores every surviving key of a group's rows, so that the group's old region may be switched off
/// after a handover.
pub(crate) fn has_keys_of_group<'a>(
    manager: &'a GroupManager,
    id: &'a GroupId,
    source: RowSource,
) -> BoxFuture<'a, Result<bool, ApiError>> {
    async move {
        let stream = manager.catalog().state().stream(id.stream).cloned().ok_or_else(not_leader_error)?;
        if stream.shard_set_shards.is_none() && stream.generation() == 0 {
            return Ok(true);
        }
        let mut key_ids = BTreeSet::<ContentKeyId>::new();
        for row in manager.scan_rows_of(source, id.jobs_key_prefix()).await? {
            key_ids.extend(key_id_of_job_row(&row));
        }
        for row in manager.scan_rows_of(source, id.positions_key_prefix()).await? {
            let positions = v1::StoredPositions::decode(&row.value[..]).unwrap_or_default();
            key_ids.extend(positions.lanes.iter().filter_map(|position| key_id_of_note(&position.note)));
        }
        let record = manager.read_group_record(id, source).await?;
        key_ids.extend(record.and_then(|record| key_id_of_note(&record.stored_group.filter)));
        for key_id in key_ids {
            if matches!(
                find_key(manager, &stream, key_id).boxed().await?,
                KeyLookup::Remote(_) | KeyLookup::Unreachable
            ) {
                return Ok(false);
            }
        }
        Ok(true)
    }
    .boxed()
}

/// Decrypts the group state of one stream, and looks up each key once.
pub(crate) struct ContentReader {
    manager: GroupManager,
    stream: StreamId,
    keys: BTreeMap<ContentKeyId, Option<ContentKey>>,
}

impl ContentReader {
    pub fn new(manager: &GroupManager, stream: StreamId) -> Self {
        Self { manager: manager.clone(), stream, keys: BTreeMap::new() }
    }

    pub fn has_seen_encrypted_content(&self) -> bool {
        !self.keys.is_empty()
    }

    async fn key(&mut self, id: ContentKeyId) -> Result<Option<ContentKey>, ApiError> {
        match self.keys.entry(id) {
            Entry::Occupied(entry) => Ok(entry.get().clone()),
            Entry::Vacant(entry) => {
                let stream = self
                    .manager
                    .catalog()
                    .state()
                    .stream(self.stream)
                    .cloned()
                    .ok_or_else(not_leader_error)?;
                let key = match find_key(&self.manager, &stream, id).boxed().await? {
                    KeyLookup::Local(key) | KeyLookup::Remote(key) => Some(key),
                    KeyLookup::Unreachable | KeyLookup::Lost => {
                        tracing::warn!(stream = %stream.name, "no reachable region has a content key of this restricted \
                         stream; the error texts and commit metadata that it encrypted are returned empty");
                        None
                    }
                };
                Ok(entry.insert(key).clone())
            }
        }
    }

    async fn decrypt_note(&mut self, note: &mut String) -> Result<(), ApiError> {
        if let Some(id) = key_id_of_note(note) {
            let key = self.key(id).await?;
            decrypt_note(note, key.as_ref());
        }
        Ok(())
    }

    /// Replaces a stored filter with the text for a client.
    pub async fn decrypt_filter(&mut self, stored: &mut String) -> Result<(), ApiError> {
        let mut filter = GroupFilter::from_stored(stored);
        if let Some(id) = filter.missing_key_id()
            && let Some(key) = self.key(id).await?
        {
            filter.decrypt(&key);
        }
        *stored = filter.to_wire();
        Ok(())
    }

    pub async fn decrypt_group(mut self, group: &mut v1::Group) -> Result<(), ApiError> {
        self.decrypt_filter(&mut group.filter).await?;
        for position in &mut group.committed {
            self.decrypt_note(&mut position.note).await?;
        }
        Ok(())
    }

    pub async fn decrypt_notes(mut self, notes: &mut [v1::LaneNote]) -> Result<(), ApiError> {
        for entry in notes {
            self.decrypt_note(&mut entry.note).await?;
        }
        Ok(())
    }

    /// Decrypts those pages of jobs that were written in `term`.
    ///
    /// Without the content key, a key-ordered queue cannot tell which events must wait for a job. The job is then
    /// omitted, as if its page had not been mirrored either, so the queue reads the event from the stream again.
    pub async fn decrypt_job_rows(
        &mut self,
        rows: &mut [StateRow],
        term: u64,
        is_ordered_by_key: bool,
    ) -> Result<(), ApiError> {
        for row in rows {
            let mut page = v1::StoredJobs::decode(&row.value[..]).unwrap_or_default();
            let Some(id) = ContentKeyId::of_ciphertext(&page.encrypted_content).filter(|_| page.term == term)
            else {
                continue;
            };
            if let Some(key) = self.key(id).await? {
                key.decrypt_jobs(&mut page);
            }
            if is_ordered_by_key && !page.encrypted_content.is_empty() {
                page.jobs.retain(|job| job.again || job.state() == v1::stored_job::State::Dying);
            }
            row.value = page.encode_to_vec().into();
        }
        Ok(())
    }
}

/// Counts the rows of group state on this node's disk that have unencrypted content of a stream.
pub async fn count_unencrypted_rows(manager: &GroupManager, stream: &StreamRow) -> Result<u64, ApiError> {
    let catalog = manager.catalog().state();
    // The default shards of an ended origin keep the rows from before a tenant move.
    let origins = catalog.regions().flat_map(|region| region.origins());
    let mut shards: Vec<ShardId> = origins
        .flat_map(|origin| catalog.shards_of(origin).take_while(|shard| !shard.no.is_in_set()))
        .collect();
    let current = catalog.regions().flat_map(|region| catalog.group_state_shards(region.id, stream.tenant));
    shards.extend(current.filter(|shard| shard.no.is_in_set()));
    let mut count = 0;
    for shard in shards {
        for key_prefix in content_row_prefixes(stream.tenant) {
            let mut query =
                StateRowQuery { key_prefix, after_key: None, max_rows_per_shard: ROWS_PER_SCAN_PAGE };
            while let Some((_, rows)) =
                manager.reads().read_local_rows(vec![shard], query.clone()).await?.pop()
            {
                count += rows.iter().filter(|row| has_unencrypted_content(row, stream.id)).count() as u64;
                let Some(last) = rows.get(ROWS_PER_SCAN_PAGE - 1) else { break };
                query.after_key = Some(last.key.to_vec());
            }
        }
    }
    Ok(count)
}
