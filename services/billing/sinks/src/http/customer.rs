//! Maps usage to an external billing service's customers and meters. Such a service creates its own invoices, so it is
//! not sent Meridian's invoices.

use meridian_rating::Meter;
use meridian_types::listed;
use serde_json::{Value, json};

use crate::config::BillingProviderMapping;
use crate::outcome::RecordEligibility;
use crate::record::{ExportRecord, ResolvedUsage};

/// Value of the customer label that excludes an organisation from being billed through the external billing service.
const OPT_OUT_CUSTOMER_LABEL: &str = "none";

pub(super) struct BillingProviderEvent<'a> {
    pub id: &'a str,
    pub customer: &'a str,
    /// The meter's name in the external billing service.
    pub meter_name: String,
    pub usage: &'a ResolvedUsage,
}

impl BillingProviderMapping {
    pub(super) fn billing_event<'a>(
        &self,
        record: &'a ExportRecord,
    ) -> Result<BillingProviderEvent<'a>, RecordEligibility> {
        let usage = record.usage().ok_or(RecordEligibility::Skip)?;
        let organisation = usage.organisation.as_ref().ok_or(RecordEligibility::TenantHasNoOrganisation)?;
        let customer = match &self.customer_label {
            None => &organisation.name,
            Some(label) => match organisation.labels.get(label).filter(|customer| !customer.is_empty()) {
                Some(customer) if customer == OPT_OUT_CUSTOMER_LABEL => return Err(RecordEligibility::Skip),
                Some(customer) => customer,
                None => {
                    return Err(RecordEligibility::Ineligible(format!(
                        "organisation {} has no label {label}; set the label to the customer ID, or to \
                         `{OPT_OUT_CUSTOMER_LABEL}` to skip the organisation",
                        organisation.name
                    )));
                }
            },
        };
        Ok(BillingProviderEvent {
            id: &record.id,
            customer,
            meter_name: self.meter_name(usage.entry.meter),
            usage,
        })
    }

    /// Converts usage records to billing events, omitting the records that are not eligible for this billing service.
    pub(super) fn billing_events<'a>(&self, records: &'a [ExportRecord]) -> Vec<BillingProviderEvent<'a>> {
        records.iter().filter_map(|record| self.billing_event(record).ok()).collect()
    }

    fn meter_name(&self, meter: Meter) -> String {
        format!("{}{meter}", self.meter_prefix)
    }

    /// Checks that the service has a summing meter for each exported meter. Stripe, Lago and OpenMeter all accept
    /// events for a missing or misconfigured meter, and then bill the wrong amount.
    ///
    /// Many clusters have no bucket, so the meter for tiered storage is required only if the configuration lists it.
    pub(super) fn check_meters(
        &self,
        meters: &[Meter],
        has_default_meters: bool,
        remote_meters: &[BillingProviderMeter],
    ) -> Result<String, String> {
        let (mut missing_meters, mut problems) = (Vec::new(), Vec::new());
        let mut summary =
            "the billing service is reachable, and each exported meter exists there and sums its usage"
                .to_owned();
        for &meter in meters {
            let name = self.meter_name(meter);
            // Take the matching meter with the fewest problems. OpenMeter can have several meters for one event type,
            // and only one needs to be correct.
            match remote_meters
                .iter()
                .filter(|meter| meter.name == name)
                .min_by_key(|meter| meter.misconfigurations.len())
            {
                None if has_default_meters && meter == Meter::TieredStorage => {
                    summary = format!("{summary}; create {name} before you use tiered storage");
                }
                None => missing_meters.push(name),
                Some(meter) if meter.misconfigurations.is_empty() => {}
                Some(meter) => problems.push(format!(
                    "meter {name} is misconfigured in the billing service and would bill wrong amounts: {}",
                    meter.misconfigurations.join(", and ")
                )),
            }
        }
        if !missing_meters.is_empty() {
            problems.push(format!(
                "the billing service has no meter for {}; create the missing meters there, or remove \
                 them from `meters`",
                listed(missing_meters)
            ));
        }
        if problems.is_empty() {
            return Ok(summary);
        }
        Err(problems.join("; "))
    }
}

impl BillingProviderEvent<'_> {
    /// Returns the value and its grouping dimensions as a flat object of strings.
    pub fn properties(&self) -> Value {
        let ResolvedUsage { entry, region, tenant, labels, .. } = self.usage;
        let mut properties =
            json!({ "value": entry.quantity.to_string(), "region": region, "tenant": tenant });
        for (key, value) in labels {
            properties[format!("label_{key}")] = value.as_str().into();
        }
        if let Some(reason) = &entry.adjustment_reason {
            properties["adjustment"] = reason.as_str().into();
        }
        properties
    }
}

/// A meter as a billing service lists it.
pub(super) struct BillingProviderMeter {
    name: String,
    /// Descriptions of the meter's misconfigured settings, which prevent it from summing the `value` field of usage
    /// events.
    misconfigurations: Vec<String>,
}

impl BillingProviderMeter {
    /// Parses a billing service's list of meters. `required_settings` pairs each setting's dotted path with the value
    /// it must have; an empty value means unset.
    pub fn parse_list(list: &Value, name_field: &str, required_settings: &[(&str, &str)]) -> Vec<Self> {
        let parse_meter = |meter: &Value| {
            let problems = required_settings.iter().filter_map(|&(path, expected)| {
                let actual_value = match path.split('.').fold(meter, |value, key| &value[key]) {
                    Value::Null | Value::Bool(false) => String::new(),
                    Value::String(text) => text.clone(),
                    other_value => other_value.to_string(),
                };
                let describe_value =
                    |value: &str| if value.is_empty() { "unset".to_owned() } else { format!("{value:?}") };
                (actual_value != expected).then(|| {
                    format!(
                        "{path} is {} but must be {}",
                        describe_value(&actual_value),
                        describe_value(expected)
                    )
                })
            });
            Some(Self { name: meter[name_field].as_str()?.to_owned(), misconfigurations: problems.collect() })
        };
        list.as_array().into_iter().flatten().filter_map(parse_meter).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tiered_storage_meter_is_required_only_if_listed() {
        let mapping =
            BillingProviderMapping { customer_label: None, meter_prefix: String::new(), units: Vec::new() };
        let remote_meters = ["ingress", "egress", "transfer", "storage", "streams", "requests"]
            .map(|name| BillingProviderMeter { name: name.to_owned(), misconfigurations: Vec::new() });
        let check =
            |has_default_meters| mapping.check_meters(&Meter::ALL, has_default_meters, &remote_meters);
        assert!(check(true).unwrap().contains("create tiered_storage before"));
        assert!(check(false).unwrap_err().contains("no meter for tiered_storage"));
    }
}
