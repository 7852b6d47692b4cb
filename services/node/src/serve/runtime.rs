//! The node's own tokio runtime.
//!
//! The node needs its own runtime to stop cleanly. Many tasks are detached, including the connection tasks of tonic and
//! axum, and a peer can keep a stream open indefinitely. These tasks hold references to the shards, and thus to the
//! volume and the index. Shutting down the runtime drops every task, whoever spawned it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::error::ServeError;
use crate::data_dir::DataDir;

/// How long a stopping node waits for blocking tasks and threads.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
const VOLUME_RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Runs `run_node` on a new runtime with `worker_thread_count` threads (0 means one per CPU), then drops all its tasks
/// and releases the data directory. Blocks the calling thread.
pub(super) fn run_on_new_runtime(
    worker_thread_count: usize,
    data_dir: DataDir,
    run_node: impl AsyncFnOnce(&DataDir) -> Result<(), ServeError>,
) -> Result<(), ServeError> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if worker_thread_count > 0 {
        builder.worker_threads(worker_thread_count);
    }
    let runtime = builder.enable_all().thread_name("meridian").build();
    let runtime = runtime.map_err(|source| ServeError::System { context: "cannot start threads", source })?;
    let node_result = runtime.block_on(run_node(&data_dir));

    let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    // Wait for threads outside the runtime, such as those that compute digests, to release the volume.
    while Arc::strong_count(&data_dir.volume_disk) > 1 {
        if Instant::now() >= deadline {
            tracing::error!(
                "the node has stopped, but its data files are still open; they stay locked until the \
                 process exits"
            );
            break;
        }
        std::thread::sleep(VOLUME_RELEASE_POLL_INTERVAL);
    }
    node_result
}
