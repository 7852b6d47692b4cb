//! Compares two servers by measuring them in alternation, so that a temporary slowdown of the machine affects both. The
//! reported figures are the medians of the runs.

use std::time::{Duration, Instant};

use crate::error::BenchError;
use crate::figures::BenchMeasurement;
use crate::plan::TargetBound;
use crate::text::{format_count, format_ms};
use crate::usage::ResourceUsage;

const REPETITIONS: u32 = 3;

/// The throughput of one load.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Throughput {
    pub events_per_sec: f64,
    /// Server CPU seconds per event. This distinguishes the servers even when the client is the bottleneck.
    pub cpu_secs_per_event: f64,
}

impl Throughput {
    /// Computes the server's CPU time per event. `usage` is the server's resource usage for all `total_events` events.
    pub fn new(events_per_sec: f64, total_events: u64, usage: &ResourceUsage) -> Self {
        Self { events_per_sec, cpu_secs_per_event: usage.server_cpu_secs() / total_events.max(1) as f64 }
    }
}

/// Ack latency at a fixed event rate.
#[derive(Clone, Debug, PartialEq)]
pub struct AckLatency {
    /// Median in microseconds.
    pub p50_micros: u64,
    /// 99th percentile in microseconds.
    pub p99_micros: u64,
    /// Reason why the offered load differed from the intended one, if it did.
    pub invalid_reason: Option<String>,
}

/// Calls `run_turn` on the two servers alternately, up to `REPETITIONS` times each, and returns each server's results.
/// Stops early if another pair of calls would make the total time exceed `time_budget`.
///
/// # Errors
/// Returns the first error from `run_turn`.
pub async fn run_alternating_trials<S, T>(
    servers: &[S; 2],
    time_budget: Duration,
    run_turn: impl AsyncFn(&S) -> Result<T, BenchError>,
) -> Result<[Vec<T>; 2], BenchError> {
    let (started, mut results) = (Instant::now(), [Vec::new(), Vec::new()]);
    for completed in 1..=REPETITIONS {
        for (server, results) in servers.iter().zip(&mut results) {
            results.push(run_turn(server).await?);
        }
        if started.elapsed() / completed * (completed + 1) > time_budget {
            break;
        }
    }
    Ok(results)
}

/// Returns the median. For an even count, this is the mean of the two middle values.
pub fn median<T>(turns: &[T], value_of: impl Fn(&T) -> f64) -> f64 {
    let mut values: Vec<f64> = turns.iter().map(value_of).collect();
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}

/// Compares Meridian's throughput with Kafka's.
pub fn throughput_comparison<T>(
    label: &str,
    results: &[Vec<T>; 2],
    rate: impl Fn(&T) -> Throughput,
) -> BenchMeasurement {
    let [(meridian_result, meridian_text), (kafka_result, kafka_text)] = results.each_ref().map(|turns| {
        let (events, cpu) = (
            median(turns, |turn| rate(turn).events_per_sec),
            median(turns, |turn| rate(turn).cpu_secs_per_event),
        );
        (events, format!("{} ({:.1} µs of CPU each)", format_count(events.round() as u64), cpu * 1e6))
    });
    BenchMeasurement {
        label: comparison_label(label, results),
        measured_text: meridian_text,
        baseline_text: kafka_text,
        value_checked_against_target: meridian_result / kafka_result,
        target_bound: Some(TargetBound::AtLeast(1.0)),
    }
}

/// Compares Meridian's p99 latency with Kafka's. A repetition that missed its target publish rate is flagged but not
/// excluded, because a server stall may be the cause.
pub fn latency_comparison(label: &str, results: &[Vec<AckLatency>; 2]) -> BenchMeasurement {
    let [(meridian_result, meridian_text), (kafka_result, kafka_text)] = results.each_ref().map(|turns| {
        let (p50, p99) =
            (median(turns, |turn| turn.p50_micros as f64), median(turns, |turn| turn.p99_micros as f64));
        let invalid_turn_notes =
            turns.iter().filter_map(|turn| Some(format!("; in one turn {}", turn.invalid_reason.as_ref()?)));
        (
            p99,
            format!(
                "{} ms (p50 {}{})",
                format_ms(p99 as u64),
                format_ms(p50 as u64),
                invalid_turn_notes.collect::<String>()
            ),
        )
    });
    BenchMeasurement {
        label: comparison_label(label, results),
        measured_text: meridian_text,
        baseline_text: kafka_text,
        value_checked_against_target: meridian_result / kafka_result,
        target_bound: Some(TargetBound::AtMost(1.0)),
    }
}

fn comparison_label<T>(label: &str, [turns, _]: &[Vec<T>; 2]) -> String {
    match turns.len() {
        completed if completed == REPETITIONS as usize => format!("{label}, compared with Kafka"),
        completed => format!("{label}, compared with Kafka; {completed} of {REPETITIONS} turns"),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn alternates_within_time_budget() {
        let clock = Cell::new(0);
        let run_turn = async |server: &char| {
            tokio::time::sleep(Duration::from_millis(1)).await;
            Ok(format!("{server}{}", clock.replace(clock.get() + 1)))
        };
        let results = run_alternating_trials(&['a', 'b'], Duration::MAX, &run_turn).await.unwrap();
        assert_eq!(results, [["a0", "a2", "a4"], ["b1", "b3", "b5"]]);
        assert_eq!(
            run_alternating_trials(&['a', 'b'], Duration::ZERO, &run_turn).await.unwrap(),
            [["a6"], ["b7"]]
        );
    }

    #[test]
    fn compares_rates_by_median() {
        let turns_with_rates = |rates: [f64; 3]| {
            rates.map(|events_per_sec| Throughput { events_per_sec, cpu_secs_per_event: 2e-6 }).to_vec()
        };
        let figure = throughput_comparison(
            "produced",
            &[turns_with_rates([9e3, 1.0, 3e3]), turns_with_rates([2e3, 1e9, 1e3])],
            |rate| *rate,
        );
        assert_eq!(
            [figure.label, figure.measured_text],
            ["produced, compared with Kafka", "3,000 (2.0 µs of CPU each)"]
        );
        assert_eq!(
            (figure.value_checked_against_target, figure.target_bound),
            (1.5, Some(TargetBound::AtLeast(1.0)))
        );
    }

    #[test]
    fn reports_skipped_turns_and_missed_rate() {
        let build_ack_latency = |p99_micros, invalid: Option<&str>| AckLatency {
            p50_micros: 500,
            p99_micros,
            invalid_reason: invalid.map(str::to_owned),
        };
        let meridian_result =
            vec![build_ack_latency(1000, None), build_ack_latency(3000, Some("sender late"))];
        let figure = latency_comparison("p99", &[meridian_result, vec![build_ack_latency(4000, None); 2]]);
        assert_eq!(figure.label, "p99, compared with Kafka; 2 of 3 turns");
        assert_eq!(
            [figure.measured_text, figure.baseline_text],
            ["2.00 ms (p50 0.50; in one turn sender late)", "4.00 ms (p50 0.50)"]
        );
        assert_eq!(
            (figure.value_checked_against_target, figure.target_bound),
            (0.5, Some(TargetBound::AtMost(1.0)))
        );
    }
}
