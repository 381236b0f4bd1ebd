//! The gRPC interfaces of the [`ShardHandler`]: one request per call, many requests over one stream, or a batch of
//! coordinator steps.

use std::sync::Arc;

use axum::Router;
use eggs_daemon::server;
use eggs_proto::limits::{ENVELOPE_BYTES_MAX, MESSAGE_BYTES_MAX, STEPS_BYTES_MAX, STEPS_MAX};
use eggs_proto::pb;
use eggs_proto::pb::shard_calls_server::{ShardCalls, ShardCallsServer};
use eggs_proto::pb::shard_service_server::{ShardService, ShardServiceServer};
use eggs_proto::pb::step_service_server::{StepService, StepServiceServer};
use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, FuturesUnordered};
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status, Streaming};

use crate::handler::ShardHandler;

pub(crate) fn router(handler: ShardHandler) -> Router {
    let handler = Arc::new(handler);
    let single = ShardServiceServer::new(Grpc(Arc::clone(&handler)))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let calls =
        ShardCallsServer::new(Grpc(Arc::clone(&handler))).max_decoding_message_size(ENVELOPE_BYTES_MAX);
    let steps = StepServiceServer::new(Grpc(handler))
        .max_decoding_message_size(STEPS_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    server::grpc(single).merge(server::grpc(calls)).merge(server::grpc(steps))
}

async fn answer(
    handler: &ShardHandler,
    request: pb::ShardRequest,
    metadata: &MetadataMap,
    extensions: &Extensions,
) -> Result<pb::ShardReply, Status> {
    let caller = server::caller_of(extensions);
    handler.shell.relay.answer(request, metadata, extensions, |request| handler.call(request, &caller)).await
}

struct Grpc(Arc<ShardHandler>);

#[tonic::async_trait]
impl ShardService for Grpc {
    async fn call(&self, request: Request<pb::ShardRequest>) -> Result<Response<pb::ShardReply>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        answer(&self.0, request, &metadata, &extensions).await.map(Response::new)
    }
}

#[tonic::async_trait]
impl ShardCalls for Grpc {
    type OpenStream = server::Replies;

    async fn open(
        &self,
        request: Request<Streaming<pb::Envelope>>,
    ) -> Result<Response<server::Replies>, Status> {
        let call = Arc::new((Arc::clone(&self.0), request.metadata().clone(), request.extensions().clone()));
        server::calls(request, move |request: pb::ShardRequest| {
            let call = Arc::clone(&call);
            async move {
                let (handler, metadata, extensions) = &*call;
                request.op.as_ref().filter(|op| op.is_short())?;
                answer(handler, request, metadata, extensions).await.ok()
            }
        })
    }
}

#[tonic::async_trait]
impl StepService for Grpc {
    type CallStream = BoxStream<'static, Result<pb::StepReply, Status>>;

    async fn call(&self, request: Request<pb::Steps>) -> Result<Response<Self::CallStream>, Status> {
        let (metadata, extensions, pb::Steps { requests }) = request.into_parts();
        if requests.len() > STEPS_MAX {
            return Err(Status::invalid_argument(format!("more than {STEPS_MAX} steps in one call")));
        }
        // Only daemons may send batches, because replies that are buffered here do not count against the
        // limit on unread replies (WI-4).
        let has_secret = |request: &pb::ShardRequest| {
            request.header.as_ref().is_some_and(|header| self.0.secret.matches(&header.secret))
        };
        if !requests.iter().all(has_secret) {
            return Err(Status::permission_denied("transaction steps require the cluster secret"));
        }
        let call = Arc::new((Arc::clone(&self.0), metadata, extensions));
        let step = |(index, request)| {
            let call = Arc::clone(&call);
            async move {
                let (handler, metadata, extensions) = &*call;
                let reply = answer(handler, request, metadata, extensions).await?;
                Ok(pb::StepReply { index, reply: Some(reply) })
            }
        };
        let replies: FuturesUnordered<_> = (0..).zip(requests).map(step).collect();
        Ok(Response::new(replies.boxed()))
    }
}
