//! `eggs-csi node`: serves this machine's kubelet (ADR 0072).
//!
//! Staging writes a record, which the [mounter](crate::mounter) uses to mount the volume in the state
//! directory. The kubelet's staging path stays empty, so the kubelet never blocks there on a cluster that is
//! down. Publishing creates a bind mount. This process serves no mounts itself, so pods do not notice when it
//! restarts.

mod binds;
mod registration;
mod request;
pub(crate) mod state;
mod stats;
mod upkeep;
mod volume;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use eggs_daemon::CancellationToken;
use parking_lot::Mutex;

use self::state::{Folder, StateArgs, StateDir};
use self::volume::NodeVolume;
use crate::grpc::{self, GrpcRoutes, Status};
use crate::identity::{self, DriverArgs};
use crate::pb;
use crate::pb::node_service_capability::{self as capability, rpc};

#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    /// The name of this node in Kubernetes
    #[arg(long, value_name = "NAME")]
    node_id: String,
    /// The socket to listen at, with or without unix://. The kubelet must see it at the same path
    #[arg(long, alias = "socket", value_name = "PATH", value_parser = socket)]
    endpoint: PathBuf,
    /// Register with the kubelet through this directory, usually /var/lib/kubelet/plugins_registry
    #[arg(long, value_name = "DIR")]
    registration_dir: Option<PathBuf>,
    #[command(flatten)]
    state: StateArgs,
    #[command(flatten)]
    driver: DriverArgs,
}

fn socket(text: &str) -> io::Result<PathBuf> {
    std::path::absolute(text.strip_prefix("unix://").unwrap_or(text))
}

#[derive(Debug)]
struct NodePlugin {
    id: String,
    state: StateDir,
    /// The volumes that have a folder in the state directory or a call in progress, keyed by folder name.
    volumes: Mutex<BTreeMap<String, Arc<NodeVolume>>>,
}

pub async fn run(args: Args, stop: CancellationToken) -> anyhow::Result<()> {
    let state = StateDir::open(&args.state)?;
    let node = Arc::new(NodePlugin { id: args.node_id, state, volumes: Mutex::default() });
    let serving = grpc::serve(grpc::bind(&args.endpoint)?, routes(&args.driver, &node), stop.clone());
    let name = &args.driver.driver_name;
    let socket = args.registration_dir.map(|directory| directory.join(format!("{name}-reg.sock")));
    let listener = socket.as_deref().map(grpc::bind).transpose()?;
    let registering = async {
        let Some((listener, socket)) = listener.zip(socket) else { return };
        grpc::serve(listener, registration::routes(name, &args.endpoint), stop.clone()).await;
        // The kubelet stops calling when the socket is gone.
        let _ = std::fs::remove_file(socket);
    };
    tracing::info!(endpoint = %args.endpoint.display(), "ready for the kubelet");
    tokio::join!(serving, registering, upkeep::run(&node, &stop));
    Ok(())
}

fn routes(driver: &DriverArgs, node: &Arc<NodePlugin>) -> GrpcRoutes {
    identity::routes(driver)
        .with("/csi.v1.Node/NodeGetInfo", node, |node, _: pb::NodeGetInfoRequest| async move {
            Ok(pb::NodeGetInfoResponse { node_id: node.id.clone(), ..Default::default() })
        })
        .with("/csi.v1.Node/NodeGetCapabilities", node, |_, _: pb::NodeGetCapabilitiesRequest| async {
            Ok(capabilities())
        })
        .with("/csi.v1.Node/NodeStageVolume", node, NodePlugin::stage)
        .with("/csi.v1.Node/NodeUnstageVolume", node, NodePlugin::unstage)
        .with("/csi.v1.Node/NodePublishVolume", node, NodePlugin::publish)
        .with("/csi.v1.Node/NodeUnpublishVolume", node, NodePlugin::unpublish)
        .with("/csi.v1.Node/NodeGetVolumeStats", node, NodePlugin::stats)
}

/// Returns the node capabilities. `VolumeMountGroup` is omitted, so that the kubelet assigns all files to a
/// pod's `fsGroup`.
fn capabilities() -> pb::NodeGetCapabilitiesResponse {
    let all = [rpc::Type::StageUnstageVolume, rpc::Type::GetVolumeStats, rpc::Type::VolumeCondition];
    let all = all.map(|kind| capability::Type::Rpc(capability::Rpc { r#type: kind.into() }));
    pb::NodeGetCapabilitiesResponse {
        capabilities: all.map(|one| pb::NodeServiceCapability { r#type: Some(one) }).into(),
    }
}

impl NodePlugin {
    fn volume(&self, id: &str) -> Result<Arc<NodeVolume>, Status> {
        Ok(self.in_folder(self.state.of_volume(request::id(id)?)))
    }

    fn in_folder(&self, folder: Folder) -> Arc<NodeVolume> {
        let mut volumes = self.volumes.lock();
        let volume = volumes.entry(folder.key.clone());
        Arc::clone(volume.or_insert_with(|| Arc::new(NodeVolume::new(self.state.clone(), folder))))
    }

    /// Returns the volumes that have a folder in the state directory. Other volumes are dropped from the
    /// in-memory map unless they are in use.
    fn volumes(&self) -> io::Result<Vec<Arc<NodeVolume>>> {
        let found = self.state.folders()?.into_iter().map(|folder| self.in_folder(folder)).collect();
        self.volumes.lock().retain(|_, volume| Arc::strong_count(volume) > 1 || volume.folder.exists());
        Ok(found)
    }

    async fn stage(
        self: Arc<Self>,
        asked: pb::NodeStageVolumeRequest,
    ) -> Result<pb::NodeStageVolumeResponse, Status> {
        let (record, login) = request::staged(&asked)?;
        self.volume(&asked.volume_id)?.stage(record, login).await?;
        Ok(pb::NodeStageVolumeResponse {})
    }

    async fn unstage(
        self: Arc<Self>,
        asked: pb::NodeUnstageVolumeRequest,
    ) -> Result<pb::NodeUnstageVolumeResponse, Status> {
        let staging = request::place(&asked.staging_target_path, "staging path")?;
        self.volume(&asked.volume_id)?.unstage(&staging).await?;
        Ok(pb::NodeUnstageVolumeResponse {})
    }

    async fn publish(
        self: Arc<Self>,
        asked: pb::NodePublishVolumeRequest,
    ) -> Result<pb::NodePublishVolumeResponse, Status> {
        let target = request::place(&asked.target_path, "target path")?;
        let usage = request::usage(asked.volume_capability.as_ref(), &asked.volume_context)?;
        let group = request::group(&usage)?;
        self.volume(&asked.volume_id)?.publish(target, asked.readonly || usage.is_read_only, group).await?;
        Ok(pb::NodePublishVolumeResponse {})
    }

    async fn unpublish(
        self: Arc<Self>,
        asked: pb::NodeUnpublishVolumeRequest,
    ) -> Result<pb::NodeUnpublishVolumeResponse, Status> {
        let target = request::place(&asked.target_path, "target path")?;
        self.volume(&asked.volume_id)?.unpublish(target).await?;
        Ok(pb::NodeUnpublishVolumeResponse {})
    }

    async fn stats(
        self: Arc<Self>,
        asked: pb::NodeGetVolumeStatsRequest,
    ) -> Result<pb::NodeGetVolumeStatsResponse, Status> {
        let volume = self.volume(&asked.volume_id)?;
        let place = match request::place(&asked.volume_path, "volume path") {
            Err(wrong) if !asked.volume_path.is_empty() => Err(Status::not_found(wrong.message())),
            place => place,
        }?;
        stats::of(&volume, &place).await
    }
}
