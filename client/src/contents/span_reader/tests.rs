//! Tests of reading a span whose block services are slow, unresponsive or faulty. The services are simulated
//! in this process.

use std::collections::BTreeMap;
use std::pin::Pin;

use bytes::BytesMut;
use eggs_client_core::encode::encode;
use eggs_client_core::layout::Layout;
use eggs_client_core::span::{Body, StoredBlock};
use eggs_proto::pb::block_service_server::{BlockService, BlockServiceServer};
use eggs_proto::pb::{self, fetch_block_reply::Part};
use eggs_proto::{BlockError, ClusterId, ServiceError};
use futures_util::stream::{self, Stream};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming};

use super::*;
use crate::connection::shared::ClientShared;
use crate::types::Options;

const SLOW: Duration = Duration::from_millis(100);
/// A delay that is longer than any test runs.
const NEVER: Duration = Duration::from_secs(3600);

/// Fake block services that share one port. Maps each service id to its response delay and its single block.
#[derive(Clone)]
struct FakeBlockServices(Arc<BTreeMap<u64, (Duration, Bytes)>>);

type Answers = Pin<Box<dyn Stream<Item = Result<pb::FetchBlockReply, Status>> + Send>>;

#[tonic::async_trait]
impl BlockService for FakeBlockServices {
    type FetchStream = Answers;

    async fn fetch(&self, request: Request<pb::FetchBlockRequest>) -> Result<Response<Answers>, Status> {
        let request = request.into_inner();
        let parts = match self.0.get(&request.block_service) {
            None => vec![Part::Error(BlockError::UnknownBlock.with("no such block"))],
            Some((delay, block)) => {
                sleep(*delay).await;
                let range = request.offset as usize..(request.offset + request.length) as usize;
                vec![Part::Data(block.slice(range)), Part::Crc(0)]
            }
        };
        let replies = parts.into_iter().map(|part| Ok(pb::FetchBlockReply { part: Some(part) }));
        Ok(Response::new(Box::pin(stream::iter(replies))))
    }

    async fn write(
        &self,
        _: Request<Streaming<pb::WriteBlockRequest>>,
    ) -> Result<Response<pb::WriteBlockReply>, Status> {
        Err(Status::unimplemented("write"))
    }

    async fn erase(
        &self,
        _: Request<pb::EraseBlocksRequest>,
    ) -> Result<Response<pb::EraseBlocksReply>, Status> {
        Err(Status::unimplemented("erase"))
    }

    async fn write_many(
        &self,
        _: Request<pb::WriteBlocksRequest>,
    ) -> Result<Response<pb::WriteBlocksReply>, Status> {
        Err(Status::unimplemented("write_many"))
    }

    async fn fetch_many(
        &self,
        request: Request<pb::FetchBlocksRequest>,
    ) -> Result<Response<pb::FetchBlocksReply>, Status> {
        let range = request.into_inner().ranges.remove(0);
        let (delay, block) = self.0.get(&range.block_service).ok_or_else(|| Status::not_found("block"))?;
        sleep(*delay).await;
        let [start, length, cell_size] = [range.offset, range.length, range.cell_size].map(|n| n as usize);
        let cell = start / cell_size * cell_size;
        let end = start + length;
        let before = crc32fast::hash(&block[cell..start]);
        let rest = Some(pb::RestOfCell { before, after: crc32fast::hash(&block[end..cell + cell_size]) });
        let result = Some(pb::fetched_range::Result::Data(block.slice(start..end)));
        let results = vec![pb::FetchedRange { result, rest, crc: 0 }];
        Ok(Response::new(pb::FetchBlocksReply { results, ..Default::default() }))
    }

    async fn check(
        &self,
        _: Request<pb::CheckBlocksRequest>,
    ) -> Result<Response<pb::CheckBlocksReply>, Status> {
        Err(Status::unimplemented("check"))
    }

    async fn stats(
        &self,
        _: Request<pb::BlockStatsRequest>,
    ) -> Result<Response<pb::BlockStatsReply>, Status> {
        Err(Status::unimplemented("stats"))
    }

    async fn list(
        &self,
        _: Request<pb::ListObjectsRequest>,
    ) -> Result<Response<pb::ListObjectsReply>, Status> {
        Err(Status::unimplemented("list"))
    }

    async fn backup(
        &self,
        _: Request<pb::BackupFilesRequest>,
    ) -> Result<Response<pb::BackupFilesReply>, Status> {
        Err(Status::unimplemented("backup"))
    }
}

struct World {
    span: Arc<StoredSpan>,
    plain: Vec<u8>,
    address: String,
    _server: tokio_util::task::AbortOnDropHandle<()>,
}

impl World {
    /// Serves a span of 4+2 blocks on services 1 to 6, each responding after its `delay`. If `delay` returns
    /// `None`, that service's block is missing.
    async fn start(delay: impl Fn(u64) -> Option<Duration>) -> World {
        let plain: Vec<u8> =
            (0..1_000_000_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 11) as u8).collect();
        let layout = Layout::choose(plain.len() as u32, 4, 2, 16 << 10).unwrap();
        let encoded = encode(BytesMut::from(&plain[..]), layout, &mut Vec::new()).unwrap();
        let new = encoded.new_blocks(3, Vec::new());
        let stored = new.blocks.into_iter().zip(1..).map(|(block, n)| StoredBlock {
            service: BlockServiceId(n),
            block: BlockId(n),
            crc: block.crc,
            cell_crcs: block.cell_crcs,
        });
        let body = Body::Blocks { layout, blocks: stored.collect() };
        let size = plain.len() as u32;
        let span =
            Arc::new(StoredSpan { offset: 0, size, crc: encoded.crc, storage_class: 3, body, copy: None });
        let block = |n: u64| Some((n, (delay(n)?, encoded.slices(n as usize - 1).concat().into())));
        let host = FakeBlockServices(Arc::new((1..=6).filter_map(block).collect()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = tonic::transport::Server::builder().add_service(BlockServiceServer::new(host));
        let serving = async move {
            server.serve_with_incoming(TcpListenerStream::new(listener)).await.unwrap();
        };
        let _server = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(serving));
        World { span, plain, address, _server }
    }

    fn reading(&self, hedge: bool) -> SpanReader {
        // Disable all timeouts, so that only an early hedge gets a read past an unresponsive service.
        let options = Options {
            hedge,
            timeout: NEVER,
            block_timeout: NEVER,
            hedge_after_max: NEVER,
            ..Options::new(self.address.clone())
        };
        let shared = Arc::new(ClientShared::new(options, ClusterId([1; 16]), None, None));
        let service = |id| pb::BlockServiceInfo { id, address: self.address.clone(), ..Default::default() };
        let block_services = (1..=6).map(service).collect();
        shared.learn(&pb::ClusterMapReply { block_services, ..Default::default() });
        SpanReader::new(&Client::new(shared), InodeId(1), "/f")
    }

    /// Reads 4 KiB that service 2 stores in `stripe`. Returns the services that were asked.
    async fn read(&self, reading: &SpanReader, stripe: usize) -> Vec<u64> {
        let Body::Blocks { layout, .. } = &self.span.body else { panic!() };
        let at = stripe * layout.stripe_size() + layout.cell_size();
        let listener = Arc::new(Listener::new());
        let reading = SpanReader { listener: Some(listener.clone()), ..reading.clone() };
        let read = reading.read(&self.span, SpanReadTarget::Bytes(at as u32..at as u32 + 4096));
        let read = tokio::time::timeout(Duration::from_secs(60), read).await.expect("the read hangs");
        assert_eq!(read.unwrap().unwrap().concat(), self.plain[at..at + 4096]);
        listener.fetches.lock().iter().map(|fetch| fetch.service.0).collect()
    }

    /// Reads the same 4 KiB as `read`, but without a listener, so that partial cells are fetched. Returns the
    /// number of bytes fetched.
    async fn read_part(&self, reading: &SpanReader, stripe: usize) -> u64 {
        let Body::Blocks { layout, .. } = &self.span.body else { panic!() };
        let at = stripe * layout.stripe_size() + layout.cell_size();
        let before = reading.client.metrics().block_bytes_read;
        let read = reading.read(&self.span, SpanReadTarget::Bytes(at as u32..at as u32 + 4096)).await;
        assert_eq!(read.unwrap().unwrap().concat(), self.plain[at..at + 4096]);
        reading.client.metrics().block_bytes_read - before
    }
}

/// Checks CL-34.
#[tokio::test(flavor = "multi_thread")]
async fn small_read_fetches_its_size_or_5x_with_unresponsive_disk() {
    let world = World::start(|_| Some(Duration::ZERO)).await;
    assert_eq!(world.read_part(&world.reading(false), 0).await, 4096);

    let world = World::start(|n| Some(if n == 2 { NEVER } else { Duration::ZERO })).await;
    let reading = world.reading(true);
    let mut fetched = Vec::new();
    for stripe in 0..10 {
        fetched.push(world.read_part(&reading, stripe).await);
    }
    // On a busy machine, some reads abandon the partial fetches, so only one read has to match.
    assert!(fetched.contains(&(5 * 4096)), "{fetched:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_partial_fetch_is_awaited_if_hedges_fail() {
    let world = World::start(|n| (n != 1).then_some(if n == 2 { SLOW } else { NEVER })).await;
    let mut fetched = Vec::new();
    for stripe in 0..5 {
        fetched.push(world.read_part(&world.reading(true), stripe).await);
    }
    // On a busy machine, some reads abandon the partial fetch, so only one read has to match.
    assert!(fetched.contains(&4096), "{fetched:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_disk_that_answers_first_is_not_avoided() {
    let world = World::start(|n| Some(if n == 2 { SLOW } else { NEVER })).await;
    let reading = world.reading(true);
    for stripe in 0..3 {
        world.read(&reading, stripe).await;
        assert_eq!(reading.client.shared.standing()(BlockServiceId(2)), Standing::Good);
    }
    assert!(reading.client.metrics().hedges > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_hedges_a_read_waits_for_a_slow_disk() {
    let world = World::start(|n| Some(if n == 2 { SLOW } else { Duration::ZERO })).await;
    let started = Instant::now();
    assert_eq!(world.read(&world.reading(false), 0).await, [2]);
    assert!(started.elapsed() >= SLOW);
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_disks_are_hedged_and_then_avoided() {
    // The hedge budget lasts for this many reads, even if every fetch is slow.
    const READS: usize = 10;
    for silent in [&[2][..], &[1, 2]] {
        let world = World::start(|n| Some(if silent.contains(&n) { NEVER } else { Duration::ZERO })).await;
        let reading = world.reading(true);
        let mut asked = Vec::new();
        for stripe in 0..READS {
            asked.push(world.read(&reading, stripe).await);
        }
        let metrics = reading.client.metrics();
        assert!(metrics.hedges > 0 && metrics.reconstructions > 0, "{metrics:?}");
        assert!(asked[0].contains(&2), "{asked:?}");
        assert!(asked.iter().any(|services| !services.contains(&2)), "{asked:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_blocks_are_reconstructed_and_reported_to_listener() {
    let world = World::start(|n| (n != 2 && n != 6).then_some(Duration::ZERO)).await;
    let mut reading = world.reading(true);
    let listener = Arc::new(Listener::new());
    reading.listener = Some(listener.clone());
    let Body::Blocks { layout, blocks } = &world.span.body else { panic!() };
    for (index, right) in blocks.iter().enumerate() {
        let wanted = SpanReadTarget::Block(index, 0..layout.stripes());
        let block = reading.read(&world.span, wanted).await.unwrap().unwrap().concat();
        assert_eq!(crc32fast::hash(&block), right.crc, "block {index}");
    }
    let told = listener.fetches.lock();
    assert!(told.iter().any(|fetch| fetch.index == 1 && fetch.end == FetchEnd::Missing));
    assert!(told.iter().any(|fetch| fetch.index == 0 && fetch.end == FetchEnd::Came));
}
