//! Helpers for building and rating cards in tests.

use meridian_rating::{
    Amount, BillingCarryOver, BillingTerms, Charge, Day, Meter, MonthUsage, PricingError, RateCard,
    UsageQuantity,
};

pub const GIB: UsageQuantity = 1 << 30;

/// Meter, region, day and quantity.
pub type UsageRow<'a> = (Meter, &'a str, &'a str, UsageQuantity);

pub fn parse_card(text: &str) -> RateCard {
    RateCard::parse(text).unwrap_or_else(|error| panic!("{error}\n{text}"))
}

/// Returns the text of a USD card that starts in 2026 and has one per-request price.
pub fn card_toml_with_price(price: &str) -> String {
    format!(
        "currency = \"USD\"\n[[period]]\nfrom = 2026-01-01\n[[period.price]]\nmeter = \"requests\"\nunit = \"request\"\n{price}\n"
    )
}

/// Returns the example cards in docs/billing/rate-cards.md.
pub fn documented_cards() -> Vec<&'static str> {
    let docs_page = include_str!("../../../../../docs/billing/rate-cards.md");
    docs_page.split("```toml\n").skip(1).map(|block_text| block_text.split("```").next().unwrap()).collect()
}

pub fn try_rate(
    card: &RateCard,
    month: &str,
    usage_rows: &[UsageRow],
    carry_over: &mut BillingCarryOver,
) -> Result<Vec<Charge>, PricingError> {
    let mut usage = MonthUsage::new(month.parse().unwrap());
    for &(meter, region, day, counted) in usage_rows {
        usage.add(meter, region, format!("{month}-{day}").parse::<Day>().unwrap(), counted);
    }
    card.price_month(&usage, BillingTerms::WithMinimumAndCommitments, carry_over)
}

pub fn rate_usage(card: &RateCard, month: &str, usage_rows: &[UsageRow]) -> Vec<Charge> {
    try_rate(card, month, usage_rows, &mut BillingCarryOver::default()).unwrap()
}

pub fn charge_amounts(charges: &[Charge]) -> Vec<i128> {
    charges.iter().map(|charge| charge.amount.0).collect()
}

pub fn total_amount(charges: &[Charge]) -> Amount {
    charges.iter().map(|charge| charge.amount).sum()
}
