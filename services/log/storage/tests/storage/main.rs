//! Integration tests of the volume and the index.

mod common;
mod disk_conformance;
mod failed_release;
mod finished;
mod golden;
mod holes;
mod hostile_bytes;
mod index_kill;
mod index_laws;
mod index_model;
mod index_over_volume;
mod inspect;
mod lent;
mod reused_files;
mod settling;
mod volume_crashes;
mod volume_damage;
mod volume_kill;
mod volume_many_files;
mod volume_repair;
mod volume_spans;
mod writer;
