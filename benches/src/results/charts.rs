//! Draws SVG charts of the recorded results.

use plotters::coord::ranged1d::ValueFormatter;
use plotters::prelude::*;

use super::evaluation::{BenchmarkTrials, median};
use crate::error::BenchError;
use crate::latency::LatencyQuantiles;
use crate::plan::{Benchmark, BenchmarkCase, Metric, SystemUnderTest, Workload};
use crate::record::CaseRecord;
use crate::text::format_number;

const CHART_WIDTH_PX: u32 = 760;
const BAR_HEIGHT_PX: u32 = 28;
const MARGIN_PX: u32 = 20;
const LABEL_WIDTH_PX: u32 = 220;
/// Minimum number of bars for which a chart is drawn. With fewer, the table is enough.
const MIN_BARS_PER_CHART: usize = 3;
/// Two shades for each system. Blue, orange and grey are distinguishable with any form of colour blindness.
const MERIDIAN_COLOURS: [RGBColor; 2] = [RGBColor(0, 114, 178), RGBColor(86, 180, 233)];
const JETSTREAM_COLOURS: [RGBColor; 2] = [RGBColor(213, 94, 0), RGBColor(230, 159, 0)];
const KAFKA_COLOURS: [RGBColor; 2] = [RGBColor(80, 80, 80), RGBColor(150, 150, 150)];

/// Returns the cases that publish and have results, each with its colour.
fn plotted_cases<'a>(row: &'a Benchmark, trials: BenchmarkTrials<'_>) -> Vec<(&'a BenchmarkCase, RGBColor)> {
    let mut cases: Vec<(&BenchmarkCase, RGBColor)> = Vec::new();
    for case in &row.cases {
        let [dark, light] = match case.system {
            SystemUnderTest::Meridian(_) => MERIDIAN_COLOURS,
            SystemUnderTest::JetStream(_) => JETSTREAM_COLOURS,
            SystemUnderTest::Kafka(..) => KAFKA_COLOURS,
        };
        if matches!(case.workload, Workload::Publish(_)) && !trials.outcomes(&case.name).is_empty() {
            let follows_dark = cases.last().is_some_and(|(_, colour)| *colour == dark);
            cases.push((case, if follows_dark { light } else { dark }));
        }
    }
    cases
}

/// Returns whether the benchmark has enough results for a chart.
pub fn has_chart(row: &Benchmark, records: &[CaseRecord]) -> bool {
    let cases = plotted_cases(row, BenchmarkTrials { benchmark_name: row.name, records });
    cases.len() >= if row.cases[0].has_fixed_rate() { 2 } else { MIN_BARS_PER_CHART }
}

/// Draws latency by throughput for a latency curve, latency by percentile for another benchmark at a fixed rate, and
/// throughput for any other.
///
/// # Errors
/// Fails if drawing fails.
pub fn draw_benchmark_chart(row: &Benchmark, records: &[CaseRecord]) -> Result<String, BenchError> {
    let trials = BenchmarkTrials { benchmark_name: row.name, records };
    if row.is_latency_curve() {
        return latency_by_throughput_chart(row, trials);
    }
    if row.cases[0].has_fixed_rate() { latency_chart(row, trials) } else { bar_chart(row, trials) }
}

fn bar_chart(row: &Benchmark, trials: BenchmarkTrials<'_>) -> Result<String, BenchError> {
    let to_bar = |(case, colour): (&BenchmarkCase, RGBColor)| {
        (case.label(), trials.median(&case.name, Metric::EventRate).unwrap_or_default(), colour)
    };
    let bars: Vec<_> = plotted_cases(row, trials).into_iter().map(to_bar).collect();
    let max_value = bars.iter().map(|(_, value, _)| *value).fold(1.0, f64::max);
    let height = BAR_HEIGHT_PX * bars.len() as u32 + 3 * MARGIN_PX;
    render_svg((CHART_WIDTH_PX, height), |area| {
        let title = format!("{}, events/s", row.title);
        area.draw(&Text::new(title, (MARGIN_PX as i32, MARGIN_PX as i32 / 2), ("sans-serif", 19)))?;
        let width = f64::from(CHART_WIDTH_PX - LABEL_WIDTH_PX - 5 * MARGIN_PX);
        for (index, (label, value, colour)) in bars.iter().enumerate() {
            let top = (2 * MARGIN_PX + BAR_HEIGHT_PX * index as u32) as i32;
            let left = LABEL_WIDTH_PX as i32;
            let right = left + ((value / max_value) * width).round().max(1.0) as i32;
            area.draw(&Text::new(label.clone(), (MARGIN_PX as i32, top + 5), ("sans-serif", 17)))?;
            area.draw(&Rectangle::new(
                [(left, top), (right, top + BAR_HEIGHT_PX as i32 - 6)],
                colour.filled(),
            ))?;
            area.draw(&Text::new(format_number(*value), (right + 6, top + 5), ("sans-serif", 17)))?;
        }
        Ok(())
    })
}

/// Draws ack latency (thick lines) and cross-region lag (thin lines) by percentile.
fn latency_chart(row: &Benchmark, trials: BenchmarkTrials<'_>) -> Result<String, BenchError> {
    let mut series = Vec::new();
    for (case, colour) in plotted_cases(row, trials) {
        let outcomes = trials.outcomes(&case.name);
        let acks: Vec<_> = outcomes.iter().filter_map(|(_, outcome)| outcome.ack_latency.as_ref()).collect();
        let lags: Vec<_> =
            outcomes.iter().filter_map(|(_, outcome)| outcome.delivery_latency.as_ref()).collect();
        for (kind, latencies, width) in [("ack", acks, 3), ("lag", lags, 1)] {
            if !latencies.is_empty() {
                series.push((
                    format!("{} {kind}", case.label()),
                    median_latency_curve(&latencies),
                    colour.stroke_width(width),
                ));
            }
        }
    }
    let latencies_ms = || series.iter().flat_map(|(_, points, _)| points).map(|(_, ms)| *ms);
    let max_ms = latencies_ms().fold(0.1, f64::max);
    let min_ms = latencies_ms().fold(max_ms, f64::min).max(0.01);
    render_svg((CHART_WIDTH_PX, 400), |area| {
        let mut chart = ChartBuilder::on(&area)
            .caption(row.title, ("sans-serif", 19))
            .margin(MARGIN_PX)
            .margin_right(2 * MARGIN_PX)
            .x_label_area_size(40)
            .y_label_area_size(60)
            .build_cartesian_2d(LogPercentileAxis(0.0..4.0), (min_ms..max_ms * 1.2).log_scale())?;
        let format_axis_label = |ms: &f64| format_number(*ms);
        chart
            .configure_mesh()
            .light_line_style(TRANSPARENT)
            .label_style(("sans-serif", 15))
            .x_labels(5)
            .y_label_formatter(&format_axis_label)
            .x_desc("percentile")
            .y_desc("ms")
            .draw()?;
        let lines = series.iter().map(|(name, points, style)| (name.clone(), points.clone(), *style));
        draw_lines_with_legend(&mut chart, lines, 0, SeriesLabelPosition::UpperLeft)
    })
}

/// One system's line in the chart of a latency curve.
struct SystemCurve {
    system: SystemUnderTest,
    colour: RGBColor,
    /// Pairs of acknowledged events per second and end-to-end p99 in milliseconds, in the order of the offered rates.
    points: Vec<(f64, f64)>,
}

fn system_curves(row: &Benchmark, trials: BenchmarkTrials<'_>) -> Vec<SystemCurve> {
    let mut curves: Vec<SystemCurve> = Vec::new();
    for (case, colour) in plotted_cases(row, trials) {
        let rate = trials.median(&case.name, Metric::EventRate);
        let Some(point) = rate.zip(trials.median(&case.name, Metric::DeliveryLatencyP99)) else { continue };
        match curves.iter().position(|curve| curve.system == case.system) {
            Some(index) => curves[index].points.push(point),
            None => curves.push(SystemCurve { system: case.system, colour, points: vec![point] }),
        }
    }
    curves
}

/// Draws each system's end-to-end p99 against the rate that it achieved.
fn latency_by_throughput_chart(row: &Benchmark, trials: BenchmarkTrials<'_>) -> Result<String, BenchError> {
    let curves = system_curves(row, trials);
    let points: Vec<(f64, f64)> = curves.iter().flat_map(|curve| curve.points.iter().copied()).collect();
    let max_rate = points.iter().map(|(rate, _)| *rate).fold(1.0, f64::max);
    let max_ms = points.iter().map(|(_, ms)| *ms).fold(0.1, f64::max);
    let min_ms = points.iter().map(|(_, ms)| *ms).fold(max_ms, f64::min).max(0.01);
    render_svg((CHART_WIDTH_PX, 400), |area| {
        let mut chart = ChartBuilder::on(&area)
            .caption(row.title, ("sans-serif", 19))
            .margin(MARGIN_PX)
            .margin_right(2 * MARGIN_PX)
            .x_label_area_size(40)
            .y_label_area_size(70)
            .build_cartesian_2d(0.0_f64..max_rate * 1.05, (min_ms * 0.8..max_ms * 1.2).log_scale())?;
        let format_axis_label = |value: &f64| format_number(*value);
        chart
            .configure_mesh()
            .light_line_style(TRANSPARENT)
            .label_style(("sans-serif", 15))
            .x_labels(6)
            .x_label_formatter(&format_axis_label)
            .y_label_formatter(&format_axis_label)
            .x_desc("events/s")
            .y_desc("end-to-end p99, ms")
            .draw()?;
        let lines = curves
            .iter()
            .map(|curve| (curve.system.label(), curve.points.clone(), curve.colour.filled().stroke_width(2)));
        draw_lines_with_legend(&mut chart, lines, 3, SeriesLabelPosition::LowerRight)
    })
}

/// Draws each line from its name, points and style. A `point_size_px` of 0 draws no markers.
pub fn draw_lines_with_legend<'a, 'b: 'a, X, Y>(
    chart: &mut ChartContext<'a, SVGBackend<'b>, Cartesian2d<X, Y>>,
    lines: impl Iterator<Item = (impl Into<String>, Vec<(f64, f64)>, ShapeStyle)>,
    point_size_px: u32,
    legend_position: SeriesLabelPosition,
) -> Result<(), Box<dyn std::error::Error>>
where
    X: Ranged<ValueType = f64>,
    Y: Ranged<ValueType = f64>,
{
    for (name, points, style) in lines {
        chart
            .draw_series(LineSeries::new(points, style).point_size(point_size_px))?
            .label(name)
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 16, y)], style));
    }
    chart
        .configure_series_labels()
        .position(legend_position)
        .label_font(("sans-serif", 15))
        .border_style(BLACK)
        .background_style(WHITE.mix(0.8))
        .draw()?;
    Ok(())
}

/// Returns the median latency over all repetitions at each percentile. The x value is the number of nines: 90 % is 1
/// and 99 % is 2. The 100th percentile is omitted, because it lies at infinity.
fn median_latency_curve(latencies: &[&LatencyQuantiles]) -> Vec<(f64, f64)> {
    let Some(first_quantiles) = latencies.first() else { return Vec::new() };
    let median_point_at = |index: usize, percentile: f64| {
        let values = latencies
            .iter()
            .filter_map(|turn| turn.micros_by_percentile.get(index))
            .map(|(_, micros)| *micros as f64 / 1000.0);
        Some((percentile_to_nines(percentile), median(values.collect())?.max(0.001)))
    };
    let points_below_p100 = first_quantiles
        .micros_by_percentile
        .iter()
        .enumerate()
        .filter(|(_, (percentile, _))| *percentile < 100.0);
    points_below_p100.filter_map(|(index, (percentile, _))| median_point_at(index, *percentile)).collect()
}

fn percentile_to_nines(percentile: f64) -> f64 {
    -(1.0 - percentile / 100.0).log10()
}

/// A percentile axis that is linear in the number of nines.
struct LogPercentileAxis(std::ops::Range<f64>);

impl Ranged for LogPercentileAxis {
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

impl ValueFormatter<f64> for LogPercentileAxis {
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
        let to_error = |error| BenchError::other(format!("cannot draw a chart: {error}"));
        area.fill(&WHITE).map_err(|error| BenchError::other(format!("cannot draw a chart: {error}")))?;
        draw(area).map_err(to_error)?;
    }
    Ok(text)
}
