//! Runs the scenarios shared by all clients (services/sdk/scenarios) against the fake bus. The conformance driver
//! runs them against a real cluster.

mod history;
mod scenario;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use history::{Action, DeliveredEvent, History};
use meridian_sdk::fake::FakeBus;
use meridian_sdk::types::Partition;
use meridian_sdk::{
    Client, ConsumerOptions, Event, GroupOptions, Item, Job, JobError, PublisherOptions, Reason, SdkError,
    StartFrom, Stopper, WorkerOptions, v1,
};
use scenario::{Scenario, Step};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

const SCENARIO_TIMEOUT: Duration = Duration::from_secs(60);
/// The name of the group or queue.
const GROUP_NAME: &str = "work";
/// Enough semaphore permits for a member to handle all events of any scenario without blocking.
const UNLIMITED_PERMITS: usize = 1_000_000;

/// The fake bus uses Tokio's paused clock, so waits finish immediately.
#[tokio::test(start_paused = true)]
async fn fake_bus_passes_scenarios() {
    for (name, scenario) in scenario::load_all() {
        let client = FakeBus::new().client();
        run(&client, &name, scenario).await;
    }
}

async fn run(client: &Client, name: &str, scenario: Scenario) {
    println!("{name}: {}", scenario.says);
    let mut runner = ScenarioRunner::start(client, name, scenario).await;
    let history = Arc::clone(&runner.history);
    if tokio::time::timeout(SCENARIO_TIMEOUT, runner.run_steps()).await.is_err() {
        panic!("{name} timed out; handled so far: {:?}", history.handled_events());
    }
}

/// The state of a running scenario.
struct ScenarioRunner {
    client: Client,
    stream: String,
    scenario: Arc<Scenario>,
    history: Arc<History>,
    members: BTreeMap<String, Member>,
    published_count: u64,
    /// The number of the latest published event with each key.
    last_event_by_key: BTreeMap<u64, u64>,
    next_with_same_key: BTreeMap<u64, u64>,
}

struct Member {
    /// Controls the member's progress: the member needs one permit to finish handling each event.
    event_permits: Arc<Semaphore>,
    stopper: Stopper,
    task: JoinHandle<()>,
}

impl ScenarioRunner {
    async fn start(client: &Client, name: &str, scenario: Scenario) -> Self {
        let settings =
            v1::StreamSettings { partitions: scenario.partitions, ..v1::StreamSettings::default() };
        client.admin().create_stream(name, settings).await.unwrap();
        if let Some(queue) = &scenario.queue {
            let settings = v1::QueueSettings {
                lease_ms: queue.lease_ms,
                max_tries: queue.max_tries,
                dead_letters: queue.dead_letters.clone(),
                ordered_by_key: queue.ordered_by_key,
                retry_after_ms: queue.retry_after_ms,
                delay_ms: queue.delay_ms,
            };
            let create_result = client.admin().put_queue(name, GROUP_NAME, settings, StartFrom::Start).await;
            assert!(create_result.unwrap().1, "it is new");
        }
        Self {
            client: client.clone(),
            stream: name.to_owned(),
            scenario: Arc::new(scenario),
            history: Arc::default(),
            members: BTreeMap::new(),
            published_count: 0,
            last_event_by_key: BTreeMap::new(),
            next_with_same_key: BTreeMap::new(),
        }
    }

    async fn run_steps(&mut self) {
        let scenario = Arc::clone(&self.scenario);
        for step in &scenario.steps {
            match step {
                Step::Publish { publish, keys } => self.publish(*publish, *keys).await,
                Step::Join { join, concurrency } => {
                    let member = match &scenario.queue {
                        Some(_) => self.start_worker(join, concurrency.unwrap_or(1)),
                        None => self.join(join).await,
                    };
                    assert!(self.members.insert(join.clone(), member).is_none(), "{join} is there");
                }
                Step::Handle { handle, by } => {
                    let target_count = self.history.finished_count(by) + handle;
                    self.members[by].event_permits.add_permits(*handle);
                    self.history.wait_until(|history| history.finished_count(by) >= target_count).await;
                }
                Step::Leave { leave } => {
                    let member = self.members.remove(leave).expect("the member has joined");
                    member.leave().await;
                }
                Step::Kill { kill } => {
                    let member = self.members.remove(kill).expect("the member has joined");
                    self.history.record_kill(kill);
                    member.task.abort();
                    let _ = member.task.await;
                }
            }
        }
        let dead_letters = &scenario.expect.dead;
        self.members.values().for_each(|member| member.event_permits.add_permits(UNLIMITED_PERMITS));
        let expected: BTreeSet<u64> =
            (0..self.published_count).filter(|event| !dead_letters.contains(event)).collect();
        self.history.wait_until(|history| history.handled_events().is_superset(&expected)).await;
        if scenario.queue.is_some() {
            self.check_dead_letters(dead_letters).await;
        }
        for (_, member) in std::mem::take(&mut self.members) {
            member.leave().await;
        }
        assert_eq!(self.history.handled_events(), expected);
        match &scenario.queue {
            Some(_) => self.history.check_queue(&scenario, &self.next_with_same_key),
            None => self.history.check_group(&scenario),
        }
    }

    async fn publish(&mut self, events: u64, keys: Option<u64>) {
        let publisher = self.client.publisher(&self.stream, PublisherOptions::default()).await.unwrap();
        let mut deliveries = Vec::new();
        for number in self.published_count..self.published_count + events {
            let event = Event::new(number.to_string());
            let event = match keys {
                Some(keys) => {
                    let key_number = number % keys;
                    if let Some(previous_event) = self.last_event_by_key.insert(key_number, number) {
                        self.next_with_same_key.insert(previous_event, number);
                    }
                    event.with_key(format!("k{key_number}"))
                }
                None => {
                    let partition = number % u64::from(self.scenario.partitions);
                    event.to_partition(Partition(partition as u32))
                }
            };
            deliveries.push(publisher.send(event).await.unwrap());
        }
        for delivery in deliveries {
            delivery.await.unwrap();
        }
        self.published_count += events;
    }

    async fn join(&self, name: &str) -> Member {
        let mut options = GroupOptions::default();
        if let Some(session_timeout_ms) = self.scenario.group.as_ref().and_then(|group| group.session_ms) {
            options = options.session_timeout(Duration::from_millis(session_timeout_ms));
        }
        let mut consumer = self.client.group_consumer(&self.stream, GROUP_NAME, options).await.unwrap();
        let (event_permits, stopper) = (Arc::new(Semaphore::new(0)), consumer.stopper());
        let (history, task_permits, name) =
            (Arc::clone(&self.history), Arc::clone(&event_permits), name.to_owned());
        let task = tokio::spawn(async move {
            while let Some(event) = consumer.next().await.unwrap() {
                let delivered_event = DeliveredEvent::from(&event);
                history.record(&name, Action::Started, &delivered_event);
                task_permits.acquire().await.unwrap().forget();
                history.record(&name, Action::Handled, &delivered_event);
            }
            consumer.close().await.unwrap();
        });
        Member { event_permits, stopper, task }
    }

    fn start_worker(&self, name: &str, concurrency: usize) -> Member {
        let options = WorkerOptions::default().concurrency(concurrency);
        let worker = self.client.queue_worker(&self.stream, GROUP_NAME, options);
        let (event_permits, stopper) = (Arc::new(Semaphore::new(0)), worker.stopper());
        let handler = Arc::new(JobHandler {
            name: name.to_owned(),
            scenario: Arc::clone(&self.scenario),
            history: Arc::clone(&self.history),
            job_permits: Arc::clone(&event_permits),
        });
        let task = tokio::spawn(async move {
            worker.run(move |job| Arc::clone(&handler).handle(job)).await.unwrap();
        });
        Member { event_permits, stopper, task }
    }

    /// Waits for the expected dead letters, and asserts that there are no others.
    async fn check_dead_letters(&self, expected: &BTreeSet<u64>) {
        let stream = format!("{}.{GROUP_NAME}.dead", self.stream);
        loop {
            match self.client.admin().get_stream(&stream).await {
                Ok(_) => break,
                Err(SdkError::Refused(error)) if error.reason == Reason::StreamNotFound => {
                    if expected.is_empty() {
                        return;
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                Err(error) => panic!("{error}"),
            }
        }
        let mut consumer = self.client.consumer(&stream, ConsumerOptions::default()).unwrap();
        let mut dead_letters = Vec::new();
        loop {
            match consumer.next().await.unwrap() {
                Item::Event(event) => {
                    let value = event.value.expect("a value");
                    dead_letters.push(std::str::from_utf8(&value).unwrap().parse::<u64>().unwrap());
                }
                Item::Mark(mark) if mark.caught_up && dead_letters.len() >= expected.len() => break,
                Item::Mark(_) => {}
                Item::Gap(gap) => panic!("{gap:?}"),
            }
        }
        dead_letters.sort_unstable();
        assert_eq!(dead_letters, expected.iter().copied().collect::<Vec<_>>(), "the dead letters");
    }
}

impl Member {
    /// Stops the member after it finishes its current events.
    async fn leave(self) {
        self.stopper.stop();
        self.event_permits.add_permits(UNLIMITED_PERMITS);
        self.task.await.unwrap();
    }
}

/// A queue handler that fails or succeeds as the scenario specifies.
struct JobHandler {
    name: String,
    scenario: Arc<Scenario>,
    history: Arc<History>,
    job_permits: Arc<Semaphore>,
}

impl JobHandler {
    async fn handle(self: Arc<Self>, job: Job) -> Result<(), JobError> {
        let delivered_event = DeliveredEvent::from(&job);
        self.history.record(&self.name, Action::Started, &delivered_event);
        self.job_permits.acquire().await?.forget();
        let should_fail =
            self.scenario.fails.get(&delivered_event.number).is_some_and(|tries| job.tries <= *tries);
        let should_reject = self.scenario.rejects.contains(&delivered_event.number);
        let action = if should_fail || should_reject { Action::Failed } else { Action::Handled };
        self.history.record(&self.name, action, &delivered_event);
        match (should_reject, should_fail) {
            (true, _) => Err(JobError::reject("it can never be handled")),
            (_, true) => Err(JobError::retry("not this time")),
            _ => Ok(()),
        }
    }
}
