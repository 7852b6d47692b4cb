//! The limits of a quota that gateways enforce. Those on streams and partitions are the catalog's.

use meridian_wire::v1;

/// See the module. Its number is that of its field in [`v1::Quota`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    Ingress = 3,
    Egress = 4,
    Requests = 5,
    Connections = 6,
    Stored = 9,
    Mirrored = 10,
}

/// The rates that a publish waits for.
pub const PUBLISHING: &[Limit] = &[Limit::Ingress, Limit::Requests];
/// Those that a request for events waits for.
pub const FETCHING: &[Limit] = &[Limit::Egress, Limit::Requests];

impl Limit {
    pub const ALL: [Self; 6] =
        [Self::Ingress, Self::Egress, Self::Requests, Self::Connections, Self::Stored, Self::Mirrored];

    /// The name of its field.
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

    /// So much of it, for people.
    pub fn human(self, amount: u64) -> String {
        match self {
            Self::Requests | Self::Connections => amount.to_string(),
            _ => meridian_rating::Meter::Ingress.human(amount.into()),
        }
    }

    /// What a quota says of it.
    pub const fn of(self, quota: &v1::Quota) -> Option<u64> {
        match self {
            Self::Ingress => quota.ingress_bytes_per_second,
            Self::Egress => quota.egress_bytes_per_second,
            Self::Requests => quota.requests_per_second,
            Self::Connections => quota.connections,
            Self::Stored => quota.stored_bytes,
            Self::Mirrored => quota.mirrored_bytes,
        }
    }

    /// Its field.
    pub const fn in_quota(self, quota: &mut v1::Quota) -> &mut Option<u64> {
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
