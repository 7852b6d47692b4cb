//! Sends SIGKILL to a real process at random points, and checks that everything it acknowledged is recovered from its
//! files. `MERIDIAN_SEED` repeats a run.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Command as Process, Stdio};
use std::sync::Arc;
use std::time::Duration;

use crate::common::{abort_on_fatal, command_at, disk_uuid};
use meridian_metadata::catalog::{
    BootstrapCluster, CatalogChange, CommandOutcome, CreateStream, NodeRow, RegionRow, StreamSettings,
};
use meridian_metadata::{CatalogGroup, ConnectError, PeerChannels, RaftGroupConfig};
use meridian_types::{NodeId, RegionId, RegionName, StreamId, StreamName, TenantId};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tonic::transport::Channel;

/// Minimum number of times that the test kills the child process. On a slow machine, the test continues until enough
/// commands are acknowledged, up to ten times this number.
const MIN_KILLS: usize = 40;
const CHILD_DIR_ENV: &str = "MERIDIAN_KILL_CHILD";
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

struct NoPeers;

impl PeerChannels for NoPeers {
    fn channel(&self, node: NodeId) -> Result<Channel, ConnectError> {
        Err(ConnectError { node, reason: "a group of one".into() })
    }
}

/// Starts a group that snapshots and purges often, so that kills hit those paths too.
async fn start_group(dir: &Path) -> CatalogGroup {
    let config = RaftGroupConfig {
        heartbeat_interval: Duration::from_millis(50),
        min_election_timeout: Duration::from_millis(150),
        max_election_timeout: Duration::from_millis(300),
        entries_between_snapshots: 15,
        entries_retained_after_snapshot: 5,
        ..RaftGroupConfig::for_catalog(NodeId(1), disk_uuid(1), dir)
    };
    CatalogGroup::start(config, Arc::new(NoPeers), abort_on_fatal()).await.unwrap()
}

fn genesis() -> BootstrapCluster {
    BootstrapCluster {
        cluster: crate::common::CLUSTER,
        feature_level: 1,
        regions: vec![RegionRow::at_first_incarnation(RegionId(1), RegionName::new("only").unwrap(), 1)],
        founders: vec![NodeRow {
            id: NodeId(1),
            region: RegionId(1),
            disk: disk_uuid(1),
            peer_address: "127.0.0.1:1".into(),
            client_address: "http://127.0.0.1:2".into(),
            max_feature_level: 1,
            added_after_bootstrap: false,
            replaced_node: None,
        }],
    }
}

fn print_line(line: &str) {
    let mut stdout = std::io::stdout().lock();
    stdout
        .write_all(line.as_bytes())
        .and_then(|()| stdout.write_all(b"\n"))
        .and_then(|()| stdout.flush())
        .unwrap();
}

/// The process that gets killed. Does nothing unless `CHILD_DIR_ENV` is set.
#[test]
fn child() {
    let Ok(dir) = std::env::var(CHILD_DIR_ENV) else { return };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let group = start_group(Path::new(&dir)).await;
        let handle = group.handle();
        print_line("open");
        handle
            .bootstrap(command_at(1, CatalogChange::BootstrapCluster(genesis())), STEP_TIMEOUT)
            .await
            .unwrap();
        print_line("founded");
        // Wait until all logged commands are applied before choosing the next stream name. The killed process may have
        // logged a command without acknowledging it.
        handle.read_barrier(STEP_TIMEOUT).await.unwrap();
        for n in handle.state().streams().last().map_or(1, |stream| stream.id.0 + 1).. {
            let create_request = CreateStream {
                tenant: TenantId::DEFAULT,
                name: StreamName::new(format!("s{n}")).unwrap(),
                settings: StreamSettings { partitions: 1, ..StreamSettings::default() },
            };
            match handle
                .propose(command_at(n, CatalogChange::CreateStream(create_request)), STEP_TIMEOUT)
                .await
                .unwrap()
                .unwrap()
            {
                CommandOutcome::StreamCreated { stream, is_new: true } => {
                    print_line(&format!("ack {} {}", stream.id, stream.name))
                }
                other => panic!("{other:?}"),
            }
        }
    });
}

#[test]
fn acknowledged_commands_survive_sigkill() {
    let seed =
        std::env::var("MERIDIAN_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or_else(rand::random);
    println!("MERIDIAN_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let dir = tempfile::tempdir().unwrap();
    let store_dir = dir.path().join("catalog");
    let mut acked_streams: Vec<(StreamId, String)> = Vec::new();
    let mut bootstrapped = false;
    let mut kill_count = 0;
    while kill_count < MIN_KILLS || (acked_streams.len() <= MIN_KILLS && kill_count < 10 * MIN_KILLS) {
        // Kill during startup, after opening, or while writing.
        let max_delay_us = if kill_count < MIN_KILLS { 250_000 } else { 2_000_000 };
        let kill_delay = Duration::from_micros(rng.random_range(0..max_delay_us));
        let lines_to_await = rng.random_range(0..4);
        let mut child = Process::new(std::env::current_exe().unwrap())
            .args(["--exact", "kill::child", "--nocapture"])
            .env(CHILD_DIR_ENV, &store_dir)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (line_tx, line_rx) = std::sync::mpsc::channel();
        let stdout = child.stdout.take().unwrap();
        let stdout_reader = std::thread::spawn(move || {
            let mut stdout = BufReader::new(stdout);
            let mut lines = Vec::new();
            let mut line = String::new();
            // A line without a newline was cut off by the kill and is ignored.
            while stdout.read_line(&mut line).unwrap() > 0 && line.ends_with('\n') {
                let _ = line_tx.send(());
                lines.push(std::mem::take(&mut line).trim_end().to_owned());
            }
            lines
        });
        if lines_to_await > 0 {
            // This count includes lines that the test harness prints. That is harmless, because the count affects only
            // the moment at which the child is killed.
            for _ in 0..lines_to_await + 2 {
                line_rx.recv_timeout(STEP_TIMEOUT).expect("the child prints a line");
            }
        }
        std::thread::sleep(kill_delay);
        child.kill().unwrap();
        let status = child.wait().unwrap();
        assert_eq!(
            std::os::unix::process::ExitStatusExt::signal(&status),
            Some(9),
            "round {kill_count}: it died before"
        );
        for line in stdout_reader.join().unwrap() {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["ack", id, name] => acked_streams.push((StreamId(id.parse().unwrap()), name.to_owned())),
                ["founded"] => bootstrapped = true,
                _ => {}
            }
        }

        // Check the state right after a restart, before any Raft traffic.
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(async {
            let group = start_group(&store_dir).await;
            let state = group.handle().state();
            assert!(
                !bootstrapped || state.cluster().is_some(),
                "seed {seed} round {kill_count}: the genesis is gone"
            );
            for (id, name) in &acked_streams {
                let stored_name = state.stream(*id).map(|stream| stream.name.as_str());
                assert_eq!(stored_name, Some(name.as_str()), "seed {seed} round {kill_count}: {id} is gone");
            }
            group.close().await;
        });
        kill_count += 1;
    }
    println!("{kill_count} kills, {} acknowledged", acked_streams.len());
    assert!(
        acked_streams.len() > MIN_KILLS,
        "too few were acknowledged to say anything: {}",
        acked_streams.len()
    );
}
