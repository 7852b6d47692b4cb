//! Pins a client to the cluster bootstrap that responded first. Two bootstraps share a UUID only after a split brain,
//! and events that one acknowledges are missing in the other.

use std::sync::Arc;

use meridian_wire::{FOUNDING_KEY, is_split_brain};
use parking_lot::Mutex;
use tonic::Status;
use tonic::codegen::http::{HeaderMap, HeaderValue};

/// The ID of the cluster bootstrap that a client uses, shared by all its connections.
#[derive(Clone, Default)]
pub(crate) struct Founding(Arc<Mutex<Option<HeaderValue>>>);

impl Founding {
    /// Adds the pinned ID to a request, so that a node of another bootstrap rejects it.
    pub(super) fn attach(&self, request: &mut HeaderMap) {
        if let Some(founding) = &*self.0.lock() {
            request.insert(FOUNDING_KEY, founding.clone());
        }
    }

    /// Pins the bootstrap ID of a response, or rejects a conflicting one, whose request was sent before any ID was
    /// pinned.
    pub(super) fn accept(&self, response: &HeaderMap) -> Result<(), Status> {
        let Some(theirs) = response.get(FOUNDING_KEY) else { return Ok(()) };
        let mut known = self.0.lock();
        if known.as_ref().is_some_and(|known| is_split_brain(known.as_bytes(), theirs.as_bytes())) {
            return Err(Status::unavailable(
                "split brain: the node belongs to a separately bootstrapped cluster with the same UUID",
            ));
        }
        *known = Some(theirs.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_founding_is_rejected_and_another_cluster_is_not() {
        let founding = Founding::default();
        let answer = |value: &'static str| {
            let (mut response, mut request) = (HeaderMap::new(), HeaderMap::new());
            response.insert(FOUNDING_KEY, HeaderValue::from_static(value));
            let is_accepted = founding.accept(&response).is_ok();
            founding.attach(&mut request);
            (is_accepted, request[FOUNDING_KEY].to_str().unwrap().to_owned())
        };
        assert_eq!(answer("a/1"), (true, "a/1".to_owned()));
        assert_eq!(answer("a/2"), (false, "a/1".to_owned()));
        assert_eq!(answer("a/1"), (true, "a/1".to_owned()));
        assert_eq!(answer("b/2"), (true, "b/2".to_owned()));
        assert!(founding.accept(&HeaderMap::new()).is_ok(), "older nodes name no founding");
    }
}
