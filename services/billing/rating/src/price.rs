//! Pricing models, and the cost of a range of a month's usage under one price.

use crate::calendar::Month;
use crate::exact::{ExactSum, FixedPoint};
use crate::meter::Counted;
use crate::unit::Unit;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Price {
    pub(crate) unit: Unit,
    pub(crate) free: FixedPoint,
    pub(crate) model: PricingModel,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PricingModel {
    Flat(FixedPoint),
    Graduated(Vec<Tier>),
    Volume(Vec<Tier>),
    Package { size: FixedPoint, price: FixedPoint },
}

/// One price tier. It starts where the previous tier ends, and only the last tier has no upper limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tier {
    pub(crate) up_to: Option<FixedPoint>,
    pub(crate) price: FixedPoint,
    pub(crate) flat_fee: FixedPoint,
}

/// The span of a month's cumulative usage that a run of consecutive days accounts for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UsageRange {
    /// The month's usage before the first day of the run.
    pub(crate) from: Counted,
    /// The month's usage up to and including the last day of the run.
    pub(crate) to: Counted,
    pub(crate) month_total: Counted,
}

impl Price {
    /// Returns the cost of `usage_range` and the calculation steps to show on the invoice. Consecutive ranges cost
    /// exactly as much as their union.
    pub(crate) fn cost(&self, used: UsageRange, month: Month) -> (ExactSum, Vec<String>) {
        let size = self.unit.size(month);
        let format_quantity = |counted| format!("{} {}", self.unit.quantity(counted, month), self.unit);
        let (mut cost, mut steps) = (ExactSum::with_divisor(size), Vec::new());

        let free = self.free.times(size);
        let [from, to, month_total] =
            [used.from, used.to, used.month_total].map(|counted| counted.saturating_sub(free));
        if used.from < free {
            steps.push(format!("{} free", format_quantity(used.to.min(free) - used.from)));
        }
        if from == to {
            return (cost, steps);
        }

        match &self.model {
            PricingModel::Flat(price) => {
                cost.add_fraction(*price, to - from);
                steps.push(format!("{} × {price}", format_quantity(to - from)));
            }
            PricingModel::Package { size: units, price } => {
                let package = units.times(size).max(1);
                let started = to.div_ceil(package) - from.div_ceil(package);
                cost.add_multiple(*price, started);
                let name = if started == 1 { "package" } else { "packages" };
                steps.push(format!("{started} {name} of {units} {} × {price}", self.unit));
            }
            PricingModel::Graduated(tiers) | PricingModel::Volume(tiers) => {
                let by_volume = matches!(self.model, PricingModel::Volume(_));
                let mut start = 0;
                for (number, tier) in (1..).zip(tiers) {
                    let end = tier.up_to.map_or(Counted::MAX, |up_to| up_to.times(size));
                    let in_tier = match by_volume {
                        false => to.min(end).saturating_sub(from.max(start)),
                        true if start < month_total && month_total <= end => to - from,
                        true => 0,
                    };
                    if in_tier > 0 {
                        cost.add_fraction(tier.price, in_tier);
                        steps.push(format!("tier {number}: {} × {}", format_quantity(in_tier), tier.price));
                        // Charge a tier's flat fee only once, in the range of days in which usage enters the tier.
                        if tier.flat_fee > FixedPoint::ZERO && from <= start && start < to {
                            cost.add_multiple(tier.flat_fee, 1);
                            steps.push(format!("tier {number}: flat fee of {}", tier.flat_fee));
                        }
                    }
                    start = end;
                }
            }
        }
        (cost, steps)
    }
}
