//! Runs one round of a move: copies each lane up to its surveyed end, and verifies the copy in every region.

use std::collections::BTreeMap;

use futures::FutureExt as _;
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
    producers: BTreeMap<Lane, Option<v1::CopyProducers>>,
    /// The ends of the target shards before the last step.
    earlier_log_ends: BTreeMap<ShardId, u64>,
}

impl CopyState {
    /// Checks that the target can take another step. The copy must neither fill a disk nor run ahead of a link, because
    /// other streams share both.
    pub fn admit_step(&mut self, layout: &MoveLayout, survey: &Survey) -> Result<(), ApiError> {
        survey.check_complete(layout)?;
        survey.check_free_space(layout)?;
        self.earlier_log_ends = survey.check_mirrored(layout, &self.earlier_log_ends)?;
        Ok(())
    }
}

/// What the origins of the target shards have committed.
#[derive(Default)]
pub(super) struct AppendedCopy {
    log_ends: BTreeMap<ShardId, Seq>,
    lanes: BTreeMap<Lane, v1::CopyLane>,
    rows: BTreeMap<ShardId, Vec<v1::CopyRow>>,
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
    pub async fn run(mut self, earlier: Option<AppendedCopy>) -> Result<BTreeMap<ShardId, Seq>, ApiError> {
        let (mut goals, mut partial_steps) = (self.goals()?, 0);
        if self.layout.switch_revision.is_some() {
            goals
                .iter()
                .try_for_each(|(route, goal)| self.survey.check_final_end(self.layout, route, goal.end))?;
        }
        goals.retain(|(_, goal)| goal.end > 0 || goal.last_key_page > 0);
        let appended = match earlier {
            Some(earlier) if self.is_complete(&earlier, &goals) => earlier,
            _ => self.append(&goals, false, &mut partial_steps).await?,
        };
        self.verify(&goals, &appended.log_ends, &mut partial_steps).await?;
        self.state.pace.record_round(partial_steps);
        Ok(appended.log_ends)
    }

    /// Copies the last events with the leaders and rows of an earlier survey, so that a switch need not wait for its own.
    /// [`Self::run`] repeats the work unless that survey confirms the result.
    pub async fn append_to_fences(mut self) -> Result<AppendedCopy, ApiError> {
        let goals = self.goals()?;
        self.append(&goals, true, &mut 0).await
    }

    fn goals(&self) -> Result<Vec<(LaneRoute, v1::CopyLane)>, ApiError> {
        self.layout.routes.values().map(|route| Ok((*route, self.survey.goal(self.layout, route)?))).collect()
    }

    fn is_complete(&self, appended: &AppendedCopy, goals: &[(LaneRoute, v1::CopyLane)]) -> bool {
        let totals = |range: &v1::CopyLane| (range.end, range.published_bytes, range.last_key_page);
        goals.iter().all(|(route, goal)| appended.lanes.get(&route.lane).map(totals) == Some(totals(goal)))
            && appended.rows.iter().all(|(shard, rows)| *rows == self.survey.rows_for(self.layout, *shard))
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
        refreshes_ends: bool,
        partial_steps: &mut u32,
    ) -> Result<AppendedCopy, ApiError> {
        let (mut work, mut appended) = (WorkByNode::new(), AppendedCopy::default());
        for (LaneRoute { lane, target_shard, .. }, goal) in goals {
            let producers = self.state.producers.get(lane).cloned().flatten();
            self.work_of(&mut work, target_shard.origin.region, *target_shard)?
                .lanes
                .push(v1::CopyLane { producers, ..goal.clone() });
        }
        for &shard in &self.layout.target_shards {
            let rows = self.survey.rows_for(self.layout, shard);
            appended.rows.insert(shard, rows.clone());
            let part = self.work_of(&mut work, shard.origin.region, shard)?;
            part.shards.push(v1::CopyShard { shard: Some(shard.into()), seq: 0, rows });
            part.refreshes_ends = refreshes_ends;
        }
        loop {
            self.layout.check_links_from_excluded_regions(self.admin.gateway().clock().now())?;
            let results = self.send(&work, Action::Append).await?;
            for ((node, part), result) in std::mem::take(&mut work).into_iter().zip(results) {
                for range in &result.lanes {
                    let lane = self.layout.route(range)?.lane;
                    self.state.producers.insert(lane, range.producers.clone());
                    appended.lanes.insert(lane, range.clone());
                }
                for shard in &result.shards {
                    appended.log_ends.insert(parse_shard(shard)?, Seq(shard.seq));
                }
                if result.is_partial {
                    work.insert(node, v1::CopyWork { lanes: result.lanes, refreshes_ends: false, ..part });
                }
            }
            if work.is_empty() {
                break;
            }
            *partial_steps += 1;
            if self.layout.switch_revision.is_none() {
                let survey = Survey::collect(self.admin, self.layout, false).boxed().await;
                self.state.admit_step(self.layout, &survey)?;
            }
        }
        assert!(
            appended.log_ends.keys().eq(&self.layout.target_shards),
            "every target shard has reported its end"
        );
        Ok(appended)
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

    /// Returns the shard whose leader in `region` verifies a lane, and the region of the copy that it reads.
    fn comparison_in(&self, region: RegionId, route: &LaneRoute) -> Option<(ShardId, RegionId)> {
        let (layout, origin) = (self.layout, route.target_shard.origin.region);
        // A region checks its own copy, because a mirror can reach a seq by skipping frames.
        let has_whole_copy = layout.target_regions.contains(&region)
            && layout.catalog.region(region).is_some_and(|row| row.history_start().is_none());
        if !layout.source_regions.contains(&region) {
            (has_whole_copy && region != origin).then_some((route.target_shard, origin))
        } else if has_whole_copy || region == origin {
            Some((route.source_shard, region))
        } else {
            // The writer verifies the last events itself, which saves the switch a round trip.
            (layout.switch_revision.is_none() || !route.keeps_writer())
                .then_some((route.source_shard, origin))
        }
    }

    fn verification_work(
        &self,
        goals: &[(LaneRoute, v1::CopyLane)],
        log_ends: &BTreeMap<ShardId, Seq>,
    ) -> Result<WorkByNode, ApiError> {
        let mut work = WorkByNode::new();
        for (route, goal) in goals {
            for &region in self.layout.source_regions.union(&self.layout.target_regions) {
                let from = self.state.verified_ends.get(&(region, route.lane)).copied().unwrap_or(0);
                if from < goal.end
                    && let Some((shard, copy_region)) = self.comparison_in(region, route)
                {
                    let holder = self.survey.leader(self.layout, copy_region, route.target_shard)?;
                    let range = v1::CopyLane { from, nodes: vec![holder.0], ..goal.clone() };
                    self.work_of(&mut work, region, shard)?.lanes.push(range);
                }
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
