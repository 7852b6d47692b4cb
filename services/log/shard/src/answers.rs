//! Tracks the publishes and reads that are waiting for a shard's response.

use std::collections::VecDeque;

use meridian_types::Seq;
use tokio::sync::oneshot;

use crate::{Ack, Reject, RequestId};

/// The reason why a publish was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The batch was rejected and was not assigned an offset.
    #[error(transparent)]
    Rejected(#[from] Reject),
    /// The node is stopping. The batch may or may not be stored, and a retry finds out which.
    #[error("the node is stopping")]
    Stopped,
}

/// Number of completed slots, beyond one for each pending request, that triggers a clean-up.
const ANSWERED: usize = 1024;

/// Receives the result of a publish. If it is dropped without a result, the node is stopping.
pub trait Reply: Send {
    /// Returns whether the caller is still waiting. A publish that is abandoned before the shard dequeues it is not
    /// stored.
    fn is_wanted(&self) -> bool;

    /// Delivers the result. Runs on the shard's task, so it must not block.
    fn tell(self: Box<Self>, result: Result<Ack, Reject>);
}

impl Reply for oneshot::Sender<Result<Ack, Reject>> {
    fn is_wanted(&self) -> bool {
        !self.is_closed()
    }

    fn tell(self: Box<Self>, result: Result<Ack, Reject>) {
        let _ = self.send(result);
    }
}

/// The reply channel of a pending request.
pub(crate) enum Answer {
    Publish(Box<dyn Reply>),
    Read(oneshot::Sender<Result<Seq, Reject>>),
}

/// Pending requests by ID. Optimised for requests that complete roughly in arrival order.
#[derive(Default)]
pub(crate) struct Answers {
    next: u64,
    /// Sorted by request ID. `None` marks a request that completed before an earlier one.
    waiting: VecDeque<(RequestId, Option<Answer>)>,
    unanswered: usize,
}

impl Answers {
    /// Registers a request and returns its ID.
    pub fn add(&mut self, answer: Answer) -> RequestId {
        let request = RequestId(self.next);
        self.next += 1;
        self.waiting.push_back((request, Some(answer)));
        self.unanswered += 1;
        request
    }

    /// Removes and returns the responder for `request`.
    pub fn take(&mut self, request: RequestId) -> Option<Answer> {
        let is_before = |(other, _): &(RequestId, Option<Answer>)| other.0 < request.0;
        let at = match self.waiting.front()? {
            (first, _) if *first == request => 0,
            _ => self.waiting.partition_point(is_before),
        };
        let (_, answer) = self.waiting.get_mut(at).filter(|(found, _)| *found == request)?;
        let answer = answer.take()?;
        self.unanswered -= 1;
        while self.waiting.pop_front_if(|(_, first)| first.is_none()).is_some() {}
        // A slow request must not pin the slots of all the requests that completed after it.
        if self.waiting.len() > 2 * self.unanswered + ANSWERED {
            self.waiting.retain(|(_, answer)| answer.is_some());
        }
        Some(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answered_take_no_room_behind_one_that_waits() {
        let (mut answers, (first, _waits)) = (Answers::default(), oneshot::channel());
        let first = answers.add(Answer::Read(first));
        for _ in 0..100_000 {
            let (reply, _) = oneshot::channel();
            let request = answers.add(Answer::Publish(Box::new(reply)));
            assert!(answers.take(request).is_some() && answers.take(request).is_none());
        }
        assert!(answers.waiting.len() < 5_000, "{}", answers.waiting.len());
        assert!(answers.take(first).is_some() && answers.waiting.is_empty());
    }
}
