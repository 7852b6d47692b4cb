//! Reads more than is asked for. A listener looks at the first byte before it knows what is spoken, and TLS reads its records in pieces
//! of 4 KiB, which would be a system call each.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

/// Two of TLS' largest records.
const AHEAD: usize = 32 * 1024;

/// A stream, and what was read of it before it was asked for.
#[derive(Debug)]
pub(crate) struct ReadAhead<IO> {
    io: IO,
    ahead: Vec<u8>,
    taken: usize,
    /// Reads no further ahead.
    is_direct: bool,
}

impl<IO> ReadAhead<IO> {
    pub fn new(io: IO) -> Self {
        Self { io, ahead: Vec::new(), taken: 0, is_direct: false }
    }

    /// From now on nothing is read before it is asked for.
    pub fn direct(self) -> Self {
        Self { is_direct: true, ..self }
    }

    pub fn get_ref(&self) -> &IO {
        &self.io
    }
}

impl<IO: AsyncRead + Unpin> ReadAhead<IO> {
    /// What the other side has said first, without taking it; empty where it has hung up.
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
                // A silent connection holds no memory for what may come.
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
