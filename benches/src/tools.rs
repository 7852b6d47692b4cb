//! Locates the binaries under test. Meridian is built here; JetStream and Kafka are fetched by their scripts.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::error::{BenchError, wrap_io_error};
use crate::plan::SystemUnderTest;
use crate::server::{BuildProfile, ServerBinary};

/// Paths of the binaries under test.
#[derive(Clone, Debug)]
pub struct Binaries {
    server: ServerBinary,
    nats_server: Option<PathBuf>,
    kafka_jars: Option<PathBuf>,
}

impl Binaries {
    /// Builds or fetches the binaries that `systems` need.
    ///
    /// # Errors
    /// Fails if a build or fetch fails.
    pub fn build_or_fetch(systems: &[SystemUnderTest]) -> Result<Self, BenchError> {
        let fetch_if_needed = |predicate: fn(&SystemUnderTest) -> bool, name: &str| {
            let run_fetch = || run_fetch_script(&crate_dir().join("peers").join(name).join("fetch.sh"));
            systems.iter().any(predicate).then(run_fetch).transpose()
        };
        Ok(Self {
            nats_server: fetch_if_needed(
                |system| matches!(system, SystemUnderTest::JetStream(_)),
                "jetstream",
            )?,
            kafka_jars: fetch_if_needed(|system| matches!(system, SystemUnderTest::Kafka(..)), "kafka")?,
            server: ServerBinary::find()?,
        })
    }

    /// Returns the path of the `meridian` binary.
    pub fn meridian_path(&self) -> &Path {
        &self.server.path
    }

    /// Returns the Cargo profile of the `meridian` binary, or `None` if the benchmark did not build the binary itself.
    pub fn meridian_build_profile(&self) -> Option<BuildProfile> {
        self.server.profile
    }

    /// Returns the names and versions of JetStream and Kafka, if fetched. The versions are parsed from their directory
    /// names.
    pub fn competitor_versions(&self) -> Vec<String> {
        let jetstream_dir = self.nats_server.as_deref().and_then(Path::parent);
        let describe = |(name, dir): (&str, Option<&Path>)| {
            Some(format!("{name} {}", dir?.file_name()?.to_str()?.split('-').nth(1)?))
        };
        [("NATS JetStream", jetstream_dir), ("Apache Kafka", self.kafka_jars.as_deref())]
            .into_iter()
            .filter_map(describe)
            .collect()
    }

    /// Returns the path of `nats-server`.
    ///
    /// # Errors
    /// Fails if it was not fetched.
    pub fn nats_server_path(&self) -> Result<&Path, BenchError> {
        self.nats_server.as_deref().ok_or_else(|| BenchError::other("JetStream was not fetched"))
    }

    /// Returns the directory of Kafka's jars.
    ///
    /// # Errors
    /// Fails if they were not fetched.
    pub fn kafka_jars(&self) -> Result<&Path, BenchError> {
        self.kafka_jars.as_deref().ok_or_else(|| BenchError::other("Kafka was not fetched"))
    }
}

/// Returns this crate's source directory, regardless of the working directory.
pub fn crate_dir() -> PathBuf {
    // Cargo sets this variable for the programs that it runs.
    std::env::var_os("CARGO_MANIFEST_DIR").map_or_else(|| "benches".into(), PathBuf::from)
}

/// Runs a fetch script, whose last line of output is the path of what it fetched.
pub fn run_fetch_script(script: &Path) -> Result<PathBuf, BenchError> {
    eprintln!("fetching by {}", script.display());
    let output = Command::new(script)
        .stderr(Stdio::inherit())
        .output()
        .map_err(wrap_io_error(format!("run {}", script.display())))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    match stdout.lines().last() {
        Some(path) if output.status.success() => Ok(path.trim().into()),
        _ => Err(BenchError::other(format!("{} failed: see above", script.display()))),
    }
}
