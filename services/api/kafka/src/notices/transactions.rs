//! Remembers which Kafka consumers were told of a stalled or skipped transaction.
//!
//! A stalled or skipped transaction is reported once, as UNKNOWN_SERVER_ERROR. This is the only code that the Java,
//! librdkafka and franz-go clients all show to the user and then retry at the same offset. OFFSET_OUT_OF_RANGE would
//! make a consumer with the default `auto.offset.reset=latest` skip all later events. Expired events from before a
//! conversion are reported like a skipped transaction, for the same reason.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use meridian_types::{Lane, Offset};
use meridian_wire::v1::stalled_transaction::State;
use tokio::time::Instant;

use super::sent_notice::SentNotice;
use super::{ClientKey, ConnectionNotices, MAX_CLIENT_ID_BYTES, Notices};

/// The interval before a stalled or skipped transaction is reported to the same client again. A commit that arrives
/// after its transaction was skipped is reportable for one hour. This interval is longer, so that a client is told of
/// such a commit only once.
const TRANSACTION_NOTICE_REPEAT_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
const NOTICE_PRUNE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of transaction notices (reports to a client about a stalled or skipped transaction) that a node
/// remembers. At this limit the node sends no new notices, because a notice that is not remembered would be repeated on
/// every fetch.
const MAX_TRANSACTION_NOTICES: usize = 64 * 1024;

/// The connections that know of a stalled or skipped transaction, and since when.
type NotifiedConnections = Vec<(Weak<ConnectionNotices>, Instant)>;
/// When a client was first notified of a stalled or skipped transaction, and its connections that know of it.
type TransactionNotice = (Instant, NotifiedConnections);
pub(super) type SentNoticesByLane = HashMap<Lane, HashMap<(State, Offset), SentNotice>>;

#[derive(Default)]
pub(super) struct StalledTransactionNotices {
    sent_at: HashMap<(ClientKey, Lane, State, Offset), TransactionNotice>,
    pruned_at: Option<Instant>,
}

impl Notices {
    /// Makes the transaction notices due again that the client may have discarded. See [`SentNotice`].
    pub fn record_rewinds(&self, fetch_offsets: impl Iterator<Item = (Lane, Offset)>) {
        let mut sent = self.connection.transaction_notices.lock();
        if sent.is_empty() {
            return;
        }
        for (lane, offset) in fetch_offsets {
            for notice in sent.get_mut(&lane).into_iter().flat_map(HashMap::values_mut) {
                notice.record_fetch(offset);
            }
        }
    }

    /// Records notices of stalled or skipped transactions for a client that fetches at `fetch_offset`. Returns whether
    /// any notice is new to the client, and so must be sent.
    pub fn record_transaction_notices(
        &self,
        lane: Lane,
        fetch_offset: Offset,
        transactions: &[(State, Offset)],
    ) -> bool {
        let (mut notices, now) = (self.node_notices.transaction_notices.lock(), Instant::now());
        if notices.pruned_at.is_none_or(|recorded_at| now - recorded_at >= NOTICE_PRUNE_INTERVAL) {
            notices
                .sent_at
                .retain(|_, (recorded_at, _)| now - *recorded_at < TRANSACTION_NOTICE_REPEAT_INTERVAL);
            notices.pruned_at = Some(now);
        }
        let mut sent_by_lane = self.connection.transaction_notices.lock();
        let sent = sent_by_lane.entry(lane).or_default();
        let mut has_new_notice = false;
        for &(state, first_offset) in transactions {
            let notice_key = (self.client_key(), lane, state, first_offset);
            if notices.sent_at.len() >= MAX_TRANSACTION_NOTICES && !notices.sent_at.contains_key(&notice_key)
            {
                continue;
            }
            let (_, connections) = notices.sent_at.entry(notice_key).or_insert((now, Vec::new()));
            let is_due = sent.get_mut(&(state, first_offset)).is_some_and(SentNotice::take_due);
            if !self.join_notified(connections) && !is_due {
                continue;
            }
            let notice = match state {
                State::Stalled | State::Unspecified => {
                    "the consumer is waiting for an open transaction from an unreachable region"
                }
                State::Skipped => {
                    "the consumer is about to miss the events of a skipped transaction, which may or may not \
                 have been committed, or expired events from before the stream's conversion"
                }
                // The client has yet to read the transaction's events, so it has missed nothing and needs no notice.
                State::Committed if fetch_offset <= first_offset => continue,
                State::Committed => {
                    "a skipped transaction was later committed, so the consumer may have missed its events"
                }
            };
            has_new_notice = true;
            sent.entry((state, first_offset)).or_default().record_sent(fetch_offset);
            let (client_id, address) =
                (self.client_id.as_str(), self.client_address.map(tracing::field::display));
            let client_id: String = client_id.escape_debug().take(MAX_CLIENT_ID_BYTES).collect();
            tracing::warn!(client_id, address, %lane, offset = %fetch_offset, notice, "sending UNKNOWN_SERVER_ERROR once to a Kafka consumer, to alert it to a stalled or skipped \
             transaction; for details, run `meridian transaction list`");
        }
        has_new_notice
    }

    /// Adds this connection to those that know of a transaction, and returns whether it needs the notice. It inherits
    /// the notice of a closed connection, because an application that exits on an error would otherwise never get past it.
    /// A connection that was already open at the time of that notice belongs to another consumer.
    fn join_notified(&self, connections: &mut NotifiedConnections) -> bool {
        let own = Arc::downgrade(&self.connection);
        if connections.iter().any(|(connection, _)| connection.ptr_eq(&own)) {
            return false;
        }
        let closed = connections.iter().position(|(connection, notified_at)| {
            connection.strong_count() == 0 && self.connection.opened_at >= Some(*notified_at)
        });
        let inherited = closed.map(|index| connections.swap_remove(index));
        connections
            .push((own, inherited.as_ref().map_or_else(Instant::now, |(_, notified_at)| *notified_at)));
        inherited.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests_support::{LANE, connect};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn transaction_notice_reaches_each_consumer_but_not_a_restarted_one() {
        let node = Notices::default();
        let is_notified = |consumer: &Notices| {
            consumer.record_transaction_notices(LANE, Offset(3), &[(State::Skipped, Offset(3))])
        };
        let [first, second, slow] = [(); 3].map(|()| connect(&node, "kgo", "shared"));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!([&first, &second, &first, &second].map(is_notified), [true, true, false, false]);
        drop(first);
        let [restarted, third] = [(); 2].map(|()| connect(&node, "kgo", "shared"));
        assert_eq!([&second, &slow, &restarted, &third].map(is_notified), [false, true, false, true]);
    }

    #[test]
    fn transaction_notice_is_repeated_if_the_client_may_have_discarded_it() {
        let consumer = connect(&Notices::default(), "librdkafka", "a");
        let is_notified_at = |offset: u64| {
            consumer.record_rewinds([(LANE, Offset(offset))].into_iter());
            offset == 3
                && consumer.record_transaction_notices(LANE, Offset(3), &[(State::Skipped, Offset(3))])
        };
        assert_eq!([3, 3, 8, 1, 3, 3].map(is_notified_at), [true, false, false, false, true, false]);
    }
}
