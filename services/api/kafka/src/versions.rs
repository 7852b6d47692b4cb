//! The Kafka APIs and versions that the listener advertises. Clients use no others, so only fully supported versions
//! are listed.
//!
//! The oldest versions are those that Kafka 4 still supports. Versions that only add inter-broker features or the newer
//! transaction protocol are omitted.

use std::ops::RangeInclusive;

use kafka_protocol::messages::ApiKey;
use kafka_protocol::messages::api_versions_response::{ApiVersion, ApiVersionsResponse};

const SUPPORTED_APIS: &[(ApiKey, RangeInclusive<i16>)] = &[
    // Versions 0 to 2 use a legacy record format and are rejected. They are still advertised, because librdkafka
    // otherwise disables compression.
    (ApiKey::Produce, 0..=11),
    (ApiKey::Fetch, 4..=16),
    (ApiKey::ListOffsets, 1..=10),
    (ApiKey::Metadata, 0..=12),
    (ApiKey::OffsetCommit, 2..=9),
    (ApiKey::OffsetFetch, 1..=9),
    (ApiKey::FindCoordinator, 0..=4),
    (ApiKey::JoinGroup, 0..=9),
    (ApiKey::Heartbeat, 0..=4),
    (ApiKey::LeaveGroup, 0..=5),
    (ApiKey::SyncGroup, 0..=5),
    (ApiKey::DescribeGroups, 0..=5),
    (ApiKey::ListGroups, 0..=5),
    (ApiKey::SaslHandshake, 0..=1),
    (ApiKey::ApiVersions, 0..=4),
    (ApiKey::CreateTopics, 2..=7),
    (ApiKey::DeleteTopics, 1..=6),
    (ApiKey::DeleteRecords, 0..=2),
    (ApiKey::InitProducerId, 0..=4),
    (ApiKey::OffsetForLeaderEpoch, 2..=4),
    (ApiKey::AddPartitionsToTxn, 0..=3),
    (ApiKey::AddOffsetsToTxn, 0..=3),
    (ApiKey::EndTxn, 0..=3),
    (ApiKey::TxnOffsetCommit, 0..=3),
    (ApiKey::DescribeAcls, 1..=3),
    (ApiKey::CreateAcls, 1..=3),
    (ApiKey::DeleteAcls, 1..=3),
    (ApiKey::DescribeConfigs, 1..=4),
    (ApiKey::AlterConfigs, 0..=2),
    (ApiKey::DescribeLogDirs, 1..=4),
    (ApiKey::SaslAuthenticate, 0..=2),
    (ApiKey::CreatePartitions, 0..=3),
    (ApiKey::DeleteGroups, 0..=2),
    (ApiKey::IncrementalAlterConfigs, 0..=1),
    (ApiKey::ListPartitionReassignments, 0..=0),
    (ApiKey::OffsetDelete, 0..=0),
    (ApiKey::DescribeCluster, 0..=1),
    (ApiKey::DescribeProducers, 0..=0),
    (ApiKey::DescribeTransactions, 0..=0),
    (ApiKey::ListTransactions, 0..=1),
    (ApiKey::ConsumerGroupHeartbeat, 0..=1),
    (ApiKey::ConsumerGroupDescribe, 0..=1),
    (ApiKey::DescribeTopicPartitions, 0..=0),
    (ApiKey::ShareGroupHeartbeat, 1..=1),
    (ApiKey::ShareGroupDescribe, 1..=1),
    (ApiKey::ShareFetch, 1..=2),
    (ApiKey::ShareAcknowledge, 1..=2),
    (ApiKey::DescribeShareGroupOffsets, 0..=0),
    (ApiKey::AlterShareGroupOffsets, 0..=0),
    (ApiKey::DeleteShareGroupOffsets, 0..=0),
];

/// Returns the API key if the request is supported in this version.
pub(crate) fn find_supported_api(key: i16, version: i16) -> Option<ApiKey> {
    let api = SUPPORTED_APIS.iter().find(|(api_key, _)| *api_key as i16 == key)?;
    api.1.contains(&version).then_some(api.0)
}

/// Builds the ApiVersions response.
pub(crate) fn api_versions() -> ApiVersionsResponse {
    let to_api_version = |(key, versions): &(ApiKey, RangeInclusive<i16>)| {
        let api = ApiVersion::default().with_api_key(*key as i16);
        api.with_min_version(*versions.start()).with_max_version(*versions.end())
    };
    ApiVersionsResponse::default().with_api_keys(SUPPORTED_APIS.iter().map(to_api_version).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_advertised_version_is_decodable() {
        for (key, versions) in SUPPORTED_APIS {
            let decodable_versions = key.valid_versions();
            let has_custom_rejection = *key == ApiKey::Produce;
            assert!(*versions.start() >= decodable_versions.min || has_custom_rejection, "{key:?}");
            assert!(*versions.end() <= decodable_versions.max, "{key:?}");
        }
    }

    #[test]
    fn finds_only_advertised_versions() {
        assert_eq!(find_supported_api(ApiKey::Fetch as i16, 4), Some(ApiKey::Fetch));
        assert_eq!(
            [
                find_supported_api(ApiKey::Fetch as i16, 3),
                find_supported_api(ApiKey::WriteTxnMarkers as i16, 0),
                find_supported_api(-1, 0)
            ],
            [None; 3]
        );
    }
}
