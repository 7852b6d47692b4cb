//! Runs the instances of an application that consumes through a group or a queue. Instances stop and restart during
//! the faults, and those of a global application also move between regions. In a surviving plan, each runs in any region.

use std::cell::{Cell, RefCell};
use std::error::Error;
use std::time::Duration;

use futures::future::{join, join_all};
use meridian_sdk::{Admin, v1};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::history::{Delivery, History};
use crate::context::Context;
use crate::plan::StreamKind;
use crate::violation::{Invariant, Violation};
use crate::workloads::content::{Content, EARLIER_FILTER, FILTER, Verdict};
use crate::workloads::lag::{ExpectedLag, wait_for_lag};
use crate::workloads::writer::{POLL_INTERVAL, Position, Writer};

const EVENTS_PER_SECOND: usize = 3;
/// An instance that takes longer than this to stop is killed.
const STOP_GRACE_PERIOD: Duration = Duration::from_millis(1500);
const CREATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits the delivery times of the jobs that are published after the faults.
const MAX_DRAIN_DELAY_MS: u64 = 2000;
/// An idle member has made its last commit after this time.
const FINAL_COMMIT_TIME: Duration = Duration::from_secs(2);
/// Outlasts the sessions of crashed members, which prevent a change of the filter.
const FILTER_CHANGE_TIMEOUT: Duration = Duration::from_secs(6);
pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// One member or worker, from its start until it stops.
#[derive(Clone, Copy)]
pub struct Instance {
    pub region: &'static str,
    /// `None` for the instances that start after the faults, which neither stop nor misbehave.
    pub stop_at: Option<Instant>,
}

impl Instance {
    pub fn should_stop(self, context: &Context) -> bool {
        self.stop_at.is_some_and(|stop_at| Instant::now() >= stop_at || context.is_healed())
    }
}

pub struct Deployment<'a> {
    pub writer: Writer<'a>,
    /// The name of the group or queue.
    pub name: String,
    pub is_global: bool,
    pub history: RefCell<History>,
    first_region: &'static str,
    /// Whether the group is created with [`EARLIER_FILTER`].
    changes_filter: bool,
    /// When the server confirmed the change to [`FILTER`].
    filter_changed_at: Cell<Option<Instant>>,
}

impl<'a> Deployment<'a> {
    /// Creates a stream with `stream_flags`, and runs `meridian KIND create` with `options`. `kind` is "group" or "queue".
    pub async fn create(
        context: &'a Context,
        kind: &'static str,
        stream_flags: &str,
        options: &str,
    ) -> Result<Self, Violation> {
        let writer = Writer::create_with(context, kind, stream_flags).await?;
        writer.use_for_filters(Content::MIXED);
        let (name, plan) = (context.name("consumers"), &context.cluster.plan);
        let is_global = rand::random_bool(0.8)
            || (plan.survives && !plan.survives_throughout())
            || plan.adopts_survival();
        let (scope, flag, first_region) = match (is_global, plan.survives) {
            (true, _) => ("global", "--scope global", context.regions()[0]),
            (false, true) => ("unset", "", context.random_region()),
            (false, false) => ("region", "--scope region", context.random_region()),
        };
        let changes_filter = kind == "group" && plan.features.is_some_and(|features| features.filter_change);
        let filter = if changes_filter { EARLIER_FILTER } else { FILTER };
        let filter = if plan.has_filters() { format!("--filter {filter}") } else { String::new() };
        let args = format!("{kind} create {} {name} {flag} {options} {filter}", writer.stream);
        context.command(first_region, args.trim_end()).await?;
        writer.trace(&format!("created with scope {scope}"), first_region);
        // In a region that does not know a global queue yet, a worker would create a regional one.
        let deadline = Instant::now() + CREATION_TIMEOUT;
        for (region, client) in writer.clients.iter().filter(|_| is_global || plan.survives) {
            while let Err(error) = Box::pin(client.admin().get_group(&writer.stream, &name)).await {
                if Instant::now() >= deadline {
                    return Err(Invariant::Progress
                        .violated(format!("cannot find {kind} {name} in {region}: {error}")));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(Self {
            writer,
            name,
            is_global,
            history: RefCell::default(),
            first_region,
            changes_filter,
            filter_changed_at: Cell::default(),
        })
    }

    /// Publishes and consumes until the faults have ended and every acknowledged event is handled. Then publishes events
    /// that nobody consumes, which must appear as lag.
    pub async fn run(&self, run_instance: impl AsyncFn(Instance)) {
        let publish = self.writer.publish_during_faults(EVENTS_PER_SECOND);
        let (regions, ()) = join(self.run_during_faults(&run_instance), publish).await;
        let instances = regions.map(|region| self.keep_running(region, None, &run_instance));
        tokio::select! {
            _ = join_all(instances) => unreachable!("the last instances never stop"),
            () = self.drain() => {}
        }
        self.writer.use_for_filters(&[Content::LargeRefund]);
        self.writer.publish_markers().await;
        self.check_lag(ExpectedLag::Positive).await;
    }

    /// Returns a region that can describe the group or queue.
    pub fn reporting_region(&self) -> &'static str {
        let context = self.writer.context;
        let is_regional = !self.is_global && !context.cluster.plan.survives;
        if is_regional { self.first_region } else { context.random_region() }
    }

    /// Returns a client of the region in which the group or queue is active, and its description.
    pub async fn locate(&self) -> Result<(Admin, v1::Group), Box<dyn Error>> {
        let admin = self.writer.clients[self.reporting_region()].admin();
        let group = Box::pin(admin.get_group(&self.writer.stream, &self.name)).await?;
        let client = self.writer.clients.get(group.active_region.as_str()).ok_or("no region is active")?;
        Ok((client.admin(), group))
    }

    /// Call this while no instance runs. Gives up only during the faults.
    async fn change_filter(&self) {
        let (writer, deadline) = (&self.writer, Instant::now() + FILTER_CHANGE_TIMEOUT);
        while self.changes_filter
            && self.filter_changed_at.get().is_none()
            && (Instant::now() < deadline || writer.context.is_healed())
        {
            let change = async {
                let (admin, _) = self.locate().await?;
                Ok::<_, Box<dyn Error>>(
                    Box::pin(admin.set_group_filter(&writer.stream, &self.name, FILTER)).await?,
                )
            };
            match timeout(FILTER_CHANGE_TIMEOUT, Box::pin(change)).await {
                Ok(Ok(_)) => {
                    self.filter_changed_at.set(Some(Instant::now()));
                    writer.trace("filter changed", FILTER);
                }
                error => writer.trace("filter change failed", format_args!("{error:?}")),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether a member that began to join at `joined_at` can have [`EARLIER_FILTER`]. An inexact takeover can lose the change.
    fn may_have_earlier_filter(&self, joined_at: Instant) -> bool {
        self.changes_filter
            && (self.filter_changed_at.get().is_none_or(|changed_at| joined_at < changed_at)
                || self.may_repeat_work())
    }

    async fn check_lag(&self, expected: ExpectedLag) {
        let (writer, context, region) = (&self.writer, self.writer.context, self.reporting_region());
        match Box::pin(wait_for_lag(context, region, &writer.stream, &self.name, expected)).await {
            Ok(()) => writer.trace("lag checked", format_args!("{expected:?} in {region}")),
            Err(violation) => writer.report(violation),
        }
    }

    /// Returns the regions in which the instances are to run next.
    async fn run_during_faults(&self, run_instance: &impl AsyncFn(Instance)) -> [&'static str; 2] {
        let context = self.writer.context;
        let survives = context.cluster.plan.survives;
        let has_standby = survives || (self.is_global && rand::random_bool(0.3));
        let (started_at, mut region) = (Instant::now(), self.first_region);
        // Most global applications are moved by the operator who fails over. The others move at random times.
        let follows_failovers = !survives && self.is_global && rand::random_bool(0.8);
        let mut failovers =
            context.cluster.plan.steps.iter().filter(|step| follows_failovers && step.action.is_failover());
        loop {
            let regions = [region, if has_standby { context.random_region() } else { region }];
            self.writer.trace("instances deployed", regions.join(" and "));
            if context.is_healed() {
                Box::pin(self.change_filter()).await;
                return regions;
            }
            let failover = failovers.next();
            let until = match failover {
                Some(step) => started_at + Duration::from_millis(step.at_ms),
                None => Instant::now() + Duration::from_millis(rand::random_range(3000..18_000)),
            };
            join_all(regions.map(|region| self.keep_running(region, Some(until), run_instance))).await;
            Box::pin(self.change_filter()).await;
            if let Some(step) = failover {
                region = context
                    .regions()
                    .iter()
                    .find(|&&name| name == step.other_region)
                    .expect("the plan is valid");
            } else if self.is_global || survives {
                region = context.random_region();
                // A planned failover moves only a group or queue that has no members.
                if !survives && !context.is_healed() && rand::random_bool(0.3) {
                    sleep(Duration::from_millis(rand::random_range(0..5000))).await;
                }
            }
        }
    }

    /// Runs one instance after another.
    async fn keep_running(
        &self,
        region: &'static str,
        until: Option<Instant>,
        run_instance: &impl AsyncFn(Instance),
    ) {
        let last_instance = Instance { region, stop_at: until };
        while !last_instance.should_stop(self.writer.context) {
            let lifetime = Duration::from_millis(rand::random_range(1000..10_000));
            let stop_at = until.map(|until| until.min(Instant::now() + lifetime));
            let instance = Box::pin(run_instance(Instance { region, stop_at }));
            match stop_at {
                Some(stop_at) => timeout_at(stop_at + STOP_GRACE_PERIOD, instance)
                    .await
                    .unwrap_or_else(|_| self.writer.trace("instance killed", region)),
                None => instance.await,
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until all events are handled, and the server has confirmed new work.
    async fn drain(&self) {
        let (started_at, context) = (Instant::now(), self.writer.context);
        self.history.borrow_mut().has_started_draining = true;
        self.history.borrow_mut().may_have_hidden_retries =
            context.kind() == StreamKind::Home && context.may_have_forced_failover();
        self.writer.max_delay_ms.update(|delay_ms| delay_ms.min(MAX_DRAIN_DELAY_MS));
        while !self.history.borrow().has_confirmation_since(started_at) {
            self.writer.publish_markers().await;
            while !self.history.borrow().unhandled_events(&self.writer.sent()).is_empty() {
                sleep(POLL_INTERVAL).await;
            }
        }
        self.writer.max_delay_ms.set(0);
        if context.cluster.plan.has_filters() {
            // The positions must pass these last events, although no instance receives them or commits again.
            sleep(FINAL_COMMIT_TIME).await;
            self.writer.use_for_filters(&[Content::Sale]);
            self.writer.publish_markers().await;
            self.writer.count("lag checked after events that do not match");
        }
        // The instances are still running, so they also finish late and unacknowledged events.
        self.check_lag(ExpectedLag::Zero).await;
    }

    pub fn record_delivery(
        &self,
        region: &'static str,
        number: usize,
        position: Position,
        requested_at: Instant,
    ) {
        self.writer.trace("event delivered", format_args!("event {number} at {position} in {region}"));
        self.writer.record_read(number, position);
        let content = self.writer.sent()[number].content;
        if content == Content::Sale && self.may_have_earlier_filter(requested_at) {
            self.writer.count("event delivered under the earlier filter");
        } else if content.verdict() != Verdict::Match {
            let detail =
                format!("event {number} at {position} was delivered in {region}, but is {content:?}");
            self.writer.report(Invariant::FiltersAreExact.violated(detail));
        }
        let is_repeat = self.history.borrow().confirmations.contains_key(&position);
        let may_repeat = is_repeat && self.may_repeat_work();
        self.history.borrow_mut().deliveries.push(Delivery {
            number,
            position,
            region,
            requested_at,
            may_repeat,
        });
    }

    pub fn record_confirmation(&self, region: &'static str, position: Position) {
        self.writer.trace("completion confirmed", format_args!("{position} in {region}"));
        self.history.borrow_mut().confirmations.entry(position).or_insert((Instant::now(), region));
    }

    pub fn authorise<T>(&self, message: T) -> tonic::Request<T> {
        self.writer.context.authorise(message)
    }

    pub fn may_repeat_work(&self) -> bool {
        self.is_global && self.writer.context.had_inexact_takeover(self.name.as_str())
    }

    /// Checks the history, and returns the first violation of each invariant.
    pub fn finish(&self, progress: Result<(), Violation>) -> Vec<Violation> {
        let violations = self.history.borrow().check(&self.writer.sent());
        if !self.history.borrow().filter_failures.is_empty() {
            self.writer.count("filter failure reported");
        }
        self.writer.finish(violations.into_iter().chain(progress.err()))
    }
}
