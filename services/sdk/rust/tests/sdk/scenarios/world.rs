//! A single-node cluster run by `meridian dev`, which stops when it is dropped.

use std::fs::File;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use meridian_sdk::{Client, ClientOptions};
use serde::Deserialize;
use tempfile::TempDir;

const READY_WITHIN: Duration = Duration::from_secs(60);

pub struct World {
    dev: Child,
    folder: TempDir,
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

impl World {
    /// Starts the cluster and waits until it is ready.
    pub fn start(program: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let log = File::create(folder.path().join("dev.log")).unwrap();
        let mut dev = Command::new(program);
        dev.args(["dev", "--processes", "--regions", "us", "--nodes", "1", "--until-stdin-ends", "--data"])
            .arg(folder.path())
            .stdin(Stdio::piped())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        if let Ok(port) = std::env::var("MERIDIAN_PORTS") {
            dev.args(["--base-port", &port]);
        }
        let mut world = Self { dev: dev.spawn().unwrap(), folder, endpoint: String::new() };
        let deadline = Instant::now() + READY_WITHIN;
        while world.endpoint.is_empty() {
            if let Ok(text) = std::fs::read(world.folder.path().join("cluster.json")) {
                let mut file: ClusterFile = serde_json::from_slice(&text).unwrap();
                world.endpoint = file.regions.remove(0).nodes.remove(0).endpoint;
            }
            let ended = world.dev.try_wait().unwrap();
            if ended.is_some() || Instant::now() > deadline {
                let said = std::fs::read_to_string(world.folder.path().join("dev.log"));
                panic!("the cluster did not start ({ended:?}):\n{}", said.unwrap_or_default());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        world
    }

    pub fn client(&self) -> Client {
        Client::connect(vec![self.endpoint.clone()], ClientOptions::default()).unwrap()
    }
}

impl Drop for World {
    fn drop(&mut self) {
        // Closing stdin stops the nodes.
        drop(self.dev.stdin.take());
        let _ = self.dev.wait();
    }
}
