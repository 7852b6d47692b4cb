//! Pools connections to the nodes that are queried for frames that a link's source has dropped.
//!
//! Nodes are dialled concurrently. Waiting for dead nodes one by one would take too long, because a link reconnects
//! after a few seconds without progress.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use meridian_types::NodeId;
use tokio::time::{Instant, timeout};

use crate::session::Session;
use crate::sources::Source;

const CONNECT_WITHIN: Duration = Duration::from_secs(3);
/// A pooled connection is closed after being unused for this long.
const IDLE_FOR: Duration = Duration::from_secs(5);
/// An unreachable node is not dialled again for this long, for any shard.
const SHUNNED_FOR: Duration = Duration::from_secs(60);

/// A pending attempt to open a session with a node.
pub(crate) type Opening = BoxFuture<'static, Result<Session, String>>;

/// Open sessions and recent failures of the nodes queried lately.
#[derive(Default)]
pub(crate) struct Contacts {
    /// Idle sessions and the time of their last use.
    sessions: HashMap<NodeId, (Session, Instant)>,
    /// Nodes that could not be reached or did not respond, and when that happened.
    shunned: HashMap<NodeId, Instant>,
}

impl Contacts {
    /// Takes the session to `source` out of the pool. If it must be dialled, `others` are dialled concurrently. Returns
    /// `None` if the node is unreachable or recently was.
    pub async fn take(
        &mut self,
        source: &Source,
        others: &[Source],
        open: impl Fn(&Source) -> Opening,
    ) -> Option<Session> {
        self.shunned.retain(|_, since| since.elapsed() < SHUNNED_FOR);
        self.sessions.retain(|_, (_, used)| used.elapsed() < IDLE_FOR);
        if !self.is_known(source) {
            let mut new: Vec<&Source> =
                others.iter().filter(|other| *other != source && !self.is_known(other)).collect();
            new.push(source);
            let dialled = new.into_iter().map(|source| {
                let opening = timeout(CONNECT_WITHIN, open(source));
                async move { (source.node, opening.await.ok().and_then(Result::ok)) }
            });
            for (node, session) in join_all(dialled).await {
                match session {
                    Some(session) => self.put_back(node, session),
                    None => self.shun(node),
                }
            }
        }
        self.sessions.remove(&source.node).map(|(session, _)| session)
    }

    fn is_known(&self, source: &Source) -> bool {
        self.sessions.contains_key(&source.node) || self.shunned.contains_key(&source.node)
    }

    /// Returns a session to the pool.
    pub fn put_back(&mut self, node: NodeId, session: Session) {
        self.sessions.insert(node, (session, Instant::now()));
    }

    /// Skips a node for [`UNREACHABLE_BACKOFF`].
    pub fn shun(&mut self, node: NodeId) {
        self.shunned.insert(node, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::FutureExt as _;
    use meridian_types::RegionName;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn any_number_of_dead_nodes_takes_as_long_as_one() {
        let source = |node| Source { region: RegionName::new("eu").unwrap(), node: NodeId(node) };
        let all: Vec<Source> = (0..9).map(source).collect();
        let dialled = Cell::new(0);
        let open = |_: &Source| {
            dialled.set(dialled.get() + 1);
            std::future::pending().boxed()
        };
        let (mut contacts, begun) = (Contacts::default(), Instant::now());
        for (at, source) in all.iter().enumerate() {
            assert!(contacts.take(source, &all[at..], open).await.is_none());
        }
        assert!(begun.elapsed() < 2 * CONNECT_WITHIN);
        assert_eq!(dialled.get(), 9);
        tokio::time::advance(SHUNNED_FOR).await;
        assert!(contacts.take(&all[0], &all[..2], open).await.is_none());
        assert_eq!(dialled.get(), 11, "they may be back");
    }
}
