//! Tests cost breakdowns and budgets.

use meridian_invoice::{budget_status, cost_report};
use meridian_types::Timestamp;
use meridian_wire::{ApiError, v1};

use crate::harness::{
    EU_INDEX, LAB_TENANT, ONE_CENT_RATE_CARD, SEARCH_TENANT, SHOP_TENANT_ID, TestCluster,
    cluster_with_two_invoices, day_start, month, organisation, parse_cents,
};

fn query_cost(
    cluster: &TestCluster,
    month_name: &str,
    group_by: &str,
) -> Result<v1::GetCostResponse, ApiError> {
    cost_report(
        &cluster.ledger,
        &v1::GetCostRequest { by: group_by.to_owned(), ..Default::default() },
        month(month_name),
        &|_| true,
    )
}

fn format_rows(response: &v1::GetCostResponse) -> String {
    Vec::from_iter(response.rows.iter().map(|row| format!("{}={}", row.key, row.amount))).join(" ")
}

#[test]
fn attributes_cost_by_each_dimension() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster.put_organisation(organisation(1, "acme", "list", &[SHOP_TENANT_ID, SEARCH_TENANT, LAB_TENANT]));
    cluster.advance_to("01-09").report_requests(SHOP_TENANT_ID, 100).report_stream_requests(
        EU_INDEX,
        day_start("01-09"),
        21,
        20,
    );
    cluster.advance_to("01-10").report_requests(LAB_TENANT, 400).publish_bytes(SEARCH_TENANT, 3);
    for (group_by, expected) in [
        ("", "acme=5.23"),
        ("tenant", "lab=4.00 shop=1.20 search=0.03"),
        ("team", "=4.00 red=1.20 blue=0.03"),
        ("label:cost-centre", "42=5.23"),
        ("meter", "requests=5.20 ingress=0.03"),
        ("region", "us=5.03 eu=0.20"),
        ("day", "2026-01-09=1.20 2026-01-10=4.03"),
        ("stream", "lab/a=4.00 shop/a=1.00 shop/b=0.20 search/a=0.03"),
        ("principal", "key:ann=5.00 key:bob=0.20 =0.03"),
    ] {
        assert_eq!(format_rows(&query_cost(&cluster, "01", group_by).unwrap()), expected);
    }
    let error = query_cost(&cluster, "01", "taem").unwrap_err();
    assert!(error.message.ends_with("or by a label: cost-centre, project, team"), "{error}");
    assert!(query_cost(&cluster, "01", "team,day").unwrap_err().message.contains("more than one dimension"));
}

#[test]
fn cost_report_notes_late_usage_of_sealed_month() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster.advance_to("01-09").report_requests(SHOP_TENANT_ID, 100).seal_invoice(1, "01");
    assert_eq!(query_cost(&cluster, "01", "").unwrap().left_out, [""; 0]);
    let response =
        query_cost(cluster.advance_to("01-10").report_requests(SHOP_TENANT_ID, 25), "01", "").unwrap();
    let expected_prefix = "organisation acme: usage worth 0.25 USD arrived after 2026-01 was sealed, and";
    assert_eq!(format_rows(&response), "acme=1.00");
    assert_eq!(response.left_out, [format!("{expected_prefix} will be billed on the next invoice")]);
    cluster.advance_to("03-01").seal_invoice(1, "02");
    assert_eq!(
        query_cost(&cluster, "01", "").unwrap().left_out,
        [format!("{expected_prefix} is billed on invoice INV-000002 for 2026-02")]
    );
}

#[test]
fn cost_report_hides_detail_of_tenant_that_joined_mid_month() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster.advance_to("01-05").report_stream_requests(EU_INDEX, day_start("01-05"), 41, 9);
    cluster.advance_to("01-09").put_organisation(organisation(
        1,
        "acme",
        "list",
        &[SHOP_TENANT_ID, LAB_TENANT],
    ));
    cluster.report_requests(LAB_TENANT, 100).report_requests(SHOP_TENANT_ID, 5);
    assert_eq!(format_rows(&query_cost(&cluster, "01", "stream").unwrap()), "=1.00 shop/a=0.05");
    assert_eq!(format_rows(&query_cost(&cluster, "01", "principal").unwrap()), "=1.00 key:ann=0.05");
}

#[test]
fn forecast_needs_one_metered_day() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster.advance_to("04-01").report_requests(SHOP_TENANT_ID, 100);
    let forecast_at =
        |now| budget_status(&cluster.ledger, 1, &v1::Budget::default(), Timestamp(now)).forecast;
    assert_eq!([forecast_at(day_start("04-02").0 - 1), forecast_at(day_start("04-02").0)], ["", "30.00"]);
}

#[test]
fn breakdowns_sum_to_invoices_minus_credit_notes() {
    let (mut cluster, february) = cluster_with_two_invoices();
    cluster.issue_credit_note(&february.number, 0, "1.01", "outage").unwrap();
    cluster.advance_to("03-09").report_requests(SHOP_TENANT_ID, 77);
    let january_cents = parse_cents(&query_cost(&cluster, "01", "").unwrap().totals["EUR"]);
    for (month_name, total) in [
        ("01", january_cents),
        ("02", parse_cents(&february.total) - 101),
        ("03", parse_cents(&cluster.draft(1, "03").total)),
    ] {
        for group_by in "organisation tenant stream region principal meter day project team".split(' ') {
            let response = query_cost(&cluster, month_name, group_by).unwrap();
            let total_cents: i64 = response.rows.iter().map(|row| parse_cents(&row.amount)).sum();
            assert_eq!(
                (total_cents, parse_cents(&response.totals["EUR"]), response.sealed),
                (total, total, month_name != "03"),
                "{month_name} {group_by}"
            );
        }
    }
}

#[test]
fn separates_currencies_and_hides_other_organisations() {
    let mut cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    cluster.put_rate_card("yen", &ONE_CENT_RATE_CARD.replace("USD", "JPY").replace("0.01", "1"));
    let mut hidden_organisation = organisation(2, "secret", "yen", &[LAB_TENANT]);
    hidden_organisation.labels.insert("hidden".to_owned(), "yes".to_owned());
    cluster.put_organisation(hidden_organisation);
    cluster.put_organisation(organisation(3, "unpriced", "", &[]));
    cluster
        .report_requests(SHOP_TENANT_ID, 5)
        .report_requests(SEARCH_TENANT, 6)
        .report_requests(LAB_TENANT, 7);

    let mut request = v1::GetCostRequest { by: "tenant".to_owned(), page_size: 2, ..Default::default() };
    let first_page = cost_report(&cluster.ledger, &request, month("01"), &|_| true).unwrap();
    assert_eq!(
        (format_rows(&first_page).as_str(), &first_page.totals["JPY"][..], &first_page.totals["USD"][..]),
        ("lab=7 search=0.06", "7", "0.11")
    );
    assert!(first_page.left_out.len() == 1 && first_page.left_out[0].contains("unpriced"));
    request.page_token = first_page.next_page_token;
    let last_page = cost_report(&cluster.ledger, &request, month("01"), &|_| true).unwrap();
    assert_eq!((format_rows(&last_page).as_str(), last_page.next_page_token.as_str()), ("shop=0.05", ""));

    let query_as_acme = |group_by: &str, organisation: &str| {
        let request = v1::GetCostRequest {
            by: group_by.to_owned(),
            organisation: organisation.to_owned(),
            ..Default::default()
        };
        cost_report(&cluster.ledger, &request, month("01"), &|id| id == 1)
    };
    assert_eq!(
        query_as_acme("", "").map(|response| (format_rows(&response), response.left_out)),
        Ok(("acme=0.11".to_owned(), vec![]))
    );
    assert!(
        query_as_acme("", "secret").is_err()
            && !query_as_acme("x", "").unwrap_err().message.contains("hidden")
    );
}

#[test]
fn budget_reports_spend_and_forecast() {
    let mut cluster =
        TestCluster::new(&ONE_CENT_RATE_CARD.replacen("[[period]]", "[[period]]\nminimum = 5", 1));
    cluster.advance_to("04-02").report_requests(SHOP_TENANT_ID, 300).report_requests(SEARCH_TENANT, 100);
    let summarise_budget = |cluster: &TestCluster, amount: &str, team: Option<&str>, thresholds: &[u32]| {
        let labels = team.map(|team| ("team".to_owned(), team.to_owned())).into_iter().collect();
        let budget = v1::Budget {
            amount: amount.to_owned(),
            labels,
            thresholds: thresholds.to_vec(),
            ..Default::default()
        };
        let status = budget_status(&cluster.ledger, 1, &budget, day_start("04-11"));
        format!("{} {} {} {}", status.currency, status.spent, status.forecast, status.reached)
    };
    // A third of April has passed, so the forecast triples the cost of the usage, but not the rate card's minimum
    // charge.
    assert_eq!(summarise_budget(&cluster, "6.25", None, &[]), "USD 5.00 12.00 80");
    assert_eq!(summarise_budget(&cluster, "6.26", None, &[]), "USD 5.00 12.00 0");
    assert_eq!(summarise_budget(&cluster, "1", Some("blue"), &[50, 125, 200]), "USD 1.25 3.00 125");
    assert_eq!(
        summarise_budget(&cluster, "999999999999999999", Some("green"), &[u32::MAX]),
        "USD 0.00 0.00 0"
    );
    let mut unpriced_cluster = TestCluster::new(ONE_CENT_RATE_CARD);
    unpriced_cluster.put_organisation(organisation(1, "acme", "", &[SHOP_TENANT_ID]));
    assert_eq!(summarise_budget(&unpriced_cluster, "1", None, &[]), "   0");
}
