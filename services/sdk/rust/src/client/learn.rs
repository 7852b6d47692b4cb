//! Discovers the region's nodes and shard leaders, with one rate-limited refresh at a time.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_types::StreamId;
use meridian_wire::v1;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::nodes::NodeIndex;
use super::{Client, Inner, cluster};
use crate::fault;

const GAP: Duration = Duration::from_millis(100);
/// If a node has not responded after this long, the next one is queried as well.
const HEDGE: Duration = Duration::from_millis(250);
/// Total time allowed for one refresh.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for probing a discovered address.
const TRY_WITHIN: Duration = Duration::from_secs(2);

/// The state of topology refreshes.
#[derive(Default)]
pub(super) struct Learning {
    running: bool,
    asked: Option<Instant>,
    /// Counts refreshes. Each starts at a different node, because one that is cut off has stale information.
    rounds: usize,
}

/// Marks a refresh as finished when dropped, even if the runtime shuts down first.
struct Running(Arc<Inner>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.learning.lock().running = false;
        self.0.learned.send_modify(|version| *version += 1);
    }
}

/// Ends an address probe when dropped, even if the runtime shuts down first. The probe counts as failed unless it has
/// succeeded.
struct Tried(Arc<Inner>, NodeIndex);

impl Drop for Tried {
    fn drop(&mut self) {
        {
            let mut state = self.0.state.lock();
            if state.nodes.is_tried(self.1) {
                state.failed(self.1);
            }
        }
        self.0.learned.send_modify(|version| *version += 1);
    }
}

type Told = Result<(v1::GetTopologyResponse, Option<v1::ListShardsResponse>), Status>;

impl Client {
    /// Starts the initial discovery in the background. Returns true if this call started it.
    pub(crate) fn discover(&self) -> bool {
        let is_first = self.inner.options.discover && self.inner.learning.lock().rounds == 0;
        if is_first {
            self.refresh();
        }
        is_first
    }

    /// Refreshes the topology in the background, unless a refresh is running.
    pub(crate) fn refresh(&self) {
        if !self.inner.options.discover {
            return;
        }
        let (at, round) = {
            let mut learning = self.inner.learning.lock();
            if learning.running {
                return;
            }
            let now = Instant::now();
            let at = learning.asked.map_or(now, |asked| (asked + GAP).max(now));
            learning.running = true;
            learning.asked = Some(at);
            learning.rounds += 1;
            (at, learning.rounds - 1)
        };
        let running = Running(Arc::clone(&self.inner));
        let client = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep_until(at).await;
            if tokio::time::timeout(TIMEOUT, client.ask(round)).await.is_err() {
                tracing::debug!(endpoints = client.endpoints(), "failed to discover the shard leaders");
            }
            drop(running);
        });
    }

    /// Returns a receiver that is notified whenever a refresh or probe ends.
    pub(crate) fn learned(&self) -> watch::Receiver<u64> {
        self.inner.learned.subscribe()
    }

    /// Briefly waits for the first discovery and for the probes of the leaders' addresses, so that a stream's first
    /// batches go to the right nodes.
    pub(crate) async fn first_learned(&self, stream: StreamId, partitions: u32) {
        let mut learned = self.learned();
        self.discover();
        if !self.inner.options.discover {
            return;
        }
        // Continue after a timeout too, which only costs an extra hop.
        if *learned.borrow_and_update() == 0 {
            let _ = tokio::time::timeout(HEDGE, learned.changed()).await;
        }
        self.targets(stream, partitions);
        let is_trying = || self.inner.state.lock().nodes.is_trying();
        let tried = async { while is_trying() && learned.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(HEDGE, tried).await;
    }

    /// Checks in the background that a discovered address leads to its node. Behind a port mapping or load balancer it
    /// may not, and events must not wait for that.
    pub(super) fn try_address(&self, node: NodeIndex) {
        let (client, tried) = (self.clone(), Tried(Arc::clone(&self.inner), node));
        tokio::spawn(async move {
            let there = async {
                // Use a temporary connection, since most consumers need none to every node.
                let channel = client.dedicated(node);
                Ok::<_, Status>(cluster(channel).get_topology(v1::GetTopologyRequest {}).await?.into_inner())
            };
            let why = match tokio::time::timeout(TRY_WITHIN, there).await {
                Ok(Ok(topology)) if client.inner.state.lock().nodes.is_its(node, &topology) => {
                    client.worked(node);
                    return drop(tried);
                }
                Ok(Ok(topology)) => format!("the address belongs to node {}", topology.node),
                Ok(Err(status)) => fault::text_of(&status),
                Err(_) => "request timed out".to_owned(),
            };
            tracing::debug!(endpoint = client.endpoint_of(node), why, "ignoring an advertised address");
        });
    }

    async fn ask(&self, round: usize) {
        let mut left = self.inner.state.lock().nodes.candidates(Instant::now());
        let usable = {
            let state = self.inner.state.lock();
            left.iter().take_while(|node| state.nodes.is_usable(**node, Instant::now())).count()
        };
        left[..usable].rotate_left(round % usable.max(1));
        let mut left = left.into_iter();
        let mut asked: Vec<(NodeIndex, Instant)> = Vec::new();
        let mut answers = FuturesUnordered::new();
        loop {
            if let Some(node) = left.next() {
                asked.push((node, Instant::now()));
                answers.push(self.ask_one(node));
            }
            let answer = tokio::time::timeout(HEDGE, answers.next()).await;
            let Ok(answer) = answer else { continue };
            let Some((node, told)) = answer else { return };
            match told {
                Ok((topology, _)) if !self.inner.state.lock().nodes.is_its(node, &topology) => {
                    asked.retain(|(other, _)| *other != node);
                    self.failed(node);
                }
                Ok((topology, shards)) => {
                    let options = &self.inner.options;
                    self.inner.state.lock().learn(node, topology, shards.as_ref(), options);
                    asked.retain(|(other, at)| *other != node && at.elapsed() >= HEDGE);
                    // These nodes were queried earlier and have not responded.
                    asked.into_iter().for_each(|(silent, _)| self.failed(silent));
                    return;
                }
                Err(status) => {
                    tracing::debug!(endpoint = self.endpoint_of(node), %status, "the node did not report the shard leaders");
                    asked.retain(|(other, _)| *other != node);
                    self.failed(node);
                }
            }
        }
    }

    async fn ask_one(&self, node: NodeIndex) -> (NodeIndex, Told) {
        let (mut first, mut second) = (cluster(self.channel(node)), cluster(self.channel(node)));
        let (topology, shards) = futures::join!(
            first.get_topology(v1::GetTopologyRequest {}),
            second.list_shards(v1::ListShardsRequest::default())
        );
        let told = topology.and_then(|topology| {
            let shards = match shards {
                Ok(shards) => Some(shards.into_inner()),
                // An older node, which is the only one in its region.
                Err(status) if status.code() == Code::Unimplemented => None,
                Err(status) => return Err(status),
            };
            Ok((topology.into_inner(), shards))
        });
        (node, told)
    }
}
