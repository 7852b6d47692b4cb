//! The tenant context of a request.

use crate::{TenantId, TenantName};

/// The tenant context of a request, as determined by the gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    /// The tenant that the request applies to.
    pub tenant: TenantId,
    /// The tenant's name.
    pub tenant_name: TenantName,
}
