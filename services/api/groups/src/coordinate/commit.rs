//! Handles offset commits for a consumer group.

use std::collections::{BTreeMap, BTreeSet};

use meridian_coordination::content_key::plaintext_note_bytes;
use meridian_coordination::group::{CommitRequest, CommittedPosition, Group};
use meridian_coordination::subscription::Reader;
use meridian_types::{Cursor, Lane, Origin, Partition};
use meridian_wire::{ApiError, Reason, v1};

use super::GroupRequestContext;
use super::all_regions::{begin_rewind, confirm_rewind, needs_all_regions, prepare_rewind};
use crate::errors::{CLIENT_RETRY_DELAY, commit_error_to_api, invalid_argument};

/// Maximum total size of a group's offset metadata, which is returned in a single message.
pub(super) const MAX_OFFSET_METADATA_BYTES_PER_GROUP: usize = 1 << 20;
/// Offset metadata up to this size is accepted even when memory is short, because most Kafka commits store their leader
/// epoch in the metadata.
const MAX_METADATA_BYTES_ON_LOW_MEMORY: usize = 16;

type OffsetMetadata = BTreeMap<Lane, String>;

impl GroupRequestContext<'_> {
    pub(super) async fn commit(&self, request: &v1::CommitRequest) -> Result<v1::CommitResponse, ApiError> {
        let cursor = Cursor::from_bytes(&request.cursor)
            .map_err(|error| ApiError::new(Reason::BadCursor, error.to_string()))?;
        self.check_cursor_origins_exist(&cursor)?;
        let assignments: Vec<(Partition, u64)> = request
            .holds
            .iter()
            .map(|assignment| (Partition(assignment.partition), assignment.epoch))
            .collect();
        let metadata = parse_offset_metadata(&request.notes)?;
        if metadata.values().any(|note| plaintext_note_bytes(note) > MAX_METADATA_BYTES_ON_LOW_MEMORY) {
            self.coordinator.memory_budget.check_room_for_group()?;
        }
        // Kafka's tools reset a group by committing without a member.
        let may_be_reset = request.may_go_back && request.member.is_empty() && needs_all_regions(self);
        let is_reset = may_be_reset
            && self.state()?.group.as_ref().is_some_and(|group| is_rewind_of_unused_group(group, &cursor))
            && Box::pin(prepare_rewind(self)).await?;
        let (lost_partitions, ticket, needs_confirmation) = {
            let mut state = self.state()?;
            if is_reset {
                begin_rewind(self, &mut state);
            }
            let Some(group) = &mut state.group else {
                // The group is now active in another region, or was deleted.
                return Ok(v1::CommitResponse {
                    lost: request.holds.iter().map(|assignment| assignment.partition).collect(),
                });
            };
            check_offset_metadata_size(group, &metadata)?;
            let commit = CommitRequest {
                owned_partition_epochs: &assignments,
                cursor: &cursor,
                offset_metadata: &metadata,
                allow_rewind: request.may_go_back,
            };
            let needs_confirmation = may_be_reset && group.has_unconfirmed_rewind;
            let now = self.manager.clock().now();
            let (lost_partitions, changed_partitions) =
                group.commit(&request.member, commit, self.partition_count, now);
            let rows: Vec<_> = changed_partitions
                .iter()
                .filter_map(|partition| group.positions_row(&self.id, *partition))
                .collect();
            if !rows.is_empty() {
                state.last_write_ticket = self.coordinator.row_writer.enqueue(rows);
            }
            if request.by_topic && lost_partitions.is_empty() {
                self.record_reader(&mut state, Reader::KafkaStandalone);
            }
            (lost_partitions, state.last_write_ticket, needs_confirmation)
        };
        self.coordinator.row_writer.wait_committed(ticket).await.map_err(commit_error_to_api)?;
        if needs_confirmation {
            Box::pin(confirm_rewind(self)).await?;
        }
        Ok(v1::CommitResponse { lost: lost_partitions.into_iter().map(|partition| partition.0).collect() })
    }

    /// Applies the offsets of a committed transaction.
    ///
    /// Partition ownership is not checked, because the member owned the partitions when it sent the offsets, and a
    /// partition's new reader waits for pending transactions. The caller retries until the call succeeds, so any part
    /// of the request that can never succeed is skipped.
    pub(super) async fn commit_transactional(
        &self,
        request: &v1::CommitRequest,
        leader_epoch: u32,
    ) -> Result<v1::CommitResponse, ApiError> {
        let cursor = Cursor::from_bytes(&request.cursor)
            .map_err(|error| ApiError::new(Reason::BadCursor, error.to_string()))?;
        let mut metadata = parse_offset_metadata(&request.notes)?;
        let commit_ticket = {
            let mut state = self.state()?;
            if state.queue_state.is_some() || self.remote_active_region_name(&state).is_some() {
                tracing::warn!(group = %self.id.name, "ignored a transactional offset commit: the group is a work queue, or is active in another region");
                return Ok(v1::CommitResponse::default());
            }
            let (group, existed) =
                self.get_or_create_group(&mut state, v1::GroupScope::Unspecified, Reason::Internal)?;
            if self.is_covered() && leader_epoch < group.transaction_leader_epoch {
                return Err(ApiError::new(
                    Reason::NotReady,
                    "the transaction's coordinator has been replaced",
                ));
            }
            let raises_epoch = self.is_covered() && leader_epoch > group.transaction_leader_epoch;
            if raises_epoch {
                group.transaction_leader_epoch = leader_epoch;
            }
            if check_offset_metadata_size(group, &metadata).is_err() {
                metadata.clear();
            }
            let commit = CommitRequest {
                owned_partition_epochs: &[],
                cursor: &cursor,
                offset_metadata: &metadata,
                allow_rewind: true,
            };
            let changed_partitions = group.store_positions(commit, |_| true, self.manager.clock().now());
            let rows = changed_partitions
                .iter()
                .filter_map(|partition| group.positions_row(&self.id, *partition))
                .collect();
            if !existed || raises_epoch {
                self.coordinator.persist_group(&self.id, &mut state, &self.group_cell);
            }
            state.last_write_ticket = self.coordinator.row_writer.enqueue(rows);
            self.record_reader(&mut state, Reader::KafkaStandalone);
            state.last_write_ticket
        };
        self.wait_until_write_committed(commit_ticket).await.map(|()| v1::CommitResponse::default())
    }

    /// Rejects a cursor that names an origin missing from the catalog. Committed positions are stored permanently, so
    /// unknown origins would waste space.
    fn check_cursor_origins_exist(&self, cursor: &Cursor) -> Result<(), ApiError> {
        let state = self.manager.catalog().state();
        let origins: BTreeSet<Origin> = cursor.lanes().map(|(lane, _)| lane.origin).collect();
        let is_origin_known = |cursor_origin: &Origin| {
            state
                .region(cursor_origin.region)
                .is_some_and(|region| region.origins().any(|origin| origin == *cursor_origin))
        };
        if origins.iter().all(is_origin_known) {
            return Ok(());
        }
        let message = "cannot commit the cursor yet: it refers to a region that was just added or restored, and the \
         group coordinator has not learned of that region; try again";
        Err(ApiError::new(Reason::NotReady, message).retry_after(CLIENT_RETRY_DELAY))
    }
}

fn is_rewind_of_unused_group(group: &Group, cursor: &Cursor) -> bool {
    let current = group.resume_cursor(|_| true);
    group.members.is_empty()
        && cursor.lanes().any(|(lane, next)| next < current.next(lane.origin, lane.partition))
}

fn parse_offset_metadata(metadata: &[v1::LaneNote]) -> Result<OffsetMetadata, ApiError> {
    let decode_entry = |entry: &v1::LaneNote| {
        let lane = entry
            .lane
            .as_ref()
            .ok_or_else(|| invalid_argument("an offset metadata entry in `notes` does not specify a lane"))?;
        Ok((Lane::try_from(lane)?, entry.note.clone()))
    };
    metadata.iter().map(decode_entry).collect()
}

/// Checks that this offset metadata, plus that of the group's other lanes, fits in `MAX_OFFSET_METADATA_BYTES_PER_GROUP`.
fn check_offset_metadata_size(group: &Group, metadata: &OffsetMetadata) -> Result<(), ApiError> {
    if metadata.is_empty() {
        return Ok(());
    }
    let other_lanes =
        group.committed_lane_positions().filter(|position| !metadata.contains_key(&position.lane));
    let total_bytes = other_lanes
        .map(|position| plaintext_note_bytes(position.offset_metadata))
        .chain(metadata.values().map(|note| plaintext_note_bytes(note)))
        .sum::<usize>();
    if total_bytes <= MAX_OFFSET_METADATA_BYTES_PER_GROUP {
        return Ok(());
    }
    let message = format!(
        "the group's offset metadata is too large: {total_bytes} bytes across all lanes, and the limit is \
         {MAX_OFFSET_METADATA_BYTES_PER_GROUP}; commit shorter metadata"
    );
    Err(invalid_argument(message).with("limit_bytes", MAX_OFFSET_METADATA_BYTES_PER_GROUP))
}

/// Converts the group's committed positions to API messages.
pub(super) fn committed_positions(group: &Group) -> Vec<v1::CommittedLane> {
    let to_message =
        |CommittedPosition { lane, next_offset, committed_at, offset_metadata }: CommittedPosition<'_>| {
            v1::CommittedLane {
                lane: Some(lane.into()),
                next: next_offset.0,
                committed_ms: committed_at.0,
                note: offset_metadata.to_owned(),
            }
        };
    group.committed_lane_positions().map(to_message).collect()
}
