//! Determines the migration phase, which says when clients can switch from Kafka.

use std::time::Duration;

/// Maximum lag behind Kafka at which the import counts as caught up. Some lag is allowed, because new events keep
/// arriving under load.
const MAX_CAUGHT_UP_LAG: Duration = Duration::from_secs(10);
/// Topics without a new event for this long are assumed to have no active publisher.
const DRAINED_IDLE_TIME: Duration = Duration::from_secs(10);

/// The phase of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The import is still behind Kafka.
    Copying,
    /// The import has caught up, so consumer groups that still read from Kafka can switch.
    ReadersCanSwitch,
    /// No group reads from Kafka any more, so publishers can switch.
    PublishersCanSwitch,
    /// Kafka receives no more events, and all of them are copied.
    Drained,
}

/// The measurements that determine the phase.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PhaseInputs {
    /// How far the import is behind Kafka in time, or `None` if it has never caught up.
    pub time_lag: Option<Duration>,
    /// The number of offsets not copied, including those of open transactions.
    pub uncopied_offsets: u64,
    /// The time since any Kafka partition last received an event.
    pub idle_for: Duration,
    /// Whether any group has members in Kafka, or has read past the copied events.
    pub has_kafka_readers: bool,
}

impl PhaseInputs {
    pub fn phase(&self) -> Phase {
        if self.time_lag.is_none_or(|time_lag| time_lag > MAX_CAUGHT_UP_LAG) {
            Phase::Copying
        } else if self.has_kafka_readers {
            Phase::ReadersCanSwitch
        } else if self.uncopied_offsets > 0 || self.idle_for < DRAINED_IDLE_TIME {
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
    fn readers_switch_first_and_drained_requires_no_lag() {
        let drained_inputs = PhaseInputs {
            time_lag: Some(Duration::ZERO),
            uncopied_offsets: 0,
            idle_for: DRAINED_IDLE_TIME,
            has_kafka_readers: false,
        };
        assert_eq!(drained_inputs.phase(), Phase::Drained);
        assert_eq!(
            PhaseInputs { uncopied_offsets: 1, ..drained_inputs }.phase(),
            Phase::PublishersCanSwitch,
            "a transaction is open"
        );
        assert_eq!(
            PhaseInputs { idle_for: DRAINED_IDLE_TIME / 2, ..drained_inputs }.phase(),
            Phase::PublishersCanSwitch
        );
        assert_eq!(
            PhaseInputs { has_kafka_readers: true, uncopied_offsets: 900, ..drained_inputs }.phase(),
            Phase::ReadersCanSwitch
        );
        for time_lag in [None, Some(MAX_CAUGHT_UP_LAG * 2)] {
            assert_eq!(PhaseInputs { time_lag, ..drained_inputs }.phase(), Phase::Copying);
        }
    }
}
