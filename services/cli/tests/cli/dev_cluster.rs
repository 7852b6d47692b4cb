//! Runs `meridian dev` for a test.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A running `meridian dev`, killed when dropped. Its nodes then exit, because their stdin closes.
pub struct DevCluster {
    pub process: Child,
    dir: PathBuf,
}

impl DevCluster {
    /// Runs a `meridian dev` command with its data in `dir`, and waits until the cluster is ready.
    pub fn start(command: &mut Command, dir: &Path, timeout: Duration) -> Self {
        let log = std::fs::File::create(dir.with_extension("log")).unwrap();
        // The cluster's stdin closes however the test process exits.
        command.arg("--data").arg(dir).arg("--until-stdin-ends").stdin(Stdio::piped());
        command.stdout(log.try_clone().unwrap()).stderr(log);
        let mut cluster = Self { process: command.spawn().unwrap(), dir: dir.to_owned() };
        let started_at = Instant::now();
        while !cluster.output().contains("\ncluster: ") {
            assert_eq!(cluster.process.try_wait().unwrap(), None, "dev exited: {}", cluster.output());
            assert!(started_at.elapsed() < timeout, "the cluster is not ready: {}", cluster.output());
            std::thread::sleep(Duration::from_millis(20));
        }
        cluster
    }

    pub fn node_pid(&self) -> u32 {
        let text = std::fs::read(self.dir.join("cluster.json")).unwrap();
        let json: serde_json::Value = serde_json::from_slice(&text).unwrap();
        u32::try_from(json["regions"][0]["nodes"][0]["pid"].as_u64().unwrap()).unwrap()
    }

    pub fn output(&self) -> String {
        std::fs::read_to_string(self.dir.with_extension("log")).unwrap()
    }

    pub fn stop(mut self) {
        drop(self.process.stdin.take());
        assert!(self.process.wait().unwrap().success(), "{}", self.output());
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
