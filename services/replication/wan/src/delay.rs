//! Adds latency to a byte stream, using one task per direction.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::time::{Instant, sleep_until};

/// Maximum bytes in flight in each direction. Throughput cannot exceed this window divided by the one-way delay: 1.6
/// GB/s at 40 ms.
pub const MAX_IN_FLIGHT_BYTES: usize = 64 << 20;

const READ_CHUNK_BYTES: usize = 64 << 10;
/// Capacity of the in-memory pipe between the local end and the forwarding task.
const PIPE_CAPACITY_BYTES: usize = 256 << 10;
const MAX_CHUNKS_PER_WRITE: usize = 32;

/// Wraps a stream so that bytes arrive `delay` after they were written, in each direction.
///
/// Requires a tokio runtime. Two tasks forward the bytes, and exit when either side closes.
pub fn add_delay<S>(remote: S, delay: Duration) -> DuplexStream
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    add_delay_with_window(remote, delay, MAX_IN_FLIGHT_BYTES)
}

/// Like [`add_delay`], but allows `window_bytes` in flight in each direction instead of [`MAX_IN_FLIGHT_BYTES`].
pub(super) fn add_delay_with_window<S>(remote: S, delay: Duration, window_bytes: usize) -> DuplexStream
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let (local, inner) = tokio::io::duplex(PIPE_CAPACITY_BYTES);
    let (inner_read, inner_write) = tokio::io::split(inner);
    let (remote_read, remote_write) = tokio::io::split(remote);
    tokio::spawn(forward_with_delay(inner_read, remote_write, delay, window_bytes));
    tokio::spawn(forward_with_delay(remote_read, inner_write, delay, window_bytes));
    local
}

/// The chunks in flight in one direction, each with its arrival time.
struct DelayPipe {
    chunks: VecDeque<(Instant, Bytes)>,
    in_flight_bytes: usize,
    /// When the receiver sees the end of the stream. Set once the sender has closed.
    eof_at: Option<Instant>,
}

impl DelayPipe {
    /// The arrival time of the next chunk, or of the end of the stream.
    fn next_arrival(&self) -> Option<Instant> {
        self.chunks.front().map(|(arrival, _)| *arrival).or(self.eof_at)
    }
}

/// Copies bytes from `reader` to `writer`, each `delay` later. A read error or EOF is forwarded as EOF, after all data.
/// A write error discards the data in flight and drops `reader`, like a TCP reset.
async fn forward_with_delay<R, W>(mut reader: R, mut writer: W, delay: Duration, window_bytes: usize)
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let mut pipe = DelayPipe { chunks: VecDeque::new(), in_flight_bytes: 0, eof_at: None };
    let mut buffer = BytesMut::new();
    loop {
        let can_read = pipe.eof_at.is_none() && pipe.in_flight_bytes < window_bytes;
        let next_arrival = pipe.next_arrival();
        if can_read && buffer.capacity() < READ_CHUNK_BYTES / 2 {
            buffer.reserve(READ_CHUNK_BYTES);
        }
        tokio::select! {
            // Deliver first, so that a flood of new bytes cannot delay those that are due.
            biased;
            result = write_due_chunks(&mut writer, &pipe, next_arrival), if next_arrival.is_some() => match result {
                Ok(0) | Err(_) => return,
                Ok(written_bytes) => remove_written_bytes(&mut pipe, written_bytes),
            },
            read = reader.read_buf(&mut buffer), if can_read => match read {
                Ok(0) | Err(_) => pipe.eof_at = Some(Instant::now() + delay),
                Ok(read_bytes) => {
                    pipe.in_flight_bytes += read_bytes;
                    pipe.chunks.push_back((Instant::now() + delay, buffer.split().freeze()));
                }
            },
        }
    }
}

/// Waits until `next_arrival`, then writes the chunks that are due. Returns 0 after forwarding EOF. Cancel safe.
async fn write_due_chunks<W: AsyncWrite + Unpin>(
    writer: &mut W,
    pipe: &DelayPipe,
    next_arrival: Option<Instant>,
) -> io::Result<usize> {
    if let Some(next_arrival) = next_arrival {
        sleep_until(next_arrival).await;
    }
    if pipe.chunks.is_empty() {
        writer.shutdown().await?;
        return Ok(0);
    }
    let now = Instant::now();
    let due_chunks: Vec<IoSlice<'_>> = pipe
        .chunks
        .iter()
        .take(MAX_CHUNKS_PER_WRITE)
        .take_while(|(arrival, _)| *arrival <= now)
        .map(|(_, chunk)| IoSlice::new(chunk))
        .collect();
    writer.write_vectored(&due_chunks).await
}

/// Removes `written_bytes` from the front of the pipe.
fn remove_written_bytes(pipe: &mut DelayPipe, mut written_bytes: usize) {
    pipe.in_flight_bytes -= written_bytes;
    while let Some((_, chunk)) = pipe.chunks.front_mut() {
        if chunk.len() > written_bytes {
            chunk.advance(written_bytes);
            return;
        }
        written_bytes -= chunk.len();
        pipe.chunks.pop_front();
    }
}
