//! Records the region's members when this node starts listening, to tell them from nodes that join later.

use meridian_types::NodeId;
use tokio::time::Instant;

/// The members of placement at the time when this node started listening.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    pub began: Option<Instant>,
    pub first: Vec<NodeId>,
}

impl Arrivals {
    /// Records the current members. Only the first call has an effect.
    pub fn look(&mut self, nodes: impl Iterator<Item = NodeId>) {
        if self.began.is_none() {
            self.first = nodes.collect();
            self.began = Some(Instant::now());
        }
    }
}
