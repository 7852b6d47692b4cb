//! A single-node cluster run by `meridian dev`, which stops when it is dropped.

use std::fs::File;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use meridian_sdk::{Client, ClientOptions};
use serde::Deserialize;
use tempfile::TempDir;

const READY_TIMEOUT: Duration = Duration::from_secs(60);

pub struct TestCluster {
    dev_process: Child,
    dir: TempDir,
    endpoint: String,
}

#[derive(Deserialize)]
struct ClusterFile {
    regions: Vec<Region>,
}

#[derive(Deserialize)]
struct Region {
    nodes: Vec<Node>,
}

#[derive(Deserialize)]
struct Node {
    endpoint: String,
}

impl TestCluster {
    /// Starts the cluster and waits until it is ready.
    pub fn start(binary: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let log = File::create(dir.path().join("dev.log")).unwrap();
        let mut dev_command = Command::new(binary);
        dev_command
            .args(["dev", "--processes", "--regions", "us", "--nodes", "1", "--until-stdin-ends", "--data"])
            .arg(dir.path())
            .stdin(Stdio::piped())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        if let Ok(port) = std::env::var("MERIDIAN_PORTS") {
            dev_command.args(["--base-port", &port]);
        }
        let mut cluster = Self { dev_process: dev_command.spawn().unwrap(), dir, endpoint: String::new() };
        let deadline = Instant::now() + READY_TIMEOUT;
        while cluster.endpoint.is_empty() {
            if let Ok(text) = std::fs::read(cluster.dir.path().join("cluster.json")) {
                let mut file: ClusterFile = serde_json::from_slice(&text).unwrap();
                cluster.endpoint = file.regions.remove(0).nodes.remove(0).endpoint;
            }
            let exit_status = cluster.dev_process.try_wait().unwrap();
            if exit_status.is_some() || Instant::now() > deadline {
                let output = std::fs::read_to_string(cluster.dir.path().join("dev.log"));
                panic!("the cluster did not start ({exit_status:?}):\n{}", output.unwrap_or_default());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        cluster
    }

    pub fn client(&self) -> Client {
        Client::connect(vec![self.endpoint.clone()], ClientOptions::default()).unwrap()
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        // Closing stdin stops the nodes.
        drop(self.dev_process.stdin.take());
        let _ = self.dev_process.wait();
    }
}
