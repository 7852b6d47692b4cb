//! Checks the delivery times of the events in a client's batch.

use std::time::Duration;

use meridian_batch::{
    BatchLimits, DELIVER_AT_HEADER, DeliveryTimeError, delivery_delay, parse_delivery_time,
    validate_fix_and_decode_batch,
};
use meridian_metadata::catalog::{FeatureLevel, StreamRow};
use meridian_types::{Timestamp, format_exact_duration};
use meridian_wire::{ApiError, Reason};

use super::errors::batch_error_to_api;
use crate::gateway::Gateway;

/// A smaller number is a time in 1970, and so almost certainly a duration. 0 means at once.
const MIN_DELIVERY_TIME_MS: u64 = 365 * 24 * 60 * 60 * 1000;

/// Maximum number of events that an error lists, which keeps it within gRPC's size limit for trailers.
const MAX_EVENTS_LISTED_IN_ERROR: usize = 100;

/// The delivery times that a stream accepts at the moment.
pub(crate) struct DeliveryTimeLimits {
    now: Timestamp,
    /// The stream's retention in this region. `None` if unlimited.
    retention: Option<Duration>,
    /// Whether the work queues of all nodes honour delivery times.
    is_supported: bool,
}

impl DeliveryTimeLimits {
    pub(crate) fn of_stream(gateway: &Gateway, stream: &StreamRow) -> Self {
        let (catalog, region) = (gateway.catalog().state(), gateway.shard_host().local_origin().region);
        Self {
            now: gateway.clock().now(),
            retention: catalog.retention_policy(stream.id, region).max_age,
            is_supported: catalog.has_feature_level(FeatureLevel::V0_4),
        }
    }

    /// Checks the value of one event's header, and describes its fault.
    pub(crate) fn check(&self, value: &[u8]) -> Result<(), String> {
        let delay = delivery_delay(value, self.now).map_err(|error| error.to_string())?;
        if let Ok(Timestamp(number @ 1..MIN_DELIVERY_TIME_MS)) = parse_delivery_time(value) {
            return Err(DeliveryTimeError::WrongUnit { value: number, unit: "a duration" }.to_string());
        }
        match self.retention {
            _ if delay.is_zero() => Ok(()),
            _ if !self.is_supported => {
                Err("a delivery time requires feature level 14; upgrade all nodes, then run \
                 `meridian upgrade finalize`"
                    .to_owned())
            }
            Some(retention) if delay >= retention => Err(format!(
                "the delivery time is beyond the stream's retention of {}, so the event would be deleted first; \
                 choose an earlier time, or increase the retention",
                format_exact_duration(retention)
            )),
            _ => Ok(()),
        }
    }

    /// Checks all events of a valid batch.
    ///
    /// # Errors
    /// BAD_BATCH, with the metadata of a contract violation, by which clients fail only the events that it names.
    pub(crate) fn check_batch(&self, stream: &str, batch: bytes::Bytes) -> Result<(), ApiError> {
        let (_, records) = validate_fix_and_decode_batch(batch, &BatchLimits::FOR_STORED_BATCHES, true)
            .map_err(batch_error_to_api)?;
        let faults: Vec<(usize, String)> = records
            .borrowed_events([DELIVER_AT_HEADER])
            .enumerate()
            .filter_map(|(index, event)| Some((index, self.check(event.headers[0]?).err()?)))
            .take(MAX_EVENTS_LISTED_IN_ERROR)
            .collect();
        let Some((index, fault)) = faults.first() else { return Ok(()) };
        let indexes: Vec<String> = faults.iter().map(|(index, _)| index.to_string()).collect();
        Err(ApiError::new(
            Reason::BadBatch,
            format!("event {index} cannot be published to stream {stream}: {fault}"),
        )
        .with("event_index", index)
        .with("event_indexes", indexes.join(","))
        .with("part", "header")
        .with("path", DELIVER_AT_HEADER))
    }
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, Header};

    use super::*;

    const NOON: Timestamp = Timestamp(1_781_524_800_000);
    const ONE_HOUR: DeliveryTimeLimits =
        DeliveryTimeLimits { now: NOON, retention: Some(Duration::from_secs(3600)), is_supported: true };

    #[test]
    fn future_time_needs_the_feature_level_and_enough_retention() {
        assert_eq!(ONE_HOUR.check(b"2026-06-15T12:59:59Z"), Ok(()));
        assert!(ONE_HOUR.check(b"2026-06-15T13:00:00Z").unwrap_err().contains("retention of 1h"));
        assert!(ONE_HOUR.check(b"60000").unwrap_err().contains("looks like a duration"));
        let before_upgrade = DeliveryTimeLimits { is_supported: false, ..ONE_HOUR };
        assert_eq!(before_upgrade.check(b"2026-06-15T12:00:00Z"), Ok(()));
        assert!(before_upgrade.check(b"2026-06-15T12:00:01Z").unwrap_err().contains("feature level 14"));
    }

    #[test]
    fn error_names_the_refused_events() {
        let mut batch = BatchBuilder::new(Codec::Lz4);
        for value in [Some("0"), None, Some("1781524800"), Some("soon")] {
            let header = Header { key: DELIVER_AT_HEADER.into(), value: value.map(Into::into) };
            batch.push(&Event { headers: vec![header], ..Event::default() }).unwrap();
        }
        let error = ONE_HOUR.check_batch("jobs", batch.build().unwrap()).unwrap_err();
        assert_eq!((error.reason, error.metadata["event_indexes"].as_str()), (Reason::BadBatch, "2,3"));
        assert!(error.message.starts_with("event 2 ") && error.message.contains("like seconds"), "{error}");
    }
}
