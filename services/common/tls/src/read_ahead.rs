//! A read-ahead buffer for connections. It lets a listener peek at the first byte to detect the protocol. It also saves
//! system calls, because TLS reads only 4 KiB at a time.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

/// The size of the read-ahead buffer, which fits about eight TLS records of the maximum size.
const READ_AHEAD_BUFFER_BYTES: usize = 128 * 1024;
/// The size of the buffer for a connection's first bytes, which may turn out to be plaintext.
const PEEK_BUFFER_BYTES: usize = 32 * 1024;

/// A stream with a read-ahead buffer.
#[derive(Debug)]
pub(crate) struct ReadAheadStream<IO> {
    io: IO,
    buffer: Vec<u8>,
    consumed_bytes: usize,
    /// Whether reads bypass the buffer once it is drained.
    bypass_buffer: bool,
}

impl<IO> ReadAheadStream<IO> {
    pub fn new(io: IO) -> Self {
        Self { io, buffer: Vec::new(), consumed_bytes: 0, bypass_buffer: false }
    }

    /// Stops reading ahead. Buffered bytes are still returned first.
    pub fn into_unbuffered(self) -> Self {
        Self { bypass_buffer: true, ..self }
    }

    pub fn get_ref(&self) -> &IO {
        &self.io
    }
}

impl<IO: AsyncRead + Unpin> ReadAheadStream<IO> {
    /// Returns the peer's first bytes without consuming them. Empty if the peer has closed the connection.
    pub async fn peek(&mut self) -> io::Result<&[u8]> {
        if self.buffer.is_empty() {
            self.buffer.reserve(PEEK_BUFFER_BYTES);
            self.io.read_buf(&mut self.buffer).await?;
        }
        Ok(&self.buffer)
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for ReadAheadStream<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.consumed_bytes == this.buffer.len() {
            this.consumed_bytes = 0;
            if this.bypass_buffer {
                this.buffer = Vec::new();
                return Pin::new(&mut this.io).poll_read(context, buffer);
            }
            this.buffer.clear();
            this.buffer.reserve(READ_AHEAD_BUFFER_BYTES);
            let read_poll = pin!(this.io.read_buf(&mut this.buffer)).poll(context);
            if read_poll.is_pending() {
                // Free the buffer, so that an idle connection uses no memory.
                this.buffer = Vec::new();
            }
            ready!(read_poll)?;
        }
        let unread = &this.buffer[this.consumed_bytes..];
        let copy_len = unread.len().min(buffer.remaining());
        buffer.put_slice(&unread[..copy_len]);
        this.consumed_bytes += copy_len;
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for ReadAheadStream<IO> {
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
