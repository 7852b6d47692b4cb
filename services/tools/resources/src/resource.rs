//! Defines the types of a declarative resource. `Spec` holds the desired settings of an object of any kind, and
//! `Resource` is a validated spec in canonical form.

use meridian_types::{TenantName, listed};
use serde::Serialize;

use crate::account::ServiceAccountSpec;
use crate::error::Error;
use crate::grant::GrantSpec;
use crate::group::GroupSpec;
use crate::object::{DeletionPolicy, Kind, ObjectId};
use crate::schema::SchemaSpec;
use crate::stream::StreamSpec;
use crate::tenant::TenantSpec;

/// The `spec` of a resource of any kind.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
#[allow(clippy::large_enum_variant)] // Most specs are streams, so a box would save no memory.
pub enum Spec {
    Tenant(TenantSpec),
    Schema(SchemaSpec),
    Stream(StreamSpec),
    Group(GroupSpec),
    ServiceAccount(ServiceAccountSpec),
    Grant(GrantSpec),
}

macro_rules! spec_conversions {
    ($($kind:ident($spec:ident)),+) => {
        $(impl From<$spec> for Spec {
            fn from(spec: $spec) -> Self {
                Self::$kind(spec)
            }
        })+

        impl Spec {
            pub fn kind(&self) -> Kind {
                match self { $(Self::$kind(_) => Kind::$kind,)+ }
            }

            /// Returns the deletion policy. By default, data is retained and access is revoked.
            pub fn deletion_policy(&self) -> DeletionPolicy {
                let policy = match self { $(Self::$kind(spec) => spec.deletion_policy,)+ };
                let is_access = matches!(self, Self::ServiceAccount(_) | Self::Grant(_));
                policy.unwrap_or(if is_access { DeletionPolicy::Delete } else { DeletionPolicy::Retain })
            }

            /// Deserialises the spec of the given kind.
            ///
            /// # Errors
            /// A field is unknown, is missing or has the wrong type.
            pub fn deserialize<'de, D: serde::Deserializer<'de>>(kind: Kind, from: D) -> Result<Self, D::Error> {
                match kind { $(Kind::$kind => serde::Deserialize::deserialize(from).map(Self::$kind),)+ }
            }
        }
    };
}

spec_conversions!(
    Tenant(TenantSpec),
    Schema(SchemaSpec),
    Stream(StreamSpec),
    Group(GroupSpec),
    ServiceAccount(ServiceAccountSpec),
    Grant(GrantSpec)
);

impl Spec {
    /// Returns `spec.tenant`.
    pub fn tenant(&self) -> Option<&str> {
        match self {
            Self::Tenant(_) => None,
            Self::Schema(SchemaSpec { tenant, .. })
            | Self::Stream(StreamSpec { tenant, .. })
            | Self::Group(GroupSpec { tenant, .. })
            | Self::ServiceAccount(ServiceAccountSpec { tenant, .. })
            | Self::Grant(GrantSpec { tenant, .. }) => tenant.as_deref(),
        }
    }

    /// Returns the field that overrides `metadata.name`.
    fn name(&self) -> Option<&str> {
        match self {
            Self::Grant(_) => None,
            Self::Tenant(TenantSpec { name, .. })
            | Self::Schema(SchemaSpec { subject: name, .. })
            | Self::Stream(StreamSpec { name, .. })
            | Self::Group(GroupSpec { name, .. })
            | Self::ServiceAccount(ServiceAccountSpec { name, .. }) => name.as_deref(),
        }
    }

    /// Returns the tenant of a resource in a Kubernetes namespace, given the tenants that list that namespace.
    ///
    /// # Errors
    /// `spec.tenant` is not one of them, or is omitted although there is not exactly one.
    pub fn select_tenant(&self, namespace: &str, allowed: &[TenantName]) -> Result<TenantName, Error> {
        match (self.tenant(), allowed) {
            (Some(name), _) => allowed.iter().find(|tenant| tenant.as_str() == name).cloned().ok_or_else(|| {
                Error::TenantNotAllowed(format!(
                    "namespace {namespace} may not use tenant {name:?}; remove spec.tenant, or ask an administrator \
                     to add the namespace to that MeridianTenant"
                ))
            }),
            (None, [tenant]) => Ok(tenant.clone()),
            (None, []) => Err(Error::TenantNotAllowed(format!(
                "no MeridianTenant lists namespace {namespace}; ask an administrator to add it to spec.namespaces"
            ))),
            (None, _) => Err(Error::InvalidSpec(format!(
                "namespace {namespace} belongs to several tenants; set spec.tenant to one of: {}",
                listed(allowed)
            ))),
        }
    }
}

/// A validated description of one object in the cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Resource {
    pub(crate) id: ObjectId,
    pub(crate) spec: Spec,
}

impl Resource {
    /// Validates a spec. `name` is the resource's `metadata.name`. A tenant's own spec ignores `tenant`.
    ///
    /// # Errors
    /// The spec is invalid, or names another tenant.
    pub fn new(name: &str, tenant: &TenantName, spec: impl Into<Spec>) -> Result<Self, Error> {
        let spec: Spec = spec.into();
        if let Some(other) = spec.tenant().filter(|other| *other != tenant.as_str()) {
            return Err(Error::TenantNotAllowed(format!("spec.tenant: expected {tenant}, not {other:?}")));
        }
        let (mut name, mut tenant) = (spec.name().unwrap_or(name).to_owned(), tenant.clone());
        let spec: Spec = match spec {
            Spec::Tenant(spec) => {
                tenant =
                    TenantName::new(name.as_str()).map_err(|error| Error::invalid_field("name", error))?;
                spec.into_canonical(&tenant)?.into()
            }
            Spec::Schema(spec) => spec.into_canonical(&name)?.into(),
            Spec::Stream(spec) => spec.into_canonical(&name)?.into(),
            Spec::Group(spec) => {
                let spec = spec.into_canonical(&name)?;
                name = format!("{}@{name}", spec.stream);
                spec.into()
            }
            Spec::ServiceAccount(spec) => spec.into_canonical(&name, &tenant)?.into(),
            Spec::Grant(spec) => {
                name = spec.name(&tenant)?;
                GrantSpec { tenant: None, deletion_policy: None, ..spec }.into()
            }
        };
        if tenant == TenantName::system() {
            return Err(Error::InvalidSpec(format!(
                "tenant {tenant} is managed by the cluster; use another tenant"
            )));
        }
        Ok(Self { id: ObjectId { kind: spec.kind(), tenant, name }, spec })
    }

    pub fn id(&self) -> &ObjectId {
        &self.id
    }

    /// Returns the canonical spec. It has the object's name, and none of the fields that only the operator uses.
    pub fn spec(&self) -> &Spec {
        &self.spec
    }

    /// Returns the objects that must exist before this one can be created.
    pub fn dependencies(&self) -> Vec<ObjectId> {
        let subjects: Vec<String>;
        let (kind, names): (Kind, Vec<&str>) = match &self.spec {
            Spec::Tenant(_) => return Vec::new(),
            Spec::Schema(spec) => {
                subjects = spec.referenced_subjects();
                (Kind::Schema, subjects.iter().map(String::as_str).collect())
            }
            Spec::Stream(spec) => (Kind::Stream, spec.dead_letters_of.as_deref().into_iter().collect()),
            Spec::Group(spec) => (Kind::Stream, vec![spec.stream.as_str()]),
            Spec::ServiceAccount(_) => (Kind::Tenant, Vec::new()),
            Spec::Grant(spec) => (Kind::ServiceAccount, spec.service_account_name().into_iter().collect()),
        };
        let objects = names.into_iter().map(|name| ObjectId::new(kind, &self.id.tenant, name));
        std::iter::once(ObjectId::of_tenant(&self.id.tenant)).chain(objects).collect()
    }
}
