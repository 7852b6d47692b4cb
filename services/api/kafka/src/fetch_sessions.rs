//! Kafka's incremental fetch sessions (KIP-227): a client lists its partitions once, and later requests and responses
//! carry only changes.
//!
//! Sessions are stored per connection. A client keeps one session per node, and starts a new session if the node does
//! not recognise the old one. That happens after a reconnect, or when two clients share a connection.

use std::collections::BTreeMap;
use std::sync::Arc;

use kafka_protocol::ResponseError;
use meridian_types::limits::NAME_BYTES;
use uuid::Uuid;

use crate::fetch_response::PartitionResponse;

/// Maximum partitions in a fetch session. A client with more, or with an over-long topic name, fetches without a
/// session.
const MAX_SESSION_PARTITIONS: usize = 5_000;

/// Epoch of a request that starts a session.
const INITIAL_SESSION_EPOCH: i32 = 0;
/// Epoch of a sessionless request. It also closes the session that the request names.
const SESSIONLESS_EPOCH: i32 = -1;

/// How a request identifies a topic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TopicRef {
    Name(Arc<str>),
    /// A topic id, used from Fetch version 13.
    Id(Uuid),
}

/// A topic and partition as identified in a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartitionKey {
    pub topic: TopicRef,
    pub partition: i32,
}

/// Fetch parameters of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PartitionFetchParams {
    pub offset: i64,
    pub max_bytes: i32,
    /// The partition leader epoch that the client knows, or -1 if it sent none.
    pub leader_epoch: i32,
}

/// The session-related fields of a Fetch request.
#[derive(Clone, Debug, Default)]
pub(crate) struct FetchSessionRequest {
    pub session_id: i32,
    pub epoch: i32,
    /// Whether topics are identified by id.
    pub uses_topic_ids: bool,
    pub partition_fetches: Vec<(PartitionKey, PartitionFetchParams)>,
    pub forgotten_partitions: Vec<PartitionKey>,
}

/// A fetch between [`FetchSessions::start_fetch`] and [`FetchSessions::finish_fetch`].
#[derive(Debug)]
pub(crate) struct PendingFetch {
    kind: FetchKind,
    uses_topic_ids: bool,
    /// All partitions to read, in the order in which they are served.
    pub partition_fetches: Vec<(PartitionKey, PartitionFetchParams)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FetchKind {
    Sessionless,
    Full,
    /// A fetch within an existing session. `epoch` is the session's epoch when the fetch started. A different epoch at
    /// the end means that the client has sent another request.
    Incremental {
        id: i32,
        epoch: i32,
    },
}

/// The partitions to include in a response.
pub(crate) type PartitionResponses = Vec<(PartitionKey, PartitionResponse)>;

/// The fetch sessions of a connection. Only the newest is kept.
#[derive(Debug, Default)]
pub(crate) struct FetchSessions(Option<FetchSession>);

#[derive(Debug)]
struct FetchSession {
    id: i32,
    /// Epoch expected in the next request.
    epoch: i32,
    uses_topic_ids: bool,
    partitions: BTreeMap<PartitionKey, CachedPartition>,
    next_serve_order: u64,
}

#[derive(Debug)]
struct CachedPartition {
    params: PartitionFetchParams,
    /// Partitions with lower values are served first.
    serve_order: u64,
    /// Log start offset and high watermark last sent to the client.
    reported_offset_range: Option<(i64, i64)>,
}

impl FetchSessions {
    /// Applies a request to its session and returns the partitions to read.
    ///
    /// # Errors
    /// The Kafka error to return to the client, which then starts a new session.
    pub fn start_fetch(&mut self, request: FetchSessionRequest) -> Result<PendingFetch, ResponseError> {
        let FetchSessionRequest {
            session_id,
            epoch,
            uses_topic_ids,
            partition_fetches,
            forgotten_partitions,
        } = request;
        if epoch == INITIAL_SESSION_EPOCH || epoch == SESSIONLESS_EPOCH {
            self.0.take_if(|active_session| active_session.id == session_id);
            let kind = if epoch == INITIAL_SESSION_EPOCH { FetchKind::Full } else { FetchKind::Sessionless };
            return Ok(PendingFetch { kind, uses_topic_ids, partition_fetches });
        }
        let active_session = self.0.as_mut().filter(|active_session| active_session.id == session_id);
        let active_session = active_session.ok_or(ResponseError::FetchSessionIdNotFound)?;
        if active_session.epoch != epoch {
            return Err(ResponseError::InvalidFetchSessionEpoch);
        }
        if active_session.uses_topic_ids != uses_topic_ids {
            return Err(ResponseError::FetchSessionTopicIdError);
        }
        active_session.epoch = epoch.checked_add(1).unwrap_or(INITIAL_SESSION_EPOCH + 1);
        for (key, params) in partition_fetches {
            active_session.upsert(key, params);
        }
        for key in &forgotten_partitions {
            active_session.partitions.remove(key);
        }
        let partition_fetches = active_session.fetches_in_serve_order();
        let kind = FetchKind::Incremental { id: active_session.id, epoch: active_session.epoch };
        self.0.take_if(|active_session| {
            active_session.partitions.is_empty() || !can_cache_partitions(active_session.partitions.keys())
        });
        // A response without a session id tells the client that its session is closed.
        let kind = if self.0.is_some() { kind } else { FetchKind::Sessionless };
        Ok(PendingFetch { kind, uses_topic_ids, partition_fetches })
    }

    /// Returns the session id and the partitions to send, omitting unchanged ones. `responses` has one entry per
    /// fetched partition. `new_id` must be positive, and is used if the fetch starts a session.
    ///
    /// # Errors
    /// INVALID_FETCH_SESSION_EPOCH if the client has sent another request meanwhile.
    pub fn finish_fetch(
        &mut self,
        pending_fetch: PendingFetch,
        responses: Vec<PartitionResponse>,
        new_id: i32,
    ) -> Result<(i32, PartitionResponses), ResponseError> {
        let PendingFetch { kind, uses_topic_ids, partition_fetches } = pending_fetch;
        debug_assert_eq!(responses.len(), partition_fetches.len(), "each fetched partition has one response");
        let active_session = match kind {
            FetchKind::Sessionless => None,
            FetchKind::Full => {
                let mut active_session = FetchSession {
                    id: new_id,
                    epoch: INITIAL_SESSION_EPOCH + 1,
                    uses_topic_ids,
                    partitions: BTreeMap::new(),
                    next_serve_order: 0,
                };
                // Insert all partitions in request order first. Partitions that returned data are moved to the back
                // afterwards.
                partition_fetches
                    .iter()
                    .for_each(|(key, params)| active_session.upsert(key.clone(), *params));
                Some(self.0.insert(active_session))
            }
            FetchKind::Incremental { id, epoch } => {
                let active_session = self
                    .0
                    .as_mut()
                    .filter(|active_session| active_session.id == id && active_session.epoch == epoch);
                Some(active_session.ok_or(ResponseError::InvalidFetchSessionEpoch)?)
            }
        };
        let responses = partition_fetches.into_iter().zip(responses);
        let Some(active_session) = active_session else {
            return Ok((0, responses.map(|((key, _), response)| (key, response)).collect()));
        };
        let mut included_partitions = Vec::new();
        for ((key, _), response) in responses {
            // A fetch that opens a session returns every partition, changed or not.
            if active_session.record_response(&key, &response) || kind == FetchKind::Full {
                included_partitions.push((key, response));
            }
        }
        let id = active_session.id;
        let is_cached = self
            .0
            .take_if(|active_session| !can_cache_partitions(active_session.partitions.keys()))
            .is_none();
        Ok((if is_cached { id } else { 0 }, included_partitions))
    }
}

/// Returns whether a fetch session may cache these partitions: their count and their topic name lengths must be within
/// the limits.
fn can_cache_partitions<'a>(mut keys: impl ExactSizeIterator<Item = &'a PartitionKey>) -> bool {
    let has_valid_name_length =
        |key: &PartitionKey| !matches!(&key.topic, TopicRef::Name(name) if name.len() > NAME_BYTES);
    keys.len() <= MAX_SESSION_PARTITIONS && keys.all(has_valid_name_length)
}

impl FetchSession {
    fn upsert(&mut self, key: PartitionKey, params: PartitionFetchParams) {
        let new_serve_order = self.next_serve_order;
        let cached_partition = self.partitions.entry(key).or_insert(CachedPartition {
            params,
            serve_order: new_serve_order,
            reported_offset_range: None,
        });
        if cached_partition.serve_order == new_serve_order {
            self.next_serve_order += 1;
        }
        cached_partition.params = params;
    }

    fn fetches_in_serve_order(&self) -> Vec<(PartitionKey, PartitionFetchParams)> {
        let mut cached_partition: Vec<_> = self.partitions.iter().collect();
        cached_partition.sort_unstable_by_key(|(_, cached_partition)| cached_partition.serve_order);
        cached_partition
            .into_iter()
            .map(|(key, cached_partition)| (key.clone(), cached_partition.params))
            .collect()
    }

    /// Records a partition's response. Returns whether it must be sent because it has data, an error, a redirect or
    /// changed offsets.
    fn record_response(&mut self, key: &PartitionKey, response: &PartitionResponse) -> bool {
        let PartitionResponse { data, records } = response;
        let Some(cached_partition) = self.partitions.get_mut(key) else { return true };
        let has_error = data.error_code != 0;
        let has_batches = !records.batches.is_empty();
        if has_batches {
            // Move the partition to the back, so that a busy one cannot starve the others.
            cached_partition.serve_order = self.next_serve_order;
            self.next_serve_order += 1;
        }
        // Recovery from an error also counts as a change.
        let current_offset_range = (!has_error).then_some((data.log_start_offset, data.high_watermark));
        let previous_range =
            std::mem::replace(&mut cached_partition.reported_offset_range, current_offset_range);
        has_error
            || has_batches
            || data.preferred_read_replica.0 >= 0
            || previous_range != current_offset_range
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kafka_protocol::messages::fetch_response::PartitionData;

    use super::*;
    use crate::fetch_response::PartitionRecords;

    fn partition_key(name: &str, partition: i32) -> PartitionKey {
        PartitionKey { topic: TopicRef::Name(name.into()), partition }
    }

    fn fetch_params(offset: i64) -> PartitionFetchParams {
        PartitionFetchParams { offset, max_bytes: 1 << 20, leader_epoch: -1 }
    }

    fn session_request(session_id: i32, epoch: i32, partitions: &[(i32, i64)]) -> FetchSessionRequest {
        let fetches = partitions
            .iter()
            .map(|&(partition, offset)| (partition_key("orders", partition), fetch_params(offset)));
        FetchSessionRequest {
            session_id,
            epoch,
            partition_fetches: fetches.collect(),
            ..FetchSessionRequest::default()
        }
    }

    /// Builds response data with the given high watermark and record bytes.
    fn partition_data(high_watermark: i64, events: &'static str) -> PartitionResponse {
        let batches = Vec::from_iter((!events.is_empty()).then_some(Bytes::from_static(events.as_bytes())));
        let data = PartitionData::default().with_log_start_offset(0).with_high_watermark(high_watermark);
        PartitionResponse { data, records: PartitionRecords { batches, leader_epoch: 0 } }
    }

    fn partitions<T>(keys: &[(PartitionKey, T)]) -> Vec<i32> {
        keys.iter().map(|(key, _)| key.partition).collect()
    }

    /// Opens session 7 with these partitions, each of which ends at offset 5.
    fn open_session(partitions: &[(i32, i64)]) -> FetchSessions {
        let mut sessions = FetchSessions::default();
        let pending_fetch =
            sessions.start_fetch(session_request(0, INITIAL_SESSION_EPOCH, partitions)).unwrap();
        let responses = vec![partition_data(5, ""); partitions.len()];
        let (id, included_partitions) = sessions.finish_fetch(pending_fetch, responses, 7).unwrap();
        assert_eq!(
            (id, included_partitions.len()),
            (7, partitions.len()),
            "a full request is answered in full"
        );
        sessions
    }

    #[test]
    fn incremental_fetch_carries_only_changes() {
        let mut sessions = open_session(&[(0, 5), (1, 5), (2, 5)]);
        let pending_fetch = sessions.start_fetch(session_request(7, 1, &[])).unwrap();
        assert_eq!(
            pending_fetch.partition_fetches,
            session_request(0, 0, &[(0, 5), (1, 5), (2, 5)]).partition_fetches
        );
        let (id, included_partitions) = sessions
            .finish_fetch(
                pending_fetch,
                vec![partition_data(5, ""), partition_data(6, "e"), partition_data(5, "")],
                0,
            )
            .unwrap();
        assert_eq!((id, partitions(&included_partitions)), (7, vec![1]));

        // The partition that returned data is now served after the others.
        let pending_fetch = sessions.start_fetch(session_request(7, 2, &[(1, 6), (3, 0)])).unwrap();
        assert_eq!(
            pending_fetch.partition_fetches,
            session_request(0, 0, &[(0, 5), (2, 5), (1, 6), (3, 0)]).partition_fetches
        );
        let responses =
            vec![partition_data(5, ""), partition_data(5, ""), partition_data(6, ""), partition_data(0, "")];
        let (_, included_partitions) = sessions.finish_fetch(pending_fetch, responses, 0).unwrap();
        assert_eq!(partitions(&included_partitions), [3], "a new partition is reported once");

        let forgotten_partitions = vec![partition_key("orders", 0), partition_key("orders", 1)];
        let pending_fetch = sessions
            .start_fetch(FetchSessionRequest { forgotten_partitions, ..session_request(7, 3, &[]) })
            .unwrap();
        assert_eq!(partitions(&pending_fetch.partition_fetches), [2, 3]);
    }

    #[test]
    fn reports_every_error_and_the_recovery() {
        let mut sessions = open_session(&[(0, 5)]);
        let mut count_response_partitions = |epoch, response| {
            let pending_fetch = sessions.start_fetch(session_request(7, epoch, &[])).unwrap();
            sessions.finish_fetch(pending_fetch, vec![response], 0).unwrap().1.len()
        };
        let error_data = || {
            let mut response = partition_data(-1, "");
            response.data.error_code = 6;
            response
        };
        assert_eq!(
            [count_response_partitions(1, error_data()), count_response_partitions(2, error_data())],
            [1, 1]
        );
        assert_eq!(
            [
                count_response_partitions(3, partition_data(5, "")),
                count_response_partitions(4, partition_data(5, ""))
            ],
            [1, 0]
        );
    }

    #[test]
    fn rejects_out_of_sequence_requests() {
        let mut sessions = open_session(&[(0, 5)]);
        let mut start_error = |request| sessions.start_fetch(request).err();
        assert_eq!(start_error(session_request(8, 1, &[])), Some(ResponseError::FetchSessionIdNotFound));
        assert_eq!(start_error(session_request(7, 2, &[])), Some(ResponseError::InvalidFetchSessionEpoch));
        let uses_topic_ids = FetchSessionRequest { uses_topic_ids: true, ..session_request(7, 1, &[]) };
        assert_eq!(start_error(uses_topic_ids), Some(ResponseError::FetchSessionTopicIdError));

        let slow_fetch = sessions.start_fetch(session_request(7, 1, &[])).unwrap();
        let overtaking_fetch = sessions.start_fetch(session_request(7, 2, &[])).unwrap();
        let late_result = sessions.finish_fetch(slow_fetch, vec![partition_data(5, "")], 0);
        assert_eq!(late_result.err(), Some(ResponseError::InvalidFetchSessionEpoch));
        assert!(sessions.finish_fetch(overtaking_fetch, vec![partition_data(5, "")], 0).is_ok());
    }

    #[test]
    fn closes_session_on_final_epoch_or_when_empty() {
        let mut sessions = open_session(&[(0, 5)]);
        let pending_fetch = sessions.start_fetch(session_request(7, SESSIONLESS_EPOCH, &[(0, 5)])).unwrap();
        let (id, included_partitions) =
            sessions.finish_fetch(pending_fetch, vec![partition_data(5, "")], 9).unwrap();
        assert_eq!(
            (id, partitions(&included_partitions)),
            (0, vec![0]),
            "all requested partitions are included"
        );
        assert!(sessions.0.is_none());

        let mut sessions = open_session(&[(0, 5)]);
        let pending_fetch = sessions
            .start_fetch(FetchSessionRequest {
                forgotten_partitions: vec![partition_key("orders", 0)],
                ..session_request(7, 1, &[])
            })
            .unwrap();
        assert!(pending_fetch.partition_fetches.is_empty() && sessions.0.is_none());
        assert_eq!(sessions.finish_fetch(pending_fetch, Vec::new(), 9).unwrap().0, 0);
    }

    #[test]
    fn does_not_cache_oversized_session() {
        let too_many_partitions: Vec<_> =
            (0..=MAX_SESSION_PARTITIONS as i32).map(|partition| (partition, 0)).collect();
        let long_name_key = partition_key(&"x".repeat(NAME_BYTES + 1), 0);
        for fetches in [
            session_request(0, 0, &too_many_partitions).partition_fetches,
            vec![(long_name_key, fetch_params(0))],
        ] {
            let mut sessions = FetchSessions::default();
            let pending_fetch = sessions
                .start_fetch(FetchSessionRequest {
                    partition_fetches: fetches.clone(),
                    ..FetchSessionRequest::default()
                })
                .unwrap();
            let (id, included_partitions) =
                sessions.finish_fetch(pending_fetch, vec![partition_data(0, ""); fetches.len()], 7).unwrap();
            assert_eq!((id, included_partitions.len()), (0, fetches.len()));
            assert!(sessions.0.is_none());
        }
        let mut sessions = open_session(&too_many_partitions[1..]);
        let pending_fetch = sessions.start_fetch(session_request(7, 1, &too_many_partitions[..1])).unwrap();
        assert_eq!(
            pending_fetch.partition_fetches.len(),
            too_many_partitions.len(),
            "it is served once more"
        );
        assert!(sessions.0.is_none());
    }
}
