//! What this region says: its nodes tell their parts, and whichever is asked puts them together.

use futures::future::{join, join_all};
use meridian_types::NodeId;
use meridian_wire::{ApiError, v1};

use super::older_nodes::older_lag;
use crate::gateway::Gateway;
use crate::world::{RegionParts, arrivals_together, together};

impl Gateway {
    /// What the region says now, and of its past what whoever asks does not have yet.
    ///
    /// # Errors
    /// NOT_READY: this node cannot say.
    pub(super) async fn region_word(&self, since_ms: u64) -> Result<v1::RegionWord, ApiError> {
        let mut word = self.region_now().await?;
        self.world_notes().history.lock().tell_rest(since_ms, &mut word);
        Ok(word)
    }

    /// What the region says now.
    ///
    /// # Errors
    /// As [`Gateway::region_word`].
    pub(super) async fn region_now(&self) -> Result<v1::RegionWord, ApiError> {
        self.check_readable()?;
        let home = self.me().region.as_str();
        let nodes = self.node_rows().into_iter().filter(|node| node.region == home);
        let nodes = join_all(nodes.map(|node| async move {
            let word = self.word_of(&node).await;
            (node, word)
        }));
        let (at_risk, nodes) = join(self.at_risk(), nodes).await;
        let (outbound, at_risk) = at_risk?;
        let arrivals = arrivals_together(&nodes);
        let (mut rows, mut inbound) = (Vec::new(), Vec::new());
        for (node, word) in nodes {
            let v1::NodeWord { usage, inbound: links, .. } = word.unwrap_or_default();
            rows.push(v1::WorldNode { node: Some(node), usage });
            inbound.extend(links);
        }
        let region = self.region_rows().into_iter().find(|row| row.name == home).unwrap_or_default();
        let parts = RegionParts {
            region,
            inbound: together(inbound),
            outbound,
            at_risk: Some(at_risk),
            nodes: rows,
            arrivals,
        };
        let history = self.world_notes().history.lock();
        let word = parts.into_word_at(self.clock().now().0, &history);
        Ok(v1::RegionWord { node: self.me().node.0, ..word })
    }

    /// What a node of this region says of itself; none: nothing.
    pub(crate) async fn word_of(&self, node: &v1::Node) -> Option<v1::NodeWord> {
        if node.id == self.me().node.0 {
            return Some(self.node_word());
        }
        if node.live == Some(false) || node.joined == Some(false) {
            return None;
        }
        let why = match self.peers().node_word(NodeId(node.id)).await {
            Ok(Some(word)) => return Some(word),
            Ok(None) => match older_lag(&node.endpoint).await {
                Ok(lag) => return Some(v1::NodeWord { inbound: lag.inbound, ..v1::NodeWord::default() }),
                Err(why) => why,
            },
            Err(error) => format!("{error:?}"),
        };
        tracing::debug!(node = node.id, why, "a node of this region did not report its status");
        None
    }
}
