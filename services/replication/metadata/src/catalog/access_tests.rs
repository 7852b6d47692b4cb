//! Tests of access control changes in the catalog.

use meridian_access::{ApiKey, Grant, HomeTenant, KeyId, PrincipalName, Proof, Salt, ScramHash, StoredKey};

use super::*;
use crate::catalog::FeatureLevel;

fn who(name: &str) -> PrincipalName {
    name.parse().unwrap()
}

fn grant(principal: &str, role: &str, resource: &str) -> Grant {
    Grant { principal: who(principal), role: role.parse().unwrap(), resource: resource.parse().unwrap() }
}

fn key(id: u64, principal: &str, expires: Option<u64>) -> StoredKey {
    StoredKey {
        id: KeyId(id),
        principal: who(principal),
        hash: ApiKey::new(KeyId(id), [id as u8; 32]).hash(),
        scram: None,
        created_at: Timestamp(0),
        expires_at: expires.map(Timestamp),
        last_used: None,
    }
}

fn account(name: &str) -> AccessChange {
    let (name, description) = (who(name), "for a test".to_owned());
    AccessChange::CreateServiceAccount(ServiceAccountRow { name, description, created_at: Timestamp(0) })
}

/// Applies an access change in its encoded form and returns whether it changed anything.
fn change(catalog: &mut Catalog, ms: u64, change: AccessChange) -> Result<bool, RefusalCode> {
    let command = at(ms, Change::ChangeAccess(change));
    let reply = Machine::apply(catalog, &command.to_bytes()).unwrap();
    match reply_from_bytes(&reply).unwrap() {
        Ok(Outcome::AccessChanged(changed)) => Ok(changed),
        Ok(other) => panic!("{other:?}"),
        Err(refusal) => Err(refusal.code),
    }
}

/// Returns a catalog whose owner is `user:ada`, with API key 1.
fn owned() -> Catalog {
    let mut catalog = founded();
    let all = [
        AccessChange::CreateGrant(grant("user:ada", "owner", "cluster")),
        AccessChange::CreateApiKey(key(1, "user:ada", None)),
    ];
    for one in all {
        assert_eq!(change(&mut catalog, 5, one), Ok(true));
    }
    catalog
}

#[test]
fn the_same_again_is_no_error_and_a_snapshot_has_it_all() {
    let mut catalog = owned();
    let all = [
        AccessChange::CreateTenant("shop".parse().unwrap()),
        account("service:billing"),
        AccessChange::CreateApiKey(key(2, "service:billing", Some(100))),
        AccessChange::CreateGrant(grant("service:billing", "publisher", "shop/orders.*")),
        AccessChange::CreateGrant(grant("service:billing", "consumer", "shop/orders@billing")),
        AccessChange::NoteKeysUsed(vec![KeyId(2), KeyId(77)]),
    ];
    for expected in [true, false] {
        for one in &all {
            assert_eq!(change(&mut catalog, 9, one.clone()), Ok(expected), "{one:?}");
        }
    }
    assert_eq!(catalog.access().key(KeyId(2)).unwrap().last_used, Some(Timestamp(9)));
    // Creating the account again without a description keeps the existing one.
    let bare = ServiceAccountRow {
        name: who("service:billing"),
        description: String::new(),
        created_at: Timestamp(0),
    };
    assert_eq!(change(&mut catalog, 9, AccessChange::CreateServiceAccount(bare)), Ok(false));
    assert_eq!(catalog.access().account(&who("service:billing")).unwrap().description, "for a test");
    assert_eq!(Catalog::restore(&catalog.snapshot()).as_ref(), Ok(&catalog));

    let billing = || who("service:billing");
    for expected in [true, false] {
        assert_eq!(change(&mut catalog, 9, AccessChange::DeleteServiceAccount(billing())), Ok(expected));
        assert_eq!(
            change(&mut catalog, 9, AccessChange::DeleteTenant("shop".parse().unwrap())),
            Ok(expected)
        );
    }
    let access = catalog.access();
    assert!(
        access.key(KeyId(2)).is_none() && !access.grants().has_any_in(&billing(), &"shop".parse().unwrap())
    );
}

#[test]
fn a_cluster_keeps_an_owner_with_a_valid_key() {
    let ada = || grant("user:ada", "owner", "cluster");
    let mut catalog = owned();
    for last in [AccessChange::RevokeApiKey(KeyId(1)), AccessChange::DeleteGrant(ada())] {
        let before = catalog.access().clone();
        assert_eq!(change(&mut catalog, 9, last), Err(RefusalCode::LastOwner));
        assert_eq!(*catalog.access(), before);
    }
    change(&mut catalog, 9, AccessChange::CreateGrant(grant("user:bob", "owner", "cluster"))).unwrap();
    assert_eq!(
        change(&mut catalog, 9, AccessChange::RevokeApiKey(KeyId(1))),
        Err(RefusalCode::LastOwner),
        "an owner without a key can do nothing"
    );
    change(&mut catalog, 9, AccessChange::CreateApiKey(key(2, "user:bob", Some(50)))).unwrap();
    let revoke = || AccessChange::RevokeApiKey(KeyId(1));
    assert_eq!(change(&mut catalog, 50, revoke()), Err(RefusalCode::LastOwner), "that key has expired");
    assert_eq!(change(&mut catalog, 49, revoke()), Ok(true));
    // No owner has a valid key any more, so the last-owner check does not apply.
    assert_eq!(change(&mut catalog, 50, AccessChange::DeleteGrant(ada())), Ok(true));
}

#[test]
fn what_has_nothing_to_hold_on_to_is_refused() {
    let mut catalog = owned();
    catalog.apply(at(5, create("orders", 1))).unwrap();
    let tenant = |name: &str| name.parse().unwrap();
    for (one, code) in [
        (AccessChange::CreateGrant(grant("service:x", "viewer", "cluster")), RefusalCode::AccountNotFound),
        (AccessChange::CreateApiKey(key(3, "service:x", None)), RefusalCode::AccountNotFound),
        (AccessChange::CreateApiKey(key(3, "node:1", None)), RefusalCode::Malformed),
        (AccessChange::CreateApiKey(key(1, "user:eve", None)), RefusalCode::Malformed),
        (AccessChange::CreateGrant(grant("user:ada", "viewer", "shop/x")), RefusalCode::TenantNotFound),
        (AccessChange::CreateGrant(grant("user:ada", "owner", "default/x@y")), RefusalCode::Malformed),
        (AccessChange::CreateTenant(tenant("system")), RefusalCode::TenantInUse),
        (AccessChange::DeleteTenant(tenant("default")), RefusalCode::TenantInUse),
        (account("user:ada"), RefusalCode::Malformed),
    ] {
        assert_eq!(change(&mut catalog, 9, one.clone()), Err(code), "{one:?}");
    }
    let early = AccessChange::CreateGrant(grant("user:bob", "viewer", "default/not-there-yet"));
    assert_eq!(change(&mut catalog, 9, early), Ok(true));

    change(&mut catalog, 9, AccessChange::CreateTenant(tenant("shop"))).unwrap();
    let shop = catalog.tenant_named(&tenant("shop")).unwrap().id;
    let made = CreateStream { tenant: shop, name: StreamName::new("x").unwrap(), settings: settings(1) };
    catalog.apply(at(9, Change::CreateStream(made))).unwrap();
    assert_eq!(
        change(&mut catalog, 9, AccessChange::DeleteTenant(tenant("shop"))),
        Err(RefusalCode::TenantInUse)
    );

    catalog.feature_level = FeatureLevel::Groups.number() - 1;
    for (resource, expected) in [("default/x@y", Err(RefusalCode::FeatureLevel)), ("default/x", Ok(true))] {
        let one = AccessChange::CreateGrant(grant("user:bob", "consumer", resource));
        assert_eq!(change(&mut catalog, 9, one), expected, "{resource}");
    }
    catalog.feature_level = FeatureLevel::Access.number() - 1;
    assert_eq!(change(&mut catalog, 9, account("service:x")), Err(RefusalCode::FeatureLevel));
}

#[test]
fn each_key_of_an_account_proves_itself_that_was_made_once_all_nodes_knew_scram() {
    let (mut catalog, billing) = (owned(), who("service:billing"));
    let secret = |id: u64| ApiKey::new(KeyId(id), [id as u8; 32]);
    let for_scram = |id| {
        let scram = Some(Box::new(secret(id).verifiers(&billing)));
        AccessChange::CreateApiKey(StoredKey { scram, ..key(id, "service:billing", None) })
    };
    catalog.feature_level = FeatureLevel::Scram.number() - 1;
    change(&mut catalog, 9, account("service:billing")).unwrap();
    assert_eq!(change(&mut catalog, 9, for_scram(2)), Err(RefusalCode::FeatureLevel));
    assert_eq!(
        change(&mut catalog, 9, AccessChange::CreateApiKey(key(2, "service:billing", None))),
        Ok(true)
    );
    catalog.feature_level = FeatureLevel::Scram.number();
    for one in [for_scram(3), for_scram(4), for_scram(5), AccessChange::RevokeApiKey(KeyId(5))] {
        assert_eq!(change(&mut catalog, 9, one), Ok(true));
    }
    let restored = Catalog::restore(&catalog.snapshot()).unwrap();
    let proven = |name: &str, id, hash| {
        let proof = Proof::new(who(name), hash, "said".into(), &secret(id).reveal(), Salt::of(&billing));
        restored.access().key_proven_by(&proof).map(|(key, _)| key.id.0)
    };
    for hash in [ScramHash::Sha256, ScramHash::Sha512] {
        assert_eq!(
            [2, 3, 4, 5].map(|id| proven("service:billing", id, hash)),
            [None, Some(3), Some(4), None]
        );
        assert_eq!(proven("user:ada", 3, hash), None, "it is not hers");
    }
}

#[test]
fn a_home_tenant_lasts_as_long_as_what_it_refers_to() {
    use AccessChange::{CreateGrant, CreateTenant, DeleteGrant, DeleteServiceAccount, DeleteTenant};
    let lender = "service:lender";
    let loans = || grant(lender, "publisher", "bank/loans");
    let set = |tenant: &str, automatic| {
        AccessChange::SetHomeTenant(
            who(lender),
            Some(HomeTenant { tenant: tenant.parse().unwrap(), automatic }),
        )
    };
    let mut catalog = owned();
    for (step, home) in [
        (CreateTenant("bank".parse().unwrap()), None),
        (CreateTenant("shop".parse().unwrap()), None),
        (account(lender), None),
        (CreateGrant(loans()), None),
        (set("bank", true), Some("bank")),
        (set("shop", true), Some("bank")),
        (DeleteGrant(loans()), None),
        (CreateGrant(loans()), None),
        (set("bank", false), Some("bank")),
        (DeleteGrant(loans()), Some("bank")),
        (DeleteTenant("bank".parse().unwrap()), None),
        (set("shop", false), Some("shop")),
        (AccessChange::SetHomeTenant(who(lender), None), None),
        (set("shop", false), Some("shop")),
        (DeleteServiceAccount(who(lender)), None),
    ] {
        change(&mut catalog, 6, step.clone()).unwrap();
        catalog = Catalog::from_bytes(&catalog.to_bytes()).unwrap();
        assert_eq!(catalog.access().home(&who(lender)).map(|home| home.tenant.as_str()), home, "{step:?}");
    }
    assert_eq!(change(&mut catalog, 7, set("shop", false)), Err(RefusalCode::AccountNotFound));
    assert_eq!(change(&mut catalog, 7, set("bank", false)), Err(RefusalCode::TenantNotFound));
}

#[test]
fn only_a_publisher_of_the_tenant_may_publish_in_it() {
    let mut catalog = owned();
    for (role, resource, may) in [
        ("consumer", "default/*", false),
        ("publisher", "default/orders", true),
        ("developer", "default/*", true),
        ("publisher", "cluster", true),
    ] {
        change(&mut catalog, 6, account("service:job")).unwrap();
        change(&mut catalog, 6, AccessChange::CreateGrant(grant("service:job", role, resource))).unwrap();
        assert_eq!(catalog.may_publish_in("service:job", TenantId::DEFAULT), may, "{role} {resource}");
        change(&mut catalog, 6, AccessChange::DeleteServiceAccount(who("service:job"))).unwrap();
        assert!(!catalog.may_publish_in("service:job", TenantId::DEFAULT));
    }
}
