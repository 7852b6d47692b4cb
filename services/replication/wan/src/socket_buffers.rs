//! Sizes the socket buffers of links between regions, so that TCP's window suits long distances.
//!
//! A connection carries at most one buffer of data per round trip, because unacknowledged data stays in the sender's
//! buffer, and data after a lost packet stays in the receiver's buffer. Steady packet loss halves that throughput.
//! Linux autotunes the buffers only up to `net.ipv4.tcp_wmem` (usually 4 MiB, of which 3 MiB hold data: 35 MB/s at 80
//! ms) and `net.ipv4.tcp_rmem` (6 to 32 MiB, of which half holds data). This module enlarges the buffers to
//! `limits.link_credit_bytes`.
//!
//! Unsent data is still kept out of the socket, so that new frames can overtake another shard's backlog.
//! `NodeConfig::memory_upper_bound` excludes the socket buffers' kernel memory, but the link's credit bounds that
//! memory too.

use std::os::fd::{AsFd, AsRawFd as _};
use std::sync::Once;

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::sockopt::{RcvBuf, RcvBufForce, SndBuf, SndBufForce};
use nix::sys::socket::{SetSockOpt, setsockopt};

/// Limit on a socket's unsent data. It is large enough to keep the connection busy until the sending task runs again.
const MAX_UNSENT_BYTES: u32 = 1024 * 1024;

/// Sets `TCP_NOTSENT_LOWAT` (see tcp(7)), which blocks writes while `bytes` are unsent. Accepted connections inherit
/// the option.
#[allow(unsafe_code, reason = "no library has a name for this option")]
fn limit_unsent_bytes(listener: &impl AsFd, bytes: u32) -> nix::Result<()> {
    let option_value: libc::c_uint = bytes;
    let (pointer, len) = ((&raw const option_value).cast(), size_of_val(&option_value) as libc::socklen_t);
    let socket_fd = listener.as_fd().as_raw_fd();
    // SAFETY: the socket stays open while it is borrowed, and `option_value` is read only during the call.
    let return_code =
        unsafe { libc::setsockopt(socket_fd, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, pointer, len) };
    Errno::result(return_code).map(drop)
}

/// Enlarges the send buffer of the listener's connections to hold `bytes` of data, unless autotuning allows more.
pub fn enlarge_send_buffer(listener: &impl AsFd, bytes: usize) {
    match limit_unsent_bytes(listener, MAX_UNSENT_BYTES) {
        Ok(()) => enlarge_buffer(listener, bytes, &SEND_BUFFER),
        Err(error) => {
            tracing::info!(%error, "failed to limit unsent data on the socket; keeping the system's default send buffer size");
        }
    }
}

/// Enlarges a socket's receive buffer, unless autotuning allows more. Call this before connecting, because the
/// handshake negotiates the window scale.
pub fn enlarge_receive_buffer(socket: &impl AsFd, bytes: usize) {
    enlarge_buffer(socket, bytes, &RECEIVE_BUFFER);
}

/// The maximum socket buffer size to request. The kernel could interpret a larger size as a negative number.
const MAX_BUFFER_BYTES: usize = 1 << 30;

/// The socket options and sysctls for either the send or the receive buffer.
struct SocketBufferKind<Option, Force> {
    size_option: Option,
    /// The socket option that sets the size regardless of the system's limit. It needs CAP_NET_ADMIN.
    forced_size_option: Force,
    /// The ratio of the buffer's usable size to the requested size. The kernel enlarges the request to allow for its
    /// own overhead, but the ratio is 1 for a buffer whose extra space some kernels cannot use for data.
    usable_to_requested_ratio: usize,
    /// Ensures that the message about a low system limit is logged once, not for each connection.
    low_limit_logged: &'static Once,
    /// The sysctl that limits the buffer size when the size is set explicitly. When the kernel tunes the size,
    /// `autotune_sysctl` applies instead.
    limit_sysctl: &'static str,
    autotune_sysctl: &'static str,
}

static LOW_SEND_BUFFER_LIMIT_LOGGED: Once = Once::new();
static LOW_RECEIVE_BUFFER_LIMIT_LOGGED: Once = Once::new();

const SEND_BUFFER: SocketBufferKind<SndBuf, SndBufForce> = SocketBufferKind {
    size_option: SndBuf,
    forced_size_option: SndBufForce,
    usable_to_requested_ratio: 2,
    low_limit_logged: &LOW_SEND_BUFFER_LIMIT_LOGGED,
    limit_sysctl: "core/wmem_max",
    autotune_sysctl: "ipv4/tcp_wmem",
};
const RECEIVE_BUFFER: SocketBufferKind<RcvBuf, RcvBufForce> = SocketBufferKind {
    size_option: RcvBuf,
    forced_size_option: RcvBufForce,
    usable_to_requested_ratio: 1,
    low_limit_logged: &LOW_RECEIVE_BUFFER_LIMIT_LOGGED,
    limit_sysctl: "core/rmem_max",
    autotune_sysctl: "ipv4/tcp_rmem",
};

fn enlarge_buffer<O, F>(socket: &impl AsFd, bytes: usize, buffer: &SocketBufferKind<O, F>)
where
    O: SetSockOpt<Val = usize> + Copy,
    F: SetSockOpt<Val = usize> + Copy,
{
    let bytes = bytes.min(MAX_BUFFER_BYTES);
    let (limit, autotune_max) = (read_sysctl(buffer.limit_sysctl, 0), read_sysctl(buffer.autotune_sysctl, 2));
    // Setting a buffer size disables the kernel's autotuning, so set a size only if it exceeds the largest size that
    // autotuning can reach.
    let beats_autotuning = |cap: usize| {
        autotune_max.is_none_or(|autotune_max| {
            exceeds_autotuned_buffer_size(bytes.min(cap), buffer.usable_to_requested_ratio, autotune_max)
        })
    };
    if beats_autotuning(usize::MAX) && setsockopt(socket, buffer.forced_size_option, &bytes).is_ok() {
        return;
    }
    match limit {
        Some(limit) if beats_autotuning(limit) => {
            if let Err(error) = setsockopt(socket, buffer.size_option, &bytes) {
                tracing::debug!(%error, buffer.limit_sysctl, "failed to resize a socket buffer; keeping the system default");
            }
        }
        _ if beats_autotuning(usize::MAX) => buffer.low_limit_logged.call_once(|| {
            tracing::info!(
                limit,
                autotune_max,
                "the system's socket buffer limit may cap throughput on long-distance links: raise \
                 net/{} to {bytes}",
                buffer.limit_sysctl
            );
        }),
        _ => {}
    }
}

/// Whether setting a socket buffer to `bytes` would give a larger buffer than the kernel's autotuning can reach.
fn exceeds_autotuned_buffer_size(bytes: usize, overhead_factor: usize, autotune_max: usize) -> bool {
    bytes.saturating_mul(overhead_factor) > autotune_max
}

/// Reads the number at `index` in a sysctl under `/proc/sys/net`.
fn read_sysctl(name: &str, index: usize) -> Option<usize> {
    let sysctl_text = std::fs::read_to_string(format!("/proc/sys/net/{name}")).ok()?;
    sysctl_text.split_whitespace().nth(index)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{TcpListener, TcpStream};

    use nix::sys::socket::getsockopt;

    use super::*;

    const REQUESTED_BYTES: usize = 64 << 20;

    fn connected_pair(listener: &TcpListener) -> (TcpStream, TcpStream) {
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        (client, listener.accept().unwrap().0)
    }

    #[test]
    fn never_shrinks_send_buffer() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let default_buffer_bytes = getsockopt(&connected_pair(&listener).1, SndBuf).unwrap();
        enlarge_send_buffer(&listener, REQUESTED_BYTES);
        let enlarged_size = getsockopt(&connected_pair(&listener).1, SndBuf).unwrap();
        let max_buffer_bytes = read_sysctl("core/wmem_max", 0).unwrap();
        assert!(
            enlarged_size >= default_buffer_bytes
                && (enlarged_size == default_buffer_bytes
                    || enlarged_size >= REQUESTED_BYTES.min(max_buffer_bytes)),
            "{default_buffer_bytes} {enlarged_size}"
        );
    }

    #[test]
    fn never_shrinks_receive_buffer() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        let default_size = getsockopt(&socket, RcvBuf).unwrap();
        enlarge_receive_buffer(&socket, 1);
        assert_eq!(getsockopt(&socket, RcvBuf).unwrap(), default_size, "a narrow one would not grow");
        enlarge_receive_buffer(&socket, usize::MAX);
        assert!(getsockopt(&socket, RcvBuf).unwrap() >= default_size, "no number below zero");
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        enlarge_receive_buffer(&socket, REQUESTED_BYTES);
        let enlarged_size = getsockopt(&socket, RcvBuf).unwrap();
        let max_receive_buffer_bytes = read_sysctl("core/rmem_max", 0).unwrap();
        assert!(
            enlarged_size >= default_size
                && (enlarged_size == default_size
                    || enlarged_size >= REQUESTED_BYTES.min(max_receive_buffer_bytes)),
            "{default_size} {enlarged_size}"
        );
    }

    #[test]
    fn limits_unsent_bytes() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        enlarge_send_buffer(&listener, REQUESTED_BYTES);
        // The client never reads, so data stays unsent once its receive buffer is full.
        let (_client, mut accepted) = connected_pair(&listener);
        accepted.set_nonblocking(true).unwrap();
        let (mut written_bytes, chunk) = (0, vec![0; 64 * 1024]);
        while let Ok(bytes) = accepted.write(&chunk) {
            written_bytes += bytes;
        }
        // The written bytes include the contents of the client's receive buffer. That buffer stays small because the
        // client never reads, so the total stays near `MAX_UNSENT_BYTES`.
        assert!(
            (MAX_UNSENT_BYTES as usize / 2..8 * MAX_UNSENT_BYTES as usize).contains(&written_bytes),
            "{written_bytes}"
        );
    }

    #[test]
    fn keeps_autotuning_when_limit_is_lower() {
        let (default_limit, autotune_max) = (212_992, 4 << 20);
        assert!(!exceeds_autotuned_buffer_size(default_limit, 2, autotune_max));
        assert!(
            exceeds_autotuned_buffer_size(4 << 20, 2, autotune_max)
                && !exceeds_autotuned_buffer_size(4 << 20, 1, autotune_max)
        );
        assert!(exceeds_autotuned_buffer_size(usize::MAX, 2, autotune_max));
    }
}
