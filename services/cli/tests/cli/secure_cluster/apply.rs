//! End-to-end tests of `meridian apply`, `meridian diff` and `meridian export --yaml`.

use std::io::Write as _;
use std::process::Stdio;

use meridian_sdk::{Client, ClientOptions, v1};
use tempfile::TempDir;

use super::{TestUser, first_node_endpoint};

const TARGET: &str = "--cluster data/cluster.json --region us";

/// Returns the example from the manual.
fn example() -> &'static str {
    let page = include_str!("../../../../../docs/operate/gitops.md");
    page.split_once("```yaml\n").unwrap().1.split_once("```").unwrap().0
}

fn stream(name: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: meridian.dev/v1alpha1\nkind: MeridianStream\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n"
    )
}

fn tenant(name: &str, spec: &str) -> String {
    stream(name, spec).replace("MeridianStream", "MeridianTenant")
}

fn write_bus_file(user: &TestUser, name: &str, text: &str) {
    let path = user.0.path().join("bus").join(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, text).unwrap();
}

/// Runs a command that must exit with `code`, and returns its stdout followed by its stderr.
fn run(user: &TestUser, code: i32, line: &str, stdin: &str) -> String {
    let mut child = user.command(&format!("{line} {TARGET}")).stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(stdin.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{line}: {text}");
    text
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in: {text}");
}

#[test]
fn invalid_files_are_rejected_without_a_cluster() {
    let user = TestUser(TempDir::new().unwrap());
    write_bus_file(&user, "notes.txt", "not YAML: [");
    assert_contains(&run(&user, 2, "apply -f bus --prune", ""), "no Meridian resources");

    write_bus_file(&user, "a.yaml", &format!("\u{feff}{}", stream("a", "").replace('\n', "\r\n")));
    write_bus_file(&user, "b/b.yml", &(stream("a", "") + &stream("b", "retention: 7")));
    write_bus_file(&user, "c.yaml", &stream("c", "partitons: 1"));
    let errors = run(&user, 2, "apply -f bus", "");
    assert_contains(&errors, "bus/b/b.yml:3: stream TENANT/a is already declared at bus/a.yaml:3");
    assert_contains(&errors, "bus/b/b.yml:8: MeridianStream b: spec.retention: invalid duration");
    assert_contains(&errors, "bus/c.yaml:5: unknown field");
}

#[test]
fn files_are_applied_compared_exported_and_pruned() {
    let user = TestUser(TempDir::new().unwrap());
    let _cluster = user.start_cluster(&user.0.path().join("data"), " --secure");
    let run_ok = |line: &str| run(&user, 0, line, "");
    let settings = "tenant: shop, regions: [us, eu], priority: high, deletionProtection: true, \
        maxMessageBytes: 2MiB, regionRetention: {eu: {retention: 1d}}, contract: {owner: ada}";
    write_bus_file(&user, "shop.yaml", example());
    write_bus_file(&user, "old.yaml", &stream("old", settings));
    assert_contains(&run(&user, 1, "diff -f bus", ""), "+ create stream shop/orders\n");
    assert_contains(&run_ok("apply -f bus --dry-run"), "7 to create");
    assert_contains(&run_ok("apply -f bus"), "7 created");
    assert_contains(&run_ok("diff -f bus --prune"), "0 to delete, 7 unchanged");
    let exported = user.run_ok(&format!("export --yaml {TARGET}"));
    assert_contains(&run(&user, 0, "diff -f - --prune", &exported), "0 to delete, 8 unchanged");

    // Drift is repaired.
    run_ok("stream update orders --tenant shop --label stray=1");
    assert_contains(&run(&user, 1, "diff -f bus", ""), "    labels.stray: 1 -> (default)\n");
    assert_contains(&run_ok("apply -f bus"), "updated stream shop/orders\n");

    // One impossible change prevents all others.
    run_ok("service-account create admin");
    for (correct, mistake, code, expected) in [
        (
            "partitions: 8",
            "partitions: 2",
            3,
            "standard input:18: stream shop/orders: stream orders has 8 partitions and cannot shrink",
        ),
        (
            "partitions: 8",
            "partitions: 8\n  regionRetention: {uk: {retention: 1d}}",
            2,
            "unknown region \"uk\"",
        ),
        ("partitions: 8", "partitions: 8\n  minRegions: 5", 2, "min_regions 5 exceeds"),
        ("maxTries: 3", "deadLetters: orders", 2, "the queue's own stream"),
        ("serviceAccount: checkout", "serviceAccount: nobody", 2, "nothing was changed"),
        ("integer", "string", 3, "the schema is incompatible"),
        ("{name: checkout,", "{name: admin,", 3, "has no home tenant"),
        ("serviceAccount: checkout", "serviceAccount: admin", 3, "does not belong to tenant shop"),
        ("  stream: orders", "  stream: odrers", 2, "stream odrers does not exist in tenant shop"),
    ] {
        let files = example().replace(correct, mistake) + &stream("new", "");
        assert_contains(&run(&user, code, "apply -f -", &files), expected);
    }
    assert_contains(&run(&user, 2, "diff -f -", &stream("new", "regions: [uk]")), "no region uk");
    assert_contains(&run(&user, 3, "diff -f -", &tenant("new", "regions: [uk]")), "no region uk");
    let over_quota =
        tenant("new", "quota: {streams: 1}") + &stream("a", "tenant: new") + &stream("b", "tenant: new");
    assert_contains(&run(&user, 3, "apply -f -", &over_quota), "standard input:13: stream new/b");
    assert!(!run_ok("tenant list").contains("new"));
    assert!(!run_ok("stream list").contains("new"));

    // Pruning respects deletion protection, a piped "no", and other tenants.
    run_ok("stream create unrelated");
    assert_contains(&run(&user, 3, "apply -f bus/shop.yaml --prune", ""), "deletion protection");
    write_bus_file(&user, "old.yaml", &stream("old", "tenant: shop"));
    assert_contains(&run(&user, 2, "apply -f bus", ""), "stream shop/old: spec.regions is omitted");
    assert_contains(&run_ok("apply -f bus --yes"), "1 updated");
    assert_contains(&run_ok("diff -f bus"), "7 unchanged");
    let declined = run(&user, 2, "apply -f bus/shop.yaml --prune", "no\n");
    assert_contains(&declined, "delete stream shop/old in every region, with all events");
    assert!(!declined.contains("shop/old will be deleted"), "{declined}");
    run_ok("stream create offsets --tenant shop --cleanup-policy compact");
    assert_contains(&run_ok("apply -f bus/shop.yaml --prune --previous bus"), "1 deleted, 6 unchanged");
    let pruned = run_ok("apply -f bus/shop.yaml --prune");
    assert_contains(&pruned, "deleted stream shop/offsets");
    assert_contains(&pruned, "such as Kafka Connect");
    assert_contains(&run_ok("stream list"), "unrelated");

    // A queue in another region keeps its dead-letter stream.
    let queue = "---\napiVersion: meridian.dev/v1alpha1\nkind: MeridianGroup\nmetadata: {name: workers}\n\
        spec: {stream: unrelated, queue: {deadLetters: failures}}\n";
    write_bus_file(&user, "eu.yaml", &(stream("unrelated", "") + &stream("failures", "") + queue));
    user.run_ok("apply -f bus/eu.yaml --cluster data/cluster.json --region eu");
    write_bus_file(&user, "us.yaml", &stream("unrelated", ""));
    assert_contains(&run_ok("apply -f bus/us.yaml --prune"), "0 deleted");

    run_ok("grant create service:admin viewer system/*");
    assert_contains(&run_ok("export --hcl --tenant system"), "service:admin viewer system/*");
    check_widening_needs_confirmation(&user);
    check_read_only_key(&user);
}

fn check_read_only_key(user: &TestUser) {
    run(user, 0, "grant create service:admin viewer shop/*", "");
    run(user, 0, "api-key create service:admin --file viewer.key", "");
    // A viewer cannot read service accounts.
    let files = example().split("---\n").take(4).collect::<Vec<_>>().join("---\n");
    for (old, new, code, expected) in [
        ("partitions: 8", "partitions: 2", 3, "cannot shrink"),
        ("integer", "string", 3, "the schema is incompatible"),
        ("retention: 7d", "retention: 1d", 1, "warning: stream shop/orders will"),
        ("streams: 100", "streams: 50", 1, "can check the changes, but not apply them"),
        ("retention: 7d", "retention: 7d\n  home:", 0, "write `home: {}` for a home stream"),
    ] {
        let text = run(user, code, "diff -f - --api-key-file viewer.key", &files.replace(old, new));
        assert!(text.contains(expected) && !text.contains("could not be checked"), "{text}");
    }
    let text = run(user, 3, "stream delete orders --tenant shop --dry-run --api-key-file viewer.key", "");
    assert_contains(&text, "stream shop/orders will");
    assert_contains(&text, "PERMISSION_DENIED");
}

fn check_widening_needs_confirmation(user: &TestUser) {
    for (spec, flags, stdin, code, expected) in [
        ("regions: [eu], regionsLocked: true", "", "", 0, "1 created"),
        ("regions: [eu, us], regionsLocked: false", " --yes", "", 3, "its regions are locked"),
        ("regions: [eu], regionsLocked: false", "", "", 0, "warning: tenant clinic will no longer be locked"),
        ("quota: {streams: 100}", "", "", 2, "bus/clinic.yaml:3: tenant clinic: spec.regions is omitted"),
        ("regions: [eu, us]", "", "no\n", 2, "cannot be undone:\n  update tenant clinic"),
        ("regions: ['*']", "", "", 0, "no longer be restricted to eu\n"),
    ] {
        write_bus_file(user, "clinic.yaml", &tenant("clinic", spec));
        assert_contains(&run(user, code, &format!("apply -f bus/clinic.yaml{flags}"), stdin), expected);
    }
}

#[test]
fn imported_schemas_are_unchanged_and_named_by_exports() {
    let user = TestUser(TempDir::new().unwrap());
    let _cluster = user.start_cluster(&user.0.path().join("data"), "");
    let schemas = [
        ("a", v1::SchemaFormat::Avro, r#"{"type": "record", "name": "1st-order", "fields": []}"#),
        ("b", v1::SchemaFormat::Json, r#"{"$ref": "https://example.invalid/order.json"}"#),
        ("c", v1::SchemaFormat::Protobuf, r#"syntax = "proto3"; option (owner) = "shop"; message A {}"#),
        ("valid", v1::SchemaFormat::Json, r#"{"type": "string"}"#),
    ];
    let versions = (1..).zip(schemas).map(|(id, (subject, format, text))| v1::SchemaVersion {
        subject: subject.into(),
        version: 1,
        id,
        schema: Some(v1::SchemaDefinition { format: format.into(), text: text.into(), ..Default::default() }),
        ..Default::default()
    });
    let request = v1::ImportSchemasRequest { tenant: String::new(), versions: versions.collect() };
    let endpoint = first_node_endpoint(&user.0.path().join("data/cluster.json"));
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let admin = Client::connect(vec![endpoint], ClientOptions::default()).unwrap().admin();
        admin.import_schemas(request).await.unwrap();
    });
    for line in ["export --yaml", "export --hcl"] {
        assert_contains(&run(&user, 0, line, ""), "or import them): default/a, default/b, default/c\n");
    }
    let yaml = user.run_ok(&format!("export --yaml {TARGET}"));
    assert_contains(&run(&user, 0, "diff -f -", &yaml), "0 to create, 0 to update");
}
