//! Who was there before this node listened, and who came since.

use meridian_types::NodeId;
use tokio::time::Instant;

/// The nodes that placement has counted in since this one began to listen.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    pub began: Option<Instant>,
    pub first: Vec<NodeId>,
}

impl Arrivals {
    /// Who takes part now. The first look tells who was there before.
    pub fn look(&mut self, nodes: impl Iterator<Item = NodeId>) {
        if self.began.is_none() {
            self.first = nodes.collect();
            self.began = Some(Instant::now());
        }
    }
}
