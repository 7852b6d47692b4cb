//! A minimal Kafka client for running a transaction. It uses the oldest suitable version of each request.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use meridian_batch::{
    BatchBuilder, Codec, Event, IdempotentProducer, ProducerSequence, set_transactional_flag,
};
use meridian_chaos::{TestCluster, reserve_free_ports, wait_until};
use meridian_types::{ProducerEpoch, ProducerId, Timestamp};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// This constant and those below are pairs of a Kafka API key and the request version to send.
const PRODUCE_KEY_AND_VERSION: (i16, i16) = (0, 3);
const FETCH_KEY_AND_VERSION: (i16, i16) = (1, 4);
const DESCRIBE_GROUPS_API: (i16, i16) = (15, 0);
const INIT_PRODUCER_ID_API: (i16, i16) = (22, 0);
const ADD_PARTITIONS_TO_TXN: (i16, i16) = (24, 0);
const END_TXN_API: (i16, i16) = (26, 0);
const TRANSACTIONAL_ID: &str = "stored";

pub fn enable_kafka_listener(config: &mut toml::Table) {
    let listen_section = config["listen"].as_table_mut().expect("a section");
    listen_section.insert("kafka".to_owned(), format!("127.0.0.1:{}", reserve_free_ports(1)[0]).into());
}

pub fn kafka_address(cluster: &TestCluster, region: &str) -> String {
    let text =
        std::fs::read_to_string(cluster.config_path(&cluster.nodes_of(region)[0])).expect("a node.toml");
    let config: toml::Table = text.parse().expect("TOML");
    config["listen"]["kafka"].as_str().expect("an address").to_owned()
}

/// Commits an empty transaction in partition 0 of a topic, which writes a marker.
pub fn commit_empty_transaction(address: &str, topic: &str) {
    Transaction::begin(address, topic).end(true);
}

/// Returns the `DescribeGroups` response for a group as text, in which only the string fields are readable.
pub fn describe_group(address: &str, group: &str) -> String {
    // Response layout: group count i32, error i16, group.
    let response =
        request_until_ok(address, DESCRIBE_GROUPS_API, &[&1_i32.to_be_bytes(), &encode_string(group)], |_| 4);
    String::from_utf8_lossy(&response).into_owned()
}

/// An open transaction.
pub struct Transaction {
    address: String,
    /// The encoded producer ID (i64) and producer epoch (i16).
    producer_id_and_epoch: [u8; 10],
}

impl Transaction {
    /// Starts a transaction in partition 0 of a topic, with a timeout of ten minutes.
    pub fn begin(address: &str, topic: &str) -> Self {
        let id = encode_string(TRANSACTIONAL_ID);
        // Response layout: throttle i32, error i16, producer.
        let response =
            request_until_ok(address, INIT_PRODUCER_ID_API, &[&id, &600_000_i32.to_be_bytes()], |_| 4);
        let producer_id_and_epoch: [u8; 10] = response[6..16].try_into().expect("ten bytes");
        let transaction = Self { address: address.to_owned(), producer_id_and_epoch };
        transaction.add(topic);
        transaction
    }

    /// Adds partition 0 of a topic.
    pub fn add(&self, topic: &str) {
        let fields: [&[u8]; 3] = [
            &encode_string(TRANSACTIONAL_ID),
            &self.producer_id_and_epoch,
            &encode_single_partition_topic(topic),
        ];
        request_until_ok(&self.address, ADD_PARTITIONS_TO_TXN, &fields, |response_len| response_len - 2);
    }

    /// Publishes the transaction's only event in a topic.
    pub fn produce(&self, topic: &str, value: &'static str) {
        let [id @ .., epoch_high, epoch_low] = self.producer_id_and_epoch;
        let (id, epoch) =
            (ProducerId(i64::from_be_bytes(id)), ProducerEpoch(i16::from_be_bytes([epoch_high, epoch_low])));
        let mut batch = BatchBuilder::new(Codec::None).with_producer(IdempotentProducer {
            id,
            epoch,
            base_sequence: ProducerSequence::ZERO,
        });
        let event = Event { value: Some(value.into()), timestamp: Timestamp(1), ..Event::default() };
        batch.push(&event).expect("a small event");
        let batch = set_transactional_flag(batch.build().expect("a batch"));
        let batch_len_bytes = i32::try_from(batch.len()).expect("a small batch").to_be_bytes();
        let (acks, timeout) = ((-1_i16).to_be_bytes(), 30_000_i32.to_be_bytes());
        let fields: [&[u8]; 6] = [
            &encode_string(TRANSACTIONAL_ID),
            &acks,
            &timeout,
            &encode_single_partition_topic(topic),
            &batch_len_bytes,
            &batch,
        ];
        // The error code starts 22 bytes before the end of the response: 2 bytes for the code, then the offset (8),
        // the append time (8) and the throttle time (4).
        request_until_ok(&self.address, PRODUCE_KEY_AND_VERSION, &fields, |response_len| response_len - 22);
    }

    /// Commits or aborts the transaction.
    pub fn end(self, commit: bool) {
        let fields: [&[u8]; 3] =
            [&encode_string(TRANSACTIONAL_ID), &self.producer_id_and_epoch, &[u8::from(commit)]];
        request_until_ok(&self.address, END_TXN_API, &fields, |response_len| response_len - 2);
    }
}

/// Returns the last stable offset and the number of aborted transactions in a `read_committed` fetch from the start of partition 0.
pub fn fetch_read_committed_summary(address: &str, topic: &str) -> (i64, i32) {
    let (replica, max_bytes) = ((-1_i32).to_be_bytes(), 1_000_000_i32.to_be_bytes());
    // Fetch request fields, in order: replica id, maximum wait and minimum bytes (both 0), the request's byte limit,
    // `read_committed`, the partition, offset 0, and the partition's byte limit.
    let fields: [&[u8]; 7] =
        [&replica, &[0; 8], &max_bytes, &[1], &encode_single_partition_topic(topic), &[0; 8], &max_bytes];
    // Response layout: throttle i32, the partition, error i16, high watermark i64, last stable offset i64, aborted
    // transactions.
    let error_position = 4 + encode_single_partition_topic(topic).len();
    let response = request_until_ok(address, FETCH_KEY_AND_VERSION, &fields, |_| error_position);
    let last_stable_offset = response[error_position + 10..][..8].try_into().expect("eight bytes");
    let aborted_count = response[error_position + 18..][..4].try_into().expect("four bytes");
    (i64::from_be_bytes(last_stable_offset), i32::from_be_bytes(aborted_count))
}

/// Sends one `read_committed` Fetch request and returns the error code of partition 0. The request is version 12, which
/// has compact strings and tagged fields.
pub fn fetch_error_code(connection: &TcpStream, topic: &str, fetch_offset: i64) -> i16 {
    let (unset, max_bytes) = ((-1_i32).to_be_bytes(), 1_000_000_i32.to_be_bytes());
    let header = [
        &FETCH_KEY_AND_VERSION.0.to_be_bytes()[..],
        &12_i16.to_be_bytes(),
        &[0; 4],
        &encode_string("chaos"),
        &[0],
    ]
    .concat();
    // Encode the start of a topic list that has one topic with one partition. The bytes end after the partition's
    // index.
    let compact_name_length = u8::try_from(topic.len() + 1).expect("a short name");
    let topic_prefix = [&[2, compact_name_length][..], topic.as_bytes(), &[2], &[0; 4]].concat();
    // Fetch options, in order: no replica ID, zero wait time and minimum bytes, the byte limit, `read_committed`, and
    // no fetch session.
    let fetch_options = [&unset[..], &[0; 8], &max_bytes, &[1], &[0; 4], &unset].concat();
    // Partition fields: leader epoch, fetch offset, last fetched epoch, log start offset and byte limit.
    let partition =
        [&unset[..], &fetch_offset.to_be_bytes(), &unset, &(-1_i64).to_be_bytes(), &max_bytes].concat();
    // The last five bytes: no partition tags, no topic tags, no forgotten topics, no rack, and no request tags.
    let request = [&header[..], &fetch_options, &topic_prefix, &partition, &[0, 0, 1, 1, 0]].concat();
    let response = exchange(connection, &request).expect("an answer");
    // The response starts with 11 bytes: header tags, throttle i32, error i16 and session i32.
    let error_offset = 11 + topic_prefix.len();
    i16::from_be_bytes([response[error_offset], response[error_offset + 1]])
}

/// Encodes the start of a request's topic list: one topic, with partition 0 as its only partition. The caller appends
/// any fields that follow the partition index.
fn encode_single_partition_topic(topic: &str) -> Vec<u8> {
    let array_len_one = 1_i32.to_be_bytes();
    [&array_len_one[..], &encode_string(topic), &array_len_one, &[0; 4]].concat()
}

fn encode_string(text: &str) -> Vec<u8> {
    [&i16::try_from(text.len()).expect("a short string").to_be_bytes()[..], text.as_bytes()].concat()
}

/// Retries a request until its error code is 0. `locate_error_code` maps the response length to the byte offset of the
/// error code.
fn request_until_ok(
    address: &str,
    (api_key, version): (i16, i16),
    fields: &[&[u8]],
    locate_error_code: impl Fn(usize) -> usize,
) -> Vec<u8> {
    // Request header: API key, version, correlation ID 0 and client ID.
    let request = [
        &api_key.to_be_bytes()[..],
        &version.to_be_bytes(),
        &[0; 4],
        &encode_string("chaos"),
        &fields.concat(),
    ]
    .concat();
    wait_until(&format!("request {api_key} of Kafka is done"), REQUEST_TIMEOUT, || {
        let response = send_and_receive(address, &request).map_err(|error| error.to_string())?;
        let error_offset = locate_error_code(response.len());
        match i16::from_be_bytes([response[error_offset], response[error_offset + 1]]) {
            0 => Ok(response),
            error => Err(format!("error {error}")),
        }
    })
}

/// Sends a request and returns the response without its length and correlation ID.
fn send_and_receive(address: &str, request: &[u8]) -> std::io::Result<Vec<u8>> {
    exchange(&TcpStream::connect(address)?, request)
}

fn exchange(mut connection: &TcpStream, request: &[u8]) -> std::io::Result<Vec<u8>> {
    connection.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    connection.write_all(&u32::try_from(request.len()).expect("a short request").to_be_bytes())?;
    connection.write_all(request)?;
    let mut length_prefix = [0; 4];
    connection.read_exact(&mut length_prefix)?;
    let mut response = vec![0; u32::from_be_bytes(length_prefix) as usize];
    connection.read_exact(&mut response)?;
    Ok(response.split_off(4))
}
