//! The one match from a request's key to whoever answers it. Flows in: a request of a client that was let in. Flows out: the answer as it goes
//! over the wire. Decides nothing: which keys and versions there are is in `versions`.

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::ApiKey;
use kafka_protocol::protocol::{Decodable, Encodable};

use crate::bus::Caller;
use crate::messages::{Garbled, framed, garbled, read};
use crate::session::Session;
use crate::share_v2::{known_request, known_version, with_lease};
use crate::{fetch, groups, produce, produce_request, topics, transactions};

/// A request whose header was read.
#[derive(Debug)]
pub(crate) struct Request {
    /// What is asked.
    pub key: ApiKey,
    /// In which version.
    pub version: i16,
    /// What the client knows the answer by.
    pub correlation_id: i32,
    /// What follows the header.
    pub body: Bytes,
}

impl Request {
    /// What follows the header, as a message. It can be read once.
    ///
    /// # Errors
    /// It is no such message.
    pub fn read<M: Decodable>(&mut self) -> Result<M, Unanswered> {
        let body = known_request(self.key, self.version, std::mem::take(&mut self.body));
        let version = known_version(self.key, self.version);
        body.and_then(|body| read(body, version)).map_err(|why| self.unreadable(why))
    }

    /// An answer to it, as it goes over the wire.
    ///
    /// # Errors
    /// Its version has no room for what the answer says.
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

/// Why there is no answer, though one is due. Its connection cannot go on: the client would wait for ever.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unanswered {
    /// The client's mistake.
    #[error("cannot decode {key:?} request version {version}: {why}")]
    Request {
        /// What was asked.
        key: ApiKey,
        /// In which version.
        version: i16,
        /// What is wrong with it.
        why: Garbled,
    },
    /// A handler's mistake.
    #[error("cannot encode {key:?} response version {version}: {why}")]
    Answer {
        /// What was asked.
        key: ApiKey,
        /// In which version.
        version: i16,
        /// What is wrong with the answer.
        why: Garbled,
    },
}

macro_rules! handlers {
    ($($key:ident => $handler:path,)+) => {
        #[cfg(test)]
        const HANDLED: &[ApiKey] = &[ApiKey::Produce, ApiKey::ShareAcknowledge, $(ApiKey::$key,)+];

        /// Answers a request. None: its client wants no answer.
        ///
        /// # Errors
        /// See [`Unanswered`].
        pub(crate) async fn answer<C: Caller>(
            session: &Session<C>,
            mut request: Request,
        ) -> Result<Option<BytesMut>, Unanswered> {
            let version = request.version;
            // Each future has a place of its own: together they would be as large as the largest, for every request.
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
        // These come before anybody is let in, so the listener answers them itself.
        let first = [ApiKey::ApiVersions, ApiKey::SaslHandshake, ApiKey::SaslAuthenticate];
        let handled: BTreeSet<i16> = HANDLED.iter().chain(&first).map(|key| *key as i16).collect();
        let keys: BTreeSet<i16> = offered().api_keys.iter().map(|offer| offer.api_key).collect();
        assert_eq!(handled, keys);
    }
}
