//! Tests of planning an import.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::*;
use crate::kafka::TopicConfig;
use crate::topic_settings::MIN_RETENTION_MS;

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
        dropped_settings: BTreeMap::new(),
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
    assert_eq!(retention_from_config("compact,delete", "5", "1000"), (Some(MIN_RETENTION_MS), Some(1000), 1));
    assert_eq!(retention_from_config("compact", "604800000", "1000"), (None, None, 1));
}

#[test]
fn lists_settings_that_stream_does_not_apply() {
    let dropped = |policy: &str, ms: &str, existing: Option<v1::StreamSettings>| {
        let configs =
            [("cleanup.policy", policy), ("retention.ms", ms), ("segment.ms", "9"), ("flush.ms", "9")];
        let configs = TopicConfig::from(configs.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let overridden = BTreeSet::from(["retention.ms", "segment.ms"].map(str::to_owned));
        let stream = existing.unwrap_or_else(|| stream_settings_from_topic_config(1, &configs));
        dropped_topic_settings(configs, &overridden, &stream).into_keys().collect::<Vec<_>>()
    };
    assert_eq!(dropped("delete", "90000", None), ["segment.ms"]);
    assert!(dropped("compact", "-1", None).is_empty());
    assert_eq!(
        dropped("compact", "-1", Some(v1::StreamSettings::default())),
        ["cleanup.policy", "segment.ms"]
    );
    assert_eq!(dropped("delete", "5", None), ["retention.ms", "segment.ms"]);
    assert_eq!(
        dropped("delete", "90000", Some(v1::StreamSettings::default())),
        ["retention.ms", "segment.ms"]
    );
}

#[test]
fn stream_inherits_compaction_settings_but_must_not_compact_yet() {
    let configs =
        [("cleanup.policy", "compact"), ("min.compaction.lag.ms", "9"), ("delete.retention.ms", "86400000")];
    let settings = stream_settings_from_topic_config(
        1,
        &configs.map(|(name, value)| (name.into(), value.into())).into(),
    );
    assert_eq!(
        Vec::from_iter(settings.labels.keys()),
        ["kafka.cleanup.policy", "kafka.min.compaction.lag.ms"]
    );
    let conflict = |is_on, generation| {
        let mut settings = settings.clone();
        LogCompaction(is_on).set(&mut settings.labels);
        let compaction = Some(v1::LogCompactionStatus { generation, ..Default::default() });
        compaction_conflict("a", &v1::Stream { settings: Some(settings), compaction, ..Default::default() })
    };
    assert_eq!(conflict(false, 0), None);
    assert!(conflict(true, 0).unwrap().contains("--log-compaction off"));
    assert!(conflict(false, 1).unwrap().contains("has been compacted"));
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
        let segment =
            v1::HomeSegment { region: region.to_owned(), kind: kind.into(), events, ..Default::default() };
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
        conflict("us", ("eu", Kind::Planned, 1)).is_some() && conflict("us", ("us", Kind::Late, 1)).is_some()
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

#[test]
fn stream_inherits_the_local_retention_of_a_tiered_topic() {
    let import = |is_enabled: &str, existing: Option<v1::StreamSettings>| {
        let configs = [
            ("remote.storage.enable", is_enabled),
            ("local.retention.ms", "-2"),
            ("local.retention.bytes", "9"),
        ];
        let configs = TopicConfig::from(configs.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let overridden = configs.keys().cloned().collect();
        let stream = existing.unwrap_or_else(|| stream_settings_from_topic_config(1, &configs));
        (
            TieringPolicy::from_labels(&stream.labels),
            dropped_topic_settings(configs, &overridden, &stream).len(),
        )
    };
    let policy = TieringPolicy { max_local_age: None, max_local_bytes_per_lane: Some(9) };
    assert_eq!(import("true", None), (Some(policy), 0));
    assert_eq!(import("true", Some(v1::StreamSettings::default())), (None, 3));
    assert_eq!(import("false", None), (None, 3));
}
