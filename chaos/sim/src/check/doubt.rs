//! Checks recovery from disk damage (faults 4 and 6).
//!
//! Applied frames survive. A log that may have lost its tail reports that it is in doubt, across restarts, until it
//! again has every committed frame that it had before.

use meridian_storage::Frame;
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId};

use super::stored::StoredLog;
use super::truth::Truth;

/// The state of a shard as a process recovered it.
#[derive(Clone, Copy, Debug)]
pub struct Found<'a> {
    pub view: &'a [Frame],
    pub promised: LeaderEpoch,
    /// First seq from which the replica reports its log as in doubt.
    pub unsure: Option<Seq>,
    /// Whether the replica reports that it has lost its promise.
    pub awaits: bool,
    pub applied: Seq,
}

/// Checks a shard recovered from a disk with flipped bits. The part of the log that is not in doubt must match what was
/// synced. If nothing is in doubt, the whole log must match.
pub fn recovered(
    node: NodeId,
    shard: ShardId,
    synced: &StoredLog,
    in_flight: &StoredLog,
    found: Found<'_>,
) -> Result<(), String> {
    let Found { view, promised, unsure, awaits, applied } = found;
    let wrong = |what: &str| {
        Err(format!(
            "node {node} recovers shard {shard} up to {:?} with promise {promised}, applied up to {applied}, unsure from {unsure:?}; synced was {} with promise {}, in doubt from {:?}: {what}",
            view.last().map(|last| (last.header.log_epoch, last.header.seq)),
            synced.end(),
            synced.promised,
            synced.doubt,
        ))
    };
    let Some(from) = unsure else {
        if synced.doubt.is_some() && in_flight.doubt.is_some() {
            return wrong("its doubt is forgotten");
        }
        let is = |log: &&StoredLog| log.is(view, if awaits { log.promised } else { promised });
        return match [synced, in_flight].iter().any(is) {
            true => Ok(()),
            false => wrong("it lacks something, and is sure"),
        };
    };
    let end = view.len().min(usize::try_from(from.prev().0).unwrap_or(0));
    let sure = Seq(end.max(usize::try_from(applied.0).unwrap_or(0)) as u64);
    let last = |seq: Seq| usize::try_from(seq.0).ok().and_then(|n| view.get(n.checked_sub(1)?));
    let agrees = |log: &&StoredLog| {
        sure == Seq::ZERO || last(sure).is_some_and(|frame| log.chain(sure) == Some(frame.header.chain))
    };
    if [synced, in_flight].iter().any(agrees) {
        return Ok(());
    }
    wrong("what it is sure of is not what was synced")
}

/// Checks an origin replica when the end of its doubt is synced: it must have every committed frame that it had before.
pub fn ends(node: NodeId, shard: ShardId, log: &StoredLog, truth: &Truth) -> Result<(), String> {
    for (committed, seq) in truth.log(shard).iter().zip(1..) {
        let (seq, chain) = (Seq(seq), committed.header.chain);
        if log.chain(seq) != Some(chain) && log.had(seq, chain) {
            return Err(format!(
                "node {node} says that it lacks nothing of shard {shard} any more, and has lost frame {seq}, which is committed: it ends at {}",
                log.end()
            ));
        }
    }
    Ok(())
}
