//! Dials peers, optionally through a simulated WAN for local clusters.
//!
//! The simulation delays each direction by half a round trip, and never loses, reorders or mixes bytes. It applies
//! backpressure beyond [`MAX_IN_FLIGHT_BYTES`] per direction. Only the dialling side delays, so each connection gets
//! the latency once.

mod delay;
pub mod socket_buffers;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};

pub use delay::{MAX_IN_FLIGHT_BYTES, add_delay};

use crate::socket_buffers::enlarge_receive_buffer;

/// Dials peers with a simulated round-trip time.
#[derive(Clone, Debug)]
pub struct WanConnector {
    simulated_round_trip: Duration,
}

impl WanConnector {
    /// Creates a connector. A `simulated_round_trip` of zero gives plain TCP.
    pub const fn new(simulated_round_trip: Duration) -> Self {
        Self { simulated_round_trip }
    }

    /// The simulated round-trip time, or zero if there is none.
    pub const fn simulated_round_trip(&self) -> Duration {
        self.simulated_round_trip
    }

    /// Dials `http://host:port`, and enlarges the receive buffer if `receive_buffer_bytes` is set.
    ///
    /// # Errors
    /// The URL is malformed, or the connection fails.
    pub async fn connect_to_url(
        &self,
        url: &str,
        receive_buffer_bytes: Option<usize>,
    ) -> io::Result<WanStream> {
        let uri: Option<Uri> = url.parse().ok();
        match uri.as_ref().and_then(|uri| Some((uri.host()?, uri.port_u16()?))) {
            Some((host, port)) => self.connect(&format!("{host}:{port}"), receive_buffer_bytes).await,
            None => {
                let message = format!("{url} is not of the form http://host:port");
                Err(io::Error::new(io::ErrorKind::InvalidInput, message))
            }
        }
    }

    /// Connects to `authority` (`host:port`), like [`Self::connect_to_url`]. On a simulated WAN, connecting also takes one
    /// round trip.
    ///
    /// # Errors
    /// Fails if the connection cannot be established.
    pub async fn connect(
        &self,
        authority: &str,
        receive_buffer_bytes: Option<usize>,
    ) -> io::Result<WanStream> {
        let tcp_stream = dial(authority, receive_buffer_bytes).await;
        if !self.simulated_round_trip.is_zero() {
            // A refused connection also takes a round trip.
            tokio::time::sleep(self.simulated_round_trip).await;
        }
        let tcp_stream = tcp_stream?;
        tcp_stream.set_nodelay(true)?;
        Ok(if self.simulated_round_trip.is_zero() {
            WanStream::Direct(tcp_stream)
        } else {
            WanStream::Delayed(add_delay(tcp_stream, self.simulated_round_trip / 2))
        })
    }
}

/// Connects to the first resolved address that accepts.
async fn dial(authority: &str, receive_buffer_bytes: Option<usize>) -> io::Result<TcpStream> {
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, format!("{authority} has no address"));
    for address in tokio::net::lookup_host(authority).await? {
        match dial_address(address, receive_buffer_bytes).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

async fn dial_address(address: SocketAddr, receive_buffer_bytes: Option<usize>) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if let Some(bytes) = receive_buffer_bytes {
        enlarge_receive_buffer(&socket, bytes);
    }
    socket.connect(address).await
}

/// A TCP connection to a node in another region, optionally with simulated latency.
#[derive(Debug)]
pub enum WanStream {
    /// Plain TCP.
    Direct(TcpStream),
    /// TCP with simulated latency.
    Delayed(DuplexStream),
}

/// Delegates a call to the inner stream of either `WanStream` variant.
macro_rules! either {
    ($self:expr, $stream:ident => $call:expr) => {
        match $self.get_mut() {
            WanStream::Direct($stream) => {
                let $stream = Pin::new($stream);
                $call
            }
            WanStream::Delayed($stream) => {
                let $stream = Pin::new($stream);
                $call
            }
        }
    };
}

impl AsyncRead for WanStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        either!(self, stream => stream.poll_read(cx, buf))
    }
}

impl AsyncWrite for WanStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        either!(self, stream => stream.poll_write(cx, buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self, stream => stream.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Direct(stream) => stream.is_write_vectored(),
            Self::Delayed(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, stream => stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, stream => stream.poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests;
