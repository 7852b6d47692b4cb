//! The kinds of quota limit that gateways enforce. The catalog enforces the stream and partition limits.

use meridian_wire::v1;

/// A kind of quota limit. The discriminant is its field number in [`v1::Quota`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaLimitKind {
    IngressRate = 3,
    EgressRate = 4,
    RequestRate = 5,
    Connections = 6,
    StoredBytes = 9,
    MirroredBytes = 10,
}

/// The rate limits that throttle a publish.
pub const PUBLISH_RATE_LIMIT_KINDS: &[QuotaLimitKind] =
    &[QuotaLimitKind::IngressRate, QuotaLimitKind::RequestRate];
/// The rate limits that throttle a fetch.
pub const FETCH_RATE_LIMIT_KINDS: &[QuotaLimitKind] =
    &[QuotaLimitKind::EgressRate, QuotaLimitKind::RequestRate];

impl QuotaLimitKind {
    pub const ALL: [Self; 6] = [
        Self::IngressRate,
        Self::EgressRate,
        Self::RequestRate,
        Self::Connections,
        Self::StoredBytes,
        Self::MirroredBytes,
    ];

    /// Returns the name of the limit's field in [`v1::Quota`].
    pub const fn name(self) -> &'static str {
        match self {
            Self::IngressRate => "ingress_bytes_per_second",
            Self::EgressRate => "egress_bytes_per_second",
            Self::RequestRate => "requests_per_second",
            Self::Connections => "connections",
            Self::StoredBytes => "stored_bytes",
            Self::MirroredBytes => "mirrored_bytes",
        }
    }

    /// Formats an amount in this limit's unit for display.
    pub fn format_amount(self, amount: u64) -> String {
        match self {
            Self::RequestRate | Self::Connections => amount.to_string(),
            _ => meridian_rating::Meter::Ingress.format_human(amount.into()),
        }
    }

    /// Returns this limit's value in `quota`, if it is set.
    pub const fn value_in(self, quota: &v1::Quota) -> Option<u64> {
        match self {
            Self::IngressRate => quota.ingress_bytes_per_second,
            Self::EgressRate => quota.egress_bytes_per_second,
            Self::RequestRate => quota.requests_per_second,
            Self::Connections => quota.connections,
            Self::StoredBytes => quota.stored_bytes,
            Self::MirroredBytes => quota.mirrored_bytes,
        }
    }

    /// Returns this limit's field in `quota`.
    pub const fn field_mut(self, quota: &mut v1::Quota) -> &mut Option<u64> {
        match self {
            Self::IngressRate => &mut quota.ingress_bytes_per_second,
            Self::EgressRate => &mut quota.egress_bytes_per_second,
            Self::RequestRate => &mut quota.requests_per_second,
            Self::Connections => &mut quota.connections,
            Self::StoredBytes => &mut quota.stored_bytes,
            Self::MirroredBytes => &mut quota.mirrored_bytes,
        }
    }
}
