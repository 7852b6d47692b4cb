//! End-to-end test of `import kafka`. Meridian's Kafka listener acts as the source, with TLS, a password and offsets
//! that do not start at 0.

use serde_json::Value;
use tempfile::TempDir;

use super::TestUser;
use super::backup::parse_json;
use super::groups::{MemberProcess, publish, wait_until};

#[test]
fn imports_topic_and_group_exactly_once_despite_restarts() {
    let user = TestUser(TempDir::new().unwrap());
    let home = user.0.path();
    let dev = user.start_cluster(&home.join("data"), " --secure --kafka");
    let read_home_file = |file: &str| std::fs::read_to_string(home.join(file)).unwrap();
    let find_broker = || {
        read_home_file("data.log")
            .lines()
            .find_map(|line| Some(line.strip_prefix("Kafka in us: ")?.to_owned()))
    };
    wait_until("dev says where Kafka's clients go", || find_broker().is_some());
    let broker = find_broker().unwrap();
    let us_target_args = "--cluster data/cluster.json --region us";
    for (file, password) in [("good", read_home_file("data/owner.key").trim()), ("bad", "not-this-one")] {
        let client_properties = format!(
            "\u{feff}security.protocol=SASL_SSL\r\nssl.truststore.location=data/pki/ca.crt\r\nsasl.mechanism=PLAIN\r\n\
             sasl.jaas.config=PlainLoginModule required \\\r\n  username=\"ada\" password=\"{password}\";\r\n"
        );
        std::fs::write(home.join(file), client_properties).unwrap();
    }
    let base_import_command = format!("import kafka --bootstrap-server {broker} {us_target_args}");
    let import_command =
        format!("{base_import_command} --command-config good --topic orders --rename orders=copy --json");
    // Reads each partition's events in order, without the fields that an import changes.
    let read_events = |stream: &str, extra_args: &str| {
        let printed_events = user.run_ok(&format!(
            "consume {stream} --until-caught-up --with-metadata {us_target_args}{extra_args}"
        ));
        let summarise_event =
            |row: Value| ["partition", "key", "value", "timestamp"].map(|field| row[field].to_string());
        let mut events: Vec<_> = printed_events.lines().map(parse_json).map(summarise_event).collect();
        events.sort_by_key(|event| event[0].clone());
        events
    };

    user.run_ok(&format!("stream create orders --partitions 2 --retention 3d {us_target_args}"));
    publish(&user, 0..50, us_target_args);
    user.run_ok(&format!("stream trim orders --before now --yes {us_target_args}"));
    wait_until("the first events are gone", || read_events("orders", "").is_empty());
    user.run_ok(&format!("group create orders billing --from end {us_target_args}"));
    publish(&user, 50..100, us_target_args);
    assert_eq!(read_events("orders", " --group billing").len(), 50);
    publish(&user, 100..130, us_target_args);

    for (line, code, expected) in [
        (format!("{base_import_command} --command-config bad"), 3, "correct the username or password"),
        (base_import_command.clone(), 4, "whether it requires TLS"),
        (format!("{base_import_command} --command-config good --topic ordres"), 2, "did you mean orders"),
        (format!("{base_import_command} --command-config good --topic orders,"), 2, "an extra comma"),
        (format!("{import_command} --rename orders=other"), 2, "two streams"),
        (
            format!("{base_import_command} --command-config good --topic orders"),
            2,
            "cannot import a stream into itself",
        ),
    ] {
        let output = user.run(&line);
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {stderr}");
        assert!(stderr.contains(expected) && !stderr.contains("not-this-one"), "{line}: {stderr}");
    }
    let import_plan = parse_json(&user.run_ok(&format!("{import_command} --dry-run")));
    assert_eq!(
        (&import_plan["topics"][0]["offsets"], &import_plan["groups"][0]),
        (&80.into(), &"billing".into()),
        "{import_plan}"
    );
    assert!(!user.run_ok(&format!("stream list {us_target_args}")).contains("copy"));

    // A second import takes over from the first. After the second is killed, a third resumes where it stopped.
    let mut first_import = user
        .command(&import_command)
        .stdout(std::fs::File::create(home.join("first")).unwrap())
        .spawn()
        .unwrap();
    wait_until("the first has caught up", || read_home_file("first").contains("publishers_can_switch"));
    let second_import = MemberProcess::start(&user, "second", &import_command);
    user.run_ok(&format!("stream update orders --partitions 3 {us_target_args}"));
    publish(&user, 130..200, us_target_args);
    wait_until("the first ends", || first_import.try_wait().unwrap().is_some());
    assert!(
        String::from_utf8(first_import.wait_with_output().unwrap().stderr).unwrap().contains("taken over")
    );
    wait_until("the second has all", || read_home_file("second").contains("\"copied\":150"));
    drop(second_import);
    publish(&user, 200..220, us_target_args);
    let parse_last_json_line = |printed: String| parse_json(printed.lines().last().unwrap());
    let final_status = parse_last_json_line(
        user.run_ok(&format!("{import_command} --until-caught-up --global-groups bill.*")),
    );
    assert_eq!(
        parse_json(&user.run_ok(&format!("group show copy billing --json {us_target_args}")))["scope"],
        "global"
    );
    assert_eq!(
        (&final_status["copied"], &final_status["groups"][0]["state"]),
        (&170.into(), &"ready".into()),
        "{final_status}"
    );
    let copied_events = read_events("copy", "");
    assert!(copied_events.iter().flatten().all(|field| field != "null"), "{:?}", copied_events[0]);
    assert_eq!(copied_events, read_events("orders", ""));

    // The imported group resumes at the same events as the source group, and a later import does not rewind it.
    let resumed_events = read_events("copy", " --group billing");
    assert_eq!(
        parse_last_json_line(user.run_ok(&format!("{import_command} --until-caught-up")))["groups"][0]["state"],
        "moved"
    );
    assert!(read_events("copy", " --group billing").is_empty());
    assert_eq!((resumed_events.len(), resumed_events), (120, read_events("orders", " --group billing")));

    // After the imported group is reset locally, a later import does not move it forward again.
    user.run_ok(&format!("group reset copy billing --to start {us_target_args}"));
    assert_eq!(
        parse_last_json_line(user.run_ok(&format!("{import_command} --until-caught-up")))["groups"][0]["state"],
        "moved"
    );
    assert_eq!(read_events("copy", " --group billing").len(), 170);

    // Events from other publishers are not mistaken for imported ones after the stream is trimmed.
    user.run_ok(&format!("publish copy --file events.ndjson --key-field key {us_target_args}"));
    user.run_ok(&format!("stream trim copy --before now --yes {us_target_args}"));
    wait_until("the copies are gone", || read_events("copy", "").is_empty());
    publish(&user, 220..225, us_target_args);
    assert_eq!(
        parse_last_json_line(user.run_ok(&format!("{import_command} --until-caught-up")))["copied"],
        175
    );
    assert_eq!(read_events("copy", "").len(), 5);

    let repeat_output = user.run(&format!(
        "{base_import_command} --command-config good --topic orders --rename orders=other --dry-run"
    ));
    assert!(
        String::from_utf8(repeat_output.stderr).unwrap().contains("was already imported into stream copy")
    );

    // An idle import still ends when its stream is deleted.
    let mut idle_import = user
        .command(&import_command)
        .stdout(std::fs::File::create(home.join("idle")).unwrap())
        .spawn()
        .unwrap();
    wait_until("it has caught up", || read_home_file("idle").contains("publishers_can_switch"));
    user.run_ok(&format!("stream delete copy --yes {us_target_args}"));
    wait_until("it ends", || idle_import.try_wait().unwrap().is_some());
    assert!(
        String::from_utf8(idle_import.wait_with_output().unwrap().stderr).unwrap().contains("was deleted")
    );

    // With --keep-offsets, a topic that starts above 0 keeps its offsets, also when the import is resumed.
    let publish_to = |stream: &str| {
        user.run_ok(&format!("publish {stream} --file events.ndjson --key-field key {us_target_args}"))
    };
    let read_offsets = |stream: &str| {
        let events =
            user.run_ok(&format!("consume {stream} --until-caught-up --with-metadata {us_target_args}"));
        events.lines().map(|line| parse_json(line)["offset"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    user.run_ok(&format!("stream create trimmed --partitions 1 {us_target_args}"));
    publish_to("trimmed");
    user.run_ok(&format!("stream trim trimmed --before now --yes {us_target_args}"));
    wait_until("the topic is empty", || read_offsets("trimmed").is_empty());
    let renumber = format!(
        "{base_import_command} --command-config good --topic trimmed --rename trimmed=kept --until-caught-up"
    );
    let keep = format!("{renumber} --keep-offsets");
    user.run_ok(&keep);
    publish_to("trimmed");
    user.run_ok(&keep);
    assert_eq!(read_offsets("kept"), read_offsets("trimmed"));
    publish_to("kept");
    for (command, expected) in [(renumber, "started with --keep-offsets"), (keep, "other events")] {
        let stderr = String::from_utf8(user.run(&command).stderr).unwrap();
        assert!(stderr.contains(expected) && stderr.contains("nothing was changed"), "{stderr}");
    }

    // The import reports events that the source deleted before they were copied, even if the partition was empty at
    // the previous import.
    user.run_ok(&format!("stream create late {us_target_args}"));
    let import_late_topic_command = format!(
        "{base_import_command} --command-config good --topic late --rename late=later --until-caught-up"
    );
    user.run_ok(&import_late_topic_command);
    user.run_ok(&format!("publish late --file events.ndjson --key-field key {us_target_args}"));
    user.run_ok(&format!("stream trim late --before now --yes {us_target_args}"));
    wait_until("the events are gone", || read_events("late", "").is_empty());
    let deleted_offsets_output = user.run(&import_late_topic_command);
    assert_eq!(deleted_offsets_output.status.code(), Some(3));
    assert!(String::from_utf8(deleted_offsets_output.stderr).unwrap().contains("Kafka deleted offsets"));
    dev.stop();
}
