//! Repairs corrupt (quarantined) frames by fetching them from an intact replica, preferably in this region.
//!
//! Frames that turn out to be intact on a second read are not fetched. Repairs use the link protocol, so any node that
//! holds the shard can serve its applied frames, even after leaving the replica set. Received frames are verified
//! against the chain hashes before and after them ([`meridian_shard::RepairVerifier`]); on a mismatch nothing is stored
//! and the next node is tried.
//!
//! Frames from another region count against that link's bandwidth limit. A pause does not stop a repair, which only
//! restores frames that this region already had.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_shard::{CheckpointRepair, DamagedRange, ReadError, RepairVerifier, ShardHost, VerifiedFrames};
use meridian_storage::{Frame, FrameKind};
use meridian_types::{NodeId, Seq, ShardId};
use meridian_wire::v1;
use v1::link_request::Request as Out;
use v1::link_response::Response as In;

use crate::hello::{NodeIdentity, PeerValidator};
use crate::links::Links;
use crate::policy::{BandwidthMeter, wire_bytes};
use crate::session::{Dialer, LinkSession, open_link_session};
use crate::sources::SourceNode;
use crate::split_frames;

/// Flow-control credit granted to the node that supplies the frames. That node may still send a single frame that is
/// larger.
const REPAIR_CREDIT_BYTES: u64 = 1024 * 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A source that sends nothing for this long is abandoned.
const SOURCE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum backoff after a repair pass in which no node supplied the damaged frames.
const MIN_REPAIR_BACKOFF: Duration = Duration::from_secs(1);
const MAX_REPAIR_BACKOFF: Duration = Duration::from_secs(60);

/// Returns the nodes to fetch a shard's frames from, in order of preference.
pub type RepairSources = Arc<dyn Fn(ShardId) -> Vec<SourceNode> + Send + Sync>;

/// The background task that repairs this node's quarantined frames.
pub struct FrameRepairer {
    shard_host: Arc<ShardHost>,
    identity: NodeIdentity,
    dialer: Arc<dyn Dialer>,
    peer_validator: PeerValidator,
    sources: RepairSources,
    links: Arc<Links>,
    /// Open sessions, reused during one repair pass.
    sessions: HashMap<NodeId, LinkSession>,
    /// Nodes that could not be reached in this pass.
    unreachable_nodes: HashSet<NodeId>,
}

impl FrameRepairer {
    /// Creates a repairer, which is idle until [`Self::run`] is called.
    pub fn new(
        shard_host: Arc<ShardHost>,
        identity: NodeIdentity,
        dialer: Arc<dyn Dialer>,
        peer_validator: PeerValidator,
        sources: RepairSources,
        links: Arc<Links>,
    ) -> Self {
        Self {
            shard_host,
            identity,
            dialer,
            peer_validator,
            sources,
            links,
            sessions: HashMap::new(),
            unreachable_nodes: HashSet::new(),
        }
    }

    /// Repairs frames as they are quarantined. Never returns.
    pub async fn run(mut self) {
        let quarantine = self.shard_host.reader().quarantine().clone();
        let mut backoff = MIN_REPAIR_BACKOFF;
        loop {
            let mut made_progress = false;
            for (shard, first_damaged_seq) in quarantine.first_damaged_seq_per_shard() {
                let (mut next_damaged_seq, mut remaining, mut reason) =
                    (Some(first_damaged_seq), 0, String::new());
                while let Some(seq) = next_damaged_seq {
                    let mut resume_seq = seq.next();
                    match self.repair(shard, seq, &mut resume_seq).await {
                        Ok(()) => made_progress = true,
                        Err(error) => (remaining, reason) = (remaining + 1, error),
                    }
                    next_damaged_seq = quarantine.first_damaged_seq_from(shard, resume_seq);
                }
                if remaining > 0 {
                    tracing::error!(%shard, remaining, reason, "failed to repair damaged frames; will retry");
                }
            }
            self.sessions.clear();
            self.unreachable_nodes.clear();
            if quarantine.first_damaged_seq_per_shard().is_empty() {
                backoff = MIN_REPAIR_BACKOFF;
                quarantine.wait_for_damage().await;
                continue;
            }
            backoff = if made_progress { MIN_REPAIR_BACKOFF } else { (2 * backoff).min(MAX_REPAIR_BACKOFF) };
            tokio::select! {
                () = tokio::time::sleep(backoff) => {}
                () = quarantine.wait_for_damage() => {}
            }
        }
    }

    /// Repairs the damaged range that contains `seq`. One call may repair only the first part of the range.
    /// Advances `resume_seq` past the range, so that a long range is tried only once per pass.
    async fn repair(&mut self, shard: ShardId, seq: Seq, resume_seq: &mut Seq) -> Result<(), String> {
        let reader = self.shard_host.reader();
        let range_lookup = tokio::task::spawn_blocking(move || {
            let range = reader.damaged_range(shard, seq)?;
            let is_intact = range.as_ref().is_some_and(|range| reader.unquarantine_range_if_intact(range));
            Ok::<_, ReadError>(range.map(|range| (range, is_intact)))
        });
        let range_lookup =
            range_lookup.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        let (range, is_intact) = range_lookup.ok_or_else(|| {
            format!("cannot check the log for damage: frame {seq} is not in the shard's index")
        })?;
        let (first, last) = (range.first_seq, range.last_seq);
        *resume_seq = last.next();
        if is_intact {
            tracing::debug!(%shard, %first, %last, "checked a part of the log that could not be verified at startup; no damage was found");
            return Ok(());
        }
        let mut reason = "there is no other copy".to_owned();
        for source in (self.sources)(shard) {
            if source.node == self.identity.node || self.unreachable_nodes.contains(&source.node) {
                continue;
            }
            match self.repair_from(&source, &range).await {
                Ok(repaired_frame_count) => {
                    tracing::warn!(%shard, %first, %last, repaired_frame_count, node = %source.node, region = %source.region, "repaired damaged frames");
                    return Ok(());
                }
                Err(failure) => {
                    self.sessions.remove(&source.node);
                    reason = format!("node {} of {}: {failure}", source.node, source.region);
                }
            }
        }
        Err(reason)
    }

    /// Returns the number of repaired frames.
    async fn repair_from(&mut self, source: &SourceNode, range: &DamagedRange) -> Result<u64, String> {
        let meter = self.links.bandwidth_meter(&source.region);
        if !range.has_checkpoint {
            let session = self.start_fetch(source, range, range.last_seq).await?;
            let verified = receive_and_verify_frames(session, meter.as_ref(), range).await?;
            session.send(Out::Stop(v1::StopShard { shard: Some(range.shard.into()) }));
            if let Some(verified) = verified {
                return self
                    .shard_host
                    .store_repaired_frames(verified)
                    .await
                    .map_err(|error| error.to_string());
            }
        }
        // A checkpoint can extend past the range, so this fetch has no end. It gets a session of its own, because it
        // leaves frames in flight.
        self.sessions.remove(&source.node);
        let mut repair = CheckpointRepair::new(self.shard_host.reader(), range.clone());
        let session = self.start_fetch(source, range, Seq(u64::MAX)).await?;
        let mut is_complete = false;
        while !is_complete {
            let frames = receive_frames(session, meter.as_ref(), range).await??;
            let push_frames = tokio::task::spawn_blocking(move || {
                for frame in frames {
                    if repair.push(frame).map_err(|error| error.to_string())? {
                        return Ok((repair, true));
                    }
                }
                Ok::<_, String>((repair, false))
            });
            (repair, is_complete) = push_frames.await.map_err(|error| error.to_string())??;
        }
        self.sessions.remove(&source.node);
        match self.shard_host.store_checkpoint_repair(repair).await.map_err(|error| error.to_string())? {
            0 => Err("the node no longer stores the requested frames".to_owned()),
            count => Ok(count),
        }
    }

    async fn start_fetch(
        &mut self,
        source: &SourceNode,
        range: &DamagedRange,
        through_seq: Seq,
    ) -> Result<&mut LinkSession, String> {
        let meter = self.links.bandwidth_meter(&source.region);
        if !self.sessions.contains_key(&source.node) {
            let dial = open_link_session(
                self.dialer.clone(),
                self.identity.clone(),
                self.peer_validator.clone(),
                source.clone(),
            );
            let dial_result = tokio::time::timeout(CONNECT_TIMEOUT, dial).await;
            let dial_result = dial_result.unwrap_or_else(|_| Err("timed out".to_owned()));
            let session = dial_result.inspect_err(|_| {
                self.unreachable_nodes.insert(source.node);
            })?;
            let bytes = meter
                .as_ref()
                .map_or(REPAIR_CREDIT_BYTES, |meter| meter.initial_credit_bytes(REPAIR_CREDIT_BYTES));
            session.send(Out::Credit(v1::LinkCredit { bytes }));
            self.sessions.insert(source.node, session);
        }
        let session = self.sessions.get_mut(&source.node).ok_or("its connection was lost")?;
        session.send(Out::Fetch(v1::FetchShard {
            shard: Some(range.shard.into()),
            from_seq: range.first_seq.0,
            chain_before: range.previous_chain_hash.0.to_vec().into(),
            through_seq: through_seq.0,
            ..Default::default()
        }));
        Ok(session)
    }
}

/// Returns `None` if the source may have replaced some of the frames with a checkpoint. A source refuses the fetch if
/// that checkpoint extends past the range.
async fn receive_and_verify_frames(
    session: &mut LinkSession,
    meter: Option<&BandwidthMeter>,
    range: &DamagedRange,
) -> Result<Option<VerifiedFrames>, String> {
    let mut verifier = RepairVerifier::new(range.clone());
    let mut expected_seq = range.first_seq;
    while let Ok(frames) = receive_frames(session, meter, range).await? {
        for frame in frames {
            // Skip frames that were still in flight from an earlier fetch.
            let header = frame.header;
            if header.shard_id() != range.shard || !(header.seq..=header.last_seq()).contains(&expected_seq) {
                continue;
            }
            if header.kind == FrameKind::Checkpoint {
                return Ok(None);
            }
            expected_seq = expected_seq.next();
            if verifier.push(frame).map_err(|error| error.to_string())? {
                return verifier.finish().map(Some).map_err(|error| error.to_string());
            }
        }
    }
    Ok(None)
}

/// Returns the source's next frames. The inner error is the message with which the source refused the fetch.
async fn receive_frames(
    session: &mut LinkSession,
    meter: Option<&BandwidthMeter>,
    range: &DamagedRange,
) -> Result<Result<Vec<Frame>, String>, String> {
    loop {
        let message = tokio::time::timeout(SOURCE_RESPONSE_TIMEOUT, session.responses.message()).await;
        let message = message.map_err(|_| "the node did not respond in time")?;
        let message =
            message.map_err(|status| status.to_string())?.ok_or("the node closed the connection")?;
        match message.response {
            Some(In::Frames(message)) => {
                let received_bytes = message.frames.len() as u64;
                if let Some(meter) = meter {
                    meter.charge(wire_bytes(&message), false).await;
                }
                let frames =
                    split_frames(message.frames, message.count).map_err(|error| error.to_string())?;
                session.send(Out::Credit(v1::LinkCredit { bytes: received_bytes }));
                return Ok(Ok(frames));
            }
            Some(In::Refused(rejection)) if is_expected_shard(rejection.shard.as_ref(), range.shard) => {
                return Ok(Err(rejection.message));
            }
            Some(In::Mark(mark))
                if is_expected_shard(mark.shard.as_ref(), range.shard)
                    && mark.committed_seq < range.last_seq.0 =>
            {
                return Err(format!(
                    "the node does not have all the data needed for the repair: its replica of the shard \
                 ends at frame {}",
                    mark.committed_seq
                ));
            }
            _ => {}
        }
    }
}

fn is_expected_shard(shard: Option<&v1::ShardRef>, expected: ShardId) -> bool {
    shard.and_then(|shard| ShardId::try_from(shard).ok()) == Some(expected)
}
