//! Measures two servers in alternation, so that slow periods affect both, and builds figures from the medians.

use std::time::{Duration, Instant};

use crate::error::BenchError;
use crate::figures::Figure;
use crate::plan::Bound;
use crate::text::{count, ms};
use crate::usage::Usage;

const TURNS: u32 = 3;

/// The throughput of one load.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Throughput {
    pub events: f64,
    /// Server CPU seconds per event. This distinguishes the servers even when the client is the bottleneck.
    cpu_per_event: f64,
}

impl Throughput {
    /// `usage` is the server's resource usage for all `total_events` events.
    pub fn new(events: f64, total: u64, usage: &Usage) -> Self {
        Self { events, cpu_per_event: usage.server_cpu_secs() / total.max(1) as f64 }
    }
}

/// Ack latency at a fixed event rate.
#[derive(Clone, Debug, PartialEq)]
pub struct AckLatency {
    /// Median in microseconds.
    pub p50: u64,
    /// 99th percentile in microseconds.
    pub p99: u64,
    /// Reason why the offered load differed from the intended one, if it did.
    pub invalid: Option<String>,
}

/// Runs `turn` on both servers in alternation and returns the results of each. Skips further turns that would exceed
/// `budget`.
///
/// # Errors
/// Returns the first error of a turn.
pub async fn alternate<S, T>(
    servers: &[S; 2],
    budget: Duration,
    turn: impl AsyncFn(&S) -> Result<T, BenchError>,
) -> Result<[Vec<T>; 2], BenchError> {
    let (started, mut results) = (Instant::now(), [Vec::new(), Vec::new()]);
    for completed in 1..=TURNS {
        for (server, results) in servers.iter().zip(&mut results) {
            results.push(turn(server).await?);
        }
        if started.elapsed() / completed * (completed + 1) > budget {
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
pub fn throughput_figure<T>(label: &str, results: &[Vec<T>; 2], rate: impl Fn(&T) -> Throughput) -> Figure {
    let [(ours, our_text), (theirs, their_text)] = results.each_ref().map(|turns| {
        let (events, cpu) =
            (median(turns, |turn| rate(turn).events), median(turns, |turn| rate(turn).cpu_per_event));
        (events, format!("{} ({:.1} µs of CPU each)", count(events.round() as u64), cpu * 1e6))
    });
    Figure {
        label: comparison_label(label, results),
        ours: our_text,
        baseline: their_text,
        value: ours / theirs,
        bound: Some(Bound::AtLeast(1.0)),
    }
}

/// Compares Meridian's p99 with Kafka's. A turn that missed its rate is flagged but not excluded, because a server
/// stall may be the cause.
pub fn latency_figure(label: &str, results: &[Vec<AckLatency>; 2]) -> Figure {
    let [(ours, our_text), (theirs, their_text)] = results.each_ref().map(|turns| {
        let (p50, p99) = (median(turns, |turn| turn.p50 as f64), median(turns, |turn| turn.p99 as f64));
        let invalid =
            turns.iter().filter_map(|turn| Some(format!("; in one turn {}", turn.invalid.as_ref()?)));
        (p99, format!("{} ms (p50 {}{})", ms(p99 as u64), ms(p50 as u64), invalid.collect::<String>()))
    });
    Figure {
        label: comparison_label(label, results),
        ours: our_text,
        baseline: their_text,
        value: ours / theirs,
        bound: Some(Bound::AtMost(1.0)),
    }
}

fn comparison_label<T>(label: &str, [turns, _]: &[Vec<T>; 2]) -> String {
    match turns.len() {
        completed if completed == TURNS as usize => format!("{label}, beside Kafka"),
        completed => format!("{label}, beside Kafka; {completed} of {TURNS} turns"),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn alternates_within_time_budget() {
        let clock = Cell::new(0);
        let turn = async |server: &char| {
            tokio::time::sleep(Duration::from_millis(1)).await;
            Ok(format!("{server}{}", clock.replace(clock.get() + 1)))
        };
        let results = alternate(&['a', 'b'], Duration::MAX, &turn).await.unwrap();
        assert_eq!(results, [["a0", "a2", "a4"], ["b1", "b3", "b5"]]);
        assert_eq!(alternate(&['a', 'b'], Duration::ZERO, &turn).await.unwrap(), [["a6"], ["b7"]]);
    }

    #[test]
    fn compares_rates_by_median() {
        let turns = |rates: [f64; 3]| rates.map(|events| Throughput { events, cpu_per_event: 2e-6 }).to_vec();
        let figure =
            throughput_figure("produced", &[turns([9e3, 1.0, 3e3]), turns([2e3, 1e9, 1e3])], |rate| *rate);
        assert_eq!([figure.label, figure.ours], ["produced, beside Kafka", "3,000 (2.0 µs of CPU each)"]);
        assert_eq!((figure.value, figure.bound), (1.5, Some(Bound::AtLeast(1.0))));
    }

    #[test]
    fn reports_skipped_turns_and_missed_rate() {
        let latency =
            |p99, invalid: Option<&str>| AckLatency { p50: 500, p99, invalid: invalid.map(str::to_owned) };
        let ours = vec![latency(1000, None), latency(3000, Some("sender late"))];
        let figure = latency_figure("p99", &[ours, vec![latency(4000, None); 2]]);
        assert_eq!(figure.label, "p99, beside Kafka; 2 of 3 turns");
        assert_eq!(
            [figure.ours, figure.baseline],
            ["2.00 ms (p50 0.50; in one turn sender late)", "4.00 ms (p50 0.50)"]
        );
        assert_eq!((figure.value, figure.bound), (0.5, Some(Bound::AtMost(1.0))));
    }
}
