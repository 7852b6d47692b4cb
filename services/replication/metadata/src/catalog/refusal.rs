//! Why the catalog changes nothing.

use std::collections::BTreeMap;
use std::fmt::Display;

use meridian_wire::{ApiError, Reason, v1};

/// Why a command changed nothing, for programs.
pub type RefusalCode = v1::catalog_refused::Code;

/// Why a command changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// What a program acts on.
    pub code: RefusalCode,
    /// What a person reads: what is wrong, and what to do.
    pub message: String,
    /// For programs: the quota, its limit.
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
