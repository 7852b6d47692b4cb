//! The simulated file descriptors, and edge-triggered epoll over them. Files have real descriptors.

use std::collections::BTreeMap;

use nix::errno::Errno;
use nix::libc::{EPOLLERR, EPOLLHUP};

use super::network::SocketId;
use crate::control::ProcessId;

/// Far above any real descriptor, so that the seccomp filter can tell the two kinds apart.
pub const FIRST_SIMULATED_FD: u32 = 1 << 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EpollId(usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Object {
    Socket(SocketId),
    Epoll(EpollId),
    /// An eventfd that only wakes an epoll instance, and is never read.
    Waker(u32),
    /// A UDP socket, with which a test reserves a port for the rest of the run. It carries no data.
    PortLock,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interest {
    pub epoll: EpollId,
    pub fd: u32,
    pub events: i32,
    pub token: u64,
}

#[derive(Debug, Default)]
pub struct Descriptors {
    open: BTreeMap<(ProcessId, u32), Object>,
    opened_count: u32,
    interests: BTreeMap<Object, Vec<Interest>>,
    /// For each epoll instance, the objects that have changed since it last reported them.
    pending: Vec<Vec<(Object, Interest)>>,
}

impl Descriptors {
    pub fn new_epoll(&mut self) -> Object {
        self.pending.push(Vec::new());
        Object::Epoll(EpollId(self.pending.len() - 1))
    }

    pub fn new_waker(&self) -> Object {
        Object::Waker(self.opened_count)
    }

    pub fn open(&mut self, process: ProcessId, object: Object) -> u32 {
        let fd = FIRST_SIMULATED_FD + self.opened_count;
        self.opened_count += 1;
        self.open.insert((process, fd), object);
        fd
    }

    pub fn get(&self, process: ProcessId, fd: u32) -> Result<Object, Errno> {
        self.open.get(&(process, fd)).copied().ok_or(Errno::EBADF)
    }

    pub fn of_process(&self, process: ProcessId) -> impl Iterator<Item = (u32, Object)> {
        self.open.range((process, 0)..(process, u32::MAX)).map(|(&(_, fd), &object)| (fd, object))
    }

    /// Returns the object if this was its last descriptor.
    pub fn close(&mut self, process: ProcessId, fd: u32) -> Option<Object> {
        let object = self.open.remove(&(process, fd))?;
        self.unwatch(object, |interest| interest.fd == fd);
        self.of_process(process).all(|(_, other)| other != object).then_some(object)
    }

    pub fn watch(&mut self, object: Object, interest: Interest) {
        self.interests.entry(object).or_default().push(interest);
    }

    pub fn unwatch(&mut self, object: Object, matches: impl Fn(&Interest) -> bool) {
        let Some(interests) = self.interests.get_mut(&object) else { return };
        for interest in interests.extract_if(.., |interest| matches(interest)) {
            self.pending[interest.epoll.0].retain(|&(_, other)| other != interest);
        }
    }

    /// Records that an object has changed, and calls `wake` for each epoll instance that watches it.
    pub fn notify(&mut self, object: Object, mut wake: impl FnMut(EpollId)) {
        for &interest in self.interests.get(&object).into_iter().flatten() {
            let pending = &mut self.pending[interest.epoll.0];
            if !pending.contains(&(object, interest)) {
                pending.push((object, interest));
            }
            wake(interest.epoll);
        }
    }

    /// Takes up to `limit` pairs of events and token.
    pub fn poll(
        &mut self,
        epoll: EpollId,
        limit: usize,
        readiness: impl Fn(Object) -> i32,
    ) -> Vec<(i32, u64)> {
        let changed = self.pending[epoll.0].extract_if(.., |_| true);
        changed
            .map(|(object, interest)| {
                (readiness(object) & (interest.events | EPOLLERR | EPOLLHUP), interest.token)
            })
            .filter(|&(events, _)| events != 0)
            .take(limit)
            .collect()
    }
}
