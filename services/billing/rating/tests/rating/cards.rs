//! Tests valid and invalid rate card files, and changes to months that are already billed.

use meridian_rating::Card;

use crate::support::{card, manual, priced};

#[test]
fn a_file_means_the_same_however_it_is_saved() {
    let plain = card(&priced("price = 0.1\nfree = 1000"));
    for text in [
        format!("\u{feff}{}", priced("price = 0.1\nfree = 1000").replace('\n', "\r\n")),
        priced("price = \"0.10\"\nfree = '1000'").replace("2026-01-01", "\"2026-01-01\""),
        priced("price = 1e-1 # ten cents\nfree = 1_000\nmodel = \"flat\"").replace("USD", "usd"),
        priced("price = +0.1\nfree = 1000.0").replace("[[period]]", "[period]"),
    ] {
        assert_eq!(card(&text), plain, "{text}");
    }
    // These two prices would be equal as floats.
    assert_ne!(card(&priced("price = 0.100000000000000001")), card(&priced("price = 0.1")));
}

#[test]
fn tiers_are_written_as_stripe_or_as_lago_has_them() {
    let tiers = |tiers: &str| card(&priced(&format!("model = \"graduated\"\ntiers = [{tiers}]")));
    let plain = tiers("{ up_to = 10, price = 2 }, { price = 1 }");
    assert_eq!(tiers("{ up_to = 10, price = 2 }, { up_to = inf, price = 1 }"), plain);
    assert_eq!(tiers("{ from = 0, up_to = 10, price = 2 }, { from = 10, price = 1 }"), plain);
}

#[test]
fn what_is_wrong_is_told_with_its_line_and_a_remedy() {
    let tiers = |tiers: &str| priced(&format!("model = \"volume\"\ntiers = [\n{tiers}\n]"));
    let two = |until: &str, from: &str| {
        format!("currency = \"EUR\"\n[[period]]\nfrom = 2026-01-01\n{until}\n[[period]]\nfrom = {from}")
    };
    let with = |more: &str| priced(&format!("price = 1\n{more}"));
    let pledge = |kind: &str, name: &str, from: &str, until: &str| {
        format!("[[{kind}]]\nname = \"{name}\"\namount = 5\nfrom = {from}\nuntil = {until}\n")
    };
    let year = pledge("commitment", "a", "2026-01-01", "2026-12-31");
    let credit = pledge("credit", "a", "2026-01-01", "2026-12-31");
    for (text, line, said) in [
        (String::new(), 1, "requires `currency`; for example, add"),
        ("currency = \"Euro\"".to_owned(), 1, "ISO 4217 code"),
        ("currency = \"EUR\"".to_owned(), 1, "add `[[period]]`"),
        ("currency = \"EUR\"\nperiod = 3".to_owned(), 2, "a list of tables"),
        (priced("price = 0,05"), 7, "invalid TOML"),
        (priced("prise = 1"), 7, "did you mean `price`?"),
        (with("currency = \"EUR\""), 8, "valid keys are `meter`, `region`"),
        (priced(""), 4, "requires `price`"),
        (priced("price = -0.01"), 7, "must not be negative; use a credit"),
        (priced("price = nan"), 7, "invalid number"),
        (priced("price = 1e40"), 7, "too large"),
        (priced("price = true"), 7, "a single number"),
        (priced("price = 1").replace("\"request\"", "\"GiB\""), 6, "expected requests, thousand requests"),
        (priced("price = 1").replace("\"requests\"", "\"calls\""), 5, "valid meters are ingress, egress"),
        (with("region = \"e u\""), 8, "`region`"),
        (with("model = \"tiered\""), 8, "expected flat, graduated"),
        (with("tiers = []"), 8, "set `model = \"graduated\"`"),
        (with("model = \"package\"\nsize = 0.5"), 9, "is empty"),
        (
            with("[[period.price]]\nmeter = \"requests\"\nunit = \"request\"\nprice = 2"),
            9,
            "two prices for requests",
        ),
        (tiers(""), 8, "requires tiers"),
        (tiers("{ up_to = 5, price = 1 }"), 9, "missing tier: usage above 5"),
        (
            tiers("{ up_to = 5, price = 1 },\n{ from = 6, price = 1 }"),
            10,
            "gap between tiers: tier 2 starts at 6",
        ),
        (
            tiers("{ up_to = 5, price = 1 },\n{ from = 4, price = 1 }"),
            10,
            "overlapping tiers: tier 2 starts at 4",
        ),
        (
            tiers("{ up_to = 5, price = 1 },\n{ up_to = 5, price = 1 },\n{ price = 1 }"),
            10,
            "`up_to` must increase",
        ),
        (tiers("{ price = 1 },\n{ price = 2 }"), 9, "set its `up_to`"),
        (two("until = 2026-01-30", "2026-02-01"), 4, "gap between periods: no period covers 2026-01-31"),
        (
            two("until = 2026-02-01", "2026-02-01"),
            4,
            "overlapping periods: the next period starts on 2026-02-01; set `until = 2026-01-31`",
        ),
        (two("", "2026-01-01"), 2, "two periods start"),
        (two("until = 2025-01-01", "2026-02-01"), 4, "is before `from`"),
        (two("", "\"2026-02-30\""), 6, "2026-02 has 28 days"),
        (two("", "2026-02-01T00:00:00Z"), 6, "invalid date"),
        (with(&year.replace("12-31", "12-30")), 12, "set `until = 2026-12-31`"),
        (
            with(&(year + &pledge("commitment", "b", "2026-12-01", "2027-01-31"))),
            16,
            "overlapping commitments: commitment \"a\"",
        ),
        (with(&credit.repeat(2)), 14, "another name"),
        (with(&credit.replace("= 5", "= 0.005")), 10, "too precise for USD"),
        (with(&credit.replace("= 5", "= -5")), 10, "must be greater than 0"),
    ] {
        let error = Card::parse(&text).unwrap_err();
        assert!(error.line == Some(line) && error.message.contains(said), "{error}\n{text}");
    }
    assert!(Card::parse(&"#".repeat(70_000)).unwrap_err().to_string().contains("64 KiB"));
}

#[test]
fn no_part_of_a_file_ends_the_process() {
    let whole = manual()[1];
    let read = (0..=whole.len()).filter(|end| Card::parse(&whole[..*end]).is_ok()).count();
    assert!(0 < read && read < whole.len() / 2, "{read}");
}

#[test]
fn what_is_billed_stays_and_what_is_to_come_may_change() {
    let text = manual()[1];
    let change = |from: &str, to: &str, billed: &str| {
        assert!(text.contains(from), "{from}");
        let verdict = card(text).same_through(&card(&text.replacen(from, to, 1)), billed.parse().unwrap());
        verdict.map_err(|error| error.to_string())
    };
    for (from, to, allowed_through, said) in [
        ("price = 0.045", "price = 0.044", "2026-06", "the price of ingress changes on 2026-07-01"),
        ("amount = 6000", "amount = 5000", "2026-11", "commitment \"2026\" changes"),
        ("until = 2026-03-31", "until = 2026-05-31", "2026-03", "credit \"welcome\" changes"),
        ("amount = 100", "amount = 200", "2025-12", "add another credit with `from = 2026-02-01`"),
        ("minimum = 50", "minimum = 49", "2025-12", "the minimum changes"),
        (
            "from = 2026-07-01",
            "from = 2026-07-01\nuntil = 2026-08-31",
            "2026-08",
            "the prices are removed on 2026-09-01",
        ),
    ] {
        assert_eq!(change(from, to, allowed_through), Ok(()));
        let next = allowed_through.parse::<meridian_rating::Month>().unwrap().next();
        let error = change(from, to, &next.to_string()).unwrap_err();
        assert!(error.contains(said), "{error}");
    }
    assert!(change("EUR", "USD", "2026-01").unwrap_err().contains("create a separate rate card"));
    assert_eq!(change("Example Ltd", "Example plc", "2027-01"), Ok(()));
    assert_eq!(change("price = 0.08", "price = \"0.080\"", "2027-01"), Ok(()));
    assert_eq!(change("[[period]]", "[[period]]\nfrom = 2025-01-01\n[[period]]", "2027-01"), Ok(()));
    assert!(
        change("[[period]]", "[[period]]\nfrom = 2025-01-01\nminimum = 1\n[[period]]", "2027-01").is_err()
    );
}
