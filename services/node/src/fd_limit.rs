//! Raises and checks the open file limit at startup.
//!
//! Volume files, index tables and connections each use a descriptor. A node that runs out cannot store the events that
//! it has acknowledged, and exits.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// File descriptors needed besides client connections: volume files, index tables, links, and the minimum admin and
/// peer connection limits.
const RESERVED_FDS: u64 = 512;
/// The highest open file limit that the node requests. Without this cap, the limit would be about a billion on some
/// systems.
const MAX_OPEN_FILE_LIMIT: u64 = 1 << 20;

/// The open file limit is too low for the configuration.
#[derive(Debug, thiserror::Error)]
#[error(
    "the open file limit is {allowed_fds}, but this node needs {required_fds}: raise the limit (`ulimit -n`, or \
     `LimitNOFILE=` in systemd), or lower `limits.connections`"
)]
pub struct FdLimitError {
    allowed_fds: u64,
    required_fds: u64,
}

/// Raises the open file limit as far as possible.
///
/// # Errors
/// The limit is still too low for `connections` plus the node's own files.
pub fn raise_fd_limit(connections: usize) -> Result<(), FdLimitError> {
    let needed_fds = RESERVED_FDS + connections as u64;
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return Ok(()) };
    let target_limit = hard.min(MAX_OPEN_FILE_LIMIT).max(soft);
    let was_raised = target_limit > soft && setrlimit(Resource::RLIMIT_NOFILE, target_limit, hard).is_ok();
    let allowed_fds = if was_raised { target_limit } else { soft };
    tracing::debug!(allowed_fds, needed_fds, "open file limit");
    if allowed_fds < needed_fds {
        Err(FdLimitError { allowed_fds, required_fds: needed_fds })
    } else {
        Ok(())
    }
}

/// The admin listener's connection limit, on a node that allows `client_connections` client connections.
pub fn max_admin_connections(client_connections: usize) -> usize {
    (surplus_fd_count(client_connections) / 4).clamp(64, 256)
}

/// The connection limit of the schema registry's listener, on a node that allows `client_connections` client
/// connections.
pub fn max_schema_registry_connections(client_connections: usize) -> usize {
    (surplus_fd_count(client_connections) / 4).clamp(32, 512)
}

/// The peer listener's connection limit, on a node that allows `client_connections` client connections.
pub fn max_peer_connections(client_connections: usize) -> usize {
    (surplus_fd_count(client_connections) / 4).clamp(128, 4096)
}

/// Returns how many file descriptors the process's limit leaves after `RESERVED_FDS` and one for each client
/// connection.
fn surplus_fd_count(client_connections: usize) -> usize {
    let open_file_limit =
        getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft.min(MAX_OPEN_FILE_LIMIT));
    open_file_limit.saturating_sub(RESERVED_FDS + client_connections as u64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_connection_limit_above_fd_limit() {
        let error = raise_fd_limit(usize::MAX / 2).unwrap_err().to_string();
        assert!(error.contains("limits.connections"), "{error}");
        raise_fd_limit(16).unwrap();
    }
}
