//! Draws SVG charts of the recorded results.

use plotters::coord::ranged1d::ValueFormatter;
use plotters::prelude::*;

use super::evaluation::{median, metric_value, valid_outcomes};
use super::format_number;
use crate::error::BenchError;
use crate::latency::Quantiles;
use crate::plan::{
    Benchmark, FlushPolicy, JetStreamSyncMode, Metric, SecurityMode, SystemUnderTest, Tuning, Workload,
};
use crate::record::CaseRecord;

const CHART_WIDTH_PX: u32 = 900;
const BAR_HEIGHT_PX: u32 = 26;
const MARGIN_PX: u32 = 20;
const LABEL_WIDTH_PX: u32 = 330;
/// Meridian's colour.
const BLUE: RGBColor = RGBColor(31, 119, 180);
const MERIDIAN_SHADES: [RGBColor; 5] = [
    RGBColor(31, 119, 180),
    RGBColor(106, 174, 214),
    RGBColor(8, 48, 107),
    RGBColor(0, 150, 136),
    RGBColor(127, 127, 127),
];

/// Returns the chart colour of the case at `index`. Each benchmarked system has a fixed colour. If all cases use
/// Meridian, they get different shades instead.
fn case_colour(row: &Benchmark, index: usize) -> RGBColor {
    let is_meridian_only = row.cases.iter().all(|case| matches!(case.system, SystemUnderTest::Meridian(_)));
    match row.cases[index].system {
        SystemUnderTest::Meridian(_) if is_meridian_only => MERIDIAN_SHADES[index % MERIDIAN_SHADES.len()],
        SystemUnderTest::Meridian(SecurityMode::Off) => BLUE,
        SystemUnderTest::Meridian(SecurityMode::On) => MERIDIAN_SHADES[1],
        SystemUnderTest::JetStream(JetStreamSyncMode::Lazy) => RGBColor(214, 39, 40),
        SystemUnderTest::JetStream(JetStreamSyncMode::Always) => RGBColor(150, 20, 60),
        SystemUnderTest::Kafka(FlushPolicy::Default, Tuning::Throughput) => RGBColor(44, 160, 44),
        SystemUnderTest::Kafka(FlushPolicy::Default, Tuning::Latency) => RGBColor(140, 190, 60),
        SystemUnderTest::Kafka(FlushPolicy::EachMessage, _) => RGBColor(20, 90, 40),
    }
}

/// A rendered SVG chart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chart {
    /// File name, without the directory.
    pub name: String,
    pub title: String,
    pub svg: String,
}

/// Draws every chart for which there are results.
///
/// # Errors
/// Fails if drawing fails.
pub fn draw_charts(rows: &[Benchmark], records: &[CaseRecord]) -> Result<Vec<Chart>, BenchError> {
    let is_growth_benchmark = |row: &&Benchmark| row.name.starts_with("growth-");
    let is_max_rate = |row: &&Benchmark| {
        row.cases
            .iter()
            .any(|case| matches!(case.workload, Workload::Publish(load) if load.target_rate.is_none()))
    };
    let mut charts = Vec::new();
    let throughput_rows: Vec<&Benchmark> = rows.iter().filter(is_max_rate).collect();
    charts.extend(draw_bar_chart(
        "throughput",
        "Events a second, median of turns",
        &throughput_rows,
        Metric::EventRate,
        records,
    )?);
    let growth_rows: Vec<&Benchmark> = rows.iter().filter(is_growth_benchmark).collect();
    charts.extend(draw_bar_chart(
        "growth",
        "Ack p99 in ms as things grow, median of turns",
        &growth_rows,
        Metric::AckP99,
        records,
    )?);
    for row in rows.iter().filter(|row| row.name.contains("lag-") || row.name.ends_with("-lag")) {
        charts.extend(latency_chart(row, records)?);
    }
    Ok(charts)
}

/// Draws one bar per case, grouped by row. Returns `None` if nothing was measured.
fn draw_bar_chart(
    name: &str,
    title: &str,
    benchmarks: &[&Benchmark],
    metric: Metric,
    records: &[CaseRecord],
) -> Result<Option<Chart>, BenchError> {
    let mut bars = Vec::new();
    for row in benchmarks {
        // Raw disk cases have no event rate.
        let cases =
            row.cases.iter().enumerate().filter(|(_, case)| matches!(case.workload, Workload::Publish(_)));
        for (index, case) in cases {
            let values = valid_outcomes(row.name, &case.name, records)
                .filter_map(|(_, outcome)| metric_value(metric, outcome));
            if let Some(median_value) = median(values.collect()) {
                bars.push((format!("{}: {}", row.name, case.name), median_value, case_colour(row, index)));
            }
        }
    }
    let max_bar_value = bars.iter().map(|(_, value, _)| *value).fold(0.0, f64::max);
    if max_bar_value <= 0.0 {
        return Ok(None);
    }
    let height = BAR_HEIGHT_PX * bars.len() as u32 + 3 * MARGIN_PX;
    let svg = render_svg((CHART_WIDTH_PX, height), |area| {
        area.draw(&Text::new(
            title.to_owned(),
            (MARGIN_PX as i32, MARGIN_PX as i32 / 2),
            ("sans-serif", 17),
        ))?;
        let width = f64::from(CHART_WIDTH_PX - LABEL_WIDTH_PX - 6 * MARGIN_PX);
        for (index, (label, value, colour)) in bars.iter().enumerate() {
            let bar_top_px = (2 * MARGIN_PX + BAR_HEIGHT_PX * index as u32) as i32;
            let bar_left_px = LABEL_WIDTH_PX as i32;
            let bar_right_px = bar_left_px + ((value / max_bar_value) * width).round().max(1.0) as i32;
            area.draw(&Text::new(label.clone(), (MARGIN_PX as i32, bar_top_px + 4), ("sans-serif", 14)))?;
            area.draw(&Rectangle::new(
                [(bar_left_px, bar_top_px), (bar_right_px, bar_top_px + BAR_HEIGHT_PX as i32 - 6)],
                colour.filled(),
            ))?;
            area.draw(&Text::new(
                format_number(*value),
                (bar_right_px + 6, bar_top_px + 4),
                ("sans-serif", 14),
            ))?;
        }
        Ok(())
    })?;
    Ok(Some(Chart { name: format!("{name}.svg"), title: title.to_owned(), svg }))
}

/// Draws ack latency and cross-region lag by percentile.
fn latency_chart(row: &Benchmark, records: &[CaseRecord]) -> Result<Option<Chart>, BenchError> {
    let mut chart_series = Vec::new();
    for (index, case) in row.cases.iter().enumerate() {
        let outcomes: Vec<_> =
            valid_outcomes(row.name, &case.name, records).map(|(_, outcome)| outcome).collect();
        for (kind, is_lag) in [("ack", false), ("lag", true)] {
            let latencies = outcomes
                .iter()
                .filter_map(|outcome| if is_lag { outcome.lag.as_ref() } else { outcome.ack.as_ref() });
            let curve_points = median_curve(&latencies.collect::<Vec<_>>());
            if !curve_points.is_empty() {
                chart_series.push((
                    format!("{} {kind}", case.name),
                    curve_points,
                    case_colour(row, index),
                    is_lag,
                ));
            }
        }
    }
    let latencies_ms =
        || chart_series.iter().flat_map(|(_, curve_points, ..)| curve_points).map(|(_, ms)| *ms);
    let max_latency_ms = latencies_ms().fold(0.0, f64::max);
    if max_latency_ms <= 0.0 {
        return Ok(None);
    }
    let min_latency_ms = latencies_ms().fold(max_latency_ms, f64::min).max(0.01);
    let title = format!("{}: latency in ms by percentile (thick: lag; thin: ack)", row.name);
    let svg = render_svg((CHART_WIDTH_PX, 480), |area| {
        let mut chart = ChartBuilder::on(&area)
            .caption(&title, ("sans-serif", 17))
            .margin(MARGIN_PX)
            .x_label_area_size(30)
            .y_label_area_size(60)
            .build_cartesian_2d(NinesAxis(0.0..4.0), (min_latency_ms..max_latency_ms * 1.2).log_scale())?;
        let format_axis_label = |ms: &f64| format_number(*ms);
        chart
            .configure_mesh()
            .x_labels(5)
            .y_label_formatter(&format_axis_label)
            .x_desc("percentile")
            .y_desc("ms")
            .draw()?;
        for (name, curve_points, colour, is_lag) in &chart_series {
            let colour = *colour;
            let style = colour.stroke_width(if *is_lag { 3 } else { 1 });
            chart
                .draw_series(LineSeries::new(curve_points.iter().copied(), style))?
                .label(name.clone())
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 16, y)], style));
        }
        chart
            .configure_series_labels()
            .position(SeriesLabelPosition::UpperLeft)
            .border_style(BLACK)
            .background_style(WHITE.mix(0.8))
            .draw()?;
        Ok(())
    })?;
    Ok(Some(Chart { name: format!("{}.svg", row.name), title, svg }))
}

/// Returns the median latency over all repetitions at each percentile. The x value is the number of nines: 90 % is 1
/// and 99 % is 2.
fn median_curve(latencies: &[&Quantiles]) -> Vec<(f64, f64)> {
    let Some(first_quantiles) = latencies.first() else { return Vec::new() };
    let median_point_at = |index: usize, percentile: f64| {
        let values = latencies
            .iter()
            .filter_map(|turn| turn.curve.get(index))
            .map(|(_, micros)| *micros as f64 / 1000.0);
        Some((percentile_to_nines(percentile), median(values.collect())?.max(0.001)))
    };
    let points_below_p100 =
        first_quantiles.curve.iter().enumerate().filter(|(_, (percentile, _))| *percentile < 100.0);
    points_below_p100.filter_map(|(index, (percentile, _))| median_point_at(index, *percentile)).collect()
}

fn percentile_to_nines(percentile: f64) -> f64 {
    -(1.0 - percentile / 100.0).log10()
}

/// A percentile axis that is linear in the number of nines.
struct NinesAxis(std::ops::Range<f64>);

impl Ranged for NinesAxis {
    type FormatOption = plotters::coord::ranged1d::NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, limit: (i32, i32)) -> i32 {
        let fraction = (value - self.0.start) / (self.0.end - self.0.start);
        limit.0 + (fraction * f64::from(limit.1 - limit.0)).round() as i32
    }

    fn key_points<Hint: plotters::coord::ranged1d::KeyPointHint>(&self, _: Hint) -> Vec<f64> {
        vec![
            percentile_to_nines(0.0),
            percentile_to_nines(50.0),
            percentile_to_nines(90.0),
            percentile_to_nines(99.0),
            percentile_to_nines(99.9),
            percentile_to_nines(99.99),
        ]
    }

    fn range(&self) -> std::ops::Range<f64> {
        self.0.clone()
    }
}

impl ValueFormatter<f64> for NinesAxis {
    fn format_ext(&self, value: &f64) -> String {
        let percentile = 100.0 * (1.0 - 10_f64.powf(-value));
        let text = format!("{percentile:.2}");
        format!("{} %", text.trim_end_matches('0').trim_end_matches('.'))
    }
}

type ChartArea<'a> = DrawingArea<SVGBackend<'a>, plotters::coord::Shift>;

fn render_svg(
    size_px: (u32, u32),
    draw: impl FnOnce(ChartArea<'_>) -> Result<(), Box<dyn std::error::Error>>,
) -> Result<String, BenchError> {
    let mut text = String::new();
    {
        let area = SVGBackend::with_string(&mut text, size_px).into_drawing_area();
        let to_error = |error| BenchError::other(format!("a picture cannot be drawn: {error}"));
        area.fill(&WHITE)
            .map_err(|error| BenchError::other(format!("a picture cannot be drawn: {error}")))?;
        draw(area).map_err(to_error)?;
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{BatchMode, Case, PublishLoad, Topology};
    use crate::record::CaseOutcome;

    #[test]
    fn draws_only_measured_cases() {
        let load = PublishLoad::at_full_speed(BatchMode::Batched, None);
        let new_case = |name: &str| {
            let (system, topology) = (SystemUnderTest::Meridian(SecurityMode::Off), Topology::SingleNode);
            Case { name: name.to_owned(), system, topology, workload: Workload::Publish(load) }
        };
        let new_row = |name| Benchmark {
            name,
            title: "",
            cases: vec![new_case("one"), new_case("two")],
            targets: vec![],
            in_short_run: true,
        };
        let latencies = Quantiles {
            p50: 500,
            p99: 900,
            max: 900,
            curve: vec![(0.0, 100), (50.0, 500), (99.0, 900), (100.0, 900)],
        };
        let outcome = CaseOutcome { rate: 1234.0, events: 1, ack: Some(latencies), ..CaseOutcome::default() };
        let build_case_record = |row: &str| CaseRecord {
            commit: "c".to_owned(),
            when: "now".to_owned(),
            row: row.to_owned(),
            case: "one".to_owned(),
            turn: 1,
            counted: 1.0,
            result: Ok(outcome.clone()),
        };
        let rows = [new_row("lag-1"), new_row("growth-1"), new_row("other")];
        let charts =
            draw_charts(&rows, &[build_case_record("lag-1"), build_case_record("growth-1")]).unwrap();
        let names: Vec<_> = charts.iter().map(|chart| chart.name.as_str()).collect();
        assert_eq!(names, ["throughput.svg", "growth.svg", "lag-1.svg"]);
        assert!(charts[0].svg.contains("1,234") && charts[0].svg.contains("growth-1: one"));
        assert!(!charts[0].svg.contains("two"), "what was not measured has no bar");
        assert!(charts[2].svg.contains("99.9 %") && charts[2].svg.contains("one ack"));
        assert_eq!(draw_charts(&rows, &[]).unwrap(), []);
        // The 100th percentile is omitted, because the chart's axis counts nines (90%, 99%, 99.9%, …) and so puts 100%
        // at infinity.
        assert_eq!(median_curve(&[&outcome.ack.clone().unwrap()]).len(), 3);
    }
}
