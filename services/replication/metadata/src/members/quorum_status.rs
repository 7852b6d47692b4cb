//! Defines a Raft group's quorum status: its voters and leader as one member sees them. The status is available even if
//! the group has no leader.

use std::collections::BTreeSet;

use meridian_types::NodeId;
use meridian_wire::v1;

/// The voters and leader according to one node's log, including uncommitted entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuorumStatus {
    /// The voter set, or the old and new sets during joint consensus. Empty if the node knows of no members.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
}

impl QuorumStatus {
    /// Whether any voter set lacks a majority without `lost_nodes`.
    pub fn loses_quorum_without(&self, lost_nodes: &BTreeSet<NodeId>) -> bool {
        self.voter_sets.iter().any(|voters| voters.difference(lost_nodes).count() <= voters.len() / 2)
    }

    pub(crate) fn to_wire(&self) -> v1::RaftStandingResponse {
        let encode_voters = |voters: &BTreeSet<NodeId>| v1::RaftVoters {
            nodes: voters.iter().map(|node| u64::from(node.0)).collect(),
        };
        v1::RaftStandingResponse {
            configs: self.voter_sets.iter().map(encode_voters).collect(),
            leader: self.leader.map(|node| node.0),
            ..v1::RaftStandingResponse::default()
        }
    }

    pub(crate) fn from_wire(wire: v1::RaftStandingResponse) -> Self {
        let decode_voters =
            |voters: v1::RaftVoters| voters.nodes.into_iter().filter_map(|id| u32::try_from(id).ok());
        Self {
            voter_sets: wire
                .configs
                .into_iter()
                .map(|config| decode_voters(config).map(NodeId).collect())
                .collect(),
            leader: wire.leader.map(NodeId),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status_with_voters(configs: &[&[u32]]) -> QuorumStatus {
        let config = |ids: &&[u32]| ids.iter().map(|id| NodeId(*id)).collect();
        QuorumStatus { voter_sets: configs.iter().map(config).collect(), leader: None }
    }

    #[test]
    fn loses_quorum_if_either_voter_set_loses_majority() {
        let lost_nodes = BTreeSet::from([NodeId(1), NodeId(2)]);
        assert!(status_with_voters(&[&[1, 2, 3]]).loses_quorum_without(&lost_nodes));
        assert!(
            status_with_voters(&[&[1, 2, 3, 4]]).loses_quorum_without(&lost_nodes),
            "half is no majority"
        );
        assert!(!status_with_voters(&[&[1, 2, 3, 4, 5]]).loses_quorum_without(&lost_nodes));
        assert!(
            status_with_voters(&[&[1, 2, 3], &[1, 2, 3, 4, 5]]).loses_quorum_without(&lost_nodes),
            "both must agree"
        );
        assert!(!status_with_voters(&[&[3, 4, 5]]).loses_quorum_without(&lost_nodes));
        assert!(
            !status_with_voters(&[]).loses_quorum_without(&lost_nodes),
            "who knows of no members knows nothing"
        );
        let status = QuorumStatus { leader: Some(NodeId(7)), ..status_with_voters(&[&[1], &[2, 3]]) };
        assert_eq!(QuorumStatus::from_wire(status.to_wire()), status);
    }
}
