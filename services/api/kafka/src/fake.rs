//! An in-memory backend for tests, with a local region `us` and a remote region `eu`. Tests can append to the lanes of
//! either, and handle `meridian.v1` calls with [`FakeBackend::on`].

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use meridian_access::{Proof, Salt, Signature, Verifiers};
use meridian_batch::{BatchBuilder, BatchView, Codec, Event, Limits, accept, decode, stamped};
use meridian_types::{
    Lane, LogEpoch, NodeId, Offset, Origin, Partition, RegionId, RegionName, StreamId, StreamName,
    TenantName, Timestamp,
};
use meridian_wire::{ApiError, Message, Reason, Rpc, v1};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::bus::{
    Broker, Bus, Caller, Extent, Flow, Given, Names, Peer, Publish, Published, Shown, Sight, StreamView,
    TopicRules, Wanted, World, Writer,
};

/// Origin of region `us`.
pub(crate) const HERE: Origin = Origin::first(RegionId(1));
/// Origin of region `eu`.
pub(crate) const ELSEWHERE: Origin = Origin::first(RegionId(2));
/// The node that handles the requests.
pub(crate) const ME: NodeId = NodeId(1);

/// The path that [`FakeBus::called`] lists for [`Caller::transact`].
pub(crate) const TRANSACT: &str = "transact";

type Answer = Arc<dyn Fn(&[u8]) -> Result<Vec<u8>, ApiError> + Send + Sync>;

/// Builds a producer batch with one event per value.
pub(crate) fn batch(values: &[&str]) -> Bytes {
    let mut batch = BatchBuilder::new(Codec::None);
    for (at, value) in (1..).zip(values) {
        let value = Some(Bytes::copy_from_slice(value.as_bytes()));
        batch.push(&Event { value, timestamp: Timestamp(at), ..Event::default() }).unwrap();
    }
    batch.build().unwrap()
}

/// An in-memory backend. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct FakeBus(Arc<State>);

#[derive(Default)]
struct State {
    /// The API key that clients must present. `None` disables authentication.
    key: Option<String>,
    is_revoked: AtomicBool,
    world: Mutex<Everything>,
    grown: Notify,
}

#[derive(Default)]
struct Everything {
    streams: BTreeMap<String, Arc<StreamView>>,
    lanes: HashMap<Lane, Log>,
    answers: HashMap<&'static str, Answer>,
    called: Vec<&'static str>,
    /// Coordinator of all groups, if it is not the local node.
    groups_elsewhere: Option<NodeId>,
    creates_topics: bool,
    /// End of the period in which clients exceed their read quota.
    throttled_until: Option<tokio::time::Instant>,
    answered: Vec<(StreamId, u64)>,
}

#[derive(Default)]
struct Log {
    start: Offset,
    batches: Vec<(Offset, Bytes)>,
    end: Offset,
    transactions: Vec<(v1::stalled_transaction::State, Offset)>,
}

impl FakeBus {
    /// Creates a backend that accepts only this API key.
    pub fn with_key(key: &str) -> Self {
        Self(Arc::new(State { key: Some(key.to_owned()), ..State::default() }))
    }

    /// Revokes the key for clients that have already authenticated.
    pub fn revoke(&self) {
        self.0.is_revoked.store(true, Ordering::Relaxed);
    }

    /// Returns an authenticated caller.
    pub fn caller(&self) -> FakeCaller {
        FakeCaller(self.0.clone())
    }

    /// Creates a stream, or recreates it with a new id.
    pub fn stream(&self, name: &str, partitions: u32) -> Arc<StreamView> {
        let mut world = self.0.world.lock();
        let region = |name: &str| RegionName::new(name).unwrap();
        let stream = Arc::new(StreamView {
            id: StreamId(world.lanes.len() as u64 + 1),
            name: StreamName::new(name).unwrap(),
            partitions,
            writers: vec![
                Writer { region: region("us"), origin: HERE, is_closed: false },
                Writer { region: region("eu"), origin: ELSEWHERE, is_closed: false },
            ],
            leaders: vec![Some(ME); partitions as usize],
            rules: TopicRules::default(),
        });
        for partition in (0..partitions).map(Partition) {
            for origin in [HERE, ELSEWHERE] {
                world.lanes.insert(Lane { stream: stream.id, partition, origin }, Log::default());
            }
        }
        world.streams.insert(name.to_owned(), stream.clone());
        stream
    }

    /// Gives a stream's topic `cleanup.policy=compact`.
    pub fn compact(&self, name: &str) {
        Arc::make_mut(self.0.world.lock().streams.get_mut(name).unwrap()).rules.is_compacted = true;
    }

    /// Appends a batch to a lane of any region.
    pub fn append(&self, lane: Lane, batch: Bytes) -> Result<Offset, ApiError> {
        let bad = |error: meridian_batch::BatchError| ApiError::new(Reason::BadBatch, error.to_string());
        let (batch, info) = accept(batch, &Limits::DEFAULT).map_err(bad)?;
        let mut world = self.0.world.lock();
        let log =
            world.lanes.get_mut(&lane).ok_or_else(|| ApiError::new(Reason::NoSuchPartition, "no lane"))?;
        let first = log.end;
        log.batches.push((first, stamped(batch, first, LogEpoch(1))));
        log.end = first.plus(info.events.into());
        drop(world);
        self.0.grown.notify_waiters();
        Ok(first)
    }

    /// Deletes the events before an offset, as retention does.
    pub fn trim(&self, lane: Lane, to: Offset) {
        let mut world = self.0.world.lock();
        let log = world.lanes.get_mut(&lane).unwrap();
        log.start = to;
        log.batches.retain(|(first, batch)| end_of(*first, batch) > to);
    }

    /// Makes every read of a lane report this transaction.
    pub fn report_transaction(&self, lane: Lane, state: v1::stalled_transaction::State, first: Offset) {
        self.0.world.lock().lanes.get_mut(&lane).unwrap().transactions = vec![(state, first)];
    }

    /// Sets the handler of an RPC.
    pub fn on<R: Rpc>(&self, handler: impl Fn(R) -> Result<R::Response, ApiError> + Send + Sync + 'static) {
        self.set_handler(R::PATH, handler);
    }

    /// Sets the handler of [`Caller::transact`]. Without one, there are no transactions.
    pub fn on_transaction(
        &self,
        handler: impl Fn(v1::TransactionRequest) -> Result<v1::TransactionResponse, ApiError>
        + Send
        + Sync
        + 'static,
    ) {
        self.set_handler(TRANSACT, handler);
    }

    fn set_handler<Q: Message + Default, A: Message>(
        &self,
        path: &'static str,
        answer: impl Fn(Q) -> Result<A, ApiError> + Send + Sync + 'static,
    ) {
        let answer = move |request: &[u8]| Ok(answer(Q::decode(request).unwrap())?.encode_to_vec());
        self.0.world.lock().answers.insert(path, Arc::new(answer));
    }

    /// Returns the paths called so far, in order.
    pub fn called(&self) -> Vec<&'static str> {
        self.0.world.lock().called.clone()
    }

    /// Enables automatic topic creation.
    pub fn create_topics(&self) {
        self.0.world.lock().creates_topics = true;
    }

    /// Makes another node the coordinator of all groups.
    pub fn move_groups(&self, to: NodeId) {
        self.0.world.lock().groups_elsewhere = Some(to);
    }
}

fn end_of(first: Offset, batch: &[u8]) -> Offset {
    first.plus(BatchView::new(batch).unwrap().records_count() as u64)
}

impl Bus for FakeBus {
    type Caller = FakeCaller;

    fn sign_in(&self, _: &Peer, shown: Shown) -> Result<FakeCaller, ApiError> {
        match &self.0.key {
            Some(key) if shown != Shown::Key(key.clone()) => {
                Err(ApiError::new(Reason::Unauthenticated, "that is not the key"))
            }
            _ => Ok(self.caller()),
        }
    }

    fn sign_in_by(&self, _: &Peer, proof: &Proof) -> Result<(FakeCaller, Signature), ApiError> {
        let check = |key| Verifiers::new(key, Salt::of(&proof.principal)).check(proof);
        let signature = self.0.key.as_deref().and_then(check);
        let signature =
            signature.ok_or_else(|| ApiError::new(Reason::Unauthenticated, "that is not the key"))?;
        Ok((self.caller(), signature))
    }
}

/// An authenticated client of a [`FakeBackend`].
#[derive(Clone)]
pub(crate) struct FakeCaller(Arc<State>);

impl FakeBus {
    /// Puts clients over their read quota for the given time.
    pub fn throttle_reading(&self, time: Duration) {
        self.0.world.lock().throttled_until = Some(tokio::time::Instant::now() + time);
    }

    /// Returns the stream and byte count recorded for each fetch response.
    pub fn answered(&self) -> Vec<(StreamId, u64)> {
        self.0.world.lock().answered.clone()
    }
}

impl FakeCaller {
    fn handle<A: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<A, ApiError> {
        let answer = {
            let mut world = self.0.world.lock();
            world.called.push(path);
            world.answers.get(path).cloned()
        };
        let answer = answer.unwrap_or_else(|| panic!("the test has no handler for {path}"));
        Ok(A::decode(&answer(&request.encode_to_vec())?[..]).unwrap())
    }
}

impl Caller for FakeCaller {
    fn throttle(&self, flow: Flow) -> Duration {
        let until = self.0.world.lock().throttled_until.filter(|_| flow == Flow::Out);
        until.map_or(Duration::ZERO, |until| until - tokio::time::Instant::now())
    }

    async fn until_turn(&self, flow: Flow) {
        let wait = self.throttle(flow);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }

    fn count_answered(&self, stream: StreamId, bytes: u64) {
        self.0.world.lock().answered.push((stream, bytes));
    }

    fn check_known(&self) -> Result<(), ApiError> {
        let is_revoked = self.0.is_revoked.load(Ordering::Relaxed);
        if is_revoked { Err(ApiError::new(Reason::Unauthenticated, "the key was revoked")) } else { Ok(()) }
    }

    fn tenant(&self) -> Result<TenantName, ApiError> {
        Ok(TenantName::default())
    }

    fn world(&self) -> World {
        World {
            cluster: "fake".to_owned(),
            me: ME,
            brokers: vec![Broker { node: ME, host: "localhost".to_owned(), port: 9092 }],
            region: RegionName::new("us").unwrap(),
            regions: ["eu", "us"].map(|name| RegionName::new(name).unwrap()).into(),
            creates_topics: self.0.world.lock().creates_topics,
            max_transaction_timeout_ms: 900_000,
        }
    }

    async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, ApiError> {
        self.handle(R::PATH, &request)
    }

    fn streams(&self) -> Vec<Arc<StreamView>> {
        self.0.world.lock().streams.values().cloned().collect()
    }

    fn names(&self) -> Names {
        let streams = self.streams().iter().map(|stream| stream.name.clone()).collect();
        Names { streams, other_regions: vec![RegionName::new("eu").unwrap()] }
    }

    fn sight(&self) -> Sight {
        // Every new stream adds lanes, so the lane count serves as a revision.
        Sight { of: String::new(), revision: self.0.world.lock().lanes.len() as u64 }
    }

    async fn stream(&self, name: &str) -> Result<Arc<StreamView>, ApiError> {
        let stream = self.0.world.lock().streams.get(name).cloned();
        stream.ok_or_else(|| ApiError::new(Reason::StreamNotFound, format!("there is no stream {name}")))
    }

    async fn publish(&self, batch: Publish) -> Result<Published, ApiError> {
        let lane = Lane { stream: batch.stream.id, partition: batch.partition, origin: HERE };
        let first = FakeBus(self.0.clone()).append(lane, batch.batch)?;
        let start = self.0.world.lock().lanes[&lane].start;
        Ok(Published { first, start })
    }

    fn may_publish(&self, _: StreamId) -> bool {
        true
    }

    async fn transact(&self, request: v1::TransactionRequest) -> Result<v1::TransactionResponse, ApiError> {
        let is_answered = self.0.world.lock().answers.contains_key(TRANSACT);
        if is_answered { self.handle(TRANSACT, &request) } else { Ok(v1::TransactionResponse::default()) }
    }

    async fn extents(
        &self,
        stream: &Arc<StreamView>,
        since: Option<Timestamp>,
    ) -> Result<Vec<Extent>, ApiError> {
        let world = self.0.world.lock();
        let lanes = world.lanes.iter().filter(|(lane, _)| lane.stream == stream.id);
        let mut extents: Vec<Extent> = lanes
            .map(|(lane, log)| {
                let records =
                    log.batches.iter().flat_map(|(_, batch)| decode(batch.clone(), &Limits::DEFAULT));
                let mut kept = records.flatten().filter(|record| record.offset >= log.start);
                let at = since.and_then(|since| kept.find(|record| record.event.timestamp >= since));
                Extent {
                    lane: *lane,
                    start: log.start,
                    end: log.end,
                    stable: log.end,
                    at: at.map(|record| record.offset),
                    bytes: log.batches.iter().map(|(_, batch)| batch.len() as u64).sum(),
                }
            })
            .collect();
        extents.sort_by_key(|extent| extent.lane);
        Ok(extents)
    }

    async fn offset_at(&self, lane: Lane, time: Option<Timestamp>) -> Result<Option<Offset>, ApiError> {
        let world = self.0.world.lock();
        let log = &world.lanes[&lane];
        let times = || {
            log.batches.iter().map(|(first, batch)| (*first, BatchView::new(batch).unwrap().max_timestamp()))
        };
        let highest = times().map(|(_, time)| time).max().unwrap_or_default();
        let wanted = time.map_or(highest, |time| time.0.cast_signed());
        let found = times().find(|(_, time)| *time >= wanted);
        Ok(found.map(|(first, _)| first.max(log.start)))
    }

    async fn producers(&self, _: Lane) -> Result<Vec<v1::LaneProducer>, ApiError> {
        Ok(Vec::new())
    }

    async fn read(&self, wanted: Vec<Wanted>) -> Vec<Result<Given, ApiError>> {
        let world = self.0.world.lock();
        let read = |wanted: Wanted| {
            let log = world.lanes.get(&wanted.lane);
            let log = log.ok_or_else(|| ApiError::new(Reason::NoSuchPartition, "no lane"))?;
            let (mut batches, mut left) = (Vec::new(), wanted.bytes);
            for (first, batch) in &log.batches {
                if end_of(*first, batch) <= wanted.from {
                    continue;
                }
                if wanted.bytes == 0 || !batches.is_empty() && batch.len() > left {
                    break;
                }
                left = left.saturating_sub(batch.len());
                batches.push(batch.clone());
            }
            Ok(Given {
                batches,
                start: log.start,
                end: log.end,
                stable: log.end,
                aborted: Vec::new(),
                transactions: log.transactions.clone(),
                held: Box::new(()),
            })
        };
        wanted.into_iter().map(read).collect()
    }

    async fn until_grown(&self, lanes: &[Wanted]) {
        loop {
            let grown = self.0.grown.notified();
            tokio::pin!(grown);
            grown.as_mut().enable();
            let has_more = |wanted: &Wanted| {
                self.0.world.lock().lanes.get(&wanted.lane).is_some_and(|log| log.end > wanted.from)
            };
            if lanes.iter().any(has_more) {
                return;
            }
            grown.await;
        }
    }

    fn coordinator(&self, _: &str) -> Option<NodeId> {
        Some(self.0.world.lock().groups_elsewhere.unwrap_or(ME))
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1::{GetStreamRequest, GetStreamResponse};

    use super::*;

    #[tokio::test]
    async fn what_is_published_is_read_from_the_middle_of_a_batch() {
        let bus = FakeBus::default();
        let (caller, stream) = (bus.caller(), bus.stream("orders", 1));
        let lane = Lane { stream: stream.id, partition: Partition(0), origin: HERE };
        let wanted = |from| Wanted { lane, from: Offset(from), bytes: 1, only_stable: false };
        let publish = |values: &[&str]| {
            let within = std::time::Duration::ZERO;
            caller.publish(Publish {
                stream: stream.clone(),
                partition: Partition(0),
                batch: batch(values),
                within,
                require_regions: false,
            })
        };
        assert_eq!(publish(&["a", "b"]).await.unwrap().first, Offset(0));
        let lanes = [wanted(2)];
        let (_, published) = tokio::join!(caller.until_grown(&lanes), publish(&["c"]));
        assert_eq!(published.unwrap().first, Offset(2));
        let given = caller.read(vec![wanted(1), wanted(3)]).await;
        let given: Vec<_> = given.into_iter().map(|given| given.unwrap().batches.len()).collect();
        assert_eq!(given, [1, 0]);
        bus.trim(lane, Offset(1));
        let extents = caller.extents(&stream, Some(Timestamp(2))).await.unwrap();
        let bytes = (batch(&["a", "b"]).len() + batch(&["c"]).len()) as u64;
        assert_eq!(
            extents[0],
            Extent { lane, start: Offset(1), end: Offset(3), stable: Offset(3), at: Some(Offset(1)), bytes }
        );
    }

    #[tokio::test]
    async fn calls_are_answered_as_the_test_says() {
        let bus = FakeBus::default();
        bus.on(|_: GetStreamRequest| Ok(GetStreamResponse::default()));
        let answer = bus.caller().call(GetStreamRequest::default()).await.unwrap();
        assert_eq!((answer, bus.called()), (GetStreamResponse::default(), vec![GetStreamRequest::PATH]));
        assert_eq!(bus.caller().coordinator("billing"), Some(ME));
        bus.move_groups(NodeId(2));
        assert_eq!(bus.caller().coordinator("billing"), Some(NodeId(2)));
    }
}
