//! Keeps new transactions out of a stream until its open ones have ended, so that the stream can be converted.
//!
//! A drain exists only in memory. It only helps the conversion to succeed, which checks the lanes after its fence.

use std::time::{Duration, Instant};

use meridian_types::StreamId;
use meridian_wire::v1::transaction_request::{Add, Drain};
use meridian_wire::v1::transaction_response::Refusal;

use super::{TransactionKey, TransactionTable};

/// How long a drain lasts after its last request, in case the requesting node fails.
const DRAIN_LEASE: Duration = Duration::from_secs(5);

impl TransactionTable {
    /// Starts, renews or ends a drain. Fails while the stream has unfinished transactions.
    pub(super) fn drain_stream(&mut self, request: Drain, now: Instant) -> Result<(), Refusal> {
        let stream = StreamId(request.stream_id);
        self.drains.retain(|other, ends_at| *other != stream && now < *ends_at);
        if request.is_finished {
            return Ok(());
        }
        self.drains.insert(stream, now + DRAIN_LEASE);
        let mut unfinished = self.open_transactions.keys().chain(self.ending_transactions.keys());
        if unfinished.any(|key| self.has_lane_of(key, stream)) { Err(Refusal::Ending) } else { Ok(()) }
    }

    /// Whether `add` must wait. A transaction that a drain waits for can add anything, so that it can end.
    pub(super) fn adds_draining_stream(&self, key: &TransactionKey, add: &Add, now: Instant) -> bool {
        let draining =
            || self.drains.iter().filter(|(_, ends_at)| now < **ends_at).map(|(stream, _)| *stream);
        draining().any(|stream| add.lanes.iter().any(|lane| lane.stream_id == stream.0))
            && !(self.open_transactions.contains_key(key)
                && draining().any(|stream| self.has_lane_of(key, stream)))
    }

    fn has_lane_of(&self, key: &TransactionKey, stream: StreamId) -> bool {
        self.get(key).is_some_and(|stored| stored.lanes.iter().any(|lane| lane.stream_id == stream.0))
    }
}
