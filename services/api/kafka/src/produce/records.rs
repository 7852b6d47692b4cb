//! Splits a partition's record data into batches.

use bytes::Bytes;
use kafka_protocol::ResponseError;
use meridian_batch::{HEADER_BYTES, layout};

use crate::produce::ProduceError;

/// Splits `records` into one or more batches. Clients normally send one. The backend validates the contents.
///
/// # Errors
/// If a batch is incomplete or uses a legacy format.
pub(super) fn split_batches(mut records: Bytes) -> Result<Vec<Bytes>, ProduceError> {
    let mut batches = Vec::new();
    while !records.is_empty() || batches.is_empty() {
        let batch_length = first_batch_len(&records)?;
        let batch = records.split_to(batch_length);
        // If there are several batches, copy each into its own buffer. With a shared buffer, one cached batch would
        // keep the others in memory.
        let is_only_batch = batches.is_empty() && records.is_empty();
        batches.push(if is_only_batch { batch } else { Bytes::copy_from_slice(&batch) });
    }
    Ok(batches)
}

fn first_batch_len(records: &[u8]) -> Result<usize, ProduceError> {
    if let Some(old_magic) = records.get(layout::MAGIC_POSITION).filter(|magic| **magic < layout::MAGIC_V2) {
        let message = format!(
            "message format v{old_magic} is not supported; use a client for Kafka 0.11 or later, which sends v2"
        );
        return Err(ProduceError::new(ResponseError::UnsupportedForMessageFormat, message));
    }
    let declared_length = records.get(layout::BATCH_LENGTH_POSITION..).and_then(|rest| rest.first_chunk());
    let declared_length =
        declared_length.map_or(0, |declared_length| u32::from_be_bytes(*declared_length) as usize);
    let batch_len = layout::LEADER_EPOCH_POSITION + declared_length;
    if (HEADER_BYTES..=records.len()).contains(&batch_len) {
        return Ok(batch_len);
    }
    let message = format!(
        "incomplete batch: its header declares {batch_len} bytes, but {} were received",
        records.len()
    );
    Err(ProduceError::new(ResponseError::InvalidRecord, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::build_batch;

    fn expect_split_error(records: &[u8]) -> ResponseError {
        split_batches(Bytes::copy_from_slice(records)).unwrap_err().error
    }

    #[test]
    fn splits_concatenated_batches() {
        let (first_batch, second_batch) = (build_batch(&["a"]), build_batch(&["b", "c"]));
        assert_eq!(split_batches(first_batch.clone()), Ok(vec![first_batch.clone()]));
        assert_eq!(
            split_batches([&first_batch[..], &second_batch[..]].concat().into()),
            Ok(vec![first_batch, second_batch])
        );
    }

    #[test]
    fn rejects_malformed_batches() {
        let valid_batch = build_batch(&["a"]);
        assert_eq!(expect_split_error(&[]), ResponseError::InvalidRecord);
        assert_eq!(expect_split_error(&valid_batch[..10]), ResponseError::InvalidRecord);
        assert_eq!(expect_split_error(&valid_batch[..valid_batch.len() - 1]), ResponseError::InvalidRecord);
        assert_eq!(expect_split_error(&[&valid_batch[..], &[0][..]].concat()), ResponseError::InvalidRecord);
        let mut bad_length_batch = valid_batch.to_vec();
        for length in [0, u32::MAX] {
            bad_length_batch[layout::BATCH_LENGTH_POSITION..layout::LEADER_EPOCH_POSITION]
                .copy_from_slice(&length.to_be_bytes());
            assert_eq!(expect_split_error(&bad_length_batch), ResponseError::InvalidRecord);
        }
    }

    #[test]
    fn reports_legacy_formats_as_unsupported() {
        for magic in [0, 1] {
            // 26 bytes is the shortest legacy message.
            let mut message = [0; 26];
            message[layout::MAGIC_POSITION] = magic;
            assert_eq!(expect_split_error(&message), ResponseError::UnsupportedForMessageFormat);
        }
    }
}
