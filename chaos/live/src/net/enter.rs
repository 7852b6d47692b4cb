//! Runs code inside a network namespace. Namespaces are per thread, and sockets and child processes stay in the one
//! they were created in.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::Path;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::error::{ChaosError, Context as _};
use crate::net::NetHost;

/// Moves the current thread into the network namespace of the simulated `host` permanently.
///
/// # Errors
/// Fails if the namespace does not exist or cannot be entered.
pub fn enter_namespace(host: NetHost) -> Result<(), ChaosError> {
    let path = Path::new("/run/netns").join(host.namespace());
    let file = File::open(&path).context(path.display())?;
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).context(path.display())
}

/// Runs `work` on a new thread in the host's network namespace. Sockets and processes that it creates stay there.
///
/// # Errors
/// Fails as [`enter_namespace`] does, or with the error of `work`.
pub fn in_namespace<T: Send>(
    namespace_host: NetHost,
    work: impl FnOnce() -> Result<T, ChaosError> + Send,
) -> Result<T, ChaosError> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(move || {
            enter_namespace(namespace_host)?;
            work()
        });
        thread
            .join()
            .unwrap_or_else(|_| Err(ChaosError::harness_failure("a thread within a namespace panicked")))
    })
}
