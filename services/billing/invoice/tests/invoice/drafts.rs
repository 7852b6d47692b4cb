//! Tests which invoice and rate card apply to usage, and the order in which months are sealed.

use meridian_invoice::{
    check_fully_billed, check_sealable, draft_final_invoice, draft_invoice, find_invoice,
    recompute_and_check_invoice, seal_invoice, unbilled_months,
};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::{Reason, v1};

use crate::harness::{
    LAB_TENANT, ONE_CENT_RATE_CARD, SEARCH_TENANT, SHOP_TENANT_ID, TestCluster, line_summaries, month,
    organisation, tenant_summaries,
};

fn with_minimum_charge(card: &str) -> String {
    card.replacen("[[period]]", "[[period]]\nminimum = 5", 1)
}

#[test]
fn idle_month_costs_only_the_minimum() {
    let empty_draft = TestCluster::new(ONE_CENT_RATE_CARD).draft(1, "01");
    assert_eq!((line_summaries(&empty_draft).len(), empty_draft.total.as_str()), (0, "0.00"));
    let minimum_only = TestCluster::new(&with_minimum_charge(ONE_CENT_RATE_CARD)).draft(1, "01");
    assert_eq!(
        (line_summaries(&minimum_only), minimum_only.tenants[0].id),
        (vec!["Monthly minimum 5.00".to_owned()], 0)
    );
}

#[test]
fn tenants_share_each_line_to_the_cent_and_carry_their_labels() {
    let mut cluster = TestCluster::new(&with_minimum_charge(ONE_CENT_RATE_CARD));
    cluster
        .advance_to("01-09")
        .report_requests(SHOP_TENANT_ID, 100)
        .report_requests(SEARCH_TENANT, 150)
        .publish_bytes(SEARCH_TENANT, 50)
        .report_requests(LAB_TENANT, 999);
    let invoice = cluster.draft(1, "01");
    assert_eq!(line_summaries(&invoice), ["Ingress 0.50", "Requests 2.50", "Monthly minimum 2.00"]);
    // The tenants share the 2.00 shortfall as one third and two thirds.
    assert_eq!(tenant_summaries(&invoice), ["shop 1.67", "search 3.33"]);
    let labels = invoice.tenants[0].labels.iter().map(|(key, value)| format!("{key}={value}"));
    assert_eq!(Vec::from_iter(labels), ["cost-centre=42", "project=shop", "team=red"]);
}

#[test]
fn bills_day_to_last_owner_of_tenant() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster
        .advance_to("01-09")
        .report_requests(SHOP_TENANT_ID, 1)
        .advance_to("01-10")
        .report_requests(SHOP_TENANT_ID, 10);
    cluster.put_organisation(organisation(1, "acme", "list", &[SEARCH_TENANT]));
    cluster.put_organisation(organisation(2, "other", "list", &[SHOP_TENANT_ID]));
    cluster.advance_to("01-11").report_requests(SHOP_TENANT_ID, 100);
    let (old_owner_draft, new_owner_draft) = (cluster.draft(1, "01"), cluster.draft(2, "01"));
    assert_eq!(
        [tenant_summaries(&old_owner_draft), tenant_summaries(&new_owner_draft)],
        [["shop 0.01"], ["shop 1.10"]]
    );
    assert_eq!(old_owner_draft.tenants[0].labels["team"], "red", "as it was when it left");
}

#[test]
fn bills_last_day_of_deleted_tenant() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster
        .advance_to("01-09")
        .report_requests(SHOP_TENANT_ID, 1)
        .advance_to("01-10")
        .report_requests(SHOP_TENANT_ID, 10);
    cluster.now.0 += 60_000;
    cluster.put_organisation(organisation(1, "acme", "list", &[SEARCH_TENANT]));
    cluster.add_billing_fact(Fact::Tenant(v1::TenantFact {
        id: SHOP_TENANT_ID,
        name: "shop".to_owned(),
        deleted: true,
    }));
    assert_eq!(tenant_summaries(&cluster.advance_to("02-01").seal_invoice(1, "01")), ["shop 0.11"]);
}

#[test]
fn recreated_organisation_is_billed_separately() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster.advance_to("01-09").report_requests(SHOP_TENANT_ID, 7);
    let first_invoice = cluster.advance_to("02-01").seal_invoice(1, "01");
    cluster
        .advance_to("02-02")
        .report_requests(SHOP_TENANT_ID, 20)
        .advance_to("02-03")
        .add_billing_fact(Fact::OrganisationDeleted(1));
    cluster.advance_to("02-04").put_organisation(organisation(2, "acme", "list", &[SHOP_TENANT_ID]));
    cluster.report_requests(SHOP_TENANT_ID, 300);
    let look_up = |month_name: &str| {
        let invoice_ref = v1::InvoiceRef {
            organisation: "acme".to_owned(),
            month: month_name.to_owned(),
            ..Default::default()
        };
        find_invoice(&cluster.ledger, &invoice_ref, month("02"))
    };
    assert_eq!(look_up("2026-01"), Ok(first_invoice));
    assert_eq!([look_up("").unwrap().total, cluster.draft(1, "02").total], ["3.00", "0.20"]);
    assert_eq!(check_sealable(&cluster.ledger, 2, month("02")), Ok(()));
    for (id, month_name) in [(2, "01"), (1, "03"), (3, "02")] {
        assert_eq!(
            draft_invoice(&cluster.ledger, id, month(month_name)).unwrap_err().reason,
            Reason::BillingNotFound
        );
    }
    assert_eq!(look_up("February").unwrap_err().reason, Reason::InvalidArgument);
    assert_eq!(look_up("9999-12").unwrap_err().reason, Reason::InvalidArgument);
}

#[test]
fn rates_month_with_last_assigned_card_or_first_later_one() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster.put_organisation(organisation(2, "late", "", &[LAB_TENANT]));
    cluster.advance_to("01-09").report_requests(SHOP_TENANT_ID, 100).report_requests(LAB_TENANT, 100);
    let error = draft_invoice(&cluster.ledger, 2, month("01")).unwrap_err();
    assert!(error.reason == Reason::BadRateCard && error.message.contains("has no rate card"), "{error}");
    assert_eq!(unbilled_months(&cluster.ledger, 2, month("01")), []);

    cluster.put_rate_card("dear", &with_minimum_charge(&ONE_CENT_RATE_CARD.replace("0.01", "0.02")));
    cluster.advance_to("02-01").put_organisation(organisation(1, "acme", "dear", &[SHOP_TENANT_ID]));
    cluster.put_organisation(organisation(2, "late", "dear", &[LAB_TENANT]));
    cluster.put_rate_card("list", &ONE_CENT_RATE_CARD.replace("0.01", "0.03"));
    let (acme, late_card_draft) = (cluster.draft(1, "01"), cluster.draft(2, "01"));
    assert_eq!((acme.rate_card.as_str(), acme.rate_card_version, acme.total.as_str()), ("list", 2, "3.00"));
    assert_eq!(
        line_summaries(&late_card_draft),
        ["Requests 2.00"],
        "no minimum for a month in which it had no card"
    );
}

#[test]
fn seals_months_in_order_and_skips_empty_ones() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster.advance_to("02-09").report_requests(SHOP_TENANT_ID, 1).advance_to("04-01");
    assert_eq!(unbilled_months(&cluster.ledger, 1, month("04")), [month("02")]);
    let error = check_sealable(&cluster.ledger, 1, month("03")).unwrap_err();
    assert!(error.reason == Reason::MonthOpen && error.message.contains("no invoice for 2026-02"), "{error}");
    cluster.seal_invoice(1, "02");
    for month_name in ["01", "02"] {
        assert_eq!(
            check_sealable(&cluster.ledger, 1, month(month_name)).unwrap_err().reason,
            Reason::MonthSealed
        );
    }
    assert_eq!(
        (check_sealable(&cluster.ledger, 1, month("04")), unbilled_months(&cluster.ledger, 1, month("04"))),
        (Ok(()), vec![])
    );
}

#[test]
fn unpriced_day_blocks_sealing_its_month_and_the_next() {
    let mut cluster = TestCluster::new(&ONE_CENT_RATE_CARD.replace("01-01", "01-15"));
    cluster.advance_to("01-09").report_requests(SHOP_TENANT_ID, 1).advance_to("03-01");
    let error = draft_invoice(&cluster.ledger, 1, month("01")).unwrap_err();
    assert!(
        error.reason == Reason::BadRateCard && error.message.contains("2026-01-09, a day with requests"),
        "{error}"
    );
    assert!(
        check_sealable(&cluster.ledger, 1, month("02")).unwrap_err().message.contains("has no period for")
    );
    assert_eq!(unbilled_months(&cluster.ledger, 1, month("03")), [month("01")]);
}

#[test]
fn carries_credit_through_unsealed_months() {
    let mut cluster = TestCluster::new(&format!(
        "{ONE_CENT_RATE_CARD}[[credit]]\nname = \"gift\"\nfrom = 2026-01-01\namount = 2.5"
    ));
    for day in ["01-09", "02-09", "03-09"] {
        cluster.advance_to(day).report_requests(SHOP_TENANT_ID, 100);
    }
    let draft_before_sealing = cluster.draft(1, "03");
    assert_eq!(line_summaries(&draft_before_sealing), ["Requests 1.00", "Credit: gift -0.50"]);
    assert_eq!(["01", "02"].map(|month_name| cluster.seal_invoice(1, month_name).total), ["0.00", "0.00"]);
    assert_eq!(cluster.draft(1, "03").lines, draft_before_sealing.lines);
}

#[test]
fn final_invoice_bills_unexpired_spend_commitment_once() {
    let commitment = "[[commitment]]\nname = \"spring\"\nfrom = 2026-01-01\nuntil = 2026-04-30\namount = 60";
    let mut cluster = TestCluster::new(&format!("{ONE_CENT_RATE_CARD}{commitment}"));
    let first_invoice = cluster
        .advance_to("01-09")
        .report_requests(SHOP_TENANT_ID, 100)
        .advance_to("02-01")
        .seal_invoice(1, "01");
    cluster.advance_to("02-09").report_requests(SHOP_TENANT_ID, 200);
    let error_message =
        |cluster: &TestCluster| check_fully_billed(&cluster.ledger, 1, month("02")).unwrap_err().message;
    assert!(
        error_message(&cluster).contains("57.00 USD on commitment \"spring\""),
        "{}",
        error_message(&cluster)
    );
    let mut without_final_invoice = cluster.clone();
    without_final_invoice.seal_invoice(1, "02");
    assert!(
        error_message(&without_final_invoice).contains("--month 2026-03 --early --final"),
        "{}",
        error_message(&without_final_invoice)
    );

    let final_invoice =
        seal_invoice(draft_final_invoice(&cluster.ledger, 1, month("02")).unwrap(), cluster.now, true);
    let final_invoice = cluster.store_invoice(final_invoice);
    assert_eq!(line_summaries(&final_invoice), ["Requests 2.00", "Commitment: spring 57.00"]);
    assert_eq!(check_fully_billed(&cluster.ledger, 1, month("02")), Ok(()));
    for invoice in [first_invoice, final_invoice] {
        assert_eq!(
            recompute_and_check_invoice(&cluster.ledger_at_cut(&invoice, &mut |_| {}), &invoice).differences,
            [""; 0]
        );
    }

    // Usage that is reported after the final invoice is covered by the commitment already billed, so the invoice for
    // the commitment's last month charges nothing.
    cluster.report_requests(SHOP_TENANT_ID, 300);
    assert_eq!(cluster.advance_to("04-01").seal_invoice(1, "03").total, "0.00");
    assert_eq!(line_summaries(&cluster.advance_to("05-01").seal_invoice(1, "04")), [""; 0]);
}
