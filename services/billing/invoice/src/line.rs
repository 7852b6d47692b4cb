//! Converts invoice lines between their protobuf form and a parsed form used for calculations. The wording of the
//! generated text must never change, because the hash of a sealed invoice covers that text.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use meridian_rating::{Amount, ChargeItem, Currency, Day, Meter, Month, PricingUnit, RateCard};
use meridian_types::TenantId;
use meridian_wire::v1::invoice_line::Kind;
use meridian_wire::{ApiError, Reason, v1};

/// The placeholder tenant id for the part of an invoice line that is charged to the organisation and not to a tenant.
pub(crate) const NO_TENANT: TenantId = TenantId(0);

/// The item and date range that an invoice line bills. An adjustment or correction has the same key as the line it
/// amends.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct InvoiceLineKey {
    pub(crate) item: ChargeItem,
    pub(crate) first_day: Day,
    pub(crate) last_day: Day,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TenantShare {
    pub(crate) quantity_in_meter_units: i128,
    pub(crate) amount: Amount,
}

#[derive(Clone, Debug)]
pub(crate) struct ParsedInvoiceLine {
    pub(crate) key: InvoiceLineKey,
    pub(crate) unit: Option<PricingUnit>,
    pub(crate) pricing_steps: Vec<String>,
    pub(crate) tenant_shares: BTreeMap<TenantId, TenantShare>,
}

/// Parses a text field of a stored invoice. Meridian wrote the invoice, so a parse failure is an internal error.
pub(crate) fn parse_invoice_field<T: FromStr<Err: Display>>(text: &str) -> Result<T, ApiError> {
    text.parse().map_err(unreadable_invoice_error)
}

pub(crate) fn parse_amount(currency: Currency, text: &str) -> Result<Amount, ApiError> {
    currency.parse_amount(text).map_err(unreadable_invoice_error)
}

fn unreadable_invoice_error(error: impl Display) -> ApiError {
    ApiError::new(
        Reason::Internal,
        format!("cannot read an invoice, which may have been sealed by a later release: {error}"),
    )
}

impl InvoiceLineKey {
    pub(crate) fn month(&self) -> Month {
        self.first_day.month()
    }

    pub(crate) fn contains_day(&self, day: Day) -> bool {
        (self.first_day..=self.last_day).contains(&day)
    }

    /// Returns whether the invoice line bills `meter` in `region`. A line without a region covers every region that has
    /// no line of its own under `card`, the rate card of the line's month.
    pub(crate) fn bills_meter_in_region(&self, meter: Meter, region: &str, card: &RateCard) -> bool {
        match &self.item {
            ChargeItem::Usage(line_meter, Some(line_region)) => *line_meter == meter && line_region == region,
            ChargeItem::Usage(line_meter, None) => {
                *line_meter == meter && !card.has_regional_invoice_line(meter, region, self.first_day)
            }
            _ => false,
        }
    }

    pub(crate) fn meter(&self) -> Option<Meter> {
        if let ChargeItem::Usage(meter, _) = self.item { Some(meter) } else { None }
    }

    pub(crate) fn kind(&self) -> Kind {
        match self.item {
            ChargeItem::Usage(..) => Kind::Usage,
            ChargeItem::MinimumShortfall => Kind::Minimum,
            ChargeItem::CommitmentShortfall(_) => Kind::Commitment,
            ChargeItem::Credit(_) => Kind::Credit,
        }
    }

    pub(crate) fn from_wire(line: &v1::InvoiceLine) -> Result<Self, ApiError> {
        let is_amendment = matches!(line.kind(), Kind::Adjustment | Kind::Correction);
        let item = match if is_amendment { line.changes() } else { line.kind() } {
            Kind::Usage => ChargeItem::Usage(
                parse_invoice_field(&line.meter)?,
                Some(line.region.clone()).filter(|name| !name.is_empty()),
            ),
            Kind::Minimum => ChargeItem::MinimumShortfall,
            Kind::Commitment => ChargeItem::CommitmentShortfall(line.name.clone()),
            Kind::Credit => ChargeItem::Credit(line.name.clone()),
            _ => {
                return Err(unreadable_invoice_error(format_args!(
                    "line {} is of an unknown kind",
                    line.number
                )));
            }
        };
        Ok(Self {
            item,
            first_day: parse_invoice_field(&line.first_day)?,
            last_day: parse_invoice_field(&line.last_day)?,
        })
    }

    fn description(&self) -> String {
        let mut description = match &self.item {
            ChargeItem::Usage(meter, region) => {
                let (initial, name_tail) = meter.as_str().split_at(1);
                let region_suffix = region.as_ref().map(|region| format!(" in {region}")).unwrap_or_default();
                format!("{}{}{region_suffix}", initial.to_uppercase(), name_tail.replace('_', " "))
            }
            ChargeItem::MinimumShortfall => "Monthly minimum".to_owned(),
            ChargeItem::CommitmentShortfall(name) => format!("Commitment: {name}"),
            ChargeItem::Credit(name) => format!("Credit: {name}"),
        };
        if (self.first_day, self.last_day) != (self.month().first_day(), self.month().last_day()) {
            description += &format!(", {} to {}", self.first_day, self.last_day);
        }
        description
    }
}

impl ParsedInvoiceLine {
    pub(crate) fn amount(&self) -> Amount {
        self.tenant_shares.values().map(|share| share.amount).sum()
    }

    pub(crate) fn quantity_in_meter_units(&self) -> i128 {
        self.tenant_shares.values().fold(0, |sum, share| sum.saturating_add(share.quantity_in_meter_units))
    }

    /// Adds each tenant's quantity and amount in `other`, multiplied by `sign`, to that tenant's share of this line.
    pub(crate) fn add_tenant_shares(&mut self, other: &Self, sign: i128) {
        for (tenant, other_share) in &other.tenant_shares {
            let tenant_share = self.tenant_shares.entry(*tenant).or_default();
            tenant_share.quantity_in_meter_units = tenant_share
                .quantity_in_meter_units
                .saturating_add(other_share.quantity_in_meter_units.saturating_mul(sign));
            tenant_share.amount += Amount(other_share.amount.0 * sign);
        }
    }

    /// Formats a raw meter count in the line's pricing unit. Empty if the line has no unit.
    pub(crate) fn format_quantity(&self, raw_quantity: i128) -> String {
        let Some(unit) = self.unit else { return String::new() };
        let unsigned_text = unit.format_quantity(raw_quantity.unsigned_abs(), self.key.month());
        if raw_quantity < 0 && unsigned_text != "0" { format!("-{unsigned_text}") } else { unsigned_text }
    }

    pub(crate) fn from_wire(line: &v1::InvoiceLine, currency: Currency) -> Result<Self, ApiError> {
        let key = InvoiceLineKey::from_wire(line)?;
        let parse_share = |share: &v1::InvoiceShare| {
            let quantity_in_meter_units =
                if share.counted.is_empty() { 0 } else { parse_invoice_field(&share.counted)? };
            Ok((
                TenantId(share.tenant_id),
                TenantShare { quantity_in_meter_units, amount: parse_amount(currency, &share.amount)? },
            ))
        };
        Ok(Self {
            unit: key.meter().and_then(|meter| PricingUnit::parse(meter, &line.unit)),
            key,
            pricing_steps: line.steps.clone(),
            tenant_shares: line.shares.iter().map(parse_share).collect::<Result<_, ApiError>>()?,
        })
    }

    /// Parses all lines of an invoice, in order.
    pub(crate) fn parse_all(invoice: &v1::Invoice) -> Result<Vec<Self>, ApiError> {
        let currency = parse_invoice_field(&invoice.currency)?;
        invoice.lines.iter().map(|line| Self::from_wire(line, currency)).collect()
    }

    /// Converts to the wire form, leaving the line number unset.
    pub(crate) fn to_wire(&self, kind: Kind, currency: Currency) -> v1::InvoiceLine {
        let format_raw_quantity =
            |raw_quantity: i128| self.unit.map(|_| raw_quantity.to_string()).unwrap_or_default();
        let to_wire_share = |(tenant, share): (&TenantId, &TenantShare)| v1::InvoiceShare {
            tenant_id: tenant.0,
            counted: format_raw_quantity(share.quantity_in_meter_units),
            amount: currency.format(share.amount),
        };
        let mut line = v1::InvoiceLine {
            kind: kind.into(),
            description: self.key.description(),
            first_day: self.key.first_day.to_string(),
            last_day: self.key.last_day.to_string(),
            quantity: self.format_quantity(self.quantity_in_meter_units()),
            unit: self.unit.map(|unit| unit.to_string()).unwrap_or_default(),
            counted: format_raw_quantity(self.quantity_in_meter_units()),
            amount: currency.format(self.amount()),
            steps: self.pricing_steps.clone(),
            shares: self.tenant_shares.iter().map(to_wire_share).collect(),
            ..Default::default()
        };
        match &self.key.item {
            ChargeItem::Usage(meter, region) => {
                line.meter = meter.to_string();
                line.region = region.clone().unwrap_or_default();
            }
            ChargeItem::MinimumShortfall => {}
            ChargeItem::CommitmentShortfall(name) | ChargeItem::Credit(name) => line.name.clone_from(name),
        }
        if kind != self.key.kind() {
            line.set_changes(self.key.kind());
        }
        if kind == Kind::Adjustment {
            line.description = format!("Adjustment for {}: {}", self.key.month(), line.description);
        }
        line
    }
}
