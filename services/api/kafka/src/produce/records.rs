//! Splits a partition's record data into batches.

use bytes::Bytes;
use kafka_protocol::ResponseError;
use meridian_batch::{HEADER_BYTES, layout};

use crate::produce::Refusal;

/// Splits `records` into one or more batches. Clients normally send one. The backend validates the contents.
///
/// # Errors
/// If a batch is incomplete or uses a legacy format.
pub(super) fn batches(mut records: Bytes) -> Result<Vec<Bytes>, Refusal> {
    let mut batches = Vec::new();
    while !records.is_empty() || batches.is_empty() {
        let length = length(&records)?;
        batches.push(records.split_to(length));
    }
    Ok(batches)
}

fn length(records: &[u8]) -> Result<usize, Refusal> {
    if let Some(old) = records.get(layout::MAGIC).filter(|magic| **magic < layout::MAGIC_V2) {
        let message = format!(
            "message format v{old} is not supported; use a client for Kafka 0.11 or later, which sends v2"
        );
        return Err(Refusal::new(ResponseError::UnsupportedForMessageFormat, message));
    }
    let declared = records.get(layout::BATCH_LENGTH..).and_then(|rest| rest.first_chunk());
    let declared = declared.map_or(0, |declared| u32::from_be_bytes(*declared) as usize);
    let length = layout::LEADER_EPOCH + declared;
    if (HEADER_BYTES..=records.len()).contains(&length) {
        return Ok(length);
    }
    let message =
        format!("incomplete batch: its header declares {length} bytes, but {} were received", records.len());
    Err(Refusal::new(ResponseError::InvalidRecord, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::batch;

    fn refused(records: &[u8]) -> ResponseError {
        batches(Bytes::copy_from_slice(records)).unwrap_err().error
    }

    #[test]
    fn each_batch_comes_by_itself() {
        let (one, two) = (batch(&["a"]), batch(&["b", "c"]));
        assert_eq!(batches(one.clone()), Ok(vec![one.clone()]));
        assert_eq!(batches([&one[..], &two[..]].concat().into()), Ok(vec![one, two]));
    }

    #[test]
    fn what_is_no_batch_is_refused() {
        let whole = batch(&["a"]);
        assert_eq!(refused(&[]), ResponseError::InvalidRecord);
        assert_eq!(refused(&whole[..10]), ResponseError::InvalidRecord);
        assert_eq!(refused(&whole[..whole.len() - 1]), ResponseError::InvalidRecord);
        assert_eq!(refused(&[&whole[..], &[0][..]].concat()), ResponseError::InvalidRecord);
        let mut lying = whole.to_vec();
        for length in [0, u32::MAX] {
            lying[layout::BATCH_LENGTH..layout::LEADER_EPOCH].copy_from_slice(&length.to_be_bytes());
            assert_eq!(refused(&lying), ResponseError::InvalidRecord);
        }
    }

    #[test]
    fn old_formats_are_named() {
        for magic in [0, 1] {
            // 26 bytes is the shortest legacy message.
            let mut message = [0; 26];
            message[layout::MAGIC] = magic;
            assert_eq!(refused(&message), ResponseError::UnsupportedForMessageFormat);
        }
    }
}
