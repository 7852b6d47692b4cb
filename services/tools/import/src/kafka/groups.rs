//! Lists Kafka's consumer groups and their committed offsets.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{BrokerId, DescribeGroupsRequest, ListGroupsRequest, OffsetFetchRequest};

use super::{KafkaClient, TopicPartition, check_error_code};
use crate::ImportError;
use crate::offset_map::KafkaOffset;

/// The number of groups queried concurrently, each over its own connection.
const MAX_CONCURRENT_GROUP_QUERIES: usize = 4;
/// The protocol type of Kafka's share groups. A share group has no positions to copy, so the import only reports the
/// group to the user.
const SHARE_GROUP_PROTOCOL_TYPE: &str = "share";

#[derive(Clone, Debug)]
pub(crate) struct KafkaGroup {
    pub name: String,
    pub is_share_group: bool,
    /// Whether the group has members. This is queried before `positions`, so if it is false, no member can have
    /// committed after the positions were read.
    pub has_members: bool,
    pub positions: BTreeMap<TopicPartition, CommittedOffset>,
}

#[derive(Clone, Debug)]
pub(crate) struct CommittedOffset {
    pub next_offset: KafkaOffset,
    /// The metadata that the consumer committed with the offset.
    pub metadata: String,
}

impl KafkaClient {
    /// Returns the selected groups. Each broker lists the groups that it coordinates.
    pub async fn fetch_groups(
        &self,
        is_selected: impl Fn(&str) -> bool,
    ) -> Result<Vec<KafkaGroup>, ImportError> {
        let brokers: Vec<BrokerId> = self.broker_addresses.lock().keys().copied().collect();
        let mut listed_groups = BTreeMap::new();
        for broker in brokers {
            let response = self.call(broker, 0..=4, |_| ListGroupsRequest::default()).await?;
            check_error_code(response.error_code, || "the list of groups".to_owned())?;
            // Skip Kafka Connect workers, which do not consume topics as a group.
            let is_consumer_group = |group: &ListedGroup| {
                matches!(group.protocol_type.as_str(), "" | "consumer" | SHARE_GROUP_PROTOCOL_TYPE)
            };
            let selected_groups = response
                .groups
                .into_iter()
                .filter(|group| is_consumer_group(group) && is_selected(&group.group_id));
            listed_groups.extend(selected_groups.map(|group| (group.group_id.to_string(), (broker, group))));
        }
        let requests: Vec<_> =
            listed_groups.into_values().map(|(broker, group)| self.describe_group(broker, group)).collect();
        stream::iter(requests).buffered(MAX_CONCURRENT_GROUP_QUERIES).try_collect().await
    }

    async fn describe_group(
        &self,
        broker: BrokerId,
        listed_group: ListedGroup,
    ) -> Result<KafkaGroup, ImportError> {
        let id = listed_group.group_id;
        let describe_group_id = || format!("group {}", id.as_str());
        let has_members = match listed_group.group_state.as_str() {
            // Before Kafka 2.6, ListGroups does not return a group's state, so describe the group to find out whether
            // it has members.
            "" => {
                let request = |_| DescribeGroupsRequest::default().with_groups(vec![id.clone()]);
                let described_groups = self.call(broker, 0..=5, request).await?.groups;
                described_groups
                    .iter()
                    .try_for_each(|group| check_error_code(group.error_code, describe_group_id))?;
                described_groups.iter().any(|group| !group.members.is_empty())
            }
            state => !matches!(state, "Empty" | "Dead"),
        };
        if listed_group.protocol_type.as_str() == SHARE_GROUP_PROTOCOL_TYPE {
            return Ok(KafkaGroup {
                name: id.to_string(),
                is_share_group: true,
                has_members,
                positions: BTreeMap::new(),
            });
        }
        let request = |_| OffsetFetchRequest::default().with_group_id(id.clone()).with_topics(None);
        let response = self.call(broker, 2..=7, request).await?;
        check_error_code(response.error_code, describe_group_id)?;
        let mut positions = BTreeMap::new();
        for topic in response.topics {
            for partition in topic.partitions {
                let Some(next_offset) = KafkaOffset::from_wire(partition.committed_offset) else { continue };
                let metadata = partition.metadata.unwrap_or_default().to_string();
                positions.insert(
                    TopicPartition::new(&topic.name, partition.partition_index),
                    CommittedOffset { next_offset, metadata },
                );
            }
        }
        Ok(KafkaGroup { name: id.to_string(), is_share_group: false, has_members, positions })
    }
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use kafka_protocol::messages::api_versions_response::ApiVersion;
    use kafka_protocol::messages::{
        ApiKey, ApiVersionsResponse, GroupId, ListGroupsResponse, OffsetFetchResponse, ResponseHeader,
    };
    use kafka_protocol::protocol::{Encodable as _, decode_request_header_from_buffer};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::KafkaSettings;

    /// The mock's groups as (id, protocol type, state).
    const GROUPS: [(&str, &str, &str); 4] = [
        ("billing", "consumer", "Stable"),
        ("connect", "connect", "Stable"),
        ("idle", SHARE_GROUP_PROTOCOL_TYPE, "Empty"),
        ("workers", SHARE_GROUP_PROTOCOL_TYPE, "Stable"),
    ];

    /// Serves a mock broker that has `GROUPS` and no committed offsets.
    async fn serve_mock_broker(mut stream: TcpStream) {
        while let Ok(length) = stream.read_u32().await {
            let mut request = vec![0; length as usize];
            stream.read_exact(&mut request).await.unwrap();
            let mut request = Bytes::from(request);
            let header = decode_request_header_from_buffer(&mut request).unwrap();
            let (key, version) =
                (ApiKey::try_from(header.request_api_key).unwrap(), header.request_api_version);
            let mut response = BytesMut::new();
            let response_header = ResponseHeader::default().with_correlation_id(header.correlation_id);
            response_header.encode(&mut response, key.response_header_version(version)).unwrap();
            let encode_result = match key {
                ApiKey::ApiVersions => {
                    let build_api_version =
                        |key| ApiVersion::default().with_api_key(key as i16).with_max_version(7);
                    let supported_apis = [ApiKey::ListGroups, ApiKey::OffsetFetch].map(build_api_version);
                    ApiVersionsResponse::default()
                        .with_api_keys(supported_apis.into())
                        .encode(&mut response, version)
                }
                ApiKey::ListGroups => {
                    let groups = GROUPS.map(|(id, kind, state)| {
                        let group = ListedGroup::default().with_group_id(GroupId(id.into()));
                        group.with_protocol_type(kind.into()).with_group_state(state.into())
                    });
                    ListGroupsResponse::default().with_groups(groups.into()).encode(&mut response, version)
                }
                _ => {
                    assert!(request.windows(7).any(|id| id == b"billing"), "only it can have positions");
                    OffsetFetchResponse::default().encode(&mut response, version)
                }
            };
            encode_result.unwrap();
            stream.write_u32(response.len().try_into().unwrap()).await.unwrap();
            stream.write_all(&response).await.unwrap();
        }
    }

    #[tokio::test]
    async fn lists_share_groups_without_fetching_offsets() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve_mock_broker(stream));
            }
        });
        let kafka = KafkaClient::new(KafkaSettings::read(Some(&address), None).unwrap());
        kafka.broker_addresses.lock().insert(BrokerId(1), kafka.settings.bootstrap_servers[0].clone());
        let groups = kafka.fetch_groups(|_| true).await.unwrap();
        let groups: Vec<_> = groups
            .iter()
            .map(|group| (group.name.as_str(), group.is_share_group, group.has_members))
            .collect();
        assert_eq!(groups, [("billing", false, true), ("idle", true, false), ("workers", true, true)]);
    }
}
