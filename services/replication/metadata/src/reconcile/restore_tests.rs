//! Tests of when a region needs a restore and which nodes count as lost.

use meridian_types::{Origin, RegionId, ShardId, ShardNo, Timestamp};

use super::*;
use crate::catalog::{Change, Command, NodeRow};
use crate::placement::{self, Found, Join};
use crate::testing::{CLUSTER, genesis, row};

fn at(ms: u64, change: Change) -> Command {
    Command::new(Timestamp(ms), change)
}

fn founded() -> Catalog {
    let mut catalog = Catalog::default();
    catalog.apply(at(1, Change::Genesis(genesis(&[1, 2])))).unwrap();
    catalog
}

/// Assigns `statuses` to the region's remaining nodes in id order, and returns the required restore.
fn due(catalog: &Catalog, region: &RegionName, standings: &[Standing]) -> Option<RestoreRegion> {
    let reports = catalog.remaining(region).into_iter().zip(standings.iter().cloned()).collect();
    due_restore(catalog, region, &reports)
}

#[test]
fn a_leader_without_a_majority_does_not_block_the_restore() {
    let mut catalog = founded();
    let us = RegionName::new("r1").unwrap();
    for (id, replaces) in [(11, None), (12, None), (21, Some(1)), (22, Some(11))] {
        let row = NodeRow { replaces: replaces.map(NodeId), ..row(id, 1) };
        catalog.apply(at(9, Change::RegisterNode(row))).unwrap();
    }
    let voters = [1, 11, 12].map(NodeId);
    let naming = |leader: Option<u32>| Standing { configs: vec![voters.into()], leader: leader.map(NodeId) };

    // Node 12 was the leader when the others died. It added node 21 as a learner and still sends it heartbeats.
    let restore = due(&catalog, &us, &[naming(None), naming(Some(12)), Standing::default()]).unwrap();
    assert_eq!(restore.voters, voters);
    assert_eq!(restore.lost, [NodeId(1), NodeId(11)]);

    let confirmed = [naming(Some(12)), naming(Some(12)), Standing::default()];
    assert_eq!(due(&catalog, &us, &confirmed), None, "a majority responds to node 12");
    let replaced = [naming(None), naming(Some(11)), Standing::default()];
    assert_eq!(due(&catalog, &us, &replaced), None, "node 11 is running and may have a majority");
}

#[test]
fn a_restore_is_due_once_no_set_of_voters_that_anyone_knows_of_has_a_majority_left() {
    let mut catalog = founded();
    let us = RegionName::new("r1").unwrap();
    let set = |ids: &[u32]| ids.iter().map(|id| NodeId(*id)).collect::<BTreeSet<_>>();
    let seen = |ids: &[u32]| Standing { configs: vec![set(ids)], leader: None };
    let nothing = Standing::default();
    let add = |catalog: &mut Catalog, id: u32, replaces: Option<u32>| {
        let row = NodeRow { replaces: replaces.map(NodeId), ..row(id, 1) };
        catalog.apply(at(9, Change::RegisterNode(row))).unwrap();
    };
    for id in [11, 12] {
        add(&mut catalog, id, None);
    }
    assert_eq!(due(&catalog, &us, &[seen(&[1, 11, 12])]), None);
    assert_eq!(due(&catalog, &us, &[]), None);
    add(&mut catalog, 21, Some(1));
    assert_eq!(
        due(&catalog, &us, &[seen(&[1, 11, 12])]),
        None,
        "two of three are left: placement sees to it"
    );
    assert_eq!(
        due(&catalog, &us, std::slice::from_ref(&nothing)),
        None,
        "11 and 12 took part, and are not lost"
    );
    add(&mut catalog, 22, Some(11));
    assert_eq!(catalog.remaining(&us), set(&[12, 21, 22]));
    let restore = due(&catalog, &us, &[seen(&[1, 11, 12]), nothing.clone(), nothing.clone()]).unwrap();
    assert_eq!(
        (&restore.lost[..], &restore.voters[..]),
        (&[NodeId(1), NodeId(11)][..], &[NodeId(1), NodeId(11), NodeId(12)][..])
    );
    // Node 12 was down while nodes 21 and 22 became voters, so its view is stale.
    let stale = [seen(&[1, 11, 12]), seen(&[12, 21, 22]), seen(&[12, 21, 22])];
    assert_eq!(due(&catalog, &us, &stale), None);
    let led = Standing { leader: Some(NodeId(11)), ..seen(&[1, 11, 12]) };
    assert_eq!(due(&catalog, &us, &[led]), None, "somebody leads: it is not lost");
    let joint = Standing { configs: vec![set(&[1, 11, 12]), set(&[1, 11, 12, 21, 22])], leader: None };
    assert_eq!(due(&catalog, &us, &[joint]).unwrap().voters, [NodeId(1), NodeId(11), NodeId(12)]);

    let asked = |strangers: &[u32]| -> Vec<u32> {
        catalog.may_hold(&restore, &set(strangers)).iter().map(|row| row.id.0).collect()
    };
    assert_eq!((asked(&[21, 22]), asked(&[22])), (vec![2, 12], vec![2, 12, 21]));
    catalog.apply(at(9, Change::RestoreRegion(restore.clone()))).unwrap();
    assert_eq!(due(&catalog, &us, &[seen(&[1, 11, 12])]), None, "done");

    // Two founders of the new incarnation are lost before they bootstrap it.
    assert_eq!(catalog.region_named(&us).unwrap().founders, [NodeId(12), NodeId(21), NodeId(22)]);
    add(&mut catalog, 31, Some(21));
    let unheard = [nothing.clone(), nothing.clone()];
    assert_eq!(due(&catalog, &us, &unheard), None, "two of three can found it");
    add(&mut catalog, 32, Some(22));
    let again = due(&catalog, &us, &unheard).unwrap();
    assert_eq!(again.voters, [NodeId(12), NodeId(21), NodeId(22)]);
}

#[test]
fn a_restore_is_due_where_a_shards_set_lost_its_majority_and_placement_did_not() {
    let mut catalog = founded();
    let us = RegionName::new("r1").unwrap();
    let set = |ids: &[u32]| ids.iter().map(|id| NodeId(*id)).collect::<BTreeSet<_>>();
    let add = |catalog: &mut Catalog, placement: &mut Placement, id: u32, replaces: Option<u32>| {
        let row = NodeRow { replaces: replaces.map(NodeId), ..row(id, 1) };
        let NodeRow { disk, peer_address, client_address, .. } = row.clone();
        catalog.apply(at(9, Change::RegisterNode(row))).unwrap();
        let join = Join { node: NodeId(id), disk, peer_address, client_address };
        match placement.founded() {
            Some(_) => placement.change(placement::Change::Join(join)).unwrap(),
            None => {
                let found =
                    Found { cluster: CLUSTER, region: RegionId(1), replication: 3, nodes: vec![join] };
                placement.change(placement::Change::Found(found)).unwrap();
            }
        }
    };
    let mut placement = Placement::default();
    for id in 11..=15 {
        add(&mut catalog, &mut placement, id, None);
    }
    let shard = |no: u16| ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(no) };
    // A mirrored shard can be fetched again, whichever replicas are lost.
    let of_another = ShardId { origin: Origin::first(RegionId(2)), no: ShardNo(0) };
    let members = [13, 14, 15].map(NodeId).to_vec();
    placement.change(placement::Change::Create { shard: of_another, members }).unwrap();
    for (no, members) in [(0, [11, 12, 13]), (1, [12, 13, 14])] {
        let members = members.map(NodeId).to_vec();
        placement.change(placement::Change::Create { shard: shard(no), members }).unwrap();
    }
    add(&mut catalog, &mut placement, 21, Some(11));
    assert_eq!(due_restore_of_shards(&catalog, &us, &placement, &set(&[11])), None, "placement empties it");
    let before = placement.clone();
    add(&mut catalog, &mut placement, 22, Some(12));
    assert_eq!(due_restore_of_shards(&catalog, &us, &placement, &set(&[11])), None, "node 12 is heard");
    let silent = set(&[11, 12, 15]);
    assert_eq!(due_restore_of_shards(&catalog, &us, &before, &silent), None, "node 22 is not there yet");
    let restore = due_restore_of_shards(&catalog, &us, &placement, &silent).unwrap();
    assert_eq!(restore.voters, [NodeId(11), NodeId(12), NodeId(13)]);
    assert_eq!(restore.lost, [NodeId(11), NodeId(12)], "node 15 may come back");
    let (mut others, mut copies) = (catalog.clone(), before);
    for id in [24, 25] {
        add(&mut others, &mut copies, id, Some(id - 10));
    }
    assert_eq!(
        due_restore_of_shards(&others, &us, &copies, &set(&[14, 15])),
        None,
        "only a copy lost its majority"
    );
    catalog.apply(at(9, Change::RestoreRegion(restore))).unwrap();
    assert_eq!(catalog.region_named(&us).unwrap().founders.len(), 6);
}

#[test]
fn where_nobody_is_left_who_decided_all_that_came_first_must_be_lost() {
    let mut catalog = founded();
    let us = RegionName::new("r1").unwrap();
    let row = NodeRow { replaces: Some(NodeId(1)), ..row(21, 1) };
    catalog.apply(at(9, Change::RegisterNode(row))).unwrap();
    let restore = due(&catalog, &us, &[Standing::default()]).unwrap();
    assert_eq!((restore.voters, restore.lost), (vec![NodeId(1)], vec![NodeId(1)]));
}
