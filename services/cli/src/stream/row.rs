//! Formats a stream and its settings as text or JSON.

use std::collections::BTreeMap;

use meridian_sdk::v1::{self, Stream};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::regions::{self, RegionStates};
use meridian_terminal::{human, output};
use meridian_types::limits;
use meridian_types::settings::{CleanupPolicy, IdempotencyWindow, Setting as _};
use serde::Serialize;

use super::compaction_row::CompactionRow;
use super::move_row::MoveRow;
use super::tiering_row::TieringRow;
use crate::retention;
use crate::stream_home::StreamHomeRow;
use crate::stream_regions::priority_name;

/// A stream as shown in text and JSON output.
#[derive(Debug, Serialize)]
pub struct StreamRow {
    pub name: String,
    pub tenant: String,
    pub id: u64,
    pub partitions: u32,
    pub retention_ms: Option<u64>,
    pub retention_bytes: Option<u64>,
    /// Retention overrides by region. `u64::MAX` means no limit.
    pub region_retention: BTreeMap<String, RegionRetentionRow>,
    /// Number of regions that must store an event before it is acknowledged. With 0, the publisher decides.
    pub min_regions: u32,
    pub deletion_protection: bool,
    /// The state of each region that stores a restricted stream, or once did.
    #[serde(rename = "regions", skip_serializing_if = "BTreeMap::is_empty")]
    pub region_states: RegionStates,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub home: Option<StreamHomeRow>,
    #[serde(rename = "move", skip_serializing_if = "Option::is_none")]
    pub shard_move: Option<MoveRow>,
    #[serde(rename = "restoring", skip_serializing_if = "std::ops::Not::not")]
    pub is_restoring: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<StreamSourceRow>,
    /// The configured maximum message size, if any. A limit below 1 MiB applies only to Kafka producers.
    pub max_message_bytes: Option<usize>,
    /// The Kafka cleanup policy that applies.
    pub cleanup_policy: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compaction: Option<CompactionRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tiering: Option<TieringRow>,
    /// `None` if the stream has the default window.
    pub idempotency_window_ms: Option<u64>,
    pub labels: BTreeMap<String, String>,
    pub created_at_ms: u64,
    pub version: u64,
    #[serde(rename = "created", skip_serializing_if = "Option::is_none")]
    pub was_created: Option<bool>,
}

/// The backed-up stream whose offsets a stream has kept.
#[derive(Debug, Serialize)]
pub struct StreamSourceRow {
    cluster: String,
    stream_id: u64,
}

/// One region's retention override.
#[derive(Debug, Serialize)]
pub struct RegionRetentionRow {
    retention_ms: Option<u64>,
    retention_bytes: Option<u64>,
}

impl From<Stream> for StreamRow {
    fn from(stream: Stream) -> Self {
        let home = StreamHomeRow::from_stream(&stream);
        let has_limit_in_any_region = stream.effective_cleanup_policy() == v1::CleanupPolicy::CompactDelete;
        let name = stream.name.unwrap_or_default();
        let settings = stream.settings.unwrap_or_default();
        let has_retention =
            has_limit_in_any_region || settings.retention_ms.is_some() || settings.retention_bytes.is_some();
        Self {
            name: name.stream,
            tenant: name.tenant,
            id: stream.id,
            region_states: regions::region_states(&stream.regions),
            priority: priority_name(&settings),
            home,
            shard_move: stream.shard_move.as_ref().map(MoveRow::new),
            is_restoring: stream.restoring,
            restored_from: stream
                .restored_from
                .map(|source| StreamSourceRow { cluster: source.cluster_uuid, stream_id: source.stream_id }),
            partitions: settings.partitions,
            retention_ms: settings.retention_ms,
            retention_bytes: settings.retention_bytes,
            region_retention: settings
                .region_retention
                .into_iter()
                .map(|(region, overrides)| {
                    let (retention_ms, retention_bytes) = (overrides.retention_ms, overrides.retention_bytes);
                    (region, RegionRetentionRow { retention_ms, retention_bytes })
                })
                .collect(),
            min_regions: settings.min_regions,
            deletion_protection: settings.deletion_protection.unwrap_or_default(),
            max_message_bytes: limits::message_bytes(&settings.labels),
            cleanup_policy: CleanupPolicy::effective(&settings.labels, has_retention).to_string(),
            compaction: stream.compaction.map(|status| CompactionRow::new(status, &settings.labels)),
            tiering: TieringRow::new(stream.tiering, &settings.labels),
            idempotency_window_ms: IdempotencyWindow::get(&settings.labels)
                .and_then(|window| u64::try_from(window.0.as_millis()).ok()),
            labels: settings.labels,
            created_at_ms: stream.created_at_ms,
            version: stream.version,
            was_created: None,
        }
    }
}

impl StreamRow {
    /// Fails if deletion protection was requested but is off, which happens when an older node ignores the setting.
    pub fn check_deletion_protection_enabled(&self, is_requested: bool) -> Result<(), CommandFailure> {
        if self.deletion_protection || !is_requested {
            return Ok(());
        }
        let message = format!(
            "cannot enable deletion protection for stream {}: the node's version does not support it; \
             upgrade the cluster",
            self.name
        );
        Err(CommandFailure { exit_code: CommandExitCode::Rejected, message })
    }

    pub fn event_size_limit_text(&self) -> String {
        let limit_text = format!("at most {}", human::format_bytes(limits::event_bytes(&self.labels) as u64));
        match self.max_message_bytes.filter(|bytes| *bytes < limits::EVENT_BYTES) {
            Some(bytes) => format!("{limit_text} (Kafka batches: {})", human::format_bytes(bytes as u64)),
            None => limit_text,
        }
    }

    pub fn retention_time_and_size_text(&self) -> (String, String) {
        (
            retention::format_retention_time(self.retention_ms),
            retention::format_retention_size(self.retention_bytes),
        )
    }
}

pub fn print_stream(row: &StreamRow, as_json: bool) -> CommandOutcome {
    if as_json {
        output::print_json(row)?;
        return Ok(CommandExitCode::Ok);
    }
    let (time_limit, size_limit_text) = row.retention_time_and_size_text();
    output::print_line(format_args!("stream:      {} (id {}, tenant {})", row.name, row.id, row.tenant))?;
    output::print_line(format_args!("partitions:  {}", row.partitions))?;
    if row.is_restoring {
        output::print_line("restoring:   publishes are rejected until `meridian backup restore` finishes")?;
    }
    if let Some(StreamSourceRow { cluster, stream_id }) = &row.restored_from {
        output::print_line(format_args!("source:      a backup of stream {stream_id} of cluster {cluster}"))?;
    }
    for line in row.home.iter().flat_map(StreamHomeRow::to_text_lines) {
        output::print_line(line)?;
    }
    if !row.region_states.is_empty() {
        output::print_line(format_args!(
            "regions:     {}",
            regions::describe_region_states(&row.region_states)
        ))?;
    }
    if let Some(current) = &row.shard_move {
        output::print_line(format_args!("move:        {}", current.to_text()))?;
    }
    if let Some(priority) = row.priority {
        output::print_line(format_args!("priority:    {priority}"))?;
    }
    output::print_line(format_args!("retention:   {time_limit}, size limit per lane: {size_limit_text}"))?;
    for (region, overrides) in &row.region_retention {
        // Print only the limits that this region overrides.
        let time_limit = overrides.retention_ms.map(|ms| retention::format_retention_time(Some(ms)));
        let size_limit_text = overrides
            .retention_bytes
            .map(|bytes| format!("size limit per lane: {}", retention::format_retention_size(Some(bytes))));
        let overrides: Vec<String> = time_limit.into_iter().chain(size_limit_text).collect();
        output::print_line(format_args!("  in {region}: {}", overrides.join(", ")))?;
    }
    for line in row.tiering.iter().flat_map(TieringRow::to_text_lines) {
        output::print_line(line)?;
    }
    output::print_line(format_args!("event size:  {}", row.event_size_limit_text()))?;
    output::print_line(format_args!("cleanup:     {} (Kafka's cleanup.policy)", row.cleanup_policy))?;
    for line in row.compaction.iter().flat_map(CompactionRow::to_text_lines) {
        output::print_line(line)?;
    }
    if let Some(window) = IdempotencyWindow::get(&row.labels) {
        output::print_line(format_args!(
            "idempotency: keys are remembered for {}",
            human::format_exact_duration(window.0)
        ))?;
    }
    if row.min_regions > 1 {
        output::print_line(format_args!(
            "min regions: {} (regions that must store an event before it is acknowledged)",
            row.min_regions
        ))?;
    }
    if row.deletion_protection {
        output::print_line("protected:   against deletion")?;
    }
    for (key, value) in &row.labels {
        output::print_line(format_args!("label:       {key}={value}"))?;
    }
    output::print_line(format_args!("version:     {}", row.version))?;
    Ok(CommandExitCode::Ok)
}
