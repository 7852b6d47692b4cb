//! Tests verifying an invoice against its frames: replay, explanation and reconciliation.

use meridian_invoice::{
    InvoiceLineExplainer, recompute_and_check_invoice, reconcile_usage_with_invoices, seal_invoice,
};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::{Message as _, v1};

use crate::harness::{
    EU_INDEX, LAB_TENANT, ONE_CENT_RATE_CARD, SHOP_TENANT_ID, TestCluster, US, cluster_with_two_invoices,
    day_start, line_summaries, month, organisation,
};

fn replay_invoice(cluster: &TestCluster, invoice: &v1::Invoice) -> v1::CheckInvoiceResponse {
    recompute_and_check_invoice(&cluster.ledger_at_cut(invoice, &mut |_| {}), invoice)
}

fn explain_line(
    cluster: &TestCluster,
    invoice: &v1::Invoice,
    line_number: u32,
    page_size: u32,
    page_token: &str,
) -> v1::ListLineFramesResponse {
    let request = v1::ListLineFramesRequest {
        line: line_number,
        page_size,
        page_token: page_token.to_owned(),
        invoice: None,
    };
    let mut explainer = InvoiceLineExplainer::new(&cluster.ledger, invoice, &request).unwrap();
    let ledger = cluster.ledger_at_cut(invoice, &mut |event| explainer.on_ledger_entry(event));
    explainer.finish(&ledger)
}

/// A sealed invoice's encoding must never change, or invoices sealed in production would no longer replay. Never
/// regenerate `invoice.hex`.
#[test]
fn invoice_matches_golden_bytes() {
    let (cluster, invoice) = cluster_with_two_invoices();
    let hex: String = invoice.encode_to_vec().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("invoice.hex").replace('\n', ""), "{invoice:#?}");
    assert_eq!(replay_invoice(&cluster, &invoice).replayed_digest, invoice.digest);
}

#[test]
fn golden_invoice_has_correct_amounts() {
    // January's charges were 3.33 + 0.4275 + 1 in `us`, 33 × 0.05 in `eu`, 1.5425 for ingress, and two request
    // packages. The 17 late requests cost 0.85, and move the start of one package to before its price applied. So 9.50
    // of the committed 20 is spent, or 14.50 with February's minimum.
    let expected = [
        "Ingress 0.97",
        "Requests 2.10",
        "Monthly minimum 1.93",
        "Commitment: winter 5.50",
        "Adjustment for 2026-01: Requests in eu, 2026-01-01 to 2026-01-15 0.85",
        "Adjustment for 2026-01: Requests, 2026-01-16 to 2026-01-31 -0.70",
        "Adjustment for 2026-01: Credit: welcome 0.00",
    ];
    assert_eq!(line_summaries(&cluster_with_two_invoices().1), expected);
}

#[test]
fn invoices_replay_across_months_with_added_and_removed_region() {
    let eu_price =
        "[[period.price]]\nmeter = \"requests\"\nregion = \"eu\"\nunit = \"request\"\nprice = 0.05\n";
    let mut cluster = TestCluster::new(&format!("{ONE_CENT_RATE_CARD}{eu_price}"));
    cluster.advance_to("01-10").report_requests(SHOP_TENANT_ID, 100);
    cluster.report_stream_requests(EU_INDEX, day_start("01-10"), 20, 20);
    let ap = cluster.advance_to("01-20").add_region("ap");
    cluster.advance_to("01-21").report_stream_requests(ap, day_start("01-21"), 20, 3);
    // The removed region never seals its last window, or the month.
    cluster.advance_to("01-31").report_stream_requests(EU_INDEX, day_start("01-31"), 20, 4);
    cluster.remove_region(EU_INDEX);
    cluster.advance_to("02-02").report_stream_requests(ap, day_start("02-02"), 20, 50);
    assert_eq!(cluster.ledger.sealed_through(), day_start("02-02"));

    let january = cluster.seal_invoice(1, "01");
    let february = cluster.advance_to("03-01").seal_invoice(1, "02");
    // January has 103 requests at one cent, and 24 in `eu` at five cents.
    for (invoice, total) in [(january, "2.23"), (february, "0.50")] {
        assert_eq!(invoice.total, total, "{:?}", line_summaries(&invoice));
        let result = replay_invoice(&cluster, &invoice);
        assert!(result.differences.is_empty(), "{:?}", result.differences);
        assert_eq!(result.replayed_digest, invoice.digest);
    }
}

#[test]
fn replay_is_unaffected_by_later_changes() {
    let (mut cluster, invoice) = cluster_with_two_invoices();
    let credit_notes = [(1, "0.5"), (0, "")].map(|(line_number, amount)| {
        cluster.issue_credit_note(&invoice.number, line_number, amount, "sorry").unwrap()
    });
    cluster.report_stream_requests(US, day_start("02-11"), 20, 500).put_rate_card("list", ONE_CENT_RATE_CARD);
    cluster.add_billing_fact(Fact::OrganisationDeleted(1));
    for sealed_invoice in credit_notes.iter().chain([&invoice]) {
        let result = replay_invoice(&cluster, sealed_invoice);
        assert_eq!((result.differences, &result.replayed_digest), (vec![], &sealed_invoice.digest));
        assert!(result.frames > 30);
    }
}

#[test]
fn replay_reports_differing_line() {
    let (cluster, mut invoice) = cluster_with_two_invoices();
    invoice.lines[1].amount = "2.11".to_owned();
    let expected =
        "line 2: sealed as Requests, 61 counted, 2.11, but recomputed as Requests, 61 counted, 2.10";
    assert_eq!(
        replay_invoice(&cluster, &invoice).differences,
        ["the invoice's contents do not match its digest (checksum)", expected]
    );
    assert_eq!(replay_invoice(&cluster, &seal_invoice(invoice, cluster.now, false)).differences, [expected]);
}

#[test]
fn each_line_is_the_sum_of_its_frames() {
    let (cluster, february) = cluster_with_two_invoices();
    let january = cluster.ledger.billing_history().invoices()[0].load().as_ref().clone();
    for invoice in [&january, &february] {
        for line_number in &invoice.lines {
            let response = explain_line(&cluster, invoice, line_number.number, 0, "");
            let frames_total: i64 =
                response.frames.iter().map(|frame| frame.counted.parse::<i64>().unwrap()).sum();
            assert_eq!(
                (frames_total, response.counted),
                (line_number.counted.parse().unwrap_or(0), frames_total.to_string()),
                "{line_number:?}"
            );
            assert!(response.frames.iter().all(|frame| frame.origin.is_some()), "{:?}", response.frames);
        }
    }
    let late_frames = &explain_line(&cluster, &february, 5, 0, "").frames;
    let summary = Vec::from_iter(
        late_frames.iter().map(|item| (&item.region[..], &item.tenant[..], &item.stream[..], item.window_ms)),
    );
    assert_eq!(summary, [("eu", "search", "b", day_start("01-06").0)]);

    let first_page = explain_line(&cluster, &january, 2, 1, "");
    let second_page = explain_line(&cluster, &january, 2, 1, &first_page.next_page_token);
    assert_eq!((first_page.count, &first_page.counted[..], &second_page.next_page_token[..]), (2, "135", ""));
    assert_eq!([&first_page.frames[0].counted, &second_page.frames[0].counted], ["95", "40"]);
    assert!(
        InvoiceLineExplainer::new(&cluster.ledger, &january, &v1::ListLineFramesRequest::default()).is_err()
    );
}

#[test]
fn bills_and_explains_tiered_storage_at_its_own_price() {
    let prices = [("storage", 31), ("tiered_storage", 3)].map(|(meter, price)| {
        format!("[[period.price]]\nmeter = \"{meter}\"\nunit = \"kB-day\"\nprice = {price}\n")
    });
    let mut cluster = TestCluster::new(&format!("{ONE_CENT_RATE_CARD}{}", prices.concat()));
    cluster.advance_to("01-22").publish_and_tier(SHOP_TENANT_ID, 5_000, 1_000, 4_000);
    let invoice = cluster.advance_to("02-01").seal_invoice(1, "01");
    assert_eq!(line_summaries(&invoice)[1..], ["Storage 310.00", "Tiered storage 120.00"]);
    assert_eq!(explain_line(&cluster, &invoice, 3, 0, "").counted, (4_000_u64 * 10 * 86_400).to_string());
}

#[test]
fn explains_storage_of_month_sealed_early() {
    let mut cluster = TestCluster::new(&format!(
        "{ONE_CENT_RATE_CARD}[[period.price]]\nmeter = \"storage\"\nunit = \"kB-month\"\nprice = 31"
    ));
    cluster.advance_to("01-02").publish_and_retain(SHOP_TENANT_ID, 1_000, 1_000).advance_to("01-12").now.0 +=
        600_000;
    let january_invoice = cluster.publish_and_retain(SHOP_TENANT_ID, 1_000, 2_000).seal_invoice(1, "01");
    let february_draft = cluster.advance_to("02-01").draft(1, "02");
    // Storage costs 1 per kB per day. January's invoice bills 1 kB for 10 days and 10 minutes. The adjustment on
    // February's invoice bills 2 kB for 20 days minus 10 minutes.
    assert_eq!(
        [&line_summaries(&january_invoice)[1], &line_summaries(&february_draft)[0]],
        ["Storage 10.01", "Adjustment for 2026-01: Storage 39.98"]
    );
    for (invoice, line_number) in [(&january_invoice, 2), (&february_draft, 1)] {
        let response = explain_line(&cluster, invoice, line_number, 0, "");
        assert_eq!(response.counted, response.line.unwrap().counted);
        assert!(
            response.frames.last().unwrap().source.contains("billed while still provisional")
                == (line_number == 1)
        );
    }
    assert_eq!(replay_invoice(&cluster, &january_invoice).differences, [""; 0]);
}

#[test]
fn usage_without_frames_gets_explanatory_row() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster.advance_to("01-09").report_requests(LAB_TENANT, 100).seal_invoice(1, "01");
    // Add tenant `lab`, so that the organisation pays for an extra day of usage. That day's usage frames were written
    // before the organisation's last invoice was sealed.
    cluster.put_organisation(organisation(1, "acme", "list", &[SHOP_TENANT_ID, LAB_TENANT]));
    let response = explain_line(&cluster, &cluster.draft(1, "02"), 1, 0, "");
    assert!(
        response.counted == "100" && response.frames[0].source.contains("another organisation"),
        "{response:?}"
    );
}

fn reconcile_january(cluster: &TestCluster) -> (Vec<String>, Vec<(bool, String)>) {
    let mut response = v1::GetReconciliationResponse::default();
    reconcile_usage_with_invoices(&cluster.ledger, month("01"), &mut response);
    let formatted_sums = response
        .sums
        .iter()
        .map(|frames_total| format!("{} {} {}", frames_total.place, frames_total.left, frames_total.right));
    (
        formatted_sums.collect(),
        response.differences.into_iter().map(|item| (item.alarm, item.message)).collect(),
    )
}

#[test]
fn reconciles_once_late_usage_is_billed() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster.advance_to("01-09").report_requests(SHOP_TENANT_ID, 100);
    assert_eq!(reconcile_january(&cluster), (vec!["requests 100 100".to_owned()], vec![]));
    cluster.advance_to("02-01").seal_invoice(1, "01");
    let (sums, differences) =
        reconcile_january(cluster.report_stream_requests(US, day_start("01-31"), 20, 5));
    assert_eq!(sums, ["requests 105 100"]);
    assert!(
        matches!(&differences[..], [(false, message)] if message.contains("next invoice")),
        "{differences:?}"
    );

    let mut deleted_org_cluster = cluster.clone();
    deleted_org_cluster.add_billing_fact(Fact::OrganisationDeleted(1));
    assert!(
        matches!(&reconcile_january(&deleted_org_cluster).1[..], [(false, message)] if message.contains("was deleted"))
    );
    let mut yen_cluster = cluster.clone();
    yen_cluster.put_rate_card("yen", &ONE_CENT_RATE_CARD.replace("USD", "JPY"));
    yen_cluster.put_organisation(organisation(1, "acme", "yen", &[SHOP_TENANT_ID]));
    assert!(yen_cluster.draft(1, "02").lines.is_empty());
    assert!(matches!(&reconcile_january(&yen_cluster).1[..], [(true, message)] if message.contains("USD")));

    cluster.advance_to("03-01").seal_invoice(1, "02");
    assert_eq!(reconcile_january(&cluster), (vec!["requests 105 105".to_owned()], vec![]));
}

#[test]
fn reports_unrated_and_unowned_usage() {
    let mut cluster = TestCluster::new(&ONE_CENT_RATE_CARD.replace("01-01", "01-15"));
    let (_, differences) = reconcile_january(
        cluster.advance_to("01-09").report_requests(LAB_TENANT, 8).report_requests(SHOP_TENANT_ID, 1),
    );
    assert!(
        matches!(&differences[..], [(true, unrated), (false, unowned)] if unrated.contains("no period") && unowned.contains("no organisation")),
        "{differences:?}"
    );
}

#[test]
fn modified_invoice_raises_alarm() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster.advance_to("01-09").report_requests(SHOP_TENANT_ID, 100).advance_to("02-01");
    let sealed_invoice = seal_invoice(cluster.draft(1, "01"), cluster.now, false);
    cluster.store_invoice(v1::Invoice { total: "0.10".to_owned(), ..sealed_invoice });
    assert!(
        matches!(&reconcile_january(&cluster).1[..], [(true, message)] if message.contains("INV-000001"))
    );
}
