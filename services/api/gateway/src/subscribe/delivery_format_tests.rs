//! Tests that every delivery format yields the same events as the stored batch.

use bytes::Bytes;
use meridian_batch::{Event, Header, ProducerSequence, validate_batch};
use meridian_types::{Origin, Partition, ProducerEpoch, ProducerId, RegionId, StreamId, Timestamp};

use super::*;
use meridian_transport::byte_budget::ByteBudget;

const LANE: Lane =
    Lane { stream: StreamId(u64::MAX), partition: Partition(7), origin: Origin::first(RegionId(3)) };
const BASE_OFFSET: Offset = Offset(u64::MAX >> 2);
const EPOCH: LogEpoch = LogEpoch(9);

fn event(number: u32, bytes: usize) -> Event {
    Event {
        key: number.is_multiple_of(2).then(|| Bytes::from(number.to_string())),
        value: (!number.is_multiple_of(7)).then(|| Bytes::from(vec![number as u8; bytes])),
        headers: vec![Header { key: "n".into(), value: number.is_multiple_of(3).then(Bytes::new) }],
        timestamp: Timestamp(1_000_000 - u64::from(number)),
    }
}

fn lane_batch(event_count: u32, bytes: usize, codec: Codec) -> LaneBatch {
    let producer = IdempotentProducer {
        id: ProducerId(4),
        epoch: ProducerEpoch(1),
        base_sequence: ProducerSequence::new(i32::MAX - 2).unwrap(),
    };
    let mut builder = BatchBuilder::new(codec).with_producer(producer);
    for number in 0..event_count {
        builder.push(&event(number, bytes)).unwrap();
    }
    LaneBatch {
        hole_len: 0,
        base_offset: BASE_OFFSET,
        event_count,
        hlc: u64::MAX,
        batch: with_offset_and_epoch(builder.build().unwrap(), BASE_OFFSET, EPOCH),
        transaction_status: Default::default(),
    }
}

fn delivery_format(max_message_bytes: u64, format: Format) -> DeliveryFormat {
    let start =
        v1::SubscribeStart { max_message_bytes, format: format.into(), ..v1::SubscribeStart::default() };
    DeliveryFormat::from_request(&start).unwrap()
}

fn encoded_len(response: &ResponseKind) -> usize {
    v1::SubscribeResponse { response: Some(response.clone()) }.encoded_len()
}

#[test]
fn sends_batch_unchanged_if_it_fits() {
    let stored_batch = lane_batch(1000, 1000, Codec::None);
    let batch_bytes = stored_batch.batch.len() as u64;
    assert!(delivery_format(0, Format::Unspecified).sends_whole_batch(&stored_batch));
    let large_batch = LaneBatch { batch: Bytes::from(vec![0; 4 << 20]), ..stored_batch.clone() };
    assert!(!delivery_format(0, Format::Unspecified).sends_whole_batch(&large_batch));
    assert!(delivery_format(5 << 20, Format::Unspecified).sends_whole_batch(&large_batch));
    assert!(!delivery_format(5 << 20, Format::Events).sends_whole_batch(&stored_batch));
    let ResponseWithCreditCost { response, credit_bytes } = batch_response(LANE, stored_batch, BASE_OFFSET);
    assert_eq!(credit_bytes, batch_bytes);
    assert!(
        encoded_len(&response) <= batch_bytes as usize + RESPONSE_OVERHEAD_BYTES,
        "with the largest numbers there are"
    );
}

#[test]
fn splits_large_batch_preserving_events_and_offsets() {
    for codec in [Codec::None, Codec::Zstd] {
        let stored_batch = lane_batch(7000, 1000, codec);
        let delivery_format = delivery_format(2 << 20, Format::Unspecified);
        for first_index in [0, 1, 4321, 6999] {
            let parts = delivery_format
                .split_batch(LANE, stored_batch.clone(), BASE_OFFSET.plus(first_index))
                .unwrap();
            assert!(parts.memory_bytes() <= delivery_format.max_split_memory_bytes(&stored_batch));
            let (mut next, mut sizes) = (first_index as u32, Vec::new());
            for part in parts {
                let ResponseWithCreditCost { response, credit_bytes } = part.unwrap();
                assert!(encoded_len(&response) <= 2 << 20);
                let ResponseKind::Batch(batch) = response else { panic!("{response:?}") };
                assert_eq!(
                    (batch.lane, batch.hlc, batch.batch.len() as u64),
                    (Some(LANE.into()), u64::MAX, credit_bytes)
                );
                assert_eq!(
                    (batch.base_offset, batch.first_wanted),
                    (BASE_OFFSET.plus(next.into()).0, batch.base_offset)
                );
                let view = BatchView::new(&batch.batch).unwrap();
                assert_eq!((view.base_offset().0, view.partition_leader_epoch()), (batch.base_offset, EPOCH));
                let info = validate_batch(&batch.batch, &BatchLimits::DEFAULT).unwrap();
                let producer = info.producer.unwrap();
                let sequence = ProducerSequence::new(i32::MAX - 2).unwrap().plus(next);
                assert_eq!(
                    (producer.id, producer.epoch, producer.base_sequence),
                    (ProducerId(4), ProducerEpoch(1), sequence)
                );
                assert_eq!(info.event_count, batch.events);
                for record in decode_batch(batch.batch, &BatchLimits::DEFAULT).unwrap() {
                    assert_eq!(record.offset, BASE_OFFSET.plus(next.into()));
                    assert_eq!(record.event, event(next, 1000));
                    next += 1;
                }
                sizes.push(credit_bytes as usize);
            }
            assert_eq!(next, 7000);
            sizes.pop();
            // One event, including its header, takes less than 1,100 bytes, so a full part is within that distance of
            // the size limit.
            let min_full_part_bytes = (2 << 20) - RESPONSE_OVERHEAD_BYTES - 1100;
            assert!(sizes.iter().all(|size| *size > min_full_part_bytes), "as few as can be: {sizes:?}");
            assert!(first_index > 1 || sizes.len() > 1, "several");
        }
    }
}

#[test]
fn events_format_preserves_all_fields() {
    for (count, bytes, codec) in [(1, 0, Codec::None), (5000, 100, Codec::Lz4), (7, 1_000_000, Codec::None)] {
        let stored_batch = lane_batch(count, bytes, codec);
        for first_index in [0, count / 2] {
            let mut next_event_index = first_index;
            for part in delivery_format(0, Format::Events)
                .split_batch(LANE, stored_batch.clone(), BASE_OFFSET.plus(first_index.into()))
                .unwrap()
            {
                let ResponseWithCreditCost { response, credit_bytes } = part.unwrap();
                let size = encoded_len(&response);
                assert!(
                    size <= MAX_EVENTS_RESPONSE_BYTES + RESPONSE_OVERHEAD_BYTES || size < bytes + 200,
                    "{size}"
                );
                let ResponseKind::Events(events) = response else { panic!("{response:?}") };
                assert_eq!(
                    (events.lane, events.hlc, events.credit_bytes),
                    (Some(LANE.into()), u64::MAX, credit_bytes)
                );
                assert!(credit_bytes > 0 && !events.events.is_empty());
                for stored in events.events {
                    let expected = event(next_event_index, bytes);
                    assert_eq!(
                        (stored.offset, stored.timestamp_ms),
                        (BASE_OFFSET.0 + u64::from(next_event_index), expected.timestamp.0)
                    );
                    assert_eq!((stored.key, stored.value), (expected.key, expected.value));
                    let headers =
                        expected.headers.into_iter().map(|h| v1::Header { key: h.key, value: h.value });
                    assert_eq!(stored.headers, headers.collect::<Vec<_>>());
                    next_event_index += 1;
                }
            }
            assert_eq!(next_event_index, count);
        }
    }
}

#[test]
fn time_filter_omits_old_events_within_batch() {
    let stored_batch = lane_batch(1000, 10, Codec::Lz4);
    let delivered_offsets = |start: v1::SubscribeStart, first_index: u64| {
        let start = v1::SubscribeStart { format: Format::Events.into(), ..start };
        let parts = DeliveryFormat::from_request(&start)
            .unwrap()
            .split_batch(LANE, stored_batch.clone(), BASE_OFFSET.plus(first_index))
            .unwrap();
        let mut offsets = Vec::new();
        for part in parts {
            let ResponseWithCreditCost { response: ResponseKind::Events(events), credit_bytes: 1.. } =
                part.unwrap()
            else {
                panic!("events")
            };
            offsets.extend(events.events.iter().map(|event| event.offset - BASE_OFFSET.0));
        }
        offsets
    };
    // The later an event is in the batch, the older it is.
    let min_time_ms = event(99, 0).timestamp.0;
    let start_from_time = v1::SubscribeStart { from: Some(From::TimeMs(min_time_ms)), ..Default::default() };
    let not_before_start = v1::SubscribeStart { not_before_ms: Some(min_time_ms), ..Default::default() };
    for start in [start_from_time.clone(), not_before_start] {
        assert_eq!(delivered_offsets(start.clone(), 0), (0..100).collect::<Vec<_>>());
        assert_eq!(delivered_offsets(start.clone(), 98), [98, 99]);
        assert!(delivered_offsets(start, 100).is_empty(), "no offsets are reported");
    }
    let start_with_both_times =
        v1::SubscribeStart { not_before_ms: Some(min_time_ms + 98), ..start_from_time.clone() };
    assert_eq!(delivered_offsets(start_with_both_times, 0), [0, 1]);
    assert_eq!(delivered_offsets(v1::SubscribeStart::default(), 0).len(), 1000, "without a time all come");
    // A reader that receives batches filters events itself. The node skips whole batches only if the reader sets
    // `not_before_ms`.
    let time_filter_for =
        |start: &v1::SubscribeStart| DeliveryFormat::from_request(start).unwrap().time_filter();
    assert_eq!(time_filter_for(&start_from_time), TimeFilter(None));
    let start_with_time_filter = v1::SubscribeStart { not_before_ms: Some(min_time_ms), ..start_from_time };
    assert_eq!(time_filter_for(&start_with_time_filter), TimeFilter(Some(Timestamp(min_time_ms))));
}

#[test]
fn skips_superseded_events_and_preserves_offsets() {
    let stored_batch = lane_batch(100, 10, Codec::Lz4);
    let start = v1::SubscribeStart { latest_by_key: true, ..Default::default() };
    // These events are superseded by newer ones with the same key.
    let superseded_event_numbers = [0, 4, 6, 8, 98];
    let filter_response_parts = |format, first_index: u32| {
        let mut newest_by_key =
            NewestEventByKey::from_request(&start, &ByteBudget::new(1 << 20)).unwrap().unwrap();
        for (number, after) in superseded_event_numbers.iter().zip(100..) {
            newest_by_key
                .should_deliver(
                    &event(*number, 10),
                    EventRecency::new(Hlc(u64::MAX), LANE, BASE_OFFSET.plus(after)),
                )
                .unwrap();
        }
        let mut parts = delivery_format(0, format)
            .split_batch(LANE, stored_batch.clone(), BASE_OFFSET.plus(first_index.into()))
            .unwrap();
        parts.filter_superseded(&mut newest_by_key, 0).unwrap();
        parts
    };
    for first_index in [0, 5, 99] {
        let expected: Vec<u32> =
            (first_index..100).filter(|number| !superseded_event_numbers.contains(number)).collect();
        let parts = filter_response_parts(Format::Unspecified, first_index);
        assert_eq!(
            (parts.delivered_event_count(), parts.delivers_all_events()),
            (expected.len() as u64, first_index == 99)
        );
        let (mut next, mut delivered) = (BASE_OFFSET.0 + u64::from(first_index), Vec::new());
        for part in parts {
            match part.unwrap().response {
                ResponseKind::Skipped(skipped) => {
                    assert_eq!(skipped.first, next);
                    next = skipped.next;
                }
                ResponseKind::Batch(batch) => {
                    assert_eq!((batch.base_offset, batch.first_wanted), (next, next));
                    next += u64::from(batch.events);
                    let records = decode_batch(batch.batch, &BatchLimits::DEFAULT).unwrap();
                    delivered.extend(records.map(|record| (record.offset, record.event)));
                }
                other => panic!("{other:?}"),
            }
        }
        let expected_events =
            expected.iter().map(|number| (BASE_OFFSET.plus((*number).into()), event(*number, 10)));
        assert_eq!((next, delivered), (BASE_OFFSET.0 + 100, expected_events.collect()));

        let mut offsets = Vec::new();
        for part in filter_response_parts(Format::Events, first_index) {
            let ResponseWithCreditCost { response: ResponseKind::Events(events), .. } = part.unwrap() else {
                panic!("events")
            };
            offsets.extend(events.events.iter().map(|event| (event.offset - BASE_OFFSET.0) as u32));
        }
        assert_eq!(offsets, expected);
    }
}

#[test]
fn sends_oversized_event_alone() {
    let mut builder = BatchBuilder::new(Codec::None).with_limits(BatchLimits::FOR_STORED_BATCHES);
    for (number, bytes) in [(1, 10), (2, 10), (3, 5 << 20), (4, 10)] {
        builder.push(&event(number, bytes)).unwrap();
    }
    let batch = with_offset_and_epoch(builder.build().unwrap(), BASE_OFFSET, EPOCH);
    let stored_batch = LaneBatch {
        hole_len: 0,
        base_offset: BASE_OFFSET,
        event_count: 4,
        hlc: 0,
        batch,
        transaction_status: Default::default(),
    };
    for format in [Format::Unspecified, Format::Events] {
        let parts = delivery_format(0, format).split_batch(LANE, stored_batch.clone(), BASE_OFFSET).unwrap();
        let part_summaries = parts.map(|part| {
            let response = part.unwrap().response;
            let events = match &response {
                ResponseKind::Batch(batch) => {
                    decode_batch(batch.batch.clone(), &BatchLimits::FOR_STORED_BATCHES).unwrap().count()
                }
                ResponseKind::Events(events) => events.events.len(),
                _ => 0,
            };
            (events, encoded_len(&response) >> 20)
        });
        assert_eq!(part_summaries.collect::<Vec<_>>(), [(2, 0), (1, 5), (1, 0)], "{format:?}");
    }
}

#[test]
fn empty_event_costs_credit() {
    let mut builder = BatchBuilder::new(Codec::None);
    builder.push(&Event::default()).unwrap();
    let stored_batch = LaneBatch {
        hole_len: 0,
        base_offset: Offset::ZERO,
        event_count: 1,
        hlc: 0,
        batch: builder.build().unwrap(),
        transaction_status: Default::default(),
    };
    let parts: Vec<_> =
        delivery_format(0, Format::Events).split_batch(LANE, stored_batch, Offset::ZERO).unwrap().collect();
    let [Ok(ResponseWithCreditCost { response: ResponseKind::Events(events), credit_bytes: 1.. })] =
        &parts[..]
    else {
        panic!("{parts:?}")
    };
    assert_eq!(events.events, [v1::StoredEvent::default()]);
}

#[test]
fn rejects_small_message_limit_and_unknown_format() {
    let error_for = |start: v1::SubscribeStart| DeliveryFormat::from_request(&start).unwrap_err();
    let small_limit_error =
        error_for(v1::SubscribeStart { max_message_bytes: 1 << 20, ..Default::default() });
    assert_eq!(
        (small_limit_error.reason, small_limit_error.metadata["least"].as_str()),
        (Reason::InvalidArgument, "2097152")
    );
    let unknown_format_error = error_for(v1::SubscribeStart { format: 99, ..Default::default() });
    assert_eq!(unknown_format_error.reason, Reason::InvalidArgument);
}

#[test]
fn only_the_first_rust_client_may_ignore_skipped() {
    let first = v1::SubscribeStart::default();
    assert!(may_ignore_skipped("tonic/0.14.9", &first));
    assert!(!may_ignore_skipped("meridian tonic/0.14.9", &first) && !may_ignore_skipped("grpc-go/1", &first));
    assert!(!may_ignore_skipped("tonic/0.14.9", &v1::SubscribeStart { max_message_bytes: 8 << 20, ..first }));
}

#[test]
fn only_default_consumers_of_earlier_rust_clients_may_be_unchecked_backups() {
    let backup =
        || v1::SubscribeStart { max_message_bytes: 9 << 20, credit_bytes: 8 << 20, ..Default::default() };
    for (user_agent, start, expected) in [
        ("tonic/0.14.9", backup(), true),
        ("meridian tonic/0.14.9", backup(), true),
        ("grpc-go/1", backup(), false),
        ("tonic/0.14.9", v1::SubscribeStart { accepts_translated_cursor: true, ..backup() }, false),
        ("tonic/0.14.9", v1::SubscribeStart { only_partitions: vec![0], ..backup() }, false),
    ] {
        assert_eq!(may_be_unchecked_backup(user_agent, &start), expected, "{user_agent}: {start:?}");
    }
}
