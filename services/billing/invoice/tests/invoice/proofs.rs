//! Tests verifying an invoice against its frames: replay, explanation and reconciliation.

use meridian_invoice::{Explanation, reconcile, replay, seal};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::{Message as _, v1};

use crate::world::{CENTS, LAB, SHOP, US, World, busy, lines, month, organisation, time};

fn replayed(world: &World, invoice: &v1::Invoice) -> v1::CheckInvoiceResponse {
    replay(&world.fold(invoice, &mut |_| {}), invoice)
}

fn explain(
    world: &World,
    invoice: &v1::Invoice,
    line: u32,
    page_size: u32,
    token: &str,
) -> v1::ListLineFramesResponse {
    let request = v1::ListLineFramesRequest { line, page_size, page_token: token.to_owned(), invoice: None };
    let mut explanation = Explanation::new(&world.books, invoice, &request).unwrap();
    let books = world.fold(invoice, &mut |booked| explanation.note(booked));
    explanation.finish(&books)
}

/// If this fails, invoices already sealed in production no longer replay. Never regenerate `invoice.hex`.
#[test]
fn an_invoice_of_the_first_release_is_computed_to_the_same_bytes() {
    let (world, invoice) = busy();
    let hex: String = invoice.encode_to_vec().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("invoice.hex").replace('\n', ""), "{invoice:#?}");
    assert_eq!(replayed(&world, &invoice).replayed_digest, invoice.digest);
}

#[test]
fn that_invoice_is_right() {
    // January had 3.33 + 0.4275 + 1 in us, 33 × 0.05 in eu, 1.5425 for ingress, and two packages. The 17 late requests
    // cost 0.85, and start one of those packages before it had a price. So 9.50 of the 20 is spent, or 14.50 with
    // February's minimum.
    let expected = [
        "Ingress 0.97",
        "Requests 2.10",
        "Monthly minimum 1.93",
        "Commitment: winter 5.50",
        "Adjustment for 2026-01: Requests in eu, 2026-01-01 to 2026-01-15 0.85",
        "Adjustment for 2026-01: Requests, 2026-01-16 to 2026-01-31 -0.70",
        "Adjustment for 2026-01: Credit: welcome 0.00",
    ];
    assert_eq!(lines(&busy().1), expected);
}

#[test]
fn invoices_and_notes_replay_whatever_has_happened_since() {
    let (mut world, invoice) = busy();
    let notes = [(1, "0.5"), (0, "")]
        .map(|(line, amount)| world.credit(&invoice.number, line, amount, "sorry").unwrap());
    world.report(US, time("02-11"), 20, 500).card("list", CENTS);
    world.fact(Fact::OrganisationDeleted(1));
    for sealed in notes.iter().chain([&invoice]) {
        let checked = replayed(&world, sealed);
        assert_eq!((checked.differences, &checked.replayed_digest), (vec![], &sealed.digest));
        assert!(checked.frames > 30);
    }
}

#[test]
fn a_replay_says_where_an_invoice_is_wrong() {
    let (world, mut invoice) = busy();
    invoice.lines[1].amount = "2.11".to_owned();
    let wrong = "line 2: sealed as Requests, 61 counted, 2.11, but recomputed as Requests, 61 counted, 2.10";
    assert_eq!(
        replayed(&world, &invoice).differences,
        ["the digest does not match the invoice's contents", wrong]
    );
    assert_eq!(replayed(&world, &seal(invoice, world.now, false)).differences, [wrong]);
}

#[test]
fn each_line_is_the_sum_of_its_frames() {
    let (world, february) = busy();
    let january = world.books.facts().invoices()[0].as_ref().clone();
    for invoice in [&january, &february] {
        for line in &invoice.lines {
            let found = explain(&world, invoice, line.number, 0, "");
            let sum: i64 = found.frames.iter().map(|frame| frame.counted.parse::<i64>().unwrap()).sum();
            assert_eq!(
                (sum, found.counted),
                (line.counted.parse().unwrap_or(0), sum.to_string()),
                "{line:?}"
            );
            assert!(found.frames.iter().all(|frame| frame.origin.is_some()), "{:?}", found.frames);
        }
    }
    let late = &explain(&world, &february, 5, 0, "").frames;
    let told = Vec::from_iter(
        late.iter().map(|one| (&one.region[..], &one.tenant[..], &one.stream[..], one.window_ms)),
    );
    assert_eq!(told, [("eu", "search", "b", time("01-06").0)]);

    let first = explain(&world, &january, 2, 1, "");
    let second = explain(&world, &january, 2, 1, &first.next_page_token);
    assert_eq!((first.count, &first.counted[..], &second.next_page_token[..]), (2, "135", ""));
    assert_eq!([&first.frames[0].counted, &second.frames[0].counted], ["95", "40"]);
    assert!(Explanation::new(&world.books, &january, &v1::ListLineFramesRequest::default()).is_err());
}

#[test]
fn storage_of_a_month_that_is_sealed_early_is_explained_and_sums_to_the_month() {
    let mut world =
        World::new(&format!("{CENTS}[[period.price]]\nmeter = \"storage\"\nunit = \"kB-month\"\nprice = 31"));
    world.on("01-02").store(SHOP, 1_000, 1_000).on("01-12").now.0 += 600_000;
    let january = world.store(SHOP, 1_000, 2_000).seal(1, "01");
    let february = world.on("02-01").draft(1, "02");
    // January bills 10 days and 10 minutes of 1 kB at 1 per day. The adjustment bills 20 days minus 10 minutes of 2
    // kB.
    assert_eq!(
        [&lines(&january)[1], &lines(&february)[0]],
        ["Storage 10.01", "Adjustment for 2026-01: Storage 39.98"]
    );
    for (invoice, line) in [(&january, 2), (&february, 1)] {
        let found = explain(&world, invoice, line, 0, "");
        assert_eq!(found.counted, found.line.unwrap().counted);
        assert!(found.frames.last().unwrap().source.contains("before its window was sealed") == (line == 1));
    }
    assert_eq!(replayed(&world, &january).differences, [""; 0]);
}

#[test]
fn what_no_frame_explains_has_a_row_that_says_why() {
    let mut world = World::new(CENTS);
    world.on("01-09").requests(LAB, 100).seal(1, "01");
    // The organisation acquires a day whose frames precede the cut.
    world.put(organisation(1, "acme", "list", &[SHOP, LAB]));
    let found = explain(&world, &world.draft(1, "02"), 1, 0, "");
    assert!(found.counted == "100" && found.frames[0].source.contains("another organisation"), "{found:?}");
}

fn reconciled(world: &World) -> (Vec<String>, Vec<(bool, String)>) {
    let mut answer = v1::GetReconciliationResponse::default();
    reconcile(&world.books, month("01"), &mut answer);
    let sums = answer.sums.iter().map(|sum| format!("{} {} {}", sum.place, sum.left, sum.right));
    (sums.collect(), answer.differences.into_iter().map(|one| (one.alarm, one.message)).collect())
}

#[test]
fn the_log_and_the_invoices_agree_once_what_came_late_is_billed() {
    let mut world = World::new(CENTS);
    world.on("01-09").requests(SHOP, 100);
    assert_eq!(reconciled(&world), (vec!["requests 100 100".to_owned()], vec![]));
    world.on("02-01").seal(1, "01");
    let (sums, differences) = reconciled(world.report(US, time("01-31"), 20, 5));
    assert_eq!(sums, ["requests 105 100"]);
    assert!(matches!(&differences[..], [(false, said)] if said.contains("next invoice")), "{differences:?}");

    let mut gone = world.clone();
    gone.fact(Fact::OrganisationDeleted(1));
    assert!(matches!(&reconciled(&gone).1[..], [(false, said)] if said.contains("was deleted")));
    let mut moved = world.clone();
    moved.card("yen", &CENTS.replace("USD", "JPY"));
    moved.put(organisation(1, "acme", "yen", &[SHOP]));
    assert!(moved.draft(1, "02").lines.is_empty());
    assert!(matches!(&reconciled(&moved).1[..], [(true, said)] if said.contains("USD")));

    world.on("03-01").seal(1, "02");
    assert_eq!(reconciled(&world), (vec!["requests 105 105".to_owned()], vec![]));
}

#[test]
fn usage_that_nobody_pays_for_is_named() {
    let mut world = World::new(&CENTS.replace("01-01", "01-15"));
    let (_, differences) = reconciled(world.on("01-09").requests(LAB, 8).requests(SHOP, 1));
    assert!(
        matches!(&differences[..], [(true, unrated), (false, lone)] if unrated.contains("no period") && lone.contains("no organisation")),
        "{differences:?}"
    );
}

#[test]
fn an_invoice_that_is_not_as_it_was_sealed_is_an_alarm() {
    let mut world = World::new(CENTS);
    world.on("01-09").requests(SHOP, 100).on("02-01");
    let sealed = seal(world.draft(1, "01"), world.now, false);
    world.keep(v1::Invoice { total: "0.10".to_owned(), ..sealed });
    assert!(matches!(&reconciled(&world).1[..], [(true, said)] if said.contains("INV-000001")));
}
