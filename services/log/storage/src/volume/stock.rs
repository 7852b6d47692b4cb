//! The stock: files that are zero-written ahead, so that a round overwrites blocks that are there and a sync moves no
//! metadata (`fallocate` alone measured slower than a plain append). That saves 60 to 100 µs a sync, which is much of a
//! small round and mostly little of a large one, while zeros cost the disk as much as what is written over them. So nothing is made
//! ahead while rounds are large, unless this disk is slow where it was never written ([`ZeroingBenefit`]); and where none is ready a file is
//! handed out that has its room and no zeros: nobody who waits for a round waits for a whole file before it.
//!
//! Files that are released are written already. So while many are filled, as many of them are used again: what they have left is free space
//! ([`FileHeader`](super::FileHeader)), and goes soon, as it may be of events that are to leave the disk. The others give their room back.
//!
//! In: how many to hold, and files that are released. Out: names of files of full length, synced, in which no round of theirs is. Must never
//! hand out one whose room is not set aside to its end, or that somebody reads.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::error::WriteError;
use super::file::file_name;
use super::files::is_out_of_files;
use super::pace::FillRate;
use super::reserve::Reserve;
use super::zeroing::ZeroingBenefit;
use crate::aligned::AlignedBuf;
use crate::disk::{Disk, is_full};

const READY: &str = "stock-";
const PART: &str = ".part";
/// Ends the name of one that was released: events may be left in it.
const USED: &str = "-used";
/// Those take no more than this part of the room that the disk has left.
const USED_PART: u64 = 8;
/// How much is zeroed at once: little enough that a round is not held up by it.
const CHUNK: u64 = 256 * 1024;
/// How much of it is synced at once, and zeroed at once where somebody waits for the file.
const SYNCED: u64 = 1024 * 1024;
/// A file is to be ready when this part of one is left to be written to.
const SPARE: u64 = 4;
/// Rounds of so many bytes are large.
const LARGE_ROUND: u64 = 256 * 1024;
/// How often whoever makes a file ahead looks whether rounds are still large.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// The files held ready, shared by the volume and the thread that refills it.
pub struct Stock {
    disk: Arc<dyn Disk>,
    file_bytes: u64,
    reserve: Reserve,
    target: usize,
    ready: Mutex<VecDeque<String>>,
    /// How many of them may be used ones.
    used_wanted: AtomicUsize,
    reused: AtomicU64,
    taken: Condvar,
    /// Files that were filled since the start, and how many of them when files were released last.
    filled: AtomicU64,
    filled_before: AtomicU64,
    /// One file is made at a time: two would only double what is missing on a full disk.
    making: Mutex<()>,
    next: AtomicU64,
    full: AtomicBool,
    /// The last round was large.
    busy: AtomicBool,
    /// Bytes of rounds that were written, and that the file that is written to still takes.
    written: AtomicU64,
    left: AtomicU64,
    /// The file that is written to has zeros, as far as is known.
    over_zeros: AtomicBool,
    zeroing: Mutex<ZeroingBenefit>,
    /// Somebody waits for the file that is made ahead.
    awaited: AtomicBool,
    /// Nothing is made ahead any more.
    over: AtomicBool,
}

/// How a file gets its length.
#[derive(Clone, Copy)]
enum Making {
    /// By zeros, with so much of the time spent writing, in percent.
    Zeros(u32),
    /// The file system sets room aside.
    Room,
}

impl Stock {
    /// Takes over what an earlier process left: whole files of the right length are kept, others go, and those in which events may be left.
    pub fn open(disk: Arc<dyn Disk>, file_bytes: u64, reserve_bytes: u64, target: usize) -> io::Result<Self> {
        let mut ready = VecDeque::new();
        let mut next = 0;
        for name in disk.list()? {
            let Some(rest) = name.strip_prefix(READY) else { continue };
            let number = rest.trim_end_matches(PART).trim_end_matches(USED).parse::<u64>();
            next = next.max(number.map_or(0, |n| n + 1));
            // A name without `.part` is given after the sync, so the length is all there is to check: a volume that
            // was opened with another file size before.
            if !rest.ends_with(PART) && !rest.ends_with(USED) && disk.open(&name)?.len()? == file_bytes {
                ready.push_back(name);
            } else {
                disk.remove(&name)?;
            }
        }
        let reserve = Reserve::open(Arc::clone(&disk), reserve_bytes, file_bytes / 2)?;
        Ok(Self {
            disk,
            file_bytes,
            reserve,
            target,
            ready: Mutex::new(ready),
            used_wanted: AtomicUsize::new(0),
            reused: AtomicU64::new(0),
            taken: Condvar::new(),
            filled: AtomicU64::new(0),
            filled_before: AtomicU64::new(0),
            making: Mutex::new(()),
            next: AtomicU64::new(next),
            full: AtomicBool::new(false),
            busy: AtomicBool::new(false),
            written: AtomicU64::new(0),
            left: AtomicU64::new(0),
            over_zeros: AtomicBool::new(true),
            zeroing: Mutex::default(),
            awaited: AtomicBool::new(false),
            over: AtomicBool::new(false),
        })
    }

    /// Makes files until the stock is complete. `duty` is how much of the time may be spent writing, in percent; below 100 they are made no
    /// faster than they are needed, until [`Stock::end`].
    pub fn fill(&self, duty: u32) -> Result<(), WriteError> {
        while self.ready.lock().len() < self.target {
            match self.make(duty) {
                Err(WriteError::Fatal(error)) if error.kind() == io::ErrorKind::Interrupted => break,
                made => made?,
            }
        }
        Ok(())
    }

    /// Makes a file, if there is none: for whoever is not waited for yet.
    pub fn make_first(&self) -> Result<(), WriteError> {
        if self.ready.lock().is_empty() { self.make(100) } else { Ok(()) }
    }

    /// A file of the stock; made at once if there is none.
    pub fn take(&self) -> Result<String, WriteError> {
        loop {
            if let Some(name) = self.ready.lock().pop_front() {
                self.taken.notify_all();
                self.over_zeros.store(true, Ordering::Relaxed);
                return Ok(name);
            }
            match self.make_named(Making::Room) {
                Err(WriteError::Fatal(error)) if error.kind() == io::ErrorKind::Unsupported => {
                    self.make(100)?
                }
                Ok(name) => {
                    // Nobody makes the next one ahead, and the last one that fits is to be known before it is used up.
                    let fits = self.reserve.leaves_room_for(self.file_bytes).map_err(WriteError::Fatal)?;
                    self.full.store(!fits, Ordering::Release);
                    self.over_zeros.store(false, Ordering::Relaxed);
                    return Ok(name);
                }
                Err(error) => {
                    // No round is written until there is room: whoever waits for small ones is not to wait for ever.
                    self.busy.store(false, Ordering::Relaxed);
                    return Err(error);
                }
            }
        }
    }

    /// A file for a volume that lets others go while the disk is full: of the room that is set aside, if that has `spare` bytes more. By its name
    /// the next process knows that it is not for everybody, and removes it.
    pub fn lend(&self, spare: u64) -> Result<String, WriteError> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let part = format!("{READY}{id:010}{PART}");
        let make = || {
            let file = self.disk.create(&part)?;
            match file.allocate(self.file_bytes) {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    file.write_at(AlignedBuf::zeroed(self.file_bytes as usize).bytes(), 0)?;
                }
                allocated => allocated?,
            }
            file.sync_data()
        };
        match self.reserve.lend(self.file_bytes, spare, make) {
            Ok(()) => Ok(part),
            Err(error) => {
                let _ = self.disk.remove(&part);
                Err(if is_full(&error) { WriteError::NoSpace } else { WriteError::Fatal(error) })
            }
        }
    }

    /// How long a file is.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// The file that was written to takes no more.
    pub fn file_filled(&self) {
        self.filled.fetch_add(1, Ordering::Relaxed);
    }

    /// How many files were filled since the start.
    pub fn filled(&self) -> u64 {
        self.filled.load(Ordering::Relaxed)
    }

    /// Files were released: as many as were filled since the last time are soon needed, but for those that are made ahead anyway.
    pub fn files_released(&self) {
        let filled = self.filled();
        let since = filled - self.filled_before.swap(filled, Ordering::Relaxed);
        self.used_wanted.store((since as usize).saturating_sub(self.target), Ordering::Relaxed);
    }

    /// Takes a volume file that was released, if it is soon needed and `is_unread`; else its room is free.
    pub fn give_back(&self, number: u64, is_unread: bool) -> io::Result<()> {
        let name = file_name(number);
        let is_kept = is_unread && self.is_wanted(&name)?;
        let done = if is_kept { self.reuse(&name) } else { self.disk.remove(&name) };
        match done {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            done => done,
        }
    }

    fn is_wanted(&self, name: &str) -> io::Result<bool> {
        let used = self.ready.lock().iter().filter(|name| has_leftovers(name)).count();
        if used >= self.used_wanted.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let room = USED_PART * (used as u64 + 1) * self.file_bytes;
        let len = self.disk.open(name).and_then(|file| file.len());
        Ok(len.is_ok_and(|len| len == self.file_bytes) && self.reserve.leaves_room_for(room)?)
    }

    fn reuse(&self, name: &str) -> io::Result<()> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let stocked = format!("{READY}{id:010}{USED}");
        self.disk.rename(name, &stocked)?;
        // Or after a crash it might have its old name and that of the file that it has become.
        self.disk.sync_dir()?;
        self.ready.lock().push_front(stocked);
        self.reused.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Removes those in which events may be left: they are not needed so soon.
    pub fn forget_used(&self) -> Result<(), WriteError> {
        self.used_wanted.store(0, Ordering::Relaxed);
        let mut ready = self.ready.lock();
        let (used, others): (VecDeque<String>, _) = ready.drain(..).partition(|name| has_leftovers(name));
        *ready = others;
        drop(ready);
        used.iter().try_for_each(|name| self.disk.remove(name)).map_err(WriteError::Fatal)
    }

    /// How many files were released and used again.
    pub fn reused(&self) -> u64 {
        self.reused.load(Ordering::Relaxed)
    }

    /// How many bytes of rounds were written since the start.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// A round of so many bytes was written to a file that still took `left`.
    pub fn wrote_round(&self, bytes: u64, took: Duration, left: u64) {
        let is_large = bytes >= LARGE_ROUND;
        if is_large {
            self.zeroing.lock().wrote_round(self.over_zeros.load(Ordering::Relaxed), bytes, took);
        }
        self.busy.store(is_large, Ordering::Relaxed);
        self.written.fetch_add(bytes, Ordering::Relaxed);
        self.left.store(left.saturating_sub(bytes), Ordering::Relaxed);
    }

    /// Puts back a file that was taken and not used. One that was lent is not for everybody: its room is free.
    pub fn put_back(&self, name: String) {
        if name.ends_with(PART) {
            // Or the next start removes it.
            let _ = self.disk.remove(&name);
        } else {
            self.ready.lock().push_front(name);
        }
    }

    /// Waits until a file is missing, at most for `timeout`. Whether one is.
    pub fn wait_until_short(&self, timeout: Duration) -> bool {
        let mut ready = self.ready.lock();
        if ready.len() >= self.target {
            self.taken.wait_for(&mut ready, timeout);
        }
        ready.len() < self.target
    }

    /// The room that is set aside beside the files.
    pub fn reserve(&self) -> &Reserve {
        &self.reserve
    }

    /// Ends what is made ahead: a file half made is the next process's to remove.
    pub fn end(&self) {
        self.over.store(true, Ordering::Relaxed);
        self.busy.store(false, Ordering::Relaxed);
        self.taken.notify_all();
    }

    /// How much has to become free on the disk until the volume may take so many bytes more.
    pub fn missing_room(&self, bytes: u64) -> io::Result<u64> {
        let ready = self.ready.lock().len() as u64 * self.file_bytes;
        let missing = self.reserve.missing_room(bytes.saturating_sub(ready))?;
        // A quota is in no figure of the disk.
        Ok(if self.is_exhausted() { missing.max(bytes) } else { missing })
    }

    /// Whether the disk had no room for the next file when that was last tried, and none is left.
    pub fn is_exhausted(&self) -> bool {
        self.full.load(Ordering::Acquire) && self.ready.lock().is_empty()
    }

    fn make(&self, duty: u32) -> Result<(), WriteError> {
        if duty == 100 {
            // And perhaps for one that waits for rounds to be small.
            self.busy.store(false, Ordering::Relaxed);
            self.awaited.store(true, Ordering::Relaxed);
        }
        let _one = self.making.lock();
        if duty == 100 {
            self.awaited.store(false, Ordering::Relaxed);
        }
        if self.ready.lock().len() >= self.target.max(1) {
            return Ok(()); // another made it while this one waited
        }
        let name = self.make_named(Making::Zeros(duty))?;
        self.ready.lock().push_back(name);
        Ok(())
    }

    fn make_named(&self, making: Making) -> Result<String, WriteError> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let name = format!("{READY}{id:010}");
        let part = format!("{name}{PART}");
        let made = self.write_whole(&part, making).and_then(|()| self.disk.rename(&part, &name));
        match made {
            Ok(()) => {
                self.full.store(false, Ordering::Release);
                Ok(name)
            }
            Err(error) => {
                let full = is_full(&error);
                if full && self.disk.available().is_ok_and(|left| left >= self.file_bytes) {
                    self.reserve.was_misled();
                }
                // What was written so far must not hold on to the little room that there is.
                let _ = self.disk.remove(&part);
                self.full.store(full, Ordering::Release);
                // Where the process may open no more files for now, that passes too.
                let passes = full || is_out_of_files(&error);
                Err(if passes { WriteError::NoSpace } else { WriteError::Fatal(error) })
            }
        }
    }

    fn write_whole(&self, name: &str, making: Making) -> io::Result<()> {
        if !self.reserve.leaves_room_for(self.file_bytes)? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        // Nobody waits for the pace of a file that is made ahead.
        self.full.store(false, Ordering::Release);
        let file = self.disk.create(name)?;
        match making {
            Making::Zeros(duty) => self.write_zeros(name, duty),
            Making::Room => {
                file.allocate(self.file_bytes)?;
                file.sync_data()
            }
        }
    }

    fn write_zeros(&self, name: &str, duty: u32) -> io::Result<()> {
        // Nobody reads zeros.
        let file = self.disk.open_uncached(name)?;
        let chunk = if duty < 100 { CHUNK } else { SYNCED }.min(self.file_bytes);
        let zeros = AlignedBuf::zeroed(chunk as usize);
        let mut filling = FillRate::default();
        let (mut at, mut seen, mut since) = (0, self.written.load(Ordering::Relaxed), Instant::now());
        while at < self.file_bytes {
            let begun = Instant::now();
            let len = chunk.min(self.file_bytes - at);
            file.write_at(&zeros.bytes()[..len as usize], at)?;
            at += len;
            if at.is_multiple_of(SYNCED) || at == self.file_bytes {
                file.sync_data()?;
            }
            let took = begun.elapsed();
            self.zeroing.lock().wrote_zeros(len, took);
            if duty >= 100 || at == self.file_bytes || self.awaited.load(Ordering::Relaxed) {
                continue;
            }
            let left = self.left.load(Ordering::Relaxed) + self.ready.lock().len() as u64 * self.file_bytes;
            let left = left.saturating_sub(self.file_bytes / SPARE);
            thread::sleep(filling.pause(len, took, self.file_bytes - at, left, duty));
            let written = self.written.load(Ordering::Relaxed);
            filling.wrote(written - seen, since.elapsed());
            (seen, since) = (written, Instant::now());
            self.wait_until_worth_it(self.file_bytes - at)?;
            if self.over.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
        }
        Ok(())
    }

    /// While rounds are large and zeros do not pay, waits; whether there still is room for so many bytes is then seen anew.
    fn wait_until_worth_it(&self, missing: u64) -> io::Result<()> {
        let is_worth_it = || !self.busy.load(Ordering::Relaxed) || self.zeroing.lock().pays();
        if is_worth_it() {
            return Ok(());
        }
        while !is_worth_it() {
            thread::sleep(LOOK_EVERY);
        }
        // Others took files meanwhile.
        if self.reserve.leaves_room_for(missing)? { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
    }
}

/// Whether a file of the stock was released, so that events may be left in it.
pub(super) fn has_leftovers(name: &str) -> bool {
    name.ends_with(USED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimDisk;

    const FILE: u64 = 4 << 20;

    #[test]
    fn a_full_disk_is_seen_ahead_though_rounds_are_large() {
        let disk = SimDisk::new(1);
        let stock = Arc::new(Stock::open(Arc::new(disk.clone()), FILE, 0, 1).unwrap());
        stock.wrote_round(LARGE_ROUND, Duration::ZERO, FILE);
        let ahead = std::thread::spawn({
            let stock = stock.clone();
            move || stock.fill(50)
        });
        while disk.used() < CHUNK {
            std::thread::sleep(LOOK_EVERY);
        }
        disk.set_capacity(CHUNK + 2 * FILE);
        stock.take().unwrap();
        assert!(!stock.is_exhausted(), "one more fits");
        stock.take().unwrap();
        assert!(stock.is_exhausted(), "the last one that fits is in use");
        // Then nothing is written that would say that rounds are small; what is half made goes all the same.
        assert!(matches!(stock.take(), Err(WriteError::NoSpace)));
        assert!(matches!(ahead.join().unwrap(), Err(WriteError::NoSpace)));
        assert_eq!(disk.used(), 2 * FILE);
    }

    #[test]
    fn a_disk_that_has_room_again_is_not_called_full_until_a_file_is_ready() {
        let disk = SimDisk::new(1);
        let stock = Arc::new(Stock::open(Arc::new(disk.clone()), 16 * FILE, 0, 1).unwrap());
        disk.set_capacity(FILE);
        assert!(matches!(stock.fill(50), Err(WriteError::NoSpace)));
        assert!(stock.is_exhausted());
        disk.set_capacity(u64::MAX);
        let ahead = thread::spawn({
            let stock = Arc::clone(&stock);
            move || stock.fill(50)
        });
        while disk.used() == 0 {
            thread::sleep(LOOK_EVERY);
        }
        assert!(!stock.is_exhausted() && stock.ready.lock().is_empty());
        stock.end();
        ahead.join().unwrap().unwrap();
    }

    #[test]
    fn who_waits_for_a_file_and_who_ends_does_not_wait_for_its_pace() {
        let disk = SimDisk::new(1);
        let stock = Arc::new(Stock::open(Arc::new(disk.clone()), 16 * FILE, 0, 1).unwrap());
        let ahead = |stock: &Arc<Stock>| {
            let (stock, used) = (Arc::clone(stock), disk.used());
            let ahead = thread::spawn(move || stock.fill(50));
            while disk.used() == used {
                thread::sleep(LOOK_EVERY);
            }
            ahead
        };
        let begun = Instant::now();
        let one = ahead(&stock);
        stock.make_first().unwrap();
        one.join().unwrap().unwrap();
        stock.take().unwrap();
        let next = ahead(&stock);
        stock.end();
        next.join().unwrap().unwrap();
        // At its own pace each takes eight seconds.
        assert!(begun.elapsed() < Duration::from_secs(6), "{:?}", begun.elapsed());
        assert_eq!(disk.used(), 16 * FILE, "what is half made is gone");
    }
}
