//! Connects the power-loss file system to FUSE, by translating each request into an operation on the file tree.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr,
    WriteFlags,
};

use super::names::TRASH_DIR;
use super::tree::{FileSystemState, ROOT_INODE};

/// Disables kernel caching of entries and attributes, which would be stale after a power loss.
const KERNEL_CACHE_TTL: Duration = Duration::ZERO;
const O_TRUNC: i32 = 0o1000;
const O_DSYNC: i32 = 0o10000;

/// Implements FUSE's `Filesystem` for a file tree.
pub struct FuseAdapter(pub Arc<FileSystemState>);

fn to_file_attr(metadata: &Metadata, len: u64, inode: u64) -> FileAttr {
    let kind = metadata.file_type();
    let to_system_time = |seconds: i64, nanos: i64| {
        UNIX_EPOCH + Duration::new(u64::try_from(seconds).unwrap_or(0), u32::try_from(nanos).unwrap_or(0))
    };
    FileAttr {
        ino: INodeNo(inode),
        size: len,
        blocks: len.div_ceil(512),
        atime: to_system_time(metadata.atime(), metadata.atime_nsec()),
        mtime: to_system_time(metadata.mtime(), metadata.mtime_nsec()),
        ctime: to_system_time(metadata.ctime(), metadata.ctime_nsec()),
        crtime: UNIX_EPOCH,
        kind: if kind.is_dir() {
            FileType::Directory
        } else if kind.is_symlink() {
            FileType::Symlink
        } else if kind.is_fifo() {
            FileType::NamedPipe
        } else {
            FileType::RegularFile
        },
        perm: (metadata.mode() & 0o7777) as u16,
        nlink: u32::try_from(metadata.nlink()).unwrap_or(1),
        uid: metadata.uid(),
        gid: metadata.gid(),
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}

fn to_errno(error: &io::Error) -> Errno {
    error.raw_os_error().map_or(Errno::EIO, Errno::from_i32)
}

fn reply_empty(reply: ReplyEmpty, result: io::Result<()>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(to_errno(&error)),
    }
}

impl FuseAdapter {
    fn reply_attr(&self, inode: u64, reply: ReplyAttr) {
        match self.0.metadata(inode) {
            Ok((metadata, len)) => reply.attr(&KERNEL_CACHE_TTL, &to_file_attr(&metadata, len, inode)),
            Err(error) => reply.error(to_errno(&error)),
        }
    }

    /// Runs a sync, on its own thread if it may block, so that other requests continue.
    fn sync(
        &self,
        path: &Path,
        reply: ReplyEmpty,
        sync: impl FnOnce(&FileSystemState) -> io::Result<()> + Send + 'static,
    ) {
        let tree = Arc::clone(&self.0);
        if tree.faults.may_delay_sync(path) {
            std::thread::spawn(move || reply_empty(reply, sync(&tree)));
        } else {
            reply_empty(reply, sync(&tree));
        }
    }
}

impl Filesystem for FuseAdapter {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.0.lookup(parent.0, Path::new(name)) {
            Ok((metadata, len)) => {
                reply.entry(&KERNEL_CACHE_TTL, &to_file_attr(&metadata, len, metadata.ino()), Generation(0))
            }
            Err(error) => reply.error(to_errno(&error)),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        self.reply_attr(inode.0, reply);
    }

    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        SetAttr { mode, size, .. }: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let size_result = size.map_or(Ok(()), |size| self.0.set_len(inode.0, size));
        let mode_result = mode.map_or(Ok(()), |mode| self.0.set_mode(inode.0, mode.bits().into()));
        match size_result.and(mode_result) {
            Ok(()) => self.reply_attr(inode.0, reply),
            Err(error) => reply.error(to_errno(&error)),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        match self.0.create_dir(parent.0, Path::new(name), (mode - umask).bits().into()) {
            Ok(metadata) => {
                reply.entry(&KERNEL_CACHE_TTL, &to_file_attr(&metadata, 4096, metadata.ino()), Generation(0))
            }
            Err(error) => reply.error(to_errno(&error)),
        }
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(reply, self.0.remove(parent.0, Path::new(name), false));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(reply, self.0.remove(parent.0, Path::new(name), true));
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if !flags.is_empty() {
            return reply.error(Errno::EINVAL);
        }
        reply_empty(reply, self.0.rename((parent.0, Path::new(name)), (new_parent.0, Path::new(new_name))));
    }

    fn open(&self, _: &Request, inode: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        match self.0.open(inode.0, flags.0 & O_TRUNC != 0) {
            // Omit KEEP_CACHE, so that the kernel drops pages read before a power loss.
            Ok(handle) => reply.opened(FileHandle(handle), FopenFlags::empty()),
            Err(error) => reply.error(to_errno(&error)),
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        match self.0.create(parent.0, Path::new(name), (mode - umask).bits().into()) {
            Ok((handle, metadata)) => reply.created(
                &KERNEL_CACHE_TTL,
                &to_file_attr(&metadata, 0, metadata.ino()),
                Generation(0),
                FileHandle(handle),
                FopenFlags::empty(),
            ),
            Err(error) => reply.error(to_errno(&error)),
        }
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.0.read(handle.0, offset, size as usize) {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(to_errno(&error)),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.0.write(handle.0, data, offset, flags.0 & O_DSYNC != 0) {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(to_errno(&error)),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        // Closing a file does not sync it.
        reply.ok();
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.0.close(handle.0);
        reply.ok();
    }

    fn fsync(&self, _: &Request, _: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        let path = self.0.path_of_handle(handle.0);
        self.sync(&path, reply, move |tree| tree.sync(handle.0));
    }

    fn fsyncdir(&self, _: &Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let path = self.0.path(inode.0).unwrap_or_default();
        self.sync(&path, reply, move |tree| tree.sync_dir(inode.0));
    }

    fn readdir(&self, _: &Request, inode: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let listing = self.0.path(inode.0).and_then(|path| std::fs::read_dir(self.0.backing_path(&path)));
        let listing = match listing {
            Ok(listing) => listing,
            Err(error) => return reply.error(to_errno(&error)),
        };
        let dot_entries = [".", ".."].map(|name| (INodeNo(ROOT_INODE), FileType::Directory, name.into()));
        let mut entries: Vec<_> = listing
            .flatten()
            .filter(|entry| entry.file_name() != TRASH_DIR)
            .filter_map(|entry| {
                let kind = entry.file_type().ok()?;
                let kind = if kind.is_dir() { FileType::Directory } else { FileType::RegularFile };
                Some((INodeNo(entry.metadata().ok()?.ino()), kind, entry.file_name()))
            })
            .collect();
        entries.sort_by(|a, b| a.2.cmp(&b.2));
        for (index, (inode, kind, name)) in
            dot_entries.into_iter().chain(entries).enumerate().skip(offset as usize)
        {
            if reply.add(inode, index as u64 + 1, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        match rustix::fs::statvfs(self.0.backing_path(Path::new(""))) {
            Ok(stats) => reply.statfs(
                stats.f_blocks,
                stats.f_bfree,
                stats.f_bavail,
                stats.f_files,
                stats.f_ffree,
                stats.f_bsize as u32,
                stats.f_namemax as u32,
                stats.f_frsize as u32,
            ),
            Err(error) => reply.error(to_errno(&error.into())),
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        match mode {
            FallocateFlags::FALLOC_FL_KEEP_SIZE => reply.ok(),
            _ if mode.is_empty() => reply_empty(reply, self.0.extend_to(handle.0, offset + length)),
            _ => reply.error(Errno::EOPNOTSUPP),
        }
    }
}
