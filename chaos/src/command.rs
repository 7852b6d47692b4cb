//! Runs commands in the background and captures their output.

use std::io::{Read, Write as _};
use std::process::{Child, ChildStderr, ChildStdout, Command, ExitStatus, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;

/// The exit code and output of a finished command.
#[derive(Clone, Debug)]
pub struct Ended {
    /// The command line, for failure messages.
    pub what: String,
    /// Exit code, or `None` if a signal ended the process.
    pub code: Option<i32>,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl Ended {
    /// Asserts that the command succeeded.
    ///
    /// # Panics
    /// The exit code is not 0.
    #[must_use]
    pub fn ok(self) -> Self {
        assert_eq!(self.code, Some(0), "{} failed:\n{}", self.what, self.stderr);
        self
    }

    /// Parses stdout as JSON.
    ///
    /// # Panics
    /// The output is not JSON of type `T`.
    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_slice(&self.stdout).unwrap_or_else(|error| {
            let text = String::from_utf8_lossy(&self.stdout);
            panic!("{} printed unexpected output: {error}\n{text}\n{}", self.what, self.stderr)
        })
    }

    /// Asserts that the command failed and that stderr contains all of `parts`.
    ///
    /// # Panics
    /// The command did not fail, or a part is missing.
    #[must_use]
    pub fn failed_saying(self, parts: &[&str]) -> Self {
        assert!(self.code.is_some_and(|code| code != 0), "{} should fail: {:?}", self.what, self.code);
        for part in parts {
            assert!(self.stderr.contains(part), "{} should say {part:?}:\n{}", self.what, self.stderr);
        }
        self
    }
}

/// A running command. It is killed on drop.
#[derive(Debug)]
pub struct Background {
    what: String,
    child: Child,
    stdout: Option<JoinHandle<Vec<u8>>>,
    stderr: Option<JoinHandle<Vec<u8>>>,
}

impl Background {
    /// Starts a command and captures its output.
    ///
    /// # Panics
    /// The process cannot be spawned.
    pub fn start(command: Command) -> Self {
        let (mut this, stdout) = Self::start_reading(command);
        this.stdout = Some(collect(stdout));
        this
    }

    /// Starts a command and returns its stdout, which the caller must read to the end.
    ///
    /// # Panics
    /// The process cannot be spawned.
    pub fn start_reading(mut command: Command) -> (Self, ChildStdout) {
        let what = describe(&command);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap_or_else(|error| panic!("cannot start {what}: {error}"));
        let stdout: ChildStdout = child.stdout.take().expect("stdout is piped");
        let stderr: ChildStderr = child.stderr.take().expect("stderr is piped");
        (Self { what, child, stdout: None, stderr: Some(collect(stderr)) }, stdout)
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn has_ended(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }

    /// Waits for the command to exit.
    ///
    /// # Panics
    /// The timeout expires. The process is killed first.
    pub fn finish(mut self, within: Duration) -> Ended {
        let until = Instant::now() + within;
        let status: ExitStatus = loop {
            match self.child.try_wait() {
                Ok(Some(status)) => break status,
                Ok(None) if Instant::now() < until => std::thread::sleep(Duration::from_millis(5)),
                other => {
                    let _ = self.child.kill();
                    let said = self.stderr.take().map(text).unwrap_or_default();
                    panic!("{} did not exit within {within:?} ({other:?}):\n{said}", self.what);
                }
            }
        };
        Ended {
            what: self.what.clone(),
            code: status.code(),
            stdout: self.stdout.take().map(bytes).unwrap_or_default(),
            stderr: self.stderr.take().map(text).unwrap_or_default(),
        }
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        if !self.has_ended() {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

fn collect(mut from: impl Read + Send + 'static) -> JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut all = Vec::new();
        if let Err(error) = from.read_to_end(&mut all) {
            let _ = write!(all, "\n(the rest cannot be read: {error})");
        }
        all
    })
}

fn bytes(reader: JoinHandle<Vec<u8>>) -> Vec<u8> {
    reader.join().unwrap_or_default()
}

fn text(reader: JoinHandle<Vec<u8>>) -> String {
    String::from_utf8_lossy(&bytes(reader)).into_owned()
}

fn describe(command: &Command) -> String {
    let mut text = "meridian".to_owned();
    for argument in command.get_args() {
        text = format!("{text} {}", argument.to_string_lossy());
    }
    text
}
