//! Plans the import of each topic, without changing anything.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_sdk::{Client, Latest, Reason, v1};
use meridian_types::feature_level::FeatureLevel;
use meridian_types::limits::{MESSAGE_BYTES_LABEL, PARTITIONS};
use meridian_types::settings::{CleanupPolicy, IMPORT_REGION_LABEL, LogCompaction, Setting, TieringPolicy};
use meridian_types::{Offset, Partition, StreamId};

use crate::MAX_CONCURRENT_CALLS;
use crate::error::{ImportError, none_if_not_found};
use crate::journal::{ImportJournal, JOURNAL_STREAM};
use crate::journal_entry::SourceTopic;
use crate::kafka::{KafkaClient, KafkaGroup, KafkaTopic, ListOffsetsTarget, TopicPartition};
use crate::kept_offsets::stream_kind_conflict;
use crate::offset_map::OffsetMode;
use crate::partition::{ImportContext, SkipOptions};
use crate::schemas::{RegistrySettings, SchemaCopier};
use crate::selection::ImportSelection;
use crate::settings::KafkaSettings;
use crate::topic_settings::{dropped_topic_settings, stream_settings_from_topic_config};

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
    /// The topic's settings that the stream does not apply, with their values in Kafka.
    pub dropped_settings: BTreeMap<String, String>,
    pub(crate) source: SourceTopic,
    /// The version of the destination stream's settings, or 0 if the stream does not exist.
    settings_version: u64,
}

impl TopicPlan {
    /// Returns a line that lists the dropped settings, if there are any.
    pub fn dropped_settings_message(&self) -> Option<String> {
        let settings: Vec<_> =
            self.dropped_settings.iter().map(|(name, value)| format!("{name}={value}")).collect();
        (!settings.is_empty())
            .then(|| format!("dropped settings of topic {}: {}", self.topic, settings.join(", ")))
    }

    /// Lists the topic settings other than retention that the stream inherits, under Kafka's setting names, and the
    /// stream's home.
    pub fn config_summary(&self) -> Vec<String> {
        let get_label = |name| self.settings.labels.get(name);
        let max_bytes = get_label(MESSAGE_BYTES_LABEL).map(|bytes| format!("max.message.bytes={bytes}"));
        let compaction_label = get_label(CleanupPolicy::LABEL).map(|policy| {
            format!("cleanup.policy={policy} (Kafka producers must set a key; the stream is not compacted until you run \
                 `meridian stream update {} --log-compaction on` after the migration)", self.stream)
        });
        let home = self.settings.home.as_ref().map(|home| {
            format!(
                "{}its home in {}",
                if home.global_order { "a global order and " } else { "" },
                home.region
            )
        });
        let tiering = TieringPolicy::from_labels(&self.settings.labels)
            .map(|_| "remote.storage.enable=true (in the regions that have a bucket)".to_owned());
        max_bytes.into_iter().chain(compaction_label).chain(tiering).chain(home).collect()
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
    /// Whether the feature level allows a local retention.
    supports_tiering: bool,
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
        let required_level = FeatureLevel::V0_4.number();
        if selection.offset_mode == OffsetMode::Keep && topology.active_feature_level < required_level {
            return Err(ImportError::Rejected(format!(
                "--keep-offsets requires feature level {required_level}: upgrade all nodes to 0.4.0 or later, then run \
                 `meridian upgrade finalize`. Nothing was changed"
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
            offset_mode: selection.offset_mode,
            warnings: Default::default(),
        });
        let planner = ImportPlanner {
            context,
            selection,
            cluster_uuid: topology.cluster_uuid,
            region: topology.region,
            supports_tiering: topology.active_feature_level >= required_level,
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
        for (partition, end) in &end_offsets {
            if self.context.keeps_offsets()
                && end.0 >= Offset::ERA_LENGTH
                && let Some(plan) = topics.iter_mut().find(|plan| plan.topic == partition.topic)
            {
                plan.destination_state = DestinationState::Conflict(format!(
                    "{partition} ends at offset {}, but only offsets below {} can be kept: omit --keep-offsets",
                    end.0,
                    Offset::ERA_LENGTH
                ));
            }
        }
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
            dropped_settings: BTreeMap::new(),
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
            let (configs, overridden) = kafka.fetch_topic_config(name).await?;
            plan.settings = stream_settings_from_topic_config(plan.partition_count, &configs);
            if !self.supports_tiering {
                plan.settings.labels.retain(|key, _| !TieringPolicy::LABELS.contains(&key.as_str()));
            }
            plan.dropped_settings = dropped_topic_settings(configs, &overridden, &plan.settings);
            plan.settings.home = requested_home_settings(&self.selection, &self.region, &plan);
            let new_stream = v1::Stream { settings: Some(plan.settings.clone()), ..Default::default() };
            if let Some(reason) = self.kept_offsets_conflict(&plan, &new_stream) {
                plan.destination_state = DestinationState::Conflict(reason);
            }
            return self.check_not_imported_elsewhere(plan).await;
        };
        (plan.settings, plan.settings_version) = (row.settings.clone().unwrap_or_default(), row.version);
        let requested_home = requested_home_settings(&self.selection, &self.region, &plan);
        if let Some(reason) = home_region_conflict(&row, &self.region, requested_home.as_ref())
            .or_else(|| self.kept_offsets_conflict(&plan, &row))
            .or_else(|| compaction_conflict(&plan.stream, &row))
        {
            return Ok(TopicPlan { destination_state: DestinationState::Conflict(reason), ..plan });
        }
        match kafka.fetch_topic_config(name).await {
            Ok((configs, overridden)) => {
                plan.dropped_settings = dropped_topic_settings(configs, &overridden, &plan.settings)
            }
            Err(error @ ImportError::Unreachable(_)) => return Err(error),
            // An import into an existing stream works without the permission DescribeConfigs.
            Err(error) => {
                self.context.warn(format!("cannot list the dropped settings of topic {name}: {error}"))
            }
        }
        let latest = client.latest(&plan.stream).await?;
        let has_events = latest.cursor.lanes().any(|(_, next)| next > Offset::ZERO);
        // Reread the journal, because another import run may have started meanwhile.
        journal.refresh().await?;
        let recorded_source =
            journal.state().stream(StreamId(row.id)).map(|stream_state| stream_state.source.clone());
        plan.destination_state =
            classify_destination_stream(&plan, recorded_source.as_ref(), has_events, &self.region);
        if plan.destination_state == DestinationState::Resumable
            && let Some(reason) = self.resume_conflict(&plan, &latest).await?
        {
            plan.destination_state = DestinationState::Conflict(reason);
        }
        self.check_not_imported_elsewhere(plan).await
    }

    fn kept_offsets_conflict(&self, plan: &TopicPlan, stream: &v1::Stream) -> Option<String> {
        stream_kind_conflict(&plan.stream, stream).filter(|_| self.context.keeps_offsets())
    }

    /// Returns the reason why an earlier import cannot be resumed in this run's offset mode.
    async fn resume_conflict(
        &self,
        plan: &TopicPlan,
        latest: &Latest,
    ) -> Result<Option<String>, ImportError> {
        let (context, stream) = (&self.context, plan.stream.as_str());
        let mode_conflict =
            context.journal.state().mode_conflict((stream, latest.cursor.stream), context.offset_mode);
        if mode_conflict.is_some() || !context.keeps_offsets() {
            return Ok(mode_conflict);
        }
        let checks: Vec<_> = (0..plan.partition_count)
            .map(|index| context.verify_kept_offsets(stream, Partition(index), latest))
            .collect();
        match stream::iter(checks).buffered(MAX_CONCURRENT_CALLS).try_collect::<Vec<u64>>().await {
            Err(ImportError::InvalidInput(reason)) => Ok(Some(reason)),
            result => result.map(|_| None),
        }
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
        if let Some(reason) = home_region_conflict(&stream_info, &self.region, requested_home.as_ref())
            .or_else(|| self.kept_offsets_conflict(plan, &stream_info))
        {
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

/// Returns the reason why log compaction prevents an import, which counts a stream's events to resume and to position
/// groups. Without an explicit opt-in, [`IMPORT_REGION_LABEL`] keeps compaction off.
pub(crate) fn compaction_conflict(name: &str, stream: &v1::Stream) -> Option<String> {
    if stream.compaction.as_ref()?.generation > 0 {
        return Some(format!(
            "stream {name} has been compacted. If the migration is finished, exclude the topic. Otherwise, delete \
             the stream, or choose another stream with --rename"
        ));
    }
    LogCompaction::applies(&stream.settings.as_ref()?.labels, false).then(|| format!("stream {name} has opted in to log compaction: run `meridian stream update {name} --log-compaction \
             off`, and turn it on after the migration"))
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

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
