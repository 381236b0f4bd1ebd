//! How a stream ends: the side that reads it says why, and the side that writes it hears that.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use eggs_proto::pb;
use eggs_wire::Socket;
use futures_util::StreamExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::codec::FramedRead;

use super::frames::{self, Frames};

/// A stream is closed at the latest this long after it was refused.
const FAREWELL_MAX: Duration = Duration::from_secs(1);
/// Longer than any farewell.
const FAREWELL_BYTES_MAX: usize = 4 << 10;

pub(super) const STOPPED: &str = "this store has stopped";

/// Why a stream is ended, in one line.
#[derive(Debug)]
pub(super) struct Refusal(pub(super) String);

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Self {
        Refusal(error.to_string())
    }
}

pub(super) fn refused(why: impl Into<String>) -> Refusal {
    Refusal(why.into())
}

/// Tells the other side why the stream ends, and reads the rest of it. If it were closed before its end was
/// read, it would be reset, and the message lost.
pub(super) async fn say_farewell(mut stream: Socket, why: String) {
    let mut frame = BytesMut::new();
    frames::encode(&pb::PeerFarewell { why }, &mut frame);
    let part = async {
        stream.write_all(&frame).await?;
        stream.shutdown().await?;
        let mut rest = [0; 1 << 10];
        while stream.read(&mut rest).await? > 0 {}
        Ok::<(), io::Error>(())
    };
    // It does not matter if the other side does not listen.
    let _ = tokio::time::timeout(FAREWELL_MAX, part).await;
}

/// Why the other side ends the stream, or `None` if it does not say.
pub(super) async fn hear_farewell(stream: impl AsyncRead + Unpin) -> io::Result<Option<String>> {
    let mut words = FramedRead::new(stream, Frames::<pb::PeerFarewell>::new(FAREWELL_BYTES_MAX));
    match words.next().await.transpose() {
        Ok(farewell) => Ok(farewell.map(|farewell| farewell.why.replace('\n', " "))),
        // An encrypted stream ends like this if its other side was killed.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(error),
    }
}
