//! The conformance agent of the Rust client. services/sdk/conformance/README.md specifies its commands and reports.

use std::collections::HashMap;
use std::error::Error;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use meridian_sdk::types::{Cursor, Lane, Offset, Partition, Timestamp};
use meridian_sdk::{
    Client, ClientOptions, Codec, ConsumeError, ConsumedEvent, ConsumerOptions, Event, Failover,
    FilterFailure, GapError, GapPolicy, GroupError, GroupItem, GroupOptions, GroupScope, Header, Item, Job,
    JobError, NextError, PublishError, PublisherOptions, SdkError, StartFrom, Stopper, Stored, TlsOptions,
    WorkerOptions, v1,
};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, LocalSet, block_in_place, spawn_local};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;
type Commands = mpsc::UnboundedReceiver<Command>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Command {
    op: String,
    id: String,
    stream: String,
    endpoints: Vec<Vec<String>>,
    ca_file: Option<String>,
    api_key_file: Option<String>,
    compression: Option<String>,
    repeat_elsewhere: bool,
    regions: Option<u32>,
    n: u64,
    key: Option<String>,
    value: Option<String>,
    headers: Vec<(String, Option<String>)>,
    partition: Option<u32>,
    time_ms: Option<u64>,
    from: String,
    cursor: String,
    until_caught_up: bool,
    group: String,
    session_ms: Option<u64>,
    global: bool,
    concurrency: Option<usize>,
    outcome: String,
    client: Option<String>,
    on_gap: Option<String>,
    manual_commit: bool,
    poll_ms: Option<u64>,
    max_handling_ms: Option<u64>,
    outage_ms: Option<u64>,
    when_overdue: String,
    ms: u64,
    call: String,
    timeout_ms: Option<u64>,
    partitions: Option<u32>,
    retention_ms: Option<u64>,
    max_tries: u32,
    idempotency_key: Option<String>,
    deliver_at_ms: Option<u64>,
    filter: Option<String>,
}

impl Command {
    fn filter_failure_callback(&self) -> impl Fn(&FilterFailure) + use<> {
        let id = self.id.clone();
        move |failure| {
            let mut fields = position_fields(failure.lane, failure.offsets[0]);
            fields["offsets"] = failure.offsets.iter().map(|offset| offset.0.to_string()).collect();
            fields["message"] = json!(failure.reason);
            report("filter_failure", &id, fields);
        }
    }

    fn gap_policy(&self) -> Option<GapPolicy> {
        match self.on_gap.as_deref()? {
            "skip" => Some(GapPolicy::Skip),
            "report" => Some(GapPolicy::Report),
            "stop" => Some(GapPolicy::Stop),
            _ => None,
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    LocalSet::new().run_until(dispatch_commands()).await
}

async fn dispatch_commands() -> Outcome {
    let mut inboxes: HashMap<String, mpsc::UnboundedSender<Command>> = HashMap::new();
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let command: Command = serde_json::from_str(&line)?;
        if let Some(inbox) = inboxes.get(&command.id) {
            let _ = inbox.send(command);
        } else {
            let (inbox, commands) = mpsc::unbounded_channel();
            inboxes.insert(command.id.clone(), inbox);
            spawn_local(run(command, commands));
        }
    }
    Ok(())
}

async fn run(spec: Command, commands: Commands) {
    let result = match spec.op.as_str() {
        "publisher" => Box::pin(publish(&spec, commands)).await,
        "consumer" => Box::pin(consume(&spec, commands)).await,
        "group" => Box::pin(join_group(&spec, commands)).await,
        "worker" => Box::pin(work(&spec, commands)).await,
        "admin" => Box::pin(administer(&spec)).await,
        other => Err(format!("unknown command {other}").into()),
    };
    report("closed", &spec.id, result.map_or_else(|error| error_fields(error.as_ref()), |()| json!({})));
}

/// Returns the shared client that the command names, or else a new client.
fn client_of(spec: &Command) -> Outcome<Client> {
    static SHARED_CLIENTS: LazyLock<Mutex<HashMap<String, Client>>> = LazyLock::new(Mutex::default);
    let client = connect(spec, spec.endpoints.concat())?;
    let Some(name) = spec.client.clone() else { return Ok(client) };
    Ok(SHARED_CLIENTS.lock().entry(name).or_insert(client).clone())
}

fn connect(spec: &Command, endpoints: Vec<String>) -> Outcome<Client> {
    let mut client = Client::connect(endpoints, ClientOptions::default())?;
    if let Some(file) = &spec.ca_file {
        client = client.with_tls(&TlsOptions::default().with_ca(file))?;
    }
    if let Some(file) = &spec.api_key_file {
        client = client.with_api_key_file(file)?;
    }
    Ok(client)
}

async fn publish(spec: &Command, mut commands: Commands) -> Outcome {
    let mut options = PublisherOptions::default();
    if let Some(name) = &spec.compression {
        options.codec =
            Codec::ALL.into_iter().find(|codec| codec.name() == name.as_str()).ok_or("unknown codec")?;
    }
    let (client, failover) = match spec.endpoints.as_slice() {
        [] | [_] => (client_of(spec)?, None),
        _ if spec.client.is_some() => (client_of(spec)?, Some(Failover::across_endpoints())),
        [nearest, others @ ..] => {
            let others =
                others.iter().map(|region| connect(spec, region.clone())).collect::<Outcome<Vec<_>>>()?;
            (connect(spec, nearest.clone())?, Some(Failover::to(others)))
        }
    };
    let publisher = match failover {
        None => client.publisher(&spec.stream, options).await?,
        Some(failover) => {
            let failover = if spec.repeat_elsewhere { failover.repeat_elsewhere() } else { failover };
            client.failover_publisher(&spec.stream, options, failover).await?
        }
    };
    let publisher = Rc::new(match spec.regions {
        Some(regions) => publisher.in_regions(regions, Duration::from_secs(30)),
        None => publisher,
    });
    report("ready", &spec.id, json!({}));
    let mut deliveries = JoinSet::new();
    while let Some(command) = commands.recv().await.filter(|command| command.op != "close") {
        if command.op == "flush" {
            let publisher = Rc::clone(&publisher);
            let mut flush = Box::pin(async move {
                let result = publisher.flush().await;
                // Let the acknowledged deliveries report first.
                tokio::task::yield_now().await;
                report(
                    "flushed",
                    &command.id,
                    result.map_or_else(|error| error_fields(&error), |()| json!({})),
                );
            });
            // Start the flush before the next `send`.
            if flush.as_mut().now_or_never().is_none() {
                deliveries.spawn_local(flush);
            }
            continue;
        }
        let Command {
            id, n, key, value, headers, partition, time_ms, idempotency_key, deliver_at_ms, ..
        } = command;
        let mut event = Event {
            key: key.as_deref().map(from_hex),
            value: value.as_deref().map(from_hex),
            headers: headers
                .into_iter()
                .map(|(key, value)| Header { key, value: value.as_deref().map(from_hex) })
                .collect(),
            timestamp: time_ms.map(Timestamp),
            partition: partition.map(Partition),
        };
        if let Some(key) = idempotency_key {
            event = event.with_idempotency_key(key);
        }
        if let Some(time_ms) = deliver_at_ms {
            event = event.deliver_at(Timestamp(time_ms));
        }
        let delivery = publisher.send(event).await;
        deliveries.spawn_local(async move {
            let result = match delivery {
                Ok(delivery) => delivery.await,
                Err(error) => Err(error),
            };
            let (op, mut fields) = match result {
                Ok(ack) => {
                    let mut fields = position_fields(ack.lane, ack.offset);
                    fields["duplicate"] = json!(ack.duplicate);
                    ("ack", fields)
                }
                Err(error) => {
                    let mut fields = error_fields(&error);
                    fields["may_be_stored"] = json!(error.stored() == Stored::Unknown);
                    ("nack", fields)
                }
            };
            fields["n"] = json!(n);
            report(op, &id, fields);
        });
    }
    let flushed = publisher.flush().await;
    deliveries.join_all().await;
    Ok(flushed?)
}

async fn consume(spec: &Command, mut commands: Commands) -> Outcome {
    let from = match spec.from.as_str() {
        "end" => StartFrom::End,
        "time" => StartFrom::Time(Timestamp(spec.time_ms.unwrap_or_default())),
        "cursor" => StartFrom::Cursor(spec.cursor.parse::<Cursor>()?),
        _ => StartFrom::Start,
    };
    let mut options = ConsumerOptions { from, ..ConsumerOptions::default() };
    options.timeout = spec.outage_ms.map_or(options.timeout, Duration::from_millis);
    let mut consumer = client_of(spec)?
        .consumer(&spec.stream, options)?
        .filter(spec.filter.clone().unwrap_or_default())
        .on_filter_failure(spec.filter_failure_callback());
    loop {
        let next_item = async {
            match spec.gap_policy() {
                Some(policy) => consumer.next_with(policy).await,
                None => consumer.next().await.map_err(NextError::Consume),
            }
        };
        let item = tokio::select! {
            item = next_item => item?,
            _ = commands.recv() => return Ok(()),
        };
        match item {
            Item::Event(event) => {
                let mut fields = event_fields(&event);
                fields["cursor"] = json!(consumer.cursor().map(ToString::to_string));
                report("event", &spec.id, fields);
            }
            Item::Gap(_) if spec.on_gap.is_none() => report("gap", &spec.id, json!({})),
            Item::Mark(mark) if mark.caught_up && spec.until_caught_up => return Ok(()),
            Item::Gap(_) | Item::Mark(_) => {}
        }
    }
}

async fn join_group(spec: &Command, commands: Commands) -> Outcome {
    let mut options = GroupOptions::default()
        .filter(spec.filter.clone().unwrap_or_default())
        .on_filter_failure(spec.filter_failure_callback());
    if let Some(millis) = spec.session_ms {
        options = options.session_timeout(Duration::from_millis(millis));
    }
    if spec.global {
        options = options.scope(GroupScope::Global);
    }
    if spec.manual_commit {
        options = options.manual_commit();
    }
    if let Some(policy) = spec.gap_policy() {
        options = options.on_gap(policy);
    }
    let mut member = client_of(spec)?.group_consumer(&spec.stream, &spec.group, options).await?;
    let handlers = Handlers::start(&spec.id, commands, member.stopper());
    let poll_timeout = spec.poll_ms.map_or(Duration::MAX, Duration::from_millis);
    loop {
        if handlers.should_resume.swap(false, Ordering::Relaxed) {
            member.resume(&member.partitions());
        }
        let Ok(item) = tokio::time::timeout(poll_timeout, member.next_item()).await else {
            report("idle", &spec.id, json!({}));
            continue;
        };
        match item {
            Ok(Some(GroupItem::Event(event))) => {
                let mut fields = event_fields(&event);
                fields["may_be_repeated"] = json!(event.may_be_repeated);
                match handlers.begin(fields).recv().await.unwrap_or_default().outcome.as_str() {
                    "fail" => break,
                    "commit" => member.commit_event(&event).await?,
                    "pause" => member.pause(&member.partitions()),
                    _ => {}
                }
            }
            Ok(Some(GroupItem::Gap(_))) if spec.on_gap.is_none() => report("gap", &spec.id, json!({})),
            Ok(Some(_)) => {}
            Ok(None) => break,
            Err(GroupError::Gap(error)) => {
                member.close().await?;
                return Err(error.into());
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(member.close().await?)
}

async fn work(spec: &Command, commands: Commands) -> Outcome {
    /// Runs the workers whose handlers block a thread. It is never dropped, so the process can exit while they hang.
    static THREADED_RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().expect("a runtime"));

    let mut options = WorkerOptions::default();
    if let Some(events) = spec.concurrency {
        options = options.concurrency(events);
    }
    if let Some(millis) = spec.max_handling_ms {
        options = options.max_handling(Duration::from_millis(millis));
    }
    if let Some(millis) = spec.outage_ms {
        options = options.outage_limit(Duration::from_millis(millis));
    }
    let worker = client_of(spec)?.queue_worker(&spec.stream, &spec.group, options);
    let handlers = Handlers::start(&spec.id, commands, worker.stopper());
    let blocks_thread = spec.when_overdue == "hang";
    let run =
        async move { worker.run(move |job| handle_job(job, Arc::clone(&handlers), blocks_thread)).await };
    Ok(if blocks_thread { THREADED_RUNTIME.spawn(run).await? } else { run.await }?)
}

/// Waits for a job's `finish`. The worker cancels a handler by dropping it, so only blocking ignores a cancellation.
async fn handle_job(job: Job, handlers: Arc<Handlers>, blocks_thread: bool) -> Result<(), JobError> {
    let mut fields = event_fields(&job);
    fields["tries"] = json!(job.tries);
    let mut commands = handlers.begin(fields);
    loop {
        let command =
            if blocks_thread { block_in_place(|| commands.blocking_recv()) } else { commands.recv().await };
        let command = command.unwrap_or_default();
        match (command.op.as_str(), command.outcome.as_str()) {
            ("extend", _) => job.extend(Duration::from_millis(command.ms)),
            (_, "ok") => return Ok(()),
            (_, "reject") => return Err(JobError::reject("rejected by the driver")),
            _ => return Err(JobError::retry("failed by the driver")),
        }
    }
}

async fn administer(spec: &Command) -> Outcome {
    let mut admin = client_of(spec)?.admin();
    if let Some(millis) = spec.timeout_ms {
        admin = admin.with_timeout(Duration::from_millis(millis));
    }
    let (stream, group) = (spec.stream.as_str(), spec.group.as_str());
    let result = match spec.call.as_str() {
        "ensure_stream" => {
            let (partitions, retention_ms) = (spec.partitions.unwrap_or(1), spec.retention_ms);
            let settings = v1::StreamSettings { partitions, retention_ms, ..Default::default() };
            let settings = admin.ensure_stream(stream, settings).await?.settings;
            json!({ "partitions": settings.unwrap_or_default().partitions })
        }
        "put_queue" => {
            let settings = v1::QueueSettings { max_tries: spec.max_tries, ..Default::default() };
            admin
                .put_filtered_queue(stream, group, settings, StartFrom::Start, spec.filter.as_deref())
                .await?;
            json!({})
        }
        "redrive" => json!({ "count": admin.redrive(stream, group, 0).await?.redriven }),
        "group_lag" => json!({ "lag": admin.get_group(stream, group).await?.lag.unwrap_or_default().events }),
        "reset_group" => {
            admin.reset_group(stream, group, StartFrom::Start, false).await?;
            json!({})
        }
        other => return Err(format!("unknown call {other}").into()),
    };
    report("result", &spec.id, result);
    Ok(())
}

/// The deliveries of a group member or worker that wait for their `finish` command.
#[derive(Default)]
struct Handlers {
    id: String,
    deliveries: AtomicU64,
    waiting: Mutex<HashMap<u64, mpsc::UnboundedSender<Command>>>,
    should_resume: AtomicBool,
}

impl Handlers {
    /// Starts a task that executes `close` and `resume`, and passes `finish` and `extend` to their delivery.
    fn start(id: &str, mut commands: Commands, stopper: Stopper) -> Arc<Self> {
        let handlers = Arc::new(Self { id: id.to_owned(), ..Self::default() });
        let shared = Arc::clone(&handlers);
        spawn_local(async move {
            while let Some(command) = commands.recv().await {
                let handler = match command.op.as_str() {
                    "close" => {
                        stopper.stop();
                        continue;
                    }
                    "resume" => {
                        shared.should_resume.store(true, Ordering::Relaxed);
                        continue;
                    }
                    "extend" => shared.waiting.lock().get(&command.n).cloned(),
                    _ => shared.waiting.lock().remove(&command.n),
                };
                if let Some(handler) = handler {
                    let _ = handler.send(command);
                }
            }
        });
        handlers
    }

    /// Reports a delivery, and returns a receiver for its commands.
    fn begin(&self, mut fields: Value) -> Commands {
        let n = self.deliveries.fetch_add(1, Ordering::Relaxed);
        let (handler, commands) = mpsc::unbounded_channel();
        self.waiting.lock().insert(n, handler);
        fields["n"] = json!(n);
        report("event", &self.id, fields);
        commands
    }
}

fn report(op: &str, id: &str, mut fields: Value) {
    fields["op"] = json!(op);
    fields["id"] = json!(id);
    println!("{fields}");
}

fn position_fields(lane: Lane, offset: Offset) -> Value {
    json!({ "region": lane.origin.region.0, "partition": lane.partition.0, "offset": offset.0.to_string() })
}

fn event_fields(event: &ConsumedEvent) -> Value {
    let header_fields = |header: &Header| json!([header.key, header.value.as_deref().map(to_hex)]);
    let mut fields = position_fields(event.lane, event.offset);
    fields["key"] = json!(event.key.as_deref().map(to_hex));
    fields["value"] = json!(event.value.as_deref().map(to_hex));
    fields["headers"] = Value::Array(event.headers.iter().map(header_fields).collect());
    fields["time_ms"] = json!(event.timestamp.0);
    fields
}

fn error_fields(error: &(dyn Error + 'static)) -> Value {
    json!({ "reason": reason_of(error), "message": error.to_string() })
}

fn reason_of(error: &(dyn Error + 'static)) -> &'static str {
    match error.downcast_ref::<NextError>() {
        Some(NextError::Consume(error)) => return reason_of(error),
        Some(NextError::Gap(error)) => return reason_of(error),
        None if error.is::<GapError>() => return "GAP",
        None => {}
    }
    match (error.downcast_ref::<SdkError>(), error.downcast_ref::<PublishError>()) {
        (Some(SdkError::Refused(error)), _) | (_, Some(PublishError::Refused { error, .. })) => {
            return error.reason.as_str();
        }
        (_, Some(PublishError::Client(error))) => return reason_of(error),
        (_, Some(PublishError::Abandoned { earlier, .. })) => return reason_of(&**earlier),
        _ => {}
    }
    match (error.downcast_ref::<ConsumeError>(), error.downcast_ref::<GroupError>()) {
        (Some(ConsumeError::Client(error)), _) | (_, Some(GroupError::Client(error))) => reason_of(error),
        (Some(ConsumeError::OtherStream { .. }), _) => "STREAM_RECREATED",
        (_, Some(GroupError::Consume(error))) => reason_of(error),
        _ => "",
    }
}

fn to_hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])).collect()
}

fn from_hex(digits: &str) -> Bytes {
    let byte_at = |index: usize| u8::from_str_radix(&digits[index..index + 2], 16).expect("hex digits");
    (0..digits.len()).step_by(2).map(byte_at).collect()
}
