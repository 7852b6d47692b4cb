//! Tests adjustments and credit notes for months that are already billed.

use std::collections::BTreeMap;

use meridian_invoice::{check_billed, draft, is_due, unbilled, whose};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::{Reason, v1};
use proptest::prelude::*;

use crate::world::{
    CENTS, RICH, SEARCH, SHOP, US, World, busy, cents, lines, month, organisation, tenants, time,
};

#[test]
fn late_usage_is_billed_once_by_the_version_that_billed_its_month() {
    let mut world = World::new(CENTS);
    world.on("01-09").requests(SHOP, 100).on("02-01").seal(1, "01");
    // Replace the card, as if it had been deleted and recreated.
    world.card("list", &CENTS.replace("0.01", "0.09"));
    world.on("02-02").requests(SHOP, 1).report(US, time("01-31"), 30, 25).on("04-01");
    assert_eq!(lines(&world.draft(1, "03")), [""; 0], "it is on February's");
    let february = world.seal(1, "02");
    assert_eq!(lines(&february), ["Requests 0.09", "Adjustment for 2026-01: Requests 0.25"]);
    assert_eq!(tenants(&february), ["shop 0.09", "search 0.25"]);
    assert_eq!(lines(&world.draft(1, "03")), [""; 0]);
}

#[test]
fn what_a_minimum_has_paid_for_is_not_billed_again() {
    let mut world =
        World::new(&CENTS.replacen("[[period]]", "[[period]]\nuntil = 2026-01-31\nminimum = 5", 1));
    assert!(world.on("01-09").requests(SHOP, 100).seal(1, "01").early);
    assert_eq!(unbilled(&world.on("01-20").requests(SHOP, 300).books, 1, month("01")), []);
    let adjusted = ["Adjustment for 2026-01: Requests 3.00", "Adjustment for 2026-01: Monthly minimum -3.00"];
    assert_eq!(lines(&world.draft(1, "02")), adjusted);
    assert_eq!(unbilled(&world.requests(SHOP, 101).books, 1, month("01")), [month("02")]);
    assert_eq!(world.draft(1, "02").total, "0.01");
}

#[test]
fn late_usage_of_a_month_that_was_passed_over_waits_for_a_price_and_is_billed() {
    let mut world = World::new(&CENTS.replace("01-01", "02-01"));
    world.on("03-01").seal(1, "02");
    world.report(US, time("01-31"), 20, 25);
    assert_eq!(draft(&world.books, 1, month("03")).unwrap_err().reason, Reason::BadRateCard);
    world.card("list", CENTS);
    assert_eq!(is_due(&world.on("05-01").books, 1, month("04")).unwrap_err().reason, Reason::MonthOpen);
    assert_eq!(lines(&world.seal(1, "03")), ["Adjustment for 2026-01: Requests 0.25"]);
    assert_eq!(lines(&world.draft(1, "04")), [""; 0]);
}

#[test]
fn credit_notes_give_back_no_more_than_is_left() {
    let mut world = World::new(&format!("{CENTS}[[credit]]\nname = \"gift\"\nfrom = 2026-01-01\namount = 1"));
    world.on("01-09").requests(SHOP, 200).requests(SEARCH, 100).publish(SHOP, 100);
    assert_eq!(world.on("02-01").seal(1, "01").total, "3.00");
    let first = world.credit("INV-000001", 2, "1", "outage").unwrap();
    assert_eq!(
        (lines(&first), first.total.as_str()),
        (vec!["Correction: Requests -1.00".to_owned()], "-1.00")
    );
    assert_eq!(tenants(&first), ["shop -0.67", "search -0.33"]);
    assert_eq!(world.credit("inv-000001", 2, "1.00", "outage"), Ok(first));

    for (invoice, line, amount, reason, said) in [
        ("INV-000001", 1, "1.01", "x", "1.00 USD that can still be credited on line 1"),
        ("INV-000001", 0, "2.01", "x", "2.00 USD that can still be credited on INV-000001"),
        ("INV-000001", 3, "", "x", "line 3 of INV-000001 has no remaining amount"),
        ("INV-000001", 4, "", "x", "has 3 lines"),
        ("INV-000001", 0, "0.001", "x", "too precise for USD"),
        ("INV-000001", 0, "-1", "x", "greater than 0"),
        ("INV-000001", 0, "1e30", "x", "too large"),
        ("INV-000001", 0, "1", " ", "requires a reason"),
        ("CN-000001", 0, "", "x", "is a credit note"),
        ("INV-000002", 0, "", "x", "does not exist; run `meridian invoice list`"),
    ] {
        let error = world.credit(invoice, line, amount, reason).unwrap_err();
        assert!(error.message.contains(said), "{error}");
    }

    let rest = world.credit("INV-000001", 0, "", "goodwill").unwrap();
    let reversed =
        ["Correction: Ingress -1.00", "Correction: Requests -2.00", "Correction: Credit: gift 1.00"];
    assert_eq!(lines(&rest), reversed);
    assert_eq!(world.credit("INV-000001", 0, "", "goodwill"), Ok(rest));
    assert!(
        world.credit("INV-000001", 1, "0.01", "more").unwrap_err().message.contains("no remaining amount")
    );
    assert_eq!(lines(&world.draft(1, "02")), [""; 0], "what is forgiven is not asked for again");
}

#[test]
fn who_leaves_after_an_early_seal_is_told_steps_that_work() {
    let mut world = World::new(CENTS);
    let said = |world: &World, of| check_billed(&world.books, 1, month(of)).err().map(|error| error.message);
    assert!(said(world.on("01-09").requests(SHOP, 100), "01").unwrap().contains("seal 2026-01 (the current"));
    world.seal(1, "01");
    assert!(
        said(world.requests(SHOP, 7), "01")
            .unwrap()
            .contains("seal 2026-02 early once that month has started")
    );
    let mut without_card = world.clone();
    without_card.put(organisation(1, "acme", "", &[]));
    assert!(said(&without_card, "01").is_some());

    world.put(organisation(1, "acme", "list", &[]));
    assert_eq!(world.on("02-01").requests(SHOP, 50).seal(1, "02").total, "0.07");
    assert_eq!(said(&world, "02"), None);
}

#[test]
fn a_name_is_a_deleted_organisations_in_the_months_of_that() {
    let mut world = World::new(CENTS);
    world.on("01-09").fact(Fact::OrganisationDeleted(1));
    world.on("02-01").put(organisation(2, "acme", "list", &[]));
    let of = |of: &str| {
        let named = v1::InvoiceRef { organisation: "acme".into(), month: of.into(), ..Default::default() };
        whose(&world.books, &named, month("02"))
    };
    assert_eq!([of("2026-01"), of("")], [Some(1), Some(2)]);
}

/// Sums the billed cents and quantity per item, period and tenant.
fn billed(invoices: &[v1::Invoice]) -> BTreeMap<(String, u32), (i64, i64)> {
    let mut sums: BTreeMap<_, (i64, i64)> = BTreeMap::new();
    for invoice in invoices {
        assert_eq!(invoice.lines.iter().map(|line| cents(&line.amount)).sum::<i64>(), cents(&invoice.total));
        assert_eq!(invoice.tenants.iter().map(|one| cents(&one.amount)).sum::<i64>(), cents(&invoice.total));
        for line in &invoice.lines {
            assert_eq!(
                line.shares.iter().map(|share| cents(&share.amount)).sum::<i64>(),
                cents(&line.amount)
            );
            for share in &line.shares {
                let what = [&line.first_day[..], &line.meter, &line.region, &line.name].join(" ");
                let sum = sums.entry((what, share.tenant_id)).or_default();
                *sum = (sum.0 + cents(&share.amount), sum.1 + share.counted.parse().unwrap_or(0));
            }
        }
    }
    sums.retain(|_, sum| *sum != (0, 0));
    sums
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// Both invoices have negative lines or adjustments. The last credit note may be for a line or for an amount.
    #[test]
    fn what_is_given_back_in_full_leaves_nothing_on_any_line_or_tenant(
        number in prop::sample::select(&["INV-000001", "INV-000002"][..]),
        notes in prop::collection::vec((0..8u32, prop::option::of(1..400u32)), 0..6),
    ) {
        let (mut world, _) = busy();
        let mut all = vec![v1::Invoice::clone(world.books.facts().invoice(number).unwrap())];
        prop_assert!(cents(&all[0].total) > 0);
        for (at, (line, amount)) in notes.into_iter().chain([(0, None)]).enumerate() {
            let amount = amount.map(|cents| format!("{}.{:02}", cents / 100, cents % 100)).unwrap_or_default();
            all.extend(world.credit(number, line, &amount, &format!("reason {at}")));
        }
        let left = billed(&all);
        prop_assert!(left.values().all(|(cents, _)| *cents == 0), "{left:?}");
        for by in ["tenant", "meter", "stream", "day"] {
            let request = v1::GetCostRequest { by: by.to_owned(), ..Default::default() };
            let cost = meridian_invoice::cost(&world.books, &request, all[0].month.parse().unwrap(), &|_| true);
            prop_assert!(cost.unwrap().rows.iter().all(|row| cents(&row.amount) == 0), "{by}");
        }
    }

    /// Each report is for January or February, and arrives before the first, second or third invoice.
    #[test]
    fn months_cost_the_same_wherever_they_are_split(
        reports in prop::collection::vec((1..3u8, 1..29u8, 0..2usize, prop::sample::select(&[20, 21, 30][..]), 1..90u64, 0..3usize), 0..14),
    ) {
        let run = |is_late: bool| {
            let mut world = World::new(RICH);
            world.on("03-01");
            [0, 1, 2].map(|turn| {
                for &(of, day, region, stream, requests, comes) in &reports {
                    if turn == if is_late { comes } else { 0 } {
                        world.report(region, time(&format!("0{of}-{day:02}")), stream, requests);
                    }
                }
                world.seal(1, ["01", "02", "03"][turn])
            })
        };
        prop_assert_eq!(billed(&run(true)), billed(&run(false)));
    }
}
