//! Property tests: arbitrary bytes never cause a panic, and every bit flip is detected.

use crate::common::{formatted_disk, header_fields, shard};
use bytes::Bytes;
use meridian_storage::record::VolumeRecord;
use meridian_storage::round::{CrcSeed, RoundBuilder, RoundHeader};
use meridian_storage::volume::{FileHeader, volume_file_name};
use meridian_storage::{
    ChainHash, Disk, DiskIdentity, EpochPromise, Frame, FrameHeader, Volume, VolumeConfig, VolumeEntry,
};
use meridian_types::{Boot, LeaderEpoch, LogEpoch, Seq};
use proptest::collection::vec;
use proptest::prelude::*;

fn frame_strategy() -> impl Strategy<Value = Frame> {
    (any::<u16>(), any::<u64>(), any::<u32>(), any::<[u8; 16]>(), vec(any::<u8>(), 0..600)).prop_map(
        |(no, seq, epoch, prev, payload)| {
            Frame::build(
                header_fields(shard(no), Seq(seq), LogEpoch(epoch)),
                ChainHash(prev),
                Bytes::from(payload),
            )
        },
    )
}

fn entry_strategy() -> impl Strategy<Value = VolumeEntry> {
    prop_oneof![
        frame_strategy().prop_map(VolumeEntry::Frame),
        (any::<u16>(), any::<u32>(), any::<u64>()).prop_map(|(no, epoch, boot)| {
            VolumeEntry::EpochPromise(EpochPromise {
                shard: shard(no),
                epoch: LeaderEpoch(epoch),
                boot_count: Boot(boot),
            })
        }),
        (any::<u16>(), any::<u64>()).prop_map(|(no, from)| VolumeEntry::Truncation {
            shard: shard(no),
            first_dropped_seq: Seq(from)
        }),
        frame_strategy().prop_map(VolumeEntry::MovedFrame),
        (any::<u16>(), any::<u64>()).prop_map(|(no, from)| {
            VolumeEntry::InDoubtStateChange {
                shard: shard(no),
                doubt_start_seq: (from > 0).then_some(Seq(from)),
            }
        }),
        (any::<u16>(), any::<u64>()).prop_map(|(no, through)| VolumeEntry::AppliedSeq {
            shard: shard(no),
            through_seq: Seq(through)
        }),
    ]
}

proptest! {
    #[test]
    fn decoders_never_panic(bytes in vec(any::<u8>(), 0..300), offset in any::<u64>()) {
        let secret = DiskIdentity::read(&*formatted_disk(1)).unwrap().crc_secret;
        let _ = Frame::parse(Bytes::from(bytes.clone()));
        let _ = FrameHeader::decode(&bytes);
        let _ = VolumeRecord::decode(&bytes);
        let _ = RoundHeader::decode_any_generation(&bytes, &secret, offset);
        let _ = FileHeader::decode(&bytes.repeat(20), &secret);
    }

    #[test]
    fn rejects_modified_frame(frame in frame_strategy(), flip in any::<prop::sample::Index>(), bit in 0..8u8, cut in any::<prop::sample::Index>()) {
        let encoded = frame.to_bytes();
        prop_assert_eq!(Frame::parse(encoded.clone()).unwrap(), frame);
        let mut corrupted_bytes = encoded.to_vec();
        corrupted_bytes[flip.index(encoded.len())] ^= 1 << bit;
        prop_assert!(Frame::parse(Bytes::from(corrupted_bytes)).is_err());
        prop_assert!(Frame::parse(encoded.slice(..cut.index(encoded.len()))).is_err());
        let mut with_trailing_byte = encoded.to_vec();
        with_trailing_byte.push(0);
        prop_assert!(Frame::parse(Bytes::from(with_trailing_byte)).is_err());
    }

    #[test]
    fn detects_bit_flip_in_round(
        round_entries in vec(entry_strategy(), 0..6),
        flip in any::<prop::sample::Index>(),
        bit in 0..8u8,
        number in any::<u64>(),
    ) {
        let secret = DiskIdentity::read(&*formatted_disk(1)).unwrap().crc_secret;
        let mut round = RoundBuilder::new(10);
        for entry in &round_entries {
            round.push(entry);
        }
        let mut bytes = round.finalise(&secret, 3, number, 4096).to_vec();
        prop_assert_eq!(bytes.len() as u64, round.padded_len());
        let checksummed_len = 64 + round.body_len();
        prop_assert!(bytes[checksummed_len..].iter().all(|byte| *byte == 0));
        let is_valid_round = |bytes: &[u8]| {
            RoundHeader::decode(bytes, &secret, 3, 4096)
                .is_ok_and(|header| CrcSeed::new(&secret, 3).crc(&bytes[64..checksummed_len]) == header.body_crc)
        };
        prop_assert!(is_valid_round(&bytes));
        bytes[flip.index(checksummed_len)] ^= 1 << bit;
        prop_assert!(!is_valid_round(&bytes));
    }

    /// A volume with arbitrary contents either opens or returns an error.
    #[test]
    fn opening_garbage_volume_never_panics(
        garbage in vec((0..8u64, 0..4096u64, vec(any::<u8>(), 1..200)), 1..6),
        bodies in vec((vec(any::<u8>(), 0..300), any::<u32>()), 0..3),
    ) {
        let disk = formatted_disk(1);
        let config = VolumeConfig { file_bytes: 8 * 4096, max_round_bytes: 4096, spare_file_count: 0, disk_reserve_bytes: 0 };
        let (volume, _) = Volume::open(disk.clone(), config, &|_| Seq::ZERO).unwrap();
        let secret = volume.identity().crc_secret;
        let (file, next) = (disk.open(&volume_file_name(1)).unwrap(), volume.next_round_number());
        // Add rounds to the file that have valid CRCs, but arbitrary entries and lengths.
        for (i, (body, len)) in bodies.iter().enumerate() {
            let byte_offset = (2 + i as u64) * 4096;
            let seed = CrcSeed::new(&secret, 1);
            let body_len = if i == 0 { *len } else { body.len() as u32 };
            let header = RoundHeader {
                file_generation: 1, round_number: next + i as u64, byte_offset, body_len, entry_count: 1, body_crc: seed.crc(body),
                overlaps_previous_round: len % 2 == 1,
            };
            file.write_at(&[&header.encode(seed)[..], body].concat(), byte_offset).unwrap();
        }
        let _ = Volume::open(disk.clone(), config, &|_| Seq::ZERO);
        for (block, byte_offset, bytes) in garbage {
            let byte_offset = (block * 4096 + byte_offset).min(8 * 4096 - bytes.len() as u64);
            file.write_at(&bytes, byte_offset).unwrap();
        }
        if let Ok((mut volume, _)) = Volume::open(disk.clone(), config, &|_| Seq::ZERO) {
            let result = volume.write_round(&[VolumeEntry::Truncation { shard: shard(0), first_dropped_seq: Seq(1) }]);
            prop_assert!(result.is_ok(), "{:?}", result);
        }
    }
}
