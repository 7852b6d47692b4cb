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
pub struct Rate {
    /// Events per second.
    pub events: f64,
    /// Server CPU seconds per event. This distinguishes the servers even when the client is the bottleneck.
    cpu: f64,
}

impl Rate {
    /// `events` is the rate per second, and `usage` covers all `total` events.
    pub fn new(events: f64, total: u64, usage: &Usage) -> Self {
        Self { events, cpu: usage.servers() / total.max(1) as f64 }
    }
}

/// Ack latency at a fixed event rate.
#[derive(Clone, Debug, PartialEq)]
pub struct Wait {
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
pub async fn take<S, T>(
    sides: &[S; 2],
    within: Duration,
    turn: impl AsyncFn(&S) -> Result<T, BenchError>,
) -> Result<[Vec<T>; 2], BenchError> {
    let (begun, mut came) = (Instant::now(), [Vec::new(), Vec::new()]);
    for taken in 1..=TURNS {
        for (side, came) in sides.iter().zip(&mut came) {
            came.push(turn(side).await?);
        }
        if begun.elapsed() / taken * (taken + 1) > within {
            break;
        }
    }
    Ok(came)
}

/// Returns the median. For an even count, this is the mean of the two middle values.
pub fn median<T>(turns: &[T], of: impl Fn(&T) -> f64) -> f64 {
    let mut values: Vec<f64> = turns.iter().map(of).collect();
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}

/// Compares Meridian's throughput with Kafka's.
pub fn rates<T>(what: &str, came: &[Vec<T>; 2], rate: impl Fn(&T) -> Rate) -> Figure {
    let [(ours, our_text), (theirs, their_text)] = came.each_ref().map(|turns| {
        let (events, cpu) = (median(turns, |turn| rate(turn).events), median(turns, |turn| rate(turn).cpu));
        (events, format!("{} ({:.1} µs of CPU each)", count(events.round() as u64), cpu * 1e6))
    });
    Figure {
        what: beside_kafka(what, came),
        ours: our_text,
        beside: their_text,
        value: ours / theirs,
        bound: Some(Bound::AtLeast(1.0)),
    }
}

/// Compares Meridian's p99 with Kafka's. A turn that missed its rate is flagged but not excluded, because a server
/// stall may be the cause.
pub fn waits(what: &str, came: &[Vec<Wait>; 2]) -> Figure {
    let [(ours, our_text), (theirs, their_text)] = came.each_ref().map(|turns| {
        let (p50, p99) = (median(turns, |turn| turn.p50 as f64), median(turns, |turn| turn.p99 as f64));
        let invalid =
            turns.iter().filter_map(|turn| Some(format!("; in one turn {}", turn.invalid.as_ref()?)));
        (p99, format!("{} ms (p50 {}{})", ms(p99 as u64), ms(p50 as u64), invalid.collect::<String>()))
    });
    Figure {
        what: beside_kafka(what, came),
        ours: our_text,
        beside: their_text,
        value: ours / theirs,
        bound: Some(Bound::AtMost(1.0)),
    }
}

fn beside_kafka<T>(what: &str, [turns, _]: &[Vec<T>; 2]) -> String {
    match turns.len() {
        taken if taken == TURNS as usize => format!("{what}, beside Kafka"),
        taken => format!("{what}, beside Kafka; {taken} of {TURNS} turns"),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn the_two_alternate_for_as_long_as_there_is_time() {
        let clock = Cell::new(0);
        let turn = async |side: &char| {
            tokio::time::sleep(Duration::from_millis(1)).await;
            Ok(format!("{side}{}", clock.replace(clock.get() + 1)))
        };
        let came = take(&['a', 'b'], Duration::MAX, &turn).await.unwrap();
        assert_eq!(came, [["a0", "a2", "a4"], ["b1", "b3", "b5"]]);
        assert_eq!(take(&['a', 'b'], Duration::ZERO, &turn).await.unwrap(), [["a6"], ["b7"]]);
    }

    #[test]
    fn rates_are_judged_by_their_medians() {
        let turns = |rates: [f64; 3]| rates.map(|events| Rate { events, cpu: 2e-6 }).to_vec();
        let figure = rates("produced", &[turns([9e3, 1.0, 3e3]), turns([2e3, 1e9, 1e3])], |rate| *rate);
        assert_eq!([figure.what, figure.ours], ["produced, beside Kafka", "3,000 (2.0 µs of CPU each)"]);
        assert_eq!((figure.value, figure.bound), (1.5, Some(Bound::AtLeast(1.0))));
    }

    #[test]
    fn fewer_turns_and_a_rate_that_was_not_held_are_said() {
        let wait = |p99, invalid: Option<&str>| Wait { p50: 500, p99, invalid: invalid.map(str::to_owned) };
        let ours = vec![wait(1000, None), wait(3000, Some("sender late"))];
        let figure = waits("p99", &[ours, vec![wait(4000, None); 2]]);
        assert_eq!(figure.what, "p99, beside Kafka; 2 of 3 turns");
        assert_eq!(
            [figure.ours, figure.beside],
            ["2.00 ms (p50 0.50; in one turn sender late)", "4.00 ms (p50 0.50)"]
        );
        assert_eq!((figure.value, figure.bound), (0.5, Some(Bound::AtMost(1.0))));
    }
}
