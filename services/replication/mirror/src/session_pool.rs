//! A connection pool for filling gaps: when a link's source has deleted frames, the mirror asks other nodes for them
//! over these connections.
//!
//! Nodes are dialled concurrently. Waiting for dead nodes one by one would take too long, because a link reconnects
//! after a few seconds without progress.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use meridian_types::NodeId;
use tokio::time::{Instant, timeout};

use crate::session::LinkSession;
use crate::sources::SourceNode;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A pooled connection is closed after being unused for this long.
const CONNECTION_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// An unreachable node is not dialled again for this long, for any shard.
const UNREACHABLE_NODE_BACKOFF: Duration = Duration::from_secs(60);

/// A pending attempt to open a session with a node.
pub(crate) type DialFuture = BoxFuture<'static, Result<LinkSession, String>>;

/// Keeps idle sessions to recently queried nodes for reuse, and remembers which nodes were recently unreachable.
#[derive(Default)]
pub(crate) struct SessionPool {
    /// Idle sessions and the time of their last use.
    sessions: HashMap<NodeId, (LinkSession, Instant)>,
    /// Nodes that could not be reached or did not respond, and when that happened.
    unreachable_since: HashMap<NodeId, Instant>,
}

impl SessionPool {
    /// Takes the session to `source` out of the pool. If there is none yet, dials `source` and, concurrently,
    /// `other_sources`. Returns `None` if `source` is unreachable or was recently found to be unreachable.
    pub async fn take_or_dial(
        &mut self,
        source: &SourceNode,
        other_sources: &[SourceNode],
        open_session: impl Fn(&SourceNode) -> DialFuture,
    ) -> Option<LinkSession> {
        self.unreachable_since.retain(|_, since| since.elapsed() < UNREACHABLE_NODE_BACKOFF);
        self.sessions.retain(|_, (_, last_used)| last_used.elapsed() < CONNECTION_IDLE_TIMEOUT);
        if !self.is_connected_or_unreachable(source) {
            let mut sources_to_dial: Vec<&SourceNode> = other_sources
                .iter()
                .filter(|other| *other != source && !self.is_connected_or_unreachable(other))
                .collect();
            sources_to_dial.push(source);
            let dial_futures = sources_to_dial.into_iter().map(|source| {
                let dial_future = timeout(CONNECT_TIMEOUT, open_session(source));
                async move { (source.node, dial_future.await.ok().and_then(Result::ok)) }
            });
            for (node, session) in join_all(dial_futures).await {
                match session {
                    Some(session) => self.put_back(node, session),
                    None => self.mark_unreachable(node),
                }
            }
        }
        self.sessions.remove(&source.node).map(|(session, _)| session)
    }

    fn is_connected_or_unreachable(&self, source: &SourceNode) -> bool {
        self.sessions.contains_key(&source.node) || self.unreachable_since.contains_key(&source.node)
    }

    /// Returns a session to the pool.
    pub fn put_back(&mut self, node: NodeId, session: LinkSession) {
        self.sessions.insert(node, (session, Instant::now()));
    }

    /// Skips a node for [`UNREACHABLE_NODE_BACKOFF`].
    pub fn mark_unreachable(&mut self, node: NodeId) {
        self.unreachable_since.insert(node, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::FutureExt as _;
    use meridian_types::RegionName;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn dials_dead_nodes_concurrently() {
        let new_source = |node| SourceNode { region: RegionName::new("eu").unwrap(), node: NodeId(node) };
        let sources: Vec<SourceNode> = (0..9).map(new_source).collect();
        let dial_count = Cell::new(0);
        let open_session = |_: &SourceNode| {
            dial_count.set(dial_count.get() + 1);
            std::future::pending().boxed()
        };
        let (mut pool, start) = (SessionPool::default(), Instant::now());
        for (index, source) in sources.iter().enumerate() {
            assert!(pool.take_or_dial(source, &sources[index..], open_session).await.is_none());
        }
        assert!(start.elapsed() < 2 * CONNECT_TIMEOUT);
        assert_eq!(dial_count.get(), 9);
        tokio::time::advance(UNREACHABLE_NODE_BACKOFF).await;
        assert!(pool.take_or_dial(&sources[0], &sources[..2], open_session).await.is_none());
        assert_eq!(dial_count.get(), 11, "they may be back");
    }
}
