//! Runs code inside a network namespace. Namespaces are per thread, and sockets and child processes stay in the one
//! they were created in.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::Path;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::net::Place;
use crate::trouble::{Context as _, Trouble};

/// Moves the current thread into the host's network namespace permanently.
///
/// # Errors
/// Fails if the namespace does not exist or cannot be entered.
pub fn enter_for_good(place: Place) -> Result<(), Trouble> {
    let path = Path::new("/run/netns").join(place.namespace());
    let file = File::open(&path).context(path.display())?;
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).context(path.display())
}

/// Runs `work` on a new thread in the host's network namespace. Sockets and processes that it creates stay there.
///
/// # Errors
/// Fails as [`enter_namespace`] does, or with the error of `work`.
pub fn enter<T: Send>(place: Place, work: impl FnOnce() -> Result<T, Trouble> + Send) -> Result<T, Trouble> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(move || {
            enter_for_good(place)?;
            work()
        });
        thread.join().unwrap_or_else(|_| Err(Trouble::tool("a thread within a namespace panicked")))
    })
}
