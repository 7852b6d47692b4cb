//! Runs a range of seeds in parallel, and adds up what they reached.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::plan::{Action, Plan};
use crate::run::{Error, Options, Run};

#[derive(Debug, clap::Args)]
pub struct Search {
    /// The first seed. Default: a random one.
    #[arg(long)]
    from: Option<u64>,
    /// The number of seeds.
    #[arg(long, default_value = "100")]
    seeds: NonZero<usize>,
    /// Skips the seeds whose plan lacks this text, such as "3 x 1", "Bank on Home" or "Isolate". Repeatable.
    #[arg(long, value_name = "TEXT")]
    with: Vec<String>,
    /// Skips the seeds whose plan has this text, such as "survives". Repeatable.
    #[arg(long, value_name = "TEXT")]
    without: Vec<String>,
    /// Prints the seeds' headings instead of running them.
    #[arg(long)]
    list: bool,
    /// Starts no seed after this many minutes.
    #[arg(long)]
    minutes: Option<NonZero<u32>>,
    /// The number of seeds that run at once. Default: the number of CPUs.
    #[arg(long)]
    jobs: Option<NonZero<usize>>,
}

#[derive(Default)]
struct Totals {
    runs: usize,
    simulated_time: Duration,
    coverage: BTreeMap<String, u64>,
    failed_seeds: BTreeSet<u64>,
}

impl Totals {
    fn add(&mut self, run: Run) {
        if run.first_failure().is_some() {
            println!("{run}");
            self.failed_seeds.insert(run.plan.seed);
        }
        self.simulated_time += run.summary.simulated_time;
        for (what, count) in run.report.coverage {
            *self.coverage.entry(what).or_default() += count;
        }
    }
}

impl Search {
    /// Returns whether all seeds passed.
    pub fn run(&self) -> Result<bool, Error> {
        let (from, started_at) = (self.from.unwrap_or_else(|| rand::random::<u64>() >> 16), Instant::now());
        let has_time = |_: &u64| {
            self.minutes.is_none_or(|limit| started_at.elapsed().as_secs() / 60 < limit.get().into())
        };
        let is_wanted = |seed: &u64| {
            let plan = Plan::from_seed(*seed);
            self.with.iter().all(|text| plan.mentions(text))
                && !self.without.iter().any(|text| plan.mentions(text))
        };
        if !(0..100_000).any(|count| is_wanted(&from.wrapping_add(count))) {
            return Err(Error::NoSuchPlan(self.with.clone(), self.without.clone()));
        }
        let seeds = (from..=u64::MAX).filter(is_wanted).take(self.seeds.get());
        if self.list {
            seeds.for_each(|seed| println!("{}", Plan::from_seed(seed)));
            return Ok(true);
        }
        println!("Simulating whole nodes from seed {from}");
        let seeds = Mutex::new(seeds.take_while(has_time));
        let coverage = Action::all().map(|action| (format!("step: {action:?}"), 0)).collect();
        let totals = Mutex::new(Totals { coverage, ..Totals::default() });
        let allowed = sched_getaffinity(None).map_err(std::io::Error::from)?;
        let cpus: Vec<_> = (0..CpuSet::MAX_CPU).filter(|&cpu| allowed.is_set(cpu)).collect();
        let jobs = self.jobs.map_or(cpus.len(), NonZero::get).min(cpus.len());
        let work = |job: usize| {
            // A run stays on the CPU where it starts, so the jobs must not share any.
            let mut own_cpus = CpuSet::new();
            cpus.iter().skip(job).step_by(jobs).for_each(|&cpu| own_cpus.set(cpu));
            sched_setaffinity(None, &own_cpus).map_err(std::io::Error::from)?;
            for seed in std::iter::from_fn(|| seeds.lock().next()) {
                let (result, mut totals) =
                    (Run::simulate(Plan::from_seed(seed), &Options::default()), totals.lock());
                totals.runs += 1;
                match result {
                    Err(error @ (Error::Driver { .. } | Error::Supervisor { .. })) => {
                        println!("FAILED: {error}");
                        totals.failed_seeds.insert(seed);
                    }
                    result => totals.add(result?),
                }
            }
            Ok::<_, Error>(())
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..jobs).map(|job| scope.spawn(move || work(job))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("the supervisor does not panic"))
        })?;

        let Totals { runs, simulated_time, coverage, failed_seeds } = totals.into_inner();
        coverage.iter().for_each(|(what, count)| println!("{count:9} {what}"));
        println!(
            "Seeds: {runs}, {jobs} at a time; simulated {simulated_time:.0?} in {:.0?}",
            started_at.elapsed()
        );
        if failed_seeds.is_empty() {
            println!("PASSED: no failures");
        } else {
            println!(
                "FAILED: seeds {failed_seeds:?}; examine one with `replay SEED --keep DIR` or `shrink SEED`"
            );
        }
        Ok(failed_seeds.is_empty())
    }
}
