//! Tracks the errors of failed attempts, and selects the most informative one to report.

use crate::client::NodeIndex;
use crate::fault::Fault;

/// The latest error of each node, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Troubles(Vec<Trouble>);

#[derive(Clone, Debug)]
struct Trouble {
    node: NodeIndex,
    text: String,
    /// True if the node itself returned the error, so it is reachable but not ready.
    is_told: bool,
}

impl Troubles {
    /// Records a failed attempt at `node`, if the failure is retryable.
    pub(crate) fn note(&mut self, node: NodeIndex, fault: &Fault) {
        if let Fault::Retry { text, reason, .. } = fault {
            self.put(Trouble { node, text: text.clone(), is_told: reason.is_some() });
        }
    }

    /// Records a transient rejection by `node`.
    pub(crate) fn refused(&mut self, node: NodeIndex, text: String) {
        self.put(Trouble { node, text, is_told: true });
    }

    fn put(&mut self, trouble: Trouble) {
        self.0.retain(|known| known.node != trouble.node);
        self.0.push(trouble);
    }

    /// Forgets all errors after a success.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// Returns the latest error that a node returned, or else the latest connection error.
    pub(crate) fn text(&self) -> Option<&str> {
        self.told().or_else(|| self.0.last().map(|trouble| trouble.text.as_str()))
    }

    /// Returns the latest error that a node returned.
    pub(crate) fn told(&self) -> Option<&str> {
        self.0.iter().rfind(|trouble| trouble.is_told).map(|trouble| trouble.text.as_str())
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::{ApiError, Reason};

    use super::*;
    use crate::fault::of_status;

    #[test]
    fn what_a_node_says_counts_more_than_an_address_where_nobody_answers() {
        let (one, other) = (NodeIndex(0), NodeIndex(1));
        let mut troubles = Troubles::default();
        assert_eq!(troubles.text(), None);
        troubles.note(one, &Fault::broken("connection refused"));
        assert_eq!((troubles.text(), troubles.told()), (Some("connection refused"), None));
        troubles.note(other, &of_status(&ApiError::new(Reason::NotReady, "no majority").into()));
        troubles.note(one, &Fault::broken("connection refused"));
        assert_eq!(troubles.text(), Some("NOT_READY: no majority"));
        // The second node goes down.
        troubles.note(other, &Fault::broken("connection reset"));
        assert_eq!((troubles.text(), troubles.told()), (Some("connection reset"), None));
        troubles.clear();
        assert_eq!(troubles.text(), None);
    }
}
