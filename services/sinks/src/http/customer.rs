//! Usage as billing services want it: of a customer, for a meter of theirs. They make their own invoices, and get none.

use meridian_rating::Meter;
use meridian_types::listed;
use serde_json::{Value, json};

use crate::config::Mapping;
use crate::record::{Record, Usage};
use crate::verdict::Fit;

/// The label's value for an organisation that is not billed there.
const NOBODY: &str = "none";

pub(super) struct Event<'a> {
    pub id: &'a str,
    pub customer: &'a str,
    /// What the service calls the meter.
    pub name: String,
    pub usage: &'a Usage,
}

impl Mapping {
    pub(super) fn event<'a>(&self, record: &'a Record) -> Result<Event<'a>, Fit> {
        let usage = record.usage().ok_or(Fit::NotItsOwn)?;
        let organisation = usage.organisation.as_ref().ok_or(Fit::NotItsOwn)?;
        let customer = match &self.label {
            None => &organisation.name,
            Some(label) => match organisation.labels.get(label).filter(|customer| !customer.is_empty()) {
                Some(customer) if customer == NOBODY => return Err(Fit::NotItsOwn),
                Some(customer) => customer,
                None => {
                    return Err(Fit::No(format!(
                        "organisation {} has no label {label}; give it one with its customer, or with `{NOBODY}`",
                        organisation.name
                    )));
                }
            },
        };
        Ok(Event { id: &record.id, customer, name: self.name(usage.used.meter), usage })
    }

    /// Those of records that fit.
    pub(super) fn events<'a>(&self, records: &'a [Record]) -> Vec<Event<'a>> {
        records.iter().filter_map(|record| self.event(record).ok()).collect()
    }

    fn name(&self, meter: Meter) -> String {
        format!("{}{meter}", self.prefix)
    }

    /// All three services take an event for a meter that they lack, and bill nothing for it.
    pub(super) fn check_meters(&self, meters: &[Meter], known: &[String]) -> Result<String, String> {
        let missing: Vec<String> =
            meters.iter().map(|meter| self.name(*meter)).filter(|name| !known.contains(name)).collect();
        if missing.is_empty() {
            return Ok("it answers, and has a meter for each name that it is sent".to_owned());
        }
        Err(format!("it has no meter for {}; make each there, or leave it out of `meters`", listed(missing)))
    }
}

impl Event<'_> {
    /// The value, and what it can be grouped by: flat, and all text.
    pub fn properties(&self) -> Value {
        let Usage { used, region, tenant, labels, .. } = self.usage;
        let mut properties =
            json!({ "value": used.quantity.to_string(), "region": region, "tenant": tenant });
        for (key, value) in labels {
            properties[format!("label_{key}")] = value.as_str().into();
        }
        if let Some(reason) = &used.reason {
            properties["adjustment"] = reason.as_str().into();
        }
        properties
    }
}

/// One field of each object in a list.
pub(super) fn each(list: &Value, field: &str) -> Vec<String> {
    list.as_array().into_iter().flatten().filter_map(|item| Some(item[field].as_str()?.to_owned())).collect()
}
