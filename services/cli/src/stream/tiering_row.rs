//! Formats the state of a stream's tiered storage as text or JSON.

use meridian_sdk::v1::{RegionTier, StreamFill, TieringStatus};
use meridian_terminal::{human, timestamp};
use meridian_types::settings::{Labels, TieringPolicy};
use serde::Serialize;

use crate::retention::{format_retention_size, format_retention_time};

const OLD_NODE_WARNING: &str =
    "the node runs a release older than 0.4.0, which ignores the local retention; upgrade all nodes";

#[derive(Debug, Serialize)]
pub struct TieringRow {
    enabled: bool,
    local_retention_ms: Option<u64>,
    local_retention_bytes: Option<u64>,
    regions: Vec<RegionTierRow>,
    warnings: Vec<String>,
}

/// The fields of [`RegionTier`].
#[derive(Debug, Serialize)]
struct RegionTierRow {
    region: String,
    has_bucket: bool,
    bytes: u64,
    events: u64,
    object_bytes: u64,
    oldest_ms: Option<u64>,
    newest_ms: Option<u64>,
    erasing: bool,
    fill: Option<FillRow>,
}

/// The fields of [`StreamFill`].
#[derive(Debug, Serialize)]
pub struct FillRow {
    requested_at_ms: u64,
    finished_at_ms: Option<u64>,
    filled_events: u64,
    missing_offsets: u64,
    error: Option<String>,
}

impl TieringRow {
    pub fn new(status: Option<TieringStatus>, labels: &Labels) -> Option<Self> {
        let policy = TieringPolicy::from_labels(labels);
        let ignored =
            |_| TieringStatus { warnings: vec![OLD_NODE_WARNING.to_owned()], ..TieringStatus::default() };
        let (status, policy) = (status.or_else(|| policy.map(ignored))?, policy.unwrap_or_default());
        Some(Self {
            enabled: status.enabled,
            local_retention_ms: policy.max_local_age.and_then(|age| u64::try_from(age.as_millis()).ok()),
            local_retention_bytes: policy.max_local_bytes_per_lane,
            regions: status.regions.into_iter().map(RegionTierRow::new).collect(),
            warnings: status.warnings,
        })
    }

    pub fn to_text_lines(&self) -> Vec<String> {
        let (age, size) = (
            format_retention_time(self.local_retention_ms),
            format_retention_size(self.local_retention_bytes),
        );
        let state = if self.enabled {
            format!("on, local retention: {age}, local size limit per lane: {size}")
        } else {
            "off".to_owned()
        };
        let mut lines = vec![format!("tiering:     {state}")];
        for row in &self.regions {
            lines.push(format!("  in {}: {}", row.region, row.describe()));
            lines.extend(row.fill.as_ref().map(|fill| format!("    {}", fill.describe())));
        }
        lines.extend(self.warnings.iter().map(|warning| format!("  warning: {warning}")));
        lines
    }
}

impl RegionTierRow {
    fn new(tier: RegionTier) -> Self {
        let RegionTier {
            region,
            has_bucket,
            bytes,
            events,
            object_bytes,
            oldest_ms,
            newest_ms,
            is_erasing: erasing,
            fill,
        } = tier;
        Self {
            region,
            has_bucket,
            bytes,
            events,
            object_bytes,
            oldest_ms,
            newest_ms,
            erasing,
            fill: fill.as_ref().map(FillRow::new),
        }
    }

    fn describe(&self) -> String {
        match self.newest_ms {
            _ if !self.has_bucket => "no bucket".to_owned(),
            _ if self.erasing => "being erased from the bucket".to_owned(),
            None => "nothing in the bucket".to_owned(),
            Some(newest_ms) => format!(
                "{} ({}) in the bucket, up to {}",
                human::format_event_count(self.events),
                human::format_bytes(self.bytes),
                timestamp::format_utc(newest_ms)
            ),
        }
    }
}

impl FillRow {
    pub fn new(fill: &StreamFill) -> Self {
        let StreamFill { requested_at_ms, finished_at_ms, filled_events, missing_offsets, .. } = *fill;
        let error = (!fill.error.is_empty()).then(|| fill.error.clone());
        Self { requested_at_ms, finished_at_ms, filled_events, missing_offsets, error }
    }

    pub fn describe(&self) -> String {
        let state = match (self.finished_at_ms, &self.error) {
            (None, None) => "running",
            (None, Some(_)) => "retrying",
            (Some(_), None) => "finished",
            (Some(_), Some(_)) => "failed",
        };
        let mut parts =
            vec![format!("fill {state}: {} copied", human::format_event_count(self.filled_events))];
        if self.missing_offsets > 0 {
            parts.push(format!(
                "{} still missing",
                human::format_count_with_noun(self.missing_offsets, "offset")
            ));
        }
        parts.extend(self.error.as_deref().map(human::escape_control_chars));
        parts.join("; ")
    }
}
