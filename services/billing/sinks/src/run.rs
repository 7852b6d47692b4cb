//! The entry points for running, checking and reporting on all configured sinks.

use std::path::PathBuf;

use futures::future::join_all;
use meridian_types::Timestamp;
use serde::Serialize;

use crate::carrier::Carrier;
use crate::config::Config;
use crate::error::SinkError;
use crate::follower::Follower;
use crate::receiver::Receiver;
use crate::refused::Refused;
use crate::retry::{News, Pace, Retry};
use crate::source::{Held, Source, part};
use crate::state::{State, StateFile, Trouble};

/// Runs the sinks concurrently. The future may be dropped at any time; the next run resends what was in flight. With
/// [`RunOptions::once`], it finishes and returns the sinks that failed.
///
/// # Errors
/// Fails if a file is invalid, another run holds the state file, or the cluster is a different one or rejects the
/// request.
pub async fn run(
    config: &Config,
    source: &impl Source,
    pace: Pace,
    listener: &dyn Fn(&str, News),
) -> Result<Vec<(String, SinkError)>, SinkError> {
    let state = StateFile::open(config)?;
    let mut followers = Vec::new();
    for sink in &config.sinks {
        let receiver =
            Receiver::new(sink).map_err(|why| SinkError::Input(format!("sink {}: {why}", sink.name)))?;
        let retry = Retry { sink: &sink.name, state: &state, pace, listener, failing: None };
        let unassigned = Refused::unassigned(state.path(), &sink.name);
        let carrier = Carrier { sink, receiver, retry, position: state.position(&sink.name), unassigned };
        followers.push(async move {
            let ended = Box::pin(Follower::new(source, carrier).follow()).await;
            match (ended, pace.once) {
                (Err(error), Some(_)) => Ok(Some((sink.name.clone(), error))),
                // In a continuous run, only shared problems with the disk or the cluster end a sink.
                (ended, _) => ended.map(|()| None),
            }
        });
    }
    state.claim(&source.held().await?.cluster)?;
    Ok(futures::future::try_join_all(followers).await?.into_iter().flatten().collect())
}

/// The result of [`check`] for one sink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checked {
    /// The sink's name.
    pub sink: String,
    /// A description of the receiver, or of the problem.
    pub found: Result<String, String>,
}

/// Tests access to the stream, and each sink's secret and connection. Sends no usage, and changes no file or table.
///
/// # Errors
/// Fails if the state file is invalid or belongs to another cluster, or the stream cannot be read.
pub async fn check(config: &Config, source: &impl Source) -> Result<Vec<Checked>, SinkError> {
    let held = source.held().await?;
    State::read(config)?.check_cluster(&config.state, &held.cluster)?;
    // Permission to describe a stream does not imply permission to read it.
    if let Some((&origin, &end)) = held.ends.iter().find(|(_, end)| end.0 > 0) {
        part(source, &held, origin, (end.0 - 1).into(), end).await?;
    }
    let cluster = &held.cluster;
    let checks = config.sinks.iter().map(|sink| async move {
        let found = async { Receiver::new(sink)?.check(cluster).await }.await;
        Checked { sink: sink.name.clone(), found }
    });
    Ok(join_all(checks).await)
}

/// The delivery status of a sink.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Standing {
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
    /// All regions' windows that end by this time are delivered. `None` if no round has finished yet.
    pub through: Option<Timestamp>,
    /// The number of unread frames in `system/usage`. `None` if the cluster was not queried.
    pub frames_behind: Option<u64>,
    /// The failure that is blocking the sink, if any.
    pub trouble: Option<Trouble>,
}

/// Reads each sink's status from its files. Safe to call during a run.
///
/// # Errors
/// Fails if the state file is invalid or belongs to another cluster.
pub fn status(config: &Config, held: Option<&Held>) -> Result<Vec<Standing>, SinkError> {
    let mut state = State::read(config)?;
    if let Some(held) = held {
        state.check_cluster(&config.state, &held.cluster)?;
    }
    let mut all = Vec::new();
    for sink in &config.sinks {
        let its = state.sinks.remove(&sink.name).unwrap_or_default();
        let refused = Refused::of(&config.state, &sink.name);
        let behind = |held: &Held| {
            held.ends
                .iter()
                .map(|(origin, end)| end.0.saturating_sub(its.position.lane(*origin).next.0))
                .sum()
        };
        all.push(Standing {
            name: sink.name.clone(),
            kind: sink.kind.clone(),
            sent: its.sent,
            passed_over: its.passed_over,
            set_aside: refused.read()?.try_fold(0, |count, refusal| refusal.map(|_| count + 1))?,
            refused_file: refused.path,
            through: Some(its.through).filter(|through| through.0 > 0),
            frames_behind: held.map(behind),
            trouble: its.trouble,
        });
    }
    Ok(all)
}
