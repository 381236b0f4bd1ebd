//! The CSI driver, called over its socket as the sidecars of Kubernetes call it. Tests that mount are in
//! `root`.

mod api;
mod copies;
mod kills;
mod volumes;

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use eggs_client::Client;
use eggs_csi::controller::call;
use eggs_csi::grpc::{Message, Status, UnixGrpcClient};
use eggs_csi::pb::volume_capability::access_mode::Mode;
use eggs_csi::pb::volume_content_source::{self, SnapshotSource, VolumeSource};
use eggs_csi::{pb, volume};
use eggs_tests::{
    Ctl, Outcome, Process, TOO_LONG, Up, program, run, runtime, scratch, until, until_upgraded, write_private,
};
use tokio::runtime::Runtime;

use api::Api;

pub const MIB: i64 = 1 << 20;

/// A closed cluster, a mock Kubernetes API, and a controller connected to both.
pub struct Driver {
    controller: Process,
    api: Api,
    /// A client with admin rights.
    pub client: Client,
    pub runtime: Runtime,
    pub up: Up,
    folder: tempfile::TempDir,
}

impl Driver {
    pub fn start() -> Driver {
        let folder = scratch();
        let up = Up::start(&folder.path().join("data"));
        let runtime = runtime();
        let client = runtime.block_on(up.client());
        runtime.block_on(until_upgraded(&client));
        write_private(&folder.path().join("admin"), &up.ctl().add_user("controller", "admin"));
        write_private(&folder.path().join("token"), api::TOKEN);
        write_private(&folder.path().join("namespace"), api::NAMESPACE);
        let api = Api::start();
        Driver { controller: start_controller(folder.path(), &api), api, client, runtime, up, folder }
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    fn socket(&self) -> PathBuf {
        self.folder().join("controller.sock")
    }

    /// Kills the controller if it is still running, and starts a new one.
    fn restart(&mut self) {
        if self.controller.is_running() {
            self.controller.kill();
        }
        self.controller = start_controller(self.folder.path(), &self.api);
    }

    pub fn call<A: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<A, Status> {
        self.runtime.block_on(UnixGrpcClient::new(&self.socket()).call(path, request))
    }

    /// Makes a call twice, and a third time after killing the controller. All three must succeed with the
    /// same reply.
    fn thrice<A: Message + Default + PartialEq>(&mut self, path: &'static str, request: &impl Message) -> A {
        let first: A = self.call(path, request).expect(path);
        assert_eq!(self.call::<A>(path, request).expect(path), first);
        self.restart();
        assert_eq!(self.call::<A>(path, request).expect(path), first);
        first
    }

    pub fn try_create(&self, request: &pb::CreateVolumeRequest) -> Result<pb::Volume, Status> {
        self.call(call::CREATE_VOLUME, request).map(|reply: pb::CreateVolumeResponse| reply.volume.unwrap())
    }

    /// Makes an empty volume.
    pub fn create(&self, name: &str, bytes: i64) -> pb::Volume {
        self.try_create(&claim(name, bytes)).unwrap()
    }

    /// Makes a snapshot, and returns its id.
    pub fn snapshot(&self, name: &str, volume: &str) -> String {
        let reply: pb::CreateSnapshotResponse =
            self.call(call::CREATE_SNAPSHOT, &snapshot_of(name, volume)).unwrap();
        reply.snapshot.unwrap().snapshot_id
    }

    pub fn delete(&self, id: &str) -> Result<pb::DeleteVolumeResponse, Status> {
        self.call(
            call::DELETE_VOLUME,
            &pb::DeleteVolumeRequest { volume_id: id.to_owned(), ..Default::default() },
        )
    }

    /// Returns the secrets that the kubelet would pass when staging the volume.
    pub fn secrets(&self, volume: &pb::Volume) -> HashMap<String, String> {
        let (namespace, name) = volume.volume_context[volume::SECRET].split_once('/').unwrap();
        assert_eq!(namespace, api::NAMESPACE);
        let secret = self.api.secret(name).expect("the Secret of the volume");
        let decoded =
            |text: &str| String::from_utf8(data_encoding::BASE64.decode(text.as_bytes()).unwrap()).unwrap();
        let data = secret["data"].as_object().unwrap();
        data.iter().map(|(key, value)| (key.clone(), decoded(value.as_str().unwrap()))).collect()
    }

    /// Returns an `eggsctl` that uses a volume's login.
    pub fn user_of(&self, volume: &pb::Volume) -> Ctl {
        let file = self.folder().join(format!("{}.login", volume.volume_id));
        write_private(&file, &self.secrets(volume)[volume::LOGIN]);
        self.up.ctl().with_login(file).in_folder(self.folder())
    }

    /// Runs an operator command of `eggs-csi`.
    fn command(&self, words: &str) -> Outcome {
        run(program("eggs-csi").args(words.split(' ')).arg("--socket").arg(self.socket()), b"", TOO_LONG)
    }

    /// Waits until the controller has exactly these records. Removing a record is the last step of a
    /// deletion.
    fn until_records(&self, ids: &[&str]) {
        let root = self.runtime.block_on(self.client.directory("/volumes")).unwrap();
        until(&format!("only {ids:?} are left"), TOO_LONG, || {
            let keys = self.runtime.block_on(root.keys()).unwrap();
            keys.iter().map(|key| &key.name[..]).eq(ids.iter().map(|id| id.as_bytes())).then_some(())
        });
    }

    /// Returns the users that the controller has created.
    fn users(&self) -> Vec<String> {
        let accounts = self.runtime.block_on(self.client.accounts()).unwrap();
        accounts.into_iter().map(|account| account.name).filter(|name| name.starts_with("csi-")).collect()
    }

    fn put(&self, path: &str, contents: &[u8]) {
        let (directory, _) = path.rsplit_once('/').unwrap();
        self.runtime.block_on(self.client.mkdir_all(directory)).unwrap();
        self.runtime.block_on(self.client.make(path).file(contents.to_vec())).unwrap();
    }

    pub fn stop(mut self) {
        self.controller.stop();
        self.up.stop();
    }
}

fn start_controller(folder: &Path, api: &Api) -> Process {
    let mut command = program("eggs-csi");
    command.current_dir(folder).args(["controller", "--socket=controller.sock", "--login-file=admin"]);
    command.args(["--service-account=.", "--kubernetes-api", &api.url()]);
    let controller = Process::spawn("eggs-csi", &mut command);
    controller.wait_for("ready", TOO_LONG, |line| line.contains("ready socket=").then_some(()));
    controller
}

/// Returns a request for an empty ReadWriteMany volume.
pub fn claim(name: &str, bytes: i64) -> pb::CreateVolumeRequest {
    pb::CreateVolumeRequest {
        name: name.to_owned(),
        capacity_range: Some(pb::CapacityRange { required_bytes: bytes, limit_bytes: 0 }),
        volume_capabilities: vec![volume::capability(Mode::MultiNodeMultiWriter)],
        ..Default::default()
    }
}

/// Returns a request for a volume with the contents and size of a snapshot or another volume.
pub fn claim_from(name: &str, id: &str, mode: Mode) -> pb::CreateVolumeRequest {
    let source = if id.starts_with("snapshot:") {
        volume_content_source::Type::Snapshot(SnapshotSource { snapshot_id: id.to_owned() })
    } else {
        volume_content_source::Type::Volume(VolumeSource { volume_id: id.to_owned() })
    };
    pb::CreateVolumeRequest {
        volume_capabilities: vec![volume::capability(mode)],
        volume_content_source: Some(pb::VolumeContentSource { r#type: Some(source) }),
        ..claim(name, 0)
    }
}

fn snapshot_of(name: &str, volume: &str) -> pb::CreateSnapshotRequest {
    pb::CreateSnapshotRequest {
        name: name.to_owned(),
        source_volume_id: volume.to_owned(),
        ..Default::default()
    }
}

fn deletion_of_snapshot(id: &str) -> pb::DeleteSnapshotRequest {
    pb::DeleteSnapshotRequest { snapshot_id: id.to_owned(), ..Default::default() }
}
