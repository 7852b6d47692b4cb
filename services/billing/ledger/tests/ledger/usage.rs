//! Tests usage queries: grouping, filters, visibility and paging.

use meridian_rating::Day;
use meridian_types::TenantId;
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Reason, v1};

use crate::fixtures::*;

fn usage_request_grouped_by(dimensions: &str) -> v1::GetUsageRequest {
    v1::GetUsageRequest {
        by: dimensions.split_whitespace().map(str::to_owned).collect(),
        ..Default::default()
    }
}

/// Returns the visible usage rows that have a count for `meter`. Each row is formatted as its keys joined by `/`, then
/// `=` and the count.
fn visible_rows(
    ledger: &TestLedger,
    request: &v1::GetUsageRequest,
    meter: &str,
    is_visible: &dyn Fn(TenantId, Day) -> bool,
) -> Vec<String> {
    let rows = ledger.inner.usage(request, month_of(MARCH_START_MS), is_visible).unwrap().rows;
    rows.iter()
        .filter_map(|row| Some(format!("{}={}", row.keys.join("/"), row.counted.get(meter)?)))
        .collect()
}

fn usage_rows_for(ledger: &TestLedger, request: &v1::GetUsageRequest, meter: &str) -> Vec<String> {
    visible_rows(ledger, request, meter, &|_, _| true)
}

#[test]
fn principal_shares_never_exceed_logged_ingress() {
    let mut ledger = TestLedger::with_defaults();
    let principal_row =
        |principal, stream, bytes| v1::CountedRow { principal, ..usage_row(stream, bytes, 0) };
    let node_report = report(
        1,
        MARCH_START_MS,
        &[
            principal_row(1, 1, 30),
            principal_row(2, 1, 50),
            principal_row(1, 2, 100),
            principal_row(2, 2, 200),
            principal_row(9, 1, 5),
        ],
    );
    ledger.write(
        US,
        [Frame::Counts(v1::NodeCounts { principals: vec!["ann".into(), "bob".into()], ..node_report })],
    );
    ledger.write(
        US,
        [readings_frame(US, MARCH_START_MS, &[lane_reading(1, 1, 100, 0), lane_reading(2, 1, 100, 0)])],
    );
    let expected = [
        "shop/clicks/=1",
        "shop/clicks/ann=33",
        "shop/clicks/bob=66",
        "shop/orders/=20",
        "shop/orders/ann=30",
        "shop/orders/bob=50",
    ];
    assert_eq!(usage_rows_for(&ledger, &usage_request_grouped_by("stream principal"), "ingress"), expected);
    assert_eq!(usage_rows_for(&ledger, &usage_request_grouped_by(""), "ingress"), ["=200"]);
    assert_eq!(
        usage_rows_for(
            &ledger,
            &v1::GetUsageRequest { stream: "orders".into(), ..usage_request_grouped_by("region") },
            "ingress"
        ),
        ["us=100"]
    );
}

#[test]
fn merges_deleted_and_recreated_tenant_by_name() {
    let mut ledger = TestLedger::with_defaults();
    ledger.write(US, [report_frame(1, MARCH_START_MS, &[usage_row(1, 0, 5)])]);
    ledger.add_facts(
        MARCH_START_MS + DAY_MS,
        [tenant_fact(7, "shop", true), tenant_fact(8, "shop", false), stream_fact(3, 8, "orders", false)],
    );
    ledger.seal_and_write(
        EU,
        MARCH_START_MS + DAY_MS,
        [report_frame(1, MARCH_START_MS + DAY_MS, &[v1::CountedRow { tenant: 8, ..usage_row(3, 0, 6) }])],
    );
    assert_eq!(
        usage_rows_for(&ledger, &usage_request_grouped_by("tenant stream"), "egress"),
        ["shop/orders=11"]
    );
    assert_eq!(
        usage_rows_for(&ledger, &usage_request_grouped_by("day region"), "egress"),
        ["2026-03-01/us=5", "2026-03-02/eu=6"]
    );
    assert_eq!(
        visible_rows(&ledger, &usage_request_grouped_by("tenant"), "egress", &|tenant, _| tenant
            == TenantId(8)),
        ["shop=6"]
    );
    assert_eq!(
        usage_rows_for(
            &ledger,
            &v1::GetUsageRequest { region: "eu".into(), ..usage_request_grouped_by("") },
            "egress"
        ),
        ["=6"]
    );
    assert!(
        usage_rows_for(
            &ledger,
            &v1::GetUsageRequest { tenant: "other".into(), ..usage_request_grouped_by("") },
            "egress"
        )
        .is_empty()
    );
}

#[test]
fn partial_access_hides_streams_and_other_adjustments() {
    let mut ledger = TestLedger::with_defaults();
    ledger.add_facts(MARCH_START_MS, [organisation_fact(1, "acme", &[7])]);
    ledger.add_facts(
        MARCH_START_MS + DAY_MS,
        [organisation_fact(1, "acme", &[]), organisation_fact(2, "beta", &[7])],
    );
    ledger.seal_and_write(
        US,
        MARCH_START_MS + DAY_MS,
        [
            report_frame(1, MARCH_START_MS, &[usage_row(1, 0, 5)]),
            report_frame(2, MARCH_START_MS + DAY_MS, &[usage_row(2, 0, 6)]),
        ],
    );
    assert_eq!(
        usage_rows_for(&ledger, &usage_request_grouped_by("organisation"), "egress"),
        ["acme=5", "beta=6"]
    );
    assert_eq!(
        usage_rows_for(&ledger, &usage_request_grouped_by("stream"), "egress"),
        ["shop/clicks=6", "shop/orders=5"]
    );
    assert_eq!(
        usage_rows_for(&ledger, &usage_request_grouped_by("organisation stream"), "egress"),
        ["acme/=5", "beta/=6"]
    );
    let is_after_first_day = |_, day: Day| day.index_in_month() > 0;
    assert_eq!(
        visible_rows(&ledger, &usage_request_grouped_by("stream"), "egress", &is_after_first_day),
        ["=6"]
    );
    assert_eq!(
        ledger
            .inner
            .usage(&usage_request_grouped_by(""), month_of(MARCH_START_MS), &is_after_first_day)
            .unwrap()
            .adjustments,
        []
    );
    assert_eq!(
        usage_rows_for(
            &ledger,
            &v1::GetUsageRequest { organisation: "acme".into(), ..usage_request_grouped_by("tenant") },
            "egress"
        ),
        ["shop=5"]
    );
}

#[test]
fn paging_returns_each_row_once() {
    let mut ledger = TestLedger::with_defaults();
    let usage_rows: Vec<_> = (0..25).map(|stream| usage_row(stream, 0, 1)).collect();
    ledger.write(US, [report_frame(1, MARCH_START_MS, &usage_rows)]);
    ledger.write(EU, [report_frame(1, MARCH_START_MS, &usage_rows)]);
    let query_usage = |request: &v1::GetUsageRequest| {
        ledger.inner.usage(request, month_of(MARCH_START_MS), &|_, _| true).unwrap()
    };
    let mut request = v1::GetUsageRequest { page_size: 5, ..usage_request_grouped_by("stream region") };
    let mut paged_rows = Vec::new();
    for page in 1..=10 {
        let response = query_usage(&request);
        assert_eq!(response.next_page_token.is_empty(), page == 10);
        paged_rows.extend(response.rows);
        request.page_token = response.next_page_token;
    }
    assert_eq!(paged_rows, query_usage(&usage_request_grouped_by("stream region")).rows);
}

#[test]
fn rejects_invalid_queries() {
    let bad_token_request =
        v1::GetUsageRequest { page_token: "7".into(), ..usage_request_grouped_by("tenant") };
    let daily_stream_request =
        v1::GetUsageRequest { stream: "orders".into(), ..usage_request_grouped_by("day") };
    for request in [
        usage_request_grouped_by("colour"),
        usage_request_grouped_by("day stream"),
        usage_request_grouped_by("principal day"),
        usage_request_grouped_by("tenant tenant"),
        bad_token_request,
        daily_stream_request,
    ] {
        let error = TestLedger::with_defaults()
            .inner
            .usage(&request, month_of(MARCH_START_MS), &|_, _| true)
            .unwrap_err();
        assert_eq!(error.reason, Reason::InvalidArgument, "{request:?}");
    }
}
