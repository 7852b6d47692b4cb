//! Registers, updates and removes nodes in the catalog.

use std::sync::Arc;

use meridian_types::{NodeId, listed};

use super::error::{CatalogError, CatalogErrorCode as Code, catalog_error, malformed_error};
use super::regions::check_node_id;
use super::reply::{CommandOutcome, Reply};
use super::rows::{NodeRow, RegionRow};
use super::state::Catalog;
use crate::catalog::FeatureLevel;
use crate::zones::{NodeZone, Zones};

/// Length limit of a node address: enough for a scheme, a DNS name and a port.
const MAX_ADDRESS_BYTES: usize = 300;

impl Catalog {
    pub(super) fn register_node(&mut self, node: NodeRow) -> Reply {
        check_node(&node)?;
        if self.region(node.region).is_none() {
            return Err(catalog_error(
                Code::RegionNotFound,
                format!("region {} does not exist", node.region),
            ));
        }
        if let Some(region) = self.region(node.region).filter(|region| region.is_removed()) {
            let message = format!("cannot add node {}: region {} was removed", node.id, region.name);
            return Err(catalog_error(Code::RegionNotFound, message));
        }
        if node.max_feature_level < self.feature_level {
            return Err(catalog_error(
                Code::FeatureLevel,
                format!(
                    "node {} supports only feature level {}, but the cluster is at level {}; upgrade the node",
                    node.id, node.max_feature_level, self.feature_level
                ),
            ));
        }
        self.check_node_id_and_disk(&node)?;
        check_node_id(self, node.region, node.id)?;
        self.check_addresses(&node)?;
        let (added_after_bootstrap, existing_entry) = match self.node(node.id) {
            Some(existing_entry) => (existing_entry.added_after_bootstrap, existing_entry.replaced_node),
            None => (true, None),
        };
        let replaced_node_id = self.check_replaced_node(&node, existing_entry)?;
        if self.is_witness(node.region) && self.node(node.id).is_none() {
            // Remove a replaced witness node at once, because it stores no events and so has nothing to drain.
            match replaced_node_id {
                Some(replaced_node) => drop(self.remove_node(replaced_node)?),
                None => check_node_may_join_witness(self, &node)?,
            }
        }
        let node = Arc::new(NodeRow { added_after_bootstrap, replaced_node: replaced_node_id, ..node });
        self.nodes.insert_mut(node.id, Arc::clone(&node));
        Ok(CommandOutcome::NodeRegistered(node))
    }

    /// The zones of the nodes of all regions.
    pub fn zones(&self) -> &Zones {
        &self.zones
    }

    pub(super) fn set_node_zone(&mut self, report: NodeZone) -> Reply {
        let node = self.require_node(report.node)?;
        self.zones.set(report);
        Ok(CommandOutcome::NodeRegistered(node))
    }

    fn require_node(&self, id: NodeId) -> Result<Arc<NodeRow>, CatalogError> {
        self.node(id).cloned().ok_or_else(|| {
            catalog_error(Code::NodeNotFound, format!("node {id} does not exist; see `meridian node list`"))
        })
    }

    fn check_node_id_and_disk(&self, node: &NodeRow) -> Result<(), CatalogError> {
        if self.is_node_removed(node.id) {
            return Err(catalog_error(
                Code::NodeRemoved,
                format!(
                    "node {} was permanently removed; choose a new node id, and format an empty \
                     directory with `meridian format`",
                    node.id
                ),
            ));
        }
        if let Some((removed_node, _)) = self.removed_nodes.iter().find(|(_, disk)| **disk == node.disk) {
            return Err(catalog_error(
                Code::NodeRemoved,
                format!(
                    "disk {} belongs to node {removed_node}, which was permanently removed; format an empty \
                     directory with `meridian format`",
                    node.disk
                ),
            ));
        }
        if let Some(other_node) = self
            .nodes_and_witnesses()
            .find(|other_node| other_node.disk == node.disk && other_node.id != node.id)
        {
            return Err(catalog_error(
                Code::NodeChanged,
                format!("disk {} belongs to node {}; start the node with that id", node.disk, other_node.id),
            ));
        }
        match self.node(node.id) {
            Some(existing) if existing.disk != node.disk => Err(catalog_error(
                Code::NodeChanged,
                format!(
                    "node {} is registered with disk {}, not {}: a node that lost its disk must rejoin \
                     as a new node; give it a new id",
                    node.id, existing.disk, node.disk
                ),
            )),
            Some(existing) if existing.region != node.region => Err(catalog_error(
                Code::NodeChanged,
                format!(
                    "node {} is in region {} and cannot move to another region",
                    node.id, existing.region
                ),
            )),
            Some(_) => Ok(()),
            None if !self.has_feature_level(FeatureLevel::NodeMembershipChanges) => Err(catalog_error(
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

    /// Validates and returns the id of the node that `node` replaces. Once recorded, that id cannot change.
    fn check_replaced_node(
        &self,
        node: &NodeRow,
        recorded_replaced: Option<NodeId>,
    ) -> Result<Option<NodeId>, CatalogError> {
        let Some(replaced_node) =
            node.replaced_node.filter(|replaced_node| recorded_replaced != Some(*replaced_node))
        else {
            return Ok(recorded_replaced);
        };
        if let Some(recorded_replaced) = recorded_replaced {
            let message = format!(
                "node {} cannot replace two nodes: it is already registered as the replacement for node \
                 {recorded_replaced}, so it cannot also replace node {replaced_node}",
                node.id
            );
            return Err(catalog_error(Code::NodeChanged, message));
        }
        match self.node(replaced_node) {
            Some(row) if replaced_node != node.id && row.region == node.region => {}
            _ if self.is_node_removed(replaced_node) => {
                let message = format!(
                    "node {replaced_node} was already removed; add node {} without --replaces",
                    node.id
                );
                return Err(catalog_error(Code::NodeRemoved, message));
            }
            _ => {
                let message = format!(
                    "cannot replace node {replaced_node}: --replaces must name another node in the same \
                     region; see `meridian node list`"
                );
                return Err(catalog_error(Code::NodeNotFound, message));
            }
        }
        if let Some(other_node) =
            self.nodes().find(|other_node| other_node.replaced_node == Some(replaced_node))
        {
            return Err(catalog_error(
                Code::NodeChanged,
                format!(
                    "node {} is already registered as the replacement for node {replaced_node}; add node \
                     {} without --replaces",
                    other_node.id, node.id
                ),
            ));
        }
        Ok(Some(replaced_node))
    }

    /// Rejects an address that another node uses, unless that node is being replaced. Two nodes at one address would
    /// receive each other's requests.
    fn check_addresses(&self, node: &NodeRow) -> Result<(), CatalogError> {
        // Skip the address checks until the cluster reaches this feature level, because older builds lack the checks
        // and every node must get the same result.
        if !self.has_feature_level(FeatureLevel::NodeMembershipChanges) {
            return Ok(());
        }
        if node.peer_address == node.client_address {
            return Err(malformed_error(format!(
                "node {} uses {} as both its peer and its client address; give each listener its own port",
                node.id, node.peer_address
            )));
        }
        let is_replaced = |id: NodeId| {
            self.has_feature_level(FeatureLevel::V0_3)
                && (node.replaced_node == Some(id) || self.nodes().any(|row| row.replaced_node == Some(id)))
        };
        for address in [&node.peer_address, &node.client_address] {
            let has_conflicting_address = |other_node: &&Arc<NodeRow>| {
                other_node.id != node.id
                    && [&other_node.peer_address, &other_node.client_address].contains(&address)
                    && !is_replaced(other_node.id)
            };
            if let Some(other_node) = self.nodes_and_witnesses().find(has_conflicting_address) {
                return Err(catalog_error(
                    Code::AddressTaken,
                    format!(
                        "{address} is the address of node {0}; give node {1} its own address. If node \
                         {0} is lost, add node {1} with `--replaces {0}`",
                        other_node.id, node.id
                    ),
                ));
            }
        }
        Ok(())
    }

    pub(super) fn remove_node(&mut self, id: NodeId) -> Reply {
        if self.is_node_removed(id) {
            return Ok(CommandOutcome::NodeRemoved(id));
        }
        let node = self.require_node(id)?;
        if self.nodes().all(|node| node.id == id) {
            return Err(catalog_error(
                Code::LastNode,
                format!("node {id} is the only node in the cluster and cannot be removed"),
            ));
        }
        self.nodes.remove_mut(&id);
        self.zones.remove(id);
        self.removed_nodes.insert_mut(id, node.disk);
        // Forget which data the removed node held from before its region was restored, so that recovery stops waiting
        // for that data.
        if let Some(region) = self
            .region(node.region)
            .filter(|row| row.past_incarnations.iter().any(|past| past.shard_seqs_by_node.contains_key(&id)))
        {
            let mut row = RegionRow::clone(region);
            row.past_incarnations.iter_mut().for_each(|past| drop(past.shard_seqs_by_node.remove(&id)));
            self.regions.insert_mut(row.id, Arc::new(row));
        }
        Ok(CommandOutcome::NodeRemoved(id))
    }
}

/// Checks that `node` may join its witness. A witness has one node, whose id was given when the witness was added.
fn check_node_may_join_witness(catalog: &Catalog, node: &NodeRow) -> Result<(), CatalogError> {
    let Some(witness) = catalog.region(node.region) else { return Ok(()) };
    let remedy = match catalog.witness_nodes().find(|other| other.region == witness.id) {
        Some(other) => format!("if node {0} is lost, add the new node with `--replaces {0}`", other.id),
        None if witness.founders.contains(&node.id) => return Ok(()),
        None => format!("give the node the id {}", listed(&witness.founders)),
    };
    let message =
        format!("cannot add node {} to witness {}: a witness has one node; {remedy}", node.id, witness.name);
    Err(catalog_error(Code::NodeChanged, message))
}

pub(super) fn check_node(node: &NodeRow) -> Result<(), CatalogError> {
    if node.id.0 == 0 || node.disk.0.is_nil() {
        return Err(malformed_error("a node needs an id of at least 1 and a disk UUID"));
    }
    for address in [&node.peer_address, &node.client_address] {
        if address.is_empty() || address.len() > MAX_ADDRESS_BYTES {
            return Err(malformed_error(format!(
                "node {} needs a peer address and a client address of at most {MAX_ADDRESS_BYTES} bytes each",
                node.id
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use meridian_types::{RegionName, Timestamp};

    use super::*;
    use crate::catalog::{AddRegion, BootstrapCluster, CatalogChange, Command, RegionChange};
    use crate::tests_support::{bootstrap_command, node_row};

    #[test]
    fn witness_has_one_node_that_is_replaced_at_once() {
        let mut catalog = Catalog::default();
        let mut apply_change = |change: CatalogChange| {
            catalog.apply(Command::new(Timestamp(1), change)).map(drop).map_err(|error| error.code)
        };
        let register = |id: u32, replaces: Option<u32>| {
            CatalogChange::RegisterNode(NodeRow { replaced_node: replaces.map(NodeId), ..node_row(id, 2) })
        };
        apply_change(CatalogChange::BootstrapCluster(bootstrap_command(&[1]))).unwrap();
        let add = AddRegion {
            name: RegionName::new("tiebreak").unwrap(),
            shard_count: 1,
            founders: vec![NodeId(7)],
            copy_history_from: None,
            is_witness: true,
            replaces_incomplete_region: false,
        };
        apply_change(CatalogChange::Region(RegionChange::Add(add))).unwrap();
        assert_eq!(apply_change(register(8, None)), Err(Code::NodeChanged), "not the founder");
        assert_eq!(apply_change(register(7, None)), Ok(()));
        assert_eq!(apply_change(register(8, None)), Err(Code::NodeChanged), "a second node");
        assert_eq!(apply_change(CatalogChange::RemoveNode(NodeId(1))), Err(Code::LastNode));
        for _ in 0..2 {
            assert_eq!(apply_change(register(8, Some(7))), Ok(()));
        }
        assert!(catalog.is_node_removed(NodeId(7)));
        assert!(catalog.nodes().map(|node| node.id.0).eq([1]));
        assert!(catalog.witness_nodes().map(|node| node.id.0).eq([8]));
    }

    #[test]
    fn replacement_node_may_reuse_addresses_of_replaced_node() {
        let mut catalog = Catalog::default();
        let mut apply_change = |change: CatalogChange| {
            catalog.apply(Command::new(Timestamp(1), change)).map(drop).map_err(|error| error.code)
        };
        let make_colliding_registration = |id: u32, other_node: u32, replaces: Option<u32>| {
            let NodeRow { peer_address, client_address, .. } = node_row(other_node, 1);
            let replaces = replaces.map(NodeId);
            CatalogChange::RegisterNode(NodeRow {
                peer_address,
                client_address,
                replaced_node: replaces,
                ..node_row(id, 1)
            })
        };
        apply_change(CatalogChange::BootstrapCluster(BootstrapCluster {
            feature_level: FeatureLevel::V0_3.number() - 1,
            ..bootstrap_command(&[1])
        }))
        .unwrap();
        apply_change(CatalogChange::RegisterNode(node_row(3, 1))).unwrap();
        assert_eq!(
            apply_change(make_colliding_registration(4, 3, Some(3))),
            Err(Code::AddressTaken),
            "as older releases judge it"
        );

        apply_change(CatalogChange::RaiseFeatureLevel(FeatureLevel::V0_3.number())).unwrap();
        assert_eq!(apply_change(make_colliding_registration(4, 3, None)), Err(Code::AddressTaken));
        assert_eq!(
            apply_change(make_colliding_registration(4, 1, Some(3))),
            Err(Code::AddressTaken),
            "node 1 stays"
        );
        assert_eq!(apply_change(make_colliding_registration(4, 3, Some(3))), Ok(()));
        assert_eq!(
            apply_change(make_colliding_registration(4, 3, None)),
            Ok(()),
            "admitting it again changes nothing"
        );
        assert_eq!(
            apply_change(make_colliding_registration(5, 3, None)),
            Err(Code::AddressTaken),
            "now it is node 4's"
        );
        assert_eq!(
            apply_change(make_colliding_registration(5, 3, Some(4))),
            Ok(()),
            "the replacement was lost too"
        );
    }
}
