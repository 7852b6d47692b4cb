//! Consequences for metering, organisations and quotas.

use std::sync::Arc;

use meridian_metadata::catalog::CommandOutcome;
use meridian_types::counted;
use meridian_wire::v1::Quota;
use meridian_wire::v1::consequence::Kind;

use super::change::{Change, changed_keys};
use super::report::{Object, Report};

pub(super) fn compare(change: Change<'_>, report: &mut Report) {
    if !change.may_include(|outcome| matches!(outcome, CommandOutcome::BillingChanged { .. })) {
        return;
    }
    let (old, new) = (change.before.billing(), change.after.billing());
    if old.metering_settings().is_none() && new.metering_settings().is_some() {
        report.add_for_cluster(Kind::Irreversible, "start usage metering, which cannot be disabled");
    }
    for row in old.organisations() {
        let effect = match new.organisation(&row.organisation.name) {
            None => "be deleted with all budgets, and any unbilled usage will never be billed".to_owned(),
            Some(next) if next.last_invoiced_month != row.last_invoiced_month => {
                format!(
                    "get a sealed invoice for {}, which only a credit note can correct",
                    next.last_invoiced_month
                )
            }
            Some(_) => continue,
        };
        report.add(Kind::Irreversible, &Object::new("organisation", &row.organisation.name), effect);
    }
    for (name, quota) in new.principal_quotas() {
        compare_zero_limits(old.principal_quota(name), quota, &Object::new("principal", name), report);
    }
    for tenant in changed_keys(old.tenant_quotas(), new.tenant_quotas()) {
        let (previous, Some(quota)) = (old.tenant_quota(tenant), new.tenant_quota(tenant)) else { continue };
        compare_zero_limits(previous, quota, &Object::new("tenant", &quota.tenant), report);
        for (noun, old_limit, limit, used) in [
            (
                "stream",
                previous.and_then(|row| row.streams),
                quota.streams,
                change.after.stream_count(tenant) as u64,
            ),
            (
                "partition",
                previous.and_then(|row| row.partitions),
                quota.partitions,
                change.after.partition_count(tenant),
            ),
        ] {
            if let Some(limit) = limit.filter(|limit| *limit < used.min(old_limit.unwrap_or(u64::MAX))) {
                let effect = format!(
                    "exceed a quota of {limit} with {}, and be unable to add any",
                    counted(used, noun)
                );
                report.add(Kind::ClientsStopped, &Object::new("tenant", &quota.tenant), effect);
            }
        }
    }
}

/// Reports the limits that become 0, which is easily mistaken for "unlimited".
fn compare_zero_limits(old: Option<&Arc<Quota>>, new: &Quota, object: &Object, report: &mut Report) {
    let limits = |quota: &Quota| {
        [
            ("ingress", quota.ingress_bytes_per_second),
            ("egress", quota.egress_bytes_per_second),
            ("requests", quota.requests_per_second),
            ("connections", quota.connections),
            ("stored bytes", quota.stored_bytes),
            ("mirrored bytes", quota.mirrored_bytes),
        ]
    };
    for (noun, limit) in limits(new) {
        if limit == Some(0) && old.is_none_or(|old| !limits(old.as_ref()).contains(&(noun, limit))) {
            report.add(Kind::ClientsStopped, object, format!("be blocked by a quota of 0 for {noun}"));
        }
    }
}
