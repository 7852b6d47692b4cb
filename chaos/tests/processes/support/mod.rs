//! Code shared by the tests.

pub mod airports;
pub mod kafka;
pub mod members;
pub mod peer_proxy;

/// Prevents leader elections by raising the failure timeout. With the default timeout, a pause of one second makes a
/// node miss its own heartbeats, which triggers an election.
pub fn tolerate_long_pauses(table: &mut toml::Table) {
    let placement = table.entry("placement").or_insert_with(|| toml::Table::new().into());
    let placement = placement.as_table_mut().expect("a section");
    placement.insert("dead_after".to_owned(), "5m".into());
}
