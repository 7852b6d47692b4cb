//! Reserves disk space so that index flushes and Raft logs can continue when the disk is full.
//!
//! Any process can take free space, so most of the reserve is held in empty files ("pieces"). They are deleted one at a
//! time when the disk is full, and recreated when space returns. A piece is released only after the process filling the
//! disk has hit the limit; otherwise it would take that space too.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::aligned::BLOCK;
use crate::disk::{Disk, is_full};

const NAME: &str = "reserve-";
/// Temporary file used to test an allocation, because free-space figures ignore quotas.
const PROBE: &str = "reserve-probe";
/// The reserve is split into this many parts. All but `FREE_PARTS` of them are files.
const PARTS: u64 = 8;
const FREE: u64 = 2;
/// The disk counts as full when less than 1/8 of a piece is free.
const NOTHING: u64 = 8;
/// Interval between free-space checks while the disk has many times the reserve available.
const SELDOM: Duration = Duration::from_secs(1);
const OFTEN: Duration = Duration::from_millis(50);
const MUCH: u64 = 8;
/// Space needed before the volume opens: the boot counter, and the databases' startup writes.
const TO_START: u64 = 32 << 20;

/// Disk space held back for writes that must succeed on a full disk.
pub struct Reserve {
    disk: Arc<dyn Disk>,
    bytes: u64,
    piece: u64,
    /// Number of existing pieces, which are numbered from zero.
    held: AtomicU64,
    /// Held while adding or removing pieces, and while using the space of a released piece.
    changing: Mutex<()>,
    /// The file system does not support preallocation.
    is_unsupported: AtomicBool,
    /// The disk rejected a write despite reporting enough free space.
    is_misled: AtomicBool,
    over: Mutex<bool>,
    wake: Condvar,
}

/// The result of one check of the reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Make,
    GiveUp,
    Nothing,
}

impl Reserve {
    /// Adopts existing pieces and creates missing ones if there is space. If `max_piece_bytes` caps the piece size, as
    /// with small volume files, the difference is left as free space.
    pub fn open(disk: Arc<dyn Disk>, bytes: u64, most: u64) -> io::Result<Self> {
        let piece = (bytes / PARTS).min(most) / BLOCK as u64 * BLOCK as u64;
        let names = pieces(&*disk)?;
        let is_whole = |number: &u64| {
            let name = piece_name(*number);
            piece > 0
                && names.contains(&name)
                && disk.open(&name).and_then(|file| file.len()).is_ok_and(|len| len == piece)
        };
        let held = (0..PARTS - FREE).take_while(is_whole).count() as u64;
        for name in names.iter().filter(|name| !(0..held).any(|number| piece_name(number) == **name)) {
            disk.remove(name)?;
        }
        let reserve = Self {
            disk,
            bytes,
            piece,
            held: AtomicU64::new(held),
            changing: Mutex::default(),
            is_unsupported: AtomicBool::new(false),
            is_misled: AtomicBool::new(false),
            over: Mutex::default(),
            wake: Condvar::new(),
        };
        reserve.restore()?;
        Ok(reserve)
    }

    /// Returns whether the volume can take `bytes` more while the reserve stays complete.
    pub fn leaves_room_for(&self, bytes: u64) -> io::Result<bool> {
        self.restore()?;
        let held = self.held.load(Ordering::Acquire);
        let is_whole = held == self.all() || self.is_unsupported.load(Ordering::Relaxed);
        Ok(is_whole && self.disk.available()? >= bytes.saturating_add(self.bytes - held * self.piece))
    }

    /// Returns how many bytes must be freed before the volume can take `bytes` with a complete reserve.
    pub fn missing_room(&self, bytes: u64) -> io::Result<u64> {
        let held = self.held.load(Ordering::Acquire) * self.piece;
        Ok(bytes.saturating_add(self.bytes - held).saturating_sub(self.disk.available()?))
    }

    /// Records that a quota applies: a write failed despite reported free space.
    pub fn was_misled(&self) {
        self.is_misled.store(true, Ordering::Relaxed);
    }

    /// Runs `write`, first releasing a piece if the disk is full. No piece is recreated while it runs.
    pub fn with_room<T>(&self, write: impl FnOnce() -> T) -> T {
        let _changing = self.changing.lock();
        if self.held.load(Ordering::Relaxed) > 0 && !self.gives(self.piece) {
            self.give_up();
        }
        write()
    }

    /// Releases enough pieces to fit `bytes`, for a write that will free more. Fails without releasing any if `spare`
    /// bytes would not remain.
    pub fn lend<T>(&self, bytes: u64, spare: u64, write: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let _changing = self.changing.lock();
        let most = self.disk.available()?.saturating_add(self.held.load(Ordering::Relaxed) * self.piece);
        if most < bytes.saturating_add(spare) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        while self.held.load(Ordering::Relaxed) > 0 && !self.gives(bytes) {
            self.give_up();
        }
        write()
    }

    /// Releases and recreates pieces as needed until [`Reserve::stop`] is called.
    pub fn keep(&self) {
        if self.piece == 0 {
            return;
        }
        let mut was_nothing = false;
        loop {
            let next_look = self.next_look();
            let mut over = self.over.lock();
            if !*over {
                self.wake.wait_for(&mut over, next_look);
            }
            if *over {
                return;
            }
            drop(over);
            let Ok(available) = self.disk.available() else { continue };
            match self.step(available, was_nothing) {
                Step::GiveUp => {
                    let _changing = self.changing.lock();
                    self.give_up();
                }
                // Ignore errors: the volume writer hits the same disk fault and ends the process.
                Step::Make => _ = self.restore(),
                Step::Nothing => {}
            }
            was_nothing = self.is_nothing(available);
        }
    }

    /// Stops [`Reserve::maintain`].
    pub fn end(&self) {
        *self.over.lock() = true;
        self.wake.notify_all();
    }

    fn all(&self) -> u64 {
        if self.piece > 0 { PARTS - FREE } else { 0 }
    }

    fn is_nothing(&self, available: u64) -> bool {
        available < self.piece / NOTHING
    }

    /// Decides the next action. If the disk was also full at the last check, the process that filled it has hit the
    /// limit by now.
    fn step(&self, available: u64, was_nothing: bool) -> Step {
        let held = self.held.load(Ordering::Acquire);
        if held > 0 && was_nothing && self.is_nothing(available) {
            Step::GiveUp
        } else if held < self.all() && available >= (FREE + 1) * self.piece {
            Step::Make
        } else {
            Step::Nothing
        }
    }

    fn next_look(&self) -> Duration {
        let is_much = self.disk.available().is_ok_and(|available| available / MUCH >= self.bytes);
        if is_much { SELDOM } else { OFTEN }
    }

    /// Recreates missing pieces as far as space allows, leaving the free parts free.
    fn restore(&self) -> io::Result<()> {
        // Another thread is using the space of a released piece.
        let Some(_changing) = self.changing.try_lock() else { return Ok(()) };
        while self.step(self.disk.available()?, false) == Step::Make
            && !self.is_unsupported.load(Ordering::Relaxed)
            && self.gives((FREE + 1) * self.piece)
        {
            let held = self.held.load(Ordering::Relaxed);
            match self.allocate(&piece_name(held), self.piece) {
                Ok(()) => self.held.store(held + 1, Ordering::Release),
                Err(error) if is_full(&error) => break,
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    self.is_unsupported.store(true, Ordering::Relaxed);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns whether `bytes` are available, testing with a real allocation if a quota applies.
    fn gives(&self, bytes: u64) -> bool {
        self.disk.available().is_ok_and(|available| available >= bytes)
            && (!self.is_misled.load(Ordering::Relaxed)
                || self.allocate(PROBE, bytes).and_then(|()| self.disk.remove(PROBE)).is_ok())
    }

    /// Creates a preallocated file, and removes it on failure.
    fn allocate(&self, name: &str, bytes: u64) -> io::Result<()> {
        let made = self.disk.create(name).and_then(|file| file.allocate(bytes));
        made.inspect_err(|_| _ = self.disk.remove(name))
    }

    fn give_up(&self) {
        let Some(last) = self.held.load(Ordering::Relaxed).checked_sub(1) else { return };
        match self.disk.remove(&piece_name(last)) {
            Ok(()) => {
                self.held.store(last, Ordering::Release);
                tracing::warn!(
                    given_up = self.piece,
                    left = last * self.piece,
                    "the disk is full, so the node released part of its reserved space; free some space soon"
                );
            }
            Err(error) => {
                tracing::warn!(%error, "the disk is full, and the node failed to release its reserved space")
            }
        }
    }
}

/// Deletes pieces until the disk has enough free space for startup.
pub(crate) fn make_room_to_start(disk: &dyn Disk) -> io::Result<()> {
    let mut pieces = pieces(disk)?;
    while disk.available()? < TO_START
        && let Some(last) = pieces.pop()
    {
        disk.remove(&last)?;
    }
    Ok(())
}

fn piece_name(number: u64) -> String {
    format!("{NAME}{number}")
}

/// Returns the names of the piece files, sorted.
fn pieces(disk: &dyn Disk) -> io::Result<Vec<String>> {
    let mut names = disk.list()?;
    names.retain(|name| name.starts_with(NAME));
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimDisk;

    const PIECE: u64 = 4 * BLOCK as u64;
    const BYTES: u64 = PARTS * PIECE;

    fn open(disk: &SimDisk) -> Reserve {
        Reserve::open(Arc::new(disk.clone()), BYTES, BYTES).unwrap()
    }

    #[test]
    fn others_find_the_disk_full_and_the_index_does_not() {
        let disk = SimDisk::new(1);
        disk.set_capacity(2 * BYTES);
        let reserve = open(&disk);
        assert_eq!(disk.used(), (PARTS - FREE) * PIECE);
        assert!(reserve.leaves_room_for(BYTES).unwrap());
        assert!(!reserve.leaves_room_for(BYTES + 1).unwrap());
        assert_eq!([0, BYTES, BYTES + 1].map(|bytes| reserve.missing_room(bytes).unwrap()), [0, 0, 1]);
        // Another process fills the disk.
        let other = disk.create("other").unwrap();
        let left = disk.available().unwrap();
        other.write_at(&vec![1; left as usize], 0).unwrap();
        assert!(is_full(&other.write_at(&[1], left).unwrap_err()));
        assert!(!reserve.leaves_room_for(0).unwrap());
        for piece in 1..=PARTS - FREE {
            reserve.with_room(|| {
                assert_eq!(disk.available().unwrap(), PIECE);
                // The piece is not recreated while its space is in use.
                assert!(!reserve.leaves_room_for(0).unwrap());
                let table = disk.create(&format!("table-{piece}")).unwrap();
                table.write_at(&vec![2; PIECE as usize], 0).unwrap();
            });
        }
        assert_eq!(disk.available().unwrap(), 0);
        assert_eq!(reserve.missing_room(1).unwrap(), BYTES + 1);
        reserve.with_room(|| {});
        disk.remove("other").unwrap();
        assert!(reserve.leaves_room_for(0).unwrap(), "made again");
        assert_eq!(open(&disk).held.load(Ordering::Relaxed), PARTS - FREE, "and found by the next process");
    }

    #[test]
    fn a_piece_is_given_up_only_after_whoever_filled_the_disk_has_met_its_end() {
        let disk = SimDisk::new(1);
        let reserve = open(&disk);
        let nothing = PIECE / NOTHING - 1;
        assert_eq!(reserve.step(nothing, false), Step::Nothing);
        assert_eq!(reserve.step(nothing, true), Step::GiveUp);
        assert_eq!(reserve.step(PIECE, true), Step::Nothing);
        reserve.give_up();
        // Recreating a piece needs more space than releasing it freed.
        assert_eq!(reserve.step(nothing + PIECE, false), Step::Nothing);
        assert_eq!(reserve.step((FREE + 1) * PIECE, false), Step::Make);
        reserve.held.store(0, Ordering::Relaxed);
        assert_eq!(reserve.step(0, true), Step::Nothing, "nothing is left to be given up");
    }

    #[test]
    fn a_start_on_a_full_disk_has_room() {
        let disk = SimDisk::new(1);
        drop(open(&disk));
        disk.set_capacity(disk.used() + TO_START);
        make_room_to_start(&disk).unwrap();
        assert_eq!(disk.used(), (PARTS - FREE) * PIECE, "there is room");
        disk.set_capacity(disk.used() + TO_START - 2 * PIECE);
        make_room_to_start(&disk).unwrap();
        assert_eq!(disk.available().unwrap(), TO_START);
        assert_eq!(open(&disk).held.load(Ordering::Relaxed), PARTS - FREE, "then it is made again");
    }

    /// Free-space figures do not reflect quotas.
    #[test]
    fn where_the_disk_says_more_than_it_gives_it_is_tried() {
        let disk = SimDisk::new(1);
        let reserve = open(&disk);
        disk.set_quota(disk.used());
        reserve.with_room(|| {});
        assert_eq!(reserve.held.load(Ordering::Relaxed), PARTS - FREE, "nobody knows yet");
        assert!(is_full(&reserve.allocate("volume", BYTES).unwrap_err()));
        reserve.was_misled();
        reserve.with_room(|| {});
        assert_eq!(reserve.held.load(Ordering::Relaxed), PARTS - FREE - 1);
        assert!(!reserve.leaves_room_for(0).unwrap(), "nor is it taken back");
        disk.set_quota(u64::MAX);
        assert!(reserve.leaves_room_for(0).unwrap());
    }
}
