//! Determines the migration phase, which says when clients can switch from Kafka.

use std::time::Duration;

/// Maximum lag behind Kafka at which the import counts as caught up. Some lag is allowed, because new events keep
/// arriving under load.
const MAX_CAUGHT_UP_LAG: Duration = Duration::from_secs(10);
/// Topics without a new event for this long are assumed to have no active publisher.
const MIN_IDLE_WHEN_DRAINED: Duration = Duration::from_secs(10);

/// The phase of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportPhase {
    /// The import is still behind Kafka.
    Copying,
    /// The import has caught up, so consumer groups that still read from Kafka can switch.
    ReadersCanSwitch,
    /// No group reads from Kafka any more, so publishers can switch.
    PublishersCanSwitch,
    /// Kafka receives no more events, and all of them are copied.
    Drained,
}

/// The measurements that determine which `ImportPhase` an import has reached.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ImportPhaseInputs {
    /// How far the import is behind Kafka in time, or `None` if it has never caught up.
    pub time_lag: Option<Duration>,
    /// The number of offsets not copied, including those of open transactions.
    pub uncopied_offsets: u64,
    /// The time since any Kafka partition last received an event.
    pub time_since_last_event: Duration,
    /// Whether any consumer group still has members in Kafka, or has read further in Kafka than the import has copied.
    pub has_kafka_readers: bool,
}

impl ImportPhaseInputs {
    pub fn phase(&self) -> ImportPhase {
        if self.time_lag.is_none_or(|time_lag| time_lag > MAX_CAUGHT_UP_LAG) {
            ImportPhase::Copying
        } else if self.has_kafka_readers {
            ImportPhase::ReadersCanSwitch
        } else if self.uncopied_offsets > 0 || self.time_since_last_event < MIN_IDLE_WHEN_DRAINED {
            ImportPhase::PublishersCanSwitch
        } else {
            ImportPhase::Drained
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_switch_first_and_drained_requires_no_lag() {
        let drained_inputs = ImportPhaseInputs {
            time_lag: Some(Duration::ZERO),
            uncopied_offsets: 0,
            time_since_last_event: MIN_IDLE_WHEN_DRAINED,
            has_kafka_readers: false,
        };
        assert_eq!(drained_inputs.phase(), ImportPhase::Drained);
        assert_eq!(
            ImportPhaseInputs { uncopied_offsets: 1, ..drained_inputs }.phase(),
            ImportPhase::PublishersCanSwitch,
            "a transaction is open"
        );
        assert_eq!(
            ImportPhaseInputs { time_since_last_event: MIN_IDLE_WHEN_DRAINED / 2, ..drained_inputs }.phase(),
            ImportPhase::PublishersCanSwitch
        );
        assert_eq!(
            ImportPhaseInputs { has_kafka_readers: true, uncopied_offsets: 900, ..drained_inputs }.phase(),
            ImportPhase::ReadersCanSwitch
        );
        for time_lag in [None, Some(MAX_CAUGHT_UP_LAG * 2)] {
            assert_eq!(ImportPhaseInputs { time_lag, ..drained_inputs }.phase(), ImportPhase::Copying);
        }
    }
}
