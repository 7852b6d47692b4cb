//! Packs small responses into one chunk to save wake-ups between tasks. Responses already encoded for another reader
//! are copied instead of encoded again. Performs no I/O.

use bytes::Bytes;
use meridian_types::{Lane, Offset};
use meridian_wire::v1;
use v1::subscribe_response::Response as Out;

use crate::gateway::audience::{Audience, Copied, Form};
use crate::subscribe::delivery_format::ANSWER_OVERHEAD;
use crate::subscribe::time_filter::Selected;
use meridian_transport::byte_budget::BytePermit;

/// Maximum size of a chunk, unless it consists of a single larger response.
const TOGETHER: usize = 64 * 1024;

/// Encoded responses with their gRPC prefixes, and the permit for their memory.
pub(crate) type Answers = (Bytes, BytePermit);

/// Accumulates encoded responses, one lane after another.
#[derive(Debug, Default)]
pub(crate) struct Packing {
    together: Vec<u8>,
    /// The permit of all batches that were not sent yet.
    room: BytePermit,
    /// The part of `permit` that is released with the next chunk.
    done: u64,
    /// Estimate of the bytes still to be added for the current lane.
    left: usize,
    /// A skipped range that is not encoded yet, because it may still be extended.
    skipped: Option<v1::Skipped>,
    /// The buffer offset and content size of the responses to share with other readers. `None` once any of them has
    /// been taken.
    begun: Option<(usize, u64)>,
}

impl Packing {
    /// Starts a lane whose responses total about `bytes`. `permit` covers its batches.
    pub fn begin(&mut self, room: BytePermit, bytes: usize) {
        self.end_skipping(None);
        self.room.join(room);
        self.left = bytes;
    }

    /// Finishes a lane, and releases the permit for batches that produced no response.
    pub fn end(&mut self) {
        self.done = self.done.min(self.room.bytes());
        drop(self.room.split(self.room.bytes() - self.done));
    }

    /// Adds a response with `bytes` of content. Returns the previous chunk if the response does not fit in it.
    pub fn add(&mut self, response: Out, bytes: usize) -> Option<Answers> {
        if let Out::Skipped(more) = response {
            match &mut self.skipped {
                Some(skipped) if skipped.next == more.first => skipped.next = more.next,
                _ => self.end_skipping(Some(more)),
            }
            return None;
        }
        self.end_skipping(None);
        let is_full = !self.together.is_empty() && self.together.len() + bytes > TOGETHER;
        let before = if is_full { self.take() } else { None };
        let size = bytes + ANSWER_OVERHEAD;
        if self.together.is_empty() {
            self.together.reserve(self.left.min(TOGETHER).max(size));
        }
        self.left = self.left.saturating_sub(size);
        let response = v1::SubscribeResponse { response: Some(response) };
        meridian_wire::frame_into(&response, &mut self.together);
        if let Some((_, content)) = &mut self.begun {
            *content += bytes as u64;
        }
        before
    }

    /// Copies the responses for leading batches that another reader has already encoded, as far as they fit.
    pub fn add_shared(&mut self, audience: &Audience, of: (Lane, Form), next: &[Selected]) -> Copied {
        if next.first().and_then(Selected::whole).is_none() {
            return Copied::default();
        }
        self.end_skipping(None);
        if self.together.is_empty() {
            self.together.reserve(self.left.min(TOGETHER));
        }
        let before = self.together.len();
        let whole = next.iter().map_while(Selected::whole);
        let copied = audience.copy(of, whole, TOGETHER.saturating_sub(before), &mut self.together);
        self.left = self.left.saturating_sub(self.together.len() - before);
        copied
    }

    /// Marks the start of a batch's responses that will be shared with other readers.
    pub fn begin_to_share(&mut self) {
        self.end_skipping(None);
        self.begun = Some((self.together.len(), 0));
    }

    /// Shares the responses added since `start_sharing`, if they are all still buffered.
    pub fn share(&mut self, audience: &Audience, of: (Lane, Form), batch: (Offset, Offset)) {
        if let Some((at, content)) = self.begun.take() {
            audience.keep(of, batch, &self.together[at..], content);
        }
    }

    /// Encodes the pending skipped range and replaces it with `next`.
    fn end_skipping(&mut self, next: Option<v1::Skipped>) {
        if let Some(skipped) = std::mem::replace(&mut self.skipped, next) {
            let response = v1::SubscribeResponse { response: Some(Out::Skipped(skipped)) };
            meridian_wire::frame_into(&response, &mut self.together);
        }
    }

    /// Records that a batch of `bytes` has been fully packed.
    pub fn is_done_with(&mut self, bytes: u64) {
        self.done += bytes;
    }

    /// Takes the responses added since the last call.
    pub fn take(&mut self) -> Option<Answers> {
        self.end_skipping(None);
        self.begun = None;
        if self.together.is_empty() {
            return None;
        }
        let mut together = std::mem::take(&mut self.together);
        // HTTP/2 may retain this allocation but accounts only for its length.
        if together.capacity() > 2 * together.len() {
            together.shrink_to_fit();
        }
        Some((together.into(), self.room.split(std::mem::take(&mut self.done))))
    }
}

#[cfg(test)]
#[path = "packing_tests.rs"]
mod tests;
