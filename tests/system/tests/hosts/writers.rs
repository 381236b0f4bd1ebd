//! Tests of files that are being written, whose writers are asked to terminate, are killed, or stay idle
//! while their disks are drained.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use eggs_client::upkeep::{BlockVerdict, Upkeep};
use eggs_client::{Client, ClusterSecret, CreateOptions, Options};
use eggs_proto::{InodeId, ShardId, pb};
use eggs_tests::{Process, Up, bytes, program, remove_folder, runtime, scratch, until};
use rustix::process::Signal;

/// Interval at which a client extends the deadlines of its files.
const KEEP_AFTER: Duration = Duration::from_secs(15 * 60);
/// Time limit for normally quick operations on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);
/// Time limit for draining a disk. Blocks left by a killed writer must be moved long before the file's
/// deadline of one hour.
const DRAIN_LIMIT: &str = "--timeout 55s";

struct Cluster {
    up: Up,
    folder: tempfile::TempDir,
}

impl Cluster {
    /// Starts a cluster with spans of 1 MiB, so that a writer completes some spans quickly.
    fn start(options: &[&str]) -> Cluster {
        let folder = scratch();
        let up = Up::start_with(&folder.path().join("data"), options);
        up.ctl().ok("policy set / span=1M:4+2");
        Cluster { up, folder }
    }

    async fn client(&self) -> Client {
        let secret = eggs_daemon::Secret::load(&self.up.data().join("secret")).unwrap();
        let secret = Some(ClusterSecret::new(secret.to_bytes()));
        Client::connect(Options { secret, ..Options::new(self.up.address().to_string()) }).await.unwrap()
    }

    fn put(&self, arguments: &[&str]) -> Process {
        let mut command = program("eggsctl");
        command.args(["--shuckle", &self.up.address().to_string(), "put"]).args(arguments);
        Process::spawn("put", command.current_dir(self.folder.path()))
    }

    /// Creates a named pipe that never reaches end-of-file on its own.
    fn pipe(&self, name: &str) -> (PathBuf, File) {
        let path = self.folder.path().join(name);
        assert!(Command::new("mkfifo").arg(&path).status().unwrap().success());
        // Open for both reading and writing, so that neither end waits for the other.
        let file = File::options().read(true).write(true).open(&path).unwrap();
        (path, file)
    }

    fn drain(&self, disk: &str) {
        let secret = self.up.data().join("secret");
        let path = self.up.data().join("disks").join(disk);
        let drain = format!("{DRAIN_LIMIT} disk drain --wait");
        let arguments = drain.split(' ').map(OsStr::new).chain([path.as_os_str()]);
        drop(self.up.ctl().with_secret(secret).run(arguments).code(0));
    }
}

/// Returns the pending files that, as far as the cluster knows, still have a writer.
async fn pending_files(client: &Client) -> Vec<pb::EdenFile> {
    let mut files = Vec::new();
    for shard in ShardId::all() {
        files.extend(client.eden_files(shard.0).await.unwrap().into_iter().filter(|file| !file.expired));
    }
    files
}

fn wait_until_writing(client: &Client, runtime: &tokio::runtime::Runtime, bytes: u64) {
    until("files are being written", LIMIT, || {
        let files = runtime.block_on(pending_files(client));
        (files.iter().map(|file| file.size).sum::<u64>() >= bytes).then_some(())
    });
}

/// Waits until all blocks of pending files are on their disks.
fn wait_until_written(client: &Client, runtime: &tokio::runtime::Runtime) {
    let upkeep = Upkeep::new(client);
    let verdicts = async || {
        let mut expect = Vec::new();
        for file in pending_files(client).await {
            for blocks in upkeep
                .spans_in_writing(InodeId(file.file))
                .await
                .unwrap()
                .iter()
                .flat_map(|span| &span.blocks)
            {
                expect.extend(blocks.blocks.iter().map(|block| pb::ExpectedBlock {
                    block_service: block.block_service,
                    block: block.block,
                    size: blocks.stripes * blocks.cell_size,
                    crc: block.crc,
                }));
            }
        }
        upkeep.check_blocks(expect).await
    };
    until("all blocks are written", LIMIT, || {
        runtime.block_on(verdicts()).iter().all(|verdict| *verdict == BlockVerdict::Right).then_some(())
    });
}

fn code(process: &mut Process) -> Option<i32> {
    process.wait(LIMIT).code()
}

#[test]
fn terminated_put_leaves_no_unfinished_files() {
    let cluster = Cluster::start(&[]);
    let runtime = runtime();
    let client = runtime.block_on(cluster.client());
    for (signal, expected) in [(Signal::TERM, 143), (Signal::INT, 130)] {
        let (path, mut pipe) = cluster.pipe(&format!("pipe-{expected}"));
        let mut put = cluster.put(&[path.to_str().unwrap(), "/streamed"]);
        pipe.write_all(&bytes(3 << 20, 1)).unwrap();
        // The third span is either in progress or already written.
        wait_until_writing(&client, &runtime, 2 << 20);
        put.signal(signal);
        assert_eq!(code(&mut put), Some(expected), "{}", put.said());
        assert_eq!(runtime.block_on(pending_files(&client)), [], "the command has ended: it is known by now");
    }
}

#[test]
fn terminated_recursive_put_leaves_no_unfinished_files() {
    let cluster = Cluster::start(&[]);
    let runtime = runtime();
    let client = runtime.block_on(cluster.client());
    let tree = cluster.folder.path().join("tree");
    let contents = cluster.folder.path().join("contents");
    fs::write(&contents, bytes(32 << 20, 1)).unwrap();
    for directory in 0..4 {
        fs::create_dir_all(tree.join(directory.to_string())).unwrap();
        // Create more data than can be written before the signal arrives.
        for name in 0..32 {
            fs::hard_link(&contents, tree.join(format!("{directory}/{name}"))).unwrap();
        }
    }
    // Disable sharing so that each name is copied separately.
    cluster.up.ctl().ok("policy set / share=off");
    let mut put = cluster.put(&["-r", "tree", "/tree"]);
    wait_until_writing(&client, &runtime, 4 << 20);
    put.signal(Signal::TERM);
    assert_eq!(code(&mut put), Some(143), "{}", put.said());
    assert_eq!(runtime.block_on(pending_files(&client)), []);
}

/// This test uses the real clock. The state machines involved are tested on virtual time
/// (`client/core/src/keepalive.rs` and the shard's tests).
#[test]
#[ignore = "takes a quarter of an hour"]
fn idle_writer_is_kept_alive() {
    let cluster = Cluster::start(&[]);
    let runtime = runtime();
    let client = runtime.block_on(cluster.client());
    let mut silent = runtime.block_on(client.create("/silent", &CreateOptions::default())).unwrap();
    runtime.block_on(silent.write(&bytes(3 << 20 | 1, 1))).unwrap();
    let deadline = || Duration::from_nanos(runtime.block_on(pending_files(&client))[0].deadline);
    // Spans that are still being stored extend the deadline by a few seconds. Only the keepalive extends it
    // by minutes.
    let extended = deadline() + KEEP_AFTER / 2;
    until("its deadline is pushed out", KEEP_AFTER + LIMIT, || {
        // Poll slowly, since the wait is long.
        std::thread::sleep(Duration::from_secs(1));
        (deadline() > extended).then_some(())
    });
    runtime.block_on(silent.finish()).unwrap();
}

/// Counts the blocks that pending files have on a disk.
async fn blocks_of_writers(client: &Client, service: u64) -> u32 {
    let mut blocks = 0;
    let upkeep = Upkeep::new(client);
    for shard in ShardId::all() {
        let page = upkeep.files_of_service(shard, service, InodeId::NULL, 0).await.unwrap();
        blocks +=
            page.files.iter().filter(|file| !file.published && !file.expired).map(|f| f.blocks).sum::<u32>();
    }
    blocks
}

fn service_of(up: &Up, disk: &Path) -> u64 {
    let disks = up.ctl().ok("disk ls --json").json();
    let disk = disks.as_array().unwrap().iter().find(|found| found["path"] == disk.to_str().unwrap());
    let id = disk.unwrap()["id"].as_str().unwrap().to_owned();
    u64::from_str_radix(id.trim_start_matches("0x"), 16).unwrap()
}

#[test]
fn a_disk_is_emptied_without_waiting_for_writers() {
    let cluster = Cluster::start(&["--garbage-interval", "1s"]);
    let runtime = runtime();
    let client = runtime.block_on(cluster.client());
    let contents = bytes((4 << 20) + 77_777, 5);
    // The first writer stays alive, but is idle throughout the drain.
    let mut silent = runtime.block_on(client.create("/silent", &CreateOptions::default())).unwrap();
    runtime.block_on(silent.write(&contents[..3 << 20 | 1])).unwrap();
    // The second writer is killed.
    let (path, mut pipe) = cluster.pipe("pipe");
    let mut put = cluster.put(&[path.to_str().unwrap(), "/killed"]);
    pipe.write_all(&bytes(3 << 20, 1)).unwrap();
    wait_until_writing(&client, &runtime, 4 << 20);
    // Wait for all blocks before the kill, because a drain waits for blocks that cannot be rebuilt.
    wait_until_written(&client, &runtime);
    put.kill();
    let names = |files: Vec<pb::EdenFile>| files.into_iter().map(|file| file.note).collect::<Vec<_>>();
    let mut left = names(runtime.block_on(pending_files(&client)));
    left.sort();
    assert_eq!(left, ["/killed", "/silent"], "it may be resumed");

    for disk in ["00", "05"] {
        let folder = cluster.up.data().join("disks").join(disk);
        let service = service_of(&cluster.up, &folder);
        assert!(runtime.block_on(blocks_of_writers(&client, service)) > 0);
        cluster.drain(disk);
        assert_eq!(runtime.block_on(blocks_of_writers(&client, service)), 0);
        remove_folder(folder);
    }
    assert_eq!(runtime.block_on(pending_files(&client)).len(), 2, "what was sent is kept");
    runtime.block_on(silent.write(&contents[3 << 20 | 1..])).unwrap();
    runtime.block_on(silent.finish()).unwrap();
    let found = runtime.block_on(async { client.open("/silent").await?.read_all(1 << 30).await }).unwrap();
    assert!(found == contents, "what was written is read");
    cluster.up.ctl().ok("verify /silent");
}
