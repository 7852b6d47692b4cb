//! Small responses are sent together, to save the wake-ups between two tasks. Those that another reader got are copied, not encoded. Pure.

use bytes::Bytes;
use meridian_types::{Lane, Offset};
use meridian_wire::v1;
use v1::subscribe_response::Response as Out;

use crate::gateway::audience::{Audience, Copied, Form};
use crate::subscribe::delivery_format::ANSWER_OVERHEAD;
use crate::subscribe::time_filter::Selected;
use meridian_transport::byte_budget::BytePermit;

/// Responses are sent together up to this size. One may be larger.
const TOGETHER: usize = 64 * 1024;

/// Responses with their gRPC prefixes, and their permit.
pub(crate) type Answers = (Bytes, BytePermit);

/// Responses that are being put together, of one lane after the other.
#[derive(Debug, Default)]
pub(crate) struct Packing {
    together: Vec<u8>,
    /// The permit of all batches that were not sent yet.
    room: BytePermit,
    /// How much of it goes with the next responses.
    done: u64,
    /// About how many bytes will follow.
    left: usize,
    /// Skipped offsets that were not put in yet: more may follow them.
    skipped: Option<v1::Skipped>,
    /// Where the responses begin that others are to get too, if none of them is gone, and their content in bytes.
    begun: Option<(usize, u64)>,
}

impl Packing {
    /// Responses of a lane follow, of about so many bytes; `room` is the permit of their batches.
    pub fn begin(&mut self, room: BytePermit, bytes: usize) {
        self.end_skipping(None);
        self.room.join(room);
        self.left = bytes;
    }

    /// All of the lane's responses are in. Batches that none was made of need no permit.
    pub fn end(&mut self) {
        self.done = self.done.min(self.room.bytes());
        drop(self.room.split(self.room.bytes() - self.done));
    }

    /// Adds a response with so many bytes of content. Gives the ones before it, if all together would be too large.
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

    /// Adds the responses for the first of these batches, as far as another reader has encoded them and they fit.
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

    /// The responses for a batch follow, which other readers are to get too.
    pub fn begin_to_share(&mut self) {
        self.end_skipping(None);
        self.begun = Some((self.together.len(), 0));
    }

    /// They are all added. If they are all here still, others need not encode them.
    pub fn share(&mut self, audience: &Audience, of: (Lane, Form), batch: (Offset, Offset)) {
        if let Some((at, content)) = self.begun.take() {
            audience.keep(of, batch, &self.together[at..], content);
        }
    }

    /// Puts in what was skipped until now, and keeps what is skipped next.
    fn end_skipping(&mut self, next: Option<v1::Skipped>) {
        if let Some(skipped) = std::mem::replace(&mut self.skipped, next) {
            let response = v1::SubscribeResponse { response: Some(Out::Skipped(skipped)) };
            meridian_wire::frame_into(&response, &mut self.together);
        }
    }

    /// A batch of so many bytes is now in responses as a whole.
    pub fn is_done_with(&mut self, bytes: u64) {
        self.done += bytes;
    }

    /// The responses since the last call.
    pub fn take(&mut self) -> Option<Answers> {
        self.end_skipping(None);
        self.begun = None;
        if self.together.is_empty() {
            return None;
        }
        let mut together = std::mem::take(&mut self.together);
        // HTTP/2 may buffer it as it is, and counts its length only.
        if together.capacity() > 2 * together.len() {
            together.shrink_to_fit();
        }
        Some((together.into(), self.room.split(std::mem::take(&mut self.done))))
    }
}

#[cfg(test)]
#[path = "packing_tests.rs"]
mod tests;
