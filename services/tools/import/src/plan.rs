//! Plans the import of each topic, without changing anything.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_sdk::{Client, Reason, v1};
use meridian_types::limits::{MESSAGE_BYTES_LABEL, PARTITIONS};
use meridian_types::settings::{CleanupPolicy, Setting};
use meridian_types::{Offset, Partition, StreamId};

use crate::error::{ImportError, none_if_not_found};
use crate::journal::{ImportJournal, JOURNAL_STREAM};
use crate::journal_entry::SourceTopic;
use crate::kafka::{KafkaClient, KafkaGroup, KafkaTopic, ListOffsetsTarget, TopicConfig, TopicPartition};
use crate::partition::{ImportContext, SkipOptions};
use crate::schemas::{RegistrySettings, SchemaCopier};
use crate::selection::ImportSelection;
use crate::settings::KafkaSettings;

/// The stream label that names the region running the import. The region is recorded in a label instead of the import
/// journal, because journal entries from another region may arrive too late to prevent a second import.
const IMPORT_REGION_LABEL: &str = "kafka-import";
/// The shortest retention that a stream can have.
const MIN_RETENTION_MS: u64 = 60_000;
/// Kafka's two defaults for `max.message.bytes`: the first since version 2.5, the second before. A stream's default
/// limit is about the same, so a topic with either value needs no size limit label.
const KAFKA_DEFAULT_MAX_MESSAGE_BYTES: [&str; 2] = ["1048588", "1000012"];
/// How long planning retries until all partition leaders are reachable.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of topics planned concurrently, each over its own connection.
const MAX_CONCURRENT_TOPIC_PLANS: usize = 4;

/// The changes that an import would make.
pub struct ImportPlan {
    /// The plan for each topic, sorted by name.
    pub topics: Vec<TopicPlan>,
    /// The groups that have positions in these topics.
    pub groups: Vec<String>,
    /// The number of schema versions to copy, or `None` if no registry is imported.
    pub schema_versions_to_copy: Option<usize>,
    pub(crate) planner: ImportPlanner,
}

/// The changes that an import would make for one topic.
#[derive(Clone, Debug)]
pub struct TopicPlan {
    pub topic: String,
    /// The name of the destination stream.
    pub stream: String,
    /// The topic's partition count.
    pub partition_count: u32,
    /// The number of offsets in the topic, which is an upper bound on its events.
    pub offset_count: u64,
    /// The current state of the destination stream.
    pub destination_state: DestinationState,
    /// The settings that the stream has, or will be created with.
    pub settings: v1::StreamSettings,
    pub(crate) source: SourceTopic,
    /// The version of the destination stream's settings, or 0 if the stream does not exist.
    settings_version: u64,
}

impl TopicPlan {
    /// Lists the topic settings other than retention that the stream inherits, under Kafka's setting names, and the
    /// stream's home.
    pub fn config_summary(&self) -> Vec<String> {
        let get_label = |name| self.settings.labels.get(name);
        let max_bytes = get_label(MESSAGE_BYTES_LABEL).map(|bytes| format!("max.message.bytes={bytes}"));
        let compaction_label = get_label(CleanupPolicy::LABEL).map(|policy| {
            format!("cleanup.policy={policy} (Kafka producers must set a key; the stream is not compacted)")
        });
        let home = self.settings.home.as_ref().map(|home| {
            format!(
                "{}its home in {}",
                if home.global_order { "a global order and " } else { "" },
                home.region
            )
        });
        max_bytes.into_iter().chain(compaction_label).chain(home).collect()
    }
}

/// The state of a topic's destination stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DestinationState {
    /// The stream does not exist.
    New,
    /// The stream exists and has no events.
    Empty,
    /// An earlier run started importing into the stream.
    Resumable,
    /// The topic cannot be imported, for the given reason.
    Conflict(String),
}

/// Plans topics and creates their streams.
pub(crate) struct ImportPlanner {
    pub context: Arc<ImportContext>,
    pub selection: ImportSelection,
    /// The id of the Meridian cluster.
    cluster_uuid: String,
    /// The region that runs the import.
    pub region: String,
}

impl ImportPlan {
    /// Inspects Kafka and Meridian to plan the import. `timeout` is how long either system may be unreachable while the
    /// import runs.
    ///
    /// # Errors
    /// [`ImportError`]. A conflict for a topic does not fail this call, but is recorded in the topic's plan.
    pub async fn new(
        settings: KafkaSettings,
        registry: Option<RegistrySettings>,
        selection: ImportSelection,
        skip_options: SkipOptions,
        client: Client,
        timeout: Duration,
    ) -> Result<Self, ImportError> {
        let kafka = KafkaClient::new(settings);
        let mut kafka_topics = kafka.list_topics().await?;
        if let Some(name) = selection
            .topics
            .iter()
            .chain(selection.renames.keys())
            .find(|name| !kafka_topics.contains_key(*name))
        {
            return Err(ImportError::TopicNotFound {
                name: name.clone(),
                available_topics: kafka_topics.into_keys().collect(),
            });
        }
        let topology = client.admin().topology().await?;
        if let Some(home) = selection
            .home_region
            .as_ref()
            .filter(|home| !selection.creates_ordered_streams && **home != topology.region)
        {
            return Err(ImportError::InvalidInput(format!(
                "cannot import with --home {home} through region {}: an import must run in the home region, so \
                 use --region {home}",
                topology.region
            )));
        }
        let journal = ImportJournal::open(&client, timeout).await?;
        let (mut schema_copier, mut schema_versions_to_copy) = (None, None);
        if let Some(registry) = registry {
            let (copier, missing_count) = Box::pin(SchemaCopier::prepare(registry, client.clone())).await?;
            (schema_copier, schema_versions_to_copy) = (Some(Arc::new(copier)), Some(missing_count));
        }
        let context = Arc::new(ImportContext {
            kafka,
            client,
            journal,
            schema_copier,
            timeout,
            skip_options,
            warnings: Default::default(),
        });
        let planner = ImportPlanner {
            context,
            selection,
            cluster_uuid: topology.cluster_uuid,
            region: topology.region,
        };
        let started_at = Instant::now();
        loop {
            match planner.plan_all_topics(&kafka_topics).await {
                Ok((topics, groups)) => return Ok(Self { topics, groups, schema_versions_to_copy, planner }),
                Err(ImportError::Unreachable(_)) if started_at.elapsed() < LEADER_WAIT_TIMEOUT => {
                    tokio::time::sleep(LEADER_WAIT_TIMEOUT / 10).await;
                    kafka_topics = planner.context.kafka.list_topics().await?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Takes the messages for the user that have accumulated since the last call.
    pub fn take_warnings(&self) -> Vec<String> {
        self.planner.take_warnings()
    }
}

impl ImportPlanner {
    pub fn take_warnings(&self) -> Vec<String> {
        let mut warnings: Vec<String> = std::mem::take(&mut self.context.warnings.lock());
        warnings.extend(self.context.schema_copier.iter().flat_map(|schemas| schemas.take_warnings()));
        warnings
    }

    pub fn is_selected(&self, topic: &KafkaTopic) -> bool {
        topic.source.topic != JOURNAL_STREAM
            && self.selection.includes_topic(&topic.source.topic, topic.is_internal)
    }

    async fn plan_all_topics(
        &self,
        kafka_topics: &BTreeMap<String, KafkaTopic>,
    ) -> Result<(Vec<TopicPlan>, Vec<String>), ImportError> {
        let kafka = &self.context.kafka;
        let selected_topics: Vec<&KafkaTopic> =
            kafka_topics.values().filter(|topic| self.is_selected(topic)).collect();
        if selected_topics.is_empty() {
            return Err(ImportError::InvalidInput(format!(
                "the selection matches none of the {} topics visible to this Kafka user. A pattern is a \
                 regular expression that must match the entire name, such as 'shop\\..*'",
                kafka_topics.len()
            )));
        }
        let partitions: Vec<_> = selected_topics
            .iter()
            .flat_map(|topic| topic_partitions(&topic.source.topic).zip(topic.partition_leaders.clone()))
            .collect();
        let (start_offsets, end_offsets) = (
            kafka.list_offsets(&partitions, ListOffsetsTarget::Start).await?,
            kafka.list_offsets(&partitions, ListOffsetsTarget::End).await?,
        );
        let mut offset_counts: BTreeMap<&str, u64> = BTreeMap::new();
        for (partition, _) in &partitions {
            *offset_counts.entry(&partition.topic).or_default() +=
                start_offsets[partition].distance_to(end_offsets[partition]);
        }
        let plans: Vec<_> =
            selected_topics.iter().map(|topic| self.plan_topic(topic, kafka_topics)).collect();
        let mut topics: Vec<TopicPlan> =
            stream::iter(plans).buffered(MAX_CONCURRENT_TOPIC_PLANS).try_collect().await?;
        topics.iter_mut().for_each(|plan| {
            plan.offset_count = offset_counts.get(&*plan.topic).copied().unwrap_or_default()
        });
        let mut groups = match self.selection.skip_groups {
            true => Vec::new(),
            false => kafka.fetch_groups(|name| self.selection.includes_group(name)).await?,
        };
        self.context.warnings.lock().extend(share_group_warning(&groups));
        groups.retain(|group| group.positions.keys().any(|partition| end_offsets.contains_key(partition)));
        let all_topic_names: Vec<&str> = kafka_topics.keys().map(String::as_str).collect();
        let selected_names: Vec<&str> = topics.iter().map(|plan| plan.topic.as_str()).collect();
        let group_names: Vec<&str> = groups.iter().map(|group| group.name.as_str()).collect();
        self.context.warnings.lock().extend(self.selection.unmatched_pattern_warnings(
            &all_topic_names,
            &selected_names,
            &group_names,
        ));
        Ok((topics, groups.into_iter().map(|group| group.name).collect()))
    }

    /// Plans one topic. `kafka_topics` is used to detect stream name collisions.
    pub async fn plan_topic(
        &self,
        topic: &KafkaTopic,
        kafka_topics: &BTreeMap<String, KafkaTopic>,
    ) -> Result<TopicPlan, ImportError> {
        let ImportContext { kafka, client, journal, .. } = &*self.context;
        let name = &topic.source.topic;
        if topic.partition_leaders.is_empty() {
            return Err(ImportError::Unreachable(format!("topic {name} has no partitions yet")));
        }
        let mut plan = TopicPlan {
            topic: name.clone(),
            stream: name.clone(),
            partition_count: u32::try_from(topic.partition_leaders.len()).unwrap_or(u32::MAX),
            offset_count: 0,
            destination_state: DestinationState::New,
            settings: v1::StreamSettings::default(),
            source: topic.source.clone(),
            settings_version: 0,
        };
        match self.stream_name(&plan, kafka_topics) {
            Ok(stream) => plan.stream = stream,
            Err(reason) => {
                return Ok(TopicPlan { destination_state: DestinationState::Conflict(reason), ..plan });
            }
        }
        let Some(row) =
            none_if_not_found(Reason::StreamNotFound, client.admin().get_stream(&plan.stream).await)?
        else {
            plan.settings = stream_settings_from_topic_config(
                plan.partition_count,
                &kafka.fetch_topic_config(name).await?,
            );
            plan.settings.home = requested_home_settings(&self.selection, &self.region, &plan);
            return self.check_not_imported_elsewhere(plan).await;
        };
        (plan.settings, plan.settings_version) = (row.settings.clone().unwrap_or_default(), row.version);
        let requested_home = requested_home_settings(&self.selection, &self.region, &plan);
        if let Some(reason) = home_region_conflict(&row, &self.region, requested_home.as_ref()) {
            return Ok(TopicPlan { destination_state: DestinationState::Conflict(reason), ..plan });
        }
        let has_events =
            client.latest(&plan.stream).await?.cursor.lanes().any(|(_, next)| next > Offset::ZERO);
        // Reread the journal, because another import run may have started meanwhile.
        journal.refresh().await?;
        let recorded_source =
            journal.state().stream(StreamId(row.id)).map(|stream_state| stream_state.source.clone());
        plan.destination_state =
            classify_destination_stream(&plan, recorded_source.as_ref(), has_events, &self.region);
        self.check_not_imported_elsewhere(plan).await
    }

    /// Checks that a topic with a new or empty destination stream was not already imported into another stream.
    async fn check_not_imported_elsewhere(&self, mut plan: TopicPlan) -> Result<TopicPlan, ImportError> {
        let previously_imported_streams = self.context.journal.state().destination_streams(&plan.source);
        if previously_imported_streams.is_empty()
            || !matches!(plan.destination_state, DestinationState::New | DestinationState::Empty)
        {
            return Ok(plan);
        }
        let streams = self.context.client.admin().list_streams().await?;
        match check_duplicate_import(
            &plan,
            &previously_imported_streams,
            streams,
            self.selection.renames.contains_key(&plan.topic),
        ) {
            Ok(warning) => self.context.warnings.lock().extend(warning),
            Err(reason) => plan.destination_state = DestinationState::Conflict(reason),
        }
        Ok(plan)
    }

    /// Returns the name of a topic's stream, or the reason why the topic cannot be imported.
    fn stream_name(
        &self,
        plan: &TopicPlan,
        kafka_topics: &BTreeMap<String, KafkaTopic>,
    ) -> Result<String, String> {
        let stream = self.selection.stream_name(&plan.topic)?;
        let has_same_stream_name = |other_topic: &&String| {
            **other_topic != plan.topic
                && kafka_topics.get(*other_topic).is_some_and(|other_topic| self.is_selected(other_topic))
                && self.selection.stream_name(other_topic).as_ref() == Ok(&stream)
        };
        let name = stream.to_string();
        if let Some(other_topic) = self.selection.renames.keys().chain([&name]).find(has_same_stream_name) {
            return Err(format!(
                "topic {other_topic} also maps to stream {name}: rename one of them with --rename"
            ));
        }
        if name == JOURNAL_STREAM {
            return Err(format!("stream {JOURNAL_STREAM} is reserved for import state: choose another name"));
        }
        // A region's Kafka listener reports its cluster id as `CLUSTER.REGION`.
        let is_source_this_cluster = plan
            .source
            .kafka_cluster_id
            .split_once('.')
            .is_some_and(|(cluster, _)| cluster == self.cluster_uuid);
        if is_source_this_cluster && name == plan.topic {
            return Err(
                "cannot import a stream into itself: --bootstrap-server points at the destination Meridian \
             cluster; specify a Kafka broker"
                    .to_owned(),
            );
        }
        if plan.partition_count > PARTITIONS {
            return Err(format!(
                "the topic has {} partitions, but a stream can have at most {PARTITIONS}: exclude the topic",
                plan.partition_count
            ));
        }
        Ok(name)
    }

    /// Creates the topic's stream, or adds missing partitions to the stream, and records the importing region in a
    /// stream label. Returns the stream's id.
    pub async fn prepare_stream(&self, plan: &TopicPlan) -> Result<StreamId, ImportError> {
        let admin = self.context.client.admin();
        let mut settings = plan.settings.clone();
        settings.partitions = settings.partitions.max(plan.partition_count);
        settings.labels.insert(IMPORT_REGION_LABEL.to_owned(), self.region.clone());
        if settings.partitions > plan.partition_count {
            self.context.warn(format!(
                "stream {} has more partitions than its topic: after publishers switch, keys will map to \
                 different partitions",
                plan.stream
            ));
        }
        let stream_info = match plan.destination_state {
            DestinationState::New => admin.create_stream(&plan.stream, settings).await?.0,
            _ if settings == plan.settings => admin.get_stream(&plan.stream).await?,
            _ => admin.update_stream(&plan.stream, settings, plan.settings_version).await?,
        };
        let requested_home = requested_home_settings(&self.selection, &self.region, plan);
        if let Some(reason) = home_region_conflict(&stream_info, &self.region, requested_home.as_ref()) {
            return Err(ImportError::Rejected(reason));
        }
        Ok(StreamId(stream_info.id))
    }
}

/// Returns the home that `selection` requests for the stream of `plan`, in an import through `region`.
fn requested_home_settings(
    selection: &ImportSelection,
    region: &str,
    plan: &TopicPlan,
) -> Option<v1::HomeSettings> {
    // Kafka Streams and Kafka Connect need the offsets of what they produce, which an ordered stream does not return.
    let needs_offsets = plan.stream.ends_with("-repartition")
        || CleanupPolicy::from_list(plan.settings.labels.get(CleanupPolicy::LABEL)).compact;
    let global_order = selection.creates_ordered_streams && !needs_offsets;
    let home = selection.home_region.as_deref().filter(|_| global_order).unwrap_or(region);
    (selection.creates_ordered_streams || selection.home_region.is_some()).then(|| v1::HomeSettings {
        region: home.to_owned(),
        automatic_failover: global_order,
        global_order,
    })
}

/// Returns the reason why a stream's home prevents an import through `region`. An import counts events and sets group
/// positions in its own region's lanes, so those must be the only lanes of a home stream. Every region writes its own
/// lanes of an ordered stream, so its home does not matter.
pub(crate) fn home_region_conflict(
    stream: &v1::Stream,
    region: &str,
    requested: Option<&v1::HomeSettings>,
) -> Option<String> {
    let name = stream.name.as_ref().map_or("", |name| name.stream.as_str());
    let home = stream.settings.as_ref().and_then(|settings| settings.home.as_ref());
    if let Some(requested) = requested
        && home.is_none_or(|home| requested.global_order && !home.global_order)
    {
        return Some(format!(
            "stream {name} is not {} stream, and cannot become one: delete it, choose another stream with \
             --rename, or omit --home and --order",
            if requested.global_order { "an ordered" } else { "a home" }
        ));
    }
    // An ordered stream that a failover domain has converted has no voters.
    let has_one_writer = stream.home.as_ref().is_some_and(|status| status.voters.is_empty());
    let home = home.filter(|home| !home.global_order || has_one_writer)?;
    let mut segments = stream.home.iter().flat_map(|status| &status.segments);
    let is_foreign = |segment: &v1::HomeSegment| {
        segment.events > 0 && (segment.region != region || segment.kind() == v1::home_segment::Kind::Late)
    };
    if segments.any(is_foreign) {
        return Some(format!(
            "stream {name} has events from a move of its home. If the migration is finished, exclude the topic. \
             Otherwise, delete the stream, or choose another stream with --rename"
        ));
    }
    (home.region != region).then(|| {
        format!(
            "the home of stream {name} is region {}, but the import runs in region {region}: run `meridian stream \
             move {name} --to {region}`, and start the import again",
            home.region
        )
    })
}

/// Returns a warning that lists the share groups, which are not imported. Groups without members are listed too,
/// because their consumers may have been stopped only for the migration to Meridian.
fn share_group_warning(groups: &[KafkaGroup]) -> Option<String> {
    let share_group_names: Vec<&str> =
        groups.iter().filter(|group| group.is_share_group).map(|group| group.name.as_str()).collect();
    (!share_group_names.is_empty()).then(|| {
        format!(
            "share groups are not imported ({}), so they would receive all events again on Meridian. To \
             avoid this, let each group consume all its remaining events in Kafka. Then run `meridian \
             queue create STREAM GROUP --from end` before you start the group or any publisher on \
             Meridian",
            share_group_names.join(", ")
        )
    })
}

/// Guards against importing a topic twice. If one of `earlier_streams` still exists, returns an error, because the user
/// probably forgot a `--rename`. If `is_renamed` is set, returns a warning instead.
fn check_duplicate_import(
    plan: &TopicPlan,
    earlier_streams: &[StreamId],
    streams: Vec<v1::Stream>,
    is_renamed: bool,
) -> Result<Option<String>, String> {
    let Some(row) = streams.into_iter().find(|row| earlier_streams.contains(&StreamId(row.id))) else {
        return Ok(None);
    };
    let (topic, earlier_stream, new_stream) =
        (&plan.topic, row.name.unwrap_or_default().stream, &plan.stream);
    if is_renamed {
        Ok(Some(format!(
            "topic {topic} was already imported into stream {earlier_stream}; importing it again into stream {new_stream}"
        )))
    } else {
        Err(format!(
            "the topic was already imported into stream {earlier_stream}. To resume that import, pass --rename \
             {topic}={earlier_stream}. To import the topic a second time, pass --rename {topic}={topic}"
        ))
    }
}

/// Returns an endless iterator over a topic's partitions, from 0.
pub(crate) fn topic_partitions(topic: &str) -> impl Iterator<Item = TopicPartition> {
    (0..).map(move |partition| TopicPartition { topic: topic.to_owned(), partition: Partition(partition) })
}

/// Classifies an existing stream. `recorded_source` is the topic that this region's journal says it was imported from.
fn classify_destination_stream(
    plan: &TopicPlan,
    recorded_source: Option<&SourceTopic>,
    has_events: bool,
    region: &str,
) -> DestinationState {
    let TopicPlan { topic, stream, partition_count, settings, source, .. } = plan;
    let rename_hint = format!("delete the stream, or choose another stream with --rename {topic}=NAME");
    if let Some(other_region) =
        settings.labels.get(IMPORT_REGION_LABEL).filter(|other_region| *other_region != region)
    {
        return DestinationState::Conflict(format!(
            "stream {stream} is being imported in region {other_region}: resume the import with --region {other_region}"
        ));
    }
    DestinationState::Conflict(
        match recorded_source.map(|recorded_source| recorded_source.mismatch_reason(source)) {
            Some(None) => return DestinationState::Resumable,
            Some(Some(reason)) if has_events => {
                format!("cannot resume the import into stream {stream}, because {reason}; {rename_hint}")
            }
            None if has_events && settings.labels.contains_key(IMPORT_REGION_LABEL) => format!(
                "cannot resume the import into stream {stream}: its import state is missing from stream \
             {JOURNAL_STREAM}. If the migration is finished, exclude the topic. Otherwise, import the topic into \
             another stream with --rename {topic}=NAME"
            ),
            None if has_events => format!("stream {stream} already contains other events; {rename_hint}"),
            _ if settings.partitions < *partition_count => format!(
                "stream {stream} has {} partitions, but the topic has {partition_count}: run `meridian stream \
             update {stream} --partitions {partition_count}`",
                settings.partitions
            ),
            _ => return DestinationState::Empty,
        },
    )
}

/// Derives stream settings with the topic's size limit and retention. A topic that is only compacted gets unlimited
/// retention.
fn stream_settings_from_topic_config(partitions: u32, configs: &TopicConfig) -> v1::StreamSettings {
    let policy_list = configs.get("cleanup.policy");
    let policy = CleanupPolicy::from_list(policy_list);
    let retention_limit = |name: &str| configs.get(name)?.parse::<u64>().ok().filter(|_| policy.delete);
    // Keep the compaction policy as a label, because Kafka Connect and Kafka Streams check that their topics are
    // compacted.
    let compaction_label = policy_list
        .filter(|_| policy.compact)
        .map(|policy_list| (CleanupPolicy::LABEL.to_owned(), policy_list.clone()));
    let max_bytes = configs
        .get("max.message.bytes")
        .filter(|bytes| !KAFKA_DEFAULT_MAX_MESSAGE_BYTES.contains(&bytes.as_str()));
    let max_bytes = max_bytes.map(|bytes| (MESSAGE_BYTES_LABEL.to_owned(), bytes.clone()));
    v1::StreamSettings {
        partitions,
        retention_ms: retention_limit("retention.ms")
            .filter(|ms| *ms < i64::MAX.cast_unsigned())
            .map(|ms| ms.max(MIN_RETENTION_MS)),
        retention_bytes: retention_limit("retention.bytes").map(|bytes| bytes.max(1)),
        labels: compaction_label.into_iter().chain(max_bytes).collect(),
        ..v1::StreamSettings::default()
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn source_topic(id: u128) -> SourceTopic {
        SourceTopic { kafka_cluster_id: "c".into(), topic: "t".into(), topic_id: Uuid::from_u128(id) }
    }

    fn new_topic_plan(settings: v1::StreamSettings) -> TopicPlan {
        let (topic, stream, destination_state) = ("t".to_owned(), "t".to_owned(), DestinationState::New);
        TopicPlan {
            topic,
            stream,
            partition_count: 4,
            offset_count: 0,
            destination_state,
            settings,
            source: source_topic(1),
            settings_version: 1,
        }
    }

    #[test]
    fn omitting_rename_option_does_not_import_topic_twice() {
        let plan_reimport = |earlier_stream_id, is_renamed| {
            let name = Some(v1::StreamRef { stream: "first".into(), ..Default::default() });
            let streams = vec![v1::Stream { id: 7, name, ..Default::default() }];
            check_duplicate_import(
                &new_topic_plan(v1::StreamSettings::default()),
                &[StreamId(earlier_stream_id)],
                streams,
                is_renamed,
            )
        };
        let reason = plan_reimport(7, false).unwrap_err();
        assert!(reason.contains("--rename t=first") && reason.contains("--rename t=t"), "{reason}");
        assert!(plan_reimport(7, true).unwrap().unwrap().contains("importing it again into stream t"));
        assert_eq!(plan_reimport(6, false), Ok(None), "the first copy was deleted");
    }

    #[test]
    fn reports_share_groups_with_or_without_members() {
        let groups = [("billing", false, true), ("idle", true, false), ("workers", true, true)].map(
            |(name, is_share_group, has_members)| KafkaGroup {
                name: name.into(),
                is_share_group,
                has_members,
                positions: BTreeMap::new(),
            },
        );
        assert!(share_group_warning(&groups).unwrap().contains("not imported (idle, workers)"));
        assert_eq!(share_group_warning(&groups[..1]), None);
    }

    #[test]
    fn stream_inherits_topic_retention() {
        let retention_from_config = |policy: &str, ms: &str, bytes: &str| {
            let configs = [("cleanup.policy", policy), ("retention.ms", ms), ("retention.bytes", bytes)];
            let settings = stream_settings_from_topic_config(
                1,
                &configs.map(|(name, value)| (name.into(), value.into())).into(),
            );
            (settings.retention_ms, settings.retention_bytes, settings.labels.len())
        };
        assert_eq!(retention_from_config("delete", "604800000", "-1"), (Some(604_800_000), None, 0));
        assert_eq!(retention_from_config("delete", "9223372036854775807", "-1"), (None, None, 0));
        assert_eq!(
            retention_from_config("compact,delete", "5", "1000"),
            (Some(MIN_RETENTION_MS), Some(1000), 1)
        );
        assert_eq!(retention_from_config("compact", "604800000", "1000"), (None, None, 1));
    }

    #[test]
    fn stream_inherits_topic_size_limit() {
        let size_label_for = |bytes: &str| {
            let configs = [("max.message.bytes".to_owned(), bytes.to_owned())].into();
            stream_settings_from_topic_config(1, &configs).labels.remove(MESSAGE_BYTES_LABEL)
        };
        assert_eq!(size_label_for("10485760").as_deref(), Some("10485760"));
        assert_eq!(size_label_for("1048588"), None);
    }

    #[test]
    fn summarises_config_other_than_retention() {
        let summarise_config = |policy: &str, bytes: &str| {
            let configs = [("cleanup.policy", policy), ("max.message.bytes", bytes)];
            new_topic_plan(stream_settings_from_topic_config(
                1,
                &configs.map(|(name, value)| (name.into(), value.into())).into(),
            ))
            .config_summary()
        };
        assert!(summarise_config("delete", "1048588").is_empty());
        let joined_summary = summarise_config("compact", "3000000").join(" and ");
        assert!(
            joined_summary.starts_with("max.message.bytes=3000000 and cleanup.policy=compact ("),
            "{joined_summary}"
        );
    }

    #[test]
    fn home_stream_must_have_only_the_importing_home() {
        use v1::home_segment::Kind;
        let conflict = |home: &str, (region, kind, events): (&str, Kind, u64)| {
            let home = Some(v1::HomeSettings { region: home.to_owned(), ..Default::default() });
            let segment = v1::HomeSegment {
                region: region.to_owned(),
                kind: kind.into(),
                events,
                ..Default::default()
            };
            let stream = v1::Stream {
                settings: Some(v1::StreamSettings { home, ..Default::default() }),
                home: Some(v1::HomeStatus { segments: vec![segment], ..Default::default() }),
                ..Default::default()
            };
            home_region_conflict(&stream, "us", None)
        };
        assert_eq!(conflict("us", ("eu", Kind::Planned, 0)), None);
        assert_eq!(conflict("us", ("us", Kind::Forced, 9)), None);
        assert!(conflict("eu", ("us", Kind::Planned, 9)).unwrap().contains("--to us"));
        assert!(
            conflict("us", ("eu", Kind::Planned, 1)).is_some()
                && conflict("us", ("us", Kind::Late, 1)).is_some()
        );
        assert_eq!(home_region_conflict(&v1::Stream::default(), "us", None), None);
        assert!(
            home_region_conflict(&v1::Stream::default(), "us", Some(&v1::HomeSettings::default()))
                .unwrap()
                .contains("not a home stream")
        );
    }

    #[test]
    fn ordered_stream_may_have_any_home_but_is_not_used_for_compacted_topics() {
        let selection = ImportSelection {
            home_region: Some("eu".to_owned()),
            creates_ordered_streams: true,
            ..Default::default()
        };
        let mut plan = new_topic_plan(v1::StreamSettings::default());
        let ordered = requested_home_settings(&selection, "us", &plan).unwrap();
        assert!(ordered.global_order && ordered.region == "eu");
        plan.settings.labels.insert(CleanupPolicy::LABEL.to_owned(), "compact".to_owned());
        let home = requested_home_settings(&selection, "us", &plan).unwrap();
        assert!(!home.global_order && home.region == "us");
        let conflict = |existing: &v1::HomeSettings| {
            let settings = Some(v1::StreamSettings { home: Some(existing.clone()), ..Default::default() });
            home_region_conflict(&v1::Stream { settings, ..Default::default() }, "us", Some(&ordered))
        };
        assert_eq!(conflict(&ordered), None);
        assert!(conflict(&home).unwrap().contains("not an ordered stream"));
    }

    #[test]
    fn detects_conflicting_streams() {
        let classify_test_stream = |partitions, recorded_source: Option<u128>, has_events, region: &str| {
            // In this test, an empty `region` builds a stream without the label that an import would have set.
            let labels = (!region.is_empty())
                .then(|| (IMPORT_REGION_LABEL.to_owned(), "us".to_owned()))
                .into_iter()
                .collect();
            let settings = v1::StreamSettings { partitions, labels, ..Default::default() };
            classify_destination_stream(
                &new_topic_plan(settings),
                recorded_source.map(source_topic).as_ref(),
                has_events,
                region,
            )
        };
        assert_eq!(classify_test_stream(4, None, false, "us"), DestinationState::Empty);
        assert_eq!(classify_test_stream(4, Some(2), false, "us"), DestinationState::Empty);
        assert_eq!(
            classify_test_stream(2, Some(1), true, "us"),
            DestinationState::Resumable,
            "the topic has grown"
        );
        for (state, expected) in [
            (classify_test_stream(4, None, true, ""), "other events"),
            (classify_test_stream(4, None, true, "us"), "state is missing"),
            (classify_test_stream(2, None, false, "us"), "--partitions 4"),
            (classify_test_stream(4, Some(2), true, "us"), "recreated"),
            (classify_test_stream(4, None, false, "eu"), "--region us"),
        ] {
            assert!(
                matches!(&state, DestinationState::Conflict(reason) if reason.contains(expected)),
                "{state:?}"
            );
        }
    }
}
