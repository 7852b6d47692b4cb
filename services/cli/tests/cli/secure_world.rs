//! End-to-end tests on a secure development cluster. Every command works with `cluster.json` alone, and missing
//! credentials produce a clear error.

mod backup;
mod billing;
mod clock;
mod groups;
mod import;
mod object_store;
mod queues;
mod restore;
mod sinks;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

const READY_WITHIN: Duration = Duration::from_secs(120);
/// The time within which an error that needs user action must be reported.
const AT_ONCE: Duration = Duration::from_secs(2);

/// A user with a private home directory.
struct User(TempDir);

impl User {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_meridian"));
        for (variable, _) in std::env::vars().filter(|(name, _)| name.starts_with("MERIDIAN_")) {
            command.env_remove(variable);
        }
        command.env_remove("XDG_CONFIG_HOME").env("HOME", self.0.path()).current_dir(self.0.path());
        clock::apply(self, &mut command);
        command.args(line.split(' ')).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    /// Runs a command that must succeed and returns its stdout.
    fn does(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must fail and returns its stderr.
    fn is_refused(&self, line: &str) -> String {
        let output = self.run(line);
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success(), "{line}: {said}");
        said
    }

    fn publishes(&self, event: &str, line: &str) {
        let mut publishing = self.command(line).stdin(Stdio::piped()).spawn().unwrap();
        writeln!(publishing.stdin.take().unwrap(), "{event}").unwrap();
        let output = publishing.wait_with_output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

/// A running `meridian dev`, killed when dropped.
struct World(Child);

impl World {
    fn start(user: &User, folder: &Path, more: &str) -> Self {
        let log = folder.with_extension("log");
        let out = std::fs::File::create(&log).unwrap();
        let line = format!("dev --regions us,eu --data {}{more} --until-stdin-ends", folder.display());
        let mut command = user.command(&line);
        command.stdin(Stdio::piped()).stdout(out.try_clone().unwrap()).stderr(out);
        let mut world = Self(command.spawn().unwrap());
        let begun = Instant::now();
        let said = || std::fs::read_to_string(&log).unwrap();
        while !said().contains("cluster: ") {
            assert_eq!(world.0.try_wait().unwrap(), None, "{}", said());
            assert!(begun.elapsed() < READY_WITHIN, "{}", said());
            std::thread::sleep(Duration::from_millis(50));
        }
        world
    }

    fn end(mut self) {
        drop(self.0.stdin.take());
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for World {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn endpoint(cluster: &Path) -> String {
    let json: serde_json::Value = serde_json::from_slice(&std::fs::read(cluster).unwrap()).unwrap();
    json["regions"][0]["nodes"][0]["endpoint"].as_str().unwrap().to_owned()
}

#[test]
fn the_cluster_file_alone_opens_a_secure_world() {
    let user = User(TempDir::new().unwrap());
    let folder: PathBuf = user.0.path().join("data");
    let cluster = folder.join("cluster.json");
    let at = |line: &str| format!("{line} --cluster {}", cluster.display());
    // Start without TLS or authentication first.
    let world = World::start(&user, &folder, "");
    user.does(&at("stream create orders --partitions 2"));
    world.end();

    let world = World::start(&user, &folder, " --secure");
    assert!(user.does(&at("auth whoami")).starts_with("user:owner\nAPI key "));
    let nodes = user.does(&at("node list"));
    assert!(nodes.contains("https://127.0.0.1:") && !nodes.contains("http://"), "{nodes}");
    user.publishes(r#"{"order":1}"#, &at("publish orders --file - --region us"));
    assert!(
        user.does(&at("verify orders --wait 30s")).contains("1 event in 1 lane, byte-identical in 2 regions")
    );
    assert_eq!(user.does(&at("consume orders --until-caught-up --region eu")), "{\"order\":1}\n");
    for line in ["lag --json", "shard list", "stream list"] {
        assert!(!user.does(&at(line)).is_empty(), "{line}");
    }

    // Missing TLS settings or credentials are reported immediately.
    let endpoint = endpoint(&cluster);
    let plain = endpoint.replace("https", "http");
    let ca = format!("--tls-ca {}", folder.join("pki/ca.crt").display());
    for (line, why) in [
        (format!("stream list --endpoint {plain}"), "plaintext; use https://"),
        (format!("stream list --endpoint {endpoint}"), "--tls-ca"),
        (format!("stream list --endpoint {endpoint} {ca}"), "UNAUTHENTICATED"),
    ] {
        let begun = Instant::now();
        let said = user.is_refused(&line);
        let lines = said.lines().filter(|line| !line.starts_with("request id: ")).count();
        assert!(said.contains(why) && lines == 1, "{line}: {said}");
        assert!(begun.elapsed() < AT_ONCE, "{line}: after {:?}", begun.elapsed());
    }

    // An application with a client certificate, and a context for it.
    user.does(&at("service-account create billing"));
    user.does(&at("grant create service:billing publisher orders"));
    let mistyped = user.is_refused(&at("grant create service:biling publisher orders"));
    assert!(mistyped.contains("(did you mean service:billing?)"), "{mistyped}");
    user.does("pki issue service billing --dir data/pki");
    let own = "--tls-cert data/pki/service-billing.crt --tls-key data/pki/service-billing.key";
    user.does(&format!("context add billing --endpoint {endpoint} {ca} {own}"));
    assert!(user.does("auth whoami").starts_with("service:billing\n"));
    user.publishes(r#"{"order":2}"#, "publish orders --file -");
    assert!(user.is_refused("consume orders --until-caught-up").contains("PERMISSION_DENIED"));
    assert!(user.does(&at("auth whoami")).starts_with("user:owner\n"), "an option goes before the context");
    let left_out = user.is_refused(&format!("stream list --endpoint {endpoint} {ca}"));
    assert!(left_out.contains("UNAUTHENTICATED") && left_out.contains("--context billing"), "{left_out}");

    // A principal with grants in only one tenant need not name it.
    user.does(&at("tenant create shop"));
    user.does(&at("service-account create keeper"));
    user.does(&at("grant create service:keeper developer shop/*"));
    user.does(&at("api-key create service:keeper --file keeper.key"));
    let made = user.does(&at("stream create carts --api-key-file keeper.key"));
    assert!(made.contains("tenant shop"), "{made}");
    assert!(user.does(&at("stream list")).contains("orders"), "whoever has several means `default`");

    // After a restart in another directory, the cluster is still secure without `--secure`.
    world.end();
    let moved = user.0.path().join("moved");
    std::fs::rename(&folder, &moved).unwrap();
    let world = World::start(&user, &moved, "");
    let cluster = moved.join("cluster.json");
    let read = user.does(&format!("verify orders --wait 30s --cluster {}", cluster.display()));
    assert!(read.contains("2 events"), "{read}");
    world.end();
}

/// Returns the name and contents of each file in a support bundle.
fn unpacked(user: &User, bundle: &str) -> Vec<(String, String)> {
    let into = user.0.path().join(bundle).with_extension("d");
    std::fs::create_dir(&into).unwrap();
    let tar = Command::new("tar")
        .arg("-xzf")
        .arg(user.0.path().join(bundle))
        .arg("-C")
        .arg(&into)
        .output()
        .unwrap();
    assert!(tar.status.success() && tar.stderr.is_empty(), "{tar:?}");
    let (mut folders, mut files) = (vec![into.clone()], Vec::new());
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
            if entry.is_dir() {
                folders.push(entry);
            } else {
                let name = entry.file_name().unwrap().to_str().unwrap();
                let folder = entry.parent().unwrap().file_name().unwrap().to_str().unwrap();
                files.push((format!("{folder}/{name}"), std::fs::read_to_string(&entry).unwrap()));
            }
        }
    }
    files
}

/// Returns the strings that must not appear in a bundle: event contents, API keys and private keys.
fn secrets(folder: &Path) -> Vec<String> {
    let (mut folders, mut secrets) =
        (vec![folder.to_owned()], vec!["ada-7f3a".to_owned(), "blue-91bc".to_owned()]);
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
            if entry.is_dir() {
                folders.push(entry);
            } else if entry.extension().is_some_and(|kind| kind == "key") {
                let text = std::fs::read_to_string(&entry).unwrap();
                // For an API key, take the part after its id. For a PEM key, take a line of its body.
                let secret = match text.trim().rsplit_once('_') {
                    Some((_, secret)) => secret,
                    None => text.lines().nth(1).unwrap(),
                };
                secrets.push(secret.to_owned());
            }
        }
    }
    secrets
}

#[test]
fn a_world_is_checked_and_bundled_with_a_node_down_and_without_its_secrets() {
    let user = User(TempDir::new().unwrap());
    let folder: PathBuf = user.0.path().join("data");
    let cluster = folder.join("cluster.json");
    let at = |line: &str| format!("{line} --cluster {}", cluster.display());
    let world = World::start(&user, &folder, " --secure --processes");
    user.does(&at("stream create paint-orders"));
    user.publishes(
        r#"{"who":"ada-7f3a","colour":"blue-91bc"}"#,
        &at("publish paint-orders --key-field who --region us"),
    );
    let begun = Instant::now();
    loop {
        let checked = user.run(&at("check"));
        let said = String::from_utf8(checked.stdout).unwrap();
        assert_eq!(checked.status.code(), Some(1), "{said}{}", String::from_utf8_lossy(&checked.stderr));
        assert!(said.starts_with("PROBLEM  this is a development cluster"), "{said}");
        // Links may still be connecting.
        if said.ends_with("\nfine     nodes, shards, links, data\n1 problem\n") {
            break;
        }
        assert!(begun.elapsed() < READY_WITHIN, "{said}");
    }

    let text = std::fs::read(&cluster).unwrap();
    let json: serde_json::Value = serde_json::from_slice(&text).unwrap();
    let pid = json["regions"][1]["nodes"][0]["pid"].as_u64().unwrap().to_string();
    assert!(Command::new("sh").args(["-c", "kill -KILL \"$0\"", &pid]).status().unwrap().success());
    let checked: serde_json::Value =
        serde_json::from_slice(&user.run(&at("check --json --skip development")).stdout).unwrap();
    let first = &checked["findings"][0];
    assert_eq!(
        (&first["check"], &first["region"], &first["verdict"]),
        (&"nodes".into(), &"eu".into(), &"problem".into())
    );

    let made = user.does(&at("support-bundle --file b.tar.gz"));
    assert_eq!(made, "b.tar.gz\n");
    assert!(user.is_refused(&at("support-bundle --file b.tar.gz")).contains("already exists"));
    user.does(&at("support-bundle --file hidden.tar.gz --hide-names"));
    let (files, hidden) = (unpacked(&user, "b.tar.gz"), unpacked(&user, "hidden.tar.gz"));
    let secrets = secrets(&folder);
    assert!(secrets.len() > 6, "{secrets:?}");
    for (name, text) in files.iter().chain(&hidden) {
        let told = secrets.iter().find(|secret| text.contains(secret.as_str()));
        assert_eq!(told, None, "{name}");
    }
    let of = |files: &[(String, String)], name: &str| {
        let found = files.iter().find(|(file, _)| file.ends_with(name));
        found.map(|(_, text)| text.clone()).unwrap_or_else(|| panic!("no {name}"))
    };
    assert!(of(&files, "README.txt").contains("Nodes that did not report: eu-1 (2)"));
    assert!(!of(&files, "node-2/silent.txt").is_empty());
    assert!(of(&files, "node-1/node.txt").contains("[limits]"));
    assert!(of(&files, "node-1/log.txt").contains(" WARN meridian"), "{}", of(&files, "node-1/log.txt"));
    assert!(of(&files, "node-1/metrics.txt").contains("stream=\"paint-orders\""));
    assert!(of(&hidden, "node-1/metrics.txt").contains("stream=\"stream-"));
    assert!(hidden.iter().all(|(_, text)| !text.contains("paint-orders")));
    for json in ["check", "world", "lag", "nodes", "shards", "node-1/node"] {
        let text = of(&files, &format!("{json}.json"));
        assert!(serde_json::from_str::<serde_json::Value>(&text).is_ok(), "{text}");
    }
    world.end();
}
