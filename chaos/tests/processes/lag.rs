//! Tests the replication lag and data-at-risk figures that alerts rely on. Each must be correct or reported as unknown.

use std::time::Duration;

use meridian_chaos::{Setup, World, until};
use serde_json::Value;

const STREAM: &str = "lag";
const WITHIN: Duration = Duration::from_secs(60);

fn lag(world: &World, region: &str) -> Value {
    world.cli(&["lag", "--json", "--region", region, "--timeout", "2s"]).ok().json()
}

/// Returns the lag that `region` reports for its mirror of `origin`.
fn link(world: &World, origin: &str, region: &str) -> Value {
    let look = lag(world, region);
    let links = look["links"].as_array().expect("links");
    let row = links.iter().find(|link| link["origin"] == origin && link["region"] == region);
    row.unwrap_or_else(|| panic!("no link {origin} -> {region} in {look}")).clone()
}

fn lines(count: u64) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

#[test]
fn after_a_restart_nothing_is_called_lost_that_other_regions_have() {
    let mut world = World::start(Setup { regions: &["us", "eu"], wan: "", settings: None });
    world.create_stream(STREAM, 4);
    world.publish("us", STREAM, &lines(5_000), &[]);
    let _ = world.agree(STREAM, WITHIN);
    world.kill9("us");
    world.start_again("us");
    until("us knows that eu has all", WITHIN, || {
        let risk = lag(&world, "us")["at_risk"][0].clone();
        assert_eq!(risk["events"], 0, "{risk}");
        if risk["state"] == "known" { Ok(()) } else { Err(risk.to_string()) }
    });
    // With eu down, us reports its data at risk as unknown.
    world.kill9("eu");
    world.kill9("us");
    world.start_again("us");
    let risk = lag(&world, "us")["at_risk"][0].clone();
    assert!(risk["state"] == "unknown" && risk["events"] == 0, "{risk}");
    let link = link(&world, "eu", "us");
    assert!(link["backlog"] == "unknown" && link["events"].is_null(), "{link}");
}

#[test]
fn through_a_relay_it_is_not_known_what_a_silent_origin_has() {
    let mut world = World::start(Setup { regions: &["us", "eu", "ap"], wan: "", settings: None });
    world.create_stream(STREAM, 4);
    world.publish("eu", STREAM, &lines(1_000), &[]);
    let _ = world.agree(STREAM, WITHIN);
    world.kill9("eu");
    until("us and ap ask each other, and that is no source", WITHIN, || {
        let link = link(&world, "eu", "us");
        if link["relay"] == "ap" && link["state"] == "unreachable" { Ok(()) } else { Err(link.to_string()) }
    });
    until("nobody speaks for eu", WITHIN, || {
        let link = link(&world, "eu", "us");
        if link["events"].is_null() { Ok(()) } else { Err(link.to_string()) }
    });
    world.start_again("eu");
    until("us is level again, and knows it", WITHIN, || {
        let link = link(&world, "eu", "us");
        if link["backlog"] == "known" && link["events"] == 0 { Ok(()) } else { Err(link.to_string()) }
    });
}
