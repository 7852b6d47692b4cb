//! Defines the key and value layout of every row in the index.
//!
//! Keys are big-endian and, except for cursors, of fixed width, so they sort numerically. Values are little-endian; `v`
//! is a version byte. The codecs are in [`rows`](super::rows).
//!
//! ```text
//! shard    = origin u32 ‖ number u16                    6 bytes
//! lane     = stream u64 ‖ partition u32 ‖ origin u32   16 bytes
//! origin   = region u16 ‖ incarnation u16
//! location = file u64 ‖ offset u64 ‖ len u32
//!
//! family     key                      value
//! default    "format"                 format u32
//! places     shard ‖ first seq u64    v ‖ count u16 ‖ count × location, or
//!                                     v 3 ‖ last seq u64 ‖ checkpoint location
//! offsets    lane ‖ base offset u64   v ‖ shard number u16 ‖ count u16
//!                                     ‖ count × (events u32 ‖ seq u64 ‖ location)
//!                                     ‖ length of the hole before the first frame u64, if not 0 or copied
//!                                     ‖ 1 u16, if a move has copied the frames
//! times      lane ‖ timestamp u64     v ‖ base offset u64
//! lanes      lane                     v ‖ shard number u16 ‖ tenant u32 ‖ start u64 ‖ end u64
//!                                     ‖ last hlc u64 ‖ last timestamp u64 ‖ max timestamp u64
//!                                     ‖ bytes u64 ‖ events u64 ‖ dropped bytes u64 (if not 0, or
//!                                     followed by) ‖ length of a trailing hole u64 (if not 0)
//! producers  lane ‖ producer id u64   v ‖ epoch i16 ‖ count u8 ‖ count × (first sequence i32
//!                                     ‖ last sequence i32 ‖ base offset u64 ‖ seq u64
//!                                     ‖ hlc u64), oldest first
//! cursors    kind u8 ‖ name           defined by the owner
//!            2 ‖ shard ‖ row key      writer's seq u64 ‖ value of the state row
//!            6 ‖ lane                 v ‖ count u32 ‖ count × open transaction (producer u64
//!                                     ‖ epoch i16 ‖ first offset u64 ‖ hlc u64) ‖ count u8
//!                                     ‖ count × recent marker (producer u64 ‖ number i32)
//!            7 ‖ lane ‖ offset u64    v ‖ first offset u64 ‖ stable offset u64 ‖ unknown u8, for
//!            ‖ producer id u64        a transaction that ended uncommitted at that offset
//!            19 ‖ shard ‖ lane        writer's seq u64 ‖ value of the key page
//!            ‖ page number u64
//!            20 ‖ shard ‖ lane        page number u64 ‖ index in the page u32
//!            ‖ idempotency key's hash
//!            21 ‖ shard               key of the last page that a batch should follow
//!            22 ‖ shard               v ‖ last seq with a superseded state row u64 ‖ since u64
//!            23 ‖ shard ‖ seq u64     empty: a purge whose rows may still be in the index's files
//!            24 ‖ shard ‖ file u64    v ‖ last seq u64 ‖ bytes u64, of dead frames held for other regions
//! usage      tenant u32 ‖ stream u64  v ‖ events u64 ‖ bytes u64
//!            ‖ shard
//! marks      shard                    v ‖ seq u64 ‖ log epoch u32 ‖ hlc u64 ‖ chain 16 bytes
//! ```
//!
//! A `places` row covers consecutive frames of a shard that were applied together; an `offsets` row covers those of
//! them that belong to one lane. The grouping has no meaning and may differ after a crash. Format 1 had one row per
//! frame (version 1: a location; events u32 ‖ shard number u16 ‖ seq u64 ‖ location). Such rows are still read and are
//! not rewritten.
//!
//! A checkpoint ([`crate::checkpoint`]) has its own row. The format becomes 3 with the first dropped frame or state
//! row, 4 with the first transactional frame, and 5 with the first result of log compaction.
//!
//! `times` has a row only for a batch that raises the lane's maximum timestamp. The first batch to reach a given time
//! is always such a batch, so the first row at or after that time identifies it.
//!
//! `usage` is stored per shard, so that shards apply concurrently without sharing a row. Reads sum the rows.
//!
//! A lane has the same origin as its shard, so its rows store only the shard number.

use meridian_types::{
    Lane, Offset, Origin, Partition, ProducerId, Seq, ShardId, ShardNo, StreamId, TenantId, Timestamp,
};

use super::row_error::RowError;

/// The newest index format version that this build supports. A higher one is rejected before any write.
pub const LATEST_FORMAT_VERSION: u32 = FORMAT_VERSION_WITH_LOG_COMPACTION;

/// The format version of an index with events that log compaction has removed.
pub const FORMAT_VERSION_WITH_LOG_COMPACTION: u32 = 5;

/// The format version of an index that has transactions.
pub const FORMAT_VERSION_WITH_TRANSACTIONS: u32 = 4;

/// The format version of an index that has compacted frames or consumer group state, but no transactions.
pub const FORMAT_VERSION_WITH_COMPACTION: u32 = 3;

/// The format version of a new index, which the previous release can read. The index keeps this version until
/// compaction removes frames or consumer group state is stored.
pub const BASE_FORMAT_VERSION: u32 = 2;

/// First key byte of state rows in the `cursors` column family.
pub const STATE_ROW_KEY_TAG: u8 = 2;

/// First key byte of a volume file's dead-byte count in the `cursors` column family.
pub const DEAD_BYTES_KEY_TAG: u8 = 4;

/// First key byte of a lane's open transactions in the `cursors` column family.
pub const OPEN_TRANSACTIONS_KEY_TAG: u8 = 6;

/// First key byte of an aborted transaction in the `cursors` column family.
pub const ABORTED_TRANSACTION_KEY_TAG: u8 = 7;

/// First key byte of a [key page](crate::index::key_page) in the `cursors` column family.
pub const KEY_PAGE_TAG: u8 = 19;

/// First key byte of the pointer from an idempotency key to its page in the `cursors` column family.
pub const IDEMPOTENCY_KEY_TAG: u8 = 20;

/// First key byte of the pointer to a shard's last page with a batch in the `cursors` column family.
pub const LAST_KEYED_BATCH_TAG: u8 = 21;

/// First key byte of the summary of a shard's superseded state rows in the `cursors` column family.
pub const SUPERSEDED_ROWS_TAG: u8 = 22;

/// First key byte of a purge that awaits a compaction of the index, in the `cursors` column family.
pub const PURGE_TAG: u8 = 23;

/// First key byte of the count of a shard's held frames in a volume file, in the `cursors` column family.
pub const HELD_FRAMES_TAG: u8 = 24;

/// First key byte of the note that a shard's state rows are incomplete, in the `cursors` column family.
pub const INCOMPLETE_STATE_TAG: u8 = 25;

/// The key under which the index's format version is stored, in [`Family::Default`].
pub const FORMAT_VERSION_KEY: &[u8] = b"format";

/// Encoded length of a shard ID in an index key.
pub const SHARD_KEY_BYTES: usize = 6;

/// Encoded length of a lane ID in an index key.
pub const LANE_KEY_BYTES: usize = 16;

macro_rules! families {
    ($($(#[$doc:meta])* $variant:ident = $name:literal),+ $(,)?) => {
        /// The column families of the index.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Family {
            $($(#[$doc])* $variant),+
        }

        impl Family {
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// Returns the family's on-disk name.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name),+
                }
            }
        }
    };
}

families! {
    /// The column family that holds the index's format number. RocksDB requires a column family named `default`.
    Default = "default",
    /// Frame locations by seq.
    Places = "places",
    /// The index for finding a frame by its lane and offset.
    Offsets = "offsets",
    /// The time index: maps a lane and a timestamp to the lane's first batch with an event at or after that time.
    Times = "times",
    /// Offsets and totals of each lane.
    Lanes = "lanes",
    /// The last batches of each producer.
    Producers = "producers",
    /// Metadata rows of several kinds: state rows, transactions, dead-byte counts, the replay point and the retention
    /// clock.
    Cursors = "cursors",
    /// Stored events and bytes per tenant and stream.
    Usage = "usage",
    /// The last applied frame of each shard.
    Marks = "marks",
}

impl Family {
    /// Returns the length of the key prefix that groups rows, such as by shard or lane. Rows with the same prefix are
    /// written in key order.
    pub const fn key_prefix_bytes(self) -> usize {
        match self {
            Self::Places | Self::Marks => SHARD_KEY_BYTES,
            Self::Offsets | Self::Times | Self::Lanes | Self::Producers => LANE_KEY_BYTES,
            Self::Default | Self::Cursors | Self::Usage => 4,
        }
    }
}

/// Encodes a shard's key in the `marks` column family. It is also the prefix of the shard's keys in the `places` column
/// family.
pub fn shard_key(shard: ShardId) -> [u8; SHARD_KEY_BYTES] {
    let mut key = [0; SHARD_KEY_BYTES];
    key[..4].copy_from_slice(&shard.origin.to_u32().to_be_bytes());
    key[4..].copy_from_slice(&shard.no.0.to_be_bytes());
    key
}

/// Encodes the key of a frame's location in the `places` column family: `shard ‖ seq`.
pub fn frame_location_key(id: ShardId, seq: Seq) -> [u8; SHARD_KEY_BYTES + 8] {
    let mut key = [0; SHARD_KEY_BYTES + 8];
    key[..SHARD_KEY_BYTES].copy_from_slice(&shard_key(id));
    key[SHARD_KEY_BYTES..].copy_from_slice(&seq.0.to_be_bytes());
    key
}

/// Encodes a key of the `lanes` column family. The key is also the prefix of the lane's keys in other column families.
pub fn lane_key(lane: Lane) -> [u8; LANE_KEY_BYTES] {
    let mut key = [0; LANE_KEY_BYTES];
    key[..8].copy_from_slice(&lane.stream.0.to_be_bytes());
    key[8..12].copy_from_slice(&lane.partition.0.to_be_bytes());
    key[12..].copy_from_slice(&lane.origin.to_u32().to_be_bytes());
    key
}

/// Encodes the key prefix of all lanes of a stream.
pub fn stream_key_prefix(stream: StreamId) -> [u8; 8] {
    stream.0.to_be_bytes()
}

/// Encodes a key of the index's `offsets` table: the lane, followed by the base offset.
pub fn lane_offset_key(lane: Lane, base_offset: Offset) -> [u8; LANE_KEY_BYTES + 8] {
    lane_and_number_key(lane, base_offset.0)
}

/// Encodes a key of the index's `times` family: the lane followed by the timestamp.
pub fn time_index_key(lane: Lane, timestamp: Timestamp) -> [u8; LANE_KEY_BYTES + 8] {
    lane_and_number_key(lane, timestamp.0)
}

/// Encodes a `producers` key: `lane ‖ producer id`. Idempotent producer ids are never negative, so they sort correctly.
pub fn producer_key(lane: Lane, id: ProducerId) -> [u8; LANE_KEY_BYTES + 8] {
    lane_and_number_key(lane, id.0.cast_unsigned())
}

/// Encodes the prefix of a stream's `usage` keys: `tenant ‖ stream`.
pub fn usage_key_prefix(tenant: TenantId, stream: StreamId) -> [u8; 12] {
    let mut key = [0; 12];
    key[..4].copy_from_slice(&tenant.0.to_be_bytes());
    key[4..].copy_from_slice(&stream.0.to_be_bytes());
    key
}

/// Encodes a `usage` key: `tenant ‖ stream ‖ shard`.
pub fn usage_key(tenant: TenantId, stream: StreamId, id: ShardId) -> [u8; 12 + SHARD_KEY_BYTES] {
    let mut key = [0; 12 + SHARD_KEY_BYTES];
    key[..12].copy_from_slice(&usage_key_prefix(tenant, stream));
    key[12..].copy_from_slice(&shard_key(id));
    key
}

/// Encodes the key of a metadata row in the `cursors` column family: `kind ‖ name`.
pub fn metadata_row_key(kind: u8, name: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + name.len());
    key.push(kind);
    key.extend_from_slice(name);
    key
}

/// Encodes the key under which a lane's open transactions are stored in `cursors`: the kind byte 6, followed by the
/// lane.
pub fn open_transactions_key(lane_id: Lane) -> Vec<u8> {
    metadata_row_key(OPEN_TRANSACTIONS_KEY_TAG, &lane_key(lane_id))
}

/// Encodes the key prefix of a lane's aborted transactions: the byte `ABORTED_TRANSACTION_KEY_TAG`, then the lane.
pub fn aborted_transaction_prefix(lane_id: Lane) -> Vec<u8> {
    metadata_row_key(ABORTED_TRANSACTION_KEY_TAG, &lane_key(lane_id))
}

/// Encodes an aborted transaction's key in the `cursors` column family: `ABORTED_TRANSACTION_KEY_TAG ‖ lane ‖ end
/// offset ‖ producer id`.
pub fn aborted_transaction_key(lane_id: Lane, end: Offset, id: ProducerId) -> Vec<u8> {
    [&aborted_transaction_prefix(lane_id)[..], &end.0.to_be_bytes(), &id.0.to_be_bytes()].concat()
}

/// Parses the end offset and producer from an aborted transaction's key.
pub fn parse_aborted_transaction_key(key: &[u8]) -> Result<(Offset, ProducerId), RowError> {
    let (end, id) = key
        .get(1 + LANE_KEY_BYTES..)
        .and_then(|rest| rest.split_at_checked(8))
        .ok_or(RowError::MalformedKey)?;
    Ok((Offset(parse_u64(end)?), ProducerId(parse_u64(id)?.cast_signed())))
}

pub fn parse_shard_key(key: &[u8]) -> Result<ShardId, RowError> {
    let key: &[u8; SHARD_KEY_BYTES] = key.try_into().map_err(|_| RowError::MalformedKey)?;
    let [a, b, c, d, e, f] = *key;
    let origin = Origin::from_u32(u32::from_be_bytes([a, b, c, d]));
    Ok(ShardId { origin, no: ShardNo(u16::from_be_bytes([e, f])) })
}

/// Parses a key that consists of a shard ID followed by a seq.
pub fn parse_location_key(key: &[u8]) -> Result<(ShardId, Seq), RowError> {
    let (id, seq) = key.split_at_checked(SHARD_KEY_BYTES).ok_or(RowError::MalformedKey)?;
    Ok((parse_shard_key(id)?, Seq(parse_u64(seq)?)))
}

pub fn parse_lane_key(key: &[u8]) -> Result<Lane, RowError> {
    let (stream, rest) = key.split_first_chunk::<8>().ok_or(RowError::MalformedKey)?;
    let (partition, origin) = rest.split_first_chunk::<4>().ok_or(RowError::MalformedKey)?;
    let origin: [u8; 4] = origin.try_into().map_err(|_| RowError::MalformedKey)?;
    Ok(Lane {
        stream: StreamId(u64::from_be_bytes(*stream)),
        partition: Partition(u32::from_be_bytes(*partition)),
        origin: Origin::from_u32(u32::from_be_bytes(origin)),
    })
}

/// Parses a `lane ‖ number` key, where the number is a base offset, timestamp or producer id.
pub fn parse_lane_and_number_key(key: &[u8]) -> Result<(Lane, u64), RowError> {
    let (lane, number) = key.split_at_checked(LANE_KEY_BYTES).ok_or(RowError::MalformedKey)?;
    Ok((parse_lane_key(lane)?, parse_u64(number)?))
}

/// Classifies the value stored under [`FORMAT_VERSION_KEY`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredFormatStatus {
    /// No value is stored: the index is new.
    Absent,
    /// A format that this build writes.
    Current,
    /// An older format that this build can read.
    Older,
    /// A format from a newer version.
    Newer(u32),
    /// The value is not a valid format number.
    Invalid,
}

impl StoredFormatStatus {
    pub fn parse(value: Option<&[u8]>) -> Self {
        let Some(value) = value else { return Self::Absent };
        match value.try_into().map(u32::from_le_bytes) {
            Ok(BASE_FORMAT_VERSION..=LATEST_FORMAT_VERSION) => Self::Current,
            Ok(1..BASE_FORMAT_VERSION) => Self::Older,
            Ok(0) | Err(_) => Self::Invalid,
            Ok(found) => Self::Newer(found),
        }
    }
}

pub(crate) fn lane_and_number_key(id: Lane, number: u64) -> [u8; LANE_KEY_BYTES + 8] {
    let mut key = [0; LANE_KEY_BYTES + 8];
    key[..LANE_KEY_BYTES].copy_from_slice(&lane_key(id));
    key[LANE_KEY_BYTES..].copy_from_slice(&number.to_be_bytes());
    key
}

fn parse_u64(bytes: &[u8]) -> Result<u64, RowError> {
    Ok(u64::from_be_bytes(bytes.try_into().map_err(|_| RowError::MalformedKey)?))
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, RegionId};
    use proptest::prelude::*;

    use super::*;

    const SHARD: ShardId = ShardId {
        origin: Origin { region: RegionId(0x0102), incarnation: Incarnation(0x0304) },
        no: ShardNo(0x0506),
    };
    const LANE: Lane = Lane {
        stream: StreamId(0x1112_1314_1516_1718),
        partition: Partition(0x2122_2324),
        origin: SHARD.origin,
    };

    fn hex(key: &[u8]) -> String {
        key.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Pins the on-disk key encoding. Changing a key requires a new format and a reader for the old one.
    #[test]
    fn key_encoding_is_stable() {
        let family_names: Vec<&str> = Family::ALL.iter().map(|family| family.name()).collect();
        let expected_names =
            ["default", "places", "offsets", "times", "lanes", "producers", "cursors", "usage", "marks"];
        assert_eq!(family_names, expected_names);
        assert_eq!(FORMAT_VERSION_KEY, b"format");
        assert_eq!(hex(&shard_key(SHARD)), "010203040506");
        assert_eq!(
            hex(&frame_location_key(SHARD, Seq(0xa1a2_a3a4_a5a6_a7a8))),
            "010203040506a1a2a3a4a5a6a7a8"
        );
        assert_eq!(hex(&lane_key(LANE)), "11121314151617182122232401020304");
        assert_eq!(hex(&stream_key_prefix(LANE.stream)), "1112131415161718");
        assert_eq!(
            hex(&lane_offset_key(LANE, Offset(0xb1))),
            "1112131415161718212223240102030400000000000000b1"
        );
        assert_eq!(
            hex(&time_index_key(LANE, Timestamp(0xc1))),
            "1112131415161718212223240102030400000000000000c1"
        );
        assert_eq!(
            hex(&producer_key(LANE, ProducerId(0xd1))),
            "1112131415161718212223240102030400000000000000d1"
        );
        assert_eq!(hex(&metadata_row_key(2, b"name")), "026e616d65");
        assert_eq!(
            hex(&usage_key(TenantId(0x3132_3334), StreamId(0x41), SHARD)),
            "313233340000000000000041010203040506"
        );
    }

    #[test]
    fn parses_stored_format() {
        assert_eq!(StoredFormatStatus::parse(None), StoredFormatStatus::Absent);
        assert_eq!(StoredFormatStatus::parse(Some(&[1, 0, 0, 0])), StoredFormatStatus::Older);
        assert_eq!(StoredFormatStatus::parse(Some(&[2, 0, 0, 0])), StoredFormatStatus::Current);
        assert_eq!(StoredFormatStatus::parse(Some(&[3, 0, 0, 0])), StoredFormatStatus::Current);
        assert_eq!(StoredFormatStatus::parse(Some(&[4, 0, 0, 0])), StoredFormatStatus::Current);
        assert_eq!(StoredFormatStatus::parse(Some(&[6, 0, 0, 0])), StoredFormatStatus::Newer(6));
        assert_eq!(StoredFormatStatus::parse(Some(&[0, 0, 0, 0])), StoredFormatStatus::Invalid);
        assert_eq!(StoredFormatStatus::parse(Some(&[1])), StoredFormatStatus::Invalid);
    }

    fn arbitrary_shard() -> impl Strategy<Value = ShardId> {
        (any::<u32>(), any::<u16>())
            .prop_map(|(origin, no)| ShardId { origin: Origin::from_u32(origin), no: ShardNo(no) })
    }

    fn lanes() -> impl Strategy<Value = Lane> {
        (any::<u64>(), any::<u32>(), any::<u32>()).prop_map(|(stream, partition, origin)| Lane {
            stream: StreamId(stream),
            partition: Partition(partition),
            origin: Origin::from_u32(origin),
        })
    }

    proptest! {
        #[test]
        fn shard_keys_preserve_order(a in (arbitrary_shard(), any::<u64>()), b in (arbitrary_shard(), any::<u64>())) {
            let encode_key = |(id, seq): (ShardId, u64)| frame_location_key(id, Seq(seq));
            prop_assert_eq!(encode_key(a).cmp(&encode_key(b)), a.cmp(&b));
            prop_assert_eq!(parse_location_key(&encode_key(a)), Ok((a.0, Seq(a.1))));
        }

        #[test]
        fn lane_keys_preserve_order(a in (lanes(), any::<u64>()), b in (lanes(), any::<u64>())) {
            let encode_key = |(id, number): (Lane, u64)| lane_offset_key(id, Offset(number));
            prop_assert_eq!(encode_key(a).cmp(&encode_key(b)), a.cmp(&b));
            prop_assert_eq!(parse_lane_and_number_key(&encode_key(a)), Ok(a));
        }

        #[test]
        fn rejects_keys_of_wrong_length(key in prop::collection::vec(any::<u8>(), 0..40)) {
            prop_assert_eq!(parse_shard_key(&key).is_ok(), key.len() == SHARD_KEY_BYTES);
            prop_assert_eq!(parse_location_key(&key).is_ok(), key.len() == SHARD_KEY_BYTES + 8);
            prop_assert_eq!(parse_lane_key(&key).is_ok(), key.len() == LANE_KEY_BYTES);
            prop_assert_eq!(parse_lane_and_number_key(&key).is_ok(), key.len() == LANE_KEY_BYTES + 8);
        }
    }
}
