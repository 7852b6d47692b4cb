//! Repeatedly kills random regions with SIGKILL while every region publishes.
//!
//! After each kill, the regions are compared over their common range: one may lag, but none may differ or be damaged.
//! Periodically the publishers stop and all regions must converge. Each lane must then hold exactly its region's
//! acknowledged events, once each, in send order and at their acknowledged offsets. `MERIDIAN_KILLS` sets the number of
//! kills. The default fits into a full test run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_chaos::{ClusterSetup, Seed, TestCluster, consume, print_uncaptured_line};
use meridian_sdk::{Client, ClientOptions, Delivery, Event, PublisherOptions};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

/// Number of kills unless `MERIDIAN_KILLS` is set. Each kill takes almost a second, including the restart and
/// verification.
const DEFAULT_KILL_COUNT: u32 = 30;
/// Number of kills after which the publishers stop, all events are checked and a new stream is created.
const KILLS_PER_ROUND: u32 = 15;
/// Number of bursts that a publisher may send for each kill, which takes at least a second. Without a limit, a slow
/// machine publishes more during each verification, which makes the next verification slower still.
const BURSTS_PER_KILL: usize = 100;
const PARTITION_COUNT: u32 = 4;
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);

fn use_small_files(table: &mut toml::Table) {
    // Use small files, so that a volume spans many of them.
    let storage = toml::Table::from_iter([
        ("file_bytes".to_owned(), "16MiB".into()),
        ("max_round_bytes".to_owned(), "1MiB".into()),
        ("stock".to_owned(), 1.into()),
    ]);
    table.insert("storage".to_owned(), storage.into());
}

/// The partition and offset in an event's acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AckPosition {
    partition: u32,
    offset: u64,
}

/// A task that publishes a burst of events for each permit, until it is stopped.
struct PublisherTask {
    burst_permits: Arc<Semaphore>,
    task: JoinHandle<Vec<(String, AckPosition)>>,
}

impl PublisherTask {
    fn start(runtime: &Runtime, endpoint: &str, region: &str, stream: &str) -> Self {
        let burst_permits = Arc::new(Semaphore::new(0));
        let (endpoint, region, stream) = (endpoint.to_owned(), region.to_owned(), stream.to_owned());
        let task = runtime.spawn(publish(endpoint, region, stream, Arc::clone(&burst_permits)));
        Self { burst_permits, task }
    }

    /// Stops publishing and returns every event sent, in order, with its acknowledged position.
    fn finish(self, runtime: &Runtime) -> Vec<(String, AckPosition)> {
        self.burst_permits.close();
        runtime.block_on(self.task).expect("every event is acknowledged")
    }
}

async fn publish(
    endpoint: String,
    region: String,
    stream: String,
    burst_permits: Arc<Semaphore>,
) -> Vec<(String, AckPosition)> {
    let options = ClientOptions { retry_for: Duration::from_secs(60), ..ClientOptions::default() };
    let client = Client::connect(vec![endpoint], options).expect("an endpoint");
    // Use small batches, so that many are in flight when the process dies.
    let options = PublisherOptions {
        batch_bytes: 2048,
        progress_timeout: Duration::from_secs(60),
        ..PublisherOptions::default()
    };
    let publisher = client.publisher(&stream, options).await.expect("the stream exists");
    let mut deliveries: Vec<(String, Delivery)> = Vec::new();
    while let Ok(permit) = burst_permits.acquire().await {
        permit.forget();
        for _ in 0..4 {
            let event_number = deliveries.len();
            let value = format!(r#"{{"region":"{region}","number":{event_number}}}"#);
            let event = Event::new(value.clone()).with_key(format!("key-{}", event_number % 16));
            let delivery = publisher.send(event).await.expect("the publisher accepts the event");
            deliveries.push((value, delivery));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    publisher.flush().await.expect("the flush succeeds");
    let mut acked_events = Vec::with_capacity(deliveries.len());
    for (value, delivery) in deliveries {
        let ack = delivery.await.expect("a flushed event is acknowledged");
        acked_events.push((value, AckPosition { partition: ack.lane.partition.0, offset: ack.offset.0 }));
    }
    acked_events
}

#[test]
fn acknowledged_events_survive_kills_exactly_once() {
    let total_kills: u32 = std::env::var("MERIDIAN_KILLS").map_or(DEFAULT_KILL_COUNT, |text| {
        text.parse().unwrap_or_else(|_| panic!("MERIDIAN_KILLS={text} is not a number"))
    });
    let mut rng = Seed::for_test("kills").rng();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    let mut cluster =
        TestCluster::start(ClusterSetup { edit_settings: Some(use_small_files), ..ClusterSetup::default() });
    let started = Instant::now();
    let (mut kills_done, mut events, mut round) = (0, 0, 0);
    while kills_done < total_kills {
        let stream = format!("kills-{round}");
        cluster.create_stream(&stream, PARTITION_COUNT);
        let publishers: BTreeMap<String, PublisherTask> = cluster
            .regions()
            .into_iter()
            .map(|region| {
                let publishers = PublisherTask::start(&runtime, cluster.endpoint(&region), &region, &stream);
                (region, publishers)
            })
            .collect();
        let kills_by_round_end = total_kills.min(kills_done + KILLS_PER_ROUND);
        while kills_done < kills_by_round_end {
            for publisher in publishers.values() {
                publisher.burst_permits.add_permits(BURSTS_PER_KILL);
            }
            kills_done += kill_random_regions(&mut cluster, &mut rng);
            let (_, report) = cluster.verify_with_options(&stream, &["--timeout", "60s"]);
            let mismatches = report.mismatches();
            assert!(mismatches.is_empty(), "after kill {kills_done}: {mismatches:#?}");
            for region in &report.regions {
                assert_eq!(region.status, "answered", "after kill {kills_done}: {region:?}");
            }
        }
        events += verify_round(&cluster, &runtime, &stream, publishers);
        print_uncaptured_line(&format!(
            "kills: {kills_done} kills, {events} events, {:.0?}",
            started.elapsed()
        ));
        round += 1;
    }
}

/// Kills one or two regions, restarts them, sometimes kills one again during startup, and waits until all are ready.
/// Returns the number of kills.
fn kill_random_regions(cluster: &mut TestCluster, rng: &mut StdRng) -> u32 {
    let sleep_randomly = |rng: &mut StdRng, max_ms: u64| {
        std::thread::sleep(Duration::from_millis(rng.random_range(0..max_ms)));
    };
    sleep_randomly(rng, 400);
    let regions = cluster.regions();
    let first_victim = rng.random_range(0..regions.len());
    let mut victims = vec![&regions[first_victim]];
    if rng.random_bool(0.15) {
        victims.push(&regions[(first_victim + rng.random_range(1..regions.len())) % regions.len()]);
    }
    let mut kill_count = 0;
    for victim in &victims {
        cluster.kill_with_sigkill(victim);
        kill_count += 1;
    }
    sleep_randomly(rng, 300);
    for victim in &victims {
        cluster.spawn_node(victim);
    }
    if rng.random_bool(0.2) {
        sleep_randomly(rng, 300);
        cluster.kill_with_sigkill(victims[0]);
        kill_count += 1;
        cluster.spawn_node(victims[0]);
    }
    for victim in &victims {
        cluster.wait_ready(victim);
    }
    kill_count
}

/// Stops the publishers, waits for convergence and checks each region against the acknowledged events. Returns the
/// number of those events.
fn verify_round(
    cluster: &TestCluster,
    runtime: &Runtime,
    stream: &str,
    publishers: BTreeMap<String, PublisherTask>,
) -> u64 {
    let mut lanes: BTreeMap<(String, u32), Vec<String>> = BTreeMap::new();
    for (region, publisher) in publishers {
        for (value, position) in publisher.finish(runtime) {
            let lane = lanes.entry((region.clone(), position.partition)).or_default();
            assert_eq!(
                position.offset,
                lane.len() as u64,
                "{value} of {region} in partition {}",
                position.partition
            );
            lane.push(value);
        }
    }
    let acked_count: u64 = lanes.values().map(|lane| lane.len() as u64).sum();
    let report = cluster.wait_converged(stream, CONVERGE_TIMEOUT);
    assert_eq!(
        report.common_event_count, acked_count,
        "exactly what was acknowledged is stored: {report:#?}"
    );
    for region in cluster.regions() {
        let mut stored_lanes: BTreeMap<(String, u32), Vec<String>> = BTreeMap::new();
        consume(cluster, &region, stream, Duration::from_secs(60), |row| {
            let lane = stored_lanes.entry((row.origin.clone(), row.partition)).or_default();
            assert_eq!(row.offset, lane.len() as u64, "{region}: {row:?}");
            lane.push(row.value);
        });
        assert!(stored_lanes == lanes, "{region} gives other events than were acknowledged");
    }
    acked_count
}
