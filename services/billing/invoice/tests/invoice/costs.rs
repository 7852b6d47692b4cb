//! Tests cost breakdowns and budgets.

use meridian_invoice::{cost, standing};
use meridian_types::Timestamp;
use meridian_wire::{ApiError, v1};

use crate::world::{CENTS, EU, LAB, SEARCH, SHOP, World, busy, cents, month, organisation, time};

fn ask(world: &World, of: &str, by: &str) -> Result<v1::GetCostResponse, ApiError> {
    cost(&world.books, &v1::GetCostRequest { by: by.to_owned(), ..Default::default() }, month(of), &|_| true)
}

fn rows(answer: &v1::GetCostResponse) -> String {
    Vec::from_iter(answer.rows.iter().map(|row| format!("{}={}", row.key, row.amount))).join(" ")
}

#[test]
fn cost_goes_to_who_caused_it() {
    let mut world = World::new(CENTS);
    world.put(organisation(1, "acme", "list", &[SHOP, SEARCH, LAB]));
    world.on("01-09").requests(SHOP, 100).report(EU, time("01-09"), 21, 20);
    world.on("01-10").requests(LAB, 400).publish(SEARCH, 3);
    for (by, expected) in [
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
        assert_eq!(rows(&ask(&world, "01", by).unwrap()), expected);
    }
    let error = ask(&world, "01", "taem").unwrap_err();
    assert!(error.message.ends_with("or by a label: cost-centre, project, team"), "{error}");
    assert!(ask(&world, "01", "team,day").unwrap_err().message.contains("more than one dimension"));
}

#[test]
fn what_came_after_a_seal_is_named_with_its_amount() {
    let mut world = World::new(CENTS);
    world.on("01-09").requests(SHOP, 100).seal(1, "01");
    assert_eq!(ask(&world, "01", "").unwrap().left_out, [""; 0]);
    let answer = ask(world.on("01-10").requests(SHOP, 25), "01", "").unwrap();
    let said = "acme: 0.25 USD of late usage for sealed month 2026-01";
    assert_eq!(rows(&answer), "acme=1.00");
    assert_eq!(answer.left_out, [format!("{said} will be billed on the next invoice")]);
    world.on("03-01").seal(1, "02");
    assert_eq!(
        ask(&world, "01", "").unwrap().left_out,
        [format!("{said} is billed on INV-000002 for 2026-02")]
    );
}

#[test]
fn streams_and_principals_of_days_that_are_nobodys_are_not_named() {
    let mut world = World::new(CENTS);
    world.on("01-05").report(EU, time("01-05"), 41, 9);
    world.on("01-09").put(organisation(1, "acme", "list", &[SHOP, LAB]));
    world.requests(LAB, 100).requests(SHOP, 5);
    assert_eq!(rows(&ask(&world, "01", "stream").unwrap()), "=1.00 shop/a=0.05");
    assert_eq!(rows(&ask(&world, "01", "principal").unwrap()), "=1.00 key:ann=0.05");
}

#[test]
fn there_is_no_forecast_before_a_day_of_the_month_is_metered() {
    let mut world = World::new(CENTS);
    world.on("04-01").requests(SHOP, 100);
    let forecast = |now| standing(&world.books, 1, &v1::Budget::default(), Timestamp(now)).forecast;
    assert_eq!([forecast(time("04-02").0 - 1), forecast(time("04-02").0)], ["", "30.00"]);
}

#[test]
fn every_split_sums_to_invoices_less_their_notes() {
    let (mut world, february) = busy();
    world.credit(&february.number, 0, "1.01", "outage").unwrap();
    world.on("03-09").requests(SHOP, 77);
    let january = cents(&ask(&world, "01", "").unwrap().totals["EUR"]);
    for (of, total) in
        [("01", january), ("02", cents(&february.total) - 101), ("03", cents(&world.draft(1, "03").total))]
    {
        for by in "organisation tenant stream region principal meter day project team".split(' ') {
            let answer = ask(&world, of, by).unwrap();
            let sum: i64 = answer.rows.iter().map(|row| cents(&row.amount)).sum();
            assert_eq!(
                (sum, cents(&answer.totals["EUR"]), answer.sealed),
                (total, total, of != "03"),
                "{of} {by}"
            );
        }
    }
}

#[test]
fn currencies_stay_apart_and_nobody_sees_what_is_anothers() {
    let mut world = World::new(CENTS);
    world.card("yen", &CENTS.replace("USD", "JPY").replace("0.01", "1"));
    let mut secret = organisation(2, "secret", "yen", &[LAB]);
    secret.labels.insert("hidden".to_owned(), "yes".to_owned());
    world.put(secret);
    world.put(organisation(3, "unpriced", "", &[]));
    world.requests(SHOP, 5).requests(SEARCH, 6).requests(LAB, 7);

    let mut request = v1::GetCostRequest { by: "tenant".to_owned(), page_size: 2, ..Default::default() };
    let first = cost(&world.books, &request, month("01"), &|_| true).unwrap();
    assert_eq!(
        (rows(&first).as_str(), &first.totals["JPY"][..], &first.totals["USD"][..]),
        ("lab=7 search=0.06", "7", "0.11")
    );
    assert!(first.left_out.len() == 1 && first.left_out[0].contains("unpriced"));
    request.page_token = first.next_page_token;
    let last = cost(&world.books, &request, month("01"), &|_| true).unwrap();
    assert_eq!((rows(&last).as_str(), last.next_page_token.as_str()), ("shop=0.05", ""));

    let of_acme = |by: &str, organisation: &str| {
        let request = v1::GetCostRequest {
            by: by.to_owned(),
            organisation: organisation.to_owned(),
            ..Default::default()
        };
        cost(&world.books, &request, month("01"), &|id| id == 1)
    };
    assert_eq!(
        of_acme("", "").map(|answer| (rows(&answer), answer.left_out)),
        Ok(("acme=0.11".to_owned(), vec![]))
    );
    assert!(of_acme("", "secret").is_err() && !of_acme("x", "").unwrap_err().message.contains("hidden"));
}

#[test]
fn a_budget_knows_what_is_spent_and_where_the_month_will_end() {
    let mut world = World::new(&CENTS.replacen("[[period]]", "[[period]]\nminimum = 5", 1));
    world.on("04-02").requests(SHOP, 300).requests(SEARCH, 100);
    let told = |world: &World, amount: &str, team: Option<&str>, thresholds: &[u32]| {
        let labels = team.map(|team| ("team".to_owned(), team.to_owned())).into_iter().collect();
        let budget = v1::Budget {
            amount: amount.to_owned(),
            labels,
            thresholds: thresholds.to_vec(),
            ..Default::default()
        };
        let standing = standing(&world.books, 1, &budget, time("04-11"));
        format!("{} {} {} {}", standing.currency, standing.spent, standing.forecast, standing.reached)
    };
    // A third of April has passed, so the forecast triples the usage but not the minimum.
    assert_eq!(told(&world, "6.25", None, &[]), "USD 5.00 12.00 80");
    assert_eq!(told(&world, "6.26", None, &[]), "USD 5.00 12.00 0");
    assert_eq!(told(&world, "1", Some("blue"), &[50, 125, 200]), "USD 1.25 3.00 125");
    assert_eq!(told(&world, "999999999999999999", Some("green"), &[u32::MAX]), "USD 0.00 0.00 0");
    let mut unpriced = World::new(CENTS);
    unpriced.put(organisation(1, "acme", "", &[SHOP]));
    assert_eq!(told(&unpriced, "1", None, &[]), "   0");
}
