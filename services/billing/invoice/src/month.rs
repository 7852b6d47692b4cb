//! Rates one month of an organisation with one rate card, producing invoice lines and each tenant's share of them.

use std::collections::BTreeMap;

use meridian_rating::{
    Amount, Card, CarryOver, Charge, ChargeItem, Counted, Month, MonthUsage, RateError, Terms, split,
};
use meridian_types::TenantId;

use crate::account::TenantUsage;
use crate::line::{Line, LineSubject, NO_TENANT, TenantShare};

/// Rates a month into invoice lines, each split among the tenants. Usage lines are split by usage. Minimums,
/// commitments and credits are split by what each tenant owes on the preceding lines.
pub(crate) fn rate_lines(
    card: &Card,
    month: Month,
    tenant_usage: &[TenantUsage],
    terms: Terms,
    carry_over: &mut CarryOver,
) -> Result<Vec<Line>, RateError> {
    let mut usage = MonthUsage::new(month);
    for entry in tenant_usage {
        entry
            .days_with_usage()
            .for_each(|(day, counted)| usage.add(entry.meter, &entry.region, day, counted));
    }
    let mut owed: BTreeMap<TenantId, Amount> = BTreeMap::new();
    let charge_to_line = |Charge { item, first_day, last_day, used: metered, amount, pricing_steps }| {
        let subject = LineSubject { item, first_day, last_day };
        let mut weights: BTreeMap<TenantId, Counted> = BTreeMap::new();
        if metered.is_some() {
            for entry in tenant_usage {
                let counted = entry.quantity_billed_on(&subject, card);
                if counted > 0 {
                    *weights.entry(entry.tenant).or_default() += counted;
                }
            }
        } else {
            weights.extend(owed.iter().map(|(tenant, owed)| (*tenant, owed.weight())));
            if weights.is_empty() {
                weights.insert(NO_TENANT, 1);
            }
        }
        let tenant_amounts = split(amount, &Vec::from_iter(weights.values().copied()));
        let mut tenant_shares = BTreeMap::new();
        for ((tenant, weight), amount) in weights.into_iter().zip(tenant_amounts) {
            *owed.entry(tenant).or_default() += amount;
            if matches!(subject.item, ChargeItem::Usage(..)) {
                tenant_shares.insert(
                    tenant,
                    TenantShare { raw_quantity: weight.try_into().unwrap_or(i128::MAX), amount },
                );
            } else if amount != Amount::ZERO {
                tenant_shares.insert(tenant, TenantShare { raw_quantity: 0, amount });
            }
        }
        Line { subject, unit: metered.map(|(_, unit)| unit), pricing_steps, tenant_shares }
    };
    Ok(card.rate(&usage, terms, carry_over)?.into_iter().map(charge_to_line).collect())
}
