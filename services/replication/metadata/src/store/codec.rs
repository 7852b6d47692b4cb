//! Encodes the keys and values of the Raft log's RocksDB.
//!
//! | key | value |
//! | --- | --- |
//! | `l`, index u64 BE | an entry: protobuf `RaftEntry` |
//! | `p` | the last purged log id: protobuf `RaftLogId` |
//!
//! Each value starts with a crc32c (u32 LE) of its key and body, so one record cannot be mistaken for another.

use std::path::Path;

use meridian_wire::v1;
use prost::Message;

use super::error::StoreError;
use crate::raft::{Entry, LogId, entry_from_wire, entry_to_wire, log_id_from_wire, log_id_to_wire};

/// The RocksDB key of the last purged log id.
pub(super) const LAST_PURGED_ID_KEY: &[u8] = b"p";

pub(super) fn log_entry_key(index: u64) -> [u8; 9] {
    let mut key = [b'l'; 9];
    key[1..].copy_from_slice(&index.to_be_bytes());
    key
}

/// The first RocksDB key that sorts after all log entries.
pub(super) const KEY_AFTER_LOG_ENTRIES: &[u8] = b"m";

/// Parses the log index from an entry's RocksDB key.
pub(super) fn log_index_from_key(key: &[u8]) -> Option<u64> {
    let index: [u8; 8] = key.strip_prefix(b"l")?.try_into().ok()?;
    Some(u64::from_be_bytes(index))
}

pub(super) fn encode_entry(entry: &Entry) -> Vec<u8> {
    encode_checksummed_value(&log_entry_key(entry.log_id.index), &entry_to_wire(entry))
}

pub(super) fn decode_entry(path: &Path, key: &[u8], bytes: &[u8]) -> Result<Entry, StoreError> {
    let index = log_index_from_key(key).ok_or_else(|| StoreError::damaged(path, "invalid entry key"))?;
    let damaged_error = |reason: &str| StoreError::damaged(path, format!("entry {index}: {reason}"));
    let wire_entry: v1::RaftEntry =
        decode_checksummed_value(key, bytes).map_err(|reason| damaged_error(&reason))?;
    let entry = entry_from_wire(wire_entry).map_err(|error| damaged_error(error.0))?;
    if entry.log_id.index != index {
        return Err(damaged_error("contains a different entry"));
    }
    Ok(entry)
}

pub(super) fn encode_last_purged_id(purged: &LogId) -> Vec<u8> {
    encode_checksummed_value(LAST_PURGED_ID_KEY, &log_id_to_wire(purged))
}

pub(super) fn decode_last_purged_id(path: &Path, bytes: &[u8]) -> Result<LogId, StoreError> {
    let wire_log_id: v1::RaftLogId = decode_checksummed_value(LAST_PURGED_ID_KEY, bytes)
        .map_err(|reason| StoreError::damaged(path, format!("the purge mark: {reason}")))?;
    Ok(log_id_from_wire(&wire_log_id))
}

fn encode_checksummed_value(key: &[u8], message: &impl Message) -> Vec<u8> {
    let mut encoded_value = vec![0; 4];
    message.encode_raw(&mut encoded_value);
    let crc = crc32c::crc32c_append(crc32c::crc32c(key), &encoded_value[4..]);
    encoded_value[..4].copy_from_slice(&crc.to_le_bytes());
    encoded_value
}

fn decode_checksummed_value<T: Message + Default>(key: &[u8], bytes: &[u8]) -> Result<T, String> {
    let (crc, body) = bytes.split_first_chunk::<4>().ok_or("truncated")?;
    if crc32c::crc32c_append(crc32c::crc32c(key), body) != u32::from_le_bytes(*crc) {
        return Err("fails its checksum".into());
    }
    T::decode(body).map_err(|error| error.to_string())
}
