//! Sizes the socket buffers of links between regions, so that TCP's window suits long distances.
//!
//! A connection carries at most one buffer per round trip: unacknowledged data stays in the sender's buffer, and data
//! after a lost packet in the receiver's. Steady loss halves that. Linux autotunes the buffers up to
//! `net.ipv4.tcp_wmem` (usually 4 MiB, 3 of them data: 35 MB/s at 80 ms) and `net.ipv4.tcp_rmem` (6 to 32 MiB, half of
//! it data). This module enlarges them to `limits.link_credit_bytes`.
//!
//! Unsent data is still kept out of the socket, so that live frames can overtake another shard's backlog.
//! `NodeConfig::memory_bound` excludes this kernel memory, but the credit also bounds it.

use std::os::fd::{AsFd, AsRawFd as _};
use std::sync::Once;

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::sockopt::{RcvBuf, RcvBufForce, SndBuf, SndBufForce};
use nix::sys::socket::{SetSockOpt, setsockopt};

/// Enough unsent data to keep the connection busy until its task runs again.
const UNSENT: u32 = 1024 * 1024;

/// Sets `TCP_NOTSENT_LOWAT` (see tcp(7)), which blocks writes while `bytes` are unsent. Accepted connections inherit
/// the option.
#[allow(unsafe_code, reason = "no library has a name for this option")]
fn bound_unsent(listener: &impl AsFd, bytes: u32) -> nix::Result<()> {
    let value: libc::c_uint = bytes;
    let (pointer, len) = ((&raw const value).cast(), size_of_val(&value) as libc::socklen_t);
    let socket = listener.as_fd().as_raw_fd();
    // SAFETY: the socket stays open while it is borrowed, and `value` is read only during the call.
    let result =
        unsafe { libc::setsockopt(socket, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, pointer, len) };
    Errno::result(result).map(drop)
}

/// Enlarges the send buffer of the listener's connections to hold `bytes` of data, unless autotuning allows more.
pub fn widen_sending(listener: &impl AsFd, bytes: usize) {
    match bound_unsent(listener, UNSENT) {
        Ok(()) => widen(listener, bytes, &SEND),
        Err(error) => {
            tracing::info!(%error, "failed to limit unsent data on the socket; keeping the system's default send buffer size");
        }
    }
}

/// Enlarges a socket's receive buffer, unless autotuning allows more. Call this before connecting, because the
/// handshake negotiates the window scale.
pub fn widen_receiving(socket: &impl AsFd, bytes: usize) {
    widen(socket, bytes, &RECEIVE);
}

/// The largest size that the system does not read as a negative number.
const WIDEST: usize = 1 << 30;

/// The socket options and sysctls for either the send or the receive buffer.
struct Buffer<Option, Force> {
    option: Option,
    /// The option that ignores the system's limit; it needs CAP_NET_ADMIN.
    force: Force,
    /// The factor by which the kernel multiplies the requested size for its own overhead. It is 1 if some kernels give
    /// data no more than the requested size.
    doubled: usize,
    /// Logged once, not for each connection.
    said: &'static Once,
    /// The sysctl that caps an explicitly set size. `autotune_sysctl` caps an autotuned size.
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
    // Setting a size disables autotuning.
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

/// Whether an explicit size would exceed the autotuning maximum.
fn is_wider(bytes: usize, doubled: usize, by_itself: usize) -> bool {
    bytes.saturating_mul(doubled) > by_itself
}

/// Reads the number at `index` in a sysctl under `/proc/sys/net`.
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
        // The client never reads, so data stays unsent once its receive buffer is full.
        let (_client, mut accepted) = pair(&listener);
        accepted.set_nonblocking(true).unwrap();
        let (mut taken, chunk) = (0, vec![0; 64 * 1024]);
        while let Ok(bytes) = accepted.write(&chunk) {
            taken += bytes;
        }
        // A receiver that has read nothing has only a small buffer.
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
