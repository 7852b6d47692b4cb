//! Randomised tests that read growing streams with interruptions and compare the result with a model of all events.

use std::collections::BTreeSet;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec, with_offset_and_epoch};
use meridian_types::{LogEpoch, RegionId, StreamId};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// The complete contents of a lane.
struct LaneLog {
    lane: Lane,
    batches: Vec<LaneBatch>,
    events: Vec<(EventRecency, Event)>,
}

impl LaneLog {
    fn random(lane: Lane, rng: &mut StdRng) -> Self {
        let (mut batches, mut event_count) = (Vec::new(), Vec::new());
        let mut time_step = rng.random_range(0..20);
        for _ in 0..rng.random_range(0..8) {
            // Advance time in a few coarse steps, so that batches of different lanes often get the same HLC.
            time_step += rng.random_range(1..5);
            let hlc = Hlc::at(Timestamp(time_step * 4_000)).0;
            let base_offset = Offset(event_count.len() as u64);
            let mut builder = BatchBuilder::new(Codec::Lz4);
            for _ in 0..rng.random_range(1..5) {
                let position = EventRecency::new(Hlc(hlc), lane, Offset(event_count.len() as u64));
                let key = rng.random_bool(0.9).then(|| Bytes::from(vec![rng.random_range(0..6)]));
                let value = rng.random_bool(0.7).then(|| Bytes::from(format!("{position:?}")));
                let event = Event { key, value, ..Event::default() };
                builder.push(&event).unwrap();
                event_count.push((position, event));
            }
            let event_count = builder.event_count();
            let batch = with_offset_and_epoch(builder.build().unwrap(), base_offset, LogEpoch(1));
            batches.push(LaneBatch {
                hole_len: 0,
                base_offset,
                event_count,
                hlc,
                batch,
                transaction_status: Default::default(),
            });
        }
        Self { lane, batches, events: event_count }
    }
}

/// Generates two partitions in each of two regions, with independent clocks.
fn random_stream(rng: &mut StdRng) -> Vec<LaneLog> {
    let lanes = [(1, 0), (1, 1), (2, 0), (2, 1)].map(|(region, partition)| Lane {
        stream: StreamId(1),
        partition: Partition(partition),
        origin: Origin::first(RegionId(region)),
    });
    lanes.map(|lane| LaneLog::random(lane, rng)).into()
}

/// Returns the key-value map after applying all events, oldest first.
fn final_state(logs: &[LaneLog]) -> BTreeMap<Bytes, Bytes> {
    let mut all_events: Vec<_> = logs.iter().flat_map(|log| &log.events).collect();
    all_events.sort_by_key(|(position, _)| *position);
    let mut key_values = BTreeMap::new();
    all_events.into_iter().for_each(|(_, event)| apply_event(event, &mut key_values));
    key_values
}

fn apply_event(event: &Event, key_values: &mut BTreeMap<Bytes, Bytes>) {
    match (&event.key, &event.value) {
        (Some(key), Some(value)) => drop(key_values.insert(key.clone(), value.clone())),
        (Some(key), None) => drop(key_values.remove(key)),
        (None, _) => {}
    }
}

#[test]
fn applying_delivered_events_yields_final_state() {
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let logs = random_stream(&mut rng);
        let (mut key_values, mut read_offsets, mut starts_empty) =
            (BTreeMap::new(), vec![0; logs.len()], true);
        let find_unfinished_logs = |read_offsets: &[usize]| -> Vec<usize> {
            (0..logs.len()).filter(|log| read_offsets[*log] < logs[*log].events.len()).collect()
        };
        while !find_unfinished_logs(&read_offsets).is_empty() {
            // Each iteration resumes the reader in a region that stores at least the events that the reader has
            // already read. The keys of those events are added to `NewestEventByKey` only when it needs them to judge an
            // event that arrives late.
            let mut newest_by_key = NewestEventByKey::new(starts_empty, ByteBudget::new(1 << 20));
            let mut expected_newest: BTreeMap<Bytes, EventRecency> = BTreeMap::new();
            let (mut stored_counts, mut already_read) = (Vec::new(), Vec::new());
            for (log, read_offset) in logs.iter().zip(&read_offsets) {
                let read_offset = Offset(*read_offset as u64);
                let fully_read_count =
                    log.batches.iter().take_while(|batch| batch.next_offset() <= read_offset).count();
                let (read_batches, unread_batches) = log.batches.split_at(fully_read_count);
                already_read.extend(read_batches.iter().map(|batch| (log.lane, batch)));
                let partly_read_batch_count =
                    unread_batches.iter().take_while(|batch| batch.base_offset < read_offset).count();
                let unread_batches =
                    &unread_batches[..rng.random_range(partly_read_batch_count..=unread_batches.len())];
                unread_batches.iter().for_each(|batch| {
                    newest_by_key.index_batch(log.lane, Hlc(batch.hlc).into(), batch.clone()).unwrap()
                });
                stored_counts.push(
                    unread_batches
                        .last()
                        .or(read_batches.last())
                        .map_or(0, |batch| batch.next_offset().0 as usize),
                );
            }
            let record_newest = |expected_newest: &mut BTreeMap<Bytes, EventRecency>,
                                 (position, event): &(EventRecency, Event)| {
                if let Some(key) = &event.key {
                    let newest_position = expected_newest.entry(key.clone()).or_insert(*position);
                    *newest_position = (*newest_position).max(*position);
                }
            };
            for (log, stored_counts) in logs.iter().zip(&stored_counts) {
                log.events[..*stored_counts]
                    .iter()
                    .for_each(|event| record_newest(&mut expected_newest, event));
            }

            let mut delivered_keys = BTreeSet::new();
            for _ in 0..rng.random_range(1..60) {
                let unfinished_logs = find_unfinished_logs(&read_offsets);
                if unfinished_logs.is_empty() {
                    break;
                }
                let log = unfinished_logs[rng.random_range(0..unfinished_logs.len())];
                let stored_event = &logs[log].events[read_offsets[log]];
                let was_stored = read_offsets[log] < stored_counts[log];
                read_offsets[log] += 1;
                record_newest(&mut expected_newest, stored_event);
                let (position, event) = stored_event;
                if let Some(since) = newest_by_key.required_index_start(position.rank) {
                    let lookback_batches =
                        already_read.iter().filter(|(_, batch)| Hlc(batch.hlc) >= since.hlc);
                    lookback_batches.for_each(|(lane, batch)| {
                        newest_by_key.index_batch(*lane, Hlc(batch.hlc).into(), (*batch).clone()).unwrap()
                    });
                    newest_by_key.set_indexed_since(since);
                    assert_eq!(newest_by_key.required_index_start(position.rank), None);
                }
                let is_delivered = newest_by_key.should_deliver(event, *position).unwrap();
                let is_latest = event.key.as_ref().is_none_or(|key| expected_newest[key] == *position);
                let is_old_tombstone =
                    starts_empty && was_stored && event.key.is_some() && event.value.is_none();
                assert_eq!(is_delivered, is_latest && !is_old_tombstone, "seed {seed}: {stored_event:?}");
                if let Some(key) = event.key.as_ref().filter(|_| is_delivered && was_stored) {
                    assert!(
                        delivered_keys.insert(key.clone()),
                        "seed {seed}: {key:?} comes twice of what was held"
                    );
                }
                if is_delivered {
                    apply_event(event, &mut key_values);
                }
            }
            starts_empty = false;
        }
        assert_eq!(key_values, final_state(&logs), "seed {seed}");
    }
}

#[test]
fn keys_reserve_and_release_budget() {
    const BUDGET_BYTES: u64 = 64 << 10;
    let budget = ByteBudget::new(BUDGET_BYTES);
    let fill_until_rejected = || {
        let mut newest_by_key = NewestEventByKey::new(true, budget.clone());
        let rejection = (0_u64..).find_map(|number| {
            let event = Event { key: Some(number.to_be_bytes().to_vec().into()), ..Event::default() };
            newest_by_key
                .should_deliver(&event, EventRecency::new(Hlc(1), Lane::default(), Offset(number)))
                .err()
        });
        (newest_by_key, rejection.unwrap())
    };
    let (full_index, error) = fill_until_rejected();
    assert_eq!(error.reason, Reason::InvalidArgument);
    assert!(error.message.contains("limits.latest_by_key_bytes"), "{error}");
    assert_eq!(
        (full_index.newest_positions.len() as u64, budget.used_bytes()),
        (BUDGET_BYTES / MEMORY_BYTES_PER_KEY, BUDGET_BYTES)
    );
    assert!(fill_until_rejected().0.newest_positions.is_empty(), "the first has it all");
    drop(full_index);
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn rejects_partial_stream_reads() {
    let budget = ByteBudget::new(1 << 20);
    let parse = |start: v1::SubscribeStart| {
        let newest_by_key =
            NewestEventByKey::from_request(&v1::SubscribeStart { latest_by_key: true, ..start }, &budget);
        newest_by_key
            .map(|newest_by_key| newest_by_key.unwrap().reader_starts_empty)
            .map_err(|error| error.reason)
    };
    let start_from = |from| v1::SubscribeStart { from: Some(from), ..Default::default() };
    assert_eq!(parse(v1::SubscribeStart::default()), Ok(true));
    assert_eq!(parse(start_from(From::Earliest(v1::Earliest {}))), Ok(true));
    assert_eq!(parse(start_from(From::Cursor(Bytes::new()))), Ok(false));
    for start in [
        start_from(From::Latest(v1::Latest {})),
        start_from(From::TimeMs(1)),
        v1::SubscribeStart { not_before_ms: Some(1), ..Default::default() },
        v1::SubscribeStart { deleted: true, ..Default::default() },
    ] {
        assert_eq!(parse(start), Err(Reason::InvalidArgument));
    }
    assert!(NewestEventByKey::from_request(&v1::SubscribeStart::default(), &budget).unwrap().is_none());
}

#[test]
fn later_event_wins_if_one_cut_orders_a_key_in_two_partitions() {
    let position = |cut: u64, hlc: u64, partition: u32| {
        let lane = Lane { partition: Partition(partition), ..Lane::default() };
        EventRecency::new(Rank { stage: cut, hlc: Hlc(hlc) }, lane, Offset::ZERO)
    };
    assert!(position(1, 200, 0) > position(1, 100, 1), "the key moved to a lower partition");
    assert!(position(2, 100, 0) > position(1, 200, 1), "the order decides before the clock");
}
