//! What the node around a gateway knows: its settings, its disk, its metrics. A gateway opens no file itself.

use std::io;

use futures::future::BoxFuture;
use meridian_types::Timestamp;
use meridian_wire::v1;

use meridian_overview::DiskUse;

/// See the module.
pub trait Surroundings: Send + Sync + 'static {
    /// When the process began.
    fn started(&self) -> Timestamp;

    /// The settings in force, as a `node.toml`, without secrets.
    fn configuration(&self) -> String;

    /// What the admin listener serves at `/metrics`.
    fn metrics(&self) -> BoxFuture<'_, String>;

    /// What tells whether production can rely on the node, as far as its process and its machine know. `measure`: also what was not measured
    /// lately.
    fn condition(&self, measure: bool) -> BoxFuture<'_, v1::NodeCondition>;

    /// The last warnings and errors of its log, so many at most, oldest first.
    fn last_trouble(&self, most: usize) -> Vec<v1::LogLine>;

    /// The disk that the data is on. Blocks.
    ///
    /// # Errors
    /// The system's.
    fn disk(&self) -> io::Result<DiskUse>;

    /// The reports of usage that an earlier start has saved; empty: none. Blocks.
    ///
    /// # Errors
    /// The system's.
    fn saved_reports(&self) -> io::Result<Vec<u8>>;

    /// Saves them for the next start, in the place of those. Blocks.
    ///
    /// # Errors
    /// The system's.
    fn save_reports(&self, reports: &[u8]) -> io::Result<()>;
}
