//! Pricing models, and the cost of a range of a month's usage under one price.

use crate::calendar::Month;
use crate::exact::{Exact, Fine};
use crate::meter::Counted;
use crate::unit::Unit;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Price {
    pub(crate) unit: Unit,
    pub(crate) free: Fine,
    pub(crate) model: Model,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Model {
    Flat(Fine),
    Graduated(Vec<Tier>),
    Volume(Vec<Tier>),
    Package { size: Fine, price: Fine },
}

/// A tier starts where the previous one ends. Only the last tier has no upper limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tier {
    pub(crate) up_to: Option<Fine>,
    pub(crate) price: Fine,
    pub(crate) flat: Fine,
}

/// The position of some days' usage within the month's cumulative usage.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stretch {
    /// The usage before these days.
    pub(crate) from: Counted,
    /// The usage up to and including these days.
    pub(crate) to: Counted,
    pub(crate) all: Counted,
}

impl Price {
    /// Returns the cost of `used` and the steps that explain it. Consecutive ranges cost exactly as much as their
    /// union.
    pub(crate) fn cost(&self, used: Stretch, month: Month) -> (Exact, Vec<String>) {
        let size = self.unit.size(month);
        let shown = |counted| format!("{} {}", self.unit.quantity(counted, month), self.unit);
        let (mut cost, mut steps) = (Exact::per(size), Vec::new());

        let free = self.free.times(size);
        let [from, to, all] = [used.from, used.to, used.all].map(|counted| counted.saturating_sub(free));
        if used.from < free {
            steps.push(format!("{} free", shown(used.to.min(free) - used.from)));
        }
        if from == to {
            return (cost, steps);
        }

        match &self.model {
            Model::Flat(price) => {
                cost.add_part(*price, to - from);
                steps.push(format!("{} × {price}", shown(to - from)));
            }
            Model::Package { size: units, price } => {
                let package = units.times(size).max(1);
                let begun = to.div_ceil(package) - from.div_ceil(package);
                cost.add_whole(*price, begun);
                let name = if begun == 1 { "package" } else { "packages" };
                steps.push(format!("{begun} {name} of {units} {} × {price}", self.unit));
            }
            Model::Graduated(tiers) | Model::Volume(tiers) => {
                let by_volume = matches!(self.model, Model::Volume(_));
                let mut start = 0;
                for (number, tier) in (1..).zip(tiers) {
                    let end = tier.up_to.map_or(Counted::MAX, |up_to| up_to.times(size));
                    let inside = match by_volume {
                        false => to.min(end).saturating_sub(from.max(start)),
                        true if start < all && all <= end => to - from,
                        true => 0,
                    };
                    if inside > 0 {
                        cost.add_part(tier.price, inside);
                        steps.push(format!("tier {number}: {} × {}", shown(inside), tier.price));
                        // The flat fee is charged to the days on which the tier is reached.
                        if tier.flat > Fine::ZERO && from <= start && start < to {
                            cost.add_whole(tier.flat, 1);
                            steps.push(format!("tier {number}: flat fee of {}", tier.flat));
                        }
                    }
                    start = end;
                }
            }
        }
        (cost, steps)
    }
}
