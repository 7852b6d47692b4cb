//! Plans the import of each topic, without changing anything.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_sdk::{Client, Reason, v1};
use meridian_types::limits::{MESSAGE_BYTES_LABEL, PARTITIONS};
use meridian_types::settings::{CleanupPolicy, Setting};
use meridian_types::{Offset, Partition, StreamId};

use crate::choice::Choice;
use crate::error::{ImportError, unless};
use crate::journal::{Journal, NOTES};
use crate::kafka::{Configs, Edge, Group, Kafka, Place, Topic};
use crate::notes::Source;
use crate::partition::{Shared, Skips};
use crate::settings::Settings;

/// The label that names the region in which a stream is being imported. The journal cannot do this, because another
/// region's entries arrive too late.
const LABEL: &str = "kafka-import";
/// The shortest retention that a stream can have.
const SHORTEST_MS: u64 = 60_000;
/// The default `max.message.bytes` since Kafka 2.5, and before it. A stream accepts about this size without a label.
const USUAL_MESSAGE_BYTES: [&str; 2] = ["1048588", "1000012"];
/// How long planning retries until all partition leaders are reachable.
const LED_WITHIN: Duration = Duration::from_secs(5);
/// The number of topics planned concurrently, each over its own connection.
const AT_ONCE: usize = 4;

/// The changes that an import would make.
pub struct Plan {
    /// The plan for each topic, sorted by name.
    pub topics: Vec<TopicPlan>,
    /// The groups that have positions in these topics.
    pub groups: Vec<String>,
    pub(crate) planner: Planner,
}

/// The changes that an import would make for one topic.
#[derive(Clone, Debug)]
pub struct TopicPlan {
    pub topic: String,
    /// The name of the destination stream.
    pub stream: String,
    /// The topic's partition count.
    pub partitions: u32,
    /// The number of offsets in the topic, which is an upper bound on its events.
    pub offsets: u64,
    /// The current state of the destination stream.
    pub state: State,
    /// The settings that the stream has, or will be created with.
    pub settings: v1::StreamSettings,
    pub(crate) source: Source,
    /// The version of the stream's settings, or 0 if it does not exist.
    version: u64,
}

impl TopicPlan {
    /// Describes the topic configuration that the stream takes over besides retention, in Kafka's terms.
    pub fn configured(&self) -> Vec<String> {
        let label = |name| self.settings.labels.get(name);
        let largest = label(MESSAGE_BYTES_LABEL).map(|bytes| format!("max.message.bytes={bytes}"));
        let compacted = label(CleanupPolicy::LABEL).map(|policy| {
            format!("cleanup.policy={policy} (events need keys, but the stream is not compacted)")
        });
        largest.into_iter().chain(compacted).collect()
    }
}

/// The state of a topic's destination stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// The stream does not exist.
    New,
    /// The stream exists and has no events.
    Empty,
    /// An earlier run started importing into the stream.
    Begun,
    /// The topic cannot be imported, for the given reason.
    InTheWay(String),
}

/// Plans topics and creates their streams.
pub(crate) struct Planner {
    pub shared: Arc<Shared>,
    pub choice: Choice,
    /// The id of the Meridian cluster.
    cluster: String,
    region: String,
}

impl Plan {
    /// Inspects Kafka and Meridian to plan the import. `timeout` is how long either may be unreachable once the import
    /// runs.
    ///
    /// # Errors
    /// [`ImportError`]. A topic's conflict is recorded in its plan and is not an error yet.
    pub async fn make(
        settings: Settings,
        choice: Choice,
        skips: Skips,
        client: Client,
        patience: Duration,
    ) -> Result<Self, ImportError> {
        let kafka = Kafka::new(settings);
        let mut there = kafka.topics().await?;
        if let Some(name) =
            choice.topics.iter().chain(choice.renames.keys()).find(|name| !there.contains_key(*name))
        {
            return Err(ImportError::NoTopic { name: name.clone(), there: there.into_keys().collect() });
        }
        let topology = client.admin().topology().await?;
        let journal = Journal::open(&client, patience).await?;
        let shared =
            Arc::new(Shared { kafka, client, journal, patience, skips, remarks: Default::default() });
        let planner = Planner { shared, choice, cluster: topology.cluster_uuid, region: topology.region };
        let begun = Instant::now();
        loop {
            match planner.look_at_all(&there).await {
                Ok((topics, groups)) => return Ok(Self { topics, groups, planner }),
                Err(ImportError::Unreachable(_)) if begun.elapsed() < LED_WITHIN => {
                    tokio::time::sleep(LED_WITHIN / 10).await;
                    there = planner.shared.kafka.topics().await?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Takes the messages for the user that have accumulated since the last call.
    pub fn remarks(&self) -> Vec<String> {
        self.planner.remarks()
    }
}

impl Planner {
    pub fn remarks(&self) -> Vec<String> {
        std::mem::take(&mut self.shared.remarks.lock())
    }

    pub fn wants(&self, topic: &Topic) -> bool {
        topic.source.topic != NOTES && self.choice.has_topic(&topic.source.topic, topic.is_internal)
    }

    async fn look_at_all(
        &self,
        there: &BTreeMap<String, Topic>,
    ) -> Result<(Vec<TopicPlan>, Vec<String>), ImportError> {
        let kafka = &self.shared.kafka;
        let wanted: Vec<&Topic> = there.values().filter(|topic| self.wants(topic)).collect();
        if wanted.is_empty() {
            return Err(ImportError::Input(format!(
                "the selection matches none of the {} topics visible to this Kafka user. A pattern is a \
                 regular expression that must match the entire name, such as 'shop\\..*'",
                there.len()
            )));
        }
        let places: Vec<_> =
            wanted.iter().flat_map(|topic| places(&topic.source.topic).zip(topic.leaders.clone())).collect();
        let (starts, ends) =
            (kafka.edges(&places, Edge::Start).await?, kafka.edges(&places, Edge::End).await?);
        let mut offsets: BTreeMap<&str, u64> = BTreeMap::new();
        for (place, _) in &places {
            *offsets.entry(&place.topic).or_default() += starts[place].until(ends[place]);
        }
        let looks: Vec<_> = wanted.iter().map(|topic| self.look(topic, there)).collect();
        let mut topics: Vec<TopicPlan> = stream::iter(looks).buffered(AT_ONCE).try_collect().await?;
        topics
            .iter_mut()
            .for_each(|plan| plan.offsets = offsets.get(&*plan.topic).copied().unwrap_or_default());
        let mut groups = match self.choice.no_groups {
            true => Vec::new(),
            false => kafka.groups(|name| self.choice.has_group(name)).await?,
        };
        self.shared.remarks.lock().extend(of_share_groups(&groups));
        groups.retain(|group| group.positions.keys().any(|place| ends.contains_key(place)));
        let all: Vec<&str> = there.keys().map(String::as_str).collect();
        let chosen: Vec<&str> = topics.iter().map(|plan| plan.topic.as_str()).collect();
        let names: Vec<&str> = groups.iter().map(|group| group.name.as_str()).collect();
        self.shared.remarks.lock().extend(self.choice.idle(&all, &chosen, &names));
        Ok((topics, groups.into_iter().map(|group| group.name).collect()))
    }

    /// Plans one topic. `kafka_topics` is used to detect stream name collisions.
    pub async fn look(
        &self,
        topic: &Topic,
        there: &BTreeMap<String, Topic>,
    ) -> Result<TopicPlan, ImportError> {
        let Shared { kafka, client, journal, .. } = &*self.shared;
        let name = &topic.source.topic;
        if topic.leaders.is_empty() {
            return Err(ImportError::Unreachable(format!("topic {name} has no partitions yet")));
        }
        let mut plan = TopicPlan {
            topic: name.clone(),
            stream: name.clone(),
            partitions: u32::try_from(topic.leaders.len()).unwrap_or(u32::MAX),
            offsets: 0,
            state: State::New,
            settings: v1::StreamSettings::default(),
            source: topic.source.clone(),
            version: 0,
        };
        match self.stream_of(&plan, there) {
            Ok(stream) => plan.stream = stream,
            Err(why) => return Ok(TopicPlan { state: State::InTheWay(why), ..plan }),
        }
        let Some(row) = unless(Reason::StreamNotFound, client.admin().get_stream(&plan.stream).await)? else {
            plan.settings = settings_of(plan.partitions, &kafka.configs(name).await?);
            return self.unless_copied(plan).await;
        };
        (plan.settings, plan.version) = (row.settings.unwrap_or_default(), row.version);
        let has_events =
            client.latest(&plan.stream).await?.cursor.lanes().any(|(_, next)| next > Offset::ZERO);
        // Another run may have started since the journal was read.
        journal.refresh().await?;
        let copied = journal.book().of(StreamId(row.id)).map(|noted| noted.source.clone());
        plan.state = judge(&plan, copied.as_ref(), has_events, &self.region);
        self.unless_copied(plan).await
    }

    /// Checks whether a topic that would be imported from the start was already imported into another stream.
    async fn unless_copied(&self, mut plan: TopicPlan) -> Result<TopicPlan, ImportError> {
        let copies = self.shared.journal.book().copies_of(&plan.source);
        if copies.is_empty() || !matches!(plan.state, State::New | State::Empty) {
            return Ok(plan);
        }
        let streams = self.shared.client.admin().list_streams().await?;
        match second_copy(&plan, &copies, streams, self.choice.renames.contains_key(&plan.topic)) {
            Ok(remark) => self.shared.remarks.lock().extend(remark),
            Err(why) => plan.state = State::InTheWay(why),
        }
        Ok(plan)
    }

    /// Returns the name of a topic's stream, or the reason why the topic cannot be imported.
    fn stream_of(&self, plan: &TopicPlan, there: &BTreeMap<String, Topic>) -> Result<String, String> {
        let stream = self.choice.stream(&plan.topic)?;
        let is_rival = |other: &&String| {
            **other != plan.topic
                && there.get(*other).is_some_and(|other| self.wants(other))
                && self.choice.stream(other).as_ref() == Ok(&stream)
        };
        let name = stream.to_string();
        if let Some(other) = self.choice.renames.keys().chain([&name]).find(is_rival) {
            return Err(format!(
                "topic {other} also maps to stream {name}: rename one of them with --rename"
            ));
        }
        if name == NOTES {
            return Err(format!("stream {NOTES} is reserved for import state: choose another name"));
        }
        // A region's Kafka listener reports its cluster id as `CLUSTER.REGION`.
        let is_own = plan.source.cluster.split_once('.').is_some_and(|(cluster, _)| cluster == self.cluster);
        if is_own && name == plan.topic {
            return Err("the topic is a stream of the destination cluster, so it cannot be imported; point \
                 --bootstrap-server at a Kafka broker"
                .to_owned());
        }
        if plan.partitions > PARTITIONS {
            return Err(format!(
                "the topic has {} partitions, but a stream can have at most {PARTITIONS}: exclude the topic",
                plan.partitions
            ));
        }
        Ok(name)
    }

    /// Creates the stream, or adds the partitions that it needs, and labels it with this region. Returns its id.
    pub async fn prepare(&self, plan: &TopicPlan) -> Result<StreamId, ImportError> {
        let admin = self.shared.client.admin();
        let mut settings = plan.settings.clone();
        settings.partitions = settings.partitions.max(plan.partitions);
        settings.labels.insert(LABEL.to_owned(), self.region.clone());
        if settings.partitions > plan.partitions {
            self.shared.remark(format!(
                "stream {} has more partitions than its topic: after publishers switch, keys will map to \
                 different partitions",
                plan.stream
            ));
        }
        let row = match plan.state {
            State::New => admin.create_stream(&plan.stream, settings).await?.0,
            _ if settings == plan.settings => admin.get_stream(&plan.stream).await?,
            _ => admin.update_stream(&plan.stream, settings, plan.version).await?,
        };
        Ok(StreamId(row.id))
    }
}

/// Returns a warning that lists the share groups. Those without members are included, because they may have been
/// stopped in order to switch.
fn of_share_groups(groups: &[Group]) -> Option<String> {
    let names: Vec<&str> = groups.iter().filter(|of| of.is_share).map(|of| of.name.as_str()).collect();
    (!names.is_empty()).then(|| {
        format!(
            "share groups are not imported: {}. On Meridian, these groups would receive all events \
             again. If a share group consumes these topics, let it finish in Kafka. Then run `meridian \
             queue create STREAM GROUP --from end` before you start the group or any publisher on \
             Meridian",
            names.join(", ")
        )
    })
}

/// Checks whether one of `earlier_streams` still exists. If so, returns a warning when the topic `is_renamed`, and
/// otherwise an error, because a `--rename` was probably forgotten.
fn second_copy(
    plan: &TopicPlan,
    copies: &[StreamId],
    streams: Vec<v1::Stream>,
    is_named: bool,
) -> Result<Option<String>, String> {
    let Some(row) = streams.into_iter().find(|row| copies.contains(&StreamId(row.id))) else {
        return Ok(None);
    };
    let (topic, first, second) = (&plan.topic, row.name.unwrap_or_default().stream, &plan.stream);
    if is_named {
        Ok(Some(format!(
            "topic {topic} was already imported into stream {first}; importing it again into stream {second}"
        )))
    } else {
        Err(format!(
            "the topic was already imported into stream {first}. To resume that import, pass --rename \
             {topic}={first}. To import the topic a second time, pass --rename {topic}={topic}"
        ))
    }
}

/// Returns an endless iterator over a topic's partitions, from 0.
pub(crate) fn places(topic: &str) -> impl Iterator<Item = Place> {
    (0..).map(move |partition| Place { topic: topic.to_owned(), partition: Partition(partition) })
}

/// Classifies an existing stream. `recorded_source` is the topic that this region's journal says it was imported from.
fn judge(plan: &TopicPlan, copied: Option<&Source>, has_events: bool, region: &str) -> State {
    let TopicPlan { topic, stream, partitions, settings, source, .. } = plan;
    let other_name = format!("delete the stream, or choose another stream with --rename {topic}=NAME");
    if let Some(other) = settings.labels.get(LABEL).filter(|other| *other != region) {
        return State::InTheWay(format!(
            "stream {stream} is being imported in region {other}: resume the import with --region {other}"
        ));
    }
    State::InTheWay(match copied.map(|copied| copied.differs(source)) {
        Some(None) => return State::Begun,
        Some(Some(why)) if has_events => {
            format!("cannot resume the import into stream {stream}, because {why}; {other_name}")
        }
        None if has_events && settings.labels.contains_key(LABEL) => format!(
            "cannot resume the import into stream {stream}: its import state is missing from stream \
             {NOTES}. If the migration is finished, exclude the topic. Otherwise, import the topic into \
             another stream with --rename {topic}=NAME"
        ),
        None if has_events => format!("stream {stream} already contains other events; {other_name}"),
        _ if settings.partitions < *partitions => format!(
            "stream {stream} has {} partitions, but the topic has {partitions}: run `meridian stream \
             update {stream} --partitions {partitions}`",
            settings.partitions
        ),
        _ => return State::Empty,
    })
}

/// Derives stream settings with the topic's size limit and retention. A topic that is only compacted gets unlimited
/// retention.
fn settings_of(partitions: u32, configs: &Configs) -> v1::StreamSettings {
    let list = configs.get("cleanup.policy");
    let policy = CleanupPolicy::from_list(list);
    let bound = |name: &str| configs.get(name)?.parse::<u64>().ok().filter(|_| policy.delete);
    // Connect and Kafka Streams check that their topics are compacted.
    let compacted =
        list.filter(|_| policy.compact).map(|list| (CleanupPolicy::LABEL.to_owned(), list.clone()));
    let largest =
        configs.get("max.message.bytes").filter(|bytes| !USUAL_MESSAGE_BYTES.contains(&bytes.as_str()));
    let largest = largest.map(|bytes| (MESSAGE_BYTES_LABEL.to_owned(), bytes.clone()));
    v1::StreamSettings {
        partitions,
        retention_ms: bound("retention.ms")
            .filter(|ms| *ms < i64::MAX.cast_unsigned())
            .map(|ms| ms.max(SHORTEST_MS)),
        retention_bytes: bound("retention.bytes").map(|bytes| bytes.max(1)),
        labels: compacted.into_iter().chain(largest).collect(),
        ..v1::StreamSettings::default()
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn source(id: u128) -> Source {
        Source { cluster: "c".into(), topic: "t".into(), id: Uuid::from_u128(id) }
    }

    fn plan(settings: v1::StreamSettings) -> TopicPlan {
        let (topic, stream, state) = ("t".to_owned(), "t".to_owned(), State::New);
        TopicPlan { topic, stream, partitions: 4, offsets: 0, state, settings, source: source(1), version: 1 }
    }

    #[test]
    fn a_forgotten_rename_makes_no_second_copy() {
        let second = |copy, is_named| {
            let name = Some(v1::StreamRef { stream: "first".into(), ..Default::default() });
            let streams = vec![v1::Stream { id: 7, name, ..Default::default() }];
            second_copy(&plan(v1::StreamSettings::default()), &[StreamId(copy)], streams, is_named)
        };
        let why = second(7, false).unwrap_err();
        assert!(why.contains("--rename t=first") && why.contains("--rename t=t"), "{why}");
        assert!(second(7, true).unwrap().unwrap().contains("importing it again into stream t"));
        assert_eq!(second(6, false), Ok(None), "the first copy was deleted");
    }

    #[test]
    fn share_groups_are_named_with_members_or_without() {
        let groups = [("billing", false, true), ("idle", true, false), ("workers", true, true)].map(
            |(name, is_share, has_members)| Group {
                name: name.into(),
                is_share,
                has_members,
                positions: BTreeMap::new(),
            },
        );
        assert!(of_share_groups(&groups).unwrap().contains(": idle, workers. "));
        assert_eq!(of_share_groups(&groups[..1]), None);
    }

    #[test]
    fn a_stream_keeps_what_its_topic_keeps() {
        let kept = |policy: &str, ms: &str, bytes: &str| {
            let configs = [("cleanup.policy", policy), ("retention.ms", ms), ("retention.bytes", bytes)];
            let settings = settings_of(1, &configs.map(|(name, value)| (name.into(), value.into())).into());
            (settings.retention_ms, settings.retention_bytes, settings.labels.len())
        };
        assert_eq!(kept("delete", "604800000", "-1"), (Some(604_800_000), None, 0));
        assert_eq!(kept("delete", "9223372036854775807", "-1"), (None, None, 0));
        assert_eq!(kept("compact,delete", "5", "1000"), (Some(SHORTEST_MS), Some(1000), 1));
        assert_eq!(kept("compact", "604800000", "1000"), (None, None, 1));
    }

    #[test]
    fn a_stream_takes_events_as_large_as_its_topic_does() {
        let label = |bytes: &str| {
            let configs = [("max.message.bytes".to_owned(), bytes.to_owned())].into();
            settings_of(1, &configs).labels.remove(MESSAGE_BYTES_LABEL)
        };
        assert_eq!(label("10485760").as_deref(), Some("10485760"));
        assert_eq!(label("1048588"), None);
    }

    #[test]
    fn a_plan_says_what_comes_along_besides_retention() {
        let configured = |policy: &str, bytes: &str| {
            let configs = [("cleanup.policy", policy), ("max.message.bytes", bytes)];
            plan(settings_of(1, &configs.map(|(name, value)| (name.into(), value.into())).into()))
                .configured()
        };
        assert!(configured("delete", "1048588").is_empty());
        let both = configured("compact", "3000000").join(" and ");
        assert!(both.starts_with("max.message.bytes=3000000 and cleanup.policy=compact ("), "{both}");
    }

    #[test]
    fn nothing_is_copied_to_what_is_something_else() {
        let judged = |partitions, copied: Option<u128>, has_events, region: &str| {
            // An empty region stands for a stream that no import has labelled.
            let labels =
                (!region.is_empty()).then(|| (LABEL.to_owned(), "us".to_owned())).into_iter().collect();
            let settings = v1::StreamSettings { partitions, labels, ..Default::default() };
            judge(&plan(settings), copied.map(source).as_ref(), has_events, region)
        };
        assert_eq!(judged(4, None, false, "us"), State::Empty);
        assert_eq!(judged(4, Some(2), false, "us"), State::Empty);
        assert_eq!(judged(2, Some(1), true, "us"), State::Begun, "the topic has grown");
        for (state, wanted) in [
            (judged(4, None, true, ""), "other events"),
            (judged(4, None, true, "us"), "state is missing"),
            (judged(2, None, false, "us"), "--partitions 4"),
            (judged(4, Some(2), true, "us"), "recreated"),
            (judged(4, None, false, "eu"), "--region us"),
        ] {
            assert!(matches!(&state, State::InTheWay(why) if why.contains(wanted)), "{state:?}");
        }
    }
}
