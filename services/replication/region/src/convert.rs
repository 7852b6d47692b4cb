//! Converts the messages between a region's nodes (replication, heartbeats and elections) to and from protobuf.

use std::collections::{BTreeMap, BTreeSet};

use meridian_batch::{BatchView, IdempotentProducer, ProducerSequence};
use meridian_driver::{
    ElectionResult as DriverElection, FenceOutcome, FenceResponse, Heartbeat, LeaderReport,
};
use meridian_metadata::placement::ElectedLeader;
use meridian_mirror::{BandwidthDemand, split_frames};
use meridian_shard::{BatchPosition, RequestId, ShardPublishRequest};
use meridian_shard::{
    KeyPartitioning, LogPoint, PublishAck, PublishRejection, ReplicaMessage, ReplicaSet, ShardElectionResult,
};
use meridian_storage::ChainHash;
use meridian_types::{
    Boot, Hlc, Lane, LeaderEpoch, LogEnd, LogEpoch, NodeId, Offset, ProducerEpoch, RegionName, Seq,
    SetVersion, ShardId,
};
use meridian_types::{Partition, StreamId, TenantId};
use meridian_wire::v1::{self, replica_word};

use crate::config::RegionConfig;

/// A peer message that is malformed or not supported by this build.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct DecodeError(pub String);

fn missing_field_error(field: &str) -> DecodeError {
    DecodeError(format!("the peer message has no {field}"))
}

pub(crate) fn shard_from_wire(shard: Option<&v1::ShardRef>) -> Result<ShardId, DecodeError> {
    ShardId::try_from(shard.ok_or_else(|| missing_field_error("shard"))?)
        .map_err(|error| DecodeError(error.to_string()))
}

fn log_probe_to_wire(attempt: u32, point: LogPoint) -> v1::ReplicaProbe {
    v1::ReplicaProbe {
        attempt,
        seq: point.seq.0,
        log_epoch: point.epoch.0,
        chain: bytes::Bytes::copy_from_slice(&point.chain_hash.0),
        end: None,
        doubt: false,
        applied: false,
    }
}

fn log_point_from_wire(probe: &v1::ReplicaProbe) -> Result<LogPoint, DecodeError> {
    let chain_hash: [u8; 16] =
        probe.chain[..].try_into().map_err(|_| missing_field_error("16-byte chain hash"))?;
    Ok(LogPoint { seq: Seq(probe.seq), epoch: LogEpoch(probe.log_epoch), chain_hash: ChainHash(chain_hash) })
}

/// Converts a replica's message. The result lacks the frames of [`ReplicaMessage::Frames`], which are passed to the bulk
/// stream separately so that they are not copied.
pub(crate) fn replica_message_to_wire(shard: ShardId, message: &ReplicaMessage) -> v1::Word {
    use replica_word::Word;
    let (epoch, payload) = match message {
        ReplicaMessage::ProbeLogMatch { epoch, probe_attempt, probed_point, in_doubt, is_known_to_match } => {
            let (in_doubt, is_known_to_match) = (*in_doubt, *is_known_to_match);
            (
                epoch,
                Word::Probe(v1::ReplicaProbe {
                    doubt: in_doubt,
                    applied: is_known_to_match,
                    ..log_probe_to_wire(*probe_attempt, *probed_point)
                }),
            )
        }
        ReplicaMessage::LogMismatch { epoch, probe_attempt, leader_point: local_point } => {
            (epoch, Word::Mismatch(log_probe_to_wire(*probe_attempt, *local_point)))
        }
        ReplicaMessage::LogMatch { epoch, probe_attempt, last_common_point, leader_end_seq: end_seq } => {
            let end_seq = end_seq.map(|seq| seq.0);
            (
                epoch,
                Word::Match(v1::ReplicaProbe {
                    end: end_seq,
                    ..log_probe_to_wire(*probe_attempt, *last_common_point)
                }),
            )
        }
        ReplicaMessage::Frames { epoch, frames, committed_seq } => {
            let frame_count = u32::try_from(frames.len()).unwrap_or(u32::MAX);
            let frames = bytes::Bytes::new();
            (
                epoch,
                Word::Frames(v1::ReplicaFrames { count: frame_count, frames, committed: committed_seq.0 }),
            )
        }
        ReplicaMessage::Committed { epoch, seq } => (epoch, Word::Committed(seq.0)),
        ReplicaMessage::Flushed { epoch, replica_set_version, seq } => {
            (epoch, Word::Flushed(v1::ReplicaFlushed { set_version: replica_set_version.0, seq: seq.0 }))
        }
        ReplicaMessage::ConfirmLeadership { epoch, confirmation_round } => {
            (epoch, Word::Confirm(*confirmation_round))
        }
        ReplicaMessage::LeadershipConfirmed { epoch, confirmation_round } => {
            (epoch, Word::Confirmed(*confirmation_round))
        }
        ReplicaMessage::Fenced { promised_epoch } => (promised_epoch, Word::Fenced(true)),
        ReplicaMessage::NewLeader { epoch } => (epoch, Word::Leads(true)),
    };
    let payload = v1::ReplicaWord { shard: Some(shard.into()), epoch: epoch.0, word: Some(payload) };
    v1::Word { word: Some(v1::word::Word::Replica(payload)) }
}

pub(crate) fn replica_message_from_wire(
    payload: v1::ReplicaWord,
) -> Result<(ShardId, ReplicaMessage), DecodeError> {
    use replica_word::Word;
    let shard = shard_from_wire(payload.shard.as_ref())?;
    let epoch = LeaderEpoch(payload.epoch);
    let message = match payload
        .word
        .ok_or_else(|| missing_field_error("content that this release supports"))?
    {
        Word::Probe(probe) => {
            let v1::ReplicaProbe { attempt, doubt: in_doubt, applied: is_known_to_match, .. } = probe;
            ReplicaMessage::ProbeLogMatch {
                epoch,
                probe_attempt: attempt,
                probed_point: log_point_from_wire(&probe)?,
                in_doubt,
                is_known_to_match,
            }
        }
        Word::Mismatch(probe) => ReplicaMessage::LogMismatch {
            epoch,
            probe_attempt: probe.attempt,
            leader_point: log_point_from_wire(&probe)?,
        },
        Word::Match(probe) => ReplicaMessage::LogMatch {
            epoch,
            probe_attempt: probe.attempt,
            last_common_point: log_point_from_wire(&probe)?,
            leader_end_seq: probe.end.map(Seq),
        },
        Word::Frames(frames) => ReplicaMessage::Frames {
            epoch,
            committed_seq: Seq(frames.committed),
            frames: split_frames(frames.frames, frames.count)
                .map_err(|error| DecodeError(error.to_string()))?,
        },
        Word::Committed(seq) => ReplicaMessage::Committed { epoch, seq: Seq(seq) },
        Word::Flushed(flushed) => ReplicaMessage::Flushed {
            epoch,
            replica_set_version: SetVersion(flushed.set_version),
            seq: Seq(flushed.seq),
        },
        Word::Confirm(round) => ReplicaMessage::ConfirmLeadership { epoch, confirmation_round: round },
        Word::Confirmed(round) => ReplicaMessage::LeadershipConfirmed { epoch, confirmation_round: round },
        Word::Fenced(_) => ReplicaMessage::Fenced { promised_epoch: epoch },
        Word::Leads(_) => ReplicaMessage::NewLeader { epoch },
    };
    Ok((shard, message))
}

/// Encodes a heartbeat. `catalog_revision` counts the applied catalog changes, `up_to_date_regions` lists the regions
/// mirrored without a backlog, and `config` has the addresses that the node advertises.
pub(crate) fn heartbeat_to_wire(
    heartbeat: &Heartbeat,
    catalog_revision: u64,
    up_to_date_regions: BTreeSet<RegionName>,
    link_demands: BTreeMap<RegionName, BandwidthDemand>,
    config: &RegionConfig,
) -> v1::NodeHeartbeat {
    let demand_to_wire = |(region, BandwidthDemand { bytes_per_second, priority_weight: weight }): (
        RegionName,
        BandwidthDemand,
    )| { v1::LinkDemand { region: region.into(), bytes_per_second, weight } };
    let log_to_wire = |(shard, end): (&ShardId, &Seq)| v1::ShardLogEnd {
        shard: Some((*shard).into()),
        end: end.0,
        ..v1::ShardLogEnd::default()
    };
    v1::NodeHeartbeat {
        unplaced_logs: heartbeat.unplaced_shard_end_seqs.iter().map(log_to_wire).collect(),
        link_demands: link_demands.into_iter().map(demand_to_wire).collect(),
        kafka: config.kafka_address.clone().unwrap_or_default(),
        extra_listeners: config.extra_listeners.clone(),
        abreast: up_to_date_regions.into_iter().map(String::from).collect(),
        catalog: Some(catalog_revision),
        node: heartbeat.node.0,
        boot: heartbeat.boot_number.0,
        full: heartbeat.is_disk_full,
        leads: heartbeat
            .led_shards
            .iter()
            .map(|led_shard| v1::LedShard {
                shard: Some(led_shard.shard.into()),
                epoch: led_shard.epoch.0,
                settled: led_shard.has_committed_in_epoch,
                caught_up: led_shard.caught_up_learner.map(|node| node.0),
                durable: led_shard.durable_seq.0,
            })
            .collect(),
        ..v1::NodeHeartbeat::default()
    }
}

pub(crate) fn link_demands_from_wire(heartbeat: &v1::NodeHeartbeat) -> BTreeMap<RegionName, BandwidthDemand> {
    let decode = |wire: &v1::LinkDemand| {
        let demand =
            BandwidthDemand { bytes_per_second: wire.bytes_per_second, priority_weight: wire.weight };
        Some((RegionName::new(wire.region.as_str()).ok()?, demand))
    };
    heartbeat.link_demands.iter().filter_map(decode).collect()
}

pub(crate) fn heartbeat_from_wire(heartbeat: &v1::NodeHeartbeat) -> Result<Heartbeat, DecodeError> {
    let decode_led_shard = |led_shard: &v1::LedShard| {
        Ok(LeaderReport {
            shard: shard_from_wire(led_shard.shard.as_ref())?,
            epoch: LeaderEpoch(led_shard.epoch),
            has_committed_in_epoch: led_shard.settled,
            caught_up_learner: led_shard.caught_up.map(NodeId),
            durable_seq: Seq(led_shard.durable),
        })
    };
    let decode_log = |log: &v1::ShardLogEnd| shard_from_wire(log.shard.as_ref()).map(|id| (id, Seq(log.end)));
    Ok(Heartbeat {
        unplaced_shard_end_seqs: heartbeat.unplaced_logs.iter().map(decode_log).collect::<Result<_, _>>()?,
        node: NodeId(heartbeat.node),
        boot_number: Boot(heartbeat.boot),
        is_disk_full: heartbeat.full,
        is_stopping: heartbeat.stop_phase() == v1::StopPhase::Stopping,
        led_shards: heartbeat.leads.iter().map(decode_led_shard).collect::<Result<_, _>>()?,
    })
}

pub(crate) fn fence_responses_to_wire(
    node: NodeId,
    boot_count: Boot,
    responses: &[FenceResponse],
) -> v1::NodeFenced {
    use v1::shard_fenced::Outcome;
    let responses = responses.iter().map(|response| v1::ShardFenced {
        shard: Some(response.shard.into()),
        epoch: response.epoch.0,
        outcome: Some(match response.outcome {
            FenceOutcome::Promised { log_end, damaged_from_seq, is_unsure, has_just_restarted } => {
                Outcome::Promised(v1::FencePromised {
                    log_epoch: log_end.epoch.0,
                    seq: log_end.seq.0,
                    unsure_from: damaged_from_seq.map(|seq| seq.0),
                    discarded_tail: is_unsure,
                    just_restarted: has_just_restarted,
                })
            }
            FenceOutcome::Rejected { promised_epoch } => Outcome::Refused(promised_epoch.0),
        }),
    });
    v1::NodeFenced { node: node.0, boot: boot_count.0, answers: responses.collect() }
}

pub(crate) fn fence_responses_from_wire(fenced: &v1::NodeFenced) -> Result<Vec<FenceResponse>, DecodeError> {
    use v1::shard_fenced::Outcome;
    let decode_response = |response: &v1::ShardFenced| {
        Ok(FenceResponse {
            shard: shard_from_wire(response.shard.as_ref())?,
            epoch: LeaderEpoch(response.epoch),
            outcome: match response.outcome.as_ref().ok_or_else(|| missing_field_error("outcome"))? {
                Outcome::Promised(promised) => FenceOutcome::Promised {
                    log_end: LogEnd { epoch: LogEpoch(promised.log_epoch), seq: Seq(promised.seq) },
                    damaged_from_seq: promised.unsure_from.map(Seq),
                    is_unsure: promised.discarded_tail,
                    has_just_restarted: promised.just_restarted,
                },
                Outcome::Refused(promised) => {
                    FenceOutcome::Rejected { promised_epoch: LeaderEpoch(*promised) }
                }
            },
        })
    };
    fenced.answers.iter().map(decode_response).collect()
}

pub(crate) fn elections_to_wire(elections: &[DriverElection]) -> v1::TellElections {
    let elections = elections.iter().map(|notice| v1::ToldElection {
        shard: Some(notice.shard.into()),
        epoch: notice.elected_leader.epoch.0,
        leader: notice.elected_leader.node.0,
        boot: notice.elected_leader.boot_number.0,
        set_version: notice.replica_set_version.0,
        members: notice.members.iter().map(|node| node.0).collect(),
    });
    v1::TellElections { elections: elections.collect() }
}

pub(crate) fn elections_from_wire(
    notice: &v1::TellElections,
) -> Result<Vec<(ShardId, ShardElectionResult)>, DecodeError> {
    let decode_election = |notice: &v1::ToldElection| {
        let members = notice.members.iter().copied().map(NodeId).collect();
        let elected_leader = ElectedLeader {
            epoch: LeaderEpoch(notice.epoch),
            node: NodeId(notice.leader),
            boot_number: Boot(notice.boot),
        };
        Ok((
            shard_from_wire(notice.shard.as_ref())?,
            to_replica_election(elected_leader, SetVersion(notice.set_version), members),
        ))
    };
    notice.elections.iter().map(decode_election).collect()
}

/// Converts an election result from the placement state into the `ShardElectionResult` that a shard replica accepts.
pub(crate) fn to_replica_election(
    elected: ElectedLeader,
    version: SetVersion,
    members: Vec<NodeId>,
) -> ShardElectionResult {
    let ElectedLeader { epoch, node, boot_number: boot } = elected;
    ShardElectionResult {
        epoch,
        leader: node,
        leader_boot_count: boot,
        replica_set: ReplicaSet { version, members },
    }
}

/// Encodes a batch that is forwarded to another node. Leaves `set_shard` unset.
pub fn publish_to_wire(id: u64, publish: ShardPublishRequest) -> v1::ForwardPublish {
    v1::ForwardPublish {
        id,
        tenant: publish.tenant.0,
        stream_id: publish.stream.0,
        partition: publish.partition.0,
        batch: publish.batch,
        choice: publish.partitioning.map(partitioning_to_wire),
        set_shard: None,
        position: publish.position.map(|position| v1::ForwardPosition {
            previous_end: position.previous_end.0,
            offset: position.offset.0,
            original_hlc: position.original_hlc.map(|hlc| hlc.0),
        }),
    }
}

/// Extracts what the shard needs from a batch that the forwarding node has already validated.
pub fn publish_from_wire(publish: v1::ForwardPublish) -> Option<ShardPublishRequest> {
    let batch_view = BatchView::new(&publish.batch).ok()?;
    let event_count = u32::try_from(batch_view.records_count()).ok()?;
    let producer =
        ProducerSequence::new(batch_view.base_sequence()).filter(|_| batch_view.producer_id().is_some());
    let producer = producer.map(|base_sequence| IdempotentProducer {
        id: batch_view.producer_id(),
        epoch: batch_view.producer_epoch(),
        base_sequence,
    });
    Some(ShardPublishRequest {
        request_id: RequestId(0),
        tenant: TenantId(publish.tenant),
        stream: StreamId(publish.stream_id),
        partition: Partition(publish.partition),
        event_count,
        producer,
        partitioning: publish.choice.map(partitioning_from_wire),
        keys: None,
        position: publish.position.map(|position| BatchPosition {
            previous_end: Offset(position.previous_end),
            offset: Offset(position.offset),
            original_hlc: position.original_hlc.map(Hlc),
        }),
        batch: publish.batch,
    })
}

fn partitioning_to_wire(partitioning: KeyPartitioning) -> v1::PartitionChoice {
    let KeyPartitioning {
        assumed_partitions,
        current_partitions,
        may_continue_producer_sequence,
        probed_home_term,
    } = partitioning;
    v1::PartitionChoice {
        among: assumed_partitions,
        of: current_partitions,
        goes_on: may_continue_producer_sequence,
        probed_home_term: probed_home_term.into(),
    }
}

fn partitioning_from_wire(partitioning: v1::PartitionChoice) -> KeyPartitioning {
    let v1::PartitionChoice {
        among: assumed_partitions,
        of: current_partitions,
        goes_on: may_continue_producer_sequence,
        probed_home_term,
    } = partitioning;
    let probed_home_term = u16::try_from(probed_home_term).unwrap_or(0);
    KeyPartitioning {
        assumed_partitions,
        current_partitions,
        may_continue_producer_sequence,
        probed_home_term,
    }
}

/// Encodes the result of a forwarded publish. `None` means that the leader's node is stopping.
pub fn forward_result_to_wire(
    id: u64,
    response: Option<Result<PublishAck, PublishRejection>>,
) -> v1::ForwardAnswer {
    use v1::forward_answer::Answer;
    use v1::forward_reject::Code;
    let build_rejection = |code: Code, actual, expected| {
        Answer::Reject(v1::ForwardReject { code: code.into(), got: actual, expected, lane_end: 0 })
    };
    let response = match response {
        Some(Ok(ack)) => Answer::Ack(v1::ForwardAck {
            lane: Some(ack.lane.into()),
            base_offset: ack.base_offset.0,
            seq: ack.seq.0,
            hlc: ack.hlc.0,
            duplicate: ack.is_duplicate,
        }),
        Some(Err(PublishRejection::NotLeader)) => build_rejection(Code::NotLeader, 0, 0),
        Some(Err(PublishRejection::ProducerFenced { received_epoch: actual, current_epoch })) => {
            build_rejection(Code::ProducerFenced, i32::from(actual.0), i32::from(current_epoch.0))
        }
        Some(Err(PublishRejection::ProducerExpired)) => build_rejection(Code::ProducerExpired, 0, 0),
        Some(Err(PublishRejection::OutOfSequence { received_sequence: actual, expected_sequence })) => {
            build_rejection(Code::OutOfSequence, actual, expected_sequence)
        }
        Some(Err(PublishRejection::PartitionsChanged { partition_count, is_next_in_sequence })) => {
            build_rejection(Code::PartitionsChanged, i32::from(is_next_in_sequence), partition_count as i32)
        }
        Some(Err(PublishRejection::LogDamaged)) => build_rejection(Code::Damaged, 0, 0),
        Some(Err(PublishRejection::RegionLeaving)) => build_rejection(Code::Closed, 0, 0),
        Some(Err(PublishRejection::StreamRestoring)) => build_rejection(Code::StreamRestoring, 0, 0),
        Some(Err(PublishRejection::InvalidPosition)) => build_rejection(Code::InvalidPosition, 0, 0),
        Some(Err(PublishRejection::HlcInFuture)) => build_rejection(Code::HlcInFuture, 0, 0),
        Some(Err(PublishRejection::LaneEndMismatch { lane_end })) => Answer::Reject(v1::ForwardReject {
            code: Code::LaneEndMismatch.into(),
            lane_end: lane_end.0,
            ..Default::default()
        }),
        Some(Err(PublishRejection::Switching)) => build_rejection(Code::Switching, 0, 0),
        None => build_rejection(Code::Stopped, 0, 0),
    };
    v1::ForwardAnswer { id, answer: Some(response) }
}

/// The inverse of [`forward_result_to_wire`]. Returns `None` if the leader's node is stopping or the result is not
/// recognised.
pub fn forward_result_from_wire(response: v1::ForwardAnswer) -> Option<Result<PublishAck, PublishRejection>> {
    use v1::forward_answer::Answer;
    use v1::forward_reject::Code;
    let epoch = |value: i32| ProducerEpoch(i16::try_from(value).unwrap_or(i16::MAX));
    match response.answer? {
        Answer::Ack(ack) => Some(Ok(PublishAck {
            lane: Lane::try_from(ack.lane.as_ref()?).ok()?,
            base_offset: Offset(ack.base_offset),
            seq: Seq(ack.seq),
            hlc: Hlc(ack.hlc),
            is_duplicate: ack.duplicate,
        })),
        Answer::Reject(reject) => Some(Err(match reject.code() {
            Code::NotLeader => PublishRejection::NotLeader,
            Code::ProducerFenced => PublishRejection::ProducerFenced {
                received_epoch: epoch(reject.got),
                current_epoch: epoch(reject.expected),
            },
            Code::ProducerExpired => PublishRejection::ProducerExpired,
            Code::OutOfSequence => PublishRejection::OutOfSequence {
                received_sequence: reject.got,
                expected_sequence: reject.expected,
            },
            Code::PartitionsChanged => PublishRejection::PartitionsChanged {
                partition_count: reject.expected as u32,
                is_next_in_sequence: reject.got != 0,
            },
            Code::Damaged => PublishRejection::LogDamaged,
            Code::Closed => PublishRejection::RegionLeaving,
            Code::StreamRestoring => PublishRejection::StreamRestoring,
            Code::InvalidPosition => PublishRejection::InvalidPosition,
            Code::Switching => PublishRejection::Switching,
            Code::HlcInFuture => PublishRejection::HlcInFuture,
            Code::LaneEndMismatch => PublishRejection::LaneEndMismatch { lane_end: Offset(reject.lane_end) },
            Code::Stopped | Code::Unspecified => return None,
        })),
    }
}
