//! Tests of the command that restores a region and starts its next incarnation.

use super::*;

fn restore_change(
    incarnation: u16,
    voters: &[u32],
    lost_node_ids: &[u32],
    recovered: usize,
) -> CatalogChange {
    let to_node_ids = |nodes: &[u32]| nodes.iter().map(|&id| NodeId(id)).collect::<Vec<_>>();
    let origin = Origin { region: RegionId(1), incarnation: Incarnation(incarnation) };
    CatalogChange::RestoreRegion(RestoreRegion {
        region: RegionId(1),
        expected_incarnation: Incarnation(incarnation),
        voters_without_quorum: to_node_ids(voters),
        lost_nodes: to_node_ids(lost_node_ids),
        continues_offsets: false,
        past_incarnations: vec![PastIncarnation {
            origin,
            highest_seqs_in_other_regions: vec![Seq(7); recovered],
            ..PastIncarnation::default()
        }],
    })
}

/// Returns a catalog whose region 1 has founders 1, 3 and 4, and nodes 5 and 6 to replace two lost disks.
fn catalog_with_replacements() -> Catalog {
    let founders =
        vec![node_row(1, 1, 0xD1), node_row(3, 1, 0xD3), node_row(4, 1, 0xD4), node_row(2, 2, 0xD2)];
    let mut catalog = Catalog::default();
    let genesis = BootstrapCluster { founders, ..genesis() };
    catalog.apply(command_at(1, CatalogChange::BootstrapCluster(genesis))).unwrap();
    for (id, disk) in [(5, 0xD5), (6, 0xD6)] {
        catalog.apply(command_at(2, CatalogChange::RegisterNode(node_row(id, 1, disk)))).unwrap();
    }
    catalog
}

#[test]
fn restore_starts_next_incarnation() {
    let mut catalog = catalog_with_replacements();
    let restore_outcome = catalog.apply(command_at(3, restore_change(1, &[1, 3, 4], &[3, 4], 16))).unwrap();
    let restored_region = Arc::clone(catalog.region(RegionId(1)).unwrap());
    assert_eq!(restore_outcome, CommandOutcome::RegionRestored(Arc::clone(&restored_region)));
    assert_eq!(
        (
            restored_region.incarnation,
            restored_region.shard_count,
            restored_region.past_incarnations[0].highest_seqs_in_other_regions.len()
        ),
        (Incarnation(2), 16, 16)
    );
    assert_eq!(restored_region.founders, [NodeId(1), NodeId(5), NodeId(6)]);
    assert_eq!(restored_region.origins().map(|origin| origin.incarnation.0).collect::<Vec<_>>(), [1, 2]);
    for lost in [3, 4] {
        assert!(catalog.is_node_removed(NodeId(lost)) && catalog.node(NodeId(lost)).is_none());
    }
    let reused_disk_reply = catalog.apply(command_at(4, CatalogChange::RegisterNode(node_row(9, 1, 0xD3))));
    assert_eq!(error_code(reused_disk_reply), CatalogErrorCode::NodeRemoved, "given up for ever");
    let snapshot_bytes = catalog.snapshot();
    assert_eq!(Catalog::restore(&snapshot_bytes).unwrap(), catalog, "and all of it is in a snapshot");
}

#[test]
fn pending_restore_is_stored_and_keeps_its_lost_nodes() {
    let begin = |catalog: &mut Catalog, lost: &[u32]| {
        let CatalogChange::RestoreRegion(restore) = restore_change(1, &[1, 3, 4], lost, 16) else {
            unreachable!()
        };
        let pending = crate::catalog::PendingRestore { restore, unreachable_nodes: vec![NodeId(2)] };
        let command = command_at(3, CatalogChange::BeginRegionRestore(pending));
        catalog.apply(Command::try_from(meridian_wire::v1::CatalogCommand::from(&command)).unwrap())
    };
    let (mut catalog, origin) = (catalog_with_replacements(), Origin::first(RegionId(1)));
    assert_eq!(error_code(begin(&mut catalog, &[3])), CatalogErrorCode::RegionHealthy);
    assert_eq!(catalog.pending_restore(origin), None);
    begin(&mut catalog, &[3, 4]).unwrap();
    begin(&mut catalog, &[1]).unwrap();
    assert_eq!(Catalog::restore(&catalog.snapshot()).unwrap(), catalog);

    let outdated = catalog.apply(command_at(4, restore_change(1, &[1, 3, 4], &[3, 4], 16)));
    assert_eq!(error_code(outdated), CatalogErrorCode::VersionConflict);
    let restore = catalog.pending_restore(origin).unwrap().restore.clone();
    assert_eq!(restore.lost_nodes, [1, 3, 4].map(NodeId));
    catalog.apply(command_at(4, CatalogChange::RestoreRegion(restore))).unwrap();
    assert_eq!(catalog.pending_restores().count(), 0);
    assert_eq!(error_code(begin(&mut catalog, &[3, 4])), CatalogErrorCode::VersionConflict);
}

#[test]
fn restore_continues_offsets_only_on_request() {
    for (continues_offsets, expected) in [(false, [0, 0, 0]), (true, [0, 1, 2])] {
        let mut catalog = catalog_with_replacements();
        catalog.apply(command_at(2, create_stream_change("orders", 2))).unwrap();
        for (incarnation, lost) in [(1, [3]), (2, [4])] {
            let CatalogChange::RestoreRegion(restore) = restore_change(incarnation, &lost, &lost, 16) else {
                unreachable!()
            };
            let command =
                command_at(3, CatalogChange::RestoreRegion(RestoreRegion { continues_offsets, ..restore }));
            let stored = meridian_wire::v1::CatalogCommand::from(&command);
            catalog.apply(Command::try_from(stored).unwrap()).unwrap();
        }
        let eras = [1, 2, 3].map(|incarnation| {
            let origin = Origin { region: RegionId(1), incarnation: Incarnation(incarnation) };
            catalog.era_of(Lane { stream: StreamId(1), partition: Partition(1), origin })
        });
        assert_eq!(eras, expected);
        assert_eq!(Catalog::restore(&catalog.snapshot()).unwrap(), catalog);
    }
}

#[test]
fn rejects_repeated_or_unneeded_restore() {
    let catalog = catalog_with_replacements();
    let rejection_code = |change: CatalogChange| error_code(catalog.clone().apply(command_at(3, change)));
    assert_eq!(rejection_code(restore_change(1, &[1, 3, 4], &[3], 16)), CatalogErrorCode::RegionHealthy);
    assert_eq!(rejection_code(restore_change(1, &[], &[3, 4], 16)), CatalogErrorCode::RegionHealthy);
    assert_eq!(rejection_code(restore_change(2, &[1, 3, 4], &[3, 4], 16)), CatalogErrorCode::VersionConflict);
    assert_eq!(
        rejection_code(restore_change(1, &[1, 3, 4], &[3, 2], 16)),
        CatalogErrorCode::NodeNotFound,
        "of another region"
    );
    assert_eq!(rejection_code(restore_change(1, &[1, 3, 4], &[3, 4], 3)), CatalogErrorCode::Malformed);
    assert_eq!(
        rejection_code(restore_change(1, &[1, 3, 4], &[1, 3, 4, 5, 6], 16)),
        CatalogErrorCode::LastNode
    );
    let mut restored_catalog = catalog.clone();
    restored_catalog.apply(command_at(3, restore_change(1, &[1, 3, 4], &[3, 4], 16))).unwrap();
    let catalog_after_first_restore = restored_catalog.clone();
    assert_eq!(
        error_code(restored_catalog.apply(command_at(4, restore_change(1, &[1, 3, 4], &[3, 4], 16)))),
        CatalogErrorCode::VersionConflict
    );
    assert_eq!(restored_catalog, catalog_after_first_restore, "a refusal changes nothing");
}

#[test]
fn records_surviving_data_per_incarnation() {
    let mut catalog = catalog_with_replacements();
    let us_origin = |incarnation: u16| Origin { region: RegionId(1), incarnation: Incarnation(incarnation) };
    let past_incarnation = |origin: Origin, remote_seq: u64, node_seqs: &[(u32, u64)]| PastIncarnation {
        origin,
        highest_seqs_in_other_regions: vec![Seq(remote_seq); 16],
        shard_seqs_by_node: node_seqs
            .iter()
            .map(|(node, seq)| (NodeId(*node), vec![Seq(*seq); 16]))
            .collect(),
        shards_from_shard_sets: Vec::new(),
    };
    let restore_region =
        |catalog: &mut Catalog, incarnation: u16, lost: &[u32], past_incarnations: Vec<PastIncarnation>| {
            let CatalogChange::RestoreRegion(restore) = restore_change(incarnation, lost, lost, 16) else {
                unreachable!()
            };
            let command =
                command_at(9, CatalogChange::RestoreRegion(RestoreRegion { past_incarnations, ..restore }));
            let wire_message = meridian_wire::v1::CatalogCommand::from(&command);
            assert_eq!(Command::try_from(wire_message).unwrap(), command);
            catalog.apply(command).map(|_| catalog.region(RegionId(1)).unwrap().clone())
        };
    let shard = |origin: Origin| ShardId { origin, no: ShardNo(3) };
    let first_node_seqs = [(1, 6), (4, 9), (5, 0)];
    let row =
        restore_region(&mut catalog, 1, &[3, 4], vec![past_incarnation(us_origin(1), 5, &first_node_seqs)])
            .unwrap();
    assert_eq!(row.recovery_targets(shard(us_origin(2))), [(shard(us_origin(1)), Seq(6))]);
    assert_eq!(row.recovery_targets(shard(us_origin(1))), [], "what is over waits for nothing");
    let expected_holders = BTreeMap::from([(NodeId(1), Seq(6))]);
    assert_eq!(
        row.past_shard_seqs_by_node().get(&shard(us_origin(1))),
        Some(&expected_holders),
        "not who is lost, nor who has nothing"
    );
    assert_eq!(Catalog::restore(&catalog.snapshot()).unwrap(), catalog);

    let mut restored_twice = catalog.clone();
    let row = restore_region(
        &mut restored_twice,
        2,
        &[5],
        vec![past_incarnation(us_origin(2), 4, &[(1, 3), (6, 4)])],
    )
    .unwrap();
    assert_eq!(
        row.recovery_targets(shard(us_origin(3))),
        [(shard(us_origin(1)), Seq(6)), (shard(us_origin(2)), Seq(4))]
    );
    let without_node_reports =
        vec![past_incarnation(us_origin(1), 5, &[]), past_incarnation(us_origin(2), 4, &[])];
    let row = restore_region(&mut catalog.clone(), 2, &[5], without_node_reports).unwrap();
    assert_eq!(
        row.recovery_targets(shard(us_origin(3)))[0].1,
        Seq(6),
        "node 1 omitted the shard from this report, but still stores it"
    );
    restored_twice.apply(command_at(9, CatalogChange::RemoveNode(NodeId(1)))).unwrap();
    let row = restored_twice.region(RegionId(1)).unwrap();
    let remaining_targets = [(shard(us_origin(1)), Seq(5)), (shard(us_origin(2)), Seq(4))];
    assert_eq!(
        row.recovery_targets(shard(us_origin(3))),
        remaining_targets,
        "what a removed node alone held is waited for no more"
    );
    assert_eq!(
        (row.past_shard_seqs_by_node().get(&shard(us_origin(1))), row.past_shard_seqs_by_node().len()),
        (None, 16)
    );
    let mut restored_twice = catalog.clone();
    let row = restore_region(
        &mut restored_twice,
        2,
        &[1],
        vec![past_incarnation(us_origin(1), 7, &[(6, 7)]), past_incarnation(us_origin(2), 4, &[])],
    )
    .unwrap();
    assert_eq!(
        row.recovery_targets(shard(us_origin(3))),
        [(shard(us_origin(1)), Seq(7)), (shard(us_origin(2)), Seq(4))],
        "less is left by now"
    );
    assert_eq!(
        row.past_shard_seqs_by_node().get(&shard(us_origin(1))),
        Some(&BTreeMap::from([(NodeId(6), Seq(7))]))
    );
    for invalid in [
        us_origin(3),
        Origin { region: RegionId(2), ..us_origin(1) },
        Origin { region: RegionId(9), ..us_origin(1) },
    ] {
        let rejection_code =
            restore_region(&mut catalog.clone(), 2, &[5], vec![past_incarnation(invalid, 4, &[])]);
        assert_eq!(rejection_code.unwrap_err().code, CatalogErrorCode::Malformed, "{invalid} is not over");
    }
}

#[test]
fn decodes_legacy_restore() {
    let legacy_restore = meridian_wire::v1::CatalogRestoreRegion {
        region: 1,
        incarnation: 1,
        voters: vec![1, 3, 4],
        lost: vec![3, 4],
        recovered: vec![7; 16],
        past: vec![],
        continue_offsets: false,
    };
    let change = Some(meridian_wire::v1::catalog_command::Change::RestoreRegion(legacy_restore));
    let command = meridian_wire::v1::CatalogCommand { request_id: vec![1; 16].into(), at_ms: 1, change };
    let command = Command::try_from(command).unwrap();
    assert_eq!(command.change, restore_change(1, &[1, 3, 4], &[3, 4], 16));
    let region = meridian_wire::v1::CatalogRegion {
        id: 1,
        name: "us".into(),
        incarnation: 2,
        shards: 16,
        founders: vec![1],
        recovered: vec![7; 16],
        ..Default::default()
    };
    let mut catalog = catalog_with_replacements();
    catalog.apply(command).unwrap();
    assert_eq!(
        RegionRow::try_from(region).unwrap().past_incarnations,
        catalog.region(RegionId(1)).unwrap().past_incarnations
    );
}
