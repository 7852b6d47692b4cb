//! The supervisor. It runs one thread at a time, from one system call to the next, and advances the clock when no
//! thread can run.

mod calls;
mod descriptors;
mod disk;
mod filter;
mod network;
mod processes;
mod scheduler;
mod tracee;
mod vdso;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::time::Duration;

use nix::libc;
use rand::{RngExt as _, SeedableRng as _};
use rustix::thread::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};
use xxhash_rust::xxh3::Xxh3Default;

use self::calls::{Call, CallError, Reply};
use self::descriptors::{Descriptors, Object};
use self::network::Network;
use self::processes::{HostState, Process, Thread};
use self::scheduler::{Scheduler, ThreadId, WaitQueue, Wakeup};
use self::tracee::{Registers, Stop};
use crate::control::{Exit, Host};
use crate::{Error, Simulation, Summary};

type Random = rand::rngs::Xoshiro256PlusPlus;

/// The monotonic time at which a run starts.
const START: Duration = Duration::from_secs(3600);
/// Computing takes no simulated time, but system calls do, so that a polling loop ends.
const SYSTEM_CALL_TIME: Duration = Duration::from_micros(1);

struct Kernel {
    simulation: Simulation,
    now: Duration,
    random: Random,
    /// The chance that another thread runs after a system call that does not block.
    preemption_chance: f64,
    mean_sync_time: Duration,
    hosts: BTreeMap<Host, HostState>,
    processes: Vec<Process>,
    threads: BTreeMap<ThreadId, Thread>,
    started_threads: u64,
    scheduler: Scheduler,
    descriptors: Descriptors,
    network: Network,
    locked_ports: BTreeSet<SocketAddrV4>,
    system_calls: u64,
    trace_hash: Xxh3Default,
    trace_file: Option<BufWriter<File>>,
}

/// Runs a simulation on the calling thread's present CPU. No process outlives the call.
pub fn run(simulation: &Simulation) -> Result<Summary, Error> {
    // Only one thread runs at a time, and switching threads is several times faster within one CPU.
    let allowed_cpus = sched_getaffinity(None).map_err(io::Error::from)?;
    let mut own_cpu = CpuSet::new();
    own_cpu.set(sched_getcpu());
    sched_setaffinity(None, &own_cpu).map_err(io::Error::from)?;
    let summary = Kernel::new(simulation).and_then(|mut kernel| kernel.run(simulation));
    sched_setaffinity(None, &allowed_cpus).map_err(io::Error::from)?;
    summary
}

fn round_up(time: Duration, resolution: Duration) -> Duration {
    Duration::from_nanos(time.as_nanos().next_multiple_of(resolution.as_nanos().max(1)) as u64)
}

impl Kernel {
    fn new(simulation: &Simulation) -> Result<Self, Error> {
        let mut random = Random::seed_from_u64(simulation.seed);
        let create_trace = |path: &PathBuf| {
            File::create(path).map_err(|source| Error::TraceFile { path: path.clone(), source })
        };
        Ok(Self {
            simulation: simulation.clone(),
            now: START,
            preemption_chance: [0.0, 0.05, 0.5][random.random_range(0..3)],
            mean_sync_time: Duration::from_micros([200, 2_000, 10_000][random.random_range(0..3)]),
            network: Network::new(Random::from_rng(&mut random), simulation.resolution),
            random,
            hosts: BTreeMap::new(),
            processes: Vec::new(),
            threads: BTreeMap::new(),
            started_threads: 0,
            scheduler: Scheduler::default(),
            descriptors: Descriptors::default(),
            locked_ports: BTreeSet::new(),
            system_calls: 0,
            trace_hash: Xxh3Default::new(),
            trace_file: simulation.trace_file.as_ref().map(create_trace).transpose()?.map(BufWriter::new),
        })
    }

    fn run(&mut self, simulation: &Simulation) -> Result<Summary, Error> {
        let driver = self.spawn(simulation.driver.clone())?;
        while self.now - START <= simulation.max_simulated_time {
            if let Some(driver_exit) = self.processes[driver.0].exit {
                let (system_calls, trace_hash) = (self.system_calls, self.trace_hash.digest());
                return Ok(Summary {
                    driver_exit,
                    simulated_time: self.now - START,
                    system_calls,
                    trace_hash,
                });
            }
            self.network.step(self.now);
            for socket in std::mem::take(&mut self.network.changed) {
                self.notify(Object::Socket(socket));
            }
            if let Some((thread, wakeup)) = self.scheduler.next(self.now, &mut self.random) {
                self.run_thread(thread, wakeup)?;
            } else {
                let times = self.scheduler.next_deadline().into_iter().chain(self.network.next_delivery());
                self.now = times.min().unwrap_or(Duration::MAX);
            }
        }
        Err(Error::TimeLimit(simulation.max_simulated_time))
    }

    fn notify(&mut self, object: Object) {
        self.descriptors.notify(object, |epoll| _ = self.scheduler.notify(WaitQueue::Epoll(epoll), 1));
    }

    /// Runs a thread until it blocks, is preempted or ends.
    fn run_thread(&mut self, id: ThreadId, wakeup: Wakeup) -> Result<(), Error> {
        const TIME_SLICE: Duration = Duration::from_micros(100);
        let Thread { tracee, process, mut registers, .. } = self.threads[&id];
        let paused_until = self.host_of(process).paused_until;
        if paused_until > self.now {
            self.scheduler.postpone(id, wakeup, paused_until);
            return Ok(());
        }
        if wakeup != Wakeup::Continue {
            let call = Call::new(id, process, tracee, &registers);
            let result = self.finish_call(&call, wakeup);
            self.apply_result(&call, result, &mut registers)?;
        }
        let slice_end = self.now + TIME_SLICE;
        let mut signal = 0;
        loop {
            registers.gs_base = vdso::gs_base(self.now);
            let stop = tracee.resume(&registers, std::mem::take(&mut signal))?;
            if stop == Stop::Gone {
                self.remove_exited_thread(id);
                return Ok(());
            }
            registers = tracee.registers()?;
            match stop {
                // The fourth argument of `clone` is the futex on which `pthread_join` waits.
                Stop::NewThread(thread) => self.add_thread(process, thread, registers.r10)?,
                Stop::Signal(libc::SIGTERM) => signal = libc::SIGTERM,
                Stop::Signal(libc::SIGSEGV)
                    if tracee.read_array(registers.rip).ok() == Some(*b"\x0f\x31") =>
                {
                    // RDTSC. AWS-LC gathers entropy from the jitter of this counter.
                    self.now += Duration::from_nanos(self.random.random_range(1..4096));
                    let cycles = self.now.as_nanos() as u64;
                    (registers.rdx, registers.rax) = (cycles >> 32, cycles & 0xffff_ffff);
                    registers.rip += 2;
                }
                Stop::Signal(fatal) => {
                    self.end_process(process, Exit::Signal(fatal));
                    return Ok(());
                }
                _ => {
                    let call = Call::new(id, process, tracee, &registers);
                    self.record(&call)?;
                    let result = self.start_call(&call);
                    let reply = self.apply_result(&call, result, &mut registers)?;
                    let Some(thread) = self.threads.get_mut(&id) else { return Ok(()) };
                    thread.registers = registers;
                    match reply {
                        Reply::Block(queue, deadline) => self.scheduler.block(id, queue, deadline),
                        Reply::Return(_)
                            if self.now > slice_end || self.random.random_bool(self.preemption_chance) =>
                        {
                            self.scheduler.add(id);
                        }
                        _ => continue,
                    }
                    return Ok(());
                }
            }
        }
    }

    /// Makes the thread skip the real system call if the simulated one has returned.
    fn apply_result(
        &self,
        call: &Call,
        result: Result<Reply, CallError>,
        registers: &mut Registers,
    ) -> Result<Reply, Error> {
        let reply = match result {
            Ok(reply) => reply,
            Err(CallError::Errno(errno)) => Reply::Return(-(errno as i64)),
            Err(CallError::Fatal(error)) => return Err(error),
            Err(CallError::Unsupported) => {
                let program = self.processes[call.process.0].program.path.clone();
                return Err(Error::UnsupportedCall { program, number: call.number, args: call.args });
            }
        };
        if let Reply::Return(value) = reply {
            (registers.orig_rax, registers.rax) = (u64::MAX, value as u64);
        }
        Ok(reply)
    }

    fn record(&mut self, call: &Call) -> io::Result<()> {
        self.now += SYSTEM_CALL_TIME;
        self.system_calls += 1;
        let Call { thread: ThreadId(thread), process, number, .. } = *call;
        let entry = [self.now.as_nanos() as u64, thread, number as u64];
        self.trace_hash.update(entry.map(u64::to_le_bytes).as_flattened());
        let Some(file) = &mut self.trace_file else { return Ok(()) };
        let (host, hash) = (self.processes[process.0].program.host, self.trace_hash.digest());
        writeln!(
            file,
            "{:.6} {host} thread {thread} call {number} {hash:016x}",
            (self.now - START).as_secs_f64()
        )
    }
}
