//! Tests connection limits.

use std::sync::Arc;

use meridian_quota::{ConnectionLimiter, ConnectionPermit, node_connection_limit};
use proptest::prelude::*;

#[test]
fn holds_permit_until_close_or_lower_limit() {
    let limiter = Arc::new(ConnectionLimiter::default());
    limiter.set_limit(2);
    let mut connections: [Vec<ConnectionPermit>; 3] = Default::default();
    let admit_all = |connections: &mut [Vec<ConnectionPermit>; 3]| {
        connections.each_mut().map(|permits| limiter.ensure_permit(permits))
    };
    assert_eq!(admit_all(&mut connections), [true, true, false]);
    assert_eq!((admit_all(&mut connections), limiter.open_connections()), ([true, true, false], 2));
    limiter.set_limit(1);
    assert_eq!((admit_all(&mut connections), limiter.open_connections()), ([false, true, false], 1));
    connections[1].clear();
    assert_eq!((admit_all(&mut connections), limiter.open_connections()), ([true, false, false], 1));
}

#[test]
fn drops_permits_of_removed_limits() {
    let mut permits = Vec::new();
    for _ in 0..10 {
        let limiter = Arc::new(ConnectionLimiter::default());
        limiter.set_limit(1);
        assert!(limiter.ensure_permit(&mut permits));
    }
    assert_eq!(permits.len(), 1);
}

proptest! {
    #[test]
    fn nodes_retain_connections_up_to_limit(limit in 0..60u64, open in prop::collection::vec(0..30u64, 1..6)) {
        let total_connections: u64 = open.iter().sum();
        let node_limits: Vec<u64> = (0..open.len()).map(|index| node_connection_limit(limit, &open, index)).collect();
        let retained_connections: u64 = node_limits.iter().zip(&open).map(|(share, open)| *share.min(open)).sum();
        prop_assert_eq!(retained_connections, total_connections.min(limit));
        for (share, open) in node_limits.iter().zip(&open) {
            prop_assert_eq!(share.saturating_sub(*open), limit.saturating_sub(total_connections));
        }
    }
}
