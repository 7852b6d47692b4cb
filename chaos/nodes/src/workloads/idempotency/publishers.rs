//! Publishes events with idempotency keys. Every attempt uses a new Rust client, or a new gRPC connection to one node.

use std::cell::RefCell;
use std::error::Error;
use std::time::Duration;

use futures::future::join_all;
use meridian_sdk::types::{Clock as _, Cursor, Lane, Offset, SystemClock};
use meridian_sdk::v1::event_result::Result as EventResult;
use meridian_sdk::v1::event_service_client::EventServiceClient;
use meridian_sdk::{PublishError, PublisherOptions, v1};
use rand::seq::IndexedRandom as _;
use tokio::time::{Instant, sleep, timeout};

use super::history::{History, KeyedEvent, Outcome, Reply};
use crate::plan::StreamKind;
use crate::workloads::events::history::Reading;
use crate::workloads::writer::{POLL_INTERVAL, Position, Writer};

/// Outlasts an election, but not every failover.
const ATTEMPT_TIMEOUT_MS: u64 = 5000;
const FINAL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Most repeats use one of this many latest keys, whose first attempts may still be in flight.
const RECENT_KEY_COUNT: usize = 8;
const REUSED_KEY_CAUSE: &str = "idempotency_key_reused";

pub struct Publishers<'a, 'b> {
    writer: &'a Writer<'b>,
    pub history: RefCell<History>,
}

impl<'a, 'b> Publishers<'a, 'b> {
    pub fn new(writer: &'a Writer<'b>, window: Option<Duration>) -> Self {
        Self { writer, history: RefCell::new(History { window, ..History::default() }) }
    }

    pub async fn publish_during_faults(&self) {
        let context = self.writer.context;
        while !context.is_healed() {
            let keys: Vec<usize> = (0..rand::random_range(1..=4_u32)).map(|_| self.choose_key()).collect();
            join_all((0..rand::random_range(1..=2_u32)).map(|_| self.attempt(&keys))).await;
            sleep(Duration::from_millis(rand::random_range(1..2000))).await;
        }
    }

    fn choose_key(&self) -> usize {
        let History { numbers_by_key: keys, created_at, .. } = &mut *self.history.borrow_mut();
        let count = keys.len();
        if count > 0 && rand::random_bool(0.6) {
            let oldest = if rand::random_bool(0.6) { count.saturating_sub(RECENT_KEY_COUNT) } else { 0 };
            return rand::random_range(oldest..count);
        }
        // Events share their event keys, so that log compaction removes some. The contents of one idempotency key have
        // different event keys, which often belong to different partitions.
        let prefixes: &[&str] = if rand::random_bool(0.3) { &["order", "other"] } else { &["order"] };
        keys.push(
            prefixes.iter().map(|prefix| self.writer.register(format!("{prefix}-{}", count / 3)).0).collect(),
        );
        created_at.push((Instant::now(), SystemClock.now()));
        count
    }

    /// Some publishers crash while their request is in flight.
    async fn attempt(&self, keys: &[usize]) {
        let choose_content = |&key: &usize| {
            let number = self.history.borrow().numbers_by_key[key].choose(&mut rand::rng()).copied();
            KeyedEvent { key, number: number.expect("a key has an event") }
        };
        let events: Vec<KeyedEvent> = keys.iter().map(choose_content).collect();
        let region = self.writer.context.random_region();
        let lifetime_ms =
            if rand::random_bool(0.2) { rand::random_range(1..200) } else { ATTEMPT_TIMEOUT_MS };
        let publish = async {
            match rand::random_bool(0.5) {
                true => Box::pin(self.publish_with_client(region, &events)).await,
                false => Box::pin(self.call_node(region, &events)).await.map(drop),
            }
        };
        match timeout(Duration::from_millis(lifetime_ms), publish).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                self.writer.trace("attempt failed", format_args!("{events:?} in {region}: {error}"))
            }
            Err(_) => self.writer.trace("publisher crashed", format_args!("{events:?} in {region}")),
        }
    }

    /// Returns when `region` has answered every content of every key. `retained` has the events before `end` that are not
    /// deleted.
    pub async fn repeat_all(&self, region: &'static str, retained: &Reading, end: &Cursor) {
        let mut pending = Vec::<KeyedEvent>::new();
        for (key, numbers) in self.history.borrow().numbers_by_key.iter().enumerate() {
            pending.extend(numbers.iter().map(|&number| KeyedEvent { key, number }));
        }
        let started_at = Instant::now();
        while !pending.is_empty() {
            let result = timeout(FINAL_ATTEMPT_TIMEOUT, Box::pin(self.call_node(region, &pending))).await;
            match result {
                Ok(Ok(failed)) => pending = failed,
                error => self.writer.trace("attempt failed", format_args!("in {region}: {error:?}")),
            }
            sleep(POLL_INTERVAL).await;
        }
        for (reply, position) in self.history.borrow().acknowledgements() {
            let is_deleted =
                position.is_before(end) && retained.events.iter().all(|event| event.position != position);
            if reply.region == region && reply.requested_at >= started_at && is_deleted {
                self.writer.count("duplicate of a deleted event");
            }
        }
    }

    async fn publish_with_client(
        &self,
        region: &'static str,
        events: &[KeyedEvent],
    ) -> Result<(), Box<dyn Error>> {
        let client = self.writer.context.client(region);
        let publisher = Box::pin(client.publisher(&self.writer.stream, PublisherOptions::default())).await?;
        let (requested_at, mut deliveries) = (Instant::now(), Vec::new());
        for &event in events {
            let keyed = self.writer.event(event.number).with_idempotency_key(event.key.to_string());
            deliveries.push((event, Box::pin(publisher.send(keyed)).await?));
        }
        for (event, delivery) in deliveries {
            let outcome = match delivery.await {
                Ok(ack) => acknowledged(Position { lane: ack.lane, offset: ack.offset }, ack.duplicate),
                Err(PublishError::Refused { error, .. }) if is_reuse(error.metadata.get("cause")) => {
                    Outcome::Refused
                }
                Err(error) => return Err(error.into()),
            };
            self.record(event, region, requested_at, outcome);
        }
        Ok(())
    }

    /// Returns the events that got no definite answer.
    async fn call_node(
        &self,
        region: &'static str,
        events: &[KeyedEvent],
    ) -> Result<Vec<KeyedEvent>, Box<dyn Error>> {
        let writer = self.writer;
        let encode = |keyed: &KeyedEvent| {
            let event = writer.event(keyed.number);
            let event = v1::Event { key: event.key, value: event.value, ..v1::Event::default() };
            v1::IdempotentEvent { idempotency_key: keyed.key.to_string(), event: Some(event) }
        };
        let request = v1::PublishOnceRequest {
            stream: Some(writer.stream_ref(region).await?),
            events: events.iter().map(encode).collect(),
            ..v1::PublishOnceRequest::default()
        };
        let mut service = EventServiceClient::connect(writer.random_endpoint(region)).await?;
        let (requested_at, mut failed) = (Instant::now(), Vec::new());
        let results = service.publish_once(writer.context.authorise(request)).await?.into_inner().results;
        if results.len() != events.len() {
            return Err(format!("{} events got {} results", events.len(), results.len()).into());
        }
        for (&event, result) in events.iter().zip(results) {
            let outcome = match result.result {
                Some(EventResult::Position(position)) => {
                    let lane = Lane::try_from(&position.lane.ok_or("a position has no lane")?)?;
                    acknowledged(Position { lane, offset: Offset(position.offset) }, result.duplicate)
                }
                Some(EventResult::Error(error)) if is_reuse(error.metadata.get("cause")) => Outcome::Refused,
                error => {
                    writer.trace("event failed", format_args!("{event:?} in {region}: {error:?}"));
                    failed.push(event);
                    continue;
                }
            };
            self.record(event, region, requested_at, outcome);
        }
        Ok(failed)
    }

    fn record(&self, event: KeyedEvent, region: &'static str, requested_at: Instant, outcome: Outcome) {
        let (writer, mut history) = (self.writer, self.history.borrow_mut());
        let what = match outcome {
            Outcome::Stored(position) => {
                if history.window.is_some()
                    && history.acknowledgements().any(|(reply, _)| reply.event.key == event.key)
                {
                    writer.count("expired key stored again");
                }
                writer.record_acknowledgement(event.number, position);
                writer.context.on_confirmation();
                "event stored"
            }
            Outcome::Duplicate(position) => {
                self.count_duplicate(&history, region, position);
                "duplicate acknowledged"
            }
            Outcome::Refused => "other content refused",
        };
        writer.trace(what, format_args!("{event:?} in {region}: {outcome:?}"));
        history.replies.push(Reply { event, region, requested_at, received_at: Instant::now(), outcome });
    }

    fn count_duplicate(&self, history: &History, region: &str, position: Position) {
        match history.acknowledgements().find(|(_, at)| *at == position) {
            None => self.writer.count("duplicate of an unacknowledged event"),
            Some((first, _)) if first.region != region => self.writer.count("duplicate in another region"),
            Some(_) => {}
        }
        if history.has_home_since.is_some() {
            self.writer.count("duplicate after a conversion to a home");
        }
        let newest = history
            .acknowledgements()
            .filter(|(reply, _)| matches!(reply.outcome, Outcome::Stored(_)))
            .last();
        let has_moved = newest.is_some_and(|(_, at)| at.lane.origin != position.lane.origin);
        if has_moved && self.writer.context.kind() == StreamKind::Home {
            self.writer.count("duplicate from an earlier home");
        }
    }
}

fn acknowledged(position: Position, is_duplicate: bool) -> Outcome {
    if is_duplicate { Outcome::Duplicate(position) } else { Outcome::Stored(position) }
}

fn is_reuse(cause: Option<&String>) -> bool {
    cause.is_some_and(|cause| cause == REUSED_KEY_CAUSE)
}
