//! End-to-end tests on a secure development cluster. Every command works with `cluster.json` alone, and missing
//! credentials produce a clear error.

mod apply;
mod backup;
mod billing;
mod clock;
mod groups;
mod homes;
mod import;
mod object_store;
mod queues;
mod residency;
mod restore;
mod round_trip;
mod schema_transfer;
mod schemas;
mod search;
mod sinks;
mod tiering;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::dev_cluster::DevCluster;

const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// How quickly a command must fail when retrying cannot help, as with missing credentials.
const FAIL_FAST_TIMEOUT: Duration = Duration::from_secs(2);

/// A user with a private home directory.
struct TestUser(TempDir);

impl TestUser {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_meridian"));
        for (variable, _) in std::env::vars().filter(|(name, _)| name.starts_with("MERIDIAN_")) {
            command.env_remove(variable);
        }
        command.env_remove("XDG_CONFIG_HOME").env("HOME", self.0.path()).current_dir(self.0.path());
        clock::apply_fake_clock(self, &mut command);
        command.args(line.split(' ')).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    /// Runs a command that must succeed and returns its stdout.
    fn run_ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must fail and returns its stderr.
    fn run_err(&self, line: &str) -> String {
        let output = self.run(line);
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success(), "{line}: {stderr}");
        stderr
    }

    fn publish_via_stdin(&self, event: &str, line: &str) {
        let mut publisher = self.command(line).stdin(Stdio::piped()).spawn().unwrap();
        writeln!(publisher.stdin.take().unwrap(), "{event}").unwrap();
        let output = publisher.wait_with_output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Starts the regions us and eu.
    fn start_cluster(&self, dir: &Path, extra_args: &str) -> DevCluster {
        DevCluster::start(&mut self.command(&format!("dev --regions us,eu{extra_args}")), dir, READY_TIMEOUT)
    }
}

fn first_node_endpoint(cluster: &Path) -> String {
    let cluster_json: serde_json::Value = serde_json::from_slice(&std::fs::read(cluster).unwrap()).unwrap();
    cluster_json["regions"][0]["nodes"][0]["endpoint"].as_str().unwrap().to_owned()
}

#[test]
fn cluster_file_is_enough_to_use_secure_cluster() {
    let user = TestUser(TempDir::new().unwrap());
    let dir: PathBuf = user.0.path().join("data");
    let cluster = dir.join("cluster.json");
    let with_cluster_option = |line: &str| format!("{line} --cluster {}", cluster.display());
    // Start without TLS or authentication first.
    let dev_cluster = user.start_cluster(&dir, "");
    user.run_ok(&with_cluster_option("stream create orders --partitions 2"));
    // An endpoint forwards admin calls to the region that `--region` names. Other commands must not ignore the option.
    let with_endpoint = |line: &str| format!("{line} --endpoint {}", first_node_endpoint(&cluster));
    for region in ["us", "eu"] {
        let output = user.run(&with_endpoint(&format!("region set-replication-factor 1 --region {region}")));
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(
            output.status.success() && stderr.contains(&format!("region {region} will keep")),
            "{stderr}"
        );
    }
    assert!(user.run_err(&with_endpoint("region set-replication 1 --region ap")).contains("use one of"));
    for line in ["stream list", "publish orders --file -", "quota list", "context create saved"] {
        let error = user.run_err(&with_endpoint(&format!("{line} --region eu")));
        assert!(error.contains("--region needs --cluster"), "{line}: {error}");
    }
    dev_cluster.stop();

    let dev_cluster = user.start_cluster(&dir, " --secure");
    assert!(user.run_ok(&with_cluster_option("auth whoami")).starts_with("user:owner\nAPI key "));
    let nodes = user.run_ok(&with_cluster_option("node list"));
    assert!(nodes.contains("https://127.0.0.1:") && !nodes.contains("http://"), "{nodes}");
    user.publish_via_stdin(r#"{"order":1}"#, &with_cluster_option("publish orders --file - --region us"));
    assert!(
        user.run_ok(&with_cluster_option("verify orders --wait 30s"))
            .contains("1 event in 1 lane, byte-identical in 2 regions")
    );
    assert_eq!(
        user.run_ok(&with_cluster_option("consume orders --until-caught-up --region eu")),
        "{\"order\":1}\n"
    );
    for line in ["lag --json", "shard list", "stream list"] {
        assert!(!user.run_ok(&with_cluster_option(line)).is_empty(), "{line}");
    }
    for (change, paused_regions) in [("pause --dry-run", 0), ("pause", 1), ("unpin", 1), ("resume", 0)] {
        user.run_ok(&with_cluster_option(&format!("balance {change} --region eu")));
        let status = user.run_ok(&with_cluster_option("balance status --json"));
        assert_eq!(status.matches("\"paused\"").count(), paused_regions, "after {change}: {status}");
    }
    search::assert_finds_and_pages_events(&user, &cluster);

    // Missing TLS settings or credentials are reported immediately.
    let endpoint = first_node_endpoint(&cluster);
    let plaintext_endpoint = endpoint.replace("https", "http");
    let ca_args = format!("--tls-ca {}", dir.join("pki/ca.crt").display());
    for (line, expected) in [
        (format!("stream list --endpoint {plaintext_endpoint}"), "plaintext; use https://"),
        (format!("stream list --endpoint {endpoint}"), "--tls-ca"),
        (format!("stream list --endpoint {endpoint} {ca_args}"), "UNAUTHENTICATED"),
    ] {
        let started_at = Instant::now();
        let output = user.run_err(&line);
        let line_count = output.lines().filter(|line| !line.starts_with("request id: ")).count();
        assert!(output.contains(expected) && line_count == 1, "{line}: {output}");
        assert!(started_at.elapsed() < FAIL_FAST_TIMEOUT, "{line}: after {:?}", started_at.elapsed());
    }

    // An application with a client certificate, and a context for it.
    user.run_ok(&with_cluster_option("service-account create billing"));
    user.run_ok(&with_cluster_option("grant create service:billing publisher orders"));
    let typo_error = user.run_err(&with_cluster_option("grant create service:biling publisher orders"));
    assert!(typo_error.contains("(did you mean service:billing?)"), "{typo_error}");
    user.run_ok("pki issue service billing --dir data/pki");
    let identity_args = "--tls-cert data/pki/service-billing.crt --tls-key data/pki/service-billing.key";
    user.run_ok(&format!("context create billing --endpoint {endpoint} {ca_args} {identity_args}"));
    assert!(user.run_ok("auth whoami").starts_with("service:billing\n"));
    user.publish_via_stdin(r#"{"order":2}"#, "publish orders --file -");
    assert!(user.run_err("consume orders --until-caught-up").contains("PERMISSION_DENIED"));
    assert!(
        user.run_ok(&with_cluster_option("auth whoami")).starts_with("user:owner\n"),
        "an option goes before the context"
    );
    let unauthenticated_error = user.run_err(&format!("stream list --endpoint {endpoint} {ca_args}"));
    assert!(
        unauthenticated_error.contains("UNAUTHENTICATED")
            && unauthenticated_error.contains("--context billing"),
        "{unauthenticated_error}"
    );

    // A principal with grants in only one tenant need not pass `--tenant`.
    user.run_ok(&with_cluster_option("tenant create shop"));
    user.run_ok(&with_cluster_option("service-account create keeper"));
    user.run_ok(&with_cluster_option("grant create service:keeper developer shop/*"));
    user.run_ok(&with_cluster_option("api-key create service:keeper --file keeper.key"));
    let create_output = user.run_ok(&with_cluster_option("stream create carts --api-key-file keeper.key"));
    assert!(create_output.contains("tenant shop"), "{create_output}");
    assert!(
        user.run_ok(&with_cluster_option("stream list")).contains("orders"),
        "whoever has several means `default`"
    );

    // After a restart in another directory, the cluster is still secure without `--secure`.
    dev_cluster.stop();
    let moved_dir = user.0.path().join("moved");
    std::fs::rename(&dir, &moved_dir).unwrap();
    let dev_cluster = user.start_cluster(&moved_dir, "");
    let cluster = moved_dir.join("cluster.json");
    let verify_output = user.run_ok(&format!("verify orders --wait 30s --cluster {}", cluster.display()));
    assert!(verify_output.contains("2 events"), "{verify_output}");
    dev_cluster.stop();
}

/// Returns the name and contents of each file in a support bundle.
fn unpack_bundle(user: &TestUser, bundle: &str) -> Vec<(String, String)> {
    let target_dir = user.0.path().join(bundle).with_extension("d");
    std::fs::create_dir(&target_dir).unwrap();
    let tar_result = Command::new("tar")
        .arg("-xzf")
        .arg(user.0.path().join(bundle))
        .arg("-C")
        .arg(&target_dir)
        .output()
        .unwrap();
    assert!(tar_result.status.success() && tar_result.stderr.is_empty(), "{tar_result:?}");
    let (mut dirs, mut files) = (vec![target_dir.clone()], Vec::new());
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if entry.is_dir() {
                dirs.push(entry);
            } else {
                let name = entry.file_name().unwrap().to_str().unwrap();
                let dir = entry.parent().unwrap().file_name().unwrap().to_str().unwrap();
                files.push((format!("{dir}/{name}"), std::fs::read_to_string(&entry).unwrap()));
            }
        }
    }
    files
}

/// Returns the strings that must not appear in a bundle: event contents, API keys and private keys.
fn collect_secrets(dir: &Path) -> Vec<String> {
    let (mut dirs, mut secrets) = (vec![dir.to_owned()], vec!["ada-7f3a".to_owned(), "blue-91bc".to_owned()]);
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if entry.is_dir() {
                dirs.push(entry);
            } else if entry.extension().is_some_and(|kind| kind == "key") {
                let text = std::fs::read_to_string(&entry).unwrap();
                // For an API key, take the part after its id. For a PEM or master key, take a line of base64.
                let secret = match text.trim().rsplit_once('_') {
                    Some((_, secret)) => secret,
                    None => text.lines().find(|line| !line.starts_with("-----")).unwrap(),
                };
                secrets.push(secret.to_owned());
            }
        }
    }
    secrets
}

#[test]
fn check_and_support_bundle_handle_down_node_and_omit_secrets() {
    let user = TestUser(TempDir::new().unwrap());
    let dir: PathBuf = user.0.path().join("data");
    let cluster = dir.join("cluster.json");
    let with_cluster_option = |line: &str| format!("{line} --cluster {}", cluster.display());
    let dev_cluster = user.start_cluster(&dir, " --secure --processes");
    user.run_ok(&with_cluster_option("stream create paint-orders"));
    user.publish_via_stdin(
        r#"{"who":"ada-7f3a","colour":"blue-91bc"}"#,
        &with_cluster_option("publish paint-orders --key-field who --region us"),
    );
    let started_at = Instant::now();
    loop {
        let result = user.run(&with_cluster_option("check"));
        let output = String::from_utf8(result.stdout).unwrap();
        assert_eq!(result.status.code(), Some(1), "{output}{}", String::from_utf8_lossy(&result.stderr));
        assert!(output.starts_with("PROBLEM  this is a development cluster"), "{output}");
        // Links may still be connecting.
        if output.ends_with("\nfine     nodes, shards, links, data, tiering\n1 problem\n") {
            break;
        }
        assert!(started_at.elapsed() < READY_TIMEOUT, "{output}");
    }

    let cluster_file_bytes = std::fs::read(&cluster).unwrap();
    let json: serde_json::Value = serde_json::from_slice(&cluster_file_bytes).unwrap();
    let pid = json["regions"][1]["nodes"][0]["pid"].as_u64().unwrap().to_string();
    assert!(Command::new("sh").args(["-c", "kill -KILL \"$0\"", &pid]).status().unwrap().success());
    let result: serde_json::Value =
        serde_json::from_slice(&user.run(&with_cluster_option("check --json --skip development")).stdout)
            .unwrap();
    let first_finding = &result["findings"][0];
    assert_eq!(
        (&first_finding["check"], &first_finding["region"], &first_finding["verdict"]),
        (&"nodes".into(), &"eu".into(), &"problem".into())
    );

    let bundle_output = user.run_ok(&with_cluster_option("support-bundle --file b.tar.gz"));
    assert_eq!(bundle_output, "b.tar.gz\n");
    assert!(user.run_err(&with_cluster_option("support-bundle --file b.tar.gz")).contains("already exists"));
    user.run_ok(&with_cluster_option("support-bundle --file hidden.tar.gz --hide-names"));
    let (files, redacted_files) = (unpack_bundle(&user, "b.tar.gz"), unpack_bundle(&user, "hidden.tar.gz"));
    let secrets = collect_secrets(&dir);
    assert!(secrets.len() > 6, "{secrets:?}");
    for (name, text) in files.iter().chain(&redacted_files) {
        let leaked_secret = secrets.iter().find(|secret| text.contains(secret.as_str()));
        assert_eq!(leaked_secret, None, "{name}");
    }
    let file_text = |files: &[(String, String)], name: &str| {
        let entry = files.iter().find(|(file, _)| file.ends_with(name));
        entry.map(|(_, text)| text.clone()).unwrap_or_else(|| panic!("no {name}"))
    };
    assert!(file_text(&files, "README.txt").contains("Nodes that did not report: eu-1 (2)"));
    assert!(!file_text(&files, "node-2/silent.txt").is_empty());
    assert!(file_text(&files, "node-1/node.txt").contains("[limits]"));
    assert!(
        file_text(&files, "node-1/log.txt").contains(" WARN meridian"),
        "{}",
        file_text(&files, "node-1/log.txt")
    );
    assert!(file_text(&files, "node-1/metrics.txt").contains("stream=\"paint-orders\""));
    assert!(file_text(&redacted_files, "node-1/metrics.txt").contains("stream=\"stream-"));
    assert!(redacted_files.iter().all(|(_, text)| !text.contains("paint-orders")));
    for json in ["check", "world", "lag", "nodes", "shards", "node-1/node"] {
        let text = file_text(&files, &format!("{json}.json"));
        assert!(serde_json::from_str::<serde_json::Value>(&text).is_ok(), "{text}");
    }
    dev_cluster.stop();
}
