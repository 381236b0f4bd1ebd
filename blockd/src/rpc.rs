//! The gRPC layer of the [`Service`]. Rejections are returned inside the reply; a gRPC status indicates a
//! transport problem.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::extract::State;
use axum::middleware::{Next, from_fn_with_state};
use eggs_daemon::server::{Replies, caller_of, calls, grpc, shown_pass};
use eggs_daemon::{Secret, audit};
use eggs_proto::access::Caller;
use eggs_proto::limits::{CELL_PART_BYTES_MAX, ENVELOPE_BYTES_MAX, MESSAGE_BYTES_MAX};
use eggs_proto::pb::block_calls_server::{BlockCalls, BlockCallsServer};
use eggs_proto::pb::block_service_server::{BlockService, BlockServiceServer};
use eggs_proto::pb::block_spans_server;
use eggs_proto::{pb, permission};
use eggs_wire::bulk;
use futures_util::future::BoxFuture;
use futures_util::stream;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::{Request, Response, Status, Streaming};

use crate::limits::{BACKUPS_RECEIVED_MAX, BATCHES_RECEIVED_MAX, TRANSFER_MAX, WAIT_MAX, for_memory};
use crate::service::Service;
use crate::tickets::Tickets;

const NO_SUCH_CALL: &str = "the block services have no such call";

impl Service {
    /// Returns the service's routes, to be merged with other routes on one port. If the cluster does not
    /// require authentication, these routes reject all backup requests.
    pub fn router(&self) -> axum::Router {
        self.routes(None)
    }

    /// Like `router`, but for a cluster with the given secret, whose daemons may send backup requests.
    pub fn router_with(&self, secret: &Secret) -> axum::Router {
        self.routes(Some(secret.clone()))
    }

    fn routes(&self, secret: Option<Secret>) -> axum::Router {
        let server = BlockServiceServer::new(BlockRpc(self.clone()))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let admission = Arc::new(BlockRpcAdmission {
            secret,
            batches: Semaphore::new(for_memory(BATCHES_RECEIVED_MAX)),
            backups: Semaphore::new(for_memory(BACKUPS_RECEIVED_MAX)),
        });
        let calls =
            BlockCallsServer::new(BlockRpc(self.clone())).max_decoding_message_size(ENVELOPE_BYTES_MAX);
        grpc(WithoutCopies(self.clone(), server))
            .merge(grpc(calls))
            .merge(grpc(SpanRpc(self.clone())))
            .layer(from_fn_with_state(admission, admitted))
    }
}

struct BlockRpcAdmission {
    secret: Option<Secret>,
    /// Limits the number of large batch requests that are received concurrently.
    batches: Semaphore,
    backups: Semaphore,
}

impl BlockRpcAdmission {
    /// Returns the caller if the request carries a daemon's access token (pass). This check is needed because
    /// the port ignores tokens if the cluster does not require authentication.
    fn daemon(&self, request: &axum::extract::Request) -> Option<Caller> {
        let shown = std::str::from_utf8(shown_pass(request.headers())?).ok()?;
        Some(self.secret.as_ref()?.gate().open(shown)?.caller()).filter(Caller::is_daemon)
    }
}

/// Admits or rejects a request before its body is read. Checks that the caller is authorized (WI-8), and that
/// there is capacity.
///
/// A request with the contents of many blocks is assembled in memory before our code sees it. It therefore
/// acquires its slot before it is read. Until then it waits at the sender, held back by the flow control
/// window of its stream (BL-9).
async fn admitted(
    State(admission): State<Arc<BlockRpcAdmission>>,
    request: axum::extract::Request,
    next: Next,
) -> axum::response::Response {
    let call = request.uri().path().rsplit('/').next().unwrap_or_default();
    let Some((needs, purpose)) = permission::of_block_call(call) else {
        return Status::unimplemented(NO_SUCH_CALL).into_http();
    };
    let daemon = if needs.secret { admission.daemon(&request) } else { None };
    let caller = daemon.unwrap_or_else(|| caller_of(request.extensions()));
    // A grant on a directory tree is enough for calls other than `Stats` and `List`, because those calls
    // concern individual blocks, for which the caller also needs tickets or certificates.
    let may_by_grant = caller.has_grant(needs.role) && !matches!(call, "Stats" | "List");
    if !caller.may(needs, false) && !may_by_grant {
        audit::refused(&caller, call, "");
        let message = format!("permission denied: {purpose} needs the cluster secret");
        let in_open_cluster = pb::Error { message, ..Default::default() };
        return Status::permission_denied(caller.refusal(in_open_cluster, purpose, needs).message)
            .into_http();
    }
    let receiving = match call {
        "WriteMany" => &admission.batches,
        "Backup" => &admission.backups,
        _ => return next.run(request).await,
    };
    let busy = || Status::resource_exhausted("too many blocks in flight").into_http();
    let Ok(Ok(_place)) = timeout(WAIT_MAX, receiving.acquire()).await else { return busy() };
    timeout(TRANSFER_MAX, next.run(request)).await.unwrap_or_else(|_| busy())
}

/// Handles the two calls that stream a block, and passes all other calls to tonic.
#[derive(Clone)]
struct WithoutCopies(Service, BlockServiceServer<BlockRpc>);

const ANSWERED_BEFORE: &str = "this call does not go through tonic";

impl NamedService for WithoutCopies {
    const NAME: &'static str = BlockServiceServer::<BlockRpc>::NAME;
}

impl tower::Service<axum::extract::Request> for WithoutCopies {
    type Response = axum::http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: axum::extract::Request) -> Self::Future {
        let service = self.0.clone();
        match request.uri().path() {
            bulk::WRITE => Box::pin(async move {
                let reply = service.write(bulk::parts(Body::new(request.into_body()))).await;
                Ok(bulk::respond(stream::iter([reply])))
            }),
            bulk::FETCH => Box::pin(async move {
                let tickets = Tickets::of(request.extensions());
                let request: pb::FetchBlockRequest =
                    match bulk::only(bulk::parts(Body::new(request.into_body()))).await {
                        Ok(request) => request,
                        Err(status) => return Ok(status.into_http()),
                    };
                Ok(match tickets.refusal("Fetch", request.header.as_ref(), [request.block].into_iter()) {
                    None => bulk::respond(ReceiverStream::new(service.fetch(request))),
                    Some(error) => {
                        let part = Some(pb::fetch_block_reply::Part::Error(error));
                        bulk::respond(stream::iter([pb::FetchBlockReply { part }]))
                    }
                })
            }),
            _ => self.1.call(request),
        }
    }
}

/// Serves `BlockSpans`, also without tonic's copies.
#[derive(Clone)]
struct SpanRpc(Service);

impl NamedService for SpanRpc {
    const NAME: &'static str = block_spans_server::SERVICE_NAME;
}

impl tower::Service<axum::extract::Request> for SpanRpc {
    type Response = axum::http::Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: axum::extract::Request) -> Self::Future {
        // The caller was authorized by the method's name, so no other name may lead to a write.
        if request.uri().path() != bulk::WRITE_SPAN {
            return ready(Ok(Status::unimplemented(NO_SUCH_CALL).into_http()));
        }
        let replies = self.0.write_span(bulk::parts(Body::new(request.into_body())));
        ready(Ok(bulk::respond(ReceiverStream::new(replies))))
    }
}

async fn fetch_many(
    service: &Service,
    tickets: &Tickets,
    request: pb::FetchBlocksRequest,
) -> pb::FetchBlocksReply {
    let blocks = request.ranges.iter().map(|range| range.block);
    match tickets.refusal("FetchMany", request.header.as_ref(), blocks) {
        None => service.fetch_many(request).await,
        error => pb::FetchBlocksReply { error, ..Default::default() },
    }
}

#[derive(Debug)]
struct BlockRpc(Service);

#[tonic::async_trait]
impl BlockCalls for BlockRpc {
    type OpenStream = Replies;

    async fn open(&self, request: Request<Streaming<pb::Envelope>>) -> Result<Response<Replies>, Status> {
        let service = self.0.clone();
        let tickets = Tickets::of(request.extensions());
        calls(request, move |request: pb::FetchBlocksRequest| {
            let service = service.clone();
            let tickets = tickets.clone();
            let is_short = matches!(&request.ranges[..], [range] if range.length <= CELL_PART_BYTES_MAX);
            async move { if is_short { Some(fetch_many(&service, &tickets, request).await) } else { None } }
        })
    }

    type OpenWritesStream = Replies;

    async fn open_writes(
        &self,
        request: Request<Streaming<pb::Envelope>>,
    ) -> Result<Response<Replies>, Status> {
        let service = self.0.clone();
        calls(request, move |request: pb::WriteBlocksRequest| {
            let service = service.clone();
            async move { Some(service.write_many(request).await) }
        })
    }
}

#[tonic::async_trait]
impl BlockService for BlockRpc {
    async fn write(
        &self,
        _: Request<Streaming<pb::WriteBlockRequest>>,
    ) -> Result<Response<pb::WriteBlockReply>, Status> {
        Err(Status::internal(ANSWERED_BEFORE))
    }

    type FetchStream = bulk::Parts<pb::FetchBlockReply>;

    async fn fetch(&self, _: Request<pb::FetchBlockRequest>) -> Result<Response<Self::FetchStream>, Status> {
        Err(Status::internal(ANSWERED_BEFORE))
    }

    async fn erase(
        &self,
        request: Request<pb::EraseBlocksRequest>,
    ) -> Result<Response<pb::EraseBlocksReply>, Status> {
        Ok(Response::new(self.0.erase(request.into_inner()).await))
    }

    async fn write_many(
        &self,
        request: Request<pb::WriteBlocksRequest>,
    ) -> Result<Response<pb::WriteBlocksReply>, Status> {
        Ok(Response::new(self.0.write_many(request.into_inner()).await))
    }

    async fn fetch_many(
        &self,
        request: Request<pb::FetchBlocksRequest>,
    ) -> Result<Response<pb::FetchBlocksReply>, Status> {
        let tickets = Tickets::of(request.extensions());
        Ok(Response::new(fetch_many(&self.0, &tickets, request.into_inner()).await))
    }

    async fn check(
        &self,
        request: Request<pb::CheckBlocksRequest>,
    ) -> Result<Response<pb::CheckBlocksReply>, Status> {
        let tickets = Tickets::of(request.extensions());
        let request = request.into_inner();
        let blocks = request.blocks.iter().map(|block| block.block);
        Ok(Response::new(match tickets.refusal("Check", request.header.as_ref(), blocks) {
            None => self.0.check(request).await,
            error => pb::CheckBlocksReply { error, ..Default::default() },
        }))
    }

    async fn list(
        &self,
        request: Request<pb::ListObjectsRequest>,
    ) -> Result<Response<pb::ListObjectsReply>, Status> {
        Ok(Response::new(self.0.list(request.into_inner()).await))
    }

    async fn backup(
        &self,
        request: Request<pb::BackupFilesRequest>,
    ) -> Result<Response<pb::BackupFilesReply>, Status> {
        Ok(Response::new(self.0.backup_files(request.into_inner()).await))
    }

    async fn stats(
        &self,
        request: Request<pb::BlockStatsRequest>,
    ) -> Result<Response<pb::BlockStatsReply>, Status> {
        Ok(Response::new(self.0.stats(&request.into_inner())))
    }
}
