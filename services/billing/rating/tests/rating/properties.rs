//! Property tests that price randomly generated usage with randomly generated rate cards.

use meridian_rating::Meter::Requests;
use meridian_rating::{Amount, Charge, ChargeItem, Decimal, split_by_weights};
use proptest::prelude::*;

use crate::support::{card_toml_with_price, parse_card, rate_usage, total_amount};

/// Generates the TOML of a price that uses one of `models`. Money amounts are multiples of `step` × 0.0001.
fn any_price(models: &'static [&'static str], step: i64) -> impl Strategy<Value = String> {
    let tiers = prop::collection::vec((1..400u32, 0..900i64, 0..900i64), 1..5);
    (prop::sample::select(models), 0..200u32, tiers).prop_map(move |(model, free, tiers)| {
        let to_money = |amount| Decimal::new(amount * step, 4);
        let (size, first_price, _) = tiers[0];
        let mut tier_end = 0;
        let tier_entries = tiers.iter().map(|&(width, price, flat)| {
            tier_end += width;
            format!("{{ up_to = {tier_end}, price = {}, flat = {} }}, ", to_money(price), to_money(flat))
        });
        let price_toml = match model {
            "flat" => format!("price = {}", to_money(first_price)),
            "package" => format!("size = {size}\nprice = {}", to_money(first_price)),
            _ => {
                format!(
                    "tiers = [{}{{ price = {} }}]",
                    tier_entries.collect::<String>(),
                    to_money(first_price)
                )
            }
        };
        format!("model = \"{model}\"\nfree = {free}\n{price_toml}")
    })
}

const MONOTONIC_MODELS: &[&str] = &["flat", "graduated", "package"];
const ALL_MODELS: &[&str] = &["flat", "graduated", "package", "volume"];

/// Generates usage as (day of January, region, requests).
fn any_usage() -> impl Strategy<Value = Vec<(u8, &'static str, u128)>> {
    prop::collection::vec((1..=31u8, prop::sample::select(&["us", "eu"][..]), 0..300u128), 0..12)
}

fn charges_for_january(card_text: &str, usage: &[(u8, &str, u128)]) -> Vec<Charge> {
    let days: Vec<String> = usage.iter().map(|(day, ..)| format!("{day:02}")).collect();
    let usage_rows: Vec<_> = usage
        .iter()
        .zip(&days)
        .map(|(&(_, region, count), day)| (Requests, region, &day[..], count))
        .collect();
    rate_usage(&parse_card(card_text), "2026-01", &usage_rows)
}

/// Returns the TOML of a further pricing period that starts on `day` of January and charges `price`.
fn same_price_period(price: &str, day: u8) -> String {
    card_toml_with_price(price).replace("currency = \"USD\"\n", "").replace("01-01", &format!("01-{day:02}"))
}

proptest! {
    #[test]
    fn split_preserves_total(amount in -100_000..100_000i128, weights in prop::collection::vec(0..1_000u128, 1..20)) {
        let parts = split_by_weights(Amount(amount), &weights);
        prop_assert_eq!(parts.iter().copied().sum::<Amount>(), Amount(amount));
        let sum = weights.iter().sum::<u128>() as i128;
        for (part, weight) in parts.iter().zip(&weights).filter(|_| sum > 0) {
            prop_assert!((part.0 * sum - amount * *weight as i128).abs() < sum, "each is within a cent of its share");
        }
    }

    #[test]
    fn split_preserves_total_for_extreme_values(amount in any::<i128>(), weights in prop::collection::vec(prop_oneof![any::<u128>(), Just(0)], 1..6)) {
        prop_assert_eq!(split_by_weights(Amount(amount), &weights).into_iter().sum::<Amount>(), Amount(amount));
    }

    #[test]
    fn rounding_matches_rust_decimal(price in 0..1_000_000i64, count in 0..1_000_000u32) {
        let price = Decimal::new(price, 5);
        let actual = total_amount(&charges_for_january(&card_toml_with_price(&format!("price = {price}")), &[(1, "us", count.into())]));
        prop_assert_eq!(Decimal::from_i128_with_scale(actual.0, 2), (price * Decimal::from(count)).round_dp(2));
    }

    #[test]
    fn more_usage_never_costs_less(price in any_price(MONOTONIC_MODELS, 1), mut usage in any_usage(), day in 1..=31u8, extra in 1..300u128, terms in (0..20u8, 1..20u8, 1..20u8)) {
        let (minimum, commitment, credit) = terms;
        let validity_toml = "from = 2026-01-01\nuntil = 2026-01-31";
        let card_text = card_toml_with_price(&price).replace("[[period]]", &format!("[[period]]\nminimum = {minimum}"))
            + &format!("[[commitment]]\nname = \"a\"\n{validity_toml}\namount = {commitment}\n[[credit]]\nname = \"b\"\n{validity_toml}\namount = {credit}");
        let original_total = total_amount(&charges_for_january(&card_text, &usage));
        usage.push((day, "us", extra));
        prop_assert!(Amount::ZERO <= original_total && original_total <= total_amount(&charges_for_january(&card_text, &usage)));
    }

    #[test]
    fn identical_period_changes_no_line(price in any_price(ALL_MODELS, 1), usage in any_usage(), day in 2..=31u8) {
        prop_assert_eq!(charges_for_january(&(card_toml_with_price(&price) + &same_price_period(&price, day)), &usage), charges_for_january(&card_toml_with_price(&price), &usage));
    }

    /// Splitting a month into two identically priced periods does not change its total. Prices are whole cents to avoid
    /// rounding, and a price for an unused region forces separate lines.
    #[test]
    fn splitting_month_preserves_total(price in any_price(ALL_MODELS, 100), usage in any_usage(), day in 2..=31u8) {
        let regional_price = "[[period.price]]\nmeter = \"requests\"\nregion = \"ap\"\nunit = \"request\"\nprice = 1";
        let charges = charges_for_january(&(card_toml_with_price(&price) + &same_price_period(&price, day) + regional_price), &usage);
        prop_assert!(charges.iter().all(|part| part.item == ChargeItem::Usage(Requests, None) && part.last_day.index_in_month() - part.first_day.index_in_month() < 30));
        prop_assert_eq!(total_amount(&charges), total_amount(&charges_for_january(&card_toml_with_price(&price), &usage)));
        let billed_quantity: u128 = charges.iter().map(|part| part.quantity_and_unit.unwrap().0).sum();
        prop_assert_eq!(billed_quantity, usage.iter().map(|(.., count)| count).sum::<u128>());
    }

    #[test]
    fn charges_ignore_usage_order(price in any_price(ALL_MODELS, 1), (usage, shuffled) in any_usage().prop_flat_map(|usage| (Just(usage.clone()), Just(usage).prop_shuffle()))) {
        prop_assert_eq!(charges_for_january(&card_toml_with_price(&price), &usage), charges_for_january(&card_toml_with_price(&price), &shuffled));
    }
}
