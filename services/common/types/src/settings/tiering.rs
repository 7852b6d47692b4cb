//! The settings of tiered storage. A stream is tiered if it has a local retention, by age or by size.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::{Labels, Setting};

/// How much of a tiered stream stays on the nodes' disks. An uploaded event is evicted once it exceeds either limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TieringPolicy {
    /// `None` if only the total retention applies.
    pub max_local_age: Option<Duration>,
    /// `None` if only the total retention applies.
    pub max_local_bytes_per_lane: Option<u64>,
}

impl TieringPolicy {
    /// The labels that [`Self::from_labels`] reads. Removing both turns tiering off.
    pub const LABELS: [&'static str; 2] = [LocalRetention::LABEL, LocalRetentionBytes::LABEL];

    /// Returns `None` if the labels do not ask for tiering.
    pub fn from_labels(labels: &Labels) -> Option<Self> {
        let (age, bytes) = (LocalRetention::get(labels), LocalRetentionBytes::get(labels));
        (age.is_some() || bytes.is_some()).then(|| Self {
            max_local_age: age.filter(|age| *age != LocalRetention::TOTAL).map(|age| age.0),
            max_local_bytes_per_lane: bytes
                .filter(|bytes| *bytes != LocalRetentionBytes::TOTAL)
                .map(|bytes| bytes.0),
        })
    }
}

/// How long events stay on the nodes' disks after they were received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalRetention(pub Duration);

impl LocalRetention {
    /// Makes the stream tiered, but only its total retention limits the age of local events.
    pub const TOTAL: Self = Self(Duration::from_millis(i64::MAX.cast_unsigned()));
}

impl Setting for LocalRetention {
    const LABEL: &'static str = "meridian.local-retention-ms";
}

impl FromStr for LocalRetention {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let ms = parse_limit(text).ok_or("expected 0 to 2^63-1 milliseconds, such as 86400000 for a day")?;
        Ok(Self(Duration::from_millis(ms)))
    }
}

impl fmt::Display for LocalRetention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.as_millis())
    }
}

/// How many bytes of each lane stay on the nodes' disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalRetentionBytes(pub u64);

impl LocalRetentionBytes {
    /// Like [`LocalRetention::TOTAL`], for the size.
    pub const TOTAL: Self = Self(i64::MAX.cast_unsigned());
}

impl Setting for LocalRetentionBytes {
    const LABEL: &'static str = "meridian.local-retention-bytes";
}

impl FromStr for LocalRetentionBytes {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse_limit(text).map(Self).ok_or("expected 0 to 2^63-1 bytes, such as 1073741824 for 1 GiB")
    }
}

impl fmt::Display for LocalRetentionBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Accepts only the values that Kafka clients can read.
fn parse_limit(text: &str) -> Option<u64> {
    u64::try_from(text.parse::<i64>().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_valid_label_makes_a_stream_tiered() {
        let limits = |values: [&str; 2]| {
            let labels = TieringPolicy::LABELS.map(str::to_owned).into_iter().zip(values.map(str::to_owned));
            TieringPolicy::from_labels(&labels.collect())
                .map(|policy| (policy.max_local_age, policy.max_local_bytes_per_lane))
        };
        assert_eq!(limits(["0", "7"]), Some((Some(Duration::ZERO), Some(7))));
        assert_eq!(limits(["1d", "7"]), Some((None, Some(7))));
        assert_eq!(limits(["9223372036854775807"; 2]), Some((None, None)));
        assert_eq!(limits(["-1", "9223372036854775808"]), None);
    }
}
