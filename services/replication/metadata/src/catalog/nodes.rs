//! Registers, updates and removes nodes in the catalog.

use std::sync::Arc;

use meridian_types::NodeId;

use super::refusal::{Refusal, RefusalCode as Code, malformed, refuse};
use super::reply::{Outcome, Reply};
use super::rows::{NodeRow, RegionRow};
use super::state::Catalog;
use crate::catalog::FeatureLevel;

/// Long enough for a scheme, a DNS name and a port.
const ADDRESS_BYTES: usize = 300;

impl Catalog {
    pub(super) fn register_node(&mut self, node: NodeRow) -> Reply {
        check_node(&node)?;
        if self.region(node.region).is_none() {
            return Err(refuse(Code::RegionNotFound, format!("region {} does not exist", node.region)));
        }
        if node.max_feature_level < self.feature_level {
            return Err(refuse(
                Code::FeatureLevel,
                format!(
                    "node {} supports only feature level {}, but the cluster is at level {}; upgrade the node",
                    node.id, node.max_feature_level, self.feature_level
                ),
            ));
        }
        self.check_id_and_disk(&node)?;
        self.check_addresses(&node)?;
        let (added, known) = match self.node(node.id) {
            Some(known) => (known.added, known.replaces),
            None => (true, None),
        };
        let replaces = self.check_replaced(&node, known)?;
        let node = Arc::new(NodeRow { added, replaces, ..node });
        self.nodes.insert_mut(node.id, Arc::clone(&node));
        Ok(Outcome::NodeRegistered(node))
    }

    fn check_id_and_disk(&self, node: &NodeRow) -> Result<(), Refusal> {
        if self.is_removed(node.id) {
            return Err(refuse(
                Code::NodeRemoved,
                format!(
                    "node {} was permanently removed; choose a new node id, and format an empty \
                     directory with `meridian format`",
                    node.id
                ),
            ));
        }
        if let Some((removed, _)) = self.removed.iter().find(|(_, disk)| **disk == node.disk) {
            return Err(refuse(
                Code::NodeRemoved,
                format!(
                    "disk {} belongs to node {removed}, which was permanently removed; format an empty \
                     directory with `meridian format`",
                    node.disk
                ),
            ));
        }
        if let Some(other) = self.nodes().find(|other| other.disk == node.disk && other.id != node.id) {
            return Err(refuse(
                Code::NodeChanged,
                format!("disk {} belongs to node {}; start the node with that id", node.disk, other.id),
            ));
        }
        match self.node(node.id) {
            Some(known) if known.disk != node.disk => Err(refuse(
                Code::NodeChanged,
                format!(
                    "node {} is registered with disk {}, not {}: a node that lost its disk must rejoin \
                     as a new node; give it a new id",
                    node.id, known.disk, node.disk
                ),
            )),
            Some(known) if known.region != node.region => Err(refuse(
                Code::NodeChanged,
                format!("node {} is in region {} and cannot move to another region", node.id, known.region),
            )),
            Some(_) => Ok(()),
            None if !self.has_level(FeatureLevel::NodeChanges) => Err(refuse(
                Code::FeatureLevel,
                format!(
                    "adding a node needs feature level 2, but the cluster is at level {}; \
                     upgrade every node, then raise the feature level",
                    self.feature_level
                ),
            )),
            None => Ok(()),
        }
    }

    /// Validates and returns the node that `node` replaces. Once recorded, it cannot change.
    fn check_replaced(&self, node: &NodeRow, known: Option<NodeId>) -> Result<Option<NodeId>, Refusal> {
        let Some(old) = node.replaces.filter(|old| known != Some(*old)) else { return Ok(known) };
        if let Some(known) = known {
            let message =
                format!("node {} already replaces node {known}, so it cannot replace node {old}", node.id);
            return Err(refuse(Code::NodeChanged, message));
        }
        match self.node(old) {
            Some(row) if old != node.id && row.region == node.region => {}
            _ if self.is_removed(old) => {
                let message =
                    format!("node {old} was already removed; add node {} without --replaces", node.id);
                return Err(refuse(Code::NodeRemoved, message));
            }
            _ => {
                let message = format!(
                    "cannot replace node {old}: it is not another node in the same region; see `meridian node list`"
                );
                return Err(refuse(Code::NodeNotFound, message));
            }
        }
        if let Some(other) = self.nodes().find(|other| other.replaces == Some(old)) {
            return Err(refuse(
                Code::NodeChanged,
                format!(
                    "node {} already replaces node {old}; add node {} without --replaces",
                    other.id, node.id
                ),
            ));
        }
        Ok(Some(old))
    }

    /// Rejects an address that another node uses, unless that node is being replaced. Two nodes at one address would
    /// receive each other's requests.
    fn check_addresses(&self, node: &NodeRow) -> Result<(), Refusal> {
        // Older builds apply commands below this level without the check, and the result must match.
        if !self.has_level(FeatureLevel::NodeChanges) {
            return Ok(());
        }
        if node.peer_address == node.client_address {
            return Err(malformed(format!(
                "node {} uses {} as both its peer and its client address; give each listener its own port",
                node.id, node.peer_address
            )));
        }
        let is_replaced = |id: NodeId| {
            self.has_level(FeatureLevel::V0_3)
                && (node.replaces == Some(id) || self.nodes().any(|row| row.replaces == Some(id)))
        };
        for address in [&node.peer_address, &node.client_address] {
            let has = |other: &&Arc<NodeRow>| {
                other.id != node.id
                    && [&other.peer_address, &other.client_address].contains(&address)
                    && !is_replaced(other.id)
            };
            if let Some(other) = self.nodes().find(has) {
                return Err(refuse(
                    Code::AddressTaken,
                    format!(
                        "{address} is the address of node {0}; give node {1} its own address. If node \
                         {0} is lost, add node {1} with `--replaces {0}`",
                        other.id, node.id
                    ),
                ));
            }
        }
        Ok(())
    }

    pub(super) fn remove_node(&mut self, id: NodeId) -> Reply {
        if self.is_removed(id) {
            return Ok(Outcome::NodeRemoved(id));
        }
        let Some(node) = self.node(id).cloned() else {
            return Err(refuse(
                Code::NodeNotFound,
                format!("node {id} does not exist; see `meridian node list`"),
            ));
        };
        if self.nodes().count() == 1 {
            return Err(refuse(
                Code::LastNode,
                format!("node {id} is the only node in the cluster and cannot be removed"),
            ));
        }
        self.nodes.remove_mut(&id);
        self.removed.insert_mut(id, node.disk);
        // Past-incarnation data that only this node held is abandoned, so recovery stops waiting for it.
        if let Some(region) =
            self.region(node.region).filter(|row| row.past.iter().any(|past| past.held.contains_key(&id)))
        {
            let mut row = RegionRow::clone(region);
            row.past.iter_mut().for_each(|past| drop(past.held.remove(&id)));
            self.regions.insert_mut(row.id, Arc::new(row));
        }
        Ok(Outcome::NodeRemoved(id))
    }
}

pub(super) fn check_node(node: &NodeRow) -> Result<(), Refusal> {
    if node.id.0 == 0 || node.disk.0.is_nil() {
        return Err(malformed("a node needs an id of at least 1 and a disk UUID"));
    }
    for address in [&node.peer_address, &node.client_address] {
        if address.is_empty() || address.len() > ADDRESS_BYTES {
            return Err(malformed(format!(
                "node {} needs a peer address and a client address of at most {ADDRESS_BYTES} bytes each",
                node.id
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use meridian_types::Timestamp;

    use super::*;
    use crate::catalog::{Change, Command, Genesis};
    use crate::testing::{genesis, row};

    #[test]
    fn a_replacement_may_take_the_addresses_of_the_node_it_replaces() {
        let mut catalog = Catalog::default();
        let mut apply = |change: Change| {
            catalog.apply(Command::new(Timestamp(1), change)).map(drop).map_err(|refusal| refusal.code)
        };
        let at_address_of = |id: u32, other: u32, replaces: Option<u32>| {
            let NodeRow { peer_address, client_address, .. } = row(other, 1);
            let replaces = replaces.map(NodeId);
            Change::RegisterNode(NodeRow { peer_address, client_address, replaces, ..row(id, 1) })
        };
        apply(Change::Genesis(Genesis { feature_level: FeatureLevel::V0_3.number() - 1, ..genesis(&[1]) }))
            .unwrap();
        apply(Change::RegisterNode(row(3, 1))).unwrap();
        assert_eq!(
            apply(at_address_of(4, 3, Some(3))),
            Err(Code::AddressTaken),
            "as older releases judge it"
        );

        apply(Change::RaiseFeatureLevel(FeatureLevel::V0_3.number())).unwrap();
        assert_eq!(apply(at_address_of(4, 3, None)), Err(Code::AddressTaken));
        assert_eq!(apply(at_address_of(4, 1, Some(3))), Err(Code::AddressTaken), "node 1 stays");
        assert_eq!(apply(at_address_of(4, 3, Some(3))), Ok(()));
        assert_eq!(apply(at_address_of(4, 3, None)), Ok(()), "admitting it again changes nothing");
        assert_eq!(apply(at_address_of(5, 3, None)), Err(Code::AddressTaken), "now it is node 4's");
        assert_eq!(apply(at_address_of(5, 3, Some(4))), Ok(()), "the replacement was lost too");
    }
}
