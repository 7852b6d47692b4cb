//! The default tenant for a principal's requests that name none. Kafka requests never name one.

use meridian_types::TenantName;

/// A principal's home tenant. It grants no permission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HomeTenant {
    pub tenant: TenantName,
    /// Whether the cluster recorded it, rather than an owner setting it. It is then removed with the principal's last
    /// grant in the tenant.
    pub automatic: bool,
}
