//! Stamps the requests of transactional producers, so that the coordinator can reject delayed ones
//! (docs/internals/transactions.md#delayed-requests).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use meridian_wire::v1::TransactionStamp;
use parking_lot::Mutex;

const MAX_TOKENS_PER_CONNECTION: usize = 256;

/// Numbers the requests of all connections of a node.
pub(crate) struct StampCounter {
    process_id: u64,
    next_sequence: AtomicU64,
}

impl Default for StampCounter {
    fn default() -> Self {
        Self { process_id: rand::random(), next_sequence: AtomicU64::new(0) }
    }
}

/// The source of a session's stamps.
pub(crate) enum Stamps {
    /// The tokens are by transactional id. Connections must not share them: only a request on the same connection is
    /// known to follow the response.
    Connection { counter: Arc<StampCounter>, tokens: Mutex<BTreeMap<String, u64>> },
    /// The client's own node has stamped the request.
    Forwarded(Option<TransactionStamp>),
}

impl Stamps {
    pub fn stamp(&self, transactional_id: &str) -> Option<TransactionStamp> {
        match self {
            Self::Connection { counter, tokens } => Some(TransactionStamp {
                process_id: counter.process_id,
                sequence: counter.next_sequence.fetch_add(1, Ordering::Relaxed),
                token: tokens.lock().get(transactional_id).copied().unwrap_or(0),
            }),
            Self::Forwarded(stamp) => *stamp,
        }
    }

    /// Keeps a token for the client's retry.
    pub fn store_token(&self, transactional_id: &str, token: u64) {
        if let Self::Connection { tokens, .. } = self
            && token != 0
        {
            let mut tokens = tokens.lock();
            if tokens.len() >= MAX_TOKENS_PER_CONNECTION {
                tokens.clear();
            }
            tokens.insert(transactional_id.to_owned(), token);
        }
    }
}
