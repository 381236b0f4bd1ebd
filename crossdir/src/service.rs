//! The coordinator's lifecycle: open, join the cluster, drive transactions while leading, and stop.

use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};

use axum::Router;
use eggs_consensus::GroupId;
use eggs_crossdir_core::CrossdirMachine;
use eggs_daemon::server;
use eggs_daemon::{BoxFuture, CancellationToken};
use eggs_proto::limits::MESSAGE_BYTES_MAX;
use eggs_proto::pb;
use eggs_proto::pb::crossdir_service_server::{CrossdirService, CrossdirServiceServer};
use eggs_replica::{Config, Reported, StartError, Store, StoreService};
use tokio::sync::mpsc;
use tonic::{Request, Response, Status};

use crate::driving::{self, DriverEvent, GROUP};
use crate::handler::{CrossdirHandler, SHELL};
use crate::shards::ShardDispatcher;

/// The coordinator's replica in one process.
#[derive(Debug)]
pub struct Service {
    handler: CrossdirHandler,
    /// The events for the driving task, which starts when the shards are known.
    events: Mutex<Option<mpsc::UnboundedReceiver<DriverEvent>>>,
    store: Store,
}

eggs_replica::methods_of_0_2_0!(Service);

impl StoreService for Service {
    fn open(config: Config) -> Result<Service, StartError> {
        let secret = config.secret.clone();
        let (driving, events) = driving::channel();
        let told = driving.events.clone();
        let on_event = move |event| {
            // If the driver task is not running, the event can be dropped, because the task reads its initial
            // state from the coordinator's rows.
            let _ = told.send(DriverEvent::Consensus(event));
        };
        let machine = |group: GroupId| (group == GROUP).then_some(CrossdirMachine);
        let store = Store::open(config.with_kind(pb::StoreKind::StoreCrossdir), machine, on_event)?;
        let handler = CrossdirHandler {
            shell: store.shell(SHELL),
            driving,
            secret,
            joined: Arc::new(OnceLock::new()),
            registry: Arc::default(),
            quotas: eggs_replica::Quotas::new(store.handle().clone()),
        };
        Ok(Service { handler, events: Mutex::new(Some(events)), store })
    }

    fn store(&self) -> &Store {
        &self.store
    }

    fn router(&self) -> Router {
        let service = CrossdirServiceServer::new(Transport { handler: self.handler.clone() })
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        server::grpc(service)
    }

    /// Runs the service, driving transactions while this daemon is the coordinator's leader.
    fn run<'a>(
        &'a self,
        advertised: &'a str,
        stop: CancellationToken,
    ) -> BoxFuture<'a, Result<(), StartError>> {
        Box::pin(async move {
            let Some(joined) = self.store.join(false, &stop).await? else { return Ok(()) };
            let consensus = self.store.handle().clone();
            let client = eggs_replica::ShardClient::new(
                joined.map.clone(),
                consensus.clone(),
                joined.cluster(),
                self.handler.secret.clone(),
            );
            self.handler.quotas.set_shards(client.clone());
            let shards = ShardDispatcher::new(joined.map.clone(), client);
            let failed = |why| StartError::Failed { name: "crossdir", why };
            let events = self.events.lock().take();
            let events = events.ok_or_else(|| failed("run was called twice".to_owned()))?;
            let driving = driving::drive(events, self.handler.driving.clone(), consensus, shards.clone());
            let _ = self.handler.registry.set(joined.registry.clone());
            let _ = self.handler.joined.set((joined.cluster(), shards));
            let reported = || -> BoxFuture<'_, Reported> { Box::pin(self.handler.reported()) };
            tokio::select! {
                result = self.store.serve(&joined, advertised, &reported, stop) => result,
                result = driving => result.map_err(failed),
            }
        })
    }

    /// Stops the service. The next leader resumes any transactions in progress.
    fn stop(self) {
        self.store.stop();
    }
}

struct Transport {
    handler: CrossdirHandler,
}

#[tonic::async_trait]
impl CrossdirService for Transport {
    async fn call(
        &self,
        request: Request<pb::CrossdirRequest>,
    ) -> Result<Response<pb::CrossdirReply>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let caller = server::caller_of(&extensions);
        let here = |request| self.handler.call(request, &caller);
        self.handler.shell.relay.answer(request, &metadata, &extensions, here).await.map(Response::new)
    }
}
