//! Confirmation prompts for operations that cannot be undone.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _, Seek as _, stderr, stdin};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _};

use nix::fcntl::{SpliceFFlags, tee};
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{MsgFlags, recv};

use crate::exit::CommandFailure;
use crate::human;

/// How long to wait for a piped answer on stdin. It is short because a script that pipes in an answer has it ready
/// immediately.
const PIPED_INPUT_TIMEOUT_MS: u16 = 500;

/// If this environment variable is not empty, a script must pass `--yes` wherever a user would be prompted.
const REQUIRE_YES_ENV_VAR: &str = "MERIDIAN_REQUIRE_YES";

/// Returns whether a user is at the terminal. Scripts are not prompted.
pub fn is_interactive() -> bool {
    stdin().is_terminal() && stderr().is_terminal()
}

/// Prompts the user, and fails unless the answer is yes.
pub fn confirm(question: &str) -> Result<(), CommandFailure> {
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    let read_result = stdin().read_line(&mut answer);
    if !answer.ends_with('\n') {
        // Ctrl-D leaves the cursor after the question.
        eprintln!();
    }
    match read_result {
        Ok(_) if is_yes(&answer) => Ok(()),
        _ => Err(CommandFailure::bad_input(
            "cancelled because you did not answer \"yes\"; nothing was changed",
        )),
    }
}

/// Unless `assume_yes` is set, prompts a user at the terminal, or checks that a script may proceed.
pub fn confirm_unless_assume_yes(assume_yes: bool, question: &str) -> Result<(), CommandFailure> {
    match assume_yes {
        true => Ok(()),
        false if is_interactive() => confirm(&human::escape_control_chars(question)),
        false => confirm_script(),
    }
}

/// Fails if the environment requires `--yes`. Call this in place of a prompt, if that option is absent.
pub fn abort_if_yes_is_required() -> Result<(), CommandFailure> {
    if std::env::var_os(REQUIRE_YES_ENV_VAR).is_none_or(|value| value.is_empty()) {
        return Ok(());
    }
    Err(CommandFailure::bad_input(format!(
        "this change needs confirmation, because {REQUIRE_YES_ENV_VAR} is set; nothing was changed. Pass --yes to \
         make the change"
    )))
}

/// Like [`abort_if_yes_is_required`], but also fails if "no" was piped to the command.
pub fn confirm_script() -> Result<(), CommandFailure> {
    abort_if_yes_is_required()?;
    match peek_stdin() {
        Ok(answer) if is_negative_answer(&answer) => Err(CommandFailure::bad_input(
            "cancelled because standard input contains the answer \"no\"; nothing was changed. Use --yes \
             to ignore standard input",
        )),
        _ => Ok(()),
    }
}

/// Returns the first bytes of stdin without consuming them, because later commands in a shell loop may need to read
/// them.
fn peek_stdin() -> io::Result<Vec<u8>> {
    let stdin = stdin();
    let mut file = File::from(stdin.as_fd().try_clone_to_owned()?);
    let file_type = file.metadata()?.file_type();
    let mut prefix = [0; 16];
    let peeked_len = if file_type.is_file() {
        let position = file.stream_position()?;
        file.read_at(&mut prefix, position)?
    } else if file_type.is_fifo() && wait_until_readable(&file)? {
        let (mut pipe_reader, pipe_writer) = io::pipe()?;
        let copied_len = tee(&file, &pipe_writer, prefix.len(), SpliceFFlags::SPLICE_F_NONBLOCK)?;
        pipe_reader.read(&mut prefix[..copied_len])?
    } else if file_type.is_socket() && wait_until_readable(&file)? {
        recv(file.as_raw_fd(), &mut prefix, MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT)?
    } else {
        0
    };
    Ok(prefix[..peeked_len].to_vec())
}

fn wait_until_readable(file: &File) -> io::Result<bool> {
    let mut fds = [PollFd::new(file.as_fd(), PollFlags::POLLIN)];
    poll(&mut fds, PIPED_INPUT_TIMEOUT_MS)?;
    Ok(fds[0].revents().is_some_and(|events| events.contains(PollFlags::POLLIN)))
}

fn is_yes(answer: &str) -> bool {
    ["y", "yes"].contains(&answer.trim().to_lowercase().as_str())
}

/// Returns whether the first line is `n` or `no`.
fn is_negative_answer(input: &[u8]) -> bool {
    let line = input.split(|byte| *byte == b'\n').next().unwrap_or_default();
    ["n", "no"]
        .iter()
        .any(|negative_answer| line.trim_ascii().eq_ignore_ascii_case(negative_answer.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_y_or_yes() {
        assert!(is_yes("y\n") && is_yes(" Yes \n"));
        assert!(!is_yes("") && !is_yes("\n") && !is_yes("no\n") && !is_yes("yesterday\n"));
    }

    #[test]
    fn answer_is_negative_only_if_first_line_is_n_or_no() {
        assert!(
            is_negative_answer(b"n\n")
                && is_negative_answer(b" No \r\n")
                && is_negative_answer(b"n")
                && is_negative_answer(b"no\nn\n")
        );
        assert!(
            !is_negative_answer(b"")
                && !is_negative_answer(b"\nn\n")
                && !is_negative_answer(b"orders\n")
                && !is_negative_answer(b"north\n")
        );
    }
}
