//! Rating examples whose amounts are calculated by hand in the comments.

use meridian_rating::Meter::{Egress, Ingress, Requests, Storage, TieredStorage};
use meridian_rating::{BillingCarryOver, BillingTerms, ChargeItem, MonthUsage, PricingError};

use crate::support::{
    GIB, card_toml_with_price, charge_amounts, documented_cards, parse_card, rate_usage, total_amount,
    try_rate,
};

/// Returns the cost in cents of `requests` requests in one month.
fn cost_in_cents(price: &str, requests: u128) -> i128 {
    total_amount(&rate_usage(
        &parse_card(&card_toml_with_price(price)),
        "2026-01",
        &[(Requests, "us", "05", requests)],
    ))
    .0
}

#[test]
fn documented_examples_are_correct() {
    let [short_card, full_card] = documented_cards()[..] else { panic!("the manual has two cards") };
    assert_eq!(
        charge_amounts(&rate_usage(&parse_card(short_card), "2026-01", &[(Ingress, "us", "01", 3 * GIB)])),
        [15]
    );
    let gib_month_byte_secs = GIB * 31 * 86_400;
    let usage_rows = [
        (Ingress, "us", "01", 1_000 * GIB),
        (Ingress, "eu", "31", 510 * GIB),
        (Egress, "us", "09", 6_000 * GIB),
        (Storage, "us", "09", 150 * gib_month_byte_secs),
        (Storage, "ap", "09", 50 * gib_month_byte_secs),
        (Storage, "eu", "09", 15 * gib_month_byte_secs),
        (Requests, "us", "09", 21_000_000),
    ];
    let charges = rate_usage(&parse_card(full_card), "2026-01", &usage_rows);
    assert_eq!(charge_amounts(&charges), [7_000, 10_000, 1_600, 142, 1_200, -10_000]);
    assert_eq!(
        charges[0].pricing_steps,
        ["10 GiB free", "tier 1: 1000 GiB × 0.05", "tier 2: 500 GiB × 0.04"]
    );
    assert_eq!(charges[3].item, ChargeItem::Usage(Storage, Some("eu".to_owned())));
}

#[test]
fn rounds_half_to_even_exactly() {
    assert_eq!([1, 3, 5, 7].map(|count| cost_in_cents("price = 0.005", count)), [0, 2, 2, 4]);
    assert_eq!(cost_in_cents("price = 0.005000000000000001", 1), 1);
    // Rounding is exact: half a cent rounds down to 0, but one more byte, which costs only 10⁻³³ dollars at 10⁻¹⁸
    // dollars per PB, rounds up to 1 cent.
    let tiny_price_card = parse_card(
        &card_toml_with_price("price = 1e-18")
            .replace("\"requests\"", "\"egress\"")
            .replace("\"request\"", "\"PB\""),
    );
    let half_cent_bytes = 5 * 10u128.pow(30);
    assert_eq!(
        [half_cent_bytes, half_cent_bytes + 1].map(|bytes| total_amount(&rate_usage(
            &tiny_price_card,
            "2026-01",
            &[(Egress, "us", "01", bytes)]
        ))
        .0),
        [0, 1]
    );
    // Two tiers that cost 0.4 cents each are summed before rounding, which gives 1 cent instead of 0.
    assert_eq!(
        cost_in_cents("model = \"graduated\"\ntiers = [{ up_to = 1, price = 0.004 }, { price = 0.004 }]", 2),
        1
    );
}

#[test]
fn each_currency_is_rounded_to_its_own_unit() {
    let cost_in_currency = |code| {
        let card = parse_card(&card_toml_with_price("price = 2.4995").replace("USD", code));
        card.currency().format(total_amount(&rate_usage(&card, "2026-01", &[(Requests, "us", "01", 1)])))
    };
    assert_eq!(["JPY", "USD", "KWD"].map(cost_in_currency), ["2", "2.50", "2.500"]);
}

#[test]
fn tier_limit_is_inclusive() {
    let tiers =
        "tiers = [{ up_to = 5, price = 7, flat = 1 }, { up_to = 10, price = 6.5 }, { price = 6, flat = 2 }]";
    let costs_for = |model: &str| {
        [0, 1, 5, 6, 10, 11].map(|count| cost_in_cents(&format!("model = \"{model}\"\n{tiers}"), count))
    };
    // Graduated: 5 requests cost 1 + 5 × 7 = 36; 10 cost 36 + 5 × 6.5 = 68.5; 11 cost 68.5 + 2 + 6 = 76.5.
    assert_eq!(costs_for("graduated"), [0, 800, 3_600, 4_250, 6_850, 7_650]);
    // Volume pricing charges every request at the price of the tier reached: 6 requests cost 6 × 6.5 = 39, and 11 cost
    // a flat fee of 2 + 11 × 6 = 68.
    assert_eq!(costs_for("volume"), [0, 800, 3_600, 3_900, 6_500, 6_800]);
}

#[test]
fn partial_package_is_charged_in_full() {
    let price_toml = "model = \"package\"\nsize = 100\nprice = 5\nfree = 100";
    assert_eq!([100, 101, 200, 201].map(|count| cost_in_cents(price_toml, count)), [0, 500, 500, 1_000]);
}

#[test]
fn usage_accumulates_across_mid_month_price_change() {
    let rate_both_periods = |first_price: &str, second_price: &str| {
        let second_period =
            card_toml_with_price(second_price).replace("currency = \"USD\"\n", "").replace("01-01", "01-16");
        let usage_rows = [(Requests, "us", "15", 70), (Requests, "eu", "16", 70)];
        charge_amounts(&rate_usage(
            &parse_card(&(card_toml_with_price(first_price) + &second_period)),
            "2026-01",
            &usage_rows,
        ))
    };
    let format_tiers = |model: &str, first, second| {
        format!(
            "model = \"{model}\"\nfree = 10\ntiers = [{{ up_to = 100, price = {first} }}, {{ price = {second}, flat = 1 }}]"
        )
    };
    // Of each period's 70 requests, the first period pays 60 × 2 (10 are free). The second pays 40 × 4 in the first
    // tier, and 30 × 3 plus a flat fee of 1 in the second tier.
    assert_eq!(
        rate_both_periods(&format_tiers("graduated", 2, 1), &format_tiers("graduated", 4, 3)),
        [12_000, 25_100]
    );
    // The month's 130 billable requests reach the second tier, so the first period costs 60 × 1 and the second 70 ×
    // 3 + 1.
    assert_eq!(
        rate_both_periods(&format_tiers("volume", 2, 1), &format_tiers("volume", 4, 3)),
        [6_000, 21_100]
    );
    // Two packages of 50 requests start in the first pricing period, and the third starts in the second period.
    let package_price_toml = |price| format!("model = \"package\"\nsize = 50\nprice = {price}");
    assert_eq!(rate_both_periods(&package_price_toml(5), &package_price_toml(7)), [1_000, 700]);
}

#[test]
fn tiering_keeps_the_total_unless_it_has_its_own_price() {
    let tiers = "tiers = [{ up_to = 5, price = 3, flat = 7 }, { price = 2, flat = 1 }]";
    let header = |meter: &str| format!("[[period.price]]\nmeter = '{meter}'\nunit = 'GiB-day'");
    for price in [
        "price = 3\nfree = 2".to_owned(),
        "price = 3\nfree = 2\nregion = 'us'".to_owned(),
        "model = 'package'\nsize = 20\nprice = 3".to_owned(),
        format!("model = 'graduated'\n{tiers}"),
        format!("model = 'volume'\n{tiers}"),
    ] {
        let card = format!("{}\n{}\n{price}\n", card_toml_with_price("price = 1"), header("storage"));
        let total = |card: &str, local: u128, tiered: u128| {
            let usage = [(Storage, "eu", 1), (Storage, "us", local), (TieredStorage, "us", tiered)]
                .map(|(meter, region, gib_days)| (meter, region, "05", gib_days * GIB * 86_400));
            total_amount(&rate_usage(&parse_card(card), "2026-01", &usage)).0
        };
        assert_eq!(total(&card, 3, 6), total(&card, 9, 0), "{price}");
        let free_tier_card = format!("{card}{}\nprice = 0", header("tiered_storage"));
        assert_eq!(total(&free_tier_card, 3, 6), total(&card, 3, 0), "{price}");
    }
}

#[test]
fn unpriced_meter_is_free_but_uncovered_day_fails() {
    let card = parse_card(
        &card_toml_with_price("price = 1")
            .replace("from = 2026-01-01", "from = 2026-01-10\nuntil = 2026-01-20"),
    );
    let free_charges = rate_usage(&card, "2026-01", &[(Egress, "us", "10", GIB)]);
    assert_eq!((charge_amounts(&free_charges), &free_charges[0].pricing_steps[0][..]), (vec![0], "no price"));
    for day in ["09", "21"] {
        let error = try_rate(&card, "2026-01", &[(Egress, "us", day, 1)], &mut BillingCarryOver::default())
            .unwrap_err();
        assert!(
            error
                .to_string()
                .starts_with(&format!("the rate card has no period for 2026-01-{day}, a day with egress"))
        );
    }
    assert_eq!(rate_usage(&card, "2025-01", &[]), []);
}

#[test]
fn prorates_minimum_by_day() {
    let card = parse_card(
        "currency = \"USD\"\n[[period]]\nfrom = 2026-04-11\nminimum = 30\n[[period]]\nfrom = 2026-04-21\nminimum = 100",
    );
    // April's minimum is prorated over its 30 days: 30 × 10/30 + 100 × 10/30.
    assert_eq!(
        ["2026-03", "2026-04", "2026-05"].map(|month| total_amount(&rate_usage(&card, month, &[])).0),
        [0, 4_333, 10_000]
    );
    let usage = MonthUsage::new("2026-05".parse().unwrap());
    assert_eq!(
        card.price_month(&usage, BillingTerms::UsageOnly, &mut BillingCarryOver::default()),
        Ok(Vec::new())
    );
}

#[test]
fn credits_carry_over_and_commitment_is_billed_in_last_month() {
    let card = parse_card(&card_toml_with_price(
        "price = 1
        [[commitment]]\nname = \"spring\"\nfrom = 2026-02-01\nuntil = 2026-04-30\namount = 100
        [[credit]]\nname = \"lasting\"\nfrom = 2026-01-01\namount = 45
        [[credit]]\nname = \"short\"\nfrom = 2026-01-31\nuntil = 2026-02-01\namount = 50",
    ));
    let mut carry_over = BillingCarryOver::default();
    let amounts_by_month = ["2026-01", "2026-02", "2026-03", "2026-04", "2026-05"].map(|month| {
        charge_amounts(&try_rate(&card, month, &[(Requests, "us", "02", 20)], &mut carry_over).unwrap())
    });
    // 10 USD of the credit named `short` expires unused. By April, 60 USD of the 100 USD commitment is spent, and 25
    // USD of the credit named `lasting` remains.
    let charge_and_credit = [2_000, -2_000];
    assert_eq!(
        amounts_by_month,
        [&charge_and_credit[..], &charge_and_credit, &charge_and_credit, &[2_000, 4_000, -2_500], &[2_000]]
    );
}

#[test]
fn rejects_oversized_amount() {
    for price in ["price = 999999999999999999", "model = \"package\"\nsize = 1\nprice = 1e17"] {
        for counts in [[10, 0], [u128::MAX, 0], [u128::MAX, u128::MAX]] {
            let usage_rows = [(Requests, "us", "01", counts[0]), (Requests, "us", "02", counts[1])];
            let result = try_rate(
                &parse_card(&card_toml_with_price(price)),
                "2026-01",
                &usage_rows,
                &mut BillingCarryOver::default(),
            );
            assert!(matches!(result, Err(PricingError::AmountTooLarge(_))), "{result:?}");
        }
    }
}
