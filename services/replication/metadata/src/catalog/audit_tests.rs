//! Tests of the audit stream and of the limits on pending audit events.

use bytes::Bytes;
use meridian_access::Role;

use super::*;
use crate::catalog::FeatureLevel;

/// Applies a change in the encoded form that the log stores.
fn change(catalog: &mut Catalog, change: Change) -> Reply {
    let reply = Machine::apply(catalog, &at(5, change).to_bytes()).unwrap();
    reply_from_bytes(&reply).unwrap()
}

fn audit(catalog: &mut Catalog, what: AuditChange) -> Reply {
    change(catalog, Change::Audit(what))
}

fn waiting(catalog: &Catalog) -> Vec<Bytes> {
    catalog.audit_waiting().map(|(_, event)| event.clone()).collect()
}

#[test]
fn it_is_opened_once_and_nobody_changes_it() {
    let mut catalog = founded();
    assert!(catalog.audit_stream().is_none());
    let Ok(Outcome::StreamCreated { stream, created: true }) = audit(&mut catalog, AuditChange::Open) else {
        panic!("not opened");
    };
    assert_eq!(
        (stream.tenant, stream.name.as_str(), stream.settings.partitions),
        (TenantId::SYSTEM, "audit", 1)
    );
    let again = audit(&mut catalog, AuditChange::Open).unwrap();
    assert_eq!(again, Outcome::StreamCreated { stream: stream.clone(), created: false });

    let name = |name: &str| StreamName::new(name).unwrap();
    let made = |name| CreateStream { tenant: TenantId::SYSTEM, name, settings: settings(1) };
    let update = UpdateStream { id: stream.id, settings: settings(2), expected_version: None };
    for refused in [
        Change::CreateStream(made(name("audit"))),
        Change::CreateStream(made(name("other"))),
        Change::UpdateStream(update),
        Change::DeleteStream(stream.id),
        Change::ChangeAccess(AccessChange::DeleteTenant(TenantName::system())),
        Change::ChangeAccess(AccessChange::CreateTenant(TenantName::system())),
    ] {
        let before = catalog.clone();
        assert_eq!(code(change(&mut catalog, refused.clone())), RefusalCode::TenantInUse, "{refused:?}");
        assert_eq!(catalog, before);
    }
    // The system tenant does not use up a tenant id.
    let shop = AccessChange::CreateTenant(TenantName::new("shop").unwrap());
    change(&mut catalog, Change::ChangeAccess(shop)).unwrap();
    assert_eq!(catalog.tenant_named(&TenantName::new("shop").unwrap()).unwrap().id, TenantId(2));
}

#[test]
fn events_wait_in_order_until_they_are_published() {
    let mut catalog = founded();
    let event = |number: usize| Bytes::from(format!("{{\"id\":\"{number}\"}}"));
    for number in 0..3 {
        assert_eq!(audit(&mut catalog, AuditChange::Keep(event(number))), Ok(Outcome::AuditNoted));
    }
    assert_eq!(waiting(&catalog), [0, 1, 2].map(event));
    assert_eq!(Catalog::restore(&catalog.snapshot()).as_ref(), Ok(&catalog));
    let first_two: Vec<u64> = catalog.audit_waiting().map(|(number, _)| number).take(2).collect();
    for _ in 0..2 {
        let published = AuditChange::Published(first_two.clone());
        assert_eq!(audit(&mut catalog, published), Ok(Outcome::AuditNoted), "the same again is no error");
        assert_eq!(waiting(&catalog), [event(2)]);
    }
}

#[test]
fn no_more_wait_than_there_is_room_for() {
    let mut catalog = founded();
    let keep = |bytes: usize| AuditChange::Keep(vec![b'x'; bytes].into());
    assert_eq!(code(audit(&mut catalog, keep(20_000))), RefusalCode::Malformed);
    while audit(&mut catalog, keep(1)).is_ok() {
        assert!(waiting(&catalog).len() <= 1000);
    }
    assert_eq!(code(audit(&mut catalog, keep(1))), RefusalCode::AuditFull);
}

#[test]
fn what_earlier_builds_do_not_know_waits_for_their_upgrade() {
    let mut catalog = founded();
    catalog.feature_level = FeatureLevel::Audit.number() - 1;
    let grant = |role| meridian_access::Grant {
        principal: "user:ada".parse().unwrap(),
        role,
        resource: "cluster".parse().unwrap(),
    };
    for early in [
        Change::Audit(AuditChange::Open),
        Change::ChangeAccess(AccessChange::CreateGrant(grant(Role::Auditor))),
        Change::ChangeAccess(AccessChange::DeleteGrant(grant(Role::Auditor))),
    ] {
        assert_eq!(code(change(&mut catalog, early.clone())), RefusalCode::FeatureLevel, "{early:?}");
    }
    change(&mut catalog, Change::ChangeAccess(AccessChange::CreateGrant(grant(Role::Viewer)))).unwrap();
}
