//! Appends a leader's key pages, each directly before its batch (docs/internals/idempotency-keys.md).

use meridian_storage::index::key_page::KeyPage;
use meridian_storage::index::{IndexError, StoredKeyPage, last_keyed_batch};
use meridian_storage::{FrameKind, StateRow};
use meridian_types::{Lane, Timestamp};

use super::ShardTaskState;
use crate::invariants::next_hlc;
use crate::key_reads::lane_keys;
use crate::keyed_publish::PublishKeys;
use crate::{
    AppendContext, BatchPosition, ReplicaInput, ShardKind, ShardPublishRequest, StoreStateRowsRequest,
};

impl ShardTaskState {
    /// Handles an admitted publish whose partition is that of its stored lane.
    pub(super) fn publish_with_keys(
        &mut self,
        mut publish: ShardPublishRequest,
        keys: &PublishKeys,
        context: AppendContext,
        now: Timestamp,
    ) {
        if self.task.kind != ShardKind::Origin
            || !self.task.replica.accepts_writes()
            || publish.partitioning.is_some_and(|partitioning| partitioning.is_outdated())
        {
            // The replica rejects it.
            return self.step_at(ReplicaInput::PublishInContext(publish, context), now);
        }
        let lane =
            Lane { stream: publish.stream, partition: publish.partition, origin: self.task.shard.origin };
        let lane_end = self.task.replica.next_offset(lane.stream, lane.partition);
        let last_number = match self.last_page_number_unless_used(lane, keys) {
            Ok(Some(number)) => number,
            Ok(None) => {
                // An empty batch at the lane's end is a duplicate, which is acknowledged once the whole log is committed.
                publish.event_count = 0;
                publish.position =
                    Some(BatchPosition { previous_end: lane_end, offset: lane_end, original_hlc: None });
                return self.step_at(ReplicaInput::PublishInContext(publish, context), now);
            }
            Err(error) => return self.fail_fatally(format!("the index cannot be read: {error}")),
        };
        let hlc = next_hlc(next_hlc(self.task.replica.last_hlc(), now), now);
        let page = KeyPage {
            lane,
            number: hlc.0.max(last_number + 1),
            hlc,
            write_revision: keys.write_revision,
            base_offset: (!keys.is_claim).then(|| lane_end.advanced_to_era(context.era.number)),
            is_copy: false,
            keys: keys.keys.clone(),
        };
        let request_id = if keys.is_claim { publish.request_id } else { self.unanswered_request() };
        let payload = StateRow::encode_all(&[page.to_row()]);
        let rows = StoreStateRowsRequest { request_id, tenant: publish.tenant, payload };
        self.step_at(ReplicaInput::StoreStateRows(rows), now);
        self.appended_keys.record(self.task.replica.log_end().seq, page);
        if !keys.is_claim {
            self.step_at(ReplicaInput::PublishInContext(publish, context), now);
            assert_eq!(self.task.replica.last_hlc(), hlc, "a batch directly follows its key page");
        }
    }

    /// Returns the number of the lane's last page, or `None` if the keys must not be appended.
    fn last_page_number_unless_used(
        &self,
        lane: Lane,
        keys: &PublishKeys,
    ) -> Result<Option<u64>, IndexError> {
        let stored = lane_keys(&self.task.reader, self.task.shard, lane);
        if keys.keys.is_empty()
            || self.appended_keys.has_unapplied(lane, &keys.keys)
            || keys.conflicts_with_any(&stored.find(&keys.keys, keys.not_before)?)
        {
            return Ok(None);
        }
        let known = self.appended_keys.last_page_numbers.get(&lane);
        known.map_or_else(|| stored.last_page_number(), |number| Ok(*number)).map(Some)
    }

    /// Returns the claim that must replace a page whose batch an earlier leader did not append. Otherwise the page's keys
    /// would name the events that get those offsets next.
    pub(super) fn claim_for_missing_batch(&mut self) -> Option<KeyPage> {
        let last = last_keyed_batch(&self.task.index, self.task.shard);
        let StoredKeyPage { seq, page } = last
            .inspect_err(|error| self.fail_fatally(format!("the index cannot be read: {error}")))
            .ok()??;
        // After a restore, markers can fill the offsets. A frame that was deleted or is damaged proves nothing.
        let next_frame = self.task.reader.frame_header(self.task.shard, seq.next()).ok().flatten();
        let is_missing = page.is_past(self.task.replica.next_offset(page.lane.stream, page.lane.partition))
            || next_frame.is_some_and(|next| next.kind != FrameKind::Checkpoint && next.hlc != page.hlc);
        (is_missing && page.base_offset.is_some()).then_some(KeyPage { base_offset: None, ..page })
    }
}
