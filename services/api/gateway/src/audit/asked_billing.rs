//! What a change of BillingService is asked to do, read from its request. Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_metadata::catalog::Billing;
use meridian_wire::{ApiError, decode, v1};
use serde_json::{Value, json};

use super::asked_lists::along;

/// See the module.
pub(super) struct AskedBilling {
    /// The organisation whose owners may do it, too.
    pub owned: Option<String>,
    /// What the call is about.
    pub on: String,
    /// What else it asks for.
    pub details: Value,
}

fn about(on: impl Into<String>, details: Value) -> AskedBilling {
    AskedBilling { owned: None, on: on.into(), details }
}

fn about_budget(organisation: String, name: &str, details: Value) -> AskedBilling {
    AskedBilling { on: format!("budget {organisation}/{name}"), owned: Some(organisation), details }
}

fn quota_of(tenant: &str, principal: &str) -> String {
    if tenant.is_empty() { format!("quota of {principal}") } else { format!("quota of tenant {tenant}") }
}

fn limits(quota: &v1::Quota) -> Value {
    let all = [
        ("ingress_bytes_per_second", quota.ingress_bytes_per_second),
        ("egress_bytes_per_second", quota.egress_bytes_per_second),
        ("requests_per_second", quota.requests_per_second),
        ("connections", quota.connections),
        ("streams", quota.streams),
        ("partitions", quota.partitions),
        ("stored_bytes", quota.stored_bytes),
        ("mirrored_bytes", quota.mirrored_bytes),
    ];
    all.into_iter().filter_map(|(name, limit)| Some((name, limit?))).collect()
}

type Labels = BTreeMap<String, String>;

fn tenants_of(organisation: &v1::Organisation) -> BTreeMap<&str, &Labels> {
    organisation.tenants.iter().map(|tenant| (tenant.name.as_str(), &tenant.labels)).collect()
}

/// Its tenants may be thousands: those are named that come, go, or get other labels.
fn organisation(wanted: &v1::Organisation, billing: &Billing) -> Value {
    let before = billing.organisation(&wanted.name).map(|row| tenants_of(&row.organisation));
    let (before, after) = (before.unwrap_or_default(), tenants_of(wanted));
    let (mut added, mut relabelled) = (vec![], vec![]);
    for (name, labels) in &after {
        match before.get(name) {
            None => added.push((*name).to_owned()),
            Some(known) if known != labels => relabelled.push((*name).to_owned()),
            Some(_) => {}
        }
    }
    let removed = before.keys().filter(|name| !after.contains_key(*name)).map(|name| (*name).to_owned());
    let mut details = along([
        ("owners", wanted.owners.clone()),
        ("tenants_added", added),
        ("tenants_relabelled", relabelled),
        ("tenants_removed", removed.collect()),
    ]);
    details["tenants"] = after.len().into();
    for (name, text) in [("display_name", &wanted.display_name), ("rate_card", &wanted.rate_card)] {
        if !text.is_empty() {
            details[name] = text.as_str().into();
        }
    }
    if !wanted.labels.is_empty() {
        details["labels"] = json!(wanted.labels);
    }
    details
}

/// None: the method is none of that service's changes.
///
/// # Errors
/// INVALID_ARGUMENT: the request cannot be read.
pub(super) fn read(
    method: &str,
    message: Bytes,
    billing: &Billing,
) -> Result<Option<AskedBilling>, ApiError> {
    Ok(Some(match method {
        "StartMetering" => {
            about("metering", json!({ "window_ms": decode::<v1::StartMeteringRequest>(message)?.window_ms }))
        }
        "PutOrganisation" => {
            let wanted = decode::<v1::PutOrganisationRequest>(message)?.organisation.unwrap_or_default();
            about(format!("organisation {}", wanted.name), organisation(&wanted, billing))
        }
        "DeleteOrganisation" => {
            let v1::DeleteOrganisationRequest { name, force } = decode(message)?;
            let budgets = billing.organisation(&name).into_iter().flat_map(|row| row.budgets());
            let mut details = along([("budgets", budgets.map(|budget| budget.name.clone()).collect())]);
            details["force"] = force.into();
            about(format!("organisation {name}"), details)
        }
        "PutQuota" => {
            let quota = decode::<v1::PutQuotaRequest>(message)?.quota.unwrap_or_default();
            about(quota_of(&quota.tenant, &quota.principal), limits(&quota))
        }
        "DeleteQuota" => {
            let v1::DeleteQuotaRequest { tenant, principal } = decode(message)?;
            about(quota_of(&tenant, &principal), Value::Null)
        }
        "PutBudget" => {
            let v1::Budget { organisation, name, amount, labels, thresholds } =
                decode::<v1::PutBudgetRequest>(message)?.budget.unwrap_or_default();
            let details = json!({ "amount": amount, "labels": labels, "thresholds": thresholds });
            about_budget(organisation, &name, details)
        }
        "DeleteBudget" => {
            let v1::DeleteBudgetRequest { organisation, name } = decode(message)?;
            about_budget(organisation, &name, Value::Null)
        }
        "PutRateCard" => {
            // The stream of usage has the text.
            let v1::PutRateCardRequest { name, text, dry_run } = decode(message)?;
            let hash = blake3::hash(text.as_bytes()).to_string();
            let details = json!({ "bytes": text.len(), "blake3": hash, "dry_run": dry_run });
            about(format!("rate card {name}"), details)
        }
        "DeleteRateCard" => {
            about(format!("rate card {}", decode::<v1::DeleteRateCardRequest>(message)?.name), Value::Null)
        }
        "SealInvoices" => {
            let v1::SealInvoicesRequest { month, organisation, early, final_month } = decode(message)?;
            let on = match organisation.as_str() {
                "" => "all organisations".to_owned(),
                name => format!("organisation {name}"),
            };
            match final_month.as_str() {
                "" => about(on, json!({ "month": month, "early": early })),
                month => about(on, json!({ "month": month, "early": early, "final": true })),
            }
        }
        "CreateCreditNote" => {
            let v1::CreateCreditNoteRequest { invoice, amount, line, reason } = decode(message)?;
            about(format!("invoice {invoice}"), json!({ "amount": amount, "line": line, "reason": reason }))
        }
        _ => return Ok(None),
    }))
}
