//! Socket buffers for links between regions: TCP's window over a long distance.
//!
//! A connection carries at most a buffer's size in each round trip: unacknowledged data stays in the sender's buffer,
//! and data behind a loss in the receiver's. With steady loss it is half of that. Linux sizes both itself, up to
//! `net.ipv4.tcp_wmem` (mostly 4 MiB, 3 of them data: 35 MB/s at 80 ms) and `net.ipv4.tcp_rmem` (6 to 32 MiB, half of
//! it data). This widens them to `limits.link_credit_bytes`. Unsent data stays out of the socket all the same, so
//! that live frames can overtake another shard's backlog. The kernel's memory for both is not in
//! `NodeConfig::memory_bound`; the credit bounds it too.

use std::os::fd::{AsFd, AsRawFd as _};
use std::sync::Once;

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::sockopt::{RcvBuf, RcvBufForce, SndBuf, SndBufForce};
use nix::sys::socket::{SetSockOpt, setsockopt};

/// Unsent bytes in a socket at most: enough to keep a line busy until its task runs again.
const UNSENT: u32 = 1024 * 1024;

/// `TCP_NOTSENT_LOWAT` (tcp(7)): a socket takes no more while so many bytes are not sent yet. What it accepts does the same.
#[allow(unsafe_code, reason = "no library has a name for this option")]
fn bound_unsent(listener: &impl AsFd, bytes: u32) -> nix::Result<()> {
    let value: libc::c_uint = bytes;
    let (pointer, len) = ((&raw const value).cast(), size_of_val(&value) as libc::socklen_t);
    let socket = listener.as_fd().as_raw_fd();
    // SAFETY: the socket is open while it is borrowed, and the value is read during the call alone.
    let result =
        unsafe { libc::setsockopt(socket, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, pointer, len) };
    Errno::result(result).map(drop)
}

/// Widens the send buffer of all connections that a listener accepts to so many bytes of data, unless the system's
/// own choice is wider.
pub fn widen_sending(listener: &impl AsFd, bytes: usize) {
    match bound_unsent(listener, UNSENT) {
        Ok(()) => widen(listener, bytes, &SEND),
        Err(error) => {
            tracing::info!(%error, "failed to limit unsent data on the socket; keeping the system's default send buffer size");
        }
    }
}

/// The same for the receive buffer of a connection. It must not be connected yet, as the window's scale is agreed on
/// then.
pub fn widen_receiving(socket: &impl AsFd, bytes: usize) {
    widen(socket, bytes, &RECEIVE);
}

/// The largest size that the system does not read as a negative number.
const WIDEST: usize = 1 << 30;

/// One of a socket's two buffers.
struct Buffer<Option, Force> {
    option: Option,
    /// The option that ignores the system's limit; it needs CAP_NET_ADMIN.
    force: Force,
    /// The factor by which the system enlarges the size for its own overhead; 1 where some systems give data no more
    /// than was asked for.
    doubled: usize,
    /// Logged once, not for each connection.
    said: &'static Once,
    /// The settings with the limit for a size that is set, and for one that the system chooses.
    limit: &'static str,
    by_itself: &'static str,
}

static SAID_OF_SENDING: Once = Once::new();
static SAID_OF_RECEIVING: Once = Once::new();

const SEND: Buffer<SndBuf, SndBufForce> = Buffer {
    option: SndBuf,
    force: SndBufForce,
    doubled: 2,
    said: &SAID_OF_SENDING,
    limit: "core/wmem_max",
    by_itself: "ipv4/tcp_wmem",
};
const RECEIVE: Buffer<RcvBuf, RcvBufForce> = Buffer {
    option: RcvBuf,
    force: RcvBufForce,
    doubled: 1,
    said: &SAID_OF_RECEIVING,
    limit: "core/rmem_max",
    by_itself: "ipv4/tcp_rmem",
};

fn widen<O, F>(socket: &impl AsFd, bytes: usize, buffer: &Buffer<O, F>)
where
    O: SetSockOpt<Val = usize> + Copy,
    F: SetSockOpt<Val = usize> + Copy,
{
    let bytes = bytes.min(WIDEST);
    let (limit, by_itself) = (number(buffer.limit, 0), number(buffer.by_itself, 2));
    // A buffer with a set size no longer grows by itself.
    let is_wider =
        |most: usize| by_itself.is_none_or(|by_itself| is_wider(bytes.min(most), buffer.doubled, by_itself));
    if is_wider(usize::MAX) && setsockopt(socket, buffer.force, &bytes).is_ok() {
        return;
    }
    match limit {
        Some(limit) if is_wider(limit) => {
            if let Err(error) = setsockopt(socket, buffer.option, &bytes) {
                tracing::debug!(%error, buffer.limit, "failed to resize a socket buffer; keeping the system default");
            }
        }
        _ if is_wider(usize::MAX) => buffer.said.call_once(|| {
            tracing::info!(
                limit,
                by_itself,
                "the system's socket buffer limit may cap throughput on long-distance links: raise \
                 net/{} to {bytes}",
                buffer.limit
            );
        }),
        _ => {}
    }
}

/// Whether a set size is wider than what the system chooses itself.
fn is_wider(bytes: usize, doubled: usize, by_itself: usize) -> bool {
    bytes.saturating_mul(doubled) > by_itself
}

/// A number in a setting under `/proc/sys/net`.
fn number(name: &str, place: usize) -> Option<usize> {
    let text = std::fs::read_to_string(format!("/proc/sys/net/{name}")).ok()?;
    text.split_whitespace().nth(place)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};

    use nix::sys::socket::getsockopt;

    use super::*;

    const BYTES: usize = 64 << 20;

    fn pair(listener: &TcpListener) -> (TcpStream, TcpStream) {
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (client, listener.accept().unwrap().0)
    }

    #[test]
    fn what_is_accepted_has_no_smaller_buffer_than_the_system_gives() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let plain = getsockopt(&pair(&listener).1, SndBuf).unwrap();
        widen_sending(&listener, BYTES);
        let widened = getsockopt(&pair(&listener).1, SndBuf).unwrap();
        let limit = number("core/wmem_max", 0).unwrap();
        assert!(widened >= plain && (widened == plain || widened >= BYTES.min(limit)), "{plain} {widened}");
    }

    #[test]
    fn what_is_dialled_has_no_smaller_buffer_than_the_system_gives() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        let plain = getsockopt(&socket, RcvBuf).unwrap();
        widen_receiving(&socket, 1);
        assert_eq!(getsockopt(&socket, RcvBuf).unwrap(), plain, "a narrow one would not grow");
        widen_receiving(&socket, usize::MAX);
        assert!(getsockopt(&socket, RcvBuf).unwrap() >= plain, "no number below zero");
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        widen_receiving(&socket, BYTES);
        let widened = getsockopt(&socket, RcvBuf).unwrap();
        let limit = number("core/rmem_max", 0).unwrap();
        assert!(widened >= plain && (widened == plain || widened >= BYTES.min(limit)), "{plain} {widened}");
    }

    #[test]
    fn what_is_not_sent_yet_is_not_taken() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        widen_sending(&listener, BYTES);
        // It never reads: what was sent fills its buffer, and the rest is not sent.
        let (_client, mut accepted) = pair(&listener);
        accepted.set_nonblocking(true).unwrap();
        let (mut taken, chunk) = (0, vec![0; 64 * 1024]);
        while let Ok(bytes) = accepted.write(&chunk) {
            taken += bytes;
        }
        // Buffers of a receiver that has read nothing are small.
        assert!((UNSENT as usize / 2..8 * UNSENT as usize).contains(&taken), "{taken}");
    }

    #[test]
    fn a_narrow_limit_is_no_reason_to_fix_a_buffer_that_would_grow() {
        let (default_limit, grows_to) = (212_992, 4 << 20);
        assert!(!is_wider(default_limit, 2, grows_to));
        assert!(is_wider(4 << 20, 2, grows_to) && !is_wider(4 << 20, 1, grows_to));
        assert!(is_wider(usize::MAX, 2, grows_to));
    }
}
