//! Simulated round-trip times between pairs of regions, from `[wan]` or `--wan`.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use meridian_types::RegionName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::units::{ConfigDuration, UnitError};

/// An error from parsing or resolving a [`WanRoundTripTable`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WanTableError {
    /// The `[wan]` key is not two known region names joined by a hyphen.
    #[error(
        "{key:?} is not a pair of regions; expected two of this cluster's regions ({known_regions}) joined by a \
     hyphen, such as us-eu"
    )]
    UnknownPair {
        key: String,
        /// The cluster's regions, comma-separated.
        known_regions: String,
    },
    /// The `[wan]` key splits into more than one pair of regions, because region names contain hyphens.
    #[error("{key:?} is ambiguous: it matches more than one pair of regions; rename a region")]
    Ambiguous { key: String },
    /// The `[wan]` key names one region twice, as in `us-us`.
    #[error("{key:?} specifies the same region twice; latency within a region is not simulated")]
    SameRegion { key: String },
    /// A pair of regions appears twice, as in `us-eu` and `eu-us`.
    #[error("{key:?} is given twice; one round-trip time applies to both directions")]
    Duplicate { key: String },
    /// The entry does not have the form `us-eu=80ms`.
    #[error(
        "{key:?} is not a round-trip time; expected a comma-separated list of entries such as us-eu=80ms"
    )]
    Malformed { key: String },
    /// The value is not a duration.
    #[error("{key}: {source}")]
    InvalidDuration { key: String, source: UnitError },
    /// The round-trip time is unrealistically long.
    #[error("{key}: {round_trip} is longer than a minute")]
    RoundTripTooLong { key: String, round_trip: ConfigDuration },
}

impl WanTableError {
    /// The `[wan]` key of the invalid entry, such as `us-eu`.
    pub fn key(&self) -> &str {
        match self {
            Self::UnknownPair { key, .. }
            | Self::Ambiguous { key }
            | Self::SameRegion { key }
            | Self::Duplicate { key }
            | Self::Malformed { key }
            | Self::InvalidDuration { key, .. }
            | Self::RoundTripTooLong { key, .. } => key,
        }
    }
}

/// Simulated round-trip times between pairs of regions, such as `us-eu` → `80ms`. No latency is simulated for a pair
/// that is not listed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct WanRoundTripTable(pub BTreeMap<String, ConfigDuration>);

/// Validated round-trip times, keyed by the two region names in ascending order.
pub type RoundTrips = BTreeMap<(RegionName, RegionName), Duration>;

impl WanRoundTripTable {
    /// Whether no latency is simulated.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Resolves each `[wan]` key to a pair of regions. Region names may contain `-`, so the known names determine where
    /// a key is split.
    pub fn resolve_round_trips(&self, regions: &[RegionName]) -> Result<RoundTrips, WanTableError> {
        let mut round_trips = RoundTrips::new();
        for (key, span) in &self.0 {
            let mut region_pairs = key.match_indices('-').filter_map(|(hyphen_index, _)| {
                let find_region = |name: &str| regions.iter().find(|r| r.as_str() == name);
                Some((find_region(&key[..hyphen_index])?, find_region(&key[hyphen_index + 1..])?))
            });
            let Some((a, b)) = region_pairs.next() else {
                let regions = regions.iter().map(RegionName::as_str).collect::<Vec<_>>().join(", ");
                return Err(WanTableError::UnknownPair { key: key.clone(), known_regions: regions });
            };
            if region_pairs.next().is_some() {
                return Err(WanTableError::Ambiguous { key: key.clone() });
            }
            if a == b {
                return Err(WanTableError::SameRegion { key: key.clone() });
            }
            if span.get() > Duration::from_secs(60) {
                return Err(WanTableError::RoundTripTooLong { key: key.clone(), round_trip: *span });
            }
            if round_trips.insert(sorted_pair(a, b), span.get()).is_some() {
                return Err(WanTableError::Duplicate { key: key.clone() });
            }
        }
        Ok(round_trips)
    }

    pub fn max_round_trip(&self) -> Duration {
        self.0.values().map(|span| span.get()).max().unwrap_or_default()
    }

    /// The configured round-trip time between two regions, in either order. Zero if none is simulated, as within a
    /// region.
    pub fn round_trip(&self, a: &RegionName, b: &RegionName) -> Duration {
        let pair_keys = [format!("{a}-{b}"), format!("{b}-{a}")];
        pair_keys.iter().find_map(|key| self.0.get(key)).map_or(Duration::ZERO, |span| span.get())
    }
}

fn sorted_pair(a: &RegionName, b: &RegionName) -> (RegionName, RegionName) {
    if a <= b { (a.clone(), b.clone()) } else { (b.clone(), a.clone()) }
}

/// Parses a list such as `us-eu=80ms,us-ap=150ms`.
impl FromStr for WanRoundTripTable {
    type Err = WanTableError;

    fn from_str(text: &str) -> Result<Self, WanTableError> {
        let mut table = BTreeMap::new();
        for entry in text.split(',').map(str::trim).filter(|e| !e.is_empty()) {
            let (pair, duration) =
                entry.split_once('=').ok_or_else(|| WanTableError::Malformed { key: entry.to_owned() })?;
            let (pair, duration) = (pair.trim().to_owned(), duration.trim());
            let duration = duration
                .parse()
                .map_err(|source| WanTableError::InvalidDuration { key: pair.clone(), source })?;
            if table.insert(pair.clone(), duration).is_some() {
                return Err(WanTableError::Duplicate { key: pair });
            }
        }
        Ok(Self(table))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region_names(names: &[&str]) -> Vec<RegionName> {
        names.iter().map(|n| RegionName::new(*n).unwrap()).collect()
    }

    fn parse_table(text: &str) -> WanRoundTripTable {
        text.parse().unwrap()
    }

    #[test]
    fn round_trip_is_symmetric_and_zero_within_region() {
        let regions = region_names(&["us", "eu", "ap"]);
        let wan_table = parse_table("us-eu=80ms, us-ap=150ms");
        wan_table.resolve_round_trips(&regions).unwrap();
        let [us, eu, ap] = [&regions[0], &regions[1], &regions[2]];
        assert_eq!(wan_table.round_trip(us, eu), Duration::from_millis(80));
        assert_eq!(wan_table.round_trip(eu, us), Duration::from_millis(80));
        assert_eq!(wan_table.round_trip(ap, us), Duration::from_millis(150));
        assert_eq!(wan_table.round_trip(eu, ap), Duration::ZERO);
        assert_eq!(wan_table.round_trip(us, us), Duration::ZERO);
    }

    #[test]
    fn splits_hyphenated_region_names() {
        let regions = region_names(&["us-east", "us-west"]);
        let wan = parse_table("us-east-us-west=20ms");
        assert!(wan.resolve_round_trips(&regions).is_ok());
        assert_eq!(wan.round_trip(&regions[1], &regions[0]), Duration::from_millis(20));
        let ambiguous_regions = region_names(&["a", "a-b", "b-c", "c"]);
        let error = parse_table("a-b-c=1ms").resolve_round_trips(&ambiguous_regions).unwrap_err();
        assert!(matches!(error, WanTableError::Ambiguous { .. }), "{error}");
    }

    #[test]
    fn rejects_invalid_entries() {
        let regions = region_names(&["us", "eu"]);
        assert!(matches!("us-eu".parse::<WanRoundTripTable>(), Err(WanTableError::Malformed { .. })));
        assert!(matches!(
            "us-eu=80".parse::<WanRoundTripTable>(),
            Err(WanTableError::InvalidDuration { .. })
        ));
        assert!(matches!(
            "us-eu=8ms,us-eu=9ms".parse::<WanRoundTripTable>(),
            Err(WanTableError::Duplicate { .. })
        ));
        let expect_resolve_error = |text: &str| parse_table(text).resolve_round_trips(&regions).unwrap_err();
        assert!(matches!(expect_resolve_error("us-mars=1s"), WanTableError::UnknownPair { .. }));
        assert!(matches!(expect_resolve_error("us=1s"), WanTableError::UnknownPair { .. }));
        assert!(matches!(expect_resolve_error("us-us=1s"), WanTableError::SameRegion { .. }));
        assert!(matches!(expect_resolve_error("us-eu=1s,eu-us=2s"), WanTableError::Duplicate { .. }));
        assert!(matches!(expect_resolve_error("us-eu=2m"), WanTableError::RoundTripTooLong { .. }));
    }
}
