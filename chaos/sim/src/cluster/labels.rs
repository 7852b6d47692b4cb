//! Names the replica roles, inputs and effects that the simulation counts in its coverage report.

use meridian_driver as driver;
use meridian_metadata::placement::PlacementChange;
use meridian_mirror::{ConnectionsInput, FeedInput, FetchRejectReason, LinkEffect, LinkInput};
use meridian_shard::{FenceResponse, ReplicaEffect, ReplicaInput, ReplicaMessage, ShardKind};

use meridian_storage::{DamageKind, VolumeDamage};

use crate::host::ShardHost;

/// Coverage label for an input to a placement driver whose node has lost Raft leadership without noticing.
pub const DEPOSED_DRIVER_INPUT_LABEL: &str = "deposed driver takes something";

/// Returns the label of a replica's role.
pub fn role_label(host: &ShardHost) -> &'static str {
    let replica = &host.replica;
    match (host.kind, replica.leader_epoch().is_some(), replica.followed_leader().is_some()) {
        (ShardKind::Origin, true, _) if replica.accepts_writes() => "leader",
        (ShardKind::Origin, true, _) => "leader, not ready,",
        (ShardKind::Origin, false, true) => "follower",
        (ShardKind::Origin, false, false) => "idle",
        (ShardKind::Mirror, true, _) => "copy's leader",
        (ShardKind::Mirror, false, true) => "copy's follower",
        (ShardKind::Mirror, false, false) => "idle copy",
    }
}

pub fn replica_input_label(input: &ReplicaInput) -> &'static str {
    match input {
        ReplicaInput::Fence { .. } => "Fence",
        ReplicaInput::PromiseSynced { .. } => "Promised",
        ReplicaInput::Elected(_) => "Elected",
        ReplicaInput::RemovedFromReplicaSet { .. } => "Removed",
        ReplicaInput::ReconnectedToLeader => "Connected",
        ReplicaInput::PeerMessage { message, .. } => self::message_label(message),
        ReplicaInput::Publish(_)
        | ReplicaInput::PublishInContext(..)
        | ReplicaInput::AcknowledgeIfDuplicate(_) => "Publish",
        ReplicaInput::StoreStateRows(_) => "Keep",
        ReplicaInput::ReadCommittedSeq { .. } => "Read",
        ReplicaInput::AppendMirrored { .. } => "Copy",
        ReplicaInput::Flushed { .. } => "what it has flushed",
        ReplicaInput::Applied(_) => "Applied",
        ReplicaInput::LatestEpoch { .. } => "Begun",
        ReplicaInput::DoubtCleared => "Sure",
        ReplicaInput::RecoveredAppliedSeq(_) => "WasApplied",
        ReplicaInput::CheckpointInstalled(_) => "Skipped",
    }
}

pub fn link_input_label(input: &ConnectionsInput) -> &'static str {
    match input {
        ConnectionsInput::Connected(_) => "link takes Connected",
        ConnectionsInput::Disconnected(_) => "link takes Lost",
        ConnectionsInput::MirrorChanged(..) => "link takes Copy",
        ConnectionsInput::Received(_, LinkInput::Frames { .. }) => "link takes Frames",
        ConnectionsInput::Received(_, LinkInput::PositionReported(..)) => "link takes Mark",
        ConnectionsInput::Received(_, LinkInput::CreditReturned(_)) => "link takes Withdrawn",
        ConnectionsInput::Received(_, LinkInput::Pong(_)) => "link takes Pong",
        ConnectionsInput::Rejected { reason, .. } => match reason {
            FetchRejectReason::SourceBehindMirror => "link takes Refused: behind",
            FetchRejectReason::UnknownShard => "link takes Refused: unknown shard",
            FetchRejectReason::ChainHashMismatch => "link takes Refused: chain differs",
            FetchRejectReason::OriginLogShorter => "link takes Refused: origin shorter",
            FetchRejectReason::SourceDamaged => "link takes Refused: damaged",
        },
        ConnectionsInput::Tick => "link takes Tick",
        ConnectionsInput::Received(..) | ConnectionsInput::CloseExtraConnection(_) => "link takes other",
    }
}

pub fn feed_input_label(input: &FeedInput) -> &'static str {
    match input {
        FeedInput::Fetch { source_position: None, .. } => "feed takes Fetch of what is not there",
        FeedInput::Fetch { .. } => "feed takes Fetch",
        FeedInput::CancelFetch(_) => "feed takes Stop",
        FeedInput::ReplicaRemoved(_) => "feed takes Left",
        FeedInput::CreditGranted(_) => "feed takes Credit",
        FeedInput::WithdrawCredit(_) => "feed takes Withdraw",
        FeedInput::PositionAdvanced(..) => "feed takes Advanced",
        FeedInput::ChainHashLookedUp { chain_hash: Ok(Some(_)), .. } => "feed takes LookedUp",
        FeedInput::ChainHashLookedUp { .. } => "feed takes LookedUp, not found",
        FeedInput::ReadCompleted { .. } => "feed takes Read",
        FeedInput::SendPositions { .. } => "feed takes TellMarks",
    }
}

pub fn driver_input_label(input: &driver::DriverInput) -> &'static str {
    match input {
        driver::DriverInput::Tick => "driver takes Tick",
        driver::DriverInput::Heartbeat(_) => "driver takes Heard",
        driver::DriverInput::ConnectionBroken { .. } => "driver takes Suspect",
        driver::DriverInput::FenceResponses { .. } => "driver takes Fenced",
        driver::DriverInput::PlacementChanged => "driver takes Changed",
        driver::DriverInput::ProposalFailed => "driver takes Refused",
        driver::DriverInput::DesiredShards(_) => "driver takes Wanted",
        driver::DriverInput::Load(_) => "driver takes Load",
        driver::DriverInput::BalancingBlocked(_) => "driver takes BalancingBlocked",
    }
}

pub fn message_label(message: &ReplicaMessage) -> &'static str {
    match message {
        ReplicaMessage::NewLeader { .. } => "Leads",
        ReplicaMessage::ProbeLogMatch { .. } => "Probe",
        ReplicaMessage::LogMismatch { .. } => "Mismatch",
        ReplicaMessage::LogMatch { .. } => "Match",
        ReplicaMessage::Frames { .. } => "Frames",
        ReplicaMessage::Committed { .. } => "Committed",
        ReplicaMessage::Flushed { .. } => "Flushed",
        ReplicaMessage::ConfirmLeadership { .. } => "Confirm",
        ReplicaMessage::LeadershipConfirmed { .. } => "Confirmed",
        ReplicaMessage::Fenced { .. } => "Fenced",
    }
}

pub fn damage_label(damage: &VolumeDamage) -> &'static str {
    match &damage.kind {
        DamageKind::DamagedFileHeader => "damage: a file's header",
        DamageKind::UnreadableRounds { .. } => "damage: rounds of which nothing is known",
        DamageKind::DamagedRound { has_unidentified_entries: true, .. } => "damage: a round in parts",
        DamageKind::DamagedRound { .. } => "damage: frames",
    }
}

pub fn link_request_label(request: &LinkEffect) -> &'static str {
    match request {
        LinkEffect::Fetch { .. } => "link: Fetch",
        LinkEffect::GrantCredit(_) => "link: Credit",
        LinkEffect::WithdrawCredit(_) => "link: Withdraw",
        LinkEffect::CancelFetch(_) => "link: Stop",
        LinkEffect::ReportDurable(..) => "link: Durable",
        LinkEffect::Ping => "link: Ping",
        LinkEffect::Append(..) | LinkEffect::Reconnect => "link: other",
    }
}

pub fn placement_change_label(change: &PlacementChange) -> &'static str {
    match change {
        PlacementChange::BeginEpoch { .. } => "change: Begin",
        PlacementChange::Elect { .. } => "change: Elect",
        PlacementChange::CreateShard { .. } => "change: Create",
        PlacementChange::SetLearner { node: Some(_), .. } => "change: Learner named",
        PlacementChange::SetLearner { node: None, .. } => "change: Learner dropped",
        PlacementChange::ChangeReplicaSet { .. } => "change: Change",
        PlacementChange::FinishReplicaSetChange { .. } => "change: Settle",
        PlacementChange::RestoreShard { .. } => "change: RestoreShard",
        PlacementChange::CancelReplicaMove { .. } => "change: CancelMove",
        PlacementChange::Balancing(_) => "change: Balancing",
        _ => "change: other",
    }
}

pub fn effect_label(effect: &ReplicaEffect) -> &'static str {
    match effect {
        ReplicaEffect::Append(_) => "effect: Append",
        ReplicaEffect::Truncate { .. } => "effect: Truncate",
        ReplicaEffect::WriteEpochPromise(_) => "effect: Promise",
        ReplicaEffect::WriteDoubtRecord { .. } => "effect: Doubt",
        ReplicaEffect::RespondToFence(FenceResponse::Promised { .. }) => "effect: Answer promised",
        ReplicaEffect::RespondToFence(FenceResponse::Rejected { .. }) => "effect: Answer refused",
        ReplicaEffect::Apply { .. } => "effect: Apply",
        ReplicaEffect::Send { .. } => "effect: Send",
        ReplicaEffect::StartFeeding { .. } => "effect: Feed",
        ReplicaEffect::StopFeeding => "effect: StopFeeding",
        ReplicaEffect::Ack { ack, .. } if ack.is_duplicate => "effect: Ack of a duplicate",
        ReplicaEffect::Ack { .. } => "effect: Ack",
        ReplicaEffect::Reject { .. } => "effect: Reject",
        ReplicaEffect::ReadConfirmed { .. } => "effect: Readable",
        ReplicaEffect::Fault(_) => "effect: Fault",
    }
}
