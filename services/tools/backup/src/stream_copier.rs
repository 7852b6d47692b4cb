//! Copies the new batches of one stream into the packs (backup files) of a backup.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use meridian_sdk::{
    Client, ConsumerOptions, LaneRange, Mark, RangeDigest, SdkError, StartFrom, StoredItem, v1,
};
use meridian_types::{Cursor, Lane, Offset, RegionId, StreamId};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};

use crate::archive::{Archive, PacksByStream};
use crate::extents::LaneStarts;
use crate::manifest::{LaneEntry, PackEntry, StreamEntry, encode_settings};
use crate::pack::{FinishedPack, LaneGap, LaneKey, LanePosition, LanePositions, PackBuilder, PackIndex};
use crate::{BackupError, filled_gaps, homes, join_task};

/// The advice given when there is no intact backup to build on.
const FULL_BACKUP_HINT: &str = "Run `meridian backup create --full` to create a full backup";
/// The reason reported for events that are left out of a backup because a stalled transaction blocks them.
const STALLED_TRANSACTION_REASON: &str = "the events are blocked by a transaction whose region is unreachable; back up again once the region is \
 reachable, or after `meridian transaction skip`";
pub(crate) const OPEN_TRANSACTION_REASON: &str =
    "the events are blocked by an open transaction; back up again once it has ended";
const DAMAGED_EVENTS_REASON: &str =
    "the stream has damaged events in this region; run `meridian check`, and back up again after the repair";

/// Copies one stream into packs.
pub(crate) struct StreamCopier<'a> {
    archive: &'a Archive,
    pub stream_id: StreamId,
    /// The number of the backup that is being created.
    backup_number: u64,
    pub positions: LanePositions,
    lane_start_offsets: LaneStarts,
    pub packs: Vec<PackEntry>,
    gaps: Vec<LaneGap>,
    /// The number of entries in `gaps` that an earlier backup has reported.
    pub already_reported_gap_count: usize,
    gaps_to_retry: Vec<LaneGap>,
    /// The earlier backup's entry for this stream, set only if the stream is being copied again to fill a gap.
    entry_being_recopied: Option<&'a StreamEntry>,
    /// True if the cluster has deleted events that the earlier backup has.
    cluster_lacks_backed_up_events: bool,
    pub pack_builder: PackBuilder,
    /// The upload of the previous pack, which runs while the next one fills.
    pending_write: Option<JoinHandle<Result<(), BackupError>>>,
    newest_batch_ms: Option<u64>,
    pub copied_events: u64,
    pub copied_bytes: u64,
}

impl<'a> StreamCopier<'a> {
    /// Resumes where the previous backup ended, or where an interrupted run of this backup stopped.
    pub async fn new(
        archive: &'a Archive,
        id: StreamId,
        backup: u64,
        previous: Option<&StreamEntry>,
        stored_packs: &PacksByStream,
    ) -> Result<Self, BackupError> {
        if let Some(missing_pack_message) =
            previous.and_then(|previous| archive.find_missing_pack(previous, stored_packs))
        {
            return Err(BackupError::Damaged(format!("{missing_pack_message}. {FULL_BACKUP_HINT}")));
        }
        let mut copier = Self::from_entry(archive, id, backup, previous);
        for (entry, index) in
            archive.resumable_packs(id, backup, copier.last_pack_hash(), stored_packs).await?
        {
            copier.newest_batch_ms = None;
            copier.add_pack(entry, index);
        }
        Ok(copier)
    }

    fn from_entry(
        archive: &'a Archive,
        stream_id: StreamId,
        backup_number: u64,
        previous: Option<&StreamEntry>,
    ) -> Self {
        Self {
            archive,
            stream_id,
            backup_number,
            positions: previous.map(StreamEntry::lane_positions).unwrap_or_default(),
            lane_start_offsets: previous.map(LaneStarts::from_entry).unwrap_or_default(),
            packs: previous.map(|previous| previous.packs.clone()).unwrap_or_default(),
            gaps: previous.map(|previous| previous.gaps.clone()).unwrap_or_default(),
            already_reported_gap_count: previous.map_or(0, |previous| previous.gaps.len()),
            gaps_to_retry: Vec::new(),
            entry_being_recopied: None,
            cluster_lacks_backed_up_events: false,
            pack_builder: PackBuilder::default(),
            pending_write: None,
            newest_batch_ms: previous.map_or(Some(0), |previous| previous.newest_batch_ms),
            copied_events: 0,
            copied_bytes: 0,
        }
    }

    /// Creates a copier that copies part of the stream again to fill gaps. The packs of `earlier` are reused until the
    /// first pack that records a gap in `filled_lane_gaps`.
    pub async fn for_filling_gaps(
        archive: &'a Archive,
        backup: u64,
        earlier: &'a StreamEntry,
        filled_lane_gaps: &[LaneGap],
    ) -> Result<Self, BackupError> {
        let mut copier = Self {
            entry_being_recopied: Some(earlier),
            newest_batch_ms: earlier.newest_batch_ms,
            ..Self::from_entry(archive, earlier.id, backup, None)
        };
        let (mut is_reused, mut start_positions) = (true, BTreeMap::<LaneKey, Offset>::new());
        for entry in &earlier.packs {
            let pack_index = archive.read_index(earlier.id, entry).await?.ok_or_else(|| {
                BackupError::Damaged(format!(
                    "cannot read a backup file of stream {}. {FULL_BACKUP_HINT}",
                    earlier.qualified_name()
                ))
            })?;
            is_reused &= !pack_index.gaps.iter().any(|gap| filled_lane_gaps.contains(gap));
            if is_reused {
                copier.add_pack(entry.clone(), pack_index);
                continue;
            }
            let gaps = pack_index.gaps.iter().map(|gap| (gap.lane, gap.first_offset));
            for (lane, from) in
                gaps.chain(pack_index.lane_segments.iter().map(|part| (part.lane, part.start_offset)))
            {
                start_positions.entry(lane).and_modify(|start| *start = from.min(*start)).or_insert(from);
            }
        }
        copier.already_reported_gap_count = copier.gaps.len();
        // If a lane appears only in the packs being replaced, read it from its original start. Any events that the
        // cluster has deleted since then are detected as a gap.
        let start_positions = LanePositions(
            start_positions
                .into_iter()
                .map(|(lane, next_offset)| (lane, LanePosition { next_offset, event_count: 0 }))
                .collect(),
        );
        copier.pack_builder.set_lane_starts(&start_positions.cursor(earlier.id), &copier.positions);
        for (lane, start) in start_positions.0 {
            copier.lane_start_offsets.record_start(lane, start.next_offset);
            copier.positions.0.entry(lane).or_insert(start);
        }
        Ok(copier)
    }

    /// Returns whether the new copy of the stream has every event of the earlier backup's copy, and can therefore
    /// replace that copy. Only events beyond the earlier copy's count are reported as newly copied.
    pub async fn can_replace_earlier_entry(&mut self) -> Result<bool, BackupError> {
        let Some(earlier) = self.entry_being_recopied.filter(|_| !self.cluster_lacks_backed_up_events) else {
            return Ok(false);
        };
        if !self.pack_builder.is_empty() {
            self.flush_pack().await?;
        }
        let events: u64 = self.positions.0.values().map(|reached| reached.event_count).sum();
        self.copied_events = events.saturating_sub(earlier.total_events());
        let is_lane_fully_recopied = |entry: &LaneEntry| {
            let (new_position, old_position) = (self.positions.0.get(&entry.lane), entry.end_position);
            new_position.is_some_and(|new_position| {
                new_position.next_offset >= old_position.next_offset
                    && new_position.event_count >= old_position.event_count
            })
        };
        Ok(earlier.lanes.iter().all(is_lane_fully_recopied))
    }

    /// Returns the BLAKE3 hash of the last pack.
    fn last_pack_hash(&self) -> Option<&str> {
        self.packs.last().map(|pack| pack.blake3.as_str())
    }

    fn add_pack(&mut self, entry: PackEntry, index: PackIndex) {
        self.positions.advance(&index.lane_segments);
        index
            .lane_segments
            .iter()
            .for_each(|part| self.lane_start_offsets.record_start(part.lane, part.start_offset));
        self.gaps.extend(index.gaps);
        self.packs.push(entry);
    }

    /// Fails if the last pack of an earlier backup is corrupt. Packs before it are only checked by `verify`.
    pub async fn check_last_pack(&self) -> Result<(), BackupError> {
        let Some(last_pack) = self.packs.last().filter(|pack| pack.backup_number < self.backup_number) else {
            return Ok(());
        };
        match self.archive.find_pack_damage(self.stream_id, last_pack).await? {
            Some(mismatch) => Err(BackupError::Damaged(format!("{mismatch}. {FULL_BACKUP_HINT}"))),
            None => Ok(()),
        }
    }

    /// Copies the new events up to `end`.
    pub async fn copy_until(
        &mut self,
        client: &Client,
        name: &str,
        end: &Cursor,
        regions: &BTreeMap<RegionId, String>,
        idle_timeout: Duration,
        on_progress: &mut (dyn FnMut(u64, u64) + Send),
    ) -> Result<(), BackupError> {
        let has_new_events = |(lane, next): &(Lane, Offset)| {
            let copied_position = self.positions.0.get(&(*lane).into());
            *next > copied_position.map_or(Offset::ZERO, |copied_position| copied_position.next_offset)
        };
        let mut pending_lane_ends: HashMap<Lane, Offset> = end.lanes().filter(has_new_events).collect();
        if pending_lane_ends.is_empty() {
            return Ok(());
        }
        self.check_last_pack().await?;
        let mut is_first_read = self.positions.0.is_empty();
        let from = match is_first_read {
            true => StartFrom::Start,
            false => StartFrom::Cursor(self.positions.cursor(self.stream_id)),
        };
        let options = ConsumerOptions { from, timeout: idle_timeout, ..ConsumerOptions::default() };
        let mut consumer = client.consumer(name, options)?;
        let mut last_progress_at = Instant::now();
        while !pending_lane_ends.is_empty() && !self.cluster_lacks_backed_up_events {
            let Ok(item) = timeout_at(last_progress_at + idle_timeout, consumer.next_batch()).await else {
                let open_transactions = Box::pin(timeout(idle_timeout, client.open_transactions(name))).await;
                let open_transactions = open_transactions.ok().and_then(Result::ok).unwrap_or_default();
                if self.defer_open_transactions(&open_transactions, &mut pending_lane_ends) {
                    break;
                }
                let admin = client.admin();
                let unread = unread_ranges(consumer.cursor(), &pending_lane_ends);
                let digests =
                    Box::pin(timeout(idle_timeout, admin.batch_digests(name, &unread, &|_| {}))).await;
                if self.defer_damaged_stream(&digests.unwrap_or_default(), &mut pending_lane_ends) {
                    break;
                }
                let stream = Box::pin(timeout(idle_timeout, admin.get_stream(name))).await;
                let settings = stream.ok().and_then(Result::ok).and_then(|stream| stream.settings);
                if !settings.as_ref().is_some_and(homes::is_ordered_stream) {
                    return Err(stalled_lanes_error(name, &pending_lane_ends, regions, idle_timeout));
                }
                self.defer_all_pending_lanes(&mut pending_lane_ends, homes::EVENTS_NOT_YET_ORDERED_REASON);
                break;
            };
            if item.as_ref().err().and_then(homes::nearest_valid_cursor).is_some() {
                self.defer_all_pending_lanes(&mut pending_lane_ends, homes::REORDERED_BY_FORCED_MOVE_REASON);
                break;
            }
            let item = item?;
            if std::mem::take(&mut is_first_read)
                && let Some(start) = consumer.start_cursor()
            {
                self.pack_builder.set_lane_starts(start, &self.positions);
            }
            let is_batch = matches!(item, StoredItem::Batch(_));
            if let StoredItem::Mark(mark) = &item {
                let stalled_transactions = consumer.stalled_transactions().borrow().clone();
                self.defer_stalled_lanes(&stalled_transactions, &mark.cursor, &mut pending_lane_ends);
            }
            if self.add_consumed_item(item, consumer.cursor(), &mut pending_lane_ends) {
                last_progress_at = Instant::now();
            }
            if is_batch {
                on_progress(self.copied_events, self.copied_bytes);
            }
            if self.pack_builder.is_full() {
                self.flush_pack().await?;
                // Do not count the upload time against the timeout.
                last_progress_at = Instant::now();
            }
        }
        Ok(())
    }

    /// Stops waiting for each lane whose read has reached a stalled transaction, and records the lane's remaining range
    /// as deferred.
    fn defer_stalled_lanes(
        &mut self,
        stalled_transactions: &[v1::StalledTransaction],
        read_cursor: &Cursor,
        pending_lane_ends: &mut HashMap<Lane, Offset>,
    ) {
        for stall in stalled_transactions {
            let Some(Ok(lane)) = stall.lane.as_ref().map(Lane::try_from) else { continue };
            let transaction_start = Offset(stall.first);
            if read_cursor.next(lane.origin, lane.partition) >= transaction_start
                && let Some(next_offset) = pending_lane_ends.remove(&lane)
            {
                self.gaps_to_retry.push(LaneGap {
                    lane: lane.into(),
                    first_offset: transaction_start,
                    next_offset,
                    reason: STALLED_TRANSACTION_REASON.to_owned(),
                });
            }
        }
    }

    /// Defers all unfinished lanes to the next backup if an open transaction blocks one of them, because the other
    /// lanes may share keys with the blocked lane. Returns whether lanes were deferred.
    pub fn defer_open_transactions(
        &mut self,
        open_transactions: &[(Lane, Offset)],
        pending_lane_ends: &mut HashMap<Lane, Offset>,
    ) -> bool {
        let waits_for_open_transaction = open_transactions
            .iter()
            .any(|(lane, first)| pending_lane_ends.get(lane).is_some_and(|end| first < end));
        if waits_for_open_transaction {
            self.defer_all_pending_lanes(pending_lane_ends, OPEN_TRANSACTION_REASON);
        }
        waits_for_open_transaction
    }

    /// Defers all unfinished lanes if `digests` show damage, so that the other streams are still backed up. Returns
    /// whether lanes were deferred.
    pub fn defer_damaged_stream(
        &mut self,
        digests: &[Result<RangeDigest, SdkError>],
        pending_lane_ends: &mut HashMap<Lane, Offset>,
    ) -> bool {
        let is_damaged = digests.iter().flatten().any(|digest| digest.damaged.is_some());
        if is_damaged {
            self.defer_all_pending_lanes(pending_lane_ends, DAMAGED_EVENTS_REASON);
        }
        is_damaged
    }

    fn defer_all_pending_lanes(&mut self, pending_lane_ends: &mut HashMap<Lane, Offset>, reason: &str) {
        let to_deferred_range = |(lane, next_offset): (Lane, Offset)| LaneGap {
            lane: lane.into(),
            first_offset: Offset::ZERO,
            next_offset,
            reason: reason.to_owned(),
        };
        self.gaps_to_retry.extend(pending_lane_ends.drain().map(to_deferred_range));
    }

    /// Like [`Self::add_item`], but also completes the lanes whose last offsets the consumer has skipped, such as a
    /// transaction marker. Otherwise only a later batch or a mark would, and a consumer that never catches up with a busy
    /// stream receives no mark. `read_cursor` is the consumer's position after `item`.
    pub fn add_consumed_item(
        &mut self,
        item: StoredItem,
        read_cursor: Option<&Cursor>,
        pending_lane_ends: &mut HashMap<Lane, Offset>,
    ) -> bool {
        let has_progressed = self.add_item(item, pending_lane_ends);
        if !has_progressed
            && let Some(cursor) = read_cursor
            && pending_lane_ends.iter().any(|(lane, end)| cursor.next(lane.origin, lane.partition) >= *end)
        {
            self.add_item(
                StoredItem::Mark(Mark { cursor: cursor.clone(), caught_up: false }),
                pending_lane_ends,
            );
        }
        has_progressed
    }

    /// Adds a consumed batch, gap or cursor update to the pack. Returns whether the copy made progress, which is false
    /// for a cursor update and for a batch of a completed lane.
    pub fn add_item(&mut self, item: StoredItem, pending_lane_ends: &mut HashMap<Lane, Offset>) -> bool {
        match item {
            StoredItem::Batch(batch) => {
                let is_lane_pending = pending_lane_ends.contains_key(&batch.lane);
                self.copied_events += u64::from(batch.events);
                self.newest_batch_ms = self.newest_batch_ms.map(|newest| newest.max(batch.hlc.time().0));
                self.copied_bytes += batch.bytes.len() as u64;
                self.pack_builder.add_batch(&batch, &self.positions);
                remove_lane_if_complete(
                    pending_lane_ends,
                    batch.lane,
                    batch.base.plus(u64::from(batch.events)),
                );
                is_lane_pending
            }
            StoredItem::Gap(gap) => {
                self.cluster_lacks_backed_up_events |= self
                    .entry_being_recopied
                    .is_some_and(|earlier| filled_gaps::overlaps_backed_up_events(earlier, &gap));
                remove_lane_if_complete(pending_lane_ends, gap.lane, gap.next);
                self.pack_builder.add_gap(gap, &self.positions);
                true
            }
            StoredItem::Mark(mark) => {
                mark.cursor
                    .lanes()
                    .for_each(|(lane, next)| remove_lane_if_complete(pending_lane_ends, lane, next));
                self.pack_builder.advance_to(&mark.cursor, &self.positions);
                false
            }
        }
    }

    /// Seals the current pack and starts uploading it. At most one upload is in flight.
    pub async fn flush_pack(&mut self) -> Result<(), BackupError> {
        self.wait_for_write().await?;
        let previous_pack_hash = self.last_pack_hash().map(str::to_owned);
        let FinishedPack { index, blake3_hash, header_and_batches } =
            std::mem::take(&mut self.pack_builder).finish(self.stream_id, previous_pack_hash);
        let entry = PackEntry {
            backup_number: self.backup_number,
            blake3: blake3_hash.to_hex().to_string(),
            size_bytes: header_and_batches.iter().map(|part| part.len() as u64).sum(),
        };
        let (archive, id, pack_entry) = (self.archive.clone(), self.stream_id, entry.clone());
        self.add_pack(entry, index);
        self.pending_write =
            Some(tokio::spawn(async move { archive.write_pack(id, &pack_entry, header_and_batches).await }));
        Ok(())
    }

    pub async fn wait_for_write(&mut self) -> Result<(), BackupError> {
        match self.pending_write.take() {
            Some(pending_write) => join_task(pending_write).await,
            None => Ok(()),
        }
    }

    pub async fn finish(
        mut self,
        tenant: &str,
        name: &str,
        settings: &v1::StreamSettings,
    ) -> Result<StreamEntry, BackupError> {
        if !self.pack_builder.is_empty() {
            self.flush_pack().await?;
        }
        self.wait_for_write().await?;
        let lanes = self.positions.0.iter().map(|(&lane, &position)| LaneEntry {
            lane,
            end_position: position,
            first_offset: self.lane_start_offsets.start_after_gaps(lane, &self.gaps),
        });
        let lanes: Vec<LaneEntry> = lanes.collect();
        let mut deferred_ranges = std::mem::take(&mut self.gaps_to_retry);
        // A range that was deferred because of an open transaction may have been read since, if the transaction ended
        // while other lanes were read. Keep only the parts that are still unread.
        deferred_ranges.retain_mut(|gap| {
            let next_offset_to_copy =
                self.positions.0.get(&gap.lane).map_or(Offset::ZERO, |position| position.next_offset);
            gap.first_offset = gap.first_offset.max(next_offset_to_copy);
            gap.first_offset < gap.next_offset
        });
        deferred_ranges.sort_by_key(|gap| gap.lane);
        Ok(StreamEntry {
            id: self.stream_id,
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            partitions: settings.partitions,
            encoded_settings: encode_settings(settings),
            lanes,
            packs: self.packs,
            gaps: self.gaps,
            gaps_to_retry: deferred_ranges,
            newest_batch_ms: self.newest_batch_ms,
            ..StreamEntry::default()
        })
    }
}

fn unread_ranges(read: Option<&Cursor>, pending_lane_ends: &HashMap<Lane, Offset>) -> Vec<LaneRange> {
    let start = |lane: Lane| read.map_or(Offset::ZERO, |read| read.next(lane.origin, lane.partition));
    pending_lane_ends
        .iter()
        .map(|(&lane, &end)| LaneRange { lane, start: start(lane).min(end), end })
        .collect()
}

/// Removes `lane` from `pending_lane_ends` if `next` has reached its end.
fn remove_lane_if_complete(pending_lane_ends: &mut HashMap<Lane, Offset>, lane: Lane, next: Offset) {
    if pending_lane_ends.get(&lane).is_some_and(|end| next >= *end) {
        pending_lane_ends.remove(&lane);
    }
}

/// Builds the timeout error for lanes that have unread events but deliver none, although no open transaction blocks
/// them.
pub(crate) fn stalled_lanes_error(
    name: &str,
    pending_lane_ends: &HashMap<Lane, Offset>,
    regions: &BTreeMap<RegionId, String>,
    idle_timeout: Duration,
) -> BackupError {
    let lane = pending_lane_ends.keys().min().map(|lane| {
        let region = regions.get(&lane.origin.region).cloned().unwrap_or_else(|| lane.origin.to_string());
        format!("partition {} from {region}", lane.partition)
    });
    BackupError::Stalled(format!(
        "timed out reading stream {name}: no event arrived for {} s, although {} has more events. Check \
         `meridian shard list`, then run the command again to resume",
        idle_timeout.as_secs(),
        lane.unwrap_or_default()
    ))
}
