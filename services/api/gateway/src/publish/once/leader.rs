//! Runs a step of a PublishOnce call on the node that leads its shard. Reports an event only once it is as durable as a
//! new one would be.

use bytes::Bytes;
use meridian_batch::{BatchInfo, BatchLimits, Codec, decode_batch};
use meridian_metadata::catalog::StreamRow;
use meridian_reads::confirmation::is_quarantined;
use meridian_reads::generations::{has_whole_copy, moved_error};
use meridian_reads::local_replicas::run_blocking;
use meridian_shard::{
    KeyPartitioning, PublishAck, PublishError, PublishKeys, PublishRejection, RequestId, ShardHandle,
    ShardPublishRequest, lane_keys,
};
use meridian_storage::index::key_page::HashedKeys;
use meridian_storage::index::{KeyMatches, StoredKeyPage};
use meridian_types::settings::{IdempotencyWindow, Setting as _};
use meridian_types::{Lane, Offset, Seq, Timestamp};
use meridian_wire::v1::key_step::Action;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, timeout_at};

use crate::gateway::Gateway;
use crate::publish::batch::{batch_error_to_api, publish_error_to_api};
use crate::publish::confirm::{confirm_reply, must_confirm_reply};
use crate::publish::events::encode_batch;
use crate::publish::sent_batch::SentBatchInfo;
use crate::quotas::accounting::meter_publish;

/// Stands for a claim's offset when it is confirmed, because no cut contains it.
const CLAIM_OFFSET: Offset = Offset(u64::MAX);

pub(super) struct LeaderStep<'a> {
    pub gateway: &'a Gateway,
    pub leader: ShardHandle,
    pub row: &'a StreamRow,
    pub lane: Lane,
    pub stored_lane: Lane,
    pub deadline: Instant,
}

fn timeout_error() -> ApiError {
    let message = "the publish timed out, and the events may still be stored; repeat them with the same idempotency keys";
    ApiError::new(Reason::DeadlineExceeded, message)
}

/// The client did not choose the partition, so a changed count only needs another attempt.
fn shard_error(error: PublishError) -> ApiError {
    publish_error_to_api(match error {
        PublishError::Rejected(PublishRejection::PartitionsChanged { .. }) => {
            PublishRejection::NotLeader.into()
        }
        error => error,
    })
}

impl LeaderStep<'_> {
    pub async fn run(self, step: v1::KeyStep) -> Result<v1::KeyStepResult, ApiError> {
        let invalid = || ApiError::new(Reason::Internal, "another node sent invalid idempotency keys");
        let window = IdempotencyWindow::get(&self.row.settings.labels).unwrap_or_default();
        let keys = PublishKeys {
            keys: HashedKeys::from_bytes(step.keys.clone()).ok_or_else(invalid)?,
            write_revision: step.write_revision,
            not_before: window.start(self.gateway.clock().now()),
            is_claim: step.action() != Action::Store,
        };
        let mut result = v1::KeyStepResult::default();
        match step.action() {
            Action::Unspecified => self.look_up(keys, step.min_regions, &mut result).await?,
            _ => self.write(keys, step.batch, step.min_regions, &mut result).await?,
        }
        Ok(result)
    }

    async fn look_up(
        &self,
        keys: PublishKeys,
        min_regions: u32,
        result: &mut v1::KeyStepResult,
    ) -> Result<(), ApiError> {
        let (catalog, Self { lane, leader, .. }) = (self.gateway.catalog().state(), self);
        if lane.origin == self.gateway.shard_host().local_origin() {
            // This seals the lane for earlier partition counts, and waits for the keys that are being written.
            self.append(PublishKeys { keys: HashedKeys::default(), ..keys.clone() }, Bytes::new()).await?;
        }
        let committed_seq = self.until_deadline(leader.read_committed_seq()).await?.map_err(shard_error)?;
        let domain_end = catalog.domain_of(lane.stream).and_then(|domain| domain.log_ends.get(&leader.id));
        self.wait_until_applied(committed_seq).await?;
        let is_behind_cut = domain_end.is_some_and(|end| committed_seq < *end);
        let (found, lane_end) = self.find(&keys).await?;
        let home = catalog.homes().get(lane.stream).filter(|home| home.origin != lane.origin);
        let cut = home.map(|home| home.ordered_end(lane.partition, lane.origin));
        if (is_behind_cut || cut.is_some_and(|cut| lane_end < cut)) && !catalog.shard_has_ended(leader.id) {
            let message = format!(
                "cannot check the idempotency keys of stream {}: this region lacks events of an earlier home; try \
                 again, and check `meridian lag`",
                self.row.name
            );
            return Err(ApiError::new(Reason::NotLeader, message));
        }
        let hidden_from = cut.filter(|_| catalog.domain_of(lane.stream).is_some()).unwrap_or(lane_end);
        for mut matches in found {
            let page = &mut matches.stored.page;
            // Keys whose events no reader receives are only claimed.
            if page.is_past(hidden_from.min(lane_end))
                || page.base_offset.is_some_and(|offset| is_quarantined(&catalog, *lane, offset))
            {
                page.base_offset = None;
            }
            self.report(matches, min_regions, result).await?;
        }
        Ok(())
    }

    /// Appends the keys that do not conflict with the lane, and reports the others.
    async fn write(
        &self,
        mut keys: PublishKeys,
        mut batch: Bytes,
        min_regions: u32,
        result: &mut v1::KeyStepResult,
    ) -> Result<(), ApiError> {
        // For each remaining key, its index in the step.
        let mut indexes: Vec<usize> = (0..keys.keys.len()).collect();
        while !indexes.is_empty() {
            let sent = self.sent_batch(&batch, indexes.len(), min_regions);
            let ack = self.append(keys.clone(), batch.clone()).await?;
            if !ack.is_duplicate {
                return self.report_appended(&keys, &indexes, (ack, sent), result).await;
            }
            self.wait_until_applied(ack.seq).await?;
            let mut is_used = vec![false; indexes.len()];
            for KeyMatches { stored, indexes: mut conflicts } in self.find(&keys).await?.0 {
                conflicts.retain(|&(index, in_page)| keys.conflicts_with(index, &stored.page, in_page));
                // A later page may never get its batch.
                if conflicts.is_empty() || stored.seq > ack.seq {
                    continue;
                }
                for (index, _) in &mut conflicts {
                    is_used[*index] = true;
                    *index = indexes[*index];
                }
                if stored.page.base_offset.is_none() {
                    self.confirm_claim(ack).await?;
                }
                self.report(KeyMatches { stored, indexes: conflicts }, min_regions, result).await?;
            }
            if !keys.is_claim && is_used.contains(&true) && is_used.contains(&false) {
                let limits = BatchLimits::FOR_STORED_BATCHES;
                let records = decode_batch(batch, &limits).map_err(batch_error_to_api)?;
                let events: Vec<_> = unused(records, &is_used).map(|record| record.event).collect();
                batch = encode_batch(events.iter(), None, limits)?;
            }
            keys.keys = unused(keys.keys.iter(), &is_used).collect();
            indexes = unused(indexes.into_iter(), &is_used).collect();
        }
        Ok(())
    }

    async fn append(&self, keys: PublishKeys, batch: Bytes) -> Result<PublishAck, ApiError> {
        if !keys.keys.is_empty() {
            self.gateway.check_disk_space(self.leader.id)?;
        }
        let request = ShardPublishRequest {
            request_id: RequestId(0),
            tenant: self.row.tenant,
            stream: self.lane.stream,
            partition: self.lane.partition,
            batch,
            event_count: if keys.is_claim { 0 } else { keys.keys.len() as u32 },
            producer: None,
            partitioning: Some(KeyPartitioning::new(self.row.settings.partitions)),
            position: None,
            keys: Some(Box::new(keys)),
        };
        let usage = (request.event_count > 0).then(|| meter_publish(self.gateway, &request, true)).flatten();
        let reply = self.until_deadline(self.leader.begin_publish(request)).await?.map_err(shard_error)?;
        let reply = self.until_deadline(reply).await?.map_err(|_| shard_error(PublishError::NodeStopping))?;
        if let Some(usage) = usage {
            usage.record_outcome(&reply);
        }
        reply.map_err(|rejection| shard_error(rejection.into()))
    }

    /// Returns the pages of the keys, and an end that the lane had reached before they were read.
    async fn find(&self, keys: &PublishKeys) -> Result<(Vec<KeyMatches>, Offset), ApiError> {
        let (reader, shard, lane) =
            (self.gateway.shard_host().reader().stored(), self.leader.id, self.stored_lane);
        let PublishKeys { keys, not_before, .. } = keys.clone();
        let has_copy = has_whole_copy(self.gateway, lane.stream, shard);
        let found = run_blocking(move || {
            let end = reader.lane_state(lane)?.map_or(Offset::ZERO, |state| state.end_offset);
            Ok((lane_keys(&reader, shard, lane).find(&keys, not_before)?, end))
        });
        let found = found.await?;
        // The keys of a replaced copy can be deleted at any time.
        let is_active = self.gateway.shard_host().reader().logical_lane(lane).is_some();
        if has_copy && is_active { Ok(found) } else { Err(moved_error(lane.stream)) }
    }

    async fn report_appended(
        &self,
        keys: &PublishKeys,
        indexes: &[usize],
        (ack, sent): (PublishAck, SentBatchInfo),
        result: &mut v1::KeyStepResult,
    ) -> Result<(), ApiError> {
        if keys.is_claim {
            return self.confirm_claim(ack).await;
        }
        let batch = Some(result.batches.len() as u32);
        result.batches.push(self.durable_position(ack, &sent).await?);
        result.uses.extend(keys.keys.iter().zip(indexes).zip(0..).map(|((key, &index), offset_delta)| {
            v1::KeyUse {
                index: index as u32,
                content_hash: key.content_hash,
                write_revision: keys.write_revision,
                batch,
                offset_delta,
                is_new: true,
            }
        }));
        Ok(())
    }

    async fn report(
        &self,
        KeyMatches { stored: StoredKeyPage { seq, page }, indexes }: KeyMatches,
        min_regions: u32,
        result: &mut v1::KeyStepResult,
    ) -> Result<(), ApiError> {
        let mut batch = None;
        if let Some(base_offset) = page.base_offset {
            // A move copies a page after its batch.
            let seq = if page.is_copy { seq } else { seq.next() };
            let ack = PublishAck { lane: self.lane, base_offset, seq, hlc: page.hlc, is_duplicate: true };
            batch = Some(result.batches.len() as u32);
            result
                .batches
                .push(self.durable_position(ack, &self.sent_batch(&Bytes::new(), 0, min_regions)).await?);
        }
        result.uses.extend(indexes.into_iter().filter_map(|(index, in_page)| {
            Some(v1::KeyUse {
                index: index as u32,
                content_hash: page.keys.get(in_page)?.content_hash,
                write_revision: page.write_revision,
                batch,
                offset_delta: in_page as u32,
                is_new: false,
            })
        }));
        Ok(())
    }

    /// In a failover domain, waits until every later home will know the claim.
    async fn confirm_claim(&self, ack: PublishAck) -> Result<(), ApiError> {
        let reply = Ok(PublishAck { lane: self.lane, base_offset: CLAIM_OFFSET, ..ack });
        if must_confirm_reply(self.gateway, self.lane.stream, &reply) {
            let sent = self.sent_batch(&Bytes::new(), 0, 1);
            Box::pin(confirm_reply(self.gateway, &sent, &reply, self.deadline)).await?;
        }
        Ok(())
    }

    /// Waits for the requested regions, and returns the position of the batch's first event.
    async fn durable_position(
        &self,
        ack: PublishAck,
        sent: &SentBatchInfo,
    ) -> Result<v1::Position, ApiError> {
        let (gateway, reply) = (self.gateway, Ok(ack));
        let confirmed_regions = match must_confirm_reply(gateway, self.lane.stream, &reply) {
            true => Some(Box::pin(confirm_reply(gateway, sent, &reply, self.deadline)).await?),
            false => None,
        };
        let published = gateway.finish_reply(sent, reply, confirmed_regions.as_ref(), self.deadline).await?;
        Ok(published.first.unwrap_or_default())
    }

    fn sent_batch(&self, batch: &Bytes, event_count: usize, min_regions: u32) -> SentBatchInfo {
        let info = BatchInfo {
            event_count: event_count as u32,
            producer: None,
            max_timestamp: Timestamp(0),
            codec: Codec::None,
            uncompressed_bytes: batch.len(),
            has_delivery_times: false,
        };
        let tracer = self.gateway.step_tracer().filter(|_| !batch.is_empty());
        SentBatchInfo::new(self.lane.stream, self.leader.id, &info, batch, Instant::now(), tracer)
            .with_min_regions(min_regions)
    }

    async fn wait_until_applied(&self, seq: Seq) -> Result<(), ApiError> {
        let mut progress = self.leader.watch_progress();
        let is_applied = async { progress.wait_for(|progress| progress.applied_seq >= seq).await.is_ok() };
        self.until_deadline(is_applied)
            .await?
            .then_some(())
            .ok_or_else(|| shard_error(PublishError::NodeStopping))
    }

    async fn until_deadline<T>(&self, work: impl Future<Output = T>) -> Result<T, ApiError> {
        timeout_at(self.deadline, work).await.map_err(|_| timeout_error())
    }
}

fn unused<T>(items: impl Iterator<Item = T>, is_used: &[bool]) -> impl Iterator<Item = T> {
    items.zip(is_used).filter(|(_, is_used)| !**is_used).map(|(item, _)| item)
}
