//! Repairs quarantined frames from an intact replica, preferring this region over others.
//!
//! Frames that turn out to be intact on a second read are not fetched. Repairs use the link protocol, so any node that
//! holds the shard can serve its applied frames, even after leaving the replica set. Received frames are verified
//! against the chain hashes on both sides ([`meridian_shard::Proof`]); on a mismatch nothing is stored and the next
//! node is tried.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_shard::{DamagedRange, Proof, Proven, ReadError, ShardHost};
use meridian_storage::FrameKind;
use meridian_types::{NodeId, Seq, ShardId};
use meridian_wire::v1;
use v1::link_request::Request as Out;
use v1::link_response::Response as In;

use crate::hello::{NodeIdentity, Vetting};
use crate::session::{Dialer, Session, open};
use crate::sources::Source;
use crate::split_frames;

/// Credit granted to the source. A single frame may exceed it.
const CREDIT_BYTES: u64 = 1024 * 1024;
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// A source that sends nothing for this long is abandoned.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// Bounds of the backoff after a pass in which no node could help.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Returns the nodes to fetch a shard's frames from, in order of preference.
pub type RepairSources = Arc<dyn Fn(ShardId) -> Vec<Source> + Send + Sync>;

/// The background task that repairs this node's quarantined frames.
pub struct Repairs {
    host: Arc<ShardHost>,
    me: NodeIdentity,
    dialer: Arc<dyn Dialer>,
    vetting: Vetting,
    sources: RepairSources,
    /// Open sessions, reused during one repair pass.
    sessions: HashMap<NodeId, Session>,
    /// Nodes that could not be reached in this pass.
    out_of_reach: HashSet<NodeId>,
}

impl Repairs {
    /// Creates a repairer, which is idle until [`Self::run`] is called.
    pub fn new(
        host: Arc<ShardHost>,
        me: NodeIdentity,
        dialer: Arc<dyn Dialer>,
        vetting: Vetting,
        sources: RepairSources,
    ) -> Self {
        Self { host, me, dialer, vetting, sources, sessions: HashMap::new(), out_of_reach: HashSet::new() }
    }

    /// Repairs frames as they are quarantined. Never returns.
    pub async fn run(mut self) {
        let quarantine = self.host.reader().quarantine().clone();
        let mut wait = RETRY_MIN;
        loop {
            let mut any = false;
            for (shard, first) in quarantine.first_of_each() {
                let (mut next, mut left, mut reason) = (Some(first), 0, String::new());
                while let Some(seq) = next {
                    let from = match self.repair(shard, seq).await {
                        Ok(after) => {
                            any = true;
                            after
                        }
                        Err(why) => {
                            left += 1;
                            reason = why;
                            seq.next()
                        }
                    };
                    next = quarantine.first_from(shard, from);
                }
                if left > 0 {
                    tracing::error!(%shard, left, reason, "failed to repair damaged frames; will retry");
                }
            }
            self.sessions.clear();
            self.out_of_reach.clear();
            if quarantine.first_of_each().is_empty() {
                wait = RETRY_MIN;
                quarantine.news().await;
                continue;
            }
            wait = if any { RETRY_MIN } else { (2 * wait).min(RETRY_MAX) };
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = quarantine.news() => {}
            }
        }
    }

    /// Repairs the damaged range containing `seq`, or its first part. Returns the seq after the repaired frames.
    async fn repair(&mut self, shard: ShardId, seq: Seq) -> Result<Seq, String> {
        let reader = self.host.reader();
        let read = tokio::task::spawn_blocking(move || {
            let range = reader.damaged_range(shard, seq)?;
            let is_whole = range.as_ref().is_some_and(|range| reader.reread(range));
            Ok::<_, ReadError>(range.map(|range| (range, is_whole)))
        });
        let read = read.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        let (range, is_whole) = read.ok_or_else(|| format!("frame {seq} is not in the index"))?;
        let (first, last) = (range.first, range.last);
        if is_whole {
            tracing::debug!(%shard, %first, %last, "frames that recovery could not verify are intact");
            return Ok(last.next());
        }
        let mut reason = "there is no other copy".to_owned();
        for source in (self.sources)(shard) {
            if source.node == self.me.node || self.out_of_reach.contains(&source.node) {
                continue;
            }
            match self.ask(&source, &range).await {
                Ok(proven) => {
                    let count = self.host.store_again(proven).await.map_err(|error| error.to_string())?;
                    tracing::warn!(%shard, %first, %last, count, node = %source.node, region = %source.region, "repaired damaged frames");
                    return Ok(Seq(first.0 + count));
                }
                Err(why) => {
                    self.sessions.remove(&source.node);
                    reason = format!("node {} of {}: {why}", source.node, source.region);
                }
            }
        }
        Err(reason)
    }

    async fn ask(&mut self, source: &Source, range: &DamagedRange) -> Result<Proven, String> {
        if !self.sessions.contains_key(&source.node) {
            let opened = open(self.dialer.clone(), self.me.clone(), self.vetting.clone(), source.clone());
            let opened = tokio::time::timeout(CONNECT_WITHIN, opened).await;
            let opened = opened.unwrap_or_else(|_| Err("timed out".to_owned()));
            let session = opened.inspect_err(|_| {
                self.out_of_reach.insert(source.node);
            })?;
            session.ask(Out::Credit(v1::LinkCredit { bytes: CREDIT_BYTES }));
            self.sessions.insert(source.node, session);
        }
        let session = self.sessions.get_mut(&source.node).ok_or("its connection was lost")?;
        session.ask(Out::Fetch(v1::FetchShard {
            shard: Some(range.shard.into()),
            from_seq: range.first.0,
            chain_before: range.before.0.to_vec().into(),
            through_seq: range.last.0,
        }));
        let proven = prove(session, range).await;
        session.ask(Out::Stop(v1::StopShard { shard: Some(range.shard.into()) }));
        proven
    }
}

async fn prove(session: &mut Session, range: &DamagedRange) -> Result<Proven, String> {
    let mut proof = Proof::of(range.clone());
    let mut next = range.first;
    loop {
        let message = tokio::time::timeout(ANSWER_WITHIN, session.responses.message()).await;
        let message = message.map_err(|_| "the node did not respond in time")?;
        let message =
            message.map_err(|status| status.to_string())?.ok_or("the node closed the connection")?;
        match message.response {
            Some(In::Frames(message)) => {
                let bytes = message.frames.len() as u64;
                let frames =
                    split_frames(message.frames, message.count).map_err(|error| error.to_string())?;
                session.ask(Out::Credit(v1::LinkCredit { bytes }));
                for frame in frames {
                    // Skip frames that were still in flight from an earlier fetch.
                    if frame.header.shard_id() != range.shard || frame.header.seq != next {
                        continue;
                    }
                    if frame.header.kind == FrameKind::Checkpoint {
                        return Err("the node no longer stores the requested frames".to_owned());
                    }
                    next = next.next();
                    if proof.take(frame).map_err(|error| error.to_string())? {
                        return proof.meet().map_err(|error| error.to_string());
                    }
                }
            }
            Some(In::Refused(refused)) if is_of(refused.shard.as_ref(), range.shard) => {
                return Err(refused.message);
            }
            Some(In::Mark(mark))
                if is_of(mark.shard.as_ref(), range.shard) && mark.committed_seq < range.last.0 =>
            {
                return Err(format!("its replica of the shard ends at frame {}", mark.committed_seq));
            }
            _ => {}
        }
    }
}

fn is_of(shard: Option<&v1::ShardRef>, wanted: ShardId) -> bool {
    shard.and_then(|shard| ShardId::try_from(shard).ok()) == Some(wanted)
}
