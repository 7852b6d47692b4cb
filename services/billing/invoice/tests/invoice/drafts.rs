//! Tests which invoice and rate card apply to usage, and the order in which months are sealed.

use meridian_invoice::{check_billed, draft, final_draft, find, is_due, replay, seal, unbilled};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::{Reason, v1};

use crate::world::{CENTS, LAB, SEARCH, SHOP, World, lines, month, organisation, tenants};

fn with_minimum(card: &str) -> String {
    card.replacen("[[period]]", "[[period]]\nminimum = 5", 1)
}

#[test]
fn no_usage_costs_the_minimum_or_nothing() {
    let nothing = World::new(CENTS).draft(1, "01");
    assert_eq!((lines(&nothing).len(), nothing.total.as_str()), (0, "0.00"));
    let least = World::new(&with_minimum(CENTS)).draft(1, "01");
    assert_eq!((lines(&least), least.tenants[0].id), (vec!["Monthly minimum 5.00".to_owned()], 0));
}

#[test]
fn tenants_share_each_line_to_the_cent_and_carry_their_labels() {
    let mut world = World::new(&with_minimum(CENTS));
    world.on("01-09").requests(SHOP, 100).requests(SEARCH, 150).publish(SEARCH, 50).requests(LAB, 999);
    let invoice = world.draft(1, "01");
    assert_eq!(lines(&invoice), ["Ingress 0.50", "Requests 2.50", "Monthly minimum 2.00"]);
    // The tenants share the 2.00 shortfall as one third and two thirds.
    assert_eq!(tenants(&invoice), ["shop 1.67", "search 3.33"]);
    let labels = invoice.tenants[0].labels.iter().map(|(key, value)| format!("{key}={value}"));
    assert_eq!(Vec::from_iter(labels), ["cost-centre=42", "project=shop", "team=red"]);
}

#[test]
fn a_day_is_of_who_had_the_tenant_last_on_it() {
    let mut world = World::new(CENTS);
    world.on("01-09").requests(SHOP, 1).on("01-10").requests(SHOP, 10);
    world.put(organisation(1, "acme", "list", &[SEARCH]));
    world.put(organisation(2, "other", "list", &[SHOP]));
    world.on("01-11").requests(SHOP, 100);
    let (before, after) = (world.draft(1, "01"), world.draft(2, "01"));
    assert_eq!([tenants(&before), tenants(&after)], [["shop 0.01"], ["shop 1.10"]]);
    assert_eq!(before.tenants[0].labels["team"], "red", "as it was when it left");
}

#[test]
fn a_tenant_that_is_deleted_pays_for_its_last_day_too() {
    let mut world = World::new(CENTS);
    world.on("01-09").requests(SHOP, 1).on("01-10").requests(SHOP, 10);
    world.now.0 += 60_000;
    world.put(organisation(1, "acme", "list", &[SEARCH]));
    world.fact(Fact::Tenant(v1::TenantFact { id: SHOP, name: "shop".to_owned(), deleted: true }));
    assert_eq!(tenants(&world.on("02-01").seal(1, "01")), ["shop 0.11"]);
}

#[test]
fn an_organisation_that_is_made_again_is_another() {
    let mut world = World::new(CENTS);
    world.on("01-09").requests(SHOP, 7);
    let first = world.on("02-01").seal(1, "01");
    world.on("02-02").requests(SHOP, 20).on("02-03").fact(Fact::OrganisationDeleted(1));
    world.on("02-04").put(organisation(2, "acme", "list", &[SHOP]));
    world.requests(SHOP, 300);
    let named = |of: &str| {
        let named =
            v1::InvoiceRef { organisation: "acme".to_owned(), month: of.to_owned(), ..Default::default() };
        find(&world.books, &named, month("02"))
    };
    assert_eq!(named("2026-01"), Ok(first));
    assert_eq!([named("").unwrap().total, world.draft(1, "02").total], ["3.00", "0.20"]);
    assert_eq!(is_due(&world.books, 2, month("02")), Ok(()));
    for (id, of) in [(2, "01"), (1, "03"), (3, "02")] {
        assert_eq!(draft(&world.books, id, month(of)).unwrap_err().reason, Reason::BillingNotFound);
    }
    assert_eq!(named("February").unwrap_err().reason, Reason::InvalidArgument);
    assert_eq!(named("9999-12").unwrap_err().reason, Reason::InvalidArgument);
}

#[test]
fn a_month_is_rated_by_the_card_that_it_had_last_or_else_by_the_first_one_later() {
    let mut world = World::new(CENTS);
    world.put(organisation(2, "late", "", &[LAB]));
    world.on("01-09").requests(SHOP, 100).requests(LAB, 100);
    let error = draft(&world.books, 2, month("01")).unwrap_err();
    assert!(error.reason == Reason::BadRateCard && error.message.contains("has no rate card"), "{error}");
    assert_eq!(unbilled(&world.books, 2, month("01")), []);

    world.card("dear", &with_minimum(&CENTS.replace("0.01", "0.02")));
    world.on("02-01").put(organisation(1, "acme", "dear", &[SHOP]));
    world.put(organisation(2, "late", "dear", &[LAB]));
    world.card("list", &CENTS.replace("0.01", "0.03"));
    let (acme, late) = (world.draft(1, "01"), world.draft(2, "01"));
    assert_eq!((acme.rate_card.as_str(), acme.rate_card_version, acme.total.as_str()), ("list", 2, "3.00"));
    assert_eq!(lines(&late), ["Requests 2.00"], "no minimum for a month in which it had no card");
}

#[test]
fn months_are_sealed_in_order_and_one_with_nothing_is_passed_over() {
    let mut world = World::new(CENTS);
    world.on("02-09").requests(SHOP, 1).on("04-01");
    assert_eq!(unbilled(&world.books, 1, month("04")), [month("02")]);
    let error = is_due(&world.books, 1, month("03")).unwrap_err();
    assert!(error.reason == Reason::MonthOpen && error.message.contains("no invoice for 2026-02"), "{error}");
    world.seal(1, "02");
    for of in ["01", "02"] {
        assert_eq!(is_due(&world.books, 1, month(of)).unwrap_err().reason, Reason::MonthSealed);
    }
    assert_eq!(
        (is_due(&world.books, 1, month("04")), unbilled(&world.books, 1, month("04"))),
        (Ok(()), vec![])
    );
}

#[test]
fn a_day_without_prices_keeps_its_month_and_the_next_from_being_sealed() {
    let mut world = World::new(&CENTS.replace("01-01", "01-15"));
    world.on("01-09").requests(SHOP, 1).on("03-01");
    let error = draft(&world.books, 1, month("01")).unwrap_err();
    assert!(
        error.reason == Reason::BadRateCard && error.message.contains("2026-01-09, a day with requests"),
        "{error}"
    );
    assert!(is_due(&world.books, 1, month("02")).unwrap_err().message.contains("has no period for"));
    assert_eq!(unbilled(&world.books, 1, month("03")), [month("01")]);
}

#[test]
fn a_credit_is_carried_over_also_through_months_that_are_not_sealed() {
    let mut world =
        World::new(&format!("{CENTS}[[credit]]\nname = \"gift\"\nfrom = 2026-01-01\namount = 2.5"));
    for day in ["01-09", "02-09", "03-09"] {
        world.on(day).requests(SHOP, 100);
    }
    let before = world.draft(1, "03");
    assert_eq!(lines(&before), ["Requests 1.00", "Credit: gift -0.50"]);
    assert_eq!(["01", "02"].map(|of| world.seal(1, of).total), ["0.00", "0.00"]);
    assert_eq!(world.draft(1, "03").lines, before.lines);
}

#[test]
fn a_final_invoice_bills_a_running_commitment_once() {
    let commitment = "[[commitment]]\nname = \"spring\"\nfrom = 2026-01-01\nuntil = 2026-04-30\namount = 60";
    let mut world = World::new(&format!("{CENTS}{commitment}"));
    let first = world.on("01-09").requests(SHOP, 100).on("02-01").seal(1, "01");
    world.on("02-09").requests(SHOP, 200);
    let refusal = |world: &World| check_billed(&world.books, 1, month("02")).unwrap_err().message;
    assert!(refusal(&world).contains("57.00 USD of commitment \"spring\""), "{}", refusal(&world));
    let mut not_final = world.clone();
    not_final.seal(1, "02");
    assert!(refusal(&not_final).contains("--month 2026-03 --early --final"), "{}", refusal(&not_final));

    let last = seal(final_draft(&world.books, 1, month("02")).unwrap(), world.now, true);
    let last = world.keep(last);
    assert_eq!(lines(&last), ["Requests 2.00", "Commitment: spring 57.00"]);
    assert_eq!(check_billed(&world.books, 1, month("02")), Ok(()));
    for invoice in [first, last] {
        assert_eq!(replay(&world.fold(&invoice, &mut |_| {}), &invoice).differences, [""; 0]);
    }

    // Late usage counts towards the commitment, and the commitment's last month does not bill it again.
    world.requests(SHOP, 300);
    assert_eq!(world.on("04-01").seal(1, "03").total, "0.00");
    assert_eq!(lines(&world.on("05-01").seal(1, "04")), [""; 0]);
}
