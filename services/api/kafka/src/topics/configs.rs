//! Handles DescribeConfigs, AlterConfigs and IncrementalAlterConfigs for topics, share groups and brokers.

use std::collections::HashSet;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
};
use kafka_protocol::messages::{
    AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, alter_configs_response,
    incremental_alter_configs_response,
};
use kafka_protocol::protocol::StrBytes;
use meridian_wire::v1;

use super::places::{broker_id, copies};
use super::rights::check_manages;
use super::settings::{self, Configs, Told};
use super::{Refused, at_once, find, group_configs, stream_rows};
use crate::Caller;
use crate::session::Session;

/// Resource types (Kafka's `ConfigResource.Type`).
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const GROUP: i8 = 32;
/// Sources of a value (Kafka's `ConfigSource`).
const OF_TOPIC: i8 = 1;
const DEFAULT: i8 = 5;
const OF_GROUP: i8 = 8;

/// Handles DescribeConfigs.
pub(crate) async fn describe_configs<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    describe(session.caller(), request).await
}

async fn describe<C: Caller>(caller: &C, mut request: DescribeConfigsRequest) -> DescribeConfigsResponse {
    let mut seen = HashSet::new();
    request.resources.retain(|one| seen.insert((one.resource_type, one.resource_name.clone())));
    let looked = at_once(request.resources.iter().map(|asked| look(caller, asked)).collect()).await;
    let results = request.resources.into_iter().zip(looked).map(|(asked, looked)| {
        let result = DescribeConfigsResult::default()
            .with_resource_type(asked.resource_type)
            .with_resource_name(asked.resource_name);
        let (told, is_fixed) = match looked {
            Ok(looked) => looked,
            Err(refused) => {
                return result.with_error_code(refused.code()).with_error_message(refused.text());
            }
        };
        // An empty key list requests all keys, as a null list does.
        let keys = asked.configuration_keys.filter(|keys| !keys.is_empty());
        let is_asked =
            |one: &Told| keys.as_ref().is_none_or(|keys| keys.iter().any(|key| **key == *one.name));
        let set_in = if asked.resource_type == GROUP { OF_GROUP } else { OF_TOPIC };
        let entries = told.into_iter().filter(is_asked).map(|one| {
            let about = request.include_documentation.then(|| StrBytes::from_static_str(one.about));
            entry(one, set_in, request.include_synonyms).with_read_only(is_fixed).with_documentation(about)
        });
        result.with_error_message(None).with_configs(entries.collect())
    });
    DescribeConfigsResponse::default().with_results(results.collect())
}

/// Returns the `ConfigSource` of a topic's configuration value.
pub(super) const fn source_of(told: &Told) -> i8 {
    if told.is_set { OF_TOPIC } else { DEFAULT }
}

fn entry(told: Told, set_in: i8, with_synonyms: bool) -> DescribeConfigsResourceResult {
    let text = |value: &str| Some(StrBytes::from_string(value.to_owned()));
    let name = StrBytes::from_static_str(told.name);
    let synonym = |value: &str, source| {
        DescribeConfigsSynonym::default().with_name(name.clone()).with_value(text(value)).with_source(source)
    };
    let own = told.is_set.then(|| synonym(&told.value, set_in));
    let default = told.default.as_deref().map(|default| synonym(default, DEFAULT));
    let synonyms = own.into_iter().chain(default).filter(|_| with_synonyms).collect();
    DescribeConfigsResourceResult::default()
        .with_name(name.clone())
        .with_value(text(&told.value))
        .with_config_source(if told.is_set { set_in } else { DEFAULT })
        .with_synonyms(synonyms)
        .with_config_type(told.kind as i8)
}

/// Returns a resource's configuration, and whether it is read-only.
async fn look<C: Caller>(caller: &C, asked: &DescribeConfigsResource) -> Result<(Vec<Told>, bool), Refused> {
    let world = caller.world();
    let named = asked.resource_name.as_str();
    match asked.resource_type {
        TOPIC => {
            let topic = find::by_name(caller, named).await?;
            let settings = match topic.is_internal() {
                true => v1::StreamSettings::default(),
                false => stream_rows::read(caller, &topic).await?.1,
            };
            Ok((settings::told(&settings, copies(&world)), !topic.is_own()))
        }
        GROUP => Ok((group_configs::told(caller, named).await?, false)),
        // An empty name requests the dynamic defaults for all brokers, of which there are none.
        BROKER if named.is_empty() => Ok((Vec::new(), true)),
        BROKER if world.brokers.iter().any(|broker| broker_id(broker.node).to_string() == named) => {
            Ok((settings::of_nodes(copies(&world), &world), true))
        }
        BROKER => {
            Err(Refused::new(ResponseError::InvalidRequest, format!("broker {named:?} does not exist")))
        }
        _ => Err(Refused::new(
            ResponseError::InvalidRequest,
            "only topic, group and broker configurations can be described",
        )),
    }
}

/// The requested changes to one resource's configuration.
struct Asked {
    resource_type: i8,
    name: StrBytes,
    /// Whether keys that are not listed revert to their defaults.
    is_whole: bool,
    /// The key, operation and value of each change.
    changes: Vec<(StrBytes, i8, Option<StrBytes>)>,
}

/// Handles AlterConfigs.
pub(crate) async fn alter_configs<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    let asked = request.resources.into_iter().map(|one| Asked {
        resource_type: one.resource_type,
        name: one.resource_name,
        is_whole: true,
        changes: one.configs.into_iter().map(|config| (config.name, settings::SET, config.value)).collect(),
    });
    let altered = alter_all(session.caller(), asked.collect(), request.validate_only).await;
    let responses = altered.into_iter().map(|(asked, error, message)| {
        alter_configs_response::AlterConfigsResourceResponse::default()
            .with_resource_type(asked.resource_type)
            .with_resource_name(asked.name)
            .with_error_code(error)
            .with_error_message(message)
    });
    AlterConfigsResponse::default().with_responses(responses.collect())
}

/// Handles IncrementalAlterConfigs.
pub(crate) async fn incremental_alter_configs<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let asked = request.resources.into_iter().map(|one| Asked {
        resource_type: one.resource_type,
        name: one.resource_name,
        is_whole: false,
        changes: one
            .configs
            .into_iter()
            .map(|config| (config.name, config.config_operation, config.value))
            .collect(),
    });
    let altered = alter_all(session.caller(), asked.collect(), request.validate_only).await;
    let responses = altered.into_iter().map(|(asked, error, message)| {
        incremental_alter_configs_response::AlterConfigsResourceResponse::default()
            .with_resource_type(asked.resource_type)
            .with_resource_name(asked.name)
            .with_error_code(error)
            .with_error_message(message)
    });
    IncrementalAlterConfigsResponse::default().with_responses(responses.collect())
}

/// Applies the alterations, and returns each with its error code and message.
async fn alter_all<C: Caller>(
    caller: &C,
    all: Vec<Asked>,
    is_trial: bool,
) -> Vec<(Asked, i16, Option<StrBytes>)> {
    let altered = at_once(all.iter().map(|asked| alter(caller, asked, is_trial)).collect()).await;
    let told = all.into_iter().zip(altered).map(|(asked, altered)| match altered {
        Ok(()) => (asked, 0, None),
        Err(refused) => (asked, refused.code_of_change(), refused.text()),
    });
    told.collect()
}

async fn alter<C: Caller>(caller: &C, asked: &Asked, is_trial: bool) -> Result<(), Refused> {
    if asked.resource_type == GROUP {
        return group_configs::alter(caller, &asked.name, &asked.changes, asked.is_whole, is_trial).await;
    }
    if asked.resource_type != TOPIC {
        let message = "only topics and share groups can be configured through the Kafka API; configure a node in \
             its node.toml";
        return Err(Refused::new(ResponseError::InvalidRequest, message));
    }
    let topic = find::by_name(caller, &asked.name).await?;
    if !topic.is_own() {
        return Err(Refused::elsewhere(
            &topic,
            "configure the stream's main topic instead; its settings apply to all regions",
        ));
    }
    let (stream, mut settings) = stream_rows::read(caller, &topic).await?;
    let before = settings.clone();
    let mut configs = if asked.is_whole { Configs::new() } else { settings::read(&settings) };
    let change = |(name, operation, value): &(StrBytes, i8, Option<StrBytes>)| {
        settings::change(&mut configs, name, *operation, value.as_deref())
    };
    let changed = asked.changes.iter().try_for_each(change);
    changed
        .and_then(|()| settings::write(&configs, &mut settings, copies(&caller.world())))
        .map_err(|why| Refused::new(ResponseError::InvalidConfig, why))?;
    if is_trial {
        return check_manages(caller, topic.stream().name.as_str()).await;
    }
    if settings == before {
        return Ok(());
    }
    stream_rows::update(caller, stream, settings).await.map_err(Refused::of_settings)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kafka_protocol::protocol::Encodable as _;

    use super::*;
    use crate::fake::FakeBus;

    /// Creates a backend whose stream `orders` has a retention of one minute and accepts only an update to two minutes.
    fn bus() -> FakeBus {
        let bus = FakeBus::default();
        bus.stream("orders", 2);
        bus.on(|request: v1::GetStreamRequest| {
            let settings =
                v1::StreamSettings { partitions: 2, retention_ms: Some(60_000), ..Default::default() };
            let (name, settings) = (request.stream, Some(settings));
            let stream = Some(v1::Stream { name, settings, version: 5, ..v1::Stream::default() });
            Ok(v1::GetStreamResponse { stream })
        });
        bus.on(|request: v1::UpdateStreamRequest| {
            let settings = request.settings.unwrap();
            assert_eq!((request.expected_version, settings.partitions), (5, 2));
            assert_eq!(settings.retention_ms, Some(120_000));
            Ok(v1::UpdateStreamResponse::default())
        });
        bus
    }

    #[tokio::test]
    async fn tools_read_what_topics_and_nodes_are_configured_to() {
        let resource = |resource_type, name: &'static str| {
            DescribeConfigsResource::default()
                .with_resource_type(resource_type)
                .with_resource_name(name.into())
                .with_configuration_keys(None)
        };
        let retention =
            resource(TOPIC, "eu.orders").with_configuration_keys(Some(vec!["retention.ms".into()]));
        let resources = vec![
            resource(TOPIC, "orders"),
            retention,
            resource(BROKER, "1"),
            resource(BROKER, "9"),
            resource(TOPIC, "none"),
            resource(8, "1"),
        ];
        let request = DescribeConfigsRequest::default().with_resources(resources).with_include_synonyms(true);
        let answer = describe(&bus().caller(), request).await;
        (1..=4).for_each(|version| answer.encode(&mut BytesMut::new(), version).unwrap());
        let errors = answer.results.iter().map(|one| one.error_code);
        assert_eq!(errors.collect::<Vec<_>>(), [0, 0, 0, 42, 3, 42]);
        let value = |at: usize, name: &str| {
            let one = answer.results[at].configs.iter().find(|one| *one.name == *name).unwrap();
            (one.value.as_deref().unwrap().to_owned(), one.config_source, one.read_only, one.synonyms.len())
        };
        assert_eq!(value(0, "retention.ms"), ("60000".to_owned(), OF_TOPIC, false, 2));
        assert_eq!(value(0, "cleanup.policy"), ("delete".to_owned(), DEFAULT, false, 1));
        assert_eq!(value(1, "retention.ms"), ("60000".to_owned(), OF_TOPIC, true, 2));
        assert_eq!(answer.results[1].configs.len(), 1);
        assert_eq!(value(2, "auto.create.topics.enable"), ("false".to_owned(), DEFAULT, true, 1));
    }

    #[tokio::test]
    async fn a_topic_is_configured_in_its_streams_settings() {
        let asked =
            |resource_type, name: &'static str, is_whole, key: &'static str, value: &'static str| Asked {
                resource_type,
                name: name.into(),
                is_whole,
                changes: vec![(key.into(), settings::SET, Some(value.into()))],
            };
        let all = vec![
            asked(TOPIC, "orders", false, "retention.ms", "120000"),
            asked(TOPIC, "orders", true, "retention.ms", "120000"),
            // The value is unchanged, so no update is sent.
            asked(TOPIC, "orders", true, "retention.ms", "60000"),
            asked(TOPIC, "orders", false, "retention.s", "1"),
            asked(TOPIC, "eu.orders", false, "retention.ms", "120000"),
            asked(BROKER, "1", false, "retention.ms", "120000"),
        ];
        let bus = bus();
        let altered = alter_all(&bus.caller(), all, false).await;
        let errors = altered.iter().map(|(_, error, message)| (*error, message.is_some()));
        let expected = [(0, false), (0, false), (0, false), (40, true), (29, true), (42, true)];
        assert_eq!(errors.collect::<Vec<_>>(), expected);
        let updates = bus.called().into_iter().filter(|path| path.ends_with("/UpdateStream"));
        assert_eq!(updates.count(), 2);
    }
}
