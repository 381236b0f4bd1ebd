//! The coordinator's life: open, join the cluster, drive while it leads, stop.

use eggs_daemon::BoxFuture;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};

use axum::Router;
use eggs_consensus::{GroupId, PeerHandler};
use eggs_crossdir_core::CrossdirMachine;
use eggs_daemon::server::{self, Routes};
use eggs_daemon::{CancellationToken, Secret};
use eggs_proto::limits::MESSAGE_BYTES_MAX;
use eggs_proto::pb;
use eggs_proto::pb::crossdir_service_server::{CrossdirService, CrossdirServiceServer};
use eggs_replica::{Reported, Settings, StartError, Store};
use tokio::sync::mpsc;
use tonic::{Request, Response, Status};

use crate::config::Config;
use crate::driving::{self, Event, GROUP};
use crate::handler::{Handler, SHELL};
use crate::shards::Shards;

/// The coordinator's replica in one process.
#[derive(Debug)]
pub struct Service {
    handler: Handler,
    /// The events for the driving task, which starts when the shards are known.
    events: Mutex<Option<mpsc::UnboundedReceiver<Event>>>,
    store: Store,
    secret: Secret,
}

impl Service {
    /// Opens the data directory and applies the log to the state. Blocks; must be called within a tokio runtime, on a
    /// thread that may block.
    ///
    /// # Errors
    /// See [`Store::open`].
    pub fn open(config: Config) -> Result<Service, StartError> {
        let Config { data, secret, shuckle, host, read_lease, snapshot_bytes_per_second } = config;
        let kind = pb::StoreKind::StoreCrossdir;
        let settings = Settings {
            data,
            kind,
            host,
            secret: secret.clone(),
            shuckle,
            read_lease,
            snapshot_bytes_per_second,
        };
        let (driving, events) = driving::channel();
        let told = driving.events.clone();
        let on_event = move |event| {
            // Without a task there is nothing to drive. It will start from the rows.
            let _ = told.send(Event::Consensus(event));
        };
        let machine = |group: GroupId| (group == GROUP).then_some(CrossdirMachine);
        let store = Store::open(settings, machine, on_event)?;
        let handler = Handler {
            shell: store.shell(SHELL),
            driving,
            secret: secret.clone(),
            joined: Arc::new(OnceLock::new()),
        };
        Ok(Service { handler, events: Mutex::new(Some(events)), store, secret })
    }

    /// Its routes on the port, without those for other stores: see [`peers`](Service::peers).
    pub fn router(&self) -> Router {
        let service = CrossdirServiceServer::new(Transport { handler: self.handler.clone() })
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        server::grpc(service)
    }

    /// The handler for other stores. The port has one `peer_streams` for all stores behind it.
    pub fn peers(&self) -> PeerHandler {
        self.store.peers()
    }

    /// Lets the port speak TLS with other hosts, which reach it at `advertised`.
    pub fn encrypted(&self, routes: Routes, advertised: &str) -> Routes {
        self.store.encrypted(routes, advertised)
    }

    /// Checks the service.
    ///
    /// # Errors
    /// A message for people if it does not work as it should.
    pub fn health(&self) -> Result<(), String> {
        self.store.health()
    }

    /// Joins the cluster, registers as `advertised`, and runs transactions while it leads, until `stop`.
    ///
    /// # Errors
    /// Those that no retry solves, and the end of the consensus thread.
    pub fn run<'a>(
        &'a self,
        advertised: &'a str,
        stop: CancellationToken,
    ) -> BoxFuture<'a, Result<(), StartError>> {
        Box::pin(async move {
            let Some(joined) = self.store.join(false, &stop).await? else { return Ok(()) };
            let consensus = self.store.handle().clone();
            let shards =
                Shards::new(joined.map.clone(), consensus.clone(), joined.cluster(), self.secret.clone());
            let failed = |why| StartError::Failed { name: "crossdir", why };
            let events = self.events.lock().take();
            let events = events.ok_or_else(|| failed("run was called twice".to_owned()))?;
            let driving = driving::drive(events, self.handler.driving.clone(), consensus, shards.clone());
            let _ = self.handler.joined.set((joined.cluster(), shards));
            let reported = || -> BoxFuture<'_, Reported> { Box::pin(self.handler.reported()) };
            tokio::select! {
                result = self.store.serve(&joined, advertised, &reported, stop) => result,
                result = driving => result.map_err(failed),
            }
        })
    }

    /// Finishes what was accepted and makes the state durable. Blocks for as long as that takes. The next leader
    /// continues transactions in progress.
    pub fn stop(self) {
        self.store.stop();
    }
}

struct Transport {
    handler: Handler,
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
