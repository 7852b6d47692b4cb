//! Tests backups against a real S3-compatible store (SeaweedFS, from infra/object-store/fetch.sh) and against mock
//! stores that fail.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::backup::{assert_restored, events, json, publish};
use super::{User, World};

/// A SeaweedFS server on loopback, killed when dropped.
struct Store {
    process: Child,
    port: u16,
    filer: u16,
}

/// Returns the binary that `infra/object-store/fetch.sh` installed, if any.
fn program() -> Option<PathBuf> {
    let home = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache/meridian"));
    let build = std::env::var_os("MERIDIAN_BUILD").map(PathBuf::from).or_else(home)?;
    Some(build.join("seaweedfs/bin/weed")).filter(|weed| weed.exists())
}

impl Store {
    fn start(weed: &Path, folder: &Path) -> Self {
        // Avoid ephemeral ports, which an outgoing connection could take in the meantime.
        let ports = meridian_node::ports::free(8).unwrap();
        let key = |name: &str, actions: &str| {
            format!(
                r#"{{"name":"{name}","credentials":[{{"accessKey":"{name}","secretKey":"secret"}}],"actions":[{actions}]}}"#
            )
        };
        let keys = [key("writer", r#""Read","Write","List""#), key("reader", r#""Read","List""#)].join(",");
        std::fs::write(folder.join("keys.json"), format!(r#"{{"identities":[{keys}]}}"#)).unwrap();
        let mut command = Command::new(weed);
        command.args([
            "server",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-master.telemetry=false",
            "-filer",
            "-s3",
        ]);
        command.args([
            "-volume.max=20",
            "-volume.minFreeSpace=10MiB",
            "-master.volumeSizeLimitMB=64",
            "-s3.port.iceberg=0",
        ]);
        let names = ["master", "volume", "filer", "s3"];
        for (name, ports) in names.iter().zip(ports.chunks(2)) {
            command.arg(format!("-{name}.port={}", ports[0])).arg(format!("-{name}.port.grpc={}", ports[1]));
        }
        command.arg(format!("-dir={}", folder.display()));
        command.arg(format!("-s3.config={}", folder.join("keys.json").display()));
        let log = std::fs::File::create(folder.join("log")).unwrap();
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).current_dir(folder);
        let store = Self { process: command.spawn().unwrap(), port: ports[6], filer: ports[4] };
        let begun = Instant::now();
        while store.ask(store.port, "GET / HTTP/1.0\r\n\r\n").is_none()
            || !store
                .ask(store.filer, "POST /buckets/backups/ HTTP/1.0\r\nContent-Length: 0\r\n\r\n")
                .is_some_and(|answer| answer.contains(" 201 "))
        {
            let said = || std::fs::read_to_string(folder.join("log")).unwrap();
            assert!(begun.elapsed() < Duration::from_secs(60), "{}", said());
            std::thread::sleep(Duration::from_millis(100));
        }
        store
    }

    /// The status line of the response. SeaweedFS sometimes leaves the connection open for two minutes, so this does not read to the end.
    fn ask(&self, port: u16, request: &str) -> Option<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
        stream.write_all(request.as_bytes()).ok()?;
        let mut answer = String::new();
        BufReader::new(stream).read_line(&mut answer).ok()?;
        Some(answer).filter(|answer| !answer.is_empty())
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Runs a command against the store on `port`. Returns its stdout on success and its stderr on failure.
fn at_store(user: &User, port: u16, key: &str, line: &str) -> Result<String, String> {
    let mut command = user.command(line);
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("AWS_")) {
        command.env_remove(name);
    }
    command.env("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{port}")).env("AWS_REGION", "us-east-1");
    command.env("AWS_ACCESS_KEY_ID", key).env("AWS_SECRET_ACCESS_KEY", "secret");
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

#[test]
fn a_backup_goes_to_an_object_store_and_comes_back() {
    let Some(weed) = program() else {
        let why = "there is no SeaweedFS: run infra/object-store/fetch.sh";
        writeln!(std::io::stderr(), "SKIPPED: a_backup_goes_to_an_object_store_and_comes_back: {why}")
            .unwrap();
        return;
    };
    let user = User(TempDir::new().unwrap());
    let folder = TempDir::new().unwrap();
    let store = Store::start(&weed, folder.path());
    let data = user.0.path().join("data");
    let world = World::start(&user, &data, "");
    let at = format!("--cluster {} --region us", data.join("cluster.json").display());
    user.does(&format!("stream create orders --partitions 2 {at}"));
    let run = |key: &str, line: &str| at_store(&user, store.port, key, line);
    let create = format!("backup create s3://backups/a/b --json {at}");
    for (range, number) in [(0..200, 1), (200..300, 2)] {
        let count = range.len();
        publish(&user, "orders", range, &at);
        let made = json(&run("writer", &create).unwrap());
        assert_eq!((&made["backup"], &made["new_events"]), (&number.into(), &count.into()));
    }
    let verified = json(
        &run("reader", &format!("backup verify s3://backups/a/b --json --against-cluster {at}")).unwrap(),
    );
    assert_eq!((&verified["whole"], &verified["same_in_cluster"]), (&true.into(), &300.into()));
    run("reader", &format!("backup restore s3://backups/a/b --stream orders --as again {at}")).unwrap();
    assert_restored(&events(&user, "orders", &at), &events(&user, "again", &at));

    // A read-only key, an unknown key and an empty location all fail.
    let refused = run("reader", &create).unwrap_err();
    assert!(refused.contains("permission denied to write"), "{refused}");
    let refused = run("nobody", "backup verify s3://backups/a/b").unwrap_err();
    assert!(refused.contains("permission denied to read"), "{refused}");
    assert!(run("writer", "backup verify s3://backups/c").unwrap_err().contains("contains no backups"));

    // After a full backup, pruning deletes the earlier packs too.
    let full = json(&run("writer", &format!("{create} --full")).unwrap());
    let prune = "backup prune s3://backups/a/b --keep-last 1 --json --yes";
    let refused = run("reader", prune).unwrap_err();
    assert!(refused.contains("permission denied to delete"), "{refused}");
    let pruned = json(&run("writer", prune).unwrap());
    assert!(pruned["removed"] == true && pruned["bytes"].as_u64() > Some(0), "{pruned}");
    let verified = json(&run("reader", "backup verify s3://backups/a/b --json").unwrap());
    assert_eq!((&verified["backup"], &verified["events"]), (&3.into(), &full["events"]));
    assert_eq!(json(&run("writer", prune).unwrap())["removed"], false);
    world.end();
}

#[test]
fn a_store_that_fails_is_given_up_in_words() {
    let user = User(TempDir::new().unwrap());
    // This store accepts connections but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port();
    let verify = "backup verify s3://backups/a --timeout 1s";
    let begun = Instant::now();
    let refused = at_store(&user, port, "key", verify).unwrap_err();
    assert!(refused.contains("is unreachable") && begun.elapsed() < Duration::from_secs(20), "{refused}");
    // Now nothing listens on the port.
    drop(silent);
    assert!(at_store(&user, port, "key", verify).unwrap_err().contains("is unreachable"));
    // Without an access key, no request is made.
    let refused = at_store(&user, port, "", verify).unwrap_err();
    assert!(refused.contains("AWS_ACCESS_KEY_ID"), "{refused}");
    assert!(user.is_refused("backup verify ftp://x/y").contains("a directory"));
}

/// Starts a store that sends the same response to every request, in `parts` delayed chunks. Returns its port.
fn store_that_answers(status: &'static str, body: &'static str, parts: usize) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten().take(100) {
            let _ = stream.read(&mut [0; 16 * 1024]);
            let _ = write!(
                stream,
                "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
                body.len()
            );
            for part in body.as_bytes().chunks(body.len().div_ceil(parts)) {
                std::thread::sleep(Duration::from_millis(if parts > 1 { 200 } else { 0 }));
                let _ = stream.write_all(part);
            }
        }
    });
    port
}

#[test]
fn a_slow_store_is_waited_for_and_a_full_one_is_named() {
    let user = User(TempDir::new().unwrap());
    let verify = "backup verify s3://backups/a --timeout 2s";
    // The whole response takes longer than the timeout, but no single pause does.
    let slow = store_that_answers("200 OK", r#"{"cluster":"one that is far away","format":9}"#, 15);
    let said = at_store(&user, slow, "key", verify).unwrap_err();
    assert!(said.contains("format 9"), "its last bytes were read: {said}");
    let full =
        store_that_answers("507 Insufficient Storage", "<Error><Code>XMinioStorageFull</Code></Error>", 1);
    let said = at_store(&user, full, "key", verify).unwrap_err();
    assert!(said.contains("is full") && said.contains("Free some space"), "{said}");
}
