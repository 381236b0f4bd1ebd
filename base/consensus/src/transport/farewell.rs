//! How a stream ends: the receiving side sends a farewell message with the reason, and the sending side reads
//! it.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use eggs_proto::pb;
use eggs_wire::Socket;
use futures_util::StreamExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::codec::FramedRead;

use super::frames::{self, Frames};

/// Maximum time to spend sending a rejected peer the reason, before its stream is closed.
const FAREWELL_MAX: Duration = Duration::from_secs(1);
/// Size limit for the message that tells a peer why its stream is closed (the farewell). The limit is larger
/// than any real such message.
const FAREWELL_BYTES_MAX: usize = 4 << 10;

pub(super) const STOPPED: &str = "this store has stopped";

/// The reason for ending a stream, as one line of text.
#[derive(Debug)]
pub(super) struct StreamCloseReason(pub(super) String);

impl From<io::Error> for StreamCloseReason {
    fn from(error: io::Error) -> Self {
        StreamCloseReason(error.to_string())
    }
}

pub(super) fn refused(why: impl Into<String>) -> StreamCloseReason {
    StreamCloseReason(why.into())
}

/// Sends the peer the reason why the stream ends, and then drains the stream. Closing it with unread data
/// would reset the connection and lose the message.
pub(super) async fn send_farewell(mut stream: Socket, why: String) {
    let mut frame = BytesMut::new();
    frames::encode(&pb::PeerFarewell { why }, &mut frame);
    let part = async {
        stream.write_all(&frame).await?;
        stream.shutdown().await?;
        let mut rest = [0; 1 << 10];
        while stream.read(&mut rest).await? > 0 {}
        Ok::<(), io::Error>(())
    };
    // Ignore errors, because it does not matter whether the peer receives the message.
    let _ = tokio::time::timeout(FAREWELL_MAX, part).await;
}

/// Reads the peer's reason for ending the stream. Returns `None` if the stream ends without one.
pub(super) async fn read_farewell(stream: impl AsyncRead + Unpin) -> io::Result<Option<String>> {
    let mut words = FramedRead::new(stream, Frames::<pb::PeerFarewell>::new(FAREWELL_BYTES_MAX));
    match words.next().await.transpose() {
        Ok(farewell) => Ok(farewell.map(|farewell| farewell.why.replace('\n', " "))),
        // An encrypted stream ends with this error if the peer was killed.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(error),
    }
}
