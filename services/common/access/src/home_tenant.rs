//! The default tenant for a principal's requests that name none. Kafka requests never name one.

use meridian_types::TenantName;

/// The tenant used for a principal's requests that name none. Having a home tenant grants no permission in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HomeTenant {
    pub tenant: TenantName,
    /// Whether the cluster chose this home tenant, rather than an owner. If so, it is cleared when the principal loses
    /// its last grant in the tenant.
    pub automatic: bool,
}
