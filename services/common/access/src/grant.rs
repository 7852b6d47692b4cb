//! Defines a grant, which gives a role on a resource. Includes the text form of a grant, and the rules for which roles
//! can be granted on which resources.

use std::fmt;
use std::str::FromStr;

use crate::{Permission, PrincipalName, Resource, Role};

/// Gives a principal a role on a resource.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Grant {
    pub principal: PrincipalName,
    pub resource: Resource,
    pub role: Role,
}

/// Error for a role that does not apply to the grant's resource.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GrantScopeError {
    /// The role cannot be granted on a single consumer group.
    #[error(
        "role {0} cannot be granted on a consumer group. Either grant consumer or viewer on {1}, or \
         grant role {0} on the stream that the group reads"
    )]
    RoleNotAllowedOnConsumerGroup(Role, Resource),
    /// The billing role was granted on something other than the cluster.
    #[error(
        "the billing role can be granted only on `cluster`. To let a principal see one organisation's \
         invoices, make the principal an owner of that organisation"
    )]
    BillingRoleNotOnCluster,
}

impl Grant {
    /// Checks that the role applies to the resource.
    ///
    /// # Errors
    /// [`GrantScopeError`] if it does not.
    pub fn check_scope(&self) -> Result<(), GrantScopeError> {
        if self.role == Role::Billing && self.resource != Resource::Cluster {
            return Err(GrantScopeError::BillingRoleNotOnCluster);
        }
        if !self.resource.is_consumer_group()
            || self.role.permissions().iter().all(|permission| applies_to_consumer_groups(*permission))
        {
            return Ok(());
        }
        Err(GrantScopeError::RoleNotAllowedOnConsumerGroup(self.role, self.resource.clone()))
    }
}

/// Whether a permission can be granted on a single consumer group.
pub(crate) const fn applies_to_consumer_groups(permission: Permission) -> bool {
    matches!(permission, Permission::View | Permission::Consume)
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.principal, self.role, self.resource)
    }
}

/// Error for text that is not a valid grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid grant: expected PRINCIPAL ROLE RESOURCE, such as `service:billing publisher default/orders`"
)]
pub struct ParseGrantError;

impl FromStr for Grant {
    type Err = ParseGrantError;

    fn from_str(text: &str) -> Result<Self, ParseGrantError> {
        // Split from the end, because the name of a group can contain spaces.
        let mut words = text.rsplitn(3, ' ');
        let (Some(resource), Some(role), Some(principal)) = (words.next(), words.next(), words.next()) else {
            return Err(ParseGrantError);
        };
        Ok(Self {
            principal: principal.parse().map_err(|_| ParseGrantError)?,
            role: role.parse().map_err(|_| ParseGrantError)?,
            resource: resource.parse().map_err(|_| ParseGrantError)?,
        })
    }
}
