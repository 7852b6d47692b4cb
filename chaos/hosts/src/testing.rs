//! Runs an ordinary test on one simulated host, where waiting takes no time and the machine's load has no effect.

use std::time::Duration;
use std::{env, fs};

use crate::control::{Exit, Host, Program};
use crate::{Error, Simulation};

const INSIDE_VARIABLE: &str = "MERIDIAN_SIMULATED_TEST";
const SEED_VARIABLE: &str = "MERIDIAN_TEST_SEED";

/// Makes this test run in the simulation. It must be the test's first statement.
///
/// The test cannot start processes, use blocking sockets or open files by relative paths. On a machine that does not
/// support the simulation, it runs in real time.
#[macro_export]
macro_rules! simulate {
    () => {
        if $crate::testing::has_passed_in_simulation() {
            return;
        }
    };
}

/// Whether this process is a simulated test. Its temporary directory is then private, and is deleted after it exits.
pub fn is_simulated() -> bool {
    env::var_os(INSIDE_VARIABLE).is_some()
}

/// Runs the calling test in a simulated process, and panics if it fails there. Returns `false` within that process.
pub fn has_passed_in_simulation() -> bool {
    if is_simulated() {
        return false;
    }
    let thread = std::thread::current();
    let name = thread.name().expect("the test harness names the thread after its test");
    match run_test(name) {
        Ok(()) => true,
        Err(Error::UnsupportedMachine) => false,
        Err(error) => panic!("{error}"),
    }
}

fn run_test(name: &str) -> Result<(), Error> {
    let seed =
        env::var(SEED_VARIABLE).map_or(0, |seed| seed.parse().expect("MERIDIAN_TEST_SEED is a number"));
    let directory = crate::create_run_directory()?;
    let summary = crate::run(&Simulation {
        seed,
        directory: directory.path().into(),
        driver: Program {
            host: Host::LOCALHOST,
            path: "/proc/self/exe".into(),
            args: ["--exact", name, "--include-ignored", "--no-capture"].map(String::from).into(),
            stdout: "output".into(),
            stderr: "output".into(),
        },
        environment: vec![format!("{INSIDE_VARIABLE}=1"), "TMPDIR=/proc/self/cwd".into()],
        resolution: Duration::from_millis(10),
        max_simulated_time: Duration::from_secs(600),
        intercepts_reads: false,
        trace_file: None,
    });
    let output = fs::read_to_string(directory.path().join("output")).unwrap_or_default();
    print!("{output}");
    assert_eq!(summary?.driver_exit, Exit::Code(0), "{name} failed with {SEED_VARIABLE}={seed}");
    assert!(output.contains(" 1 passed;"), "there is no test named {name}");
    Ok(())
}
