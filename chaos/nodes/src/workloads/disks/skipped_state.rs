//! Lets the first region discard replaced group state that the second has not mirrored, and stops it while the second
//! catches up. A failover must not continue from that incomplete copy.

use meridian_sdk::Event;
use meridian_sim_hosts::control::Exit;
use serde_json::Value;
use tokio::time::sleep;

use super::{ERASURE_TIME, SETTLING_TIME, operate};
use crate::context::Context;
use crate::node::Node;
use crate::violation::Invariant::*;
use crate::violation::Violation;

/// Has `--survive region`, unlike the workloads' tenant.
const SURVIVING_TENANT: &str = "survivor";
const STREAM: &str = "skipped";
/// Even one shard's share of these events exceeds what the limited link carries before the origin stops.
const BACKLOG_EVENTS: usize = 64;
const BACKLOG_EVENT_BYTES: usize = 32 << 10;
const REFUSAL: &str = "has an incomplete copy";

pub async fn run(context: &Context) -> Result<(), Violation> {
    let (cluster, tenant) = (&context.cluster, context.tenant);
    let [origin, lagging, third] = &cluster.nodes[..] else { unreachable!("the plan has three nodes") };
    let (from, to) = (origin.region, lagging.region);
    origin.stop_holding_for_regions().expect("the configuration is rewritten");
    origin.kill();
    let readers =
        [("group", "covered", SURVIVING_TENANT), ("group", "readers", tenant), ("queue", "workers", tenant)];
    for args in [
        format!("tenant create {SURVIVING_TENANT} --survive region --home {from} --prefer-regions {to}"),
        format!("stream create {STREAM} --partitions 1 --tenant {SURVIVING_TENANT}"),
        // Partitions are hashed to shards, and each shard needs a backlog.
        format!("stream create {STREAM} --partitions 32 --tenant {tenant}"),
    ] {
        operate(context, Progress, &args).await?;
    }
    for (kind, name, tenant) in readers {
        operate(
            context,
            Progress,
            &format!("{kind} create {STREAM} {name} --scope global --tenant {tenant}"),
        )
        .await?;
        publish(context, tenant, 1).await?;
    }
    sleep(SETTLING_TIME).await;

    operate(context, Progress, &format!("link pause {from} {to}")).await?;
    let resets = readers
        .map(|(kind, name, tenant)| format!("{kind} reset {STREAM} {name} --to end --tenant {tenant}"));
    for args in &resets {
        operate(context, Progress, args).await?;
    }
    let confirmed = covered_cursor(context, from).await.map_err(|error| Progress.violated(error))?;
    // The lagging region would otherwise find the discarded frames in the third one.
    stop(third);
    publish(context, tenant, BACKLOG_EVENTS).await?;
    for args in &resets {
        // The surviving tenant cannot confirm this, but its rows replace the confirmed ones.
        cluster.command(from, &format!("{args} --timeout 2s")).await;
    }
    sleep(ERASURE_TIME).await;
    // The origin still has the discarded frames in memory.
    origin.kill();
    operate(context, Progress, &format!("link set {from} {to} --limit 16KiB")).await?;
    operate(context, Progress, &format!("link resume {from} {to}")).await?;
    sleep(2 * SETTLING_TIME).await;

    cluster.add_to_timeline(format_args!("{from} stops while {to} catches up"));
    stop(origin);
    third.holds.update(|holds| holds - 1);
    sleep(2 * SETTLING_TIME).await;
    let args = format!("region failover {from} --to {to} --force");
    if cluster.command(third.region, &format!("{args} --dry-run")).await.stdout.contains(REFUSAL) {
        context.count("skipped state: dry run refused");
    }
    cluster.add_to_timeline(cluster.command(to, &args).await.describe(&args));
    let check =
        |cursor: Value| match cursor == confirmed {
            true => Ok(()),
            false => Err(ConfirmedCommitsSurvive
                .violated(format!("a group was reset to {confirmed}, but is at {cursor}"))),
        };
    if let Ok(cursor) = covered_cursor(context, to).await {
        check(cursor)?;
    }
    for (kind, name, tenant) in readers {
        let args = format!("{kind} show {STREAM} {name} --tenant {tenant} --timeout 2s");
        if cluster.command(to, &args).await.stderr.contains(REFUSAL) {
            context.count(&format!("skipped state: {kind} {name} refused"));
        }
    }

    // Each remedy that the refusal names must work.
    let remedy = cluster.plan.seed % 3;
    if remedy == 2 {
        let removal = cluster.command(to, &format!("region remove {from} --force --yes")).await;
        let is_reported = removal.stderr.contains(&format!("region {to} will use its incomplete copy"));
        removal.require_success()?;
        while covered_cursor(context, to).await.is_err() {}
        context.count(match is_reported {
            true => "skipped state: reported by the removal",
            false => "skipped state: removed without an incomplete copy",
        });
        return Ok(());
    }
    if remedy == 1 {
        let args = format!("tenant update {SURVIVING_TENANT} --home {}", third.region);
        cluster.command(to, &args).await.require_success()?;
        match covered_cursor(context, to).await {
            Ok(cursor) => {
                context.count("skipped state: resolved by another region");
                return check(cursor);
            }
            // If a purge has interrupted the backlog, the third region has skipped frames too.
            Err(error) if error.contains(REFUSAL) => {}
            Err(error) => return Err(Progress.violated(error)),
        }
    }
    origin.holds.update(|holds| holds - 1);
    operate(context, Progress, &format!("link set {from} {to} --limit none")).await?;
    loop {
        if let Ok(cursor) = covered_cursor(context, to).await {
            context.count("skipped state: resolved by catching up");
            return check(cursor);
        }
    }
}

fn stop(node: &Node) {
    node.holds.update(|holds| holds + 1);
    node.kill();
}

/// Publishes incompressible events to random partitions in the first region.
async fn publish(context: &Context, tenant: &str, count: usize) -> Result<(), Violation> {
    let client = context.cluster.client(context.regions()[0], tenant, None);
    let events = (0..count).map(|number| {
        let value: Vec<u8> = rand::random_iter().take(BACKLOG_EVENT_BYTES).collect();
        Event::new(value).with_key(number.to_string())
    });
    super::publish(client, STREAM, events).await
}

/// Returns the position of the surviving tenant's group, or the description of the failed command.
async fn covered_cursor(context: &Context, region: &str) -> Result<Value, String> {
    let args = format!("group show {STREAM} covered --tenant {SURVIVING_TENANT} --json --timeout 10s");
    let output = context.cluster.command(region, &args).await;
    let group = serde_json::from_str::<Value>(&output.stdout).ok().filter(|_| output.exit == Exit::Code(0));
    group.and_then(|group| group.get("cursor").cloned()).ok_or_else(|| output.describe(&args))
}
