//! Defines a rate card's pricing models, such as tiered prices, and computes the cost of the usage on a range of days
//! within a month.

use crate::calendar::Month;
use crate::exact::{FixedPoint, UnroundedMoneySum};
use crate::meter::UsageQuantity;
use crate::unit::PricingUnit;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Price {
    pub(crate) unit: PricingUnit,
    pub(crate) free_units: FixedPoint,
    pub(crate) model: PricingModel,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PricingModel {
    Flat(FixedPoint),
    Graduated(Vec<PriceTier>),
    Volume(Vec<PriceTier>),
    Package { units_per_package: FixedPoint, price: FixedPoint },
}

/// One price tier. It starts where the previous tier ends, and only the last tier has no upper limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PriceTier {
    pub(crate) upper_bound: Option<FixedPoint>,
    pub(crate) unit_price: FixedPoint,
    pub(crate) flat_fee: FixedPoint,
}

/// The part of a month's cumulative usage that falls on a range of consecutive days.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CumulativeUsageRange {
    /// The month's usage before the first day of the range.
    pub(crate) cumulative_usage_at_start: UsageQuantity,
    /// The month's usage up to and including the last day of the range.
    pub(crate) cumulative_usage_at_end: UsageQuantity,
    pub(crate) month_total: UsageQuantity,
}

impl Price {
    /// Returns the cost of `usage_range` and the calculation steps to show on the invoice. Splitting a range in two
    /// does not change its total cost.
    pub(crate) fn cost_and_pricing_steps(
        &self,
        usage_range: CumulativeUsageRange,
        month: Month,
    ) -> (UnroundedMoneySum, Vec<String>) {
        let unit_size = self.unit.size_in_base_units(month);
        let format_quantity =
            |counted| format!("{} {}", self.unit.format_quantity(counted, month), self.unit);
        let (mut cost, mut steps) = (UnroundedMoneySum::with_divisor(unit_size), Vec::new());

        let free_quantity = self.free_units.mul_floor(unit_size);
        let [from, to, month_total] = [
            usage_range.cumulative_usage_at_start,
            usage_range.cumulative_usage_at_end,
            usage_range.month_total,
        ]
        .map(|counted| counted.saturating_sub(free_quantity));
        if usage_range.cumulative_usage_at_start < free_quantity {
            steps.push(format!(
                "{} free",
                format_quantity(
                    usage_range.cumulative_usage_at_end.min(free_quantity)
                        - usage_range.cumulative_usage_at_start
                )
            ));
        }
        if from == to {
            return (cost, steps);
        }

        match &self.model {
            PricingModel::Flat(price) => {
                cost.add_product_over_divisor(*price, to - from);
                steps.push(format!("{} × {price}", format_quantity(to - from)));
            }
            PricingModel::Package { units_per_package: units, price } => {
                let package_size = units.mul_floor(unit_size).max(1);
                let packages_started = to.div_ceil(package_size) - from.div_ceil(package_size);
                cost.add_product(*price, packages_started);
                let name = if packages_started == 1 { "package" } else { "packages" };
                steps.push(format!("{packages_started} {name} of {units} {} × {price}", self.unit));
            }
            PricingModel::Graduated(tiers) | PricingModel::Volume(tiers) => {
                let is_volume_priced = matches!(self.model, PricingModel::Volume(_));
                let mut tier_start = 0;
                for (number, tier) in (1..).zip(tiers) {
                    let tier_end =
                        tier.upper_bound.map_or(UsageQuantity::MAX, |up_to| up_to.mul_floor(unit_size));
                    let quantity_in_tier = match is_volume_priced {
                        false => to.min(tier_end).saturating_sub(from.max(tier_start)),
                        true if tier_start < month_total && month_total <= tier_end => to - from,
                        true => 0,
                    };
                    if quantity_in_tier > 0 {
                        cost.add_product_over_divisor(tier.unit_price, quantity_in_tier);
                        steps.push(format!(
                            "tier {number}: {} × {}",
                            format_quantity(quantity_in_tier),
                            tier.unit_price
                        ));
                        // Charge a tier's flat fee only once, in the range of days in which usage enters the tier.
                        if tier.flat_fee > FixedPoint::ZERO && from <= tier_start && tier_start < to {
                            cost.add_product(tier.flat_fee, 1);
                            steps.push(format!("tier {number}: flat fee of {}", tier.flat_fee));
                        }
                    }
                    tier_start = tier_end;
                }
            }
        }
        (cost, steps)
    }
}
