//! Fuzzes validation: arbitrary bytes must not panic, `validate` and `decode` must agree, and accepted batches must
//! match their headers.
#![no_main]

#[path = "../harness.rs"]
mod harness;

libfuzzer_sys::fuzz_target!(|data: &[u8]| harness::any_bytes(data));
