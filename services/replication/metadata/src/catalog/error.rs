//! The error for a rejected catalog command.

use std::collections::BTreeMap;
use std::fmt::Display;

use meridian_wire::{ApiError, Reason, v1};

/// Machine-readable reason for a rejected command.
pub type CatalogErrorCode = v1::catalog_refused::Code;

/// A rejected command. The catalog is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CatalogError {
    pub code: CatalogErrorCode,
    /// Human-readable description of the problem and its remedy.
    pub message: String,
    /// Machine-readable details, such as a quota's name and limit.
    pub details: BTreeMap<String, String>,
}

impl CatalogError {
    pub(crate) fn new(code: CatalogErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), details: BTreeMap::new() }
    }

    pub(super) fn with_detail(mut self, key: &str, value: impl Display) -> Self {
        self.details.insert(key.to_owned(), value.to_string());
        self
    }
}

impl From<CatalogError> for ApiError {
    fn from(error: CatalogError) -> Self {
        let reason = match error.code {
            CatalogErrorCode::Malformed => Reason::InvalidArgument,
            CatalogErrorCode::NotFounded => Reason::NotReady,
            CatalogErrorCode::TenantNotFound => Reason::TenantNotFound,
            CatalogErrorCode::StreamNotFound => Reason::StreamNotFound,
            CatalogErrorCode::StreamExists => Reason::StreamExists,
            CatalogErrorCode::BadName => Reason::BadName,
            CatalogErrorCode::BadPartitionCount => Reason::BadPartitionCount,
            CatalogErrorCode::VersionConflict => Reason::VersionConflict,
            CatalogErrorCode::QuotaUsedUp => Reason::QuotaUsedUp,
            CatalogErrorCode::BillingNotFound => Reason::BillingNotFound,
            CatalogErrorCode::MonthSealed => Reason::MonthSealed,
            CatalogErrorCode::Unspecified
            | CatalogErrorCode::AlreadyFounded
            | CatalogErrorCode::FeatureLevel
            | CatalogErrorCode::RegionNotFound
            | CatalogErrorCode::RegionExists
            | CatalogErrorCode::RegionNotRemovable
            | CatalogErrorCode::NodeChanged
            | CatalogErrorCode::NodeNotFound
            | CatalogErrorCode::NodeRemoved
            | CatalogErrorCode::AddressTaken
            | CatalogErrorCode::LastNode
            | CatalogErrorCode::RegionHealthy
            | CatalogErrorCode::AccountNotFound
            | CatalogErrorCode::TenantInUse
            | CatalogErrorCode::LastOwner
            | CatalogErrorCode::CardInUse
            | CatalogErrorCode::FactsFull
            | CatalogErrorCode::StreamProtected
            | CatalogErrorCode::ShardSet
            | CatalogErrorCode::Home
            | CatalogErrorCode::Tiering
            | CatalogErrorCode::SchemaRegistry
            | CatalogErrorCode::AuditFull => Reason::CatalogRefused,
        };
        let refusal = Self { metadata: error.details, ..Self::new(reason, error.message) };
        match error.code {
            CatalogErrorCode::RegionNotFound => refusal.with("missing", "region"),
            CatalogErrorCode::AccountNotFound => refusal.with("missing", "account"),
            _ => refusal,
        }
    }
}

pub(super) fn catalog_error(code: CatalogErrorCode, message: impl Into<String>) -> CatalogError {
    CatalogError::new(code, message)
}

pub(super) fn malformed_error(message: impl Into<String>) -> CatalogError {
    CatalogError::new(CatalogErrorCode::Malformed, message)
}
