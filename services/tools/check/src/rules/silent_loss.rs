//! Warns about released defaults with which events can be lost, skipped or left on a disk unnoticed, and names the safe
//! settings. These are only warnings, so an upgrade does not change the exit code.

use std::collections::{BTreeMap, BTreeSet};

use meridian_node::config::NodeConfig;
use meridian_sdk::v1::{Stream, StreamSettings, log_compaction_status, stream_region};
use meridian_types::feature_level::FeatureLevel;
use meridian_types::settings::{GroupChanges, OnRegionsTimeout, Setting as _};

use super::super::facts::{ClusterDiagnostics, NodeDiagnostics};
use super::super::finding::{Check, Finding};

/// The retention of a dead-letter stream that a queue creates.
const DEFAULT_DEAD_LETTER_RETENTION_MS: u64 = 14 * 24 * 3_600_000;
/// A group is at risk once its lag exceeds this share of its stream's retention.
const MAX_LAG_SHARE_OF_RETENTION: f64 = 0.8;

pub fn check_data_loss(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let warn = |fault: &str, names: Vec<String>, advice: &str, manual: &'static str| {
        Finding::warning_about(Check::DataLoss, fault, &names)
            .map(|finding| finding.with_advice(advice, manual))
    };
    let findings = [
        warn(
            "streams with min_regions acknowledge an event even if the wait for other regions times out",
            stream_names(facts, |stream, settings| {
                settings.min_regions > 1
                    && OnRegionsTimeout::get(&settings.labels).is_none()
                    && !fails_over_with_tenant(stream)
            }),
            "Run `meridian stream update STREAM --tenant TENANT --label meridian.on-regions-timeout=fail`, or set \
             the label to `acknowledge` to accept the risk",
            "docs/get-started/guarantees.md#wait-for-other-regions",
        ),
        warn(
            "streams have global groups or queues, which can skip events if a region has not mirrored their creation \
             or reset",
            stream_names(facts, |stream, settings| {
                let (tenant, name) = name_of(stream);
                facts.group_scopes.streams_with_global.contains(&(tenant.to_owned(), name.to_owned()))
                    && GroupChanges::get(&settings.labels).is_none()
                    && !fails_over_with_tenant(stream)
            }),
            "Run `meridian stream update STREAM --tenant TENANT --label meridian.group-changes=all-regions`, or set \
             the label to `reachable` to accept the risk",
            "docs/develop/groups.md#a-region-that-has-not-mirrored-the-group",
        ),
        warn(
            "groups lag by most of their stream's retention, and by default some clients only log the events that \
             they miss",
            groups_near_retention(facts),
            "Raise the retention, or add consumers. In Rust, TypeScript and Java, set the gap policy to report or stop",
            "docs/develop/groups.md#deleted-events",
        ),
        warn(
            "dead-letter streams delete failed jobs after the default of 14 days, even if they were not redriven",
            stream_names(facts, |stream, settings| {
                name_of(stream).1.ends_with(".dead")
                    && settings.retention_ms == Some(DEFAULT_DEAD_LETTER_RETENTION_MS)
            }),
            "Run `meridian stream update STREAM --tenant TENANT --no-retention`, or choose another retention",
            "docs/develop/queues.md#dead-letter-queue",
        ),
        warn(
            "streams that retain their events forever have no deletion protection, and scripts need no --yes to \
             delete them",
            stream_names(facts, |stream, settings| {
                (settings.retention_ms, settings.retention_bytes) == (None, None)
                    && settings.deletion_protection != Some(true)
                    && !name_of(stream).1.starts_with('_')
            }),
            "Run `meridian stream update STREAM --tenant TENANT --deletion-protection`, and set \
             MERIDIAN_REQUIRE_YES=1 in scripts",
            "docs/operate/dry-runs.md#commands",
        ),
        warn(
            "founders can bootstrap a second cluster if they restart with empty disks",
            node_names(facts, |settings| {
                settings.is_founder()
                    && settings.cluster.allow_founding
                    && settings.cluster.founding_disks.is_empty()
            }),
            "Set cluster.allow_founding = false on these nodes. The warning ends when they restart",
            "docs/operate/nodes.md#a-founder-lost-its-disk",
        ),
    ];
    findings.into_iter().flatten().collect()
}

pub fn check_kafka_topics(facts: &ClusterDiagnostics) -> Vec<Finding> {
    if !facts.nodes.iter().filter_map(NodeDiagnostics::settings).any(|node| node.listen.kafka.is_some()) {
        return Vec::new();
    }
    let warn = |fault: &str, names: Vec<String>, advice: &str, manual: &'static str| {
        Finding::warning_about(Check::KafkaTopics, fault, &names)
            .map(|finding| finding.with_advice(advice, manual))
    };
    let split_streams = facts.streams.iter().filter(|stream| has_topic_per_region(facts, stream));
    let split_names: BTreeSet<(&str, &str)> = split_streams.map(name_of).collect();
    let can_continue_offsets = facts.overview.feature_level >= FeatureLevel::V0_4.number();
    let findings = [
        warn(
            "streams have one topic per region, so a Kafka consumer that subscribes only to the stream's name misses \
             the events of other regions",
            stream_names(facts, |stream, _| split_names.contains(&name_of(stream))),
            "Subscribe to every region's topic, or run `meridian stream convert STREAM --to ordered`. For new \
             topics, run `meridian tenant update TENANT --kafka-topics ordered`",
            "docs/develop/kafka.md#topics-and-regions",
        ),
        warn(
            "streams have the name of another stream's regional topic, and hide its events from Kafka consumers",
            stream_names(facts, |stream, _| {
                let (tenant, name) = name_of(stream);
                name.split_once('.').is_some_and(|(prefix, hidden)| {
                    split_names.contains(&(tenant, hidden)) && is_topic_prefix(facts, prefix)
                })
            }),
            "Move the events to a stream of another name, or convert the hidden stream with `meridian stream convert`",
            "docs/reference/kafka-compatibility.md#topic-names",
        ),
        warn(
            "nodes restart Kafka offsets at 0 in an automatic region restore, so consumers that store their own \
             offsets would skip events",
            node_names(facts, |settings| {
                can_continue_offsets
                    && !settings.placement.continue_offsets
                    && !settings.placement.manual_restore
            }),
            "Set placement.continue_offsets = true on every node, and pass --continue-offsets to a manual restore",
            "docs/operate/restore.md#restore-manually",
        ),
        warn(
            "nodes recognise some Kafka consumers by address and client.id, so a new consumer that shares both with \
             one at a gap can skip the events before it",
            node_names(facts, |settings| {
                settings.listen.kafka.is_some() && settings.kafka.gap_resets_per_connection.is_none()
            }),
            "Give each consumer on a host its own client.id, and set kafka.gap_resets_per_connection = false. Otherwise \
             set it to true, with which some clients reread events or stop at a gap",
            "docs/reference/kafka-compatibility.md#missing-events",
        ),
    ];
    findings.into_iter().flatten().collect()
}

/// Warns only if a stream uses one of the features that promise erasure.
pub fn check_free_blocks(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let erased_streams = stream_names(facts, |stream, _| {
        let compaction = stream.compaction.as_ref().map(|status| status.state());
        compaction == Some(log_compaction_status::State::Active) || !stream.regions.is_empty()
    });
    let nodes = node_names(facts, |settings| {
        !erased_streams.is_empty() && settings.storage.overwrite_deleted.is_none()
    });
    let fault =
        "streams are compacted or restricted, but nodes leave the events that they erase in free disk blocks";
    let finding = Finding::warning_about(Check::Data, fault, &nodes).map(|finding| {
        finding.with_advice(
            "Set storage.overwrite_deleted = true, or set it to false to accept the risk",
            "docs/operate/retention.md#overwrite-deleted-events",
        )
    });
    finding.into_iter().collect()
}

fn fails_over_with_tenant(stream: &Stream) -> bool {
    stream.home.as_ref().is_some_and(|home| home.fails_over_with_tenant)
}

/// Returns a stream's tenant and name.
fn name_of(stream: &Stream) -> (&str, &str) {
    stream.name.as_ref().map_or(("", ""), |name| (name.tenant.as_str(), name.stream.as_str()))
}

/// Returns `TENANT/STREAM` for each matching stream that users manage.
fn stream_names(
    facts: &ClusterDiagnostics,
    is_match: impl Fn(&Stream, &StreamSettings) -> bool,
) -> Vec<String> {
    let matching = facts
        .streams
        .iter()
        .filter(|stream| stream.settings.as_ref().is_some_and(|settings| is_match(stream, settings)));
    let names = matching.map(name_of).filter(|(tenant, _)| *tenant != "system");
    names.map(|(tenant, name)| format!("{tenant}/{name}")).collect()
}

fn node_names(facts: &ClusterDiagnostics, is_match: impl Fn(&NodeConfig) -> bool) -> Vec<String> {
    let matching = facts.nodes.iter().filter(|node| node.settings().is_some_and(&is_match));
    matching.map(|node| facts.node_names.format_node(node.topology_entry.id)).collect()
}

fn has_topic_per_region(facts: &ClusterDiagnostics, stream: &Stream) -> bool {
    let region_count = match stream.regions.as_slice() {
        [] => facts.overview.regions.len(),
        regions => regions.iter().filter(|region| region.state() == stream_region::State::Active).count(),
    };
    stream.home.is_none() && region_count > 1
}

/// Returns whether `prefix` names a region, such as `eu`, or one of its incarnations, such as `eu-v1`.
fn is_topic_prefix(facts: &ClusterDiagnostics, prefix: &str) -> bool {
    facts.overview.regions.iter().any(|region| {
        prefix == region.name
            || (1..=region.incarnation).any(|number| prefix == format!("{}-v{number}", region.name))
    })
}

/// Returns `STREAM@GROUP` for each group whose oldest unprocessed event will soon exceed the stream's time limit.
fn groups_near_retention(facts: &ClusterDiagnostics) -> Vec<String> {
    let retention_of = |stream: &Stream| stream.settings.as_ref()?.retention_ms;
    let retention_ms: BTreeMap<(&str, &str), u64> =
        facts.streams.iter().filter_map(|stream| Some((name_of(stream), retention_of(stream)?))).collect();
    let reports = facts.nodes.iter().filter_map(NodeDiagnostics::report);
    let groups = reports.flat_map(|report| report.response.metrics.lines()).filter_map(|line| {
        let (label, rest) =
            line.strip_prefix("meridian_group_lag_seconds{stream=\"")?.split_once("\",group=\"")?;
        let (group, lag_seconds) = rest.split_once("\"} ")?;
        // Metrics omit the default tenant.
        let (tenant, stream) = label.split_once('/').unwrap_or(("default", label));
        let max_lag_ms = *retention_ms.get(&(tenant, stream))? as f64 * MAX_LAG_SHARE_OF_RETENTION;
        (lag_seconds.parse::<f64>().ok()? * 1000.0 > max_lag_ms).then(|| format!("{tenant}/{stream}@{group}"))
    });
    groups.collect::<BTreeSet<_>>().into_iter().collect()
}
