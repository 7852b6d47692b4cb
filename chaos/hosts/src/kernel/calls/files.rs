//! The system calls that read, write and sync files, and those that would reveal the real machine.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use nix::errno::Errno;
use nix::libc::*;
use rand::RngExt as _;

use super::{Call, CallError, CallResult, Reply, SUCCESS};
use crate::kernel::Kernel;
use crate::kernel::disk::DISK_BYTES;

/// A name for the working directory that is the same in every run.
const WORKING_DIRECTORY: &[u8] = b"/proc/self/cwd";
const HIDDEN_PATHS: [&[u8]; 5] = [b"/proc", b"/sys", b"/dev/random", b"/dev/urandom", b"/etc/localtime"];
const BLOCK_BYTES: u64 = 4096;

impl Call {
    fn file_path(&self) -> PathBuf {
        self.tracee.proc_path(&format!("fd/{}", self.fd()))
    }

    fn file(&self) -> io::Result<File> {
        File::options().read(true).write(true).open(self.file_path())
    }
}

impl Kernel {
    pub(super) fn file_call(&mut self, call: &Call) -> CallResult {
        let [first, second, third, fourth, ..] = call.args;
        let disk = &mut self.host_of(call.process).disk;
        let require_room = |has_room: bool| if has_room { Ok(()) } else { Err(Errno::ENOSPC) };
        match call.number {
            SYS_open | SYS_openat | SYS_access => {
                let path = call.path_prefix(if call.number == SYS_openat { second } else { first })?;
                let is_hidden = HIDDEN_PATHS.iter().any(|hidden| path.starts_with(hidden));
                if is_hidden && !path.starts_with(WORKING_DIRECTORY) {
                    return Err(Errno::ENOENT.into());
                }
                Ok(Reply::PassThrough)
            }
            SYS_getcwd => call.return_bytes(first, &[WORKING_DIRECTORY, b"\0"].concat()),
            SYS_readlink => match call.path_prefix(first)? {
                // Deny that these are links, so that resolving a path does not reveal the real directory.
                path if WORKING_DIRECTORY.starts_with(&path) => Err(Errno::EINVAL.into()),
                path if path.starts_with(b"/sys") => Err(Errno::ENOENT.into()),
                _ => Ok(Reply::PassThrough),
            },
            // Rust checks at start-up that the standard streams are open.
            SYS_poll if third as i32 == 0 => Ok(Reply::PassThrough),
            SYS_statfs | SYS_fstatfs => {
                let free = disk.free_bytes()? / BLOCK_BYTES;
                let space = [EXT4_SUPER_MAGIC as u64, BLOCK_BYTES, DISK_BYTES / BLOCK_BYTES, free, free];
                // Inodes, free inodes, id, longest name, fragment size, and the flag ST_VALID.
                let rest = [1 << 20, 1 << 20, 0, 255, BLOCK_BYTES, 0x20];
                call.tracee.write_words(second, &[&space[..], &rest].concat())?;
                SUCCESS
            }
            SYS_pread64 => {
                let is_readable = disk.is_readable(&call.file_path(), fourth..fourth + third)?;
                if is_readable { Ok(Reply::PassThrough) } else { Err(Errno::EIO.into()) }
            }
            // A sequential write counts as an append.
            SYS_write | SYS_writev => {
                require_room(disk.has_room_for(call.written_bytes()?.len() as u64)?)?;
                disk.record_append(&call.file()?)?;
                Ok(Reply::PassThrough)
            }
            SYS_pwrite64 => {
                let file = call.file()?;
                require_room(disk.allocate(&file, fourth + third)?)?;
                disk.overwrite(&file, fourth, &call.written_bytes()?)?;
                Ok(Reply::Return(third as i64))
            }
            SYS_fallocate if second as i32 == 0 => {
                require_room(disk.allocate(&call.file()?, third + fourth)?)?;
                SUCCESS
            }
            SYS_fallocate if second as i32 == FALLOC_FL_KEEP_SIZE => SUCCESS,
            // The other modes zero a range.
            SYS_fallocate => {
                disk.make_readable(&call.file()?, third..third + fourth)?;
                Ok(Reply::PassThrough)
            }
            SYS_fsync | SYS_fdatasync => {
                let sync = disk.start_sync(&call.file_path())?;
                self.threads.get_mut(&call.thread).expect("the thread is running").pending_sync = Some(sync);
                let sync_time = self.mean_sync_time * self.random.random_range(1..200) / 100;
                Ok(Reply::Block(None, Some(self.now + sync_time)))
            }
            _ => Err(CallError::Unsupported),
        }
    }
}
