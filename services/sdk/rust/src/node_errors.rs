//! Selects the most informative error to report when all attempts at a call have failed.

use meridian_wire::fault::CallFailure;

use crate::client::NodeIndex;

/// The latest error from each node, ordered from the oldest error to the newest.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeErrors(Vec<NodeError>);

#[derive(Clone, Debug)]
struct NodeError {
    node: NodeIndex,
    message: String,
    /// True if the node itself returned the error, so it is reachable but not ready.
    is_returned_by_node: bool,
}

impl NodeErrors {
    /// Records a failed attempt at `node`, if the failure is retryable.
    pub(crate) fn record_failure(&mut self, node: NodeIndex, fault: &CallFailure) {
        if let CallFailure::Retryable { description, reason, .. } = fault {
            self.insert(NodeError {
                node,
                message: description.clone(),
                is_returned_by_node: reason.is_some(),
            });
        }
    }

    /// Records a transient rejection by `node`.
    pub(crate) fn record_rejection(&mut self, node: NodeIndex, message: String) {
        self.insert(NodeError { node, message, is_returned_by_node: true });
    }

    fn insert(&mut self, error: NodeError) {
        self.0.retain(|existing| existing.node != error.node);
        self.0.push(error);
    }

    /// Forgets all errors after a success.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// Returns the latest error that a node returned, or else the latest connection error.
    pub(crate) fn most_informative_message(&self) -> Option<&str> {
        self.last_rejection().or_else(|| self.0.last().map(|error| error.message.as_str()))
    }

    /// Returns the latest error that a node returned.
    pub(crate) fn last_rejection(&self) -> Option<&str> {
        self.0.iter().rfind(|error| error.is_returned_by_node).map(|error| error.message.as_str())
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::fault::classify_status;
    use meridian_wire::{ApiError, Reason};

    use super::*;

    #[test]
    fn prefers_node_error_over_connection_error() {
        let (first_node, second_node) = (NodeIndex(0), NodeIndex(1));
        let mut errors = NodeErrors::default();
        assert_eq!(errors.most_informative_message(), None);
        errors.record_failure(first_node, &CallFailure::from_transport_failure("connection refused"));
        assert_eq!(
            (errors.most_informative_message(), errors.last_rejection()),
            (Some("connection refused"), None)
        );
        errors.record_failure(
            second_node,
            &classify_status(&ApiError::new(Reason::NotReady, "no majority").into()),
        );
        errors.record_failure(first_node, &CallFailure::from_transport_failure("connection refused"));
        assert_eq!(errors.most_informative_message(), Some("NOT_READY: no majority"));
        // The second node goes down.
        errors.record_failure(second_node, &CallFailure::from_transport_failure("connection reset"));
        assert_eq!(
            (errors.most_informative_message(), errors.last_rejection()),
            (Some("connection reset"), None)
        );
        errors.clear();
        assert_eq!(errors.most_informative_message(), None);
    }
}
