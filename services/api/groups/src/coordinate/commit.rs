//! Handles offset commits for a consumer group.

use std::collections::{BTreeMap, BTreeSet};

use meridian_coordination::group::{Commit, Committed, Group};
use meridian_types::{Cursor, Lane, Origin, Partition};
use meridian_wire::{ApiError, Reason, v1};

use super::Asked;
use crate::refusals::{RETRY_AFTER, invalid, not_kept};

/// Maximum total size of a group's offset metadata, which is returned in a single message.
const NOTES_BYTES: usize = 1 << 20;
/// Metadata up to this size is accepted even when memory is short. Most Kafka commits carry this much, for the leader
/// epoch.
const SHORT_NOTE_BYTES: usize = 16;

type Notes = BTreeMap<Lane, String>;

impl Asked<'_> {
    pub(super) async fn commit(&self, request: &v1::CommitRequest) -> Result<v1::CommitResponse, ApiError> {
        let cursor = Cursor::from_bytes(&request.cursor)
            .map_err(|error| ApiError::new(Reason::BadCursor, error.to_string()))?;
        self.check_writers(&cursor)?;
        let holds: Vec<(Partition, u64)> =
            request.holds.iter().map(|held| (Partition(held.partition), held.epoch)).collect();
        let notes = notes_of(&request.notes)?;
        if notes.values().any(|note| note.len() > SHORT_NOTE_BYTES) {
            self.coordinator.memory.check_for_groups()?;
        }
        let (lost, ticket) = {
            let mut state = self.state()?;
            let Some(group) = &mut state.group else {
                // The group is now active in another region, or was deleted.
                return Ok(v1::CommitResponse {
                    lost: request.holds.iter().map(|held| held.partition).collect(),
                });
            };
            check_room(group, &notes)?;
            let commit =
                Commit { holds: &holds, cursor: &cursor, notes: &notes, may_go_back: request.may_go_back };
            let now = self.manager.clock().now();
            let (lost, changed) = group.commit(&request.member, commit, self.partitions, now);
            let rows: Vec<_> =
                changed.iter().filter_map(|partition| group.positions_row(&self.id, *partition)).collect();
            if !rows.is_empty() {
                state.ticket = self.coordinator.keeper.keep(rows);
            }
            (lost, state.ticket)
        };
        self.coordinator.keeper.until_kept(ticket).await.map_err(not_kept)?;
        Ok(v1::CommitResponse { lost: lost.into_iter().map(|partition| partition.0).collect() })
    }

    /// Applies the offsets of a committed transaction. Ownership is not checked: the member owned the partitions when
    /// it sent the offsets, and new readers wait for transactions. The call is retried until it succeeds, so parts that
    /// can never succeed are skipped.
    pub(super) async fn commit_of_transaction(
        &self,
        request: &v1::CommitRequest,
    ) -> Result<v1::CommitResponse, ApiError> {
        let cursor = Cursor::from_bytes(&request.cursor)
            .map_err(|error| ApiError::new(Reason::BadCursor, error.to_string()))?;
        let mut notes = notes_of(&request.notes)?;
        let ticket = {
            let mut state = self.state()?;
            if state.work.is_some() || self.active_elsewhere(&state).is_some() {
                tracing::warn!(group = %self.id.name, "ignored a transaction's offset commit: the group is a work queue, or is active in another region");
                return Ok(v1::CommitResponse::default());
            }
            let (group, existed) =
                self.group_or_new(&mut state, v1::GroupScope::Unspecified, Reason::Internal)?;
            if check_room(group, &notes).is_err() {
                notes.clear();
            }
            let commit = Commit { holds: &[], cursor: &cursor, notes: &notes, may_go_back: true };
            let changed = group.move_to(commit, |_| true, self.manager.clock().now());
            let rows =
                changed.iter().filter_map(|partition| group.positions_row(&self.id, *partition)).collect();
            if !existed {
                self.coordinator.keep_group(&self.id, &mut state, &self.cell);
            }
            state.ticket = self.coordinator.keeper.keep(rows);
            state.ticket
        };
        self.until_kept(ticket).await.map(|()| v1::CommitResponse::default())
    }

    /// Rejects a cursor with an unknown origin, because every position takes up space permanently.
    fn check_writers(&self, cursor: &Cursor) -> Result<(), ApiError> {
        let state = self.manager.catalog().state();
        let writers: BTreeSet<Origin> = cursor.lanes().map(|(lane, _)| lane.origin).collect();
        let is_known = |writer: &Origin| {
            state.region(writer.region).is_some_and(|region| region.origins().any(|origin| origin == *writer))
        };
        if writers.iter().all(is_known) {
            return Ok(());
        }
        let message = "the cursor refers to an origin that the group coordinator has not seen yet; try again";
        Err(ApiError::new(Reason::NotReady, message).retry_after(RETRY_AFTER))
    }
}

fn notes_of(notes: &[v1::LaneNote]) -> Result<Notes, ApiError> {
    let note = |note: &v1::LaneNote| {
        let lane = note
            .lane
            .as_ref()
            .ok_or_else(|| invalid("an offset metadata entry in `notes` does not specify a lane"))?;
        Ok((Lane::try_from(lane)?, note.note.clone()))
    };
    notes.iter().map(note).collect()
}

/// Checks that this metadata, plus that of the group's other lanes, fits in `MAX_METADATA_BYTES`.
fn check_room(group: &Group, notes: &Notes) -> Result<(), ApiError> {
    if notes.is_empty() {
        return Ok(());
    }
    let others = group.committed_lanes().filter(|known| !notes.contains_key(&known.lane));
    let bytes = others.map(|known| known.note.len()).chain(notes.values().map(String::len)).sum::<usize>();
    if bytes <= NOTES_BYTES {
        return Ok(());
    }
    let message = format!(
        "the group's offset metadata is too large: {bytes} bytes across all lanes, and the limit is \
         {NOTES_BYTES}; commit shorter metadata"
    );
    Err(invalid(message).with("limit_bytes", NOTES_BYTES))
}

/// Converts the group's committed positions to API messages.
pub(super) fn committed(group: &Group) -> Vec<v1::CommittedLane> {
    let told = |Committed { lane, next, at, note }: Committed<'_>| v1::CommittedLane {
        lane: Some(lane.into()),
        next: next.0,
        committed_ms: at.0,
        note: note.to_owned(),
    };
    group.committed_lanes().map(told).collect()
}
