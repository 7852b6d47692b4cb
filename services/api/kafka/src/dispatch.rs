//! Routes each authenticated request to its handler by API key, and encodes the response. The supported keys and
//! versions are listed in `versions`.

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::ApiKey;
use kafka_protocol::protocol::{Decodable, Encodable};

use crate::bus::Caller;
use crate::messages::{Garbled, framed, garbled, read};
use crate::session::Session;
use crate::share_v2::{known_request, known_version, with_lease};
use crate::{fetch, groups, produce, produce_request, topics, transactions};

/// A request whose header has been decoded.
#[derive(Debug)]
pub(crate) struct Request {
    pub key: ApiKey,
    pub version: i16,
    /// Echoed in the response, so that the client can match it to the request.
    pub correlation_id: i32,
    /// The bytes after the header.
    pub body: Bytes,
}

impl Request {
    /// Decodes the body. This consumes the body, so it works only once.
    ///
    /// # Errors
    /// The body is not a valid `M`.
    pub fn read<M: Decodable>(&mut self) -> Result<M, Unanswered> {
        let body = known_request(self.key, self.version, std::mem::take(&mut self.body));
        let version = known_version(self.key, self.version);
        body.and_then(|body| read(body, version)).map_err(|why| self.unreadable(why))
    }

    /// Encodes a response to this request as a frame.
    ///
    /// # Errors
    /// The request's version cannot represent the response.
    pub fn framed(&self, answer: &impl Encodable) -> Result<BytesMut, Unanswered> {
        let version = known_version(self.key, self.version);
        framed(self.key, version, self.correlation_id, answer).map_err(|why| self.unsendable(why))
    }

    fn unsendable(&self, why: Garbled) -> Unanswered {
        Unanswered::Answer { key: self.key, version: self.version, why }
    }

    fn unreadable(&self, why: Garbled) -> Unanswered {
        Unanswered::Request { key: self.key, version: self.version, why }
    }
}

/// A failure to produce a response. The connection must be closed, or the client would wait forever.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unanswered {
    /// The client sent a malformed request.
    #[error("cannot decode {key:?} request version {version}: {why}")]
    Request {
        key: ApiKey,
        version: i16,
        why: Garbled,
    },
    /// A handler built a response that cannot be encoded.
    #[error("cannot encode {key:?} response version {version}: {why}")]
    Answer {
        key: ApiKey,
        version: i16,
        why: Garbled,
    },
}

macro_rules! handlers {
    ($($key:ident => $handler:path,)+) => {
        #[cfg(test)]
        const HANDLED: &[ApiKey] = &[ApiKey::Produce, ApiKey::ShareAcknowledge, $(ApiKey::$key,)+];

        /// Handles a request. Returns `None` if the client expects no response.
        ///
        /// # Errors
        /// See [`DispatchError`].
        pub(crate) async fn answer<C: Caller>(
            session: &Session<C>,
            mut request: Request,
        ) -> Result<Option<BytesMut>, Unanswered> {
            let version = request.version;
            // Box each handler's future. Otherwise every request would allocate as much as the largest one needs.
            match request.key {
                ApiKey::Produce => {
                    let body = std::mem::take(&mut request.body);
                    let events =
                        produce_request::read(body, version).map_err(|why| request.unreadable(why))?;
                    let response = Box::pin(produce::produce(session, version, events)).await;
                    response.map(|response| request.framed(&response)).transpose()
                }
                ApiKey::ShareAcknowledge => {
                    let asked = request.read()?;
                    let (response, lease_ms) = Box::pin(groups::share_acknowledge(session, asked)).await;
                    let answer = with_lease(version, request.framed(&response)?, lease_ms);
                    answer.map(Some).map_err(|why| request.unsendable(why))
                }
                $(ApiKey::$key => {
                    let asked = request.read()?;
                    let response = Box::pin($handler(session, version, asked)).await;
                    request.framed(&response).map(Some)
                })+
                _ => Err(request.unreadable(garbled("this API is not supported"))),
            }
        }
    };
}

handlers! {
    Fetch => fetch::fetch,
    InitProducerId => produce::init_producer_id,
    AddPartitionsToTxn => transactions::add_partitions,
    AddOffsetsToTxn => transactions::add_offsets,
    TxnOffsetCommit => groups::txn_offset_commit,
    EndTxn => transactions::end,
    ListTransactions => transactions::list_transactions,
    DescribeTransactions => transactions::describe_transactions,
    Metadata => topics::metadata::metadata,
    DescribeCluster => topics::metadata::describe_cluster,
    DescribeTopicPartitions => topics::metadata::describe_topic_partitions,
    ListPartitionReassignments => topics::metadata::list_partition_reassignments,
    ListOffsets => topics::offsets::list_offsets,
    OffsetForLeaderEpoch => topics::offsets::offset_for_leader_epoch,
    DescribeProducers => topics::producers::describe_producers,
    DescribeLogDirs => topics::log_dirs::describe_log_dirs,
    CreateTopics => topics::admin::create_topics,
    DeleteTopics => topics::admin::delete_topics,
    CreatePartitions => topics::admin::create_partitions,
    DeleteRecords => topics::admin::delete_records,
    DescribeConfigs => topics::configs::describe_configs,
    AlterConfigs => topics::configs::alter_configs,
    IncrementalAlterConfigs => topics::configs::incremental_alter_configs,
    DescribeAcls => topics::acls::describe_acls,
    CreateAcls => topics::acls::create_acls,
    DeleteAcls => topics::acls::delete_acls,
    FindCoordinator => groups::find_coordinator,
    JoinGroup => groups::join_group,
    SyncGroup => groups::sync_group,
    Heartbeat => groups::heartbeat,
    LeaveGroup => groups::leave_group,
    OffsetCommit => groups::offset_commit,
    OffsetFetch => groups::offset_fetch,
    OffsetDelete => groups::offset_delete,
    ListGroups => groups::list_groups,
    DescribeGroups => groups::describe_groups,
    DeleteGroups => groups::delete_groups,
    ConsumerGroupHeartbeat => groups::consumer_group_heartbeat,
    ConsumerGroupDescribe => groups::consumer_group_describe,
    ShareGroupHeartbeat => groups::share_group_heartbeat,
    ShareGroupDescribe => groups::share_group_describe,
    ShareFetch => groups::share_fetch,
    DescribeShareGroupOffsets => groups::describe_share_group_offsets,
    AlterShareGroupOffsets => groups::alter_share_group_offsets,
    DeleteShareGroupOffsets => groups::delete_share_group_offsets,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::versions::offered;

    #[test]
    fn what_is_offered_is_answered_and_nothing_else() {
        // The listener handles these itself, because they precede authentication.
        let first = [ApiKey::ApiVersions, ApiKey::SaslHandshake, ApiKey::SaslAuthenticate];
        let handled: BTreeSet<i16> = HANDLED.iter().chain(&first).map(|key| *key as i16).collect();
        let keys: BTreeSet<i16> = offered().api_keys.iter().map(|offer| offer.api_key).collect();
        assert_eq!(handled, keys);
    }
}
