//! Tests of the catalog: the effects and rejections of each command, and snapshot round trips.

#[path = "access_tests.rs"]
mod access;
#[path = "audit_tests.rs"]
mod audit;
#[path = "billing_tests.rs"]
mod billing;
#[path = "compaction_tests.rs"]
mod compaction_tests;
#[path = "conversions_tests.rs"]
mod conversions_tests;
#[path = "deletions_tests.rs"]
mod deletions;
#[path = "domains_tests.rs"]
mod domains_tests;
#[path = "failovers_tests.rs"]
mod failovers_tests;
#[path = "homes_tests.rs"]
mod homes_tests;
#[path = "move_property_tests.rs"]
mod move_property_tests;
#[path = "move_tests.rs"]
mod move_tests;
#[path = "pool_tests.rs"]
mod pool_tests;
#[path = "restore_tests.rs"]
mod region_restore;
#[path = "removal_tests.rs"]
mod removal;
#[path = "retention_tests.rs"]
mod retention;
#[path = "schemas_tests.rs"]
mod schema_registry;
#[path = "shard_set_tests.rs"]
mod shard_sets;
#[path = "stream_restores_tests.rs"]
mod stream_restores_tests;
#[path = "tenant_move_tests.rs"]
mod tenant_move_tests;
#[path = "tiers_tests.rs"]
mod tiers_tests;

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{
    ClusterUuid, Cursor, DiskUuid, Incarnation, Lane, NodeId, Offset, Origin, Partition, RegionId,
    RegionName, Seq, ShardId, ShardNo, StreamId, StreamName, TenantId, TenantName, Timestamp,
};
use proptest::prelude::*;
use prost::Message as _;
use std::sync::Arc;
use uuid::Uuid;

use super::*;
use crate::catalog::FeatureLevel;
use crate::machine::StateMachine;

fn region_row(id: u16, name: &str) -> RegionRow {
    RegionRow::at_first_incarnation(RegionId(id), RegionName::new(name).unwrap(), 16)
}

fn node_row(id: u32, region: u16, disk: u128) -> NodeRow {
    NodeRow {
        id: NodeId(id),
        region: RegionId(region),
        disk: DiskUuid(Uuid::from_u128(disk)),
        peer_address: format!("127.0.0.1:{}", 7000 + id),
        client_address: format!("http://127.0.0.1:{}", 8000 + id),
        max_feature_level: MAX_FEATURE_LEVEL,
        added_after_bootstrap: false,
        replaced_node: None,
    }
}

fn genesis() -> BootstrapCluster {
    BootstrapCluster {
        cluster: ClusterUuid(Uuid::from_u128(0xC1)),
        feature_level: MAX_FEATURE_LEVEL,
        regions: vec![region_row(1, "us"), region_row(2, "eu")],
        founders: vec![node_row(1, 1, 0xD1), node_row(2, 2, 0xD2)],
    }
}

fn command_at(ms: u64, change: CatalogChange) -> Command {
    Command::new(Timestamp(ms), change)
}

fn bootstrapped_catalog() -> Catalog {
    let mut catalog = Catalog::default();
    catalog.apply(command_at(1, CatalogChange::BootstrapCluster(genesis()))).unwrap();
    catalog
}

fn settings(partitions: u32) -> StreamSettings {
    StreamSettings { partitions, ..StreamSettings::default() }
}

fn create_stream_change(name: &str, partitions: u32) -> CatalogChange {
    CatalogChange::CreateStream(CreateStream {
        tenant: TenantId::DEFAULT,
        name: StreamName::new(name).unwrap(),
        settings: settings(partitions),
    })
}

fn error_code(reply: Reply) -> CatalogErrorCode {
    reply.expect_err("should be refused").code
}

#[test]
fn stream_ids_differ_between_clusters() {
    let create_first_stream_id = |uuid: &str, feature_level| {
        let mut genesis = genesis();
        (genesis.cluster, genesis.feature_level) =
            (ClusterUuid(Uuid::parse_str(uuid).unwrap()), feature_level);
        let mut catalog = Catalog::default();
        catalog.apply(Command::new(Timestamp(1), CatalogChange::BootstrapCluster(genesis))).unwrap();
        catalog.next_stream_id
    };
    let (uuid_a, uuid_b) = ("6f71486f-ab92-4814-8514-c13f427dfde7", "00318c3e-bba2-4fca-b528-5c03d70f69da");
    let ids = [
        create_first_stream_id(uuid_a, MAX_FEATURE_LEVEL),
        create_first_stream_id(uuid_b, MAX_FEATURE_LEVEL),
    ];
    assert_eq!(ids, [695_087_001, 247_166_001]);
    assert_eq!(
        create_first_stream_id(uuid_a, FeatureLevel::MinRegionsSetting.number() - 1),
        1,
        "as nodes of earlier releases have it"
    );
}

#[test]
fn genesis_must_be_first_and_only_once() {
    let mut catalog = Catalog::default();
    assert_eq!(
        error_code(catalog.apply(command_at(1, create_stream_change("a", 1)))),
        CatalogErrorCode::NotFounded
    );
    assert_eq!(catalog, Catalog::default(), "a refusal changes nothing");
    catalog.apply(command_at(2, CatalogChange::BootstrapCluster(genesis()))).unwrap();
    assert_eq!(
        error_code(catalog.apply(command_at(3, CatalogChange::BootstrapCluster(genesis())))),
        CatalogErrorCode::AlreadyFounded
    );
    assert_eq!(catalog.cluster(), Some(genesis().cluster));
    assert_eq!(catalog.bootstrapped_at(), Some(Timestamp(2)));
    assert_eq!(catalog.tenant_by_name(&TenantName::default()).unwrap().id, TenantId::DEFAULT);
    assert_eq!(catalog.region_by_name(&RegionName::new("eu").unwrap()).unwrap().id, RegionId(2));
}

#[test]
fn rejects_invalid_genesis() {
    let is_rejected = |change: fn(&mut BootstrapCluster)| {
        let mut genesis = genesis();
        change(&mut genesis);
        let mut catalog = Catalog::default();
        let rejected = catalog.apply(command_at(1, CatalogChange::BootstrapCluster(genesis))).is_err();
        assert_eq!(rejected, catalog == Catalog::default(), "a refusal changes nothing");
        rejected
    };
    assert!(is_rejected(|g| g.regions.clear()));
    assert!(is_rejected(|g| g.founders.clear()));
    assert!(is_rejected(|g| g.feature_level = 0));
    assert!(is_rejected(|g| g.feature_level = MAX_FEATURE_LEVEL + 1));
    assert!(is_rejected(|g| g.regions[1].id = RegionId(1)));
    assert!(is_rejected(|g| g.regions[1].name = g.regions[0].name.clone()));
    assert!(is_rejected(|g| g.regions[0].shard_count = 0));
    assert!(is_rejected(|g| g.regions[0].incarnation = Incarnation(2)));
    assert!(is_rejected(|g| g.founders[1].id = NodeId(1)));
    assert!(is_rejected(|g| g.founders[1].disk = g.founders[0].disk));
    assert!(is_rejected(|g| g.founders[0].region = RegionId(9)));
    assert!(is_rejected(|g| g.founders[0].peer_address.clear()));
    assert!(!is_rejected(|_| ()));
}

#[test]
fn stream_lifecycle_never_reuses_ids() {
    let mut catalog = bootstrapped_catalog();
    let Ok(CommandOutcome::StreamCreated { stream, is_new: true }) =
        catalog.apply(command_at(5, create_stream_change("orders", 4)))
    else {
        panic!("not created");
    };
    assert_eq!((stream.id, stream.version, stream.created_at), (StreamId(1), 1, Timestamp(5)));
    let repeated_create = catalog.apply(command_at(9, create_stream_change("orders", 4))).unwrap();
    assert_eq!(repeated_create, CommandOutcome::StreamCreated { stream: stream.clone(), is_new: false });
    assert_eq!(
        error_code(catalog.apply(command_at(9, create_stream_change("orders", 5)))),
        CatalogErrorCode::StreamExists
    );

    let build_update_change = |partitions, expected_version| {
        CatalogChange::UpdateStream(UpdateStream {
            id: StreamId(1),
            settings: settings(partitions),
            expected_version,
        })
    };
    assert_eq!(
        error_code(catalog.apply(command_at(9, build_update_change(3, None)))),
        CatalogErrorCode::BadPartitionCount
    );
    assert_eq!(
        error_code(catalog.apply(command_at(9, build_update_change(8, Some(2))))),
        CatalogErrorCode::VersionConflict
    );
    let Ok(CommandOutcome::StreamUpdated(updated)) =
        catalog.apply(command_at(9, build_update_change(8, Some(1))))
    else {
        panic!("not updated");
    };
    assert_eq!((updated.version, updated.settings.partitions), (2, 8));
    let Ok(CommandOutcome::StreamUpdated(updated)) =
        catalog.apply(command_at(9, build_update_change(9, None)))
    else {
        panic!("not updated");
    };
    assert_eq!(updated.past_partition_counts, [4, 8], "a retry's original may be where its key was then");
    for partitions in 10..50 {
        catalog.apply(command_at(9, build_update_change(partitions, None))).unwrap();
    }
    let partition_history = &catalog.stream(StreamId(1)).expect("the stream exists").past_partition_counts;
    assert_eq!((partition_history.len(), partition_history.last()), (16, Some(&48)));
    let restored_catalog = Catalog::from_bytes(&catalog.to_bytes()).expect("a snapshot");
    assert_eq!(restored_catalog, catalog);

    catalog.apply(command_at(10, CatalogChange::DeleteStream(StreamId(1)))).unwrap();
    assert_eq!(
        error_code(catalog.apply(command_at(11, CatalogChange::DeleteStream(StreamId(1))))),
        CatalogErrorCode::StreamNotFound
    );
    assert!(catalog.is_stream_deleted(StreamId(1)));
    assert!(!catalog.is_stream_deleted(StreamId(2)), "not given yet is not deleted");
    assert!(catalog.stream_by_name(TenantId::DEFAULT, &stream.name).is_none());
    let Ok(CommandOutcome::StreamCreated { stream, .. }) =
        catalog.apply(command_at(12, create_stream_change("orders", 1)))
    else {
        panic!("not created");
    };
    assert_eq!(stream.id, StreamId(2));
}

#[test]
fn rejects_invalid_streams() {
    let mut catalog = bootstrapped_catalog();
    for partitions in [0, 1025, u32::MAX] {
        assert_eq!(
            error_code(catalog.apply(command_at(1, create_stream_change("a", partitions)))),
            CatalogErrorCode::BadPartitionCount
        );
    }
    let build_create_change = |settings: StreamSettings, tenant: u32| {
        CatalogChange::CreateStream(CreateStream {
            tenant: TenantId(tenant),
            name: StreamName::new("a").unwrap(),
            settings,
        })
    };
    assert_eq!(
        error_code(catalog.apply(command_at(1, build_create_change(settings(1), 7)))),
        CatalogErrorCode::TenantNotFound
    );
    let settings_with_labels = |labels: BTreeMap<String, String>| StreamSettings { labels, ..settings(1) };
    for invalid in [
        (0..65).map(|i| (format!("k{i}"), String::new())).collect(),
        [(String::new(), String::new())].into(),
        [("k".repeat(64), String::new())].into(),
        [("k".to_owned(), "v".repeat(257))].into(),
    ] {
        assert_eq!(
            error_code(catalog.apply(command_at(1, build_create_change(settings_with_labels(invalid), 1)))),
            CatalogErrorCode::Malformed
        );
    }
    assert_eq!(catalog, bootstrapped_with_replies_of(&catalog));
}

/// Returns a freshly bootstrapped catalog whose `recent_replies` are copied from `catalog`, so that a comparison of the
/// two catalogs ignores that field.
fn bootstrapped_with_replies_of(catalog: &Catalog) -> Catalog {
    Catalog { recent_replies: catalog.recent_replies.clone(), ..bootstrapped_catalog() }
}

#[test]
fn rejects_deleting_protected_stream() {
    let mut catalog = bootstrapped_catalog();
    let Ok(CommandOutcome::StreamCreated { stream, .. }) =
        catalog.apply(command_at(1, create_stream_change("orders", 1)))
    else {
        panic!()
    };
    let set_protection_command = |deletion_protection| {
        let settings = StreamSettings { deletion_protection, ..settings(1) };
        command_at(
            2,
            CatalogChange::UpdateStream(UpdateStream { id: stream.id, settings, expected_version: None }),
        )
    };
    catalog.apply(set_protection_command(true)).unwrap();
    // Creating the stream again must still succeed, because applications do so at every start, unaware of the
    // protection.
    let repeated_create = catalog.apply(command_at(3, create_stream_change("orders", 1)));
    assert!(
        matches!(repeated_create, Ok(CommandOutcome::StreamCreated { is_new: false, .. })),
        "{repeated_create:?}"
    );
    let mut catalog = Catalog::from_bytes(&catalog.to_bytes()).unwrap();
    assert_eq!(
        error_code(catalog.apply(command_at(4, CatalogChange::DeleteStream(stream.id)))),
        CatalogErrorCode::StreamProtected
    );
    catalog.apply(set_protection_command(false)).unwrap();
    catalog.apply(command_at(5, CatalogChange::DeleteStream(stream.id))).unwrap();
}

#[test]
fn paginates_streams_by_name() {
    let mut catalog = bootstrapped_catalog();
    for name in ["b", "a", "d", "c"] {
        catalog.apply(command_at(1, create_stream_change(name, 1))).unwrap();
    }
    let list_names_after = |start_after: Option<&str>| -> Vec<String> {
        let start_after = start_after.map(|name| StreamName::new(name).unwrap());
        catalog.streams_of(TenantId::DEFAULT, start_after.as_ref()).map(|s| s.name.to_string()).collect()
    };
    assert_eq!(list_names_after(None), ["a", "b", "c", "d"]);
    assert_eq!(list_names_after(Some("b")), ["c", "d"]);
    assert_eq!(list_names_after(Some("bb")), ["c", "d"]);
    assert_eq!(list_names_after(Some("d")), Vec::<String>::new());
    assert_eq!(catalog.streams_of(TenantId(2), None).count(), 0);
}

#[test]
fn rejects_node_with_changed_disk_or_region() {
    let mut catalog = bootstrapped_catalog();
    let mut readdressed_node = node_row(1, 1, 0xD1);
    readdressed_node.peer_address = "10.0.0.1:7000".into();
    catalog.apply(command_at(1, CatalogChange::RegisterNode(readdressed_node.clone()))).unwrap();
    assert_eq!(**catalog.node(NodeId(1)).unwrap(), readdressed_node);
    let registration_error = |catalog: &mut Catalog, node| {
        error_code(catalog.apply(command_at(1, CatalogChange::RegisterNode(node))))
    };
    assert_eq!(registration_error(&mut catalog, node_row(1, 1, 0xEE)), CatalogErrorCode::NodeChanged);
    assert_eq!(registration_error(&mut catalog, node_row(1, 2, 0xD1)), CatalogErrorCode::NodeChanged);
    assert_eq!(registration_error(&mut catalog, node_row(3, 1, 0xD1)), CatalogErrorCode::NodeChanged);
    assert_eq!(registration_error(&mut catalog, node_row(3, 9, 0xD3)), CatalogErrorCode::RegionNotFound);
    assert_eq!(registration_error(&mut catalog, node_row(0, 1, 0xD3)), CatalogErrorCode::Malformed);
    catalog.apply(command_at(1, CatalogChange::RegisterNode(node_row(3, 1, 0xD3)))).unwrap();
    assert_eq!(catalog.disk_of(NodeId(3)), Some(DiskUuid(Uuid::from_u128(0xD3))));
    let was_added_later = |id| catalog.node(NodeId(id)).unwrap().added_after_bootstrap;
    assert_eq!((was_added_later(1), was_added_later(3)), (false, true), "who founded is never forgotten");
}

#[test]
fn feature_level_gates_commands_and_needs_upgraded_nodes() {
    const UNSUPPORTED_FEATURE_LEVEL: u32 = MAX_FEATURE_LEVEL + 1;
    let mut catalog = bootstrapped_catalog();
    assert_eq!(
        error_code(
            catalog.apply(command_at(1, CatalogChange::RaiseFeatureLevel(UNSUPPORTED_FEATURE_LEVEL + 1)))
        ),
        CatalogErrorCode::FeatureLevel
    );
    assert_eq!(
        error_code(catalog.apply(command_at(1, CatalogChange::RaiseFeatureLevel(UNSUPPORTED_FEATURE_LEVEL)))),
        CatalogErrorCode::FeatureLevel,
        "nodes of this level are there"
    );
    let same_level_reply = catalog.apply(command_at(1, CatalogChange::RaiseFeatureLevel(MAX_FEATURE_LEVEL)));
    assert_eq!(same_level_reply, Ok(CommandOutcome::FeatureLevelRaised(MAX_FEATURE_LEVEL)));

    for id in [1, 2] {
        let upgraded_node = NodeRow {
            max_feature_level: UNSUPPORTED_FEATURE_LEVEL,
            ..node_row(id, id as u16, 0xD0 + u128::from(id))
        };
        catalog.apply(command_at(1, CatalogChange::RegisterNode(upgraded_node))).unwrap();
    }
    let catalog_before = catalog.clone();
    let raise_reply =
        catalog.apply(command_at(1, CatalogChange::RaiseFeatureLevel(UNSUPPORTED_FEATURE_LEVEL)));
    assert_eq!(raise_reply, Ok(CommandOutcome::FeatureLevelRaised(UNSUPPORTED_FEATURE_LEVEL)));
    assert_eq!(
        error_code(catalog.apply(command_at(1, CatalogChange::RegisterNode(node_row(3, 1, 0xD3))))),
        CatalogErrorCode::FeatureLevel
    );

    // This build does not support `UNSUPPORTED_FEATURE_LEVEL`, so applying the command that raises the feature level must
    // fail.
    let mut old_catalog = catalog_before;
    let raise_command_bytes =
        command_at(1, CatalogChange::RaiseFeatureLevel(UNSUPPORTED_FEATURE_LEVEL)).to_bytes();
    assert!(StateMachine::apply(&mut old_catalog, &raise_command_bytes).is_err());
    assert!(Catalog::restore(&catalog.snapshot()).is_err());

    let mut old_feature_level_catalog = bootstrapped_catalog();
    old_feature_level_catalog.feature_level = 0;
    assert_eq!(
        error_code(old_feature_level_catalog.apply(command_at(1, create_stream_change("a", 1)))),
        CatalogErrorCode::FeatureLevel
    );
    // In a cluster bootstrapped by older builds, nodes can update their addresses but cannot be added or removed.
    old_feature_level_catalog.feature_level = 1;
    old_feature_level_catalog
        .apply(command_at(1, CatalogChange::RegisterNode(node_row(1, 1, 0xD1))))
        .unwrap();
    assert_eq!(
        error_code(
            old_feature_level_catalog.apply(command_at(1, CatalogChange::RegisterNode(node_row(3, 1, 0xD3))))
        ),
        CatalogErrorCode::FeatureLevel
    );
    assert_eq!(
        error_code(old_feature_level_catalog.apply(command_at(1, CatalogChange::RemoveNode(NodeId(2))))),
        CatalogErrorCode::FeatureLevel
    );
}

#[test]
fn rejects_id_and_disk_of_removed_node() {
    let mut catalog = bootstrapped_catalog();
    assert_eq!(
        error_code(catalog.apply(command_at(1, CatalogChange::RemoveNode(NodeId(9))))),
        CatalogErrorCode::NodeNotFound
    );
    for repeated in 0..2 {
        let remove_reply = catalog.apply(command_at(repeated, CatalogChange::RemoveNode(NodeId(2))));
        assert_eq!(remove_reply, Ok(CommandOutcome::NodeRemoved(NodeId(2))));
    }
    catalog = Catalog::restore(&catalog.snapshot()).unwrap();
    assert!(catalog.node(NodeId(2)).is_none() && catalog.is_node_removed(NodeId(2)));
    for returning in [node_row(2, 2, 0xD2), node_row(2, 2, 0xD9), node_row(9, 2, 0xD2)] {
        let rejection = catalog.apply(command_at(5, CatalogChange::RegisterNode(returning)));
        assert_eq!(error_code(rejection), CatalogErrorCode::NodeRemoved);
    }
    assert_eq!(
        error_code(catalog.apply(command_at(1, CatalogChange::RemoveNode(NodeId(1))))),
        CatalogErrorCode::LastNode
    );
    catalog.apply(command_at(1, CatalogChange::RegisterNode(node_row(3, 1, 0xD3)))).unwrap();
    catalog.apply(command_at(1, CatalogChange::RemoveNode(NodeId(1)))).unwrap();
}

#[test]
fn rejects_duplicate_addresses() {
    let mut catalog = bootstrapped_catalog();
    let (existing_node, new_node) = (node_row(1, 1, 0xD1), node_row(3, 1, 0xD3));
    let (peer, client) = (&existing_node.peer_address, &existing_node.client_address);
    for (peer, client) in [
        (peer, &new_node.client_address),
        (&new_node.peer_address, client),
        (client, &new_node.client_address),
        (&new_node.peer_address, peer),
    ] {
        let conflicting_node =
            NodeRow { peer_address: peer.clone(), client_address: client.clone(), ..new_node.clone() };
        let catalog_before = catalog.clone();
        assert_eq!(
            error_code(catalog.apply(command_at(1, CatalogChange::RegisterNode(conflicting_node)))),
            CatalogErrorCode::AddressTaken
        );
        assert_eq!(catalog, catalog_before);
    }
    let same_address_node = NodeRow { client_address: new_node.peer_address.clone(), ..new_node.clone() };
    assert_eq!(
        error_code(catalog.apply(command_at(1, CatalogChange::RegisterNode(same_address_node)))),
        CatalogErrorCode::Malformed
    );
    catalog.apply(command_at(1, CatalogChange::RegisterNode(new_node))).unwrap();
}

#[test]
fn deduplicates_retried_command() {
    let mut catalog = bootstrapped_catalog();
    let create_command = command_at(1, create_stream_change("a", 1));
    let first_reply = catalog.apply(create_command.clone());
    catalog.apply(command_at(2, CatalogChange::DeleteStream(StreamId(1)))).unwrap();
    let catalog_before = catalog.clone();
    assert_eq!(catalog.apply(create_command), first_reply);
    assert_eq!(catalog, catalog_before);
    let restored = Catalog::restore(&catalog.snapshot()).unwrap();
    assert_eq!(restored, catalog_before, "remembered over snapshots too");
}

#[test]
fn rejects_undecodable_or_malformed_command() {
    let mut catalog = bootstrapped_catalog();
    assert!(StateMachine::apply(&mut catalog, b"\xff\xff").is_err());
    assert!(Catalog::check_supported(&[]).is_err(), "a newer build's command reads as none");
    let mut wire_command =
        meridian_wire::v1::CatalogCommand::from(&command_at(1, create_stream_change("a", 1)));
    wire_command.request_id = bytes::Bytes::from_static(b"short");
    let reply = StateMachine::apply(&mut catalog, &wire_command.encode_to_vec()).unwrap();
    assert_eq!(error_code(machine::reply_from_bytes(&reply).unwrap()), CatalogErrorCode::Malformed);
    assert_eq!(catalog, bootstrapped_with_replies_of(&catalog));
}

fn any_change() -> impl Strategy<Value = CatalogChange> {
    let name = "[a-d]{1,2}".prop_map(|name| StreamName::new(name).unwrap());
    let settings = (
        0u32..6,
        proptest::option::of(0u64..100),
        proptest::collection::btree_map("[a-c]{0,2}", "[a-c]{0,2}", 0..3),
    )
        .prop_map(|(partitions, retention_ms, labels)| StreamSettings {
            partitions,
            min_regions: partitions % 3,
            deletion_protection: partitions == 5,
            retention_ms,
            retention_bytes: retention_ms.map(|ms| ms * 10),
            labels,
            region_retention: retention_ms
                .map(|ms| {
                    let region_retention_override =
                        RegionRetention { retention_ms: Some(ms + 1), retention_bytes: None };
                    (RegionName::new("eu").unwrap(), region_retention_override)
                })
                .into_iter()
                .collect(),
            ..StreamSettings::default()
        });
    prop_oneof![
        6 => (1u32..3, name, settings.clone()).prop_map(|(tenant, name, settings)| CatalogChange::CreateStream(
            CreateStream { tenant: TenantId(tenant), name, settings }
        )),
        4 => (0u64..12, settings, proptest::option::of(1u64..4)).prop_map(|(id, settings, expected_version)| {
            CatalogChange::UpdateStream(UpdateStream { id: StreamId(id), settings, expected_version })
        }),
        3 => (0u64..12).prop_map(|id| CatalogChange::DeleteStream(StreamId(id))),
        2 => any_trim(),
        2 => (0u32..5, 1u16..4, 0xD0u128..0xD6).prop_map(|(id, r, d)| CatalogChange::RegisterNode(node_row(id, r, d))),
        2 => (0u32..5).prop_map(|id| CatalogChange::RemoveNode(NodeId(id))),
        2 => any_deletion_progress(),
        1 => (0u32..4).prop_map(CatalogChange::RaiseFeatureLevel),
        1 => Just(CatalogChange::BootstrapCluster(genesis())),
    ]
}

fn any_trim() -> impl Strategy<Value = CatalogChange> {
    (0u64..12, proptest::collection::vec((1u16..4, 0u32..2, 0u64..9), 0..3)).prop_map(|(id, lanes)| {
        let mut trim_cursor = Cursor::start(StreamId(id));
        for (region, partition, next_offset) in lanes {
            trim_cursor.set(Origin::first(RegionId(region)), Partition(partition), Offset(next_offset));
        }
        CatalogChange::TrimStream(trim_cursor)
    })
}

fn any_deletion_progress() -> impl Strategy<Value = CatalogChange> {
    let lanes = proptest::collection::vec((1u16..4, 0u32..2, 0u64..9), 0..3);
    (0u64..12, proptest::collection::vec(0u32..5, 0..5), proptest::option::of(lanes)).prop_map(
        |(id, acked_nodes, resolved_before)| {
            let stream = StreamId(id);
            let resolved_before = resolved_before.map(|lanes| {
                let mut cursor = Cursor::start(stream);
                for (region, partition, next_offset) in lanes {
                    cursor.set(Origin::first(RegionId(region)), Partition(partition), Offset(next_offset));
                }
                cursor
            });
            let acked_nodes = acked_nodes.into_iter().map(NodeId).collect();
            CatalogChange::RecordDeletionProgress(RecordDeletionProgress {
                stream,
                acked_nodes,
                stray_events_resolved_before: resolved_before,
            })
        },
    )
}

/// Generates commands with request ids from a small set, so that some repeat.
fn any_commands() -> impl Strategy<Value = Vec<Command>> {
    proptest::collection::vec(
        (0u128..60, 0u64..1000, any_change()).prop_map(|(request, ms, change)| Command {
            request_id: RequestId(Uuid::from_u128(request)),
            proposed_at: Timestamp(ms),
            change,
        }),
        0..80,
    )
}

proptest! {
    #[test]
    fn apply_is_deterministic(commands in any_commands(), snapshot_index in 0usize..80) {
        let mut directly_applied_catalog = Catalog::default();
        let mut catalog_via_encoding = Catalog::default();
        let mut snapshotted_catalog = Catalog::default();
        let mut ids = BTreeSet::new();
        for (i, command) in commands.iter().enumerate() {
            let encoded_command = command.to_bytes();
            let decoded_command = meridian_wire::v1::CatalogCommand::decode(encoded_command.as_ref()).unwrap();
            prop_assert_eq!(&Command::try_from(decoded_command).unwrap(), command, "survives the log");
            if i == snapshot_index {
                snapshotted_catalog = Catalog::restore(&snapshotted_catalog.snapshot()).unwrap();
            }
            let catalog_before = directly_applied_catalog.clone();
            let reply = directly_applied_catalog.apply(command.clone());
            let first_reply = StateMachine::apply(&mut catalog_via_encoding, &encoded_command).unwrap();
            prop_assert_eq!(&machine::reply_from_bytes(&first_reply).unwrap(), &reply, "survives the wire");
            prop_assert_eq!(&snapshotted_catalog.apply(command.clone()), &reply);
            match reply {
                Err(_) => prop_assert_eq!(&catalog_before, &directly_applied_catalog, "a refusal changes nothing"),
                Ok(CommandOutcome::StreamCreated { stream, is_new: true }) if catalog_before != directly_applied_catalog => {
                    prop_assert!(ids.insert(stream.id), "an id given twice");
                }
                Ok(_) => {}
            }
        }
        prop_assert_eq!(directly_applied_catalog.snapshot(), catalog_via_encoding.snapshot());
        prop_assert_eq!(directly_applied_catalog.snapshot(), snapshotted_catalog.snapshot());
        prop_assert_eq!(&Catalog::restore(&directly_applied_catalog.snapshot()).unwrap(), &directly_applied_catalog);
        for stream in directly_applied_catalog.streams() {
            prop_assert_eq!(directly_applied_catalog.stream_by_name(stream.tenant, &stream.name).map(|s| s.id), Some(stream.id));
            prop_assert!((1..=1024).contains(&stream.settings.partitions));
        }
        let named_stream_count: usize = directly_applied_catalog.stream_ids_by_name.values().map(rpds::RedBlackTreeMap::size).sum();
        prop_assert_eq!(named_stream_count, directly_applied_catalog.streams().count());
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let mut catalog = bootstrapped_catalog();
        let _ = StateMachine::apply(&mut catalog, &bytes);
        let _ = Catalog::restore(&bytes);
        let _ = machine::reply_from_bytes(&bytes);
    }
}

#[test]
fn node_replaces_one_other_node_of_its_region() {
    let mut catalog = bootstrapped_catalog();
    let register_replacement = |id: u32, replaces: u32| {
        let row = node_row(id, 1, 0xD0 + u128::from(id));
        CatalogChange::RegisterNode(NodeRow { replaced_node: Some(NodeId(replaces)), ..row })
    };
    let rejection_code =
        |catalog: &mut Catalog, change| catalog.apply(command_at(9, change)).unwrap_err().code;
    assert_eq!(
        rejection_code(&mut catalog, register_replacement(9, 9)),
        CatalogErrorCode::NodeNotFound,
        "itself"
    );
    assert_eq!(
        rejection_code(&mut catalog, register_replacement(9, 2)),
        CatalogErrorCode::NodeNotFound,
        "another region's"
    );
    assert_eq!(rejection_code(&mut catalog, register_replacement(9, 77)), CatalogErrorCode::NodeNotFound);
    catalog.apply(command_at(9, register_replacement(9, 1))).unwrap();
    catalog.apply(command_at(9, register_replacement(9, 1))).unwrap();
    assert_eq!(
        rejection_code(&mut catalog, register_replacement(8, 1)),
        CatalogErrorCode::NodeChanged,
        "node 9 does already"
    );
    let CatalogChange::RegisterNode(replacement_node) = register_replacement(9, 1) else { unreachable!() };
    catalog
        .apply(command_at(
            9,
            CatalogChange::RegisterNode(NodeRow { replaced_node: None, ..replacement_node }),
        ))
        .unwrap();
    assert_eq!(
        catalog.node(NodeId(9)).unwrap().replaced_node,
        Some(NodeId(1)),
        "`replaces` is never cleared"
    );
    catalog.apply(command_at(9, CatalogChange::RemoveNode(NodeId(1)))).unwrap();
    catalog.apply(command_at(9, register_replacement(9, 1))).unwrap();
    assert_eq!(rejection_code(&mut catalog, register_replacement(8, 1)), CatalogErrorCode::NodeRemoved);
}

#[test]
fn share_group_settings_survive_a_snapshot_and_are_deleted_with_their_tenant() {
    let mut catalog = bootstrapped_catalog();
    let put_group_settings = |catalog: &mut Catalog, tenant_id, lease_ms| {
        let settings =
            Some(meridian_wire::v1::ShareGroupSettings { group: "mails".into(), lease_ms, max_tries: 0 });
        let change =
            CatalogChange::PutShareGroup(meridian_wire::v1::CatalogShareGroup { tenant_id, settings });
        reply_from_bytes(&StateMachine::apply(catalog, &command_at(5, change).to_bytes()).unwrap()).unwrap()
    };
    let stored_lease_ms = |catalog: &Catalog, tenant| -> Vec<u64> {
        catalog
            .share_groups()
            .settings_of_tenant(TenantId(tenant))
            .map(|settings| settings.lease_ms)
            .collect()
    };
    catalog.feature_level = 12;
    assert_eq!(
        error_code(put_group_settings(&mut catalog, TenantId::DEFAULT.0, 1000)),
        CatalogErrorCode::FeatureLevel
    );
    catalog.feature_level = 13;
    assert_eq!(error_code(put_group_settings(&mut catalog, 77, 1000)), CatalogErrorCode::TenantNotFound);

    let name = TenantName::new("shop").unwrap();
    catalog
        .apply(command_at(5, CatalogChange::ChangeAccess(AccessChange::CreateTenant(name.clone()))))
        .unwrap();
    let (shop, default) = (catalog.tenant_by_name(&name).unwrap().id.0, TenantId::DEFAULT.0);
    put_group_settings(&mut catalog, default, 1000).unwrap();
    put_group_settings(&mut catalog, shop, 2000).unwrap();
    assert_eq!(
        (stored_lease_ms(&catalog, default), stored_lease_ms(&catalog, shop)),
        (vec![1000], vec![2000])
    );
    assert_eq!(Catalog::from_bytes(&catalog.to_bytes()).unwrap(), catalog);

    put_group_settings(&mut catalog, default, 0).unwrap();
    catalog.apply(command_at(6, CatalogChange::ChangeAccess(AccessChange::DeleteTenant(name)))).unwrap();
    assert_eq!(catalog.share_groups, Default::default());
}
