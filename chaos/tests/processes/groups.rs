//! Tests consumer groups under failures. Every event is handled, each redelivered event is marked as a possible
//! duplicate, and surviving members keep their partitions. Also tests that groups and queues keep working when their
//! stream is changed or recreated.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use meridian_chaos::{AckedEvent, ClusterSetup, LoadGenerator, TestCluster, wait_until};
use meridian_sdk::{Client, ClientOptions, Event, GroupOptions, GroupScope, StartFrom, WorkerOptions};
use meridian_types::{Partition, ShardNo, StreamId, TenantId, shard_of, shard_of_group};
use tokio::runtime::Runtime;

use crate::support::members::{GroupClient, HandledLog, new_runtime, partition_owners};

const STREAM: &str = "orders";
const PARTITION_COUNT: u32 = 4;
/// Events per second in each region.
const EVENTS_PER_SEC: u32 = 100;
const EVENTS_PER_PUBLISH: usize = 100;
const COMMIT_INTERVAL: Duration = Duration::from_millis(200);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn group_options() -> GroupOptions {
    GroupOptions::default().commit_every(COMMIT_INTERVAL)
}

/// Starts publishing events with unique values in a region.
fn start_load(
    runtime: &Runtime,
    cluster: &TestCluster,
    region: &str,
    label: &str,
    event_count: usize,
) -> LoadGenerator {
    let label = format!("{label} of {region}");
    let events = (0..event_count).map(move |number| {
        let value = format!("{label}, {number}");
        (value.clone(), Event::new(value).with_key(format!("key-{}", number % 64)))
    });
    LoadGenerator::start(runtime, cluster, region, STREAM, EVENTS_PER_SEC, events)
}

fn acked_values(acked: impl IntoIterator<Item = AckedEvent>) -> Vec<String> {
    acked.into_iter().map(|event| event.value).collect()
}

/// Returns the number of shards that a region writes.
fn shard_count(cluster: &TestCluster, region: &str) -> u16 {
    cluster.shards(region).iter().filter(|row| row.origin == region).count() as u16
}

/// Returns a group name that maps to the same shard as partition 0. A shard is mirrored in order, so a region that has
/// an event of partition 0 also has all of the group's earlier offset commits.
fn group_on_shard_of_partition_0(cluster: &TestCluster) -> String {
    let shards = shard_count(cluster, "us");
    let row: serde_json::Value =
        cluster.run_cli(&["stream", "get", STREAM, "--region", "us", "--json"]).assert_success().json();
    let stream = StreamId(row["id"].as_u64().expect("a stream has an id"));
    let target_shard: ShardNo = shard_of(stream, Partition(0), shards);
    let mut candidate_group_names = (0..).map(|number| format!("billing-{number}"));
    candidate_group_names
        .find(|name| shard_of_group(TenantId::DEFAULT, name, shards) == target_shard)
        .expect("some name maps to the shard")
}

/// Returns the end offset of partition 0 of origin us, as stored in `region`.
fn end_offset_in_region(cluster: &TestCluster, region: &str) -> u64 {
    cluster.verify(STREAM).1.lane_in_region(0, "us", region).end_offset.unwrap_or_default()
}

#[test]
fn global_group_fails_over_and_old_region_becomes_standby() {
    let runtime = new_runtime();
    let mut cluster = TestCluster::start(ClusterSetup::default());
    cluster.create_stream(STREAM, PARTITION_COUNT);
    let name = group_on_shard_of_partition_0(&cluster);
    let [us, eu] = ["us", "eu"].map(|region| {
        GroupClient::connect(&runtime, cluster.endpoints(region), region, (STREAM, name.as_str()))
    });
    let (handled, lost_partitions) = (HandledLog::default(), Arc::new(AtomicUsize::new(0)));
    let global_group_options = || {
        let lost_partitions = Arc::clone(&lost_partitions);
        group_options().scope(GroupScope::Global).session_timeout(Duration::from_secs(5)).on_lost(
            move |partitions| {
                lost_partitions.fetch_add(partitions.len(), Ordering::Relaxed);
            },
        )
    };
    let _active = [us.join(global_group_options(), &handled), us.join(global_group_options(), &handled)];
    eu.wait_until_group_listed();
    let _standby = eu.join(global_group_options(), &handled);

    // Events whose offset commit has reached eu must not be redelivered.
    let regions = cluster.regions();
    let load_generators: Vec<LoadGenerator> = regions
        .iter()
        .map(|region| start_load(&runtime, &cluster, region, "first", EVENTS_PER_PUBLISH))
        .collect();
    let first_load_values =
        acked_values(load_generators.into_iter().flat_map(|load| load.wait_until_all_acked(&runtime)));
    handled.wait_until_all_handled(&first_load_values);
    us.wait_committed();
    assert!(handled.events().iter().all(|row| row.handler_name == "us"), "one region is active");
    let committed_end = end_offset_in_region(&cluster, "us");
    let load_generators: Vec<LoadGenerator> =
        regions.iter().map(|region| start_load(&runtime, &cluster, region, "later", usize::MAX)).collect();
    wait_until("eu has what was committed", WAIT_TIMEOUT, || {
        let current_end = end_offset_in_region(&cluster, "eu");
        if current_end > committed_end {
            Ok(())
        } else {
            Err(format!("partition 0 ends at {current_end} in eu, and {committed_end} was before"))
        }
    });

    let handled_count_before_kill = handled.events().len();
    lost_partitions.store(0, Ordering::Relaxed);
    cluster.kill_with_sigkill("us");
    wait_until("the members in us know that they have nothing", WAIT_TIMEOUT, || {
        let lost_partitions = lost_partitions.load(Ordering::Relaxed);
        if lost_partitions >= PARTITION_COUNT as usize {
            Ok(())
        } else {
            Err(format!("{lost_partitions} partitions are lost"))
        }
    });
    let count_handled_by =
        |region: &str| handled.events().iter().filter(|row| row.handler_name == region).count();
    wait_until("eu takes over", WAIT_TIMEOUT, || {
        if count_handled_by("eu") > 0 { Ok(()) } else { Err("nothing is handled".to_owned()) }
    });

    let handled_in_us_region = count_handled_by("us");
    cluster.start_node("us");
    us.wait_for_group("us stands by", |group| group.active_region == "eu");
    let later_values = acked_values(load_generators.into_iter().flat_map(|load| load.finish(&runtime)));
    handled.wait_until_all_handled(&later_values);
    assert_eq!(count_handled_by("us"), handled_in_us_region, "us took events again");
    let first_load_values: BTreeSet<&String> = first_load_values.iter().collect();
    let redelivered = handled
        .events()
        .into_iter()
        .skip(handled_count_before_kill)
        .find(|row| first_load_values.contains(&row.value));
    assert!(redelivered.is_none(), "it was committed, and eu knew: {redelivered:?}");
    handled.assert_duplicates_marked();
}

#[test]
fn members_keep_partitions_when_coordinator_dies() {
    let runtime = new_runtime();
    let mut cluster = TestCluster::start_with_node_count(
        ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None },
        3,
    );
    cluster.create_stream(STREAM, PARTITION_COUNT);
    let (name, handled) = ("billing", HandledLog::default());
    let group = GroupClient::connect(&runtime, cluster.endpoints("us"), "us", (STREAM, name));
    let members = [group.join(group_options(), &handled), group.join(group_options(), &handled)];
    let balanced_group = group.wait_for_group("both have their share", |group| {
        group.members.len() == 2
            && group.members.iter().all(|member| member.partitions == PARTITION_COUNT / 2)
    });
    let mut load = start_load(&runtime, &cluster, "us", "one", usize::MAX);
    load.wait_for_ack(&runtime);

    let shard_number = shard_of_group(TenantId::DEFAULT, name, shard_count(&cluster, "us")).0;
    let rows = cluster.wait_for_stable_shards("us");
    let row = rows.iter().find(|row| row.origin == "us" && row.shard_number == u32::from(shard_number));
    let leader = row.and_then(|row| row.leader).expect("a settled shard has a leader");
    cluster.kill_with_sigkill(&cluster.node_name(leader));
    for _ in 0..2 {
        load.wait_for_ack(&runtime);
    }
    let published_values = acked_values(load.finish(&runtime));
    handled.wait_until_all_handled(&published_values);
    let group_after_kill = group.wait_committed();
    assert_eq!(
        partition_owners(&group_after_kill),
        partition_owners(&balanced_group),
        "everybody keeps what it has"
    );
    handled.assert_handled_exactly_once(&published_values);
    for member in members {
        member.leave(&runtime);
    }
}

#[test]
fn groups_follow_added_partitions_and_recreated_stream() {
    let runtime = new_runtime();
    let cluster = TestCluster::start(ClusterSetup {
        regions: &["us", "eu"],
        wan_rtts: "us-eu=10ms",
        edit_settings: None,
    });
    cluster.create_stream(STREAM, 2);
    let (mut groups, mut members, mut handled) = (Vec::new(), Vec::new(), Vec::new());
    for region in ["us", "eu"] {
        let new_client =
            |name| GroupClient::connect(&runtime, cluster.endpoints(region), region, (STREAM, name));
        let (group, queue) = (new_client("search"), new_client("mails"));
        let (handled_by_group, handled_by_queue) = (HandledLog::default(), HandledLog::default());
        members.extend([
            group.join(group_options(), &handled_by_group),
            group.join(group_options(), &handled_by_group),
        ]);
        members.push(
            queue.spawn_worker(region, WorkerOptions::default(), &handled_by_queue, |_| async { Ok(()) }),
        );
        handled.extend([handled_by_group, handled_by_queue]);
        groups.push(group);
    }
    let mut published_values = Vec::new();
    let mut publish_and_await_handling = |label: &str| {
        groups.iter().for_each(|group| published_values.extend(group.publish(label, EVENTS_PER_PUBLISH)));
        handled.iter().for_each(|handled| handled.wait_until_all_handled(&published_values));
    };
    publish_and_await_handling("two partitions");
    let _ = cluster
        .run_cli(&["stream", "update", STREAM, "--partitions", "6", "--region", "us"])
        .assert_success();
    publish_and_await_handling("six partitions");
    let _ = cluster.run_cli(&["stream", "delete", STREAM, "--yes", "--region", "us"]).assert_success();
    cluster.create_stream(STREAM, PARTITION_COUNT);
    publish_and_await_handling("made anew");
    for handled_events in &handled {
        handled_events.assert_handled_exactly_once(&published_values);
    }
    for member in members {
        member.leave(&runtime);
    }
}

#[test]
fn every_node_lists_group_changes_immediately() {
    let runtime = new_runtime();
    let cluster = TestCluster::start_with_node_count(
        ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None },
        3,
    );
    cluster.create_stream(STREAM, 1);
    runtime.block_on(async {
        for endpoint in cluster.endpoints("us") {
            let admin =
                Client::connect(vec![endpoint], ClientOptions::default()).expect("an endpoint").admin();
            let group_count =
                async || admin.list_groups(Some(STREAM)).await.expect("the groups can be listed").len();
            // Use ten group names, so that the groups spread over several shards and their leaders.
            for name in (0..10).map(|number| format!("billing-{number}")) {
                admin
                    .create_group(STREAM, &name, StartFrom::Start, None)
                    .await
                    .expect("the group is created");
                assert_eq!(group_count().await, 1, "{name} was created");
                admin.delete_group(STREAM, &name).await.expect("the group is deleted");
                assert_eq!(group_count().await, 0, "{name} was deleted");
            }
        }
    });
}
