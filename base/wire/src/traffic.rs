//! Counts the bytes that pass through a connection. On a saturated link a message takes seconds, and only the
//! flow of its bytes shows that the host is working.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Minimum size of a read that counts as payload. Shorter reads are pings and headers, which a host with a
/// hung disk sends too.
const CONTENTS_BYTES_MIN: usize = 256;
/// Maximum number of unsent bytes that the kernel buffers per connection. Sending that much takes a fifth of
/// a millisecond at 10 Gbit/s.
const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// Traffic counters for the connections of a [`Channel`](crate::Channel).
#[derive(Debug, Clone, Copy, Default)]
pub struct Traffic {
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// When payload data last arrived.
    pub received_at: Option<Instant>,
}

/// Limits the unsent data that the kernel buffers for a non-loopback `stream`. By default it buffers
/// megabytes, which would delay short messages and would still be sent after their request was abandoned.
pub fn limit_unsent(stream: &TcpStream) {
    if stream.peer_addr().is_ok_and(|peer| !peer.ip().is_loopback()) {
        // Ignore errors, because the connection still works without the limit.
        let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    }
}

pub(crate) struct TrafficCountingStream<S> {
    pub stream: S,
    pub traffic: Arc<Mutex<Traffic>>,
}

impl<S> TrafficCountingStream<S> {
    fn sent(&self, bytes: usize) -> usize {
        self.traffic.lock().sent_bytes += bytes as u64;
        bytes
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TrafficCountingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let bytes = buffer.filled().len() - before;
        if bytes >= CONTENTS_BYTES_MIN {
            let mut traffic = self.traffic.lock();
            traffic.received_bytes += bytes as u64;
            traffic.received_at = Some(Instant::now());
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TrafficCountingStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes).map_ok(|bytes| self.sent(bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices).map_ok(|bytes| self.sent(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
