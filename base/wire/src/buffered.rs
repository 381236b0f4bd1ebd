//! A buffered socket for use below TLS. rustls reads 4 KiB at a time, which would take 256 system calls per
//! MiB of block data (ADR 0048).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::io::poll_read_buf;

/// Size of each read from a busy socket.
const BUFFER_BYTES: usize = 128 << 10;
/// Number of consecutive reads that must fill the caller's buffer before the socket counts as busy and gets
/// its own read buffer. Short messages therefore cause no allocation.
const FULL_READS_MIN: u32 = 4;

/// A stream that is read in large chunks while it is busy. It frees its buffer while it waits for data.
#[derive(Debug)]
pub struct Buffered<S = TcpStream> {
    stream: S,
    unread: BytesMut,
    full_reads: u32,
}

impl<S> Buffered<S> {
    /// Wraps a stream before TLS is layered on top of it.
    pub fn new(stream: S) -> Buffered<S> {
        Buffered { stream, unread: BytesMut::new(), full_reads: 0 }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Buffered<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Buffered { stream, unread, full_reads } = self.get_mut();
        if *full_reads < FULL_READS_MIN {
            ready!(Pin::new(stream).poll_read(context, buffer))?;
            *full_reads = if buffer.remaining() == 0 { *full_reads + 1 } else { 0 };
            return Poll::Ready(Ok(()));
        }
        if unread.is_empty() {
            unread.reserve(BUFFER_BYTES);
            if poll_read_buf(Pin::new(stream), context, unread)?.is_pending() {
                *unread = BytesMut::new();
                *full_reads = 0;
                return Poll::Pending;
            }
        }
        let length = unread.len().min(buffer.remaining());
        buffer.put_slice(&unread[..length]);
        unread.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Buffered<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio_util::io::InspectReader;

    use super::*;

    #[tokio::test]
    async fn busy_stream_uses_large_reads_and_idle_stream_frees_buffer() {
        let sent: Vec<u8> = (0..1_000_003_u32).map(|n| (n % 251) as u8).collect();
        let (mut writer, reader) = duplex(sent.len());
        writer.write_all(&sent).await.unwrap();
        let mut reads = 0;
        let mut stream = Buffered::new(InspectReader::new(reader, |_: &[u8]| reads += 1));
        let mut received = Vec::new();
        let mut step = [0; 4096];
        while received.len() < sent.len() {
            let length = stream.read(&mut step).await.unwrap();
            received.extend_from_slice(&step[..length]);
        }
        assert!(received == sent);
        assert!(stream.read(&mut step).now_or_never().is_none());
        assert_eq!(stream.unread.capacity(), 0);

        writer.write_all(b"end").await.unwrap();
        drop(writer);
        assert_eq!(stream.read(&mut step).await.unwrap(), 3);
        assert_eq!(stream.read(&mut step).await.unwrap(), 0);
        drop(stream);
        assert!(reads <= 16, "{reads}");
    }
}
