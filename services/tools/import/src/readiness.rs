//! When one can switch. Pure.

use std::time::Duration;

/// A copy that has all which Kafka had so long ago has caught up: under load it never has everything.
const NEAR: Duration = Duration::from_secs(10);
/// Topics without a new event for so long have no publisher at work.
const QUIET: Duration = Duration::from_secs(10);

/// How far a move is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The copy is behind.
    Copying,
    /// It has caught up, and groups still read in Kafka.
    ReadersCanSwitch,
    /// No group does any more.
    PublishersCanSwitch,
    /// And nothing comes to Kafka any more, and all of it is here.
    Drained,
}

/// What is known now.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts {
    /// How long ago Kafka had no more than is copied now; none: that was before the import began.
    pub behind: Option<Duration>,
    /// Offsets that are not copied, those of open transactions too.
    pub lag: u64,
    /// For how long no partition has grown.
    pub quiet: Duration,
    /// A group has members in Kafka, or has read further there than is copied.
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
