//! Tests of the store on real files.

use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Command;

use bytes::Bytes;
use eggs_blockd_core::{Extent, IdentityError, WriteAdmission};
use eggs_proto::{BlockServiceId, ClusterId, ShardId, Time, mac};
use tempfile::TempDir;

use super::*;

mod blocks;
mod compaction;
mod crashes;
mod folders;
mod full;
mod reopening;

const CLUSTER: ClusterId = ClusterId([1; 16]);

fn identity() -> Identity {
    Identity {
        cluster: CLUSTER,
        service: BlockServiceId(7),
        key: [9; 32],
        formatted_at: Time(1),
        storage_class: 3,
        failure_domain: "rack".into(),
    }
}

fn disk() -> (TempDir, Arc<Store>) {
    let folder = tempfile::tempdir().unwrap();
    format(folder.path(), &identity()).unwrap();
    let store = open(folder.path());
    (folder, store)
}

/// Returns a disk that was opened once, so that it has a journal.
fn closed_disk() -> TempDir {
    disk().0
}

fn open(path: &Path) -> Arc<Store> {
    open_with(path, Options::default())
}

fn open_with(path: &Path, options: Options) -> Arc<Store> {
    for _ in 0..1000 {
        match Store::open(path, CLUSTER, options.clone()) {
            // A child process that another test is spawning briefly inherits all our locks.
            Err(error) if matches!(error.problem, OpenProblem::InUse) => {
                std::thread::sleep(Duration::from_millis(5));
            }
            result => return result.unwrap(),
        }
    }
    panic!("{} stays in use", path.display());
}

/// Opens a disk with 1 MiB segments.
fn open_small(path: &Path) -> Arc<Store> {
    open_with(path, Options { segment_bytes: Some(1 << 20), ..Options::default() })
}

fn fault(on: Doing, file: &'static str, error: Option<Errno>, times: u32) -> Fault {
    Fault { on, file, delay: Duration::ZERO, error, times }
}

/// Returns the options for a disk that starts with the given faults, and a handle for changing the faults.
fn faulty(first: Vec<Fault>) -> (Options, Arc<Faults>) {
    let faults = Arc::new(Faults::default());
    faults.set(first);
    (Options { faults: Some(Arc::clone(&faults)), ..Options::default() }, faults)
}

fn open_faulty(path: &Path) -> (Arc<Store>, Arc<Faults>) {
    let (options, faults) = faulty(Vec::new());
    (open_with(path, options), faults)
}

fn problem(path: &Path) -> OpenProblem {
    Store::open(path, CLUSTER, Options::default()).unwrap_err().problem
}

fn block(n: u64) -> BlockId {
    BlockId::new(ShardId((n % 3) as u8), n)
}

fn admission(id: BlockId, bytes: &[u8]) -> WriteAdmission {
    let size = bytes.len() as u32;
    let crc = crc32fast::hash(bytes);
    WriteAdmission {
        block: id,
        size,
        crc,
        proof: mac::write_proof(&[9; 32], BlockServiceId(7), id, size, crc),
    }
}

fn contents(seed: u64, length: usize) -> Vec<u8> {
    (0..length as u64).map(|i| (i.wrapping_mul(seed + 3) >> 3) as u8 ^ seed as u8).collect()
}

fn begin(store: &Arc<Store>, id: BlockId, bytes: &[u8]) -> Incoming {
    match store.begin(admission(id, bytes)).unwrap() {
        Begun::Arriving(incoming) => *incoming,
        Begun::Stored(_) => panic!("{id} is stored already"),
    }
}

fn write(store: &Arc<Store>, id: BlockId, bytes: &[u8]) -> Result<mac::Mac, StoreError> {
    match store.begin(admission(id, bytes))? {
        Begun::Stored(proof) => Ok(proof),
        Begun::Arriving(mut incoming) => {
            let bytes = Bytes::copy_from_slice(bytes);
            for at in (0..bytes.len()).step_by(100_000) {
                incoming.append(&bytes.slice(at..bytes.len().min(at + 100_000)))?;
            }
            incoming.finish()
        }
    }
}

fn write_all(store: &Arc<Store>, all: &[(BlockId, Vec<u8>)]) {
    for (id, bytes) in all {
        write(store, *id, bytes).unwrap();
    }
}

fn read(store: &Store, id: BlockId) -> Result<Vec<u8>, StoreError> {
    let block = store.read(id)?;
    block.verify()?;
    Ok(block.read_at(0, block.size())?.to_vec())
}

fn code<T>(result: Result<T, StoreError>) -> Option<BlockError> {
    result.err().map(|error| error.code())
}

/// Opens the segment file that contains a block, so that the test can damage it.
fn segment_of(folder: &Path, place: Location) -> fs::File {
    let path = folder.join("segments").join(segment_name(place.segment));
    fs::File::options().read(true).write(true).open(path).unwrap()
}

fn place(store: &Store, id: BlockId) -> Location {
    store.books.lock().index.get(id).unwrap()
}

fn listed(store: &Store) -> Vec<BlockId> {
    let mut blocks: Vec<_> = store.list().into_iter().map(|(block, _)| block).collect();
    blocks.sort_unstable();
    blocks
}

fn wanted(id: BlockId, bytes: &[u8]) -> Wanted {
    Wanted { admission: admission(id, bytes), data: Bytes::copy_from_slice(bytes) }
}

/// Copies a disk without closing it, which simulates the state after a crash.
fn copied(folder: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    let segments = copy.path().join("segments");
    fs::create_dir(&segments).unwrap();
    for name in ["identity", "journal"] {
        let _ = fs::copy(folder.join(name), copy.path().join(name));
    }
    for entry in fs::read_dir(folder.join("segments")).unwrap() {
        let entry = entry.unwrap();
        // The segment may have been removed since the listing.
        let _ = fs::copy(entry.path(), segments.join(entry.file_name()));
    }
    copy
}

fn assert_holds_exactly(store: &Store, all: &[(BlockId, Vec<u8>)]) {
    for (id, bytes) in all {
        assert!(&read(store, *id).unwrap() == bytes, "block {id}");
    }
    let mut ids: Vec<_> = all.iter().map(|(id, _)| *id).collect();
    ids.sort_unstable();
    assert_eq!(listed(store), ids);
}

fn blocks(lengths: &[usize]) -> Vec<(BlockId, Vec<u8>)> {
    let contents = |(n, length): (usize, &usize)| (block(n as u64 + 1), contents(n as u64, *length));
    lengths.iter().enumerate().map(contents).collect()
}

const LENGTHS: [usize; 9] = [1, 999, 4096, 4097, 65_535, 65_536, 300_000, 262_144, 1_500_000];

/// A small, dedicated tmpfs. Mounting it requires root.
struct Tmpfs(TempDir);

impl Tmpfs {
    fn mount(option: &str) -> Tmpfs {
        let folder = tempfile::tempdir().unwrap();
        let mount =
            Command::new("mount").args(["-t", "tmpfs", "-o", option, "tmpfs"]).arg(folder.path()).output();
        assert!(mount.unwrap().status.success(), "cannot mount a tmpfs");
        Tmpfs(folder)
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}
