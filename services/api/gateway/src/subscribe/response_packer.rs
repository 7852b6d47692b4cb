//! Packs a subscription's small responses into one chunk, so that tasks wake each other less often. A response that is
//! already encoded for another reader is copied instead of encoded again. Performs no I/O.

use bytes::Bytes;
use meridian_types::{Lane, Offset};
use meridian_wire::v1;
use v1::subscribe_response::Response as ResponseKind;

use crate::gateway::shared_readers::{CopiedResponses, ResponseEncoding, StreamResponseCache};
use crate::subscribe::delivery_format::RESPONSE_OVERHEAD_BYTES;
use crate::subscribe::time_filter::BatchSelection;
use meridian_transport::byte_budget::BytePermit;

/// Maximum size of a chunk of packed responses. A single response that is larger forms its own chunk.
const MAX_RESPONSE_CHUNK_BYTES: usize = 64 * 1024;

/// Encoded responses with their gRPC prefixes, and the permit for their memory.
pub(crate) type ResponseChunk = (Bytes, BytePermit);

/// Accumulates encoded responses, one lane after another.
#[derive(Debug, Default)]
pub(crate) struct ResponsePacker {
    buffer: Vec<u8>,
    /// The memory permit for all batches that were not sent yet.
    permit: BytePermit,
    /// Bytes of `permit` that cover the packed responses, and are handed over with the next chunk of responses.
    packed_bytes: u64,
    /// Estimate of the bytes still to be added for the current lane.
    estimated_remaining_bytes: usize,
    /// A skipped range that is not encoded yet, because it may still be extended.
    pending_skipped_range: Option<v1::Skipped>,
    /// Describes the responses to share with other readers: the byte position in `buffer` at which they start, and the
    /// size of their content. `None` once some of those responses have been sent.
    range_to_cache: Option<(usize, u64)>,
}

impl ResponsePacker {
    /// Starts packing a lane's responses, which total about `bytes`. `permit` is the memory reserved for the lane's
    /// batches.
    pub fn start_lane(&mut self, permit: BytePermit, bytes: usize) {
        self.replace_pending_skipped_range(None);
        self.permit.merge(permit);
        self.estimated_remaining_bytes = bytes;
    }

    /// Finishes a lane, and releases the part of the memory permit that was held for batches that produced no response.
    pub fn finish_lane(&mut self) {
        self.packed_bytes = self.packed_bytes.min(self.permit.bytes());
        drop(self.permit.split(self.permit.bytes() - self.packed_bytes));
    }

    /// Adds a response with `bytes` of content. Returns the previous chunk if the response does not fit in it.
    pub fn add(&mut self, response: ResponseKind, bytes: usize) -> Option<ResponseChunk> {
        if let ResponseKind::Skipped(new_skip) = response {
            match &mut self.pending_skipped_range {
                Some(skipped) if skipped.next == new_skip.first => skipped.next = new_skip.next,
                _ => self.replace_pending_skipped_range(Some(new_skip)),
            }
            return None;
        }
        self.replace_pending_skipped_range(None);
        let is_full = !self.buffer.is_empty() && self.buffer.len() + bytes > MAX_RESPONSE_CHUNK_BYTES;
        let full_chunk = if is_full { self.take_chunk() } else { None };
        let response_bytes = bytes + RESPONSE_OVERHEAD_BYTES;
        if self.buffer.is_empty() {
            self.buffer
                .reserve(self.estimated_remaining_bytes.min(MAX_RESPONSE_CHUNK_BYTES).max(response_bytes));
        }
        self.estimated_remaining_bytes = self.estimated_remaining_bytes.saturating_sub(response_bytes);
        let response = v1::SubscribeResponse { response: Some(response) };
        meridian_wire::append_grpc_frame(&response, &mut self.buffer);
        if let Some((_, content_bytes)) = &mut self.range_to_cache {
            *content_bytes += bytes as u64;
        }
        full_chunk
    }

    /// Reuses responses that another reader has already encoded. Copies them from the start of `batches`, until a batch
    /// is not cached or does not fit.
    pub fn add_cached_responses(
        &mut self,
        stream_readers: &StreamResponseCache,
        key: (Lane, ResponseEncoding),
        batches: &[BatchSelection],
    ) -> CopiedResponses {
        if batches.first().and_then(BatchSelection::range_if_fully_delivered).is_none() {
            return CopiedResponses::default();
        }
        self.replace_pending_skipped_range(None);
        if self.buffer.is_empty() {
            self.buffer.reserve(self.estimated_remaining_bytes.min(MAX_RESPONSE_CHUNK_BYTES));
        }
        let old_len = self.buffer.len();
        let whole_ranges = batches.iter().map_while(BatchSelection::range_if_fully_delivered);
        let copied = stream_readers.copy_cached(
            key,
            whole_ranges,
            MAX_RESPONSE_CHUNK_BYTES.saturating_sub(old_len),
            &mut self.buffer,
        );
        self.estimated_remaining_bytes =
            self.estimated_remaining_bytes.saturating_sub(self.buffer.len() - old_len);
        copied
    }

    /// Marks the start of a batch's responses that will be shared with other readers.
    pub fn begin_shared_responses(&mut self) {
        self.replace_pending_skipped_range(None);
        self.range_to_cache = Some((self.buffer.len(), 0));
    }

    /// Caches the responses added since `begin_shared_responses`, so that the stream's other readers can reuse them.
    /// Does nothing if some of those responses have already left the buffer.
    pub fn share_buffered_responses(
        &mut self,
        stream_readers: &StreamResponseCache,
        key: (Lane, ResponseEncoding),
        batch: (Offset, Offset),
    ) {
        if let Some((start, content_bytes)) = self.range_to_cache.take() {
            stream_readers.cache_responses(key, batch, &self.buffer[start..], content_bytes);
        }
    }

    /// Writes the pending `Skipped` response, if any, to the buffer, and makes `next` the pending one.
    fn replace_pending_skipped_range(&mut self, next: Option<v1::Skipped>) {
        if let Some(skipped) = std::mem::replace(&mut self.pending_skipped_range, next) {
            let response = v1::SubscribeResponse { response: Some(ResponseKind::Skipped(skipped)) };
            meridian_wire::append_grpc_frame(&response, &mut self.buffer);
        }
    }

    /// Records that a batch of `bytes` has been fully packed.
    pub fn add_packed_bytes(&mut self, bytes: u64) {
        self.packed_bytes += bytes;
    }

    /// Takes the responses added since the last call.
    pub fn take_chunk(&mut self) -> Option<ResponseChunk> {
        self.replace_pending_skipped_range(None);
        self.range_to_cache = None;
        if self.buffer.is_empty() {
            return None;
        }
        let mut buffer = std::mem::take(&mut self.buffer);
        // Release the unused capacity, because HTTP/2 may keep this whole allocation alive while counting only the
        // buffer's length.
        if buffer.capacity() > 2 * buffer.len() {
            buffer.shrink_to_fit();
        }
        Some((buffer.into(), self.permit.split(std::mem::take(&mut self.packed_bytes))))
    }
}

#[cfg(test)]
#[path = "response_packer_tests.rs"]
mod tests;
