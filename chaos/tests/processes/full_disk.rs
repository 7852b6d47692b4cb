//! Tests a node whose disk is filled completely by another application. Publishes are rejected and nothing is lost.
//! Publishing resumes automatically once space is freed or a stream is trimmed, or immediately with `drop-oldest`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_chaos::{
    ClusterSetup, TestCluster, get, print_uncaptured_line, report_skipped_test, wait_until,
};
use meridian_sdk::v1::event_service_client::EventServiceClient;
use meridian_sdk::{ApiError, Client, ClientOptions, ConsumerOptions, Item, Reason, StartFrom, v1};
use meridian_types::{Cursor, Lane, Offset};
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};

const STREAM: &str = "orders";
const MIB: usize = 1 << 20;
const DROPPED_EARLY_METRIC: &str = "meridian_dropped_early_events_total";
const PUBLISH_RESUME_TIMEOUT: Duration = Duration::from_secs(120);

/// A small tmpfs mount. It is lazily unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(mount_point: PathBuf, mebibytes: u32) -> Result<Self, String> {
        std::fs::create_dir(&mount_point).expect("the mount point can be created");
        let mut mount = Command::new("mount");
        let options = format!("size={mebibytes}m,mode=700");
        let output = mount.args(["-t", "tmpfs", "-o", &options, "meridian-chaos"]).arg(&mount_point).output();
        match output {
            Ok(output) if output.status.success() => Ok(Self(mount_point)),
            Ok(output) => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
            Err(error) => Err(format!("mount: {error}")),
        }
    }

    fn filler_path(&self) -> PathBuf {
        self.0.join("somebody-elses")
    }

    /// Fills the disk completely by running `dd`.
    fn fill(&self) {
        let mut fill_command = Command::new("dd");
        fill_command.args(["if=/dev/zero", "bs=1M"]).arg(format!("of={}", self.filler_path().display()));
        let output = fill_command.output().expect("dd");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(stderr.contains("No space left on device"), "{stderr}");
    }

    fn remove_filler(&self) {
        std::fs::remove_file(self.filler_path()).expect("its file");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

fn connect(runtime: &Runtime, cluster: &TestCluster) -> EventServiceClient<Channel> {
    let endpoint = Endpoint::from_shared(cluster.endpoint("us").to_owned()).expect("an endpoint");
    let _guard = runtime.enter();
    EventServiceClient::new(endpoint.connect_lazy()).max_encoding_message_size(16 * MIB)
}

/// A cluster whose region `us` has one node on a small disk. `disk` is dropped first, while the node still uses it.
struct Fixture {
    disk: SmallDisk,
    client: EventServiceClient<Channel>,
    /// For each stream, maps the offset of each acknowledged event to the event's number.
    acked_events: BTreeMap<&'static str, BTreeMap<u64, u64>>,
    lanes: BTreeMap<&'static str, Lane>,
    runtime: Runtime,
    cluster: TestCluster,
}

impl Fixture {
    /// Starts the cluster. The volume reserves 256 MiB of the disk for other uses. Returns `None` if mounting is not
    /// permitted.
    fn start(
        test_name: &str,
        mebibytes: u32,
        when_full: &'static str,
        regions: &'static [&'static str],
    ) -> Option<Self> {
        let mut cluster = TestCluster::start(ClusterSetup { regions, wan_rtts: "", edit_settings: None });
        let disk = match SmallDisk::mount(cluster.test_file_path("small"), mebibytes) {
            Ok(disk) => disk,
            Err(reason) => {
                report_skipped_test(test_name, &reason);
                return None;
            }
        };
        // Give all nodes new data directories, and put the directory of the `us` node on the small disk.
        for region in regions {
            cluster.terminate(region);
            cluster.edit_config(region, |table| {
                table["node"].as_table_mut().expect("a section").insert("data".to_owned(), "anew".into());
                // The bucket belongs to the cluster in the old directories.
                table.remove("tiering");
            });
        }
        let data_dir = disk.0.to_str().expect("the temporary path is UTF-8").to_owned();
        cluster.edit_config("us", |table| {
            table["node"].as_table_mut().expect("a section").insert("data".to_owned(), data_dir.into());
            let storage_toml = format!(
                "file_bytes = \"16MiB\"\nstock = 1\nretention_check_every = \"200ms\"\nwhen_full = \"{when_full}\""
            );
            table.insert("storage".to_owned(), storage_toml.parse::<toml::Table>().expect("settings").into());
        });
        for region in regions {
            let _ = cluster.run_cli_with_node_config(&["format"], region).assert_success();
            cluster.spawn_node(region);
        }
        for region in regions {
            cluster.wait_ready(region);
        }
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let client = connect(&runtime, &cluster);
        Some(Self { disk, client, acked_events: BTreeMap::new(), lanes: BTreeMap::new(), runtime, cluster })
    }

    /// Kills the node, restarts it and reconnects.
    fn kill_and_start(&mut self) {
        self.cluster.kill_with_sigkill("us");
        self.cluster.start_node("us");
        self.client = connect(&self.runtime, &self.cluster);
    }

    fn create_stream(&self, stream: &str, options: &[&str]) {
        let create_args = [&["stream", "create", stream, "--partitions", "1"][..], options].concat();
        let _ = self.cluster.run_cli(&create_args).assert_success();
    }

    /// Publishes an event of about 1 MiB.
    fn publish(&mut self, stream: &'static str) -> Result<(), ApiError> {
        let stream_acks = self.acked_events.entry(stream).or_default();
        let number = stream_acks.last_key_value().map_or(0, |(_, number)| number + 1);
        let event = v1::Event {
            key: Some(Bytes::from(number.to_string())),
            value: Some(Bytes::from(vec![b'x'; MIB - 1024])),
            ..v1::Event::default()
        };
        let request = v1::PublishRequest {
            stream: Some(v1::StreamRef { tenant: "default".to_owned(), stream: stream.to_owned() }),
            events: vec![event],
            ..v1::PublishRequest::default()
        };
        let response = self.runtime.block_on(self.client.publish(request));
        let response = response
            .map_err(|status| ApiError::from_status(&status).unwrap_or_else(|| panic!("{status:?}")))?;
        let [result] = &response.get_ref().results[..] else { panic!("{response:?}") };
        let Some(v1::event_result::Result::Position(position)) = &result.result else { panic!("{result:?}") };
        assert!(stream_acks.insert(position.offset, number).is_none(), "an offset given twice");
        let lane = position.lane.as_ref().expect("a lane");
        self.lanes.insert(stream, Lane::try_from(lane).expect("a lane"));
        Ok(())
    }

    /// Publishes until a publish is rejected, and asserts that the reason is a full disk.
    fn publish_until_rejected(&mut self) {
        // Ignore timeouts, because a publish that is in flight when the disk fills up times out.
        let rejection = (0..200).find_map(|_| {
            self.publish(STREAM).err().filter(|error| error.reason != Reason::DeadlineExceeded)
        });
        let rejection = rejection.expect("the disk eventually fills up");
        assert_eq!(rejection.reason, Reason::DiskFull, "{rejection}");
        assert!(rejection.message.contains("publishing resumes automatically"), "{rejection}");
        assert!(self.cluster.is_running("us"));
    }

    /// Retries a publish until it succeeds.
    fn publish_with_retry(&mut self, stream: &'static str) {
        wait_until("publishing resumes", PUBLISH_RESUME_TIMEOUT, || {
            self.publish(stream).map_err(|error| error.to_string())
        });
    }

    /// Waits until publishing resumes, and prints how long that took.
    fn wait_for_publishing_to_resume(&mut self, reason: &str) {
        let started = Instant::now();
        self.publish_with_retry(STREAM);
        print_uncaptured_line(&format!(
            "full disk: publishing resumes after {:.1?}: {reason}",
            started.elapsed()
        ));
    }

    /// Reads from offset 1 and asserts that every acknowledged event is at its offset, except for reported gaps.
    /// Returns the first available offset.
    fn check_stored(&self, stream: &str) -> u64 {
        let (lane, endpoint) = (self.lanes[stream], vec![self.cluster.endpoint("us").to_owned()]);
        let mut cursor = Cursor::start(lane.stream);
        cursor.set(lane.origin, lane.partition, Offset(1));
        let mut unread_events = self.acked_events[stream].clone();
        unread_events.remove(&0);
        self.runtime.block_on(async {
            let client = Client::connect(endpoint, ClientOptions::default()).expect("a client");
            let options = ConsumerOptions { from: StartFrom::Cursor(cursor), ..ConsumerOptions::default() };
            let (mut consumer, mut first_available) =
                (client.consumer(stream, options).expect("a consumer"), 1);
            loop {
                match consumer.next().await.expect("it reads") {
                    Item::Event(event) => {
                        // An event may be missing from `unread_events`: if its publish timed out, it may have been
                        // stored without an acknowledgement.
                        if let Some(number) = unread_events.remove(&event.offset.0) {
                            assert_eq!(event.key.as_deref(), Some(number.to_string().as_bytes()));
                        }
                    }
                    Item::Gap(gap) => {
                        assert_eq!(gap.first.0, first_available, "only the oldest go: {gap:?}");
                        first_available = gap.next.0;
                        unread_events.retain(|offset, _| *offset >= first_available);
                    }
                    Item::Mark(mark) if mark.caught_up => break,
                    Item::Mark(_) => {}
                }
            }
            assert!(unread_events.is_empty(), "acknowledged, and not there: {unread_events:?}");
            first_available
        })
    }

    /// Reads `stream` from its start. Returns the offset of the first event, and the end offset of the gap before that
    /// event, which is 0 if there is no gap.
    fn first_offset_and_gap(&self, stream: &str) -> (u64, u64) {
        let endpoint = vec![self.cluster.endpoint("us").to_owned()];
        self.runtime.block_on(async {
            let client = Client::connect(endpoint, ClientOptions::default()).expect("a client");
            let mut consumer = client.consumer(stream, ConsumerOptions::default()).expect("a consumer");
            let mut gap_end = 0;
            loop {
                match consumer.next().await.expect("it reads") {
                    Item::Event(event) => break (event.offset.0, gap_end),
                    Item::Gap(gap) => {
                        assert_eq!(gap.first.0, gap_end, "{gap:?}");
                        gap_end = gap.next.0;
                    }
                    Item::Mark(_) => {}
                }
            }
        })
    }

    fn read_metric(&self, name: &str) -> u64 {
        let (_, text) = get(self.cluster.admin_url("us"), "/metrics").expect("metrics");
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("{name} in {text}"))
    }
}

#[test]
fn full_disk_rejects_publishes_until_space_is_freed() {
    let test_name = "full_disk_rejects_publishes_until_space_is_freed";
    let Some(mut fixture) = Fixture::start(test_name, 900, "refuse", &["us"]) else { return };
    fixture.create_stream(STREAM, &[]);
    // Publish about 320 MiB, so that trimming these events later frees enough space for the node to accept publishes
    // again.
    for _ in 0..320 {
        fixture.publish(STREAM).expect("the disk has space");
    }
    fixture.disk.fill();
    fixture.publish_until_rejected();
    assert_eq!(fixture.check_stored(STREAM), 1, "reads must still work");
    fixture.kill_and_start();
    assert_eq!(fixture.check_stored(STREAM), 1);
    fixture.disk.remove_filler();
    fixture.wait_for_publishing_to_resume("the other program's file is gone");

    fixture.disk.fill();
    fixture.publish_until_rejected();
    let _ = fixture.cluster.run_cli(&["stream", "trim", STREAM, "--before", "now", "--yes"]).assert_success();
    fixture.wait_for_publishing_to_resume("something was trimmed, and no byte was free");
    assert!(fixture.check_stored(STREAM) > 320);
    assert_eq!(fixture.read_metric(DROPPED_EARLY_METRIC), 0);
}

#[test]
fn drop_oldest_keeps_publishing_on_full_disk() {
    const ARCHIVE_STREAM: &str = "archive";
    let test_name = "drop_oldest_keeps_publishing_on_full_disk";
    let Some(mut fixture) = Fixture::start(test_name, 800, "drop-oldest", &["us", "eu"]) else { return };
    fixture.create_stream(STREAM, &["--retention", "30d"]);
    fixture.create_stream(ARCHIVE_STREAM, &[]);
    let mut published_count = 0;
    while fixture.read_metric(DROPPED_EARLY_METRIC) == 0 {
        assert!(published_count < 800, "more came than there is room for");
        if published_count % 100 == 0 {
            fixture.publish_with_retry(ARCHIVE_STREAM);
        }
        for _ in 0..10 {
            fixture.publish_with_retry(STREAM);
        }
        published_count += 10;
    }
    fixture.disk.fill();
    for _ in 0..60 {
        fixture.publish_with_retry(STREAM);
    }
    assert_eq!(
        (fixture.first_offset_and_gap(STREAM), fixture.check_stored(STREAM)),
        ((0, 0), 1),
        "eu has what is gone here"
    );
    let gaps: Vec<serde_json::Value> =
        fixture.cluster.run_cli(&["gap", "list", "--json", "--region", "us"]).assert_success().json();
    assert!(gaps.iter().all(|gap| gap["dropped_early"] == true && gap["stream"] == STREAM), "{gaps:?}");
    assert_eq!(gaps.first().map(|gap| &gap["first"]), Some(&0.into()), "{gaps:?}");
    fixture.cluster.kill_with_sigkill("eu");
    let first_available_offset = fixture.check_stored(STREAM);
    assert!(
        fixture.read_metric(DROPPED_EARLY_METRIC) >= first_available_offset && first_available_offset > 1,
        "they are counted"
    );
    let (first_offset, gap_end) = fixture.first_offset_and_gap(STREAM);
    assert!(
        first_offset >= first_available_offset && gap_end == first_offset,
        "{gap_end} of {first_offset} events reported missing"
    );
    assert_eq!(fixture.check_stored(ARCHIVE_STREAM), 1, "what is kept for ever stays");
}
