//! Integration tests of the volume and the index.

mod common;
mod disk_conformance;
mod failed_release;
mod sealed_files;
mod golden;
mod lane_gaps;
mod fuzz_decoding;
mod index_kill;
mod index_invariants;
mod index_model;
mod index_over_volume;
mod inspect;
mod reserve_loan;
mod recycled_files;
mod compaction;
mod volume_crashes;
mod volume_damage;
mod volume_kill;
mod volume_many_files;
mod volume_repair;
mod volume_spans;
mod writer;
