//! Determines the migration phase, which says when clients can switch from Kafka.

use std::time::Duration;

/// The copy counts as caught up if it has everything that Kafka had this long ago. Under load it never has everything.
const NEAR: Duration = Duration::from_secs(10);
/// Topics without a new event for this long are assumed to have no active publisher.
const QUIET: Duration = Duration::from_secs(10);

/// The phase of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The copy is behind Kafka.
    Copying,
    /// The copy has caught up, and groups still read from Kafka.
    ReadersCanSwitch,
    /// No group reads from Kafka any more.
    PublishersCanSwitch,
    /// Kafka receives no more events, and all of them are copied.
    Drained,
}

/// The measurements that determine the phase.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts {
    /// The age of the newest state of Kafka that is fully copied, or `None` if the copy has never caught up.
    pub behind: Option<Duration>,
    /// The number of offsets not copied, including those of open transactions.
    pub lag: u64,
    /// The time since any partition last grew.
    pub quiet: Duration,
    /// Whether any group has members in Kafka, or has read past the copied events.
    pub has_readers: bool,
}

impl Facts {
    pub fn phase(&self) -> Phase {
        if self.behind.is_none_or(|behind| behind > NEAR) {
            Phase::Copying
        } else if self.has_readers {
            Phase::ReadersCanSwitch
        } else if self.lag > 0 || self.quiet < QUIET {
            Phase::PublishersCanSwitch
        } else {
            Phase::Drained
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_go_first_and_the_end_comes_only_when_nothing_is_left() {
        let done = Facts { behind: Some(Duration::ZERO), lag: 0, quiet: QUIET, has_readers: false };
        assert_eq!(done.phase(), Phase::Drained);
        assert_eq!(Facts { lag: 1, ..done }.phase(), Phase::PublishersCanSwitch, "a transaction is open");
        assert_eq!(Facts { quiet: QUIET / 2, ..done }.phase(), Phase::PublishersCanSwitch);
        assert_eq!(Facts { has_readers: true, lag: 900, ..done }.phase(), Phase::ReadersCanSwitch);
        for behind in [None, Some(NEAR * 2)] {
            assert_eq!(Facts { behind, ..done }.phase(), Phase::Copying);
        }
    }
}
