//! Tests `meridian disk` on a real node's data directory: while the node runs, after it stops, and with damaged files.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use serde_json::Value;

const MERIDIAN: &str = env!("CARGO_BIN_EXE_meridian");

fn meridian(args: &[&str]) -> Output {
    Command::new(MERIDIAN).args(args).stdin(Stdio::null()).output().unwrap()
}

/// Runs a command and asserts its exit code. Returns its stdout and stderr.
fn ends(code: i32, args: &[&str]) -> (String, String) {
    let output = meridian(args);
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let (printed, said) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(code), "{args:?}: {printed}{said}");
    (printed, said)
}

fn json(args: &[&str], code: i32) -> Value {
    serde_json::from_str(&ends(code, args).0).unwrap()
}

/// Starts a single-node cluster in one process.
fn world(folder: &str) -> Child {
    let args = ["dev", "--regions", "us", "--data", folder, "--until-stdin-ends"];
    let mut dev = Command::new(MERIDIAN)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(dev.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().starts_with("cluster: ")), "dev ended");
    dev
}

/// Records what an inspection must not change: the names, contents and modification times of files and directories.
fn as_it_is(path: &Path, found: &mut BTreeMap<PathBuf, (Vec<u8>, [i64; 4])>) {
    let state = path.symlink_metadata().unwrap();
    let times = [state.mtime(), state.mtime_nsec(), state.ctime(), state.ctime_nsec()];
    let bytes = if state.is_dir() { Vec::new() } else { std::fs::read(path).unwrap() };
    found.insert(path.to_owned(), (bytes, times));
    if state.is_dir() {
        std::fs::read_dir(path).unwrap().for_each(|entry| as_it_is(&entry.unwrap().path(), found));
    }
}

#[test]
fn a_disk_is_looked_at_and_left_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (all, node, cluster, events) = (at("w"), at("w/us-1"), at("w/cluster.json"), at("events"));
    let mut dev = world(&all);
    ends(0, &["stream", "create", "orders", "--partitions", "1", "--cluster", &cluster]);
    std::fs::write(&events, "{\"key\":\"a\",\"value\":\"some bytes that are long enough\"}\n".repeat(100))
        .unwrap();
    ends(0, &["publish", "orders", "--file", &events, "--cluster", &cluster]);

    // Check the disk while the node is writing to it.
    ends(0, &["stream", "create", "noise", "--partitions", "8", "--cluster", &cluster]);
    std::fs::write(at("noise"), "{\"key\":\"a\",\"value\":\"some bytes\"}\n".repeat(50_000)).unwrap();
    let mut publishing = Command::new(MERIDIAN);
    publishing.args(["publish", "noise", "--file", &at("noise"), "--cluster", &cluster]);
    publishing.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let (mut publishing, mut looks) = (publishing.spawn().unwrap(), 0);
    while publishing.try_wait().unwrap().is_none() || looks == 0 {
        let report = json(&["disk", "check", "--data", &node, "--json"], 0);
        assert_eq!((&report["verdict"], &report["starts"]), (&"ok".into(), &Value::Null), "{report}");
        looks += 1;
    }
    assert!(publishing.wait().unwrap().success());
    let printed = ends(0, &["disk", "check", "--data", &node]).0;
    assert!(
        printed.contains("the node is running (process ")
            && printed.contains("all completed writes are intact"),
        "{printed}"
    );
    drop(dev.stdin.take());
    assert!(dev.wait().unwrap().success());

    let look = || {
        let mut found = BTreeMap::new();
        as_it_is(Path::new(&node), &mut found);
        found
    };
    let before = look();
    let (printed, said) = ends(0, &["disk", "check", "--config", &at("w/us-1/node.toml")]);
    assert!(printed.ends_with("all data is intact; the node can start with this disk\n"), "{printed}");
    assert_eq!(said, "");
    let page = ends(0, &["disk", "inspect", "--data", &node]).0;
    assert!(
        page.contains("orders (") && page.contains("0..100") && page.contains("node 1 of region us"),
        "{page}"
    );
    let told = json(&["disk", "inspect", "--data", &node, "--json"], 0);
    assert_eq!((&told["node"], &told["running"], &told["boots"]), (&1.into(), &Value::Null, &1.into()));
    let lanes = told["volume"]["lanes"].as_array().unwrap();
    let lane = lanes.iter().find(|lane| lane["name"].as_str().unwrap().starts_with("orders (")).unwrap();
    assert_eq!((&lane["start"], &lane["end"], &lane["indexed"]), (&0.into(), &100.into(), &100.into()));
    let shard = lane["shard"].as_str().unwrap();
    let rounds = ends(0, &["disk", "inspect", "--data", &node, "--shard", shard, "--json"]).0;
    let rounds: Vec<Value> = rounds.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let mut frames = rounds.iter().flat_map(|round| {
        let file = round["file"].as_u64().unwrap();
        round["entries"].as_array().unwrap().iter().map(move |entry| (file, entry))
    });
    let (file, frame) =
        frames.find(|(_, entry)| entry["stream"] == lane["stream"] && entry["events"] != 0).unwrap();
    let (place, seq) = (frame["at"].as_u64().unwrap(), &frame["seq"]);
    let page = ends(0, &["disk", "inspect", "--data", &node, "--file", "1"]).0;
    assert!(page.contains(&format!("{shard} frame {seq}, ")), "{page}");
    assert!(before == look(), "a look changes nothing");

    for (args, why) in [
        (["--data", &at("nowhere")], "nowhere does not exist"),
        (["--data", &all], "pass the directory of one"),
        (["--data", &at("w/us-1/volume")], "is not a node's data directory"),
        (["--data", dir.path().to_str().unwrap()], "is not a node's data directory"),
        (["--config", &at("node.toml")], "use --data DIR to read"),
    ] {
        let said = ends(2, &[&["disk", "check"], &args[..]].concat()).1;
        assert!(said.contains(why), "{args:?}: {said}");
    }
    std::fs::create_dir(at("empty")).unwrap();
    assert!(ends(2, &["disk", "check", "--data", &at("empty")]).1.contains("no node data"));
    let said = ends(2, &["disk", "inspect", "--data", &node, "--file", "99"]).1;
    assert!(said.contains("has no file 99; its files are: 1"), "{said}");

    // A missing part is named, and the output must not claim that the node can start.
    for (part, why) in [
        ("volume", "the `volume` directory is missing"),
        ("volume/volume.meta", "volume.meta is missing"),
        ("volume/volume.boot", "volume.boot is missing"),
        ("catalog", "the `catalog` directory is missing"),
        ("placement", "the `placement` directory is missing"),
    ] {
        let (part, aside) = (Path::new(&node).join(part), at("aside"));
        std::fs::rename(&part, &aside).unwrap();
        let (printed, said) = ends(1, &["disk", "check", "--data", &node]);
        let told = printed + &said;
        assert!(told.contains(why) && !told.contains("the node can start"), "{told}");
        std::fs::rename(&aside, &part).unwrap();
    }
    ends(0, &["disk", "check", "--data", &node]);

    // Flip a bit in the payload of an applied frame.
    let change = |file: &str, at: u64, change: &dyn Fn(u8) -> u8| {
        let file = std::fs::File::options().read(true).write(true).open(Path::new(&node).join(file)).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[change(byte[0])], at).unwrap();
    };
    change(&format!("volume/volume-{file:016x}.rounds"), place + 100, &|byte| byte ^ 1);
    let report = json(&["disk", "check", "--data", &node, "--json"], 1);
    assert_eq!((&report["starts"], &report["verdict"]), (&true.into(), &"problem".into()), "{report}");
    let page = ends(1, &["disk", "check", "--data", &node]).0;
    assert!(
        page.contains("docs/operate/failures.md#data-is-damaged")
            && page.contains("damaged: 1 frame of round"),
        "{page}"
    );
    assert!(page.contains(&format!("shard {shard} has missing or damaged frames: {seq}\n")), "{page}");

    // Damage the catalog's anchor, without which the node cannot start, and then the volume's identity.
    change("catalog/anchor", 30, &|byte| !byte);
    let report = json(&["disk", "check", "--data", &node, "--json"], 1);
    assert_eq!(report["starts"], false, "{report}");
    assert!(ends(0, &["disk", "inspect", "--data", &node]).0.contains("catalog: "), "the rest is shown");
    change("volume/volume.meta", 30, &|byte| !byte);
    assert!(ends(0, &["disk", "inspect", "--data", &node]).0.contains("node 1, "), "it is there twice");
    change("volume/volume.meta", 4096 + 30, &|byte| !byte);
    let said = ends(1, &["disk", "check", "--data", &node]).1;
    assert!(said.contains("volume.meta is damaged"), "{said}");
}
