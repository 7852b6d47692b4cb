//! Tests that the purge of group state keeps what the commit journal refers to.

use meridian_node::config::{ConfigDuration, NodeConfig};
use meridian_types::limits::PARTITIONS;
use meridian_types::{Cursor, Offset, Origin, Partition, RegionId, ShardId, StreamId};
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::{Message as _, v1};

use super::{Bank, Producer, Shard};
use crate::peer_reads::{read_client, valid_read_call};
use crate::support::*;

/// Without the tombstone, a new group of the same name would repeat the term of the journal's offsets, and a failover
/// would move it to them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purge_keeps_the_tombstone_of_a_group_in_the_journal() {
    simulate!();
    let purge_often = |config: &mut NodeConfig| {
        config.storage.dropped_leaves_within = ConfigDuration::from_millis(20_000);
    };
    let bank = Box::pin(Bank::start_with(&["us", "eu"], "us", 1, purge_often)).await;
    let (us, origin) = (bank.us(), Origin::first(RegionId(1)));
    let mut groups = GroupServiceClient::new(us.channel.clone());
    Producer::init(&bank, us, "processor").await.transfer(1).await;
    let (stream, group) = (Some(stream_ref(bank.requests)), bank.group.clone());
    let request = v1::GetGroupRequest { stream: stream.clone(), group: group.clone() };
    wait_until("the group has the transaction's offset", async || {
        groups.get_group(request.clone()).await.unwrap().into_inner().group.unwrap().committed_ms > 0
    })
    .await;
    groups.delete_group(v1::DeleteGroupRequest { stream, group: group.clone() }).await.unwrap();

    // A purge drops tombstones only if 1,000 rows of the shard are obsolete. Groups of the same name share a shard, and
    // have one row for each committed partition.
    let wide = StreamId(us.create_stream("wide", PARTITIONS).await.id);
    let stream = Some(stream_ref("wide"));
    let request =
        v1::CreateGroupRequest { stream: stream.clone(), group: group.clone(), ..Default::default() };
    groups.create_group(request).await.unwrap();
    let mut cursor = Cursor::start(wide);
    for partition in 0..PARTITIONS {
        cursor.set(origin, Partition(partition), Offset(1));
    }
    let request = v1::CommitRequest {
        stream: stream.clone(),
        group: group.clone(),
        holds: (0..PARTITIONS)
            .map(|partition| v1::HeldPartition { partition, ..Default::default() })
            .collect(),
        cursor: cursor.to_bytes().into(),
        ..Default::default()
    };
    assert!(groups.commit(request).await.unwrap().into_inner().lost.is_empty());
    groups.delete_group(v1::DeleteGroupRequest { stream, group }).await.unwrap();

    let request = v1::ReadKeptRequest {
        call: Some(valid_read_call(us).await),
        shards: vec![ShardId { origin, no: Shard::Group.number() }.into()],
        // The row kind of groups. Their keys end with the stream's id.
        prefix: vec![0_u8].into(),
        limit: 9,
        ..Default::default()
    };
    let (mut peer, mut rows) = (read_client(us), Vec::<v1::KeptRow>::new());
    wait_until("the purge drops the tombstone that is not in the journal", async || {
        rows = peer.read_kept(request.clone()).await.unwrap().into_inner().shards.remove(0).rows;
        !rows.iter().any(|row| row.key.ends_with(&wide.0.to_be_bytes()))
    })
    .await;
    assert_eq!(rows.len(), 1, "the tombstone of the group in the journal must remain");
    assert!(v1::StoredGroup::decode(&rows[0].value[..]).unwrap().deleted);
}
