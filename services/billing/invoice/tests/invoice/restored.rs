//! Tests that a cluster restored from a backup bills what the original cluster would have billed.

use meridian_invoice::{check_opening_balance, final_draft, opening_balance, replay, seal};
use meridian_wire::v1;

use crate::harness::{CENT_CARD, SHOP, TestCluster, cents, lines, month, organisation};

fn new_cluster() -> TestCluster {
    let terms = r#"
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
    TestCluster::new(&(CENT_CARD.replacen("[[period]]", "[[period]]\nminimum = 5", 1) + terms))
}

/// Restores organisation `id` of `original_cluster` into a new cluster, where its id is 2.
fn restore(old: &TestCluster, id: u64, day: &str) -> TestCluster {
    let facts = old.ledger.facts();
    let invoices = facts.invoices_of(id).iter().map(AsRef::as_ref);
    let opening_balance = opening_balance(facts.organisation(id).unwrap().newest(), invoices).unwrap();
    let mut new = new_cluster();
    new.advance_to(day).put_organisation(v1::Organisation {
        opening_balance,
        ..organisation(2, "restored", "list", &[SHOP])
    });
    new
}

#[test]
fn commitment_and_credit_carry_over_restore() {
    let mut old = new_cluster();
    old.advance_to("01-05").requests(SHOP, 1200).advance_to("02-01").seal(1, "01");
    let mut new = restore(&old, 1, "02-02");
    let february = new.requests(SHOP, 700).advance_to("03-01").seal(2, "02");
    assert_eq!(lines(&february), ["Requests 7.00", "Credit: welcome -3.00"]);
    assert_eq!(replay(&new.ledger_at_cut(&february, &mut |_| {}), &february).differences, [""; 0]);
    let march = ["Monthly minimum 5.00", "Commitment: quarter 16.00"];
    assert_eq!(lines(&new.draft(2, "03")), march);
    assert_eq!(lines(&restore(&new, 2, "03-02").draft(2, "03")), march, "after a second restore");
}

#[test]
fn a_month_that_was_sealed_early_is_not_billed_twice() {
    for (is_final, requests) in [(false, 0), (false, 200), (false, 2000), (true, 2000), (true, 5000)] {
        let mut old = new_cluster();
        old.advance_to("01-05").requests(SHOP, 100);
        let draft =
            if is_final { final_draft(&old.ledger, 1, month("01")).unwrap() } else { old.draft(1, "01") };
        old.store_invoice(seal(draft, old.now, true));
        let mut new = restore(&old, 1, "01-06");
        let remaining_total = |cluster: &mut TestCluster, id: u64, months: &[&str]| -> i64 {
            cluster.advance_to("01-07").requests(SHOP, requests).advance_to("04-01");
            months.iter().map(|month| cents(&cluster.seal(id, month).total)).sum()
        };
        let (restored, uninterrupted) =
            (remaining_total(&mut new, 2, &["01", "02", "03"]), remaining_total(&mut old, 1, &["02", "03"]));
        assert_eq!(restored, uninterrupted, "final: {is_final}, requests: {requests}");
    }
}

#[test]
fn rejects_invalid_opening_balance() {
    let balance =
        v1::OpeningBalance { months: vec![v1::OpeningBalanceMonth::default()], ..Default::default() };
    assert!(check_opening_balance(&balance).unwrap_err().message.contains("opening_balance"));
}
