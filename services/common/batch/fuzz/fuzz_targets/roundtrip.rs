//! Fuzzes encoding: arbitrary events must decode to the same events.
#![no_main]

#[path = "../harness.rs"]
mod harness;

libfuzzer_sys::fuzz_target!(|data: &[u8]| harness::check_round_trip(data));
