//! Starts, stops and inspects real threads with ptrace.

#![allow(unsafe_code, reason = "ptrace and seccomp have no safe interface")]

use std::ffi::CString;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{io, ptr};

use nix::libc::{self, c_int, c_uint};

use super::filter::seccomp_filter;
use crate::Simulation;
use crate::control::Program;

pub type Registers = libc::user_regs_struct;

/// Ends a process that spins without a system call, which would otherwise block the whole simulation.
const MAX_CPU_SECONDS_PER_PROCESS: u64 = 180;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    SystemCall,
    NewThread(Tracee),
    Signal(c_int),
    Gone,
}

/// A traced thread. It is stopped, except during [`Tracee::resume`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tracee(libc::pid_t);

fn check(result: impl Into<i64>) -> io::Result<()> {
    if result.into() < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Returns the strings, and a null-terminated array of their addresses.
fn c_strings(first: &[u8], rest: &[String]) -> io::Result<(Vec<CString>, Vec<usize>)> {
    let strings = [first].into_iter().chain(rest.iter().map(String::as_bytes));
    let strings = strings.map(CString::new).collect::<Result<Vec<_>, _>>()?;
    let pointers = strings.iter().map(|string| string.as_ptr() as usize).chain([0]).collect();
    Ok((strings, pointers))
}

impl Tracee {
    /// Starts a process, and stops it before its first instruction.
    pub fn spawn(program: &Program, simulation: &Simulation) -> io::Result<Self> {
        let directory = &simulation.directory;
        // A child whose `execveat` fails could not report that, because the filter would stop it.
        let mut magic = [0; 4];
        File::open(directory.join(&program.path))?.read_exact(&mut magic)?;
        if magic != *b"\x7fELF" {
            return Err(io::Error::from_raw_os_error(libc::ENOEXEC));
        }
        let append_to = |path| File::options().create(true).append(true).open(directory.join(path));
        let path = CString::new(program.path.as_os_str().as_bytes())?;
        let name = program.path.file_name().unwrap_or_default().as_bytes();
        let (_args, arg_pointers) = c_strings(name, &program.args)?;
        // The first variable hides the RDRAND instruction from AWS-LC.
        let (_variables, environment) =
            c_strings(b"OPENSSL_ia32cap=~0x4000000000000000:~0", &simulation.environment)?;
        let mut filter = seccomp_filter(simulation.intercepts_reads);
        let execute = move || {
            let filter = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
            let cpu = libc::rlimit { rlim_cur: MAX_CPU_SECONDS_PER_PROCESS, rlim_max: libc::RLIM_INFINITY };
            // SAFETY: All pointers outlive the calls, and both arrays end with a null pointer.
            unsafe {
                check(libc::setrlimit(libc::RLIMIT_CPU, &cpu))?;
                check(libc::personality(libc::ADDR_NO_RANDOMIZE as _))?;
                check(libc::ptrace(libc::PTRACE_TRACEME, 0, 0_u64, 0_u64))?;
                check(libc::prctl(libc::PR_SET_TSC, libc::PR_TSC_SIGSEGV as u64))?;
                check(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64))?;
                check(libc::access(path.as_ptr(), libc::X_OK))?;
                check(libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER as u64, &filter))?;
                // The filter lets this call through, but stops the `execve` with which a program replaces itself.
                let (args, environment) = (arg_pointers.as_ptr(), environment.as_ptr());
                check(libc::syscall(libc::SYS_execveat, libc::AT_FDCWD, path.as_ptr(), args, environment, 0))
            }
        };
        let mut command = Command::new(&program.path);
        command.current_dir(directory).process_group(0).stdin(Stdio::null());
        command.stdout(append_to(&program.stdout)?).stderr(append_to(&program.stderr)?);
        // SAFETY: `execute` only makes system calls. It neither allocates nor takes a lock.
        let tracee = Self(unsafe { command.pre_exec(execute) }.spawn()?.id() as libc::pid_t);
        tracee.wait()?;
        let options = libc::PTRACE_O_TRACESECCOMP | libc::PTRACE_O_TRACECLONE | libc::PTRACE_O_EXITKILL;
        // SAFETY: The argument is not a pointer.
        unsafe { tracee.request(libc::PTRACE_SETOPTIONS, 0, options as usize) }?;
        Ok(tracee)
    }

    /// # Safety
    /// If `request` takes a pointer in `data`, it must be valid for that request.
    unsafe fn request(self, request: c_uint, address: u64, data: usize) -> io::Result<()> {
        check(unsafe { libc::ptrace(request, self.0, address, data) })
    }

    /// Runs the thread until it stops again. `signal` is delivered first, unless it is 0.
    pub fn resume(self, registers: &Registers, signal: c_int) -> io::Result<Stop> {
        // SAFETY: The first request reads one `Registers`, and the second takes no pointer.
        unsafe {
            self.request(libc::PTRACE_SETREGS, 0, ptr::from_ref(registers) as usize)?;
            self.request(libc::PTRACE_CONT, 0, signal as usize)?;
        }
        self.wait()
    }

    fn wait(self) -> io::Result<Stop> {
        let mut status = 0;
        // SAFETY: The call writes one integer.
        check(unsafe { libc::waitpid(self.0, &mut status, libc::__WALL) })?;
        Ok(match status >> 16 {
            _ if !libc::WIFSTOPPED(status) => Stop::Gone,
            libc::PTRACE_EVENT_SECCOMP => Stop::SystemCall,
            libc::PTRACE_EVENT_CLONE => {
                let mut id = 0_u64;
                // SAFETY: The request writes one `u64`.
                unsafe { self.request(libc::PTRACE_GETEVENTMSG, 0, &raw mut id as usize) }?;
                let thread = Self(id as libc::pid_t);
                thread.wait()?;
                Stop::NewThread(thread)
            }
            _ => Stop::Signal(libc::WSTOPSIG(status)),
        })
    }

    pub fn registers(self) -> io::Result<Registers> {
        // SAFETY: `Registers` consists of integers, and the request writes one `Registers`.
        unsafe {
            let mut registers: Registers = std::mem::zeroed();
            self.request(libc::PTRACE_GETREGS, 0, &raw mut registers as usize)?;
            Ok(registers)
        }
    }

    pub fn send_signal(self, signal: c_int) -> io::Result<()> {
        // SAFETY: The call takes no pointer. The id cannot have been reused, because only `wait` reaps the thread.
        check(unsafe { libc::syscall(libc::SYS_tkill, self.0, signal) })
    }

    pub fn handles_signal(self, signal: c_int) -> io::Result<bool> {
        let status = fs::read_to_string(self.proc_path("status"))?;
        let mask = status
            .lines()
            .find_map(|line| u64::from_str_radix(line.strip_prefix("SigCgt:")?.trim(), 16).ok());
        Ok(mask.is_some_and(|mask| mask >> (signal - 1) & 1 == 1))
    }

    /// Waits for a killed thread. A main thread disappears only after all other threads of its process.
    pub fn reap(self) {
        while self.wait().is_ok_and(|stop| stop != Stop::Gone) {}
    }

    pub fn proc_path(self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.0).into()
    }

    /// Returns an entry of the auxiliary vector, in which Linux describes a process to itself.
    pub fn auxiliary_value(self, key: u64) -> io::Result<u64> {
        let vector = fs::read(self.proc_path("auxv"))?;
        let entry = vector.as_chunks::<8>().0.chunks(2).find(|entry| u64::from_le_bytes(entry[0]) == key);
        Ok(entry.map_or(0, |entry| u64::from_le_bytes(entry[1])))
    }

    pub fn read(self, address: u64, length: usize) -> io::Result<Vec<u8>> {
        self.gather(&[[address, length as u64]])
    }

    /// Reads buffers, each given as an address and a length, which is the layout of `iovec`.
    pub fn gather(self, buffers: &[[u64; 2]]) -> io::Result<Vec<u8>> {
        let length = buffers.iter().map(|&[_, length]| length as usize).sum();
        let mut bytes = vec![0_u8; length];
        let local = libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: length };
        let (remote, count) = (buffers.as_ptr().cast(), buffers.len() as u64);
        // SAFETY: `local` describes `bytes`. The kernel checks `remote`.
        check(unsafe { libc::process_vm_readv(self.0, &local, 1, remote, count, 0) } as i64)?;
        Ok(bytes)
    }

    pub fn read_array<const N: usize>(self, address: u64) -> io::Result<[u8; N]> {
        Ok(self.read(address, N)?.try_into().expect("the length is N"))
    }

    pub fn read_words(self, address: u64, count: usize) -> io::Result<Vec<u64>> {
        Ok(self
            .read(address, count * 8)?
            .as_chunks()
            .0
            .iter()
            .map(|word| u64::from_le_bytes(*word))
            .collect())
    }

    pub fn write(self, address: u64, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let local = libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
        let remote = libc::iovec { iov_base: address as *mut _, iov_len: bytes.len() };
        // SAFETY: `local` describes `bytes`, which the call only reads. The kernel checks `remote`.
        check(unsafe { libc::process_vm_writev(self.0, &local, 1, &remote, 1, 0) } as i64)
    }

    pub fn write_words(self, address: u64, words: &[u64]) -> io::Result<()> {
        self.write(address, &words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>())
    }

    /// Writes to read-only memory, as a debugger does.
    pub fn write_code(self, address: u64, words: &[[u8; 8]]) -> io::Result<()> {
        (address..).step_by(8).zip(words).try_for_each(|(address, word)| {
            // SAFETY: The argument is not a pointer.
            unsafe { self.request(libc::PTRACE_POKETEXT, address, usize::from_le_bytes(*word)) }
        })
    }
}
