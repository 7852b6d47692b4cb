//! Detects leaks and slowdowns in the soak test, by comparing early and late samples of resource use and latency. Also
//! draws the samples as a chart.

use plotters::prelude::*;

use crate::error::BenchError;
use crate::figures::BenchMeasurement;
use crate::plan::TargetBound;
use crate::results::{draw_lines_with_legend, median};

const CHART_WIDTH_PX: u32 = 900;
const PANEL_HEIGHT_PX: u32 = 190;
const LINE_COLOURS: [RGBColor; 2] = [RGBColor(31, 119, 180), RGBColor(255, 127, 14)];

/// The samples of one quantity, which are evenly spaced over the run.
pub struct SampleSeries {
    title: &'static str,
    /// The highest allowed ratio of the median late in the run to the median early in the run.
    max_growth_ratio: f64,
    /// The samples of each node.
    samples_by_node: Vec<(String, Vec<f64>)>,
}

impl SampleSeries {
    pub fn new(title: &'static str, max_growth_ratio: f64) -> Self {
        Self { title, max_growth_ratio, samples_by_node: Vec::new() }
    }

    pub fn push(&mut self, node: &str, value: f64) {
        match self.samples_by_node.iter_mut().find(|(name, _)| name == node) {
            Some((_, values)) => values.push(value),
            None => self.samples_by_node.push((node.to_owned(), vec![value])),
        }
    }

    /// Compares each node's median in the last fifth of the run with that in the second fifth. The first fifth is the
    /// warm-up, in which caches fill and the stream reaches its retention limit.
    pub fn compare_late_and_early_medians(&self) -> Vec<BenchMeasurement> {
        let compare_line = |(node, values): &(String, Vec<f64>)| {
            let [early, late] = [1, 4].map(|fifth| {
                median(values[values.len() * fifth / 5..values.len() * (fifth + 1) / 5].to_vec())
                    .unwrap_or(f64::NAN)
            });
            BenchMeasurement {
                label: format!("{}, {node}: the last fifth of the run, compared with the second", self.title),
                measured_text: format!("{late:.1}"),
                baseline_text: format!("{early:.1}"),
                value_checked_against_target: late / early,
                target_bound: Some(TargetBound::AtMost(self.max_growth_ratio)),
            }
        };
        self.samples_by_node.iter().map(compare_line).collect()
    }
}

/// Returns an SVG chart with one panel for each series.
///
/// # Errors
/// Fails if drawing fails.
pub fn draw_chart(all_series: &[SampleSeries], minutes: f64) -> Result<String, BenchError> {
    let mut svg = String::new();
    draw_chart_panels(&mut svg, all_series, minutes)
        .map_err(|error| BenchError::other(format!("cannot draw the soak test's chart: {error}")))?;
    Ok(svg)
}

fn draw_chart_panels(
    svg: &mut String,
    all_series: &[SampleSeries],
    minutes: f64,
) -> Result<(), Box<dyn std::error::Error>> {
    let size_px = (CHART_WIDTH_PX, PANEL_HEIGHT_PX * all_series.len() as u32);
    let area = SVGBackend::with_string(svg, size_px).into_drawing_area();
    area.fill(&WHITE)?;
    for (panel, series) in area.split_evenly((all_series.len(), 1)).iter().zip(all_series) {
        let max_value =
            series.samples_by_node.iter().flat_map(|(_, values)| values).copied().fold(1.0, f64::max);
        let mut chart = ChartBuilder::on(panel)
            .caption(series.title, ("sans-serif", 16))
            .margin(10)
            .x_label_area_size(32)
            .y_label_area_size(60)
            .build_cartesian_2d(0.0..minutes, 0.0..max_value * 1.15)?;
        chart.configure_mesh().light_line_style(TRANSPARENT).y_labels(5).x_desc("minutes").draw()?;
        let colours = LINE_COLOURS.into_iter().cycle();
        let lines = series.samples_by_node.iter().zip(colours).map(|((node, values), colour)| {
            let minute_of = |index: usize| minutes * (index + 1) as f64 / values.len() as f64;
            let points: Vec<(f64, f64)> =
                values.iter().enumerate().map(|(index, value)| (minute_of(index), *value)).collect();
            (node.clone(), points, colour.stroke_width(2))
        });
        draw_lines_with_legend(&mut chart, lines, 0, SeriesLabelPosition::LowerRight)?;
    }
    area.present()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_the_warm_up_and_shows_a_leak() {
        let mut series = SampleSeries::new("Memory", 1.2);
        for sample in 0..15 {
            series.push("flat", if sample < 3 { 1.0 } else { 50.0 });
            series.push("leaking", f64::from(sample));
        }
        let ratios: Vec<f64> = series
            .compare_late_and_early_medians()
            .iter()
            .map(|figure| figure.value_checked_against_target)
            .collect();
        assert_eq!(ratios, [1.0, 13.0 / 4.0]);
        assert!(draw_chart(&[series], 30.0).unwrap().contains("leaking"));
    }
}
