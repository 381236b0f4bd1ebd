//! The node plugin and the mounter of the CSI driver, called as the kubelet calls them, with real mounts.

use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use eggs_csi::grpc::{Code, Status, UnixGrpcClient};
use eggs_csi::pb::volume_capability::access_mode::Mode;
use eggs_csi::pb::volume_capability::{AccessType, MountVolume};
use eggs_csi::{pb, volume};
use eggs_tests::{
    Process, TOO_LONG, Up, Watchdog, binary, bytes, is_mounted, program, run, runtime, scratch, until,
};
use rustix::mount::UnmountFlags;
use rustix::process::Signal;
use tempfile::TempDir;

const GROUP: u32 = 2000;

/// A cluster with the volume `/v`, and the two processes of a node.
struct Node {
    plugin: Process,
    mounter: Process,
    up: Up,
    login: String,
    folder: TempDir,
}

/// Calls the node service twice, like a kubelet that missed the first reply. Each call is retried while it
/// returns `Unavailable`.
macro_rules! call {
    ($node:expr, $name:literal, $request:expr => $reply:ty) => {{
        let caller = UnixGrpcClient::new(&$node.path("csi.sock"));
        let runtime = runtime();
        let request = $request;
        let once = || {
            until($name, TOO_LONG, || {
                let answer =
                    runtime.block_on(caller.call::<$reply>(concat!("/csi.v1.Node/", $name), &request));
                Some(answer)
                    .filter(|answer| !answer.as_ref().is_err_and(|status| status.code() == Code::Unavailable))
            })
        };
        once().and_then(|_| once())
    }};
}

fn start_plugin(folder: &Path) -> Process {
    let mut command = program("eggs-csi");
    command.args([
        "node",
        "--node-id=n1",
        "--state-dir=state",
        "--endpoint=csi.sock",
        "--registration-dir=registry",
    ]);
    let process = Process::spawn("plugin", command.current_dir(folder));
    process.wait_for("its socket", TOO_LONG, |line| line.contains("ready for the kubelet").then_some(()));
    process
}

fn start_mounter(folder: &Path) -> Process {
    start_mounter_with(folder, &[])
}

fn start_mounter_with(folder: &Path, flags: &[&str]) -> Process {
    let mut command = program("eggs-csi");
    command.args(["mounter", "--state-dir=state", "--cache-dir=cache", "--cache-size=1G", "--eggsctl"]);
    Process::spawn("mounter", command.arg(binary("eggsctl")).args(flags).current_dir(folder))
}

fn capability(options: &[&str]) -> Option<pb::VolumeCapability> {
    let mount_flags = options.iter().map(ToString::to_string).collect();
    let mount = MountVolume { mount_flags, volume_mount_group: GROUP.to_string(), ..Default::default() };
    Some(pb::VolumeCapability {
        access_type: Some(AccessType::Mount(mount)),
        ..volume::capability(Mode::MultiNodeMultiWriter)
    })
}

impl Node {
    fn start() -> Node {
        let folder = scratch();
        fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
        let up = Up::start(&folder.path().join("data"));
        let login = up.ctl().add_user("volume", "none");
        up.ctl().ok("mkdir /v");
        up.ctl().ok("grant volume /v writer");
        Node { plugin: start_plugin(folder.path()), mounter: start_mounter(folder.path()), up, login, folder }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn text(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    fn staging(&self, id: &str, at: &str, options: &[&str]) -> pb::NodeStageVolumeRequest {
        let context = [(volume::PATH, "/v"), (volume::AT, at)];
        pb::NodeStageVolumeRequest {
            volume_id: id.to_owned(),
            staging_target_path: self.text(id),
            volume_capability: capability(options),
            secrets: HashMap::from([(volume::LOGIN.to_owned(), self.login.clone())]),
            volume_context: context.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..Default::default()
        }
    }

    fn stage(&self, id: &str, at: &str, options: &[&str]) -> Result<(), Status> {
        call!(self, "NodeStageVolume", self.staging(id, at, options) => ())
    }

    fn publish(&self, id: &str, target: &str, readonly: bool) -> Result<(), Status> {
        let request = pb::NodePublishVolumeRequest {
            volume_id: id.to_owned(),
            staging_target_path: self.text(id),
            target_path: self.text(target),
            volume_capability: capability(&[]),
            readonly,
            ..Default::default()
        };
        call!(self, "NodePublishVolume", request => ())
    }

    fn unpublish(&self, id: &str, target: &str) -> Result<(), Status> {
        let request =
            pb::NodeUnpublishVolumeRequest { volume_id: id.to_owned(), target_path: self.text(target) };
        call!(self, "NodeUnpublishVolume", request => ())
    }

    fn unstage(&self, id: &str) -> Result<(), Status> {
        let request =
            pb::NodeUnstageVolumeRequest { volume_id: id.to_owned(), staging_target_path: self.text(id) };
        call!(self, "NodeUnstageVolume", request => ())
    }

    fn stats(&self, id: &str, target: &str) -> Result<pb::NodeGetVolumeStatsResponse, Status> {
        let request = pb::NodeGetVolumeStatsRequest {
            volume_id: id.to_owned(),
            volume_path: self.text(target),
            ..Default::default()
        };
        call!(self, "NodeGetVolumeStats", request => pb::NodeGetVolumeStatsResponse)
    }

    fn is_abnormal(&self, id: &str, target: &str) -> bool {
        self.stats(id, target).unwrap().volume_condition.unwrap().abnormal
    }

    /// Stages the volume `a`, and publishes it at `pod`.
    fn mount(&self, options: &[&str]) -> Watchdog {
        self.stage("a", "", options).unwrap();
        self.publish("a", "pod", false).unwrap();
        Watchdog::over(&self.path("pod"))
    }

    fn mounts(&self) -> Vec<PathBuf> {
        let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
        let places = table.lines().filter_map(|line| line.split(' ').nth(4)).map(PathBuf::from);
        places.filter(|place| place.starts_with(self.folder.path())).collect()
    }

    fn assert_nothing_is_left(&self) {
        assert_eq!(self.mounts(), Vec::<PathBuf>::new());
        assert_eq!(fs::read_dir(self.path("state/volumes")).unwrap().count(), 0);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.plugin.kill();
        self.mounter.kill();
        for place in self.mounts() {
            let _ = rustix::mount::unmount(&place, UnmountFlags::DETACH);
        }
    }
}

#[test]
fn calls_are_idempotent_and_non_root_pod_can_write() {
    let mut node = Node::start();
    assert_eq!(node.publish("a", "pod", false).unwrap_err().code(), Code::FailedPrecondition);
    assert_eq!(node.stage("a", "", &["log=/tmp/x"]).unwrap_err().code(), Code::InvalidArgument);
    let _watchdog = node.mount(&[]);
    assert_eq!(node.stage("a", "", &["noexec"]).unwrap_err().code(), Code::AlreadyExists);
    assert_eq!(node.publish("a", "pod", true).unwrap_err().code(), Code::AlreadyExists);
    assert_eq!(node.stats("a", "other").unwrap_err().code(), Code::NotFound);
    assert!(node.path("registry/csi.eggsfs-reg.sock").exists());

    let mut pod = Command::new("sh");
    pod.args(["-ec", "mkdir pod/sub; echo one >pod/sub/f"])
        .current_dir(node.folder.path())
        .uid(1000)
        .gid(GROUP);
    run(&mut pod, b"", TOO_LONG).ok();
    let sub = fs::metadata(node.path("pod/sub")).unwrap();
    assert_eq!((sub.gid(), sub.mode() & 0o2000), (GROUP, 0o2000));
    node.up.ctl().ok("snapshot create then /v");
    fs::write(node.path("pod/sub/f"), "two").unwrap();

    node.plugin.kill();
    node.plugin = start_plugin(node.folder.path());
    node.publish("a", "reader", true).unwrap();
    node.stage("past", "then", &[]).unwrap();
    node.publish("past", "restorer", false).unwrap();
    for (target, contents) in [("reader", "two"), ("restorer", "one\n")] {
        assert_eq!(fs::read_to_string(node.path(target).join("sub/f")).unwrap(), contents);
        assert_eq!(
            fs::write(node.path(target).join("g"), "").unwrap_err().kind(),
            ErrorKind::ReadOnlyFilesystem
        );
    }
    assert!(!node.is_abnormal("a", "pod"));
    assert_eq!(node.unstage("a").unwrap_err().code(), Code::FailedPrecondition);
    for (id, target) in [("a", "pod"), ("a", "reader"), ("past", "restorer")] {
        node.unpublish(id, target).unwrap();
        assert!(!node.path(target).exists());
    }
    node.unstage("a").unwrap();
    node.unstage("past").unwrap();
    node.assert_nothing_is_left();
    assert_eq!(node.up.ctl().ok("cat /v/sub/f").text(), "two");
}

#[test]
fn a_writer_outlives_restarts_of_the_plugin_and_of_the_mounter() {
    // The writer is a separate process, because while no mounter runs, a process with an open file in the
    // mount could not spawn another process.
    const WRITER: &str = "n=0; while [ ! -e stop ]; do n=$((n+1)); \
                          echo $n | dd of=pod/$n conv=fsync status=none 2>>errors && echo $n >>synced; done; true";
    let mut node = Node::start();
    let _watchdog = node.mount(&["no-holds"]);
    let folder = node.folder.path().to_owned();
    let read = |name: &str| fs::read_to_string(folder.join(name)).unwrap_or_default();
    let goes_on = || {
        let before = read("synced").lines().count();
        until("more files", TOO_LONG, || (read("synced").lines().count() > before + 2).then_some(()));
    };
    let mut writer = Process::spawn(
        "writer",
        Command::new("sh").args(["-c", WRITER]).current_dir(&folder).env("LC_ALL", "C"),
    );

    let mut open = File::create(folder.join("pod/open")).unwrap();
    node.plugin.kill();
    goes_on();
    node.plugin = start_plugin(&folder);
    open.write_all(b"still open").unwrap();
    open.sync_all().unwrap();
    drop(open);
    // This call hands the connection over to the new plugin.
    assert!(!node.is_abnormal("a", "pod"));
    assert_eq!(read("errors"), "");

    node.mounter.stop();
    assert!(node.is_abnormal("a", "pod"));
    node.mounter = start_mounter(&folder);
    goes_on();
    node.mounter.kill();
    node.mounter = start_mounter(&folder);
    goes_on();
    // When both are asked to terminate, the plugin waits for the mounter's successor.
    node.mounter.stop();
    node.plugin.signal(Signal::TERM);
    node.mounter = start_mounter(&folder);
    node.plugin.wait_for_success(TOO_LONG);
    node.plugin = start_plugin(&folder);
    goes_on();

    fs::write(folder.join("stop"), "").unwrap();
    writer.wait_for_success(TOO_LONG);
    let errors = read("errors");
    assert!(!errors.contains("No such file") && !errors.contains("not connected"), "{errors}");
    for name in read("synced").lines() {
        assert_eq!(read(&format!("pod/{name}")).trim(), name);
    }
    assert!(!node.is_abnormal("a", "pod"));
}

#[test]
fn targets_are_remounted_and_reported_after_plugin_and_mounter_are_killed() {
    let mut node = Node::start();
    let _watchdog = node.mount(&["no-holds"]);
    node.publish("a", "reader", true).unwrap();
    fs::write(node.path("pod/f"), "kept").unwrap();
    node.plugin.kill();
    node.mounter.kill();
    let is_dead =
        || fs::read_dir(node.path("pod")).is_err_and(|error| error.kind() == ErrorKind::NotConnected);
    until("a dead mount", TOO_LONG, || is_dead().then_some(()));
    node.plugin = start_plugin(node.folder.path());
    node.mounter = start_mounter(node.folder.path());
    for target in ["pod", "reader"] {
        assert_eq!(until("a new mount", TOO_LONG, || fs::read(node.path(target).join("f")).ok()), b"kept");
        assert!(node.is_abnormal("a", target));
    }
    assert_eq!(fs::write(node.path("reader/g"), "").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    node.publish("a", "next", false).unwrap();
    assert!(!node.is_abnormal("a", "next"));
}

#[test]
fn a_mounter_that_cannot_take_a_mount_over_replaces_it() {
    let mut node = Node::start();
    let _watchdog = node.mount(&["no-holds"]);
    fs::write(node.path("pod/f"), "kept").unwrap();
    node.mounter.stop();
    node.mounter = start_mounter_with(node.folder.path(), &["--mount-arg=--locks=host"]);
    let is_reported = || {
        let condition = node.stats("a", "pod").unwrap().volume_condition.unwrap();
        condition.message.contains("the mount was lost")
    };
    until("the report", TOO_LONG, || is_reported().then_some(()));
    assert_eq!(until("a new mount", TOO_LONG, || fs::read(node.path("pod/f")).ok()), b"kept");
}

#[test]
fn full_volume_accepts_writes_after_quota_is_raised() {
    let node = Node::start();
    node.up.ctl().ok("quota set /v --bytes 1M");
    let _watchdog = node.mount(&[]);
    let total = || node.stats("a", "pod").unwrap().usage[0].total;
    assert_eq!(total(), 1 << 20);
    let write = || fs::write(node.path("pod/large"), bytes(3 << 20, 1));
    assert_eq!(write().unwrap_err().kind(), ErrorKind::QuotaExceeded);
    node.up.ctl().ok("quota set /v --bytes 8M");
    until("room", TOO_LONG, || write().ok());
    until("the new size", TOO_LONG, || (total() == 8 << 20).then_some(()));
}

#[test]
fn unpublish_succeeds_and_staging_waits_while_cluster_is_down() {
    let mut node = Node::start();
    let _watchdog = node.mount(&["no-holds", "grace=1s"]);
    node.up.process().kill();
    node.unpublish("a", "pod").unwrap();
    node.unstage("a").unwrap();
    node.assert_nothing_is_left();
    let caller = UnixGrpcClient::new(&node.path("csi.sock"));
    let request = node.staging("b", "", &["grace=1s"]);
    let answer = runtime().block_on(caller.call::<()>("/csi.v1.Node/NodeStageVolume", &request));
    assert_eq!(answer.unwrap_err().code(), Code::Unavailable);
    assert!(!is_mounted(&node.path("b")));
    node.unstage("b").unwrap();
    node.assert_nothing_is_left();
}
