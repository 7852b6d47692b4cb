//! The seccomp filter that decides which system calls reach Linux. All others stop the thread for the supervisor.

use nix::libc::*;

use super::descriptors::FIRST_SIMULATED_FD;

/// These never wait for another thread, and their results depend only on earlier calls. The exceptions are the times
/// and inode numbers of files, and the order of directory entries, which are those of the real file system.
#[rustfmt::skip]
const REAL_CALLS: &[i64] = &[
    SYS_mmap, SYS_munmap, SYS_mremap, SYS_mprotect, SYS_madvise, SYS_brk,
    SYS_rt_sigaction, SYS_rt_sigprocmask, SYS_rt_sigreturn, SYS_sigaltstack,
    SYS_execveat, SYS_arch_prctl, SYS_prctl, SYS_set_robust_list, SYS_set_tid_address, SYS_prlimit64,
    SYS_getuid, SYS_geteuid, SYS_getgid, SYS_getegid,
    SYS_pread64, SYS_lseek, SYS_fadvise64, SYS_readahead, SYS_flock, SYS_ftruncate,
    SYS_stat, SYS_lstat, SYS_fstat, SYS_newfstatat, SYS_statx, SYS_getdents64,
    SYS_mkdir, SYS_rmdir, SYS_rename, SYS_link, SYS_linkat, SYS_unlink, SYS_unlinkat, SYS_chmod, SYS_fchmod,
];

/// These reach Linux if their file descriptor is below the limit. Logging is therefore invisible to the scheduler.
const REAL_CALLS_BELOW_FD: &[(i64, u32)] = &[
    (SYS_write, 3),
    (SYS_writev, 3),
    (SYS_read, FIRST_SIMULATED_FD),
    (SYS_close, FIRST_SIMULATED_FD),
    (SYS_fcntl, FIRST_SIMULATED_FD),
    (SYS_ioctl, FIRST_SIMULATED_FD),
];

/// These return at once, with this error or with 0.
#[rustfmt::skip]
const CONSTANT_CALLS: &[(i64, i32)] = &[
    // libc and the allocator manage without these.
    (SYS_clone3, ENOSYS), (SYS_rseq, ENOSYS), (SYS_sysinfo, ENOSYS),
    // Only log messages use the thread id.
    (SYS_gettid, 0),
    (SYS_setpriority, 0), (SYS_sched_setscheduler, 0), (SYS_ioprio_set, 0), (SYS_sync_file_range, 0),
];

pub fn seccomp_filter(intercepts_reads: bool) -> Vec<sock_filter> {
    let instruction = |code: u32, k, jf| sock_filter { code: code as u16, jt: 0, jf, k };
    let load = |offset: usize| instruction(BPF_LD | BPF_W | BPF_ABS, offset as u32, 0);
    let skip_unless = |test, value, count| instruction(BPF_JMP | test | BPF_K, value, count);
    let [allow, stop] =
        [SECCOMP_RET_ALLOW, SECCOMP_RET_TRACE].map(|verdict| instruction(BPF_RET, verdict, 0));

    let mut filter = vec![load(std::mem::offset_of!(seccomp_data, nr))];
    for &(call, limit) in REAL_CALLS_BELOW_FD {
        let load_fd = load(std::mem::offset_of!(seccomp_data, args));
        filter.extend([
            skip_unless(BPF_JEQ, call as u32, 4),
            load_fd,
            skip_unless(BPF_JGE, limit, 1),
            stop,
            allow,
        ]);
    }
    if intercepts_reads {
        filter.extend([skip_unless(BPF_JEQ, SYS_pread64 as u32, 1), stop]);
    }
    filter.extend(REAL_CALLS.iter().flat_map(|&call| [skip_unless(BPF_JEQ, call as u32, 1), allow]));
    for &(call, errno) in CONSTANT_CALLS {
        filter.extend([
            skip_unless(BPF_JEQ, call as u32, 1),
            instruction(BPF_RET, SECCOMP_RET_ERRNO | errno as u32, 0),
        ]);
    }
    filter.push(stop);
    filter
}
