//! Collects the results of the standalone suites (retention, groups, queues, Kafka listener and billing) into a table.

use std::path::PathBuf;
use std::time::Duration;

use crate::error::{BenchError, io};
use crate::measure::Bench;
use crate::plan::{Bound, Spans, System};
use crate::text::Table;
use crate::tools::Tools;

const GIB: f64 = (1_u64 << 30) as f64;

/// The fraction of the full workload size to run, in (0, 1].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Part(pub f64);

impl Part {
    /// Scales `gib` GiB and returns the result in bytes.
    pub fn bytes(self, gib: f64) -> u64 {
        (gib * GIB * self.0) as u64
    }

    /// Scales a count, to a minimum of one.
    pub fn count(self, whole: u64) -> u64 {
        ((whole as f64 * self.0) as u64).max(1)
    }

    /// Scales a duration, to a minimum of one second because clocks and counters are too coarse below that.
    pub fn time(self, seconds: f64) -> Duration {
        Duration::from_secs_f64((seconds * self.0).max(1.0))
    }
}

/// One measured result and its baseline.
#[derive(Clone, Debug, PartialEq)]
pub struct Figure {
    pub what: String,
    /// The measured value, formatted with its unit.
    pub ours: String,
    /// The formatted baseline, such as the raw machine or the same node without the feature.
    pub beside: String,
    /// The number checked against `bound`, usually the ratio of `ours` to `baseline`.
    pub value: f64,
    /// The target for `value`, if there is one.
    pub bound: Option<Bound>,
}

impl Figure {
    fn cells(self) -> Vec<String> {
        let value = format!("{:.3}", self.value);
        let (value, bound) = match self.bound {
            None => (value, String::new()),
            Some(bound) => {
                let (Bound::AtLeast(to_be) | Bound::AtMost(to_be) | Bound::Above(to_be)) = bound;
                let sign = if matches!(bound, Bound::AtLeast(_)) { "≥" } else { "≤" };
                (
                    if bound.holds(self.value) { value } else { format!("**{value}**") },
                    format!("{sign} {to_be}"),
                )
            }
        };
        vec![self.what, self.ours, self.beside, value, bound]
    }
}

/// The selected benchmarks of a suite and their results so far.
pub struct Figures {
    /// Names of the selected benchmarks.
    pub names: Vec<&'static str>,
    pub part: Part,
    tools: Tools,
    spans: Spans,
    dir: PathBuf,
    world: PathBuf,
    table: Table,
}

impl Figures {
    /// Selects the benchmarks in `only` (or `all` if it is empty), fetches the binaries for `systems` and creates
    /// `dir`.
    ///
    /// # Errors
    /// Fails if a name is unknown or the scale is out of range.
    pub async fn begin(
        part: f64,
        only: &[String],
        all: &[&'static str],
        systems: &[System],
        dir: PathBuf,
    ) -> Result<Self, BenchError> {
        if !(part > 0.0 && part <= 1.0) {
            return Err(BenchError::wrong(format!("{part} is no part of the sizes: name one up to 1")));
        }
        if let Some(unknown) = only.iter().find(|name| !all.contains(&name.as_str())) {
            let what = format!("there is no figure {unknown}; there are {}", all.join(", "));
            return Err(BenchError::wrong(what));
        }
        let is_wanted = |name: &&'static str| only.is_empty() || only.iter().any(|only| only == *name);
        let names = all.iter().copied().filter(is_wanted).collect();
        let systems = systems.to_vec();
        let tools = tokio::task::spawn_blocking(move || Tools::fetch(&systems)).await??;
        std::fs::create_dir_all(&dir).map_err(io(format!("make the folder {}", dir.display())))?;
        let dir = dir.canonicalize().map_err(io("find the folder"))?;
        let part = Part(part);
        let spans = Spans { warm: part.time(3.0), counted: part.time(30.0), limit: part.time(2.0), turns: 1 };
        let (world, table) =
            (dir.join("world"), Table::new(&["figure", "measured", "beside", "compared", "to be"]));
        Ok(Self { names, part, tools, spans, dir, world, table })
    }

    pub fn bench(&self) -> Bench<'_> {
        Bench { tools: &self.tools, spans: self.spans, dir: &self.world }
    }

    /// Logs the figures and appends them to the table.
    pub fn add(&mut self, figures: Vec<Figure>) {
        for figure in figures {
            eprintln!("  {}: {} beside {}", figure.what, figure.ours, figure.beside);
            self.table.row(figure.cells());
        }
    }

    /// Returns the table as Markdown.
    pub fn end(self) -> String {
        let _ = std::fs::remove_dir(self.dir);
        self.table.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_small_in_everything() {
        assert_eq!((Part(0.5).bytes(1.0), Part(0.001).count(100)), (1 << 29, 1));
    }

    #[test]
    fn what_misses_its_bound_is_bold() {
        let figure = |value| Figure {
            what: "w".into(),
            ours: "1".into(),
            beside: "2".into(),
            value,
            bound: Some(Bound::AtMost(1.3)),
        };
        assert_eq!(figure(1.2).cells(), ["w", "1", "2", "1.200", "≤ 1.3"]);
        assert_eq!(figure(1.4).cells()[3], "**1.400**");
    }
}
