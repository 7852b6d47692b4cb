//! Decides how much of each sealed log a region restore keeps.
//!
//! An uncommitted frame may have been acknowledged, because a follower learns of a commit only afterwards. It may also
//! have been replaced by a later leader. It is kept only if no surviving node can have a committed frame that contradicts it.

use std::collections::BTreeMap;

use meridian_shard::LogOutline;
use meridian_types::{LogEnd, LogEpoch, NodeId, Seq};

/// One node's copy of a shard, and the shard's placement as far as that node knows it.
#[derive(Clone, Debug)]
pub(crate) struct SurvivingLog {
    pub node: NodeId,
    pub is_mirror: bool,
    pub outline: LogOutline,
    pub latest_epoch: LogEpoch,
    pub replica_sets: Vec<Vec<NodeId>>,
}

pub(crate) struct KeptFrames {
    /// The last frame that each node contributes. All of them are in one log.
    pub seqs: BTreeMap<NodeId, Seq>,
    /// Whether frames are left to a saved tail only because an unreachable node could contradict them.
    pub defers_unproven_frames: bool,
}

/// `is_complete` tells whether every node that may store the shard has responded. The error is a mirror's node that must
/// first apply the frames that it has received.
pub(crate) fn choose_kept_frames(logs: &[SurvivingLog], is_complete: bool) -> Result<KeptFrames, NodeId> {
    let mut points: Vec<LogEnd> = Vec::new();
    for SurvivingLog { outline, .. } in logs {
        points.extend(outline.points.iter().filter(|point| point.seq <= outline.committed_seq));
    }
    let committed = points.iter().copied().max_by_key(|point| point.seq).unwrap_or_default();
    let tail = logs
        .iter()
        .map(|log| &log.outline)
        .filter(|log| log.end().seq > committed.seq && log.common_seq(&[committed]) == committed.seq)
        .max_by_key(|log| log.end());
    let has_majority = has_sealed_majority(logs);
    let is_proven = is_complete || has_majority;
    if let Some(tail) = tail.filter(|_| is_proven) {
        points.extend(&tail.points);
    }
    let kept_seq = |log: &SurvivingLog| {
        if log.is_mirror { log.outline.applied_seq() } else { log.outline.common_seq(&points) }
    };
    let seqs: BTreeMap<NodeId, Seq> = logs.iter().map(|log| (log.node, kept_seq(log))).collect();
    let last_seq = seqs.values().copied().max().unwrap_or_default();
    let busy =
        logs.iter().find(|log| log.outline.is_busy && (tail.is_some() || log.outline.end().seq >= last_seq));
    match busy {
        Some(log) if is_complete && !has_majority => Err(log.node),
        _ => Ok(KeptFrames { seqs, defers_unproven_frames: tail.is_some() && !is_proven }),
    }
}

/// Whether the sealed replicas have every frame that was or will be committed.
///
/// Placement may be out of date on all of them. But a set changes by one node at a time, so the next set cannot have
/// committed anything unless a member of this majority has a frame of a later epoch.
fn has_sealed_majority(logs: &[SurvivingLog]) -> bool {
    let sealed = || logs.iter().filter(|log| !log.is_mirror);
    let Some(newest) = sealed().max_by_key(|log| log.latest_epoch) else { return false };
    !newest.replica_sets.is_empty()
        && logs.iter().all(|log| log.outline.end().epoch <= newest.latest_epoch)
        && newest.replica_sets.iter().all(|set| {
            sealed().filter(|log| set.contains(&log.node) && !log.outline.may_have_lost_frames).count()
                > set.len() / 2
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log with one frame in each of `epochs`. Nodes 1 to 3 are the replica set, and the others are mirrors.
    fn log(node: u32, applied: usize, epochs: &[u32]) -> SurvivingLog {
        let is_mirror = node > 3;
        let frames = (1..).zip(epochs).map(|(seq, epoch)| LogEnd { epoch: LogEpoch(*epoch), seq: Seq(seq) });
        let committed = if is_mirror { epochs.len() } else { applied };
        let outline = LogOutline {
            points: std::iter::once(LogEnd::default()).chain(frames).skip(applied).collect(),
            committed_seq: Seq(committed as u64),
            ..LogOutline::default()
        };
        let replica_sets = vec![vec![NodeId(1), NodeId(2), NodeId(3)]];
        SurvivingLog { node: NodeId(node), is_mirror, outline, latest_epoch: LogEpoch(3), replica_sets }
    }

    fn kept(logs: &[SurvivingLog], is_complete: bool) -> Vec<u64> {
        choose_kept_frames(logs, is_complete).unwrap().seqs.values().map(|seq| seq.0).collect()
    }

    #[test]
    fn keeps_the_newest_tail_and_its_prefixes() {
        assert_eq!(kept(&[log(1, 0, &[1, 1])], true), [2]);
        assert_eq!(kept(&[log(1, 1, &[1, 1, 1]), log(4, 2, &[1, 1])], true), [3, 2]);
        assert_eq!(kept(&[log(1, 1, &[1, 1, 1, 1]), log(2, 1, &[1, 1, 2])], true), [2, 3]);
    }

    #[test]
    fn discards_a_tail_that_a_mirror_contradicts() {
        assert_eq!(kept(&[log(1, 1, &[1, 1, 1]), log(4, 2, &[1, 2])], true), [1, 2]);
        assert_eq!(kept(&[log(1, 1, &[1, 3, 3]), log(4, 1, &[1, 2])], true), [1, 1]);
    }

    #[test]
    fn tail_needs_a_current_and_intact_majority_if_a_node_is_unreachable() {
        let mut logs = [log(1, 1, &[1, 1, 1]), log(2, 1, &[1, 1])];
        assert_eq!(kept(&logs, false), [3, 2]);
        assert!(choose_kept_frames(&logs[..1], false).unwrap().defers_unproven_frames);
        logs[1].outline.may_have_lost_frames = true;
        assert_eq!(kept(&logs, false), [1, 1]);
        assert_eq!(kept(&[log(1, 1, &[1, 4]), log(2, 1, &[1])], false), [1, 1], "the set may have changed");
        assert_eq!(
            kept(&[log(1, 1, &[1, 1, 1]), log(4, 1, &[1, 1])], false),
            [2, 1],
            "the mirror proves frame 2"
        );
    }

    #[test]
    fn waits_for_a_mirror_that_may_change_the_result() {
        let mut mirror = log(4, 1, &[1, 1]);
        mirror.outline.is_busy = true;
        assert_eq!(choose_kept_frames(&[log(1, 1, &[1]), mirror.clone()], true).err(), Some(NodeId(4)));
        assert_eq!(kept(&[log(1, 3, &[1, 1, 1]), mirror], true), [3, 1]);
    }
}
