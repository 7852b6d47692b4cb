//! One leader election of one shard: fence requests, promises and the choice of a winner.
//!
//! The rule is Raft's (Ongaro 2014, §3.6 and §4.3), applied to promises. A member wins only if the replicas that might
//! have a longer log are not a majority of the current set, nor of the previous one. A committed frame is on a majority
//! of one of those sets, so the winner has it. A replica whose log may be damaged supports no candidate. Raft requires
//! a supporting majority, which in an even set is one more than needed: a set of two that shrinks to the shorter log
//! would then wait forever.
//!
//! A mirrored shard loses nothing with a short leader, because its origin has the rest. So once all replicas have
//! responded, its longest log wins even if it is damaged. After a restore, a majority of a mirror's new set may be
//! empty, so its first election waits for all live replicas and picks the longest log.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::{Boot, LeaderEpoch, LogEnd, NodeId, Seq, ShardId, Timestamp};

use super::config::{Config, passed};
use super::rank::{For, rank};
use super::rules;
use crate::placement::{ShardRow, majority};

/// Number of fence requests sent to a replica before exponential backoff starts.
const QUICK_TRIES: u32 = 4;

/// An election in progress.
#[derive(Clone, Debug)]
pub(super) struct Round {
    pub epoch: LeaderEpoch,
    answers: BTreeMap<NodeId, Answer>,
    asked: BTreeMap<NodeId, Asked>,
    /// When a candidate first became electable.
    electable: Option<Timestamp>,
    /// An epoch that a replica promised to another election. If set, this round cannot be won.
    pub above: Option<LeaderEpoch>,
}

/// A replica's promise and log end. Valid only for the boot that sent it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Answer {
    pub boot: Boot,
    pub end: LogEnd,
    pub unsure_from: Option<Seq>,
}

#[derive(Clone, Copy, Debug)]
struct Asked {
    at: Timestamp,
    tries: u32,
}

/// Properties of a member, besides its log, that affect whether it is elected.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fitness {
    /// Only live nodes are elected.
    pub live: bool,
    /// Whether the node is not draining and has disk space.
    pub active: bool,
    /// Whether the node won the last election but failed to lead.
    pub avoided: bool,
}

impl Round {
    pub fn new(epoch: LeaderEpoch) -> Self {
        Self { epoch, answers: BTreeMap::new(), asked: BTreeMap::new(), electable: None, above: None }
    }

    pub fn answer(&mut self, node: NodeId, answer: Answer) {
        self.answers.insert(node, answer);
    }

    /// Discards a promise from an earlier boot of the node, so that it is fenced again immediately.
    pub fn runs(&mut self, node: NodeId, boot: Boot) {
        if self.answers.get(&node).is_some_and(|answer| answer.boot < boot) {
            self.answers.remove(&node);
            self.asked.remove(&node);
        }
    }

    /// Makes the next fence request to a returned node due immediately.
    pub fn ask_again(&mut self, node: NodeId) {
        self.asked.remove(&node);
    }

    /// Whether a fence request to `node` is due. If so, records it as sent.
    pub fn ask(&mut self, node: NodeId, config: &Config, now: Timestamp) -> bool {
        let wait = match self.answers.get(&node) {
            Some(answer) if answer.unsure_from.is_none() => return false,
            // Keep asking, because the damage may be repaired in the meantime.
            Some(_) => config.fence_retry_max,
            None => self.asked.get(&node).map_or(Duration::ZERO, |asked| {
                let doubled = asked.tries.saturating_sub(QUICK_TRIES).min(16);
                config.fence_retry.saturating_mul(1 << doubled).min(config.fence_retry_max)
            }),
        };
        if self.asked.get(&node).is_some_and(|asked| !passed(asked.at, now, wait)) {
            return false;
        }
        let tries = self.asked.get(&node).map_or(0, |asked| asked.tries);
        self.asked.insert(node, Asked { at: now, tries: tries.saturating_add(1) });
        true
    }

    /// Returns the node to elect now, or `None` to keep waiting.
    pub fn winner(
        &mut self,
        shard: ShardId,
        row: &ShardRow,
        fitness: impl Fn(NodeId) -> Fitness,
        config: &Config,
        now: Timestamp,
    ) -> Option<(NodeId, Boot)> {
        let is_copy = config.home.is_some_and(|home| home != shard.origin);
        let is_first = is_copy && row.elected.is_none();
        let may_win =
            |answer: &Answer| self.can_win(row, answer) || (is_copy && self.is_longest_of_all(row, answer));
        let best = row
            .members
            .iter()
            .filter_map(|node| Some((*node, *self.answers.get(node)?)))
            .filter(|(node, answer)| fitness(*node).live && may_win(answer))
            .max_by_key(|(node, answer)| {
                let Fitness { active, avoided, .. } = fitness(*node);
                // A mirror's longest log may hold the only copy of its data, so prefer it even on a draining node.
                let preferred = if is_copy {
                    (!avoided, answer.end, active)
                } else {
                    (active && !avoided, answer.end, true)
                };
                (preferred, rank(For::Leading, shard, *node))
            });
        let Some((node, answer)) = best else {
            self.electable = None;
            return None;
        };
        let since = *self.electable.get_or_insert(now);
        let voters = row.voters();
        let open = |node: &&NodeId| !self.answers.contains_key(*node);
        let longer = |node: &&NodeId| self.answers.get(*node).is_some_and(|other| other.end > answer.end);
        let is_awaited = voters.iter().filter(open).any(|node| fitness(*node).live);
        let wait = if is_first && is_awaited {
            config.first_leader_wait
        } else if voters.iter().any(|node| longer(&node)) && voters.iter().any(|node| open(&node)) {
            config.longer_wait
        } else if is_awaited && is_copy {
            // Only mirroring waits for this leader, and the longest log may be the only usable one.
            config.longer_wait
        } else if is_awaited {
            config.prefer_wait
        } else {
            Duration::ZERO
        };
        passed(since, now, wait).then_some((node, answer.boot))
    }

    /// Whether all live voters have responded and no member can win, but a member of the previous set could if the
    /// change were reverted.
    pub fn is_lost_to_the_set_before(&self, row: &ShardRow, is_live: impl Fn(NodeId) -> bool) -> bool {
        let can_win = |row: &ShardRow| {
            let answers = row.members.iter().filter_map(|node| Some((*node, self.answers.get(node)?)));
            answers.into_iter().any(|(node, answer)| is_live(node) && self.can_win(row, answer))
        };
        let Some(before) = row.previous.clone() else { return false };
        let taken_back = ShardRow { members: before, previous: Some(row.members.clone()), ..row.clone() };
        let all_answered = row.voters().iter().all(|node| !is_live(*node) || self.answers.contains_key(node));
        all_answered && !can_win(row) && can_win(&taken_back)
    }

    /// Whether all voters have responded and none has a longer log than `candidate`.
    fn is_longest_of_all(&self, row: &ShardRow, candidate: &Answer) -> bool {
        let shorter =
            |node: &NodeId| self.answers.get(node).is_some_and(|answer| answer.end <= candidate.end);
        row.voters().iter().all(shorter)
    }

    /// Whether the promises prove that `candidate` has every committed frame.
    fn can_win(&self, row: &ShardRow, candidate: &Answer) -> bool {
        let backed = |set: &[NodeId]| {
            let behind = set.iter().filter(|node| {
                self.answers.get(node).is_some_and(|answer| is_sure(answer) && is_behind(answer, candidate))
            });
            // The replicas that might have a frame that the candidate lacks (longer, damaged or unresponsive) must be
            // fewer than a majority. In an even set, support from half is enough. The supporters have promised, so the
            // rest cannot commit in a lower epoch either.
            behind.count() + majority(set) > set.len()
        };
        is_sure(candidate) && rules::electing_sets(row).all(backed)
    }
}

/// Whether a replica still has every frame that it reported as flushed.
fn is_sure(answer: &Answer) -> bool {
    answer.unsure_from.is_none()
}

/// Whether a replica has nothing that the candidate lacks.
fn is_behind(answer: &Answer, candidate: &Answer) -> bool {
    answer.end <= candidate.end
}
