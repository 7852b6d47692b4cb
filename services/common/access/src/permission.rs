//! Permissions, and the roles that bundle them.

use std::fmt;
use std::str::FromStr;

/// Error for an unknown permission or role name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown {name_kind} {given_name:?}; expected one of: {valid_names}")]
pub struct UnknownRoleOrPermissionError {
    name_kind: &'static str,
    given_name: String,
    valid_names: String,
}

macro_rules! string_enum {
    ($(#[$doc:meta])* $name:ident ($what:literal) { $($(#[$each:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $($(#[$each])* $variant,)*
        }

        impl $name {
            /// All variants, in declaration order.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// The name used in storage, in the API and on the command line.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl FromStr for $name {
            type Err = UnknownRoleOrPermissionError;

            fn from_str(word: &str) -> Result<Self, UnknownRoleOrPermissionError> {
                Self::ALL.iter().find(|one| one.as_str() == word).copied().ok_or_else(|| {
                    let all: Vec<&str> = Self::ALL.iter().map(|one| one.as_str()).collect();
                    UnknownRoleOrPermissionError { name_kind: $what, given_name: word.to_owned(), valid_names: all.join(", ") }
                })
            }
        }
    };
}

string_enum! {
    /// An action that a principal may perform. The names are stored and sent to clients, so they must never change.
    Permission("permission") {
        /// List streams, and view their settings and replication lag.
        View = "view",
        /// Publish events.
        Publish = "publish",
        /// Read events.
        Consume = "consume",
        /// Create, change and delete streams.
        ManageStreams = "manage-streams",
        /// Add, drain and remove nodes, move shards, restore regions.
        Operate = "operate",
        /// Grant and revoke roles, and manage accounts, keys and tenants.
        ManageAccess = "manage-access",
        /// Read the audit log of changes and denied requests.
        Audit = "audit",
        /// Manage organisations, quotas, budgets, prices and invoices, and read the usage stream.
        ManageBilling = "manage-billing",
    }
}

string_enum! {
    /// A named set of permissions that can be granted. The names are stored and sent to clients, so they must never change.
    Role("role") {
        /// Can view streams and their settings, but not their events.
        Viewer = "viewer",
        /// Can view streams and publish events.
        Publisher = "publisher",
        /// Can view streams and consume events.
        Consumer = "consumer",
        /// Can manage streams, and publish and consume events.
        Developer = "developer",
        /// Can operate the cluster and read the system streams, but no other events.
        Operator = "operator",
        /// Can view streams and read the system streams (audit and usage).
        Auditor = "auditor",
        /// Has every permission.
        Owner = "owner",
        /// Can view streams and manage billing. This role can be granted only on the whole cluster.
        Billing = "billing",
    }
}

impl Role {
    /// Returns the permissions that the role includes.
    pub const fn permissions(self) -> &'static [Permission] {
        use Permission::{Audit, Consume, ManageBilling, ManageStreams, Operate, Publish, View};
        match self {
            Self::Viewer => &[View],
            Self::Publisher => &[View, Publish],
            Self::Consumer => &[View, Consume],
            Self::Developer => &[View, Publish, Consume, ManageStreams],
            Self::Operator => &[View, Operate, Audit],
            Self::Auditor => &[View, Audit],
            Self::Owner => Permission::ALL,
            Self::Billing => &[View, ManageBilling],
        }
    }

    /// Whether the role includes `permission`.
    pub fn allows(self, permission: Permission) -> bool {
        self.permissions().contains(&permission)
    }

    /// Returns the role with the fewest permissions that includes `permission`.
    pub fn smallest_with_permission(permission: Permission) -> Self {
        let candidates = Self::ALL.iter().filter(|role| role.allows(permission));
        candidates.min_by_key(|role| role.permissions().len()).copied().unwrap_or(Self::Owner)
    }
}

impl Permission {
    /// Returns the permission that this action requires in the tenant `system`. Returns `None` for publishing, managing
    /// streams and operating, because only the cluster itself may change system streams.
    pub(crate) const fn required_on_system_tenant(self) -> Option<Self> {
        match self {
            Self::Consume => Some(Self::Audit),
            Self::View | Self::ManageAccess | Self::Audit | Self::ManageBilling => Some(self),
            Self::Publish | Self::ManageStreams | Self::Operate => None,
        }
    }
}

/// A set of roles, stored as a bit mask.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RoleSet(u8);

impl RoleSet {
    const fn bit(role: Role) -> u8 {
        1 << role as u8
    }

    pub fn with(self, role: Role) -> Self {
        Self(self.0 | Self::bit(role))
    }

    pub fn without(self, role: Role) -> Self {
        Self(self.0 & !Self::bit(role))
    }

    pub fn union(self, other_roles: Self) -> Self {
        Self(self.0 | other_roles.0)
    }

    pub fn contains(self, role: Role) -> bool {
        self.0 & Self::bit(role) != 0
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn iter(self) -> impl Iterator<Item = Role> {
        Role::ALL.iter().copied().filter(move |role| self.contains(*role))
    }

    pub fn allows(self, permission: Permission) -> bool {
        self.iter().any(|role| role.allows(permission))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_smallest_role_for_each_permission() {
        let smallest_roles: Vec<_> = Permission::ALL
            .iter()
            .map(|permission| Role::smallest_with_permission(*permission).as_str())
            .collect();
        assert_eq!(
            smallest_roles,
            ["viewer", "publisher", "consumer", "developer", "operator", "owner", "auditor", "billing"]
        );
    }

    #[test]
    fn role_and_permission_names_round_trip() {
        assert!(Role::ALL.iter().all(|role| role.as_str().parse() == Ok(*role)));
        assert!(Permission::ALL.iter().all(|permission| permission.as_str().parse() == Ok(*permission)));
        let error = "admin".parse::<Role>().unwrap_err().to_string();
        assert!(error.contains("viewer, publisher"), "{error}");
    }
}
