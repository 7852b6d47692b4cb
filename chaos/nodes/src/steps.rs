//! Carries out a plan's faults and operations.

use std::time::Duration;

use futures::future::join_all;
use meridian_sim_hosts::control::{Exit, Fault, Host, Impairment, inject};
use rand::seq::SliceRandom as _;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{CLIENT_HOST, Cluster, CommandOutput};
use crate::node::Node;
use crate::plan::storage::Damage;
use crate::plan::{Action, Step};
use crate::survival::{is_only_copy, survive_command, wait_for_takeover};

/// Waits for the step's time, and returns when its fault has ended.
pub async fn run(cluster: &Cluster, step: &Step) {
    sleep(Duration::from_millis(step.at_ms)).await;
    if step.during_takeover {
        Box::pin(wait_for_takeover(cluster, &step.region)).await;
    }
    if step.after_confirmation {
        wait_for_confirmation(cluster).await;
    }
    cluster.add_to_timeline(step);
    cluster.count(format!("step: {:?}", step.action));
    let Step { region, other_region, .. } = step;
    match step.action {
        Action::AddPartitions => {
            cluster.growing_streams.borrow_mut().iter_mut().for_each(|(_, _, partitions)| *partitions += 1);
            let streams = cluster.growing_streams.borrow().clone();
            for (tenant, stream, partitions) in streams {
                operate(
                    cluster,
                    step,
                    &format!("stream update {stream} --partitions {partitions} --tenant {tenant}"),
                )
                .await;
            }
        }
        Action::PlannedFailover | Action::ForcedFailover => {
            let force = if step.action == Action::ForcedFailover { "--force" } else { "" };
            cluster.possible_forced_failovers.update(|count| count + 1);
            let output =
                operate(cluster, step, &format!("region failover {region} --to {other_region} {force}"))
                    .await;
            let result: serde_json::Value = serde_json::from_str(&output.stdout).unwrap_or_default();
            if result["forced"] == false {
                cluster.possible_forced_failovers.update(|count| count - 1);
            }
        }
        Action::PauseLink | Action::LimitLink => {
            let [apply, undo] = match step.action {
                Action::PauseLink => ["pause", "resume"],
                _ => ["set --limit 64KiB", "set --limit none"],
            };
            operate(cluster, step, &format!("link {apply} {region} {other_region}")).await;
            sleep(Duration::from_millis(step.for_ms)).await;
            operate_until_success(cluster, step, &format!("link {undo} {region} {other_region}")).await;
        }
        Action::Failback => _ = operate(cluster, step, &format!("region failback {other_region}")).await,
        Action::MoveTenant => {
            for tenant in cluster.tenants() {
                operate(cluster, step, &format!("tenant update {tenant} --home {other_region}")).await;
            }
        }
        Action::SurviveRegion => {
            for tenant in cluster.tenants() {
                operate_until_success(cluster, step, &survive_command(cluster, tenant)).await;
            }
            cluster.takeovers_before_survival.replace(cluster.inexact_takeovers());
            cluster.surviving_since.set(Some(Instant::now()));
        }
        Action::SurviveNone => {
            cluster.surviving_since.set(None);
            cluster.was_survival_switched_off.set(true);
            for tenant in cluster.tenants() {
                operate_until_success(cluster, step, &format!("tenant update {tenant} --survive none")).await;
            }
        }
        Action::LoseRegion => Box::pin(lose_region(cluster, step)).await,
        _ => inject_fault(cluster, step).await,
    }
}

/// Runs a command, which may fail because of the faults.
async fn operate(cluster: &Cluster, step: &Step, args: &str) -> CommandOutput {
    let json = if args.starts_with("tenant ") { "" } else { "--json" };
    let output = cluster.command(&step.other_region, &format!("{args} --yes {json} --timeout 15s")).await;
    let outcome = if output.exit == Exit::Code(0) { "succeeded" } else { "failed" };
    cluster.add_to_timeline(format_args!("`{}` {outcome}", args.trim()));
    cluster.count(format!("step: {:?}: command {outcome}", step.action));
    output
}

async fn operate_until_success(cluster: &Cluster, step: &Step, args: &str) {
    // Other faults may still be in force, but not for this many timeouts.
    for attempts_left in (0..12).rev() {
        match operate(cluster, step, args).await.require_success() {
            Ok(_) => break,
            Err(violation) if attempts_left == 0 => cluster.fail(violation.into()),
            Err(_) => sleep(Duration::from_secs(3)).await,
        }
    }
}

async fn lose_region(cluster: &Cluster, step: &Step) {
    let (region, is_silent) = (&step.region, rand::random_bool(0.5));
    if !cluster.plan.survives {
        // The cut is permanent, so that no buffered packet delivers an event after the loss.
        let from = cluster.hosts(|node| node.region == step.region);
        let to = cluster.hosts(|node| node.region != step.region);
        inject(Fault::Network(Impairment { from, to, added_latency: None }, Duration::MAX));
        sleep(Duration::from_millis(step.for_ms)).await;
    }
    for node in cluster.nodes_in(region) {
        node.holds.update(|holds| holds + 1);
        node.was_told_to_stop.set(true);
        if is_silent { inject(Fault::PowerLoss(node.host)) } else { node.kill() }
    }
    if cluster.plan.survives && is_only_copy(cluster, region, &step.other_region).await {
        cluster.add_to_timeline(format_args!("{region} returns, because no other region is in sync"));
        cluster.nodes_in(region).for_each(|node| node.holds.update(|holds| holds - 1));
    } else {
        cluster.count("step: LoseRegion: stayed down");
        cluster.lost_region.set(region.clone()).expect("a plan loses at most one region");
    }
}

async fn flap_links(one_side: &[Host], other_side: &[Host], duration: Duration) {
    let end = Instant::now() + duration;
    while Instant::now() < end {
        // Only some of the outages are long enough to start a failover.
        let outage = Duration::from_millis(rand::random_range(200..5000)).min(end - Instant::now());
        for (from, to) in [(one_side, other_side), (other_side, one_side)] {
            inject(Fault::Network(
                Impairment { from: from.into(), to: to.into(), added_latency: None },
                outage,
            ));
        }
        sleep(outage + Duration::from_millis(rand::random_range(100..1000))).await;
    }
}

async fn inject_fault(cluster: &Cluster, step: &Step) {
    let duration = Duration::from_millis(step.for_ms);
    let is_target =
        |node: &Node| node.region == step.region && step.node.is_none_or(|number| number == node.number);
    let (targets, others) = (cluster.hosts(is_target), cluster.hosts(|node| !is_target(node)));
    let on_targets = |fault: &dyn Fn(Host) -> Fault| targets.iter().for_each(|&host| inject(fault(host)));
    let impair = |from: &[Host], to: &[Host], added_latency| {
        inject(Fault::Network(Impairment { from: from.into(), to: to.into(), added_latency }, duration));
    };
    if step.action == Action::Isolate && step.node.is_none() {
        let now = Instant::now();
        cluster.isolations.borrow_mut().push((step.region.clone(), now..now + duration));
    }
    let keeps_region_reachable = [Action::LoseResponses, Action::ResetConnections, Action::ClockJump];
    if cluster.plan.regions > 1 && !keeps_region_reachable.contains(&step.action) {
        cluster.possible_forced_failovers.update(|count| count + 1);
    }
    match step.action {
        Action::Pause => on_targets(&|host| Fault::Pause(host, duration)),
        Action::Isolate | Action::SlowLinks => {
            let latency = (step.action == Action::SlowLinks)
                .then(|| Duration::from_millis(rand::random_range(50..1500)));
            impair(&targets, &others, latency);
            impair(&others, &targets, latency);
        }
        Action::OneWayPartition => {
            impair(&targets, &cluster.hosts(|node| node.region == step.other_region), None)
        }
        Action::FlapLinks => {
            let peers = if rand::random_bool(0.7) {
                others
            } else {
                cluster.hosts(|node| node.region == step.other_region)
            };
            return flap_links(&targets, &peers, duration).await;
        }
        Action::LoseResponses => impair(&targets, &[CLIENT_HOST], None),
        Action::ResetConnections => return on_targets(&Fault::ResetConnections),
        Action::ClockJump => {
            let millis: i64 = rand::random_range(-10..=10) * 10_i64.pow(rand::random_range(2..7));
            cluster.add_to_timeline(format_args!("the clock is off by {millis} ms"));
            cluster.max_clock_lead_ms.update(|lead| lead.max(u64::try_from(millis).unwrap_or(0)));
            on_targets(&|host| Fault::ClockOffset { host, millis });
        }
        Action::FullDisk => {
            // Another program fills the disk once, or keeps taking the space that the node frees.
            let fills = if rand::random_bool(0.5) { 1 } else { 40 };
            for _ in 0..fills {
                on_targets(&|host| Fault::DiskFull { host, is_full: true });
                sleep(duration / fills).await;
            }
            return on_targets(&|host| Fault::DiskFull { host, is_full: false });
        }
        _ => {
            return stop_nodes(cluster, step, cluster.nodes.iter().filter(|node| is_target(node)).collect())
                .await;
        }
    }
    sleep(duration).await;
    match step.action {
        Action::LoseResponses => inject(Fault::ResetConnections(CLIENT_HOST)),
        Action::ClockJump => on_targets(&|host| Fault::ClockOffset { host, millis: 0 }),
        _ => {}
    }
}

/// Stops the nodes. One may stop early, and so fall behind. Of the others, one stays down for the whole step, and
/// another may be damaged.
async fn stop_nodes(cluster: &Cluster, step: &Step, mut nodes: Vec<&Node>) {
    nodes.shuffle(&mut rand::rng());
    let damages_stopped_node =
        step.action == Action::Corrupt && prepare_damage(cluster, nodes[nodes.len() / 2]).await;
    for (index, node) in nodes.iter().enumerate() {
        if index == 1 && rand::random_bool(0.8) {
            cluster.add_to_timeline(format_args!("{} stops first", nodes[0].name()));
            sleep(Duration::from_millis(rand::random_range(0..3000))).await;
            wait_for_confirmation(cluster).await;
            cluster.add_to_timeline("the other nodes stop");
        }
        let process = node.process.get().expect("all nodes start before the first step");
        node.was_told_to_stop.set(true);
        node.holds.update(|holds| holds + 1);
        inject(match step.action {
            Action::PowerLoss => Fault::PowerLoss(node.host),
            Action::Terminate => Fault::Terminate(process),
            _ => Fault::Kill(process),
        });
    }
    if damages_stopped_node {
        damage_disk(cluster, nodes[nodes.len() / 2]);
    }
    join_all(nodes.iter().rev().enumerate().map(async |(index, node)| {
        let down_ms = if index == 0 { step.for_ms } else { rand::random_range(0..=step.for_ms / 4) };
        sleep(Duration::from_millis(down_ms)).await;
        node.holds.update(|holds| holds - 1);
    }))
    .await;
}

/// Does the part of the damage that needs a running node. Returns whether another part follows when it has stopped.
async fn prepare_damage(cluster: &Cluster, node: &Node) -> bool {
    let damage = cluster.plan.storage.damage;
    if damage == Damage::UnreadableSectors && rand::random_bool(0.5) {
        damage_disk(cluster, node);
        sleep(Duration::from_millis(rand::random_range(0..8000))).await;
        return false;
    }
    if matches!(damage, Damage::RollbackWithinRun | Damage::RollbackAcrossRestart) {
        cluster.add_to_timeline(format_args!("a snapshot is taken of {}", node.name()));
        inject(Fault::SnapshotDisk(node.host));
        if damage == Damage::RollbackAcrossRestart {
            node.kill();
            sleep(Duration::from_secs(3)).await;
        }
        // A rollback is detected only if another node has heard of a later write, which takes up to a second.
        wait_for_confirmation(cluster).await;
        sleep(Duration::from_millis(rand::random_range(1500..3000))).await;
    }
    true
}

fn damage_disk(cluster: &Cluster, node: &Node) {
    let damage = cluster.plan.storage.damage;
    let store = if damage != Damage::FlippedBit || rand::random_bool(0.7) {
        "volume"
    } else {
        ["index", "catalog", "placement"][rand::random_range(0..3)]
    };
    let in_last_block = rand::random_bool(0.75);
    cluster.count(format!("step: Corrupt: {damage:?} in {store}"));
    let place = node.corrupt(store, damage, in_last_block).expect("the disk is accessible");
    cluster.add_to_timeline(format_args!("{damage:?}: {place}"));
}

/// A write is most at risk just after it has been confirmed.
async fn wait_for_confirmation(cluster: &Cluster) {
    let _ = timeout(Duration::from_secs(3), cluster.write_confirmed.notified()).await;
}
