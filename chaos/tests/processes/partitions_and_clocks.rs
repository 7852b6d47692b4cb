//! Tests consumer groups and work queues under faults that need an isolated network or fake clocks: partitions between
//! running regions, and clock jumps.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use meridian_chaos::{print_uncaptured_line, wait_until};
use meridian_chaos_live::cluster::{ClusterSpec, DiskKind, LiveCluster, client_runtime};
use meridian_chaos_live::unwrap_or_skip;
use meridian_sdk::{GroupOptions, GroupScope, Job, JobError, WorkerOptions, v1};
use meridian_types::Cursor;
use tokio::runtime::Runtime;

use crate::support::members::{GroupClient, HandledLog, partition_owners};

const STREAM: &str = "orders";
const PARTITIONS: u32 = 4;
const EVENTS_PER_BATCH: usize = 50;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const NO_FAILOVER_OBSERVATION_TIME: Duration = Duration::from_secs(15);
/// Tolerance when comparing a node's clock with the expected time.
const CLOCK_TOLERANCE_MS: u64 = 60_000;
const HOUR_SECS: u64 = 3600;
/// Duration of job leases and retry delays: longer than the test, but shorter than the simulated clock jump.
const LEASE_AND_RETRY_DURATION: Duration = Duration::from_secs(600);

/// Returns the specification of a cluster with two regions of one node each.
fn two_region_spec() -> ClusterSpec {
    ClusterSpec::replicated_region_with_mirror(1, DiskKind::Plain)
}

/// Starts a cluster with a stream, and a client runtime. Returns `None` if this machine cannot run the test.
fn start_cluster(test_name: &str, spec: &ClusterSpec) -> Option<(LiveCluster, Runtime)> {
    let cluster = unwrap_or_skip(test_name, LiveCluster::start(spec))?;
    let (partitions, endpoint) = (PARTITIONS.to_string(), cluster.endpoint(0));
    let create_args = ["stream", "create", STREAM, "--partitions", &partitions, "--endpoint", &endpoint];
    let create_output = cluster.run_cli(&create_args).expect("the command runs");
    assert!(
        create_output.success && !create_output.stdout_and_stderr.contains("not yet confirmed"),
        "{}",
        create_output.stdout_and_stderr
    );
    Some((cluster, client_runtime().expect("a runtime")))
}

fn group_options() -> GroupOptions {
    GroupOptions::default().commit_every(Duration::from_millis(200))
}

fn group_cursor(group: &v1::Group) -> Cursor {
    Cursor::from_bytes(&group.cursor).expect("the group's cursor is valid")
}

#[test]
fn global_group_runs_in_both_regions_until_wan_heals() {
    let Some((cluster, runtime)) =
        start_cluster("global_group_runs_in_both_regions_until_wan_heals", &two_region_spec())
    else {
        return;
    };
    let connect_client = |region_number, region| {
        GroupClient::connect(&runtime, cluster.endpoints(region_number), region, (STREAM, "billing"))
    };
    let (us, eu) = (connect_client(1, "us"), connect_client(2, "eu"));
    let (handled_in_us, handled_in_eu) = (HandledLog::default(), HandledLog::default());
    let assigned_count = Arc::new(AtomicUsize::new(0));
    let (on_assign, on_loss) = (Arc::clone(&assigned_count), Arc::clone(&assigned_count));
    let global_options = group_options().scope(GroupScope::Global);
    let partition_counting_options = global_options.clone().on_assigned(move |partitions| {
        on_assign.fetch_add(partitions.len(), Ordering::Relaxed);
    });
    let partition_counting_options = partition_counting_options.on_lost(move |partitions| {
        on_loss.fetch_sub(partitions.len(), Ordering::Relaxed);
    });
    let _active = us.join(partition_counting_options, &handled_in_us);
    eu.wait_until_group_listed();
    let _standby = eu.join(global_options, &handled_in_eu);
    let publish_in_both_regions =
        |label: &str| (us.publish(label, EVENTS_PER_BATCH), eu.publish(label, EVENTS_PER_BATCH));
    let (us_events, eu_events) = publish_in_both_regions("before");
    let mut expected_in_us = [us_events, eu_events].concat();
    handled_in_us.wait_until_all_handled(&expected_in_us);

    cluster.wan_simulator.update_all_links(|profile| profile.is_up = false);
    let partitioned_at = Instant::now();
    eu.wait_for_group("eu takes over", |group| group.active_region == "eu");
    print_uncaptured_line(&format!(
        "apart: eu takes over {:.1?} after it was cut off",
        partitioned_at.elapsed()
    ));
    let (us_events, eu_events) = publish_in_both_regions("meanwhile");
    handled_in_us.wait_until_all_handled(&us_events);
    handled_in_eu.wait_until_all_handled(&eu_events);
    let cursor_before_heal = group_cursor(&eu.wait_committed());

    cluster.wan_simulator.update_all_links(|profile| profile.is_up = true);
    us.wait_for_group("us stands by", |group| group.active_region == "eu");
    wait_until("the member in us knows that it has nothing", WAIT_TIMEOUT, || {
        match assigned_count.load(Ordering::Relaxed) {
            0 => Ok(()),
            assigned_count => Err(format!("it has {assigned_count} partitions")),
        }
    });
    let group_after_heal = eu.wait_for_group("eu has the group still", |group| group.active_region == "eu");
    assert!(
        group_cursor(&group_after_heal).has_reached(&cursor_before_heal),
        "eu went back: {group_after_heal:?}"
    );
    handled_in_eu.wait_until_all_handled(&us_events);
    expected_in_us.extend(us_events);
    // Until region `us` learns which region is active, it may receive events that `eu` has already handled. Those must
    // be marked as redeliveries.
    for (rows, handled_elsewhere) in
        [(handled_in_eu.events(), expected_in_us), (handled_in_us.events(), eu_events)]
    {
        let unmarked_duplicate =
            rows.iter().find(|row| !row.may_be_repeated && handled_elsewhere.contains(&row.value));
        assert!(
            unmarked_duplicate.is_none(),
            "the other region has handled it before: {unmarked_duplicate:?}"
        );
    }

    let (us_events, eu_events) = publish_in_both_regions("after");
    let final_values = [us_events, eu_events].concat();
    handled_in_eu.wait_until_all_handled(&final_values);
    let duplicate = handled_in_us.events().into_iter().find(|row| final_values.contains(&row.value));
    assert!(duplicate.is_none(), "us is to stand by: {duplicate:?}");
}

#[test]
fn group_does_not_fail_over_while_third_region_relays() {
    let Some((cluster, runtime)) =
        start_cluster("group_does_not_fail_over_while_third_region_relays", &ClusterSpec::default())
    else {
        return;
    };
    let connect_client = |region_number, region| {
        GroupClient::connect(&runtime, cluster.endpoints(region_number), region, (STREAM, "billing"))
    };
    let (us, eu) = (connect_client(1, "us"), connect_client(2, "eu"));
    let (handled_in_us, handled_in_eu) = (HandledLog::default(), HandledLog::default());
    let global_options = group_options().scope(GroupScope::Global);
    let _active = us.join(global_options.clone(), &handled_in_us);
    let _standby = eu.join(global_options, &handled_in_eu);
    let publish =
        |label: &str| [us.publish(label, EVENTS_PER_BATCH), eu.publish(label, EVENTS_PER_BATCH)].concat();
    let mut published = publish("before");
    handled_in_us.wait_until_all_handled(&published);

    for (from, to) in [(1, 2), (2, 1)] {
        cluster.wan_simulator.update_link(from, to, |profile| profile.is_up = false);
    }
    let partitioned_at = Instant::now();
    published.extend(publish("meanwhile"));
    handled_in_us.wait_until_all_handled(&published);
    // Wait for several times the failover timeout.
    std::thread::sleep(NO_FAILOVER_OBSERVATION_TIME.saturating_sub(partitioned_at.elapsed()));
    handled_in_us.assert_handled_exactly_once(&published);
    assert!(handled_in_eu.events().is_empty(), "eu has had the group: {:?}", handled_in_eu.events());
}

/// Handles a job. The first attempt hangs for `long` events, and requests a long retry delay for `fails` events.
fn handle_job(job: &Job) -> impl Future<Output = Result<(), JobError>> + use<> {
    let is_first_try_of =
        |prefix: &[u8]| job.tries == 1 && job.value.as_ref().is_some_and(|value| value.starts_with(prefix));
    let (is_long, fails) = (is_first_try_of(b"long"), is_first_try_of(b"fails"));
    async move {
        if is_long {
            std::future::pending::<()>().await;
        }
        if fails { Err(JobError::retry("not now").after(LEASE_AND_RETRY_DURATION)) } else { Ok(()) }
    }
}

#[test]
fn clock_jump_does_not_expire_sessions_leases_or_delays() {
    let spec = ClusterSpec { has_fake_clocks: true, ..two_region_spec() };
    let Some((mut cluster, runtime)) =
        start_cluster("clock_jump_does_not_expire_sessions_leases_or_delays", &spec)
    else {
        return;
    };
    let new_client = |name| GroupClient::connect(&runtime, cluster.endpoints(1), "us", (STREAM, name));
    let (group, queue) = (new_client("billing"), new_client("mails"));
    let (handled_by_group, handled_by_queue) = (HandledLog::default(), HandledLog::default());
    let members =
        [group.join(group_options(), &handled_by_group), group.join(group_options(), &handled_by_group)];
    let _worker = queue.spawn_worker(
        "worker",
        WorkerOptions::default().lease(LEASE_AND_RETRY_DURATION),
        &handled_by_queue,
        handle_job,
    );
    let balanced_group = group.wait_for_group("both have their share", |group| {
        group.members.len() == 2 && group.members.iter().all(|member| member.partitions == PARTITIONS / 2)
    });
    let unfinished_jobs = [group.publish("long", 1), group.publish("fails", 1)].concat();
    queue.wait_for_group("one is leased, and one delayed", |queue| {
        queue.queue_counts.as_ref().is_some_and(|counts| (counts.leased, counts.delayed) == (1, 1))
    });

    let mut published_events = unfinished_jobs.clone();
    for ahead_secs in [HOUR_SECS, 0] {
        set_clock(&cluster, &group, ahead_secs);
        published_events.extend(group.publish(&format!("{ahead_secs} s ahead"), EVENTS_PER_BATCH));
        handled_by_group.wait_until_all_handled(&published_events);
        // Waiting for the new jobs also reveals any redelivered jobs, because those would arrive first.
        handled_by_queue.wait_until_all_handled(&published_events);
    }
    handled_by_group.assert_handled_exactly_once(&published_events);
    handled_by_queue.assert_handled_exactly_once(&published_events);
    let group_after_jump = group.wait_committed();
    assert_eq!(
        (group_after_jump.generation, partition_owners(&group_after_jump)),
        (balanced_group.generation, partition_owners(&balanced_group)),
        "nobody was given up"
    );
    for member in members {
        member.leave(&runtime);
    }

    // After a node restart, the clock jump does expire the job lease and the retry delay, because a new process can
    // measure elapsed time only by the wall clock.
    cluster.kill(&[0]).expect("the node can be killed");
    cluster
        .node(0)
        .clock()
        .and_then(|clock| clock.set_offset(HOUR_SECS as i64))
        .expect("the node has a fake clock");
    cluster.launch(0).expect("the node starts");
    cluster.wait_ready(0).expect("the node becomes ready");
    wait_until("both are tried again", WAIT_TIMEOUT, || {
        let handled_events = handled_by_queue.events();
        let retried_values: Vec<&String> =
            handled_events.iter().filter(|row| row.may_be_repeated).map(|row| &row.value).collect();
        if unfinished_jobs.iter().all(|value| retried_values.contains(&value)) {
            Ok(())
        } else {
            Err(format!("{retried_values:?}"))
        }
    });
}

/// Sets the clock of the `us` node `ahead_secs` seconds ahead, and waits until the node uses it.
fn set_clock(cluster: &LiveCluster, us: &GroupClient<'_>, ahead_secs: u64) {
    cluster
        .node(0)
        .clock()
        .and_then(|clock| clock.set_offset(ahead_secs as i64))
        .expect("the node has a fake clock");
    wait_until("the node lives by its clock", WAIT_TIMEOUT, || {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the system clock is after 1970");
        let (expected, actual) = (now.as_millis() as u64 + ahead_secs * 1000, us.clock_ms());
        if actual.abs_diff(expected) < CLOCK_TOLERANCE_MS {
            Ok(())
        } else {
            Err(format!("{actual}, not {expected}"))
        }
    });
}
