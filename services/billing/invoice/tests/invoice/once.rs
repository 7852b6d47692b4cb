//! Tests that no usage is billed twice and no amount is refunded twice.

use std::collections::BTreeMap;

use meridian_invoice::{is_due, reconcile, replay};
use meridian_wire::v1;
use meridian_wire::v1::billing_fact::Fact;
use proptest::prelude::*;

use crate::world::{CENTS, SEARCH, SHOP, US, World, cents, lines, month, organisation, tenants, time};

/// A volume-priced card: 100 requests cost 5.00, and 101 cost 1.01.
const VOLUME: &str = r#"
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
fn the_rest_of_a_billed_day_is_an_adjustment_of_who_was_billed() {
    let mut world = World::new(CENTS);
    world.on("01-09").requests(SHOP, 100).seal(1, "01");
    world.put(organisation(1, "acme", "list", &[SEARCH]));
    world.put(organisation(2, "other", "list", &[SHOP]));
    world.requests(SHOP, 20).on("01-10").requests(SHOP, 3);
    assert_eq!(tenants(&world.draft(1, "02")), ["shop 0.20"]);
    assert_eq!(world.draft(2, "01").total, "0.03");
}

#[test]
fn an_organisation_that_is_made_again_does_not_pay_again() {
    let mut world = World::new(CENTS);
    world.on("01-09").requests(SHOP, 100).seal(1, "01");
    world.fact(Fact::OrganisationDeleted(1));
    world.put(organisation(2, "acme", "list", &[SHOP]));
    assert_eq!(world.requests(SHOP, 20).seal(2, "01").total, "0.00");
    let mut found = v1::GetReconciliationResponse::default();
    reconcile(&world.books, month("01"), &mut found);
    let [named] = &found.differences[..] else { panic!("{found:?}") };
    assert!(
        ["has 120", "have 100", "was deleted"].iter().all(|said| named.message.contains(said)),
        "{named:?}"
    );
}

#[test]
fn an_adjustment_does_not_give_back_what_a_credit_note_has() {
    let mut world = World::new(VOLUME);
    world.on("01-09").requests(SHOP, 100).on("02-01").seal(1, "01");
    world.credit("INV-000001", 0, "4", "outage").unwrap();
    let february = world.report(US, time("01-09"), 20, 1).on("03-01").seal(1, "02");
    assert_eq!(lines(&february), ["Adjustment for 2026-01: Requests -1.00"]);
    assert_eq!(february.lines[0].steps.last().unwrap(), "2.99 of that was given back by credit notes");
    assert_eq!(lines(&world.draft(1, "03")), [""; 0]);
    // The total is 6.00 minus the credit note, as if all usage had been known from the start.
    assert_eq!(world.report(US, time("01-09"), 20, 499).draft(1, "03").total, "2.00");
}

#[test]
fn a_credit_note_does_not_give_back_what_an_adjustment_has() {
    let mut world = World::new(VOLUME);
    world.on("01-09").requests(SHOP, 100).on("02-01").seal(1, "01");
    assert_eq!(world.report(US, time("01-09"), 20, 1).on("03-01").seal(1, "02").total, "-3.99");
    for line in [0, 1] {
        let error = world.credit("INV-000001", line, "1.02", "outage").unwrap_err();
        assert!(error.message.contains("1.01 USD that can still be credited"), "{error}");
    }
    assert_eq!(world.credit("INV-000001", 0, "", "outage").unwrap().total, "-1.01");
}

/// Runs random steps, each a kind with two arguments. Returns the request count per month and tenant.
fn live(world: &mut World, steps: &[(u8, usize, u64)]) -> BTreeMap<(String, u32), i64> {
    let days = ["01-29", "01-30", "01-31", "02-01", "02-02", "03-01", "03-02"];
    let (mut day, mut next, mut used) = (0, 2, BTreeMap::new());
    let mut living = vec![(1, vec![SHOP, SEARCH])];
    world.on(days[day]);
    for &(kind, one, other) in steps {
        let (tenant, at) = ([SHOP, SEARCH][one % 2], other as usize % (living.len() + 1));
        match kind {
            0..3 => {
                let of = days[if kind == 0 { one % (day + 1) } else { day }];
                world.report(US, time(of), u64::from(tenant) * 10, other);
                *used.entry((format!("2026-{}", &of[..2]), tenant)).or_default() += other as i64;
            }
            3 => {
                day = (day + 1).min(days.len() - 1);
                world.on(days[day]);
            }
            4 => {
                if at == living.len() {
                    living.push((next, Vec::new()));
                    next += 1;
                }
                living.iter_mut().for_each(|(_, has)| has.retain(|had| *had != tenant));
                living[at].1.push(tenant);
                for (id, has) in &living {
                    world.put(organisation(*id, &format!("o{id}"), "list", has));
                }
            }
            5 if at < living.len() => world.fact(Fact::OrganisationDeleted(living.remove(at).0)),
            6 | 7 => {
                for (id, _) in &living {
                    for of in ["01", "02", "03"] {
                        if month(of).start() <= world.now && is_due(&world.books, *id, month(of)).is_ok() {
                            world.seal(*id, of);
                        }
                    }
                }
            }
            // Many of these credit notes are rejected, which is fine.
            _ => {
                let (line, amount) = (other as u32 % 2, ["", "0.50", "2"][other as usize % 3]);
                _ = world.credit(&format!("INV-{:06}", 1 + one % 3), line, amount, &one.to_string());
            }
        }
    }
    used
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn no_more_is_billed_than_was_used_and_no_more_given_back_than_was_billed(
        steps in prop::collection::vec((0..10u8, 0..12usize, 1..100u64), 0..40),
    ) {
        let mut world = World::new(VOLUME);
        let mut unbilled = live(&mut world, &steps);
        let mut left: BTreeMap<_, i64> = BTreeMap::new();
        for document in world.books.facts().invoices() {
            for line in &document.lines {
                let of = line.first_day[..7].to_owned();
                for share in &line.shares {
                    *unbilled.entry((of.clone(), share.tenant_id)).or_default() -= share.counted.parse().unwrap_or(0);
                }
                *left.entry((document.organisation_id, of)).or_default() += cents(&line.amount);
            }
            prop_assert!(unbilled.values().chain(left.values()).all(|rest| *rest >= 0), "{unbilled:?} {left:?}");
            prop_assert_eq!(replay(&world.fold(document, &mut |_| {}), document).differences, [""; 0]);
        }
    }
}
