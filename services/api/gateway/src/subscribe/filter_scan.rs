//! Evaluates a filter on consecutive events for a limited time, and collects the failures. Performs no I/O.
//!
//! A scan stops before the first event that it cannot decide. Where it stops never changes an event's result.

use std::cell::Cell;

use meridian_batch::BorrowedRecord;
use meridian_filter::{
    DecodeFault, EvaluationError, Filter, FilterInput, MAX_COST_PER_EVENT, SchemaDecoder, find_schema_payload,
};
use meridian_types::mutant::NodeMutant;
use meridian_types::{Lane, Offset, Partition};
use meridian_wire::v1;

/// The cost of a scan that may run on an async thread: about a millisecond.
pub(crate) const MAX_LIGHT_SCAN_COST: u64 = 100_000;
/// The cost after which a scan lets other subscriptions use its filter thread.
const MAX_HEAVY_SCAN_COST: u64 = 500_000;
/// Limits the `FilterFailure` messages of a scan, apart from those that are full.
const MAX_FAILURE_REASONS: usize = 8;
const MAX_OFFSETS_PER_FAILURE: usize = 10_000;

/// The schemas of a scan on a filter thread.
#[derive(Clone, Copy)]
pub(crate) struct ScanSchemas<'a> {
    pub decoder: &'a SchemaDecoder<'a>,
    /// Whether the node has every schema that was registered before the events were read.
    pub are_current: bool,
}

/// The results of a scan that the next scan uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScanReport {
    pub cost: u64,
    /// Whether events like these are too expensive for an async thread, or need schemas.
    pub needs_filter_thread: bool,
    /// Whether the scan stopped at an event whose schema this node may be about to receive.
    pub awaits_schema: bool,
}

pub(crate) struct FilterScan<'a> {
    filter: &'a Filter,
    partition: Partition,
    /// `None` for a light scan.
    schemas: Option<ScanSchemas<'a>>,
    pub report: ScanReport,
}

impl<'a> FilterScan<'a> {
    pub fn new(filter: &'a Filter, partition: Partition, schemas: Option<ScanSchemas<'a>>) -> Self {
        Self { filter, partition, schemas, report: ScanReport::default() }
    }

    /// Returns whether the event is delivered, or `None` if the scan must stop before it. With `keeps_deletions`, a
    /// tombstone is delivered unless the filter is false, because it lacks the fields of the event that it deletes.
    pub fn test(
        &mut self,
        record: &BorrowedRecord<'_>,
        keeps_deletions: bool,
    ) -> Option<Result<bool, EvaluationError>> {
        let cost_limit = match self.schemas {
            None => MAX_LIGHT_SCAN_COST.saturating_sub(self.report.cost),
            Some(_) if self.report.cost >= MAX_HEAVY_SCAN_COST => return None,
            Some(_) => MAX_COST_PER_EVENT,
        };
        let (schemas, decoding_cost) = (self.schemas, Cell::new(0));
        let decode_with_schema = |part| {
            let Some((id, payload)) = find_schema_payload(record, part) else { return Ok(None) };
            let result =
                schemas.map_or(Err(DecodeFault::UnknownSchema(id)), |s| s.decoder.decode(record, part));
            let json =
                result.iter().flatten().flat_map(|json| json.spellings.iter().chain([&json.displayed]));
            let bytes = payload.body.len() + json.map(String::len).sum::<usize>();
            decoding_cost.set(decoding_cost.get() + 1 + bytes as u64);
            result
        };
        let input =
            FilterInput { record, partition: self.partition, decode_with_schema: &decode_with_schema };
        let is_deletion = keeps_deletions && record.value.is_none() && record.key.is_some();
        let evaluation = if is_deletion {
            self.filter.excludes(input, cost_limit)
        } else {
            self.filter.matches(input, cost_limit)
        };
        self.report.cost += evaluation.cost + decoding_cost.get();
        self.report.needs_filter_thread |= decoding_cost.get() > 0 || self.report.cost >= MAX_LIGHT_SCAN_COST;
        self.report.awaits_schema = schemas.is_some_and(|s| !s.are_current && s.decoder.has_unknown_schema());
        if self.report.awaits_schema || (schemas.is_none() && self.report.needs_filter_thread) {
            return None;
        }
        Some(match evaluation.result {
            Ok(result) => Ok(result != is_deletion),
            Err(_) if NodeMutant::FilterFailureHidden.is_enabled() => Ok(false),
            Err(error) => Err(error),
        })
    }
}

/// Groups the failed events of one lane into messages.
#[derive(Debug, Default)]
pub(crate) struct FilterFailures {
    pub messages: Vec<v1::FilterFailure>,
    last_error: Option<EvaluationError>,
}

impl FilterFailures {
    pub fn push(&mut self, lane: Lane, offset: Offset, error: EvaluationError) {
        let joins_last =
            self.messages.len() >= MAX_FAILURE_REASONS || self.last_error.as_ref() == Some(&error);
        match self.messages.last_mut() {
            Some(last) if joins_last && last.offsets.len() < MAX_OFFSETS_PER_FAILURE => {
                last.offsets.push(offset.0)
            }
            _ => {
                let (lane, reason) = (Some(lane.into()), error.to_string());
                self.messages.push(v1::FilterFailure { lane, offsets: vec![offset.0], reason });
                self.last_error = Some(error);
            }
        }
    }

    pub fn event_count(&self) -> u64 {
        self.messages.iter().map(|message| message.offsets.len() as u64).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_value(scan: &mut FilterScan<'_>, value: &[u8]) -> Option<Result<bool, EvaluationError>> {
        scan.test(&BorrowedRecord { value: Some(value), ..BorrowedRecord::default() }, false)
    }

    #[test]
    fn light_scan_stops_instead_of_failing_an_event() {
        let filter = Filter::compile("value.all(a, value.all(b, a == b))").unwrap();
        let long_list = format!("[{}0]", "0,".repeat(200));
        for needs_thread in [long_list.as_bytes(), b"\0\0\0\0\x07avro"] {
            let mut scan = FilterScan::new(&filter, Partition(0), None);
            assert_eq!(test_value(&mut scan, b"[1]"), Some(Ok(true)));
            assert!(matches!(test_value(&mut scan, b"7"), Some(Err(EvaluationError::Operation(_)))));
            assert!(!scan.report.needs_filter_thread);
            assert_eq!(test_value(&mut scan, needs_thread), None);
            assert!(scan.report.needs_filter_thread && !scan.report.awaits_schema);
        }
    }

    #[test]
    fn table_receives_the_tombstones_that_the_filter_does_not_exclude() {
        let filter = Filter::compile("key.startsWith('eu') && value.active").unwrap();
        let mut scan = FilterScan::new(&filter, Partition(0), None);
        for (key, keeps_deletions, expected) in
            [("eu1", true, true), ("us1", true, false), ("eu1", false, false)]
        {
            let tombstone = BorrowedRecord { key: Some(key.as_bytes()), ..BorrowedRecord::default() };
            assert_eq!(scan.test(&tombstone, keeps_deletions), Some(Ok(expected)), "{key}");
        }
    }

    #[test]
    fn failures_are_grouped_by_reason_into_few_messages_of_limited_size() {
        let mut failures = FilterFailures::default();
        for offset in 0..12_000 {
            failures.push(
                Lane::default(),
                Offset(offset),
                EvaluationError::Operation((offset / 2).to_string()),
            );
        }
        let sizes: Vec<usize> = failures.messages.iter().map(|message| message.offsets.len()).collect();
        assert_eq!(sizes, [2, 2, 2, 2, 2, 2, 2, 10_000, 1986]);
        assert!(failures.messages.iter().flat_map(|message| message.offsets.clone()).eq(0..12_000));
        assert!(
            failures.messages.iter().all(|message| message.reason == (message.offsets[0] / 2).to_string())
        );
    }
}
