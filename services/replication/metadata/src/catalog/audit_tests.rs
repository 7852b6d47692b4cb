//! Tests of the audit stream and of the limits on pending audit events.

use bytes::Bytes;
use meridian_access::Role;

use super::*;
use crate::catalog::FeatureLevel;

/// Applies a change in the encoded form that the log stores.
fn apply_encoded(catalog: &mut Catalog, change: CatalogChange) -> Reply {
    let reply = StateMachine::apply(catalog, &command_at(5, change).to_bytes()).unwrap();
    reply_from_bytes(&reply).unwrap()
}

fn apply_audit_change(catalog: &mut Catalog, change: AuditChange) -> Reply {
    apply_encoded(catalog, CatalogChange::Audit(change))
}

fn pending_events(catalog: &Catalog) -> Vec<Bytes> {
    catalog.pending_audit_events().map(|(_, event)| event.clone()).collect()
}

#[test]
fn audit_stream_is_created_once_and_immutable() {
    let mut catalog = bootstrapped_catalog();
    assert!(catalog.audit_stream().is_none());
    let Ok(CommandOutcome::StreamCreated { stream, is_new: true }) =
        apply_audit_change(&mut catalog, AuditChange::CreateStream)
    else {
        panic!("not opened");
    };
    assert_eq!(
        (stream.tenant, stream.name.as_str(), stream.settings.partitions),
        (TenantId::SYSTEM, "audit", 1)
    );
    let second_create_outcome = apply_audit_change(&mut catalog, AuditChange::CreateStream).unwrap();
    assert_eq!(
        second_create_outcome,
        CommandOutcome::StreamCreated { stream: stream.clone(), is_new: false }
    );

    let parse_name = |name: &str| StreamName::new(name).unwrap();
    let create_request = |name| CreateStream { tenant: TenantId::SYSTEM, name, settings: settings(1) };
    let update_request = UpdateStream { id: stream.id, settings: settings(2), expected_version: None };
    for change in [
        CatalogChange::CreateStream(create_request(parse_name("audit"))),
        CatalogChange::CreateStream(create_request(parse_name("other"))),
        CatalogChange::UpdateStream(update_request),
        CatalogChange::DeleteStream(stream.id),
        CatalogChange::ChangeAccess(AccessChange::DeleteTenant(TenantName::system())),
        CatalogChange::ChangeAccess(AccessChange::CreateTenant(TenantName::system())),
    ] {
        let catalog_before = catalog.clone();
        assert_eq!(
            error_code(apply_encoded(&mut catalog, change.clone())),
            CatalogErrorCode::TenantInUse,
            "{change:?}"
        );
        assert_eq!(catalog, catalog_before);
    }
    // The system tenant does not use up a tenant id.
    let create_shop_tenant = AccessChange::CreateTenant(TenantName::new("shop").unwrap());
    apply_encoded(&mut catalog, CatalogChange::ChangeAccess(create_shop_tenant)).unwrap();
    assert_eq!(catalog.tenant_by_name(&TenantName::new("shop").unwrap()).unwrap().id, TenantId(2));
}

#[test]
fn buffers_events_in_order_until_published() {
    let mut catalog = bootstrapped_catalog();
    let encode_event = |number: usize| Bytes::from(format!("{{\"id\":\"{number}\"}}"));
    for number in 0..3 {
        assert_eq!(
            apply_audit_change(&mut catalog, AuditChange::BufferEvent(encode_event(number))),
            Ok(CommandOutcome::AuditUpdated)
        );
    }
    assert_eq!(pending_events(&catalog), [0, 1, 2].map(encode_event));
    assert_eq!(Catalog::restore(&catalog.snapshot()).as_ref(), Ok(&catalog));
    let first_two_numbers: Vec<u64> =
        catalog.pending_audit_events().map(|(number, _)| number).take(2).collect();
    for _ in 0..2 {
        let published_change = AuditChange::RemovePublishedEvents(first_two_numbers.clone());
        assert_eq!(
            apply_audit_change(&mut catalog, published_change),
            Ok(CommandOutcome::AuditUpdated),
            "the same again is no error"
        );
        assert_eq!(pending_events(&catalog), [encode_event(2)]);
    }
}

#[test]
fn limits_size_and_number_of_pending_events() {
    let mut catalog = bootstrapped_catalog();
    let build_buffer_change = |bytes: usize| AuditChange::BufferEvent(vec![b'x'; bytes].into());
    assert_eq!(
        error_code(apply_audit_change(&mut catalog, build_buffer_change(20_000))),
        CatalogErrorCode::Malformed
    );
    while apply_audit_change(&mut catalog, build_buffer_change(1)).is_ok() {
        assert!(pending_events(&catalog).len() <= 1000);
    }
    assert_eq!(
        error_code(apply_audit_change(&mut catalog, build_buffer_change(1))),
        CatalogErrorCode::AuditFull
    );
}

#[test]
fn rejects_audit_changes_below_feature_level() {
    let mut catalog = bootstrapped_catalog();
    catalog.feature_level = FeatureLevel::Audit.number() - 1;
    let grant_with_role = |role| meridian_access::Grant {
        principal: "user:ada".parse().unwrap(),
        role,
        resource: "cluster".parse().unwrap(),
    };
    for change in [
        CatalogChange::Audit(AuditChange::CreateStream),
        CatalogChange::ChangeAccess(AccessChange::CreateGrant(grant_with_role(Role::Auditor))),
        CatalogChange::ChangeAccess(AccessChange::DeleteGrant(grant_with_role(Role::Auditor))),
    ] {
        assert_eq!(
            error_code(apply_encoded(&mut catalog, change.clone())),
            CatalogErrorCode::FeatureLevel,
            "{change:?}"
        );
    }
    apply_encoded(
        &mut catalog,
        CatalogChange::ChangeAccess(AccessChange::CreateGrant(grant_with_role(Role::Viewer))),
    )
    .unwrap();
}
