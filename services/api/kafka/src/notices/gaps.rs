//! Remembers which Kafka consumers were told of a gap, and where they must resume.
//!
//! Kafka's logs have no gaps in the middle, and its only way to report missing offsets is OFFSET_OUT_OF_RANGE. After
//! that error, a consumer with `auto.offset.reset=earliest` would go back to the start of the partition, read up to the
//! gap again, and loop. Until the notified client resumes, its offset lookups therefore report that the partition starts
//! at the end of the gap. Other clients still get the events before the gap.
//!
//! Consumers on one host, or behind one proxy, often share a client id. Their connections tell them apart, except for
//! the offset lookups of a library that may use another connection than for its fetches. With
//! `kafka.gap_resets_per_connection`, those lookups get the real start. The client then reads up to the gap again, and
//! its fetches cross the gap without a second error.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use meridian_types::{Lane, Offset};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{ClientKey, ConnectionNotices, Notices};

/// How long a gap notice stays valid if its client does not resume.
const GAP_NOTICE_TTL: Duration = Duration::from_secs(30);
/// The same for a connection that has reached the gap again after its notice expired. The Java client prefetches the error,
/// and looks up the offset only in its next poll, so a slow application would otherwise loop.
const REPEATED_GAP_NOTICE_TTL: Duration = Duration::from_secs(10 * 60);
/// Maximum number of gap notices that a node remembers. If a client's notice is dropped, the client restarts from the
/// beginning of the partition and reaches the gap again.
const MAX_GAP_NOTICES: usize = 16 * 1024;

pub(super) type GapNoticeMap = HashMap<(ClientKey, Lane), GapNotice>;
/// The gaps that a connection was told of, by lane and resume offset. Each has the offset of the failed fetch, and whether
/// the client has since fetched an earlier one.
pub(super) type KnownGaps = BTreeMap<(Lane, Offset), (Offset, bool)>;

/// A fetch that got OFFSET_OUT_OF_RANGE because of a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReportedGap {
    pub lane: Lane,
    pub fetch_offset: Offset,
    /// The next available offset.
    pub resume_offset: Offset,
}

pub(super) struct GapNotice {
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

impl Notices {
    /// Returns the map that holds the client's gap notices, and the client's key in it.
    fn gap_notices(&self) -> (&Mutex<GapNoticeMap>, ClientKey) {
        match &self.connection.gap_notices {
            Some(notices) => (notices, ClientKey::default()),
            None => (&self.node_notices.gap_notices, self.client_key()),
        }
    }

    pub fn record_gap(&self, ReportedGap { lane, fetch_offset, resume_offset }: ReportedGap) {
        if let Some(known_gaps) = &self.connection.known_gaps {
            let mut known_gaps = known_gaps.lock();
            if known_gaps.len() >= MAX_GAP_NOTICES {
                known_gaps.clear();
            }
            known_gaps.insert((lane, resume_offset), (fetch_offset, false));
        }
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

    /// Records a fetch, and returns the gaps that it may cross: those that the client was told of, and then went back before.
    pub fn passable_gaps(&self, lane: Lane, fetch_offset: Offset) -> Vec<Range<Offset>> {
        let Some(known_gaps) = &self.connection.known_gaps else { return Vec::new() };
        let mut known_gaps = known_gaps.lock();
        let later_gaps = known_gaps.range_mut((lane, fetch_offset)..=(lane, Offset(u64::MAX)));
        let passable_gaps = later_gaps.filter_map(|((_, end), (start, has_rewound))| {
            *has_rewound |= fetch_offset < *start;
            has_rewound.then_some(*start..*end)
        });
        passable_gaps.collect()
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
}

#[cfg(test)]
mod tests {
    use super::super::tests_support::{LANE, connect};
    use super::*;
    use crate::client_library::ClientLibrary;

    fn gap_ending_at(resume_offset: u64) -> ReportedGap {
        ReportedGap { lane: LANE, fetch_offset: Offset(5), resume_offset: Offset(resume_offset) }
    }

    #[test]
    fn only_a_client_that_missed_its_notice_crosses_the_gap_after_a_reset() {
        for (library, per_connection, passable) in [
            (ClientLibrary::Other, true, vec![Offset(5)..Offset(7)]),
            (ClientLibrary::Other, false, vec![]),
            (ClientLibrary::Java, true, vec![]),
        ] {
            let node = Notices::default();
            let [consumer, other] = [(); 2].map(|()| node.for_connection(library, per_connection));
            consumer.record_gap(gap_ending_at(7));
            assert_eq!(
                consumer.passable_gaps(LANE, Offset(5)),
                [],
                "a consumer without a reset policy stays"
            );
            assert_eq!(other.passable_gaps(LANE, Offset(0)), []);
            assert_eq!(consumer.passable_gaps(LANE, Offset(0)), passable, "{library:?}");
            consumer.record_gap(ReportedGap { fetch_offset: Offset(8), ..gap_ending_at(9) });
            let gap_count = consumer.passable_gaps(LANE, Offset(0)).len();
            assert_eq!(gap_count, 2 * passable.len(), "a later gap does not replace an earlier one");
        }
    }

    #[test]
    fn consumers_that_share_a_client_id_get_their_own_gap_notices() {
        let node = Notices::default();
        for software_name in ["apache-kafka-java", "librdkafka", "confluent-kafka-python"] {
            let consumers = [(); 3].map(|()| connect(&node, software_name, "shared"));
            consumers[1].record_gap(gap_ending_at(7));
            consumers[2].record_gap(gap_ending_at(9));
            assert_eq!(connect(&node, "kgo", "shared").resume_offset(LANE), None);
            let starts = consumers.map(|consumer| consumer.resume_offset(LANE));
            assert_eq!(starts, [None, Some(Offset(7)), Some(Offset(9))]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_consumer_passes_a_gap_at_its_second_attempt() {
        let consumer = connect(&Notices::default(), "apache-kafka-java", "a");
        for expected_start in [None, Some(Offset(7))] {
            consumer.record_gap(gap_ending_at(7));
            tokio::time::advance(Duration::from_secs(300)).await;
            assert_eq!(consumer.resume_offset(LANE), expected_start);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn gap_notice_lasts_until_its_client_resumes_or_it_expires() {
        let node = Notices::default();
        let [notified, same_id, other_id] = ["a", "a", "b"].map(|id| connect(&node, "kgo", id));
        for (client, fetch_offset, remains) in [
            (&notified, 5, true),
            (&notified, 9, false),
            (&same_id, 7, false),
            (&other_id, 7, true),
            (&same_id, 9, true),
        ] {
            notified.record_gap(gap_ending_at(7));
            client.forget_passed_gaps([(LANE, Offset(fetch_offset))].into_iter());
            let expected = remains.then_some(Offset(7));
            let starts = [&other_id, &same_id, &notified].map(|client| client.resume_offset(LANE));
            assert_eq!(starts, [None, expected, expected], "after a fetch at {fetch_offset}");
        }
        tokio::time::advance(GAP_NOTICE_TTL).await;
        assert_eq!(notified.resume_offset(LANE), None);
    }
}
