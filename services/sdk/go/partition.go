package meridian

import "encoding/binary"

// PartitionForKey returns the partition of a key in a stream with the given partition count, which must be at least 1. All Meridian
// clients use this mapping, as does Kafka's default murmur2 partitioner.
func PartitionForKey(key []byte, partitions uint32) uint32 {
	return (murmur2(key) & 0x7fff_ffff) % partitions
}

// murmur2 computes MurmurHash2 with Kafka's seed.
func murmur2(key []byte) uint32 {
	const m = 0x5bd1_e995
	hash := uint32(0x9747_b28c) ^ uint32(len(key))
	for ; len(key) >= 4; key = key[4:] {
		word := binary.LittleEndian.Uint32(key) * m
		word ^= word >> 24
		hash = hash*m ^ word*m
	}
	for i, rest := range key {
		hash ^= uint32(rest) << (8 * i)
	}
	if len(key) > 0 {
		hash *= m
	}
	hash ^= hash >> 13
	hash *= m
	return hash ^ hash>>15
}
