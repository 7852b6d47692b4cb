//! A temporary directory with a sink configuration and secrets, and helpers to run the sinks.

use std::cell::RefCell;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use meridian_files::Readers;
use meridian_sinks::{Config, News, Pace, SinkError, Standing};
use tempfile::TempDir;

use crate::stream::Stream;

/// The API key of the mock services, and the database password.
pub const KEY: &str = "sk_test_of_the_stand_ins";
/// The key that webhook requests are signed with.
pub const SIGNING: [u8; 32] = [b'k'; 32];
/// The deadline for anything that a test waits for.
const LONG: Duration = Duration::from_secs(120);

pub struct Rig {
    pub folder: TempDir,
    pub news: RefCell<Vec<News>>,
}

pub fn whsec(key: &[u8]) -> String {
    format!("whsec_{}", STANDARD.encode(key))
}

/// Returns the configuration of a sink that is named after its kind.
pub fn sink(kind: &str, url: &str, more: &str) -> String {
    let secret = if kind == "webhook" { "signing" } else { "key" };
    format!("[[sink]]\nname = '{kind}'\nkind = '{kind}'\nurl = '{url}'\nsecret_file = '{secret}'\n{more}\n")
}

impl Rig {
    pub fn new(sinks: &str) -> Self {
        let rig = Self { folder: TempDir::new().unwrap(), news: RefCell::default() };
        rig.write("sinks.toml", sinks);
        rig.write("key", &format!("{KEY}\n"));
        rig.write("signing", &whsec(&SIGNING));
        rig
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn write(&self, name: &str, text: &str) {
        meridian_files::replace(&self.path(name), text.as_bytes(), Readers::Owner).unwrap();
    }

    pub fn forget(&self) {
        std::fs::remove_file(self.path("sinks.state")).unwrap();
    }

    pub fn config(&self) -> Result<Config, SinkError> {
        Config::read(&self.path("sinks.toml"))
    }

    /// Runs the sinks and returns those that failed, each with its error.
    pub async fn run(&self, stream: &Stream, once: Option<Duration>) -> Result<Vec<String>, SinkError> {
        let [look_every, first_pause, longest_pause] = [5, 2, 20].map(Duration::from_millis);
        let pace = Pace { once, look_every, first_pause, longest_pause };
        let hear = |_: &str, news| self.news.borrow_mut().push(news);
        let failed = Box::pin(meridian_sinks::run(&self.config()?, stream, pace, &hear)).await?;
        Ok(failed.iter().map(|(sink, error)| format!("{sink}: {error}")).collect())
    }

    /// Runs the sinks until they catch up, and asserts that none fails.
    pub async fn once(&self, stream: &Stream) {
        assert_eq!(self.run(stream, Some(LONG)).await.unwrap(), [""; 0]);
    }

    /// Runs without retries and returns the error of the one sink that fails.
    pub async fn fails(&self, stream: &Stream) -> String {
        let failed = self.run(stream, Some(Duration::ZERO)).await.unwrap();
        assert_eq!(failed.len(), 1, "{failed:?}");
        failed.concat()
    }

    /// Runs the sinks until `scenario` completes, then drops the run as if it were killed.
    pub async fn during(&self, stream: &Stream, other: impl Future<Output = ()>) {
        tokio::select! {
            ended = self.run(stream, None) => panic!("the run has ended: {ended:?}"),
            () = other => {}
        }
    }

    pub async fn check(&self, stream: &Stream) -> Result<String, String> {
        meridian_sinks::check(&self.config().unwrap(), stream).await.unwrap().remove(0).found
    }

    /// Returns the status of the first sink.
    pub fn standing(&self) -> Standing {
        meridian_sinks::status(&self.config().unwrap(), None).unwrap().remove(0)
    }

    pub fn failures(&self) -> usize {
        self.news.borrow().iter().filter(|news| matches!(news, News::Failed { .. })).count()
    }

    pub fn said(&self) -> String {
        format!("{:?}", self.news.borrow())
    }
}

pub async fn until(what: &str, is_so: impl Fn() -> bool) {
    let begun = std::time::Instant::now();
    while !is_so() {
        assert!(begun.elapsed() < LONG, "never: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
