//! Routes each authenticated request to its handler by API key, and encodes the response. The supported keys and
//! versions are listed in `versions`.

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::ApiKey;
use kafka_protocol::protocol::{Decodable, Encodable};

use crate::backend::Caller;
use crate::messages::{CodecError, codec_error, decode_message, encode_response};
use crate::session::Session;
use crate::{fetch, groups, produce, produce_request, topics, transactions};

/// A request whose header has been decoded.
#[derive(Debug)]
pub(crate) struct Request {
    pub api_key: ApiKey,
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
    pub fn decode<M: Decodable>(&mut self) -> Result<M, DispatchError> {
        decode_message(std::mem::take(&mut self.body), self.version)
            .map_err(|reason| self.decoding_error(reason))
    }

    /// Encodes a response to this request as a frame.
    ///
    /// # Errors
    /// The request's version cannot represent the response.
    pub fn encode_response(&self, response: &impl Encodable) -> Result<BytesMut, DispatchError> {
        encode_response(self.api_key, self.version, self.correlation_id, response)
            .map_err(|reason| self.encoding_error(reason))
    }

    pub fn encoding_error(&self, reason: CodecError) -> DispatchError {
        DispatchError::Encode { api_key: self.api_key, version: self.version, reason }
    }

    pub fn decoding_error(&self, reason: CodecError) -> DispatchError {
        DispatchError::Decode { api_key: self.api_key, version: self.version, reason }
    }
}

/// A failure to produce a response. The connection must be closed, or the client would wait forever.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DispatchError {
    /// The client sent a malformed request.
    #[error("cannot decode {api_key:?} request version {version}: {reason}")]
    Decode { api_key: ApiKey, version: i16, reason: CodecError },
    /// A handler built a response that cannot be encoded.
    #[error("cannot encode {api_key:?} response version {version}: {reason}")]
    Encode { api_key: ApiKey, version: i16, reason: CodecError },
    /// The client should use another region.
    #[error(
        "this region is cut off from the tenant's other regions or has no quorum, so the client must use another region"
    )]
    CutOff,
}

macro_rules! handlers {
    ($($key:ident => $handler:path,)+) => {
        #[cfg(test)]
        const HANDLED: &[ApiKey] = &[ApiKey::Produce, ApiKey::Fetch, ApiKey::ShareAcknowledge, $(ApiKey::$key,)+];

        /// Handles a request and returns the response in chunks, or `None` if the client expects no response.
        ///
        /// # Errors
        /// The request cannot be decoded, or its response cannot be encoded.
        pub(crate) async fn answer<C: Caller>(
            session: &Session<C>,
            mut request: Request,
        ) -> Result<Option<Vec<Bytes>>, DispatchError> {
            let version = request.version;
            // Box each handler's future. Otherwise every request would allocate as much as the largest one needs.
            let response = match request.api_key {
                ApiKey::Fetch => {
                    let decoded = request.decode()?;
                    let response = Box::pin(fetch::fetch(session, version, decoded)).await;
                    let chunks = response.encode(version, request.correlation_id);
                    return chunks.map(Some).map_err(|error| request.encoding_error(error));
                }
                ApiKey::Produce => {
                    let body = std::mem::take(&mut request.body);
                    let events =
                        produce_request::decode_produce_request(body, version).map_err(|error| request.decoding_error(error))?;
                    let response = Box::pin(produce::produce(session, version, events)).await;
                    response.map(|response| request.encode_response(&response)).transpose()
                }
                $(ApiKey::$key => {
                    let decoded = request.decode()?;
                    let response = Box::pin($handler(session, version, decoded)).await;
                    request.encode_response(&response).map(Some)
                })+
                _ => Err(request.decoding_error(codec_error("this API is not supported"))),
            };
            Ok(response?.map(|bytes| vec![bytes.freeze()]))
        }
    };
}

handlers! {
    InitProducerId => produce::init_producer_id,
    AddPartitionsToTxn => transactions::add_partitions_to_txn,
    AddOffsetsToTxn => transactions::add_offsets_to_txn,
    TxnOffsetCommit => groups::txn_offset_commit,
    EndTxn => transactions::end_txn,
    ListTransactions => transactions::list_transactions,
    DescribeTransactions => transactions::describe_transactions,
    Metadata => topics::metadata::handle_metadata,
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
    ShareAcknowledge => groups::share_acknowledge,
    DescribeShareGroupOffsets => groups::describe_share_group_offsets,
    AlterShareGroupOffsets => groups::alter_share_group_offsets,
    DeleteShareGroupOffsets => groups::delete_share_group_offsets,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::versions::api_versions;

    #[test]
    fn handles_exactly_the_advertised_apis() {
        // The listener handles these APIs itself, because they precede authentication.
        let pre_auth_apis = [ApiKey::ApiVersions, ApiKey::SaslHandshake, ApiKey::SaslAuthenticate];
        let handled_keys: BTreeSet<i16> =
            HANDLED.iter().chain(&pre_auth_apis).map(|key| *key as i16).collect();
        let advertised_keys: BTreeSet<i16> = api_versions().api_keys.iter().map(|api| api.api_key).collect();
        assert_eq!(handled_keys, advertised_keys);
    }
}
