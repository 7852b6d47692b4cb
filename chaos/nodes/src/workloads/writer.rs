//! Publishes keyed, numbered events to one stream from every region, and records the outcome of each. Also holds the
//! clients and violations of the workload that reads the stream.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use meridian_sdk::types::{Clock as _, Cursor, Lane, Offset, Partition, SystemClock, Timestamp};
use meridian_sdk::{Ack, Client, Event, Publisher, PublisherOptions, SdkError, Stored, v1};
use tokio::time::{Instant, sleep};

use super::content::Content;
use crate::context::Context;
use crate::violation::{Invariant, Violation};

/// The delay before a retry, and between checks of a condition.
pub const POLL_INTERVAL: Duration = Duration::from_millis(300);
const MAX_UNACKNOWLEDGED_EVENTS_PER_PUBLISHER: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub lane: Lane,
    pub offset: Offset,
}

impl Position {
    pub fn is_before(self, cursor: &Cursor) -> bool {
        self.offset < cursor.next(self.lane.origin, self.lane.partition)
    }

    /// Advances `cursor` past this position.
    pub fn include_in(self, cursor: &mut Cursor) {
        cursor.advance(self.lane.origin, self.lane.partition, self.offset.plus(1));
    }

    #[cfg(test)]
    pub fn at(offset: u64) -> Self {
        Self { lane: Lane::default(), offset: Offset(offset) }
    }
}

impl Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "offset {} of lane {}", self.offset, self.lane)
    }
}

/// An event's number is its index in [`Writer::sent`]. Each key has one publisher, which sends in that order.
#[derive(Clone, Default)]
pub struct SentEvent {
    pub key: String,
    pub content: Content,
    pub deliver_at: Option<Timestamp>,
    /// Whether the delivery time is after the end of the run.
    pub is_distant: bool,
    pub sent_at: Option<Instant>,
    pub acknowledged_at: Option<Position>,
    /// The regions that the acknowledgement lists.
    pub durable_in: Vec<String>,
    /// Whether the publisher was told that the event is not stored.
    pub is_rejected: bool,
    /// Where a reader first received the event under `--survive region`.
    pub received_at: Option<Position>,
    /// Whether that happened during the faults, so that the final reads must include the event.
    pub was_received_during_faults: bool,
}

impl SentEvent {
    #[cfg(test)]
    pub fn acknowledged(offset: u64) -> Self {
        Self { key: "key".into(), acknowledged_at: Some(Position::at(offset)), ..Self::default() }
    }
}

/// Returns the number and position of each acknowledged event.
pub fn acknowledged_events(sent: &[SentEvent]) -> impl Iterator<Item = (usize, Position)> {
    sent.iter().enumerate().filter_map(|(number, event)| Some((number, event.acknowledged_at?)))
}

pub struct Writer<'a> {
    pub context: &'a Context,
    pub stream: String,
    pub clients: BTreeMap<&'static str, Client>,
    workload: &'static str,
    publishers: BTreeMap<&'static str, Publisher>,
    /// Has a random part, which exposes events of another tenant's stream with the same name.
    pub value_prefix: String,
    /// Each event has one of these, at random.
    contents: Cell<&'static [Content]>,
    /// If this is not 0, half of the events have a delivery time, up to this far ahead. A few are in the past.
    pub max_delay_ms: Cell<u64>,
    /// Whether the workload sends events again after their idempotency keys have expired.
    pub may_store_twice: Cell<bool>,
    sent: RefCell<Vec<SentEvent>>,
    violations: RefCell<BTreeMap<Invariant, Violation>>,
}

impl<'a> Writer<'a> {
    /// Creates a stream that may grow, and a publisher in each region.
    pub async fn create(context: &'a Context, workload: &'static str) -> Result<Self, Violation> {
        Self::create_with(context, workload, "").await
    }

    /// Like [`Self::create`], with options for `meridian stream create`.
    pub async fn create_with(
        context: &'a Context,
        workload: &'static str,
        flags: &str,
    ) -> Result<Self, Violation> {
        Self::create_and_connect(context, workload, None, flags).await
    }

    /// Like [`Self::create`], but can restrict the stream to a comma-separated list of regions. Only then do
    /// `restriction_flags` apply.
    pub async fn create_in(
        context: &'a Context,
        workload: &'static str,
        regions: Option<&str>,
        restriction_flags: &str,
    ) -> Result<Self, Violation> {
        let flags = regions.map(|list| format!("--regions {list} {restriction_flags}")).unwrap_or_default();
        Self::create_and_connect(context, workload, regions, &flags).await
    }

    async fn create_and_connect(
        context: &'a Context,
        workload: &'static str,
        regions: Option<&str>,
        flags: &str,
    ) -> Result<Self, Violation> {
        let stream = context.create_stream_with(workload, rand::random_range(1..=3), flags).await?;
        context.allow_growth(&stream);
        let (mut clients, mut publishers) = (BTreeMap::new(), BTreeMap::new());
        for &region in context
            .regions()
            .iter()
            .filter(|&&region| regions.is_none_or(|list| list.split(',').any(|name| name == region)))
        {
            let client = context.client(region);
            let publisher =
                Box::pin(client.publisher(&stream, PublisherOptions::default())).await.map_err(|error| {
                    Invariant::Progress.violated(format!("cannot publish to {stream} in {region}: {error}"))
                })?;
            publishers.insert(region, publisher);
            clients.insert(region, client);
        }
        Ok(Self {
            context,
            stream,
            clients,
            workload,
            publishers,
            value_prefix: format!("{:08x}:", rand::random::<u32>()),
            contents: Cell::new(&[Content::Plain]),
            max_delay_ms: Cell::default(),
            may_store_twice: Cell::default(),
            sent: RefCell::default(),
            violations: RefCell::default(),
        })
    }

    /// Sets the contents of the following events, if the plan has filters.
    pub fn use_for_filters(&self, contents: &'static [Content]) {
        if self.context.cluster.plan.has_filters() {
            self.contents.set(contents);
        }
    }

    /// Publishes at about the given total rate. Returns when the faults have ended and no event is in flight.
    pub async fn publish_during_faults(&self, events_per_second: usize) {
        let max_delay_ms = (2000 * self.publishers.len() / events_per_second) as u64;
        join_all(self.context.regions().iter().map(|&region| {
            let keys = futures::stream::unfold(0_u32, move |count| async move {
                // Bursts put different kinds of event into one batch.
                let is_mixed = self.contents.get().len() > 1 || self.max_delay_ms.get() > 0;
                if !(is_mixed && rand::random_bool(0.4)) {
                    sleep(Duration::from_millis(rand::random_range(1..max_delay_ms))).await;
                }
                // Keys fall out of use, so that later events do not repair a table that a fault has made stale.
                let key = format!("{region}-{}", count / 4 + rand::random_range(0..2_u32));
                (!self.context.is_healed()).then_some((key, count + 1))
            });
            let publish =
                keys.for_each_concurrent(MAX_UNACKNOWLEDGED_EVENTS_PER_PUBLISHER, move |key| async move {
                    self.publish(region, key, None).await;
                });
            self.context.run_until_lost(region, Box::pin(publish))
        }))
        .await;
    }

    /// Publishes to every partition from every region, until each has acknowledged an event.
    pub async fn publish_markers(&self) {
        let publishers = self.publishers.iter().filter(|(region, _)| !self.context.cluster.is_lost(region));
        let targets = publishers.flat_map(|(&region, publisher)| {
            (0..publisher.partitions()).map(move |partition| (region, Partition(partition)))
        });
        join_all(targets.map(|(region, partition)| async move {
            while !self.publish(region, format!("{region}-marker-{partition}"), Some(partition)).await {
                sleep(POLL_INTERVAL).await;
            }
        }))
        .await;
    }

    /// Publishes the markers, and returns a cursor that follows every acknowledged event.
    pub async fn mark_end(&self) -> Cursor {
        self.publish_markers().await;
        let mut end = self.end_of(&self.stream).await;
        // The regions do not report late events that they have yet to append.
        acknowledged_events(&self.sent()).for_each(|(_, position)| position.include_in(&mut end));
        end
    }

    /// Returns whether the event was acknowledged.
    pub async fn publish(&self, region: &str, key: String, partition: Option<Partition>) -> bool {
        self.publish_with(&self.publishers[region], key, partition).await.is_some()
    }

    pub async fn publish_with(
        &self,
        publisher: &Publisher,
        key: String,
        partition: Option<Partition>,
    ) -> Option<Ack> {
        let content = match self.contents.get() {
            [only] => *only,
            contents => contents[rand::random_range(0..contents.len())],
        };
        let max_delay_ms = self.max_delay_ms.get();
        let deliver_at = (max_delay_ms > 0 && rand::random_bool(0.5)).then(|| {
            Timestamp(SystemClock.now().0 + max_delay_ms - rand::random_range(0..max_delay_ms * 11 / 10))
        });
        self.send(publisher, SentEvent { key, content, deliver_at, ..SentEvent::default() }, partition).await
    }

    /// Returns the event's number and position, if it was acknowledged.
    pub async fn publish_event(&self, region: &str, event: SentEvent) -> Option<(usize, Position)> {
        let number = self.sent().len();
        let ack = self.send(&self.publishers[region], event, None).await?;
        Some((number, Position { lane: ack.lane, offset: ack.offset }))
    }

    /// Only the client retries, so no number may be stored twice.
    async fn send(
        &self,
        publisher: &Publisher,
        sent: SentEvent,
        partition: Option<Partition>,
    ) -> Option<Ack> {
        let number = self.sent().len();
        let event = self.encode(number, &sent);
        let mut detail = format!("event {number} with key {}", sent.key);
        if sent.content != Content::Plain || sent.deliver_at.is_some() {
            detail = format!("{detail} ({:?}, due at {:?})", sent.content, sent.deliver_at);
        }
        // Unlike `send`, this cannot yield, so events are queued in the order of their numbers.
        let mut delivery = match publisher.try_send(Event { partition, ..event }) {
            Ok(delivery) => delivery,
            Err(error) => {
                self.trace("publish not queued", error);
                return None;
            }
        };
        let sent_at = Instant::now();
        self.sent.borrow_mut().push(SentEvent { sent_at: Some(sent_at), ..sent });
        let result = (&mut delivery).await;
        match &result {
            Ok(ack) => {
                let position = Position { lane: ack.lane, offset: ack.offset };
                self.record_acknowledgement(number, position);
                self.sent.borrow_mut()[number].durable_in = ack.regions.to_vec();
                if delivery.missing_regions() > 0 && self.context.cluster.has_survived_since(sent_at) {
                    let detail = format!("{detail} was acknowledged with missing regions");
                    self.report(Invariant::FailoversAreTransparent.violated(detail));
                }
                self.check_position(number, position);
                // The queue workload aims steps at its leases and results instead.
                if self.workload != "queue" {
                    self.context.on_confirmation();
                }
                let what = if ack.duplicate { "retry deduplicated" } else { "publish acknowledged" };
                self.trace(what, format_args!("{detail} at {position}"));
            }
            Err(error) => {
                self.sent.borrow_mut()[number].is_rejected = error.stored() == Stored::No;
                self.trace("publish failed", format_args!("{detail}: {error}"));
            }
        }
        result.ok()
    }

    pub fn record_acknowledgement(&self, number: usize, position: Position) {
        self.sent.borrow_mut()[number].acknowledged_at = Some(position);
    }

    /// Numbers an event that another client is about to send.
    pub fn register(&self, key: String) -> (usize, Event) {
        self.register_event(SentEvent { key, ..SentEvent::default() })
    }

    pub fn register_event(&self, event: SentEvent) -> (usize, Event) {
        let number = self.sent().len();
        self.sent.borrow_mut().push(event);
        (number, self.event(number))
    }

    pub fn event(&self, number: usize) -> Event {
        self.encode(number, &self.sent()[number])
    }

    fn encode(&self, number: usize, sent: &SentEvent) -> Event {
        let event = sent.content.event(&format!("{}{number}", self.value_prefix)).with_key(sent.key.clone());
        sent.deliver_at.into_iter().fold(event, Event::deliver_at)
    }

    pub fn sent(&self) -> Ref<'_, Vec<SentEvent>> {
        self.sent.borrow()
    }

    /// Returns the number of a received event, or reports that no such event was sent.
    pub fn identify(&self, key: Option<&[u8]>, value: Option<&[u8]>) -> Option<usize> {
        let [key, value] = [key, value].map(|bytes| String::from_utf8_lossy(bytes.unwrap_or_default()));
        let digits =
            value.split_once(self.value_prefix.as_str()).and_then(|(_, rest)| rest.split('"').next());
        let number = digits.and_then(|text| text.parse::<usize>().ok()).filter(|&number| {
            let id = format!("{}{number}", self.value_prefix);
            self.sent().get(number).is_some_and(|event| event.key == key && event.content.value(&id) == value)
        });
        if number.is_none() {
            let detail = format!("received key {key:?} with value {value:?}, which was never published");
            self.report(Invariant::EventsAreGenuine.violated(detail));
        }
        number
    }

    /// Call this for each event of the stream that a reader, member or worker receives.
    pub fn record_read(&self, number: usize, position: Position) {
        if self.context.is_strict() {
            let event = &mut self.sent.borrow_mut()[number];
            event.received_at.get_or_insert(position);
            event.was_received_during_faults |= !self.context.is_healed();
        }
        self.check_position(number, position);
    }

    /// Under `--survive region`, an event has one position, for its publisher and for all readers.
    fn check_position(&self, number: usize, position: Position) {
        let event = &self.sent()[number];
        let other =
            [event.received_at, event.acknowledged_at].into_iter().flatten().find(|at| *at != position);
        if let Some(other) = other.filter(|_| self.context.is_strict() && !self.may_store_twice.get()) {
            let detail = format!("event {number} was received or acknowledged at {other}, and at {position}");
            self.report(Invariant::RetriesAreStoredOnce.violated(detail));
        }
    }

    /// The clients of the regions that are not lost.
    pub fn live_clients(&self) -> Vec<&Client> {
        let live = self.clients.iter().filter(|(region, _)| !self.context.cluster.is_lost(region));
        live.map(|(_, client)| client).collect()
    }

    pub fn random_endpoint(&self, region: &str) -> String {
        let endpoints: Vec<_> = self.clients[region].endpoints().split(", ").collect();
        endpoints[rand::random_range(0..endpoints.len())].to_owned()
    }

    pub async fn stream_ref(&self, region: &str) -> Result<v1::StreamRef, SdkError> {
        let tenant = self.clients[region].tenant().await?.into();
        Ok(v1::StreamRef { tenant, stream: self.stream.clone() })
    }

    /// Returns the furthest end that any region reports for each lane of a stream.
    pub async fn end_of(&self, stream: &str) -> Cursor {
        let mut ends = join_all(self.live_clients().into_iter().map(|client| async move {
            loop {
                match Box::pin(client.latest(stream)).await {
                    Ok(latest) => return latest.cursor,
                    Err(error) => self.trace("end lookup failed", error),
                }
                sleep(POLL_INTERVAL).await;
            }
        }))
        .await;
        let mut end = ends.pop().expect("there is a region");
        for (lane, offset) in ends.iter().flat_map(Cursor::lanes) {
            end.advance(lane.origin, lane.partition, offset);
        }
        end
    }

    pub fn count(&self, what: &str) {
        self.context.count(&format!("{}: {what}", self.workload));
    }

    /// Counts an occurrence for the coverage report, and logs it.
    pub fn trace(&self, what: &str, detail: impl Display) {
        self.count(what);
        self.context.log(format_args!("{what}: {detail}"));
    }

    pub fn report(&self, violation: Violation) {
        self.context.log(&violation);
        self.violations.borrow_mut().entry(violation.invariant).or_insert(violation);
    }

    /// Returns the first violation of each invariant, among those reported earlier and `violations`.
    pub fn finish(&self, violations: impl IntoIterator<Item = Violation>) -> Vec<Violation> {
        violations.into_iter().for_each(|violation| self.report(violation));
        self.violations.take().into_values().collect()
    }
}
