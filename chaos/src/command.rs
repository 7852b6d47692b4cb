//! Runs commands in the background and captures their output.

use std::io::{Read, Write as _};
use std::process::{Child, ChildStderr, ChildStdout, Command, ExitStatus, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;

/// The exit code and output of a finished command.
#[derive(Clone, Debug)]
pub struct CommandOutput {
    /// The command line, for failure messages.
    pub command_line: String,
    /// Exit code, or `None` if a signal ended the process.
    pub exit_code: Option<i32>,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl CommandOutput {
    /// Asserts that the command succeeded.
    ///
    /// # Panics
    /// The exit code is not 0.
    #[must_use]
    pub fn assert_success(self) -> Self {
        assert_eq!(self.exit_code, Some(0), "{} failed:\n{}", self.command_line, self.stderr);
        self
    }

    /// Parses stdout as JSON.
    ///
    /// # Panics
    /// The output is not JSON of type `T`.
    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_slice(&self.stdout).unwrap_or_else(|error| {
            let text = String::from_utf8_lossy(&self.stdout);
            panic!("{} printed unexpected output: {error}\n{text}\n{}", self.command_line, self.stderr)
        })
    }

    /// Asserts that the command failed and that stderr contains all of `expected_parts`.
    ///
    /// # Panics
    /// The command did not fail, or a part is missing.
    #[must_use]
    pub fn assert_failed_with(self, expected_parts: &[&str]) -> Self {
        assert!(
            self.exit_code.is_some_and(|code| code != 0),
            "{} should fail: {:?}",
            self.command_line,
            self.exit_code
        );
        for part in expected_parts {
            assert!(
                self.stderr.contains(part),
                "{} should say {part:?}:\n{}",
                self.command_line,
                self.stderr
            );
        }
        self
    }
}

/// A running command. It is killed on drop.
#[derive(Debug)]
pub struct RunningCommand {
    command_line: String,
    child: Child,
    stdout: Option<JoinHandle<Vec<u8>>>,
    stderr: Option<JoinHandle<Vec<u8>>>,
}

impl RunningCommand {
    /// Starts a command and captures its output.
    ///
    /// # Panics
    /// The process cannot be spawned.
    pub fn start(command: Command) -> Self {
        let (mut running, stdout) = Self::start_piped(command);
        running.stdout = Some(spawn_output_reader(stdout));
        running
    }

    /// Starts a command and returns its stdout, which the caller must read to the end.
    ///
    /// # Panics
    /// The process cannot be spawned.
    pub fn start_piped(mut command: Command) -> (Self, ChildStdout) {
        let command_line = format_command_line(&command);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child =
            command.spawn().unwrap_or_else(|error| panic!("cannot start {command_line}: {error}"));
        let stdout: ChildStdout = child.stdout.take().expect("stdout is piped");
        let stderr: ChildStderr = child.stderr.take().expect("stderr is piped");
        (Self { command_line, child, stdout: None, stderr: Some(spawn_output_reader(stderr)) }, stdout)
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn has_exited(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }

    /// Waits for the command to exit.
    ///
    /// # Panics
    /// The timeout expires. The process is killed first.
    pub fn finish(mut self, timeout: Duration) -> CommandOutput {
        let deadline = Instant::now() + timeout;
        let status: ExitStatus = loop {
            match self.child.try_wait() {
                Ok(Some(status)) => break status,
                Ok(None) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(5)),
                wait_result => {
                    let _ = self.child.kill();
                    let stderr = self.stderr.take().map(join_output_reader_as_text).unwrap_or_default();
                    panic!(
                        "{} did not exit within {timeout:?} ({wait_result:?}):\n{stderr}",
                        self.command_line
                    );
                }
            }
        };
        CommandOutput {
            command_line: self.command_line.clone(),
            exit_code: status.code(),
            stdout: self.stdout.take().map(join_output_reader).unwrap_or_default(),
            stderr: self.stderr.take().map(join_output_reader_as_text).unwrap_or_default(),
        }
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        if !self.has_exited() {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

fn spawn_output_reader(mut source: impl Read + Send + 'static) -> JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut output = Vec::new();
        if let Err(error) = source.read_to_end(&mut output) {
            let _ = write!(output, "\n(the rest cannot be read: {error})");
        }
        output
    })
}

fn join_output_reader(reader: JoinHandle<Vec<u8>>) -> Vec<u8> {
    reader.join().unwrap_or_default()
}

fn join_output_reader_as_text(reader: JoinHandle<Vec<u8>>) -> String {
    String::from_utf8_lossy(&join_output_reader(reader)).into_owned()
}

fn format_command_line(command: &Command) -> String {
    let mut text = "meridian".to_owned();
    for argument in command.get_args() {
        text = format!("{text} {}", argument.to_string_lossy());
    }
    text
}
