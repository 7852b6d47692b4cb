//! Tests that a stream changes its kind, and that its tenant adopts `--survive region`, while all regions publish.

use super::*;

const OTHER_STREAM: &str = "clicks";

/// Checks that the events are exactly the acknowledged ones, and that each publisher's are in order.
fn assert_complete(name: &str, sequences: &Sequences, acked: &[String]) {
    let events = events_by_value(sequences);
    assert_eq!(events.len(), acked.len(), "{name}");
    for value in acked {
        assert_eq!(events.get(value.as_bytes()).map(Vec::len), Some(1), "{name}: copies of {value}");
    }
    for events in sequences.values() {
        let mut last_numbers = BTreeMap::new();
        for event in events {
            let value = std::str::from_utf8(event.value.as_deref().unwrap()).unwrap();
            let (region, number) = value.split_once(' ').unwrap();
            let number: u64 = number.parse().unwrap();
            assert!(last_numbers.insert(region, number) < Some(number), "{name}: {value} is out of order");
        }
    }
}

#[test]
fn stream_and_tenant_are_converted_under_load() {
    let cluster = TestCluster::start(ClusterSetup::default());
    cluster.create_stream(STREAM, 2);
    cluster.create_stream(OTHER_STREAM, 1);
    let runtime = Runtime::new().expect("a runtime");
    // The readers of an ordered stream accept no error.
    let start_reader = |regions: &[&str]| Reader::start(&runtime, &cluster, StreamKind::Ordered, regions);
    let live_readers = [start_reader(&["us"]), start_reader(&["eu"]), start_reader(&REGIONS)];
    let start_publisher = |region: &'static str, stream: &str| {
        let events = (0_u64..).map(move |number| {
            let value = format!("{region} {number}");
            (value.clone(), Event::new(value).with_key(format!("key-{}", number % 64)))
        });
        LoadGenerator::start(&runtime, &cluster, region, stream, EVENTS_PER_SEC_PER_REGION, events)
    };
    let mut publishers = REGIONS.map(|region| start_publisher(region, STREAM));
    let other_publisher = start_publisher("ap", OTHER_STREAM);

    let run = |line: &str| cluster.run_cli(&line.split(' ').collect::<Vec<_>>());
    let adopt = "tenant update default --survive region --home eu --convert-streams --yes";
    let _ = run(&format!("{adopt} --prefer-regions mars")).assert_failed_with(&["mars"]);
    let preview = String::from_utf8(run(&format!("{adopt} --dry-run")).assert_success().stdout).unwrap();
    assert_eq!(preview.matches("keep the Kafka offsets of eu").count(), 2, "{preview}");
    for (line, is_ordered) in [
        ("stream convert orders --to home --home eu --yes", false),
        ("stream convert orders --to ordered --yes", true),
        ("stream convert orders --to home --yes", false),
        (adopt, false),
    ] {
        publishers.iter_mut().for_each(|publisher| _ = publisher.wait_for_ack(&runtime));
        let _ = run(line).assert_success();
        let stream: serde_json::Value = run("stream show orders --json").assert_success().json();
        assert_eq!(stream["home"]["global_order"], is_ordered, "{line}: {stream}");
    }
    publishers.iter_mut().for_each(|publisher| _ = publisher.wait_for_ack(&runtime));
    let mut acked = Vec::new();
    for publisher in publishers {
        let events = publisher.finish(&runtime);
        let pause = meridian_chaos::longest_time_between_acks(&events);
        print_uncaptured_line(&format!("{} events, with a longest pause of {pause:?}", events.len()));
        acked.extend(events.into_iter().map(|event| event.value));
    }
    let expected: Vec<String> =
        other_publisher.finish(&runtime).into_iter().map(|event| event.value).collect();
    let mut stored = Vec::new();
    let options = ["--from", "start", "--until-latest"];
    meridian_chaos::consume_with_options(&cluster, "eu", OTHER_STREAM, &options, WAIT_TIMEOUT, |row| {
        stored.push(row.value)
    });
    assert_eq!(stored, expected);

    let new_readers = REGIONS.map(|region| start_reader(&[region]));
    for reader in live_readers.iter().chain(&new_readers) {
        let sequences = wait_until(&format!("{} has all events", reader.name), WAIT_TIMEOUT, || {
            let sequences = reader.snapshot();
            let count = events_by_value(&sequences).len();
            if count >= acked.len() { Ok(sequences) } else { Err(format!("{count} of {}", acked.len())) }
        });
        assert_complete(&reader.name, &sequences, &acked);
    }
    for reader in &new_readers {
        assert_eq!(compare(&reader.snapshot(), &new_readers[0].snapshot()), Ok(()), "{}", reader.name);
    }
}

#[test]
fn restores_keep_the_latest_values_of_a_converted_stream() {
    let (cluster, backups) = (TestCluster::start(ClusterSetup::default()), tempfile::tempdir().unwrap());
    let run = |line: &str| {
        let args: Vec<_> = line.split(' ').chain(["--region", "us"]).collect();
        String::from_utf8(cluster.run_cli(&args).assert_success().stdout).unwrap()
    };
    let publish = |region: &str, keys: &str, value: u32| {
        let events: Vec<_> =
            keys.chars().map(|key| format!(r#"{{"key":"{key}","value":{value}}}"#)).collect();
        cluster.publish(region, STREAM, &events, &["--with-metadata"]);
    };
    cluster.create_stream(STREAM, 2);
    publish("eu", "abcd", 1);
    publish("us", "abc", 2);
    publish("eu", "c", 3);
    let location = backups.path().display();
    for (number, kind) in ["home", "ordered", "home"].into_iter().enumerate() {
        run(&format!("stream convert orders --to {kind} --home us --yes"));
        publish("us", "b", 4);
        run(&format!("backup create {location}"));
        for mode in ["keep-offsets", "merge"] {
            let name = format!("{mode}-{number}");
            run(&format!("backup restore {location} --stream orders --as {name} --{mode}"));
            let output = run(&format!("consume {name} --latest-by-key --until-latest"));
            let mut values: Vec<_> = output.lines().collect();
            values.sort_unstable();
            assert_eq!(values, ["1", "2", "3", "4"], "{name}");
        }
    }
}
