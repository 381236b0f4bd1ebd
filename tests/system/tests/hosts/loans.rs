//! Checks that files which share contents stay intact through repair, restripe, collection and fsck, and that
//! no block remains once everything is purged.

mod fsck;
mod fsx;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use eggs_client::upkeep::Upkeep;
use eggs_client::{Client, CreateOptions, InodeId, Refusal, Replace};
use eggs_proto::pb;
use eggs_tests::{
    Ctl, Up, bytes, get, remove_folder, run, runtime, scratch, stored_blocks, until, until_upgraded,
};
use tokio::runtime::Runtime;

/// Timeout for the janitor on a busy machine.
const LIMIT: Duration = Duration::from_secs(150);
const MIB: usize = 1 << 20;
const EAGER: &str = "--lost-after 1s --collect-interval 200ms --garbage-interval 1s";

/// A cluster with `/a`, `/b` and `/c` on different shards, and the expected contents of its files.
struct Cluster {
    up: Up,
    ctl: Ctl,
    client: Client,
    runtime: Runtime,
    files: BTreeMap<String, Vec<u8>>,
    folder: tempfile::TempDir,
}

impl Cluster {
    fn start() -> Cluster {
        let folder = scratch();
        let runtime = runtime();
        let options = EAGER.split(' ').chain(["--disks", "8"]).collect::<Vec<_>>();
        let up = Up::start_to_collect_with(&folder.path().join("data"), 6, &options);
        let ctl = up.ctl().with_secret(up.data().join("secret"));
        let client = runtime.block_on(up.client());
        runtime.block_on(until_upgraded(&client));
        ctl.ok("mkdir /a /b /c");
        let cluster = Cluster { up, ctl, client, runtime, files: BTreeMap::new(), folder };
        assert_ne!(cluster.inode("/a").shard(), cluster.inode("/b").shard());
        cluster
    }

    fn inode(&self, path: &str) -> InodeId {
        self.runtime.block_on(self.client.resolve(path)).unwrap()
    }

    fn has_pieces(&self, path: &str) -> bool {
        let attributes = self.runtime.block_on(Upkeep::new(&self.client).attributes_of(self.inode(path)));
        attributes.unwrap().unwrap().own_size.is_some()
    }

    fn put(&mut self, path: &str, contents: Vec<u8>) {
        self.ctl.run_with(["put", "-", path], &contents).ok();
        self.files.insert(path.to_owned(), contents);
    }

    fn copy(&mut self, from: &str, to: &str) {
        self.ctl.ok(&format!("cp {from} {to}"));
        self.files.insert(to.to_owned(), self.files[from].clone());
        assert!(self.has_pieces(to));
    }

    /// Publishes the contents of `from` at `to`, with `new` written at `offset`. Zeros become a hole.
    fn change(&mut self, from: &str, to: &str, offset: usize, new: &[u8]) {
        let mut contents = self.files[from].clone();
        let end = offset + new.len();
        contents[offset..end].copy_from_slice(new);
        self.runtime.block_on(async {
            let source = self.client.open(from).await.unwrap();
            let options = CreateOptions { replace: Replace::File, ..CreateOptions::default() };
            let mut writer = self.client.create(to, &options).await.unwrap();
            writer.write_range(&source, 0..offset as u64, &mut |_| {}).await.unwrap();
            if new.iter().all(|&byte| byte == 0) {
                writer.write_zeros(new.len() as u64).await.unwrap();
            } else {
                writer.write(new).await.unwrap();
            }
            writer.write_range(&source, end as u64..contents.len() as u64, &mut |_| {}).await.unwrap();
            writer.finish().await.unwrap();
        });
        self.files.insert(to.to_owned(), contents);
    }

    /// Deletes and purges a file. Returns the output of `purge`.
    fn purge(&mut self, path: &str) -> String {
        self.files.remove(path);
        self.ctl.ok(&format!("rm {path}"));
        self.ctl.ok(&format!("purge --yes {path}")).text()
    }

    fn check(&self) {
        for (path, contents) in &self.files {
            assert!(self.ctl.run(["cat", path]).code(0).stdout == *contents, "{path}");
        }
    }

    /// Returns how many files were rewritten.
    fn restripe(&self, path: &str) -> u64 {
        let job =
            &run(&mut self.ctl.command(["restripe", path, "--wait", "--json"]), b"", LIMIT).code(0).json()[0];
        assert_eq!(job["files_failed"], 0, "{job}");
        job["files_done"].as_u64().unwrap()
    }

    /// Returns the remaining disks, fullest first, each with the total size of its blocks.
    fn disks(&self) -> Vec<(usize, PathBuf)> {
        let disks = std::fs::read_dir(self.up.data().join("disks")).unwrap().map(|disk| disk.unwrap().path());
        let stored =
            |disk: PathBuf| (stored_blocks(&disk).iter().map(|block| block.size as usize).sum(), disk);
        let mut disks = disks.map(stored).collect::<Vec<_>>();
        disks.sort_by(|one, other| other.cmp(one));
        disks
    }

    fn until_it_stores_at_most(&self, most: usize) {
        until(&format!("at most {most} bytes are in blocks"), LIMIT, || {
            (self.disks().iter().map(|(bytes, _)| bytes).sum::<usize>() <= most).then_some(())
        });
    }

    /// Removes the fullest disk, and waits until its blocks are repaired.
    fn lose_a_disk(&self) {
        remove_folder(&self.disks()[0].1);
        until("the disk is empty", LIMIT, || {
            let disks = self.ctl.ok("disk ls --json").json();
            disks.as_array().unwrap().iter().any(|disk| disk["emptying"] == "empty").then_some(())
        });
    }

    /// Purges everything and checks that nothing remains. The janitor must release the shared references
    /// (loans) by itself, so fsck runs last.
    fn leaves_nothing(self) {
        self.ctl.ok("rm -r /a /b /c");
        self.ctl.ok("purge --yes /");
        self.until_it_stores_at_most(0);
        until("no file is left", LIMIT, || {
            let report = self.ctl.assert_clean();
            (report["files"] == 0 && report["nameless_files"] == 0).then_some(())
        });
        self.up.stop();
    }
}

/// Drops a shared reference (loan) that the borrowing file still needs.
pub(crate) async fn lose_loan(client: &Client, lender: InodeId, borrower: InodeId) {
    let loans = vec![pb::Loan { lender: lender.0, borrower: borrower.0 }];
    Upkeep::new(client).return_loans(lender.shard(), pb::ReturnLoans { loans }).await.unwrap();
}

#[test]
fn copies_that_share_data_outlive_their_sources_and_leak_no_blocks() {
    let mut cluster = Cluster::start();
    let ctl = cluster.ctl.clone();
    cluster.put("/a/source", bytes(3 * MIB, 1));
    cluster.copy("/a/source", "/a/copy");
    cluster.change("/a/source", "/b/copy", MIB, &bytes(3 * MIB / 2, 3));
    cluster.change("/b/copy", "/c/changed", 1000, &bytes(300_000, 2));
    ctl.ok("snapshot create before /c");
    let before = cluster.files["/c/changed"].clone();
    for n in 0..6 {
        cluster.change("/c/changed", "/c/changed", n * 400_001, &bytes(100 + n * 9000, n as u64));
    }
    let said = cluster.purge("/a/source");
    assert!(said.contains("3.0 MiB of 1 file remain stored"), "{said}");
    assert_eq!(ctl.assert_clean()["nameless_files"], 1);

    cluster.lose_a_disk();
    cluster.check();
    drop(ctl.run(["verify", "-r", "/"]).code(0));
    let drained = cluster.disks().remove(0).1;
    drop(ctl.with("disk drain", &[drained.as_os_str()]).code(0));
    until("the drained disk has no block", LIMIT, || stored_blocks(&drained).is_empty().then_some(()));
    assert_eq!(cluster.restripe("/"), 0, "what is stored as it should be stays shared");

    // `/b/copy` is both a borrower and a lender.
    ctl.ok("policy set /b span=4K:inline,1M:2+1");
    let job = ctl.run(["restripe", "/b", "--wait", "--json"]).json();
    assert!(
        job[0]["files_spared"]["borrower"] == 1 && cluster.has_pieces("/b/copy"),
        "/c would lose parity: {job}"
    );
    ctl.ok("policy set /b span=4K:inline,1M:2+2");
    assert_eq!((cluster.restripe("/b"), cluster.has_pieces("/b/copy")), (1, false));
    cluster.purge("/b/copy");
    assert!(!cluster.purge("/a/copy").contains("remain stored"));
    ctl.ok("policy set /c keep=0s --now");
    until("only the snapshot's version is left", LIMIT, || {
        (ctl.ok("ls --dead --json /c").json().as_array().unwrap().len() == 1).then_some(())
    });
    cluster.check();
    assert!(ctl.ok("cat --at before /c/changed").stdout == before);
    ctl.assert_clean();
    ctl.ok("snapshot rm before /c");
    cluster.leaves_nothing();
}

#[test]
fn restripe_keeps_copies_shared_and_holes_empty() {
    let mut cluster = Cluster::start();
    let ctl = cluster.ctl.clone();
    cluster.put("/a/source", bytes(2 * MIB, 1));
    cluster.copy("/a/source", "/a/copy");
    cluster.put("/b/image", bytes(6 * MIB, 2));
    cluster.change("/b/image", "/b/holed", 300_001, &vec![0; 5 * MIB]);
    cluster.purge("/b/image");
    // The file stays on its shard.
    ctl.ok("mv /b/holed /a/holed");
    let holed = cluster.files.remove("/b/holed").unwrap();
    cluster.files.insert("/a/holed".to_owned(), holed);

    ctl.ok("policy set /a span=4K:inline,64M:2+2");
    assert_eq!([cluster.restripe("/a"), cluster.restripe("/a")], [2, 0]);
    assert!(cluster.has_pieces("/a/copy") && !cluster.has_pieces("/a/holed"));
    cluster.until_it_stores_at_most(7 * MIB);

    cluster.put("/c/long", [bytes(30 * 4096, 3), vec![0; 1000 * 4096]].concat());
    ctl.ok("policy set /c span=4K:mirror2");
    let upkeep = Upkeep::new(&cluster.client);
    let long = cluster.inode("/c/long");
    let directory = cluster.runtime.block_on(cluster.client.directory("/c")).unwrap();
    let refused = cluster.runtime.block_on(upkeep.rewrite(long, &directory, 1029)).unwrap_err();
    assert_eq!(refused.refusal(), Some(Refusal::TooLarge), "before anything is written");
    for (policy, spans) in [("4K:mirror2", 1030), ("64M:4+2", 2)] {
        ctl.ok(&format!("policy set /c span={policy}"));
        assert_eq!(cluster.restripe("/c"), 1);
        assert_eq!(cluster.runtime.block_on(cluster.client.spans(long)).unwrap().len(), spans);
    }
    cluster.check();
    cluster.leaves_nothing();
}

#[test]
fn version_that_retains_too_much_shared_data_is_restriped() {
    // A writer would copy a smaller amount itself, instead of sharing it.
    const LEFT: usize = 17 * MIB;
    let mut cluster = Cluster::start();
    cluster.ctl.ok("policy set /a span=4K:inline,8M:mirror2");
    cluster.put("/a/f", bytes(MIB + 1, 0).repeat(54));
    cluster.files.get_mut("/a/f").unwrap().truncate(LEFT);
    for n in 0..3 {
        cluster.change("/a/f", "/a/f", n * MIB, &bytes(9000, n as u64));
    }
    cluster.ctl.ok("purge --yes /a");
    cluster.until_it_stores_at_most(2 * (LEFT + MIB));
    let metrics = get(cluster.up.address(), "/metrics").body;
    assert!(
        metrics.contains(&format!("eggs_janitor_restriped_bytes_total {LEFT}\n")),
        "one version was rewritten"
    );
    cluster.check();
    cluster.leaves_nothing();
}

#[test]
fn cross_shard_sharing_chain_is_freed_with_its_last_file() {
    let mut cluster = Cluster::start();
    cluster.put("/a/f", bytes(4 * MIB, 0));
    for n in 0..60 {
        let [from, to] = [n, n + 1].map(|n| ["/a/f", "/b/f", "/c/f"][n % 3]);
        cluster.change(from, to, n * 50_000, &bytes(9000, n as u64));
    }
    let purged = cluster.ctl.ok("purge --yes --json /").json();
    assert!(purged["shared_bytes"].as_u64() >= Some(4 << 20), "{purged}");
    cluster.check();
    cluster.leaves_nothing();
}

#[test]
fn files_sharing_a_lost_span_are_reported() {
    let mut cluster = Cluster::start();
    cluster.ctl.ok("policy set / span=4K:inline,64M:mirror2");
    cluster.put("/a/source", bytes(2 * MIB, 1));
    cluster.copy("/a/source", "/b/copy");
    cluster.purge("/a/source");
    cluster.disks()[..2].iter().for_each(|(_, disk)| remove_folder(disk));
    let copy = cluster.inode("/b/copy").to_string();
    let names_it = |line: &str| (line.contains("borrowers") && line.contains(&copy)).then_some(());
    cluster.up.process().wait_for("the report", LIMIT, names_it);
    assert!(cluster.ctl.run(["verify", "-r", "/"]).code(1).text().contains("/b/copy"));
    cluster.leaves_nothing();
}
