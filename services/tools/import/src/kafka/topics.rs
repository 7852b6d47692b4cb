//! Lists Kafka's topics with their partition leaders and configuration.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::{BrokerId, DescribeConfigsRequest, MetadataRequest};

use super::{KafkaClient, check_error_code};
use crate::ImportError;
use crate::journal_entry::SourceTopic;
use crate::settings::BrokerAddress;

const TOPIC_RESOURCE_TYPE: i8 = 2;
/// The `config_source` of a setting that neither the topic nor the brokers override.
const CONFIG_SOURCE_DEFAULT: i8 = 5;

#[derive(Clone, Debug)]
pub(crate) struct KafkaTopic {
    pub source: SourceTopic,
    pub is_internal: bool,
    /// The leader of each partition, or `None` if it currently has none.
    pub partition_leaders: Vec<Option<BrokerId>>,
}

/// A topic's configuration, including the brokers' defaults.
pub(crate) type TopicConfig = BTreeMap<String, String>;

impl KafkaClient {
    /// Returns all topics that this user may see, by name. Requesting all topics never auto-creates one.
    pub async fn list_topics(&self) -> Result<BTreeMap<String, KafkaTopic>, ImportError> {
        let response = self.call_any_broker(4..=12, |_| MetadataRequest::default().with_topics(None)).await?;
        let brokers = response.brokers.iter().filter_map(|broker| {
            Some((
                broker.node_id,
                BrokerAddress { host: broker.host.to_string(), port: broker.port.try_into().ok()? },
            ))
        });
        let brokers: BTreeMap<BrokerId, BrokerAddress> = brokers.collect();
        if brokers.is_empty() {
            return Err(ImportError::Unreachable(
                "Kafka returned no brokers: it may still be starting".to_owned(),
            ));
        }
        *self.broker_addresses.lock() = brokers;
        let cluster = response.cluster_id.unwrap_or_default().to_string();
        let topics = response.topics.into_iter().filter_map(|mut topic| {
            let name = topic.name?.to_string();
            topic.partitions.sort_by_key(|partition| partition.partition_index);
            let partition_leaders = topic
                .partitions
                .iter()
                .map(|metadata| Some(metadata.leader_id).filter(|id| id.0 >= 0))
                .collect();
            let source = SourceTopic {
                kafka_cluster_id: cluster.clone(),
                topic: name.clone(),
                topic_id: topic.topic_id,
            };
            Some((name, KafkaTopic { source, is_internal: topic.is_internal, partition_leaders }))
        });
        Ok(topics.collect())
    }

    /// Returns a topic's configuration, and the names of the settings that override Kafka's defaults.
    pub async fn fetch_topic_config(
        &self,
        topic: &str,
    ) -> Result<(TopicConfig, BTreeSet<String>), ImportError> {
        let resource = DescribeConfigsResource::default()
            .with_resource_type(TOPIC_RESOURCE_TYPE)
            .with_resource_name(topic.to_owned().into())
            .with_configuration_keys(None);
        let request = |_| DescribeConfigsRequest::default().with_resources(vec![resource.clone()]);
        let (mut configs, mut overridden) = (TopicConfig::new(), BTreeSet::new());
        for result in self.call_any_broker(1..=4, request).await?.results {
            check_error_code(result.error_code, || format!("the configuration of topic {topic}"))?;
            let overrides =
                result.configs.iter().filter(|entry| entry.config_source != CONFIG_SOURCE_DEFAULT);
            overridden.extend(overrides.map(|entry| entry.name.to_string()));
            let config_entries = result.configs.into_iter();
            configs.extend(
                config_entries.filter_map(|entry| Some((entry.name.to_string(), entry.value?.to_string()))),
            );
        }
        Ok((configs, overridden))
    }
}
