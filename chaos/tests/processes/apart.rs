//! Tests consumer groups and work queues under faults that need an isolated network or fake clocks: partitions between
//! running regions, and clock jumps.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use meridian_chaos::{say, until};
use meridian_chaos_live::or_skip;
use meridian_chaos_live::world::{DiskKind, Plan, World, client_runtime};
use meridian_sdk::{GroupOptions, GroupScope, Job, JobError, WorkerOptions, v1};
use meridian_types::Cursor;
use tokio::runtime::Runtime;

use crate::support::members::{Group, Handled, owners};

const STREAM: &str = "orders";
const PARTITIONS: u32 = 4;
const SOME: usize = 50;
const WITHIN: Duration = Duration::from_secs(60);
const STAYS: Duration = Duration::from_secs(15);
/// Tolerance when comparing a node's clock with the expected time.
const ABOUT_MS: u64 = 60_000;
const HOUR: u64 = 3600;
/// Longer than the test, but shorter than the clock jump.
const LONG: Duration = Duration::from_secs(600);

/// Returns a plan for two regions with one node each.
fn two() -> Plan {
    Plan::quorum(1, DiskKind::Plain)
}

/// Starts a cluster with a stream, and a client runtime. Returns `None` if this machine cannot run the test.
fn start(test: &str, plan: &Plan) -> Option<(World, Runtime)> {
    let world = or_skip(test, World::start(plan))?;
    let (partitions, endpoint) = (PARTITIONS.to_string(), world.endpoint(0));
    let create = ["stream", "create", STREAM, "--partitions", &partitions, "--endpoint", &endpoint];
    let created = world.operate(&create).expect("the command runs");
    assert!(created.done && !created.text.contains("not yet confirmed"), "{}", created.text);
    Some((world, client_runtime().expect("a runtime")))
}

fn options() -> GroupOptions {
    GroupOptions::default().commit_every(Duration::from_millis(200))
}

fn place(group: &v1::Group) -> Cursor {
    Cursor::from_bytes(&group.cursor).expect("the group's cursor is valid")
}

#[test]
fn regions_that_are_cut_off_from_each_other_both_work_until_one_stands_by() {
    let Some((world, runtime)) = start("groups of regions that are cut off", &two()) else { return };
    let of = |number, region| Group::of(&runtime, world.endpoints(number), region, (STREAM, "billing"));
    let (us, eu) = (of(1, "us"), of(2, "eu"));
    let (by_us, by_eu) = (Handled::default(), Handled::default());
    let has = Arc::new(AtomicUsize::new(0));
    let (more, fewer) = (Arc::clone(&has), Arc::clone(&has));
    let global = options().scope(GroupScope::Global);
    let counted = global.clone().on_assigned(move |partitions| {
        more.fetch_add(partitions.len(), Ordering::Relaxed);
    });
    let counted = counted.on_lost(move |partitions| {
        fewer.fetch_sub(partitions.len(), Ordering::Relaxed);
    });
    let _active = us.join(counted, &by_us);
    eu.until_listed();
    let _stands_by = eu.join(global, &by_eu);
    let publish = |what: &str| (us.publish(what, SOME), eu.publish(what, SOME));
    let (of_us, of_eu) = publish("before");
    let mut known_to_us = [of_us, of_eu].concat();
    by_us.until_all(&known_to_us);

    world.relay.change_all(|profile| profile.up = false);
    let cut = Instant::now();
    eu.until("eu goes on", |group| group.active_region == "eu");
    say(&format!("apart: eu goes on {:.1?} after it was cut off", cut.elapsed()));
    let (of_us, of_eu) = publish("meanwhile");
    by_us.until_all(&of_us);
    by_eu.until_all(&of_eu);
    let before = place(&eu.until_committed());

    world.relay.change_all(|profile| profile.up = true);
    us.until("us stands by", |group| group.active_region == "eu");
    until("the member in us knows that it has nothing", WITHIN, || match has.load(Ordering::Relaxed) {
        0 => Ok(()),
        has => Err(format!("it has {has} partitions")),
    });
    let now = eu.until("eu has the group still", |group| group.active_region == "eu");
    assert!(place(&now).has_reached(&before), "eu went back: {now:?}");
    by_eu.until_all(&of_us);
    known_to_us.extend(of_us);
    // Until us learns which region is active, it may receive events that eu has already handled.
    for (rows, known_before) in [(by_eu.rows(), known_to_us), (by_us.rows(), of_eu)] {
        let unmarked = rows.iter().find(|row| !row.may_be_repeated && known_before.contains(&row.value));
        assert!(unmarked.is_none(), "the other region has handled it before: {unmarked:?}");
    }

    let (of_us, of_eu) = publish("after");
    let last = [of_us, of_eu].concat();
    by_eu.until_all(&last);
    let twice = by_us.rows().into_iter().find(|row| last.contains(&row.value));
    assert!(twice.is_none(), "us is to stand by: {twice:?}");
}

#[test]
fn a_group_stays_in_its_region_while_a_third_one_reaches_both() {
    let Some((world, runtime)) = start("groups around a link that is cut", &Plan::default()) else { return };
    let of = |number, region| Group::of(&runtime, world.endpoints(number), region, (STREAM, "billing"));
    let (us, eu) = (of(1, "us"), of(2, "eu"));
    let (by_us, by_eu) = (Handled::default(), Handled::default());
    let global = options().scope(GroupScope::Global);
    let _active = us.join(global.clone(), &by_us);
    let _stands_by = eu.join(global, &by_eu);
    let publish = |what: &str| [us.publish(what, SOME), eu.publish(what, SOME)].concat();
    let mut published = publish("before");
    by_us.until_all(&published);

    for (from, to) in [(1, 2), (2, 1)] {
        world.relay.change(from, to, |profile| profile.up = false);
    }
    let cut = Instant::now();
    published.extend(publish("meanwhile"));
    by_us.until_all(&published);
    // Wait for several times the failover timeout.
    std::thread::sleep(STAYS.saturating_sub(cut.elapsed()));
    by_us.is_exactly(&published);
    assert!(by_eu.rows().is_empty(), "eu has had the group: {:?}", by_eu.rows());
}

/// Handles a job. The first attempt hangs for `long` events, and requests a long retry delay for `fails` events.
fn work(job: &Job) -> impl Future<Output = Result<(), JobError>> + use<> {
    let says =
        |what: &[u8]| job.tries == 1 && job.value.as_ref().is_some_and(|value| value.starts_with(what));
    let (is_long, fails) = (says(b"long"), says(b"fails"));
    async move {
        if is_long {
            std::future::pending::<()>().await;
        }
        if fails { Err(JobError::retry("not now").after(LONG)) } else { Ok(()) }
    }
}

#[test]
fn a_clock_that_jumps_ends_no_session_no_lease_and_no_delay_while_the_node_runs() {
    let plan = Plan { clocks: true, ..two() };
    let Some((mut world, runtime)) = start("groups under a clock that jumps", &plan) else { return };
    let of = |name| Group::of(&runtime, world.endpoints(1), "us", (STREAM, name));
    let (group, queue) = (of("billing"), of("mails"));
    let (by_group, by_queue) = (Handled::default(), Handled::default());
    let members = [group.join(options(), &by_group), group.join(options(), &by_group)];
    let _worker = queue.work("worker", WorkerOptions::default().lease(LONG), &by_queue, work);
    let shared = group.until("both have their share", |group| {
        group.members.len() == 2 && group.members.iter().all(|member| member.partitions == PARTITIONS / 2)
    });
    let unfinished = [group.publish("long", 1), group.publish("fails", 1)].concat();
    queue.until("one is leased, and one delayed", |queue| {
        queue.queue_counts.as_ref().is_some_and(|counts| (counts.leased, counts.delayed) == (1, 1))
    });

    let mut published = unfinished.clone();
    for ahead in [HOUR, 0] {
        set_clock(&world, &group, ahead);
        published.extend(group.publish(&format!("{ahead} s ahead"), SOME));
        by_group.until_all(&published);
        // Any redelivered jobs would arrive before the new ones.
        by_queue.until_all(&published);
    }
    by_group.is_exactly(&published);
    by_queue.is_exactly(&published);
    let after = group.until_committed();
    assert_eq!(
        (after.generation, owners(&after)),
        (shared.generation, owners(&shared)),
        "nobody was given up"
    );
    for member in members {
        member.leave(&runtime);
    }

    // A restarted process can measure elapsed time only by the wall clock.
    world.kill(&[0]).expect("the node can be killed");
    world.node(0).clock().and_then(|clock| clock.step(HOUR as i64)).expect("the node has a fake clock");
    world.launch(0).expect("the node starts");
    world.wait_ready(0).expect("the node becomes ready");
    until("both are tried again", WITHIN, || {
        let rows = by_queue.rows();
        let again: Vec<&String> =
            rows.iter().filter(|row| row.may_be_repeated).map(|row| &row.value).collect();
        if unfinished.iter().all(|value| again.contains(&value)) { Ok(()) } else { Err(format!("{again:?}")) }
    });
}

/// Sets the clock of the node in us `ahead` seconds ahead, and waits until the node uses it.
fn set_clock(world: &World, us: &Group<'_>, ahead: u64) {
    world.node(0).clock().and_then(|clock| clock.step(ahead as i64)).expect("the node has a fake clock");
    until("the node lives by its clock", WITHIN, || {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the system clock is after 1970");
        let (wanted, shown) = (now.as_millis() as u64 + ahead * 1000, us.clock_ms());
        if shown.abs_diff(wanted) < ABOUT_MS { Ok(()) } else { Err(format!("{shown}, not {wanted}")) }
    });
}
