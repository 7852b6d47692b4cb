//! Maps keys to partitions in the same way as Kafka's default partitioner.

use crate::Partition;

/// Murmur2 with Kafka's seed, over the key's bytes (`org.apache.kafka.common.utils.Utils.murmur2`).
pub fn murmur2(key: &[u8]) -> u32 {
    const MURMUR2_MULTIPLIER: u32 = 0x5bd1_e995;
    let mut hash = 0x9747_b28c_u32 ^ key.len() as u32;
    let (words, tail_bytes) = key.as_chunks();
    for word in words {
        let mut mixed_word = u32::from_le_bytes(*word).wrapping_mul(MURMUR2_MULTIPLIER);
        mixed_word ^= mixed_word >> 24;
        hash = hash.wrapping_mul(MURMUR2_MULTIPLIER) ^ mixed_word.wrapping_mul(MURMUR2_MULTIPLIER);
    }
    for (i, byte) in tail_bytes.iter().enumerate() {
        hash ^= u32::from(*byte) << (8 * i);
    }
    if !tail_bytes.is_empty() {
        hash = hash.wrapping_mul(MURMUR2_MULTIPLIER);
    }
    hash ^= hash >> 13;
    hash = hash.wrapping_mul(MURMUR2_MULTIPLIER);
    hash ^ (hash >> 15)
}

/// Returns a key's partition: `(murmur2(key) & 0x7fffffff) mod partition_count`, the same as Kafka's default
/// partitioner.
///
/// # Panics
/// If `partition_count` is 0. The catalog rejects such a stream.
pub fn partition_for_key(key: &[u8], partition_count: u32) -> Partition {
    assert!(
        partition_count > 0,
        "internal error: cannot choose a partition for a key, because the stream has 0 partitions"
    );
    Partition((murmur2(key) & 0x7fff_ffff) % partition_count)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The test keys and their expected hashes come from Kafka's `UtilsTest`.
    #[test]
    fn matches_kafka_test_vectors() {
        let test_vectors: [(&[u8], i32); 6] = [
            (b"21", -973_932_308),
            (b"foobar", -790_332_482),
            (b"a-little-bit-long-string", -985_981_536),
            (b"a-little-bit-longer-string", -1_486_304_829),
            (b"lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
            (b"abc", 479_470_107),
        ];
        for (key, hash) in test_vectors {
            assert_eq!(murmur2(key) as i32, hash, "{key:?}");
        }
    }
}
