//! Errors from validating, planning or applying a resource.

use meridian_sdk::{Reason, SdkError};

/// The reason why a resource cannot be reconciled. Messages do not repeat the name of the resource.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The spec is invalid in every cluster.
    #[error("{0}")]
    InvalidSpec(String),
    /// The existing object cannot be changed to match the spec.
    #[error("{0}")]
    UnsupportedChange(String),
    /// The object exists, and belongs to someone else.
    #[error("{0}")]
    OwnershipConflict(String),
    /// An object that this one needs does not exist yet.
    #[error("{0}")]
    DependencyNotFound(String),
    /// The schema violates the compatibility mode of its subject.
    #[error("{0}")]
    IncompatibleSchema(String),
    /// The resource's namespace may not use the tenant.
    #[error("{0}")]
    TenantNotAllowed(String),
    /// The object is restricted to these regions, and its spec has none.
    #[error(
        "spec.regions is omitted or empty, which would lift the restriction to {0}; list the regions, or write \
         [\"*\"] for all"
    )]
    RegionsOmitted(String),
    /// The tenant is locked to these regions, and its spec has none.
    #[error("spec.regions is omitted or empty, but the tenant's regions are locked; write `regions: {0}`")]
    LockedRegionsOmitted(String),
    #[error(transparent)]
    Client(#[from] SdkError),
}

impl Error {
    pub(crate) fn invalid_field(field: &str, fault: impl std::fmt::Display) -> Self {
        Self::InvalidSpec(format!("spec.{field}: {fault}"))
    }

    pub(crate) fn immutable_field(field: &str, object: &str) -> Self {
        Self::UnsupportedChange(format!(
            "spec.{field} of {object} cannot change; restore it, or choose another name"
        ))
    }

    /// Returns the `reason` for a Kubernetes condition.
    pub fn reason(&self) -> &'static str {
        let refusal = match self {
            Self::InvalidSpec(_) | Self::Client(SdkError::Name(_)) => return "InvalidSpec",
            Self::UnsupportedChange(_) => return "ImmutableField",
            Self::OwnershipConflict(_) => return "Conflict",
            Self::DependencyNotFound(_) => return "DependencyNotFound",
            Self::IncompatibleSchema(_) => return "IncompatibleSchema",
            Self::TenantNotAllowed(_) => return "TenantNotAllowed",
            Self::RegionsOmitted(_) | Self::LockedRegionsOmitted(_) => return "RegionsOmitted",
            Self::Client(SdkError::Refused(refusal)) => refusal,
            Self::Client(_) => return "ClusterUnavailable",
        };
        match refusal.reason {
            // Do not report a registry error as `InvalidSpec`, because it may only mean that a referenced schema is not
            // registered yet.
            Reason::InvalidArgument if refusal.metadata.contains_key("registry_code") => "Rejected",
            Reason::InvalidArgument | Reason::BadName | Reason::BadPartitionCount => "InvalidSpec",
            Reason::TenantNotFound | Reason::StreamNotFound => "DependencyNotFound",
            Reason::QuotaExceeded | Reason::QuotaUsedUp => "QuotaExceeded",
            Reason::Unauthenticated | Reason::PermissionDenied => "PermissionDenied",
            Reason::GroupExists => "Conflict",
            Reason::GroupInUse => "InUse",
            _ if refusal.metadata.get("missing").is_some_and(|kind| kind == "account") => {
                "DependencyNotFound"
            }
            _ => "Rejected",
        }
    }

    /// Whether a retry is pointless until someone changes the spec or the object.
    pub fn is_permanent(&self) -> bool {
        !matches!(self, Self::Client(_) | Self::DependencyNotFound(_))
            || matches!(self.reason(), "InvalidSpec" | "Conflict")
    }
}

/// Converts an error about a missing object, or a missing parent, to `None`.
pub(crate) fn none_if_not_found<T>(result: Result<T, SdkError>) -> Result<Option<T>, SdkError> {
    /// The registry's codes for an unknown subject, version and schema, and for a soft-deleted subject.
    const REGISTRY_NOT_FOUND_CODES: std::ops::RangeInclusive<u32> = 40401..=40404;
    match result {
        Err(error) if error.registry_code().is_some_and(|code| REGISTRY_NOT_FOUND_CODES.contains(&code)) => {
            Ok(None)
        }
        Err(SdkError::Refused(error))
            if matches!(
                error.reason,
                Reason::TenantNotFound | Reason::StreamNotFound | Reason::GroupNotFound
            ) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Returns an empty list if the node's release does not have the call.
pub fn empty_if_unsupported<T>(result: Result<Vec<T>, SdkError>) -> Result<Vec<T>, SdkError> {
    match result {
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Ok(Vec::new()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use meridian_sdk::ApiError;

    use super::*;

    #[test]
    fn only_errors_that_need_a_person_are_permanent() {
        let classify = |reason| {
            let error = Error::Client(ApiError::new(reason, "").into());
            (error.reason(), error.is_permanent())
        };
        assert_eq!(classify(Reason::BadPartitionCount), ("InvalidSpec", true));
        assert_eq!(classify(Reason::StreamNotFound), ("DependencyNotFound", false));
        assert_eq!(classify(Reason::VersionConflict), ("Rejected", false));
        assert!(Error::UnsupportedChange(String::new()).is_permanent());
        assert!(!Error::Client(SdkError::NoEndpoints).is_permanent());
    }
}
