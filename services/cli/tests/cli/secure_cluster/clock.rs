//! A fake wall clock for tests of usage and billing, so that no day or month ends during a test. Requires libfaketime.

use std::process::Command;
use std::sync::LazyLock;

use tempfile::TempDir;

use super::TestUser;

/// The clock starts at 2026-06-15T12:00:00Z (seconds since 1970).
const START_UNIX_SECS: i64 = 1_781_524_800;
/// A file with this name in a user's home directory puts their commands on the fake clock.
const FAKE_CLOCK_MARKER_FILE: &str = "fake-clock";

/// Number of seconds that the fake clock is ahead of the machine's clock. Negative if it is behind.
static CLOCK_OFFSET_SECS: LazyLock<i64> =
    LazyLock::new(|| START_UNIX_SECS - (read_shifted_time_ms(0) / 1000).cast_signed());

/// A user whose commands, including `meridian dev`, run on the fake clock.
pub(super) fn user_on_fake_clock() -> TestUser {
    let home = TempDir::new().unwrap();
    std::fs::write(home.path().join(FAKE_CLOCK_MARKER_FILE), "").unwrap();
    TestUser(home)
}

/// Makes `command` run with the fake clock, if `user` was created by [`user_on_fake_clock`].
pub(super) fn apply_fake_clock(user: &TestUser, command: &mut Command) {
    if user.0.path().join(FAKE_CLOCK_MARKER_FILE).exists() {
        shift_clock(command, *CLOCK_OFFSET_SECS);
    }
}

/// The fake time, in milliseconds since 1970.
pub(super) fn now_ms() -> u64 {
    read_shifted_time_ms(*CLOCK_OFFSET_SECS)
}

fn shift_clock(command: &mut Command, seconds: i64) -> &mut Command {
    // `$LIB` in the path below is expanded by the dynamic linker to the platform's library directory.
    command
        .env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1")
        .env("FAKETIME", format!("{seconds:+}"))
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
}

/// Asks a child process for the time, because the test itself may run under libfaketime with another offset.
fn read_shifted_time_ms(offset_secs: i64) -> u64 {
    let output = shift_clock(&mut Command::new("date"), offset_secs).arg("+%s%3N").output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.is_empty(), "cannot load libfaketime; run infra/setup.sh: {error}");
    String::from_utf8_lossy(&output.stdout).trim().parse().unwrap()
}
