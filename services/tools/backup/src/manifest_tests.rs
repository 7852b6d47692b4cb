//! Tests of the manifest's stored format.

use meridian_types::{Incarnation, Partition};

use super::*;

#[test]
fn tenant_keeps_the_service_accounts_that_may_be_in_its_groups() {
    let grant = |principal: &str, resource: &str| {
        JsonMessage(v1::Grant {
            principal: principal.into(),
            role: "viewer".into(),
            resource: resource.into(),
        })
    };
    let home = |name: &str, tenant: &str| {
        (name.to_owned(), JsonMessage(v1::HomeTenant { tenant: tenant.into(), ..Default::default() }))
    };
    let accounts = ["service:bare", "service:cart", "service:lab", "service:lab-home", "service:shop-home"];
    let mut shop = AccessControl {
        service_account_descriptions: accounts.map(|name| (name.to_owned(), String::new())).into(),
        grants: vec![
            grant("group:team", "shop/*"),
            grant("service:cart", "shop/orders"),
            grant("service:lab", "lab/*"),
        ],
        home_tenants: [home("service:lab-home", "lab"), home("service:shop-home", "shop")].into(),
    };
    let mut lab = shop.clone();
    shop.retain_tenant("shop");
    assert_eq!(
        Vec::from_iter(shop.service_account_descriptions.keys()),
        ["service:bare", "service:cart", "service:shop-home"]
    );
    assert_eq!(Vec::from_iter(shop.home_tenants.keys()), ["service:shop-home"]);
    assert_eq!(shop.grants.len(), 2);

    lab.retain_tenant("lab");
    assert_eq!(Vec::from_iter(lab.service_account_descriptions.keys()), ["service:lab"]);
    assert!(lab.home_tenants.is_empty());
}

#[test]
fn messages_keep_the_fields_that_earlier_releases_require() {
    let old = r#"[{"service_accounts":{},"grants":[{"principal":"a","role":"owner","resource":"cluster"}],
        "home_tenants":{"a":{"tenant":"shop","automatic":false}}},{"g":{"lease_ms":9,"max_tries":0}}]"#;
    let with_unknown_field = old.replace(r#""role""#, r#""later":1,"role""#);
    let parsed: (AccessControl, ShareGroups) = serde_json::from_str(&with_unknown_field).unwrap();
    let mut expected: serde_json::Value = serde_json::from_str(old).unwrap();
    expected[0]["home_tenants"]["a"]["principal"] = "".into();
    expected[1]["g"]["group"] = "".into();
    assert_eq!(serde_json::to_value(parsed).unwrap(), expected);
}

fn manifest() -> Manifest {
    let labels = [("team".to_owned(), "a \"b\"".to_owned())].into();
    let settings = v1::StreamSettings { partitions: 4, labels, ..Default::default() };
    let lane = LaneKey { partition: Partition(3), region: RegionId(1), incarnation: Incarnation(2) };
    let stream = StreamEntry {
        id: StreamId(17),
        tenant: "default".into(),
        name: "orders".into(),
        partitions: 4,
        encoded_settings: encode_settings(&settings),
        lanes: vec![LaneEntry {
            lane,
            end_position: LanePosition { next_offset: Offset(120), event_count: 110 },
            first_offset: Some(Offset::ZERO),
        }],
        packs: vec![PackEntry { backup_number: 1, blake3: "00".into(), size_bytes: 9 }],
        gaps: vec![LaneGap { lane, first_offset: Offset(4), next_offset: Offset(14), reason: "gone".into() }],
        ..StreamEntry::default()
    };
    assert_eq!(stream.settings().unwrap(), settings);
    Manifest {
        backup_number: 3,
        cluster_id: "c".into(),
        region: "us".into(),
        begun_at_ms: 1,
        ended_at_ms: 2,
        release_version: "v".into(),
        regions: [(RegionId(1), "us".to_owned())].into(),
        tenants: vec!["default".into()],
        access_control: Some(AccessControl::default()),
        streams: vec![stream],
        ..Manifest::default()
    }
}

#[test]
fn manifest_round_trips_and_detects_any_changed_byte() {
    let (manifest, bytes) = (manifest(), manifest().to_bytes());
    assert_eq!(Manifest::from_bytes(&bytes), Ok(manifest));
    for index in 0..bytes.len() {
        let mut corrupted_bytes = bytes.to_vec();
        corrupted_bytes[index] ^= 1;
        assert!(Manifest::from_bytes(&corrupted_bytes).is_err(), "byte {index}");
    }
}

#[test]
fn groups_and_usage_are_fields_that_earlier_releases_ignore() {
    let mut manifest = manifest();
    let to_json_text = |manifest: &Manifest| String::from_utf8(manifest.to_bytes().to_vec()).unwrap();
    assert!(!to_json_text(&manifest).contains("groups"), "as release 0.2.0 wrote it");
    let state = v1::GroupState { committed_partitions: vec![3], ..Default::default() };
    manifest.streams[0].groups.push(GroupEntry { name: "billing".into(), region: "eu".into(), state });
    (manifest.streams[0].tenant, manifest.streams[0].name) = ("system".into(), "usage".into());
    assert!(to_json_text(&manifest).contains(r#""streams":[],"usage":{"#));
    assert_eq!(Manifest::from_bytes(&manifest.to_bytes()), Ok(manifest));
}

#[test]
fn describes_omissions() {
    let mut manifest = manifest();
    let gap_omission = "default/orders: offsets 4 to 13 of partition 3 from us: gone";
    assert_eq!(manifest.omission_messages(), [gap_omission]);
    manifest.access_control = None;
    let access_omission_message = "service accounts and grants: only a cluster owner can list them";
    assert_eq!(manifest.omission_messages(), [access_omission_message, gap_omission]);
    (manifest.access_control, manifest.access_control_source_backup) =
        (Some(AccessControl::default()), Some(1));
    let stream = manifest.streams.remove(0);
    manifest.streams.push(stream.mark_carried_over_from(2).mark_carried_over_from(3));
    let access_changes_omission =
        "changes to service accounts and grants since backup 1: only a cluster owner can list them";
    let stream_omission = "default/orders: events since backup 2: the credentials used for the backup could not access the stream";
    assert_eq!(manifest.omission_messages(), [access_changes_omission, stream_omission, gap_omission]);
}

#[test]
fn restriction_needs_a_format_that_older_releases_reject() {
    let tenant_regions = [("shop".to_owned(), vec!["eu".to_owned()])].into();
    let mut with_stream = manifest();
    let regions = Some(v1::StreamRegions { names: vec!["eu".to_owned()] });
    with_stream.streams[0].encoded_settings =
        encode_settings(&v1::StreamSettings { regions, ..Default::default() });
    for restricted in [Manifest { tenant_regions, ..manifest() }, with_stream] {
        assert!(restricted.to_bytes().starts_with(br#"{"format":2,"#));
        assert_eq!(Manifest::from_bytes(&restricted.to_bytes()), Ok(restricted));
    }
}

#[test]
fn home_stream_keeps_its_order_unless_it_is_compacted_and_has_late_events() {
    use meridian_types::settings::{CleanupPolicy, Setting as _};

    let is_in_pack_order = |policy: &str, may_have_late_events| {
        let mut manifest = manifest();
        let labels = [(CleanupPolicy::LABEL.to_owned(), policy.to_owned())].into();
        let home = Some(v1::HomeSettings::default());
        manifest.streams[0].encoded_settings =
            encode_settings(&v1::StreamSettings { labels, home, ..Default::default() });
        manifest.streams[0].may_have_late_events = may_have_late_events;
        let bytes = manifest.to_bytes();
        assert!(bytes.starts_with(br#"{"format":2,"#));
        crate::homes::is_restored_in_pack_order(&Manifest::from_bytes(&bytes).unwrap().streams[0])
    };
    assert!(is_in_pack_order("delete", true) && is_in_pack_order("compact", false));
    assert!(!is_in_pack_order("compact", true));
    assert!(!crate::homes::is_restored_in_pack_order(&manifest().streams[0]));
}

/// `meridian backup create` wrote the golden file. Never regenerate it: existing backups must stay readable.
#[test]
fn format_2_matches_golden_file() {
    let bytes = include_str!("../golden/manifest-2.json").trim_end().as_bytes();
    let manifest = Manifest::from_bytes(bytes).unwrap();
    assert_eq!(manifest.tenant_regions["shop"], ["us"]);
    assert_eq!(manifest.streams[0].settings().unwrap().regions.unwrap().names, ["us"]);
    assert_eq!(&manifest.to_bytes()[..], bytes);
}

/// `meridian backup create` wrote this file too.
#[test]
fn mark_for_trimmed_events_matches_golden_file() {
    let bytes = include_str!("../golden/manifest-1-trimmed.json").trim_end().as_bytes();
    let manifest = Manifest::from_bytes(bytes).unwrap();
    assert!(manifest.streams[0].has_trimmed_events);
    assert_eq!(&manifest.to_bytes()[..], bytes);
}

#[test]
fn tenant_settings_encoding_is_stable_and_earlier_fields_are_read() {
    let with_settings = |tenant: v1::Tenant| Manifest {
        tenant_settings: [("shop".to_owned(), Base64Protobuf(tenant))].into(),
        ..manifest()
    };
    let kafka_defaults = Some(v1::KafkaDefaults { home_topics: true, ..Default::default() });
    let locked = with_settings(v1::Tenant { regions_locked: true, kafka_defaults, ..Default::default() });
    let bytes = locked.to_bytes();
    assert_eq!(Manifest::from_bytes(&bytes), Ok(locked));

    let body = serde_json::from_slice::<ManifestFile<'_>>(&bytes).unwrap().body_json.get();
    assert!(body.contains(r#""kafka_defaults":{"shop":"CAE="}"#), "{body}");
    let body = body.replace(r#""tenant_settings":{"shop":"ugMCCAHQAwE="}"#, r#""survival":{"shop":"CAE="}"#);
    let file =
        format!(r#"{{"format":1,"blake3":"{}","backup":{body}}}"#, blake3::hash(body.as_bytes()).to_hex());
    let survival = Some(v1::Survival { goal: v1::survival::Goal::Region.into(), ..Default::default() });
    let earlier = with_settings(v1::Tenant { kafka_defaults, survival, ..Default::default() });
    assert_eq!(Manifest::from_bytes(file.as_bytes()), Ok(earlier));
}

#[test]
fn only_a_filter_or_a_scheduled_job_needs_format_3() {
    for (filter, scheduled, format) in [("", false, 1), ("key == 'a'", false, 3), ("", true, 3)] {
        let settings = Some(v1::StoredGroup { filter: filter.into(), ..Default::default() });
        let jobs = vec![v1::StoredJob { scheduled, ..Default::default() }];
        let state = v1::GroupState { settings, jobs, ..Default::default() };
        let mut manifest = manifest();
        manifest.streams[0].groups = vec![GroupEntry { name: "billing".into(), region: "us".into(), state }];
        let bytes = manifest.to_bytes();
        assert!(bytes.starts_with(format!(r#"{{"format":{format},"#).as_bytes()), "{filter} {scheduled}");
        assert_eq!(Manifest::from_bytes(&bytes), Ok(manifest));
    }
}

#[test]
fn detects_newer_format_regardless_of_other_fields() {
    let text = String::from_utf8(manifest().to_bytes().to_vec()).unwrap();
    let newer_format_text = text.replacen("\"format\":1", "\"format\":4", 1);
    assert_eq!(Manifest::from_bytes(newer_format_text.as_bytes()), Err(ManifestError::NewerFormat(4)));
    assert_eq!(Manifest::from_bytes(br#"{"format":5,"parts":[]}"#), Err(ManifestError::NewerFormat(5)));
    assert!(matches!(Manifest::from_bytes(br#"{"format":1}"#), Err(ManifestError::Damaged(_))));
}
