//! What is allowed is allowed on something.

use std::fmt;
use std::str::FromStr;

use meridian_types::{NameError, StreamName, TenantName};

/// What a grant is for: `cluster`, `default/*`, `default/orders`, `default/orders.*`, `default/orders@billing`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Resource {
    /// Everything.
    Cluster,
    /// A tenant with all its streams.
    Tenant(TenantName),
    /// A stream, whether it is there or not.
    Stream(TenantName, StreamName),
    /// All streams whose names begin so.
    Prefix(TenantName, StreamName),
    /// A consumer group of a stream, whether they are there or not. It is named as streams are.
    Group(TenantName, StreamName, StreamName),
}

/// Text that names no resource.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResourceError {
    /// It is written otherwise.
    #[error(
        "invalid resource {0:?}: expected cluster, TENANT/*, TENANT/STREAM, TENANT/PREFIX* or TENANT/STREAM@GROUP"
    )]
    Form(String),
    /// A name in it is none.
    #[error(transparent)]
    Name(#[from] NameError),
}

impl Resource {
    /// The tenant that it is of; none: all of them are.
    pub fn tenant(&self) -> Option<&TenantName> {
        match self {
            Self::Cluster => None,
            Self::Tenant(tenant)
            | Self::Stream(tenant, _)
            | Self::Prefix(tenant, _)
            | Self::Group(tenant, ..) => Some(tenant),
        }
    }

    /// Whether it is a consumer group. Earlier builds cannot read that.
    pub const fn is_group(&self) -> bool {
        matches!(self, Self::Group(..))
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::Tenant(tenant) => write!(f, "{tenant}/*"),
            Self::Stream(tenant, stream) => write!(f, "{tenant}/{stream}"),
            Self::Prefix(tenant, prefix) => write!(f, "{tenant}/{prefix}*"),
            Self::Group(tenant, stream, group) => write!(f, "{tenant}/{stream}@{group}"),
        }
    }
}

impl FromStr for Resource {
    type Err = ResourceError;

    fn from_str(text: &str) -> Result<Self, ResourceError> {
        if text == "cluster" {
            return Ok(Self::Cluster);
        }
        let (tenant, streams) = text.split_once('/').ok_or_else(|| ResourceError::Form(text.to_owned()))?;
        let tenant = TenantName::new(tenant)?;
        // No name has an `@`.
        if let Some((stream, group)) = streams.split_once('@') {
            return Ok(Self::Group(tenant, StreamName::new(stream)?, StreamName::new(group)?));
        }
        Ok(match streams.strip_suffix('*') {
            Some("") => Self::Tenant(tenant),
            Some(prefix) => Self::Prefix(tenant, StreamName::new(prefix)?),
            None => Self::Stream(tenant, StreamName::new(streams)?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_and_resource_are_one() {
        for text in [
            "cluster",
            "default/*",
            "default/orders",
            "default/orders.*",
            "a.b/cluster",
            "default/orders@billing",
        ] {
            assert_eq!(text.parse::<Resource>().map(|one| one.to_string()), Ok(text.to_owned()));
        }
        for bad in ["", "orders", "*", "/orders", "default/", "default/a*b", "default/a/b", "*/orders"] {
            assert!(bad.parse::<Resource>().is_err(), "{bad:?}");
        }
        for bad in ["orders@billing", "default/orders@", "default/@billing", "default/a@b*", "default/a@b@c"]
        {
            assert!(bad.parse::<Resource>().is_err(), "{bad:?}");
        }
    }
}
