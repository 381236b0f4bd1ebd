//! Zero-copy gRPC for block data (ADR 0048).
//!
//! tonic copies each message into a buffer when it sends it, and again when it receives it. These functions
//! put the same bytes on the wire, but send a data-only message as a short header followed by the data
//! itself. The receiver gets one message for each HTTP/2 frame in which the data arrives.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use eggs_proto::limits::{DATA_MESSAGE_BYTES, MESSAGE_BYTES_MAX};
use eggs_proto::pb::{self, fetch_block_reply, write_block_request, write_span_request};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, Uri, Version};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use crate::channel::Channel;

pub const WRITE: &str = "/eggs.v1.BlockService/Write";
pub const WRITE_SPAN: &str = "/eggs.v1.BlockSpans/WriteSpan";
pub const FETCH: &str = "/eggs.v1.BlockService/Fetch";
pub const READ_PIECE: &str = "/eggs.v1.CacheService/Read";

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
/// Length of the gRPC prefix before each message, which holds a compression flag and the message length.
const PREFIX_BYTES: usize = 5;
/// The protobuf key of length-delimited field 2, which is the data field in all message types that carry
/// data.
const DATA_KEY: u8 = 0x12;
/// Maximum size of the data field's header: the key plus the longest length varint.
const DATA_HEAD_MAX: usize = 6;

/// A message of a call that transfers a block.
pub trait Part: prost::Message + Default + 'static {
    /// Constructor for a data-only message, or `None` if this type has no such messages.
    const OF_DATA: Option<fn(Bytes) -> Self> = None;

    fn data(&self) -> Option<&Bytes> {
        None
    }
}

impl Part for pb::FetchBlockRequest {}
impl Part for pb::ReadPiece {}
impl Part for pb::WriteBlockReply {}
impl Part for pb::WriteSpanReply {}

impl Part for pb::WriteBlockRequest {
    const OF_DATA: Option<fn(Bytes) -> Self> =
        Some(|data| Self { part: Some(write_block_request::Part::Data(data)) });

    fn data(&self) -> Option<&Bytes> {
        if let Some(write_block_request::Part::Data(data)) = &self.part { Some(data) } else { None }
    }
}

impl Part for pb::WriteSpanRequest {
    const OF_DATA: Option<fn(Bytes) -> Self> =
        Some(|data| Self { part: Some(write_span_request::Part::Data(data)) });

    fn data(&self) -> Option<&Bytes> {
        if let Some(write_span_request::Part::Data(data)) = &self.part { Some(data) } else { None }
    }
}

impl Part for pb::FetchBlockReply {
    const OF_DATA: Option<fn(Bytes) -> Self> =
        Some(|data| Self { part: Some(fetch_block_reply::Part::Data(data)) });

    fn data(&self) -> Option<&Bytes> {
        if let Some(fetch_block_reply::Part::Data(data)) = &self.part { Some(data) } else { None }
    }
}

/// A stream of incoming messages.
pub type Parts<P> = BoxStream<'static, Result<P, Status>>;

/// Calls the method at `path`.
///
/// # Errors
/// Fails in the same cases as a tonic call.
pub async fn call<Q: Part, R: Part>(
    channel: Channel,
    path: &'static str,
    requests: impl Stream<Item = Q> + Send + 'static,
) -> Result<Parts<R>, Status> {
    let mut request = Request::new(Body::new(StreamBody::new(frames(requests))));
    (*request.method_mut(), *request.uri_mut(), *request.version_mut()) =
        (Method::POST, Uri::from_static(path), Version::HTTP_2);
    request.headers_mut().extend([(CONTENT_TYPE, GRPC), (TE, HeaderValue::from_static("trailers"))]);
    let response = channel.oneshot(request).await.map_err(|error| Status::from_error(error.into()))?;
    check(response.headers())?;
    match response.status() {
        status if status.is_success() => Ok(parts(response.into_body())),
        status => Err(Status::unknown(format!("HTTP status {status}"))),
    }
}

/// Returns the single message of a unary request or reply.
///
/// # Errors
/// Fails unless the stream has exactly one message.
pub async fn only<P>(mut parts: Parts<P>) -> Result<P, Status> {
    match (parts.next().await.transpose()?, parts.next().await.transpose()?) {
        (Some(part), None) => Ok(part),
        _ => Err(Status::internal("exactly one message is expected")),
    }
}

/// Builds the HTTP response that streams `replies` to the caller.
pub fn respond<R: Part>(replies: impl Stream<Item = R> + Send + 'static) -> Response<Body> {
    let ok = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    let body = frames(replies).chain(stream::iter([Ok(Frame::trailers(ok))]));
    let mut response = Response::new(Body::new(StreamBody::new(body)));
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}

fn check(headers: &HeaderMap) -> Result<(), Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok).map_or(Ok(()), Err)
}

fn frames<P: Part>(parts: impl Stream<Item = P>) -> impl Stream<Item = Result<Frame<Bytes>, Status>> {
    parts.flat_map(|part| {
        let mut head = BytesMut::new();
        head.put_u8(0);
        head.put_u32(part.encoded_len() as u32);
        match part.data() {
            Some(data) => {
                head.put_u8(DATA_KEY);
                encode_varint(data.len() as u64, &mut head);
            }
            None => head.extend(part.encode_to_vec()),
        }
        stream::iter([head.freeze()].into_iter().chain(part.data().cloned()).map(Frame::data).map(Ok))
    })
}

/// Decodes the messages in the body of a request or reply. The stream ends after its first error.
pub fn parts<P: Part>(body: Body) -> Parts<P> {
    let reader = PartDecoder { body, unread: Bytes::new(), data_left: 0 };
    stream::try_unfold(
        reader,
        |mut reader| async move { Ok(reader.next().await?.map(|part| (part, reader))) },
    )
    .fuse()
    .boxed()
}

struct PartDecoder {
    body: Body,
    unread: Bytes,
    /// Remaining bytes of the data message that is being returned in pieces.
    data_left: usize,
}

impl PartDecoder {
    async fn next<P: Part>(&mut self) -> Result<Option<P>, Status> {
        if !self.has_more().await? {
            return if self.data_left == 0 { Ok(None) } else { Err(cut_off()) };
        }
        if let Some(of_data) = P::OF_DATA.filter(|_| self.data_left > 0) {
            let piece = self.unread.split_to(self.data_left.min(self.unread.len()));
            self.data_left -= piece.len();
            return Ok(Some(of_data(piece)));
        }
        let mut message = BytesMut::new();
        self.fill(&mut message, PREFIX_BYTES).await?;
        let is_compressed = message.get_u8() != 0;
        let length = message.get_u32() as usize;
        if is_compressed || length > MESSAGE_BYTES_MAX {
            return Err(Status::out_of_range("a message is compressed or too long"));
        }
        while message.len() < length.min(DATA_HEAD_MAX) {
            let head_bytes = message.len() + 1;
            self.fill(&mut message, head_bytes).await?;
            if P::OF_DATA.is_some() && is_head_of_data(&message, length) {
                self.data_left = length - head_bytes;
                return Box::pin(self.next()).await;
            }
        }
        self.fill(&mut message, length).await?;
        P::decode(message.freeze()).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    /// Reads until `buffer` has `length` bytes.
    async fn fill(&mut self, buffer: &mut BytesMut, length: usize) -> Result<(), Status> {
        while buffer.len() < length {
            if !self.has_more().await? {
                return Err(cut_off());
            }
            buffer.put(self.unread.split_to((length - buffer.len()).min(self.unread.len())));
        }
        Ok(())
    }

    async fn has_more(&mut self) -> Result<bool, Status> {
        while self.unread.is_empty() {
            match self.body.frame().await.transpose()?.map(Frame::into_data) {
                None => return Ok(false),
                Some(Ok(data)) => self.unread = data,
                Some(Err(frame)) => frame.trailers_ref().map_or(Ok(()), check)?,
            }
        }
        Ok(true)
    }
}

/// Returns whether `head` is a complete header of the protobuf data field, and the rest of the `length`-byte
/// message is data of a valid size. If the size is invalid, the decoder returns the message whole instead of
/// in chunks, so that the receiver rejects it.
fn is_head_of_data(head: &[u8], length: usize) -> bool {
    let ([DATA_KEY, varint @ ..], rest) = (head, (length - head.len()) as u64) else { return false };
    (1..=DATA_MESSAGE_BYTES as u64).contains(&rest)
        && varint.len() == encoded_len_varint(rest)
        && decode_varint(&mut &*varint).is_ok_and(|said| said == rest)
}

fn cut_off() -> Status {
    Status::internal("a message is truncated")
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt as _;
    use prost::Message as _;

    use super::*;

    async fn read(bytes: &[u8], frame_bytes: usize) -> Result<Vec<pb::FetchBlockReply>, Status> {
        let frames: Vec<_> = bytes
            .chunks(frame_bytes)
            .map(|it| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(it))))
            .collect();
        parts(Body::new(StreamBody::new(stream::iter(frames)))).try_collect().await
    }

    #[tokio::test]
    async fn encoding_matches_grpc_for_any_frame_size() {
        let data = |length: usize| (0..length).map(|n| n as u8).collect::<Bytes>();
        let last = pb::FetchBlockReply { part: Some(fetch_block_reply::Part::Crc(7)) };
        for length in [0, 1, 126, 127, 128, 129, 20_000] {
            let messages = [pb::FetchBlockReply::OF_DATA.unwrap()(data(length)), last.clone()];
            let framed = |it: &pb::FetchBlockReply| {
                [&[0][..], &(it.encoded_len() as u32).to_be_bytes(), &it.encode_to_vec()].concat()
            };
            let expected: Vec<u8> = messages.iter().flat_map(framed).collect();
            let sent = Body::new(StreamBody::new(frames(stream::iter(messages))))
                .collect()
                .await
                .unwrap()
                .to_bytes();
            assert_eq!(sent, expected);
            for frame_bytes in [1, 3, 7, 4096, 1 << 20] {
                let got = read(&expected, frame_bytes).await.unwrap();
                let pieces: Vec<u8> = got.iter().filter_map(Part::data).flatten().copied().collect();
                assert_eq!((pieces.into(), got.last()), (data(length), Some(&last)));
                for cut in [2, 6, expected.len() - 1] {
                    assert!(read(&expected[..cut], frame_bytes).await.is_err(), "{length} cut at {cut}");
                }
            }
        }
        assert_eq!(read(&[0, 255, 255, 255, 255], 9).await.unwrap_err().code(), Code::OutOfRange);
    }
}
