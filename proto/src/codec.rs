//! Encodes and decodes gRPC requests and replies.
//!
//! `tonic_prost::ProstCodec` produces the same bytes with the same buffer settings. However, it is generic,
//! so every crate with a client or a server would compile the code for its messages again. The methods of
//! [`Sent`] are compiled only once, in this crate.

use std::marker::PhantomData;

use bytes::{Buf as _, Bytes};
use prost::{DecodeError, EncodeError};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::pb;

/// A request or reply of a service in the `.proto` files.
pub trait Sent: Sized + Send + 'static {
    fn read(bytes: Bytes) -> Result<Self, DecodeError>;

    fn write(&self, to: &mut EncodeBuf<'_>) -> Result<(), EncodeError>;
}

// The methods are never inlined, for the reason in `message.rs`.
macro_rules! sent {
    ($($name:ident)*) => {$(
        impl Sent for pb::$name {
            #[inline(never)]
            fn read(bytes: Bytes) -> Result<Self, DecodeError> {
                prost::Message::decode(bytes)
            }

            #[inline(never)]
            fn write(&self, to: &mut EncodeBuf<'_>) -> Result<(), EncodeError> {
                prost::Message::encode(self, to)
            }
        }
    )*};
}

sent! {
    ShardRequest ShardReply
    Steps StepReply
    Envelope
    CrossdirRequest CrossdirReply
    RegistryRequest RegistryReply
    WriteBlockRequest WriteBlockReply
    WriteSpanRequest WriteSpanReply
    FetchBlockRequest FetchBlockReply
    EraseBlocksRequest EraseBlocksReply
    WriteBlocksRequest WriteBlocksReply
    FetchBlocksRequest FetchBlocksReply
    CheckBlocksRequest CheckBlocksReply
    BlockStatsRequest BlockStatsReply
    ListObjectsRequest ListObjectsReply
    BackupFilesRequest BackupFilesReply
}

/// A codec that encodes messages of type `E` and decodes messages of type `D`. A client encodes requests and
/// decodes replies, and a server does the reverse.
#[derive(Debug)]
pub struct MessageCodec<E, D>(PhantomData<fn(E) -> D>);

impl<E, D> Default for MessageCodec<E, D> {
    fn default() -> Self {
        MessageCodec(PhantomData)
    }
}

impl<E: Sent, D: Sent> Codec for MessageCodec<E, D> {
    type Encode = E;
    type Decode = D;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<E: Sent, D: Sent> Encoder for MessageCodec<E, D> {
    type Item = E;
    type Error = Status;

    fn encode(&mut self, message: E, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.write(to).map_err(|error| Status::internal(error.to_string()))
    }
}

impl<E: Sent, D: Sent> Decoder for MessageCodec<E, D> {
    type Item = D;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        // No bytes are copied, because the message shares the transport's buffer.
        let bytes = from.copy_to_bytes(from.remaining());
        D::read(bytes).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use tonic::codec::{EncodeBody, Streaming};
    use tonic::codegen::tokio_stream;

    use super::*;

    type Blocks = MessageCodec<pb::WriteBlocksRequest, pb::WriteBlocksRequest>;

    #[test]
    fn decoded_fields_share_the_receive_buffer() {
        let certificate = Bytes::from_static(b"certificate");
        let data = Bytes::from(vec![7; 100]);
        let block = pb::WholeBlock { certificate, data, ..Default::default() };
        let request = pb::WriteBlocksRequest { blocks: vec![block.clone(), block], ..Default::default() };
        let requests = tokio_stream::once(Ok::<_, Status>(request.clone()));
        let body = EncodeBody::new_client(Blocks::default(), requests, None, None);
        let mut received = Streaming::new_request(Blocks::default(), body, None, None);
        let message = pin!(received.message()).poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(Ok(Some(message))) = message else { panic!("the request did not arrive") };
        assert_eq!(message, request);
        for block in &message.blocks {
            // The two fields are separated only by the second field's tag and length.
            assert_eq!(block.certificate.as_ptr_range().end.wrapping_add(2), block.data.as_ptr());
        }
    }
}
