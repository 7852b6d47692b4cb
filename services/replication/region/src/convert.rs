//! Converts between peer messages on the wire and the types of the sans-IO cores.

use std::collections::{BTreeMap, BTreeSet};

use meridian_batch::{BatchView, Producer, Sequence};
use meridian_driver::{
    ElectionResult as DriverElection, FenceOutcome, FenceResponse, Heartbeat, LeaderReport,
};
use meridian_metadata::placement::ElectedLeader;
use meridian_mirror::{Demand, split_frames};
use meridian_shard::{Ack, Election, KeyPartitioning, LogPoint, Message, PublishRejection, ReplicaSet};
use meridian_shard::{Publish, RequestId};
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

fn missing_field(field: &str) -> DecodeError {
    DecodeError(format!("the peer message has no {field}"))
}

pub(crate) fn shard_from_wire(shard: Option<&v1::ShardRef>) -> Result<ShardId, DecodeError> {
    ShardId::try_from(shard.ok_or_else(|| missing_field("shard"))?)
        .map_err(|error| DecodeError(error.to_string()))
}

fn probe_to_wire(attempt: u32, point: LogPoint) -> v1::ReplicaProbe {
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
    let chain_hash: [u8; 16] = probe.chain[..].try_into().map_err(|_| missing_field("16-byte chain hash"))?;
    Ok(LogPoint { seq: Seq(probe.seq), epoch: LogEpoch(probe.log_epoch), chain_hash: ChainHash(chain_hash) })
}

/// Converts a replica's message. The result lacks the frames of [`Message::Frames`], which are passed to the bulk
/// stream separately so that they are not copied.
pub(crate) fn replica_message_to_wire(shard: ShardId, message: &Message) -> v1::Word {
    use replica_word::Word;
    let (epoch, payload) = match message {
        Message::Probe { epoch, attempt, point, in_doubt, is_known_to_match } => {
            let (in_doubt, is_known_to_match) = (*in_doubt, *is_known_to_match);
            (
                epoch,
                Word::Probe(v1::ReplicaProbe {
                    doubt: in_doubt,
                    applied: is_known_to_match,
                    ..probe_to_wire(*attempt, *point)
                }),
            )
        }
        Message::Mismatch { epoch, attempt, leader_point: local_point } => {
            (epoch, Word::Mismatch(probe_to_wire(*attempt, *local_point)))
        }
        Message::Match { epoch, attempt, point, end: end_seq } => {
            let end_seq = end_seq.map(|seq| seq.0);
            (epoch, Word::Match(v1::ReplicaProbe { end: end_seq, ..probe_to_wire(*attempt, *point) }))
        }
        Message::Frames { epoch, frames, committed } => {
            let frame_count = u32::try_from(frames.len()).unwrap_or(u32::MAX);
            let frames = bytes::Bytes::new();
            (epoch, Word::Frames(v1::ReplicaFrames { count: frame_count, frames, committed: committed.0 }))
        }
        Message::Committed { epoch, seq } => (epoch, Word::Committed(seq.0)),
        Message::Flushed { epoch, set, seq } => {
            (epoch, Word::Flushed(v1::ReplicaFlushed { set_version: set.0, seq: seq.0 }))
        }
        Message::Confirm { epoch, round } => (epoch, Word::Confirm(*round)),
        Message::Confirmed { epoch, round } => (epoch, Word::Confirmed(*round)),
        Message::Fenced { promised } => (promised, Word::Fenced(true)),
        Message::NewLeader { epoch } => (epoch, Word::Leads(true)),
    };
    let payload = v1::ReplicaWord { shard: Some(shard.into()), epoch: epoch.0, word: Some(payload) };
    v1::Word { word: Some(v1::word::Word::Replica(payload)) }
}

pub(crate) fn replica_message_from_wire(payload: v1::ReplicaWord) -> Result<(ShardId, Message), DecodeError> {
    use replica_word::Word;
    let shard = shard_from_wire(payload.shard.as_ref())?;
    let epoch = LeaderEpoch(payload.epoch);
    let message = match payload.word.ok_or_else(|| missing_field("content that this release supports"))? {
        Word::Probe(probe) => {
            let v1::ReplicaProbe { attempt, doubt: in_doubt, applied: is_known_to_match, .. } = probe;
            Message::Probe {
                epoch,
                attempt,
                point: log_point_from_wire(&probe)?,
                in_doubt,
                is_known_to_match,
            }
        }
        Word::Mismatch(probe) => {
            Message::Mismatch { epoch, attempt: probe.attempt, leader_point: log_point_from_wire(&probe)? }
        }
        Word::Match(probe) => Message::Match {
            epoch,
            attempt: probe.attempt,
            point: log_point_from_wire(&probe)?,
            end: probe.end.map(Seq),
        },
        Word::Frames(frames) => Message::Frames {
            epoch,
            committed: Seq(frames.committed),
            frames: split_frames(frames.frames, frames.count)
                .map_err(|error| DecodeError(error.to_string()))?,
        },
        Word::Committed(seq) => Message::Committed { epoch, seq: Seq(seq) },
        Word::Flushed(flushed) => {
            Message::Flushed { epoch, set: SetVersion(flushed.set_version), seq: Seq(flushed.seq) }
        }
        Word::Confirm(round) => Message::Confirm { epoch, round },
        Word::Confirmed(round) => Message::Confirmed { epoch, round },
        Word::Fenced(_) => Message::Fenced { promised: epoch },
        Word::Leads(_) => Message::NewLeader { epoch },
    };
    Ok((shard, message))
}

/// Encodes a heartbeat. `catalog_revision` counts the applied catalog changes, `up_to_date_regions` lists the regions
/// mirrored without a backlog, and `config` has the addresses that the node advertises.
pub(crate) fn heartbeat_to_wire(
    heartbeat: &Heartbeat,
    catalog_revision: u64,
    up_to_date_regions: BTreeSet<RegionName>,
    link_demands: BTreeMap<RegionName, Demand>,
    config: &RegionConfig,
) -> v1::NodeHeartbeat {
    let demand_to_wire = |(region, Demand { bytes_per_second, weight }): (RegionName, Demand)| {
        v1::LinkDemand { region: region.into(), bytes_per_second, weight }
    };
    let log_to_wire = |(shard, end): (&ShardId, &Seq)| v1::ShardLogEnd {
        shard: Some((*shard).into()),
        end: end.0,
        ..v1::ShardLogEnd::default()
    };
    v1::NodeHeartbeat {
        unplaced_logs: heartbeat.unplaced_logs.iter().map(log_to_wire).collect(),
        link_demands: link_demands.into_iter().map(demand_to_wire).collect(),
        kafka: config.kafka_address.clone().unwrap_or_default(),
        extra_listeners: config.extra_listeners.clone(),
        abreast: up_to_date_regions.into_iter().map(String::from).collect(),
        catalog: Some(catalog_revision),
        node: heartbeat.node.0,
        boot: heartbeat.boot.0,
        full: heartbeat.is_disk_full,
        leads: heartbeat
            .led_shards
            .iter()
            .map(|led_shard| v1::LedShard {
                shard: Some(led_shard.shard.into()),
                epoch: led_shard.epoch.0,
                settled: led_shard.committed_in_epoch,
                caught_up: led_shard.caught_up_learner.map(|node| node.0),
                durable: led_shard.durable_seq.0,
            })
            .collect(),
        ..v1::NodeHeartbeat::default()
    }
}

pub(crate) fn link_demands_from_wire(heartbeat: &v1::NodeHeartbeat) -> BTreeMap<RegionName, Demand> {
    let decode = |wire: &v1::LinkDemand| {
        let demand = Demand { bytes_per_second: wire.bytes_per_second, weight: wire.weight };
        Some((RegionName::new(wire.region.as_str()).ok()?, demand))
    };
    heartbeat.link_demands.iter().filter_map(decode).collect()
}

pub(crate) fn heartbeat_from_wire(heartbeat: &v1::NodeHeartbeat) -> Result<Heartbeat, DecodeError> {
    let decode_led_shard = |led_shard: &v1::LedShard| {
        Ok(LeaderReport {
            shard: shard_from_wire(led_shard.shard.as_ref())?,
            epoch: LeaderEpoch(led_shard.epoch),
            committed_in_epoch: led_shard.settled,
            caught_up_learner: led_shard.caught_up.map(NodeId),
            durable_seq: Seq(led_shard.durable),
        })
    };
    let decode_log = |log: &v1::ShardLogEnd| shard_from_wire(log.shard.as_ref()).map(|id| (id, Seq(log.end)));
    Ok(Heartbeat {
        unplaced_logs: heartbeat.unplaced_logs.iter().map(decode_log).collect::<Result<_, _>>()?,
        node: NodeId(heartbeat.node),
        boot: Boot(heartbeat.boot),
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
            FenceOutcome::Promised { log_end, damaged_from_seq } => Outcome::Promised(v1::FencePromised {
                log_epoch: log_end.epoch.0,
                seq: log_end.seq.0,
                unsure_from: damaged_from_seq.map(|seq| seq.0),
            }),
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
            outcome: match response.outcome.as_ref().ok_or_else(|| missing_field("outcome"))? {
                Outcome::Promised(promised) => FenceOutcome::Promised {
                    log_end: LogEnd { epoch: LogEpoch(promised.log_epoch), seq: Seq(promised.seq) },
                    damaged_from_seq: promised.unsure_from.map(Seq),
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
        epoch: notice.elected.epoch.0,
        leader: notice.elected.node.0,
        boot: notice.elected.boot.0,
        set_version: notice.version.0,
        members: notice.members.iter().map(|node| node.0).collect(),
    });
    v1::TellElections { elections: elections.collect() }
}

pub(crate) fn elections_from_wire(
    notice: &v1::TellElections,
) -> Result<Vec<(ShardId, Election)>, DecodeError> {
    let decode_election = |notice: &v1::ToldElection| {
        let members = notice.members.iter().copied().map(NodeId).collect();
        let elected_leader = ElectedLeader {
            epoch: LeaderEpoch(notice.epoch),
            node: NodeId(notice.leader),
            boot: Boot(notice.boot),
        };
        Ok((
            shard_from_wire(notice.shard.as_ref())?,
            to_replica_election(elected_leader, SetVersion(notice.set_version), members),
        ))
    };
    notice.elections.iter().map(decode_election).collect()
}

/// Converts an election result from the placement state into the `Election` that a shard replica accepts.
pub(crate) fn to_replica_election(
    elected: ElectedLeader,
    version: SetVersion,
    members: Vec<NodeId>,
) -> Election {
    let ElectedLeader { epoch, node, boot } = elected;
    Election { epoch, leader: node, boot, replica_set: ReplicaSet { version, members } }
}

/// Encodes a batch that is forwarded to another node, without naming its shard.
pub fn publish_to_wire(id: u64, publish: Publish) -> v1::ForwardPublish {
    v1::ForwardPublish {
        id,
        tenant: publish.tenant.0,
        stream_id: publish.stream.0,
        partition: publish.partition.0,
        batch: publish.batch,
        choice: publish.partitioning.map(partitioning_to_wire),
        set_shard: None,
    }
}

/// Extracts what the shard needs from a batch that the forwarding node has already validated.
pub fn decode_publish(publish: v1::ForwardPublish) -> Option<Publish> {
    let batch_view = BatchView::new(&publish.batch).ok()?;
    let event_count = u32::try_from(batch_view.records_count()).ok()?;
    let producer = Sequence::new(batch_view.base_sequence()).filter(|_| batch_view.producer_id().is_some());
    let producer = producer.map(|sequence| Producer {
        id: batch_view.producer_id(),
        epoch: batch_view.producer_epoch(),
        sequence,
    });
    Some(Publish {
        request: RequestId(0),
        tenant: TenantId(publish.tenant),
        stream: StreamId(publish.stream_id),
        partition: Partition(publish.partition),
        event_count,
        producer,
        partitioning: publish.choice.map(partitioning_from_wire),
        batch: publish.batch,
    })
}

fn partitioning_to_wire(partitioning: KeyPartitioning) -> v1::PartitionChoice {
    let KeyPartitioning { assumed_partitions, current_partitions, may_continue_sequence } = partitioning;
    v1::PartitionChoice { among: assumed_partitions, of: current_partitions, goes_on: may_continue_sequence }
}

fn partitioning_from_wire(partitioning: v1::PartitionChoice) -> KeyPartitioning {
    let v1::PartitionChoice {
        among: assumed_partitions,
        of: current_partitions,
        goes_on: may_continue_sequence,
    } = partitioning;
    KeyPartitioning { assumed_partitions, current_partitions, may_continue_sequence }
}

/// Encodes the result of a forwarded publish. `None` means that the leader's node is stopping.
pub fn forward_result_to_wire(id: u64, response: Option<Result<Ack, PublishRejection>>) -> v1::ForwardAnswer {
    use v1::forward_answer::Answer;
    use v1::forward_reject::Code;
    let build_rejection = |code: Code, actual, expected| {
        Answer::Reject(v1::ForwardReject { code: code.into(), got: actual, expected })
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
        Some(Err(PublishRejection::ProducerFenced { received: actual, current })) => {
            build_rejection(Code::ProducerFenced, i32::from(actual.0), i32::from(current.0))
        }
        Some(Err(PublishRejection::ProducerExpired)) => build_rejection(Code::ProducerExpired, 0, 0),
        Some(Err(PublishRejection::OutOfSequence { received: actual, expected })) => {
            build_rejection(Code::OutOfSequence, actual, expected)
        }
        Some(Err(PublishRejection::PartitionsChanged { partitions, is_next_in_sequence })) => {
            build_rejection(Code::PartitionsChanged, i32::from(is_next_in_sequence), partitions as i32)
        }
        Some(Err(PublishRejection::Damaged)) => build_rejection(Code::Damaged, 0, 0),
        Some(Err(PublishRejection::Closed)) => build_rejection(Code::Closed, 0, 0),
        None => build_rejection(Code::Stopped, 0, 0),
    };
    v1::ForwardAnswer { id, answer: Some(response) }
}

/// The inverse of [`forward_result_to_wire`]. Returns `None` if the leader's node is stopping or the result is not
/// recognised.
pub fn forward_result_from_wire(response: v1::ForwardAnswer) -> Option<Result<Ack, PublishRejection>> {
    use v1::forward_answer::Answer;
    use v1::forward_reject::Code;
    let epoch = |value: i32| ProducerEpoch(i16::try_from(value).unwrap_or(i16::MAX));
    match response.answer? {
        Answer::Ack(ack) => Some(Ok(Ack {
            lane: Lane::try_from(ack.lane.as_ref()?).ok()?,
            base_offset: Offset(ack.base_offset),
            seq: Seq(ack.seq),
            hlc: Hlc(ack.hlc),
            is_duplicate: ack.duplicate,
        })),
        Answer::Reject(reject) => Some(Err(match reject.code() {
            Code::NotLeader => PublishRejection::NotLeader,
            Code::ProducerFenced => PublishRejection::ProducerFenced {
                received: epoch(reject.got),
                current: epoch(reject.expected),
            },
            Code::ProducerExpired => PublishRejection::ProducerExpired,
            Code::OutOfSequence => {
                PublishRejection::OutOfSequence { received: reject.got, expected: reject.expected }
            }
            Code::PartitionsChanged => PublishRejection::PartitionsChanged {
                partitions: reject.expected as u32,
                is_next_in_sequence: reject.got != 0,
            },
            Code::Damaged => PublishRejection::Damaged,
            Code::Closed => PublishRejection::Closed,
            Code::Stopped | Code::Unspecified => return None,
        })),
    }
}
