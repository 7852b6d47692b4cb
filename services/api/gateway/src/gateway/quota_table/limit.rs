//! The kinds of quota limit that gateways enforce. The catalog enforces the stream and partition limits.

use meridian_wire::v1;

/// A kind of quota limit. The discriminant is its field number in [`v1::Quota`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitKind {
    Ingress = 3,
    Egress = 4,
    Requests = 5,
    Connections = 6,
    Stored = 9,
    Mirrored = 10,
}

/// The rate limits that throttle a publish.
pub const PUBLISH_LIMITS: &[LimitKind] = &[LimitKind::Ingress, LimitKind::Requests];
/// The rate limits that throttle a fetch.
pub const FETCH_LIMITS: &[LimitKind] = &[LimitKind::Egress, LimitKind::Requests];

impl LimitKind {
    pub const ALL: [Self; 6] =
        [Self::Ingress, Self::Egress, Self::Requests, Self::Connections, Self::Stored, Self::Mirrored];

    /// Returns the name of the limit's field in [`v1::Quota`].
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress_bytes_per_second",
            Self::Egress => "egress_bytes_per_second",
            Self::Requests => "requests_per_second",
            Self::Connections => "connections",
            Self::Stored => "stored_bytes",
            Self::Mirrored => "mirrored_bytes",
        }
    }

    /// Formats an amount in this limit's unit for display.
    pub fn format_amount(self, amount: u64) -> String {
        match self {
            Self::Requests | Self::Connections => amount.to_string(),
            _ => meridian_rating::Meter::Ingress.format_human(amount.into()),
        }
    }

    /// Returns this limit's value in `quota`, if it is set.
    pub const fn value_in(self, quota: &v1::Quota) -> Option<u64> {
        match self {
            Self::Ingress => quota.ingress_bytes_per_second,
            Self::Egress => quota.egress_bytes_per_second,
            Self::Requests => quota.requests_per_second,
            Self::Connections => quota.connections,
            Self::Stored => quota.stored_bytes,
            Self::Mirrored => quota.mirrored_bytes,
        }
    }

    /// Returns this limit's field in `quota`.
    pub const fn field_mut(self, quota: &mut v1::Quota) -> &mut Option<u64> {
        match self {
            Self::Ingress => &mut quota.ingress_bytes_per_second,
            Self::Egress => &mut quota.egress_bytes_per_second,
            Self::Requests => &mut quota.requests_per_second,
            Self::Connections => &mut quota.connections,
            Self::Stored => &mut quota.stored_bytes,
            Self::Mirrored => &mut quota.mirrored_bytes,
        }
    }
}
