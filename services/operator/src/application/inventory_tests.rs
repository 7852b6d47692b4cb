//! Tests of tenant confinement, duplicates and deletion.

use serde_json::{Value, json};

use super::*;

fn region() -> RegionKey {
    RegionKey { namespace: "bus".to_owned(), name: "eu".to_owned() }
}

fn key(kind: Kind, namespace: &str, name: &str) -> ResourceKey {
    ResourceKey { namespace: namespace.to_owned(), kind, name: name.to_owned() }
}

fn item(key: &ResourceKey, created_second: i64, spec: Value) -> CachedResource {
    let created = Timestamp::from_second(created_second).unwrap().to_string();
    let metadata = json!({
        "namespace": key.namespace, "name": key.name, "uid": created, "generation": 1, "creationTimestamp": created,
    });
    CachedResource::parse(
        key.kind,
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap(),
    )
}

fn deleting(mut item: CachedResource) -> CachedResource {
    let metadata = &mut item.object.metadata;
    metadata.deletion_timestamp = metadata.creation_timestamp.clone();
    metadata.finalizers = Some(vec![finalizer::FINALIZER.to_owned()]);
    item
}

/// Inserts a resource, and then the status of a successful job.
fn insert_applied(inventory: &mut ResourceInventory, key: &ResourceKey, spec: Value) -> Vec<ResourceKey> {
    inventory.insert(item(key, 1, spec.clone()));
    let JobAction::Apply(target, _) = inventory.job(key).unwrap().action else {
        panic!("{key} cannot be applied")
    };
    let mut applied = item(key, 1, spec);
    applied.status.object = Some(target.id);
    applied.status.cluster_uuid = Some(target.cluster_uuid);
    inventory.insert(applied)
}

fn tenant_spec(namespaces: &[&str]) -> Value {
    json!({"namespaces": namespaces, "regionRef": {"namespace": "bus", "name": "eu"}})
}

fn shop_and_bank() -> ResourceInventory {
    let mut inventory = ResourceInventory::default();
    inventory.update_regions(|regions| regions.extend([(region(), Some("uuid".to_owned()))]));
    insert_applied(&mut inventory, &key(Kind::Tenant, "", "shop"), tenant_spec(&["web", "app"]));
    insert_applied(&mut inventory, &key(Kind::Tenant, "", "bank"), tenant_spec(&["vault"]));
    inventory
}

fn task(inventory: &ResourceInventory, key: &ResourceKey) -> String {
    match inventory.job(key).map(|job| job.action) {
        Some(JobAction::Apply(target, _)) => format!("apply {}", target.id),
        Some(JobAction::Delete(target)) => format!("delete {}", target.id),
        Some(JobAction::ReportFailure(failure)) => failure.reason.to_owned(),
        Some(JobAction::RemoveFinalizer(_)) => "release".to_owned(),
        None => "none".to_owned(),
    }
}

#[test]
fn resource_is_confined_to_the_tenant_of_its_namespace() {
    let mut inventory = shop_and_bank();
    for (namespace, spec, expected) in [
        ("web", json!({}), "apply stream shop/orders"),
        ("vault", json!({}), "apply stream bank/orders"),
        ("web", json!({"tenant": "bank"}), "TenantNotAllowed"),
        ("other", json!({}), "TenantNotAllowed"),
        ("web", json!({"partitions": "many"}), "InvalidSpec"),
    ] {
        let stream = key(Kind::Stream, namespace, "orders");
        inventory.insert(item(&stream, 1, spec));
        assert_eq!(task(&inventory, &stream), expected);
    }
}

#[test]
fn account_whose_namespace_left_the_tenant_reports_that_its_access_stays() {
    let mut inventory = shop_and_bank();
    let account = key(Kind::ServiceAccount, "web", "checkout");
    insert_applied(&mut inventory, &account, json!({}));
    let mut tenant = item(&key(Kind::Tenant, "", "shop"), 1, tenant_spec(&["app"]));
    tenant.object.metadata.generation = Some(2);
    inventory.insert(tenant);
    let JobAction::ReportFailure(failure) = inventory.job(&account).unwrap().action else {
        panic!("{account} is still applied")
    };
    assert!(
        failure.reason == "TenantNotAllowed" && failure.message.contains("stays in effect"),
        "{failure:?}"
    );
}

#[test]
fn resources_wait_for_the_region_and_the_tenant() {
    let mut inventory = ResourceInventory::default();
    let (tenant, stream) = (key(Kind::Tenant, "", "shop"), key(Kind::Stream, "web", "orders"));
    inventory.insert(item(&stream, 1, json!({})));
    assert!(inventory.insert(item(&tenant, 1, tenant_spec(&["web"]))).contains(&stream));
    assert_eq!([task(&inventory, &tenant), task(&inventory, &stream)], ["RegionNotFound", "TenantNotReady"]);

    let changed = inventory.update_regions(|regions| regions.extend([(region(), Some("uuid".to_owned()))]));
    assert_eq!(changed, std::slice::from_ref(&tenant));
    assert!(insert_applied(&mut inventory, &tenant, tenant_spec(&["web"])).contains(&stream));
    assert_eq!(task(&inventory, &stream), "apply stream shop/orders");
}

#[test]
fn status_write_causes_no_work_but_recreation_does() {
    let mut inventory = shop_and_bank();
    let stream = key(Kind::Stream, "web", "orders");
    assert!(insert_applied(&mut inventory, &stream, json!({})).is_empty());
    assert_eq!(
        inventory.replace_all_of_kind(Kind::Stream, vec![item(&stream, 2, json!({}))]),
        std::slice::from_ref(&stream)
    );
    inventory.replace_all_of_kind(Kind::Stream, Vec::new());
    assert_eq!(task(&inventory, &stream), "none");
    assert_eq!(inventory.resources_by_object.len(), 2, "only the tenants are left");
}

#[test]
fn older_resource_wins_and_hands_the_object_over() {
    let mut inventory = shop_and_bank();
    let (older, newer) = (key(Kind::Stream, "web", "orders"), key(Kind::Stream, "app", "copy"));
    let spec = json!({"name": "orders", "deletionPolicy": "Delete"});
    inventory.insert(item(&newer, 2, spec.clone()));
    assert!(inventory.insert(item(&older, 1, spec.clone())).contains(&newer));
    assert_eq!(
        [task(&inventory, &older), task(&inventory, &newer)],
        ["apply stream shop/orders", DUPLICATE_REASON]
    );

    inventory.insert(deleting(item(&newer, 2, spec.clone())));
    assert_eq!(task(&inventory, &newer), "release");

    inventory.insert(item(&newer, 3, spec.clone()));
    assert!(inventory.insert(deleting(item(&older, 1, spec))).contains(&newer));
    assert_eq!([task(&inventory, &older), task(&inventory, &newer)], ["release", "apply stream shop/orders"]);

    inventory.remove(&newer);
    assert_eq!(task(&inventory, &older), "delete stream shop/orders");
}

#[test]
fn invalid_spec_does_not_give_the_object_away() {
    let mut inventory = shop_and_bank();
    let (older, newer) = (key(Kind::Stream, "web", "orders"), key(Kind::Stream, "app", "orders"));
    insert_applied(&mut inventory, &older, json!({}));
    inventory.insert(item(&newer, 2, json!({})));
    let mut invalid = item(&older, 1, json!({"retention": "soon"}));
    invalid.status = inventory.job(&older).unwrap().resource.status.clone();
    inventory.insert(invalid);
    assert_eq!([task(&inventory, &older), task(&inventory, &newer)], ["InvalidSpec", DUPLICATE_REASON]);
}

#[test]
fn duplicate_tenant_gives_its_namespaces_no_access() {
    let mut inventory = shop_and_bank();
    let (tenant, stream) = (key(Kind::Tenant, "", "second"), key(Kind::Stream, "other", "orders"));
    let mut spec = tenant_spec(&["other"]);
    spec["name"] = json!("shop");
    inventory.insert(item(&tenant, 2, spec));
    inventory.insert(item(&stream, 2, json!({})));
    assert_eq!([task(&inventory, &tenant), task(&inventory, &stream)], [DUPLICATE_REASON, "TenantNotReady"]);
}

#[test]
fn accounts_of_two_tenants_with_one_name_share_a_lock() {
    let mut inventory = shop_and_bank();
    let locks = ["web", "vault"].map(|namespace| {
        let account = key(Kind::ServiceAccount, namespace, "billing");
        inventory.insert(item(&account, 1, json!({})));
        inventory.job(&account).unwrap().lock_key().unwrap()
    });
    assert_eq!(locks[0], locks[1]);
}

#[test]
fn finalizer_is_released_once_the_tenant_or_the_region_is_gone() {
    let stream = key(Kind::Stream, "web", "orders");
    for is_region_gone in [false, true] {
        let mut inventory = shop_and_bank();
        inventory.insert(deleting(item(&stream, 1, json!({"deletionPolicy": "Delete"}))));
        assert_eq!(task(&inventory, &stream), "delete stream shop/orders");
        let changed = if is_region_gone {
            inventory.update_regions(HashMap::clear)
        } else {
            inventory.remove(&key(Kind::Tenant, "", "shop"))
        };
        assert!(changed.contains(&stream));
        assert_eq!(task(&inventory, &stream), "release");
    }
}
