//! Tests `meridian disk` on a real node's data directory: while the node runs, after it stops, and with damaged files.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use serde_json::Value;

use crate::dev_cluster::DevCluster;

const MERIDIAN_BINARY: &str = env!("CARGO_BIN_EXE_meridian");

fn run_meridian(args: &[&str]) -> Output {
    Command::new(MERIDIAN_BINARY).args(args).stdin(Stdio::null()).output().unwrap()
}

/// Runs a command and asserts its exit code. Returns its stdout and stderr.
fn run_expecting(code: i32, args: &[&str]) -> (String, String) {
    let output = run_meridian(args);
    let decode_utf8 = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let (stdout, stderr) = (decode_utf8(&output.stdout), decode_utf8(&output.stderr));
    assert_eq!(output.status.code(), Some(code), "{args:?}: {stdout}{stderr}");
    (stdout, stderr)
}

fn run_json(args: &[&str], code: i32) -> Value {
    serde_json::from_str(&run_expecting(code, args).0).unwrap()
}

/// Records what an inspection must not change: the names, contents and modification times of files and directories.
fn snapshot_tree(path: &Path, entries: &mut BTreeMap<PathBuf, (Vec<u8>, [i64; 4])>) {
    let metadata = path.symlink_metadata().unwrap();
    let file_times = [metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec()];
    let bytes = if metadata.is_dir() { Vec::new() } else { std::fs::read(path).unwrap() };
    entries.insert(path.to_owned(), (bytes, file_times));
    if metadata.is_dir() {
        std::fs::read_dir(path).unwrap().for_each(|entry| snapshot_tree(&entry.unwrap().path(), entries));
    }
}

#[test]
fn inspects_disk_without_modifying_it() {
    let dir = tempfile::tempdir().unwrap();
    let path_of = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (cluster_dir, node, cluster, events) =
        (path_of("w"), path_of("w/us-1"), path_of("w/cluster.json"), path_of("events"));
    let mut command = Command::new(MERIDIAN_BINARY);
    command.args(["dev", "--regions", "us"]);
    let dev_cluster = DevCluster::start(&mut command, Path::new(&cluster_dir), Duration::MAX);
    run_expecting(0, &["stream", "create", "orders", "--partitions", "1", "--cluster", &cluster]);
    std::fs::write(&events, "{\"key\":\"a\",\"value\":\"some bytes that are long enough\"}\n".repeat(100))
        .unwrap();
    run_expecting(0, &["publish", "orders", "--file", &events, "--cluster", &cluster]);

    // Check the disk while the node is writing to it.
    run_expecting(0, &["stream", "create", "noise", "--partitions", "8", "--cluster", &cluster]);
    std::fs::write(path_of("noise"), "{\"key\":\"a\",\"value\":\"some bytes\"}\n".repeat(50_000)).unwrap();
    let mut publisher = Command::new(MERIDIAN_BINARY);
    publisher.args(["publish", "noise", "--file", &path_of("noise"), "--cluster", &cluster]);
    publisher.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let (mut publisher, mut check_count) = (publisher.spawn().unwrap(), 0);
    while publisher.try_wait().unwrap().is_none() || check_count == 0 {
        let report = run_json(&["disk", "check", "--data", &node, "--json"], 0);
        assert_eq!((&report["verdict"], &report["starts"]), (&"ok".into(), &Value::Null), "{report}");
        check_count += 1;
    }
    assert!(publisher.wait().unwrap().success());
    let stdout = run_expecting(0, &["disk", "check", "--data", &node]).0;
    assert!(
        stdout.contains("the node is running (process ")
            && stdout.contains("no damage found; the newest volume file was not checked"),
        "{stdout}"
    );
    dev_cluster.stop();

    let take_snapshot = || {
        let mut entries = BTreeMap::new();
        snapshot_tree(Path::new(&node), &mut entries);
        entries
    };
    let initial_snapshot = take_snapshot();
    let (stdout, stderr) = run_expecting(0, &["disk", "check", "--config", &path_of("w/us-1/node.toml")]);
    assert!(stdout.ends_with("all data is intact; the node can start with this disk\n"), "{stdout}");
    assert_eq!(stderr, "");
    let inspect_output = run_expecting(0, &["disk", "inspect", "--data", &node]).0;
    assert!(
        inspect_output.contains("orders (")
            && inspect_output.contains("0..100")
            && inspect_output.contains("node 1 of region us"),
        "{inspect_output}"
    );
    let output = run_json(&["disk", "inspect", "--data", &node, "--json"], 0);
    assert_eq!((&output["node"], &output["running"], &output["boots"]), (&1.into(), &Value::Null, &1.into()));
    let lanes = output["volume"]["lanes"].as_array().unwrap();
    let lane = lanes.iter().find(|lane| lane["name"].as_str().unwrap().starts_with("orders (")).unwrap();
    assert_eq!((&lane["start"], &lane["end"], &lane["indexed"]), (&0.into(), &100.into(), &100.into()));
    let shard = lane["shard"].as_str().unwrap();
    let write_rounds = run_expecting(0, &["disk", "inspect", "--data", &node, "--shard", shard, "--json"]).0;
    let write_rounds: Vec<Value> =
        write_rounds.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let mut frames = write_rounds.iter().flat_map(|round| {
        let file = round["file"].as_u64().unwrap();
        round["entries"].as_array().unwrap().iter().map(move |entry| (file, entry))
    });
    let (file, frame) =
        frames.find(|(_, entry)| entry["stream"] == lane["stream"] && entry["events"] != 0).unwrap();
    let (frame_byte_offset, seq) = (frame["at"].as_u64().unwrap(), &frame["seq"]);
    let inspect_output = run_expecting(0, &["disk", "inspect", "--data", &node, "--file", "1"]).0;
    assert!(inspect_output.contains(&format!("{shard} frame {seq}, ")), "{inspect_output}");
    assert!(initial_snapshot == take_snapshot(), "inspection changes nothing");

    for (args, expected) in [
        (["--data", &path_of("nowhere")], "nowhere does not exist"),
        (["--data", &cluster_dir], "pass the directory of one"),
        (["--data", &path_of("w/us-1/volume")], "is not a node's data directory"),
        (["--data", dir.path().to_str().unwrap()], "is not a node's data directory"),
        (["--config", &path_of("node.toml")], "use --data DIR to read"),
    ] {
        let stderr = run_expecting(2, &[&["disk", "check"], &args[..]].concat()).1;
        assert!(stderr.contains(expected), "{args:?}: {stderr}");
    }
    std::fs::create_dir(path_of("empty")).unwrap();
    assert!(run_expecting(2, &["disk", "check", "--data", &path_of("empty")]).1.contains("no node data"));
    let stderr = run_expecting(2, &["disk", "inspect", "--data", &node, "--file", "99"]).1;
    assert!(stderr.contains("has no file 99; its files are: 1"), "{stderr}");

    // Remove each required file in turn. The check must name it and must not claim that the node can start.
    for (part, expected) in [
        ("volume", "the `volume` directory is missing"),
        ("volume/volume.meta", "volume.meta is missing"),
        ("volume/volume.boot", "volume.boot is missing"),
        ("catalog", "the `catalog` directory is missing"),
        ("placement", "the `placement` directory is missing"),
    ] {
        let (part, moved_path) = (Path::new(&node).join(part), path_of("aside"));
        std::fs::rename(&part, &moved_path).unwrap();
        let (stdout, stderr) = run_expecting(1, &["disk", "check", "--data", &node]);
        let output = stdout + &stderr;
        assert!(output.contains(expected) && !output.contains("the node can start"), "{output}");
        std::fs::rename(&moved_path, &part).unwrap();
    }
    run_expecting(0, &["disk", "check", "--data", &node]);

    // Flip a bit in the payload of an applied frame.
    let modify_byte = |file: &str, byte_offset: u64, transform: &dyn Fn(u8) -> u8| {
        let file = std::fs::File::options().read(true).write(true).open(Path::new(&node).join(file)).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, byte_offset).unwrap();
        file.write_all_at(&[transform(byte[0])], byte_offset).unwrap();
    };
    modify_byte(&format!("volume/volume-{file:016x}.rounds"), frame_byte_offset + 100, &|byte| byte ^ 1);
    let report = run_json(&["disk", "check", "--data", &node, "--json"], 1);
    assert_eq!((&report["starts"], &report["verdict"]), (&true.into(), &"problem".into()), "{report}");
    let inspect_output = run_expecting(1, &["disk", "check", "--data", &node]).0;
    assert!(
        inspect_output.contains("docs/operate/failures.md#data-is-damaged")
            && inspect_output.contains("damaged: 1 frame of round"),
        "{inspect_output}"
    );
    assert!(
        inspect_output.contains(&format!("shard {shard} has missing or damaged frames: {seq}\n")),
        "{inspect_output}"
    );

    // Corrupt the `catalog/anchor` file, without which the node cannot start, and then both copies of the header in
    // `volume.meta`.
    modify_byte("catalog/anchor", 30, &|byte| !byte);
    let report = run_json(&["disk", "check", "--data", &node, "--json"], 1);
    assert_eq!(report["starts"], false, "{report}");
    assert!(
        run_expecting(0, &["disk", "inspect", "--data", &node]).0.contains("catalog: "),
        "the rest is shown"
    );
    modify_byte("volume/volume.meta", 30, &|byte| !byte);
    assert!(
        run_expecting(0, &["disk", "inspect", "--data", &node]).0.contains("node 1, "),
        "it is there twice"
    );
    modify_byte("volume/volume.meta", 4096 + 30, &|byte| !byte);
    let stderr = run_expecting(1, &["disk", "check", "--data", &node]).1;
    assert!(stderr.contains("volume.meta is damaged"), "{stderr}");
}
