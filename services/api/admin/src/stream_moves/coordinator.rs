//! Drives each move from the placement leader of one of the target's regions. Any region ends a switch that takes too long.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::try_join;
use meridian_metadata::catalog::{CatalogChange, MoveChange, MovePhase, check_may_switch, log_ends_to_wire};
use meridian_types::StreamId;
use meridian_types::mutant::NodeMutant;
use meridian_wire::{ApiError, Reason, v1};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::layout::{MoveLayout, blocked, regions_of};
use super::round::{CopyState, Round};
use super::survey::Survey;
use crate::admin::Admin;
use crate::homes::mover::is_placement_leader;
use crate::operate::diverged_mirrors::check_no_divergence;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the coordinator keeps the publishers paused.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long another region waits before it resumes the writes in the source.
const ABANDONED_SWITCH_TIMEOUT: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// New shards elect their leaders within the first, quick retries, whose errors are not reported.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The longest wait after a failed switch, and the wait before a mismatch discards the copy.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
const TIMEOUT_FAILURE: &str = "the regions did not confirm the copy in time; check `meridian lag`";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Coordinate { generation: u32 },
    WatchSwitch { revision: u64 },
}

/// Carries out this region's part in the moves of streams. Never returns.
pub async fn run_stream_moves(admin: Admin) {
    let (mut applied, mut tasks) =
        (admin.catalog().watch_applied_entry_count(), JoinSet::<(StreamId, Task)>::new());
    let mut running = BTreeSet::<(StreamId, Task)>::new();
    loop {
        tokio::select! {
            biased;
            Some(Ok(key)) = tasks.join_next() => running.retain(|other| *other != key),
            Ok(()) = applied.changed() => {}
            () = sleep(POLL_INTERVAL) => {}
        }
        let catalog = admin.catalog().state();
        for pending in catalog.moves().running().filter(|_| is_placement_leader(&admin)) {
            let stream = pending.stream;
            let task = match pending.phase {
                _ if is_coordinator(&admin, stream) == Some(true) => {
                    Task::Coordinate { generation: pending.target.generation }
                }
                MovePhase::Switching { revision } => Task::WatchSwitch { revision },
                _ => continue,
            };
            if running.insert((stream, task)) {
                tasks.spawn(run_task(admin.clone(), stream, task).boxed());
            }
        }
    }
}

/// Returns `None` while the catalog has no leader, so that an election does not interrupt a move.
fn is_coordinator(admin: &Admin, stream: StreamId) -> Option<bool> {
    let catalog = admin.catalog().state();
    let Some(target) = catalog.target_row(stream).filter(|_| is_placement_leader(admin)) else {
        return Some(false);
    };
    let (regions, leader) = (regions_of(&catalog, &target), catalog.node(admin.catalog().leader()?));
    // The region of the catalog's leader ends a switch one round trip sooner.
    let region = leader.and_then(|node| regions.get(&node.region)).or(regions.first());
    Some(region == Some(&admin.shard_host().local_origin().region))
}

async fn run_task(admin: Admin, stream: StreamId, task: Task) -> (StreamId, Task) {
    match task {
        Task::Coordinate { generation } => {
            let coordinator = Coordinator {
                admin: admin.clone(),
                stream,
                generation,
                state: CopyState::default(),
                switch_retry_delay: RETRY_DELAY,
                was_blocked: true,
            };
            tokio::select! {
                biased;
                () = coordinator.run() => {}
                () = report_progress(&admin, stream, generation) => {}
            }
        }
        Task::WatchSwitch { revision } => {
            sleep(ABANDONED_SWITCH_TIMEOUT).await;
            let end =
                v1::CatalogEndSwitch { revision, failure: TIMEOUT_FAILURE.to_owned(), ..Default::default() };
            if admin.catalog().state().homes().write_revision(stream) == revision
                && let Err(error) = propose(&admin, stream, MoveChange::EndSwitch(end)).await
            {
                tracing::debug!(%stream, %error, "failed to end an abandoned switch; retrying");
            }
        }
    }
    (stream, task)
}

/// Records the copied bytes until this node is no longer the coordinator, which also ends a long round.
async fn report_progress(admin: &Admin, stream: StreamId, generation: u32) {
    while is_coordinator(admin, stream) != Some(false) {
        sleep(PROGRESS_INTERVAL).await;
        let layout = MoveLayout::new(admin.catalog().state(), stream, generation).ok();
        let Some(layout) = layout.filter(|layout| layout.switch_revision.is_none()) else { continue };
        let survey = Survey::collect(admin, &layout, false).boxed().await;
        let ((copied_bytes, total_bytes), recorded) =
            (survey.copied_and_total_bytes(&layout), recorded_progress(admin, stream, generation));
        let progress = v1::CatalogMoveProgress { copied_bytes, total_bytes, ..recorded.clone() };
        let is_complete = survey.check_complete(&layout).is_ok();
        // Moves that each fit alone could otherwise wait for each other's space.
        let must_yield_space = copied_bytes > 0
            && survey.check_free_space(&layout).is_err()
            && layout
                .catalog
                .moves()
                .running()
                .any(|other| other.stream < stream && !other.progress.waiting_for.is_empty());
        if let Some(node) = survey.full_node_with_copy(&layout) {
            // Nothing else deletes an unfinished copy, and publishers need the space.
            tracing::warn!(stream = %layout.row.name, %node, "a disk is full, so a stream's move will start again");
            let waiting_for = format!("the disk of node {node} became full, so the copy starts again");
            let _ = propose(
                admin,
                stream,
                MoveChange::Restart(v1::CatalogMoveProgress { waiting_for, ..progress }),
            )
            .await;
        } else if is_complete && (survey.has_outgrown_source(&layout) || must_yield_space) {
            let _ = propose(admin, stream, MoveChange::Restart(progress)).await;
        } else if is_complete && progress != recorded {
            let _ = propose(admin, stream, MoveChange::RecordProgress(progress)).await;
        }
    }
}

fn recorded_progress(admin: &Admin, stream: StreamId, generation: u32) -> v1::CatalogMoveProgress {
    let recorded = admin.catalog().state().moves().get(stream).map(|pending| pending.progress.clone());
    v1::CatalogMoveProgress { generation, ..recorded.unwrap_or_default() }
}

async fn propose(admin: &Admin, stream: StreamId, change: MoveChange) -> Result<(), ApiError> {
    admin.gateway().propose_change(CatalogChange::from_move_change(stream, change)).boxed().await.map(drop)
}

fn log_step(layout: &MoveLayout, step: &'static str) {
    tracing::info!(stream = %layout.row.name, step, "stream move step");
}

struct Coordinator {
    admin: Admin,
    stream: StreamId,
    generation: u32,
    state: CopyState,
    switch_retry_delay: Duration,
    /// Whether the recorded obstacle may be one that a survey found, which must not stay on display during a long round.
    was_blocked: bool,
}

impl Coordinator {
    /// Returns once the generation is active or discarded, or this node is no longer the coordinator.
    async fn run(mut self) {
        if let Ok(layout) = self.layout() {
            log_step(&layout, "copying");
        }
        let mut delay = FIRST_RETRY_DELAY;
        while is_coordinator(&self.admin, self.stream) != Some(false) && self.recorded_obstacle().is_some() {
            if let Err(error) = self.advance().boxed().await {
                tracing::debug!(stream = %self.stream, %error, "a stream's move is waiting");
                if delay == RETRY_DELAY {
                    self.record_obstacle(error.message).await;
                }
                sleep(delay).await;
                delay = (delay * 2).min(RETRY_DELAY);
            }
        }
    }

    fn layout(&self) -> Result<MoveLayout, ApiError> {
        MoveLayout::new(self.admin.catalog().state(), self.stream, self.generation)
    }

    /// Returns `None` once the generation is no longer being copied.
    fn recorded_obstacle(&self) -> Option<String> {
        let catalog = self.admin.catalog().state();
        let pending = catalog
            .moves()
            .get(self.stream)
            .filter(|pending| pending.target.generation == self.generation)?;
        Some(pending.progress.waiting_for.clone())
    }

    fn progress(&self, waiting_for: String) -> v1::CatalogMoveProgress {
        v1::CatalogMoveProgress {
            waiting_for,
            ..recorded_progress(&self.admin, self.stream, self.generation)
        }
    }

    async fn record_obstacle(&self, obstacle: String) {
        if self.recorded_obstacle().is_some_and(|recorded| recorded != obstacle) {
            // The status is informational, and the next round sends it again.
            let _ =
                propose(&self.admin, self.stream, MoveChange::RecordProgress(self.progress(obstacle))).await;
        }
    }

    async fn advance(&mut self) -> Result<(), ApiError> {
        let layout = self.layout()?;
        if let Some(revision) = layout.switch_revision {
            // Verifying the whole copy again could pause the publishers for long.
            let end = v1::CatalogEndSwitch {
                revision,
                failure: "the last switch was interrupted".to_owned(),
                ..Default::default()
            };
            propose(&self.admin, self.stream, MoveChange::EndSwitch(end)).await?;
            sleep(FIRST_RETRY_DELAY).await;
            return Ok(());
        }
        let result = self.catch_up(&layout).boxed().await;
        match result {
            Err(error) if error.reason == Reason::Damaged => {
                // Another copy would not match a diverged mirror either.
                self.check_mirrors(&layout).await?;
                tracing::warn!(stream = %layout.row.name, %error, "a stream's copy does not match, so its move will start again");
                self.record_obstacle(error.message.clone()).await;
                sleep(MAX_RETRY_DELAY).await;
                propose(&self.admin, self.stream, MoveChange::Restart(self.progress(error.message))).await
            }
            result => result,
        }
    }

    async fn check_mirrors(&self, layout: &MoveLayout) -> Result<(), ApiError> {
        let (lanes, action) =
            (Vec::from_iter(layout.routes.keys().copied()), format!("move stream {}", layout.row.name));
        check_no_divergence(&self.admin, &lanes, &action).boxed().await
    }

    /// Returns the round's survey if few events remain.
    async fn copy_round(
        &mut self,
        layout: &MoveLayout,
        includes_state: bool,
    ) -> Result<Option<Survey>, ApiError> {
        let survey = Survey::collect(&self.admin, layout, includes_state).boxed().await;
        self.state.admit_step(layout, &survey).inspect_err(|_| self.was_blocked = true)?;
        if !self.state.pace.has_caught_up() && std::mem::take(&mut self.was_blocked) {
            self.record_obstacle(String::new()).await;
        }
        let round =
            Round { admin: &self.admin, layout, survey: &survey, state: &mut self.state, includes_state };
        round.run(None).boxed().await?;
        if !self.state.pace.has_caught_up() {
            self.record_obstacle(String::new()).await;
            return Ok(None);
        }
        survey.check_no_obstacle().map(|()| Some(survey))
    }

    /// Copies the new events, and switches if few remain.
    async fn catch_up(&mut self, layout: &MoveLayout) -> Result<(), ApiError> {
        if self.copy_round(layout, false).await?.is_none() {
            return Ok(());
        }
        check_may_switch(&layout.catalog, &layout.row, self.admin.gateway().clock().now())?;
        self.check_mirrors(layout).await?;
        let Some(survey) = self.copy_round(layout, true).await? else { return Ok(()) };
        log_step(layout, "copied");
        propose(&self.admin, self.stream, MoveChange::BeginSwitch(self.generation)).await?;
        let layout = self.layout()?;
        let revision = layout.switch_revision.ok_or_else(|| blocked("the last switch was interrupted"))?;
        self.switch(&layout, revision, &survey).boxed().await
    }

    /// Returns the command that activates the copy, without its revision.
    async fn last_round(
        &mut self,
        layout: &MoveLayout,
        earlier: &Survey,
    ) -> Result<v1::CatalogEndSwitch, ApiError> {
        let admin = &self.admin;
        let fence = async {
            let survey = Survey::collect(admin, layout, true).await;
            survey.check_complete(layout)?;
            log_step(layout, "fenced");
            survey.check_no_obstacle().map(|()| survey)
        };
        if NodeMutant::SwitchWithoutTail.is_enabled() {
            return fence.boxed().await.map(|_| v1::CatalogEndSwitch::default());
        }
        let round = Round { admin, layout, survey: earlier, state: &mut self.state, includes_state: true };
        let (survey, appended) = try_join(fence.boxed(), round.append_to_fences().boxed()).await?;
        let round = Round { admin, layout, survey: &survey, state: &mut self.state, includes_state: true };
        let log_ends = log_ends_to_wire(&round.run(Some(appended)).boxed().await?);
        let last_copied_hlcs = survey.last_hlcs(layout);
        Ok(v1::CatalogEndSwitch { log_ends, last_copied_hlcs, ..Default::default() })
    }

    /// Runs the last round while the writes are paused, and then resumes them in the target or, after a failure, in the source.
    async fn switch(&mut self, layout: &MoveLayout, revision: u64, earlier: &Survey) -> Result<(), ApiError> {
        log_step(layout, "begun");
        let begun_at = Instant::now();
        let result = timeout(SWITCH_TIMEOUT, self.last_round(layout, earlier))
            .await
            .unwrap_or_else(|_| Err(blocked(TIMEOUT_FAILURE)));
        let mut end = v1::CatalogEndSwitch { revision, ..Default::default() };
        match &result {
            Ok(prepared) => {
                log_step(layout, "prepared");
                end = v1::CatalogEndSwitch { revision, ..prepared.clone() };
            }
            Err(error) => end.failure = format!("the last switch failed: {}", error.message),
        }
        propose(&self.admin, self.stream, MoveChange::EndSwitch(end.clone())).await?;
        tracing::info!(stream = %layout.row.name, pause_ms = begun_at.elapsed().as_millis(), failure = %end.failure, "resumed a moving stream's writes");
        if self.admin.catalog().state().active_generation(self.stream).number == self.generation {
            log_step(layout, "ended");
        } else {
            // Each attempt pauses the publishers.
            sleep(self.switch_retry_delay).await;
            self.switch_retry_delay = (self.switch_retry_delay * 2).min(MAX_RETRY_DELAY);
        }
        result.map(drop)
    }
}
