//! The entry points for running, checking and reporting on all configured sinks.

use std::path::PathBuf;

use futures::future::join_all;
use meridian_types::Timestamp;
use serde::Serialize;

use crate::config::Config;
use crate::delivery::RecordDeliverer;
use crate::error::SinkError;
use crate::follower::SinkFollower;
use crate::receiver::Receiver;
use crate::retry::{RetryTracker, RunOptions, SinkEvent};
use crate::retry_file::RetryFile;
use crate::source::{UsageSource, UsageStreamExtent, read_chunk};
use crate::state::{SinkFailure, StateFile, StateFileContents};

/// Runs the sinks concurrently. The future may be dropped at any time, because the next run resends what was in flight.
/// If [`RunOptions::run_once_timeout`] is set, returns the sinks that failed once all have stopped.
pub async fn run(
    config: &Config,
    source: &impl UsageSource,
    options: RunOptions,
    listener: &dyn Fn(&str, SinkEvent),
) -> Result<Vec<(String, SinkError)>, SinkError> {
    let state_file = StateFile::open(config)?;
    let mut sink_tasks = Vec::new();
    for sink in &config.sinks {
        let receiver = Receiver::new(sink)
            .map_err(|reason| SinkError::Input(format!("sink {}: {reason}", sink.name)))?;
        let retry_tracker = RetryTracker {
            sink_name: &sink.name,
            state_file: &state_file,
            options,
            listener,
            failure_streak: None,
        };
        let unassigned_usage_file = RetryFile::for_unassigned_usage(state_file.path(), &sink.name);
        let deliverer = RecordDeliverer {
            sink,
            receiver,
            retry_tracker,
            position: state_file.position(&sink.name),
            unassigned_usage_file,
        };
        sink_tasks.push(async move {
            let result = Box::pin(SinkFollower::new(source, deliverer).follow()).await;
            match (result, options.run_once_timeout) {
                (Err(error), Some(_)) => Ok(Some((sink.name.clone(), error))),
                // In continuous mode, a sink stops only on a disk or cluster error. Such errors affect all sinks, so
                // fail the whole run.
                (result, _) => result.map(|()| None),
            }
        });
    }
    state_file.bind_to_cluster(&source.extent().await?.cluster)?;
    Ok(futures::future::try_join_all(sink_tasks).await?.into_iter().flatten().collect())
}

/// The result of [`check_sinks`] for one sink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckResult {
    /// The sink's name.
    pub sink: String,
    /// On success, a description of the receiving service. On failure, the error message.
    pub result: Result<String, String>,
}

/// Tests access to the stream, and each sink's secret and connection. Sends no usage, and changes no file or table.
///
/// # Errors
/// Fails if the state file is invalid or belongs to another cluster, or the stream cannot be read.
pub async fn check_sinks(config: &Config, source: &impl UsageSource) -> Result<Vec<CheckResult>, SinkError> {
    let extent = source.extent().await?;
    StateFileContents::read(config)?.check_cluster(&config.state_path, &extent.cluster)?;
    // Read one event to check the read permission, because permission to describe the stream does not imply it.
    if let Some((&origin, &end)) = extent.lane_ends.iter().find(|(_, end)| end.0 > 0) {
        read_chunk(source, &extent, origin, (end.0 - 1).into(), end).await?;
    }
    let cluster = &extent.cluster;
    let check_futures = config.sinks.iter().map(|sink| async move {
        let result = async { Receiver::new(sink)?.check_connection(cluster).await }.await;
        CheckResult { sink: sink.name.clone(), result }
    });
    Ok(join_all(check_futures).await)
}

/// The delivery status of a sink.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SinkStatus {
    pub name: String,
    pub kind: String,
    /// The number of records that the receiver accepted.
    pub sent: u64,
    /// The number of records skipped because they do not apply to this sink.
    pub passed_over: u64,
    /// The number of rejected records that wait in `refused_file`.
    pub set_aside: u64,
    /// The file that stores the rejected records.
    pub refused_file: PathBuf,
    /// Usage up to this time has been delivered for all regions. `None` until the sink has finished its first pass over
    /// the usage stream.
    pub through: Option<Timestamp>,
    /// The number of unread frames in `system/usage`. `None` if the cluster was not queried.
    pub frames_behind: Option<u64>,
    /// The failure that is blocking the sink, if any.
    pub trouble: Option<SinkFailure>,
}

/// Reads each sink's status from its files. Safe to call during a run.
///
/// # Errors
/// Fails if the state file is invalid or belongs to another cluster.
pub fn read_statuses(
    config: &Config,
    extent: Option<&UsageStreamExtent>,
) -> Result<Vec<SinkStatus>, SinkError> {
    let mut state = StateFileContents::read(config)?;
    if let Some(extent) = extent {
        state.check_cluster(&config.state_path, &extent.cluster)?;
    }
    let mut statuses = Vec::new();
    for sink in &config.sinks {
        let sink_state = state.sinks.remove(&sink.name).unwrap_or_default();
        let rejected_file = RetryFile::for_rejected_records(&config.state_path, &sink.name);
        let count_unread_frames = |extent: &UsageStreamExtent| {
            extent
                .lane_ends
                .iter()
                .map(|(origin, end)| end.0.saturating_sub(sink_state.position.lane(*origin).next.0))
                .sum()
        };
        statuses.push(SinkStatus {
            name: sink.name.clone(),
            kind: sink.kind.clone(),
            sent: sink_state.sent,
            passed_over: sink_state.passed_over,
            set_aside: rejected_file.read()?.try_fold(0, |count, record| record.map(|_| count + 1))?,
            refused_file: rejected_file.path,
            through: Some(sink_state.through).filter(|through| through.0 > 0),
            frames_behind: extent.map(count_unread_frames),
            trouble: sink_state.trouble,
        });
    }
    Ok(statuses)
}
