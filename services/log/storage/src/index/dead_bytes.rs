//! Counts the dead bytes (frames that are no longer needed) in each volume file.

use std::collections::BTreeMap;

use meridian_types::Timestamp;

use super::keys::{self, Family};
use super::{IndexError, KeyRange, KeyValueStore, RowError, ScanDirection};

/// The amount of data in a volume file that is no longer needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadBytes {
    /// Total size of the file's dead frames: those that are no longer needed but still take up space.
    pub bytes: u64,
    /// Time at which the file first had dead bytes.
    pub dead_since: Timestamp,
}

/// The bytes in each volume file that are no longer needed, keyed by file number.
pub(super) type DeadBytesByFile = BTreeMap<u64, DeadBytes>;

impl DeadBytes {
    /// The `dead_since` of a file that must be compacted as soon as possible.
    pub const URGENT_COMPACTION_TIMESTAMP: Timestamp = Timestamp(0);

    /// Loads the dead-byte count of every volume file from the index.
    pub(super) fn read_all(kv: &dyn KeyValueStore) -> Result<DeadBytesByFile, IndexError> {
        let key_range = KeyRange::prefix(&keys::metadata_row_key(keys::DEAD_BYTES_KEY_TAG, &[]));
        let key_value_pairs = kv.scan(Family::Cursors, &key_range, ScanDirection::Forward, usize::MAX)?;
        let parse_row = |(key, value): (Vec<u8>, Vec<u8>)| {
            let parse_u64 = |bytes: &[u8]| Some(u64::from_be_bytes(bytes.try_into().ok()?));
            let try_parse = || {
                let (file, bytes, since) =
                    (parse_u64(key.get(1..)?)?, parse_u64(value.get(..8)?)?, parse_u64(value.get(8..)?)?);
                Some((file, DeadBytes { bytes, dead_since: Timestamp(since) }))
            };
            let error = RowError::InvalidValue("cannot decode the count of deleted bytes in a volume file");
            try_parse().ok_or(IndexError::InvalidRow { family: Family::Cursors, key: key.clone(), error })
        };
        key_value_pairs.into_iter().map(parse_row).collect()
    }

    pub(super) fn encode(self) -> Vec<u8> {
        [self.bytes.to_be_bytes(), self.dead_since.0.to_be_bytes()].concat()
    }
}
