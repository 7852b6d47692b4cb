//! Tests deleting and recreating a stream. Events acknowledged afterwards are readable under its name in every region.
//! A region whose Raft is stopped misses the change and keeps accepting events, none of which are lost.

use std::time::Duration;

use meridian_chaos::{Setup, World, consume, post, until};
use serde_json::Value;

const STREAM: &str = "orders";
const WITHIN: Duration = Duration::from_secs(60);

fn test_switch(table: &mut toml::Table) {
    let raft = table.entry("raft").or_insert_with(|| toml::Table::new().into());
    let raft = raft.as_table_mut().expect("a section");
    raft.insert("test_switch".to_owned(), true.into());
}

fn lines(what: &str, count: u32) -> Vec<String> {
    (0..count).map(|number| format!(r#"{{"{what}":{number}}}"#)).collect()
}

fn create(world: &World) -> String {
    world.cli(&["stream", "create", STREAM, "--partitions", "2", "--region", "us"]).ok().stderr
}

fn delete(world: &World) -> String {
    world.cli(&["stream", "delete", STREAM, "--region", "us"]).ok().stderr
}

fn values(world: &World, region: &str) -> Vec<String> {
    let mut values = Vec::new();
    consume(world, region, STREAM, WITHIN, |row| values.push(row.value));
    values.sort_unstable();
    values
}

fn deletions(world: &World, region: &str) -> Vec<Value> {
    world.cli(&["stream", "list", "--deleted", "--json", "--region", region]).ok().json()
}

#[test]
fn every_region_in_reach_knows_it_before_the_command_ends() {
    let wan = "us-eu=70ms,us-ap=220ms,eu-ap=180ms";
    let world = World::start(Setup { wan, ..Setup::default() });
    for round in 0..5 {
        assert!(!create(&world).contains("not yet confirmed"));
        world.publish("ap", STREAM, &lines("old", 50), &[]);
        assert!(!delete(&world).contains("not yet confirmed"));
        assert!(!create(&world).contains("not yet confirmed"));
        let new = lines("new", 50);
        world.publish("ap", STREAM, &new, &[]);
        assert_eq!(values(&world, "ap").len(), new.len(), "round {round}");
        delete(&world);
    }
    until("nothing is left to decide", WITHIN, || {
        let left = deletions(&world, "us");
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
}

#[test]
fn what_a_region_takes_that_has_no_word_of_it_is_kept_until_somebody_decides() {
    let world = World::start(Setup { settings: Some(test_switch), ..Setup::default() });
    create(&world);
    world.publish("ap", STREAM, &lines("old", 50), &[]);
    assert_eq!(world.agree(STREAM, WITHIN).events, 50);

    let raft = |what| assert_eq!(post(world.admin("ap"), what).expect("the admin listener responds").0, 200);
    raft("/raft/stop");
    for said in [delete(&world), create(&world)] {
        assert!(said.contains("not yet confirmed") && said.contains("ap"), "{said}");
    }
    let stray = lines("stray", 100);
    world.publish("ap", STREAM, &stray, &[]);
    assert!(values(&world, "us").is_empty(), "it is another stream");
    raft("/raft/start");

    let row = until("the events are counted", WITHIN, || match &deletions(&world, "us")[..] {
        [row] if row["events"] == 100 => Ok(row.clone()),
        rows => Err(format!("{rows:?}")),
    });
    assert_eq!((&row["name"], &row["regions"]["ap"]), (&STREAM.into(), &100.into()));
    until("the region counts them", WITHIN, || {
        let (_, text) = meridian_chaos::get(world.admin("ap"), "/metrics").expect("the admin listener responds");
        if text.contains("meridian_stray_events 100") { Ok(()) } else { Err("not yet".to_owned()) }
    });
    let id = row["id"].to_string();
    let read = ["consume", STREAM, "--deleted", &id, "--until-caught-up", "--region", "us"];
    assert_eq!(String::from_utf8(world.cli(&read).ok().stdout).expect("text").lines().count(), 100);
    let mistaken = ["consume", "ordres", "--deleted", &id, "--until-caught-up", "--region", "us"];
    let _ = world.cli(&mistaken).failed_saying(&["was named orders, not ordres"]);

    let _ = world.cli(&["stream", "recover", &id, "--region", "us"]).ok();
    let mut expected = stray;
    expected.sort_unstable();
    assert_eq!(values(&world, "us"), expected, "they are in the stream that has the name");
    until("nothing is left to decide", WITHIN, || {
        let left = deletions(&world, "us");
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
    let _ = world
        .cli(&["stream", "forget", &id, "--region", "us"])
        .failed_saying(&["cannot find a deleted stream with id"]);
}
