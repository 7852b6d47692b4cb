//! Serves the buckets on the simulated network, carries out their faults, and checks each upload.

use std::rc::Rc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{join, join_all};
use futures::stream::FuturesUnordered;
use meridian_sim_hosts::control::{Exit, Fault, inject};
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::buckets::s3::Request;
use crate::buckets::{BUCKET_PORT, STREAMS_DIRECTORY};
use crate::cluster::{CLIENT_HOST, Cluster};
use crate::node::Node;
use crate::plan::FAULT_PERIOD_MS;
use crate::plan::tiering::{BucketFault, BucketStep, Operation};
use crate::violation::{Invariant, Violation};

const HANG_POLL_INTERVAL: Duration = Duration::from_millis(250);
const KEY_ROTATIONS: usize = 2;

/// Returns when a node uploads an invalid object.
pub async fn serve(cluster: &Cluster) -> Violation {
    if cluster.plan.tiering.is_none() {
        return std::future::pending().await;
    }
    let listener = TcpListener::bind((CLIENT_HOST, BUCKET_PORT)).await.expect("the port is free");
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(result) = connections.next() => if let Err(violation) = result {
                return violation;
            },
            accepted = listener.accept() => if let Ok((connection, peer)) = accepted {
                let node = cluster.nodes.iter().find(|node| node.host == peer.ip());
                connections.push(serve_connection(cluster, node.expect("only nodes use buckets"), connection));
            },
        }
    }
}

async fn serve_connection(cluster: &Cluster, node: &Node, connection: TcpStream) -> Result<(), Violation> {
    use BucketFault::*;
    let mut connection = BufReader::new(connection);
    while let Some(request) = Request::read(&mut connection).await {
        let Request { operation, paths, .. } = &request;
        check_upload(cluster, &request)?;
        let (fault, active) =
            cluster.buckets.strike(&request).map(|active| (active.fault, Rc::downgrade(&active))).unzip();
        let label =
            fault.map_or_else(|| format!("{operation:?}"), |fault| format!("{fault:?} {operation:?}"));
        cluster.count(format!("bucket: {label}"));
        cluster.log(format_args!("bucket: {label} {} by {}", paths.join(" "), node.name()));
        // A slow request lets a commit or a deletion overtake it.
        if rand::random_bool(0.05) {
            sleep(Duration::from_millis(rand::random_range(1..150))).await;
        }
        while fault == Some(Hang) && active.as_ref().is_some_and(|active| active.strong_count() > 0) {
            sleep(HANG_POLL_INTERVAL).await;
        }
        let mut response = match fault {
            Some(CrashBefore) => Vec::new(),
            Some(Throttle) if rand::random_bool(0.7) => request.error(503, "SlowDown"),
            Some(ExpireCredentials) => request.error(400, "ExpiredToken"),
            _ => request.apply(&mut cluster.buckets.objects.borrow_mut()),
        };
        match fault {
            Some(CorruptResponse) => *response.last_mut().expect("a response is not empty") ^= 1,
            Some(DropResponse) => response.truncate(rand::random_range(0..response.len())),
            _ => {}
        }
        let is_sent = connection.write_all(&response).await.is_ok();
        if fault == Some(CrashAfter) && rand::random_bool(0.5) {
            sleep(Duration::from_millis(rand::random_range(0..=cluster.plan.round_trip_ms))).await;
        }
        if fault.is_some_and(BucketFault::is_crash) {
            crash(cluster, node, &label);
        }
        if !is_sent || matches!(fault, Some(DropResponse | CrashBefore)) {
            break;
        }
    }
    Ok(())
}

fn crash(cluster: &Cluster, node: &Node, label: &str) {
    // The checkers of a surviving plan assume that no outage precedes the setting.
    let is_unprotected = cluster.surviving_since.get().is_none() && !cluster.was_survival_switched_off.get();
    if cluster.plan.survives && is_unprotected {
        return;
    }
    cluster.add_to_timeline(format_args!("{} stops: {label}", node.name()));
    cluster.count("bucket: node crashed");
    if cluster.plan.regions > 1 {
        cluster.possible_forced_failovers.update(|count| count + 1);
    }
    node.was_told_to_stop.set(true);
    if rand::random_bool(0.3) { inject(Fault::PowerLoss(node.host)) } else { node.kill() }
}

fn check_upload(cluster: &Cluster, request: &Request) -> Result<(), Violation> {
    let path = &request.paths[0];
    if request.operation != Operation::Put || !path.contains(STREAMS_DIRECTORY) {
        Ok(())
    } else if has_plaintext(&request.body) {
        Err(Invariant::BucketsHoldNoPlaintext.violated(format!("a part of {path} is not encrypted")))
    } else if cluster.buckets.objects.borrow().get(path).is_some_and(|object| *object != request.body) {
        Err(Invariant::ObjectsAreImmutable.violated(format!("{path} was overwritten with other bytes")))
    } else {
        Ok(())
    }
}

/// Finds the zeros of a small 64-bit number, which every batch and index has, or text. Ciphertext has either at one
/// position in 2^47.
fn has_plaintext(bytes: &[u8]) -> bool {
    bytes.windows(6).any(|window| window == [0; 6])
        || bytes.split(|byte| !byte.is_ascii()).any(|text| text.len() >= 48)
}

/// Runs the plan's bucket faults and key rotations, and returns when they have ended.
pub async fn run_faults(cluster: &Cluster) {
    let Some(options) = &cluster.plan.tiering else { return };
    let tenants = cluster.tenants().repeat(if options.rotates_keys { KEY_ROTATIONS } else { 0 });
    let rotations = join_all(tenants.into_iter().map(|tenant| rotate_key(cluster, tenant)));
    join(join_all(options.faults.iter().map(|step| run_fault(cluster, step))), rotations).await;
}

async fn run_fault(cluster: &Cluster, step: &BucketStep) {
    sleep(Duration::from_millis(step.at_ms)).await;
    cluster.add_to_timeline(step);
    let _fault = cluster.buckets.inject(
        step.fault,
        &format!("{}/", step.region),
        step.operation,
        step.skipped_requests,
    );
    sleep(Duration::from_millis(step.for_ms)).await;
}

async fn rotate_key(cluster: &Cluster, tenant: &str) {
    sleep(Duration::from_millis(rand::random_range(0..FAULT_PERIOD_MS))).await;
    let output =
        cluster.command(cluster.nodes[0].region, &format!("tenant rotate-key {tenant} --timeout 5s")).await;
    let outcome = if output.exit == Exit::Code(0) { "succeeded" } else { "failed" };
    cluster.add_to_timeline(format_args!("`tenant rotate-key {tenant}` {outcome}"));
    cluster.count(format!("tiering: rotation during the faults {outcome}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_a_number_or_text_within_ciphertext() {
        let noise: Vec<u8> = (0..=255_u8).map(|byte| byte.wrapping_mul(167)).collect();
        assert!(!has_plaintext(&noise));
        for plaintext in [&300_u64.to_be_bytes()[..], &[b'a'; 48]] {
            assert!(has_plaintext(&[&noise, plaintext, &noise].concat()));
        }
    }
}
