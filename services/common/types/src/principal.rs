//! Defines [`Principal`], which identifies the tenant that a request applies to.

use crate::{TenantId, TenantName};

/// The tenant that a request applies to, as determined by the gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    /// The tenant that the request applies to.
    pub tenant: TenantId,
    /// The tenant's name.
    pub tenant_name: TenantName,
}
