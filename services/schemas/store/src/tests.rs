//! Tests of the commands, the indexes and the snapshot.
