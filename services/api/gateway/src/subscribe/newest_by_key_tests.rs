//! Randomised tests that read growing streams with interruptions and compare the result with a model of all events.

use std::collections::BTreeSet;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec, stamped};
use meridian_types::{LogEpoch, RegionId, StreamId};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// The complete contents of a lane.
struct Log {
    lane: Lane,
    batches: Vec<LaneBatch>,
    events: Vec<(StoredAt, Event)>,
}

impl Log {
    fn of(lane: Lane, rng: &mut StdRng) -> Self {
        let (mut batches, mut events) = (Vec::new(), Vec::new());
        let mut time = rng.random_range(0..20);
        for _ in 0..rng.random_range(0..8) {
            // Use coarse steps, so that lanes often write at the same time.
            time += rng.random_range(1..5);
            let hlc = Hlc::at(Timestamp(time * 4_000)).0;
            let base = Offset(events.len() as u64);
            let mut builder = BatchBuilder::new(Codec::Lz4);
            for _ in 0..rng.random_range(1..5) {
                let at = StoredAt::new(hlc, lane, Offset(events.len() as u64));
                let key = rng.random_bool(0.9).then(|| Bytes::from(vec![rng.random_range(0..6)]));
                let value = rng.random_bool(0.7).then(|| Bytes::from(format!("{at:?}")));
                let event = Event { key, value, ..Event::default() };
                builder.push(&event).unwrap();
                events.push((at, event));
            }
            let events = builder.events();
            let batch = stamped(builder.build().unwrap(), base, LogEpoch(1));
            batches.push(LaneBatch { base, events, hlc, batch, fate: Default::default() });
        }
        Self { lane, batches, events }
    }
}

/// Generates two partitions in each of two regions, with independent clocks.
fn stream(rng: &mut StdRng) -> Vec<Log> {
    let lanes = [(1, 0), (1, 1), (2, 0), (2, 1)].map(|(region, partition)| Lane {
        stream: StreamId(1),
        partition: Partition(partition),
        origin: Origin::first(RegionId(region)),
    });
    lanes.map(|lane| Log::of(lane, rng)).into()
}

/// Returns the key-value map after applying all events, oldest first.
fn map_of_all(logs: &[Log]) -> BTreeMap<Bytes, Bytes> {
    let mut all: Vec<_> = logs.iter().flat_map(|log| &log.events).collect();
    all.sort_by_key(|(at, _)| *at);
    let mut map = BTreeMap::new();
    all.into_iter().for_each(|(_, event)| apply(event, &mut map));
    map
}

fn apply(event: &Event, map: &mut BTreeMap<Bytes, Bytes>) {
    match (&event.key, &event.value) {
        (Some(key), Some(value)) => drop(map.insert(key.clone(), value.clone())),
        (Some(key), None) => drop(map.remove(key)),
        (None, _) => {}
    }
}

#[test]
fn who_applies_what_it_gets_ends_with_the_map_of_all_events() {
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let logs = stream(&mut rng);
        let (mut map, mut read, mut begins_empty) = (BTreeMap::new(), vec![0; logs.len()], true);
        let unread = |read: &[usize]| -> Vec<usize> {
            (0..logs.len()).filter(|log| read[*log] < logs[*log].events.len()).collect()
        };
        while !unread(&read).is_empty() {
            // On each resume the region has at least what the reader has read. Those events are indexed only on
            // demand.
            let mut newest = NewestByKey::new(begins_empty, ByteBudget::new(1 << 20));
            let mut known: BTreeMap<Bytes, StoredAt> = BTreeMap::new();
            let (mut held, mut had) = (Vec::new(), Vec::new());
            for (log, read) in logs.iter().zip(&read) {
                let read = Offset(*read as u64);
                let done = log.batches.iter().take_while(|batch| batch.next() <= read).count();
                let (before, after) = log.batches.split_at(done);
                had.extend(before.iter().map(|batch| (log.lane, batch)));
                let begun = after.iter().take_while(|batch| batch.base < read).count();
                let after = &after[..rng.random_range(begun..=after.len())];
                after.iter().for_each(|batch| newest.note(log.lane, batch.clone()).unwrap());
                held.push(after.last().or(before.last()).map_or(0, |batch| batch.next().0 as usize));
            }
            let note = |known: &mut BTreeMap<Bytes, StoredAt>, (at, event): &(StoredAt, Event)| {
                if let Some(key) = &event.key {
                    let newest = known.entry(key.clone()).or_insert(*at);
                    *newest = (*newest).max(*at);
                }
            };
            for (log, held) in logs.iter().zip(&held) {
                log.events[..*held].iter().for_each(|event| note(&mut known, event));
            }

            let mut keys = BTreeSet::new();
            for _ in 0..rng.random_range(1..60) {
                let unread = unread(&read);
                if unread.is_empty() {
                    break;
                }
                let log = unread[rng.random_range(0..unread.len())];
                let stored = &logs[log].events[read[log]];
                let is_held = read[log] < held[log];
                read[log] += 1;
                note(&mut known, stored);
                let (at, event) = stored;
                if let Some(since) = newest.lacks(at.hlc) {
                    let late = had.iter().filter(|(_, batch)| Hlc(batch.hlc) >= since);
                    late.for_each(|(lane, batch)| newest.note(*lane, (*batch).clone()).unwrap());
                    newest.is_noted_since(since);
                    assert_eq!(newest.lacks(at.hlc), None);
                }
                let is_given = newest.gives(event, *at).unwrap();
                let is_latest = event.key.as_ref().is_none_or(|key| known[key] == *at);
                let is_gone = begins_empty && is_held && event.key.is_some() && event.value.is_none();
                assert_eq!(is_given, is_latest && !is_gone, "seed {seed}: {stored:?}");
                if let Some(key) = event.key.as_ref().filter(|_| is_given && is_held) {
                    assert!(keys.insert(key.clone()), "seed {seed}: {key:?} comes twice of what was held");
                }
                if is_given {
                    apply(event, &mut map);
                }
            }
            begins_empty = false;
        }
        assert_eq!(map, map_of_all(&logs), "seed {seed}");
    }
}

#[test]
fn keys_take_room_and_give_it_back() {
    const LIMIT: u64 = 64 << 10;
    let budget = ByteBudget::new(LIMIT);
    let fill = || {
        let mut newest = NewestByKey::new(true, budget.clone());
        let refused = (0_u64..).find_map(|number| {
            let event = Event { key: Some(number.to_be_bytes().to_vec().into()), ..Event::default() };
            newest.gives(&event, StoredAt::new(1, Lane::default(), Offset(number))).err()
        });
        (newest, refused.unwrap())
    };
    let (first, error) = fill();
    assert_eq!(error.reason, Reason::InvalidArgument);
    assert!(error.message.contains("limits.latest_by_key_bytes"), "{error}");
    assert_eq!((first.newest.len() as u64, budget.taken()), (LIMIT / KEY_BYTES, LIMIT));
    assert!(fill().0.newest.is_empty(), "the first has it all");
    drop(first);
    assert_eq!(budget.taken(), 0);
}

#[test]
fn a_part_of_a_stream_has_no_latest_events() {
    let budget = ByteBudget::new(1 << 20);
    let of = |start: v1::SubscribeStart| {
        let newest = NewestByKey::of(&v1::SubscribeStart { latest_by_key: true, ..start }, &budget);
        newest.map(|newest| newest.unwrap().begins_empty).map_err(|error| error.reason)
    };
    let from = |from| v1::SubscribeStart { from: Some(from), ..Default::default() };
    assert_eq!(of(v1::SubscribeStart::default()), Ok(true));
    assert_eq!(of(from(From::Earliest(v1::Earliest {}))), Ok(true));
    assert_eq!(of(from(From::Cursor(Bytes::new()))), Ok(false));
    for start in [
        from(From::Latest(v1::Latest {})),
        from(From::TimeMs(1)),
        v1::SubscribeStart { not_before_ms: Some(1), ..Default::default() },
        v1::SubscribeStart { deleted: true, ..Default::default() },
    ] {
        assert_eq!(of(start), Err(Reason::InvalidArgument));
    }
    assert!(NewestByKey::of(&v1::SubscribeStart::default(), &budget).unwrap().is_none());
}
