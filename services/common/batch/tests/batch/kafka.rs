//! Tests interoperability with the `kafka-protocol` crate in both directions.

use crate::common::{build_batch, codecs, events, producers, sample_batch, sample_events};
use bytes::{Bytes, BytesMut};
use kafka_protocol::records::{
    Compression, Record as KafkaRecord, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions,
    TimestampType,
};
use meridian_batch::{
    BatchLimits, Codec, Event, IdempotentProducer, decode_batch, validate_batch, with_offset_and_epoch,
};
use meridian_types::{LogEpoch, Offset};
use proptest::prelude::*;

fn kafka_compression(codec: Codec) -> Compression {
    match codec {
        Codec::None => Compression::None,
        Codec::Gzip => Compression::Gzip,
        Codec::Snappy => Compression::Snappy,
        Codec::Lz4 => Compression::Lz4,
        Codec::Zstd => Compression::Zstd,
    }
}

fn kafka_record(
    event: &Event,
    index: usize,
    base_offset: i64,
    producer: Option<IdempotentProducer>,
) -> KafkaRecord {
    KafkaRecord {
        transactional: false,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: -1,
        producer_id: producer.map_or(-1, |p| p.id.0),
        producer_epoch: producer.map_or(-1, |p| p.epoch.0),
        timestamp_type: TimestampType::Creation,
        offset: base_offset + index as i64,
        sequence: producer.map_or(-1, |p| p.base_sequence.get()).wrapping_add(index as i32),
        timestamp: event.timestamp.0 as i64,
        key: event.key.clone(),
        value: event.value.clone(),
        headers: event.headers.iter().map(|h| (h.key.clone().into(), h.value.clone())).collect(),
    }
}

fn kafka_encode(codec: Codec, records: &[KafkaRecord]) -> Bytes {
    let mut bytes = BytesMut::new();
    let options = RecordEncodeOptions { version: 2, compression: kafka_compression(codec) };
    RecordBatchEncoder::encode(&mut bytes, records, &options).unwrap();
    bytes.freeze()
}

/// Makes header keys unique, because `kafka-protocol` stores headers in a map.
fn with_unique_header_keys(mut events: Vec<Event>) -> Vec<Event> {
    for event in &mut events {
        for (i, header) in event.headers.iter_mut().enumerate() {
            header.key.push_str(&i.to_string());
        }
    }
    events
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn decodes_kafka_protocol_batches(events in events(), codec in codecs(), producer in producers(), base in 0..i64::MAX / 2) {
        let events = with_unique_header_keys(events);
        let records: Vec<_> =
            events.iter().enumerate().map(|(i, event)| kafka_record(event, i, base, producer)).collect();
        let batch = kafka_encode(codec, &records);

        let batch_info = validate_batch(&batch, &BatchLimits::DEFAULT).unwrap();
        prop_assert_eq!(batch_info.codec, codec);
        prop_assert_eq!(batch_info.event_count as usize, events.len());
        prop_assert_eq!(batch_info.producer, producer);
        prop_assert_eq!(Some(batch_info.max_timestamp), events.iter().map(|e| e.timestamp).max());
        let (offsets, decoded_records): (Vec<_>, Vec<_>) =
            decode_batch(batch, &BatchLimits::DEFAULT).unwrap().map(|r| (r.offset.0 as i64, r.event)).unzip();
        prop_assert_eq!(offsets, (base..base + events.len() as i64).collect::<Vec<_>>());
        prop_assert_eq!(decoded_records, events);
    }

    #[test]
    fn kafka_protocol_decodes_our_batches(events in events(), codec in codecs(), producer in producers(), base in 0..u64::MAX / 4) {
        let events = with_unique_header_keys(events);
        let mut batch = with_offset_and_epoch(build_batch(codec, producer, &events), Offset(base), LogEpoch(7));
        let kafka_batch = RecordBatchDecoder::decode(&mut batch).unwrap();
        let expected_records: Vec<_> = events
            .iter()
            .enumerate()
            .map(|(i, event)| KafkaRecord {
                partition_leader_epoch: 7,
                ..kafka_record(event, i, base as i64, producer)
            })
            .collect();
        prop_assert_eq!(kafka_batch.records, expected_records);
    }
}

/// Covers each codec explicitly. The property tests may miss a codec, because incompressible records stay uncompressed.
#[test]
fn every_codec_interoperates_both_ways() {
    for codec in Codec::ALL {
        let mut batch = sample_batch(codec);
        let kafka_batch = RecordBatchDecoder::decode(&mut batch).unwrap();
        assert_eq!(kafka_batch.compression, kafka_compression(codec));
        let reencoded_batch = kafka_encode(codec, &kafka_batch.records);
        let decoded_records = decode_batch(reencoded_batch, &BatchLimits::DEFAULT).unwrap();
        assert_eq!(decoded_records.info().codec, codec);
        assert_eq!(decoded_records.map(|r| r.event).collect::<Vec<_>>(), sample_events());
    }
}
