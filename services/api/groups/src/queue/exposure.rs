//! Checks whether a work queue's default dead-letter stream would leak events. It would if a principal may read the
//! dead-letter stream but not the queue's source stream.

use meridian_access::{Grants, Permission, Resource};
use meridian_metadata::catalog::StreamRow;
use meridian_types::{StreamName, TenantName};

use crate::manager::GroupManager;

/// Whether `dead_letter_stream` would expose the events of the source stream (`row`) to a principal that may not read
/// the source stream.
pub(crate) fn dlq_exposes_source_events(
    manager: &GroupManager,
    row: &StreamRow,
    dead_letter_stream: &str,
) -> bool {
    let state = manager.catalog().state();
    let tenant = state.tenant(row.tenant);
    tenant.is_some_and(|tenant| {
        prefix_grant_exposes_events(state.access().grants(), &tenant.name, &row.name, dead_letter_stream)
    })
}

/// Returns whether a prefix grant lets a principal read `dead_letter_stream` although the principal may not read
/// `stream`. Grants on the exact name of the dead-letter stream are ignored, because they are considered deliberate.
fn prefix_grant_exposes_events(
    grants: &Grants,
    tenant: &TenantName,
    stream: &StreamName,
    dead_letter_stream: &str,
) -> bool {
    let source_stream = Resource::Stream(tenant.clone(), stream.clone());
    grants.iter_after(None).any(|grant| {
        let Resource::StreamPrefix(grant_tenant, prefix) = &grant.resource else { return false };
        grant_tenant == tenant
            && dead_letter_stream.starts_with(prefix.as_str())
            && grant.role.allows(Permission::Consume)
            && grants.authorize(&grant.principal, Permission::Consume, &source_stream).is_err()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_exposed_by_grants(grant_specs: &[&str]) -> bool {
        let mut grants = Grants::default();
        for grant in grant_specs {
            grants.insert(&format!("service:europe {grant}").parse().unwrap());
        }
        prefix_grant_exposes_events(
            &grants,
            &TenantName::default(),
            &StreamName::new("orders").unwrap(),
            "orders.eu.dead",
        )
    }

    #[test]
    fn only_prefix_grant_without_stream_access_exposes_events() {
        assert!(is_exposed_by_grants(&["developer default/orders.eu*"]));
        assert!(!is_exposed_by_grants(&["developer default/orders.eu*", "consumer default/orders"]));
        for harmless in
            ["developer default/orders*", "developer shop/orders.eu*", "consumer default/orders.eu.dead"]
        {
            assert!(!is_exposed_by_grants(&[harmless]), "{harmless}");
        }
    }
}
