//! A folder with a file of sinks and their secrets, and runs of it.

use std::cell::RefCell;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use meridian_files::Readers;
use meridian_sinks::{Config, News, Pace, SinkError, Standing};
use tempfile::TempDir;

use crate::stream::Stream;

/// What the services and the database know their caller by.
pub const KEY: &str = "sk_test_of_the_stand_ins";
/// What webhooks are signed with.
pub const SIGNING: [u8; 32] = [b'k'; 32];
/// What must happen does within this.
const LONG: Duration = Duration::from_secs(120);

pub struct Rig {
    pub folder: TempDir,
    pub news: RefCell<Vec<News>>,
}

pub fn whsec(key: &[u8]) -> String {
    format!("whsec_{}", STANDARD.encode(key))
}

/// A sink that is called as its kind.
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

    /// The sinks that did not get through, each with its reason.
    pub async fn run(&self, stream: &Stream, once: Option<Duration>) -> Result<Vec<String>, SinkError> {
        let [look_every, first_pause, longest_pause] = [5, 2, 20].map(Duration::from_millis);
        let pace = Pace { once, look_every, first_pause, longest_pause };
        let hear = |_: &str, news| self.news.borrow_mut().push(news);
        let failed = Box::pin(meridian_sinks::run(&self.config()?, stream, pace, &hear)).await?;
        Ok(failed.iter().map(|(sink, error)| format!("{sink}: {error}")).collect())
    }

    /// A run that gets through.
    pub async fn once(&self, stream: &Stream) {
        assert_eq!(self.run(stream, Some(LONG)).await.unwrap(), [""; 0]);
    }

    /// A run that gives up at its first failure.
    pub async fn fails(&self, stream: &Stream) -> String {
        let failed = self.run(stream, Some(Duration::ZERO)).await.unwrap();
        assert_eq!(failed.len(), 1, "{failed:?}");
        failed.concat()
    }

    /// A run for as long as something else takes. Then it is dropped, as a kill ends it.
    pub async fn during(&self, stream: &Stream, other: impl Future<Output = ()>) {
        tokio::select! {
            ended = self.run(stream, None) => panic!("the run has ended: {ended:?}"),
            () = other => {}
        }
    }

    pub async fn check(&self, stream: &Stream) -> Result<String, String> {
        meridian_sinks::check(&self.config().unwrap(), stream).await.unwrap().remove(0).found
    }

    /// Of the first sink.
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
