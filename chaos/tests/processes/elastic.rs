//! Grows a cluster from one region to five and shrinks it to two, under load and random kills. No event may be lost or
//! duplicated, no publisher may fail, and an invoice from before the changes must replay identically.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_chaos::{
    ClusterSetup, LoadGenerator, Seed, TestCluster, consume, numbered_events, print_uncaptured_line,
    wait_until,
};
use meridian_sdk::{Event, v1};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::metering::{BILLING_MONTH_AND_END, FakeClusterClock, MeteredCluster, STREAM};

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// Events per second of each publisher.
const EVENTS_PER_SEC: u32 = 50;
/// The regions that are added, with their numbers of nodes. The founding region `us` has three nodes.
const ADDED_REGIONS: [(&str, &str); 4] = [("eu", "3"), ("ap", "1"), ("sa", "1"), ("af", "1")];
/// The regions that are removed. They include the founding region.
const REMOVED_REGIONS: [&str; 3] = ["sa", "us", "af"];
const REMAINING_REGIONS: [&str; 2] = ["eu", "ap"];
/// Number of nodes that are killed during each step of a change.
const KILLS_PER_STEP: usize = 2;

/// Kills random nodes, one at a time, and restarts them.
fn kill_random_nodes(cluster: &mut TestCluster, rng: &mut StdRng) {
    for _ in 0..KILLS_PER_STEP {
        std::thread::sleep(Duration::from_millis(rng.random_range(0..1_500)));
        let nodes = cluster.node_names();
        let victim = &nodes[rng.random_range(0..nodes.len())];
        print_uncaptured_line(&format!("killing {victim}"));
        cluster.kill_with_sigkill(victim);
        cluster.spawn_node(victim);
        wait_until(&format!("{victim} has restarted"), WAIT_TIMEOUT, || {
            let is_removed = cluster.node_dir(victim).join("removed").exists();
            if is_removed || cluster.is_ready(victim) { Ok(()) } else { Err(cluster.log_tail(victim)) }
        });
    }
}

/// Starts a publisher in `region` whose events carry its name. If `eu` exists, the publisher moves there when its own
/// region is removed.
fn start_load(metered: &MeteredCluster, region: &str, publisher: &'static str) -> LoadGenerator {
    let events = numbered_events().enumerate().map(move |(index, (number, _))| {
        let value = format!(r#"{{"publisher":"{publisher}","event":{number}}}"#);
        (value.clone(), Event::new(value).with_key(format!("key-{}", index % 64)))
    });
    let endpoints = [region, "eu"].map(|region| metered.cluster.endpoints(region));
    let mut endpoints: Vec<Vec<String>> = endpoints.into_iter().filter(|nodes| !nodes.is_empty()).collect();
    endpoints.dedup();
    LoadGenerator::start_with_failover(&metered.runtime, endpoints, STREAM, EVENTS_PER_SEC, events)
}

fn add_region(cluster: &mut TestCluster, rng: &mut StdRng, region: &str, nodes: &str) {
    print_uncaptured_line(&format!("adding region {region}"));
    let command = cluster.spawn_dev_command(&["add-region", region, "--nodes", nodes, "--no-wait"]);
    kill_random_nodes(cluster, rng);
    let _ = command.finish(WAIT_TIMEOUT).assert_success();
    cluster.reload_regions();
    kill_random_nodes(cluster, rng);
}

fn wait_until_active(metered: &MeteredCluster, region: &str) {
    wait_until(&format!("{region} is active"), WAIT_TIMEOUT, || {
        let topology = metered.with_admin(region, async |admin| admin.topology().await);
        let regions = topology.map_err(|error| error.to_string())?.regions;
        let is_active =
            regions.iter().any(|row| row.name == region && row.state() == v1::RegionState::Active);
        if is_active { Ok(()) } else { Err(format!("{regions:?}")) }
    });
}

fn remove_region(cluster: &mut TestCluster, rng: &mut StdRng, region: &str) {
    print_uncaptured_line(&format!("removing region {region}"));
    let command = cluster.spawn_dev_command(&["remove-region", region, "--yes"]);
    kill_random_nodes(cluster, rng);
    let _ = command.finish(WAIT_TIMEOUT).assert_success();
    cluster.reload_regions();
}

#[test]
fn grows_to_five_regions_and_shrinks_to_two() {
    let mut rng = Seed::for_test("grows_to_five_regions_and_shrinks_to_two").rng();
    let (month, month_end) = BILLING_MONTH_AND_END;
    // Start far enough from the month's end for a slow machine.
    let mut clock = FakeClusterClock::starting_at(month_end - 900);
    let setup = ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None };
    let mut metered = MeteredCluster::start(clock.start_cluster(setup, 3));
    let mut first_load = start_load(&metered, "us", "first");
    first_load.wait_for_ack(&metered.runtime);
    clock.jump_to(month_end - 2);
    metered.wait_sealed("us", month_end.cast_unsigned() * 1000);
    metered.seal_invoices(month, false).expect("the finished month is sealed");
    let invoice = metered.verify_invoice("us", month);

    let mut loads = Vec::new();
    for (region, nodes) in ADDED_REGIONS {
        add_region(&mut metered.cluster, &mut rng, region, nodes);
        loads.push(start_load(&metered, region, region));
        wait_until_active(&metered, region);
    }
    // The first publisher started before there was a region to move to.
    loads.push(start_load(&metered, "us", "us"));
    let mut acked = first_load.finish(&metered.runtime);
    for region in REMOVED_REGIONS {
        remove_region(&mut metered.cluster, &mut rng, region);
        loads.iter_mut().for_each(|load| _ = load.wait_for_ack(&metered.runtime));
    }
    acked.extend(loads.into_iter().flat_map(|load| load.finish(&metered.runtime)));

    assert_eq!(metered.cluster.regions(), REMAINING_REGIONS);
    let report = metered.cluster.wait_converged(STREAM, WAIT_TIMEOUT);
    assert_eq!(report.common_event_count, acked.len() as u64);
    for region in REMAINING_REGIONS {
        let mut missing: BTreeSet<&str> = acked.iter().map(|event| event.value.as_str()).collect();
        consume(&metered.cluster, region, STREAM, WAIT_TIMEOUT, |row| {
            assert!(missing.remove(row.value.as_str()), "{region} has a duplicate or unknown event: {row:?}");
        });
        assert!(missing.is_empty(), "{region} lacks {} events, such as {:?}", missing.len(), missing.first());
        assert_eq!(metered.verify_invoice(region, month), invoice, "in {region}");
        // The removed regions do not hold up later invoices.
        metered.wait_sealed(region, clock.now_ms());
    }
}
