//! Uses the test vectors in services/sdk/vectors to check that the clients in all languages can read each other's
//! batches and cursors, and map each key to the same partition.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use meridian_batch::{BatchBuilder, BatchLimits, Codec, Event, Header, decode_batch};
use meridian_sdk::types::{
    Cursor, Incarnation, Offset, Origin, Partition, RegionId, StreamId, Timestamp, partition_for_key,
};
use serde_json::{Value, json};

fn vector_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../vectors").join(name)
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

fn encode_hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

fn decode_hex(hex: &Value) -> Option<Bytes> {
    let digits = hex.as_str()?;
    let parse_byte_at = |index| u8::from_str_radix(&digits[index..index + 2], 16).unwrap();
    Some((0..digits.len()).step_by(2).map(parse_byte_at).collect())
}

fn load_events() -> Vec<Event> {
    let parse_header =
        |pair: &Value| Header { key: pair[0].as_str().unwrap().to_owned(), value: decode_hex(&pair[1]) };
    let parse_event = |row: &Value| Event {
        key: decode_hex(&row["key"]),
        value: decode_hex(&row["value"]),
        headers: row["headers"].as_array().unwrap().iter().map(parse_header).collect(),
        timestamp: Timestamp(row["timestamp_ms"].as_u64().unwrap()),
    };
    read_json(&vector_path("events.json")).as_array().unwrap().iter().map(parse_event).collect()
}

fn cursor_from_json(lanes: &Value) -> Cursor {
    let mut cursor = Cursor::start(StreamId(lanes["stream"].as_u64().unwrap()));
    for lane in lanes["lanes"].as_array().unwrap() {
        let number_at = |index: usize| lane[index].as_u64().unwrap();
        let region = RegionId(u16::try_from(number_at(0)).unwrap());
        let incarnation = Incarnation(u16::try_from(number_at(1)).unwrap());
        let partition = Partition(u32::try_from(number_at(2)).unwrap());
        cursor.set(Origin { region, incarnation }, partition, Offset(number_at(3)));
    }
    cursor
}

/// Builds this client's test vectors from `events`.
fn build_vectors(events: &[Event]) -> Value {
    let batch = |codec: Codec| {
        let mut builder = BatchBuilder::new(codec);
        events.iter().for_each(|event| builder.push(event).unwrap());
        (codec.name(), encode_hex(&builder.build().unwrap()))
    };
    let mut keys: Vec<&Bytes> = events.iter().filter_map(|event| event.key.as_ref()).collect();
    keys.sort();
    keys.dedup();
    let build_partition_row = |key: &&Bytes| {
        let partitions = [1, 4, 7, 1024]
            .map(|partition_count| json!([partition_count, partition_for_key(key, partition_count).0]));
        json!({ "key": encode_hex(key), "among": partitions })
    };
    let lanes = json!({ "stream": 7, "lanes": [[1, 1, 0, 5], [1, 1, 3, 4_294_967_296_u64], [2, 3, 1, 9]] });
    json!({
        "batches": Codec::ALL.map(batch).into_iter().collect::<BTreeMap<_, _>>(),
        "partitions": keys.iter().map(build_partition_row).collect::<Vec<_>>(),
        "cursors": [{ "text": cursor_from_json(&lanes).to_string(), "is": lanes }],
    })
}

#[test]
fn clients_agree_on_shared_vectors() {
    let events = load_events();
    if std::env::var_os("MERIDIAN_WRITE_VECTORS").is_some() {
        let text = serde_json::to_string_pretty(&build_vectors(&events)).unwrap() + "\n";
        std::fs::write(vector_path("rust.json"), text).unwrap();
    }
    for client in ["rust.json", "go.json", "python.json", "typescript.json", "java.json"] {
        let vectors = read_json(&vector_path(client));
        let batches = vectors["batches"].as_object().unwrap();
        // The TypeScript client writes neither Snappy nor Zstandard.
        let missing_codecs = if client == "typescript.json" { 2 } else { 0 };
        assert_eq!(batches.len(), Codec::ALL.len() - missing_codecs, "{client}");
        for (codec, batch) in batches {
            let records = decode_batch(decode_hex(batch).unwrap(), &BatchLimits::DEFAULT).unwrap();
            let decoded: Vec<Event> = records.map(|record| record.event).collect();
            assert_eq!(decoded, events, "{codec} of {client}");
        }
        for row in vectors["partitions"].as_array().unwrap() {
            for pair in row["among"].as_array().unwrap() {
                let partition_count = u32::try_from(pair[0].as_u64().unwrap()).unwrap();
                let partition = partition_for_key(&decode_hex(&row["key"]).unwrap(), partition_count);
                assert_eq!(u64::from(partition.0), pair[1].as_u64().unwrap(), "{row} of {client}");
            }
        }
        for row in vectors["cursors"].as_array().unwrap() {
            let text = row["text"].as_str().unwrap();
            assert_eq!(text.parse::<Cursor>().unwrap(), cursor_from_json(&row["is"]), "{client}");
            assert_eq!(cursor_from_json(&row["is"]).to_string(), text, "{client}");
        }
    }
}
