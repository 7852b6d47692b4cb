//! Tests valid and invalid rate card files, and changes to months that are already billed.

use meridian_rating::RateCard;

use crate::support::{card_toml_with_price, documented_cards, parse_card};

#[test]
fn equivalent_spellings_parse_to_same_card() {
    let canonical_card = parse_card(&card_toml_with_price("price = 0.1\nfree = 1000"));
    for text in [
        format!("\u{feff}{}", card_toml_with_price("price = 0.1\nfree = 1000").replace('\n', "\r\n")),
        card_toml_with_price("price = \"0.10\"\nfree = '1000'").replace("2026-01-01", "\"2026-01-01\""),
        card_toml_with_price("price = 1e-1 # ten cents\nfree = 1_000\nmodel = \"flat\"")
            .replace("USD", "usd"),
        card_toml_with_price("price = +0.1\nfree = 1000.0").replace("[[period]]", "[period]"),
    ] {
        assert_eq!(parse_card(&text), canonical_card, "{text}");
    }
    // Prices are parsed exactly: these two must differ, although they would be equal as floats.
    assert_ne!(
        parse_card(&card_toml_with_price("price = 0.100000000000000001")),
        parse_card(&card_toml_with_price("price = 0.1"))
    );
}

#[test]
fn accepts_stripe_and_lago_tier_syntax() {
    let parse_tiers = |tiers_toml: &str| {
        parse_card(&card_toml_with_price(&format!("model = \"graduated\"\ntiers = [{tiers_toml}]")))
    };
    let canonical_card = parse_tiers("{ up_to = 10, price = 2 }, { price = 1 }");
    assert_eq!(parse_tiers("{ up_to = 10, price = 2 }, { up_to = inf, price = 1 }"), canonical_card);
    assert_eq!(parse_tiers("{ from = 0, up_to = 10, price = 2 }, { from = 10, price = 1 }"), canonical_card);
}

#[test]
fn errors_have_line_number_and_remedy() {
    let card_with_tiers =
        |tiers: &str| card_toml_with_price(&format!("model = \"volume\"\ntiers = [\n{tiers}\n]"));
    let card_with_two_periods = |until: &str, from: &str| {
        format!("currency = \"EUR\"\n[[period]]\nfrom = 2026-01-01\n{until}\n[[period]]\nfrom = {from}")
    };
    let card_with_extra_line = |extra: &str| card_toml_with_price(&format!("price = 1\n{extra}"));
    let dated_amount_toml = |kind: &str, name: &str, from: &str, until: &str| {
        format!("[[{kind}]]\nname = \"{name}\"\namount = 5\nfrom = {from}\nuntil = {until}\n")
    };
    let one_year_commitment = dated_amount_toml("commitment", "a", "2026-01-01", "2026-12-31");
    let credit_toml = dated_amount_toml("credit", "a", "2026-01-01", "2026-12-31");
    for (text, line, expected) in [
        (String::new(), 1, "requires `currency`; for example, add"),
        ("currency = \"Euro\"".to_owned(), 1, "ISO 4217 code"),
        ("currency = \"EUR\"".to_owned(), 1, "add `[[period]]`"),
        ("currency = \"EUR\"\nperiod = 3".to_owned(), 2, "a list of tables"),
        (card_toml_with_price("price = 0,05"), 7, "invalid TOML"),
        (card_toml_with_price("prise = 1"), 7, "did you mean `price`?"),
        (card_with_extra_line("currency = \"EUR\""), 8, "valid keys are `meter`, `region`"),
        (card_toml_with_price(""), 4, "requires `price`"),
        (card_toml_with_price("price = -0.01"), 7, "must not be negative; use a credit"),
        (card_toml_with_price("price = nan"), 7, "invalid number"),
        (card_toml_with_price("price = 1e40"), 7, "too large"),
        (card_toml_with_price("price = true"), 7, "a single number"),
        (
            card_toml_with_price("price = 1").replace("\"request\"", "\"GiB\""),
            6,
            "expected requests, thousand requests",
        ),
        (
            card_toml_with_price("price = 1").replace("\"requests\"", "\"calls\""),
            5,
            "valid meters are ingress, egress",
        ),
        (card_with_extra_line("region = \"e u\""), 8, "`region`"),
        (card_with_extra_line("model = \"tiered\""), 8, "expected flat, graduated"),
        (card_with_extra_line("tiers = []"), 8, "set `model = \"graduated\"`"),
        (card_with_extra_line("model = \"package\"\nsize = 0.5"), 9, "is too small"),
        (
            card_with_extra_line("[[period.price]]\nmeter = \"requests\"\nunit = \"request\"\nprice = 2"),
            9,
            "two prices for requests",
        ),
        (card_with_tiers(""), 8, "requires tiers"),
        (card_with_tiers("{ up_to = 5, price = 1 }"), 9, "missing tier: usage above 5"),
        (
            card_with_tiers("{ up_to = 5, price = 1 },\n{ from = 6, price = 1 }"),
            10,
            "gap between tiers: tier 2 starts at 6",
        ),
        (
            card_with_tiers("{ up_to = 5, price = 1 },\n{ from = 4, price = 1 }"),
            10,
            "overlapping tiers: tier 2 starts at 4",
        ),
        (
            card_with_tiers("{ up_to = 5, price = 1 },\n{ up_to = 5, price = 1 },\n{ price = 1 }"),
            10,
            "`up_to` must increase",
        ),
        (card_with_tiers("{ price = 1 },\n{ price = 2 }"), 9, "set its `up_to`"),
        (
            card_with_two_periods("until = 2026-01-30", "2026-02-01"),
            4,
            "gap between periods: no period covers 2026-01-31",
        ),
        (
            card_with_two_periods("until = 2026-02-01", "2026-02-01"),
            4,
            "overlapping periods: the next period starts on 2026-02-01; set `until = 2026-01-31`",
        ),
        (card_with_two_periods("", "2026-01-01"), 2, "two periods start"),
        (card_with_two_periods("until = 2025-01-01", "2026-02-01"), 4, "is before `from`"),
        (card_with_two_periods("", "\"2026-02-30\""), 6, "2026-02 has 28 days"),
        (card_with_two_periods("", "2026-02-01T00:00:00Z"), 6, "invalid date"),
        (
            card_with_extra_line(&one_year_commitment.replace("12-31", "12-30")),
            12,
            "set `until = 2026-12-31`",
        ),
        (
            card_with_extra_line(
                &(one_year_commitment + &dated_amount_toml("commitment", "b", "2026-12-01", "2027-01-31")),
            ),
            16,
            "overlapping commitments: commitment \"a\"",
        ),
        (card_with_extra_line(&credit_toml.repeat(2)), 14, "another name"),
        (card_with_extra_line(&credit_toml.replace("= 5", "= 0.005")), 10, "too precise for USD"),
        (card_with_extra_line(&credit_toml.replace("= 5", "= -5")), 10, "must be greater than 0"),
    ] {
        let error = RateCard::parse(&text).unwrap_err();
        assert!(error.line_number == Some(line) && error.message.contains(expected), "{error}\n{text}");
    }
    assert!(RateCard::parse(&"#".repeat(70_000)).unwrap_err().to_string().contains("64 KiB"));
}

#[test]
fn truncated_file_does_not_panic() {
    let full_card = documented_cards()[1];
    let parsed_count =
        (0..=full_card.len()).filter(|end| RateCard::parse(&full_card[..*end]).is_ok()).count();
    assert!(0 < parsed_count && parsed_count < full_card.len() / 2, "{parsed_count}");
}

#[test]
fn rate_card_edit_may_change_only_unbilled_months() {
    let card_text = documented_cards()[1];
    let check_edit = |from: &str, to: &str, billed_month: &str| {
        assert!(card_text.contains(from), "{from}");
        let result = parse_card(card_text).check_billed_prices_unchanged(
            &parse_card(&card_text.replacen(from, to, 1)),
            billed_month.parse().unwrap(),
        );
        result.map_err(|error| error.to_string())
    };
    for (from, to, allowed_through, expected) in [
        ("price = 0.045", "price = 0.044", "2026-06", "the price of ingress changes on 2026-07-01"),
        ("amount = 6000", "amount = 5000", "2026-11", "commitment \"2026\" changes"),
        ("until = 2026-03-31", "until = 2026-05-31", "2026-03", "credit \"welcome\" changes"),
        ("amount = 100", "amount = 200", "2025-12", "add another credit with `from = 2026-02-01`"),
        ("minimum = 50", "minimum = 49", "2025-12", "the monthly minimum changes"),
        (
            "from = 2026-07-01",
            "from = 2026-07-01\nuntil = 2026-08-31",
            "2026-08",
            "the prices are removed on 2026-09-01",
        ),
    ] {
        assert_eq!(check_edit(from, to, allowed_through), Ok(()));
        let next_month = allowed_through.parse::<meridian_rating::Month>().unwrap().next();
        let error = check_edit(from, to, &next_month.to_string()).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    assert!(check_edit("EUR", "USD", "2026-01").unwrap_err().contains("create a separate rate card"));
    assert_eq!(check_edit("Example Ltd", "Example plc", "2027-01"), Ok(()));
    assert_eq!(check_edit("price = 0.08", "price = \"0.080\"", "2027-01"), Ok(()));
    assert_eq!(check_edit("[[period]]", "[[period]]\nfrom = 2025-01-01\n[[period]]", "2027-01"), Ok(()));
    assert!(
        check_edit("[[period]]", "[[period]]\nfrom = 2025-01-01\nminimum = 1\n[[period]]", "2027-01")
            .is_err()
    );
}
