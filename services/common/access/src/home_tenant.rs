//! A principal's home tenant, which is used when a request does not specify a tenant. Kafka requests never specify one.

use meridian_types::TenantName;

/// The tenant used when a principal's request does not specify one. Having a home tenant grants no permission in that
/// tenant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HomeTenant {
    pub tenant: TenantName,
    /// Whether the cluster chose this home tenant automatically. An automatic home tenant is cleared when the principal
    /// loses its last grant in that tenant.
    pub is_automatic: bool,
}
