//! Tests the PostgreSQL sink against a real server.

use std::time::Duration;

use meridian_tls::{Authority, Validity};

use crate::database::Database;
use crate::rig::{KEY, Rig, until};
use crate::stream::{LAB, ODD_NAME, SHOP, Stream, US};

const SUMS: &str = "SELECT count(*), sum(quantity) FROM (SELECT quantity FROM usage UNION ALL SELECT quantity FROM adjustments) AS a";

fn file(database: &Database, host: &str, more: &str) -> String {
    format!(
        "[[sink]]\nname = 'db'\nkind = 'postgres'\nhost = '{host}'\nport = {}\ndatabase = 'postgres'\nuser = 'sink'\nsecret_file = 'key'\n{more}",
        database.port
    )
}

fn rig(database: &Database) -> Rig {
    let rig = Rig::new(&file(database, "127.0.0.1", "tls_ca = 'ca.crt'"));
    rig.write("ca.crt", &database.ca);
    rig
}

#[tokio::test]
async fn each_record_is_in_the_tables_once_whatever_is_lost() {
    let Some(database) = Database::start("each_record_is_in_the_tables_once_whatever_is_lost") else {
        return;
    };
    let (rig, stream) = (rig(&database), Stream::new().with_some_of_each());
    assert!(rig.check(&stream).await.unwrap().ends_with(", encrypted; the first run will create the tables"));
    assert_eq!(database.ask("SELECT current_schema()").await, "", "a check leaves nothing");
    rig.once(&stream).await;
    let usage = "SELECT region, tenant, organisation, labels->>'team', meter, quantity, window_end - window_start FROM usage ORDER BY quantity";
    let expected = "us|stray|||egress|1|00:01:00;us|lab|acme|all|egress|20|00:01:00;eu|shop|acme|web|egress|500|00:01:00;\
                    us|shop|acme|web|egress|1000|00:01:00";
    assert_eq!(database.ask(usage).await, expected);
    assert_eq!(database.ask("SELECT quantity, reason FROM adjustments").await, "7|late");
    let totals = "SELECT sum(total), sum(amount), min(display_name) FROM invoices JOIN invoice_lines ON invoice = invoices.number";
    let name = ODD_NAME.replace('\0', "\u{fffd}");
    assert_eq!(database.ask(totals).await, format!("12345678901234567890.02|12345678901234567890.02|{name}"));
    let backup = database.ask("SELECT position FROM sink").await;

    // The server crashes and restarts.
    let story = async {
        stream.window(US, 1, &[(SHOP, u64::MAX)]);
        until("it is stored", || rig.standing().sent == 8).await;
        database.down();
        stream.window(US, 2, &[(SHOP, 100), (LAB, 10)]);
        until("it fails", || rig.standing().trouble.is_some()).await;
        database.up(true);
        until("it goes on", || rig.standing().sent == 10).await;
    };
    rig.during(&stream, story).await;
    let all = format!("8|{}", u128::from(u64::MAX) + 1638);
    assert_eq!(database.ask(SUMS).await, all);

    rig.forget();
    rig.once(&stream).await;
    assert_eq!(
        (database.ask(SUMS).await, rig.standing().sent),
        (all.clone(), 0),
        "the database knows where it is"
    );

    // Simulate restoring a backup, except that one newer row remains.
    database
        .ask(&format!("DELETE FROM usage WHERE quantity IN (10, 100); UPDATE sink SET position = '{backup}'"))
        .await;
    rig.once(&stream).await;
    assert_eq!(database.ask(SUMS).await, all);

    // A constraint added by the operator rejects a row.
    database.ask("ALTER TABLE usage ADD CONSTRAINT lucky CHECK (quantity <> 13)").await;
    stream.window(US, 3, &[(SHOP, 2), (LAB, 13)]);
    rig.once(&stream).await;
    assert_eq!(
        (database.ask("SELECT count(*) FROM usage").await.as_str(), rig.standing().set_aside),
        ("8", 1)
    );
    database.ask("ALTER TABLE usage DROP CONSTRAINT lucky").await;
    rig.once(&stream).await;
    assert_eq!(
        (database.ask("SELECT count(*) FROM usage").await.as_str(), rig.standing().set_aside),
        ("9", 0)
    );

    database.ask("UPDATE sink SET version = 99").await;
    assert!(rig.fails(&stream).await.contains("a newer release"));
    database.ask("UPDATE sink SET version = 1, cluster = 'other'").await;
    assert!(rig.fails(&stream).await.contains("schema meridian belongs to cluster other"));
}

#[tokio::test]
async fn sslmode_means_what_it_means_to_libpq() {
    let Some(database) = Database::start("sslmode_means_what_it_means_to_libpq") else { return };
    let (rig, stream) = (rig(&database), Stream::new());
    let other = Authority::new("other.test", Validity::lasting(Duration::from_secs(3600))).unwrap();
    rig.write("other.crt", &other.issued().certificate);
    let finds = async |host: &str, mode: &str, ca: &str, words: &str| {
        let ca = if ca.is_empty() { String::new() } else { format!("tls_ca = '{ca}.crt'") };
        rig.write("sinks.toml", &file(&database, host, &format!("sslmode = '{mode}'\n{ca}")));
        let found = rig.check(&stream).await;
        let is_meant_to_work = words.ends_with("encrypted");
        let told = format!("{found:?}");
        assert!(
            found.is_ok() == is_meant_to_work && told.contains(words) && !told.contains(KEY),
            "{host} {mode} {ca}: {told}"
        );
    };
    // The server's certificate is not valid for this name.
    let alias = "localhost";
    finds("127.0.0.1", "verify-full", "ca", ", encrypted").await;
    finds("127.0.0.1", "verify-full", "other", "certificate").await;
    finds(alias, "verify-full", "ca", "certificate").await;
    finds(alias, "verify-ca", "ca", ", encrypted").await;
    finds(alias, "verify-ca", "other", "certificate").await;
    finds(alias, "require", "", ", encrypted").await;
    finds(alias, "require", "other", "certificate").await;
    finds(alias, "prefer", "", ", encrypted").await;
    finds(alias, "disable", "", "not encrypted").await;
    database.down();
    database.up(false);
    finds(alias, "prefer", "", "not encrypted").await;
    finds(alias, "require", "", "does not support TLS").await;
    rig.write("key", &format!("{KEY}_old"));
    finds(alias, "disable", "", "password authentication failed").await;
}
