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
use meridian_ingest::event_json::{EventJson, RegionNames};
use meridian_schema_cli::EventDecoder;
use meridian_sdk::{ConsumedEvent, Job, JobError, QueueWorker, SdkError, Stopper, WorkerOptions};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::signals::TerminationSignals;
use meridian_terminal::{human, suggest};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use super::position::EventPosition;
use crate::group::GroupSelector;
use crate::region_names::region_names;

/// Exit code with which a command rejects an event permanently: `EX_DATAERR` from `sysexits.h`.
const REJECT_EVENT_EXIT_CODE: i32 = 65;
/// Environment variable that holds the attempt number, starting at 1.
const ATTEMPT_ENV_VAR: &str = "MERIDIAN_TRY";

/// Arguments for `queue work`.
#[derive(Debug, Args)]
pub struct QueueWorkerArgs {
    #[command(flatten)]
    selector: GroupSelector,
    /// Number of events to process concurrently.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1000))]
    concurrency: u16,
    /// Time limit for the command, per event. After this time, the command is killed and the event is retried.
    #[arg(long, visible_alias = "processing-timeout", value_name = "TIME", default_value = "5m", value_parser = human::parse_duration)]
    max_handling: Duration,
    /// Exit after this many events, whether they succeeded or failed.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Pass each event to the command with its metadata, in the format of `consume --with-metadata`.
    #[arg(long)]
    with_metadata: bool,
    /// Decode events that have a registered schema to JSON, as `consume` does. By default, the command receives the stored
    /// bytes.
    #[arg(long)]
    decode: bool,
    /// Command to run for each event. The event is passed on standard input, and the attempt number (starting at 1) in
    /// MERIDIAN_TRY. Exit code 0 acknowledges the event. Exit code 65 sends the event to the dead-letter queue. Any
    /// other code causes a retry. The last line on standard error is recorded as the failure reason.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Runs the command for each event. Shared by all workers.
struct JobCommandRunner {
    command: Vec<OsString>,
    with_metadata: bool,
    /// The decoder for events. `None` without `--decode`.
    decoder: Option<tokio::sync::Mutex<EventDecoder>>,
    regions: RegionNames,
    /// Stops all workers when cancelled.
    shutdown_token: CancellationToken,
    /// How many more events workers may reserve under `--limit`. Each worker's current event has already been
    /// subtracted. `None` without `--limit`.
    events_until_limit: Option<Mutex<u64>>,
    /// Set if the command cannot be started at all.
    fatal_error: OnceLock<String>,
}

/// Checks that the program exists and is executable before any event is leased.
fn check_program_is_executable(name: &OsStr) -> Result<(), CommandFailure> {
    let is_path = name.as_encoded_bytes().contains(&b'/');
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let mut candidate_paths: Vec<PathBuf> = match is_path {
        true => vec![name.into()],
        false => std::env::split_paths(&search_path).map(|dir| dir.join(name)).collect(),
    };
    candidate_paths.retain(|file| file.is_file());
    if candidate_paths
        .iter()
        .any(|file| file.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o111 != 0))
    {
        return Ok(());
    }
    let reason = match candidate_paths.first() {
        Some(file) => format!("{} is not executable (chmod +x)", file.display()),
        None => format!("command not found: {}", name.display()),
    };
    Err(CommandFailure::bad_input(format!("{reason}; no event was leased")))
}

pub async fn run_queue_worker(args: QueueWorkerArgs) -> CommandOutcome {
    check_program_is_executable(&args.command[0])?;
    let client = args.selector.client()?;
    let admin = client.admin();
    let GroupSelector { stream, group: queue, .. } = &args.selector;
    let shutdown_token = CancellationToken::new();
    let signals = TerminationSignals::cancel_on_signal(shutdown_token.clone())?;
    // With `--limit`, start several workers that each lease one event at a time. A worker that leased a batch could
    // exceed the limit, and waste delivery attempts on events that the command never processes.
    let (worker_count, concurrency) = match args.limit {
        Some(limit) => (limit.min(u64::from(args.concurrency)), 1),
        None => (1, usize::from(args.concurrency)),
    };
    let options = WorkerOptions::default().concurrency(concurrency).max_handling(args.max_handling);
    let runner = Arc::new(JobCommandRunner {
        command: args.command,
        with_metadata: args.with_metadata,
        decoder: args.decode.then(|| EventDecoder::new(admin.clone(), stream).into()),
        regions: region_names(&admin).await?,
        shutdown_token,
        events_until_limit: args.limit.map(|limit| Mutex::new(limit - worker_count)),
        fatal_error: OnceLock::new(),
    });
    let new_worker = || client.queue_worker(stream, queue, options.clone());
    for result in join_all((0..worker_count).map(|_| run_worker(new_worker(), Arc::clone(&runner)))).await {
        suggest::with_stream_suggestions(&admin, stream, result).await?;
    }
    match runner.fatal_error.get() {
        Some(reason) => Err(CommandFailure::bad_input(reason.clone())),
        None => Ok(signals.received_exit_code().unwrap_or(CommandExitCode::Ok)),
    }
}

/// Runs a worker until all workers are stopped or it reaches the event limit.
async fn run_worker(worker: QueueWorker, runner: Arc<JobCommandRunner>) -> Result<(), SdkError> {
    let (stopper, shutdown_token) = (worker.stopper(), runner.shutdown_token.clone());
    let job_stopper = stopper.clone();
    let handle_job =
        move |job| EventLimitGuard { runner: Arc::clone(&runner), stopper: job_stopper.clone() }.handle(job);
    let mut worker_future = pin!(crate::transaction::await_reporting_stalled_transactions(
        worker.stalled_transactions(),
        Box::pin(worker.run(handle_job))
    ));
    let result = tokio::select! {
        result = &mut worker_future => result,
        () = shutdown_token.cancelled() => {
            stopper.stop();
            worker_future.await
        }
    };
    if result.is_err() {
        shutdown_token.cancel();
    }
    result
}

/// A guard that is held while one event is processed. Dropping the guard stops the worker if the `--limit` event count
/// is reached.
struct EventLimitGuard {
    runner: Arc<JobCommandRunner>,
    stopper: Stopper,
}

impl EventLimitGuard {
    async fn handle(self, job: Job) -> Result<(), JobError> {
        self.runner.handle(job).await
    }
}

impl Drop for EventLimitGuard {
    fn drop(&mut self) {
        if !self.runner.try_count_towards_limit() {
            self.stopper.stop();
        }
    }
}

impl JobCommandRunner {
    fn try_count_towards_limit(&self) -> bool {
        let Some(remaining_events) = &self.events_until_limit else { return true };
        let mut remaining_events = remaining_events.lock();
        let has_remaining = *remaining_events > 0;
        *remaining_events -= u64::from(has_remaining);
        has_remaining
    }

    /// Returns the standard input of the command for an event.
    async fn command_stdin_for(&self, event: &ConsumedEvent) -> Result<Bytes, JobError> {
        let retry = |failure: CommandFailure| JobError::retry(failure.message);
        if !self.with_metadata {
            let json = match &self.decoder {
                Some(decoder) => decoder.lock().await.decode_value(event).await.map_err(retry)?,
                None => None,
            };
            return Ok(json.map(Bytes::from).or_else(|| event.value.clone()).unwrap_or_default());
        }
        let mut row = EventJson::new(event, &self.regions);
        if let Some(decoder) = &self.decoder {
            row.decoded = decoder.lock().await.decode_key_and_value(event).await.map_err(retry)?;
        }
        let mut json_line = serde_json::to_vec(&row)?;
        json_line.push(b'\n');
        Ok(Bytes::from(json_line))
    }

    async fn handle(&self, job: Job) -> Result<(), JobError> {
        let input = self.command_stdin_for(&job).await?;
        let output = match run_job_command(&self.command, input, job.tries).await {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
                let reason = format!("cannot run {}: {error}", self.command[0].display());
                let _ = self.fatal_error.set(reason);
                self.shutdown_token.cancel();
                return Err(error.into());
            }
            output => output?,
        };
        let _ = io::stderr().write_all(&output.stderr);
        let result = job_result_from_output(&output);
        if result.is_err() {
            let position = EventPosition::new(job.lane, job.offset, &self.regions);
            eprintln!("meridian: attempt {} for event {position} failed: {}", job.tries, output.status);
        }
        result
    }
}

/// Kills a command's process group on drop, unless the command has already exited.
struct ProcessGroupGuard(Option<Pid>);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // Ignore the error if the processes have already exited.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

/// Runs a command with `input` on stdin and waits for it to exit. Dropping the future kills the command and its
/// children, and the event is retried.
async fn run_job_command(command: &[OsString], input: Bytes, attempt: u32) -> io::Result<Output> {
    let mut child = Command::new(&command[0])
        .args(&command[1..])
        .env(ATTEMPT_ENV_VAR, attempt.to_string())
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        // A separate process group keeps Ctrl-C from reaching the command, so that it can finish its event.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()?;
    let mut guard = ProcessGroupGuard(child.id().and_then(|id| id.try_into().ok()).map(Pid::from_raw));
    let (stdin, stderr) = (child.stdin.take(), child.stderr.take());
    let write_stdin = async move {
        if let Some(mut stdin) = stdin {
            // Ignore write errors, because the command may exit without reading all of its input.
            let _ = stdin.write_all(&input).await;
        }
    };
    let read_stderr = async move {
        let mut stderr_text = Vec::new();
        if let Some(mut stderr) = stderr {
            stderr.read_to_end(&mut stderr_text).await?;
        }
        Ok::<_, io::Error>(stderr_text)
    };
    let wait_for_exit = async {
        let status = child.wait().await;
        // Disarm the guard, because the exited command's process ID may be reused.
        guard.0 = None;
        status
    };
    let ((), stderr, status) = tokio::join!(write_stdin, read_stderr, wait_for_exit);
    Ok(Output { status: status?, stdout: Vec::new(), stderr: stderr? })
}

/// Converts the command's exit status and stderr to the job's result.
fn job_result_from_output(output: &Output) -> Result<(), JobError> {
    if output.status.success() {
        return Ok(());
    }
    let stderr_text = String::from_utf8_lossy(&output.stderr);
    let last_stderr_line = stderr_text.lines().map(str::trim).rfind(|line| !line.is_empty());
    let reason = last_stderr_line.map_or_else(|| output.status.to_string(), str::to_owned);
    Err(if output.status.code() == Some(REJECT_EVENT_EXIT_CODE) {
        JobError::reject(reason)
    } else {
        JobError::retry(reason)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn outcome_of(script: &str, input: &'static str) -> Result<(), JobError> {
        let command = ["sh", "-c", script].map(OsString::from);
        job_result_from_output(&run_job_command(&command, input.into(), 2).await.unwrap())
    }

    #[tokio::test]
    async fn exit_code_determines_job_result() {
        assert_eq!(outcome_of("test \"$(cat)\" = paid", "paid").await, Ok(()));
        assert_eq!(outcome_of("test \"$MERIDIAN_TRY\" = 2", "").await, Ok(()));
        let retry_result = outcome_of("echo busy >&2; echo >&2; exit 1", "paid").await;
        assert_eq!(retry_result, Err(JobError::retry("busy")));
        assert_eq!(outcome_of("exit 3", "").await, Err(JobError::retry("exit status: 3")));
        let reject_result = outcome_of("echo 'no such customer' >&2; exit 65", "paid").await;
        assert_eq!(reject_result, Err(JobError::reject("no such customer")));
    }

    #[test]
    fn rejects_missing_program_before_leasing() {
        assert!(
            check_program_is_executable(OsStr::new("sh")).is_ok()
                && check_program_is_executable(OsStr::new("/bin/sh")).is_ok()
        );
        let not_found_error = check_program_is_executable(OsStr::new("sendmial")).unwrap_err();
        assert!(
            not_found_error.message.contains("command not found: sendmial"),
            "{}",
            not_found_error.message
        );
    }

    #[tokio::test]
    async fn handles_io_larger_than_pipe_buffer() {
        let input = Bytes::from(vec![b'x'; 1 << 20]);
        let command = ["sh", "-c", "cat >&2"].map(OsString::from);
        assert_eq!(run_job_command(&command, input.clone(), 1).await.unwrap().stderr, input);
        let command = ["true"].map(OsString::from);
        assert!(run_job_command(&command, input, 1).await.unwrap().status.success(), "it reads nothing");
    }

    async fn wait_until(condition: impl Fn() -> bool) {
        let poll_loop = async {
            while !condition() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), poll_loop).await.expect("in time");
    }

    #[tokio::test]
    async fn kills_child_processes_on_cancel() {
        let dir = tempfile::TempDir::new().unwrap();
        let file = dir.path().join("begun");
        let script = format!("sleep 600 & echo $! > {0}.new; mv {0}.new {0}; wait", file.display());
        let command = ["sh", "-c", script.as_str()].map(OsString::from);
        tokio::select! {
            output = run_job_command(&command, Bytes::new(), 1) => panic!("the command exited early: {output:?}"),
            () = wait_until(|| file.exists()) => {}
        }
        let child_pid = std::fs::read_to_string(&file).unwrap();
        let proc_stat = format!("/proc/{}/stat", child_pid.trim());
        // Wait until the child process is gone or a zombie.
        wait_until(|| {
            !std::fs::read_to_string(&proc_stat).is_ok_and(|proc_stat| !proc_stat.contains(") Z "))
        })
        .await;
    }
}
