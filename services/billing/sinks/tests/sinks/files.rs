//! Tests the errors for invalid configuration, secret and state files.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use crate::rig::{Rig, sink, until};
use crate::stream::Stream;
use crate::webhook::hook;

/// A misplaced secret, which must never appear in an error.
const SECRET: &str = "hunter2";

#[test]
fn a_file_that_is_wrong_is_refused_by_sink_and_key() {
    // These files are only parsed, so no connection is made.
    let hook = |more: &str| sink("webhook", "https://hook.invalid", more);
    let database =
        |more: &str| format!("[[sink]]\nname = 'db'\nkind = 'postgres'\ndatabase = 'a'\nuser = 'b'\n{more}");
    for (text, words) in [
        (String::new(), "no sinks are defined"),
        ("[sink]\nname = 'a'".into(), "each starting with [[sink]]"),
        (hook("secret = 'hunter2'"), "sink webhook: secret: secrets are not allowed in this file"),
        (hook("secret = hunter2"), "line 6: "),
        (hook("batch = 'hunter2'"), "batch must be a number from 1 to 1000"),
        (hook("batch = 0"), "batch must be"),
        (hook("prefix = 'a'"), "unknown key prefix; valid keys are name, kind, url"),
        (hook("meters = ['bytes']"), "meters from ingress, egress"),
        (hook("since = 2026-01"), "line 6: "),
        (hook("since = '2026-02-30'"), "since must be a date"),
        (hook("secret_variable = 'A'"), "remove one"),
        (hook("") + &hook(""), "duplicate sink name webhook"),
        (hook("").replace("secret_file", "#"), "a secret is required"),
        (hook("").replace("name = 'webhook'", "name = '../a'"), "sink 1: name must be"),
        (sink("kafka", "", ""), "kind must be webhook, stripe"),
        (sink("lago", "lago.invalid", ""), "url must be a URL"),
        (sink("lago", "http://lago.invalid", ""), "not encrypted"),
        (sink("lago", "https://a:hunter2@lago.invalid", ""), "url must not contain a username or password"),
        (database("host = 'postgres://a:hunter2@db.invalid'"), "not a URL"),
        (database("host = 'db.invalid'\npassword = 'hunter2'"), "secrets are not allowed in this file"),
        (database("host = 'db.invalid'\nschema = 'a\"; drop'"), "schema must be"),
        (database("host = 'db.invalid'\nsslmode = 'on'"), "verify-ca or verify-full"),
        (database("host = 'db.invalid'\nsslmode = 'verify-ca'"), "requires tls_ca"),
    ] {
        let error = Rig::new(&text).config().err().unwrap_or_else(|| panic!("{text}")).to_string();
        assert!(error.contains(words) && !error.contains(SECRET), "{text}: {error}");
    }
    assert!(Rig::new(&sink("lago", "http://lago.invalid", "allow_plain = true")).config().is_ok());
}

#[test]
fn the_manuals_files_are_read() {
    let manual = include_str!("../../../../../docs/billing/sinks.md");
    let files: Vec<&str> =
        manual.split("```toml\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    assert!(!files.is_empty() && files.iter().all(|text| Rig::new(text).config().is_ok()));
}

#[tokio::test]
async fn a_secret_that_is_of_no_use_ends_a_run_before_it_begins() {
    let ((hook, rig), stream) = (hook("").await, Stream::new().with_some_of_each());
    let refused = async |words: &str| {
        let error = rig.run(&stream, Some(Duration::ZERO)).await.unwrap_err().to_string();
        assert!(error.contains(words) && !error.contains(SECRET), "{error}");
    };
    std::fs::set_permissions(rig.path("signing"), std::fs::Permissions::from_mode(0o644)).unwrap();
    refused("chmod 600").await;
    for (secret, words) in [(SECRET, "must be whsec_"), ("whsec_aGk=", "24 to 64 bytes"), ("\n", "is empty")]
    {
        rig.write("signing", secret);
        refused(words).await;
    }
    for (key, words) in [("secret_file", "cannot read secret_file"), ("secret_variable", "is not set")] {
        rig.write(
            "sinks.toml",
            &sink("webhook", &hook.url, "")
                .replace("secret_file = 'signing'", &format!("{key} = '{SECRET}'")),
        );
        refused(words).await;
    }
    assert_eq!(hook.inside().requests, 0);
}

#[tokio::test]
async fn a_state_is_of_one_run_one_cluster_and_one_kind() {
    let ((hook, rig), stream) = (hook("").await, Stream::new().with_some_of_each());
    let refused = async |stream: &Stream, words: &str| {
        let error = rig.run(stream, Some(Duration::ZERO)).await.unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    };
    let second = async {
        until("all is sent", || rig.standing().sent == 7).await;
        refused(&stream, "another `meridian sink run` is using").await;
    };
    rig.during(&stream, second).await;
    let mut other = Stream::new().with_some_of_each();
    other.cluster = "0ther".into();
    refused(&other, "connected to cluster 0ther").await;
    rig.write("sinks.toml", &sink("lago", &hook.url, "").replace("name = 'lago'", "name = 'webhook'"));
    refused(&stream, "was previously of kind webhook").await;
    rig.write("sinks.state", "{\"version\": 2, \"sinks\": {}}");
    refused(&stream, "a newer release").await;
    rig.write("sinks.state", "{\"vers");
    refused(&stream, "invalid state file").await;
    assert_eq!(hook.inside().requests, 7);
}
