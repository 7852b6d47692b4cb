//! Tests transactions from a producer's point of view, including coordinator failover.

use meridian_types::Timestamp;

use super::*;

const TENANT: TenantId = TenantId(3);
const TIMEOUT_MS: u32 = 60_000;

struct Coordinator {
    table: Transactions,
    log: BTreeMap<Bytes, Bytes>,
    now: Now,
    unused: i64,
}

fn key() -> Key {
    (TENANT, "billing".to_owned())
}

fn lane(partition: u32) -> v1::Lane {
    v1::Lane { stream_id: 9, partition, origin: None }
}

fn positions(partition: u32, next: u64) -> Ask {
    let lanes = vec![v1::CommittedLane { lane: Some(lane(partition)), next, ..Default::default() }];
    Ask::Add(Add {
        lanes: Vec::new(),
        positions: vec![v1::TransactionPositions { group: "g".to_owned(), lanes }],
    })
}

fn publishes(partition: u32) -> Ask {
    Ask::Add(Add { lanes: vec![lane(partition)], positions: Vec::new() })
}

impl Coordinator {
    fn new() -> Self {
        let now = Now { instant: Instant::now(), time: Timestamp(1_000) };
        Self { table: Transactions::default(), log: BTreeMap::new(), now, unused: 0 }
    }

    fn keep(&mut self) {
        self.log.extend(self.table.take_rows().into_iter().map(|row| (row.key, row.value)));
    }

    fn ask_as(
        &mut self,
        principal: &str,
        producer: Option<TransactionProducer>,
        ask: Ask,
    ) -> TransactionResponse {
        let (id, principal, is_privileged) = (key().1, principal.to_owned(), principal == "root");
        let request = TransactionRequest { id, principal, is_privileged, producer, ask: Some(ask) };
        let answer = self.table.ask(TENANT, &request, self.now);
        self.keep();
        answer
    }

    fn ask(&mut self, producer: TransactionProducer, ask: Ask) -> Refusal {
        self.ask_as("me", Some(producer), ask).refusal()
    }

    fn init_as(
        &mut self,
        principal: &str,
        known: Option<TransactionProducer>,
    ) -> Result<TransactionProducer, Refusal> {
        self.unused += 1;
        let init = Init { timeout_ms: TIMEOUT_MS, unused_producer: self.unused, max_timeout_ms: 0 };
        let answer = self.ask_as(principal, known, Ask::Init(init));
        answer.producer.ok_or(answer.refusal())
    }

    fn init(&mut self, known: Option<TransactionProducer>) -> Result<TransactionProducer, Refusal> {
        self.init_as("me", known)
    }

    /// Completes the only decided transaction and returns it.
    fn finish(&mut self) -> StoredTransaction {
        let [(key, stored)] = <[_; 1]>::try_from(self.table.take_decided()).unwrap();
        assert_eq!(self.table.take_decided(), [], "each once");
        key.into_iter().for_each(|key| self.table.ended(key, self.now));
        self.keep();
        stored
    }

    fn wait(&mut self, millis: u64) {
        self.now = Now {
            instant: self.now.instant + Duration::from_millis(millis),
            time: Timestamp(self.now.time.0 + millis),
        };
        self.table.pass(self.now);
        self.keep();
    }

    fn change(&mut self) {
        self.table = Transactions::default();
        for (key, value) in self.log.clone() {
            self.table.restore(&KeptRow { key, value }, self.now);
        }
    }

    fn moving(&mut self) -> Vec<v1::Lane> {
        self.ask_as("", None, Ask::MovingGroup("g".to_owned())).moving
    }
}

const DONE: Refusal = Refusal::Unspecified;

#[test]
fn what_is_decided_is_seen_to_by_whoever_coordinates_next() {
    let mut node = Coordinator::new();
    let producer = node.init(None).unwrap();
    assert_eq!(node.ask(producer, Ask::Commit(true)), Refusal::WrongState, "none has begun");
    for ask in [publishes(1), publishes(0), publishes(1), positions(0, 5), positions(2, 1), positions(0, 7)] {
        assert_eq!(node.ask(producer, ask), DONE);
    }
    node.change();
    assert_eq!(node.ask(producer, Ask::Commit(true)), DONE);
    assert_eq!(node.table.take_decided().len(), 1);
    node.change();
    assert_eq!(node.ask(producer, Ask::Commit(false)), Refusal::WrongState);
    assert_eq!(node.ask(producer, publishes(0)), Refusal::Ending);
    node.wait(u64::from(TIMEOUT_MS) * 2);
    assert_eq!(node.moving(), [lane(2), lane(0)]);
    let ended = node.finish();
    assert_eq!(
        (ended.state(), ended.number, &ended.lanes[..]),
        (State::Committing, 1, &[lane(0), lane(1)][..])
    );
    assert_eq!(ended.positions[0].lanes.iter().map(|position| position.next).collect::<Vec<_>>(), [1, 7]);
    assert_eq!(
        (node.moving(), node.ask(producer, Ask::Commit(true))),
        (vec![], DONE),
        "it did not hear the answer"
    );
    assert_eq!(node.ask(producer, positions(0, 9)), Refusal::WrongState, "these are late");
    assert_eq!([node.ask(producer, publishes(3)), node.ask(producer, Ask::Commit(false))], [DONE; 2]);
    let ended = node.finish();
    assert_eq!(
        (ended.state(), ended.number, ended.fences, ended.lanes),
        (State::Aborting, 2, false, vec![lane(3)])
    );
}

#[test]
fn a_newer_producer_fences_the_one_before_and_aborts_what_that_left_open() {
    let mut node = Coordinator::new();
    let old = node.init(None).unwrap();
    node.ask(old, publishes(0));
    assert_eq!(node.init(None), Err(Refusal::Ending));
    assert_eq!(node.table.take_fenced(), [Fenced { key: key(), producer: old, cause: Cause::Replaced }]);
    assert_eq!(node.ask(old, Ask::Commit(true)), Refusal::Fenced);
    let ended = node.finish();
    assert_eq!((ended.state(), ended.fences, ended.producer.unwrap().epoch), (State::Aborting, true, 1));
    let new = node.init(None).unwrap();
    assert_eq!((new.id, new.epoch), (old.id, 2), "the marker was the first batch of epoch 1");
    assert_eq!((node.init(Some(old)), node.ask(old, publishes(0))), (Err(Refusal::Fenced), Refusal::Fenced));
    assert_eq!(node.ask(TransactionProducer { id: 99, ..new }, publishes(0)), Refusal::UnknownProducer);
}

#[test]
fn one_that_is_left_open_is_aborted_in_time_and_its_producer_may_begin_anew() {
    let mut node = Coordinator::new();
    let producer = node.init(None).unwrap();
    node.ask(producer, publishes(0));
    node.wait(u64::from(TIMEOUT_MS) - 1);
    node.ask(producer, publishes(1));
    assert_eq!(node.table.take_decided(), []);
    node.wait(1);
    assert_eq!(node.table.take_fenced(), [Fenced { key: key(), producer, cause: Cause::Late }]);
    assert_eq!(node.finish().state(), State::Aborting, "its time counts from its beginning");
    assert_eq!(node.ask(producer, Ask::Commit(true)), Refusal::Fenced);
    let next = node.init(Some(producer)).unwrap();
    assert_eq!((next.epoch, node.init(Some(producer))), (2, Ok(next)), "who asks again gets the same");
    node.wait(EXPIRES_MS);
    node.change();
    assert!(node.table.is_empty());
    assert_eq!(node.ask(next, publishes(0)), Refusal::UnknownProducer);
}

#[test]
fn an_id_is_its_owners_and_gets_another_producer_before_its_epochs_run_out() {
    let mut node = Coordinator::new();
    let first = node.init(None).unwrap();
    assert_eq!(node.init_as("you", None), Err(Refusal::NotOwner));
    assert_eq!(node.ask_as("you", Some(first), publishes(0)).refusal(), Refusal::NotOwner);
    let list = || Ask::List(Default::default());
    assert_eq!(
        [node.ask_as("you", None, list()).listed.len(), node.ask_as("root", None, list()).listed.len()],
        [0, 1]
    );
    let epochs =
        (0..i16::MAX).map(|_| node.init_as("root", None).unwrap()).take_while(|given| given.id == first.id);
    assert_eq!(epochs.last().unwrap().epoch, i32::from(i16::MAX) - 1);
    let init = Init { timeout_ms: TIMEOUT_MOST_MS + 1, unused_producer: 1, max_timeout_ms: 0 };
    assert_eq!(node.ask_as("root", None, Ask::Init(init)).refusal(), Refusal::TimeoutTooLong);
}

#[test]
fn a_batch_that_came_after_its_marker_is_aborted_at_the_second_report() {
    let mut node = Coordinator::new();
    let producer = node.init(None).unwrap();
    let lingers = |partition| Ask::Lingering(Lingering { lane: Some(lane(partition)), first: 7 });
    node.ask(producer, publishes(0));
    for ask in [lingers(0), lingers(0), lingers(1)] {
        node.ask(producer, ask);
        assert_eq!(node.table.take_decided(), []);
    }
    node.ask(producer, lingers(1));
    let ended = node.finish();
    assert_eq!((ended.state(), ended.fences, ended.lanes), (State::Aborting, true, vec![lane(0), lane(1)]));
    let unknown = TransactionProducer { id: 99, epoch: 4 };
    [lingers(2), lingers(2)].into_iter().for_each(|ask| assert_eq!(node.ask(unknown, ask), DONE));
    let ended = node.finish();
    assert_eq!((ended.producer, ended.number, ended.lanes), (Some(unknown), 0, vec![lane(2)]));
    let fenced: Vec<_> = node.table.take_fenced().iter().map(|one| (one.producer, one.cause)).collect();
    assert_eq!(fenced, [(producer, Cause::Lingering), (unknown, Cause::Lingering)]);
}

#[test]
fn an_id_is_released_by_an_administrator_or_when_its_owner_is_gone() {
    let mut node = Coordinator::new();
    node.init(None).unwrap();
    node.table.release_unless(&key(), |owner| owner == "me");
    assert_eq!(node.init_as("you", None), Err(Refusal::NotOwner));
    node.table.release_unless(&key(), |_| false);
    node.init_as("you", None).unwrap();
    assert_eq!(node.init(None), Err(Refusal::NotOwner));
    node.init_as("root", None).unwrap();
    node.init(None).unwrap();
    assert_eq!(node.init_as("you", None), Err(Refusal::NotOwner));
}
