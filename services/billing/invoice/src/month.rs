//! Prices an organisation's usage for one month with one rate card. Produces the invoice lines and each tenant's share
//! of each line.

use std::collections::BTreeMap;

use meridian_rating::{
    Amount, BillingCarryOver, BillingTerms, Charge, ChargeItem, Month, MonthUsage, PricingError, RateCard,
    UsageQuantity, split_by_weights,
};
use meridian_types::TenantId;

use crate::account::TenantUsage;
use crate::line::{InvoiceLineKey, NO_TENANT, ParsedInvoiceLine, TenantShare};

/// Prices a month's usage as invoice lines, and splits each line among the tenants. A usage line is split in proportion
/// to usage. A minimum, commitment or credit is split in proportion to what each tenant owes on the preceding lines.
pub(crate) fn price_invoice_lines(
    card: &RateCard,
    month: Month,
    tenant_usage: &[TenantUsage],
    billing_terms: BillingTerms,
    carry_over: &mut BillingCarryOver,
) -> Result<Vec<ParsedInvoiceLine>, PricingError> {
    let mut usage = MonthUsage::new(month);
    for entry in tenant_usage {
        entry
            .days_with_usage()
            .for_each(|(day, raw_quantity)| usage.add(entry.meter, &entry.region, day, raw_quantity));
    }
    let mut owed_by_tenant: BTreeMap<TenantId, Amount> = BTreeMap::new();
    let charge_to_line =
        |Charge { item, first_day, last_day, quantity_and_unit: metered, amount, pricing_steps }| {
            let key = InvoiceLineKey { item, first_day, last_day };
            let mut tenant_weights: BTreeMap<TenantId, UsageQuantity> = BTreeMap::new();
            if metered.is_some() {
                for entry in tenant_usage {
                    let raw_quantity = entry.quantity_billed_on(&key, card);
                    if raw_quantity > 0 {
                        *tenant_weights.entry(entry.tenant).or_default() += raw_quantity;
                    }
                }
            } else {
                tenant_weights.extend(
                    owed_by_tenant.iter().map(|(tenant, owed)| (*tenant, owed.non_negative_weight())),
                );
                if tenant_weights.is_empty() {
                    tenant_weights.insert(NO_TENANT, 1);
                }
            }
            let tenant_amounts = split_by_weights(amount, &Vec::from_iter(tenant_weights.values().copied()));
            let mut tenant_shares = BTreeMap::new();
            for ((tenant, weight), amount) in tenant_weights.into_iter().zip(tenant_amounts) {
                *owed_by_tenant.entry(tenant).or_default() += amount;
                if matches!(key.item, ChargeItem::Usage(..)) {
                    tenant_shares.insert(
                        tenant,
                        TenantShare {
                            quantity_in_meter_units: weight.try_into().unwrap_or(i128::MAX),
                            amount,
                        },
                    );
                } else if amount != Amount::ZERO {
                    tenant_shares.insert(tenant, TenantShare { quantity_in_meter_units: 0, amount });
                }
            }
            ParsedInvoiceLine { key, unit: metered.map(|(_, unit)| unit), pricing_steps, tenant_shares }
        };
    Ok(card.price_month(&usage, billing_terms, carry_over)?.into_iter().map(charge_to_line).collect())
}
