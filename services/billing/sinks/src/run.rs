//! The entry points for running, checking and reporting on all configured sinks.

use std::path::PathBuf;

use futures::future::join_all;
use meridian_types::Timestamp;
use serde::Serialize;

use crate::config::SinksFileConfig;
use crate::delivery::RecordDeliverer;
use crate::error::SinkError;
use crate::follower::UsageStreamFollower;
use crate::receiver::SinkReceiver;
use crate::retry::{RetryTracker, SinkEvent, SinkRunOptions};
use crate::retry_file::RetryFile;
use crate::source::{UsageStreamInfo, UsageStreamSource, read_usage_frames};
use crate::state::{SinkFailure, StateFile, StateFileContents};

/// Runs the sinks concurrently. The future may be dropped at any time, because the next run resends the records that
/// were in flight. If [`SinkRunOptions::run_once_retry_timeout`] is set, waits until all sinks have stopped and returns
/// those that failed.
pub async fn run_sinks(
    config: &SinksFileConfig,
    source: &impl UsageStreamSource,
    options: SinkRunOptions,
    listener: &dyn Fn(&str, SinkEvent),
) -> Result<Vec<(String, SinkError)>, SinkError> {
    let state_file = StateFile::open(config)?;
    let mut sink_tasks = Vec::new();
    for sink in &config.sinks {
        let receiver = SinkReceiver::new(sink)
            .map_err(|reason| SinkError::InvalidInput(format!("sink {}: {reason}", sink.name)))?;
        let retry_tracker = RetryTracker {
            sink_name: &sink.name,
            state_file: &state_file,
            options,
            listener,
            failing_since_and_count: None,
        };
        let ownerless_usage_file = RetryFile::for_ownerless_usage(state_file.path(), &sink.name);
        let deliverer = RecordDeliverer {
            sink,
            receiver,
            retry_tracker,
            position: state_file.position(&sink.name),
            ownerless_usage_file,
        };
        sink_tasks.push(async move {
            let result = Box::pin(UsageStreamFollower::new(source, deliverer).follow()).await;
            match (result, options.run_once_retry_timeout) {
                (Err(error), Some(_)) => Ok(Some((sink.name.clone(), error))),
                // In continuous mode, a sink stops only on a disk or cluster error. Such errors affect all sinks, so
                // fail the whole run.
                (result, _) => result.map(|()| None),
            }
        });
    }
    state_file.bind_to_cluster(&source.stream_info().await?.cluster_uuid)?;
    Ok(futures::future::try_join_all(sink_tasks).await?.into_iter().flatten().collect())
}

/// The result of [`check_sinks`] for one sink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SinkCheckResult {
    /// The sink's name.
    pub sink: String,
    /// On success, a description of the receiving service. On failure, the error message.
    pub result: Result<String, String>,
}

/// Tests access to the stream, and each sink's secret and connection. Sends no usage, and changes no file or table.
///
/// # Errors
/// Fails if the state file is invalid or belongs to another cluster, or the stream cannot be read.
pub async fn check_sinks(
    config: &SinksFileConfig,
    source: &impl UsageStreamSource,
) -> Result<Vec<SinkCheckResult>, SinkError> {
    let extent = source.stream_info().await?;
    StateFileContents::read(config)?.check_cluster(&config.state_path, &extent.cluster_uuid)?;
    // Read one event to check the read permission, because permission to describe the stream does not imply it.
    if let Some((&origin, &end)) = extent.lane_ends.iter().find(|(_, end)| end.0 > 0) {
        read_usage_frames(source, &extent, origin, (end.0 - 1).into(), end).await?;
    }
    let cluster = &extent.cluster_uuid;
    let check_futures = config.sinks.iter().map(|sink| async move {
        let result = async { SinkReceiver::new(sink)?.check_connection(cluster).await }.await;
        SinkCheckResult { sink: sink.name.clone(), result }
    });
    Ok(join_all(check_futures).await)
}

/// The delivery status of a sink.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SinkStatus {
    pub name: String,
    pub kind: String,
    /// The number of records that the receiver accepted.
    #[serde(rename = "sent")]
    pub sent_records: u64,
    /// The number of records skipped because they do not apply to this sink.
    #[serde(rename = "passed_over")]
    pub skipped_records: u64,
    /// The number of rejected records that wait in `rejected_records_file`.
    #[serde(rename = "set_aside")]
    pub rejected_records: u64,
    /// The file that stores the rejected records.
    #[serde(rename = "refused_file")]
    pub rejected_records_file: PathBuf,
    /// Usage up to this time has been delivered for all regions. `None` until the sink has finished its first pass over
    /// the usage stream.
    #[serde(rename = "through")]
    pub delivered_through: Option<Timestamp>,
    /// The number of unread frames in `system/usage`. `None` if the cluster was not queried.
    pub frames_behind: Option<u64>,
    /// The failure that is blocking the sink, if any.
    #[serde(rename = "trouble")]
    pub ongoing_failure: Option<SinkFailure>,
}

/// Reads each sink's status from its files. Safe to call during a run.
///
/// # Errors
/// Fails if the state file is invalid or belongs to another cluster.
pub fn read_sink_statuses(
    config: &SinksFileConfig,
    extent: Option<&UsageStreamInfo>,
) -> Result<Vec<SinkStatus>, SinkError> {
    let mut state = StateFileContents::read(config)?;
    if let Some(extent) = extent {
        state.check_cluster(&config.state_path, &extent.cluster_uuid)?;
    }
    let mut statuses = Vec::new();
    for sink in &config.sinks {
        let sink_state = state.sinks.remove(&sink.name).unwrap_or_default();
        let rejected_file = RetryFile::for_rejected_records(&config.state_path, &sink.name);
        let count_unread_frames = |extent: &UsageStreamInfo| {
            extent
                .lane_ends
                .iter()
                .map(|(origin, end)| end.0.saturating_sub(sink_state.position.lane(*origin).next_offset.0))
                .sum()
        };
        statuses.push(SinkStatus {
            name: sink.name.clone(),
            kind: sink.kind.clone(),
            sent_records: sink_state.sent_records,
            skipped_records: sink_state.skipped_records,
            rejected_records: rejected_file.read()?.try_fold(0, |count, record| record.map(|_| count + 1))?,
            rejected_records_file: rejected_file.path,
            delivered_through: Some(sink_state.delivered_through).filter(|through| through.0 > 0),
            frames_behind: extent.map(count_unread_frames),
            ongoing_failure: sink_state.ongoing_failure,
        });
    }
    Ok(statuses)
}
