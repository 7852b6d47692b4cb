//! The resources on which roles are granted.

use std::fmt;
use std::str::FromStr;

use meridian_types::{NameError, StreamName, TenantName};

/// The target of a grant, such as `cluster`, `default/*`, `default/orders`, `default/orders.*` or
/// `default/orders@billing`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Resource {
    /// The whole cluster, including all tenants.
    Cluster,
    /// A tenant with all its streams.
    Tenant(TenantName),
    /// A stream, whether or not it exists.
    Stream(TenantName, StreamName),
    /// All streams whose names start with this prefix.
    StreamPrefix(TenantName, StreamName),
    /// A consumer group, as (tenant, stream, group). Neither the stream nor the group has to exist. Group names follow
    /// the rules for stream names.
    ConsumerGroup(TenantName, StreamName, StreamName),
}

/// Error for text that is not a valid resource.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResourceError {
    /// The text does not match any resource syntax.
    #[error(
        "invalid resource {0:?}: expected cluster, TENANT/*, TENANT/STREAM, TENANT/PREFIX* or TENANT/STREAM@GROUP"
    )]
    InvalidFormat(String),
    /// A tenant, stream or group name is invalid.
    #[error(transparent)]
    InvalidName(#[from] NameError),
}

impl Resource {
    /// Returns the resource's tenant, or `None` for the cluster.
    pub fn tenant(&self) -> Option<&TenantName> {
        match self {
            Self::Cluster => None,
            Self::Tenant(tenant)
            | Self::Stream(tenant, _)
            | Self::StreamPrefix(tenant, _)
            | Self::ConsumerGroup(tenant, ..) => Some(tenant),
        }
    }

    /// Whether the resource is a consumer group. Older Meridian versions cannot parse such resources.
    pub const fn is_consumer_group(&self) -> bool {
        matches!(self, Self::ConsumerGroup(..))
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::Tenant(tenant) => write!(f, "{tenant}/*"),
            Self::Stream(tenant, stream) => write!(f, "{tenant}/{stream}"),
            Self::StreamPrefix(tenant, prefix) => write!(f, "{tenant}/{prefix}*"),
            Self::ConsumerGroup(tenant, stream, group) => write!(f, "{tenant}/{stream}@{group}"),
        }
    }
}

impl FromStr for Resource {
    type Err = ResourceError;

    fn from_str(text: &str) -> Result<Self, ResourceError> {
        if text == "cluster" {
            return Ok(Self::Cluster);
        }
        let (tenant, stream_pattern) =
            text.split_once('/').ok_or_else(|| ResourceError::InvalidFormat(text.to_owned()))?;
        let tenant = TenantName::new(tenant)?;
        // `@` always separates the stream from the group, because names cannot contain it.
        if let Some((stream, group)) = stream_pattern.split_once('@') {
            return Ok(Self::ConsumerGroup(tenant, StreamName::new(stream)?, StreamName::new(group)?));
        }
        Ok(match stream_pattern.strip_suffix('*') {
            Some("") => Self::Tenant(tenant),
            Some(prefix) => Self::StreamPrefix(tenant, StreamName::new(prefix)?),
            None => Self::Stream(tenant, StreamName::new(stream_pattern)?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_round_trips_and_rejects_invalid_text() {
        for text in [
            "cluster",
            "default/*",
            "default/orders",
            "default/orders.*",
            "a.b/cluster",
            "default/orders@billing",
        ] {
            assert_eq!(text.parse::<Resource>().map(|resource| resource.to_string()), Ok(text.to_owned()));
        }
        for invalid_text in
            ["", "orders", "*", "/orders", "default/", "default/a*b", "default/a/b", "*/orders"]
        {
            assert!(invalid_text.parse::<Resource>().is_err(), "{invalid_text:?}");
        }
        for invalid_text in
            ["orders@billing", "default/orders@", "default/@billing", "default/a@b*", "default/a@b@c"]
        {
            assert!(invalid_text.parse::<Resource>().is_err(), "{invalid_text:?}");
        }
    }
}
