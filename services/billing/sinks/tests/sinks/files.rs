//! Tests the errors for invalid configuration, secret and state files.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use crate::fixture::{SinkFixture, sink_toml, wait_until};
use crate::stream::FakeUsageStream;
use crate::webhook::start_webhook;

/// A secret that the tests put in the wrong place, to check that no error message reveals it.
const SECRET: &str = "hunter2";

#[test]
fn config_errors_name_sink_and_key() {
    // These configurations are only parsed, so the hosts in them are never contacted.
    let build_webhook_toml = |extra: &str| sink_toml("webhook", "https://hook.invalid", extra);
    let postgres_toml = |extra: &str| {
        format!("[[sink]]\nname = 'db'\nkind = 'postgres'\ndatabase = 'a'\nuser = 'b'\n{extra}")
    };
    for (text, expected) in [
        (String::new(), "no sinks are defined"),
        ("[sink]\nname = 'a'".into(), "each starting with [[sink]]"),
        (
            build_webhook_toml("secret = 'hunter2'"),
            "sink webhook: secret: secrets are not allowed in this file",
        ),
        (build_webhook_toml("secret = hunter2"), "line 6: "),
        (build_webhook_toml("batch = 'hunter2'"), "batch must be a number from 1 to 1000"),
        (build_webhook_toml("batch = 0"), "batch must be"),
        (build_webhook_toml("prefix = 'a'"), "unknown key prefix; valid keys are name, kind, url"),
        (build_webhook_toml("meters = ['bytes']"), "meters from ingress, egress"),
        (build_webhook_toml("since = 2026-01"), "line 6: "),
        (build_webhook_toml("since = '2026-02-30'"), "since must be a date"),
        (build_webhook_toml("secret_variable = 'A'"), "remove one"),
        (build_webhook_toml("") + &build_webhook_toml(""), "duplicate sink name webhook"),
        (build_webhook_toml("").replace("secret_file", "#"), "a secret is required"),
        (build_webhook_toml("").replace("name = 'webhook'", "name = '../a'"), "sink 1: name must be"),
        (sink_toml("kafka", "", ""), "kind must be webhook, stripe"),
        (sink_toml("lago", "lago.invalid", ""), "url must be a URL"),
        (sink_toml("lago", "http://lago.invalid", ""), "not encrypted"),
        (
            sink_toml("lago", "https://a:hunter2@lago.invalid", ""),
            "url must not contain a username or password",
        ),
        (postgres_toml("host = 'postgres://a:hunter2@db.invalid'"), "not a URL"),
        (postgres_toml("host = 'db.invalid'\npassword = 'hunter2'"), "secrets are not allowed in this file"),
        (postgres_toml("host = 'db.invalid'\nschema = 'a\"; drop'"), "schema must be"),
        (postgres_toml("host = 'db.invalid'\nsslmode = 'on'"), "verify-ca or verify-full"),
        (postgres_toml("host = 'db.invalid'\nsslmode = 'verify-ca'"), "requires tls_ca"),
    ] {
        let error = SinkFixture::new(&text).config().err().unwrap_or_else(|| panic!("{text}")).to_string();
        assert!(error.contains(expected) && !error.contains(SECRET), "{text}: {error}");
    }
    assert!(
        SinkFixture::new(&sink_toml("lago", "http://lago.invalid", "allow_plain = true")).config().is_ok()
    );
}

#[test]
fn config_examples_in_manual_parse() {
    let docs_page = include_str!("../../../../../docs/billing/sinks.md");
    let example_configs: Vec<&str> =
        docs_page.split("```toml\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    assert!(
        !example_configs.is_empty()
            && example_configs.iter().all(|text| SinkFixture::new(text).config().is_ok())
    );
}

#[tokio::test]
async fn invalid_secret_fails_run_before_sending() {
    let ((webhook, fixture), stream) =
        (start_webhook("").await, FakeUsageStream::new().with_sample_records());
    let assert_rejected = async |expected: &str| {
        let error = fixture.run(&stream, Some(Duration::ZERO)).await.unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains(SECRET), "{error}");
    };
    std::fs::set_permissions(fixture.path("signing"), std::fs::Permissions::from_mode(0o644)).unwrap();
    assert_rejected("chmod 600").await;
    for (secret, expected) in
        [(SECRET, "must be whsec_"), ("whsec_aGk=", "24 to 64 bytes"), ("\n", "is empty")]
    {
        fixture.write_file("signing", secret);
        assert_rejected(expected).await;
    }
    for (key, expected) in [("secret_file", "cannot read secret_file"), ("secret_variable", "is not set")] {
        fixture.write_file(
            "sinks.toml",
            &sink_toml("webhook", &webhook.url, "")
                .replace("secret_file = 'signing'", &format!("{key} = '{SECRET}'")),
        );
        assert_rejected(expected).await;
    }
    assert_eq!(webhook.state().request_count, 0);
}

#[tokio::test]
async fn rejects_locked_mismatched_or_corrupt_state_file() {
    let ((webhook, fixture), stream) =
        (start_webhook("").await, FakeUsageStream::new().with_sample_records());
    let assert_rejected = async |stream: &FakeUsageStream, expected: &str| {
        let error = fixture.run(stream, Some(Duration::ZERO)).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    };
    let second_run = async {
        wait_until("all is sent", || fixture.status().sent_records == 7).await;
        assert_rejected(&stream, "another `meridian sink run` is using").await;
    };
    fixture.run_during(&stream, second_run).await;
    let mut other_cluster_stream = FakeUsageStream::new().with_sample_records();
    other_cluster_stream.cluster = "0ther".into();
    assert_rejected(&other_cluster_stream, "connected to cluster 0ther").await;
    fixture.write_file(
        "sinks.toml",
        &sink_toml("lago", &webhook.url, "").replace("name = 'lago'", "name = 'webhook'"),
    );
    assert_rejected(&stream, "was previously used for a sink of kind webhook").await;
    fixture.write_file("sinks.state", "{\"version\": 2, \"sinks\": {}}");
    assert_rejected(&stream, "a newer release").await;
    fixture.write_file("sinks.state", "{\"vers");
    assert_rejected(&stream, "the state file is corrupt or incompatible").await;
    assert_eq!(webhook.state().request_count, 7);
}
