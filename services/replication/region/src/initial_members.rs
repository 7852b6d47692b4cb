//! Records the region's members when this node starts listening, to tell them from nodes that join later.

use meridian_types::NodeId;
use tokio::time::Instant;

/// The members of placement at the time when this node started listening.
#[derive(Debug, Default)]
pub(crate) struct InitialMembers {
    pub recorded_at: Option<Instant>,
    pub nodes: Vec<NodeId>,
}

impl InitialMembers {
    /// Records the current members. Only the first call has an effect.
    pub fn record(&mut self, members: impl Iterator<Item = NodeId>) {
        if self.recorded_at.is_none() {
            self.nodes = members.collect();
            self.recorded_at = Some(Instant::now());
        }
    }
}
