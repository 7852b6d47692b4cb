//! Tests of the consequences of catalog commands. Each case applies commands, and checks the result of the last one.

use std::collections::{BTreeMap, BTreeSet};

use meridian_access::{ApiKeyHash, Grant, KeyId, PrincipalName, Role, StoredApiKey};
use meridian_metadata::catalog::{
    AccessChange, AddRegion, BillingChange, BootstrapCluster, Catalog, CatalogChange, Command, CreateStream,
    DomainChange, HomeChange, MAX_FEATURE_LEVEL, MoveChange, NodeRow, RegionChange, RegionRemovalStep,
    RegionRetention, RegionRow, RestoreRegion, ServiceAccountRow, ShardSetChange, StreamSettings, UpdateLink,
    UpdateStream,
};
use meridian_types::{
    ClusterUuid, Cursor, DiskUuid, NodeId, Offset, Origin, Partition, RegionId, RegionName, StreamId,
    StreamName, TenantId, Timestamp,
};
use meridian_wire::v1::consequence::Kind::{
    self, ClientsStopped, DataErased, DataLeavesRegion, GuaranteeWeakened, Irreversible,
};
use meridian_wire::v1::{self, schema_command::Change as SchemaChange};

use super::of_change_at;

const US: RegionId = RegionId(1);
const EU: RegionId = RegionId(2);
const THIRD: RegionId = RegionId(3);
const TENANT: TenantId = TenantId::DEFAULT;
/// The first stream that a case creates.
const STREAM: StreamId = StreamId(1);
const DAY_MS: u64 = 86_400_000;

fn node(id: u32, region: RegionId) -> NodeRow {
    NodeRow {
        id: NodeId(id),
        region,
        disk: DiskUuid(format!("{id:032x}").parse().unwrap()),
        peer_address: format!("node-{id}:7000"),
        client_address: format!("http://node-{id}:8000"),
        max_feature_level: MAX_FEATURE_LEVEL,
        added_after_bootstrap: false,
        replaced_node: None,
    }
}

fn region(name: &str) -> RegionName {
    RegionName::new(name).unwrap()
}

fn regions(names: &[&str]) -> BTreeSet<RegionName> {
    names.iter().copied().map(region).collect()
}

pub fn applied(catalog: &Catalog, changes: &[CatalogChange]) -> Catalog {
    let mut catalog = catalog.clone();
    for change in changes {
        catalog.apply(Command::new(Timestamp(1), change.clone())).unwrap();
    }
    catalog
}

fn cluster_at(feature_level: u32, names: &[&str]) -> Catalog {
    let row = |(name, id): (&&str, u16)| RegionRow::at_first_incarnation(RegionId(id), region(name), 4);
    let regions: Vec<RegionRow> = names.iter().zip(1..).map(row).collect();
    let founders = regions.iter().map(|row| node(row.id.0.into(), row.id)).collect();
    let cluster = ClusterUuid(format!("{:032x}", 1).parse().unwrap());
    let bootstrap = BootstrapCluster { cluster, feature_level, regions, founders };
    applied(&Catalog::default(), &[CatalogChange::BootstrapCluster(bootstrap)])
}

pub fn three_regions() -> Catalog {
    cluster_at(MAX_FEATURE_LEVEL, &["us", "eu", "uk"])
}

fn two_regions_and_witness() -> Catalog {
    applied(
        &cluster_at(MAX_FEATURE_LEVEL, &["us", "eu"]),
        &[add_ap(true), CatalogChange::RegisterNode(node(9, THIRD))],
    )
}

/// `expected` has the kind and a part of the message of every consequence.
#[track_caller]
fn check(catalog: &Catalog, changes: &[CatalogChange], expected: &[(Kind, &str)]) {
    let (setup, last) = changes.split_at(changes.len() - 1);
    let before = applied(catalog, setup);
    let actual = of_change_at(&before, &applied(&before, last), Timestamp(100));
    assert_eq!(actual.len(), expected.len(), "{actual:#?}");
    for &(kind, text) in expected {
        assert!(
            actual.iter().any(|row| row.kind() == kind && row.message.contains(text)),
            "{text}: {actual:#?}"
        );
    }
}

pub fn plain() -> StreamSettings {
    StreamSettings { partitions: 2, ..Default::default() }
}

fn stored_in(names: &[&str]) -> StreamSettings {
    StreamSettings { regions: regions(names), ..plain() }
}

fn create_named(name: &str, settings: StreamSettings) -> CatalogChange {
    CatalogChange::CreateStream(CreateStream {
        tenant: TENANT,
        name: StreamName::new(name).unwrap(),
        settings,
    })
}

pub fn create(settings: StreamSettings) -> CatalogChange {
    create_named("a", settings)
}

fn create_with_home(global_order: bool) -> CatalogChange {
    let home = Some(v1::HomeSettings { region: "us".to_owned(), automatic_failover: true, global_order });
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
    let create = v1::CatalogCreateHomeStream { tenant_id: TENANT.0, name: "a".to_owned(), settings };
    CatalogChange::from_home_change(HomeChange::CreateStream(create))
}

fn restrict(names: &[&str]) -> CatalogChange {
    CatalogChange::ShardSets(ShardSetChange::RestrictTenant { tenant: TENANT, regions: regions(names) })
}

fn survive() -> CatalogChange {
    let settings = v1::CatalogDomainSettings { home_region: 1, ..Default::default() };
    CatalogChange::from_domain_change(TENANT, None, DomainChange::Put(settings))
}

fn add_ap(is_witness: bool) -> CatalogChange {
    CatalogChange::Region(RegionChange::Add(AddRegion {
        name: region("ap"),
        shard_count: 4,
        founders: vec![NodeId(9)],
        copy_history_from: None,
        is_witness,
        replaces_incomplete_region: false,
    }))
}

#[test]
fn stream_updates() {
    let days = |days: u64| StreamSettings { retention_ms: Some(days * DAY_MS), ..plain() };
    let forever = RegionRetention { retention_ms: Some(u64::MAX), retention_bytes: None };
    let archived = StreamSettings { region_retention: [(region("eu"), forever)].into(), ..days(1) };
    let label =
        |key: &str| StreamSettings { labels: [(key.to_owned(), "compact".to_owned())].into(), ..plain() };
    let max_bytes = |bytes: u32| StreamSettings {
        labels: [("kafka.max.message.bytes".to_owned(), bytes.to_string())].into(),
        ..plain()
    };
    let with_label = |key: &str, value: &str| StreamSettings {
        labels: [(key.to_owned(), value.to_owned())].into(),
        ..plain()
    };
    let strict = with_label("meridian.on-regions-timeout", "fail");
    let all_regions = with_label("meridian.group-changes", "all-regions");
    let copies = |min_regions| StreamSettings { min_regions, ..plain() };
    let everywhere = || stored_in(&["us", "eu", "uk"]);
    for (old, new, expected) in [
        (days(1), days(2), None),
        (plain(), label("team"), None),
        (copies(1), copies(0), None),
        (max_bytes(1024), plain(), None),
        (plain(), max_bytes(1024), Some((ClientsStopped, "Kafka batches larger than 1.0 KiB"))),
        (max_bytes(4_000_000), plain(), Some((ClientsStopped, "events larger than 1.0 MiB"))),
        (days(2), archived.clone(), Some((DataErased, "older than 1d in us, uk"))),
        (archived, days(1), Some((DataErased, "older than 1d in eu"))),
        (plain(), StreamSettings { retention_bytes: Some(1024), ..plain() }, Some((DataErased, "1.0 KiB"))),
        (plain(), StreamSettings { partitions: 3, ..plain() }, Some((Irreversible, "from 2 to 3"))),
        (strict, plain(), Some((GuaranteeWeakened, "other regions times out"))),
        (all_regions, plain(), Some((GuaranteeWeakened, "without the other regions"))),
        (copies(2), copies(0), Some((GuaranteeWeakened, "1 region instead of 2"))),
        (
            StreamSettings { deletion_protection: true, ..plain() },
            plain(),
            Some((GuaranteeWeakened, "protection")),
        ),
        (
            stored_in(&["eu"]),
            stored_in(&["eu", "us"]),
            Some((DataLeavesRegion, "default/a will be copied to us")),
        ),
        (everywhere(), plain(), Some((DataLeavesRegion, "added later"))),
        (everywhere(), stored_in(&["us", "eu"]), Some((DataErased, "erased in uk"))),
        (everywhere(), stored_in(&["us", "uk"]), Some((DataErased, "regional groups and queues end"))),
    ] {
        let update = UpdateStream { id: STREAM, settings: new, expected_version: None };
        check(&three_regions(), &[create(old), CatalogChange::UpdateStream(update)], expected.as_slice());
    }
}

#[test]
fn log_compaction() {
    let compact = |key: &str, value: &str| {
        let labels = [("kafka.cleanup.policy", "compact"), (key, value)];
        StreamSettings {
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..plain()
        }
    };
    let (default, choice) = (|| compact("team", "a"), |value| compact("meridian.log-compaction", value));
    let (starts, needs_keys) = ((DataErased, "be compacted"), (ClientsStopped, "without a key"));
    for (level, old, new, expected) in [
        (13, plain(), default(), vec![needs_keys]),
        (13, default(), choice("on"), vec![starts]),
        (14, plain(), default(), vec![starts, needs_keys]),
        (14, choice("off"), default(), vec![starts]),
        (14, compact("kafka-import", "us"), default(), vec![starts]),
        (14, default(), choice("on"), vec![]),
        (14, default(), choice("off"), vec![]),
        (14, default(), compact("kafka.delete.retention.ms", "soon"), vec![]),
        (14, default(), compact("kafka.delete.retention.ms", "1000"), vec![(DataErased, "tombstones")]),
        (14, compact("kafka.min.compaction.lag.ms", "1000"), default(), vec![(DataErased, "superseded")]),
    ] {
        let update = UpdateStream { id: STREAM, settings: new, expected_version: None };
        check(&cluster_at(level, &["us"]), &[create(old), CatalogChange::UpdateStream(update)], &expected);
    }
}

#[test]
fn trims_deletions_and_replacements() {
    let catalog = applied(&three_regions(), &[create(stored_in(&["eu"]))]);
    let trim = |offset| {
        let mut cursor = Cursor::start(STREAM);
        cursor.set(Origin::first(EU), Partition(0), Offset(offset));
        CatalogChange::TrimStream(cursor)
    };
    check(&catalog, &[trim(5)], &[(DataErased, "before the trim position in eu")]);
    check(&catalog, &[trim(5), trim(4)], &[]);
    let delete = || CatalogChange::DeleteStream(STREAM);
    check(&catalog, &[delete()], &[(DataErased, "consumer groups and queues")]);
    check(&catalog, &[delete(), create(stored_in(&["eu"]))], &[]);
    check(&catalog, &[delete(), create(plain())], &[(DataLeavesRegion, "unlike the deleted stream")]);
}

#[test]
fn tenant_regions_and_quotas() {
    check(&three_regions(), &[restrict(&["eu"])], &[]);
    let cancelled_drain = [restrict(&["eu", "us"]), restrict(&["eu"]), restrict(&["eu", "us"])];
    check(&three_regions(), &cancelled_drain, &[(DataLeavesRegion, "copied to us")]);
    let mut changes = vec![restrict(&["eu"])];
    changes.extend((0..12).map(|index| create_named(&format!("s{index}"), plain())));
    let catalog = applied(&three_regions(), &changes);
    let tenant =
        (DataLeavesRegion, "tenant default will be copied to us, uk, and no longer be restricted to eu");
    check(&catalog, &[restrict(&[])], &[tenant, (DataLeavesRegion, "default/s9 and 2 more) will be copied")]);
    check(&catalog, &[add_ap(false)], &[]);

    let lock = |locked| CatalogChange::ShardSets(ShardSetChange::SetRegionLock { tenant: TENANT, locked });
    check(&catalog, &[lock(true)], &[]);
    check(&catalog, &[lock(true), lock(false)], &[(GuaranteeWeakened, "no longer be locked")]);
    let quota = |streams| {
        let quota = v1::Quota { tenant: "default".to_owned(), streams: Some(streams), ..Default::default() };
        CatalogChange::from_billing_change(BillingChange::PutQuota(quota), None)
    };
    check(&catalog, &[quota(12)], &[]);
    check(&catalog, &[quota(11)], &[(ClientsStopped, "quota of 11 with 12 streams")]);
    let no_connections = |streams| {
        let quota =
            v1::Quota { tenant: "default".to_owned(), connections: Some(0), streams, ..Default::default() };
        CatalogChange::from_billing_change(BillingChange::PutQuota(quota), None)
    };
    check(&catalog, &[no_connections(None)], &[(ClientsStopped, "quota of 0 for connections")]);
    check(&catalog, &[no_connections(None), no_connections(Some(20))], &[]);
}

#[test]
fn topology_changes() {
    let catalog = three_regions();
    check(&catalog, &[create(plain()), add_ap(true)], &[]);
    check(&catalog, &[create(plain()), add_ap(false)], &[(DataLeavesRegion, "copied to ap")]);
    let no_majority = (GuaranteeWeakened, "automatic failover ends");
    check(&catalog, &[CatalogChange::RemoveNode(NodeId(3))], &[no_majority, (Irreversible, "node 3")]);

    let remove = CatalogChange::RemoveRegion(THIRD, RegionRemovalStep::Begin { discard_history: false });
    let expected = [no_majority, (GuaranteeWeakened, "stream default/a"), (Irreversible, "witness ap")];
    check(&two_regions_and_witness(), &[create_with_home(false), remove], &expected);

    let force =
        |id| CatalogChange::RemoveRegion(id, RegionRemovalStep::Force { surviving_seqs: BTreeMap::new() });
    let mut expected = vec![no_majority, (DataErased, "stream default/a will lose all data")];
    expected.extend([DataErased, ClientsStopped, Irreversible].map(|kind| (kind, "region eu")));
    check(&catalog, &[create(stored_in(&["eu"])), force(EU)], &expected);
    let mut expected = vec![no_majority];
    expected.extend(["home by force", "no longer have automatic"].map(|text| (GuaranteeWeakened, text)));
    expected.extend([DataErased, ClientsStopped, Irreversible].map(|kind| (kind, "region us")));
    check(&catalog, &[create_with_home(false), force(US)], &expected);

    let finalise = CatalogChange::RaiseFeatureLevel(MAX_FEATURE_LEVEL);
    check(&cluster_at(MAX_FEATURE_LEVEL - 1, &["us"]), &[finalise], &[(Irreversible, "downgraded")]);
}

#[test]
fn forced_removal_names_a_stream_whose_move_loses_its_source() {
    let pooled = |names: &[&str]| StreamSettings {
        labels: [("meridian.shard-pooling".to_owned(), "always".to_owned())].into(),
        ..stored_in(names)
    };
    let update = UpdateStream { id: STREAM, settings: pooled(&["eu", "uk"]), expected_version: None };
    let force = CatalogChange::RemoveRegion(EU, RegionRemovalStep::Force { surviving_seqs: BTreeMap::new() });
    let loss = "default/a will lose all events that the unfinished move has not copied from eu";
    let mut expected = vec![(GuaranteeWeakened, "automatic failover ends"), (DataErased, loss)];
    expected.extend([DataErased, ClientsStopped, Irreversible].map(|kind| (kind, "region eu")));
    check(
        &three_regions(),
        &[create(pooled(&["eu"])), CatalogChange::UpdateStream(update), force],
        &expected,
    );
}

#[test]
fn restore_names_streams_without_a_mirror() {
    let restore = RestoreRegion {
        region: EU,
        expected_incarnation: Origin::first(EU).incarnation,
        voters_without_quorum: vec![NodeId(2)],
        lost_nodes: vec![NodeId(2)],
        past_incarnations: Vec::new(),
        continues_offsets: false,
    };
    let changes = [
        create(stored_in(&["eu"])),
        create_named("mirrored", stored_in(&["eu", "us"])),
        create_named("elsewhere", stored_in(&["us"])),
        CatalogChange::RegisterNode(node(9, EU)),
        CatalogChange::RestoreRegion(restore),
    ];
    let sole_copy = (DataErased, "stream default/a will lose all data that no surviving node of eu has");
    check(&three_regions(), &changes, &[sole_copy, (DataErased, "region eu"), (Irreversible, "node 2")]);
}

#[test]
fn move_reports_its_destination_and_keeps_listing_the_old_copy() {
    use v1::stream_region::State::{Active, Draining};
    let update =
        |settings| CatalogChange::UpdateStream(UpdateStream { id: STREAM, settings, expected_version: None });
    let changes = [create(plain()), update(stored_in(&["eu", "uk"]))];
    check(&three_regions(), &changes, &[(DataErased, "be erased in us;"), (ClientsStopped, "second copy")]);
    let moving = applied(&three_regions(), &changes);
    let stream = crate::stream_message::stream_to_wire(&moving, "default", moving.stream(STREAM).unwrap());
    assert_eq!(
        Vec::from_iter(stream.regions.iter().map(v1::StreamRegion::state)),
        [Draining, Active, Active]
    );
    assert_eq!(stream.shard_move.unwrap().state(), v1::stream_move::State::Copying);
    check(&moving, &[update(plain())], &[(DataLeavesRegion, "no longer be restricted")]);
}

#[test]
fn move_that_replaces_all_regions_reports_that_publishes_stop() {
    let plan = MoveChange::Plan(v1::CatalogPlanMove { set: None, shard_count: 2 });
    let update = UpdateStream { id: STREAM, settings: stored_in(&["uk"]), expected_version: None };
    check(
        &three_regions(),
        &[
            create(stored_in(&["eu"])),
            CatalogChange::from_move_change(STREAM, plan),
            CatalogChange::UpdateStream(update),
        ],
        &[
            (DataLeavesRegion, "be copied to uk"),
            (DataErased, "be erased in eu;"),
            (ClientsStopped, "second copy"),
            (ClientsStopped, "accept no publishes during the copy"),
        ],
    );
}

#[test]
fn move_to_fewer_shards_names_the_remedy() {
    for (partitions, shard_count, is_narrowed) in [(8, 2, true), (2, 2, false), (8, 4, false)] {
        let before = applied(&three_regions(), &[create(StreamSettings { partitions, ..plain() })]);
        let plan = MoveChange::Plan(v1::CatalogPlanMove { set: None, shard_count });
        let after = applied(&before, &[CatalogChange::from_move_change(STREAM, plan)]);
        let rows = of_change_at(&before, &after, Timestamp(100));
        assert_eq!(rows[0].message.contains("stream move --shards 4"), is_narrowed, "{rows:?}");
    }
}

#[test]
fn home_moves_and_survival() {
    let catalog = three_regions();
    let move_home = |forced| {
        let begin = v1::CatalogBeginMove { stream_id: STREAM.0, region: 2, forced, ..Default::default() };
        CatalogChange::from_home_change(HomeChange::BeginMove(begin))
    };
    check(&catalog, &[create_with_home(false), move_home(false)], &[(ClientsStopped, "from us to eu")]);
    check(&catalog, &[create_with_home(false), move_home(true)], &[(GuaranteeWeakened, "by force")]);
    check(&catalog, &[create_with_home(true), move_home(true)], &[]);
    check(&catalog, &[create_with_home(false), survive()], &[]);
    check(&catalog, &[create_with_home(true), survive()], &[(Irreversible, "converted")]);
    let close = CatalogChange::from_domain_change(TENANT, None, DomainChange::Close(true));
    check(&catalog, &[survive(), close], &[(GuaranteeWeakened, "no longer survive")]);
}

#[test]
fn out_of_sync_tenant_loses_writes_only_with_its_home() {
    let before = applied(&three_regions(), &[survive()]);
    let loses_writes = [US, EU].map(|id| {
        let force = RegionRemovalStep::Force { surviving_seqs: BTreeMap::new() };
        let after = applied(&before, &[CatalogChange::RemoveRegion(id, force)]);
        let rows = of_change_at(&before, &after, Timestamp(100));
        rows.iter().any(|row| row.message.starts_with("tenant default will lose any acknowledged writes"))
    });
    assert_eq!(loses_writes, [true, false]);
}

#[test]
fn link_pauses() {
    let pause = |from_region, to_region, paused_until_ms| {
        let update = v1::LinkUpdate { paused: Some(true), paused_until_ms, ..Default::default() };
        CatalogChange::UpdateLink(UpdateLink { from_region, to_region, update })
    };
    let (two, three) = (two_regions_and_witness(), three_regions());
    let [resumed, paused] = [50, 200].map(|until| applied(&three, &[pause(US, THIRD, Some(until))]));
    let two_copies = || create(StreamSettings { min_regions: 2, ..plain() });
    for (catalog, setup, from, to, expected) in [
        (&two, create(plain()), US, EU, None),
        (&two, create_with_home(true), EU, US, Some("default/a will deliver no new events in any region")),
        (&two, create_with_home(true), US, EU, Some("no new events in any region")),
        (&three, create_with_home(true), US, EU, Some("no new events in eu during")),
        (&three, create_with_home(true), EU, US, Some("the events published in eu during")),
        (&three, create_with_home(true), EU, THIRD, None),
        (&paused, create_with_home(true), US, EU, Some("no new events in any region")),
        (&two, create_with_home(false), US, EU, Some("no new events in eu during")),
        (&two, create_with_home(false), EU, US, None),
        (&resumed, two_copies(), US, EU, None),
        (&paused, two_copies(), US, EU, Some("no publishes in us")),
        (&paused, survive(), US, EU, Some("tenant default cannot acknowledge writes")),
    ] {
        check(
            catalog,
            &[setup, pause(from, to, None)],
            expected.map(|text| (ClientsStopped, text)).as_slice(),
        );
    }
}

#[test]
fn accounts_keys_and_grants() {
    let (access, app) = (CatalogChange::ChangeAccess, || "service:app".parse::<PrincipalName>().unwrap());
    let grant = |role| Grant { principal: app(), role, resource: "default/*".parse().unwrap() };
    let account = ServiceAccountRow { name: app(), description: String::new(), created_at: Timestamp(1) };
    let key = StoredApiKey {
        id: KeyId(7),
        principal: app(),
        hash: ApiKeyHash([0; 32]),
        scram_verifiers: None,
        created_at: Timestamp(1),
        expires_at: None,
        last_used_at: None,
    };
    let setup = [
        AccessChange::CreateTenant("shop".parse().unwrap()),
        AccessChange::CreateServiceAccount(account),
        AccessChange::CreateApiKey(key),
        AccessChange::CreateGrant(grant(Role::Viewer)),
        AccessChange::CreateGrant(grant(Role::Publisher)),
    ];
    let catalog = applied(&three_regions(), &setup.map(access));
    for (change, expected) in [
        (AccessChange::CreateGrant(grant(Role::Consumer)), None),
        (AccessChange::DeleteGrant(grant(Role::Viewer)), None),
        (AccessChange::DeleteGrant(grant(Role::Publisher)), Some((ClientsStopped, "default/*: publish"))),
        (AccessChange::RevokeApiKey(KeyId(7)), Some((ClientsStopped, "clients of service:app"))),
        (AccessChange::DeleteServiceAccount(app()), Some((ClientsStopped, "all API keys and grants"))),
        (AccessChange::DeleteTenant("shop".parse().unwrap()), Some((Irreversible, "tenant shop"))),
    ] {
        check(&catalog, &[access(change)], expected.as_slice());
    }
}

#[test]
fn schemas_and_contracts() {
    let command = |change| {
        CatalogChange::Schemas(Box::new(v1::SchemaCommand { tenant_id: TENANT.0, change: Some(change) }))
    };
    let subject = || "a-value".to_owned();
    let schema = Some(v1::StoredSchema {
        format: v1::SchemaFormat::Avro.into(),
        text: "\"string\"".into(),
        fingerprint: vec![1; 16].into(),
        guid: vec![1; 16].into(),
        ..Default::default()
    });
    let row = v1::StoredSchemaVersion { subject: subject(), version: 1, id: 1, schema, ..Default::default() };
    let import = command(SchemaChange::ImportVersions(v1::SchemaImport { versions: vec![row] }));
    let catalog = applied(&three_regions(), &[create(plain()), import]);

    let contract = |report_only| {
        let value_enforcement = v1::SchemaEnforcement::Id.into();
        let contract = Some(v1::StreamContract { value_enforcement, report_only, ..Default::default() });
        command(SchemaChange::PutContract(v1::StoredStreamContract { stream_id: STREAM.0, contract }))
    };
    check(&catalog, &[contract(false)], &[]);
    check(&catalog, &[contract(false), contract(true)], &[(GuaranteeWeakened, "accept values")]);
    let expected = [(DataErased, "be deleted"), (GuaranteeWeakened, "lose the contract")];
    check(&catalog, &[contract(false), CatalogChange::DeleteStream(STREAM)], &expected);

    let require = |compatibility: v1::SchemaCompatibility| {
        let settings = Some(v1::SchemaSettings { compatibility: compatibility.into(), ..Default::default() });
        command(SchemaChange::UpdateSettings(v1::UpdateSchemaSettingsRequest {
            settings,
            ..Default::default()
        }))
    };
    check(&catalog, &[require(v1::SchemaCompatibility::Full)], &[]);
    check(&catalog, &[require(v1::SchemaCompatibility::Forward)], &[(GuaranteeWeakened, "require backward")]);

    let delete = |permanent| {
        let deletion = v1::SchemaDeletion {
            subject: subject(),
            permanent,
            expected_revisions: vec![1],
            ..Default::default()
        };
        command(SchemaChange::Delete(deletion))
    };
    check(
        &catalog,
        &[delete(false), delete(true)],
        &[(DataErased, "default/a-value will permanently lose version 1")],
    );
    let expected = [(ClientsStopped, "offer version 1"), (ClientsStopped, "reject every value")];
    check(&catalog, &[contract(false), delete(false)], &expected);
}
