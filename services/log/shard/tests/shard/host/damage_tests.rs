//! Tests how a node's shards recover from disk damage, such as flipped bits and lost writes.

use super::{digest_of_lane, read_log, seeds};
use crate::node::{
    LOCAL_ORIGIN, MIRROR_SHARD, NodeProcess, STREAM, SimNode, build_publish, local_shard, origin_frames,
    partition_in_shard, runtime,
};
use meridian_shard::{PublishAck, PublishError, PublishRejection};
use meridian_storage::volume::volume_file_name;
use meridian_storage::{BLOCK_BYTES, FRAME_HEADER_BYTES, FrameLocation};
use meridian_types::{Lane, Offset, Seq, ShardId};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

/// A stopped node with two shards of twelve batches each. The batches were published alternately, each in its own write
/// round (one write and fsync).
struct DamageFixture {
    node: SimNode,
    acks: [Vec<PublishAck>; 2],
    locations: [Vec<FrameLocation>; 2],
    next_sequence: [i32; 2],
}

impl DamageFixture {
    const BATCHES_PER_SHARD: usize = 12;

    fn new(seed: u64, flush_index: bool) -> Self {
        let mut fixture = Self {
            node: SimNode::new(seed),
            acks: [Vec::new(), Vec::new()],
            locations: [Vec::new(), Vec::new()],
            next_sequence: [0, 0],
        };
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = fixture.node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            for _ in 0..Self::BATCHES_PER_SHARD {
                for shard_no in 0..2 {
                    let ack = fixture.publish(&process, shard_no).await.expect("an acknowledgement");
                    fixture.acks[shard_no].push(ack);
                    let location = wait_for_location(&process, local_shard(shard_no as u16), ack.seq).await;
                    fixture.locations[shard_no].push(location);
                }
            }
            if flush_index {
                process.host.flush_index().await;
            }
            process
        });
        drop(runtime);
        // Shut down cleanly, so that the volume records that its last write was synced. Otherwise damage to that write
        // would look like a torn write.
        fixture.shut_down(process);
        fixture
    }

    fn shut_down(&mut self, process: NodeProcess) {
        self.node.shut_down(process);
        self.node.disk.kill();
    }

    async fn publish(&mut self, process: &NodeProcess, shard_no: usize) -> Result<PublishAck, PublishError> {
        let partition = partition_in_shard(shard_no as u16);
        let shard = process.host.local_shard(STREAM, partition).expect("the local shard should be open");
        let ack = shard.publish(build_publish(partition, self.next_sequence[shard_no], 2, 50)).await?;
        self.next_sequence[shard_no] += 2;
        Ok(ack)
    }

    /// Restarts the node and passes the new process to `check`.
    fn reopen(mut self, check: impl AsyncFnOnce(&mut Self, &NodeProcess)) {
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = self.node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            check(&mut self, &process).await;
            process
        });
        drop(runtime);
        self.node.kill(process);
    }
}

async fn wait_for_location(process: &NodeProcess, shard: ShardId, seq: Seq) -> FrameLocation {
    let mut progress_rx = process.host.get(shard).expect("a shard").watch_progress();
    progress_rx.wait_for(|progress| progress.applied_seq >= seq).await.expect("a task");
    process.index.frame_location(shard, seq).expect("an index").expect("a place")
}

fn lane(shard_no: usize) -> Lane {
    Lane { stream: STREAM, partition: partition_in_shard(shard_no as u16), origin: LOCAL_ORIGIN }
}

#[test]
fn flipped_bit_is_never_served_and_blocks_shard_only_if_unapplied() {
    for seed in seeds(40) {
        let mut rng = Rng::seed_from_u64(seed);
        let is_index_flushed = rng.random_bool(0.5);
        let fixture = DamageFixture::new(seed, is_index_flushed);
        let damaged_shard = rng.random_range(0..2);
        let healthy_shard = 1 - damaged_shard;
        let damaged_batch_index = rng.random_range(0..DamageFixture::BATCHES_PER_SHARD - 1);
        let location = fixture.locations[damaged_shard][damaged_batch_index];
        let corrupted_byte_offset = rng.random_range(FRAME_HEADER_BYTES as u64..u64::from(location.len));
        assert!(fixture.node.disk.flip_bits(
            &volume_file_name(location.file_number),
            location.byte_offset + corrupted_byte_offset,
            1 << rng.random_range(0..8)
        ));

        fixture.reopen(async |fixture, process| {
            let shard = process.host.get(local_shard(damaged_shard as u16)).expect("a shard");
            let progress = shard.progress();
            assert_eq!(
                (progress.is_in_doubt, progress.accepts_writes),
                (!is_index_flushed, is_index_flushed),
                "seed {seed}"
            );
            assert_eq!(shard.damaged_and_repaired_counts(), (u64::from(is_index_flushed), 0), "seed {seed}");
            let response = fixture.publish(process, damaged_shard).await;
            if is_index_flushed {
                // The damaged frame was already applied, so the log end is known and appends continue.
                let last_acked_offset = fixture.acks[damaged_shard].last().expect("some").base_offset;
                assert_eq!(
                    response.expect("an acknowledgement").base_offset,
                    last_acked_offset.plus(2),
                    "seed {seed}"
                );
            } else {
                assert_eq!(
                    response,
                    Err(PublishError::Rejected(PublishRejection::LogDamaged)),
                    "seed {seed}"
                );
            }
            let ack =
                fixture.publish(process, healthy_shard).await.unwrap_or_else(|e| panic!("seed {seed}: {e}"));
            let last_acked_offset = fixture.acks[healthy_shard].last().expect("some");
            assert_eq!(
                ack.base_offset,
                last_acked_offset.base_offset.plus(2),
                "seed {seed}: the other shard continues"
            );

            let reader = process.host.reader();
            wait_for_location(process, local_shard(healthy_shard as u16), ack.seq).await;
            let digest = digest_of_lane(&reader, lane(healthy_shard)).expect("an index");
            let events = 2 * DamageFixture::BATCHES_PER_SHARD as u64 + 2;
            assert_eq!((digest.event_count, digest.first_damage), (events, None), "seed {seed}");

            let damaged_offset = fixture.acks[damaged_shard][damaged_batch_index].base_offset;
            let chain_hash = reader
                .chain_hash_at(
                    local_shard(damaged_shard as u16),
                    fixture.acks[damaged_shard][damaged_batch_index].seq,
                )
                .expect("the frame header should be intact");
            assert_eq!(
                chain_hash.is_some(),
                is_index_flushed,
                "seed {seed}: what follows it can be mirrored"
            );
            let digest = digest_of_lane(&reader, lane(damaged_shard)).expect("an index");
            let read_result = reader.lane_frames(lane(damaged_shard), damaged_offset, 1 << 20);
            if is_index_flushed {
                assert_eq!(
                    digest.first_damage.map(|(offset, _)| offset),
                    Some(damaged_offset),
                    "seed {seed}"
                );
                assert_eq!(
                    digest.event_count, damaged_offset.0,
                    "seed {seed}: the digest covers what is before"
                );
                assert!(read_result.is_err(), "seed {seed}: what is damaged is never served");
                if damaged_offset > Offset::ZERO {
                    let last_acked_offset = reader
                        .lane_frames(lane(damaged_shard), Offset::ZERO, 1 << 20)
                        .expect("the first")
                        .frames;
                    let events: u64 =
                        last_acked_offset.iter().map(|frame| u64::from(frame.header.event_count)).sum();
                    assert_eq!(events, damaged_offset.0, "seed {seed}: what is before it is");
                }
                let later_frames = reader
                    .lane_frames(lane(damaged_shard), damaged_offset.plus(2), 1)
                    .expect("the next")
                    .frames;
                assert_eq!(
                    later_frames[0].header.base_offset,
                    damaged_offset.plus(2),
                    "seed {seed}: and what is after it"
                );
            } else {
                // The index was empty after the restart, so recovery rebuilt it from the volume. Recovery may reapply
                // only the intact frames that the volume records as applied.
                assert!(
                    digest.event_count <= damaged_offset.0 && digest.first_damage.is_none(),
                    "seed {seed}: {}",
                    digest.event_count
                );
                assert!(read_result.expect("an index").frames.is_empty(), "seed {seed}");
            }
        });
    }
}

#[test]
fn shard_rejects_publish_after_losing_last_write() {
    for (seed, is_index_flushed) in [(1, false), (2, true), (3, false), (4, true)] {
        let fixture = DamageFixture::new(seed, is_index_flushed);
        // Zero the disk block with shard 0's last acknowledged frame. A later write of shard 1 stays intact.
        let location = *fixture.locations[0].last().expect("some");
        let block_start_offset = location.byte_offset - location.byte_offset % BLOCK_BYTES as u64;
        fixture.node.disk.zero_range(
            &volume_file_name(location.file_number),
            block_start_offset,
            BLOCK_BYTES as u64,
        );

        fixture.reopen(async |fixture, process| {
            assert!(process.recovery.has_unidentified_damage, "seed {seed}: {:?}", process.recovery.damage);
            let result = fixture.publish(process, 0).await;
            assert_eq!(
                result,
                Err(PublishError::Rejected(PublishRejection::LogDamaged)),
                "seed {seed}: its end is not known"
            );
            fixture.publish(process, 1).await.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        });
    }
}

#[test]
fn recheck_releases_only_intact_frames_from_quarantine() {
    for seed in 1..5 {
        let fixture = DamageFixture::new(seed, true);
        let damaged_batch_index = seed as usize * 2;
        let (damaged_seq, shard) = (fixture.acks[0][damaged_batch_index].seq, local_shard(0));
        let location = fixture.locations[0][damaged_batch_index];
        assert!(fixture.node.disk.flip_bits(
            &volume_file_name(location.file_number),
            location.byte_offset + FRAME_HEADER_BYTES as u64,
            1
        ));
        fixture.reopen(async |fixture, process| {
            let reader = process.host.reader();
            let last_seq = fixture.acks[0].last().expect("some").seq;
            // Quarantine the whole log, as recovery does when a damaged part of the volume could have contained a
            // truncation record.
            reader.quarantine().add(shard, Seq(1)..=last_seq);
            for seq in (1..=last_seq.0).map(Seq) {
                let range =
                    reader.damaged_range(shard, seq).expect("an index").expect("the frame should be applied");
                assert_eq!(
                    reader.unquarantine_range_if_intact(&range),
                    seq != damaged_seq,
                    "seed {seed}: frame {seq}"
                );
            }
            assert_eq!(
                reader.quarantine().first_damaged_seq_per_shard(),
                [(shard, damaged_seq)],
                "seed {seed}"
            );
            assert_eq!(
                reader.quarantine().damaged_and_repaired_counts(shard),
                (1, 0),
                "seed {seed}: nothing was stored again"
            );
        });
    }
}

#[test]
fn shards_stay_writable_after_losing_applied_write() {
    for seed in 1..5 {
        let mut fixture = DamageFixture::new(seed, true);
        let lost_location = *fixture.locations[0].last().expect("some");
        let tokio_runtime = runtime();
        let process = tokio_runtime.block_on(async {
            let process = fixture.node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            for shard_no in 0..2 {
                let ack = fixture.publish(&process, shard_no).await.expect("an acknowledgement");
                wait_for_location(&process, local_shard(shard_no as u16), ack.seq).await;
            }
            process.host.flush_index().await;
            process
        });
        drop(tokio_runtime);
        fixture.shut_down(process);
        // The zeroed write predates an epoch change, so it could have contained a truncation record. The shards stay
        // writable anyway, because all frames were applied.
        fixture.node.disk.zero_range(
            &volume_file_name(lost_location.file_number),
            lost_location.byte_offset - lost_location.byte_offset % BLOCK_BYTES as u64,
            BLOCK_BYTES as u64,
        );

        fixture.reopen(async |fixture, process| {
            assert!(process.recovery.has_unidentified_damage, "seed {seed}: {:?}", process.recovery.damage);
            for shard_no in 0..2 {
                fixture
                    .publish(process, shard_no)
                    .await
                    .unwrap_or_else(|e| panic!("seed {seed}: shard {shard_no}: {e}"));
            }
            let shard = process.host.get(local_shard(0)).expect("a shard");
            assert!(
                !shard.progress().is_in_doubt && shard.damaged_and_repaired_counts().0 > 0,
                "seed {seed}"
            );
        });
    }
}

#[test]
fn rejects_publishes_when_damage_hides_whole_shard() {
    let mut fixture = DamageFixture {
        node: SimNode::new(7),
        acks: [Vec::new(), Vec::new()],
        locations: [Vec::new(), Vec::new()],
        next_sequence: [0, 0],
    };
    let tokio_runtime = runtime();
    let process = tokio_runtime.block_on(async {
        let process = fixture.node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        fixture.publish(&process, 0).await.expect("an acknowledgement");
        loop {
            let ack = fixture.publish(&process, 1).await.expect("an acknowledgement");
            if wait_for_location(&process, local_shard(1), ack.seq).await.file_number > 1 {
                return process;
            }
        }
    });
    drop(tokio_runtime);
    fixture.shut_down(process);
    // Zero the first volume file, which has all data of shard 0. Recovery detects the loss because a second file
    // exists.
    fixture.node.disk.zero_range(&volume_file_name(1), BLOCK_BYTES as u64, u64::from(u32::MAX));

    fixture.reopen(async |fixture, process| {
        assert!(
            process.recovery.has_unidentified_damage
                && !process.recovery.shards.contains_key(&local_shard(0))
        );
        for shard_no in 0..2 {
            let result = fixture.publish(process, shard_no).await;
            assert_eq!(result, Err(PublishError::Rejected(PublishRejection::LogDamaged)), "shard {shard_no}");
        }
    });
}

#[test]
fn mirror_refetches_lost_log_end() {
    for zero_round in [true, false] {
        let mut node = SimNode::new(9);
        let frames = origin_frames(20);
        let tokio_runtime = runtime();
        let (process, location) = tokio_runtime.block_on(async {
            let process = node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            let mirror_shard = process.host.get_or_open(MIRROR_SHARD).expect("a copy");
            mirror_shard.watch_progress().wait_for(|progress| progress.accepts_writes).await.expect("a task");
            for part in [&frames[..6], &frames[6..7], &frames[7..9]] {
                assert!(
                    mirror_shard
                        .append_mirrored(
                            mirror_shard
                                .progress()
                                .leader_epoch
                                .expect("a ready shard should have a leader epoch"),
                            part.to_vec()
                        )
                        .await
                );
                let last_seq = part.last().expect("some").header.seq;
                mirror_shard
                    .watch_progress()
                    .wait_for(|progress| progress.applied_seq >= last_seq)
                    .await
                    .expect("a task");
            }
            let location =
                process.index.frame_location(MIRROR_SHARD, Seq(7)).expect("an index").expect("a place");
            (process, location)
        });
        drop(tokio_runtime);
        node.shut_down(process);
        node.disk.kill();
        if zero_round {
            let block_start_offset = location.byte_offset - location.byte_offset % BLOCK_BYTES as u64;
            node.disk.zero_range(
                &volume_file_name(location.file_number),
                block_start_offset,
                BLOCK_BYTES as u64,
            );
        } else {
            node.disk.flip_bits(
                &volume_file_name(location.file_number),
                location.byte_offset + FRAME_HEADER_BYTES as u64 + 7,
                1,
            );
        }

        let tokio_runtime = runtime();
        let process = tokio_runtime.block_on(async {
            let process = node.start().expect("the disk should work");
            assert!(
                process.recovery.has_unidentified_damage == zero_round && !process.recovery.damage.is_empty()
            );
            let mirror_shard = process.host.get(MIRROR_SHARD).expect("a copy");
            mirror_shard.watch_progress().wait_for(|progress| progress.accepts_writes).await.expect("a task");
            // The mirror must refetch from frame 7 in a new leader epoch, so that refetched frames are not confused
            // with the lost ones.
            assert!(mirror_shard.progress().appended_seq == Seq(6), "{:?}", mirror_shard.progress());
            assert!(
                !mirror_shard.progress().is_in_doubt
                    && mirror_shard.progress().leader_epoch > Some(meridian_types::LeaderEpoch(1))
            );
            assert!(
                mirror_shard
                    .append_mirrored(
                        mirror_shard
                            .progress()
                            .leader_epoch
                            .expect("a ready shard should have a leader epoch"),
                        frames[6..].to_vec()
                    )
                    .await
            );
            mirror_shard
                .watch_progress()
                .wait_for(|progress| progress.applied_seq == Seq(20))
                .await
                .expect("a task");
            assert!(read_log(&process.host.reader(), MIRROR_SHARD).expect("frames") == frames);
            process
        });
        drop(tokio_runtime);
        node.kill(process);
        node.disk.kill();

        let tokio_runtime = runtime();
        let process = tokio_runtime.block_on(async {
            let process = node.start().expect("the disk should work");
            let recovered_shard = &process.recovery.shards[&MIRROR_SHARD];
            assert!(
                recovered_shard.recorded_doubt_start_seq.is_none()
                    && recovered_shard.first_in_doubt_seq.is_none()
                    && recovered_shard.missing_seqs.is_empty(),
                "{recovered_shard:?}"
            );
            let mirror_shard = process.host.get(MIRROR_SHARD).expect("a copy");
            assert!(!mirror_shard.progress().is_in_doubt && mirror_shard.progress().appended_seq == Seq(20));
            process
        });
        drop(tokio_runtime);
        node.kill(process);
    }
}
