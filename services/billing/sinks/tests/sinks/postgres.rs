//! Tests the PostgreSQL sink against a real server.

use std::time::Duration;

use meridian_tls::{CertificateAuthority, ValidityPeriod};

use crate::database::TestDatabase;
use crate::fixture::{API_KEY, SinkFixture, wait_until};
use crate::stream::{FakeUsageStream, INJECTION_ATTEMPT_NAME, LAB_TENANT, SHOP_TENANT, US};

const TOTALS_QUERY: &str = "SELECT count(*), sum(quantity) FROM (SELECT quantity FROM usage UNION ALL SELECT quantity FROM adjustments) AS a";

fn sink_config(database: &TestDatabase, host: &str, extra: &str) -> String {
    format!(
        "[[sink]]\nname = 'db'\nkind = 'postgres'\nhost = '{host}'\nport = {}\ndatabase = 'postgres'\nuser = 'sink'\nsecret_file = 'key'\n{extra}",
        database.port
    )
}

fn new_fixture(database: &TestDatabase) -> SinkFixture {
    let fixture = SinkFixture::new(&sink_config(database, "127.0.0.1", "tls_ca = 'ca.crt'"));
    fixture.write_file("ca.crt", &database.ca_certificate);
    fixture
}

#[tokio::test]
async fn stores_each_record_once_despite_crashes_and_restores() {
    let Some(database) = TestDatabase::start("stores_each_record_once_despite_crashes_and_restores") else {
        return;
    };
    let (fixture, stream) = (new_fixture(&database), FakeUsageStream::new().with_sample_records());
    assert!(
        fixture.check(&stream).await.unwrap().ends_with(", encrypted; the first run will create the tables")
    );
    assert_eq!(database.query("SELECT current_schema()").await, "", "a check leaves nothing");
    fixture.run_once(&stream).await;
    let usage_query = "SELECT region, tenant, organisation, labels->>'team', meter, quantity, window_end - window_start FROM usage ORDER BY quantity";
    let expected = "us|stray|||egress|1|00:01:00;us|lab|acme|all|egress|20|00:01:00;eu|shop|acme|web|egress|500|00:01:00;\
                    us|shop|acme|web|egress|1000|00:01:00";
    assert_eq!(database.query(usage_query).await, expected);
    assert_eq!(database.query("SELECT quantity, reason FROM adjustments").await, "7|late");
    let invoice_totals_query = "SELECT sum(total), sum(amount), min(display_name) FROM invoices JOIN invoice_lines ON invoice = invoices.number";
    let name = INJECTION_ATTEMPT_NAME.replace('\0', "\u{fffd}");
    assert_eq!(
        database.query(invoice_totals_query).await,
        format!("12345678901234567890.02|12345678901234567890.02|{name}")
    );
    let backed_up_position = database.query("SELECT position FROM sink").await;

    // The server crashes and restarts.
    let crash_scenario = async {
        stream.add_window(US, 1, &[(SHOP_TENANT, u64::MAX)]);
        wait_until("the records are stored", || fixture.status().sent_records == 8).await;
        database.kill_server();
        stream.add_window(US, 2, &[(SHOP_TENANT, 100), (LAB_TENANT, 10)]);
        wait_until("the sink fails", || fixture.status().ongoing_failure.is_some()).await;
        database.start_server(true);
        wait_until("delivery resumes", || fixture.status().sent_records == 10).await;
    };
    fixture.run_during(&stream, crash_scenario).await;
    let expected_totals = format!("8|{}", u128::from(u64::MAX) + 1638);
    assert_eq!(database.query(TOTALS_QUERY).await, expected_totals);

    fixture.delete_state();
    fixture.run_once(&stream).await;
    assert_eq!(
        (database.query(TOTALS_QUERY).await, fixture.status().sent_records),
        (expected_totals.clone(), 0),
        "the database knows where it is"
    );

    // Simulate restoring the database from a backup: rewind the position and delete all newer rows but one.
    database
        .query(&format!(
            "DELETE FROM usage WHERE quantity IN (10, 100); UPDATE sink SET position = '{backed_up_position}'"
        ))
        .await;
    fixture.run_once(&stream).await;
    assert_eq!(database.query(TOTALS_QUERY).await, expected_totals);

    // A constraint added by the operator rejects a row.
    database.query("ALTER TABLE usage ADD CONSTRAINT lucky CHECK (quantity <> 13)").await;
    stream.add_window(US, 3, &[(SHOP_TENANT, 2), (LAB_TENANT, 13)]);
    fixture.run_once(&stream).await;
    assert_eq!(
        (database.query("SELECT count(*) FROM usage").await.as_str(), fixture.status().rejected_records),
        ("8", 1)
    );
    database.query("ALTER TABLE usage DROP CONSTRAINT lucky").await;
    fixture.run_once(&stream).await;
    assert_eq!(
        (database.query("SELECT count(*) FROM usage").await.as_str(), fixture.status().rejected_records),
        ("9", 0)
    );

    database.query("UPDATE sink SET version = 99").await;
    assert!(fixture.run_expecting_failure(&stream).await.contains("a newer release"));
    database.query("UPDATE sink SET version = 1, cluster = 'other'").await;
    assert!(
        fixture.run_expecting_failure(&stream).await.contains("schema meridian belongs to cluster other")
    );
}

#[tokio::test]
async fn sslmode_matches_libpq() {
    let Some(database) = TestDatabase::start("sslmode_matches_libpq") else { return };
    let (fixture, stream) = (new_fixture(&database), FakeUsageStream::new());
    let other_authority =
        CertificateAuthority::new("other.test", ValidityPeriod::from_now_for(Duration::from_secs(3600)))
            .unwrap();
    fixture.write_file("other.crt", &other_authority.certificate_and_key().certificate_pem);
    let assert_sink_check = async |host: &str, mode: &str, ca_name: &str, expected: &str| {
        let ca_setting = if ca_name.is_empty() { String::new() } else { format!("tls_ca = '{ca_name}.crt'") };
        fixture.write_file(
            "sinks.toml",
            &sink_config(&database, host, &format!("sslmode = '{mode}'\n{ca_setting}")),
        );
        let result = fixture.check(&stream).await;
        let should_succeed = expected.ends_with("encrypted");
        let message = format!("{result:?}");
        assert!(
            result.is_ok() == should_succeed && message.contains(expected) && !message.contains(API_KEY),
            "{host} {mode} {ca_setting}: {message}"
        );
    };
    // The server's certificate is not valid for this name.
    let uncertified_host = "localhost";
    assert_sink_check("127.0.0.1", "verify-full", "ca", ", encrypted").await;
    assert_sink_check("127.0.0.1", "verify-full", "other", "certificate").await;
    assert_sink_check(uncertified_host, "verify-full", "ca", "certificate").await;
    assert_sink_check(uncertified_host, "verify-ca", "ca", ", encrypted").await;
    assert_sink_check(uncertified_host, "verify-ca", "other", "certificate").await;
    assert_sink_check(uncertified_host, "require", "", ", encrypted").await;
    assert_sink_check(uncertified_host, "require", "other", "certificate").await;
    assert_sink_check(uncertified_host, "prefer", "", ", encrypted").await;
    assert_sink_check(uncertified_host, "disable", "", "not encrypted").await;
    database.kill_server();
    database.start_server(false);
    assert_sink_check(uncertified_host, "prefer", "", "not encrypted").await;
    assert_sink_check(uncertified_host, "require", "", "does not support TLS").await;
    fixture.write_file("key", &format!("{API_KEY}_old"));
    assert_sink_check(uncertified_host, "disable", "", "password authentication failed").await;
}
