//! Reports gaps, and stalled or skipped transactions, to Kafka consumers. Remembers which clients were already
//! notified.
//!
//! Kafka's logs have no gaps in the middle, and its only way to report missing offsets is OFFSET_OUT_OF_RANGE. After
//! that error, a consumer with `auto.offset.reset=earliest` would go back to the start of the partition, read up to the
//! gap again, and loop. Until the notified client resumes, its offset lookups therefore report that the partition starts
//! at the end of the gap. Other clients still get the events before the gap.
//!
//! Consumers on one host, or behind one proxy, often share a client id. Their connections tell them apart, except for
//! the offset lookups of a library that may use another connection than for its fetches.
//!
//! A stalled or skipped transaction is reported once, as UNKNOWN_SERVER_ERROR. This is the only code that the Java,
//! librdkafka and franz-go clients all show to the user and then retry at the same offset. OFFSET_OUT_OF_RANGE would
//! make a consumer with the default `auto.offset.reset=latest` skip all later events. Expired events from before a
//! conversion are reported like a skipped transaction, for the same reason.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kafka_protocol::protocol::StrBytes;
use meridian_types::{Lane, Offset};
use meridian_wire::v1::stalled_transaction::State;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::client_library::ClientLibrary;
use crate::sent_notice::SentNotice;

/// How long a gap notice stays valid if its client does not resume.
const GAP_NOTICE_TTL: Duration = Duration::from_secs(30);
/// The same for a connection that has reached the gap again after its notice expired. The Java client prefetches the error,
/// and looks up the offset only in its next poll, so a slow application would otherwise loop.
const REPEATED_GAP_NOTICE_TTL: Duration = Duration::from_secs(10 * 60);
/// Maximum number of gap notices that a node remembers. If a client's notice is dropped, the client restarts from the
/// beginning of the partition and reaches the gap again.
const MAX_GAP_NOTICES: usize = 16 * 1024;
/// The interval before a stalled or skipped transaction is reported to the same client again. A commit that arrives
/// after its transaction was skipped is reportable for one hour. This interval is longer, so that a client is told of
/// such a commit only once.
const TRANSACTION_NOTICE_REPEAT_INTERVAL: Duration = Duration::from_secs(2 * 60 * 60);
const NOTICE_PRUNE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of transaction notices (reports to a client about a stalled or skipped transaction) that a node
/// remembers. At this limit the node sends no new notices, because a notice that is not remembered would be repeated on
/// every fetch.
const MAX_TRANSACTION_NOTICES: usize = 64 * 1024;
/// Client ids are truncated to this length before they are compared.
const MAX_CLIENT_ID_BYTES: usize = 128;

/// The address and the client id.
type ClientKey = (Option<IpAddr>, Vec<u8>);
type GapNoticeMap = HashMap<(ClientKey, Lane), GapNotice>;

struct GapNotice {
    resume_offset: Offset,
    sent_at: Instant,
    ttl: Duration,
    connection: Weak<ConnectionNotices>,
}

impl GapNotice {
    fn is_valid(&self) -> bool {
        self.sent_at.elapsed() < self.ttl
    }
}

/// The connections that know of a stalled or skipped transaction, and since when.
type NotifiedConnections = Vec<(Weak<ConnectionNotices>, Instant)>;
/// When a client was first notified of a stalled or skipped transaction, and its connections that know of it.
type TransactionNotice = (Instant, NotifiedConnections);
type SentNoticesByLane = HashMap<Lane, HashMap<(State, Offset), SentNotice>>;

#[derive(Default)]
struct StalledTransactionNotices {
    sent_at: HashMap<(ClientKey, Lane, State, Offset), TransactionNotice>,
    pruned_at: Option<Instant>,
}

#[derive(Default)]
struct NodeNoticeStore {
    gap_notices: Mutex<GapNoticeMap>,
    transaction_notices: Mutex<StalledTransactionNotices>,
}

/// Lives as long as its connection.
#[derive(Default)]
struct ConnectionNotices {
    /// `None` if the client may look up offsets on another connection, so that the node must hold its gap notices.
    gap_notices: Option<Mutex<GapNoticeMap>>,
    transaction_notices: Mutex<SentNoticesByLane>,
    opened_at: Option<Instant>,
}

/// A handle through which one client uses the node's gap notices. A notice records that the client was told of a gap in
/// a lane, and the offset at which the lane resumes.
#[derive(Clone, Default)]
pub(crate) struct GapNotices {
    node_notices: Arc<NodeNoticeStore>,
    connection: Arc<ConnectionNotices>,
    client_address: Option<IpAddr>,
    client_id: StrBytes,
}

impl GapNotices {
    /// Returns a handle for a new connection.
    pub fn for_connection(&self, library: ClientLibrary) -> Self {
        let connection = ConnectionNotices {
            gap_notices: library.uses_one_connection().then(Mutex::default),
            transaction_notices: Mutex::default(),
            opened_at: Some(Instant::now()),
        };
        Self { connection: Arc::new(connection), ..self.clone() }
    }

    /// Returns a handle to this node's gap notices that records and returns only the notices of the given client.
    pub fn for_client(&self, address: IpAddr, client_id: StrBytes) -> Self {
        Self { client_address: Some(address), client_id, ..self.clone() }
    }

    /// Returns the map that holds the client's gap notices, and the client's key in it.
    fn gap_notices(&self) -> (&Mutex<GapNoticeMap>, ClientKey) {
        match &self.connection.gap_notices {
            Some(notices) => (notices, ClientKey::default()),
            None => (&self.node_notices.gap_notices, self.client_key()),
        }
    }

    /// Records that the client got OFFSET_OUT_OF_RANGE, and that the next available offset is `resume_offset`.
    pub fn record_gap(&self, lane: Lane, resume_offset: Offset) {
        let (notices, client) = self.gap_notices();
        let mut gaps = notices.lock();
        if gaps.len() >= MAX_GAP_NOTICES {
            gaps.clear();
        }
        let (key, connection) = ((client, lane), Arc::downgrade(&self.connection));
        let ttl = gaps
            .get(&key)
            .filter(|last| last.resume_offset == resume_offset && last.connection.ptr_eq(&connection))
            .map_or(GAP_NOTICE_TTL, |last| if last.is_valid() { last.ttl } else { REPEATED_GAP_NOTICE_TTL });
        gaps.insert(key, GapNotice { resume_offset, sent_at: Instant::now(), ttl, connection });
    }

    /// If a gap in `lane` was recently reported to the client, returns the offset at which the client should
    /// resume. The notice remains, because sarama and kafka-go make several lookups for one reset.
    pub fn resume_offset(&self, lane: Lane) -> Option<Offset> {
        let (notices, client) = self.gap_notices();
        let gaps = notices.lock();
        let notice = gaps.get(&(client, lane))?;
        notice.is_valid().then_some(notice.resume_offset)
    }

    /// Removes the notices of the gaps that the client's fetch offsets have passed. A later offset on another connection
    /// does not count, because it may be that of another consumer with the same client id.
    pub fn forget_passed_gaps(&self, fetch_offsets: impl Iterator<Item = (Lane, Offset)>) {
        let (notices, client) = self.gap_notices();
        let mut gaps = notices.lock();
        if gaps.is_empty() {
            return;
        }
        for (lane, offset) in fetch_offsets {
            if let Entry::Occupied(entry) = gaps.entry((client.clone(), lane)) {
                let notice = entry.get();
                let is_notified_connection = notice.connection.as_ptr() == Arc::as_ptr(&self.connection);
                if offset == notice.resume_offset || (offset > notice.resume_offset && is_notified_connection)
                {
                    entry.remove();
                }
            }
        }
    }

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

    fn client_key(&self) -> ClientKey {
        (self.client_address, self.client_id.as_str().bytes().take(MAX_CLIENT_ID_BYTES).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use meridian_types::{Partition, StreamId};

    use super::*;
    use crate::fake::LOCAL_ORIGIN;

    const LANE: Lane = Lane { stream: StreamId(1), partition: Partition(0), origin: LOCAL_ORIGIN };

    fn connect(node: &GapNotices, software_name: &str, id: &'static str) -> GapNotices {
        node.for_connection(ClientLibrary::from_software_name(software_name))
            .for_client(Ipv4Addr::LOCALHOST.into(), StrBytes::from_static_str(id))
    }

    #[test]
    fn consumers_that_share_a_client_id_get_their_own_gap_notices() {
        let node = GapNotices::default();
        for software_name in ["apache-kafka-java", "librdkafka", "confluent-kafka-python"] {
            let consumers = [(); 3].map(|()| connect(&node, software_name, "shared"));
            consumers[1].record_gap(LANE, Offset(7));
            consumers[2].record_gap(LANE, Offset(9));
            assert_eq!(connect(&node, "kgo", "shared").resume_offset(LANE), None);
            let starts = consumers.map(|consumer| consumer.resume_offset(LANE));
            assert_eq!(starts, [None, Some(Offset(7)), Some(Offset(9))]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn transaction_notice_reaches_each_consumer_but_not_a_restarted_one() {
        let node = GapNotices::default();
        let is_notified = |consumer: &GapNotices| {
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
        let consumer = connect(&GapNotices::default(), "librdkafka", "a");
        let is_notified_at = |offset: u64| {
            consumer.record_rewinds([(LANE, Offset(offset))].into_iter());
            offset == 3
                && consumer.record_transaction_notices(LANE, Offset(3), &[(State::Skipped, Offset(3))])
        };
        assert_eq!([3, 3, 8, 1, 3, 3].map(is_notified_at), [true, false, false, false, true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_consumer_passes_a_gap_at_its_second_attempt() {
        let consumer = connect(&GapNotices::default(), "apache-kafka-java", "a");
        for expected_start in [None, Some(Offset(7))] {
            consumer.record_gap(LANE, Offset(7));
            tokio::time::advance(Duration::from_secs(300)).await;
            assert_eq!(consumer.resume_offset(LANE), expected_start);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn gap_notice_lasts_until_its_client_resumes_or_it_expires() {
        let node = GapNotices::default();
        let [notified, same_id, other_id] = ["a", "a", "b"].map(|id| connect(&node, "kgo", id));
        for (client, fetch_offset, remains) in [
            (&notified, 5, true),
            (&notified, 9, false),
            (&same_id, 7, false),
            (&other_id, 7, true),
            (&same_id, 9, true),
        ] {
            notified.record_gap(LANE, Offset(7));
            client.forget_passed_gaps([(LANE, Offset(fetch_offset))].into_iter());
            let expected = remains.then_some(Offset(7));
            let starts = [&other_id, &same_id, &notified].map(|client| client.resume_offset(LANE));
            assert_eq!(starts, [None, expected, expected], "after a fetch at {fetch_offset}");
        }
        tokio::time::advance(GAP_NOTICE_TTL).await;
        assert_eq!(notified.resume_offset(LANE), None);
    }
}
