//! Tests consumer groups under failures. Every event is handled, only marked events are redelivered, and surviving
//! members keep their partitions. Groups and queues also follow a stream that is changed or recreated.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use meridian_chaos::{Acked, Load, Setup, World, until};
use meridian_sdk::{Client, ClientOptions, Event, GroupOptions, GroupScope, StartFrom, WorkerOptions};
use meridian_types::{Partition, ShardNo, StreamId, TenantId, shard_of, shard_of_group};
use tokio::runtime::Runtime;

use crate::support::members::{Group, Handled, owners, runtime};

const STREAM: &str = "orders";
const PARTITIONS: u32 = 4;
/// Events per second in each region.
const RATE: u32 = 100;
const SOME: usize = 100;
const COMMIT_EVERY: Duration = Duration::from_millis(200);
const WITHIN: Duration = Duration::from_secs(60);

fn options() -> GroupOptions {
    GroupOptions::default().commit_every(COMMIT_EVERY)
}

/// Starts publishing events with unique values in a region.
fn load(runtime: &Runtime, world: &World, region: &str, what: &str, count: usize) -> Load {
    let what = format!("{what} of {region}");
    let events = (0..count).map(move |number| {
        let value = format!("{what}, {number}");
        (value.clone(), Event::new(value).with_key(format!("key-{}", number % 64)))
    });
    Load::start(runtime, world, region, STREAM, RATE, events)
}

fn values(acked: impl IntoIterator<Item = Acked>) -> Vec<String> {
    acked.into_iter().map(|event| event.value).collect()
}

/// Returns the number of shards that a region writes.
fn shards(world: &World, region: &str) -> u16 {
    world.shards(region).iter().filter(|row| row.origin == region).count() as u16
}

/// Returns a group name that maps to the same shard as partition 0. A region that has a later event of that partition
/// therefore has all earlier commits.
fn group_beside_partition_0(world: &World) -> String {
    let shards = shards(world, "us");
    let row: serde_json::Value =
        world.cli(&["stream", "get", STREAM, "--region", "us", "--json"]).ok().json();
    let stream = StreamId(row["id"].as_u64().expect("a stream has an id"));
    let wanted: ShardNo = shard_of(stream, Partition(0), shards);
    let mut names = (0..).map(|number| format!("billing-{number}"));
    names.find(|name| shard_of_group(TenantId::DEFAULT, name, shards) == wanted).expect("some name maps to the shard")
}

/// Returns the end offset of partition 0 of origin us, as stored in `region`.
fn end_in(world: &World, region: &str) -> u64 {
    world.verify(STREAM).1.copy(0, "us", region).end.unwrap_or_default()
}

#[test]
fn another_region_goes_on_for_a_lost_one_which_stands_by_when_it_is_back() {
    let runtime = runtime();
    let mut world = World::start(Setup::default());
    world.create_stream(STREAM, PARTITIONS);
    let name = group_beside_partition_0(&world);
    let [us, eu] = ["us", "eu"]
        .map(|region| Group::of(&runtime, world.endpoints(region), region, (STREAM, name.as_str())));
    let (handled, lost) = (Handled::default(), Arc::new(AtomicUsize::new(0)));
    let global = || {
        let lost = Arc::clone(&lost);
        options().scope(GroupScope::Global).session_timeout(Duration::from_secs(5)).on_lost(
            move |partitions| {
                lost.fetch_add(partitions.len(), Ordering::Relaxed);
            },
        )
    };
    let _active = [us.join(global(), &handled), us.join(global(), &handled)];
    eu.until_listed();
    let _stands_by = eu.join(global(), &handled);

    // Events whose commit has reached eu must not be redelivered.
    let regions = world.regions();
    let loads: Vec<Load> =
        regions.iter().map(|region| load(&runtime, &world, region, "first", SOME)).collect();
    let first = values(loads.into_iter().flat_map(|load| load.finish_all(&runtime)));
    handled.until_all(&first);
    us.until_committed();
    assert!(handled.rows().iter().all(|row| row.by == "us"), "one region is active");
    let end = end_in(&world, "us");
    let loads: Vec<Load> =
        regions.iter().map(|region| load(&runtime, &world, region, "later", usize::MAX)).collect();
    until("eu has what was committed", WITHIN, || {
        let now = end_in(&world, "eu");
        if now > end { Ok(()) } else { Err(format!("partition 0 ends at {now} in eu, and {end} was before")) }
    });

    let before = handled.rows().len();
    lost.store(0, Ordering::Relaxed);
    world.kill9("us");
    until("the members in us know that they have nothing", WITHIN, || {
        let lost = lost.load(Ordering::Relaxed);
        if lost >= PARTITIONS as usize { Ok(()) } else { Err(format!("{lost} partitions are lost")) }
    });
    let by = |region: &str| handled.rows().iter().filter(|row| row.by == region).count();
    until("eu goes on", WITHIN, || if by("eu") > 0 { Ok(()) } else { Err("nothing is handled".to_owned()) });

    let by_us = by("us");
    world.start_again("us");
    us.until("us stands by", |group| group.active_region == "eu");
    let later = values(loads.into_iter().flat_map(|load| load.finish(&runtime)));
    handled.until_all(&later);
    assert_eq!(by("us"), by_us, "us took events again");
    let first: BTreeSet<&String> = first.iter().collect();
    let again = handled.rows().into_iter().skip(before).find(|row| first.contains(&row.value));
    assert!(again.is_none(), "it was committed, and eu knew: {again:?}");
    handled.only_marked_came_twice();
}

#[test]
fn members_keep_their_partitions_when_their_coordinator_dies() {
    let runtime = runtime();
    let mut world = World::start_with(Setup { regions: &["us"], wan: "", settings: None }, 3);
    world.create_stream(STREAM, PARTITIONS);
    let (name, handled) = ("billing", Handled::default());
    let group = Group::of(&runtime, world.endpoints("us"), "us", (STREAM, name));
    let members = [group.join(options(), &handled), group.join(options(), &handled)];
    let shared = group.until("both have their share", |group| {
        group.members.len() == 2 && group.members.iter().all(|member| member.partitions == PARTITIONS / 2)
    });
    let mut load = load(&runtime, &world, "us", "one", usize::MAX);
    load.next_answer(&runtime);

    let number = shard_of_group(TenantId::DEFAULT, name, shards(&world, "us")).0;
    let rows = world.settled_shards("us");
    let row = rows.iter().find(|row| row.origin == "us" && row.number == u32::from(number));
    let leader = row.and_then(|row| row.leader).expect("a settled shard has a leader");
    world.kill9(&world.name_of(leader));
    for _ in 0..2 {
        load.next_answer(&runtime);
    }
    let published = values(load.finish(&runtime));
    handled.until_all(&published);
    let after = group.until_committed();
    assert_eq!(owners(&after), owners(&shared), "everybody keeps what it has");
    handled.is_exactly(&published);
    for member in members {
        member.leave(&runtime);
    }
}

#[test]
fn each_region_handles_all_events_also_of_a_stream_that_grows_and_of_one_made_anew() {
    let runtime = runtime();
    let world = World::start(Setup { regions: &["us", "eu"], wan: "us-eu=10ms", settings: None });
    world.create_stream(STREAM, 2);
    let (mut groups, mut members, mut handled) = (Vec::new(), Vec::new(), Vec::new());
    for region in ["us", "eu"] {
        let of = |name| Group::of(&runtime, world.endpoints(region), region, (STREAM, name));
        let (group, queue) = (of("search"), of("mails"));
        let (by_group, by_queue) = (Handled::default(), Handled::default());
        members.extend([group.join(options(), &by_group), group.join(options(), &by_group)]);
        members.push(queue.work(region, WorkerOptions::default(), &by_queue, |_| async { Ok(()) }));
        handled.extend([by_group, by_queue]);
        groups.push(group);
    }
    let mut published = Vec::new();
    let mut publish = |what: &str| {
        groups.iter().for_each(|group| published.extend(group.publish(what, SOME)));
        handled.iter().for_each(|handled| handled.until_all(&published));
    };
    publish("two partitions");
    let _ = world.cli(&["stream", "update", STREAM, "--partitions", "6", "--region", "us"]).ok();
    publish("six partitions");
    let _ = world.cli(&["stream", "delete", STREAM, "--yes", "--region", "us"]).ok();
    world.create_stream(STREAM, PARTITIONS);
    publish("made anew");
    for handled in &handled {
        handled.is_exactly(&published);
    }
    for member in members {
        member.leave(&runtime);
    }
}

#[test]
fn every_node_lists_a_group_once_it_is_created_and_not_after_it_is_deleted() {
    let runtime = runtime();
    let world = World::start_with(Setup { regions: &["us"], wan: "", settings: None }, 3);
    world.create_stream(STREAM, 1);
    runtime.block_on(async {
        for endpoint in world.endpoints("us") {
            let admin =
                Client::connect(vec![endpoint], ClientOptions::default()).expect("an endpoint").admin();
            let listed = async || admin.list_groups(Some(STREAM)).await.expect("the groups can be listed").len();
            // The names spread the groups over the shards, and so over their leaders.
            for name in (0..10).map(|number| format!("billing-{number}")) {
                admin.create_group(STREAM, &name, StartFrom::Start, None).await.expect("the group is created");
                assert_eq!(listed().await, 1, "{name} was created");
                admin.delete_group(STREAM, &name).await.expect("the group is deleted");
                assert_eq!(listed().await, 0, "{name} was deleted");
            }
        }
    });
}
