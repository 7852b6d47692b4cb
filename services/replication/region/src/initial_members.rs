//! Remembers the region's members at the time when this node started listening for heartbeats. The liveness check uses
//! the list to recognise nodes that joined later.

use meridian_types::NodeId;
use tokio::time::Instant;

/// The members of the placement group when this node started listening for heartbeats.
#[derive(Debug, Default)]
pub(crate) struct MembersAtStartup {
    pub recorded_at: Option<Instant>,
    pub nodes: Vec<NodeId>,
}

impl MembersAtStartup {
    /// Records the current members. Only the first call has an effect.
    pub fn record(&mut self, members: impl Iterator<Item = NodeId>) {
        if self.recorded_at.is_none() {
            self.nodes = members.collect();
            self.recorded_at = Some(Instant::now());
        }
    }
}
