//! Defines the ordered key-value store, with column families, that backs the index.

use std::fmt;

use super::keys::Family;

/// A key and its value.
pub type KeyValuePair = (Vec<u8>, Vec<u8>);

/// An ordered key-value store with column families and atomic batches.
///
/// After [`write`](Self::write) returns, every read sees the whole batch. The batch survives a crash once a later
/// [`flush`](Self::flush) has returned. An implementation may persist batches sooner, but only as a prefix of the write
/// order, across all families.
pub trait KeyValueStore: Send + Sync + 'static {
    /// Applies the batch atomically. If a key is changed twice, the later change wins.
    fn write(&self, batch: KvBatch) -> Result<(), KvError>;

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, KvError>;

    /// Returns the value of each key, in order.
    fn get_many(&self, family: Family, keys: &[Vec<u8>]) -> Result<Vec<Option<Vec<u8>>>, KvError> {
        keys.iter().map(|key| self.get(family, key)).collect()
    }

    /// Returns up to `limit` pairs in `range` from a consistent snapshot, in the given direction.
    fn scan(
        &self,
        family: Family,
        range: &KeyRange,
        direction: ScanDirection,
        limit: usize,
    ) -> Result<Vec<KeyValuePair>, KvError>;

    /// Makes all writes durable, atomically across column families, and blocks until done.
    fn flush(&self) -> Result<(), KvError>;

    /// Removes the remains of deleted keys in `range` from the disk, and blocks until done.
    fn compact(&self, _family: Family, _range: &KeyRange) -> Result<(), KvError> {
        Ok(())
    }
}

/// The key order of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanDirection {
    /// Ascending, from the start of the range.
    Forward,
    /// Descending, from the end of the range.
    Reverse,
}

/// One put or delete in a `KvBatch`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvChange {
    /// Sets a key.
    Put { family: Family, key: Vec<u8>, value: Vec<u8> },
    /// Removes a key if it exists.
    Delete { family: Family, key: Vec<u8> },
}

/// Changes that are written together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KvBatch {
    /// The changes, in the order in which they apply.
    pub changes: Vec<KvChange>,
}

impl KvBatch {
    /// Sets a key.
    pub fn put(&mut self, family: Family, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.changes.push(KvChange::Put { family, key: key.into(), value: value.into() });
    }

    /// Removes a key if it exists.
    pub fn delete(&mut self, family: Family, key: impl Into<Vec<u8>>) {
        self.changes.push(KvChange::Delete { family, key: key.into() });
    }
}

/// A half-open range of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// Inclusive lower bound.
    pub start_key: Vec<u8>,
    /// Exclusive upper bound; `None` if unbounded.
    pub end_key: Option<Vec<u8>>,
}

impl KeyRange {
    pub fn all() -> Self {
        Self::default()
    }

    /// The keys that begin with `prefix`.
    pub fn prefix(prefix: &[u8]) -> Self {
        Self { start_key: prefix.to_vec(), end_key: first_key_after_prefix(prefix) }
    }

    /// Returns the keys that start with `prefix`, from `key` onwards.
    pub fn with_prefix_starting_at(prefix: &[u8], key: &[u8]) -> Self {
        Self { start_key: key.to_vec(), end_key: first_key_after_prefix(prefix) }
    }

    /// Returns the keys that start with `prefix`, up to and including `key`.
    pub fn with_prefix_ending_at(prefix: &[u8], key: &[u8]) -> Self {
        let mut exclusive_end = key.to_vec();
        exclusive_end.push(0);
        Self { start_key: prefix.to_vec(), end_key: Some(exclusive_end) }
    }

    /// Returns whether the range contains no key. Scans check this first, because neither `BTreeMap::range` nor RocksDB
    /// accepts crossed bounds.
    pub(super) fn is_empty(&self) -> bool {
        self.end_key.as_ref().is_some_and(|exclusive_end| *exclusive_end <= self.start_key)
    }
}

/// Returns the smallest key above all keys with `prefix`, or `None` if there is none.
fn first_key_after_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let index_to_increment = prefix.iter().rposition(|&byte| byte != 0xff)?;
    let mut end_key = prefix[..=index_to_increment].to_vec();
    end_key[index_to_increment] += 1;
    Some(end_key)
}

/// An error from the key-value store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KvError {
    /// Another process has the store open.
    #[error(
        "the index in {dir} is in use by another process: stop that process, or use another data directory"
    )]
    InUse { dir: String },
    /// The index was written by a newer release, and has been left unchanged.
    #[error(
        "the index in {dir} has format {found_version}, but this release supports up to {supported_version}: run the \
         newer release; nothing was changed"
    )]
    NewerFormat {
        dir: String,
        /// The format version stored in the index.
        found_version: u32,
        /// The newest format that this build supports.
        supported_version: u32,
    },
    /// The stored data is corrupt.
    #[error(
        "the index is damaged ({detail}): run `meridian node rebuild-index` to rebuild it from the \
         volume, then restart the node"
    )]
    Damaged { detail: String },
    /// Nothing was lost, and the operation can be repeated once the disk has space.
    #[error("the disk has no space for the index ({detail}): free some space")]
    DiskFull { detail: String },
    /// The disk or RocksDB failed. The operation may or may not have taken effect.
    #[error("the index cannot {operation}: {detail}")]
    Failed {
        operation: KvOperation,
        /// The underlying error message.
        detail: String,
    },
}

/// The store operation that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KvOperation {
    Open,
    Write,
    Read,
    Flush,
}

impl fmt::Display for KvOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Open => "be opened",
            Self::Write => "write a batch",
            Self::Read => "be read",
            Self::Flush => "be flushed",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_range_ends_at_next_prefix() {
        assert_eq!(KeyRange::prefix(&[1, 2]).end_key, Some(vec![1, 3]));
        assert_eq!(KeyRange::prefix(&[1, 0xff, 0xff]).end_key, Some(vec![2]));
        assert_eq!(KeyRange::prefix(&[0xff, 0xff]).end_key, None);
        assert_eq!(KeyRange::prefix(&[]), KeyRange::all());
    }
}
