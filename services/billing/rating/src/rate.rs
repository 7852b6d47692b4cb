//! Computes a month's charges. Prices the usage with the rate card, then applies the minimum charge, any spend
//! commitment that ends in the month, and credits.

use std::collections::BTreeMap;

use crate::calendar::{Day, Month};
use crate::card::{PricesByRegion, PricingPeriod, RateCard, has_regional_price};
use crate::currency::Currency;
use crate::exact::UnroundedMoneySum;
use crate::meter::{Meter, UsageQuantity};
use crate::money::Amount;
use crate::price::CumulativeUsageRange;
use crate::unit::PricingUnit;

type DailyQuantities = [UsageQuantity; 31];

/// One organisation's usage in a month, by meter, region and day.
#[derive(Clone, Debug)]
pub struct MonthUsage<'a> {
    month: Month,
    /// For each meter in the order of [`Meter::ALL`], the daily usage by region.
    usage_by_meter: [BTreeMap<&'a str, DailyQuantities>; Meter::ALL.len()],
}

impl<'a> MonthUsage<'a> {
    pub fn new(month: Month) -> Self {
        Self { month, usage_by_meter: Default::default() }
    }

    /// Adds usage to `day`. A day in another month is ignored.
    pub fn add(&mut self, meter: Meter, region: &'a str, day: Day, quantity: UsageQuantity) {
        if quantity > 0 && day.month() == self.month {
            let day_total =
                &mut self.usage_by_meter[meter as usize].entry(region).or_default()[day.index_in_month()];
            *day_total = day_total.saturating_add(quantity);
        }
    }
}

/// The kind of a charge.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChargeItem {
    /// Usage of a meter in the named region, which has its own price. `None` stands for all regions without their own
    /// price.
    Usage(Meter, Option<String>),
    /// The shortfall from the monthly minimum.
    MinimumShortfall,
    /// The shortfall from the named commitment.
    CommitmentShortfall(String),
    /// The amount drawn from the named credit.
    Credit(String),
}

/// A charge, which becomes one invoice line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Charge {
    pub item: ChargeItem,
    pub first_day: Day,
    pub last_day: Day,
    /// For a usage charge, the quantity and the unit of its price.
    pub quantity_and_unit: Option<(UsageQuantity, PricingUnit)>,
    /// The rounded amount. Negative for a credit.
    pub amount: Amount,
    /// The calculation steps shown on the invoice.
    pub pricing_steps: Vec<String>,
}

/// The state that an organisation's earlier months carry into the next.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BillingCarryOver {
    /// Each month's spend towards commitments: usage, minimums, and shortfalls that were billed early.
    commitment_spend: BTreeMap<(Currency, Month), Amount>,
    /// The amount used of each credit, by name.
    credits_used: BTreeMap<(Currency, String), Amount>,
    /// If this cluster was restored from a backup: the charges that the backed-up cluster had already invoiced, by
    /// currency and month.
    invoiced_before_restore: BTreeMap<(Currency, Month), InvoicedMonthCharges>,
}

/// The amounts that another cluster had invoiced to an organisation before its backup was restored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PreviouslyInvoicedTotals {
    /// Each month's invoiced charges, before credits.
    pub charges_by_month: BTreeMap<(Currency, Month), InvoicedMonthCharges>,
    /// The amount used of each credit, by name.
    pub credits_used: BTreeMap<(Currency, String), Amount>,
}

/// The charges of one month in [`PreviouslyInvoicedTotals`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InvoicedMonthCharges {
    /// The amount charged for usage.
    pub usage_charge: Amount,
    /// The amount charged beyond usage, to reach a minimum or a spend commitment.
    pub shortfall_charge: Amount,
}

impl From<PreviouslyInvoicedTotals> for BillingCarryOver {
    fn from(PreviouslyInvoicedTotals { charges_by_month, credits_used }: PreviouslyInvoicedTotals) -> Self {
        let commitment_spend = charges_by_month
            .iter()
            .map(|(key, month)| (*key, month.usage_charge + month.shortfall_charge))
            .collect();
        Self { commitment_spend, credits_used, invoiced_before_restore: charges_by_month }
    }
}

/// Selects whether a rate card's monthly minimum and spend commitment apply to a month, in addition to its usage
/// prices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BillingTerms {
    WithMinimumAndCommitments,
    /// Only usage is charged, without a monthly minimum or spend commitment.
    UsageOnly,
    /// The organisation's last month. All billing terms apply, and any spend commitment that has not expired is also
    /// due.
    FinalMonth,
}

/// An error from rating a month.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PricingError {
    /// A day has usage, but no period covers it.
    #[error(
        "the rate card has no period for {day}, a day with {meter} usage; add a period (omit its prices \
         if the usage is free)"
    )]
    NoPricingPeriod {
        /// The first meter with usage on a day that no period of the rate card covers.
        meter: Meter,
        /// The first day on which the meter has usage that the rate card does not cover.
        day: Day,
    },
    /// An amount is too large to represent.
    #[error(
        "cannot compute the charges for month {0}: an amount has more than 18 digits; check the rate card's \
     prices and units"
    )]
    AmountTooLarge(Month),
}

impl RateCard {
    /// Computes the charges of one month.
    ///
    /// The caller must rate an organisation's months in order, and pass the same `carry_over` each time. On error,
    /// `carry_over` is unchanged.
    pub fn price_month(
        &self,
        usage: &MonthUsage,
        terms: BillingTerms,
        carry_over: &mut BillingCarryOver,
    ) -> Result<Vec<Charge>, PricingError> {
        let (month, currency) = (usage.month, self.currency);
        let mut charges = Vec::new();
        for meter in Meter::ALL {
            self.add_meter_charges(meter, usage, &mut charges)?;
        }
        let sum_charges = |charges: &[Charge]| charges.iter().map(|charge| charge.amount).sum::<Amount>();
        let (first_day, last_day) = (month.first_day(), month.last_day());
        let whole_month_charge = |item, amount, pricing_step| Charge {
            item,
            first_day,
            last_day,
            quantity_and_unit: None,
            amount,
            pricing_steps: vec![pricing_step],
        };
        let format_amount = |amount| currency.format(amount);

        let usage_cost = sum_charges(&charges);
        let mut month_spend = if let Some(invoiced) =
            carry_over.invoiced_before_restore.get(&(currency, month))
        {
            // Part of the month was invoiced before a restore, possibly with a top-up to the monthly minimum. That
            // top-up is already paid, so deduct it from the cost of further usage.
            let prepaid_amount = usage_cost.min(invoiced.shortfall_charge);
            if prepaid_amount > Amount::ZERO {
                let pricing_step = format!(
                    "{} was invoiced beyond usage before the restore",
                    format_amount(invoiced.shortfall_charge)
                );
                charges.push(whole_month_charge(ChargeItem::MinimumShortfall, -prepaid_amount, pricing_step));
            }
            invoiced.usage_charge + usage_cost.max(invoiced.shortfall_charge)
        } else {
            let minimum =
                if terms == BillingTerms::UsageOnly { Amount::ZERO } else { self.prorated_minimum(month)? };
            if usage_cost < minimum {
                let pricing_step = format!(
                    "minimum of {}, less {} for usage",
                    format_amount(minimum),
                    format_amount(usage_cost)
                );
                charges.push(whole_month_charge(
                    ChargeItem::MinimumShortfall,
                    minimum - usage_cost,
                    pricing_step,
                ));
            }
            usage_cost.max(minimum)
        };

        let due_commitment = self.commitments.iter().find(|entry| match terms {
            BillingTerms::WithMinimumAndCommitments => entry.last_day == last_day,
            BillingTerms::FinalMonth => entry.first_day <= first_day && last_day <= entry.last_day,
            BillingTerms::UsageOnly => false,
        });
        if let Some(commitment) = due_commitment {
            let earlier_months = carry_over
                .commitment_spend
                .range((currency, commitment.first_day.month())..(currency, month));
            let total_spent = month_spend + earlier_months.map(|(_, month_spend)| *month_spend).sum();
            if total_spent < commitment.amount {
                let pricing_step = format!(
                    "{} committed since {}, less {} spent",
                    format_amount(commitment.amount),
                    commitment.first_day,
                    format_amount(total_spent)
                );
                charges.push(whole_month_charge(
                    ChargeItem::CommitmentShortfall(commitment.name.clone()),
                    commitment.amount - total_spent,
                    pricing_step,
                ));
                // If the unspent part of the commitment is billed before the commitment ends, count that charge as
                // spend. Otherwise the invoice for the commitment's last month would bill the same amount again.
                if last_day < commitment.last_day {
                    month_spend += commitment.amount - total_spent;
                }
            }
        }
        let mut amount_owed = sum_charges(&charges);
        if !currency.is_representable(amount_owed) {
            return Err(PricingError::AmountTooLarge(month));
        }

        carry_over.commitment_spend.insert((currency, month), month_spend);
        for credit in
            self.credits.iter().filter(|entry| entry.first_day <= last_day && first_day <= entry.last_day)
        {
            let credit_used = carry_over.credits_used.entry((currency, credit.name.clone())).or_default();
            let credit_applied = amount_owed.min(credit.amount - *credit_used);
            if credit_applied > Amount::ZERO {
                *credit_used += credit_applied;
                amount_owed = amount_owed - credit_applied;
                let pricing_step = format!(
                    "of {}; {} is left",
                    format_amount(credit.amount),
                    format_amount(credit.amount - *credit_used)
                );
                charges.push(whole_month_charge(
                    ChargeItem::Credit(credit.name.clone()),
                    -credit_applied,
                    pricing_step,
                ));
            }
        }
        Ok(charges)
    }

    fn prorated_minimum(&self, month: Month) -> Result<Amount, PricingError> {
        let mut minimum_charge_sum = UnroundedMoneySum::with_divisor(month.day_count() as u128);
        month
            .days()
            .filter_map(|day| self.period(day))
            .for_each(|period| minimum_charge_sum.add_product_over_divisor(period.monthly_minimum, 1));
        self.currency.round(minimum_charge_sum).ok_or(PricingError::AmountTooLarge(month))
    }

    /// Splits `month` into ranges of consecutive days with the same prices for `meter`, even across pricing periods.
    /// Each range is billed as one invoice line.
    fn day_ranges_with_same_prices(
        &self,
        meter: Meter,
        month: Month,
    ) -> Vec<(Day, Day, Option<&PricesByRegion>)> {
        let mut price_runs: Vec<(Day, Day, Option<&PricesByRegion>)> = Vec::new();
        let mut run_first_day = month.first_day();
        while run_first_day.month() == month {
            let period = self.period(run_first_day);
            let run_end = period.map_or(run_first_day, |period| period.last_day.min(month.last_day()));
            let prices = period.map(|period| period.effective_prices(meter));
            match price_runs.last_mut() {
                Some(run) if run.2 == prices && prices.is_some() => run.1 = run_end,
                _ => price_runs.push((run_first_day, run_end, prices)),
            }
            run_first_day = run_end.next();
        }
        price_runs
    }

    /// Places tiered storage after the month's storage while they share prices, so that allowances, tiers and fees apply
    /// once to their sum. `range` starts on `first_day`, and covers the regions that pass `is_on_line`.
    fn combine_storage_meters(
        &self,
        meter: Meter,
        usage: &MonthUsage,
        first_day: Day,
        is_on_line: impl Fn(&str) -> bool,
        range: CumulativeUsageRange,
    ) -> Option<CumulativeUsageRange> {
        let is_shared = |day| self.period(day).is_some_and(PricingPeriod::shares_storage_prices);
        let total = |meter: Meter| {
            usage.usage_by_meter[meter as usize]
                .iter()
                .filter(|(region, _)| is_on_line(region))
                .flat_map(|(_, quantities)| usage.month.days().zip(quantities))
                .filter(|(day, _)| meter == Meter::Storage || is_shared(*day))
                .map(|(_, quantity)| *quantity)
                .try_fold(0, UsageQuantity::checked_add)
        };
        let (before, after) = match meter {
            Meter::Storage => (0, total(Meter::TieredStorage)?),
            Meter::TieredStorage if is_shared(first_day) => (total(Meter::Storage)?, 0),
            _ => return Some(range),
        };
        Some(CumulativeUsageRange {
            cumulative_usage_at_start: range.cumulative_usage_at_start.checked_add(before)?,
            cumulative_usage_at_end: range.cumulative_usage_at_end.checked_add(before)?,
            month_total: range.month_total.checked_add(before + after)?,
        })
    }

    fn add_meter_charges(
        &self,
        meter: Meter,
        usage: &MonthUsage,
        charges: &mut Vec<Charge>,
    ) -> Result<(), PricingError> {
        let (month, regions) = (usage.month, &usage.usage_by_meter[meter as usize]);
        if regions.is_empty() {
            return Ok(());
        }
        for (first_day, last_day, prices) in self.day_ranges_with_same_prices(meter, month) {
            let Some(prices) = prices else {
                if regions.values().any(|days| days[first_day.index_in_month()] > 0) {
                    return Err(PricingError::NoPricingPeriod { meter, day: first_day });
                }
                continue;
            };
            let mut ranges_by_region: BTreeMap<Option<&str>, CumulativeUsageRange> = BTreeMap::new();
            for (&region, days) in regions {
                let is_priced_by_region = has_regional_price(prices, region);
                let usage_range = ranges_by_region.entry(is_priced_by_region.then_some(region)).or_insert(
                    CumulativeUsageRange {
                        cumulative_usage_at_start: 0,
                        cumulative_usage_at_end: 0,
                        month_total: 0,
                    },
                );
                let add_days = |usage_range: UsageQuantity, days: &[UsageQuantity]| {
                    days.iter()
                        .try_fold(usage_range, |usage_range, day| usage_range.checked_add(*day))
                        .ok_or(PricingError::AmountTooLarge(month))
                };
                *usage_range = CumulativeUsageRange {
                    cumulative_usage_at_start: add_days(
                        usage_range.cumulative_usage_at_start,
                        &days[..first_day.index_in_month()],
                    )?,
                    cumulative_usage_at_end: add_days(
                        usage_range.cumulative_usage_at_end,
                        &days[..=last_day.index_in_month()],
                    )?,
                    month_total: add_days(usage_range.month_total, days)?,
                };
            }
            for (region, range) in ranges_by_region
                .into_iter()
                .filter(|(_, range)| range.cumulative_usage_at_start < range.cumulative_usage_at_end)
            {
                let is_on_line = |name: &str| has_regional_price(prices, name).then_some(name) == region;
                let range = self
                    .combine_storage_meters(meter, usage, first_day, is_on_line, range)
                    .ok_or(PricingError::AmountTooLarge(month))?;
                let region = region.map(str::to_owned);
                let (unit, amount, pricing_steps) = match prices.get(&region) {
                    None => (PricingUnit::default_for(meter), Amount::ZERO, vec!["no price".to_owned()]),
                    Some(price) => {
                        let (cost, pricing_steps) = price.cost_and_pricing_steps(range, month);
                        (
                            price.unit,
                            self.currency.round(cost).ok_or(PricingError::AmountTooLarge(month))?,
                            pricing_steps,
                        )
                    }
                };
                let quantity_and_unit =
                    Some((range.cumulative_usage_at_end - range.cumulative_usage_at_start, unit));
                charges.push(Charge {
                    item: ChargeItem::Usage(meter, region),
                    first_day,
                    last_day,
                    quantity_and_unit,
                    amount,
                    pricing_steps,
                });
            }
        }
        Ok(())
    }
}
