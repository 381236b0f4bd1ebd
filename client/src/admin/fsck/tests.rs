//! Tests of `fsck` on a shard that is damaged, or that changes during the check.

use std::sync::Arc;

use eggs_proto::pb::shard_service_server::{ShardService, ShardServiceServer};
use eggs_proto::pb::{shard_reply, shard_request};
use eggs_proto::{ClusterId, InodeType, ServiceError, ShardError};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

use super::*;
use crate::connection::shared::ClientShared;
use crate::types::Options;

const ROOT: InodeId = InodeId::ROOT;

/// A shard with directories that the root owns.
struct FakeShard {
    /// The only directory that has a name.
    named: InodeId,
    /// A directory whose row the shard cannot read.
    damaged: InodeId,
}

#[tonic::async_trait]
impl ShardService for FakeShard {
    async fn call(&self, request: Request<pb::ShardRequest>) -> Result<Response<pb::ShardReply>, Status> {
        let result = match request.into_inner().op {
            Some(shard_request::Op::OpenMany(op)) if !op.inodes.contains(&self.damaged.0) => {
                let opened = op.inodes.into_iter().map(|inode| {
                    let attributes = pb::Attributes { inode, parent: Some(ROOT.0), ..Default::default() };
                    pb::Opened { attributes: Some(attributes), ..Default::default() }
                });
                shard_reply::Result::OpenMany(pb::OpenManyReply { inodes: opened.collect() })
            }
            Some(shard_request::Op::List(_)) => {
                let name = "named".into();
                let target = self.named.0;
                let entries = vec![pb::Entry { name, target, created_at: 1, ..Default::default() }];
                shard_reply::Result::List(pb::ListReply { entries, ..Default::default() })
            }
            _ => shard_reply::Result::Error(ShardError::Internal.bare()),
        };
        Ok(Response::new(pb::ShardReply {
            header: None,
            result: Some(result),
            tickets: Vec::new(),
            shared: None,
        }))
    }
}

/// Starts a server for this shard, and returns a client of that single-shard cluster and the server's task.
async fn connect(shard: FakeShard) -> (Client, AbortOnDropHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = tonic::transport::Server::builder().add_service(ShardServiceServer::new(shard));
    let server = tokio::spawn(async move {
        server.serve_with_incoming(TcpListenerStream::new(listener)).await.unwrap();
    });
    let shared = ClientShared::new(Options::new(address.clone()), ClusterId([1; 16]), None, None);
    let store = pb::StoreInfo { id: 1, address, ..Default::default() };
    let group = pb::GroupPlace { group: ROOT.shard().0.into(), voters: vec![1], ..Default::default() };
    shared.learn(&pb::ClusterMapReply { stores: vec![store], groups: vec![group], ..Default::default() });
    (Client::new(Arc::new(shared)), AbortOnDropHandle::new(server))
}

fn directories() -> [InodeId; 3] {
    [1, 2, 3].map(|n| InodeId::new(InodeType::Directory, ROOT.shard(), n))
}

#[tokio::test]
async fn unreadable_directory_does_not_abort_fsck() {
    let [named, damaged, other] = directories();
    let (client, _server) = connect(FakeShard { named, damaged }).await;
    let owners = client.owners(vec![named, damaged, other]).await.unwrap();
    assert_eq!(owners, [(named, Some(ROOT)), (damaged, None), (other, Some(ROOT))]);
    let name = DirectoryEdge { directory: ROOT, name: "damaged".into(), created_at: Time(1) };
    assert!(!client.holds(&Suspicion::WrongOwner(damaged, name)).await.unwrap());
}

#[tokio::test]
async fn directory_linked_during_check_is_not_an_orphan() {
    let [named, damaged, unnamed] = directories();
    let (client, _server) = connect(FakeShard { named, damaged }).await;
    let differences = [named, unnamed].map(|child| Difference { parent: ROOT, child, surplus: 1 });
    let suspicions = client.suspect(differences.to_vec()).await.unwrap();
    assert_eq!(suspicions, [Suspicion::Orphan(unnamed)]);
}
