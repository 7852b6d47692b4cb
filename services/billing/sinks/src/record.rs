//! Defines the usage and invoice records that sinks export. A record is built from a ledger entry by resolving the
//! entry's IDs to names. Performs no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_ledger::{BillingHistory, LedgerEvent};
use meridian_rating::{Day, Meter};
use meridian_types::{RegionId, TenantId, Timestamp};
use meridian_wire::v1;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// A tenant's usage of one meter in a sealed (finalised) time window, or a later adjustment to that usage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsageEntry {
    pub id: String,
    pub region: RegionId,
    pub tenant: TenantId,
    #[serde(with = "as_text")]
    pub meter: Meter,
    #[serde(rename = "from")]
    pub window_start: Timestamp,
    /// The end of the usage window. `None` for an adjustment.
    #[serde(rename = "until")]
    pub window_end: Option<Timestamp>,
    #[serde(with = "as_text")]
    pub quantity: i128,
    /// The reason for an adjustment. `None` for a usage window's regular total.
    #[serde(rename = "reason")]
    pub adjustment_reason: Option<String>,
}

impl UsageEntry {
    pub fn from_event(event: LedgerEvent) -> Option<Self> {
        match event {
            LedgerEvent::WindowSealed(sealed) => Some(Self {
                id: sealed.id(),
                region: sealed.region,
                tenant: sealed.tenant,
                meter: sealed.meter,
                window_start: sealed.start_time,
                window_end: Some(sealed.end_time),
                quantity: i128::try_from(sealed.quantity).unwrap_or(i128::MAX),
                adjustment_reason: None,
            }),
            LedgerEvent::AdjustmentRecorded(adjusted) => Some(Self {
                id: adjusted.id(),
                region: adjusted.frame.origin.region,
                tenant: adjusted.tenant,
                meter: adjusted.meter,
                window_start: adjusted.window_start,
                window_end: None,
                quantity: adjusted.quantity,
                adjustment_reason: Some(adjusted.reason.to_string()),
            }),
            LedgerEvent::UsageAdded(_) | LedgerEvent::InvoiceSealed(_) => None,
        }
    }
}

/// A usage entry or an invoice number, from which an `ExportRecord` is built. Rejected records are stored in this form,
/// so that each retry looks up the tenant and region names again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum UnresolvedExportRecord {
    #[serde(rename = "used")]
    Usage(UsageEntry),
    /// An invoice or credit note, identified by its number.
    Invoice(String),
}

/// A usage or invoice entry with its ids resolved to names, ready to send to a sink.
#[derive(Clone, Debug)]
pub(crate) struct ExportRecord {
    /// The record's id, which is unique even across clusters.
    pub id: String,
    pub body: RecordBody,
}

#[derive(Clone, Debug)]
pub(crate) enum RecordBody {
    ResolvedUsage(ResolvedUsage),
    Invoice(Arc<v1::Invoice>),
}

#[derive(Clone, Debug)]
pub(crate) struct ResolvedUsage {
    pub entry: UsageEntry,
    pub region: String,
    pub tenant: String,
    /// The organisation that owned the tenant on the day of the usage. This is the latest version of the organisation's
    /// record, because its customer label may have been added after the usage occurred.
    pub organisation: Option<Arc<v1::Organisation>>,
    /// The organisation's labels, overridden by the tenant's.
    pub labels: BTreeMap<String, String>,
}

impl ExportRecord {
    /// Builds a record by looking up the ids of `entry` in the billing `facts`. `None` if a region, tenant or invoice
    /// is not known yet.
    pub fn resolve(entry: &UnresolvedExportRecord, cluster: &str, facts: &BillingHistory) -> Option<Self> {
        let (id, body) = match entry {
            UnresolvedExportRecord::Usage(usage_entry) => {
                (&usage_entry.id, RecordBody::ResolvedUsage(ResolvedUsage::resolve(usage_entry, facts)?))
            }
            UnresolvedExportRecord::Invoice(number) => (number, RecordBody::Invoice(facts.invoice(number)?)),
        };
        // The Standard Webhooks signature format joins its fields with `.`, so the id must not contain one.
        let id = format!("{}-{id}", cluster.get(..8).unwrap_or(cluster)).replace('.', "_");
        Some(Self { id, body })
    }

    pub fn to_unresolved(&self) -> UnresolvedExportRecord {
        match &self.body {
            RecordBody::ResolvedUsage(usage) => UnresolvedExportRecord::Usage(usage.entry.clone()),
            RecordBody::Invoice(invoice) => UnresolvedExportRecord::Invoice(invoice.number.clone()),
        }
    }

    pub fn usage(&self) -> Option<&ResolvedUsage> {
        match &self.body {
            RecordBody::ResolvedUsage(usage) => Some(usage),
            RecordBody::Invoice(_) => None,
        }
    }

    /// Returns the start of the usage window, or the time at which the invoice was sealed.
    pub fn time(&self) -> Timestamp {
        match &self.body {
            RecordBody::ResolvedUsage(usage) => usage.entry.window_start,
            RecordBody::Invoice(invoice) => Timestamp(invoice.sealed_at_ms),
        }
    }

    /// Returns the record as JSON. Quantities and amounts are strings, because most readers parse JSON numbers as
    /// floats.
    pub fn to_json(&self) -> Value {
        match &self.body {
            RecordBody::ResolvedUsage(usage) => usage.to_json(),
            RecordBody::Invoice(invoice) => invoice_to_json(invoice),
        }
    }
}

impl ResolvedUsage {
    fn resolve(usage_entry: &UsageEntry, facts: &BillingHistory) -> Option<Self> {
        let (region, tenant) =
            (facts.region_name(usage_entry.region)?, facts.tenant_name(usage_entry.tenant)?);
        let organisation_history = facts
            .billing_owner(usage_entry.tenant, Day::of(usage_entry.window_start))
            .and_then(|id| facts.organisation(id));
        let mut labels = BTreeMap::from([("project".to_owned(), tenant.to_owned())]);
        let mut versions = organisation_history
            .into_iter()
            .flat_map(|organisation_history| organisation_history.versions().iter().rev());
        let last_membership = versions.find_map(|(_, organisation)| {
            Some((
                organisation,
                organisation.tenants.iter().find(|member| member.id == usage_entry.tenant.0)?,
            ))
        });
        if let Some((organisation, member)) = last_membership {
            labels.extend(organisation.labels.clone());
            labels.extend(member.labels.clone());
        }
        let organisation =
            organisation_history.map(|organisation_history| organisation_history.newest_version().clone());
        Some(Self {
            entry: usage_entry.clone(),
            region: region.to_owned(),
            tenant: tenant.to_owned(),
            organisation,
            labels,
        })
    }

    fn to_json(&self) -> Value {
        let (usage_entry, organisation) = (&self.entry, self.organisation.as_ref());
        let mut data = json!({
            "organisation": organisation.map(|owner| &owner.name), "organisation_id": organisation.map(|owner| owner.id),
            "tenant": self.tenant, "tenant_id": usage_entry.tenant, "region": self.region, "labels": self.labels,
            "meter": usage_entry.meter.as_str(), "unit": usage_entry.meter.unit_name(), "quantity": usage_entry.quantity.to_string(),
            "window_start": format_rfc3339(usage_entry.window_start),
        });
        if let Some(until) = usage_entry.window_end {
            data["window_end"] = format_rfc3339(until).into();
        }
        if let Some(reason) = &usage_entry.adjustment_reason {
            data["reason"] = reason.as_str().into();
        }
        data
    }
}

fn invoice_to_json(invoice: &v1::Invoice) -> Value {
    let to_kind_label = |name: &str| name.trim_start_matches("KIND_").to_lowercase();
    let none_if_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let lines = invoice.lines.iter().map(|line| {
        let shares = line.shares.iter().map(|share| {
            json!({ "tenant_id": share.tenant_id, "counted": none_if_empty(&share.counted), "amount": share.amount })
        });
        json!({
            "number": line.number, "kind": to_kind_label(line.kind().as_str_name()), "description": line.description,
            "meter": none_if_empty(&line.meter), "region": none_if_empty(&line.region), "first_day": none_if_empty(&line.first_day),
            "last_day": none_if_empty(&line.last_day), "quantity": none_if_empty(&line.quantity), "unit": none_if_empty(&line.unit),
            "counted": none_if_empty(&line.counted), "amount": line.amount, "shares": shares.collect::<Value>(),
        })
    });
    let tenants = invoice.tenants.iter().map(|tenant| {
        json!({ "id": tenant.id, "name": tenant.name, "labels": tenant.labels, "amount": tenant.amount })
    });
    json!({
        "number": invoice.number, "kind": to_kind_label(invoice.kind().as_str_name()), "organisation": invoice.organisation,
        "organisation_id": invoice.organisation_id, "display_name": invoice.display_name, "month": invoice.month,
        "currency": invoice.currency, "total": invoice.total, "rate_card": invoice.rate_card,
        "rate_card_version": invoice.rate_card_version, "sealed_at": format_rfc3339(Timestamp(invoice.sealed_at_ms)),
        "early": invoice.early, "corrects": none_if_empty(&invoice.corrects), "reason": none_if_empty(&invoice.reason),
        "digest": invoice.digest, "lines": lines.collect::<Value>(), "tenants": tenants.collect::<Value>(),
    })
}

pub(crate) fn format_rfc3339(time: Timestamp) -> String {
    let time = i64::try_from(time.0).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(jiff::Timestamp::MAX).to_string()
}

/// Serialises a value through `Display` and `FromStr`.
mod as_text {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::{Deserialize as _, Deserializer, Serializer, de};

    pub fn serialize<S: Serializer>(value: &impl Display, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}
