//! The lifecycle states of a region.

use std::fmt;

use meridian_wire::v1;

/// A region's lifecycle state. Regions that the cluster was bootstrapped with start as `Active`, and added regions as
/// `Joining`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RegionState {
    #[default]
    Active,
    /// The region is still copying the other regions' events. It serves clients, but nothing depends on it yet.
    Joining,
    /// The region rejects publishes, and waits until the other regions have its events.
    Draining,
    /// The region has no nodes. Its lanes remain readable in the other regions.
    Removed,
    /// The region has one node, which votes in the catalog's Raft group and stores no events.
    Witness,
}

impl RegionState {
    /// Whether a region in this state has nodes that store events.
    pub const fn stores_events(self) -> bool {
        matches!(self, Self::Active | Self::Joining | Self::Draining)
    }
}

impl fmt::Display for RegionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Joining => "joining",
            Self::Draining => "draining",
            Self::Removed => "removed",
            Self::Witness => "witness",
        })
    }
}

impl From<RegionState> for v1::RegionState {
    fn from(state: RegionState) -> Self {
        match state {
            RegionState::Active => Self::Active,
            RegionState::Joining => Self::Joining,
            RegionState::Draining => Self::Draining,
            RegionState::Removed => Self::Removed,
            RegionState::Witness => Self::Witness,
        }
    }
}

impl From<v1::RegionState> for RegionState {
    fn from(state: v1::RegionState) -> Self {
        match state {
            v1::RegionState::Unspecified | v1::RegionState::Active => Self::Active,
            v1::RegionState::Joining => Self::Joining,
            v1::RegionState::Draining => Self::Draining,
            v1::RegionState::Removed => Self::Removed,
            v1::RegionState::Witness => Self::Witness,
        }
    }
}
