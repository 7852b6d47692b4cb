//! Measures how long one core takes to turn a month of usage frames for 10,000 tenants and 100,000 streams into sealed
//! invoices.
//!
//! Each tenant is an organisation with ten single-partition streams in one region. Windows last an hour. Every stream
//! stores data all month, and one principal writes and reads the stream for one hour a day. Each active hour yields one
//! shard reading and one row of gateway counts, 6.2 million records in total. The time to build the ledger grows in
//! proportion to stream activity, but the time to price the usage does not.

use std::hint::black_box;
use std::time::{Duration, Instant};

use meridian_ledger::Ledger;
use meridian_rating::Month;
use meridian_types::{Incarnation, Offset, Origin, RegionId, Timestamp};
use meridian_wire::v1::billing_fact::Fact;
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, v1};

use super::{BenchMeasurement, WorkloadScale};
use crate::error::BenchError;
use crate::plan::TargetBound;

const ORIGIN: Origin = Origin { region: RegionId(1), incarnation: Incarnation(1) };
const HOUR_MS: u64 = 3_600_000;
pub(super) const STREAMS_PER_TENANT: u64 = 10;
/// Maximum number of usage rows that a node puts into one usage frame.
const MAX_ROWS_PER_USAGE_FRAME: usize = 2_000;

const RATE_CARD: &str = r#"
currency = "USD"
credit = [{ name = "welcome", from = 2026-01-01, amount = 5 }]
[[period]]
from = 2026-01-01
minimum = 10
price = [
  { meter = "ingress", unit = "GiB", free = 1, model = "graduated", tiers = [{ up_to = 50, price = 0.05 }, { price = 0.04 }] },
  { meter = "egress", unit = "GiB", model = "volume", tiers = [{ up_to = 100, price = 0.02 }, { price = 0.015 }] },
  { meter = "storage", unit = "GiB-month", price = 0.08 },
  { meter = "streams", unit = "stream-hour", price = 0.0015 },
  { meter = "requests", unit = "million requests", model = "package", size = 1, price = 0.4 },
]
"#;

/// Applies usage frames to a ledger and measures the time taken, excluding the time to generate the frames.
#[derive(Default)]
pub(super) struct LedgerBuilder {
    pub ledger: Ledger,
    /// A second ledger that receives the same usage frames as `ledger`, but is not timed.
    pub untimed_ledger: Option<Ledger>,
    frame_count: u64,
    total_frame_bytes: usize,
    usage_report_count: u64,
    pub total_apply_time: Duration,
    total_decode_time: Duration,
}

fn tenant_of_stream(stream: u64) -> u32 {
    ((stream - 1) / STREAMS_PER_TENANT + 1) as u32
}

/// Returns the bytes that `stream` ingests per day.
fn daily_ingress_bytes(stream: u64) -> u64 {
    (1 + stream % 997) << 20
}

impl LedgerBuilder {
    pub fn with_untimed_ledger(ledger: Ledger) -> Self {
        Self { untimed_ledger: Some(ledger), ..Self::default() }
    }

    pub fn apply_frame(&mut self, frame: Frame) -> Result<(), BenchError> {
        let encoded_frame = v1::UsageFrame { frame: Some(frame) }.encode_to_vec();
        let started = Instant::now();
        black_box(v1::UsageFrame::decode(&encoded_frame[..])).map_err(to_bench_error)?;
        self.total_decode_time += started.elapsed();
        let started = Instant::now();
        self.ledger.apply(ORIGIN, Offset(self.frame_count), &encoded_frame).map_err(to_bench_error)?;
        self.total_apply_time += started.elapsed();
        if let Some(ledger) = &mut self.untimed_ledger {
            ledger.apply(ORIGIN, Offset(self.frame_count), &encoded_frame).map_err(to_bench_error)?;
        }
        (self.frame_count, self.total_frame_bytes) =
            (self.frame_count + 1, self.total_frame_bytes + encoded_frame.len());
        Ok(())
    }

    fn seal_windows_through(&mut self, through_ms: u64) -> Result<(), BenchError> {
        let seal = v1::WindowSeal {
            through_ms,
            present_ms: through_ms,
            window_length_ms: HOUR_MS,
            ..Default::default()
        };
        self.apply_frame(Frame::Seal(seal))
    }

    pub fn apply_initial_facts(&mut self, at_ms: u64, streams: u64) -> Result<(), BenchError> {
        let card =
            v1::RateCard { name: "list".into(), text: RATE_CARD.into(), version: 1, ..Default::default() };
        let mut facts = vec![
            Fact::Metering(v1::Metering { since_ms: at_ms, window_ms: HOUR_MS }),
            Fact::Region(v1::RegionFact { id: 1, name: "us".into() }),
            Fact::RateCard(card),
        ];
        for id in 1..=tenant_of_stream(streams) {
            let name = format!("tenant-{id}");
            let labels = [("team".to_owned(), format!("team-{}", id % 50))].into();
            let tenants = vec![v1::OrganisationTenant { id, name: name.clone(), labels }];
            facts.push(Fact::Tenant(v1::TenantFact { id, name: name.clone(), deleted: false }));
            let organisation = v1::Organisation {
                id: id.into(),
                name,
                tenants,
                rate_card: "list".into(),
                ..Default::default()
            };
            facts.push(Fact::Organisation(organisation));
        }
        let non_stream_fact_count = facts.len() as u64;
        let new_stream_life = |id| v1::StreamFact {
            id,
            tenant: tenant_of_stream(id),
            name: format!("stream-{id}"),
            deleted: false,
        };
        facts.extend((1..=streams).map(new_stream_life).map(Fact::Stream));
        let facts = Vec::from_iter((1..).zip(facts).map(|(number, fact)| v1::BillingFact {
            number,
            at_ms,
            fact: Some(fact),
        }));
        self.seal_windows_through(at_ms)?;
        for chunk in facts.chunks(MAX_ROWS_PER_USAGE_FRAME) {
            self.apply_frame(Frame::Facts(v1::BillingFacts { facts: chunk.to_vec() }))?;
        }
        let make_creation_record = |stream| v1::StreamLife {
            tenant: tenant_of_stream(stream),
            stream,
            at_ms,
            deleted: false,
            returns: 0,
        };
        let mut after_fact = 0;
        for chunk in Vec::from_iter(1..=streams).chunks(MAX_ROWS_PER_USAGE_FRAME) {
            let last_fact_number = non_stream_fact_count + chunk[chunk.len() - 1];
            let stream_lifetimes = chunk.iter().copied().map(make_creation_record).collect();
            self.apply_frame(Frame::Lives(v1::StreamLives {
                after_fact,
                through_fact: last_fact_number,
                lives: stream_lifetimes,
            }))?;
            after_fact = last_fact_number;
        }
        Ok(())
    }

    pub fn apply_hour_of_usage(
        &mut self,
        start: Timestamp,
        hour: u64,
        streams: u64,
    ) -> Result<(), BenchError> {
        let (window_ms, days) = (start.0 + hour * HOUR_MS, hour / 24 + 1);
        let at_ms = window_ms + 60_000;
        let lane_reading = |&stream: &u64| v1::LaneReading {
            tenant: tenant_of_stream(stream),
            stream,
            end: days * 10_000,
            bytes: days * daily_ingress_bytes(stream),
            kept_bytes: days.min(7) * daily_ingress_bytes(stream),
            ..Default::default()
        };
        let usage_row = |&stream: &u64| v1::CountedRow {
            tenant: tenant_of_stream(stream),
            stream,
            principal: 1,
            ingress_bytes: daily_ingress_bytes(stream),
            egress_bytes: 2 * daily_ingress_bytes(stream),
            requests: 10_000,
            ..Default::default()
        };
        for active_streams in
            Vec::from_iter((1 + hour % 24..=streams).step_by(24)).chunks(MAX_ROWS_PER_USAGE_FRAME)
        {
            self.usage_report_count += 1;
            self.apply_frame(Frame::Counts(v1::NodeCounts {
                node: 1,
                boot: 1,
                number: self.usage_report_count,
                window_ms,
                at_ms,
                through_ms: at_ms,
                rows: active_streams.iter().map(usage_row).collect(),
                principals: vec!["key:service".into()],
                ..Default::default()
            }))?;
            self.apply_frame(Frame::Readings(v1::ShardReadings {
                origin: Some(ORIGIN.into()),
                node: 1,
                seq: self.usage_report_count,
                window_ms,
                at_ms,
                through_ms: at_ms,
                lanes: active_streams.iter().map(lane_reading).collect(),
                ..Default::default()
            }))?;
        }
        self.seal_windows_through(window_ms + HOUR_MS)
    }
}

pub(super) fn to_bench_error(error: impl ToString) -> BenchError {
    BenchError::other(error.to_string())
}

/// Times applying a month of usage frames to a ledger and invoicing it. The baseline only decodes the same frames.
///
/// # Errors
/// Fails if the invoices do not match the frames.
pub fn measure(scale: WorkloadScale) -> Result<Vec<BenchMeasurement>, BenchError> {
    let month: Month = "2026-01".parse().map_err(to_bench_error)?;
    let tenant_count = scale.scale_count(10_000);
    let (streams, days, mut builder) =
        (tenant_count * STREAMS_PER_TENANT, month.day_count() as u64, LedgerBuilder::default());
    builder.apply_initial_facts(month.start().0, streams)?;
    for hour in 0..days * 24 {
        builder.apply_hour_of_usage(month.start(), hour, streams)?;
    }

    let (started, mut billed_ingress_bytes) = (Instant::now(), 0);
    for id in 1..=tenant_count {
        meridian_invoice::check_sealable(&builder.ledger, id, month).map_err(to_bench_error)?;
        let draft = meridian_invoice::draft_invoice(&builder.ledger, id, month).map_err(to_bench_error)?;
        let invoice = meridian_invoice::seal_invoice(draft, month.end(), false);
        let [ingress_line, _, _, _, _, ..] = &invoice.lines[..] else {
            return Err(to_bench_error(format!(
                "the invoice of {} lacks one of five meters",
                invoice.organisation
            )));
        };
        billed_ingress_bytes += ingress_line.counted.parse::<u64>().map_err(to_bench_error)?;
    }
    let rating_secs = started.elapsed().as_secs_f64();
    let published_bytes = days * (1..=streams).map(daily_ingress_bytes).sum::<u64>();
    if billed_ingress_bytes != published_bytes {
        return Err(to_bench_error(format!(
            "{published_bytes} bytes were published, and {billed_ingress_bytes} are billed"
        )));
    }

    let (fold_secs, decode_secs) =
        (builder.total_apply_time.as_secs_f64(), builder.total_decode_time.as_secs_f64());
    let frames_label = format!(
        "{} frames of {} MB, each stream busy in one hour a day",
        builder.frame_count,
        builder.total_frame_bytes / 1_000_000
    );
    Ok(vec![
        BenchMeasurement {
            label: format!("folding a month: {frames_label}"),
            measured_text: format!("{fold_secs:.2} s"),
            baseline_text: format!("{decode_secs:.2} s to decode them"),
            value_checked_against_target: fold_secs / decode_secs,
            target_bound: None,
        },
        BenchMeasurement {
            label: format!(
                "seconds to fold it, and to rate and seal {tenant_count} tenants with {streams} streams"
            ),
            measured_text: format!("{:.2} s", fold_secs + rating_secs),
            baseline_text: format!("{rating_secs:.2} s of that to rate and seal"),
            value_checked_against_target: fold_secs + rating_secs,
            target_bound: Some(TargetBound::AtMost(10.0 * scale.0)),
        },
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_scaled_down_month_of_20_tenants() {
        let figures = measure(WorkloadScale(0.002)).unwrap();
        assert!(figures[1].label.ends_with("20 tenants with 200 streams"), "{figures:?}");
    }
}
