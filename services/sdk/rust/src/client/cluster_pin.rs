//! Keeps a client on one cluster after a split brain, in which two separately bootstrapped clusters share a UUID but
//! store different events. The client remembers the bootstrap ID of the first node that responds, and requires that ID
//! from all nodes.

use std::sync::Arc;

use meridian_wire::{BOOTSTRAP_ID_KEY, are_conflicting_bootstrap_ids};
use parking_lot::Mutex;
use tonic::Status;
use tonic::codegen::http::{HeaderMap, HeaderValue};

/// The bootstrap ID that a client first received, which all its connections then require. The ID distinguishes clusters
/// that have the same UUID but were bootstrapped separately (split brain).
#[derive(Clone, Default)]
pub(crate) struct PinnedBootstrapId(Arc<Mutex<Option<HeaderValue>>>);

impl PinnedBootstrapId {
    /// Adds the pinned bootstrap ID to a request, so that a node rejects the request if its cluster was bootstrapped
    /// separately (split brain).
    pub(super) fn add_bootstrap_id_header(&self, request: &mut HeaderMap) {
        if let Some(bootstrap_id) = &*self.0.lock() {
            request.insert(BOOTSTRAP_ID_KEY, bootstrap_id.clone());
        }
    }

    /// Remembers (pins) the bootstrap ID from a response's headers. Fails if that ID and the pinned ID show a split
    /// brain. This can happen if the request was sent before any ID was pinned.
    pub(super) fn check_and_pin(&self, response: &HeaderMap) -> Result<(), Status> {
        let Some(received_id) = response.get(BOOTSTRAP_ID_KEY) else { return Ok(()) };
        let mut pinned_id = self.0.lock();
        if pinned_id.as_ref().is_some_and(|pinned_id| {
            are_conflicting_bootstrap_ids(pinned_id.as_bytes(), received_id.as_bytes())
        }) {
            return Err(Status::unavailable(
                "split brain: this node and the node contacted earlier belong to two clusters that were \
                 bootstrapped separately with the same UUID",
            ));
        }
        *pinned_id = Some(received_id.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_second_bootstrap_but_accepts_other_cluster() {
        let pin = PinnedBootstrapId::default();
        let simulate_response = |value: &'static str| {
            let (mut response, mut request) = (HeaderMap::new(), HeaderMap::new());
            response.insert(BOOTSTRAP_ID_KEY, HeaderValue::from_static(value));
            let is_accepted = pin.check_and_pin(&response).is_ok();
            pin.add_bootstrap_id_header(&mut request);
            (is_accepted, request[BOOTSTRAP_ID_KEY].to_str().unwrap().to_owned())
        };
        assert_eq!(simulate_response("a/1"), (true, "a/1".to_owned()));
        assert_eq!(simulate_response("a/2"), (false, "a/1".to_owned()));
        assert_eq!(simulate_response("a/1"), (true, "a/1".to_owned()));
        assert_eq!(simulate_response("b/2"), (true, "b/2".to_owned()));
        assert!(pin.check_and_pin(&HeaderMap::new()).is_ok(), "older nodes name no founding");
    }
}
