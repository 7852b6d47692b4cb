//! A node's background task in its region. It sends heartbeats, passes election results to the local shards, and drives
//! placement while the node leads that group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::driver::{Heartbeat, Input, Led};
use meridian_metadata::placement::Placement;
use meridian_metadata::{GroupHandle, Role};
use meridian_mirror::{Dialer, DurableBoard, NodeIdentity, Vetting};
use meridian_types::{NodeId, ShardId, Timestamp};
use meridian_wire::v1::word::Word;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::convert::heartbeat_to_wire;
use crate::driver_clock::DriverClock;
use crate::driving::Driving;
use crate::elections;
use crate::inputs::{Event, Shards};
use crate::region::{Region, RegionConfig};

const TICK: Duration = Duration::from_millis(20);
/// A learner that lags by at most this many frames counts as caught up.
const WITHIN_REACH: u64 = 1024;
/// How long a new group leader waits to apply everything that its predecessor acknowledged.
const BARRIER_WITHIN: Duration = Duration::from_secs(1);

/// The background task that sends heartbeats and runs the placement driver.
pub struct Agent {
    region: Region,
    events: mpsc::UnboundedReceiver<Event>,
    clock: DriverClock,
    driving: Option<Driving>,
    heartbeat_due: Instant,
    /// The shards that the region should have, as last reported to the driver.
    wanted: Vec<ShardId>,
    /// Each node's last heartbeat and its arrival time, used if this node becomes the driver.
    heard: BTreeMap<NodeId, (Heartbeat, Timestamp)>,
}

impl Agent {
    /// Creates a node's [`Region`] and its agent, which is idle until [`Self::run`] is called.
    pub fn new(
        me: NodeIdentity,
        config: RegionConfig,
        placement: GroupHandle<Placement>,
        dialer: Arc<dyn Dialer>,
        vetting: Vetting,
        board: Arc<DurableBoard>,
        shards: Arc<dyn Shards>,
    ) -> (Region, Self) {
        let (region, events) = Region::new(me, config, placement, dialer, vetting, board, shards);
        let now = Instant::now();
        let agent = Self {
            region: region.clone(),
            events,
            clock: DriverClock::new(now),
            driving: None,
            heartbeat_due: now,
            wanted: Vec::new(),
            heard: BTreeMap::new(),
        };
        (region, agent)
    }

    /// Runs until the placement group stops. The region's shard host must be set first.
    pub async fn run(mut self) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut changed = self.region.0.placement.changed();
        self.region.reach_all();
        elections::tell_all(&self.region).await;
        loop {
            tokio::select! {
                Some(event) = self.events.recv() => self.on_event(event),
                result = changed.changed() => {
                    if result.is_err() {
                        return;
                    }
                    self.region.reach_all();
                    elections::tell_all(&self.region).await;
                    self.region.leave_deposed();
                    self.step(Input::Changed);
                }
                _ = ticks.tick() => {
                    self.follow_role().await;
                    self.step(Input::Tick);
                    if Instant::now() >= self.heartbeat_due {
                        self.heartbeat_due = Instant::now() + self.region.0.config.heartbeat;
                        self.look_for_shards();
                        self.beat().await;
                    }
                }
            }
        }
    }

    fn now(&mut self) -> Timestamp {
        self.clock.read(Instant::now())
    }

    fn step(&mut self, input: Input) {
        let now = self.now();
        if let Some(driving) = &mut self.driving {
            driving.step(input, now);
        }
    }

    /// Runs the driver exactly while this node believes that it leads the group. A deposed leader's proposals fail
    /// harmlessly.
    async fn follow_role(&mut self) {
        let leads = self.region.0.placement.status().role == Role::Leader;
        if !leads {
            self.driving = None;
        } else if self.driving.is_none() {
            match self.region.0.placement.barrier(BARRIER_WITHIN).await {
                Ok(()) => {
                    tracing::info!("this node is now the region's placement driver");
                    // Process the queued heartbeats first, or their senders would look dead.
                    while let Ok(event) = self.events.try_recv() {
                        self.on_event(event);
                    }
                    let (region, now) = (self.region.clone(), self.now());
                    self.wanted = region.0.shards.wanted();
                    let heard = self.heard.values().cloned();
                    self.driving = Some(Driving::new(region, self.wanted.clone(), heard, now));
                }
                Err(error) => tracing::debug!(%error, "the placement group is not ready for its driver yet"),
            }
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Heard(heartbeat) => {
                let now = self.now();
                self.heard.insert(heartbeat.node, (heartbeat.clone(), now));
                self.step(Input::Heard(heartbeat));
            }
            Event::Fenced { node, boot, answers } => self.step(Input::Fenced { node, boot, answers }),
            Event::Proposed(true) => self.step(Input::Changed),
            Event::Proposed(false) => self.step(Input::Refused),
            Event::Suspect(node) if self.driving.is_some() => self.step(Input::Suspect { node }),
            Event::Suspect(node) => {
                if let Some(leader) = self.region.0.placement.status().leader
                    && leader != node
                {
                    self.region.0.say(leader, Word::Suspect(node.0));
                }
            }
        }
    }

    /// Tells the driver if the set of shards has changed, as it does when a region is restored.
    fn look_for_shards(&mut self) {
        if self.driving.is_none() {
            return;
        }
        let wanted = self.region.0.shards.wanted();
        if wanted != self.wanted {
            self.wanted.clone_from(&wanted);
            self.step(Input::Wanted(wanted));
        }
    }

    async fn beat(&mut self) {
        let heartbeat = self.heartbeat().await;
        // Broadcast, so that the next driver knows immediately which nodes are alive.
        let catalog = self.region.0.shards.revision();
        self.region.0.say_all(&Word::Heartbeat(heartbeat_to_wire(
            &heartbeat,
            catalog,
            self.region.abreast(),
            self.region.0.config.kafka.as_deref(),
        )));
        self.on_event(Event::Heard(heartbeat));
        self.region.leave_deposed();
    }

    async fn heartbeat(&self) -> Heartbeat {
        let inner = &self.region.0;
        let (node, boot) = (inner.me.node, inner.me.boot);
        let mut leads = Vec::new();
        let mut full = false;
        if let Some(host) = inner.host.get() {
            full = host.is_full();
            let state = inner.placement.state();
            for handle in host.all() {
                let progress = handle.progress();
                let Some(epoch) = progress.leads else { continue };
                let learner = state.shard(handle.id).and_then(|row| row.learner);
                let mut caught_up = None;
                if let Some(learner) = learner
                    && let Some(flushed) = handle.flushed_by(learner).await
                    && flushed.0 + WITHIN_REACH >= progress.appended.0
                {
                    caught_up = Some(learner);
                }
                let (shard, settled, durable) = (handle.id, progress.settled, progress.durable);
                leads.push(Led { shard, epoch, settled, durable, caught_up });
            }
        }
        Heartbeat { node, boot, full, leads }
    }
}
