//! Writes an invoice as a FOCUS 1.3 Cost and Usage dataset (<https://focus.finops.org>), with all mandatory columns and
//! the conditional ones that apply. An empty cell is null.

use meridian_rating::{ChargeItem, Day, Decimal, Meter, Month};
use meridian_wire::v1::invoice_line::Kind;
use meridian_wire::{ApiError, v1};

use super::sheet::CsvCell::{Number, Text};
use super::sheet::{CsvSheet, TenantShareCsvRow};
use crate::line::parse_invoice_field;

const SERVICE_NAME: &str = "Meridian";
/// The region of a usage line that sums several regions under one price.
const GLOBAL_REGION: &str = "global";

/// The column names, separated by spaces. `ProviderName` and `PublisherName` are kept for tools older than FOCUS 1.3.
/// Add new columns last, because scripts may read by position.
const FOCUS_COLUMNS: &str = "BilledCost BillingAccountId BillingAccountName BillingCurrency BillingPeriodEnd BillingPeriodStart \
    ChargeCategory ChargeClass ChargeDescription ChargeFrequency ChargePeriodEnd ChargePeriodStart ConsumedQuantity ConsumedUnit \
    ContractedCost EffectiveCost HostProviderName InvoiceId InvoiceIssuerName ListCost \
    PricingQuantity PricingUnit ProviderName PublisherName RegionId RegionName ServiceCategory ServiceName ServiceProviderName \
    ServiceSubcategory SkuId SkuMeter SkuPriceId SubAccountId SubAccountName Tags x_InvoiceLine ContractedUnitPrice ListUnitPrice";

fn format_midnight(day: Day) -> String {
    format!("{day}T00:00:00Z")
}

/// Converts a rate card's unit to FOCUS notation, such as `GiB-Months` or `1000000 Requests`.
fn to_focus_unit(card_unit: &str) -> String {
    let capitalise = |word: &str| {
        word.char_indices()
            .map(|(index, c)| if index == 0 { c.to_ascii_uppercase() } else { c })
            .collect::<String>()
    };
    match (card_unit, card_unit.split_once('-')) {
        (_, Some((measure, period))) => format!("{}-{}s", capitalise(measure), capitalise(period)),
        ("thousand requests", _) => "1000 Requests".to_owned(),
        ("million requests", _) => "1000000 Requests".to_owned(),
        ("billion requests", _) => "1000000000 Requests".to_owned(),
        (other, _) => capitalise(other),
    }
}

/// Returns the row's average unit price. The FOCUS billing format requires unit price times quantity to equal the cost,
/// even with tiers and allowances.
fn average_unit_price(amount: &str, quantity: &str) -> Option<String> {
    let price = amount.parse::<Decimal>().ok()?.checked_div(quantity.parse().ok()?)?;
    Some(price.round_dp(20).normalize().to_string())
}

fn focus_consumed_unit(meter: Meter) -> &'static str {
    match meter {
        Meter::Ingress | Meter::Egress | Meter::Transfer => "B",
        Meter::Storage | Meter::TieredStorage => "B-Seconds",
        Meter::Streams => "Stream-Seconds",
        Meter::Requests => "Requests",
    }
}

pub(super) fn render_focus_csv(invoice: &v1::Invoice) -> Result<Vec<u8>, ApiError> {
    let month: Month = parse_invoice_field(&invoice.month)?;
    let (period_start, period_end) =
        (format_midnight(month.first_day()), format_midnight(month.next().first_day()));
    let issuer = if invoice.issuer.is_empty() { SERVICE_NAME } else { &invoice.issuer };
    let account_id = invoice.organisation_id.to_string();
    let account_name =
        if invoice.display_name.is_empty() { &invoice.organisation } else { &invoice.display_name };

    CsvSheet::build(
        invoice,
        FOCUS_COLUMNS.split(' '),
        |sheet, TenantShareCsvRow { wire_line, line, tenant, quantity_in_meter_units, quantity, amount }| {
            let subject = &line.key;
            let (category, frequency) = match subject.item {
                ChargeItem::Usage(..) => ("Usage", "Usage-Based"),
                ChargeItem::MinimumShortfall => ("Adjustment", "Recurring"),
                ChargeItem::CommitmentShortfall(_) => ("Adjustment", "One-Time"),
                ChargeItem::Credit(_) => ("Credit", "One-Time"),
            };
            let is_correction = matches!(wire_line.kind(), Kind::Adjustment | Kind::Correction);
            let usage_unit = subject.meter().filter(|_| line.unit.is_some()).map_or("", focus_consumed_unit);
            let sku_price_id = line.unit.map(|_| {
                let region = if wire_line.region.is_empty() { "*" } else { &wire_line.region };
                format!("{}/{}/{region}/{}", invoice.rate_card, wire_line.meter, subject.first_day)
            });
            let (region, price_per_unit) = match (&subject.item, is_correction) {
                (ChargeItem::Usage(_, region), true) => {
                    (region.as_deref().unwrap_or(GLOBAL_REGION), String::new())
                }
                (ChargeItem::Usage(_, region), false) => (
                    region.as_deref().unwrap_or(GLOBAL_REGION),
                    average_unit_price(&amount, &quantity).unwrap_or_else(|| "0".to_owned()),
                ),
                _ => ("", String::new()),
            };
            let sub_account_id = if tenant.id == 0 { String::new() } else { tenant.id.to_string() };
            let tags = (!tenant.labels.is_empty()).then(|| serde_json::json!(tenant.labels).to_string());
            sheet.write_row([
                Number(amount.clone()),
                Text(&account_id),
                Text(account_name),
                Text(&invoice.currency),
                Text(&period_end),
                Text(&period_start),
                Text(category),
                Text(if is_correction { "Correction" } else { "" }),
                Text(&wire_line.description),
                Text(frequency),
                Text(&format_midnight(subject.last_day.next())),
                Text(&format_midnight(subject.first_day)),
                Number(quantity_in_meter_units),
                Text(usage_unit),
                Number(amount.clone()),
                Number(amount.clone()),
                Text(issuer),
                Text(&invoice.number),
                Text(issuer),
                Number(amount),
                Number(quantity),
                Text(&to_focus_unit(&wire_line.unit)),
                Text(issuer),
                Text(issuer),
                Text(region),
                Text(region),
                Text("Integration"),
                Text(SERVICE_NAME),
                Text(issuer),
                Text("Messaging"),
                Text(&wire_line.meter),
                Text(&wire_line.meter),
                Text(&sku_price_id.unwrap_or_default()),
                Text(&sub_account_id),
                Text(&tenant.name),
                Text(&tags.unwrap_or_default()),
                Number(wire_line.number.to_string()),
                Number(price_per_unit.clone()),
                Number(price_per_unit),
            ])
        },
    )
}
