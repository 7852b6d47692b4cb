//! Tests adjustments and credit notes for months that are already billed.

use std::collections::BTreeMap;

use meridian_invoice::{
    check_fully_billed, check_sealable, draft_invoice, resolve_organisation_id, unbilled_months,
};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::{Reason, v1};
use proptest::prelude::*;

use crate::harness::{
    FULL_CARD, ONE_CENT_RATE_CARD, SEARCH_TENANT, SHOP_TENANT_ID, TestCluster, US, cluster_with_two_invoices,
    day_start, line_summaries, month, organisation, parse_cents, tenant_summaries,
};

#[test]
fn bills_late_usage_once_with_original_card_version() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster
        .advance_to("01-09")
        .report_requests(SHOP_TENANT_ID, 100)
        .advance_to("02-01")
        .seal_invoice(1, "01");
    // Replace the card, as if it had been deleted and recreated.
    cluster.put_rate_card("list", &ONE_CENT_RATE_CARD.replace("0.01", "0.09"));
    cluster
        .advance_to("02-02")
        .report_requests(SHOP_TENANT_ID, 1)
        .report_stream_requests(US, day_start("01-31"), 30, 25)
        .advance_to("04-01");
    assert_eq!(line_summaries(&cluster.draft(1, "03")), [""; 0], "the adjustment is on February's invoice");
    let february_invoice = cluster.seal_invoice(1, "02");
    assert_eq!(line_summaries(&february_invoice), ["Requests 0.09", "Adjustment for 2026-01: Requests 0.25"]);
    assert_eq!(tenant_summaries(&february_invoice), ["shop 0.09", "search 0.25"]);
    assert_eq!(line_summaries(&cluster.draft(1, "03")), [""; 0]);
}

#[test]
fn late_usage_covered_by_minimum_costs_nothing() {
    let mut cluster = TestCluster::new(&ONE_CENT_RATE_CARD.replacen(
        "[[period]]",
        "[[period]]\nuntil = 2026-01-31\nminimum = 5",
        1,
    ));
    assert!(cluster.advance_to("01-09").report_requests(SHOP_TENANT_ID, 100).seal_invoice(1, "01").early);
    assert_eq!(
        unbilled_months(
            &cluster.advance_to("01-20").report_requests(SHOP_TENANT_ID, 300).ledger,
            1,
            month("01")
        ),
        []
    );
    let expected_adjustments =
        ["Adjustment for 2026-01: Requests 3.00", "Adjustment for 2026-01: Monthly minimum -3.00"];
    assert_eq!(line_summaries(&cluster.draft(1, "02")), expected_adjustments);
    assert_eq!(
        unbilled_months(&cluster.report_requests(SHOP_TENANT_ID, 101).ledger, 1, month("01")),
        [month("02")]
    );
    assert_eq!(cluster.draft(1, "02").total, "0.01");
}

#[test]
fn bills_late_usage_of_skipped_month_once_priced() {
    let mut cluster = TestCluster::new(&ONE_CENT_RATE_CARD.replace("01-01", "02-01"));
    cluster.advance_to("03-01").seal_invoice(1, "02");
    cluster.report_stream_requests(US, day_start("01-31"), 20, 25);
    assert_eq!(draft_invoice(&cluster.ledger, 1, month("03")).unwrap_err().reason, Reason::BadRateCard);
    cluster.put_rate_card("list", ONE_CENT_RATE_CARD);
    assert_eq!(
        check_sealable(&cluster.advance_to("05-01").ledger, 1, month("04")).unwrap_err().reason,
        Reason::MonthOpen
    );
    assert_eq!(line_summaries(&cluster.seal_invoice(1, "03")), ["Adjustment for 2026-01: Requests 0.25"]);
    assert_eq!(line_summaries(&cluster.draft(1, "04")), [""; 0]);
}

#[test]
fn credit_notes_cannot_exceed_remaining_amount() {
    let mut cluster = TestCluster::new(&format!(
        "{ONE_CENT_RATE_CARD}[[credit]]\nname = \"gift\"\nfrom = 2026-01-01\namount = 1"
    ));
    cluster
        .advance_to("01-09")
        .report_requests(SHOP_TENANT_ID, 200)
        .report_requests(SEARCH_TENANT, 100)
        .publish_bytes(SHOP_TENANT_ID, 100);
    assert_eq!(cluster.advance_to("02-01").seal_invoice(1, "01").total, "3.00");
    let first_credit_note = cluster.issue_credit_note("INV-000001", 2, "1", "outage").unwrap();
    assert_eq!(
        (line_summaries(&first_credit_note), first_credit_note.total.as_str()),
        (vec!["Correction: Requests -1.00".to_owned()], "-1.00")
    );
    assert_eq!(tenant_summaries(&first_credit_note), ["shop -0.67", "search -0.33"]);
    assert_eq!(cluster.issue_credit_note("inv-000001", 2, "1.00", "outage"), Ok(first_credit_note));

    for (invoice, line, amount, reason, expected) in [
        ("INV-000001", 1, "1.01", "x", "1.00 USD can still be credited on line 1"),
        ("INV-000001", 0, "2.01", "x", "2.00 USD can still be credited on INV-000001"),
        ("INV-000001", 3, "", "x", "line 3 of INV-000001 has no remaining amount"),
        ("INV-000001", 4, "", "x", "has 3 lines"),
        ("INV-000001", 0, "0.001", "x", "too precise for USD"),
        ("INV-000001", 0, "-1", "x", "greater than 0"),
        ("INV-000001", 0, "1e30", "x", "too large"),
        ("INV-000001", 0, "1", " ", "requires a reason"),
        ("CN-000001", 0, "", "x", "is a credit note"),
        ("INV-000002", 0, "", "x", "does not exist; run `meridian invoice list`"),
    ] {
        let error = cluster.issue_credit_note(invoice, line, amount, reason).unwrap_err();
        assert!(error.message.contains(expected), "{error}");
    }

    let remainder_note = cluster.issue_credit_note("INV-000001", 0, "", "goodwill").unwrap();
    let expected_lines =
        ["Correction: Ingress -1.00", "Correction: Requests -2.00", "Correction: Credit: gift 1.00"];
    assert_eq!(line_summaries(&remainder_note), expected_lines);
    assert_eq!(cluster.issue_credit_note("INV-000001", 0, "", "goodwill"), Ok(remainder_note));
    assert!(
        cluster
            .issue_credit_note("INV-000001", 1, "0.01", "more")
            .unwrap_err()
            .message
            .contains("no remaining amount")
    );
    assert_eq!(line_summaries(&cluster.draft(1, "02")), [""; 0], "a credited amount is not billed again");
}

#[test]
fn unbilled_cost_error_names_month_to_seal_after_early_seal() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    let error_message = |cluster: &TestCluster, month_name| {
        check_fully_billed(&cluster.ledger, 1, month(month_name)).err().map(|error| error.message)
    };
    assert!(
        error_message(cluster.advance_to("01-09").report_requests(SHOP_TENANT_ID, 100), "01")
            .unwrap()
            .contains("seal 2026-01 (the current")
    );
    cluster.seal_invoice(1, "01");
    assert!(
        error_message(cluster.report_requests(SHOP_TENANT_ID, 7), "01")
            .unwrap()
            .contains("seal 2026-02 with --early once that month has started")
    );
    let mut cluster_without_card = cluster.clone();
    cluster_without_card.put_organisation(organisation(1, "acme", "", &[]));
    assert!(error_message(&cluster_without_card, "01").is_some());

    cluster.put_organisation(organisation(1, "acme", "list", &[]));
    assert_eq!(
        cluster.advance_to("02-01").report_requests(SHOP_TENANT_ID, 50).seal_invoice(1, "02").total,
        "0.07"
    );
    assert_eq!(error_message(&cluster, "02"), None);
}

#[test]
fn name_resolves_to_deleted_organisation_for_its_months() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster.advance_to("01-09").add_billing_fact(Fact::OrganisationDeleted(1));
    cluster.advance_to("02-01").put_organisation(organisation(2, "acme", "list", &[]));
    let resolve_for_month = |month_name: &str| {
        let invoice_ref =
            v1::InvoiceRef { organisation: "acme".into(), month: month_name.into(), ..Default::default() };
        resolve_organisation_id(&cluster.ledger, &invoice_ref, month("02"))
    };
    assert_eq!([resolve_for_month("2026-01"), resolve_for_month("")], [Some(1), Some(2)]);
}

/// Sums the billed cents and quantity per item, period and tenant.
fn billed_totals(invoices: &[v1::Invoice]) -> BTreeMap<(String, u32), (i64, i64)> {
    let mut totals_by_line_tenant: BTreeMap<_, (i64, i64)> = BTreeMap::new();
    for invoice in invoices {
        assert_eq!(
            invoice.lines.iter().map(|line| parse_cents(&line.amount)).sum::<i64>(),
            parse_cents(&invoice.total)
        );
        assert_eq!(
            invoice.tenants.iter().map(|tenant| parse_cents(&tenant.amount)).sum::<i64>(),
            parse_cents(&invoice.total)
        );
        for line in &invoice.lines {
            assert_eq!(
                line.shares.iter().map(|share| parse_cents(&share.amount)).sum::<i64>(),
                parse_cents(&line.amount)
            );
            for share in &line.shares {
                let line_key = [&line.first_day[..], &line.meter, &line.region, &line.name].join(" ");
                let sum = totals_by_line_tenant.entry((line_key, share.tenant_id)).or_default();
                *sum = (sum.0 + parse_cents(&share.amount), sum.1 + share.counted.parse().unwrap_or(0));
            }
        }
    }
    totals_by_line_tenant.retain(|_, sum| *sum != (0, 0));
    totals_by_line_tenant
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// Crediting the rest of an invoice leaves every line and tenant at zero, even with negative lines, adjustments and
    /// earlier partial credit notes.
    #[test]
    fn full_credit_zeroes_every_line_and_tenant(
        number in prop::sample::select(&["INV-000001", "INV-000002"][..]),
        notes in prop::collection::vec((0..8u32, prop::option::of(1..400u32)), 0..6),
    ) {
        let (mut cluster, _) = cluster_with_two_invoices();
        let mut documents = vec![v1::Invoice::clone(&cluster.ledger.billing_history().invoice(number).unwrap())];
        prop_assert!(parse_cents(&documents[0].total) > 0);
        for (index, (line, amount)) in notes.into_iter().chain([(0, None)]).enumerate() {
            let amount_text = amount.map(|cents| format!("{}.{:02}", cents / 100, cents % 100)).unwrap_or_default();
            documents.extend(cluster.issue_credit_note(number, line, &amount_text, &format!("reason {index}")));
        }
        let net_totals = billed_totals(&documents);
        prop_assert!(net_totals.values().all(|(cents, _)| *cents == 0), "{net_totals:?}");
        for by in ["tenant", "meter", "stream", "day"] {
            let request = v1::GetCostRequest { by: by.to_owned(), ..Default::default() };
            let cost_result = meridian_invoice::cost_report(&cluster.ledger, &request, documents[0].month.parse().unwrap(), &|_| true);
            prop_assert!(cost_result.unwrap().rows.iter().all(|row| parse_cents(&row.amount) == 0), "{by}");
        }
    }

    /// The total billed is the same whether usage reports arrive on time or after their month was invoiced.
    #[test]
    fn total_cost_is_independent_of_report_arrival(
        reports in prop::collection::vec((1..3u8, 1..29u8, 0..2usize, prop::sample::select(&[20, 21, 30][..]), 1..90u64, 0..3usize), 0..14),
    ) {
        let run = |is_late: bool| {
            let mut cluster = TestCluster::new(FULL_CARD);
            cluster.advance_to("03-01");
            [0, 1, 2].map(|invoice_index| {
                for &(month_name, day, region, stream, requests, arrival) in &reports {
                    if invoice_index == if is_late { arrival } else { 0 } {
                        cluster.report_stream_requests(region, day_start(&format!("0{month_name}-{day:02}")), stream, requests);
                    }
                }
                cluster.seal_invoice(1, ["01", "02", "03"][invoice_index])
            })
        };
        prop_assert_eq!(billed_totals(&run(true)), billed_totals(&run(false)));
    }
}
