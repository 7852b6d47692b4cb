//! The conformance agent of the Rust client. services/sdk/conformance/README.md specifies its commands and reports.

use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use meridian_sdk::types::{Cursor, Lane, Offset, Partition, Timestamp};
use meridian_sdk::{
    Client, ClientOptions, Codec, ConsumeError, ConsumedEvent, ConsumerOptions, Event, Failover, GroupError,
    GroupItem, GroupOptions, GroupScope, Header, Item, Job, JobError, PublishError, PublisherOptions,
    SdkError, StartFrom, Stopper, Stored, TlsOptions, WorkerOptions,
};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinSet, LocalSet, spawn_local};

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
        other => Err(format!("unknown command {other}").into()),
    };
    report("closed", &spec.id, result.map_or_else(|error| error_fields(error.as_ref()), |()| json!({})));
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
    let mut clients =
        spec.endpoints.iter().map(|region| connect(spec, region.clone())).collect::<Outcome<Vec<_>>>()?;
    let nearest = clients.remove(0);
    let mut publisher = if clients.is_empty() {
        nearest.publisher(&spec.stream, options).await?
    } else {
        let failover = Failover::to(clients);
        let failover = if spec.repeat_elsewhere { failover.repeat_elsewhere() } else { failover };
        nearest.failover_publisher(&spec.stream, options, failover).await?
    };
    if let Some(regions) = spec.regions {
        publisher = publisher.in_regions(regions, Duration::from_secs(30));
    }
    report("ready", &spec.id, json!({}));
    let mut deliveries = JoinSet::new();
    while let Some(command) = commands.recv().await.filter(|command| command.op == "send") {
        let Command { id, n, key, value, headers, partition, time_ms, .. } = command;
        let event = Event {
            key: key.as_deref().map(from_hex),
            value: value.as_deref().map(from_hex),
            headers: headers
                .into_iter()
                .map(|(key, value)| Header { key, value: value.as_deref().map(from_hex) })
                .collect(),
            timestamp: time_ms.map(Timestamp),
            partition: partition.map(Partition),
        };
        let delivery = publisher.send(event).await;
        deliveries.spawn_local(async move {
            let result = match delivery {
                Ok(delivery) => delivery.await,
                Err(error) => Err(error),
            };
            let (op, mut fields) = match result {
                Ok(ack) => ("ack", position_fields(ack.lane, ack.offset)),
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
    let client = connect(spec, spec.endpoints.concat())?;
    let mut consumer =
        client.consumer(&spec.stream, ConsumerOptions { from, ..ConsumerOptions::default() })?;
    loop {
        let item = tokio::select! {
            item = consumer.next() => item?,
            _ = commands.recv() => return Ok(()),
        };
        match item {
            Item::Event(event) => {
                let mut fields = event_fields(&event);
                fields["cursor"] = json!(consumer.cursor().map(ToString::to_string));
                report("event", &spec.id, fields);
            }
            Item::Gap(_) => report("gap", &spec.id, json!({})),
            Item::Mark(mark) if mark.caught_up && spec.until_caught_up => return Ok(()),
            Item::Mark(_) => {}
        }
    }
}

async fn join_group(spec: &Command, commands: Commands) -> Outcome {
    let mut options = GroupOptions::default();
    if let Some(millis) = spec.session_ms {
        options = options.session_timeout(Duration::from_millis(millis));
    }
    if spec.global {
        options = options.scope(GroupScope::Global);
    }
    let client = connect(spec, spec.endpoints.concat())?;
    let mut member = client.group_consumer(&spec.stream, &spec.group, options).await?;
    let handlers = Handlers::start(&spec.id, commands, member.stopper());
    while let Some(item) = member.next_item().await? {
        match item {
            GroupItem::Event(event) => {
                let mut fields = event_fields(&event);
                fields["may_be_repeated"] = json!(event.may_be_repeated);
                let _ = handlers.begin(fields).await;
            }
            GroupItem::Gap(_) => report("gap", &spec.id, json!({})),
            _ => {}
        }
    }
    Ok(member.close().await?)
}

async fn work(spec: &Command, commands: Commands) -> Outcome {
    let mut options = WorkerOptions::default();
    if let Some(events) = spec.concurrency {
        options = options.concurrency(events);
    }
    let worker = connect(spec, spec.endpoints.concat())?.queue_worker(&spec.stream, &spec.group, options);
    let handlers = Handlers::start(&spec.id, commands, worker.stopper());
    let handle = move |job: Job| {
        let mut fields = event_fields(&job);
        fields["tries"] = json!(job.tries);
        let finished = handlers.begin(fields);
        async move {
            match finished.await.unwrap_or_default().as_str() {
                "ok" => Ok(()),
                "reject" => Err(JobError::reject("rejected by the driver")),
                _ => Err(JobError::retry("failed by the driver")),
            }
        }
    };
    Ok(worker.run(handle).await?)
}

/// The deliveries of a group member or worker that wait for their `finish` command.
#[derive(Default)]
struct Handlers {
    id: String,
    deliveries: AtomicU64,
    waiting: Mutex<HashMap<u64, oneshot::Sender<String>>>,
}

impl Handlers {
    /// Starts a task that executes the commands `finish` and `close`.
    fn start(id: &str, mut commands: Commands, stopper: Stopper) -> Arc<Self> {
        let handlers = Arc::new(Self { id: id.to_owned(), ..Self::default() });
        let shared = Arc::clone(&handlers);
        spawn_local(async move {
            while let Some(command) = commands.recv().await {
                if command.op == "close" {
                    stopper.stop();
                } else if let Some(handler) = shared.waiting.lock().remove(&command.n) {
                    let _ = handler.send(command.outcome);
                }
            }
        });
        handlers
    }

    /// Reports a delivery, and returns a receiver for its outcome.
    fn begin(&self, mut fields: Value) -> oneshot::Receiver<String> {
        let n = self.deliveries.fetch_add(1, Ordering::Relaxed);
        let (handler, finished) = oneshot::channel();
        self.waiting.lock().insert(n, handler);
        fields["n"] = json!(n);
        report("event", &self.id, fields);
        finished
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
