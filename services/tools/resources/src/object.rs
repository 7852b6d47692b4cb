//! Defines the kinds of declarative resources, such as streams and tenants, and the ID of the cluster object that a
//! resource describes.

use std::fmt;

use meridian_sdk::v1;
use meridian_types::TenantName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The `apiVersion` of all resources.
pub const API_VERSION: &str = "meridian.dev/v1alpha1";

/// A kind of resource. Each kind depends only on itself and on earlier kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
pub enum Kind {
    Tenant,
    Schema,
    Stream,
    Group,
    ServiceAccount,
    Grant,
}

impl Kind {
    pub const ALL: [Self; 6] =
        [Self::Tenant, Self::Schema, Self::Stream, Self::Group, Self::ServiceAccount, Self::Grant];

    /// Returns the `kind` in YAML.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Tenant => "MeridianTenant",
            Self::Schema => "MeridianSchema",
            Self::Stream => "MeridianStream",
            Self::Group => "MeridianGroup",
            Self::ServiceAccount => "MeridianServiceAccount",
            Self::Grant => "MeridianGrant",
        }
    }

    /// Returns the word for this kind in messages.
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Tenant => "tenant",
            Self::Schema => "schema",
            Self::Stream => "stream",
            Self::Group => "group",
            Self::ServiceAccount => "service account",
            Self::Grant => "grant",
        }
    }
}

/// Whether the object in the cluster is deleted together with its Kubernetes resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum DeletionPolicy {
    Retain,
    Delete,
}

/// An object in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
pub struct ObjectId {
    pub kind: Kind,
    #[schemars(with = "String")]
    pub tenant: TenantName,
    /// `STREAM@GROUP` for a group, and `PRINCIPAL ROLE RESOURCE` for a grant.
    pub name: String,
}

impl ObjectId {
    pub(crate) fn new(kind: Kind, tenant: &TenantName, name: &str) -> Self {
        Self { kind, tenant: tenant.clone(), name: name.to_owned() }
    }

    pub fn of_tenant(tenant: &TenantName) -> Self {
        Self::new(Kind::Tenant, tenant, tenant.as_str())
    }

    /// Returns the reference to a stream, or to the stream of a group.
    pub(crate) fn stream_ref(&self) -> Option<v1::StreamRef> {
        let stream = self.name.split('@').next()?.to_owned();
        Some(v1::StreamRef { tenant: self.tenant.to_string(), stream })
    }

    /// Returns the stream and the name of a group.
    pub(crate) fn stream_and_group(&self) -> (&str, &str) {
        self.name.split_once('@').unwrap_or_default()
    }
}

/// Two IDs have the same text if, and only if, they name the same object. A service account's text omits the tenant,
/// because its name is cluster-wide.
impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, tenant, name } = self;
        match kind {
            Kind::Tenant | Kind::ServiceAccount | Kind::Grant => write!(f, "{} {name}", kind.noun()),
            Kind::Schema | Kind::Stream | Kind::Group => write!(f, "{} {tenant}/{name}", kind.noun()),
        }
    }
}
