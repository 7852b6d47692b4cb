//! Tests multi-region durability: a publisher learns first that an event is stored locally, and later that other
//! regions have it.

use std::time::{Duration, Instant};

use crate::support::cable::Cable;
use meridian_chaos::{Setup, World, until};
use meridian_sdk::{Ack, Client, ClientOptions, Event, Publisher, PublisherOptions};
use tokio::runtime::Runtime;

const STREAM: &str = "orders";
/// A stream that requires two regions, whatever the publisher requests.
const SAFE: &str = "payments";
const SHORTLY: Duration = Duration::from_millis(500);
/// The longest wait that a publisher may request.
const IN_TIME: Duration = Duration::from_secs(30);
const WITHIN: Duration = Duration::from_secs(60);

struct Us {
    runtime: Runtime,
    client: Client,
}

impl Us {
    fn of(world: &World) -> Self {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(2).enable_all().build().expect("a runtime");
        let inside = runtime.enter();
        let client = Client::connect(world.endpoints("us"), ClientOptions::default()).expect("endpoints");
        drop(inside);
        Self { runtime, client }
    }

    fn publisher(&self, stream: &str, regions: u32, within: Duration) -> Publisher {
        let opening = self.client.publisher(stream, PublisherOptions::default());
        self.runtime.block_on(opening).expect("the stream exists").in_regions(regions, within)
    }

    /// Publishes an event. Returns its acknowledgement and the number of regions still missing.
    fn publish(&self, publisher: &Publisher) -> (Ack, u32) {
        self.runtime.block_on(async {
            let mut delivery = publisher.send(Event::new("paid")).await.expect("the publisher accepts the event");
            let ack = (&mut delivery).await.expect("the event is stored locally");
            (ack, delivery.missing_regions())
        })
    }

    fn await_durable(&self, stream: &str, ack: &Ack, within: Duration) -> Vec<String> {
        let waiting = self.client.await_durable(stream, ack, 2, within);
        self.runtime.block_on(waiting).expect("the durability query succeeds")
    }
}

#[test]
fn what_a_cut_link_holds_up_is_stored_here_and_told_of_there_once_it_heals() {
    let mut world = World::start(Setup { regions: &["us", "eu"], wan: "", settings: None });
    let cable = Cable::lay(&mut world);
    world.create_stream(STREAM, 1);
    world.create_stream(SAFE, 1);
    let _ = world.cli(&["stream", "update", SAFE, "--min-regions", "2"]).ok();
    until("us knows of the floor", WITHIN, || {
        let row = world.cli(&["stream", "get", SAFE, "--region", "us", "--json"]);
        let row: serde_json::Value = row.ok().json();
        if row["min_regions"] == 2 { Ok(()) } else { Err(row.to_string()) }
    });
    let us = Us::of(&world);
    let (patient, hasty) = (us.publisher(STREAM, 2, IN_TIME), us.publisher(STREAM, 2, SHORTLY));
    // These publishers request fewer regions than their stream requires.
    let (safe, safe_and_hasty) = (us.publisher(SAFE, 1, IN_TIME), us.publisher(SAFE, 1, SHORTLY));
    for publisher in [&patient, &safe] {
        let (ack, missing) = us.publish(publisher);
        assert_eq!((ack.regions.to_vec(), missing), (vec!["us".to_owned(), "eu".to_owned()], 0));
    }

    cable.cut();
    let begun = Instant::now();
    let mut late = Vec::new();
    for (stream, publisher) in [(STREAM, &hasty), (SAFE, &safe_and_hasty)] {
        let (ack, missing) = us.publish(publisher);
        assert_eq!((ack.regions.to_vec(), missing, ack.offset.0), (vec!["us".to_owned()], 1, 1), "{stream}");
        assert_eq!(us.await_durable(stream, &ack, SHORTLY), ["us"], "the time has passed");
        late.push((stream, ack));
    }
    assert!(begun.elapsed() >= 4 * SHORTLY, "nobody waited: {:?}", begun.elapsed());
    // The command prints the same warning whether the publisher or the stream set the requirement.
    let file = world.path("one.ndjson");
    std::fs::write(&file, "\"paid\"\n").expect("the input file can be written");
    let name = file.to_str().expect("the temporary path is UTF-8");
    for (stream, regions) in [(STREAM, "2"), (SAFE, "1")] {
        let wait = ["--regions", regions, "--regions-within", "500ms"];
        let file = ["publish", stream, "--region", "us", "--file", name];
        let said = world.cli(&[&file[..], &wait[..]].concat()).ok().stderr;
        assert!(said.contains("1 event stored in this region, but not confirmed in 2 regions"), "{said}");
    }

    cable.heal();
    for (stream, ack) in &late {
        assert_eq!(us.await_durable(stream, ack, WITHIN), ["us", "eu"], "{stream}");
    }
    let (ack, missing) = us.publish(&safe);
    assert_eq!((ack.regions.len(), missing), (2, 0), "the floor holds for who asks for one region");
    for (stream, events) in [(STREAM, 3), (SAFE, 4)] {
        assert_eq!(world.agree(stream, WITHIN).events, events);
    }
}
