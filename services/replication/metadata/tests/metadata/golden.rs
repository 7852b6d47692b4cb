//! Stored catalog data that every later release must read. Never change these bytes.

use meridian_metadata::StateMachine;
use meridian_metadata::catalog::Catalog;
use meridian_types::{Partition, StreamId};

/// A snapshot at feature level 14. The home of stream 6 is in term 2, and has an abandoned batch in partition 1.
const SNAPSHOT: &[u8] = b"\x08\x01\x12\x2400000000-0000-0000-0000-000000000001\x20\x0e\
    \xba\x03\x18\x08\x06\x12\x04\x08\x02\x10\x01\x18\x02\xe2\x0d\x0b\x08\x01\x11\x2f\x8b\x27\xc2\xd2\x6c\x2d\xd5";
/// A command that abandons the batch with fingerprint 7 in partition 3 of that stream, in term 2.
const ABANDON_COMMAND: &[u8] = b"\x0a\x100123456789abcdef\x10\x05\
    \xba\x03\x12\xe2\x0d\x0f\x08\x06\x10\x02\x18\x03\x21\x07\x00\x00\x00\x00\x00\x00\x00";

#[test]
fn abandoned_batches_are_read_from_a_snapshot_and_the_log() {
    let mut catalog = Catalog::from_bytes(SNAPSHOT).unwrap();
    StateMachine::apply(&mut catalog, ABANDON_COMMAND).unwrap();
    let batches: Vec<_> = catalog.homes().abandoned_batches(StreamId(6)).collect();
    assert_eq!(batches, [(Partition(1), 0xd52d_6cd2_c227_8b2f), (Partition(3), 7)]);
    assert_eq!(Catalog::from_bytes(&catalog.to_bytes()).unwrap().homes(), catalog.homes());
}
