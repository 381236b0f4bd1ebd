//! Tests of writing to a block service that cannot compute blocks, like those of release 0.5.0.

use bytes::{Bytes, BytesMut};
use eggs_client_core::encode::encode;
use eggs_client_core::layout::Layout;
use eggs_proto::limits::{LEVEL_0_5_0, LEVEL_0_6_0};
use eggs_proto::pb::block_service_server::{BlockService, BlockServiceServer};
use eggs_proto::{BlockId, BlockServiceId, ClusterId};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Streaming};

use super::*;
use crate::types::Options;

const PROOF: Bytes = Bytes::from_static(b"proof");

/// Accepts every block, and ignores the spans of a batch.
struct OldBlockService;

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl BlockService for OldBlockService {
    async fn write(&self, request: Request<Streaming<pb::WriteBlockRequest>>) -> Reply<pb::WriteBlockReply> {
        request.into_inner().try_collect::<Vec<_>>().await?;
        let result = Some(pb::write_block_reply::Result::Proof(PROOF));
        Ok(Response::new(pb::WriteBlockReply { header: None, result }))
    }

    async fn write_many(&self, request: Request<pb::WriteBlocksRequest>) -> Reply<pb::WriteBlocksReply> {
        let proven = pb::ProvenBlock { result: Some(pb::proven_block::Result::Proof(PROOF)) };
        let results = vec![proven; request.into_inner().blocks.len()];
        Ok(Response::new(pb::WriteBlocksReply { results, ..Default::default() }))
    }

    type FetchStream = bulk::Parts<pb::FetchBlockReply>;

    async fn fetch(&self, _: Request<pb::FetchBlockRequest>) -> Reply<Self::FetchStream> {
        Err(Status::internal("not called"))
    }

    async fn erase(&self, _: Request<pb::EraseBlocksRequest>) -> Reply<pb::EraseBlocksReply> {
        Err(Status::internal("not called"))
    }

    async fn fetch_many(&self, _: Request<pb::FetchBlocksRequest>) -> Reply<pb::FetchBlocksReply> {
        Err(Status::internal("not called"))
    }

    async fn check(&self, _: Request<pb::CheckBlocksRequest>) -> Reply<pb::CheckBlocksReply> {
        Err(Status::internal("not called"))
    }

    async fn stats(&self, _: Request<pb::BlockStatsRequest>) -> Reply<pb::BlockStatsReply> {
        Err(Status::internal("not called"))
    }

    async fn list(&self, _: Request<pb::ListObjectsRequest>) -> Reply<pb::ListObjectsReply> {
        Err(Status::internal("not called"))
    }

    async fn backup(&self, _: Request<pb::BackupFilesRequest>) -> Reply<pb::BackupFilesReply> {
        Err(Status::internal("not called"))
    }
}

/// Writes three mirrored spans of `size` bytes to an old block service in a cluster with this feature level.
/// Returns the number of calls that failed.
async fn failed_calls(level: u32, size: u32) -> u64 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = tonic::transport::Server::builder().add_service(BlockServiceServer::new(OldBlockService));
    let _server =
        AbortOnDropHandle::new(tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener))));
    let options = Options { block_timeout: Duration::from_secs(60), ..Options::new(address.clone()) };
    let shared = Arc::new(ClientShared::new(options, ClusterId([1; 16]), None, None));
    let service = |id| pb::BlockServiceInfo { id, address: address.clone(), ..Default::default() };
    let block_services = (0..3).map(service).collect();
    shared.learn(&pb::ClusterMapReply { block_services, level, ..Default::default() });

    let layout = Layout::choose(size, 1, 2, 256 << 10).unwrap();
    let span = encode(BytesMut::zeroed(size as usize), layout, &mut Vec::new()).unwrap();
    let block = |index: usize| WriteBlock {
        index,
        attempt: 1,
        service: BlockServiceId(index as u64),
        block: BlockId(index as u64),
        size: layout.block_size(),
        crc: 0,
        certificate: Bytes::new(),
    };
    for _ in 0..3 {
        let mut proofs = Vec::new();
        for parcel in shared.parcels((0..3).map(block), &span) {
            proofs.extend(shared.write_parcel(parcel, &span).await.into_iter().map(|(_, proof)| proof));
        }
        assert_eq!(proofs, vec![Ok(PROOF); 3]);
    }
    let metrics = crate::Client::new(shared).metrics();
    metrics.requests.iter().find(|requests| requests.kind == "block_write").unwrap().errors
}

#[tokio::test(flavor = "multi_thread")]
async fn old_block_service_costs_at_most_one_failed_call() {
    for size in [12 << 10, 2 << 20] {
        assert_eq!(failed_calls(LEVEL_0_5_0, size).await, 0, "{size} bytes, before the upgrade");
        assert_eq!(failed_calls(LEVEL_0_6_0, size).await, 1, "{size} bytes, after the upgrade");
    }
}
