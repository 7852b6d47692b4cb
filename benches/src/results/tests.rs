//! Tests the report with synthetic records.

use super::*;
use crate::plan::{
    BatchMode, Case, JetStreamSyncMode, PublishLoad, SecurityMode, SystemUnderTest, Target, Topology,
    Workload,
};

fn sample_benchmark() -> Benchmark {
    let make_case = |name: &str, system| {
        let workload = Workload::Publish(PublishLoad::at_full_speed(BatchMode::Single, Some(1)));
        Case { name: name.to_owned(), system, topology: Topology::SingleNode, workload }
    };
    let target = |metric, bound| Target {
        metric,
        evaluated_case: "meridian",
        baseline_case: Some("jetstream-lazy"),
        bound,
    };
    Benchmark {
        name: "made-up",
        title: "A row",
        cases: vec![
            make_case("meridian", SystemUnderTest::Meridian(SecurityMode::Off)),
            make_case("jetstream-lazy", SystemUnderTest::JetStream(JetStreamSyncMode::Lazy)),
        ],
        targets: vec![
            target(Metric::EventRate, TargetBound::AtLeast(2.0)),
            target(Metric::CpuPerEvent, TargetBound::AtMost(0.25)),
            target(Metric::LagP99, TargetBound::AtMost(1.0)),
            target(Metric::AckP50, TargetBound::MaxAboveBaseline(0.2)),
        ],
        in_short_run: true,
    }
}

fn sample_record(case: &str, turn: usize, result: Result<CaseOutcome, String>) -> CaseRecord {
    let (commit, when, row) = ("c".to_owned(), "now".to_owned(), "made-up".to_owned());
    CaseRecord { commit, when, row, case: case.to_owned(), turn, counted: 10.0, result }
}

fn sample_outcome(rate: f64, cpu: f64) -> CaseOutcome {
    let mut outcome = CaseOutcome { rate, bytes: rate * 1024.0, events: 1_000_000, ..CaseOutcome::default() };
    outcome.usage.nodes = vec![("us-1".to_owned(), cpu)];
    outcome.usage.peak_rss = vec![100 << 20];
    outcome.ack = Some(Quantiles { p50: (cpu * 100.0) as u64, ..Quantiles::default() });
    outcome
}

fn render_report(records: &[CaseRecord], bench_profile: BuildProfile) -> String {
    let machine = MachineInfo::detect(std::path::Path::new("."));
    let disk = || SyncRate { bytes: 4096, took: crate::latency::Quantiles::default(), rate: 1e6 };
    let new_limits = || MachineLimits { disk: [disk(), disk(), disk()], tcp: 1e9, copy: 1e9, crc: 1e9 };
    let (rows, limits) = ([sample_benchmark()], [new_limits(), new_limits()]);
    let (timings, server_profile) = (BenchTimings::FULL, Some(bench_profile));
    let machine = &machine;
    Report {
        benchmarks: &rows,
        timings,
        machine,
        bench_profile,
        server_profile,
        limits: &limits,
        records,
        run_secs: 7.0,
    }
    .render()
}

#[test]
fn reports_verdict_for_every_target() {
    let records = [
        sample_record(
            "meridian",
            1,
            Ok(CaseOutcome { way: Some("past the page cache".to_owned()), ..sample_outcome(3000.0, 2.0) }),
        ),
        sample_record("jetstream-lazy", 1, Ok(sample_outcome(1000.0, 4.0))),
    ];
    let report = render_report(&records, BuildProfile::Release);
    let find_line = |needle: &str| report.lines().find(|line| line.contains(needle)).unwrap().to_owned();
    assert_eq!(
        find_line("| events/s |"),
        "| made-up | events/s | 3,000 | jetstream-lazy | 1,000 | 3.00 | 3.00 to 3.00 | at least 2× | reached |"
    );
    assert!(find_line("µs an event | 2.00").ends_with("| 0.50 | 0.50 to 0.50 | at most 0.25× | MISSED |"));
    assert!(find_line("lag p99").ends_with("| NO FIGURE |"));
    assert!(find_line("ack p50").ends_with("| 0.40 | -0.20 | -0.20 to -0.20 | at most 0.2 more | reached |"));
    assert!(report.contains("| meridian | 1 | 3,000 | 2.93 |"));
    assert!(report.contains("Meridian wrote its large rounds past the page cache in 1 runs.\n"));
    assert!(!report.contains("Dev profile"));
    assert!(
        find_line("all of these")
            .ends_with("| 100 | jetstream-lazy | 100 | 1.00 | – | at most 0.5× | MISSED |")
    );
}

#[test]
fn lists_failed_and_invalid_runs() {
    let invalid_outcome =
        CaseOutcome { invalid: Some("sent at 50 % of the rate".to_owned()), ..sample_outcome(500.0, 1.0) };
    let records = [
        sample_record("meridian", 1, Ok(invalid_outcome)),
        sample_record("jetstream-lazy", 1, Err("it ended\nwith many words".to_owned())),
    ];
    let report = render_report(&records, BuildProfile::Dev);
    assert!(report.contains("- meridian turn 1: no figure: sent at 50 % of the rate\n"));
    assert!(report.contains("- jetstream-lazy turn 1: failed: it ended\n") && !report.contains("many words"));
    assert!(report.contains("| meridian | 0 | – |") && report.contains("**Dev profile"));
}
