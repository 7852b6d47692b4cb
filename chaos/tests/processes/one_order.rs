//! Tests that five readers in three regions receive the same sequence in each partition of an ordered stream or a home
//! stream, while all regions publish under random faults and moves.

mod conversions;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use meridian_chaos::{ClusterSetup, LoadGenerator, Seed, TestCluster, print_uncaptured_line, wait_until};
use meridian_sdk::{
    Client, ClientOptions, ConsumeError, ConsumedEvent, ConsumerOptions, Event, Item, Reason, SdkError,
    StartFrom,
};
use meridian_types::home::LATE_HEADER;
use meridian_types::{Cursor, Partition};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::support::peer_proxy::PeerProxy;

const STREAM: &str = "orders";
const REGIONS: [&str; 3] = ["us", "eu", "ap"];
const EVENTS_PER_SEC_PER_REGION: u32 = 50;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a reader with several regions stays in each.
const REGION_SWITCH_INTERVAL: Duration = Duration::from_millis(1700);

#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamKind {
    Home,
    Ordered,
}

#[derive(Clone, Copy, Debug)]
enum Outage {
    Kill,
    Freeze,
    Isolate,
    CutOneLink,
}

type Sequences = BTreeMap<Partition, Vec<ConsumedEvent>>;

/// A background consumer that records its events.
struct Reader {
    name: String,
    sequences: Arc<Mutex<Sequences>>,
    task: JoinHandle<()>,
}

impl Reader {
    /// Starts a reader. With several regions, it keeps resuming from its cursor in the next one.
    fn start(runtime: &Runtime, cluster: &TestCluster, kind: StreamKind, regions: &[&str]) -> Self {
        let endpoints = regions.iter().map(|region| cluster.endpoints(region)).collect();
        let sequences = Arc::<Mutex<Sequences>>::default();
        let task = runtime.spawn(Box::pin(read(endpoints, kind, Arc::clone(&sequences))));
        Self { name: format!("the reader in {}", regions.join(", ")), sequences, task }
    }

    fn snapshot(&self) -> Sequences {
        assert!(!self.task.is_finished(), "{} has failed", self.name);
        let mut sequences = self.sequences.lock().expect("the lock is not poisoned").clone();
        sequences.retain(|_, events| !events.is_empty());
        sequences
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn read(endpoints_by_region: Vec<Vec<String>>, kind: StreamKind, sequences: Arc<Mutex<Sequences>>) {
    let connect = |endpoints| Client::connect(endpoints, ClientOptions::default()).expect("valid endpoints");
    let clients: Vec<Client> = endpoints_by_region.into_iter().map(connect).collect();
    let stay = if clients.len() > 1 { REGION_SWITCH_INTERVAL } else { Duration::from_secs(3600) };
    let mut from = StartFrom::Start;
    for client in clients.iter().cycle() {
        let options = ConsumerOptions { from: from.clone(), ..ConsumerOptions::default() };
        let mut consumer = client.consumer(STREAM, options).expect("a valid name");
        let deadline = Instant::now() + stay;
        let cursor = loop {
            let Ok(item) = timeout_at(deadline, Box::pin(consumer.next())).await else {
                break consumer.cursor().cloned();
            };
            let mut sequences = sequences.lock().expect("the lock is not poisoned");
            match item {
                Ok(Item::Event(event)) => sequences.entry(event.lane.partition).or_default().push(event),
                Ok(Item::Mark(_)) => {}
                Err(ConsumeError::Client(SdkError::Refused(error)))
                    if kind == StreamKind::Home && error.reason == Reason::BadCursor =>
                {
                    print_uncaptured_line(&format!("a reader is past a cut: {error}"));
                    let cut: Cursor = error.metadata["cursor"].parse().expect("a valid cursor");
                    for events in sequences.values_mut() {
                        events
                            .retain(|event| event.offset < cut.next(event.lane.origin, event.lane.partition));
                    }
                    break Some(cut);
                }
                other => panic!("a reader received {other:?}"),
            }
        };
        if let Some(cursor) = cursor {
            from = StartFrom::Cursor(cursor);
        }
    }
}

/// Runs a command in `region` until it succeeds, as an operator would during an election or another move.
fn run_in(cluster: &TestCluster, region: &str, arguments: &[&str]) {
    print_uncaptured_line(&format!("in {region}: {}", arguments.join(" ")));
    wait_until(&arguments.join(" "), WAIT_TIMEOUT, || {
        let output = cluster.run_cli(&[arguments, &["--region", region]].concat());
        if output.exit_code == Some(0) { Ok(()) } else { Err(output.stderr) }
    });
}

fn move_home(cluster: &TestCluster, to: &str, is_forced: bool) {
    let force: &[&str] = if is_forced { &["--force", "--yes"] } else { &[] };
    run_in(cluster, to, &[&["stream", "move", STREAM, "--to", to][..], force].concat());
}

/// Causes each kind of outage twice. The home moves after every outage, and by force during some.
fn inject_faults(cluster: &mut TestCluster, proxy: &PeerProxy, random: &mut StdRng) {
    let mut outages = [Outage::Kill, Outage::Freeze, Outage::Isolate, Outage::CutOneLink].repeat(2);
    outages.shuffle(random);
    let (mut home, mut partitions) = (REGIONS[0], 2);
    for (round, outage) in outages.into_iter().enumerate() {
        let mut regions = REGIONS;
        regions.shuffle(random);
        if random.random_bool(0.5) {
            regions.sort_by_key(|region| *region != home);
        }
        let [victim, second, third] = regions;
        print_uncaptured_line(&format!("{outage:?}: {victim}, with the home in {home}"));
        match outage {
            Outage::Kill => cluster.kill_with_sigkill(victim),
            Outage::Freeze => cluster.pause(victim),
            Outage::Isolate | Outage::CutOneLink => {
                proxy.start_recording(cluster);
                proxy.cut_between(victim, second);
                if matches!(outage, Outage::Isolate) {
                    proxy.cut_between(victim, third);
                }
            }
        }
        // Some outages end before an automatic failover, and some after it.
        std::thread::sleep(Duration::from_millis(random.random_range(500..6000)));
        if round % 3 == 1 {
            partitions += 1;
            let count = partitions.to_string();
            run_in(cluster, third, &["stream", "update", STREAM, "--partitions", &count, "--yes"]);
        }
        if round % 2 == 0 {
            move_home(cluster, third, true);
        }
        match outage {
            Outage::Kill => cluster.start_node(victim),
            Outage::Freeze => cluster.resume(victim),
            Outage::Isolate | Outage::CutOneLink => proxy.heal_partition(),
        }
        std::thread::sleep(Duration::from_millis(random.random_range(0..1500)));
        home = REGIONS[random.random_range(0..REGIONS.len())];
        move_home(cluster, home, random.random_bool(0.25));
    }
}

fn is_late(event: &ConsumedEvent) -> bool {
    event.headers.iter().any(|header| header.key == LATE_HEADER)
}

/// Describes the first difference between two readers. The late header is ignored, because a reader in the old home
/// can receive an event before it becomes late.
fn compare(sequences: &Sequences, reference: &Sequences) -> Result<(), String> {
    let without_headers = |event: &ConsumedEvent| ConsumedEvent { headers: Vec::new(), ..event.clone() };
    for partition in sequences.keys().chain(reference.keys()) {
        let [events, expected] =
            [sequences, reference].map(|all| all.get(partition).map_or(&[][..], Vec::as_slice));
        for index in 0..events.len().max(expected.len()) {
            let [event, expected] = [events, expected].map(|events| events.get(index).map(without_headers));
            if event != expected {
                return Err(format!("event {index} of {partition:?} is {event:?} instead of {expected:?}"));
            }
        }
    }
    Ok(())
}

/// Returns the events that have each value.
fn events_by_value(sequences: &Sequences) -> BTreeMap<&[u8], Vec<&ConsumedEvent>> {
    let mut events: BTreeMap<&[u8], Vec<&ConsumedEvent>> = BTreeMap::new();
    for event in sequences.values().flatten() {
        events.entry(event.value.as_deref().expect("every event has a value")).or_default().push(event);
    }
    events
}

fn run_scenario(test_name: &str, kind: StreamKind) {
    let mut random = Seed::for_test(test_name).rng();
    let mut cluster = TestCluster::start(ClusterSetup::default());
    let proxy = PeerProxy::install(&mut cluster);
    let kind_options: &[&str] = match kind {
        StreamKind::Home => &["--automatic-failover"],
        StreamKind::Ordered => &["--order", "global"],
    };
    let create = ["stream", "create", STREAM, "--partitions", "2", "--home", REGIONS[0]];
    run_in(&cluster, REGIONS[0], &[&create[..], kind_options].concat());
    for region in REGIONS {
        run_in(&cluster, region, &["stream", "get", STREAM]);
    }

    let runtime = Runtime::new().expect("a runtime");
    let reader_regions: [&[&str]; 5] = [&["us"], &["eu"], &["ap"], &["us", "eu", "ap"], &["ap", "eu", "us"]];
    let readers = reader_regions.map(|regions| Reader::start(&runtime, &cluster, kind, regions));
    let publishers = REGIONS.map(|region| {
        let events = (0_u64..).map(move |number| {
            let value = format!("{region} {number}");
            (value.clone(), Event::new(value).with_key(format!("key-{}", number % 64)))
        });
        LoadGenerator::start(&runtime, &cluster, region, STREAM, EVENTS_PER_SEC_PER_REGION, events)
    });
    inject_faults(&mut cluster, &proxy, &mut random);
    let acked: Vec<_> = publishers.into_iter().flat_map(|publisher| publisher.finish(&runtime)).collect();

    let new_reader = Reader::start(&runtime, &cluster, kind, &["eu"]);
    let reference = wait_until("all readers have the same sequences", WAIT_TIMEOUT, || {
        let reference = new_reader.snapshot();
        let events = events_by_value(&reference);
        if let Some(missing) = acked.iter().find(|event| !events.contains_key(event.value.as_bytes())) {
            return Err(format!("a new reader lacks the acknowledged event {:?}", missing.value));
        }
        for reader in &readers {
            compare(&reader.snapshot(), &reference).map_err(|error| format!("{}: {error}", reader.name))?;
        }
        Ok(reference)
    });
    let events = events_by_value(&reference);
    assert_eq!(events.len(), acked.len(), "only published events are delivered");
    for copies in events.values() {
        // After a forced move of a home stream, a retried event can also arrive as a late event.
        let late_count = copies.iter().filter(|event| is_late(event)).count();
        assert!(copies.len() - late_count <= 1, "an event is stored twice: {copies:?}");
        assert!(
            kind == StreamKind::Home || late_count == 0,
            "an ordered stream has a late event: {copies:?}"
        );
    }
    print_uncaptured_line(&format!("{test_name}: {} events in {} partitions", acked.len(), reference.len()));
}

#[test]
fn readers_of_an_ordered_stream_agree() {
    run_scenario("readers_of_an_ordered_stream_agree", StreamKind::Ordered);
}

#[test]
fn readers_of_a_home_stream_agree_or_are_told_of_a_cut() {
    run_scenario("readers_of_a_home_stream_agree_or_are_told_of_a_cut", StreamKind::Home);
}
