//! Tests that all directory settings have the same lifecycle (SE-1, SE-2). Every kind of setting is combined
//! with every operation that moves, replaces or removes directories, and with a restore from a backup.
//!
//! Every second combination runs, or all of them with `EGGS_TEST_STRIDE=1`.

use std::fs;
use std::io::{ErrorKind, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::settings::Setting;
use eggs_tests::{
    Ctl, MountedDirectory, Process, TOO_LONG, Up, bytes, reserve_port, run, runtime, scratch, sized, until,
    until_level, write_private,
};

/// An operation applied to the directory `top/d`, which has the setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Move,
    MoveToOtherArea,
    Publish,
    PublishAbove,
    RemoveAndMake,
    Undelete,
    RollBackItsRemoval,
    RollBackItsCreation,
    RollBackAMove,
    RollBackAPublish,
    DeleteThroughS3,
}

const CHANGES: [Change; 11] = [
    Change::Move,
    Change::MoveToOtherArea,
    Change::Publish,
    Change::PublishAbove,
    Change::RemoveAndMake,
    Change::Undelete,
    Change::RollBackItsRemoval,
    Change::RollBackItsCreation,
    Change::RollBackAMove,
    Change::RollBackAPublish,
    Change::DeleteThroughS3,
];

/// A closed cluster that exports through its own gateway into `/exports`.
struct Cluster {
    up: Up,
    admin: Ctl,
    writer: Ctl,
    /// A user with no role, only grants.
    ann: Ctl,
    gateway: String,
    /// The writer's access key, as `ID:SECRET`.
    key: String,
}

fn add_key(admin: &Ctl, root: &str) -> String {
    let key = admin.run(["s3", "key", "add", "--json", "walt", "--root", root]).code(0).json();
    format!("{}:{}", key["access_key_id"].as_str().unwrap(), key["secret_access_key"].as_str().unwrap())
}

/// Runs a command that must succeed, but may print notes on standard error.
fn succeed(ctl: &Ctl, words: &str) {
    let _ = ctl.run(words.split(' ')).code(0);
}

impl Cluster {
    fn start(folder: &Path) -> Cluster {
        let data = folder.join("data");
        let first = Up::start_with(&data, &["--closed"]);
        runtime().block_on(async { until_level(&first.client().await, LEVEL_0_4_0).await });
        for (name, role) in [("walt", "writer"), ("ann", "none"), ("bob", "none")] {
            write_private(&folder.join(name), &first.ctl().add_user(name, role));
        }
        let key = add_key(&first.ctl(), "/");
        first.stop();

        let cluster = Cluster::launch(folder, reserve_port().to_string(), key);
        cluster.admin.ok("mkdir /cells /exports /area");
        succeed(&cluster.admin, "grant bob /area reader");
        cluster
    }

    fn launch(folder: &Path, gateway: String, key: String) -> Cluster {
        let data = folder.join("data");
        let (id, secret) = key.split_once(':').unwrap();
        let variables = [
            ("AWS_ACCESS_KEY_ID", id.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", secret.to_owned()),
            ("AWS_ENDPOINT_URL_S3", format!("http://{gateway}")),
            ("AWS_REGION", "us-east-1".to_owned()),
        ];
        let mut command = Up::command(&data, &[&format!("--s3={gateway}"), "--export-interval=500ms"]);
        command.envs(variables.clone());
        let up = Up::ready(Process::spawn("up", &mut command), &data);
        let admin = up.ctl().with_variables(&variables);
        let writer = admin.with_login(folder.join("walt"));
        let ann = admin.with_login(folder.join("ann"));
        Cluster { up, admin, writer, ann, gateway, key }
    }

    /// Returns whether the gateway accepts a request without a body.
    fn s3(&self, key: &str, method: &str, path: &str) -> bool {
        let words = format!(
            "--fail --silent --noproxy * --aws-sigv4 aws:amz:us-east-1:s3 --user {key} --header x-amz-content-sha256:UNSIGNED-PAYLOAD \
             --header content-length:0 --request {method} http://{}{path}",
            self.gateway
        );
        run(Command::new("curl").args(words.split(' ')), b"", TOO_LONG).code == Some(0)
    }

    /// Returns whether the route of a share link is served.
    fn is_shared(&self, route: &str) -> bool {
        let words = format!("--fail --silent --insecure --noproxy * https://{}{route}", self.up.address());
        run(Command::new("curl").args(words.split(' ')), b"", TOO_LONG).code == Some(0)
    }

    fn now(&self) -> u64 {
        runtime().block_on(async {
            let client = self.up.client().await;
            client.stat("/").await.unwrap();
            client.now().0
        })
    }
}

struct Cell<'a> {
    cluster: &'a Cluster,
    setting: Setting,
    name: String,
    /// The directory that contains `top`.
    base: String,
    /// An access key, or the route of a share link.
    key: String,
    mount: Option<MountedDirectory>,
    /// The last word of the `policy set` command, which turns on object lock. May be empty.
    object_lock: &'static str,
}

impl Cell<'_> {
    fn run(cluster: &Cluster, folder: &Path, setting: Setting, change: Change) {
        let name = format!("{setting:?}-{change:?}");
        let base = format!("/cells/{name}");
        // The gateway removes directories that it created once they are empty, so keep a file in this one.
        assert!(cluster.s3(&cluster.key, "PUT", &format!("{base}/other")));
        let before_creation = cluster.now();
        assert!(cluster.s3(&cluster.key, "PUT", &format!("{base}/top/d/sub/first")));
        let object_lock = match change {
            // `publish` does not replace a directory with this policy.
            Change::Publish | Change::PublishAbove | Change::RollBackAPublish => "",
            _ => " object-lock=on",
        };
        let mut cell = Cell { cluster, setting, name, base, key: String::new(), mount: None, object_lock };
        cell.set(folder);

        let directory = cell.change(change, before_creation);
        cell.put_probe(&directory);
        match change {
            Change::RemoveAndMake => cell.assert_after_removal(&directory),
            _ => cell.assert_holds(&directory),
        }
        if let Some(mount) = cell.mount {
            mount.stop();
        }
    }

    fn put_probe(&self, directory: &str) {
        let admin = &self.cluster.admin;
        admin.ok(&format!("stat {directory}"));
        admin.ok(&format!("mkdir -p {directory}/sub"));
        admin.run_with(["put", "-", &format!("{directory}/sub/probe")], &bytes(10_000, 1)).ok();
    }

    fn set(&mut self, folder: &Path) {
        let admin = &self.cluster.admin;
        let name = &self.name;
        let directory = format!("{}/top/d", self.base);
        match self.setting {
            Setting::Quota => {
                succeed(admin, &format!("quota set {directory} --bytes 50K --history 1G --min-parity 1"));
            }
            Setting::Policies => succeed(
                admin,
                &format!(
                    "policy set {directory} keep=90d span=64M:mirror2 share=off cloud=7d locked=on noncurrent=40d expire=400d{}",
                    self.object_lock
                ),
            ),
            Setting::Grants => succeed(admin, &format!("grant ann {directory} writer")),
            Setting::Snapshots => {
                succeed(admin, &format!("snapshot create {name} {directory}"));
                succeed(admin, &format!("snapshot create locked-{name} {directory} --for 1d --locked"));
            }
            Setting::Export => {
                // Other cells have locked snapshots.
                let operator = admin.with_secret(self.cluster.up.data().join("secret"));
                succeed(&operator, &format!("export add {directory} s3://exports/{name}"));
                self.until_exported("first");
            }
            Setting::AccessKeyRoot => {
                self.key = add_key(admin, &directory);
                assert!(self.cluster.s3(&self.key, "GET", "/sub/first"));
            }
            Setting::ShareLinks => {
                let link = admin.ok(&format!("share {directory} --json")).json();
                let url = link["url"].as_str().unwrap();
                url[url.find("/s/").unwrap()..].clone_into(&mut self.key);
            }
            Setting::Keys => succeed(admin, &format!("key put {directory}/version 17")),
            Setting::Mount => {
                let mount = MountedDirectory::start_by(admin, &folder.join(name), &directory, &[]);
                until("the mount is listed", TOO_LONG, || {
                    admin.ok("mounts --json").text().contains(&directory).then_some(())
                });
                take_holds(mount.path());
                self.mount = Some(mount);
            }
        }
    }

    /// Applies `change`, and returns the path at which the setting should be afterwards.
    fn change(&self, change: Change, before_creation: u64) -> String {
        let Cell { cluster, base, name, .. } = self;
        let Cluster { admin, writer, .. } = cluster;
        let roll_back =
            |at: u64| succeed(writer, &format!("sync --at {at} --delete eggs:{base} eggs:{base}"));
        match change {
            Change::Move | Change::MoveToOtherArea => {
                let to =
                    if change == Change::Move { format!("{base}-moved") } else { format!("/area/{name}") };
                writer.run_with(["put", "-", &format!("{base}/top/d/sub/large")], &bytes(10_000, 3)).ok();
                succeed(writer, &format!("mv {base}/top {to}"));
                let stored = admin.ok(&format!("stat {to}/d/sub/large")).text();
                assert_eq!(stored.contains("layout=mirror2"), self.setting == Setting::Policies, "{stored}");
                assert_eq!(admin.names(base), ["other"]);
                return format!("{to}/d");
            }
            Change::Publish | Change::PublishAbove => {
                let below = if change == Change::Publish { "/d" } else { "" };
                writer.ok(&format!("mkdir -p {base}/next/d/sub"));
                let published =
                    writer.run(format!("publish {base}/next{below} {base}/top{below}").split(' '));
                // These settings now apply to other files, and a note says so.
                let note = match self.setting {
                    Setting::Policies => Some("the `expire` policy deletes files there"),
                    Setting::ShareLinks => Some("another user's share link may expose files there"),
                    _ => None,
                };
                match note {
                    Some(note) => assert!(published.code(0).stderr.contains(note), "{note}"),
                    None => drop(published.ok()),
                }
            }
            Change::RemoveAndMake => {
                let removed = writer.run(["rm", "-r", &format!("{base}/top")]);
                match self.setting {
                    Setting::Quota | Setting::Policies => removed.refused(&["/top/d", "permission denied"]),
                    _ => removed.ok(),
                };
                writer.ok(&format!("mkdir -p {base}/top/d"));
                assert!(admin.names(&format!("{base}/top/d")).is_empty());
            }
            Change::Undelete => {
                admin.ok(&format!("rm -r {base}/top"));
                succeed(writer, &format!("undelete -r {base}/top"));
            }
            Change::RollBackItsRemoval => {
                let before_removal = cluster.now();
                admin.ok(&format!("rm -r {base}/top"));
                roll_back(before_removal);
                assert_eq!(admin.names(&format!("{base}/top/d/sub")), ["first"]);
            }
            Change::RollBackItsCreation => {
                roll_back(before_creation);
                assert!(admin.names(&format!("{base}/top/d")).is_empty());
            }
            Change::RollBackAMove => {
                let before_move = cluster.now();
                succeed(writer, &format!("mv {base}/top {base}/moved"));
                roll_back(before_move);
                assert_eq!(admin.names(base), ["other", "top"]);
                assert_eq!(admin.names(&format!("{base}/top/d/sub")), ["first"]);
            }
            Change::RollBackAPublish => {
                let before_publish = cluster.now();
                admin.ok(&format!("mkdir {base}/next"));
                succeed(admin, &format!("publish {base}/next {base}/top"));
                roll_back(before_publish);
                assert_eq!(admin.names(&format!("{base}/top/d/sub")), ["first"]);
            }
            Change::DeleteThroughS3 => {
                for key in ["top/d/sub/first", "top/d/sub/", "top/d/", "top/"] {
                    assert!(cluster.s3(&cluster.key, "DELETE", &format!("{base}/{key}")), "{key}");
                }
            }
        }
        format!("{base}/top/d")
    }

    fn assert_holds(&self, directory: &str) {
        let Cell { cluster, base, name, .. } = self;
        let Cluster { admin, writer, ann, .. } = cluster;
        let probe = format!("{directory}/sub/probe");
        match self.setting {
            Setting::Quota => {
                writer.run_with(["put", "-", &probe], &bytes(100_000, 2)).refused(&["disk quota exceeded"]);
                writer.refused(&format!("rm -r {directory}"), &["its quota"]);
                let quota = admin.ok(&format!("quota get --json {directory}")).json();
                assert_eq!([&quota["limit_history_bytes"], &quota["min_parity"]], [1 << 30, 1], "{quota}");
            }
            Setting::Policies => {
                let stored = admin.ok(&format!("stat {probe}")).text();
                assert!(stored.contains("layout=mirror2"), "{stored}");
                let inherited = admin.run(["policy", "get", &format!("{directory}/sub")]).code(0).text();
                let policies =
                    "keep=90d share=off cloud=7d locked=on versioning=on noncurrent=40d expire=400d";
                for policy in policies.split(' ').chain(self.object_lock.split_whitespace()) {
                    assert!(inherited.contains(policy), "{inherited}");
                }
                writer.refused(&format!("rm -r {directory}"), &["its retention"]);
            }
            Setting::Grants => {
                ann.ok(&format!("rm {probe}"));
                ann.refused(&format!("cat {base}/other"), &["permission denied"]);
                ann.ok(&format!("snapshot create {name} {directory}"));
            }
            Setting::Snapshots => {
                admin.ok(&format!("cat --at {name} {base}/top/d/sub/first"));
                assert!(admin.ok(&format!("snapshot ls {directory}")).text().contains(name));
                succeed(admin, &format!("snapshot rm {name} {directory}"));
                admin.refused(&format!("snapshot rm locked-{name} {directory}"), &["is locked until"]);
                admin.ok(&format!("cat --at locked-{name} {base}/top/d/sub/first"));
            }
            Setting::Export => {
                self.until_exported("probe");
                succeed(admin, &format!("export rm s3://exports/{name}"));
            }
            Setting::AccessKeyRoot => {
                until("the key reads the file", TOO_LONG, || {
                    cluster.s3(&self.key, "GET", "/sub/probe").then_some(())
                });
            }
            Setting::ShareLinks => assert!(cluster.is_shared(&format!("{}sub/probe", self.key))),
            Setting::Keys => {
                assert_eq!(admin.ok(&format!("key get {directory}/version")).text().trim(), "17");
            }
            Setting::Mount => {
                let probe = self.mount.as_ref().unwrap().path().join("sub/probe");
                until("the mount shows the file", TOO_LONG, || fs::read(&probe).ok());
            }
        }
    }

    /// Checks the setting after its directory was removed and created again. Settings that restrict writers
    /// remain. Settings that give others access do not carry over to a new directory with the same name.
    fn assert_after_removal(&self, directory: &str) {
        let Cell { cluster, name, .. } = self;
        let Cluster { admin, ann, .. } = cluster;
        match self.setting {
            Setting::Quota | Setting::Policies | Setting::Mount => self.assert_holds(directory),
            Setting::Grants => {
                drop(ann.refused(&format!("cat {directory}/sub/probe"), &["permission denied"]));
            }
            Setting::Snapshots => drop(admin.ok(&format!("cat --at {name} {directory}/sub/first"))),
            Setting::Export => {
                until("the export reports its loss", TOO_LONG, || {
                    let exports = admin.ok("export ls --json").json();
                    let own = exports
                        .as_array()?
                        .iter()
                        .find(|export| export["bucket"] == format!("s3://exports/{name}"))?;
                    own["problem"].as_str().filter(|problem| !problem.is_empty()).map(drop)
                });
                assert_eq!(admin.names(&format!("/exports/{name}/sub")), ["first"]);
            }
            Setting::AccessKeyRoot => assert!(!cluster.s3(&self.key, "GET", "/sub/probe")),
            Setting::ShareLinks => assert!(!cluster.is_shared(&self.key)),
            Setting::Keys => drop(admin.refused(&format!("key get {directory}/version"), &["no such key"])),
        }
    }

    fn until_exported(&self, file: &str) {
        let object = format!("/exports/{}/sub/{file}", self.name);
        until("the bucket has the file", TOO_LONG, || {
            (self.cluster.admin.run(["stat", &object]).code == Some(0)).then_some(())
        });
    }
}

/// Generates activity in a mount so that it gets a read delegation on its root and a write delegation on
/// `sub`.
fn take_holds(top: &Path) {
    for n in 0..100 {
        assert!(!top.join(format!("missing{n}")).exists());
    }
    let drafts = [0, 1, 2, 3].map(|n| top.join(format!("sub/draft{n}")));
    for draft in &drafts {
        fs::write(draft, "draft").unwrap();
    }
    for draft in &drafts {
        fs::remove_file(draft).unwrap();
    }
}

/// Renames a directory, retrying while the mount still considers a closed file to be open. That happens if
/// the kernel takes more than two seconds to report the close. No other error is retried.
fn rename_after_close(from: &Path, to: &Path) {
    until("the close is reported", TOO_LONG, || {
        let began = Instant::now();
        let Err(error) = fs::rename(from, to) else { return Some(()) };
        assert!(
            error.kind() == ErrorKind::ResourceBusy && began.elapsed() >= Duration::from_secs(2),
            "{error}"
        );
        None
    });
}

/// Checks that moves in a mount keep all settings. After `EXDEV`, mv(1) copies a tree and removes it. A mount
/// therefore returns that error only for trees without settings, and moves other trees itself.
fn assert_mounts_drop_no_setting(cluster: &Cluster, folder: &Path) {
    cluster.admin.ok("mkdir -p /plain/d /limited/d /keyed /area/keyed /blocked /area/full/d");
    succeed(&cluster.writer, "key put /keyed/k 17");
    cluster.writer.ok("policy set /blocked stripe=1M");
    cluster.admin.ok("quota set /limited/d --bytes 1M");
    let mount = MountedDirectory::start_by(&cluster.writer, &folder.join("whole"), "/", &[]);
    let refusal = |from, to| fs::rename(mount.path().join(from), mount.path().join(to)).unwrap_err().kind();
    assert_eq!(refusal("plain", "area/plain"), ErrorKind::CrossesDevices);
    assert_eq!(refusal("blocked", "area/full"), ErrorKind::DirectoryNotEmpty);
    assert_eq!(refusal("plain/d", "limited/d"), ErrorKind::PermissionDenied);
    assert_eq!(
        fs::remove_dir(mount.path().join("limited/d")).unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );
    // An open file blocks the move, whichever mount is writing it. The empty target stays.
    let other = MountedDirectory::start_by(&cluster.writer, &folder.join("other"), "/", &[]);
    for (writer, name) in [(&mount, "keyed/here"), (&other, "keyed/there")] {
        let mut log = fs::File::create_new(writer.path().join(name)).unwrap();
        log.write_all(b"1").unwrap();
        assert_eq!(refusal("keyed", "area/keyed"), ErrorKind::ResourceBusy);
        cluster.admin.ok("stat /area/keyed");
        log.write_all(b"2").unwrap();
        log.sync_all().unwrap();
        assert_eq!(cluster.admin.ok(&format!("cat /{name}")).text(), "12");
    }
    other.stop();
    // The second move replaces an empty directory.
    for name in ["limited", "keyed"] {
        let from = mount.path().join(name);
        let to = mount.path().join("area").join(name);
        fs::write(from.join("before"), "1").unwrap();
        // Neither a file that was just closed nor an open reader blocks the move.
        let reader = fs::File::open(from.join("before")).unwrap();
        rename_after_close(&from, &to);
        drop(reader);
        fs::write(to.join("after"), "2").unwrap();
        assert_eq!(fs::read(to.join("before")).unwrap(), b"1");
        assert!(!from.exists());
    }
    cluster.writer.refused("rm -r /area/limited/d", &["its quota"]);
    assert_eq!(cluster.admin.ok("key get /area/keyed/k").text().trim(), "17");
    mount.stop();
}

/// Checks that settings survive a restore. This column of the test matrix needs exclusive use of the cluster.
/// Mounts are left out, because a restored cluster rejects old mounts.
fn assert_settings_outlive_a_restore(cluster: Cluster, folder: &Path) {
    fn cell(cluster: &Cluster, setting: Setting, key: String) -> Cell<'_> {
        let name = format!("{setting:?}-Restore");
        let object_lock = " object-lock=on";
        Cell { cluster, setting, base: format!("/cells/{name}"), name, key, mount: None, object_lock }
    }
    let mut keys = Vec::new();
    for setting in Setting::ALL.into_iter().filter(|&setting| setting != Setting::Mount) {
        let mut cell = cell(&cluster, setting, String::new());
        for file in ["other", "top/d/sub/first"] {
            assert!(cluster.s3(&cluster.key, "PUT", &format!("{}/{file}", cell.base)));
        }
        cell.set(folder);
        keys.push((setting, cell.key));
    }
    cluster.up.lose_stores_and_restore();
    let cluster = Cluster::launch(folder, cluster.gateway, cluster.key);
    // Exports resume only after a collection has run.
    cluster.admin.ok("gc run");
    for (setting, key) in keys {
        let cell = cell(&cluster, setting, key);
        let directory = format!("{}/top/d", cell.base);
        cell.put_probe(&directory);
        cell.assert_holds(&directory);
    }
    cluster.up.stop();
}

#[test]
fn every_setting_survives_every_change_of_its_directory() {
    let folder = scratch();
    let cluster = Cluster::start(folder.path());
    let stride = sized("EGGS_TEST_STRIDE", 2) as usize;
    let failed_in = |change| {
        let fails = |&setting: &Setting| {
            catch_unwind(AssertUnwindSafe(|| Cell::run(&cluster, folder.path(), setting, change))).is_err()
        };
        let settings = Setting::ALL.into_iter().skip(change as usize % stride).step_by(stride);
        settings.filter(fails).map(|setting| (setting, change)).collect::<Vec<_>>()
    };
    let failed = std::thread::scope(|scope| {
        let columns = CHANGES.map(|change| scope.spawn(move || failed_in(change)));
        columns.map(|column| column.join().unwrap()).concat()
    });
    assert_eq!(failed, []);
    assert_mounts_drop_no_setting(&cluster, folder.path());
    assert_settings_outlive_a_restore(cluster, folder.path());
}
