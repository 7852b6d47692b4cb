//! Runs the fuzz targets' checks on a few thousand inputs from a fixed seed, so that every test run covers them.

#[path = "../../fuzz/harness.rs"]
mod harness;

use crate::common::{build_batch, repair_header, sample_batch, sample_events};
use meridian_batch::Codec;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

const SEED: u64 = 0x6d65_7269_6469_616e;

#[test]
fn mutated_batches_pass_fuzz_checks() {
    let mut rng = StdRng::seed_from_u64(SEED);
    let mut seed_batches: Vec<Vec<u8>> =
        Codec::ALL.iter().map(|codec| sample_batch(*codec).to_vec()).collect();
    seed_batches.push(build_batch(Codec::None, None, &sample_events()[..1]).to_vec());
    for _ in 0..6_000 {
        let mut batch = seed_batches[rng.random_range(0..seed_batches.len())].clone();
        for _ in 0..rng.random_range(0..4) {
            let position = rng.random_range(0..batch.len());
            match rng.random_range(0..4) {
                0 => batch[position] = rng.random(),
                1 => batch[position] ^= 1 << rng.random_range(0..8),
                2 => batch.insert(position, rng.random()),
                _ => drop(batch.remove(position)),
            }
        }
        if rng.random_ratio(1, 8) {
            batch.truncate(rng.random_range(0..=batch.len()));
        }
        harness::check_arbitrary_bytes(&batch);
    }
}

#[test]
fn random_bytes_pass_fuzz_checks() {
    let mut rng = StdRng::seed_from_u64(SEED);
    for _ in 0..4_000 {
        let mut bytes = vec![0; rng.random_range(0..400)];
        rng.fill_bytes(&mut bytes);
        harness::check_arbitrary_bytes(&bytes);
        harness::check_round_trip(&bytes);
    }
}

/// The fuzz harness uses this crate's CRC implementation, and the tests use an independent one. Both must compute the
/// same CRC.
#[test]
fn harness_and_tests_compute_same_crc() {
    let mut batch = sample_batch(Codec::Gzip).to_vec();
    batch[100] ^= 1;
    let mut expected_batch = batch.clone();
    repair_header(&mut expected_batch);
    harness::repair_header(&mut batch);
    assert_eq!(batch, expected_batch);
}
