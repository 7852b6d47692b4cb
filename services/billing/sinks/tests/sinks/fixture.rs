//! A temporary directory with a sink configuration and secrets, and helpers to run the sinks.

use std::cell::RefCell;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use meridian_files::FileReadAccess;
use meridian_sinks::{SinkError, SinkEvent, SinkRunOptions, SinkStatus, SinksFileConfig};
use tempfile::TempDir;

use crate::stream::FakeUsageStream;

/// The API key of the mock services, and the database password.
pub const API_KEY: &str = "sk_test_of_the_stand_ins";
/// The key that webhook requests are signed with.
pub const SIGNING_KEY: [u8; 32] = [b'k'; 32];
/// The deadline for anything that a test waits for.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

pub struct SinkFixture {
    pub dir: TempDir,
    pub sink_events: RefCell<Vec<SinkEvent>>,
}

pub fn encode_webhook_secret(key: &[u8]) -> String {
    format!("whsec_{}", STANDARD.encode(key))
}

/// Returns the configuration of a sink that is named after its kind.
pub fn sink_toml(kind: &str, url: &str, extra_toml: &str) -> String {
    let secret_file_name = if kind == "webhook" { "signing" } else { "key" };
    format!(
        "[[sink]]\nname = '{kind}'\nkind = '{kind}'\nurl = '{url}'\nsecret_file = '{secret_file_name}'\n{extra_toml}\n"
    )
}

impl SinkFixture {
    pub fn new(sinks: &str) -> Self {
        let fixture = Self { dir: TempDir::new().unwrap(), sink_events: RefCell::default() };
        fixture.write_file("sinks.toml", sinks);
        fixture.write_file("key", &format!("{API_KEY}\n"));
        fixture.write_file("signing", &encode_webhook_secret(&SIGNING_KEY));
        fixture
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn write_file(&self, name: &str, text: &str) {
        meridian_files::replace_file_atomically(&self.path(name), text.as_bytes(), FileReadAccess::Owner)
            .unwrap();
    }

    pub fn delete_state(&self) {
        std::fs::remove_file(self.path("sinks.state")).unwrap();
    }

    pub fn config(&self) -> Result<SinksFileConfig, SinkError> {
        SinksFileConfig::read(&self.path("sinks.toml"))
    }

    /// Runs the sinks and returns those that failed, each with its error.
    pub async fn run(
        &self,
        stream: &FakeUsageStream,
        run_once_retry_timeout: Option<Duration>,
    ) -> Result<Vec<String>, SinkError> {
        let [poll_interval, initial_backoff, max_backoff] = [5, 2, 20].map(Duration::from_millis);
        let options = SinkRunOptions { run_once_retry_timeout, poll_interval, initial_backoff, max_backoff };
        let listener = |_: &str, event| self.sink_events.borrow_mut().push(event);
        let failed_sinks =
            Box::pin(meridian_sinks::run_sinks(&self.config()?, stream, options, &listener)).await?;
        Ok(failed_sinks.iter().map(|(sink, error)| format!("{sink}: {error}")).collect())
    }

    /// Runs the sinks until they catch up, and asserts that none fails.
    pub async fn run_once(&self, stream: &FakeUsageStream) {
        assert_eq!(self.run(stream, Some(WAIT_TIMEOUT)).await.unwrap(), [""; 0]);
    }

    /// Runs without retries and returns the error of the one sink that fails.
    pub async fn run_expecting_failure(&self, stream: &FakeUsageStream) -> String {
        let failed_sinks = self.run(stream, Some(Duration::ZERO)).await.unwrap();
        assert_eq!(failed_sinks.len(), 1, "{failed_sinks:?}");
        failed_sinks.concat()
    }

    /// Runs the sinks until `scenario` completes, then drops the run as if it were killed.
    pub async fn run_during(&self, stream: &FakeUsageStream, scenario: impl Future<Output = ()>) {
        tokio::select! {
            result = self.run(stream, None) => panic!("the sinks stopped before the scenario finished: {result:?}"),
            () = scenario => {}
        }
    }

    pub async fn check(&self, stream: &FakeUsageStream) -> Result<String, String> {
        meridian_sinks::check_sinks(&self.config().unwrap(), stream).await.unwrap().remove(0).result
    }

    /// Returns the status of the first sink.
    pub fn status(&self) -> SinkStatus {
        meridian_sinks::read_sink_statuses(&self.config().unwrap(), None).unwrap().remove(0)
    }

    pub fn failure_count(&self) -> usize {
        self.sink_events.borrow().iter().filter(|event| matches!(event, SinkEvent::Failed { .. })).count()
    }

    pub fn event_log(&self) -> String {
        format!("{:?}", self.sink_events.borrow())
    }
}

pub async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let started_at = std::time::Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "never: {description}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
