//! Tests usage queries: grouping, filters, visibility and paging.

use meridian_rating::Day;
use meridian_types::TenantId;
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Reason, v1};

use crate::kit::*;

fn by(words: &str) -> v1::GetUsageRequest {
    v1::GetUsageRequest { by: words.split_whitespace().map(str::to_owned).collect(), ..Default::default() }
}

/// Returns the rows that have `meter`, formatted as `KEY/KEY=COUNTED`.
fn seen(
    ledger: &Ledger,
    request: &v1::GetUsageRequest,
    meter: &str,
    sees: &dyn Fn(TenantId, Day) -> bool,
) -> Vec<String> {
    let rows = ledger.books.usage(request, month(MARCH), sees).unwrap().rows;
    rows.iter()
        .filter_map(|row| Some(format!("{}={}", row.keys.join("/"), row.counted.get(meter)?)))
        .collect()
}

fn rows(ledger: &Ledger, request: &v1::GetUsageRequest, meter: &str) -> Vec<String> {
    seen(ledger, request, meter, &|_, _| true)
}

#[test]
fn principals_split_the_logs_ingress_and_never_have_more() {
    let mut ledger = Ledger::begun();
    let of = |principal, stream, bytes| v1::CountedRow { principal, ..row(stream, bytes, 0) };
    let counted = report(1, MARCH, &[of(1, 1, 30), of(2, 1, 50), of(1, 2, 100), of(2, 2, 200), of(9, 1, 5)]);
    ledger.write(
        US,
        [Frame::Counts(v1::NodeCounts { principals: vec!["ann".into(), "bob".into()], ..counted })],
    );
    ledger.write(US, [readings(US, MARCH, &[lane(1, 1, 100, 0), lane(2, 1, 100, 0)])]);
    let expected = [
        "shop/clicks/=1",
        "shop/clicks/ann=33",
        "shop/clicks/bob=66",
        "shop/orders/=20",
        "shop/orders/ann=30",
        "shop/orders/bob=50",
    ];
    assert_eq!(rows(&ledger, &by("stream principal"), "ingress"), expected);
    assert_eq!(rows(&ledger, &by(""), "ingress"), ["=200"]);
    assert_eq!(
        rows(&ledger, &v1::GetUsageRequest { stream: "orders".into(), ..by("region") }, "ingress"),
        ["us=100"]
    );
}

#[test]
fn a_tenant_that_is_deleted_in_the_month_keeps_its_usage_and_shares_its_name() {
    let mut ledger = Ledger::begun();
    ledger.write(US, [counts(1, MARCH, &[row(1, 0, 5)])]);
    ledger.decide(
        MARCH + DAY,
        [tenant(7, "shop", true), tenant(8, "shop", false), stream(3, 8, "orders", false)],
    );
    ledger.at(EU, MARCH + DAY, [counts(1, MARCH + DAY, &[v1::CountedRow { tenant: 8, ..row(3, 0, 6) }])]);
    assert_eq!(rows(&ledger, &by("tenant stream"), "egress"), ["shop/orders=11"]);
    assert_eq!(rows(&ledger, &by("day region"), "egress"), ["2026-03-01/us=5", "2026-03-02/eu=6"]);
    assert_eq!(seen(&ledger, &by("tenant"), "egress", &|tenant, _| tenant == TenantId(8)), ["shop=6"]);
    assert_eq!(rows(&ledger, &v1::GetUsageRequest { region: "eu".into(), ..by("") }, "egress"), ["=6"]);
    assert!(rows(&ledger, &v1::GetUsageRequest { tenant: "other".into(), ..by("") }, "egress").is_empty());
}

#[test]
fn who_sees_a_part_of_a_month_sees_neither_streams_nor_adjustments_of_the_rest() {
    let mut ledger = Ledger::begun();
    ledger.decide(MARCH, [organisation(1, "acme", &[7])]);
    ledger.decide(MARCH + DAY, [organisation(1, "acme", &[]), organisation(2, "beta", &[7])]);
    ledger.at(US, MARCH + DAY, [counts(1, MARCH, &[row(1, 0, 5)]), counts(2, MARCH + DAY, &[row(2, 0, 6)])]);
    assert_eq!(rows(&ledger, &by("organisation"), "egress"), ["acme=5", "beta=6"]);
    assert_eq!(rows(&ledger, &by("stream"), "egress"), ["shop/clicks=6", "shop/orders=5"]);
    assert_eq!(rows(&ledger, &by("organisation stream"), "egress"), ["acme/=5", "beta/=6"]);
    let later = |_, day: Day| day.index() > 0;
    assert_eq!(seen(&ledger, &by("stream"), "egress", &later), ["=6"]);
    assert_eq!(ledger.books.usage(&by(""), month(MARCH), &later).unwrap().adjustments, []);
    assert_eq!(
        rows(&ledger, &v1::GetUsageRequest { organisation: "acme".into(), ..by("tenant") }, "egress"),
        ["shop=5"]
    );
}

#[test]
fn pages_have_each_row_once() {
    let mut ledger = Ledger::begun();
    let used: Vec<_> = (0..25).map(|stream| row(stream, 0, 1)).collect();
    ledger.write(US, [counts(1, MARCH, &used)]);
    ledger.write(EU, [counts(1, MARCH, &used)]);
    let ask =
        |request: &v1::GetUsageRequest| ledger.books.usage(request, month(MARCH), &|_, _| true).unwrap();
    let mut request = v1::GetUsageRequest { page_size: 5, ..by("stream region") };
    let mut paged = Vec::new();
    for page in 1..=10 {
        let answer = ask(&request);
        assert_eq!(answer.next_page_token.is_empty(), page == 10);
        paged.extend(answer.rows);
        request.page_token = answer.next_page_token;
    }
    assert_eq!(paged, ask(&by("stream region")).rows);
}

#[test]
fn what_cannot_be_answered_is_refused() {
    let token = v1::GetUsageRequest { page_token: "7".into(), ..by("tenant") };
    let daily = v1::GetUsageRequest { stream: "orders".into(), ..by("day") };
    for request in [by("colour"), by("day stream"), by("principal day"), by("tenant tenant"), token, daily] {
        let refusal = Ledger::begun().books.usage(&request, month(MARCH), &|_, _| true).unwrap_err();
        assert_eq!(refusal.reason, Reason::InvalidArgument, "{request:?}");
    }
}
