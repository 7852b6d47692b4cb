//! Tests the report with synthetic records.

use super::*;
use crate::latency::LatencyQuantiles;
use crate::machine::MachineInfo;
use crate::plan::BenchTimings;
use crate::record::CaseOutcome;
use crate::usage::DiskWriteRate;

const MIB: f64 = (1 << 20) as f64;

fn record(row: &str, case: &str, repetition: usize, result: Result<CaseOutcome, String>) -> CaseRecord {
    let [git_commit, finished_at, row, case] = ["c", "now", row, case].map(str::to_owned);
    CaseRecord {
        git_commit,
        finished_at,
        benchmark_name: row,
        case_name: case,
        repetition,
        measured_secs: 3.0,
        result,
    }
}

fn results_of(records: Vec<CaseRecord>) -> RunResults {
    let machine = MachineInfo::detect(std::path::Path::new("."));
    RunResults {
        machine,
        competitor_versions: vec![],
        timings: BenchTimings::STANDARD,
        warnings: vec![],
        records,
        run_secs: 7.0,
    }
}

/// Returns two turns of `mirror-batched`, in which Meridian stores 500 MiB/s.
fn mirror_results(disk_mib: f64) -> RunResults {
    let mut records = Vec::new();
    for (turn, meridian_rate) in [(1, 200_000.0), (2, 300_000.0)] {
        let mut add = |case, outcome| records.push(record("mirror-batched", case, turn, Ok(outcome)));
        let disk_write_rate = Some(DiskWriteRate { operations_per_sec: 1.0, bytes_per_sec: 600.0 * MIB });
        add(
            "meridian",
            CaseOutcome {
                acked_events_per_sec: meridian_rate,
                stored_bytes_per_sec: Some(500.0 * MIB),
                disk_write_rate,
                ..CaseOutcome::default()
            },
        );
        for (case, acked_events_per_sec) in [
            ("kafka-throughput", 100_000.0),
            ("jetstream-lazy", 25_000.0),
            ("jetstream-lazy-batched", 50_000.0),
        ] {
            add(case, CaseOutcome { acked_events_per_sec, ..CaseOutcome::default() });
        }
        for (case, value_bytes_per_sec) in
            [(DISK_OVERWRITE_CASE_NAME, disk_mib * MIB), (DISK_APPEND_CASE_NAME, 300.0 * MIB)]
        {
            add(
                case,
                CaseOutcome {
                    value_bytes_per_sec,
                    stored_bytes_per_sec: Some(value_bytes_per_sec),
                    ..CaseOutcome::default()
                },
            );
        }
    }
    results_of(records)
}

fn assert_has_line(text: &str, line: &str) {
    assert!(text.lines().any(|actual| actual == line), "no line {line} in:\n{text}");
}

#[test]
fn reports_verdict_for_every_target() {
    let text = Report::new(&mirror_results(1000.0)).render(None);
    for line in [
        "| `mirror-batched` | events/s | 250,000 | Kafka: 100,000 | 2.50 (2.00–3.00) | ≥ 3.5 | **missed** |",
        "| `mirror-batched` | stored MiB/s | 500 | disk, overwriting 1024 KiB: 1,000 | 0.50 (0.50–0.50) |",
        "| `mirror-batched` | events/s | 250,000 | JetStream: 25,000 | 10.0 (8.00–12.0) | ≥ 7 | met |",
        "| `mirror-batched` | events/s | 250,000 | JetStream, batched: 50,000 | 5.00 (4.00–6.00) |",
        "| Meridian | 2 | 250,000 (200,000–300,000) | 600 | 0.60 / 2.00 |",
    ] {
        assert_has_line(&text, line);
    }
}

#[test]
fn shows_figures_of_invalid_trials_and_lists_failures() {
    let ack_latency = Some(LatencyQuantiles {
        p50_micros: 1_000,
        p99_micros: 17_000,
        max_micros: 20_000,
        micros_by_percentile: vec![(50.0, 1_000), (99.0, 17_000)],
    });
    let invalid =
        CaseOutcome { ack_latency, invalid_reason: Some("sender late".to_owned()), ..CaseOutcome::default() };
    let results = results_of(vec![
        record("lag-5000", "meridian", 1, Ok(invalid)),
        record("lag-5000", "jetstream-lazy", 1, Err("it ended\nwith a long log".to_owned())),
    ]);
    let report = Report::new(&results);
    let text = report.render(None);
    for line in [
        "| `lag-5000` | ack p99, ms | 17.0 | JetStream: – | – † | ≤ 2 | **no result** |",
        "| Meridian † | 1 | 17.0 | 1.00 |",
        "- Meridian, trial 1: invalid: sender late.",
        "- JetStream, trial 1: **failed**: it ended.",
    ] {
        assert_has_line(&text, line);
    }
    let svg = charts::draw_benchmark_chart(&report.benchmarks[0], &results.records).unwrap();
    assert!(svg.contains("99.9 %") && svg.contains("Meridian ack") && !svg.contains("JetStream"), "{svg}");
}

#[test]
fn headline_prefers_steady_state_and_counts_unsteady_trials() {
    let mut results = mirror_results(1000.0);
    assert!(!Report::new(&results).render(None).contains("steady"));
    for case in ["meridian", "kafka-throughput", "jetstream-lazy", "jetstream-lazy-batched"] {
        let invalid_reason = (case == "kafka-throughput").then(|| "the rate did not level off".to_owned());
        let outcome = CaseOutcome { acked_events_per_sec: 9_000.0, invalid_reason, ..CaseOutcome::default() };
        results
            .records
            .push(CaseRecord { measured_secs: 60.0, ..record("steady-mirror", case, 1, Ok(outcome)) });
    }
    let report = Report::new(&results);
    let headline = report.render_headline().unwrap();
    for part in ["**9,000 events", "measured for 60 s", "1 did not reach a steady state"] {
        assert!(headline.contains(part), "{headline}");
    }
    assert_has_line(&report.render(None), "- Kafka, trial 1: invalid: the rate did not level off.");
}

#[test]
fn latency_curve_has_one_line_per_system() {
    let point = |(case, acked_events_per_sec, p99_micros): (&str, f64, u64)| {
        let delivery_latency =
            Some(LatencyQuantiles { p50_micros: 1_000, p99_micros, ..LatencyQuantiles::default() });
        let outcome = CaseOutcome { acked_events_per_sec, delivery_latency, ..CaseOutcome::default() };
        record("latency-curve", case, 1, Ok(outcome))
    };
    let points = [
        ("meridian-secure-10000", 10_000.0, 2_000),
        ("kafka-latency-flush-10000", 10_000.0, 5_000),
        ("kafka-latency-flush-400000", 150_000.0, 9_000_000),
    ];
    let results = results_of(points.map(point).to_vec());
    let report = Report::new(&results);
    let text = report.render(None);
    assert_has_line(&text, "| Kafka, fsync, 400000 | 1 | 9,000 | 1.00 | 150,000 |");
    assert!(text.contains("Kafka uses TLS only between its brokers"), "{text}");
    let svg = charts::draw_benchmark_chart(&report.benchmarks[0], &results.records).unwrap();
    assert!(svg.contains("end-to-end p99") && !svg.contains("JetStream"), "{svg}");
    assert_eq!(svg.matches("Kafka, fsync").count(), 1, "{svg}");
}

#[test]
fn reads_outcomes_without_warm_up_loads() {
    let mut json = serde_json::to_value(CaseOutcome::default()).unwrap();
    for field in ["warm_up_load_events", "warm_up_load_rates"] {
        json.as_object_mut().unwrap().remove(field).unwrap();
    }
    assert_eq!(serde_json::from_value::<CaseOutcome>(json).unwrap(), CaseOutcome::default());
}

#[test]
fn notes_trials_with_an_unusual_cpu_speed() {
    let trial = |(turn, speed)| {
        record(
            "mirror-single",
            "meridian",
            turn,
            Ok(CaseOutcome { min_cpu_speed_bytes_per_sec: Some(speed), ..CaseOutcome::default() }),
        )
    };
    let text = Report::new(&results_of([(1, 2.0), (2, 1.0), (3, 2.1)].map(trial).to_vec())).render(None);
    assert_has_line(&text, "- Meridian, trial 2: the CPU ran at 0.5 times its median speed.");
    assert_eq!(text.matches("the CPU ran").count(), 1);
}

#[test]
fn publishing_replaces_only_generated_text() {
    let dir = tempfile::tempdir().unwrap();
    let (root, json_path) = (dir.path(), dir.path().join("report.json"));
    let read = |path: &str| std::fs::read_to_string(root.join(path)).unwrap();
    write_report(&mirror_results(1000.0), &root.join("report.md")).unwrap();
    assert!(read("report.md").contains("(pictures/mirror-batched.svg)"));
    std::fs::create_dir_all(root.join("docs/reference")).unwrap();
    let pages = ["docs/reference/benchmarks.md", "README.md"];
    std::fs::write(root.join(pages[0]), "no markers").unwrap();
    assert!(publish_results_to_docs(&json_path, &[], root).is_err());
    let page = "head\n<!-- generated by meridian-benches --publish -->\nstale\n<!-- end of generated text -->\ntail\n";
    for path in pages {
        std::fs::write(root.join(path), page).unwrap();
    }
    publish_results_to_docs(&json_path, &[], root).unwrap();
    let published = pages.map(read);
    for text in &published {
        assert!(
            text.starts_with("head\n") && text.ends_with("\ntail\n") && !text.contains("stale"),
            "{text}"
        );
        assert!(text.contains("**250,000 events of 1 KiB per second**. That is 2.5 times"), "{text}");
    }
    let svg = read("docs/images/benchmarks/mirror-batched.svg");
    assert!(svg.contains("250,000") && svg.contains("Kafka") && !svg.contains("disk"), "{svg}");
    publish_results_to_docs(&json_path, &[], root).unwrap();
    assert_eq!(pages.map(read), published);

    let publish_with = |other: &RunResults| {
        write_report(other, &root.join("other.md")).unwrap();
        publish_results_to_docs(&json_path, &[root.join("other.json")], root)
            .map_err(|error| error.to_string())
    };
    assert!(publish_with(&mirror_results(1.0)).unwrap_err().contains("also has mirror-batched"));
    let mut other = results_of(vec![record("mirror-single", "meridian", 1, Err("no disk".to_owned()))]);
    publish_with(&other).unwrap();
    assert!(read(pages[0]).contains("**250,000 events") && read(pages[0]).contains("**failed**: no disk"));
    other.machine.git_commit = "another".to_owned();
    assert!(publish_with(&other).unwrap_err().contains("it measured commit another"));
}

#[test]
fn computes_median() {
    assert_eq!(
        [vec![], vec![3.0], vec![2.0, 1.0], vec![9.0, 1.0, 2.0]].map(median),
        [None, Some(3.0), Some(1.5), Some(2.0)]
    );
}
