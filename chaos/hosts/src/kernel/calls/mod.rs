//! The simulated system calls. This file has those for threads, time, randomness and the identity of a process.

#![allow(non_upper_case_globals, reason = "libc's names for system calls")]

mod files;
mod sockets;

use std::io;
use std::time::Duration;

use nix::errno::Errno;
use nix::libc::*;
use rand::Rng as _;

use super::Kernel;
use super::descriptors::FIRST_SIMULATED_FD;
use super::scheduler::{ThreadId, WaitQueue, Wakeup};
use super::tracee::{Registers, Tracee};
use crate::Error;
use crate::control::{CONTROL_CALL, Exit, ProcessId, Request};

pub struct Call {
    pub thread: ThreadId,
    pub process: ProcessId,
    pub tracee: Tracee,
    pub number: i64,
    pub args: [u64; 6],
}

#[derive(Clone, Copy)]
pub enum Reply {
    Return(i64),
    /// Linux executes the call.
    PassThrough,
    /// The thread waits for a notification or a deadline. [`Kernel::finish_call`] then supplies the result.
    Block(Option<WaitQueue>, Option<Duration>),
}

pub enum CallError {
    /// The program receives this error.
    Errno(Errno),
    Unsupported,
    Fatal(Error),
}

impl From<Errno> for CallError {
    fn from(errno: Errno) -> Self {
        Self::Errno(errno)
    }
}

impl From<io::Error> for CallError {
    fn from(error: io::Error) -> Self {
        Self::Fatal(error.into())
    }
}

type CallResult = Result<Reply, CallError>;
const SUCCESS: CallResult = Ok(Reply::Return(0));

impl Call {
    pub fn new(thread: ThreadId, process: ProcessId, tracee: Tracee, registers: &Registers) -> Self {
        let Registers { orig_rax, rdi, rsi, rdx, r10, r8, r9, .. } = *registers;
        Self { thread, process, tracee, number: orig_rax as i64, args: [rdi, rsi, rdx, r10, r8, r9] }
    }

    fn fd(&self) -> u32 {
        self.args[0] as u32
    }

    /// Returns the data of a `write`, `writev`, `pwrite64` or `sendto`.
    fn written_bytes(&self) -> io::Result<Vec<u8>> {
        let [_, address, count, ..] = self.args;
        if self.number != SYS_writev {
            return self.tracee.read(address, count as usize);
        }
        let buffers = self.tracee.read_words(address, count as u32 as usize * 2)?;
        self.tracee.gather(buffers.as_chunks().0)
    }

    /// Fills the program's buffer, and returns the number of bytes.
    fn return_bytes(&self, address: u64, bytes: &[u8]) -> CallResult {
        self.tracee.write(address, bytes)?;
        Ok(Reply::Return(bytes.len() as i64))
    }

    fn read_timespec(&self, address: u64) -> io::Result<Duration> {
        self.tracee.read_words(address, 2).map(|words| Duration::new(words[0], words[1] as u32))
    }

    /// Returns the start of a path, which is enough to recognise the special ones.
    fn path_prefix(&self, address: u64) -> io::Result<Vec<u8>> {
        Ok(self.tracee.read(address, 32)?.into_iter().take_while(|&byte| byte != 0).collect())
    }
}

impl Kernel {
    pub fn start_call(&mut self, call: &Call) -> CallResult {
        let (tracee, [first, second, third, ..]) = (call.tracee, call.args);
        match call.number {
            SYS_futex => return self.futex(call),
            SYS_sched_yield => return Ok(Reply::Block(None, Some(self.now + Duration::from_micros(20)))),
            SYS_clock_nanosleep => {
                let clock = (second as i32 == TIMER_ABSTIME).then_some(first as i32);
                return Ok(Reply::Block(None, Some(self.deadline(call, third, clock)?)));
            }
            SYS_clock_gettime => {
                let time = self.now + self.clock_offset(call, first as i32);
                tracee.write_words(second, &[time.as_secs(), time.subsec_nanos().into()])?;
            }
            SYS_time if first == 0 => {
                let time = self.now + self.clock_offset(call, CLOCK_REALTIME);
                return Ok(Reply::Return(time.as_secs() as i64));
            }
            SYS_getrandom => {
                let mut bytes = vec![0; second as usize];
                self.random.fill_bytes(&mut bytes);
                return call.return_bytes(first, &bytes);
            }

            SYS_clone if first & CLONE_THREAD as u64 != 0 => return Ok(Reply::PassThrough),
            SYS_exit => return Ok(Reply::PassThrough),
            SYS_exit_group => self.end_process(call.process, Exit::Code(first as i32)),
            // `abort` and `raise`.
            SYS_tgkill => self.end_process(call.process, Exit::Signal(third as i32)),
            SYS_execve if call.path_prefix(first)? == b"/proc/self/exe" => {
                self.execute(call.process).map_err(CallError::Fatal)?;
            }

            SYS_getpid => return Ok(Reply::Return(call.process.0 as i64 + 2)),
            SYS_sched_getaffinity => return call.return_bytes(third, &0b11_u64.to_le_bytes()),
            SYS_getcpu => {
                [first, second]
                    .into_iter()
                    .filter(|&at| at != 0)
                    .try_for_each(|at| tracee.write(at, &[0; 4]))?;
            }
            SYS_getrusage => tracee.write(second, &[0; size_of::<rusage>()])?,
            SYS_uname => {
                let fields = ["Linux", "simulated", "6.1.0", "", "x86_64", ""];
                tracee.write(first, fields.map(|field| format!("{field:\0<65}")).concat().as_bytes())?;
            }

            CONTROL_CALL => return self.control(call),
            SYS_socket | SYS_socketpair | SYS_epoll_create1 | SYS_eventfd2 => {
                return self.create_object(call);
            }
            _ if (u64::from(FIRST_SIMULATED_FD)..1 << 31).contains(&first) => return self.object_call(call),
            _ => return self.file_call(call),
        }
        SUCCESS
    }

    /// Completes a call that has blocked.
    pub fn finish_call(&mut self, call: &Call, wakeup: Wakeup) -> CallResult {
        if let Some(sync) = self.threads.get_mut(&call.thread).and_then(|thread| thread.pending_sync.take()) {
            self.host_of(call.process).disk.finish_sync(sync);
        }
        match (call.number, wakeup) {
            (_, Wakeup::Interrupted) => Err(Errno::EINTR.into()),
            (SYS_futex, Wakeup::TimedOut) => Err(Errno::ETIMEDOUT.into()),
            (SYS_epoll_wait, _) => self.epoll_wait(call, 0),
            _ => SUCCESS,
        }
    }

    fn clock_offset(&mut self, call: &Call, clock: clockid_t) -> Duration {
        let is_wall_clock = matches!(clock, CLOCK_REALTIME | CLOCK_REALTIME_COARSE);
        if is_wall_clock { self.host_of(call.process).boot_time } else { Duration::ZERO }
    }

    /// Reads a time on `clock`, or else an interval, and returns it as a monotonic time.
    fn deadline(&mut self, call: &Call, address: u64, clock: Option<clockid_t>) -> io::Result<Duration> {
        let time = call.read_timespec(address)?;
        Ok(match clock {
            Some(clock) => time.saturating_sub(self.clock_offset(call, clock)),
            None => self.now.saturating_add(time),
        })
    }

    fn futex(&mut self, call: &Call) -> CallResult {
        let [address, flags, value, timeout, ..] = call.args;
        let queue = WaitQueue::Futex(call.process, address);
        let clock = match flags as i32 & FUTEX_CMD_MASK {
            FUTEX_WAKE => {
                return Ok(Reply::Return(self.scheduler.notify(queue, value as u32 as usize) as i64));
            }
            FUTEX_WAIT => None,
            FUTEX_WAIT_BITSET if flags as i32 & FUTEX_CLOCK_REALTIME != 0 => Some(CLOCK_REALTIME),
            FUTEX_WAIT_BITSET => Some(CLOCK_MONOTONIC),
            _ => return Err(CallError::Unsupported),
        };
        if u32::from_le_bytes(call.tracee.read_array(address)?) != value as u32 {
            return Err(Errno::EAGAIN.into());
        }
        Ok(Reply::Block(
            Some(queue),
            (timeout != 0).then(|| self.deadline(call, timeout, clock)).transpose()?,
        ))
    }

    fn control(&mut self, call: &Call) -> CallResult {
        let [request, request_bytes, response_address, response_capacity, ..] = call.args;
        let request = call.tracee.read(request, request_bytes as usize)?;
        let response = match serde_json::from_slice(&request).map_err(io::Error::from)? {
            Request::Spawn(program) => serde_json::json!(self.spawn(program).map_err(CallError::Fatal)?),
            Request::ExitOf(process) => serde_json::json!(self.processes[process.0].exit),
            Request::UsageOf(process) => serde_json::json!(self.usage_of(process)?),
            Request::Inject(fault) => serde_json::json!(self.inject(fault)?),
        };
        let response = response.to_string();
        assert!(response.len() <= response_capacity as usize, "the response {response} is too long");
        call.return_bytes(response_address, response.as_bytes())
    }
}
