//! `eggs-csi controller`: creates, expands and deletes volumes and snapshots.
//!
//! The controller is stateless. Each volume and snapshot has a [record](records) in the cluster, which is
//! written before anything else is created and removed after everything else. An interrupted call can
//! therefore be retried, and the [sweeper](sweep) finds what is left to delete. Requests are interpreted in
//! [`plan`], without contacting the cluster.

mod args;
mod create;
mod error;
mod logins;
mod names;
mod plan;
mod records;
mod secrets;
mod snapshots;
mod sweep;
mod volumes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use eggs_client::{Client, ClientBuilder};
use eggs_daemon::CancellationToken;
use parking_lot::Mutex;
use tokio::sync::{MutexGuard, Notify, OnceCell};
use tokio::time::timeout;
use tonic::Code;

pub use args::Args;
use error::{CallError, Result, unless_missing};
use records::VolumesRoot;
use secrets::Secrets;

use crate::grpc::{self, GrpcRoutes};
use crate::pb::controller_service_capability::{self, rpc};
use crate::{identity, pb};

/// Maximum time that a call waits for the cluster's first reply, or for other calls. After that the caller
/// retries.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The gRPC paths of the calls.
pub mod call {
    pub const CAPABILITIES: &str = "/csi.v1.Controller/ControllerGetCapabilities";
    pub const CREATE_VOLUME: &str = "/csi.v1.Controller/CreateVolume";
    pub const DELETE_VOLUME: &str = "/csi.v1.Controller/DeleteVolume";
    pub const EXPAND_VOLUME: &str = "/csi.v1.Controller/ControllerExpandVolume";
    pub const VALIDATE_VOLUME: &str = "/csi.v1.Controller/ValidateVolumeCapabilities";
    pub const LIST_VOLUMES: &str = "/csi.v1.Controller/ListVolumes";
    pub const CREATE_SNAPSHOT: &str = "/csi.v1.Controller/CreateSnapshot";
    pub const DELETE_SNAPSHOT: &str = "/csi.v1.Controller/DeleteSnapshot";
    pub const LIST_SNAPSHOTS: &str = "/csi.v1.Controller/ListSnapshots";
}

/// Serves until `stop` is cancelled. Starts listening immediately, even while the cluster is down.
pub async fn run(args: Args, stop: CancellationToken) -> anyhow::Result<()> {
    let controller = Arc::new(Controller {
        root: args.root.clone(),
        cluster: args.cluster()?,
        client: OnceCell::new(),
        secrets: Secrets::new(&args.kubernetes, &args.driver.driver_name)?,
        busy: Mutex::default(),
        references: tokio::sync::Mutex::new(()),
        has_garbage: Notify::new(),
    });
    let listener = grpc::bind(&args.socket)?;
    tracing::info!(socket = %args.socket.display(), version = eggs_daemon::VERSION, "ready");
    let routes = routes(identity::routes(&args.driver), &controller);
    let sweeping = stop.run_until_cancelled(Box::pin(controller.sweep()));
    tokio::join!(grpc::serve(listener, routes, stop.clone()), sweeping);
    Ok(())
}

fn routes(routes: GrpcRoutes, controller: &Arc<Controller>) -> GrpcRoutes {
    macro_rules! to {
        ($method:ident) => {
            |controller: Arc<Controller>, request| async move {
                Box::pin(controller.$method(request)).await.map_err(tonic::Status::from)
            }
        };
    }
    routes
        .with(call::CAPABILITIES, controller, |_, _: pb::ControllerGetCapabilitiesRequest| async {
            Ok(capabilities())
        })
        .with(call::CREATE_VOLUME, controller, to!(create_volume))
        .with(call::DELETE_VOLUME, controller, to!(delete_volume))
        .with(call::EXPAND_VOLUME, controller, to!(expand_volume))
        .with(call::VALIDATE_VOLUME, controller, to!(validate_volume))
        .with(call::LIST_VOLUMES, controller, to!(list_volumes))
        .with(call::CREATE_SNAPSHOT, controller, to!(create_snapshot))
        .with(call::DELETE_SNAPSHOT, controller, to!(delete_snapshot))
        .with(call::LIST_SNAPSHOTS, controller, to!(list_snapshots))
}

fn capabilities() -> pb::ControllerGetCapabilitiesResponse {
    let all = [
        rpc::Type::CreateDeleteVolume,
        rpc::Type::ListVolumes,
        rpc::Type::ExpandVolume,
        rpc::Type::CloneVolume,
        rpc::Type::CreateDeleteSnapshot,
        rpc::Type::ListSnapshots,
        rpc::Type::SingleNodeMultiWriter,
    ];
    let capabilities = all.map(|kind| {
        let rpc = controller_service_capability::Rpc { r#type: kind.into() };
        pb::ControllerServiceCapability { r#type: Some(controller_service_capability::Type::Rpc(rpc)) }
    });
    pb::ControllerGetCapabilitiesResponse { capabilities: capabilities.into() }
}

struct Controller {
    /// The directory of the volumes, without a trailing slash.
    root: String,
    cluster: ClientBuilder,
    client: OnceCell<Client>,
    secrets: Secrets,
    /// The IDs of the volumes and snapshots on which a call is currently working.
    busy: Mutex<BTreeSet<String>>,
    /// A lock that keeps a source volume or snapshot from being deleted while a call starts to use it. Held
    /// from the check that the source is not deleted until its contents are protected, and also while a
    /// record is marked as deleted.
    references: tokio::sync::Mutex<()>,
    /// Wakes the sweeper, the task that cleans up deleted volumes and snapshots.
    has_garbage: Notify,
}

/// Guard that gives one call exclusive access to a volume or snapshot ID.
struct VolumeIdGuard<'a> {
    controller: &'a Controller,
    id: String,
}

impl Drop for VolumeIdGuard<'_> {
    fn drop(&mut self) {
        self.controller.busy.lock().remove(&self.id);
    }
}

impl Controller {
    /// Claims an ID for this call. Fails with `Aborted` while another call holds the ID, as CSI requires.
    fn turn(&self, id: String) -> Result<VolumeIdGuard<'_>> {
        if !self.busy.lock().insert(id.clone()) {
            return Err(CallError::new(Code::Aborted, format!("an earlier call is still working on {id}")));
        }
        Ok(VolumeIdGuard { controller: self, id })
    }

    async fn hold_references(&self) -> Result<MutexGuard<'_, ()>> {
        let held = timeout(WAIT_MAX, self.references.lock()).await;
        held.map_err(|_| CallError::new(Code::Unavailable, "other calls are waiting for the cluster"))
    }

    /// Returns the directory of the volumes, creating it if it is missing.
    async fn root(&self) -> Result<VolumesRoot> {
        let connecting = self.client.get_or_try_init(|| self.cluster.clone().connect());
        let connected = timeout(WAIT_MAX, connecting).await;
        let client =
            connected.map_err(|_| CallError::new(Code::Unavailable, "the cluster is not responding"))??;
        let directory = match unless_missing(client.directory(&self.root).await)? {
            Some(directory) => directory,
            None => {
                client.mkdir_all(&self.root).await?;
                client.directory(&self.root).await?
            }
        };
        Ok(VolumesRoot { client: client.clone(), directory, path: self.root.clone() })
    }
}
