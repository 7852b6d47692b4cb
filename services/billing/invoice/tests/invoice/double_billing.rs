//! Tests that no usage is billed twice and no amount is refunded twice.

use std::collections::BTreeMap;

use meridian_invoice::{check_sealable, recompute_and_check_invoice, reconcile_usage_with_invoices};
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;
use proptest::prelude::*;

use crate::harness::{
    ONE_CENT_RATE_CARD, SEARCH_TENANT, SHOP_TENANT_ID, TestCluster, US, day_start, line_summaries, month,
    organisation, parse_cents, tenant_summaries,
};

/// A rate card with volume pricing, in which the tier reached sets the price of every unit: 100 requests cost 5.00, but
/// 101 cost only 1.01.
const VOLUME_PRICED_CARD: &str = r#"
currency = "USD"
[[period]]
from = 2026-01-01
[[period.price]]
meter = "requests"
unit = "request"
model = "volume"
tiers = [{ up_to = 100, price = 0.05 }, { price = 0.01 }]
"#;

#[test]
fn rest_of_billed_day_goes_to_original_organisation() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster.advance_to("01-09").report_requests(SHOP_TENANT_ID, 100).seal_invoice(1, "01");
    cluster.put_organisation(organisation(1, "acme", "list", &[SEARCH_TENANT]));
    cluster.put_organisation(organisation(2, "other", "list", &[SHOP_TENANT_ID]));
    cluster.report_requests(SHOP_TENANT_ID, 20).advance_to("01-10").report_requests(SHOP_TENANT_ID, 3);
    assert_eq!(tenant_summaries(&cluster.draft(1, "02")), ["shop 0.20"]);
    assert_eq!(cluster.draft(2, "01").total, "0.03");
}

#[test]
fn recreated_organisation_is_not_billed_again() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster.advance_to("01-09").report_requests(SHOP_TENANT_ID, 100).seal_invoice(1, "01");
    cluster.add_billing_fact(Fact::OrganisationDeleted(1));
    cluster.put_organisation(organisation(2, "acme", "list", &[SHOP_TENANT_ID]));
    assert_eq!(cluster.report_requests(SHOP_TENANT_ID, 20).seal_invoice(2, "01").total, "0.00");
    let mut response = v1::GetReconciliationResponse::default();
    reconcile_usage_with_invoices(&cluster.ledger, month("01"), &mut response);
    let [difference] = &response.differences[..] else { panic!("{response:?}") };
    assert!(
        ["differs: 120", "show 100", "was deleted"]
            .iter()
            .all(|fragment| difference.message.contains(fragment)),
        "{difference:?}"
    );
}

#[test]
fn adjustment_does_not_repeat_credit_note_refund() {
    let mut cluster = TestCluster::new(VOLUME_PRICED_CARD);
    cluster
        .advance_to("01-09")
        .report_requests(SHOP_TENANT_ID, 100)
        .advance_to("02-01")
        .seal_invoice(1, "01");
    cluster.issue_credit_note("INV-000001", 0, "4", "outage").unwrap();
    let february_invoice = cluster
        .report_stream_requests(US, day_start("01-09"), 20, 1)
        .advance_to("03-01")
        .seal_invoice(1, "02");
    assert_eq!(line_summaries(&february_invoice), ["Adjustment for 2026-01: Requests -1.00"]);
    assert_eq!(
        february_invoice.lines[0].steps.last().unwrap(),
        "2.99 of that was given back by credit notes"
    );
    assert_eq!(line_summaries(&cluster.draft(1, "03")), [""; 0]);
    // The net total is 6.00 minus the 4.00 credit note, as if all usage had been known from the start.
    assert_eq!(cluster.report_stream_requests(US, day_start("01-09"), 20, 499).draft(1, "03").total, "2.00");
}

#[test]
fn credit_note_does_not_repeat_adjustment_refund() {
    let mut cluster = TestCluster::new(VOLUME_PRICED_CARD);
    cluster
        .advance_to("01-09")
        .report_requests(SHOP_TENANT_ID, 100)
        .advance_to("02-01")
        .seal_invoice(1, "01");
    assert_eq!(
        cluster
            .report_stream_requests(US, day_start("01-09"), 20, 1)
            .advance_to("03-01")
            .seal_invoice(1, "02")
            .total,
        "-3.99"
    );
    for line in [0, 1] {
        let error = cluster.issue_credit_note("INV-000001", line, "1.02", "outage").unwrap_err();
        assert!(error.message.contains("1.01 USD can still be credited"), "{error}");
    }
    assert_eq!(cluster.issue_credit_note("INV-000001", 0, "", "outage").unwrap().total, "-1.01");
}

/// Runs random billing operations, each given as `(kind, selector, value)`. Returns the number of requests reported per
/// month and tenant.
fn run_steps(cluster: &mut TestCluster, steps: &[(u8, usize, u64)]) -> BTreeMap<(String, u32), i64> {
    let test_dates = ["01-29", "01-30", "01-31", "02-01", "02-02", "03-01", "03-02"];
    let (mut day, mut next_id, mut request_counts) = (0, 2, BTreeMap::new());
    let mut organisations = vec![(1, vec![SHOP_TENANT_ID, SEARCH_TENANT])];
    cluster.advance_to(test_dates[day]);
    for &(kind, selector, value) in steps {
        let (tenant, index) =
            ([SHOP_TENANT_ID, SEARCH_TENANT][selector % 2], value as usize % (organisations.len() + 1));
        match kind {
            0..3 => {
                let usage_day = test_dates[if kind == 0 { selector % (day + 1) } else { day }];
                cluster.report_stream_requests(US, day_start(usage_day), u64::from(tenant) * 10, value);
                *request_counts.entry((format!("2026-{}", &usage_day[..2]), tenant)).or_default() +=
                    value as i64;
            }
            3 => {
                day = (day + 1).min(test_dates.len() - 1);
                cluster.advance_to(test_dates[day]);
            }
            4 => {
                if index == organisations.len() {
                    organisations.push((next_id, Vec::new()));
                    next_id += 1;
                }
                organisations.iter_mut().for_each(|(_, members)| members.retain(|member| *member != tenant));
                organisations[index].1.push(tenant);
                for (id, members) in &organisations {
                    cluster.put_organisation(organisation(*id, &format!("o{id}"), "list", members));
                }
            }
            5 if index < organisations.len() => {
                cluster.add_billing_fact(Fact::OrganisationDeleted(organisations.remove(index).0))
            }
            6 | 7 => {
                for (id, _) in &organisations {
                    for usage_day in ["01", "02", "03"] {
                        if month(usage_day).start() <= cluster.now
                            && check_sealable(&cluster.ledger, *id, month(usage_day)).is_ok()
                        {
                            cluster.seal_invoice(*id, usage_day);
                        }
                    }
                }
            }
            // Issue a random credit note. Many are rejected, so the result is ignored.
            _ => {
                let (line, amount) = (value as u32 % 2, ["", "0.50", "2"][value as usize % 3]);
                _ = cluster.issue_credit_note(
                    &format!("INV-{:06}", 1 + selector % 3),
                    line,
                    amount,
                    &selector.to_string(),
                );
            }
        }
    }
    request_counts
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn never_overbills_or_overrefunds(
        steps in prop::collection::vec((0..10u8, 0..12usize, 1..100u64), 0..40),
    ) {
        let mut cluster = TestCluster::new(VOLUME_PRICED_CARD);
        let mut unbilled_requests = run_steps(&mut cluster, &steps);
        let mut balances: BTreeMap<_, i64> = BTreeMap::new();
        for document in cluster.ledger.billing_history().invoices() {
            let document = &*document.load();
            for line in &document.lines {
                let line_month = line.first_day[..7].to_owned();
                for share in &line.shares {
                    *unbilled_requests.entry((line_month.clone(), share.tenant_id)).or_default() -= share.counted.parse().unwrap_or(0);
                }
                *balances.entry((document.organisation_id, line_month)).or_default() += parse_cents(&line.amount);
            }
            prop_assert!(unbilled_requests.values().chain(balances.values()).all(|remainder| *remainder >= 0), "{unbilled_requests:?} {balances:?}");
            prop_assert_eq!(recompute_and_check_invoice(&cluster.ledger_at_cut(document, &mut |_| {}), document).differences, [""; 0]);
        }
    }
}
