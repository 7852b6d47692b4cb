//! The error for a rejected catalog command.

use std::collections::BTreeMap;
use std::fmt::Display;

use meridian_wire::{ApiError, Reason, v1};

/// Machine-readable reason for a rejected command.
pub type RefusalCode = v1::catalog_refused::Code;

/// A rejected command. The catalog is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    pub code: RefusalCode,
    /// Human-readable description of the problem and its remedy.
    pub message: String,
    /// Machine-readable details, such as a quota's name and limit.
    pub details: BTreeMap<String, String>,
}

impl Refusal {
    pub(crate) fn new(code: RefusalCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), details: BTreeMap::new() }
    }

    pub(super) fn with(mut self, key: &str, value: impl Display) -> Self {
        self.details.insert(key.to_owned(), value.to_string());
        self
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        let reason = match refusal.code {
            RefusalCode::Malformed => Reason::InvalidArgument,
            RefusalCode::NotFounded => Reason::NotReady,
            RefusalCode::TenantNotFound => Reason::TenantNotFound,
            RefusalCode::StreamNotFound => Reason::StreamNotFound,
            RefusalCode::StreamExists => Reason::StreamExists,
            RefusalCode::BadName => Reason::BadName,
            RefusalCode::BadPartitionCount => Reason::BadPartitionCount,
            RefusalCode::VersionConflict => Reason::VersionConflict,
            RefusalCode::QuotaUsedUp => Reason::QuotaUsedUp,
            RefusalCode::BillingNotFound => Reason::BillingNotFound,
            RefusalCode::MonthSealed => Reason::MonthSealed,
            RefusalCode::Unspecified
            | RefusalCode::AlreadyFounded
            | RefusalCode::FeatureLevel
            | RefusalCode::RegionNotFound
            | RefusalCode::NodeChanged
            | RefusalCode::NodeNotFound
            | RefusalCode::NodeRemoved
            | RefusalCode::AddressTaken
            | RefusalCode::LastNode
            | RefusalCode::RegionHealthy
            | RefusalCode::AccountNotFound
            | RefusalCode::TenantInUse
            | RefusalCode::LastOwner
            | RefusalCode::CardInUse
            | RefusalCode::FactsFull
            | RefusalCode::StreamProtected
            | RefusalCode::AuditFull => Reason::CatalogRefused,
        };
        Self { metadata: refusal.details, ..Self::new(reason, refusal.message) }
    }
}

pub(super) fn refuse(code: RefusalCode, message: impl Into<String>) -> Refusal {
    Refusal::new(code, message)
}

pub(super) fn malformed(message: impl Into<String>) -> Refusal {
    Refusal::new(RefusalCode::Malformed, message)
}
