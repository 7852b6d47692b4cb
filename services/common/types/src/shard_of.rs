//! Maps partitions and consumer groups to shards.

use xxhash_rust::xxh64::xxh64;

use crate::limits::SHARDS;
use crate::{Partition, ShardNo, StreamId, TenantId};

/// Consecutive shard numbers: a region's own shards, or those of a shard set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardRange {
    /// The number of the first shard.
    pub first: u16,
    /// Number of shards, at least 1.
    pub count: u16,
}

impl ShardRange {
    /// Returns the shard of this range that stores a partition. See [`shard_of`].
    pub fn shard_of(self, stream: StreamId, partition: Partition) -> ShardNo {
        ShardNo(self.first + shard_of(stream, partition, self.count).0)
    }

    /// Returns the shard of this range that stores a group. See [`shard_of_group`].
    pub fn shard_of_group(self, tenant: TenantId, group: &str) -> ShardNo {
        ShardNo(self.first + shard_of_group(tenant, group, self.count).0)
    }

    /// Whether the range includes the shard number.
    pub const fn contains(self, no: ShardNo) -> bool {
        no.0 >= self.first && no.0 - self.first < self.count
    }

    /// Iterates over the shard numbers in ascending order.
    pub fn iter(self) -> impl Iterator<Item = ShardNo> + Clone {
        (0..self.count).map(move |index| ShardNo(self.first + index))
    }
}

impl ShardNo {
    /// Whether the shard belongs to a shard set, and is not one of a region's own shards.
    pub const fn is_in_set(self) -> bool {
        self.0 >= SHARDS
    }
}

/// Returns the shard that stores a partition: `xxh64(stream id LE ‖ partition LE, seed 0) mod shard_count`. The mapping
/// can change only when the region is restored.
///
/// # Panics
/// If `shard_count` is 0. The catalog rejects such a region.
pub fn shard_of(stream: StreamId, partition: Partition, shard_count: u16) -> ShardNo {
    assert!(
        shard_count > 0,
        "internal error: cannot choose a shard for a partition, because the region has 0 shards"
    );
    let mut hash_input = [0u8; 12];
    hash_input[..8].copy_from_slice(&stream.0.to_le_bytes());
    hash_input[8..].copy_from_slice(&partition.0.to_le_bytes());
    ShardNo((xxh64(&hash_input, 0) % u64::from(shard_count)) as u16)
}

/// Returns the shard that stores a consumer group: `xxh64(tenant LE ‖ the group's name, seed 0) mod shard_count`. The
/// mapping can change only when the region is restored.
///
/// # Panics
/// If `shard_count` is 0. The catalog rejects such a region.
pub fn shard_of_group(tenant: TenantId, group: &str, shard_count: u16) -> ShardNo {
    assert!(
        shard_count > 0,
        "internal error: cannot choose a shard for a partition, because the region has 0 shards"
    );
    let hash_input = [&tenant.0.to_le_bytes()[..], group.as_bytes()].concat();
    ShardNo((xxh64(&hash_input, 0) % u64::from(shard_count)) as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_to_shard_mapping_is_stable() {
        let shard_numbers: Vec<u16> = [(1, 0), (1, 1), (1, 2), (1, 3), (2, 0), (u64::MAX, 1023)]
            .into_iter()
            .map(|(stream, partition)| shard_of(StreamId(stream), Partition(partition), 16).0)
            .collect();
        assert_eq!(shard_numbers, EXPECTED_PARTITION_SHARDS);
    }

    #[test]
    fn group_to_shard_mapping_is_stable() {
        let shard_numbers =
            [(1, "billing"), (1, "search"), (2, "billing"), (1, "a-name-that-takes-more-than-a-stripe")]
                .map(|(tenant, group)| shard_of_group(TenantId(tenant), group, 16).0);
        assert_eq!(shard_numbers, [6, 3, 5, 5]);
    }

    const EXPECTED_PARTITION_SHARDS: [u16; 6] = [6, 6, 7, 2, 12, 15];
}
