//! A gRPC client for a Unix socket.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use super::codec::BytesCodec;

/// Timeout for a reply. It matches the kubelet's timeout.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Calls the server at a socket. Each call has its own connection, so the server may restart between two.
#[derive(Debug, Clone)]
pub struct UnixGrpcClient {
    socket: PathBuf,
}

impl UnixGrpcClient {
    pub fn new(socket: &Path) -> UnixGrpcClient {
        UnixGrpcClient { socket: socket.to_owned() }
    }

    /// Calls the gRPC method with this path. If nothing listens on the socket, the error code is
    /// `Unavailable`.
    pub async fn call<A: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<A, Status> {
        let exchange = Box::pin(self.exchange(path, request.encode_to_vec().into()));
        let late = |_| Status::deadline_exceeded(format!("{} is not responding", self.socket.display()));
        let reply = tokio::time::timeout(CALL_TIMEOUT, exchange).await.map_err(late)??;
        A::decode(reply).map_err(|error| Status::internal(format!("cannot decode the reply: {error}")))
    }

    async fn exchange(&self, path: &'static str, request: Bytes) -> Result<Bytes, Status> {
        let mut client = tonic::client::Grpc::new(self.connect().await?);
        client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let reply = client.unary(Request::new(request), PathAndQuery::from_static(path), BytesCodec).await?;
        Ok(reply.into_inner())
    }

    async fn connect(&self) -> Result<Channel, Status> {
        let socket = self.socket.clone();
        let connector = tower::service_fn(move |_: http::Uri| {
            let socket = socket.clone();
            async move { UnixStream::connect(socket).await.map(TokioIo::new) }
        });
        // The connector ignores this address.
        let endpoint = Endpoint::from_static("http://localhost");
        endpoint.connect_with_connector(connector).await.map_err(|error| {
            let cause = anyhow::Error::from(error).root_cause().to_string();
            Status::unavailable(format!("cannot connect to {}: {cause}", self.socket.display()))
        })
    }
}
