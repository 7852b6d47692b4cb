//! Nodes that are asked for what a link's source has dropped.
//!
//! In: who is to be asked. Out: connections to those that answer. Must never wait for one dead node after the other: a link is given up that makes
//! no progress for a few seconds.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use meridian_types::NodeId;
use tokio::time::{Instant, timeout};

use crate::session::Session;
use crate::sources::Source;

const CONNECT_WITHIN: Duration = Duration::from_secs(3);
/// A connection is kept for so long after it was used.
const IDLE_FOR: Duration = Duration::from_secs(5);
/// A node that was not reached is not tried again for so long, for all shards.
const SHUNNED_FOR: Duration = Duration::from_secs(60);

/// What becomes of dialling a node.
pub(crate) type Opening = BoxFuture<'static, Result<Session, String>>;

/// Nodes that were asked lately.
#[derive(Default)]
pub(crate) struct Contacts {
    /// Connections, and when they were used last.
    sessions: HashMap<NodeId, (Session, Instant)>,
    /// Nodes that were not reached, or said nothing, and when.
    shunned: HashMap<NodeId, Instant>,
}

impl Contacts {
    /// Takes the connection to a node; none: it was not reached, now or lately. Where it has to be made, those to `others` are made beside it.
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

    /// Keeps a connection for the next time.
    pub fn put_back(&mut self, node: NodeId, session: Session) {
        self.sessions.insert(node, (session, Instant::now()));
    }

    /// Asks a node no more for a while.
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
