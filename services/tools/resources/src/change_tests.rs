//! Tests of validation and planning, for every kind.

use meridian_sdk::ApiError;
use serde_json::json;

use super::*;
use crate::object::DeletionPolicy;

fn tenant(name: &str) -> TenantName {
    TenantName::new(name).unwrap()
}

fn resource(kind: Kind, spec: Value) -> Result<Resource, Error> {
    Resource::new("orders", &tenant("shop"), Spec::deserialize(kind, spec).unwrap())
}

fn plan(kind: Kind, old: Value, new: Value) -> Result<Option<Change>, Error> {
    let current = ExistingObject::new(resource(kind, old).unwrap().spec);
    Change::plan(&resource(kind, new).unwrap(), Some(current))
}

fn summary(kind: Kind, old: Value, new: Value) -> String {
    plan(kind, old, new).unwrap().unwrap().to_string()
}

#[test]
fn spelling_and_explicit_defaults_are_not_changes() {
    let old =
        json!({"retention": "7d", "regions": ["eu", "us"], "labels": {"kafka.max.message.bytes": "2097152"}});
    let new = json!({
        "partitions": 4, "retention": "168h", "retentionBytes": "unlimited", "regions": ["us", "eu"],
        "maxMessageBytes": "2Mi", "priority": "normal", "minRegions": 0, "contract": {}, "deletionPolicy": "Delete",
    });
    assert_eq!(plan(Kind::Stream, old, new), Ok(None));

    let queue = json!({"lease": "30s", "maxTries": 5, "delay": "0s", "deadLetters": "jobs.orders.dead"});
    let new = json!({"stream": "jobs", "scope": "region", "start": "latest", "queue": queue});
    assert_eq!(plan(Kind::Group, json!({"stream": "jobs", "queue": {}}), new), Ok(None));
    assert_eq!(plan(Kind::Tenant, json!({}), json!({"namespaces": ["a"], "quota": {}})), Ok(None));
    assert_eq!(plan(Kind::ServiceAccount, json!({}), json!({"rotationPeriod": "30d"})), Ok(None));
}

#[test]
fn compaction_fields_equal_their_labels_and_an_omitted_opt_out_stays() {
    let labels = json!({"labels": {
        "meridian.log-compaction": "off", "kafka.delete.retention.ms": "0",
        "kafka.min.compaction.lag.ms": "60000", "kafka.max.compaction.lag.ms": "9223372036854775807",
    }});
    let mut fields =
        json!({"deleteRetention": "0s", "minCompactionLag": "1m", "maxCompactionLag": "unlimited"});
    assert_eq!(plan(Kind::Stream, labels.clone(), fields.clone()), Ok(None));
    fields["logCompaction"] = json!(true);
    assert_eq!(
        summary(Kind::Stream, labels, fields),
        "update stream shop/orders: logCompaction false -> true"
    );
    assert!(resource(Kind::Stream, json!({"maxCompactionLag": "0s"})).is_err());
}

#[test]
fn idempotency_window_equals_its_label_and_stays_if_omitted() {
    let old = json!({"labels": {"meridian.idempotency-window-ms": "60000"}});
    for unchanged in [json!({}), json!({"idempotencyWindow": "60s"})] {
        assert_eq!(plan(Kind::Stream, old.clone(), unchanged), Ok(None));
    }
    let change = plan(Kind::Stream, old.clone(), json!({"partitions": 8})).unwrap().unwrap();
    let settings = change.calls.get::<v1::UpdateStreamRequest>(0).unwrap().settings.unwrap();
    assert_eq!(settings.labels["meridian.idempotency-window-ms"], "60000");
    assert_eq!(
        summary(Kind::Stream, old, json!({"idempotencyWindow": "2h"})),
        "update stream shop/orders: idempotencyWindow 1m -> 2h"
    );
    for window in ["999ms", "25h"] {
        assert!(resource(Kind::Stream, json!({"idempotencyWindow": window})).is_err(), "{window}");
    }
}

#[test]
fn filter_stays_if_omitted_and_is_removed_if_empty() {
    let group = |filter: Option<&str>| json!({"stream": "jobs", "filter": filter});
    for (old, new, expected) in [
        (Some("true"), None, None),
        (Some("true"), Some("true"), None),
        (None, Some(""), None),
        (None, Some("true"), Some("true")),
        (Some("true"), Some(""), Some("")),
    ] {
        let change = plan(Kind::Group, group(old), group(new)).unwrap();
        let sent =
            change.map(|change| change.calls.get::<v1::UpdateGroupRequest>(0).unwrap().filter.unwrap());
        assert_eq!(sent.as_deref(), expected, "{old:?} to {new:?}");
    }
}

#[test]
fn new_group_or_queue_gets_its_filter_in_the_call_that_creates_it() {
    let calls = |spec| Change::plan(&resource(Kind::Group, spec).unwrap(), None).unwrap().unwrap().calls;
    let group = calls(json!({"stream": "jobs", "filter": "true"}));
    assert_eq!((group.0.len(), group.get::<v1::CreateGroupRequest>(0).unwrap().filter.as_str()), (1, "true"));
    let queue = calls(json!({"stream": "jobs", "filter": "true", "queue": {}}));
    assert_eq!((queue.0.len(), queue.get::<v1::PutQueueRequest>(0).unwrap().filter()), (1, "true"));
}

#[test]
fn local_retention_fields_equal_their_labels() {
    let unlimited = "9223372036854775807";
    for (ms, bytes, age, size) in
        [("0", "1024", "0s", "1KiB"), (unlimited, unlimited, "unlimited", "unlimited")]
    {
        let labels = json!({"meridian.local-retention-ms": ms, "meridian.local-retention-bytes": bytes});
        let fields = json!({"localRetention": age, "localRetentionBytes": size});
        assert_eq!(plan(Kind::Stream, json!({"labels": labels}), fields), Ok(None));
    }
    assert_eq!(
        summary(Kind::Stream, json!({"localRetention": "unlimited"}), json!({})),
        "update stream shop/orders: localRetention unlimited -> (default)"
    );
}

#[test]
fn removed_settings_return_to_their_defaults() {
    let old = json!({"retention": "7d", "deletionProtection": true, "contract": {"owner": "ada"}});
    assert_eq!(
        summary(Kind::Stream, old, json!({"partitions": 8})),
        "update stream shop/orders: contract.owner ada -> (default), deletionProtection true -> (default), \
         partitions 4 -> 8, retention 7d -> (default)"
    );
    assert_eq!(
        summary(Kind::Tenant, json!({"quota": {"streams": 0}}), json!({})),
        "update tenant orders: quota.streams 0 -> (default)"
    );
}

#[test]
fn failover_is_not_undone() {
    let moved = json!({"home": {"region": "eu", "automaticFailover": true}});
    for declared in [json!({}), json!({"home": {"region": "us", "automaticFailover": true}})] {
        assert_eq!(plan(Kind::Stream, moved.clone(), declared), Ok(None));
    }
    assert_eq!(
        summary(Kind::Stream, moved, json!({"home": {"region": "us"}})),
        "update stream shop/orders: home.automaticFailover true -> (default)"
    );
}

#[test]
fn survival_is_switched_off_only_explicitly() {
    let on =
        json!({"survive": "region", "preferredRegions": ["us", "eu"], "excludedStreams": ["a", "a.q.dead"]});
    let same = json!({"survive": "region", "preferredRegions": ["us", "eu"], "excludedStreams": ["a"]});
    for declared in [json!({}), same] {
        assert_eq!(plan(Kind::Tenant, on.clone(), declared), Ok(None));
    }
    assert!(summary(Kind::Tenant, on, json!({"survive": "none"})).ends_with("survive region -> none"));
    assert_eq!(plan(Kind::Tenant, json!({}), json!({"survive": "none"})), Ok(None));
}

#[test]
fn survival_waits_for_the_new_streams_that_it_excludes() {
    let declared = resource(Kind::Tenant, json!({"survive": "region", "excludedStreams": ["a", "absent"]}));
    let mut change = Change::plan(&declared.unwrap(), None).unwrap().unwrap();
    assert_eq!(change.defer_survival(&BTreeSet::new(), &BTreeSet::new()), None);
    let created = BTreeSet::from([ObjectId::new(Kind::Stream, &tenant("orders"), "a")]);
    let (streams, later) = change.defer_survival(&created, &BTreeSet::new()).unwrap();
    assert_eq!((streams.len(), change.calls.0.len()), (1, 1));
    let request = later.calls.get::<v1::SetSurvivalRequest>(0).unwrap();
    assert_eq!(request.survival.unwrap().excluded_streams, ["a"]);
}

#[test]
fn earlier_versions_are_registered_only_in_a_new_or_interrupted_subject() {
    let schema = |text: &str| json!({"format": "json", "text": text});
    let declared = json!({"format": "json", "text": "c", "earlierVersions": [{}, schema("b")]});
    let calls =
        Change::plan(&resource(Kind::Schema, declared.clone()).unwrap(), None).unwrap().unwrap().calls;
    assert_eq!(calls.get::<v1::RegisterSchemaRequest>(3).unwrap().version, 3);
    assert_eq!(calls.get::<v1::DeleteSchemaVersionsRequest>(4).unwrap().version, Some(1));
    let settings = calls.get::<v1::UpdateSchemaSettingsRequest>(5).unwrap().settings;
    assert_eq!(settings, Some(v1::SchemaSettings::default()));

    let calls_from =
        |old: Value| plan(Kind::Schema, old, declared.clone()).unwrap().map(|change| change.calls);
    assert_eq!(calls_from(schema("c")), None);
    assert_eq!(calls_from(schema("b")).unwrap().0.len(), 1, "compatibility is checked");
    let interrupted = json!({"format": "json", "text": "b", "compatibility": "NONE", "normalize": false});
    assert_eq!(calls_from(interrupted), Some(calls));
}

#[test]
fn restore_sets_only_what_a_tenant_lacks() {
    let kafka_defaults = Some(v1::KafkaDefaults { home_topics: true, ..Default::default() });
    let saved = v1::Tenant { regions_locked: true, kafka_defaults, ..Default::default() };
    let mut current = v1::Tenant { name: "shop".into(), ..Default::default() };
    assert_eq!(TenantSpec::calls_to_restore(&saved, &current).unwrap().len(), 2);
    current.kafka_defaults = Some(v1::KafkaDefaults { global_groups: true, ..Default::default() });
    let lock = v1::SetTenantRegionsLockRequest { name: "shop".into(), regions_locked: true };
    assert_eq!(TenantSpec::calls_to_restore(&saved, &current).unwrap(), [v1::ProposedChange::new(&lock)]);
}

#[test]
fn lock_and_kafka_defaults_are_removed_only_explicitly() {
    let on = json!({"regions": ["eu"], "regionsLocked": true, "kafkaDefaults": {"globalGroups": true}});
    let off = json!({"regions": ["eu"], "regionsLocked": false, "kafkaDefaults": {}});
    assert_eq!(plan(Kind::Tenant, on.clone(), json!({"regions": ["eu"]})), Ok(None));
    assert_eq!(plan(Kind::Tenant, json!({"regions": ["eu"]}), off.clone()), Ok(None));
    assert_eq!(
        summary(Kind::Tenant, on, off),
        "update tenant orders: kafkaDefaults.globalGroups true -> (default), regionsLocked true -> false"
    );
}

#[test]
fn existing_stream_gets_regions_or_a_priority_in_place() {
    for new in [json!({"regions": ["eu"]}), json!({"priority": "high"})] {
        let calls = plan(Kind::Stream, json!({}), new).unwrap().unwrap().calls;
        let settings = calls.get::<v1::UpdateStreamRequest>(0).unwrap().settings.unwrap();
        assert!(meridian_wire::residency::has_regions_or_priority(&settings), "{settings:?}");
    }
}

#[test]
fn settings_inherited_from_the_tenant_are_not_changes() {
    let inherited = json!({"home": {"region": "eu", "automaticFailover": true}});
    for (kind, old, new) in [
        (Kind::Stream, inherited.clone(), json!({})),
        (Kind::Stream, inherited, json!({"home": {"region": "us"}})),
        (Kind::Group, json!({"stream": "a", "scope": "global"}), json!({"stream": "a"})),
    ] {
        let stream_metadata = StreamMetadata { fails_over_with_tenant: true, ..StreamMetadata::default() };
        let current = ExistingObject { spec: resource(kind, old).unwrap().spec, stream_metadata };
        assert_eq!(Change::plan(&resource(kind, new).unwrap(), Some(current)), Ok(None));
    }
}

#[test]
fn ordered_stream_ignores_automatic_failover() {
    let ordered = json!({"home": {"region": "eu", "globalOrder": true}});
    for declared in [
        json!({}),
        json!({"home": {"globalOrder": true}}),
        json!({"home": {"globalOrder": true, "automaticFailover": true}}),
    ] {
        assert_eq!(plan(Kind::Stream, ordered.clone(), declared), Ok(None));
    }
}

#[test]
fn declared_kind_converts_the_stream_in_place() {
    use v1::StreamKind::{Home, Ordered};
    let home = json!({"home": {"region": "eu", "globalOrder": false}});
    let ordered = json!({"home": {"region": "eu", "globalOrder": true}});
    for (old, new, expected) in [
        (json!({}), home.clone(), (Home, "eu", None)),
        (json!({}), json!({"home": {"region": "us", "automaticFailover": true}}), (Home, "us", Some(true))),
        (json!({}), ordered.clone(), (Ordered, "eu", None)),
        (home.clone(), ordered.clone(), (Ordered, "", None)),
        (ordered, home.clone(), (Home, "", Some(false))),
    ] {
        let calls = plan(Kind::Stream, old, new).unwrap().unwrap().calls;
        let conversion = calls.get::<v1::ConvertStreamRequest>(0).unwrap();
        let failover = calls.get::<v1::MoveHomeRequest>(1).and_then(|request| request.automatic_failover);
        assert_eq!((conversion.kind(), conversion.home.as_str(), failover), expected);
    }
    assert_eq!(plan(Kind::Stream, json!({"home": {"region": "us"}}), home), Ok(None));
}

#[test]
fn survival_is_switched_on_after_conversions_and_off_before_them() {
    for (old, new, owner, is_deferred) in [
        ("none", "region", "orders", true),
        ("none", "region", "other", false),
        ("region", "none", "orders", false),
    ] {
        let mut change =
            plan(Kind::Tenant, json!({"survive": old}), json!({"survive": new})).unwrap().unwrap();
        let converted = BTreeSet::from([ObjectId::new(Kind::Stream, &tenant(owner), "a")]);
        assert_eq!(
            change.defer_survival(&BTreeSet::new(), &converted).is_some(),
            is_deferred,
            "{new} {owner}"
        );
    }
}

#[test]
fn rejects_changes_that_no_request_carries() {
    for (kind, old, new) in [
        (Kind::Stream, json!({"deadLettersOf": "a"}), json!({"regions": ["eu"]})),
        (Kind::Stream, json!({"deadLettersOf": "a"}), json!({"home": {}})),
        (Kind::Stream, json!({"home": {"globalOrder": true}}), json!({"home": {}})),
        (Kind::Group, json!({"stream": "a", "scope": "global"}), json!({"stream": "a"})),
        (Kind::Group, json!({"stream": "a"}), json!({"stream": "a", "queue": {}})),
        (Kind::Group, json!({"stream": "a", "queue": {}}), json!({"stream": "a"})),
    ] {
        assert_eq!(plan(kind, old, new.clone()).unwrap_err().reason(), "ImmutableField", "{new}");
    }
}

#[test]
fn unchecked_changes_of_regions_and_retention_are_destructive() {
    let denial = v1::ChangeResult {
        refusal: Some(ApiError::new(Reason::PermissionDenied, "denied").into()),
        inconclusive: true,
        ..Default::default()
    };
    for (kind, old, new, is_destructive) in [
        (Kind::Stream, json!({}), json!({"retentionBytes": "1GiB"}), true),
        (Kind::Stream, json!({}), json!({"logCompaction": true}), true),
        (Kind::Stream, json!({}), json!({"regionRetention": {"eu": {"retention": "1d"}}}), true),
        (Kind::Stream, json!({"regions": ["eu", "us"]}), json!({"regions": ["eu"]}), true),
        (Kind::Tenant, json!({"regions": ["eu"]}), json!({"regions": ["eu", "us"]}), true),
        (Kind::Tenant, json!({"regions": ["eu"]}), json!({"regions": ["*"]}), true),
        (Kind::Stream, json!({}), json!({"labels": {"region": "eu"}}), false),
    ] {
        let mut change = plan(kind, old, new).unwrap().unwrap();
        change.record_dry_run(vec![v1::ChangeResult::default()]).unwrap();
        assert!(!change.is_destructive(), "{change}");
        change.record_dry_run(vec![denial.clone()]).unwrap();
        assert_eq!([change.is_destructive(), !change.warnings().is_empty()], [is_destructive; 2], "{change}");
    }
}

#[test]
fn omitted_regions_differ_from_all_regions() {
    for kind in [Kind::Tenant, Kind::Stream] {
        let [omitted, empty, all] = [json!({}), json!({"regions": []}), json!({"regions": ["*"]})]
            .map(|new| plan(kind, json!({"regions": ["eu"]}), new).unwrap().unwrap());
        assert_eq!(omitted, empty);
        assert_eq!(omitted.omitted_regions.as_deref(), Some(r#"["eu"]"#));
        assert_eq!((all.omitted_regions, all.calls), (None, omitted.calls));
        assert_eq!(plan(kind, json!({}), json!({"regions": ["*"]})), Ok(None));
    }
}

#[test]
fn locked_tenant_without_regions_is_told_to_list_them() {
    let error = plan(Kind::Tenant, json!({"regions": ["eu"], "regionsLocked": true}), json!({})).unwrap_err();
    assert_eq!(error.reason(), "RegionsOmitted");
    assert!(error.to_string().ends_with(r#"write `regions: ["eu"]`"#), "{error}");
}

#[test]
fn refusals_have_the_reasons_of_the_operator() {
    let schema = resource(Kind::Schema, json!({"format": "avro", "text": " "})).unwrap();
    let change = Change::plan(&schema, None).unwrap().unwrap();
    let refused = || ApiError::new(Reason::CatalogRefused, "");
    for (error, reason) in [
        (ApiError::new(Reason::BadPartitionCount, ""), "ImmutableField"),
        (refused().with("registry_code", "409"), "IncompatibleSchema"),
        (refused().with("registry_code", "42201"), "InvalidSpec"),
        (refused().with("missing", "account"), "DependencyNotFound"),
    ] {
        assert_eq!(change.interpret(Err(error.into())).unwrap_err().reason(), reason);
    }
    let not_found = refused().with("registry_code", "40401");
    assert_eq!(Change::deletion(schema.id()).interpret(Err(not_found.into())), Ok(()));
}

#[test]
fn invalid_specs_name_the_field() {
    for (kind, spec, field) in [
        (Kind::Stream, json!({"partitions": 0}), "partitions"),
        (Kind::Stream, json!({"name": "a b"}), "name"),
        (
            Kind::Stream,
            json!({"regionRetention": {"eu": {"retention": "5s"}}}),
            "regionRetention.eu.retention",
        ),
        (Kind::Stream, json!({"maxMessageBytes": "9MiB"}), "maxMessageBytes"),
        (Kind::Stream, json!({"tenant": "bank"}), "tenant"),
        (Kind::Group, json!({"stream": "a", "queue": {"lease": "1d"}}), "queue.lease"),
        (Kind::ServiceAccount, json!({"rotationPeriod": "1s"}), "rotationPeriod"),
        (Kind::Grant, json!({"serviceAccount": "a", "role": "owner", "stream": "bank/*"}), "stream"),
        (Kind::Grant, json!({"serviceAccount": "a", "role": "owner", "stream": "b", "group": "c"}), "role"),
        (Kind::Tenant, json!({"quota": {"storedBytes": "much"}}), "quota.storedBytes"),
        (Kind::Tenant, json!({"preferredRegions": ["us"]}), "survive"),
        (Kind::Tenant, json!({"regions": ["*"], "regionsLocked": true}), "regions"),
    ] {
        let message = resource(kind, spec).unwrap_err().to_string();
        assert!(message.starts_with(&format!("spec.{field}: ")), "{message}");
    }
    assert!(resource(Kind::Tenant, json!({"name": "system"})).is_err());
}

#[test]
fn grant_has_one_identity_in_both_spellings() {
    let by_account = json!({"serviceAccount": "app", "role": "consumer", "stream": "a", "group": "b"});
    let by_principal = json!({"principal": "service:app", "role": "consumer", "stream": "a@b"});
    let grant = resource(Kind::Grant, by_account).unwrap();
    assert_eq!(grant.id().to_string(), "grant service:app consumer shop/a@b");
    let other = resource(Kind::Grant, by_principal).unwrap();
    assert_eq!((other.id(), other.dependencies()), (grant.id(), grant.dependencies()));
    assert_eq!(Change::plan(&grant, Some(ExistingObject::new(other.spec))), Ok(None));
}

#[test]
fn namespace_selects_only_among_its_tenants() {
    let select = |spec: Value, allowed: &[&str]| {
        let allowed: Vec<TenantName> = allowed.iter().copied().map(tenant).collect();
        Spec::deserialize(Kind::Stream, spec)
            .unwrap()
            .select_tenant("web", &allowed)
            .map_err(|error| error.reason())
    };
    assert_eq!(select(json!({}), &["shop"]), Ok(tenant("shop")));
    assert_eq!(select(json!({"tenant": "bank"}), &["shop", "bank"]), Ok(tenant("bank")));
    assert_eq!(select(json!({"tenant": "bank"}), &["shop"]), Err("TenantNotAllowed"));
    assert_eq!(select(json!({}), &[]), Err("TenantNotAllowed"));
    assert_eq!(select(json!({}), &["shop", "bank"]), Err("InvalidSpec"));
}

#[test]
fn data_is_retained_and_access_is_revoked_by_default() {
    let policy = |kind| Spec::deserialize(kind, json!({})).unwrap().deletion_policy();
    assert_eq!([Kind::Tenant, Kind::Stream].map(policy), [DeletionPolicy::Retain; 2]);
    assert_eq!(policy(Kind::ServiceAccount), DeletionPolicy::Delete);
}
