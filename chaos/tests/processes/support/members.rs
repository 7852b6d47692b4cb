//! Runs consumer group members and queue workers as test tasks, and records the events that they handle.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use meridian_chaos::{print_uncaptured_line, wait_until};
use meridian_sdk::{
    Client, ClientOptions, ConsumedEvent, Event, GroupConsumer, GroupOptions, Job, JobError,
    PublisherOptions, Stopper, WorkerOptions, v1,
};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// Timeout for a test's waits on members. It exceeds the time that a client takes to detect a dead connection and
/// reconnect.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay before polling again after an error.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Builds the runtime on which members run.
pub fn new_runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).enable_all().build().expect("a runtime")
}

/// An event that a group member or queue worker handled.
#[derive(Clone, Debug)]
pub struct HandledEvent {
    /// The member's region or the worker's name.
    pub handler_name: String,
    pub value: String,
    /// For a consumer group, whether the event was marked as a possible redelivery. For a work queue, whether the
    /// delivery was a retry.
    pub may_be_repeated: bool,
}

/// The handled events, in order. For a queue, an event is recorded when its job starts.
#[derive(Clone, Default)]
pub struct HandledLog(Arc<Mutex<Vec<HandledEvent>>>);

impl HandledLog {
    fn record(&self, handler: &str, event: &ConsumedEvent, may_be_repeated: bool) {
        let value = String::from_utf8_lossy(event.value.as_deref().unwrap_or_default()).into_owned();
        self.0.lock().expect("no member panics").push(HandledEvent {
            handler_name: handler.to_owned(),
            value,
            may_be_repeated,
        });
    }

    /// Returns the events handled so far.
    pub fn events(&self) -> Vec<HandledEvent> {
        self.0.lock().expect("no member panics").clone()
    }

    /// Waits until all of `values` have been handled.
    pub fn wait_until_all_handled(&self, values: &[String]) {
        let mut unhandled_values: BTreeSet<&str> = values.iter().map(String::as_str).collect();
        wait_until("every event is handled", WAIT_TIMEOUT, || {
            for row in self.events() {
                unhandled_values.remove(row.value.as_str());
            }
            match unhandled_values.first() {
                None => Ok(()),
                Some(value) => Err(format!("{} are not; the first: {value}", unhandled_values.len())),
            }
        });
    }

    /// Asserts that every duplicate was marked as a possible redelivery.
    pub fn assert_duplicates_marked(&self) {
        let mut first_delivery_values = BTreeSet::new();
        for row in self.events() {
            assert!(
                row.may_be_repeated || first_delivery_values.insert(row.value.clone()),
                "twice, and not marked: {row:?}"
            );
        }
    }

    /// Asserts that exactly `values` were handled, each once.
    pub fn assert_handled_exactly_once(&self, values: &[String]) {
        let mut handled_values: Vec<String> = self.events().into_iter().map(|row| row.value).collect();
        let mut values = values.to_vec();
        handled_values.sort_unstable();
        values.sort_unstable();
        let duplicate = handled_values.windows(2).find(|pair| pair[0] == pair[1]);
        assert!(
            handled_values == values,
            "{} of {} events, twice: {duplicate:?}",
            handled_values.len(),
            values.len()
        );
    }
}

/// A client for one consumer group or work queue in one region.
pub struct GroupClient<'a> {
    runtime: &'a Runtime,
    client: Client,
    region: String,
    stream: &'a str,
    group_name: &'a str,
}

impl<'a> GroupClient<'a> {
    /// Connects to the region's `endpoints`. The group need not exist yet.
    pub fn connect(
        runtime: &'a Runtime,
        endpoints: Vec<String>,
        region: &str,
        (stream, group_name): (&'a str, &'a str),
    ) -> Self {
        let _guard = runtime.enter();
        let client = Client::connect(endpoints, ClientOptions::default()).expect("endpoints");
        Self { runtime, client, region: region.to_owned(), stream, group_name }
    }

    /// Publishes events in this region and waits for their acknowledgement. Returns their values, each made of `label`,
    /// the region and a number.
    pub fn publish(&self, label: &str, event_count: usize) -> Vec<String> {
        let values: Vec<String> =
            (0..event_count).map(|number| format!("{label} of {}, {number}", self.region)).collect();
        self.runtime.block_on(async {
            let publisher = self.client.publisher(self.stream, PublisherOptions::default()).await;
            let publisher = publisher.expect("the stream exists");
            let mut deliveries = Vec::new();
            for value in &values {
                let event = Event::new(value.clone()).with_key(value.clone());
                deliveries.push(publisher.send(event).await.expect("the publisher accepts the event"));
            }
            for delivery in deliveries {
                delivery.await.expect("every event is stored");
            }
        });
        values
    }

    /// Adds a member that handles events until it is told to leave.
    pub fn join(&self, options: GroupOptions, handled: &HandledLog) -> Member {
        let join_future = self.client.group_consumer(self.stream, self.group_name, options);
        let consumer = self.runtime.block_on(join_future).expect("the member joins the group");
        let stopper = consumer.stopper();
        let task = self.runtime.spawn(run_member(consumer, self.region.clone(), handled.clone()));
        Member { stopper, task }
    }

    /// Adds a queue worker that handles each job with `work`.
    pub fn spawn_worker<R>(
        &self,
        name: &str,
        options: WorkerOptions,
        handled: &HandledLog,
        work: impl Fn(&Job) -> R + Send + Sync + 'static,
    ) -> Member
    where
        R: Future<Output = Result<(), JobError>> + Send + 'static,
    {
        let worker = self.client.queue_worker(self.stream, self.group_name, options);
        let (stopper, handler, handled) = (worker.stopper(), name.to_owned(), handled.clone());
        let on_job = move |job: Job| {
            handled.record(&handler, &job, job.tries > 1);
            work(&job)
        };
        let task =
            self.runtime.spawn(async move { worker.run(on_job).await.expect("the worker does not fail") });
        Member { stopper, task }
    }

    /// Returns the wall-clock time of the responding node, in Unix milliseconds.
    pub fn clock_ms(&self) -> u64 {
        let node = self.runtime.block_on(self.client.admin().node()).expect("a node responds");
        node.condition.expect("the response includes the node's condition").answered_at_ms
    }

    /// Waits until the region lists the group. Listing never creates the group.
    pub fn wait_until_group_listed(&self) {
        wait_until(&format!("{} knows the group", self.region), WAIT_TIMEOUT, || {
            let admin = self.client.admin();
            let groups = self.runtime.block_on(admin.list_groups(Some(self.stream)));
            let groups = groups.map_err(|error| error.to_string())?;
            let is_listed = groups.iter().any(|group| group.group == self.group_name);
            if is_listed { Ok(()) } else { Err(format!("{groups:?}")) }
        });
    }

    /// Waits until this region's mirror of a queue that is active in `origin` shows `settled_count` events as handled.
    pub fn wait_for_mirrored_settlements(&self, origin: &str, settled_count: usize) {
        wait_until(&format!("{} has the state of the queue in {origin}", self.region), WAIT_TIMEOUT, || {
            let admin = self.client.admin();
            let state = self.runtime.block_on(admin.group_state(self.stream, self.group_name, origin));
            let state = state.map_err(|error| error.to_string())?;
            let mut handled_offsets = BTreeSet::new();
            for range in &state.handled {
                let partition = range.lane.map(|lane| lane.partition);
                handled_offsets.extend((range.first..range.next).map(|offset| (partition, offset)));
            }
            if handled_offsets.len() == settled_count { Ok(()) } else { Err(format!("{state:?}")) }
        });
    }

    /// Waits until the group satisfies `predicate`, and returns it.
    pub fn wait_for_group(&self, description: &str, predicate: impl Fn(&v1::Group) -> bool) -> v1::Group {
        wait_until(description, WAIT_TIMEOUT, || {
            let admin = self.client.admin();
            let group = self.runtime.block_on(admin.get_group(self.stream, self.group_name));
            let group = group.map_err(|error| error.to_string())?;
            if predicate(&group) { Ok(group) } else { Err(format!("{group:?}")) }
        })
    }

    /// Waits until the group's committed offsets cover every event in this region.
    pub fn wait_committed(&self) -> v1::Group {
        self.wait_for_group("all is committed", |group| group.lag.as_ref().is_some_and(|lag| lag.events == 0))
    }
}

/// Returns the member that owns each partition.
pub fn partition_owners(group: &v1::Group) -> BTreeMap<u32, String> {
    group.partitions.iter().map(|row| (row.partition, row.member.clone())).collect()
}

/// A running member or worker.
pub struct Member {
    stopper: Stopper,
    task: JoinHandle<()>,
}

impl Member {
    /// Stops the member and waits until it has finished its current work and left.
    pub fn leave(self, runtime: &Runtime) {
        self.stopper.stop();
        runtime.block_on(self.task).expect("the member leaves cleanly");
    }
}

async fn run_member(mut consumer: GroupConsumer, region: String, handled: HandledLog) {
    loop {
        match consumer.next().await {
            Ok(Some(event)) => handled.record(&region, &event, event.may_be_repeated),
            Ok(None) => break,
            // Keep polling after an error, as an application would after a region outage. The next poll rejoins the
            // group.
            Err(error) => {
                print_uncaptured_line(&format!("groups: a member in {region}: {error}"));
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
    consumer.close().await.expect("the final commit succeeds");
}
