//! The tenant of a principal's requests that name none. Kafka requests never name one.

use meridian_types::TenantName;

/// A principal's home tenant. It grants no permission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HomeTenant {
    /// The tenant.
    pub tenant: TenantName,
    /// Recorded by the cluster rather than set by an owner. It ends with the principal's last grant in the tenant.
    pub automatic: bool,
}
