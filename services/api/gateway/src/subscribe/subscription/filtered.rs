//! Delivers a batch to a subscription that has a filter.
//!
//! The subscription's cursor is already past the batch, so no mark may be built from it until the batch is packed.

use std::time::Duration;

use futures::FutureExt as _;
use meridian_batch::Codec;
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_transport::response_stream::ResponseStream;
use meridian_types::{Lane, Offset};
use meridian_wire::v1;
use tokio::time::Instant;
use v1::subscribe_response::Response as ResponseKind;

use super::deliver::CURSOR_SEND_INTERVAL;
use super::key_scan::KeyIndex;
use super::{CloseReason, Subscription, node_stopping_error};
use crate::subscribe::delivery_format::{ResponseWithCreditCost, batch_codec};
use crate::subscribe::event_filter::FilterRunner;
use crate::subscribe::filter_scan::FilterScan;
use crate::subscribe::filtered_batch::{FilteredPart, filter_batch};
use crate::subscribe::response_packer::ResponseChunk;

/// How long a subscription pauses after it has caught up without a match. Otherwise every append to a busy stream would
/// wake the subscriber with a message that only moves its position.
const LINGER_WITHOUT_MATCH: Duration = Duration::from_millis(5);
/// Batches up to this size are scanned on the async thread if their codec is fast. This saves two thread switches.
const MAX_INLINE_SCAN_BYTES: usize = 1024 * 1024;

pub(super) struct FilterState {
    pub runner: FilterRunner,
    /// Whether any event was delivered since `take_linger`. `None` if none was scanned.
    has_delivered: Option<bool>,
}

impl FilterState {
    pub fn new(runner: FilterRunner) -> Self {
        Self { runner, has_delivered: None }
    }

    pub fn take_linger(&mut self) -> Option<Duration> {
        (self.has_delivered.take() == Some(false)).then_some(LINGER_WITHOUT_MATCH)
    }
}

impl Subscription {
    /// Packs the matching events of `batch` from `first_offset`, and returns whether there were any.
    pub(super) async fn pack_filtered_batch(
        &mut self,
        out: &ResponseStream<ResponseChunk>,
        lane: Lane,
        batch: &LaneBatch,
        mut first_offset: Offset,
    ) -> Result<bool, CloseReason> {
        let (format, stage) = (self.format, self.current_stage(lane, first_offset));
        let is_quick = batch.batch.len() <= MAX_INLINE_SCAN_BYTES
            && matches!(batch_codec(batch), Some(Codec::None | Codec::Lz4 | Codec::Snappy));
        let mut has_delivered = false;
        // Each scan decompresses the batch again, so that a subscription holds no such memory while it waits its turn.
        while first_offset < batch.next_offset() {
            let (budget, max_bytes) =
                (self.batch_splitting_memory_budget(), format.max_filter_memory_bytes(batch));
            let Some(state) = self.filter_state.as_mut() else { break };
            let mut thread = state.runner.wait_for_turn().await?;
            let mut permit = match budget.try_acquire(max_bytes) {
                Some(permit) => permit,
                None => {
                    // Slow readers may hold the memory, and must not block a filter thread too.
                    drop(thread);
                    let permit = tokio::select! {
                        () = out.sender.closed() => return Err(CloseReason::Disconnected),
                        permit = budget.acquire(max_bytes) => permit.unwrap_or_default(),
                    };
                    thread = state.runner.wait_for_turn().await?;
                    permit
                }
            };
            if out.sender.is_closed() {
                return Err(CloseReason::Disconnected);
            }
            let (source, index) =
                ((lane, batch.clone(), first_offset), self.key_index.as_ref().map(KeyIndex::newest_by_key));
            let scan_batch = move |scan: &mut FilterScan<'_>| {
                let mut index = index.as_ref().map(|index| index.lock());
                filter_batch(scan, format, source, index.as_deref_mut().map(|index| (index, stage)))
            };
            let part = state.runner.scan(thread, is_quick, lane.partition, scan_batch).await??;
            drop(permit.split(max_bytes.saturating_sub(part.memory_bytes)));
            has_delivered |= part.delivered_events > 0;
            state.has_delivered = state.has_delivered.max(Some(has_delivered));
            first_offset = part.next_offset;
            self.pack_filtered_part(out, lane, batch, part).await?;
            drop(permit);
            if self.last_sent_at.elapsed() >= CURSOR_SEND_INTERVAL {
                self.send_scan_progress(out, lane, first_offset).await?;
            }
        }
        Ok(has_delivered)
    }

    async fn pack_filtered_part(
        &mut self,
        out: &ResponseStream<ResponseChunk>,
        lane: Lane,
        batch: &LaneBatch,
        part: FilteredPart,
    ) -> Result<(), CloseReason> {
        self.gateway.metrics().filtered_out_events.inc_by(part.filtered_out_events);
        self.gateway.metrics().filter_failed_events.inc_by(part.failures.event_count());
        for failure in part.failures.messages {
            let response = ResponseKind::FilterFailure(failure);
            self.pack_response(out, ResponseWithCreditCost { response, credit_bytes: 0 }).await?;
        }
        if part.delivered_events > 0 {
            self.record_delivery(lane, part.delivered_events, part.delivered_bytes);
        }
        for response in part.batch_and_skipped.into_iter().flatten() {
            self.pack_response(out, response).await?;
        }
        if let Some(events) = part.events {
            for response in events {
                let response =
                    response.map_err(|error| damaged_batch_error(lane, batch.base_offset, &error))?;
                self.pack_response(out, response).await?;
            }
        }
        self.response_packer.add_packed_bytes(part.delivered_bytes);
        Ok(())
    }

    /// Keeps a slow scan visible to its reader, and stops it if the node is draining.
    async fn send_scan_progress(
        &mut self,
        out: &ResponseStream<ResponseChunk>,
        lane: Lane,
        next_offset: Offset,
    ) -> Result<(), CloseReason> {
        let mut cursor = self.plan.cursor().clone();
        cursor.set(lane.origin, lane.partition, next_offset);
        let (cursor, stalled) = (cursor.to_bytes().into(), self.reported_stalled_transactions.clone());
        self.last_mark_at = Instant::now();
        let mark = v1::Mark { cursor, caught_up: false, stalled, warning: String::new() };
        self.send(out, ResponseKind::Mark(mark)).await?;
        match self.gateway.wait_until_draining().now_or_never() {
            Some(()) => Err(node_stopping_error()),
            None => Ok(()),
        }
    }
}
