//! A read-ahead buffer for connections. A listener must peek at the first byte to detect the protocol, and TLS reads in
//! 4 KiB pieces, which would otherwise each be a system call.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

/// The size of two maximal TLS records.
const AHEAD: usize = 32 * 1024;

/// A stream with a read-ahead buffer.
#[derive(Debug)]
pub(crate) struct ReadAhead<IO> {
    io: IO,
    ahead: Vec<u8>,
    taken: usize,
    /// Whether reads bypass the buffer once it is drained.
    is_direct: bool,
}

impl<IO> ReadAhead<IO> {
    pub fn new(io: IO) -> Self {
        Self { io, ahead: Vec::new(), taken: 0, is_direct: false }
    }

    /// Stops reading ahead. Buffered bytes are still returned first.
    pub fn direct(self) -> Self {
        Self { is_direct: true, ..self }
    }

    pub fn get_ref(&self) -> &IO {
        &self.io
    }
}

impl<IO: AsyncRead + Unpin> ReadAhead<IO> {
    /// Returns the peer's first bytes without consuming them. Empty if the peer has closed the connection.
    pub async fn first_bytes(&mut self) -> io::Result<&[u8]> {
        if self.ahead.is_empty() {
            self.ahead.reserve(AHEAD);
            self.io.read_buf(&mut self.ahead).await?;
        }
        Ok(&self.ahead)
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for ReadAhead<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.taken == this.ahead.len() {
            this.taken = 0;
            if this.is_direct {
                this.ahead = Vec::new();
                return Pin::new(&mut this.io).poll_read(context, buffer);
            }
            this.ahead.clear();
            this.ahead.reserve(AHEAD);
            let read = pin!(this.io.read_buf(&mut this.ahead)).poll(context);
            if read.is_pending() {
                // Free the buffer, so that an idle connection uses no memory.
                this.ahead = Vec::new();
            }
            ready!(read)?;
        }
        let waiting = &this.ahead[this.taken..];
        let count = waiting.len().min(buffer.remaining());
        buffer.put_slice(&waiting[..count]);
        this.taken += count;
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for ReadAhead<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
