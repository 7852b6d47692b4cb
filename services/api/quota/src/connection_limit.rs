//! Enforces connection limits that a region's nodes share. A node admits connections up to the limit minus the other
//! nodes' connections. If the region exceeds the limit, through concurrent admissions or a lowered limit, each node
//! revokes the connection permits beyond its share.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

/// Returns the connection limit of the node at `node_index`. `open_counts` holds each node's connection count, in an
/// order that all nodes agree on.
pub fn node_connection_limit(region_limit: u64, open_counts: &[u64], node_index: usize) -> u64 {
    let local_count = open_counts.get(node_index).copied().unwrap_or(0);
    let total_connections =
        open_counts.iter().fold(0, |total_connections: u64, count| total_connections.saturating_add(*count));
    if total_connections <= region_limit {
        return region_limit - (total_connections - local_count);
    }
    let mut nodes: Vec<(u64, usize)> = open_counts.iter().copied().zip(0..).collect();
    nodes.sort_unstable();
    let mut remaining_connections = region_limit;
    for (served_nodes, (count, node)) in nodes.iter().enumerate() {
        let connection_share = (remaining_connections / (nodes.len() - served_nodes) as u64).min(*count);
        if *node == node_index {
            return connection_share;
        }
        remaining_connections -= connection_share;
    }
    0
}

/// Counts a node's connections against one limit.
#[derive(Debug, Default)]
pub struct ConnectionLimiter {
    open_connections: AtomicU64,
    max_connections: AtomicU64,
}

/// One connection's slot in a [`ConnectionLimiter`], released on drop.
#[derive(Debug)]
pub struct ConnectionPermit(Weak<ConnectionLimiter>);

impl ConnectionLimiter {
    /// Sets the number of connections that this node may have.
    pub fn set_limit(&self, limit: u64) {
        self.max_connections.store(limit, Relaxed);
    }

    /// Returns the number of permits in use.
    pub fn open_connections(&self) -> u64 {
        self.open_connections.load(Relaxed)
    }

    /// Adds a permit from this limiter to a connection's `permits`, unless the connection already holds one. Returns
    /// `false` if no permit is available, or if this call revokes the connection's permit because the node is over its
    /// connection limit.
    pub fn ensure_permit(self: &Arc<Self>, permits: &mut Vec<ConnectionPermit>) -> bool {
        let limit = self.max_connections.load(Relaxed);
        if let Some(index) = permits.iter().position(|permit| permit.0.as_ptr() == Arc::as_ptr(self)) {
            // A single atomic update ensures that no more permits are revoked than necessary.
            let is_revoked = self
                .open_connections
                .try_update(Relaxed, Relaxed, |open_count| (open_count > limit).then(|| open_count - 1));
            if is_revoked.is_ok() {
                permits.swap_remove(index).0 = Weak::new();
            }
            return is_revoked.is_err();
        }
        permits.retain(|permit| permit.0.strong_count() > 0);
        let is_acquired = self
            .open_connections
            .try_update(Relaxed, Relaxed, |open_count| (open_count < limit).then(|| open_count + 1));
        if is_acquired.is_ok() {
            permits.push(ConnectionPermit(Arc::downgrade(self)));
        }
        is_acquired.is_ok()
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        if let Some(limiter) = self.0.upgrade() {
            limiter.open_connections.fetch_sub(1, Relaxed);
        }
    }
}
