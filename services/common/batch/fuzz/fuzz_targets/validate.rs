//! Fuzzes validation: arbitrary bytes must not panic, `validate_batch` and `decode_batch` must agree, and accepted
//! batches must match their headers.
#![no_main]

#[path = "../harness.rs"]
mod harness;

libfuzzer_sys::fuzz_target!(|data: &[u8]| harness::check_arbitrary_bytes(data));
