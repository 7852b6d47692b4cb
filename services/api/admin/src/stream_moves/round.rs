//! Runs one round of a move: copies each lane up to its surveyed end, and verifies the copy in every region.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use meridian_types::{Lane, NodeId, RegionId, Seq, ShardId};
use meridian_wire::v1::copy_step::Action;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, sleep_until};

use super::layout::{LaneRoute, MoveLayout, blocked, parse_shard};
use super::rules::Pace;
use super::step_io::STEP_DURATION;
use super::steps::call;
use super::survey::Survey;
use crate::admin::Admin;

/// What the coordinator remembers between rounds. A successor repeats this work.
#[derive(Default)]
pub(super) struct CopyState {
    pub pace: Pace,
    /// The offset up to which the copy has all of a region's batches.
    verified_ends: BTreeMap<(RegionId, Lane), u64>,
    /// The offset up to which each lane's producers are copied.
    producer_ends: BTreeMap<Lane, u64>,
}

pub(super) struct Round<'a> {
    pub admin: &'a Admin,
    pub layout: &'a MoveLayout,
    pub survey: &'a Survey,
    pub state: &'a mut CopyState,
    pub includes_state: bool,
}

type WorkByNode = BTreeMap<(RegionId, NodeId), v1::CopyWork>;

impl Round<'_> {
    /// Returns a seq for each target shard that covers the copy, and that all of the target's regions have committed.
    ///
    /// # Errors
    /// DAMAGED if the copy differs from its source. After any other error, a later round can continue.
    pub async fn run(mut self) -> Result<BTreeMap<ShardId, Seq>, ApiError> {
        self.survey.check_complete(self.layout)?;
        let mut goals = Vec::new();
        for route in self.layout.routes.values() {
            let goal = self.survey.goal(self.layout, route)?;
            if self.layout.switch_revision.is_some()
                && self.survey.copy_end(route.target_shard.origin.region, route.lane) > goal.end
            {
                return Err(ApiError::new(
                    Reason::Damaged,
                    format!("the copy of lane {} is longer than its source", route.lane),
                ));
            }
            goals.extend((goal.end > 0).then_some((*route, goal)));
        }
        let mut partial_steps = 0;
        let log_ends = self.append(&goals, &mut partial_steps).await?;
        self.verify(&goals, &log_ends, &mut partial_steps).await?;
        self.state.pace.record_round(partial_steps);
        Ok(log_ends)
    }

    fn work_of<'w>(
        &self,
        work: &'w mut WorkByNode,
        region: RegionId,
        shard: ShardId,
    ) -> Result<&'w mut v1::CopyWork, ApiError> {
        Ok(work.entry((region, self.survey.leader(self.layout, region, shard)?)).or_default())
    }

    /// Returns the results in the order of `work`. Outside a switch, partial work takes a whole step, which limits the rate.
    async fn send(
        &self,
        work: &WorkByNode,
        action: fn(v1::CopyWork) -> Action,
    ) -> Result<Vec<v1::CopyResult>, ApiError> {
        let (is_switching, next_step_at) =
            (self.layout.switch_revision.is_some(), Instant::now() + STEP_DURATION);
        let (max_bytes, mut calls) =
            (if is_switching { u64::MAX } else { self.state.pace.step_bytes }, Vec::new());
        for (&(_, node), work) in work {
            let step =
                self.layout.step(action(v1::CopyWork { max_bytes, ..work.clone() }), self.includes_state);
            calls.push(call(self.admin, node, step));
        }
        let results = try_join_all(calls).await?;
        if let Some(result) = results.iter().find(|result| !result.mismatch.is_empty()) {
            return Err(ApiError::new(Reason::Damaged, result.mismatch.clone()));
        }
        if !is_switching && results.iter().any(|result| result.is_partial) {
            sleep_until(next_step_at).await;
        }
        Ok(results)
    }

    async fn append(
        &mut self,
        goals: &[(LaneRoute, v1::CopyLane)],
        partial_steps: &mut u32,
    ) -> Result<BTreeMap<ShardId, Seq>, ApiError> {
        let (mut work, mut log_ends) = (WorkByNode::new(), BTreeMap::new());
        for (LaneRoute { lane, target_shard, .. }, goal) in goals {
            let from = self.state.producer_ends.get(lane).copied().unwrap_or(0);
            self.work_of(&mut work, target_shard.origin.region, *target_shard)?
                .lanes
                .push(v1::CopyLane { from, ..goal.clone() });
        }
        for &shard in &self.layout.target_shards {
            let rows = self.survey.rows_for(self.layout, shard);
            self.work_of(&mut work, shard.origin.region, shard)?.shards.push(v1::CopyShard {
                shard: Some(shard.into()),
                seq: 0,
                rows,
            });
        }
        while !work.is_empty() {
            let results = self.send(&work, Action::Append).await?;
            for shard in results.iter().flat_map(|result| &result.shards) {
                log_ends.insert(parse_shard(shard)?, Seq(shard.seq));
            }
            work = work
                .into_iter()
                .zip(results)
                .filter(|(_, result)| result.is_partial)
                .map(|(entry, _)| entry)
                .collect();
            *partial_steps += u32::from(!work.is_empty());
        }
        assert!(log_ends.keys().eq(&self.layout.target_shards), "every target shard has reported its end");
        if self.includes_state {
            self.state.producer_ends.extend(goals.iter().map(|(route, goal)| (route.lane, goal.end)));
        }
        Ok(log_ends)
    }

    async fn verify(
        &mut self,
        goals: &[(LaneRoute, v1::CopyLane)],
        log_ends: &BTreeMap<ShardId, Seq>,
        partial_steps: &mut u32,
    ) -> Result<(), ApiError> {
        loop {
            let work = self.verification_work(goals, log_ends)?;
            let results = self.send(&work, Action::Verify).await?;
            for (&(region, _), result) in work.keys().zip(&results) {
                for range in &result.lanes {
                    self.state.verified_ends.insert((region, self.layout.route(range)?.lane), range.from);
                }
            }
            if let Some(lagging) = results.iter().find(|result| !result.obstacle.is_empty()) {
                return Err(blocked(lagging.obstacle.clone()));
            }
            if results.iter().all(|result| !result.is_partial) {
                return Ok(());
            }
            *partial_steps += 1;
        }
    }

    fn verification_work(
        &self,
        goals: &[(LaneRoute, v1::CopyLane)],
        log_ends: &BTreeMap<ShardId, Seq>,
    ) -> Result<WorkByNode, ApiError> {
        let mut work = WorkByNode::new();
        for (route, goal) in goals {
            for &region in &self.layout.source_regions {
                let from = self.state.verified_ends.get(&(region, route.lane)).copied().unwrap_or(0);
                // A region checks its own copy, because a mirror can reach a seq by skipping frames.
                let has_whole_copy = self.layout.target_regions.contains(&region)
                    && self.layout.catalog.region(region).is_some_and(|row| row.history_start().is_none());
                let copy_region = if has_whole_copy { region } else { route.target_shard.origin.region };
                let holder = self.survey.leader(self.layout, copy_region, route.target_shard)?;
                let range = v1::CopyLane { from, nodes: vec![holder.0], ..goal.clone() };
                self.work_of(&mut work, region, route.source_shard)?.lanes.push(range);
            }
        }
        for (&shard, seq) in log_ends {
            for &region in &self.layout.target_regions {
                self.work_of(&mut work, region, shard)?.shards.push(v1::CopyShard {
                    shard: Some(shard.into()),
                    seq: seq.0,
                    rows: Vec::new(),
                });
            }
        }
        Ok(work)
    }
}
