//! Tests that a cluster restored from a backup bills what the original cluster would have billed.

use meridian_invoice::{
    check_opening_balance, draft_final_invoice, opening_balance, recompute_and_check_invoice, seal_invoice,
};
use meridian_wire::v1;

use crate::harness::{
    ONE_CENT_RATE_CARD, SHOP_TENANT_ID, TestCluster, line_summaries, month, organisation, parse_cents,
};

fn new_cluster() -> TestCluster {
    let terms_toml = r#"
[[commitment]]
name = "quarter"
from = 2026-01-01
until = 2026-03-31
amount = 40
[[credit]]
name = "welcome"
from = 2026-01-01
until = 2026-03-31
amount = 15
"#;
    TestCluster::new(&(ONE_CENT_RATE_CARD.replacen("[[period]]", "[[period]]\nminimum = 5", 1) + terms_toml))
}

/// Restores organisation `id` of `original_cluster` into a new cluster, where its id is 2.
fn restore(original_cluster: &TestCluster, id: u64, day: &str) -> TestCluster {
    let facts = original_cluster.ledger.billing_history();
    let invoices = facts.invoices_of(id);
    let invoices = invoices.iter().map(AsRef::as_ref);
    let opening_balance =
        opening_balance(facts.organisation(id).unwrap().newest_version(), invoices).unwrap();
    let mut restored_cluster = new_cluster();
    restored_cluster.advance_to(day).put_organisation(v1::Organisation {
        opening_balance,
        ..organisation(2, "restored", "list", &[SHOP_TENANT_ID])
    });
    restored_cluster
}

#[test]
fn commitment_and_credit_carry_over_restore() {
    let mut original_cluster = new_cluster();
    original_cluster
        .advance_to("01-05")
        .report_requests(SHOP_TENANT_ID, 1200)
        .advance_to("02-01")
        .seal_invoice(1, "01");
    let mut restored_cluster = restore(&original_cluster, 1, "02-02");
    let february =
        restored_cluster.report_requests(SHOP_TENANT_ID, 700).advance_to("03-01").seal_invoice(2, "02");
    assert_eq!(line_summaries(&february), ["Requests 7.00", "Credit: welcome -3.00"]);
    assert_eq!(
        recompute_and_check_invoice(&restored_cluster.ledger_at_cut(&february, &mut |_| {}), &february)
            .differences,
        [""; 0]
    );
    let expected_march_lines = ["Monthly minimum 5.00", "Commitment: quarter 16.00"];
    assert_eq!(line_summaries(&restored_cluster.draft(2, "03")), expected_march_lines);
    assert_eq!(
        line_summaries(&restore(&restored_cluster, 2, "03-02").draft(2, "03")),
        expected_march_lines,
        "after a second restore"
    );
}

#[test]
fn restore_does_not_rebill_month_sealed_early() {
    for (is_final, requests) in [(false, 0), (false, 200), (false, 2000), (true, 2000), (true, 5000)] {
        let mut original_cluster = new_cluster();
        original_cluster.advance_to("01-05").report_requests(SHOP_TENANT_ID, 100);
        let draft = if is_final {
            draft_final_invoice(&original_cluster.ledger, 1, month("01")).unwrap()
        } else {
            original_cluster.draft(1, "01")
        };
        original_cluster.store_invoice(seal_invoice(draft, original_cluster.now, true));
        let mut restored_cluster = restore(&original_cluster, 1, "01-06");
        let seal_and_sum_months = |cluster: &mut TestCluster, id: u64, months: &[&str]| -> i64 {
            cluster.advance_to("01-07").report_requests(SHOP_TENANT_ID, requests).advance_to("04-01");
            months.iter().map(|month| parse_cents(&cluster.seal_invoice(id, month).total)).sum()
        };
        let (restored_total, uninterrupted_total) = (
            seal_and_sum_months(&mut restored_cluster, 2, &["01", "02", "03"]),
            seal_and_sum_months(&mut original_cluster, 1, &["02", "03"]),
        );
        assert_eq!(restored_total, uninterrupted_total, "final: {is_final}, requests: {requests}");
    }
}

#[test]
fn rejects_invalid_opening_balance() {
    let balance =
        v1::OpeningBalance { months: vec![v1::OpeningBalanceMonth::default()], ..Default::default() };
    assert!(check_opening_balance(&balance).unwrap_err().message.contains("opening_balance"));
}
