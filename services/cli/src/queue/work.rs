//! Implements `meridian queue work`, which runs a command for each event of a queue.

use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::pin::pin;
use std::process::{Output, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures::future::join_all;
use meridian_ingest::row::{EventRow, Regions};
use meridian_sdk::{Job, JobError, QueueWorker, SdkError, Stopper, WorkerOptions};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::signals::Signals;
use meridian_terminal::{human, near};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use super::place::Place;
use crate::group::Which;
use crate::region_names::region_names;

/// Exit code with which a command rejects an event permanently: `EX_DATAERR` from `sysexits.h`.
const NEVER: i32 = 65;
/// Environment variable that holds the attempt number, starting at 1.
const TRY: &str = "MERIDIAN_TRY";

/// Arguments for `queue work`.
#[derive(Debug, Args)]
pub struct Work {
    #[command(flatten)]
    which: Which,
    /// Number of events to process concurrently.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1000))]
    concurrency: u16,
    /// Time limit for the command, per event. After this time, the command is killed and the event is retried.
    #[arg(long, visible_alias = "processing-timeout", value_name = "TIME", default_value = "5m", value_parser = human::parse_time)]
    max_handling: Duration,
    /// Exit after this many events, whether they succeeded or failed.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Pass each event to the command with its metadata, in the format of `consume --with-metadata`.
    #[arg(long)]
    with_metadata: bool,
    /// Command to run for each event. The event is passed on standard input, and the attempt number (starting at 1) in
    /// MERIDIAN_TRY. Exit code 0 acknowledges the event. Exit code 65 sends the event to the dead-letter queue. Any
    /// other code causes a retry. The last line on standard error is recorded as the failure reason.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Runs the command for each event. Shared by all workers.
struct Runner {
    command: Vec<OsString>,
    with_metadata: bool,
    regions: Regions,
    /// Stops all workers when cancelled.
    stop: CancellationToken,
    /// Number of events that may still be leased, in addition to one per worker. `None` without `--limit`.
    left: Option<Mutex<u64>>,
    /// Set if the command cannot be started at all.
    broken: OnceLock<String>,
}

/// Checks that the program exists and is executable before any event is leased.
fn check_program(name: &OsStr) -> Result<(), Failure> {
    let is_path = name.as_encoded_bytes().contains(&b'/');
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let mut files: Vec<PathBuf> = match is_path {
        true => vec![name.into()],
        false => std::env::split_paths(&folders).map(|folder| folder.join(name)).collect(),
    };
    files.retain(|file| file.is_file());
    if files.iter().any(|file| file.metadata().is_ok_and(|of| of.permissions().mode() & 0o111 != 0)) {
        return Ok(());
    }
    let why = match files.first() {
        Some(file) => format!("{} is not executable (chmod +x)", file.display()),
        None => format!("command not found: {}", name.display()),
    };
    Err(Failure::input(format!("{why}; no event was leased")))
}

pub async fn work(args: Work) -> Outcome {
    check_program(&args.command[0])?;
    let client = args.which.client()?;
    let admin = client.admin();
    let Which { stream, group: queue, .. } = &args.which;
    let stop = CancellationToken::new();
    let signals = Signals::stopping(stop.clone())?;
    // With a limit, each worker leases one event at a time. A larger batch could exceed the limit and use up attempts.
    let (workers, concurrency) = match args.limit {
        Some(limit) => (limit.min(u64::from(args.concurrency)), 1),
        None => (1, usize::from(args.concurrency)),
    };
    let options = WorkerOptions::default().concurrency(concurrency).max_handling(args.max_handling);
    let runner = Arc::new(Runner {
        command: args.command,
        with_metadata: args.with_metadata,
        regions: region_names(&admin).await?,
        stop,
        left: args.limit.map(|limit| Mutex::new(limit - workers)),
        broken: OnceLock::new(),
    });
    let worker = || client.queue_worker(stream, queue, options.clone());
    for ended in join_all((0..workers).map(|_| keep_at(worker(), Arc::clone(&runner)))).await {
        near::stream(&admin, stream, ended).await?;
    }
    match runner.broken.get() {
        Some(why) => Err(Failure::input(why.clone())),
        None => Ok(signals.came().unwrap_or(Exit::Ok)),
    }
}

/// Runs a worker until all workers are stopped or it reaches the event limit.
async fn keep_at(worker: QueueWorker, runner: Arc<Runner>) -> Result<(), SdkError> {
    let (stopper, stop) = (worker.stopper(), runner.stop.clone());
    let of_turns = stopper.clone();
    let work = move |job| Turn { runner: Arc::clone(&runner), stopper: of_turns.clone() }.handle(job);
    let mut working =
        pin!(crate::transaction::reporting_stalls(worker.stalled_transactions(), Box::pin(worker.run(work))));
    let ended = tokio::select! {
        ended = &mut working => ended,
        () = stop.cancelled() => {
            stopper.stop();
            working.await
        }
    };
    if ended.is_err() {
        stop.cancel();
    }
    ended
}

/// Lives while one event is processed. On drop, it stops the worker if the event limit is reached.
struct Turn {
    runner: Arc<Runner>,
    stopper: Stopper,
}

impl Turn {
    async fn handle(self, job: Job) -> Result<(), JobError> {
        self.runner.handle(job).await
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if !self.runner.may_take_another() {
            self.stopper.stop();
        }
    }
}

impl Runner {
    fn may_take_another(&self) -> bool {
        let Some(left) = &self.left else { return true };
        let mut left = left.lock();
        let may = *left > 0;
        *left -= u64::from(may);
        may
    }

    async fn handle(&self, job: Job) -> Result<(), JobError> {
        let input = if self.with_metadata {
            let mut row = serde_json::to_vec(&EventRow::new(&job, &self.regions))?;
            row.push(b'\n');
            Bytes::from(row)
        } else {
            job.value.clone().unwrap_or_default()
        };
        let output = match run(&self.command, input, job.tries).await {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
                let why = format!("cannot run {}: {error}", self.command[0].display());
                let _ = self.broken.set(why);
                self.stop.cancel();
                return Err(error.into());
            }
            output => output?,
        };
        let _ = io::stderr().write_all(&output.stderr);
        let outcome = outcome(&output);
        if outcome.is_err() {
            let place = Place::new(job.lane, job.offset, &self.regions);
            eprintln!("meridian: attempt {} for event {place} failed: {}", job.tries, output.status);
        }
        outcome
    }
}

/// Kills a command's process group on drop, unless the command has already exited.
struct Processes(Option<Pid>);

impl Drop for Processes {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // Ignore the error if the processes have already exited.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

/// Runs a command with `input` on stdin and waits for it to exit. Dropping the future kills the command and its
/// children, and the event is retried.
async fn run(command: &[OsString], input: Bytes, tries: u32) -> io::Result<Output> {
    let mut child = Command::new(&command[0])
        .args(&command[1..])
        .env(TRY, tries.to_string())
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        // A separate process group keeps Ctrl-C from reaching the command, so that it can finish its event.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()?;
    let mut processes = Processes(child.id().and_then(|id| id.try_into().ok()).map(Pid::from_raw));
    let (stdin, stderr) = (child.stdin.take(), child.stderr.take());
    let feed = async move {
        if let Some(mut stdin) = stdin {
            // The command need not read all input. Its exit code decides the result.
            let _ = stdin.write_all(&input).await;
        }
    };
    let listen = async move {
        let mut said = Vec::new();
        if let Some(mut stderr) = stderr {
            stderr.read_to_end(&mut said).await?;
        }
        Ok::<_, io::Error>(said)
    };
    let end = async {
        let status = child.wait().await;
        // The process ID can be reused from now on, so it must not be killed.
        processes.0 = None;
        status
    };
    let ((), stderr, status) = tokio::join!(feed, listen, end);
    Ok(Output { status: status?, stdout: Vec::new(), stderr: stderr? })
}

/// Converts the command's exit status and stderr to the job's result.
fn outcome(output: &Output) -> Result<(), JobError> {
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    let last = said.lines().map(str::trim).rfind(|line| !line.is_empty());
    let why = last.map_or_else(|| output.status.to_string(), str::to_owned);
    Err(if output.status.code() == Some(NEVER) { JobError::reject(why) } else { JobError::retry(why) })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn outcome_of(script: &str, input: &'static str) -> Result<(), JobError> {
        let command = ["sh", "-c", script].map(OsString::from);
        outcome(&run(&command, input.into(), 2).await.unwrap())
    }

    #[tokio::test]
    async fn a_command_says_by_its_end_what_becomes_of_the_event() {
        assert_eq!(outcome_of("test \"$(cat)\" = paid", "paid").await, Ok(()));
        assert_eq!(outcome_of("test \"$MERIDIAN_TRY\" = 2", "").await, Ok(()));
        let busy = outcome_of("echo busy >&2; echo >&2; exit 1", "paid").await;
        assert_eq!(busy, Err(JobError::retry("busy")));
        assert_eq!(outcome_of("exit 3", "").await, Err(JobError::retry("exit status: 3")));
        let never = outcome_of("echo 'no such customer' >&2; exit 65", "paid").await;
        assert_eq!(never, Err(JobError::reject("no such customer")));
    }

    #[test]
    fn a_program_that_is_not_there_is_told_before_an_event_is_taken() {
        assert!(check_program(OsStr::new("sh")).is_ok() && check_program(OsStr::new("/bin/sh")).is_ok());
        let mistyped = check_program(OsStr::new("sendmial")).unwrap_err();
        assert!(mistyped.message.contains("command not found: sendmial"), "{}", mistyped.message);
    }

    #[tokio::test]
    async fn more_is_said_and_given_than_a_pipe_holds() {
        let input = Bytes::from(vec![b'x'; 1 << 20]);
        let command = ["sh", "-c", "cat >&2"].map(OsString::from);
        assert_eq!(run(&command, input.clone(), 1).await.unwrap().stderr, input);
        let command = ["true"].map(OsString::from);
        assert!(run(&command, input, 1).await.unwrap().status.success(), "it reads nothing");
    }

    async fn until(is_so: impl Fn() -> bool) {
        let look = async {
            while !is_so() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), look).await.expect("in time");
    }

    #[tokio::test]
    async fn what_a_command_has_begun_is_killed_with_it() {
        let folder = tempfile::TempDir::new().unwrap();
        let file = folder.path().join("begun");
        let script = format!("sleep 600 & echo $! > {0}.new; mv {0}.new {0}; wait", file.display());
        let command = ["sh", "-c", script.as_str()].map(OsString::from);
        tokio::select! {
            output = run(&command, Bytes::new(), 1) => panic!("the command exited early: {output:?}"),
            () = until(|| file.exists()) => {}
        }
        let begun = std::fs::read_to_string(&file).unwrap();
        let stat = format!("/proc/{}/stat", begun.trim());
        // The killed process may still be a zombie.
        until(|| !std::fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") Z "))).await;
    }
}
