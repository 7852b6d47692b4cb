//! Coverage labels for the branches of the cores: replica roles, inputs and effects.

use meridian_driver as driver;
use meridian_metadata::placement::PlacementChange;
use meridian_mirror::{ConnectionsInput, FeedInput, LinkEffect, LinkInput, RejectReason};
use meridian_shard::{Effect, FenceResponse, Input, Message, ShardKind};

use meridian_storage::{Damage, DamageKind};

use crate::host::ShardHost;

/// Coverage label for an input to a placement driver whose node has lost Raft leadership without noticing.
pub const DEPOSED_DRIVER_INPUT: &str = "deposed driver takes something";

/// Returns the label of a replica's role.
pub fn role_label(host: &ShardHost) -> &'static str {
    let replica = &host.replica;
    match (host.kind, replica.leader_epoch().is_some(), replica.followed_leader().is_some()) {
        (ShardKind::Origin, true, _) if replica.is_ready() => "leader",
        (ShardKind::Origin, true, _) => "leader, not ready,",
        (ShardKind::Origin, false, true) => "follower",
        (ShardKind::Origin, false, false) => "idle",
        (ShardKind::Mirror, true, _) => "copy's leader",
        (ShardKind::Mirror, false, true) => "copy's follower",
        (ShardKind::Mirror, false, false) => "idle copy",
    }
}

pub fn replica_input_label(input: &Input) -> &'static str {
    match input {
        Input::Fence { .. } => "Fence",
        Input::Promised { .. } => "Promised",
        Input::Elected(_) => "Elected",
        Input::Removed { .. } => "Removed",
        Input::Connected => "Connected",
        Input::PeerMessage { message, .. } => self::message_label(message),
        Input::Publish(_) | Input::PublishIfDuplicate(_) => "Publish",
        Input::StoreRows(_) => "Keep",
        Input::Read { .. } => "Read",
        Input::Mirror { .. } => "Copy",
        Input::Flushed { .. } => "what it has flushed",
        Input::Applied(_) => "Applied",
        Input::LatestEpoch { .. } => "Begun",
        Input::DoubtCleared => "Sure",
        Input::RecoveredAppliedMark(_) => "WasApplied",
        Input::SkippedDroppedRun(_) => "Skipped",
    }
}

pub fn connections_input_label(input: &ConnectionsInput) -> &'static str {
    match input {
        ConnectionsInput::Connected(_) => "link takes Connected",
        ConnectionsInput::Lost(_) => "link takes Lost",
        ConnectionsInput::MirrorChanged(..) => "link takes Copy",
        ConnectionsInput::Received(_, LinkInput::Frames { .. }) => "link takes Frames",
        ConnectionsInput::Received(_, LinkInput::Mark(..)) => "link takes Mark",
        ConnectionsInput::Received(_, LinkInput::Withdrawn(_)) => "link takes Withdrawn",
        ConnectionsInput::Received(_, LinkInput::Pong(_)) => "link takes Pong",
        ConnectionsInput::Rejected { reason, .. } => match reason {
            RejectReason::Behind => "link takes Refused: behind",
            RejectReason::UnknownShard => "link takes Refused: unknown shard",
            RejectReason::ChainDiffers => "link takes Refused: chain differs",
            RejectReason::OriginShorter => "link takes Refused: origin shorter",
            RejectReason::Damaged => "link takes Refused: damaged",
        },
        ConnectionsInput::Tick => "link takes Tick",
        ConnectionsInput::Received(..) | ConnectionsInput::Retire(_) => "link takes other",
    }
}

pub fn feed_input_label(input: &FeedInput) -> &'static str {
    match input {
        FeedInput::Fetch { mark: None, .. } => "feed takes Fetch of what is not there",
        FeedInput::Fetch { .. } => "feed takes Fetch",
        FeedInput::Stop(_) => "feed takes Stop",
        FeedInput::ReplicaRemoved(_) => "feed takes Left",
        FeedInput::Credit(_) => "feed takes Credit",
        FeedInput::Withdraw(_) => "feed takes Withdraw",
        FeedInput::Advanced(..) => "feed takes Advanced",
        FeedInput::LookedUp { chain_hash: Ok(Some(_)), .. } => "feed takes LookedUp",
        FeedInput::LookedUp { .. } => "feed takes LookedUp, not found",
        FeedInput::Read { .. } => "feed takes Read",
        FeedInput::SendMarks { .. } => "feed takes TellMarks",
    }
}

pub fn driver_input_label(input: &driver::Input) -> &'static str {
    match input {
        driver::Input::Tick => "driver takes Tick",
        driver::Input::Heartbeat(_) => "driver takes Heard",
        driver::Input::Suspect { .. } => "driver takes Suspect",
        driver::Input::Fenced { .. } => "driver takes Fenced",
        driver::Input::StateChanged => "driver takes Changed",
        driver::Input::ProposalFailed => "driver takes Refused",
        driver::Input::DesiredShards(_) => "driver takes Wanted",
    }
}

pub fn message_label(message: &Message) -> &'static str {
    match message {
        Message::NewLeader { .. } => "Leads",
        Message::Probe { .. } => "Probe",
        Message::Mismatch { .. } => "Mismatch",
        Message::Match { .. } => "Match",
        Message::Frames { .. } => "Frames",
        Message::Committed { .. } => "Committed",
        Message::Flushed { .. } => "Flushed",
        Message::Confirm { .. } => "Confirm",
        Message::Confirmed { .. } => "Confirmed",
        Message::Fenced { .. } => "Fenced",
    }
}

pub fn damage_label(damage: &Damage) -> &'static str {
    match &damage.kind {
        DamageKind::FileHeader => "damage: a file's header",
        DamageKind::Rounds { .. } => "damage: rounds of which nothing is known",
        DamageKind::Round { hidden: true, .. } => "damage: a round in parts",
        DamageKind::Round { .. } => "damage: frames",
    }
}

pub fn link_request_label(request: &LinkEffect) -> &'static str {
    match request {
        LinkEffect::Fetch { .. } => "link: Fetch",
        LinkEffect::Credit(_) => "link: Credit",
        LinkEffect::Withdraw(_) => "link: Withdraw",
        LinkEffect::Stop(_) => "link: Stop",
        LinkEffect::Durable(..) => "link: Durable",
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
        PlacementChange::FinishSetChange { .. } => "change: Settle",
        PlacementChange::CancelMove { .. } => "change: CancelMove",
        _ => "change: other",
    }
}

pub fn effect_label(effect: &Effect) -> &'static str {
    match effect {
        Effect::Append(_) => "effect: Append",
        Effect::Truncate { .. } => "effect: Truncate",
        Effect::Promise(_) => "effect: Promise",
        Effect::WriteDoubt { .. } => "effect: Doubt",
        Effect::RespondToFence(FenceResponse::Promised { .. }) => "effect: Answer promised",
        Effect::RespondToFence(FenceResponse::Rejected { .. }) => "effect: Answer refused",
        Effect::Apply { .. } => "effect: Apply",
        Effect::Send { .. } => "effect: Send",
        Effect::StartFeeding { .. } => "effect: Feed",
        Effect::StopFeeding => "effect: StopFeeding",
        Effect::Ack { ack, .. } if ack.is_duplicate => "effect: Ack of a duplicate",
        Effect::Ack { .. } => "effect: Ack",
        Effect::Reject { .. } => "effect: Reject",
        Effect::ReadConfirmed { .. } => "effect: Readable",
        Effect::Fault(_) => "effect: Fault",
    }
}
