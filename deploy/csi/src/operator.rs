//! Commands that call a running controller the way its sidecars do. They are meant for operators, and for
//! clusters without those sidecars.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::{Args, Subcommand};
use prost::Message;
use serde_json::{Value, json};

use crate::controller::call;
use crate::grpc::{Code, UnixGrpcClient};
use crate::pb;
use crate::pb::volume_capability::access_mode::Mode;
use crate::pb::volume_content_source::{self, SnapshotSource, VolumeSource};
use crate::volume::{SECRET, capability};

/// Where the controller listens in its pod.
pub const SOCKET: &str = "/csi/csi.sock";
/// Delay before an unfinished call is retried. Retries continue for as long as the operator waits.
const PAUSE: Duration = Duration::from_secs(1);
/// The size reported for a directory without a quota, because a PersistentVolume must have a size.
const NO_QUOTA: &str = "1Ei";

#[derive(Debug, Clone, Subcommand)]
pub enum CsiOperatorCommand {
    /// Manage volumes through a controller, without the Kubernetes sidecars
    Volume {
        #[command(subcommand)]
        command: VolumeCommand,
        #[command(flatten)]
        socket: Socket,
    },
    /// Manage snapshots through a controller, without the Kubernetes sidecars
    Snapshot {
        #[command(subcommand)]
        command: SnapshotCommand,
        #[command(flatten)]
        socket: Socket,
    },
    /// Check that a controller or node plugin responds
    Probe(Socket),
}

#[derive(Debug, Clone, Args)]
pub struct Socket {
    /// The socket of the driver
    #[arg(long, global = true, env = "EGGS_CSI_SOCKET", value_name = "PATH", default_value = SOCKET)]
    socket: PathBuf,
}

#[derive(Debug, Clone, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume, and print its PersistentVolume for `kubectl apply -f -`
    ///
    /// For an existing volume, this also restores its Secret if that was deleted.
    Create(NewVolume),
    /// Raise the quota of a volume
    Expand {
        /// The volume ID, such as volume:NAME
        id: String,
        /// The new size, as in 2G
        #[arg(long, value_parser = size)]
        size: i64,
    },
    /// Delete a volume with its files, login and Secret
    Delete {
        /// The volume ID, such as volume:NAME
        id: String,
    },
    /// List the volumes that are ready
    List,
}

#[derive(Debug, Clone, Args)]
pub struct NewVolume {
    /// The name of the PersistentVolume
    name: String,
    /// The quota, such as 10G [default: the source's quota, or none]
    #[arg(long, value_parser = size)]
    size: Option<i64>,
    /// Fill the volume from a snapshot, such as snapshot:NAME
    #[arg(long, value_name = "ID", conflicts_with = "from_volume")]
    from_snapshot: Option<String>,
    /// Fill the volume from another one, such as volume:NAME, or from the directory with this path
    #[arg(long, value_name = "ID")]
    from_volume: Option<String>,
    /// Use ReadOnlyMany instead of ReadWriteMany. A snapshot is then mounted instead of copied
    #[arg(long)]
    read_only: bool,
    /// A parameter as in a StorageClass: mode, uid, gid or files
    #[arg(long, value_name = "KEY=VALUE", value_parser = |text: &str| pair(text, '='))]
    parameter: Vec<(String, String)>,
    /// Reserve the volume for this claim
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = |text: &str| pair(text, '/'))]
    claim: Option<(String, String)>,
    /// The StorageClass named by the volume's claim
    #[arg(long, value_name = "NAME")]
    storage_class: Option<String>,
}

#[derive(Debug, Clone, Subcommand)]
pub enum SnapshotCommand {
    /// Create a snapshot of a volume
    Create {
        /// The name of the snapshot
        name: String,
        /// The volume, as in volume:NAME, or the path of a directory
        #[arg(long, value_name = "ID")]
        of: String,
    },
    /// Delete a snapshot, as soon as no volume reads it
    Delete {
        /// The snapshot ID, such as snapshot:NAME
        id: String,
    },
    /// List the snapshots
    List,
}

fn size(text: &str) -> Result<i64, String> {
    i64::try_from(eggs_trees::sizes::typed(text)?).map_err(|_| "this size is too large".to_owned())
}

fn pair(text: &str, between: char) -> Result<(String, String), String> {
    let (left, right) = text.split_once(between).ok_or_else(|| format!("a {between} is missing"))?;
    Ok((left.to_owned(), right.to_owned()))
}

/// Runs a command, and prints its result as JSON.
pub async fn run(command: CsiOperatorCommand) -> anyhow::Result<()> {
    let result = match command {
        CsiOperatorCommand::Volume { command, socket } => Box::pin(command.run(&socket)).await?,
        CsiOperatorCommand::Snapshot { command, socket } => Box::pin(command.run(&socket)).await?,
        CsiOperatorCommand::Probe(socket) => {
            let _: pb::ProbeResponse = socket.ask("/csi.v1.Identity/Probe", &pb::ProbeRequest {}).await?;
            json!({"ready": true})
        }
    };
    Ok(writeln!(std::io::stdout(), "{result:#}")?)
}

impl Socket {
    async fn ask<A: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> anyhow::Result<A> {
        let caller = UnixGrpcClient::new(&self.socket);
        let mut said = String::new();
        loop {
            let status = match caller.call(path, request).await {
                Ok(reply) => return Ok(reply),
                Err(status) => status,
            };
            // The copy for a large clone continues after its call has timed out.
            let goes_on = status.code() == Code::DeadlineExceeded && path == call::CREATE_VOLUME;
            if status.code() != Code::Aborted && !goes_on {
                return Err(anyhow!("{}", status.message()));
            }
            if said != status.message() {
                status.message().clone_into(&mut said);
                eprintln!("waiting: {said}");
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

impl VolumeCommand {
    async fn run(self, socket: &Socket) -> anyhow::Result<Value> {
        match self {
            VolumeCommand::Create(new) => {
                let info = pb::GetPluginInfoRequest {};
                let driver: pb::GetPluginInfoResponse =
                    socket.ask("/csi.v1.Identity/GetPluginInfo", &info).await?;
                let reply: pb::CreateVolumeResponse = socket.ask(call::CREATE_VOLUME, &new.request()).await?;
                new.persistent_volume(&driver.name, &reply.volume.unwrap_or_default())
            }
            VolumeCommand::Expand { id, size } => {
                let request = pb::ControllerExpandVolumeRequest {
                    volume_id: id.clone(),
                    capacity_range: Some(pb::CapacityRange { required_bytes: size, limit_bytes: 0 }),
                    ..Default::default()
                };
                let reply: pb::ControllerExpandVolumeResponse =
                    socket.ask(call::EXPAND_VOLUME, &request).await?;
                Ok(json!({"id": id, "bytes": reply.capacity_bytes}))
            }
            VolumeCommand::Delete { id } => {
                check_id(&id, "volume:")?;
                let request = pb::DeleteVolumeRequest { volume_id: id.clone(), ..Default::default() };
                let _: pb::DeleteVolumeResponse = socket.ask(call::DELETE_VOLUME, &request).await?;
                Ok(json!({"id": id}))
            }
            VolumeCommand::List => {
                let mut request = pb::ListVolumesRequest::default();
                let mut all = Vec::new();
                loop {
                    let page: pb::ListVolumesResponse = socket.ask(call::LIST_VOLUMES, &request).await?;
                    all.extend(page.entries.into_iter().filter_map(|entry| entry.volume).map(|volume| {
                        json!({"id": volume.volume_id, "bytes": volume.capacity_bytes, "context": volume.volume_context})
                    }));
                    if page.next_token.is_empty() {
                        return Ok(all.into());
                    }
                    request.starting_token = page.next_token;
                }
            }
        }
    }
}

/// Checks the prefix of an ID. The controller must report success for deleting an unknown ID, which would
/// hide a typo.
fn check_id(id: &str, prefix: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        id.starts_with(prefix),
        "{id} is not an id created by the driver: those begin with {prefix}"
    );
    Ok(())
}

impl NewVolume {
    fn request(&self) -> pb::CreateVolumeRequest {
        let source = match (self.from_snapshot.clone(), self.from_volume.clone()) {
            (Some(snapshot_id), _) => {
                Some(volume_content_source::Type::Snapshot(SnapshotSource { snapshot_id }))
            }
            (_, Some(volume_id)) => Some(volume_content_source::Type::Volume(VolumeSource { volume_id })),
            _ => None,
        };
        let mode = if self.read_only { Mode::MultiNodeReaderOnly } else { Mode::MultiNodeMultiWriter };
        pb::CreateVolumeRequest {
            name: self.name.clone(),
            capacity_range: self
                .size
                .map(|required_bytes| pb::CapacityRange { required_bytes, limit_bytes: 0 }),
            volume_capabilities: vec![capability(mode)],
            parameters: self.parameter.iter().cloned().collect(),
            volume_content_source: source.map(|source| pb::VolumeContentSource { r#type: Some(source) }),
            ..Default::default()
        }
    }

    /// Builds the PersistentVolume. Its reclaim policy is `Retain`, because no provisioner created it and so
    /// none would delete it.
    fn persistent_volume(&self, driver: &str, volume: &pb::Volume) -> anyhow::Result<Value> {
        let secret = volume.volume_context.get(SECRET).and_then(|place| place.split_once('/'));
        let (namespace, secret) = secret.context("the controller did not return a Secret name")?;
        let storage =
            if volume.capacity_bytes == 0 { NO_QUOTA.to_owned() } else { volume.capacity_bytes.to_string() };
        let mut spec = json!({
            "capacity": {"storage": storage},
            "accessModes": [if self.read_only { "ReadOnlyMany" } else { "ReadWriteMany" }],
            "persistentVolumeReclaimPolicy": "Retain",
            "storageClassName": self.storage_class.as_deref().unwrap_or_default(),
            "csi": {
                "driver": driver,
                "volumeHandle": volume.volume_id,
                "volumeAttributes": volume.volume_context,
                "nodeStageSecretRef": {"namespace": namespace, "name": secret},
            },
        });
        if let Some((namespace, name)) = &self.claim {
            spec["claimRef"] = json!({"namespace": namespace, "name": name});
        }
        Ok(
            json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": self.name}, "spec": spec}),
        )
    }
}

impl SnapshotCommand {
    async fn run(self, socket: &Socket) -> anyhow::Result<Value> {
        match self {
            SnapshotCommand::Create { name, of } => {
                let request = pb::CreateSnapshotRequest { name, source_volume_id: of, ..Default::default() };
                let reply: pb::CreateSnapshotResponse = socket.ask(call::CREATE_SNAPSHOT, &request).await?;
                Ok(snapshot_json(reply.snapshot.unwrap_or_default()))
            }
            SnapshotCommand::Delete { id } => {
                check_id(&id, "snapshot:")?;
                let request = pb::DeleteSnapshotRequest { snapshot_id: id.clone(), ..Default::default() };
                let _: pb::DeleteSnapshotResponse = socket.ask(call::DELETE_SNAPSHOT, &request).await?;
                Ok(json!({"id": id}))
            }
            SnapshotCommand::List => {
                let mut request = pb::ListSnapshotsRequest::default();
                let mut all = Vec::new();
                loop {
                    let page: pb::ListSnapshotsResponse = socket.ask(call::LIST_SNAPSHOTS, &request).await?;
                    all.extend(
                        page.entries.into_iter().filter_map(|entry| entry.snapshot).map(snapshot_json),
                    );
                    if page.next_token.is_empty() {
                        return Ok(all.into());
                    }
                    request.starting_token = page.next_token;
                }
            }
        }
    }
}

fn snapshot_json(snapshot: pb::Snapshot) -> Value {
    let at = snapshot.creation_time.map(|time| time.to_string());
    json!({"id": snapshot.snapshot_id, "volume": snapshot.source_volume_id, "bytes": snapshot.size_bytes, "at": at})
}
