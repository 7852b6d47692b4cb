//! Determines the migration phase, which says when clients can switch from Kafka.

use std::time::Duration;

/// Maximum lag behind Kafka at which the import counts as caught up. Some lag is allowed, because new events keep
/// arriving under load.
const MAX_LAG_TO_COUNT_AS_CAUGHT_UP: Duration = Duration::from_secs(10);
/// Topics without a new event for this long are assumed to have no active publisher.
const IDLE_TIME_TO_ASSUME_NO_PUBLISHERS: Duration = Duration::from_secs(10);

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
    pub uncopied_offset_count: u64,
    /// The time since any Kafka partition last received an event.
    pub time_since_last_event: Duration,
    /// Whether any consumer group still has members in Kafka, or has read further in Kafka than the import has copied.
    pub has_consumers_on_kafka: bool,
}

impl ImportPhaseInputs {
    pub fn phase(&self) -> ImportPhase {
        if self.time_lag.is_none_or(|time_lag| time_lag > MAX_LAG_TO_COUNT_AS_CAUGHT_UP) {
            ImportPhase::Copying
        } else if self.has_consumers_on_kafka {
            ImportPhase::ReadersCanSwitch
        } else if self.uncopied_offset_count > 0
            || self.time_since_last_event < IDLE_TIME_TO_ASSUME_NO_PUBLISHERS
        {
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
            uncopied_offset_count: 0,
            time_since_last_event: IDLE_TIME_TO_ASSUME_NO_PUBLISHERS,
            has_consumers_on_kafka: false,
        };
        assert_eq!(drained_inputs.phase(), ImportPhase::Drained);
        assert_eq!(
            ImportPhaseInputs { uncopied_offset_count: 1, ..drained_inputs }.phase(),
            ImportPhase::PublishersCanSwitch,
            "a transaction is open"
        );
        assert_eq!(
            ImportPhaseInputs {
                time_since_last_event: IDLE_TIME_TO_ASSUME_NO_PUBLISHERS / 2,
                ..drained_inputs
            }
            .phase(),
            ImportPhase::PublishersCanSwitch
        );
        assert_eq!(
            ImportPhaseInputs { has_consumers_on_kafka: true, uncopied_offset_count: 900, ..drained_inputs }
                .phase(),
            ImportPhase::ReadersCanSwitch
        );
        for time_lag in [None, Some(MAX_LAG_TO_COUNT_AS_CAUGHT_UP * 2)] {
            assert_eq!(ImportPhaseInputs { time_lag, ..drained_inputs }.phase(), ImportPhase::Copying);
        }
    }
}
