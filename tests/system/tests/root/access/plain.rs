//! A gRPC client like those in other languages, with a plain channel and a header built by the caller.

use std::net::SocketAddr;

use eggs_daemon::Secret;
use eggs_proto::access::Role;
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::pass::{self, Pass};
use eggs_proto::pb::block_calls_client::BlockCallsClient;
use eggs_proto::pb::block_service_client::BlockServiceClient;
use eggs_proto::pb::block_spans_client::BlockSpansClient;
use eggs_proto::pb::crossdir_service_client::CrossdirServiceClient;
use eggs_proto::pb::registry_service_client::RegistryServiceClient;
use eggs_proto::pb::shard_service_client::ShardServiceClient;
use eggs_proto::pb::{
    crossdir_reply, crossdir_request, registry_reply, registry_request, shard_reply, shard_request,
};
use eggs_proto::{InodeId, pb};
use eggs_tests::Up;
use tonic::codegen::tokio_stream;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

/// The shard that has the root directory.
const ROOT_SHARD: u32 = 1;

/// A client with a connection in plain text.
#[derive(Debug, Clone)]
pub struct Plain {
    channel: Channel,
    header: pb::RequestHeader,
    /// The access settings that the registry reported.
    access: pb::Access,
    authorization: Option<MetadataValue<Ascii>>,
}

async fn connect(address: SocketAddr) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    endpoint.connect().await.expect("a connection")
}

impl Plain {
    /// Opens a connection without learning the cluster's id.
    pub async fn open(registry: SocketAddr) -> Plain {
        let header = pb::RequestHeader { version: PROTOCOL_VERSION, ..pb::RequestHeader::default() };
        let channel = connect(registry).await;
        Plain { channel, header, access: pb::Access::default(), authorization: None }
    }

    /// Greets the registry, which strangers may do.
    pub async fn connect(registry: SocketAddr) -> Plain {
        let mut plain = Plain::open(registry).await;
        let hello = plain.registry(registry_request::Op::Hello(pb::Hello {})).await.expect("an answer");
        let registry_reply::Result::Hello(hello) = hello else { panic!("{hello:?}") };
        plain.header.cluster_id = hello.cluster_id;
        plain.access = hello.access.expect("who is let in");
        plain
    }

    /// Returns the same caller, connected to another service of the cluster.
    pub async fn at(&self, service: SocketAddr) -> Plain {
        Plain { channel: connect(service).await, ..self.clone() }
    }

    /// Returns a client on the same connection that sends `pass` in the header of each request.
    pub fn with_pass(&self, pass: &str) -> Plain {
        self.with_header(&format!("Bearer {pass}"))
    }

    /// Returns a client on the same connection that sends an arbitrary `authorization` header.
    pub fn with_header(&self, authorization: &str) -> Plain {
        Plain { authorization: Some(authorization.parse().expect("a header")), ..self.clone() }
    }

    /// Builds a pass like the one the registry issues to a user with `role`.
    pub fn pass(&self, up: &Up, role: Role) -> Pass {
        assert!(self.access.closed, "the cluster of {} is open", up.address());
        Pass {
            name: format!("a-{}", role.name()),
            role,
            number: 1_000_000,
            epoch: self.access.epoch,
            ..Pass::default()
        }
    }

    /// Returns a client on the same connection with a valid pass for `role`. A stranger gets no pass.
    pub fn in_role(&self, up: &Up, role: Role) -> Plain {
        match role {
            Role::Stranger => self.clone(),
            role => self.with_pass(&self.pass(up, role).sign(&key(up))),
        }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(authorization) = &self.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
        }
        request
    }

    pub async fn registry(&self, op: registry_request::Op) -> Result<registry_reply::Result, Status> {
        let message = pb::RegistryRequest { header: Some(self.header.clone()), op: Some(op) };
        let reply = RegistryServiceClient::new(self.channel.clone()).call(self.request(message)).await?;
        Ok(reply.into_inner().result.expect("a result"))
    }

    pub async fn crossdir(&self, op: crossdir_request::Op) -> Result<crossdir_reply::Result, Status> {
        let message = pb::CrossdirRequest { header: Some(self.header.clone()), op: Some(op), placing: 0 };
        let reply = CrossdirServiceClient::new(self.channel.clone()).call(self.request(message)).await?;
        Ok(reply.into_inner().result.expect("a result"))
    }

    pub async fn shard(&self, op: shard_request::Op) -> Result<shard_reply::Result, Status> {
        let header = Some(self.header.clone());
        let message = pb::ShardRequest { header, shard: ROOT_SHARD, op: Some(op), share: None };
        let reply = ShardServiceClient::new(self.channel.clone()).call(self.request(message)).await?;
        Ok(reply.into_inner().result.expect("a result"))
    }

    /// Returns the same caller, presenting `tickets`.
    pub fn with_tickets(&self, tickets: Vec<pb::Ticket>) -> Plain {
        Plain { header: pb::RequestHeader { tickets, ..self.header.clone() }, ..self.clone() }
    }

    /// Sends a request to the shard of `inode`.
    pub async fn about(&self, inode: u64, op: shard_request::Op) -> pb::ShardReply {
        let header = Some(self.header.clone());
        let shard = InodeId(inode).shard().0.into();
        let request = self.request(pb::ShardRequest { header, shard, op: Some(op), share: None });
        ShardServiceClient::new(self.channel.clone()).call(request).await.expect("an answer").into_inner()
    }

    /// Returns whether `Fetch`, `FetchMany` and `Check` are answered for a block.
    pub async fn reads(&self, of: &pb::Block) -> [bool; 3] {
        let mut client = BlockServiceClient::new(self.channel.clone());
        let header = Some(self.header.clone());
        let pb::Block { block_service, block, crc, .. } = *of;
        let one =
            pb::FetchBlockRequest { header: header.clone(), block_service, block, offset: 0, length: 1 };
        let first = client.fetch(self.request(one)).await.expect("a stream").into_inner().message().await;
        let ranges = vec![pb::BlockRange { block_service, block, length: 1, ..Default::default() }];
        let many =
            client.fetch_many(self.request(pb::FetchBlocksRequest { header: header.clone(), ranges })).await;
        let blocks = vec![pb::ExpectedBlock { block_service, block, size: 1, crc }];
        let checked = client.check(self.request(pb::CheckBlocksRequest { header, blocks })).await;
        [
            matches!(
                first.expect("a part").and_then(|reply| reply.part),
                Some(pb::fetch_block_reply::Part::Data(_))
            ),
            !many.expect("an answer").into_inner().results.is_empty(),
            !checked.expect("an answer").into_inner().results.is_empty(),
        ]
    }

    /// Reads the attributes of the root directory and returns the status code. A refusal must come from the
    /// port, not from the shard.
    pub async fn stat(&self) -> Code {
        match self.shard(shard_request::Op::Stat(pb::Stat { inode: InodeId::ROOT.0, at: 0 })).await {
            Ok(shard_reply::Result::Stat(_)) => Code::Ok,
            Ok(other) => panic!("{other:?}"),
            Err(status) => status.code(),
        }
    }

    /// Makes each block service call with an empty request, and returns the status codes.
    pub async fn blocks(&self) -> [Code; 9] {
        let mut client = BlockServiceClient::new(self.channel.clone());
        let parts = tokio_stream::iter([pb::WriteBlockRequest::default()]);
        let mut calls = BlockCallsClient::new(self.channel.clone());
        let envelopes = tokio_stream::iter([pb::Envelope::default()]);
        let mut spans = BlockSpansClient::new(self.channel.clone());
        let span_parts = tokio_stream::iter([pb::WriteSpanRequest::default()]);
        [
            code(client.write(self.request(parts)).await),
            code(client.fetch(self.request(pb::FetchBlockRequest::default())).await),
            code(client.erase(self.request(pb::EraseBlocksRequest::default())).await),
            code(client.write_many(self.request(pb::WriteBlocksRequest::default())).await),
            code(client.fetch_many(self.request(pb::FetchBlocksRequest::default())).await),
            code(client.check(self.request(pb::CheckBlocksRequest::default())).await),
            code(calls.open_writes(self.request(envelopes)).await),
            code(spans.write_span(self.request(span_parts)).await),
            code(client.stats(self.request(pb::BlockStatsRequest::default())).await),
        ]
    }
}

fn code<T>(answer: Result<Response<T>, Status>) -> Code {
    answer.map_or_else(|status| status.code(), |_| Code::Ok)
}

/// Returns the key that signs the cluster's passes.
pub fn key(up: &Up) -> eggs_proto::mac::Key {
    let secret = Secret::load(&up.data().join("secret")).expect("a secret");
    pass::key(&secret.to_array())
}

/// Parses the line that `eggsctl user add` prints: a prefix, followed by the login and a CRC-32 in base32.
pub fn login(line: &str) -> pb::Login {
    const DIGITS: &[u8] = b"abcdefghijklmnopqrstuvwxyz234567";
    let word = line.strip_prefix("eggs-login-").expect("a login");
    let digits = word.bytes().map(|digit| DIGITS.iter().position(|known| *known == digit).expect("base32"));
    let bits: Vec<usize> = digits.flat_map(|digit| (0..5).rev().map(move |bit| digit >> bit & 1)).collect();
    let byte = |bits: &[usize; 8]| bits.iter().fold(0, |byte, bit| byte << 1 | *bit as u8);
    let bytes: Vec<u8> = bits.as_chunks::<8>().0.iter().map(byte).collect();
    let (login, crc) = bytes.split_last_chunk().expect("a CRC");
    assert_eq!(crc32fast::hash(login), u32::from_le_bytes(*crc));
    prost::Message::decode(login).expect("a login")
}
