//! Tests that the ledger applies billing facts in the order of their sequence numbers, and retains their history.

use meridian_ledger::LedgerEvent;
use meridian_rating::Day;
use meridian_types::{TenantId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::v1::usage_frame::Frame;

use crate::fixtures::*;

#[test]
fn applies_facts_in_order_and_once() {
    let invoice =
        Fact::Invoice(v1::Invoice { number: "INV-000001".into(), organisation_id: 4, ..Default::default() });
    let frame = |facts: &[v1::BillingFact]| [Frame::Facts(v1::BillingFacts { facts: facts.to_vec() })];
    let all_facts = [
        build_billing_fact(1, MARCH_START_MS, tenant_fact(7, "shop", false)),
        v1::BillingFact { number: 2, ..Default::default() },
        build_billing_fact(3, MARCH_START_MS, invoice),
    ];
    let mut ledger = TestLedger::default();
    ledger.write(EU, frame(&all_facts[1..]));
    assert_eq!((ledger.inner.billing_history().last_applied_fact_number(), ledger.events.len()), (0, 0));
    ledger.write(US, frame(&all_facts));
    ledger.write(US, frame(&all_facts));
    let facts = ledger.inner.billing_history();
    assert_eq!(
        (facts.last_applied_fact_number(), facts.tenant_name(SHOP_TENANT), facts.invoices_of(4).len()),
        (3, Some("shop"), 1)
    );
    assert_eq!(ledger.events, [LedgerEvent::InvoiceSealed(facts.invoice("INV-000001").unwrap())]);
}

#[test]
fn tenant_day_is_billed_to_its_last_owner() {
    let mut ledger = TestLedger::with_defaults();
    ledger.add_facts(MARCH_START_MS + DAY_MS + 23 * HOUR_MS, [organisation_fact(1, "acme", &[7])]);
    ledger.add_facts(
        MARCH_START_MS + 3 * DAY_MS + HOUR_MS,
        [organisation_fact(1, "acme", &[]), organisation_fact(2, "beta", &[7])],
    );
    ledger.add_facts(MARCH_START_MS + 4 * DAY_MS, [organisation_fact(2, "beta", &[7, 8])]);
    ledger.add_facts(MARCH_START_MS + 5 * DAY_MS + HOUR_MS, [Fact::OrganisationDeleted(2)]);
    ledger.add_facts(MARCH_START_MS + 7 * DAY_MS, [organisation_fact(3, "beta", &[7])]);
    ledger.add_facts(
        MARCH_START_MS + 8 * DAY_MS,
        [organisation_fact(3, "beta", &[]), tenant_fact(7, "shop", true)],
    );
    let facts = ledger.inner.billing_history();
    let daily_owners = (0..9).map(|day| {
        facts.billing_owner(SHOP_TENANT, Day::of(Timestamp(MARCH_START_MS + day * DAY_MS))).unwrap_or(0)
    });
    assert_eq!(daily_owners.collect::<Vec<_>>(), [0, 1, 1, 2, 2, 2, 0, 3, 0]);
    let deleted_organisation = facts.organisation(2).unwrap();
    assert_eq!(
        (deleted_organisation.versions().len(), deleted_organisation.deleted_at()),
        (2, Some(Timestamp(MARCH_START_MS + 5 * DAY_MS + HOUR_MS)))
    );
    assert!(deleted_organisation.tenants().iter().eq(&[SHOP_TENANT, TenantId(8)]));
    assert_eq!(facts.find_organisation_by_name("beta").unwrap().newest_version().id, 3);
}

#[test]
fn invoiced_day_keeps_its_owner() {
    let build_invoice_fact = |organisation_id, kind: v1::invoice::Kind| {
        let month = Day::of(Timestamp(MARCH_START_MS)).month().to_string();
        Fact::Invoice(v1::Invoice { organisation_id, month, kind: kind.into(), ..Default::default() })
    };
    let invoice = |id| build_invoice_fact(id, v1::invoice::Kind::Invoice);
    let mut ledger = TestLedger::with_defaults();
    ledger.add_facts(MARCH_START_MS, [organisation_fact(1, "acme", &[7])]);
    ledger.add_facts(MARCH_START_MS + DAY_MS + HOUR_MS, [invoice(1), Fact::OrganisationDeleted(1)]);
    // A slow clock dates this change of owner on a day that is already invoiced.
    ledger.add_facts(MARCH_START_MS + HOUR_MS, [organisation_fact(2, "acme", &[7])]);
    ledger.add_facts(MARCH_START_MS + 3 * DAY_MS + HOUR_MS, [organisation_fact(3, "beta", &[7]), invoice(2)]);
    ledger.add_facts(
        MARCH_START_MS + 4 * DAY_MS + HOUR_MS,
        [build_invoice_fact(3, v1::invoice::Kind::CreditNote)],
    );
    ledger.add_facts(MARCH_START_MS + 4 * DAY_MS + HOUR_MS, [organisation_fact(4, "gamma", &[7])]);
    let facts = ledger.inner.billing_history();
    let owners = (0..6).map(|day| {
        facts.billing_owner(SHOP_TENANT, Day::of(Timestamp(MARCH_START_MS + day * DAY_MS))).unwrap_or(0)
    });
    assert_eq!(owners.collect::<Vec<_>>(), [1, 1, 2, 3, 4, 4]);
}

#[test]
fn retains_all_card_versions_even_if_unparsable() {
    let mut ledger = TestLedger::with_defaults();
    let card = |version| v1::RateCard {
        name: "list".into(),
        text: format!("{version} ="),
        version,
        ..Default::default()
    };
    ledger.add_facts(MARCH_START_MS, [1, 2].map(|version| Fact::RateCard(card(version))));
    let facts = ledger.inner.billing_history();
    assert_eq!(
        (
            &facts.latest_rate_card("list").unwrap().catalog_row,
            &facts.rate_card_version("list", 1).unwrap().catalog_row
        ),
        (&card(2), &card(1))
    );
    assert!(
        facts.latest_rate_card("list").unwrap().parsed_card.is_err()
            && facts.rate_card_version("list", 3).is_none()
    );
}
