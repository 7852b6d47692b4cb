//! A replacement for the vDSO, the library through which a process reads the clock without a system call.
//!
//! The replacement has `clock_gettime` and `gettimeofday`; libc makes system calls for the other functions. It takes the
//! monotonic time from the GS base register, which programs do not use and the supervisor sets whenever a thread resumes.
//!
//! The register's lowest byte counts the reads of the monotonic clock, and the thread yields when the count overflows.
//! A task that busy-waits for another thread would otherwise never be preempted. Tokio reads that clock between tasks.

use std::time::Duration;

const PROGRAM_HEADERS: u64 = 0x40;
const DYNAMIC_SECTION: u64 = 0xc0;
const HASH_TABLE: u64 = 0x100;
const SYMBOLS: u64 = 0x120;
const STRINGS: u64 = 0x170;
const CLOCK_GETTIME: u64 = 0x1a0;
const GETTIMEOFDAY: u64 = 0x1f0;
const IMAGE_BYTES: usize = 0x230;

pub fn gs_base(now: Duration) -> u64 {
    (now.as_nanos() as u64).next_multiple_of(256)
}

/// Returns an ELF image whose wall clock is `boot_time` plus the monotonic time.
pub fn image(boot_time: Duration) -> [u8; IMAGE_BYTES] {
    let words = |words: &[u64]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>();
    let segment = |kind: u64, start, bytes| words(&[kind | 4 << 32, start, start, start, bytes, bytes, 8]);
    let boot_time = (boot_time.as_nanos() as u64).to_le_bytes();
    let clock_gettime: [&[u8]; 15] = [
        b"\xf3\x48\x0f\xae\xc8",           // rdgsbase rax
        b"\x85\xff\x74\x1b",               // if the clock is neither CLOCK_REALTIME
        b"\x83\xff\x05\x74\x16",           // nor CLOCK_REALTIME_COARSE:
        b"\xfe\xc0\xf3\x48\x0f\xae\xd8",   //     inc al; wrgsbase rax
        b"\x75\x09",                       //     if al is 0:
        b"\xb8\x18\0\0\0\x0f\x05\xeb\xe0", //         sched_yield, and start again
        b"\x30\xc0",                       //     xor al, al
        b"\xeb\x0f",                       // else:
        b"\x30\xc0\x48\xb9",               //     xor al, al; mov rcx, boot_time
        &boot_time,
        b"\x48\x01\xc8",                 //     add rax, rcx
        b"\x31\xd2\xb9\x00\xca\x9a\x3b", // xor edx, edx; mov ecx, 1000000000
        b"\x48\xf7\xf1",                 // div rcx
        b"\x48\x89\x06\x48\x89\x56\x08", // mov [rsi], rax; mov [rsi + 8], rdx
        b"\x31\xc0\xc3",                 // return 0
    ];
    let gettimeofday: [&[u8]; 7] = [
        b"\xf3\x48\x0f\xae\xc8\x30\xc0\x48\xb9", // rdgsbase rax; xor al, al; mov rcx, boot_time
        &boot_time,
        b"\x48\x01\xc8",                             // add rax, rcx
        b"\x31\xd2\xb9\xe8\x03\x00\x00\x48\xf7\xf1", // divide by 1000
        b"\x31\xd2\xb9\x40\x42\x0f\x00\x48\xf7\xf1", // divide by 1000000
        b"\x48\x89\x07\x48\x89\x57\x08",             // mov [rdi], rax; mov [rdi + 8], rdx
        b"\x31\xc0\xc3",                             // return 0
    ];
    let global_function =
        |name_offset: u64, address| words(&[name_offset | 0x12 << 32 | 1 << 48, address, 0]);
    let parts = [
        // A 64-bit shared library for x86-64, with two program headers of 56 bytes.
        (0, b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x03\0\x3e\0\x01".to_vec()),
        (0x20, words(&[PROGRAM_HEADERS, 0, 64 << 32 | 56 << 48, 2])),
        // PT_LOAD and PT_DYNAMIC, both read-only.
        (PROGRAM_HEADERS, [segment(1, 0, IMAGE_BYTES as u64), segment(2, DYNAMIC_SECTION, 64)].concat()),
        // DT_HASH, DT_STRTAB and DT_SYMTAB.
        (DYNAMIC_SECTION, words(&[4, HASH_TABLE, 5, STRINGS, 6, SYMBOLS])),
        // One bucket, whose chain holds the two symbols after the null symbol.
        (HASH_TABLE, [1_u32, 3, 1, 0, 2, 0].map(u32::to_le_bytes).concat()),
        (
            SYMBOLS,
            [words(&[0; 3]), global_function(1, CLOCK_GETTIME), global_function(22, GETTIMEOFDAY)].concat(),
        ),
        (STRINGS, b"\0__vdso_clock_gettime\0__vdso_gettimeofday".to_vec()),
        (CLOCK_GETTIME, clock_gettime.concat()),
        (GETTIMEOFDAY, gettimeofday.concat()),
    ];
    let mut image = [0; IMAGE_BYTES];
    for (start, bytes) in parts {
        image[start as usize..][..bytes.len()].copy_from_slice(&bytes);
    }
    image
}
