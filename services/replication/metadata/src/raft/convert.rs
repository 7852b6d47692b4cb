//! Converts openraft's types to and from the messages of `raft.proto`.

use std::collections::{BTreeMap, BTreeSet};

use meridian_wire::v1;
use meridian_wire::v1::raft_entry::Payload;
use openraft::{BasicNode, EntryPayload};

use super::{CommandBytes, Entry, LeaderId, LogId, Membership, SnapshotMeta, StoredMembership, Vote};

/// A Raft message or stored record that is incomplete or invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidMessageError(pub &'static str);

pub(crate) fn log_id_to_wire(id: &LogId) -> v1::RaftLogId {
    v1::RaftLogId { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
}

pub(crate) fn log_id_from_wire(id: &v1::RaftLogId) -> LogId {
    LogId::new(LeaderId { term: id.term, node_id: id.node }, id.index)
}

pub(crate) fn vote_to_wire(vote: &Vote) -> v1::RaftVote {
    v1::RaftVote { term: vote.leader_id.term, node: vote.leader_id.node_id, committed: vote.committed }
}

pub(crate) fn vote_from_wire(vote: Option<&v1::RaftVote>) -> Result<Vote, InvalidMessageError> {
    let vote = vote.ok_or(InvalidMessageError("the vote is missing"))?;
    Ok(match vote.committed {
        true => Vote::new_committed(vote.term, vote.node),
        false => Vote::new(vote.term, vote.node),
    })
}

fn membership_to_wire(membership: &Membership) -> v1::RaftMembership {
    v1::RaftMembership {
        configs: membership
            .get_joint_config()
            .iter()
            .map(|voters| v1::RaftVoters { nodes: voters.iter().copied().collect() })
            .collect(),
        nodes: membership
            .nodes()
            .map(|(id, node)| (*id, v1::RaftNode { address: node.addr.clone() }))
            .collect(),
    }
}

fn membership_from_wire(wire: v1::RaftMembership) -> Result<Membership, InvalidMessageError> {
    let configs: Vec<BTreeSet<u64>> =
        wire.configs.into_iter().map(|voters| voters.nodes.into_iter().collect()).collect();
    let nodes: BTreeMap<u64, BasicNode> =
        wire.nodes.into_iter().map(|(id, node)| (id, BasicNode { addr: node.address })).collect();
    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, nodes).map_err(|_| {
        InvalidMessageError(
            "the Raft membership is invalid: it has an empty set of voters, or a voter that is not in its \
         list of nodes",
        )
    })
}

pub(crate) fn entry_to_wire(entry: &Entry) -> v1::RaftEntry {
    let payload = match &entry.payload {
        EntryPayload::Blank => Payload::Blank(v1::RaftEmpty {}),
        EntryPayload::Normal(command) => Payload::Command(command.0.clone()),
        EntryPayload::Membership(membership) => Payload::Membership(membership_to_wire(membership)),
    };
    v1::RaftEntry { log_id: Some(log_id_to_wire(&entry.log_id)), payload: Some(payload) }
}

pub(crate) fn entry_from_wire(wire: v1::RaftEntry) -> Result<Entry, InvalidMessageError> {
    let log_id = log_id_from_wire(
        &wire.log_id.ok_or(InvalidMessageError("a Raft log entry is invalid: it has no log id"))?,
    );
    let payload = match wire.payload.ok_or(InvalidMessageError("the entry has no payload"))? {
        Payload::Blank(_) => EntryPayload::Blank,
        Payload::Command(command) => EntryPayload::Normal(CommandBytes(command)),
        Payload::Membership(membership) => EntryPayload::Membership(membership_from_wire(membership)?),
    };
    Ok(Entry { log_id, payload })
}

pub(crate) fn snapshot_meta_to_wire(meta: &SnapshotMeta) -> v1::RaftSnapshotMeta {
    v1::RaftSnapshotMeta {
        last_log_id: meta.last_log_id.as_ref().map(log_id_to_wire),
        membership: Some(v1::RaftStoredMembership {
            log_id: meta.last_membership.log_id().as_ref().map(log_id_to_wire),
            membership: Some(membership_to_wire(meta.last_membership.membership())),
        }),
    }
}

pub(crate) fn snapshot_meta_from_wire(
    wire_meta: v1::RaftSnapshotMeta,
) -> Result<SnapshotMeta, InvalidMessageError> {
    let stored_membership =
        wire_meta.membership.ok_or(InvalidMessageError("the snapshot has no membership"))?;
    let membership = membership_from_wire(
        stored_membership.membership.ok_or(InvalidMessageError("the snapshot has no membership"))?,
    )?;
    Ok(SnapshotMeta {
        last_log_id: wire_meta.last_log_id.as_ref().map(log_id_from_wire),
        last_membership: StoredMembership::new(
            stored_membership.log_id.as_ref().map(log_id_from_wire),
            membership,
        ),
    })
}
