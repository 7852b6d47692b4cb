//! Converts between a topic's Kafka configuration and its stream's settings.
//!
//! Retention maps to native settings. Everything else is stored in stream labels, such as `kafka.segment.bytes`. Each
//! setting is enforced, ignored because it only tunes Kafka's storage engine, or rejected. Unlike in Kafka,
//! `cleanup.policy=compact` retains every event.

use std::collections::BTreeMap;

use meridian_batch::Codec;
use meridian_types::limits::message_bytes;
use meridian_types::settings::{CleanupPolicy, MaxMessageBytes};
use meridian_wire::v1;

use crate::{TopicRules, World};

/// Key prefix of the stream labels that store Kafka settings.
const LABEL: &str = "kafka.";

/// Default partition count, the same as for `meridian stream create`.
pub(super) const PARTITIONS: u32 = 4;

/// The shortest retention that the backend accepts.
const SHORTEST_RETENTION_MS: u64 = 60_000;

/// Explicitly set configuration values, by Kafka name.
pub(super) type Configs = BTreeMap<String, String>;

/// The type of a configuration value (Kafka's `ConfigDef.Type`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Flag = 1,
    Text = 2,
    Int = 3,
    Long = 5,
    Double = 6,
    List = 7,
}

/// The definition of a topic configuration key.
struct Known {
    name: &'static str,
    kind: Kind,
    /// The default value. If `None`, the key is reported only when it is set.
    default: Option<&'static str>,
    about: &'static str,
}

const fn known(name: &'static str, kind: Kind, default: Option<&'static str>, about: &'static str) -> Known {
    Known { name, kind, default, about }
}

const fn noted(name: &'static str, kind: Kind) -> Known {
    known(name, kind, None, "Tunes Kafka's storage engine. Has no effect in Meridian.")
}

/// Defines a lower bound on durability or retention that Meridian always satisfies.
const fn always_met(name: &'static str) -> Known {
    known(
        name,
        Kind::Long,
        None,
        "Has no effect: Meridian syncs every event before acknowledging it, and compaction never removes events.",
    )
}

const POLICY: &str = "cleanup.policy";
const SYNC: &str = "min.insync.replicas";
const LARGEST: &str = "max.message.bytes";
const TIMES: &str = "message.timestamp.type";
const CODEC: &str = "compression.type";
const MAX_PAST: &str = "message.timestamp.before.max.ms";
const MAX_FUTURE: &str = "message.timestamp.after.max.ms";
const MAX_DIFFERENCE: &str = "message.timestamp.difference.max.ms";
const COMPACTION_DEADLINE: &str = "max.compaction.lag.ms";
const TIERED: &str = "remote.storage.enable";
/// Kafka's value for "no limit".
const UNLIMITED: &str = "9223372036854775807";
/// Kafka's default `max.message.bytes`: a batch with one event of about 1 MiB, which every stream accepts.
const DEFAULT_LARGEST: &str = "1048588";
const RETENTION_MS: &str = "retention.ms";
const RETENTION_BYTES: &str = "retention.bytes";

/// All Kafka topic configuration keys, sorted by name.
const KNOWN: &[Known] = &[
    known(
        POLICY,
        Kind::List,
        Some("delete"),
        "With compact alone, Meridian retains all events, and readers can request the latest event of each key.",
    ),
    noted("compression.gzip.level", Kind::Int),
    noted("compression.lz4.level", Kind::Int),
    known(
        CODEC,
        Kind::Text,
        Some("producer"),
        "Compression codec for storing batches from Kafka producers. To keep the codec that the producer \
         chose, specify `producer`.",
    ),
    noted("compression.zstd.level", Kind::Int),
    always_met("delete.retention.ms"),
    noted("file.delete.delay.ms", Kind::Long),
    always_met("flush.messages"),
    always_met("flush.ms"),
    noted("follower.replication.throttled.replicas", Kind::List),
    noted("index.interval.bytes", Kind::Int),
    noted("leader.replication.throttled.replicas", Kind::List),
    noted("local.retention.bytes", Kind::Long),
    noted("local.retention.ms", Kind::Long),
    known(COMPACTION_DEADLINE, Kind::Long, None, "Always unlimited: compaction never removes events."),
    known(
        LARGEST,
        Kind::Int,
        Some(DEFAULT_LARGEST),
        "Maximum batch size in bytes, capped at 8 MiB. If this is unset, a batch larger than the default \
         is accepted as long as none of its events exceeds 1 MiB.",
    ),
    noted("message.downconversion.enable", Kind::Flag),
    noted("message.format.version", Kind::Text),
    known(
        MAX_FUTURE,
        Kind::Long,
        Some(UNLIMITED),
        "Maximum time in milliseconds that an event's timestamp may be ahead of the node's clock.",
    ),
    known(
        MAX_PAST,
        Kind::Long,
        Some(UNLIMITED),
        "Maximum time in milliseconds that an event's timestamp may be behind the node's clock.",
    ),
    known(
        MAX_DIFFERENCE,
        Kind::Long,
        None,
        "Default for message.timestamp.before.max.ms and message.timestamp.after.max.ms.",
    ),
    known(
        TIMES,
        Kind::Text,
        Some("CreateTime"),
        "Always CreateTime: events keep the timestamp that the producer set.",
    ),
    noted("min.cleanable.dirty.ratio", Kind::Double),
    always_met("min.compaction.lag.ms"),
    known(
        SYNC,
        Kind::Int,
        Some("1"),
        "Regardless of this value, an event is acknowledged once a majority of its replicas has synced \
         it to disk.",
    ),
    noted("preallocate", Kind::Flag),
    noted("remote.log.copy.disable", Kind::Flag),
    noted("remote.log.delete.on.disable", Kind::Flag),
    known(TIERED, Kind::Flag, None, "Always false: tiered storage is not supported."),
    known(
        RETENTION_BYTES,
        Kind::Long,
        Some("-1"),
        "Bytes to retain per partition for each publishing region, or -1 for no limit.",
    ),
    known(
        RETENTION_MS,
        Kind::Long,
        Some("-1"),
        "Time in milliseconds to retain an event after the cluster received it, or -1 for no limit.",
    ),
    noted("segment.bytes", Kind::Int),
    noted("segment.index.bytes", Kind::Int),
    noted("segment.jitter.ms", Kind::Long),
    noted("segment.ms", Kind::Long),
    noted("unclean.leader.election.enable", Kind::Flag),
];

/// Operations of IncrementalAlterConfigs.
pub(super) const SET: i8 = 0;
pub(super) const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

fn known_as(name: &str) -> Result<&'static Known, String> {
    let known = KNOWN.iter().find(|known| known.name == name);
    known.ok_or_else(|| format!("unknown topic configuration {name:?}"))
}

fn check(name: &str, value: &str, copies: usize) -> Result<(), String> {
    let refused = |why: &str| Err(format!("invalid value {value:?} for {name}: {why}"));
    let (is_good, expected) = match known_as(name)?.kind {
        Kind::Flag => (value.parse::<bool>().is_ok(), "true or false"),
        Kind::Int => (value.parse::<i32>().is_ok(), "a 32-bit integer"),
        Kind::Long => (value.parse::<i64>().is_ok(), "an integer"),
        Kind::Double => (value.parse::<f64>().is_ok(), "a number"),
        Kind::Text | Kind::List => (true, "text"),
    };
    let number: i64 = value.parse().unwrap_or_default();
    match name {
        _ if !is_good => refused(&format!("expected {expected}")),
        POLICY => value.parse::<CleanupPolicy>().map(drop).or_else(refused),
        TIMES if value != "CreateTime" => {
            refused("only CreateTime is supported: events keep the timestamp that the producer set")
        }
        LARGEST => value.parse::<MaxMessageBytes>().map(drop).or_else(refused),
        CODEC if value != "producer" && codec(value).is_none() => {
            refused("expected producer, uncompressed, gzip, snappy, lz4 or zstd")
        }
        MAX_PAST | MAX_FUTURE | MAX_DIFFERENCE if number < 0 => refused("expected 0 or more milliseconds"),
        COMPACTION_DEADLINE if number != i64::MAX => refused(
            "compaction never removes superseded events; to remove old events, set \
             cleanup.policy=compact,delete and retention.ms",
        ),
        TIERED if value == "true" => {
            refused("tiered storage is not supported; all events are stored on the nodes")
        }
        SYNC if !(1..=majority(copies) as i64).contains(&number) => refused(&format!(
            "expected 1 to {}. An event is acknowledged once a majority of its replicas has it. To wait \
             for other regions, set min_regions on the stream",
            majority(copies)
        )),
        _ => Ok(()),
    }
}

fn parts(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim)
}

/// Parses a `compression.type` value that names a codec.
fn codec(value: &str) -> Option<Codec> {
    let name = |codec: Codec| if codec == Codec::None { "uncompressed" } else { codec.name() };
    Codec::ALL.into_iter().find(|codec| name(*codec) == value)
}

/// Reads the rules for Kafka producers from a stream's labels.
pub fn topic_rules(labels: &BTreeMap<String, String>) -> TopicRules {
    let value = |name: &str| labels.get(&format!("{LABEL}{name}")).map(String::as_str);
    let limit = |name: &str| value(name).filter(|value| *value != UNLIMITED)?.parse::<u64>().ok();
    TopicRules {
        is_compacted: CleanupPolicy::effective(labels, false).compact,
        codec: value(CODEC).and_then(codec),
        max_past_ms: limit(MAX_PAST).or(limit(MAX_DIFFERENCE)),
        max_future_ms: limit(MAX_FUTURE).or(limit(MAX_DIFFERENCE)),
    }
}

/// Returns the cleanup policy that applies to a stream.
pub(super) fn cleanup_policy(settings: &v1::StreamSettings) -> CleanupPolicy {
    CleanupPolicy::effective(&settings.labels, settings.retention_ms.or(settings.retention_bytes).is_some())
}

/// Raises a retention limit to the minimum that a stream supports. Kafka also retains events beyond the limit, until
/// its next check.
fn at_least(name: &str, bound: u64) -> u64 {
    bound.max(if name == RETENTION_MS { SHORTEST_RETENTION_MS } else { 1 })
}

/// Returns the explicitly set configuration of a stream's topic.
pub(super) fn read(settings: &v1::StreamSettings) -> Configs {
    let noted = settings.labels.iter().filter_map(|(key, value)| {
        let known = known_as(key.strip_prefix(LABEL)?).ok()?;
        Some((known.name.to_owned(), value.clone()))
    });
    let mut configs: Configs = noted.collect();
    for (name, kept) in [(RETENTION_MS, settings.retention_ms), (RETENTION_BYTES, settings.retention_bytes)] {
        let Some(kept) = kept else { continue };
        // Report the requested value if it was raised to the minimum.
        let asked = configs.get(name).and_then(|asked| asked.parse().ok());
        let kept = asked.filter(|asked| at_least(name, *asked) == kept).unwrap_or(kept);
        configs.insert(name.to_owned(), kept.min(i64::MAX.cast_unsigned()).to_string());
    }
    // A retention limit that was set through another API adds `delete` to the policy.
    let policy = cleanup_policy(settings);
    if policy != CleanupPolicy::from_list(configs.get(POLICY)) {
        configs.insert(POLICY.to_owned(), policy.to_string());
    }
    configs
}

/// Replaces the topic configuration in `settings`. `replicas` is the replication factor.
///
/// # Errors
/// A message that names the invalid value and what is expected.
pub(super) fn write(
    configs: &Configs,
    settings: &mut v1::StreamSettings,
    copies: usize,
) -> Result<(), String> {
    // Validate only changed values. Earlier releases accepted more, and those values must not block other changes.
    let before = read(settings);
    let mut changed = configs.iter().filter(|(name, value)| before.get(*name) != Some(*value));
    changed.try_for_each(|(name, value)| check(name, value, copies))?;
    let keeps_all = !CleanupPolicy::from_list(configs.get(POLICY)).delete;
    let bound = |name: &str| {
        let bound: Option<i64> = configs.get(name).and_then(|value| value.parse().ok());
        bound.and_then(|bound| u64::try_from(bound).ok()).filter(|_| !keeps_all)
    };
    let kept = |name: &str| bound(name).map(|bound| at_least(name, bound));
    (settings.retention_ms, settings.retention_bytes) = (kept(RETENTION_MS), kept(RETENTION_BYTES));
    settings.labels.retain(|key, _| key.strip_prefix(LABEL).is_none_or(|name| known_as(name).is_err()));
    for (name, value) in configs {
        let is_as_asked = bound(name).is_some() && bound(name) == kept(name);
        if !matches!(name.as_str(), RETENTION_MS | RETENTION_BYTES) || !is_as_asked {
            settings.labels.insert(format!("{LABEL}{name}"), value.clone());
        }
    }
    Ok(())
}

/// Applies one IncrementalAlterConfigs operation.
///
/// # Errors
/// If the key is unknown, the value is missing, or the operation does not suit the key's type.
pub(super) fn change(
    configs: &mut Configs,
    name: &str,
    operation: i8,
    value: Option<&str>,
) -> Result<(), String> {
    let known = known_as(name)?;
    if operation == DELETE {
        configs.remove(name);
        return Ok(());
    }
    let value = value
        .ok_or_else(|| format!("{name} requires a value; to restore the default, delete the setting"))?;
    let value = match operation {
        SET => value.trim().to_owned(),
        APPEND | SUBTRACT if known.kind == Kind::List => {
            let before = configs.get(name).map(String::as_str).or(known.default).unwrap_or_default();
            let mut all: Vec<&str> = parts(before).filter(|part| !part.is_empty()).collect();
            if operation == SUBTRACT {
                all.retain(|one| !parts(value).any(|part| part == *one));
            } else {
                for part in parts(value) {
                    if !all.contains(&part) {
                        all.push(part);
                    }
                }
            }
            all.join(",")
        }
        _ => return Err(format!("{name} is not a list: it can only be set or deleted")),
    };
    configs.insert(name.to_owned(), value);
    Ok(())
}

/// A configuration value as reported to clients.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Told {
    pub name: &'static str,
    pub kind: Kind,
    pub value: String,
    /// Whether the value was set explicitly.
    pub is_set: bool,
    pub default: Option<String>,
    pub about: &'static str,
}

/// Returns the configuration to report for a stream's topic.
pub(super) fn told(settings: &v1::StreamSettings, copies: usize) -> Vec<Told> {
    let mut configs = read(settings);
    let told = KNOWN.iter().filter_map(|known| {
        let default = match known.name {
            SYNC => Some(majority(copies).to_string()),
            _ => known.default.map(str::to_owned),
        };
        let own = match known.name {
            LARGEST => message_bytes(&settings.labels).map(|bytes| bytes.to_string()),
            // An earlier release or a label may have stored an invalid value. The default then applies.
            name => configs.remove(name).filter(|value| check(name, value, copies).is_ok()),
        };
        let is_set = own.is_some();
        let value = own.or_else(|| default.clone())?;
        Some(Told { name: known.name, kind: known.kind, value, is_set, default, about: known.about })
    });
    told.collect()
}

/// Returns the read-only broker configuration that Kafka tools request. It describes the defaults for new topics.
pub(super) fn of_nodes(copies: usize, world: &World) -> Vec<Told> {
    let text = |text: &str| text.to_owned();
    let all = [
        (
            "auto.create.topics.enable",
            Kind::Flag,
            world.creates_topics.to_string(),
            "Set by kafka.auto_create_topics in node.toml.",
        ),
        (
            "compression.type",
            Kind::Text,
            text("producer"),
            "Events are stored with the compression that the producer used.",
        ),
        (
            "default.replication.factor",
            Kind::Int,
            copies.to_string(),
            "Configured per region, not per topic.",
        ),
        (
            "delete.topic.enable",
            Kind::Flag,
            text("true"),
            "A principal that can manage a stream can delete its topic.",
        ),
        ("log.cleanup.policy", Kind::List, text("delete"), "See the topic configuration cleanup.policy."),
        (
            "log.message.timestamp.type",
            Kind::Text,
            text("CreateTime"),
            "See the topic configuration message.timestamp.type.",
        ),
        ("log.retention.bytes", Kind::Long, text("-1"), "See the topic configuration retention.bytes."),
        ("log.retention.ms", Kind::Long, text("-1"), "See the topic configuration retention.ms."),
        (
            "message.max.bytes",
            Kind::Int,
            text(DEFAULT_LARGEST),
            "See the topic configuration max.message.bytes.",
        ),
        (SYNC, Kind::Int, majority(copies).to_string(), "See the topic configuration min.insync.replicas."),
        ("num.partitions", Kind::Int, PARTITIONS.to_string(), "Default partition count of new topics."),
        (
            "transaction.max.timeout.ms",
            Kind::Int,
            world.max_transaction_timeout_ms.to_string(),
            "Set by kafka.max_transaction_timeout in node.toml.",
        ),
    ];
    let told = all.into_iter().map(|(name, kind, value, about)| {
        let default = Some(value.clone());
        Told { name, kind, value, is_set: false, default, about }
    });
    told.collect()
}

const fn majority(copies: usize) -> usize {
    copies / 2 + 1
}

#[cfg(test)]
mod tests {
    use meridian_types::limits::BATCH_BYTES;

    use super::*;

    #[test]
    fn a_retention_below_the_least_is_the_least_and_is_told_as_it_was_set() {
        let asked = configs(&[(RETENTION_MS, "1000"), (RETENTION_BYTES, "0")]);
        let mut settings = v1::StreamSettings::default();
        write(&asked, &mut settings, 3).unwrap();
        assert_eq!((settings.retention_ms, settings.retention_bytes), (Some(60_000), Some(1)));
        assert_eq!(read(&settings), asked);
        settings.retention_ms = Some(90_000);
        assert_eq!(read(&settings)[RETENTION_MS], "90000");
    }

    fn configs(all: &[(&str, &str)]) -> Configs {
        all.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn written(all: &[(&str, &str)]) -> Result<v1::StreamSettings, String> {
        let labels = [("team", "shop"), ("kafka.segment.ms", "7"), ("kafka.own", "x")];
        let mut settings =
            v1::StreamSettings { partitions: 3, labels: configs(&labels), ..Default::default() };
        write(&configs(all), &mut settings, 3)?;
        assert_eq!(settings.labels.get("team").map(String::as_str), Some("shop"));
        assert_eq!(settings.labels.get("kafka.own").map(String::as_str), Some("x"));
        Ok(settings)
    }

    #[test]
    fn what_was_set_is_found_again() {
        for all in [
            &[][..],
            &[("retention.ms", "604800000"), ("segment.bytes", "1073741824")],
            &[("retention.ms", "-1"), ("retention.bytes", "1000"), ("compression.type", "lz4")],
            &[
                ("cleanup.policy", "compact"),
                ("retention.ms", "604800000"),
                ("min.cleanable.dirty.ratio", "0.1"),
            ],
            &[("cleanup.policy", "compact,delete"), ("retention.ms", "604800000")],
        ] {
            assert_eq!(read(&written(all).unwrap()), configs(all));
        }
    }

    #[test]
    fn events_go_by_a_retention_and_stay_where_a_topic_is_compacted() {
        let kept = |all: &[(&str, &str)]| written(all).map(|settings| settings.retention_ms);
        let week = ("retention.ms", "604800000");
        assert_eq!(kept(&[week]), Ok(Some(604_800_000)));
        assert_eq!(kept(&[week, ("cleanup.policy", "compact")]), Ok(None));
        assert_eq!(kept(&[week, ("cleanup.policy", "compact,delete")]), Ok(Some(604_800_000)));
        assert_eq!(kept(&[("retention.ms", "-1")]), Ok(None));
        // A retention that is later set on the stream takes effect.
        let mut compacted = written(&[("cleanup.policy", "compact")]).unwrap();
        compacted.retention_ms = Some(60_000);
        let told = configs(&[("cleanup.policy", "compact,delete"), ("retention.ms", "60000")]);
        assert_eq!(read(&compacted), told);
    }

    #[test]
    fn what_would_not_hold_is_refused_with_the_reason() {
        for (name, value, why) in [
            ("segment.byte", "1", "unknown topic configuration"),
            ("segment.bytes", "many", "expected a 32-bit integer"),
            ("cleanup.policy", "drop", "delete, compact or both"),
            ("cleanup.policy", "", "delete, compact or both"),
            ("message.timestamp.type", "LogAppendTime", "that the producer set"),
            ("max.message.bytes", "-1", "a number of bytes"),
            ("compression.type", "brotli", "lz4 or zstd"),
            ("message.timestamp.after.max.ms", "-1", "0 or more"),
            ("max.compaction.lag.ms", "86400000", "compaction never removes"),
            ("remote.storage.enable", "true", "tiered storage is not supported"),
            ("min.insync.replicas", "3", "a majority"),
        ] {
            let refused = written(&[(name, value)]).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
        assert!(written(&[("min.insync.replicas", "2")]).is_ok());
        assert!(check("min.insync.replicas", "2", 1).is_err(), "one node cannot keep two replicas");
    }

    #[test]
    fn values_that_earlier_releases_accepted_block_no_change_and_are_not_reported() {
        let labels =
            configs(&[("kafka.max.message.bytes", "10485760"), ("kafka.max.compaction.lag.ms", "5")]);
        let mut settings = v1::StreamSettings { labels, ..Default::default() };
        let mut all = read(&settings);
        change(&mut all, RETENTION_MS, SET, Some("60000")).unwrap();
        write(&all, &mut settings, 3).unwrap();
        let told = told(&settings, 3);
        let value = |name| told.iter().find(|one| one.name == name).map(|one| one.value.as_str());
        assert_eq!((value(LARGEST), value(COMPACTION_DEADLINE)), (Some("8388608"), None));
    }

    #[test]
    fn the_bus_finds_the_largest_batch_and_tools_what_they_have_set() {
        for (set, holds) in [("1000", 1000), ("10485760", BATCH_BYTES)] {
            let settings = written(&[(LARGEST, set)]).unwrap();
            assert_eq!(message_bytes(&settings.labels), Some(holds));
            assert_eq!(read(&settings)[LARGEST], set);
        }
    }

    #[test]
    fn values_are_changed_one_by_one() {
        let mut all = configs(&[("flush.ms", "9")]);
        let mut change = |name, operation, value| change(&mut all, name, operation, value);
        change("cleanup.policy", APPEND, Some("compact")).unwrap();
        change("retention.ms", SET, Some(" 60000 ")).unwrap();
        change("flush.ms", DELETE, None).unwrap();
        assert!(change("flush.ms", APPEND, Some("1")).unwrap_err().contains("not a list"));
        assert!(change("flush.ms", SET, None).unwrap_err().contains("requires a value"));
        assert!(change("flush", DELETE, None).is_err());
        assert_eq!(all, configs(&[("cleanup.policy", "delete,compact"), ("retention.ms", "60000")]));
        super::change(&mut all, "cleanup.policy", APPEND, Some("delete")).unwrap();
        assert_eq!(all["cleanup.policy"], "delete,compact");
        super::change(&mut all, "cleanup.policy", SUBTRACT, Some("delete")).unwrap();
        assert_eq!(all["cleanup.policy"], "compact");
    }

    #[test]
    fn tools_are_told_what_holds_and_what_was_set() {
        let settings = written(&[("retention.ms", "60000"), ("flush.ms", "9")]).unwrap();
        let told = told(&settings, 3);
        let value =
            |name| told.iter().find(|one| one.name == name).map(|one| (one.value.as_str(), one.is_set));
        assert_eq!(value("retention.ms"), Some(("60000", true)));
        assert_eq!(value("flush.ms"), Some(("9", true)));
        assert_eq!(value("cleanup.policy"), Some(("delete", false)));
        assert_eq!(value("min.insync.replicas"), Some(("2", false)));
        assert_eq!(value("segment.ms"), None);
        assert!(KNOWN.is_sorted_by_key(|known| known.name));
        assert_eq!(value("max.message.bytes"), Some(("1048588", false)));
    }

    #[test]
    fn the_rules_for_producers_follow_from_the_labels() {
        let rules = |all: &[(&str, &str)]| topic_rules(&written(all).unwrap().labels);
        assert_eq!(
            rules(&[(POLICY, "delete"), (CODEC, "producer"), (MAX_PAST, UNLIMITED)]),
            TopicRules::default()
        );
        assert!(
            rules(&[(POLICY, "compact")]).is_compacted && rules(&[(POLICY, "delete, compact")]).is_compacted
        );
        assert_eq!(rules(&[(CODEC, "uncompressed")]).codec, Some(Codec::None));
        let limited = rules(&[(MAX_DIFFERENCE, "9"), (MAX_FUTURE, "5")]);
        assert_eq!((limited.max_past_ms, limited.max_future_ms), (Some(9), Some(5)));
    }
}
