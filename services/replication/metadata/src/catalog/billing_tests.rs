//! Tests that each billing change queues a record for the usage stream, that record and invoice numbers have no gaps,
//! and that a rejected change has no effect.

use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::{ApiError, Reason, v1};

use super::*;
use crate::catalog::FeatureLevel;

/// Applies an encoded change. Asserts that a rejection leaves the state unchanged and that the state survives a
/// snapshot.
fn apply_checked(catalog: &mut Catalog, change: CatalogChange) -> Reply {
    let catalog_before = catalog.clone();
    let reply =
        reply_from_bytes(&StateMachine::apply(catalog, &command_at(5, change).to_bytes()).unwrap()).unwrap();
    assert!(reply.is_ok() || *catalog == catalog_before, "{reply:?}");
    assert_eq!(Catalog::restore(&catalog.snapshot()).as_ref(), Ok(&*catalog));
    reply
}

/// Applies a billing change and returns whether it changed anything.
fn apply_billing(catalog: &mut Catalog, change: BillingChange) -> Result<bool, CatalogErrorCode> {
    apply_billing_at_version(catalog, change, None)
}

fn apply_billing_at_version(
    catalog: &mut Catalog,
    change: BillingChange,
    version: Option<u64>,
) -> Result<bool, CatalogErrorCode> {
    match apply_checked(catalog, CatalogChange::from_billing_change(change, version))
        .map_err(|error| error.code)?
    {
        CommandOutcome::BillingChanged { has_changed, revision, .. } if revision == catalog.revision() => {
            Ok(has_changed)
        }
        other => panic!("{other:?}"),
    }
}

fn apply_access(catalog: &mut Catalog, change: AccessChange) {
    apply_checked(catalog, CatalogChange::ChangeAccess(change)).unwrap();
}

fn catalog_with_tenants(names: &[&str]) -> Catalog {
    let mut catalog = bootstrapped_catalog();
    names
        .iter()
        .for_each(|name| apply_access(&mut catalog, AccessChange::CreateTenant(name.parse().unwrap())));
    catalog
}

fn create_stream(catalog: &mut Catalog, name: &str, partitions: u32) -> StreamId {
    match apply_checked(catalog, create_stream_change(name, partitions)) {
        Ok(CommandOutcome::StreamCreated { stream, .. }) => stream.id,
        other => panic!("{other:?}"),
    }
}

fn organisation(name: &str, card: &str, tenants: &[&str]) -> v1::Organisation {
    let tenant = |name: &&str| v1::OrganisationTenant { name: (*name).to_owned(), ..Default::default() };
    let tenants = tenants.iter().map(tenant).collect();
    v1::Organisation { name: name.into(), rate_card: card.into(), tenants, ..Default::default() }
}

fn put_organisation(organisation: v1::Organisation) -> BillingChange {
    BillingChange::PutOrganisation(organisation)
}

fn put_card(catalog: &mut Catalog, name: &str, text: &str, currency: &str) -> Result<bool, CatalogErrorCode> {
    let (name, text, currency) = (name.into(), text.into(), currency.into());
    let card = v1::RateCard { name, text, currency, ..Default::default() };
    apply_billing_at_version(
        catalog,
        BillingChange::PutRateCard(card),
        Some(catalog.billing().invoicing_terms_version()),
    )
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

fn seal_invoices(catalog: &mut Catalog, invoices: &[(&str, &str)]) -> Result<bool, CatalogErrorCode> {
    let invoices = invoices.iter().map(|(name, month)| invoice(catalog, name, month)).collect();
    apply_billing_at_version(
        catalog,
        BillingChange::Seal(v1::CatalogInvoices { invoices }),
        Some(catalog.billing().invoicing_terms_version()),
    )
}

/// Returns a short description of each billing change that is queued for the usage stream, and marks them all as
/// published.
fn drain_facts(catalog: &mut Catalog) -> Vec<String> {
    let deletion_suffix = |deleted: bool| if deleted { " deleted" } else { "" };
    let facts = catalog.billing().pending_facts().map(|fact| match fact.fact.as_ref().unwrap() {
        Fact::Metering(metering) => format!("metering {}", metering.window_ms),
        Fact::Region(region) => format!("region {}", region.name),
        Fact::RegionRemoved(id) => format!("region {id} removed"),
        Fact::StreamRegions(fact) => format!("stream regions {:?}", fact.regions),
        Fact::Tenant(tenant) => format!("tenant {}{}", tenant.name, deletion_suffix(tenant.deleted)),
        Fact::Stream(stream) => format!("stream {}{}", stream.name, deletion_suffix(stream.deleted)),
        Fact::Organisation(organisation) => {
            format!("{} v{} of {}", organisation.name, organisation.version, organisation.tenants.len())
        }
        Fact::OrganisationDeleted(id) => format!("organisation {id} deleted"),
        Fact::RateCard(card) => format!("card {} v{}", card.name, card.version),
        Fact::Invoice(invoice) => format!("{} {}", invoice.number, invoice.organisation),
    });
    let (facts, last_fact_number): (Vec<String>, _) = (facts.collect(), catalog.billing().last_fact_number());
    let fact_numbers = catalog.billing().pending_facts().map(|fact| fact.number);
    assert!(fact_numbers.eq(last_fact_number + 1 - facts.len() as u64..=last_fact_number), "without gaps");
    assert_eq!(apply_billing(catalog, BillingChange::Published(last_fact_number)), Ok(!facts.is_empty()));
    facts
}

#[test]
fn snapshot_omits_unused_billing_state() {
    let mut catalog = catalog_with_tenants(&["shop"]);
    let orders = create_stream(&mut catalog, "orders", 2);
    apply_checked(&mut catalog, CatalogChange::DeleteStream(orders)).unwrap();
    apply_access(&mut catalog, AccessChange::DeleteTenant("shop".parse().unwrap()));
    assert_eq!(v1::CatalogState::decode(catalog.snapshot()).unwrap().billing, None);

    catalog.feature_level = FeatureLevel::Billing.number() - 1;
    let start_metering = BillingChange::StartMetering(1000);
    assert_eq!(apply_billing(&mut catalog, start_metering), Err(CatalogErrorCode::FeatureLevel));
    let grant = AccessChange::CreateGrant("user:ada billing cluster".parse().unwrap());
    assert_eq!(
        error_code(apply_checked(&mut catalog, CatalogChange::ChangeAccess(grant))),
        CatalogErrorCode::FeatureLevel
    );
}

#[test]
fn metering_starts_once_and_records_existing_objects() {
    let mut catalog = catalog_with_tenants(&["shop"]);
    apply_checked(&mut catalog, CatalogChange::Audit(AuditChange::CreateStream)).unwrap();
    let old_stream = create_stream(&mut catalog, "old", 1);
    assert_eq!(put_card(&mut catalog, "list", "a", "EUR"), Ok(true));
    let start_metering = BillingChange::StartMetering;
    for invalid in [0, 500, 7000, 7_200_000] {
        assert_eq!(
            apply_billing(&mut catalog, start_metering(invalid)),
            Err(CatalogErrorCode::Malformed),
            "{invalid}"
        );
    }
    assert_eq!(
        (
            apply_billing(&mut catalog, start_metering(1000)),
            apply_billing(&mut catalog, start_metering(2000))
        ),
        (Ok(true), Ok(false))
    );
    let expected_facts = [
        "metering 1000",
        "region us",
        "region eu",
        "tenant default",
        "tenant shop",
        "stream old",
        "card list v1",
    ];
    assert_eq!(drain_facts(&mut catalog), expected_facts);

    let usage_stream = catalog.usage_stream().unwrap().clone();
    assert_eq!((usage_stream.settings.partitions, usage_stream.settings.has_retention()), (1, false));
    assert!(meridian_types::limits::event_bytes(&usage_stream.settings.labels) > MAX_BILLING_COMMAND_BYTES);
    assert_eq!(usage_stream.settings.labels["window.ms"], "1000");
    assert_eq!(
        error_code(apply_checked(&mut catalog, CatalogChange::DeleteStream(usage_stream.id))),
        CatalogErrorCode::TenantInUse
    );
    assert_ne!(catalog.audit_stream(), Some(&usage_stream));

    let new_stream = create_stream(&mut catalog, "new", 1);
    apply_checked(&mut catalog, CatalogChange::DeleteStream(old_stream)).unwrap();
    assert_eq!(drain_facts(&mut catalog), ["stream new", "stream old deleted"]);
    let first_origin = Origin::first(RegionId(1));
    let restored_origin = Origin { incarnation: Incarnation(2), ..first_origin };
    let predates_metering = |stream, origin| catalog.billing().predates_metering(stream, origin);
    assert_eq!(
        [
            predates_metering(old_stream, first_origin),
            predates_metering(new_stream, first_origin),
            predates_metering(old_stream, restored_origin)
        ],
        [true, false, false]
    );
}

#[test]
fn tenant_belongs_to_one_organisation_until_deletion() {
    let mut catalog = catalog_with_tenants(&["a", "b"]);
    assert_eq!(
        apply_billing(&mut catalog, put_organisation(organisation("acme", "", &["b", "a"]))),
        Ok(true)
    );
    assert_eq!(drain_facts(&mut catalog).first().map(String::as_str), Some("metering 3600000"));
    assert_eq!(
        apply_billing(&mut catalog, put_organisation(organisation("acme", "", &["a", "b"]))),
        Ok(false)
    );
    let organisation_owned_by =
        |owner: &str| v1::Organisation { owners: vec![owner.into()], ..organisation("x", "", &[]) };
    let labels = [(String::new(), String::new())].into();
    for (rejected, expected_code) in [
        (organisation("no name", "", &[]), CatalogErrorCode::BadName),
        (organisation("x", "", &["a"]), CatalogErrorCode::TenantInUse),
        (organisation("x", "", &["system"]), CatalogErrorCode::TenantInUse),
        (organisation("x", "", &["c"]), CatalogErrorCode::TenantNotFound),
        (organisation("x", "", &["default", "default"]), CatalogErrorCode::Malformed),
        (organisation("x", "", &["a"; 5001]), CatalogErrorCode::Malformed),
        (organisation("x", "list", &[]), CatalogErrorCode::BillingNotFound),
        (organisation_owned_by("ada"), CatalogErrorCode::Malformed),
        (organisation_owned_by("service:gone"), CatalogErrorCode::AccountNotFound),
        (v1::Organisation { labels, ..organisation("x", "", &[]) }, CatalogErrorCode::Malformed),
    ] {
        assert_eq!(
            apply_billing(&mut catalog, put_organisation(rejected.clone())),
            Err(expected_code),
            "{}",
            rejected.name
        );
    }
    for (expected, reply) in [
        (0, Err(CatalogErrorCode::VersionConflict)),
        (2, Err(CatalogErrorCode::VersionConflict)),
        (1, Ok(false)),
    ] {
        assert_eq!(
            apply_billing_at_version(
                &mut catalog,
                put_organisation(organisation("acme", "", &["a", "b"])),
                Some(expected)
            ),
            reply
        );
    }

    apply_access(&mut catalog, AccessChange::DeleteTenant("a".parse().unwrap()));
    assert_eq!(apply_billing(&mut catalog, BillingChange::DeleteOrganisation("acme".into())), Ok(true));
    assert_eq!(apply_billing(&mut catalog, BillingChange::DeleteOrganisation("acme".into())), Ok(false));
    assert_eq!(apply_billing(&mut catalog, put_organisation(organisation("acme", "", &["b"]))), Ok(true));
    let facts = ["acme v2 of 1", "tenant a deleted", "organisation 1 deleted", "acme v1 of 1"];
    assert_eq!(drain_facts(&mut catalog), facts);
    assert_eq!(catalog.billing().organisation("acme").unwrap().organisation.id, 2, "it is another");
}

#[test]
fn deleting_organisation_deletes_budgets() {
    let mut catalog = bootstrapped_catalog();
    let put_budget_change = |thresholds: &[u32]| {
        let (organisation, name, amount) = ("acme".into(), "all".into(), "10".into());
        let thresholds = thresholds.to_vec();
        BillingChange::PutBudget(v1::Budget { organisation, name, amount, thresholds, ..Default::default() })
    };
    assert_eq!(apply_billing(&mut catalog, put_budget_change(&[])), Err(CatalogErrorCode::BillingNotFound));
    apply_billing(&mut catalog, put_organisation(organisation("acme", "", &[]))).unwrap();
    for invalid in [&[0][..], &[80, 80], &[100, 80], &[1001]] {
        assert_eq!(
            apply_billing(&mut catalog, put_budget_change(invalid)),
            Err(CatalogErrorCode::Malformed),
            "{invalid:?}"
        );
    }
    assert_eq!(
        (
            apply_billing(&mut catalog, put_budget_change(&[50])),
            apply_billing(&mut catalog, put_budget_change(&[50]))
        ),
        (Ok(true), Ok(false))
    );
    apply_billing(&mut catalog, put_organisation(organisation("acme", "", &["default"]))).unwrap();
    assert_eq!(catalog.billing().organisation("acme").unwrap().budgets().count(), 1);
    apply_billing(&mut catalog, BillingChange::DeleteOrganisation("acme".into())).unwrap();
    apply_billing(&mut catalog, put_organisation(organisation("acme", "", &[]))).unwrap();
    let delete_budget_change = BillingChange::DeleteBudget(v1::Budget {
        organisation: "acme".into(),
        name: "all".into(),
        ..Default::default()
    });
    assert_eq!(apply_billing(&mut catalog, delete_budget_change), Ok(false));
}

#[test]
fn enforces_stream_and_partition_quotas() {
    let mut catalog = bootstrapped_catalog();
    let put_quota_change = |streams, partitions| {
        let quota = v1::Quota { tenant: "default".into(), streams, partitions, ..Default::default() };
        BillingChange::PutQuota(quota)
    };
    let first_stream_id = create_stream(&mut catalog, "one", 3);
    assert_eq!(apply_billing(&mut catalog, put_quota_change(Some(2), Some(5))), Ok(true));
    assert_eq!(apply_billing(&mut catalog, put_quota_change(Some(2), Some(5))), Ok(false));
    assert_eq!((catalog.billing().quota_version(), catalog.billing().metering_settings()), (1, None));

    let quota_error =
        ApiError::from(apply_checked(&mut catalog, create_stream_change("two", 4)).unwrap_err());
    let error_details = ["subject", "quota", "limit", "excess"].map(|key| quota_error.metadata[key].as_str());
    assert_eq!(
        (quota_error.reason, error_details),
        (Reason::QuotaUsedUp, ["tenant:default", "partitions", "5", "2"])
    );
    let second_stream = create_stream(&mut catalog, "two", 1);
    assert_eq!(create_stream(&mut catalog, "two", 1), second_stream, "what is there is answered");
    assert_eq!(
        error_code(apply_checked(&mut catalog, create_stream_change("three", 1))),
        CatalogErrorCode::QuotaUsedUp
    );
    let update_stream_change = |settings| {
        CatalogChange::UpdateStream(UpdateStream { id: second_stream, settings, expected_version: None })
    };
    assert_eq!(
        error_code(apply_checked(&mut catalog, update_stream_change(settings(3)))),
        CatalogErrorCode::QuotaUsedUp
    );
    apply_checked(&mut catalog, update_stream_change(settings(2))).unwrap();
    assert_eq!(catalog.partition_count(TenantId::DEFAULT), 5);

    // A tenant that exceeds a lowered quota can still update and delete its streams.
    apply_billing(&mut catalog, put_quota_change(Some(0), Some(0))).unwrap();
    apply_checked(
        &mut catalog,
        update_stream_change(StreamSettings { retention_ms: Some(9), ..settings(2) }),
    )
    .unwrap();
    apply_checked(&mut catalog, CatalogChange::DeleteStream(first_stream_id)).unwrap();
    assert_eq!(catalog.partition_count(TenantId::DEFAULT), 2);
}

#[test]
fn deleting_tenant_or_account_removes_its_quota_and_ownership() {
    let mut catalog = catalog_with_tenants(&["shop"]);
    let build_put_quota = |tenant: &str, principal: &str, stored_bytes| {
        let (tenant, principal) = (tenant.into(), principal.into());
        BillingChange::PutQuota(v1::Quota { tenant, principal, stored_bytes, ..Default::default() })
    };
    for (rejected, expected_code) in [
        (build_put_quota("", "", None), CatalogErrorCode::Malformed),
        (build_put_quota("shop", "user:ada", None), CatalogErrorCode::Malformed),
        (build_put_quota("", "user:ada", Some(1)), CatalogErrorCode::Malformed),
        (build_put_quota("", "node:1", None), CatalogErrorCode::Malformed),
        (build_put_quota("", "service:app", None), CatalogErrorCode::AccountNotFound),
        (build_put_quota("gone", "", Some(1)), CatalogErrorCode::TenantNotFound),
        (build_put_quota("system", "", None), CatalogErrorCode::TenantInUse),
    ] {
        assert_eq!(apply_billing(&mut catalog, rejected.clone()), Err(expected_code), "{rejected:?}");
    }
    let name: meridian_access::PrincipalName = "service:app".parse().unwrap();
    let service_account =
        ServiceAccountRow { name: name.clone(), description: String::new(), created_at: Timestamp(1) };
    apply_access(&mut catalog, AccessChange::CreateServiceAccount(service_account));
    apply_billing(&mut catalog, build_put_quota("", "service:app", None)).unwrap();
    apply_billing(&mut catalog, build_put_quota("shop", "", Some(1))).unwrap();
    assert!(catalog.usage_stream().is_some(), "stored bytes are metered");
    let owners = vec![name.to_string()];
    apply_billing(
        &mut catalog,
        put_organisation(v1::Organisation { owners, ..organisation("acme", "", &[]) }),
    )
    .unwrap();

    apply_access(&mut catalog, AccessChange::DeleteServiceAccount(name.clone()));
    apply_access(&mut catalog, AccessChange::DeleteTenant("shop".parse().unwrap()));
    let billing = catalog.billing();
    assert_eq!(billing.tenant_quotas().count() + billing.principal_quotas().count(), 0);
    assert_eq!(billing.quota_version(), 4);
    assert!(!billing.organisation("acme").unwrap().is_owned_by(&name));
}

#[test]
fn never_reuses_rate_card_version() {
    let mut catalog = bootstrapped_catalog();
    assert_eq!(
        put_card(&mut catalog, "list", &"x".repeat(MAX_RATE_CARD_BYTES + 1), "EUR"),
        Err(CatalogErrorCode::Malformed)
    );
    let changed = ["a", "a", "b"].map(|text| put_card(&mut catalog, "list", text, "EUR"));
    assert_eq!(changed, [Ok(true), Ok(false), Ok(true)]);
    apply_billing(&mut catalog, put_organisation(organisation("acme", "list", &[]))).unwrap();
    let delete_card_change = || BillingChange::DeleteRateCard("list".into());
    assert_eq!(apply_billing(&mut catalog, delete_card_change()), Err(CatalogErrorCode::CardInUse));
    apply_billing(&mut catalog, put_organisation(organisation("acme", "", &[]))).unwrap();
    assert_eq!(
        (
            apply_billing(&mut catalog, delete_card_change()),
            apply_billing(&mut catalog, delete_card_change())
        ),
        (Ok(true), Ok(false))
    );
    put_card(&mut catalog, "list", "b", "USD").unwrap();
    assert_eq!(catalog.billing().rate_card("list").unwrap().card.version, 3);
}

#[test]
fn numbers_invoices_without_gaps_and_rejects_stale_terms() {
    let mut catalog = bootstrapped_catalog();
    put_card(&mut catalog, "list", "a", "EUR").unwrap();
    put_card(&mut catalog, "dollars", "a", "USD").unwrap();
    for name in ["a", "b"] {
        apply_billing(&mut catalog, put_organisation(organisation(name, "list", &[]))).unwrap();
    }
    let (invoices, terms_version) =
        (vec![invoice(&catalog, "a", "2026-01")], catalog.billing().invoicing_terms_version());
    put_card(&mut catalog, "list", "b", "EUR").unwrap();
    assert_eq!(
        apply_billing_at_version(
            &mut catalog,
            BillingChange::Seal(v1::CatalogInvoices { invoices }),
            Some(terms_version)
        ),
        Err(CatalogErrorCode::VersionConflict)
    );
    drain_facts(&mut catalog);

    let terms_version = catalog.billing().invoicing_terms_version();
    assert_eq!(seal_invoices(&mut catalog, &[("a", "2026-01"), ("b", "2026-01")]), Ok(true));
    let card = v1::RateCard { name: "list".into(), currency: "EUR".into(), ..Default::default() };
    assert_eq!(
        apply_billing_at_version(&mut catalog, BillingChange::PutRateCard(card), Some(terms_version)),
        Err(CatalogErrorCode::VersionConflict)
    );
    for duplicates in [[("a", "2026-02"), ("b", "2026-01")], [("a", "2026-02"), ("a", "2026-02")]] {
        assert_eq!(seal_invoices(&mut catalog, &duplicates), Err(CatalogErrorCode::MonthSealed));
    }
    assert_eq!(seal_invoices(&mut catalog, &[("b", "2026-02")]), Ok(true));
    assert_eq!(catalog.billing().rate_card("list").unwrap().last_invoiced_month, "2026-02");

    let credit_note_kind = v1::invoice::Kind::CreditNote.into();
    let credit_note = v1::Invoice {
        kind: credit_note_kind,
        corrects: "INV-000001".into(),
        ..invoice(&catalog, "a", "2026-01")
    };
    let (credit, version) =
        (BillingChange::Credit(credit_note), Some(catalog.billing().invoicing_terms_version()));
    assert_eq!(
        apply_billing(&mut catalog, credit.clone(),),
        Err(CatalogErrorCode::Malformed),
        "a version is required"
    );
    assert_eq!(apply_billing_at_version(&mut catalog, credit.clone(), version), Ok(true));
    assert_eq!(
        apply_billing_at_version(&mut catalog, credit, version),
        Err(CatalogErrorCode::VersionConflict),
        "it may be too much by now"
    );
    assert_eq!(drain_facts(&mut catalog), ["INV-000001 a", "INV-000002 b", "INV-000003 b", "CN-000001 a"]);

    assert_eq!(put_card(&mut catalog, "list", "c", "USD"), Err(CatalogErrorCode::MonthSealed));
    assert_eq!(
        apply_billing(&mut catalog, put_organisation(organisation("a", "dollars", &[]))),
        Err(CatalogErrorCode::MonthSealed)
    );
}

#[test]
fn full_billing_outbox_blocks_creation_but_not_deletion() {
    let mut catalog = bootstrapped_catalog();
    let orders = create_stream(&mut catalog, "orders", 1);
    apply_billing(&mut catalog, BillingChange::StartMetering(1000)).unwrap();
    let oversized_card = v1::RateCard { text: "x".repeat(64 << 20), ..Default::default() };
    catalog.billing.record_fact(Fact::RateCard(oversized_card), Timestamp(5));
    let create_shop_tenant = CatalogChange::ChangeAccess(AccessChange::CreateTenant("shop".parse().unwrap()));
    for creation in [
        create_stream_change("more", 1),
        create_shop_tenant,
        CatalogChange::from_billing_change(put_organisation(organisation("acme", "", &[])), None),
    ] {
        assert_eq!(error_code(catalog.apply(command_at(6, creation))), CatalogErrorCode::FactsFull);
    }
    catalog.apply(command_at(6, CatalogChange::Audit(AuditChange::CreateStream))).unwrap();
    catalog.apply(command_at(6, CatalogChange::DeleteStream(orders))).unwrap();
    catalog
        .apply(command_at(7, CatalogChange::from_billing_change(BillingChange::Published(u64::MAX), None)))
        .unwrap();
    create_stream(&mut catalog, "more", 1);
    assert_eq!(drain_facts(&mut catalog), ["stream more"]);
}

#[test]
fn only_billing_commands_may_be_large() {
    let max_command_bytes_for = |change| Catalog::max_command_bytes(&command_at(1, change).to_bytes());
    assert_eq!(
        max_command_bytes_for(CatalogChange::from_billing_change(BillingChange::Published(1), None)),
        MAX_BILLING_COMMAND_BYTES
    );
    assert_eq!(max_command_bytes_for(create_stream_change("orders", 1)), 48 * 1024);
}

#[test]
fn only_a_restore_sets_an_opening_balance_and_only_before_the_first_invoice() {
    let mut catalog = catalog_with_tenants(&[]);
    catalog.feature_level = FeatureLevel::V0_3.number();
    let opening_balance_for =
        |month: &str| Some(v1::OpeningBalance { invoiced_through: month.into(), ..Default::default() });
    let restore_balance_change = |month: &str| {
        BillingChange::ContinueNumbers(v1::CatalogInvoiceNumbers {
            organisation: "acme".into(),
            opening_balance: opening_balance_for(month),
            ..Default::default()
        })
    };
    let put_with_forged_balance = || {
        put_organisation(v1::Organisation {
            opening_balance: opening_balance_for("2020-01"),
            ..organisation("acme", "", &[])
        })
    };
    assert_eq!(
        apply_billing(&mut catalog, restore_balance_change("2026-01")),
        Ok(false),
        "there is no such organisation"
    );
    assert_eq!(apply_billing(&mut catalog, put_with_forged_balance()), Ok(true));
    assert_eq!(catalog.billing().organisation("acme").unwrap().organisation.opening_balance, None);
    assert_eq!(apply_billing(&mut catalog, restore_balance_change("2026-01")), Ok(true));
    assert_eq!(apply_billing(&mut catalog, restore_balance_change("2026-01")), Ok(false));
    assert_eq!(apply_billing(&mut catalog, put_with_forged_balance()), Ok(false));
    assert_eq!(seal_invoices(&mut catalog, &[("acme", "2026-03")]), Ok(true));
    assert_eq!(apply_billing(&mut catalog, restore_balance_change("2026-02")), Ok(false));
}

fn add_region(catalog: &mut Catalog, name: &str, founder: u32, is_witness: bool) {
    let add = AddRegion {
        name: RegionName::new(name).unwrap(),
        shard_count: 4,
        founders: vec![NodeId(founder)],
        copy_history_from: None,
        is_witness,
        replaces_incomplete_region: false,
    };
    apply_checked(catalog, CatalogChange::Region(RegionChange::Add(add))).unwrap();
}

#[test]
fn records_added_and_removed_regions_but_no_witness() {
    let mut catalog = bootstrapped_catalog();
    add_region(&mut catalog, "tiebreak", 3, true);
    apply_billing(&mut catalog, BillingChange::StartMetering(1000)).unwrap();
    assert_eq!(drain_facts(&mut catalog), ["metering 1000", "region us", "region eu", "tenant default"]);

    add_region(&mut catalog, "ap", 4, false);
    apply_checked(&mut catalog, CatalogChange::RegisterNode(node_row(3, 3, 0xD3))).unwrap();
    assert!(drain_facts(&mut catalog).is_empty());
    apply_checked(&mut catalog, CatalogChange::RegisterNode(node_row(4, 4, 0xD4))).unwrap();
    apply_checked(&mut catalog, CatalogChange::RegisterNode(node_row(5, 4, 0xD5))).unwrap();
    assert_eq!(drain_facts(&mut catalog), ["region ap"]);

    for region in [3, 4, 4] {
        let force = RegionRemovalStep::Force { surviving_seqs: BTreeMap::new() };
        apply_checked(&mut catalog, CatalogChange::RemoveRegion(RegionId(region), force)).unwrap();
    }
    assert_eq!(drain_facts(&mut catalog), ["region 4 removed"]);
}

#[test]
fn records_regions_that_store_restricted_stream() {
    let mut catalog = bootstrapped_catalog();
    apply_billing(&mut catalog, BillingChange::StartMetering(1000)).unwrap();
    drain_facts(&mut catalog);
    let settings_in =
        |region: &str| StreamSettings { regions: [RegionName::new(region).unwrap()].into(), ..settings(1) };
    let name = StreamName::new("orders").unwrap();
    let create = CreateStream { tenant: TenantId::DEFAULT, name, settings: settings_in("eu") };
    let Ok(CommandOutcome::StreamCreated { stream, .. }) =
        apply_checked(&mut catalog, CatalogChange::CreateStream(create))
    else {
        panic!("the stream was not created")
    };
    assert_eq!(drain_facts(&mut catalog), ["stream regions [2]", "stream orders"]);

    let update = UpdateStream { id: stream.id, settings: settings_in("us"), expected_version: None };
    apply_checked(&mut catalog, CatalogChange::UpdateStream(update)).unwrap();
    assert_eq!(drain_facts(&mut catalog), ["stream regions [1, 2]"], "eu stores the stream while it drains");
    let set = catalog.shard_set_of(&stream).unwrap();
    let finish =
        ShardSetChange::FinishDraining { set: set.id(), region: RegionId(2), expected_version: set.version };
    apply_checked(&mut catalog, CatalogChange::ShardSets(finish)).unwrap();
    assert_eq!(drain_facts(&mut catalog), ["stream regions [1]"]);

    apply_checked(&mut catalog, CatalogChange::DeleteStream(stream.id)).unwrap();
    assert_eq!(drain_facts(&mut catalog), ["stream orders deleted"]);
}
