//! An operator adds a one-node region while every region publishes. The region may then lose its disk and be restored,
//! and may be removed. Readers check the stream after each change.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join, join_all, join3};
use meridian_sdk::types::Origin;
use meridian_sdk::{Publisher, PublisherOptions};
use meridian_sim_hosts::control::{Exit, Fault, Impairment, inject};
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};

use super::at_risk::{RiskReport, check_lost_region, collect_reports};
use super::events::history::{History, Reading};
use super::events::read;
use super::writer::{POLL_INTERVAL, Position, SentEvent, Writer, acknowledged_events};
use crate::context::Context;
use crate::node::{Node, SPARE_REGION};
use crate::violation::{Invariant, Violation};

const EVENTS_PER_SECOND: usize = 3;
const COMMAND_RETRY_DELAY: Duration = Duration::from_secs(2);
const HEALTHY_JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The events that a reader must receive, by number.
type RequiredEvents = BTreeMap<usize, Position>;

struct Operator<'a> {
    context: &'a Context,
    writer: Writer<'a>,
    first_node: &'a Node,
    replacement: &'a Node,
    /// The spare region's events whose acknowledgements list no other region.
    at_risk: RefCell<BTreeSet<Position>>,
    /// The spare region's last reports before it lost its disk.
    risk_reports: RefCell<Vec<RiskReport>>,
    /// The incarnation that has lost its disk.
    lost_origin: Cell<Option<Origin>>,
    /// The number and position of each event that a finished reader has received.
    received: RefCell<Vec<(usize, Position)>>,
}

pub async fn run(context: &Context) -> Result<Vec<Violation>, Violation> {
    let mut writer = Writer::create(context, "regions").await?;
    writer.clients.insert(SPARE_REGION, context.client(SPARE_REGION));
    let nodes: Vec<_> = context.cluster.nodes_in(SPARE_REGION).collect();
    let operator = &Operator {
        context,
        writer,
        first_node: nodes[0],
        replacement: nodes[1],
        at_risk: RefCell::default(),
        risk_reports: RefCell::default(),
        lost_origin: Cell::default(),
        received: RefCell::default(),
    };
    let writer = &operator.writer;
    // A join takes most of the fault period, so the later changes rarely meet a fault unless it comes first.
    let has_joined = rand::random_bool(0.5);
    if has_joined {
        let joined = timeout(HEALTHY_JOIN_TIMEOUT, join(writer.publish_markers(), operator.add())).await;
        let (_, result) =
            joined.map_err(|_| Invariant::Progress.violated("a region did not join a healthy cluster"))?;
        result?;
    }
    context.ready().await;

    let required = OnceCell::<RequiredEvents>::new();
    let changes = async {
        let publish = context.within_bound("publishing", writer.publish_during_faults(EVENTS_PER_SECOND));
        let crash = async {
            sleep_up_to(30_000).await;
            context.cluster.add_to_timeline("Kill spare");
            nodes.iter().for_each(|node| node.kill());
        };
        let crash_during_faults = async {
            tokio::select! {
                () = crash => {}
                () = context.healed() => {}
            }
        };
        let (changed, published, ()) =
            join3(Box::pin(operator.change_and_publish(has_joined)), publish, crash_during_faults).await;
        // A failed change ends the live readers, and is reported before they run out of time too.
        let result = published.and(changed).map_err(|violation| writer.report(violation));
        required.get_or_init(|| result.map(|_| operator.required_events()).unwrap_or_default());
        result
    };
    let readers =
        context.regions().iter().map(|region| operator.check_reader("the live reader", region, &required));
    let (result, mirrored) = Box::pin(join(changes, join_all(readers))).await;

    if let Ok(remaining_region) = result {
        let mut required = operator.required_events();
        // An event that has reached another region must survive, even without an acknowledgement.
        required.extend(
            mirrored
                .into_iter()
                .flatten()
                .filter(|&(number, _)| writer.sent()[number].key.starts_with(SPARE_REGION)),
        );
        let required = OnceCell::from(required);
        let regions = context.regions().iter().copied().chain(remaining_region);
        let survivors =
            join_all(regions.map(|region| operator.check_reader("the final reader", region, &required)))
                .await;
        if let Some(lost) = operator.lost_origin.get() {
            let received = survivors.into_iter().flatten().map(|(number, _)| number).collect();
            Box::pin(check_lost_region(writer, lost, operator.risk_reports.take(), received)).await;
        }
    }
    let reuse = find_reused_position(&writer.sent(), &operator.received.take());
    Ok(writer.finish(reuse))
}

impl Operator<'_> {
    /// Returns the spare region, unless it was removed.
    async fn change_and_publish(&self, has_joined: bool) -> Result<Option<&'static str>, Violation> {
        let publisher = SetOnce::<Publisher>::new();
        let publish = async {
            let _ = publisher.set(self.connect().await);
            loop {
                self.publish(publisher.wait().await).await;
            }
        };
        let change = async {
            if !has_joined {
                sleep_up_to(5000).await;
                self.add().await?;
            }
            let publisher =
                self.context.within_bound("connecting to the added region", publisher.wait()).await?;
            Box::pin(self.restore_or_remove(publisher)).await
        };
        tokio::select! {
            result = change => result,
            never = publish => never,
        }
    }

    async fn add(&self) -> Result<(), Violation> {
        self.first_node.holds.set(0);
        let config = self.first_node.config_path();
        self.operate("region added", &format!("region add {SPARE_REGION} --config {config} --wait"))
            .await
            .map(drop)
    }

    async fn restore_or_remove(&self, publisher: &Publisher) -> Result<Option<&'static str>, Violation> {
        let origin = self.check_spare_region("the join", publisher).await?;
        let remove = format!("region remove {SPARE_REGION} --yes");
        let mut node = self.first_node;
        sleep_up_to(4000).await;
        if rand::random_bool(0.7) {
            if rand::random_bool(0.3) {
                return Box::pin(self.lose_and_remove(origin)).await.map(|()| None);
            }
            self.lose_first_node(origin).await;
            node = self.replacement;
            node.holds.set(0);
            // Replacing a region's only node restores the region.
            let args = format!("node add --config {} --replaces {}", node.config_path(), self.first_node.id);
            self.operate("lost node replaced", &args).await?;
            self.check_spare_region("the restore", publisher).await?;
            if rand::random_bool(0.5) {
                return Ok(Some(SPARE_REGION));
            }
        }
        node.is_being_removed.set(true);
        self.operate("region drained and removed", &remove).await?;
        let exit = async {
            while !node.has_exited_after_removal() {
                sleep(POLL_INTERVAL).await;
            }
        };
        self.context.within_bound("the removed node's shutdown", exit).await.map(|()| None)
    }

    /// Loses the spare region while it is the only region of a tenant and its stream, and forces its removal.
    async fn lose_and_remove(&self, origin: Origin) -> Result<(), Violation> {
        self.operate("tenant created", "tenant create pinned").await?;
        self.operate("tenant restricted", &format!("tenant update pinned --regions {SPARE_REGION}")).await?;
        self.operate("stream restricted", "stream create records --tenant pinned --partitions 1").await?;
        self.lose_first_node(origin).await;
        self.operate("region removed by force", &format!("region remove {SPARE_REGION} --force --yes"))
            .await?;
        let stream = self.operate("lost stream described", "stream get records --tenant pinned").await?;
        if stream.lines().any(|line| line.contains("regions:") && line.contains(SPARE_REGION)) {
            return Ok(());
        }
        Err(Invariant::RestrictionsHold
            .violated(format!("a forced removal lifted a stream's restriction: {stream}")))
    }

    /// Stops the node for good. Some of its links fail first, so that the other regions' mirrors differ in length.
    async fn lose_first_node(&self, origin: Origin) {
        let (cluster, node) = (&self.context.cluster, self.first_node);
        let regions: Vec<_> =
            self.context.regions().iter().copied().filter(|_| rand::random_bool(0.5)).collect();
        let to = cluster.hosts(|other| regions.contains(&other.region));
        cluster.add_to_timeline(format_args!("{} loses its links to {regions:?}", node.name()));
        inject(Fault::Network(Impairment { from: vec![node.host], to, added_latency: None }, Duration::MAX));
        tokio::select! {
            biased;
            () = sleep_up_to(2000) => {}
            () = Box::pin(collect_reports(&self.writer, SPARE_REGION, &self.risk_reports)) => {}
        }
        cluster.add_to_timeline(format_args!("{} is lost with its disk", node.name()));
        self.lost_origin.set(Some(origin));
        node.holds.set(1);
        node.kill();
    }

    /// Repeats a command in random regions until it succeeds. A command that crashes is not repeated.
    async fn operate(&self, outcome: &str, args: &str) -> Result<String, Violation> {
        let (context, cluster) = (self.context, &self.context.cluster);
        cluster.add_to_timeline(format_args!("`{args}` starts"));
        let attempts = async {
            loop {
                let output = cluster.command(context.random_region(), &format!("{args} --timeout 10s")).await;
                if !matches!(output.exit, Exit::Code(1..=4)) {
                    return output.require_success();
                }
                self.writer.trace("command repeated", args);
                sleep(COMMAND_RETRY_DELAY).await;
            }
        };
        let stdout = context.within_bound(&format!("`{args}`"), attempts).await??;
        cluster.add_to_timeline(format_args!("`{args}` succeeded"));
        self.writer.trace(outcome, SPARE_REGION);
        Ok(stdout)
    }

    async fn connect(&self) -> Publisher {
        let client = &self.writer.clients[SPARE_REGION];
        loop {
            match Box::pin(client.publisher(&self.writer.stream, PublisherOptions::default())).await {
                Ok(publisher) => return publisher,
                Err(error) => self.writer.trace("publisher not created", error),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Publishes in the spare region until an event is acknowledged, and returns that event's origin.
    async fn publish(&self, publisher: &Publisher) -> Origin {
        loop {
            sleep_up_to(600).await;
            // Each event has its own key, because the lanes of two incarnations have no common order.
            let key = format!("{SPARE_REGION}-{}", self.writer.sent().len());
            if let Some(ack) = self.writer.publish_with(publisher, key, None).await {
                // Even with min-regions 2, an event is acknowledged once the wait for another region times out.
                if ack.regions.len() < 2 {
                    self.at_risk.borrow_mut().insert(Position { lane: ack.lane, offset: ack.offset });
                }
                return ack.lane.origin;
            }
        }
    }

    /// Returns the events that have been acknowledged so far, except for those that only a lost disk may have stored.
    fn required_events(&self) -> RequiredEvents {
        let (sent, at_risk, lost_origin) =
            (self.writer.sent(), self.at_risk.borrow(), self.lost_origin.get());
        acknowledged_events(&sent)
            .filter(|(_, at)| Some(at.lane.origin) != lost_origin || !at_risk.contains(at))
            .collect()
    }

    /// Checks that the spare region accepts events and has the stream's history. Returns its incarnation.
    async fn check_spare_region(&self, change: &str, publisher: &Publisher) -> Result<Origin, Violation> {
        let required = OnceCell::from(self.required_events());
        let origin =
            self.context.within_bound(&format!("publishing after {change}"), self.publish(publisher)).await?;
        self.check_reader(&format!("the reader after {change}"), SPARE_REGION, &required).await;
        Ok(origin)
    }

    /// Reads from the start until `required` is known and passed, and reports violations. Returns the received events.
    async fn check_reader(
        &self,
        name: &str,
        region: &str,
        required: &OnceCell<RequiredEvents>,
    ) -> Vec<(usize, Position)> {
        let name = format!("{name} in {region}");
        let mut reading = Reading::new(name.clone());
        let is_finished = |reading: &Reading| match (required.get(), &reading.cursor) {
            (Some(required), Some(cursor)) => required.values().all(|position| position.is_before(cursor)),
            _ => false,
        };
        let progress = self
            .context
            .within_bound(&name, Box::pin(read(&self.writer, region, &mut reading, is_finished)))
            .await;
        let events: Vec<_> = reading.events.iter().map(|event| (event.number, event.position)).collect();
        self.received.borrow_mut().extend_from_slice(&events);
        let expected = |(number, event): (usize, &SentEvent)| SentEvent {
            key: event.key.clone(),
            acknowledged_at: required.get().and_then(|required| required.get(&number).copied()),
            durable_in: Vec::new(),
            ..*event
        };
        let sent: Vec<_> = self.writer.sent().iter().enumerate().map(expected).collect();
        let violations =
            History { live: Vec::new(), replays: vec![(reading, None)], deletable_before: None }.check(&sent);
        violations.into_iter().chain(progress.err()).for_each(|violation| self.writer.report(violation));
        events
    }
}

async fn sleep_up_to(millis: u64) {
    sleep(Duration::from_millis(rand::random_range(1..millis))).await;
}

/// A position identifies one event for ever, even if that event is lost.
fn find_reused_position(sent: &[SentEvent], received: &[(usize, Position)]) -> Option<Violation> {
    let mut numbers = BTreeMap::new();
    acknowledged_events(sent).chain(received.iter().copied()).find_map(|(number, position)| {
        let other = numbers.insert(position, number).filter(|other| *other != number)?;
        Some(Invariant::ReadersAgree.violated(format!("events {other} and {number} are both at {position}")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_a_position_with_two_events() {
        for (acknowledged_offsets, (number, offset), is_reused) in
            [([0, 1], (1, 1), false), ([0, 0], (0, 0), true), ([0, 1], (2, 1), true)]
        {
            let sent = acknowledged_offsets.map(SentEvent::acknowledged);
            assert_eq!(find_reused_position(&sent, &[(number, Position::at(offset))]).is_some(), is_reused);
        }
    }
}
