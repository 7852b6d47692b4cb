//! The life cycle of hosts, processes and threads, and the faults that strike them.

use std::io;
use std::time::Duration;

use nix::libc;
use rand::RngExt as _;

use super::descriptors::Object;
use super::disk::{Disk, PendingSync};
use super::scheduler::{ThreadId, WaitQueue};
use super::tracee::{Registers, Tracee};
use super::{Kernel, START, vdso};
use crate::Error;
use crate::control::{Exit, Fault, Host, ProcessId, Program, Usage};

/// A correct wall clock starts at 2030-01-15T00:00:00Z, so that the time of day in a log is the simulated time.
const BOOT_TIME: Duration = Duration::from_secs(1_894_665_600 - START.as_secs());
const HWCAP2_FSGSBASE: u64 = 2;

pub struct HostState {
    pub disk: Disk,
    pub paused_until: Duration,
    /// The difference between the wall clock and the monotonic clock.
    pub boot_time: Duration,
}

pub struct Process {
    pub program: Program,
    pub exit: Option<Exit>,
}

pub struct Thread {
    pub process: ProcessId,
    pub tracee: Tracee,
    pub registers: Registers,
    pub pending_sync: Option<PendingSync>,
    /// The futex that Linux clears when the thread exits.
    exit_futex: u64,
}

impl Kernel {
    fn host(&mut self, host: Host) -> &mut HostState {
        self.hosts.entry(host).or_insert_with(|| HostState {
            disk: Disk::new(self.simulation.directory.join(host.to_string())),
            paused_until: Duration::ZERO,
            boot_time: BOOT_TIME,
        })
    }

    pub fn host_of(&mut self, process: ProcessId) -> &mut HostState {
        self.host(self.processes[process.0].program.host)
    }

    fn processes_on(&self, host: Host) -> Vec<ProcessId> {
        (0..self.processes.len())
            .filter(|&id| self.processes[id].program.host == host)
            .map(ProcessId)
            .collect()
    }

    /// The main thread comes first.
    fn threads_of(&self, process: ProcessId) -> Vec<(ThreadId, Tracee)> {
        let threads = self.threads.iter().filter(|(_, thread)| thread.process == process);
        threads.map(|(&id, thread)| (id, thread.tracee)).collect()
    }

    pub fn usage_of(&self, process: ProcessId) -> io::Result<Usage> {
        let usage =
            self.network.usage_of(self.processes[process.0].program.host, self.simulation.driver.host);
        let Some(&(_, tracee)) = self.threads_of(process).first() else { return Ok(usage) };
        let status = std::fs::read_to_string(tracee.proc_path("status"))?;
        let kib = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB")?.trim().parse::<u64>().ok());
        Ok(Usage { memory_bytes: kib.unwrap_or(0) << 10, ..usage })
    }

    pub fn spawn(&mut self, program: Program) -> Result<ProcessId, Error> {
        let process = ProcessId(self.processes.len());
        self.network.power_on(program.host);
        self.processes.push(Process { program, exit: None });
        self.execute(process)?;
        Ok(process)
    }

    /// Runs the process's program from its start.
    pub fn execute(&mut self, process: ProcessId) -> Result<(), Error> {
        self.release(process);
        let program = &self.processes[process.0].program;
        let tracee = Tracee::spawn(program, &self.simulation)
            .map_err(|source| Error::Spawn { program: program.path.clone(), source })?;
        self.add_thread(process, tracee, 0)?;
        if tracee.auxiliary_value(libc::AT_HWCAP2)? & HWCAP2_FSGSBASE == 0 {
            return Err(Error::UnsupportedMachine);
        }
        tracee.write(tracee.auxiliary_value(libc::AT_RANDOM)?, &self.random.random::<[u8; 16]>())?;
        Ok(self.install_clock(process)?)
    }

    fn install_clock(&mut self, process: ProcessId) -> io::Result<()> {
        let Some(&(_, tracee)) = self.threads_of(process).first() else { return Ok(()) };
        let image = vdso::image(self.host_of(process).boot_time);
        tracee.write_code(tracee.auxiliary_value(libc::AT_SYSINFO_EHDR)?, image.as_chunks().0)
    }

    pub fn add_thread(&mut self, process: ProcessId, tracee: Tracee, exit_futex: u64) -> io::Result<()> {
        self.started_threads += 1;
        let (id, registers) = (ThreadId(self.started_threads), tracee.registers()?);
        self.threads.insert(id, Thread { process, tracee, registers, pending_sync: None, exit_futex });
        self.scheduler.add(id);
        Ok(())
    }

    pub fn remove_exited_thread(&mut self, id: ThreadId) {
        let thread = self.threads.remove(&id).expect("the thread was running");
        self.scheduler.notify(WaitQueue::Futex(thread.process, thread.exit_futex), 1);
    }

    pub fn end_process(&mut self, process: ProcessId, exit: Exit) {
        self.processes[process.0].exit.get_or_insert(exit);
        self.release(process);
    }

    /// Kills the process's threads, and closes its descriptors.
    fn release(&mut self, process: ProcessId) {
        for (id, tracee) in self.threads_of(process).into_iter().rev() {
            let _ = tracee.send_signal(libc::SIGKILL);
            tracee.reap();
            self.threads.remove(&id);
            self.scheduler.remove(id);
        }
        for (fd, _) in self.descriptors.of_process(process).collect::<Vec<_>>() {
            self.close(process, fd);
        }
    }

    pub fn close(&mut self, process: ProcessId, fd: u32) {
        if let Some(Object::Socket(socket)) = self.descriptors.close(process, fd) {
            self.network.close(socket, self.now);
        }
    }

    pub fn inject(&mut self, fault: Fault) -> io::Result<()> {
        match fault {
            Fault::Kill(process) => self.end_process(process, Exit::Signal(libc::SIGKILL)),
            Fault::Terminate(process) => match self.threads_of(process).first() {
                Some(&(id, tracee)) if tracee.handles_signal(libc::SIGTERM)? => {
                    tracee.send_signal(libc::SIGTERM)?;
                    self.scheduler.interrupt(id);
                }
                _ => self.end_process(process, Exit::Signal(libc::SIGTERM)),
            },
            Fault::PowerLoss(host) => {
                self.processes_on(host)
                    .into_iter()
                    .try_for_each(|process| self.inject(Fault::Kill(process)))?;
                self.network.power_off(host, self.now);
                if let Some(state) = self.hosts.get_mut(&host) {
                    state.disk.lose_power(&mut self.random)?;
                }
            }
            Fault::Pause(host, duration) => {
                let (until, state) = (self.now.saturating_add(duration), self.host(host));
                state.paused_until = state.paused_until.max(until);
            }
            Fault::Network(impairment, duration) => {
                self.network.impair(impairment, self.now.saturating_add(duration))
            }
            Fault::ResetConnections(host) => self.network.reset_connections(host),
            Fault::ClockOffset { host, millis } => {
                let boot_millis = (BOOT_TIME.as_millis() as u64).saturating_add_signed(millis);
                self.host(host).boot_time = Duration::from_millis(boot_millis);
                self.processes_on(host).into_iter().try_for_each(|process| self.install_clock(process))?;
            }
            Fault::DiskFull { host, is_full } => self.host(host).disk.set_full(is_full)?,
            Fault::UnreadableSectors { host, path, bytes } => {
                let path = self.simulation.directory.join(path);
                self.host(host).disk.make_unreadable(&path, bytes)?;
            }
            Fault::SnapshotDisk(host) => self.host(host).disk.take_snapshot()?,
            Fault::RollBackDisk(host) => self.host(host).disk.roll_back()?,
        }
        Ok(())
    }
}

impl Drop for Kernel {
    fn drop(&mut self) {
        (0..self.processes.len()).for_each(|id| self.release(ProcessId(id)));
    }
}
