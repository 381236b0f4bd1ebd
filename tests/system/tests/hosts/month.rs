//! Simulates a month of document saves under a policy that keeps little history. At the end, disk usage must
//! match the data that is retained.
//!
//! The test runs for a minute, or for `EGGS_TEST_SECONDS`. A run of 5400 seconds keeps deleted files for an
//! hour, which is the minimum in a real cluster.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use eggs_client::{Client, CreateOptions, Replace};
use eggs_tests::{Up, bytes, files_below, rng, runtime, scratch, sized, stored_blocks, until_upgraded};
use rand::RngExt as _;

/// A month has 200 saves a day.
const SAVES_MAX: u64 = 6000;
const SAVES_PER_SECOND_MAX: u64 = 10;
const SAMPLES: u32 = 30;
const DOCUMENTS: u32 = 200;
/// Fixed allowance for late collection. The collector revisits a directory after 1/32 of its retention time,
/// and the test allows twice that interval plus this allowance.
const LATE: Duration = Duration::from_secs(30);
/// Tolerance for errors in measured times.
const MEASURED: Duration = Duration::from_secs(1);
/// Fixed allowance for disk overhead. The disks also contain block headers and partial pages of erased
/// blocks, so the test allows 50% extra plus this amount.
const DISK_OVERHEAD_BYTES: u64 = 64 << 20;

/// A version of a document.
struct Version {
    /// Total size of the version's blocks.
    bytes: u64,
    died: Option<Instant>,
}

struct Month {
    client: Client,
    versions: Vec<Version>,
    /// Index of each document's newest version.
    living: BTreeMap<u32, usize>,
}

impl Month {
    /// Some documents are saved much more often than others. Some programs replace a file, others write a new
    /// one and move it there.
    async fn save(&mut self, number: u32) {
        let mut rng = rng(&format!("save {number}"));
        let document = rng.random_range(0..DOCUMENTS).min(rng.random_range(0..DOCUMENTS));
        let path = format!("/documents/{}/{document}", document % 10);
        if self.living.contains_key(&document) && rng.random_bool(0.1) {
            self.client.unlink(&path).await.unwrap();
            self.dies(document);
            return;
        }
        let size = 1_usize << rng.random_range(10..20_u32);
        let contents = bytes(size + rng.random_range(0..size), number.into());
        let moves = rng.random_bool(0.5);
        let written = if moves { format!("{path}.new") } else { path.clone() };
        let options = CreateOptions { replace: Replace::File, ..CreateOptions::default() };
        let published = self.client.put_bytes(&written, contents.into(), &options).await.unwrap();
        if moves {
            self.client.rename(&written, &path, Replace::File).await.unwrap();
        }
        self.dies(document);
        let spans = self.client.spans(published.inode).await.unwrap();
        let blocks = spans.iter().filter_map(|span| span.blocks.as_ref());
        let bytes = blocks.map(|blocks| {
            u64::from(blocks.stripes) * u64::from(blocks.cell_size) * u64::from(blocks.data + blocks.parity)
        });
        self.living.insert(document, self.versions.len());
        self.versions.push(Version { bytes: bytes.sum(), died: None });
    }

    fn dies(&mut self, document: u32) {
        if let Some(version) = self.living.remove(&document) {
            self.versions[version].died = Some(Instant::now());
        }
    }

    /// Returns the block bytes of all versions that are live or were deleted less than `time` ago.
    fn kept(&self, time: Duration) -> u64 {
        let is_kept = |version: &&Version| version.died.is_none_or(|died| died.elapsed() < time);
        self.versions.iter().filter(is_kept).map(|version| version.bytes).sum()
    }
}

fn disks(up: &Up) -> Vec<PathBuf> {
    let disks = std::fs::read_dir(up.data().join("disks")).unwrap();
    disks.map(|disk| disk.unwrap().path()).collect()
}

/// Returns the file system space that a disk's blocks use.
fn room(disk: &Path) -> u64 {
    let files = files_below(&disk.join("segments"));
    // A segment file may be removed in the meantime.
    files.iter().map(|file| std::fs::metadata(file).map_or(0, |found| found.blocks() * 512)).sum()
}

#[test]
fn disk_usage_matches_the_retained_data() {
    let run = Duration::from_secs(sized("EGGS_TEST_SECONDS", 60));
    let saves = SAVES_MAX.min(run.as_secs() * SAVES_PER_SECOND_MAX) as u32;
    // Even in a short run, the first versions must be overdue by the end.
    let keep = (run * 2 / 3).min(run - LATE * 5 / 3);
    let folder = scratch();
    let up = Up::start_to_collect_after(&folder.path().join("data"), keep.as_secs());
    let runtime = runtime();
    let disks = disks(&up);
    let client = runtime.block_on(async {
        let client = up.client().await;
        until_upgraded(&client).await;
        for directory in 0..10 {
            client.mkdir_all(format!("/documents/{directory}")).await.unwrap();
        }
        client
    });
    up.ctl().ok(&format!("policy set / keep={}s --now", keep.as_secs()));

    let mut month = Month { client, versions: Vec::new(), living: BTreeMap::new() };
    let began = Instant::now();
    let most = |month: &Month| month.kept(keep + keep / 16 + LATE);
    for save in 1..=saves {
        std::thread::sleep((run * save / saves).saturating_sub(began.elapsed()));
        runtime.block_on(month.save(save));
        if save % (saves / SAMPLES) == 0 {
            let room = disks.iter().map(|disk| room(disk)).sum::<u64>();
            let kept = month.kept(keep);
            let seconds = began.elapsed().as_secs();
            println!("{seconds:>5} s: {:>5} MiB on the disks, {:>5} MiB are kept", room >> 20, kept >> 20);
            assert!(room <= most(&month) / 2 * 3 + DISK_OVERHEAD_BYTES, "after {seconds} s");
        }
    }
    let most = most(&month);
    up.stop();
    let least = month.kept(keep - MEASURED);
    let stored =
        disks.iter().flat_map(|disk| stored_blocks(disk)).map(|block| u64::from(block.size)).sum::<u64>();
    println!("{stored} bytes are stored; {least} must be, and at most {most}");
    assert!((least..=most).contains(&stored));
    let all = month.versions.iter().map(|version| version.bytes).sum::<u64>();
    assert!(most < all, "the run was too short: nothing had to go");
}
