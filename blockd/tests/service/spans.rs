//! Tests of blocks that the service computes from a span, over real gRPC on loopback.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use eggs_blockd::DiskConfig;
use eggs_blockd::store::{Doing, Fault, Faults, Options};
use eggs_blockd_core::Identity;
use eggs_client_core::encode::{Encoded, encode};
use eggs_client_core::fanout::{describe, streamed_pieces};
use eggs_client_core::layout::Layout;
use eggs_daemon::channel;
use eggs_proto::pb::block_spans_client::BlockSpansClient;
use eggs_proto::pb::write_span_request::Part;
use eggs_proto::{BlockError, ServiceError as _, pb};
use rustix::io::Errno;
use tonic::Streaming;

use crate::support::*;

/// The results of blocks by their indexes, or the error of the whole request.
type Results = Result<BTreeMap<u32, Result<Bytes, BlockError>>, BlockError>;

/// A daemon with one disk for each block of RS(2,2).
struct Host {
    daemon: Daemon,
    disks: Vec<Identity>,
    faults: Vec<Arc<Faults>>,
    _folder: tempfile::TempDir,
}

/// A span, and a valid description of all its blocks.
struct Span {
    encoded: Encoded,
    fanout: pb::SpanFanout,
}

impl Span {
    fn block(&self, index: usize) -> Bytes {
        self.encoded.slices(index).concat().into()
    }

    fn parts(&self) -> Vec<Part> {
        let start = pb::WriteSpanStart { header: Some(header()), fanout: Some(self.fanout.clone()) };
        // Use chunks that do not match the pieces of the rows.
        let stream = streamed_pieces(&self.encoded).concat();
        let chunks = stream.chunks(100_000).map(|chunk| Part::Data(Bytes::copy_from_slice(chunk)));
        std::iter::once(Part::Start(start)).chain(chunks).collect()
    }

    fn whole(&self) -> pb::WholeSpan {
        pb::WholeSpan { fanout: Some(self.fanout.clone()), data: self.encoded.bytes() }
    }
}

impl Host {
    async fn start() -> Host {
        let folder = tempfile::tempdir().unwrap();
        let paths = ["a", "b", "c", "d"].map(|name| folder.path().join(name));
        let faults: Vec<Arc<Faults>> = paths.iter().map(|_| Arc::default()).collect();
        let configs = paths.iter().zip(&faults).map(|(path, faults)| DiskConfig {
            options: Options { faults: Some(Arc::clone(faults)), ..Default::default() },
            ..disk(path)
        });
        let daemon = Daemon::start(configs.collect()).await;
        Host { daemon, disks: paths.iter().map(identity).collect(), faults, _folder: folder }
    }

    /// Makes a span of `size` bytes, all of whose blocks have the id `block(number)`.
    fn span(&self, number: u64, size: u32) -> Span {
        let layout = Layout::choose(size, 2, 2, 256 << 10).unwrap();
        let bytes = BytesMut::from(contents(number, size as usize));
        let encoded = encode(bytes, layout, &mut Vec::new()).unwrap();
        let mut span = Span { fanout: describe(&encoded, &[]), encoded };
        for (index, disk) in self.disks.iter().enumerate() {
            let pb::WholeBlock { block_service, block, crc, certificate, .. } =
                whole(disk, block(number), &span.block(index));
            span.fanout.blocks.push(pb::FanoutBlock {
                index: index as u32,
                block_service,
                block,
                crc,
                certificate,
            });
        }
        span
    }

    fn proof(&self, span: &Span, index: usize) -> Result<Bytes, BlockError> {
        Ok(proof(
            &self.disks[index],
            eggs_proto::BlockId(span.fanout.blocks[index].block),
            &span.block(index),
        ))
    }

    async fn begin(&self, parts: Vec<Part>) -> Streaming<pb::WriteSpanReply> {
        let mut client = BlockSpansClient::new(channel::connect(&self.daemon.address, None).unwrap());
        let messages = parts.into_iter().map(|part| pb::WriteSpanRequest { part: Some(part) });
        client.write_span(tokio_stream::iter(messages)).await.unwrap().into_inner()
    }

    async fn stream(&self, parts: Vec<Part>) -> Results {
        take(&mut self.begin(parts).await, self.disks.len()).await
    }

    async fn batch(&self, span: pb::WholeSpan) -> Results {
        let request =
            pb::WriteBlocksRequest { header: Some(header()), blocks: Vec::new(), spans: vec![span] };
        let reply = self.daemon.client.clone().write_many(request).await.unwrap().into_inner();
        refused(reply.error)?;
        Ok((0..).zip(reply.results.into_iter().map(proven)).collect())
    }
}

/// Waits for the results of `count` blocks.
async fn take(replies: &mut Streaming<pb::WriteSpanReply>, count: usize) -> Results {
    let mut results = BTreeMap::new();
    while results.len() < count {
        let reply = replies.message().await.unwrap().expect("a result for each block");
        refused(reply.error)?;
        results.insert(reply.index, proven(reply.result.unwrap()));
    }
    Ok(results)
}

fn refused(error: Option<pb::Error>) -> Result<(), BlockError> {
    error.map_or(Ok(()), |error| Err(BlockError::from_code(error.code).unwrap()))
}

fn proven(block: pb::ProvenBlock) -> Result<Bytes, BlockError> {
    match block.result.unwrap() {
        pb::proven_block::Result::Proof(proof) => Ok(proof),
        pb::proven_block::Result::Error(error) => Err(BlockError::from_code(error.code).unwrap()),
    }
}

fn fault(on: Doing, delay: Duration, error: Option<Errno>) -> Vec<Fault> {
    vec![Fault { on, file: ".seg", delay, error, times: u32::MAX }]
}

#[tokio::test(flavor = "multi_thread")]
async fn computed_blocks_are_stored_and_can_be_written_again() {
    let host = Host::start().await;
    for (number, is_streamed) in [(1, false), (2, true)] {
        let span = host.span(number, 700_001);
        let proofs: BTreeMap<_, _> = (0..4).map(|index| (index as u32, host.proof(&span, index))).collect();
        for _ in 0..2 {
            let results =
                if is_streamed { host.stream(span.parts()).await } else { host.batch(span.whole()).await };
            assert_eq!(results.as_ref(), Ok(&proofs));
        }
        for (index, disk) in host.disks.iter().enumerate() {
            let stored = host.daemon.fetch(disk, block(number), 0, span.encoded.layout.block_size()).await;
            assert!(stored == Ok(span.block(index)), "block {index}");
        }
    }
    host.daemon.stop().await;
}

/// Checks BL-17.
#[tokio::test(flavor = "multi_thread")]
async fn each_computed_block_needs_its_certificate_and_its_crc() {
    let host = Host::start().await;
    for (number, is_streamed) in [(1, false), (2, true)] {
        let mut span = host.span(number, 100_000);
        span.fanout.blocks[1].certificate = span.fanout.blocks[0].certificate.clone();
        // Both parity blocks have valid certificates, but each for the contents of the other.
        span.fanout.blocks[2].index = 3;
        span.fanout.blocks[3].index = 2;
        let results =
            if is_streamed { host.stream(span.parts()).await } else { host.batch(span.whole()).await };
        let wrong_crc = Err(BlockError::WrongCrc);
        let expected = [host.proof(&span, 0), Err(BlockError::BadCertificate), wrong_crc.clone(), wrong_crc];
        assert_eq!(Vec::from_iter(results.unwrap().into_values()), expected);
        for disk in &host.disks[1..] {
            assert_eq!(host.daemon.fetch(disk, block(number), 0, 1).await, Err(BlockError::UnknownBlock));
        }
    }
    host.daemon.stop().await;
}

/// Checks BL-17.
#[tokio::test(flavor = "multi_thread")]
async fn hung_or_full_disk_affects_only_its_own_block() {
    let host = Host::start().await;
    // The blocks are longer than what a disk's queue and buffer hold, so the hung disk stalls the stream.
    let span = host.span(1, 5 << 20);
    host.faults[0].set(fault(Doing::Write, Duration::from_secs(600), None));
    host.faults[1].set(fault(Doing::Allocate, Duration::ZERO, Some(Errno::NOSPC)));
    let mut replies = host.begin(span.parts()).await;
    let mut results = take(&mut replies, 3).await.unwrap();
    assert_eq!(results.remove(&1), Some(Err(BlockError::NoSpace)));
    // A stalled machine may make a healthy disk fall behind too, but its block still gets a reply.
    for index in [2, 3] {
        let result = &results[&(index as u32)];
        assert!(*result == host.proof(&span, index) || *result == Err(BlockError::Busy), "{result:?}");
    }
    host.faults[0].clear();
    assert_eq!(take(&mut replies, 1).await, Ok([(0, Err(BlockError::Busy))].into()));
    let again = host.daemon.write(write(&host.disks[0], block(1), &span.block(0))).await;
    assert_eq!(again, host.proof(&span, 0));
    host.daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_spans_are_rejected_and_leave_nothing_behind() {
    let host = Host::start().await;
    let changes: [fn(&mut pb::SpanFanout); 4] = [
        |fanout| fanout.data = 0,
        |fanout| fanout.size = u32::MAX,
        |fanout| fanout.blocks[0].index = 4,
        |fanout| fanout.blocks.clear(),
    ];
    for change in changes {
        let mut span = host.span(1, 10_000);
        change(&mut span.fanout);
        assert_eq!(host.stream(span.parts()).await, Err(BlockError::Malformed));
        assert_eq!(host.batch(span.whole()).await, Err(BlockError::Malformed));
    }

    let span = host.span(1, 10_000);
    let short = pb::WholeSpan { data: span.encoded.bytes().slice(1..), ..span.whole() };
    assert_eq!(host.batch(short).await, Err(BlockError::Malformed));
    // These few bytes would expand to more memory than a batch may use.
    let huge = pb::SpanFanout { cell_size: 16 << 20, stripes: 1, ..span.fanout.clone() };
    assert_eq!(
        host.batch(pb::WholeSpan { fanout: Some(huge), ..span.whole() }).await,
        Err(BlockError::Malformed)
    );

    let start = |number| host.span(number, 10_000).parts().remove(0);
    let data = |length| Part::Data(contents(1, length));
    for (parts, expected) in [
        (vec![], BlockError::Malformed),
        (vec![data(1)], BlockError::Malformed),
        (vec![start(2), start(2)], BlockError::Malformed),
        (vec![start(3), data(0)], BlockError::Malformed),
        (vec![start(4), data(9_999)], BlockError::WrongSize),
    ] {
        assert_eq!(host.stream(parts).await, Err(expected));
    }
    assert!(host.daemon.stats().await.iter().all(|disk| disk.blocks == 0));
    host.daemon.stop().await;
}
