//! Decides whether a queue's default dead-letter stream would show its events to a principal that may not read them.

use meridian_access::{Grants, Permission, Resource};
use meridian_metadata::catalog::StreamRow;
use meridian_types::{StreamName, TenantName};

use crate::manager::GroupManager;

/// Whether the dead-letter stream would expose the events of `row` to a principal that may not read them.
pub(crate) fn exposes_dead_letters(
    manager: &GroupManager,
    row: &StreamRow,
    dead_letter_stream: &str,
) -> bool {
    let state = manager.catalog().state();
    let tenant = state.tenant(row.tenant);
    tenant.is_some_and(|tenant| {
        is_exposed(state.access().grants(), &tenant.name, &row.name, dead_letter_stream)
    })
}

/// Returns whether `dead_letters` matches a prefix that was granted to a principal who may not read `stream`. A grant
/// on the exact name is considered deliberate.
fn is_exposed(grants: &Grants, tenant: &TenantName, stream: &StreamName, dead_letter_stream: &str) -> bool {
    let source_stream = Resource::Stream(tenant.clone(), stream.clone());
    grants.iter_after(None).any(|grant| {
        let Resource::Prefix(grant_tenant, prefix) = &grant.resource else { return false };
        grant_tenant == tenant
            && dead_letter_stream.starts_with(prefix.as_str())
            && grant.role.allows(Permission::Consume)
            && grants.decide(&grant.principal, Permission::Consume, &source_stream).is_err()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_exposed_by(grant_specs: &[&str]) -> bool {
        let mut grants = Grants::default();
        for grant in grant_specs {
            grants.insert(&format!("service:europe {grant}").parse().unwrap());
        }
        is_exposed(&grants, &TenantName::default(), &StreamName::new("orders").unwrap(), "orders.eu.dead")
    }

    #[test]
    fn exposed_only_by_prefix_grant_without_stream_access() {
        assert!(is_exposed_by(&["developer default/orders.eu*"]));
        assert!(!is_exposed_by(&["developer default/orders.eu*", "consumer default/orders"]));
        for harmless in
            ["developer default/orders*", "developer shop/orders.eu*", "consumer default/orders.eu.dead"]
        {
            assert!(!is_exposed_by(&[harmless]), "{harmless}");
        }
    }
}
