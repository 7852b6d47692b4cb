//! What is done with all sinks of a file: run them, try them, say how they stand.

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

/// Runs the sinks side by side. It may be dropped at any time: the next run sends again what was under way.
/// With [`Pace::once`] it ends, and gives the sinks that did not get through.
///
/// # Errors
/// A file is of no use, another run has the state, or the cluster is another one or refuses.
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
                // Only what all sinks share ends one that runs for ever: the disk, or the cluster.
                (ended, _) => ended.map(|()| None),
            }
        });
    }
    state.claim(&source.held().await?.cluster)?;
    Ok(futures::future::try_join_all(followers).await?.into_iter().flatten().collect())
}

/// What [`check`] has found of a sink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checked {
    /// Its name.
    pub sink: String,
    /// What answered, or what is wrong.
    pub found: Result<String, String>,
}

/// Tries the stream, and each sink's secret and connection. Sends no usage, and changes no file or table.
///
/// # Errors
/// The state file is of no use or of another cluster, or the stream cannot be read.
pub async fn check(config: &Config, source: &impl Source) -> Result<Vec<Checked>, SinkError> {
    let held = source.held().await?;
    State::read(config)?.check_cluster(&config.state, &held.cluster)?;
    // Who may see a stream need not be allowed to read it.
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

/// How a sink stands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Standing {
    /// Its name.
    pub name: String,
    /// Its kind.
    pub kind: String,
    /// Records that its receiver took.
    pub sent: u64,
    /// Records that are not for it.
    pub passed_over: u64,
    /// Records that it refused, and that wait in `refused_file`.
    pub set_aside: u64,
    /// Where they are.
    pub refused_file: PathBuf,
    /// All regions' windows that end by then are through. None: no round has ended yet.
    pub through: Option<Timestamp>,
    /// Frames of system/usage that it has not read. None: the cluster was not asked.
    pub frames_behind: Option<u64>,
    /// Why it does not get on.
    pub trouble: Option<Trouble>,
}

/// How each sink stands, by the files; a run may go on meanwhile.
///
/// # Errors
/// The state file is of no use, or of another cluster.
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
