//! Tests of billing changes: each one records a fact, numbers have no gaps, and a rejected change has no effect.

use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::{ApiError, Reason, v1};

use super::*;
use crate::catalog::FeatureLevel;

/// Applies an encoded change. Asserts that a rejection leaves the state unchanged and that the state survives a
/// snapshot.
fn change(catalog: &mut Catalog, change: Change) -> Reply {
    let before = catalog.clone();
    let reply = reply_from_bytes(&Machine::apply(catalog, &at(5, change).to_bytes()).unwrap()).unwrap();
    assert!(reply.is_ok() || *catalog == before, "{reply:?}");
    assert_eq!(Catalog::restore(&catalog.snapshot()).as_ref(), Ok(&*catalog));
    reply
}

/// Applies a billing change and returns whether it changed anything.
fn bill(catalog: &mut Catalog, what: BillingChange) -> Result<bool, RefusalCode> {
    bill_at(catalog, what, None)
}

fn bill_at(catalog: &mut Catalog, what: BillingChange, version: Option<u64>) -> Result<bool, RefusalCode> {
    match change(catalog, Change::billing(what, version)).map_err(|refusal| refusal.code)? {
        Outcome::BillingChanged { changed, revision, .. } if revision == catalog.revision() => Ok(changed),
        other => panic!("{other:?}"),
    }
}

fn access(catalog: &mut Catalog, what: AccessChange) {
    change(catalog, Change::ChangeAccess(what)).unwrap();
}

fn with_tenants(names: &[&str]) -> Catalog {
    let mut catalog = founded();
    names.iter().for_each(|name| access(&mut catalog, AccessChange::CreateTenant(name.parse().unwrap())));
    catalog
}

fn stream(catalog: &mut Catalog, name: &str, partitions: u32) -> StreamId {
    match change(catalog, create(name, partitions)) {
        Ok(Outcome::StreamCreated { stream, .. }) => stream.id,
        other => panic!("{other:?}"),
    }
}

fn organisation(name: &str, card: &str, tenants: &[&str]) -> v1::Organisation {
    let tenant = |name: &&str| v1::OrganisationTenant { name: (*name).to_owned(), ..Default::default() };
    let tenants = tenants.iter().map(tenant).collect();
    v1::Organisation { name: name.into(), rate_card: card.into(), tenants, ..Default::default() }
}

fn put(organisation: v1::Organisation) -> BillingChange {
    BillingChange::PutOrganisation(organisation)
}

fn put_card(catalog: &mut Catalog, name: &str, text: &str, currency: &str) -> Result<bool, RefusalCode> {
    let (name, text, currency) = (name.into(), text.into(), currency.into());
    let card = v1::RateCard { name, text, currency, ..Default::default() };
    bill_at(catalog, BillingChange::PutRateCard(card), Some(catalog.billing().terms_version()))
}

fn invoice(catalog: &Catalog, name: &str, month: &str) -> v1::Invoice {
    let organisation = &catalog.billing().organisation(name).unwrap().organisation;
    v1::Invoice {
        kind: v1::invoice::Kind::Invoice.into(),
        organisation: name.into(),
        organisation_id: organisation.id,
        month: month.into(),
        currency: "EUR".into(),
        rate_card: organisation.rate_card.clone(),
        ..Default::default()
    }
}

fn seal(catalog: &mut Catalog, invoices: &[(&str, &str)]) -> Result<bool, RefusalCode> {
    let invoices = invoices.iter().map(|(name, month)| invoice(catalog, name, month)).collect();
    bill_at(
        catalog,
        BillingChange::Seal(v1::CatalogInvoices { invoices }),
        Some(catalog.billing().terms_version()),
    )
}

/// Returns a short description of each pending fact and marks them all as published.
fn published(catalog: &mut Catalog) -> Vec<String> {
    let gone = |deleted: bool| if deleted { " deleted" } else { "" };
    let told = catalog.billing().waiting().map(|fact| match fact.fact.as_ref().unwrap() {
        Fact::Metering(metering) => format!("metering {}", metering.window_ms),
        Fact::Region(region) => format!("region {}", region.name),
        Fact::Tenant(tenant) => format!("tenant {}{}", tenant.name, gone(tenant.deleted)),
        Fact::Stream(stream) => format!("stream {}{}", stream.name, gone(stream.deleted)),
        Fact::Organisation(one) => format!("{} v{} of {}", one.name, one.version, one.tenants.len()),
        Fact::OrganisationDeleted(id) => format!("organisation {id} deleted"),
        Fact::RateCard(card) => format!("card {} v{}", card.name, card.version),
        Fact::Invoice(invoice) => format!("{} {}", invoice.number, invoice.organisation),
    });
    let (told, through): (Vec<String>, _) = (told.collect(), catalog.billing().last_fact());
    let numbers = catalog.billing().waiting().map(|fact| fact.number);
    assert!(numbers.eq(through + 1 - told.len() as u64..=through), "without gaps");
    assert_eq!(bill(catalog, BillingChange::Published(through)), Ok(!told.is_empty()));
    told
}

#[test]
fn until_something_is_agreed_a_snapshot_is_as_earlier_builds_write_it() {
    let mut catalog = with_tenants(&["shop"]);
    let orders = stream(&mut catalog, "orders", 2);
    change(&mut catalog, Change::DeleteStream(orders)).unwrap();
    access(&mut catalog, AccessChange::DeleteTenant("shop".parse().unwrap()));
    assert_eq!(v1::CatalogState::decode(catalog.snapshot()).unwrap().billing, None);

    catalog.feature_level = FeatureLevel::Billing.number() - 1;
    let start = BillingChange::StartMetering(1000);
    assert_eq!(bill(&mut catalog, start), Err(RefusalCode::FeatureLevel));
    let grant = AccessChange::CreateGrant("user:ada billing cluster".parse().unwrap());
    assert_eq!(code(change(&mut catalog, Change::ChangeAccess(grant))), RefusalCode::FeatureLevel);
}

#[test]
fn metering_begins_once_and_tells_of_all_that_there_is() {
    let mut catalog = with_tenants(&["shop"]);
    change(&mut catalog, Change::Audit(AuditChange::Open)).unwrap();
    let old = stream(&mut catalog, "old", 1);
    assert_eq!(put_card(&mut catalog, "list", "a", "EUR"), Ok(true));
    let start = BillingChange::StartMetering;
    for bad in [0, 500, 7000, 7_200_000] {
        assert_eq!(bill(&mut catalog, start(bad)), Err(RefusalCode::Malformed), "{bad}");
    }
    assert_eq!((bill(&mut catalog, start(1000)), bill(&mut catalog, start(2000))), (Ok(true), Ok(false)));
    let all = [
        "metering 1000",
        "region us",
        "region eu",
        "tenant default",
        "tenant shop",
        "stream old",
        "card list v1",
    ];
    assert_eq!(published(&mut catalog), all);

    let usage = catalog.usage_stream().unwrap().clone();
    assert_eq!((usage.settings.partitions, usage.settings.have_retention()), (1, false));
    assert!(meridian_types::limits::event_bytes(&usage.settings.labels) > BILLING_COMMAND_BYTES);
    assert_eq!(usage.settings.labels["window.ms"], "1000");
    assert_eq!(code(change(&mut catalog, Change::DeleteStream(usage.id))), RefusalCode::TenantInUse);
    assert_ne!(catalog.audit_stream(), Some(&usage));

    let new = stream(&mut catalog, "new", 1);
    change(&mut catalog, Change::DeleteStream(old)).unwrap();
    assert_eq!(published(&mut catalog), ["stream new", "stream old deleted"]);
    let first = Origin::first(RegionId(1));
    let restored = Origin { incarnation: Incarnation(2), ..first };
    let predates = |stream, origin| catalog.billing().predates(stream, origin);
    assert_eq!([predates(old, first), predates(new, first), predates(old, restored)], [true, false, false]);
}

#[test]
fn a_tenant_is_in_one_organisation_until_either_goes() {
    let mut catalog = with_tenants(&["a", "b"]);
    assert_eq!(bill(&mut catalog, put(organisation("acme", "", &["b", "a"]))), Ok(true));
    assert_eq!(published(&mut catalog).first().map(String::as_str), Some("metering 3600000"));
    assert_eq!(bill(&mut catalog, put(organisation("acme", "", &["a", "b"]))), Ok(false));
    let owned = |owner: &str| v1::Organisation { owners: vec![owner.into()], ..organisation("x", "", &[]) };
    let labels = [(String::new(), String::new())].into();
    for (refused, why) in [
        (organisation("no name", "", &[]), RefusalCode::BadName),
        (organisation("x", "", &["a"]), RefusalCode::TenantInUse),
        (organisation("x", "", &["system"]), RefusalCode::TenantInUse),
        (organisation("x", "", &["c"]), RefusalCode::TenantNotFound),
        (organisation("x", "", &["default", "default"]), RefusalCode::Malformed),
        (organisation("x", "", &["a"; 5001]), RefusalCode::Malformed),
        (organisation("x", "list", &[]), RefusalCode::BillingNotFound),
        (owned("ada"), RefusalCode::Malformed),
        (owned("service:gone"), RefusalCode::AccountNotFound),
        (v1::Organisation { labels, ..organisation("x", "", &[]) }, RefusalCode::Malformed),
    ] {
        assert_eq!(bill(&mut catalog, put(refused.clone())), Err(why), "{}", refused.name);
    }
    for (expected, reply) in
        [(0, Err(RefusalCode::VersionConflict)), (2, Err(RefusalCode::VersionConflict)), (1, Ok(false))]
    {
        assert_eq!(bill_at(&mut catalog, put(organisation("acme", "", &["a", "b"])), Some(expected)), reply);
    }

    access(&mut catalog, AccessChange::DeleteTenant("a".parse().unwrap()));
    assert_eq!(bill(&mut catalog, BillingChange::DeleteOrganisation("acme".into())), Ok(true));
    assert_eq!(bill(&mut catalog, BillingChange::DeleteOrganisation("acme".into())), Ok(false));
    assert_eq!(bill(&mut catalog, put(organisation("acme", "", &["b"]))), Ok(true));
    let told = ["acme v2 of 1", "tenant a deleted", "organisation 1 deleted", "acme v1 of 1"];
    assert_eq!(published(&mut catalog), told);
    assert_eq!(catalog.billing().organisation("acme").unwrap().organisation.id, 2, "it is another");
}

#[test]
fn budgets_go_with_their_organisation() {
    let mut catalog = founded();
    let budget = |thresholds: &[u32]| {
        let (organisation, name, amount) = ("acme".into(), "all".into(), "10".into());
        let thresholds = thresholds.to_vec();
        BillingChange::PutBudget(v1::Budget { organisation, name, amount, thresholds, ..Default::default() })
    };
    assert_eq!(bill(&mut catalog, budget(&[])), Err(RefusalCode::BillingNotFound));
    bill(&mut catalog, put(organisation("acme", "", &[]))).unwrap();
    for bad in [&[0][..], &[80, 80], &[100, 80], &[1001]] {
        assert_eq!(bill(&mut catalog, budget(bad)), Err(RefusalCode::Malformed), "{bad:?}");
    }
    assert_eq!((bill(&mut catalog, budget(&[50])), bill(&mut catalog, budget(&[50]))), (Ok(true), Ok(false)));
    bill(&mut catalog, put(organisation("acme", "", &["default"]))).unwrap();
    assert_eq!(catalog.billing().organisation("acme").unwrap().budgets().count(), 1);
    bill(&mut catalog, BillingChange::DeleteOrganisation("acme".into())).unwrap();
    bill(&mut catalog, put(organisation("acme", "", &[]))).unwrap();
    let delete = BillingChange::DeleteBudget(v1::Budget {
        organisation: "acme".into(),
        name: "all".into(),
        ..Default::default()
    });
    assert_eq!(bill(&mut catalog, delete), Ok(false));
}

#[test]
fn streams_and_partitions_stay_within_their_quota() {
    let mut catalog = founded();
    let quota = |streams, partitions| {
        let quota = v1::Quota { tenant: "default".into(), streams, partitions, ..Default::default() };
        BillingChange::PutQuota(quota)
    };
    let one = stream(&mut catalog, "one", 3);
    assert_eq!(bill(&mut catalog, quota(Some(2), Some(5))), Ok(true));
    assert_eq!(bill(&mut catalog, quota(Some(2), Some(5))), Ok(false));
    assert_eq!((catalog.billing().quota_version(), catalog.billing().metering()), (1, None));

    let refused = ApiError::from(change(&mut catalog, create("two", 4)).unwrap_err());
    let said = ["subject", "quota", "limit", "excess"].map(|key| refused.metadata[key].as_str());
    assert_eq!((refused.reason, said), (Reason::QuotaUsedUp, ["tenant:default", "partitions", "5", "2"]));
    let two = stream(&mut catalog, "two", 1);
    assert_eq!(stream(&mut catalog, "two", 1), two, "what is there is answered");
    assert_eq!(code(change(&mut catalog, create("three", 1))), RefusalCode::QuotaUsedUp);
    let update = |settings| Change::UpdateStream(UpdateStream { id: two, settings, expected_version: None });
    assert_eq!(code(change(&mut catalog, update(settings(3)))), RefusalCode::QuotaUsedUp);
    change(&mut catalog, update(settings(2))).unwrap();
    assert_eq!(catalog.partition_count(TenantId::DEFAULT), 5);

    // A tenant above a lowered quota can do everything except grow.
    bill(&mut catalog, quota(Some(0), Some(0))).unwrap();
    change(&mut catalog, update(StreamSettings { retention_ms: Some(9), ..settings(2) })).unwrap();
    change(&mut catalog, Change::DeleteStream(one)).unwrap();
    assert_eq!(catalog.partition_count(TenantId::DEFAULT), 2);
}

#[test]
fn a_quota_and_ownership_go_with_whose_they_are() {
    let mut catalog = with_tenants(&["shop"]);
    let quota = |tenant: &str, principal: &str, stored_bytes| {
        let (tenant, principal) = (tenant.into(), principal.into());
        BillingChange::PutQuota(v1::Quota { tenant, principal, stored_bytes, ..Default::default() })
    };
    for (refused, why) in [
        (quota("", "", None), RefusalCode::Malformed),
        (quota("shop", "user:ada", None), RefusalCode::Malformed),
        (quota("", "user:ada", Some(1)), RefusalCode::Malformed),
        (quota("", "node:1", None), RefusalCode::Malformed),
        (quota("", "service:app", None), RefusalCode::AccountNotFound),
        (quota("gone", "", Some(1)), RefusalCode::TenantNotFound),
        (quota("system", "", None), RefusalCode::TenantInUse),
    ] {
        assert_eq!(bill(&mut catalog, refused.clone()), Err(why), "{refused:?}");
    }
    let name: meridian_access::PrincipalName = "service:app".parse().unwrap();
    let account =
        ServiceAccountRow { name: name.clone(), description: String::new(), created_at: Timestamp(1) };
    access(&mut catalog, AccessChange::CreateServiceAccount(account));
    bill(&mut catalog, quota("", "service:app", None)).unwrap();
    bill(&mut catalog, quota("shop", "", Some(1))).unwrap();
    assert!(catalog.usage_stream().is_some(), "stored bytes are metered");
    let owners = vec![name.to_string()];
    bill(&mut catalog, put(v1::Organisation { owners, ..organisation("acme", "", &[]) })).unwrap();

    access(&mut catalog, AccessChange::DeleteServiceAccount(name.clone()));
    access(&mut catalog, AccessChange::DeleteTenant("shop".parse().unwrap()));
    let billing = catalog.billing();
    assert_eq!(billing.tenant_quotas().count() + billing.principal_quotas().count(), 0);
    assert_eq!(billing.quota_version(), 4);
    assert!(!billing.organisation("acme").unwrap().is_owned_by(&name));
}

#[test]
fn a_version_of_a_card_is_never_given_again() {
    let mut catalog = founded();
    assert_eq!(
        put_card(&mut catalog, "list", &"x".repeat(CARD_BYTES + 1), "EUR"),
        Err(RefusalCode::Malformed)
    );
    let changed = ["a", "a", "b"].map(|text| put_card(&mut catalog, "list", text, "EUR"));
    assert_eq!(changed, [Ok(true), Ok(false), Ok(true)]);
    bill(&mut catalog, put(organisation("acme", "list", &[]))).unwrap();
    let delete = || BillingChange::DeleteRateCard("list".into());
    assert_eq!(bill(&mut catalog, delete()), Err(RefusalCode::CardInUse));
    bill(&mut catalog, put(organisation("acme", "", &[]))).unwrap();
    assert_eq!((bill(&mut catalog, delete()), bill(&mut catalog, delete())), (Ok(true), Ok(false)));
    put_card(&mut catalog, "list", "b", "USD").unwrap();
    assert_eq!(catalog.billing().card("list").unwrap().card.version, 3);
}

#[test]
fn invoices_are_numbered_without_gaps_and_race_nothing() {
    let mut catalog = founded();
    put_card(&mut catalog, "list", "a", "EUR").unwrap();
    put_card(&mut catalog, "dollars", "a", "USD").unwrap();
    for name in ["a", "b"] {
        bill(&mut catalog, put(organisation(name, "list", &[]))).unwrap();
    }
    let (invoices, under) = (vec![invoice(&catalog, "a", "2026-01")], catalog.billing().terms_version());
    put_card(&mut catalog, "list", "b", "EUR").unwrap();
    assert_eq!(
        bill_at(&mut catalog, BillingChange::Seal(v1::CatalogInvoices { invoices }), Some(under)),
        Err(RefusalCode::VersionConflict)
    );
    published(&mut catalog);

    let under = catalog.billing().terms_version();
    assert_eq!(seal(&mut catalog, &[("a", "2026-01"), ("b", "2026-01")]), Ok(true));
    let card = v1::RateCard { name: "list".into(), currency: "EUR".into(), ..Default::default() };
    assert_eq!(
        bill_at(&mut catalog, BillingChange::PutRateCard(card), Some(under)),
        Err(RefusalCode::VersionConflict)
    );
    for again in [[("a", "2026-02"), ("b", "2026-01")], [("a", "2026-02"), ("a", "2026-02")]] {
        assert_eq!(seal(&mut catalog, &again), Err(RefusalCode::MonthSealed));
    }
    assert_eq!(seal(&mut catalog, &[("b", "2026-02")]), Ok(true));
    assert_eq!(catalog.billing().card("list").unwrap().sealed_through, "2026-02");

    let kind = v1::invoice::Kind::CreditNote.into();
    let note = v1::Invoice { kind, corrects: "INV-000001".into(), ..invoice(&catalog, "a", "2026-01") };
    let (credit, version) = (BillingChange::Credit(note), Some(catalog.billing().terms_version()));
    assert_eq!(bill(&mut catalog, credit.clone(),), Err(RefusalCode::Malformed), "a version is required");
    assert_eq!(bill_at(&mut catalog, credit.clone(), version), Ok(true));
    assert_eq!(
        bill_at(&mut catalog, credit, version),
        Err(RefusalCode::VersionConflict),
        "it may be too much by now"
    );
    assert_eq!(published(&mut catalog), ["INV-000001 a", "INV-000002 b", "INV-000003 b", "CN-000001 a"]);

    assert_eq!(put_card(&mut catalog, "list", "c", "USD"), Err(RefusalCode::MonthSealed));
    assert_eq!(bill(&mut catalog, put(organisation("a", "dollars", &[]))), Err(RefusalCode::MonthSealed));
}

#[test]
fn while_too_many_facts_wait_nothing_is_made_and_all_can_be_deleted() {
    let mut catalog = founded();
    let orders = stream(&mut catalog, "orders", 1);
    bill(&mut catalog, BillingChange::StartMetering(1000)).unwrap();
    let large = v1::RateCard { text: "x".repeat(64 << 20), ..Default::default() };
    catalog.billing.note(Fact::RateCard(large), Timestamp(5));
    let shop = Change::ChangeAccess(AccessChange::CreateTenant("shop".parse().unwrap()));
    for made in [create("more", 1), shop, Change::billing(put(organisation("acme", "", &[])), None)] {
        assert_eq!(code(catalog.apply(at(6, made))), RefusalCode::FactsFull);
    }
    catalog.apply(at(6, Change::Audit(AuditChange::Open))).unwrap();
    catalog.apply(at(6, Change::DeleteStream(orders))).unwrap();
    catalog.apply(at(7, Change::billing(BillingChange::Published(u64::MAX), None))).unwrap();
    stream(&mut catalog, "more", 1);
    assert_eq!(published(&mut catalog), ["stream more"]);
}

#[test]
fn only_commands_of_billing_may_be_large() {
    let most = |change| Catalog::most_bytes(&at(1, change).to_bytes());
    assert_eq!(most(Change::billing(BillingChange::Published(1), None)), BILLING_COMMAND_BYTES);
    assert_eq!(most(create("orders", 1)), 48 * 1024);
}

#[test]
fn only_a_restore_sets_an_opening_balance_and_only_before_the_first_invoice() {
    let mut catalog = with_tenants(&[]);
    catalog.feature_level = FeatureLevel::V0_3.number();
    let balance =
        |month: &str| Some(v1::OpeningBalance { invoiced_through: month.into(), ..Default::default() });
    let restore = |month: &str| {
        BillingChange::ContinueNumbers(v1::CatalogInvoiceNumbers {
            organisation: "acme".into(),
            opening_balance: balance(month),
            ..Default::default()
        })
    };
    let forged =
        || put(v1::Organisation { opening_balance: balance("2020-01"), ..organisation("acme", "", &[]) });
    assert_eq!(bill(&mut catalog, restore("2026-01")), Ok(false), "there is no such organisation");
    assert_eq!(bill(&mut catalog, forged()), Ok(true));
    assert_eq!(catalog.billing().organisation("acme").unwrap().organisation.opening_balance, None);
    assert_eq!(bill(&mut catalog, restore("2026-01")), Ok(true));
    assert_eq!(bill(&mut catalog, restore("2026-01")), Ok(false));
    assert_eq!(bill(&mut catalog, forged()), Ok(false));
    assert_eq!(seal(&mut catalog, &[("acme", "2026-03")]), Ok(true));
    assert_eq!(bill(&mut catalog, restore("2026-02")), Ok(false));
}
