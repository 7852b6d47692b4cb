//! Text helpers: formats counts, sizes, durations, lists and origin names for users, and parses origin and shard ids.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use crate::{Incarnation, Origin, RegionId, ShardId, ShardNo};

/// Formats a count with its noun, such as `1 replica` or `3 replicas`.
pub fn counted(number: impl TryInto<u64>, noun: &str) -> String {
    let number = number.try_into().unwrap_or(u64::MAX);
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a count as a clause, such as `there is 1 node` or `there are 2 nodes`.
pub fn there_are(number: impl TryInto<u64> + Copy, noun: &str) -> String {
    let is_one = number.try_into().is_ok_and(|number| number == 1);
    format!("there {} {}", if is_one { "is" } else { "are" }, counted(number, noun))
}

/// Formats a size in binary units, such as `1.5 KiB`.
pub fn format_bytes(bytes: u64) -> String {
    const BYTE_UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut scaled_size = bytes as f64 / 1024.0;
    let mut unit = BYTE_UNITS[0];
    for larger_unit in &BYTE_UNITS[1..] {
        if scaled_size < 1024.0 {
            break;
        }
        scaled_size /= 1024.0;
        unit = larger_unit;
    }
    format!("{scaled_size:.1} {unit}")
}

/// Formats a duration as the command line accepts it, in the largest exact unit: `7d`, `36h`, `90m`.
pub fn format_exact_duration(time: Duration) -> String {
    const MS_PER_UNIT: [(u128, &str); 4] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
    let duration_ms = time.as_millis();
    let (unit_ms, unit) = MS_PER_UNIT
        .into_iter()
        .find(|(unit_ms, _)| duration_ms > 0 && duration_ms.is_multiple_of(*unit_ms))
        .unwrap_or((1, "ms"));
    format!("{}{unit}", duration_ms / unit_ms)
}

/// Joins items with commas, as in `1, 2, 3`.
pub fn listed<T: fmt::Display>(formatted_counts: impl IntoIterator<Item = T>) -> String {
    formatted_counts.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// An error parsing the numeric form of an origin (`r1.1`) or shard (`r1.1/0`).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a numeric origin or shard id; expected a form such as r1.1 (origin) or r1.1/0 (shard)")]
pub struct NumbersError(String);

/// Returns an origin's display name: `us` for the region's `current` incarnation, or `us@1` for an earlier one.
#[doc(alias = "origin_name")]
pub fn writer_name<N: PartialEq + fmt::Display>(region: &str, incarnation: N, current: N) -> String {
    if incarnation == current { region.to_owned() } else { format!("{region}@{incarnation}") }
}

impl FromStr for Origin {
    type Err = NumbersError;

    /// Parses an origin such as `r1.1`.
    fn from_str(text: &str) -> Result<Self, NumbersError> {
        let region_and_incarnation =
            text.strip_prefix('r').and_then(|region_and_incarnation| region_and_incarnation.split_once('.'));
        let origin = region_and_incarnation.and_then(|(region, incarnation)| {
            let (region, incarnation) = (region.parse().ok()?, incarnation.parse().ok()?);
            Some(Self { region: RegionId(region), incarnation: Incarnation(incarnation) })
        });
        origin.filter(|origin| origin.to_string() == text).ok_or_else(|| NumbersError(text.to_owned()))
    }
}

impl FromStr for ShardId {
    type Err = NumbersError;

    /// Parses a shard id such as `r1.1/0`.
    fn from_str(text: &str) -> Result<Self, NumbersError> {
        let origin_and_shard_no =
            text.split_once('/').and_then(|(origin, no)| Some((origin.parse().ok()?, no.parse().ok()?)));
        origin_and_shard_no
            .map(|(origin, no)| Self { origin, no: ShardNo(no) })
            .ok_or_else(|| NumbersError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pluralises_except_for_one() {
        let formatted_counts = [0, 1, 2].map(|number: usize| counted(number, "node"));
        assert_eq!(formatted_counts, ["0 nodes", "1 node", "2 nodes"]);
        assert_eq!([1, 2].map(|item: u32| there_are(item, "node")), ["there is 1 node", "there are 2 nodes"]);
    }

    #[test]
    fn past_incarnation_name_has_suffix() {
        assert_eq!([1, 2].map(|item| writer_name("us", Incarnation(item), Incarnation(2))), ["us@1", "us"]);
        assert_eq!(writer_name("us", 1, 3), "us@1");
    }

    #[test]
    fn ids_round_trip_through_text() {
        let shard =
            ShardId { origin: Origin { region: RegionId(12), incarnation: Incarnation(3) }, no: ShardNo(15) };
        assert_eq!(shard.to_string(), "r12.3/15");
        assert_eq!(
            (shard.to_string().parse(), shard.origin.to_string().parse()),
            (Ok(shard), Ok(shard.origin))
        );
        for invalid in ["", "r", "r1", "r1.", "r1.1.1", "us.1", "r+1.1", "r01.1", "r1.70000", "1.1", "r1.1/0"]
        {
            assert!(invalid.parse::<Origin>().is_err(), "{invalid:?}");
        }
        for invalid in ["us/3", "r1.1/", "r1.1/70000", "r1.1"] {
            assert!(invalid.parse::<ShardId>().is_err(), "{invalid:?}");
        }
    }
}
