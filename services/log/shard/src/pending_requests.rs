//! Tracks the publishes and reads that are waiting for a shard's response.

use std::collections::VecDeque;

use meridian_types::Seq;
use tokio::sync::oneshot;

use crate::{PublishAck, PublishRejection, RequestId};

/// The reason why a publish was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The batch was rejected and was not assigned an offset.
    #[error(transparent)]
    Rejected(#[from] PublishRejection),
    /// The node is stopping. The batch may or may not have been stored.
    #[error("the node is stopping")]
    NodeStopping,
}

/// The slots of completed requests are removed once they outnumber the pending requests by more than this number.
const MAX_EXCESS_COMPLETED_REQUESTS: usize = 1024;

/// Receives the result of a publish. If it is dropped without a result, the node is stopping.
pub trait PublishReply: Send {
    /// Returns whether the caller is still waiting. A publish that is abandoned before the shard dequeues it is not
    /// stored.
    fn is_awaited(&self) -> bool;

    /// Delivers the result. Runs on the shard's task, so it must not block.
    fn complete(self: Box<Self>, result: Result<PublishAck, PublishRejection>);
}

impl PublishReply for oneshot::Sender<Result<PublishAck, PublishRejection>> {
    fn is_awaited(&self) -> bool {
        !self.is_closed()
    }

    fn complete(self: Box<Self>, result: Result<PublishAck, PublishRejection>) {
        let _ = self.send(result);
    }
}

/// The reply channel of a pending request.
pub(crate) enum ReplyChannel {
    Publish(Box<dyn PublishReply>),
    Read(oneshot::Sender<Result<Seq, PublishRejection>>),
}

/// Pending requests by ID. Optimised for requests that complete roughly in arrival order.
#[derive(Default)]
pub(crate) struct PendingRequests {
    next_id: u64,
    /// The ID and responder of each request, sorted by ID. The responder is `None` if the request has completed while
    /// an earlier request is still pending.
    slots: VecDeque<(RequestId, Option<ReplyChannel>)>,
    pending_count: usize,
}

impl PendingRequests {
    /// Registers a request and returns its ID.
    pub fn add(&mut self, responder: ReplyChannel) -> RequestId {
        let request = RequestId(self.next_id);
        self.next_id += 1;
        self.slots.push_back((request, Some(responder)));
        self.pending_count += 1;
        request
    }

    /// Removes and returns the responder for `request`.
    pub fn take(&mut self, request: RequestId) -> Option<ReplyChannel> {
        let has_lower_id = |(other_id, _): &(RequestId, Option<ReplyChannel>)| other_id.0 < request.0;
        let slot_index = match self.slots.front()? {
            (front, _) if *front == request => 0,
            _ => self.slots.partition_point(has_lower_id),
        };
        let (_, responder) = self.slots.get_mut(slot_index).filter(|(id, _)| *id == request)?;
        let responder = responder.take()?;
        self.pending_count -= 1;
        while self.slots.pop_front_if(|(_, front)| front.is_none()).is_some() {}
        // Remove the slots of completed requests once they accumulate, so that one slow request at the front of the
        // queue does not keep them all allocated.
        if self.slots.len() > 2 * self.pending_count + MAX_EXCESS_COMPLETED_REQUESTS {
            self.slots.retain(|(_, responder)| responder.is_some());
        }
        Some(responder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frees_completed_slots_behind_a_slow_request() {
        let (mut pending, (slow_request, _receiver)) = (PendingRequests::default(), oneshot::channel());
        let slow_request = pending.add(ReplyChannel::Read(slow_request));
        for _ in 0..100_000 {
            let (reply, _) = oneshot::channel();
            let request = pending.add(ReplyChannel::Publish(Box::new(reply)));
            assert!(pending.take(request).is_some() && pending.take(request).is_none());
        }
        assert!(pending.slots.len() < 5_000, "{}", pending.slots.len());
        assert!(pending.take(slow_request).is_some() && pending.slots.is_empty());
    }
}
