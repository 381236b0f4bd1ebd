//! Fuzz targets for backup files: manifests, and runs of records. The targets wrap their inputs in a valid
//! header and hash.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_backup_core::files::{self, BackupFileName};
use eggs_backup_core::run::RunReader;
use eggs_backup_core::{BackupError, BackupStorage, PlaceError, PlaceListing, lines, place};
use eggs_proto::{Message as _, pb};

use crate::{Target, expect_ready};

/// The input is the body of a manifest. It is also read as a whole file, and as a name.
pub const MANIFEST: Target = Target { name: "backup-manifest", check: check_manifest, seeds: manifests };
/// The input is one byte that sets the file size, followed by the bytes of a run.
pub const RUN: Target = Target { name: "backup-run", check: check_run, seeds: runs };

const NUMBER: u64 = 7;
const ID: u64 = 0xabc;
/// Exceeds both the number of runs an input can name and the number of files in a folder. More requests than
/// this mean that the code trusted a count in the input.
const READS_MAX: usize = 16 << 10;

#[derive(Default)]
struct Folder {
    files: BTreeMap<String, Bytes>,
    reads: Cell<usize>,
}

impl Folder {
    fn add(&mut self, name: BackupFileName, body: &[u8]) {
        let name = name.to_string();
        let sealed = [b"EGGSBKUP\x01\0\0\0", body].concat();
        let hash = blake3::hash(&[name.as_bytes(), &[0], &sealed].concat());
        self.files.insert(name, [&sealed[..], hash.as_bytes()].concat().into());
    }
}

impl BackupStorage for Folder {
    async fn put(&self, name: &str, _: Bytes) -> Result<(), PlaceError> {
        panic!("a reader writes {name}")
    }

    async fn get(&self, name: &str) -> Result<Bytes, PlaceError> {
        assert!(self.reads.replace(self.reads.get() + 1) < READS_MAX, "the requests do not end");
        self.files.get(name).cloned().ok_or(PlaceError::Missing)
    }

    async fn list(&self) -> Result<Vec<String>, PlaceError> {
        Ok(self.files.keys().cloned().collect())
    }

    async fn delete(&self, names: &[String]) -> Result<(), PlaceError> {
        panic!("a reader deletes {names:?}, which are whole")
    }
}

fn check_manifest(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    assert!(BackupFileName::parse(&text).is_none_or(|name| name.to_string() == text));
    let mut folder = Folder::default();
    folder.files.insert(BackupFileName::Manifest(NUMBER).to_string(), Bytes::copy_from_slice(input));
    assert!(matches!(expect_ready(place::read_manifest(&folder, NUMBER)), Err(BackupError::Damaged(_))));

    let part = BackupFileName::Part { number: NUMBER, id: ID, index: 0 };
    folder.add(BackupFileName::Manifest(NUMBER), input);
    folder.add(part, b"");
    let Ok(manifest) = expect_ready(place::read_manifest(&folder, NUMBER)) else { return false };
    assert_eq!(pb::BackupManifest::decode_slice(&manifest.encode_to_vec()).unwrap(), manifest);
    assert_eq!(expect_ready(place::newest(&folder)).unwrap().is_some(), manifest.cut != 0);

    let is_whole =
        |run: &pb::BackupRun| run.files == 0 || run.files == 1 && BackupFileName::of_part(run, 0) == part;
    let lacking = expect_ready(PlaceListing::read(&folder)).unwrap().first_missing_file(&manifest);
    assert_eq!(lacking.is_none(), files::runs(&manifest).all(is_whole));
    let parsed = lacking.and_then(|name| BackupFileName::parse(&name.to_string()));
    assert_eq!(parsed, lacking.filter(|name| name.number() <= files::NUMBER_MAX));
    expect_ready(place::scrub(&folder, &manifest)).unwrap();
    assert!(files::runs(&manifest).all(|run| run.bytes <= files::bytes(&manifest)));
    assert!(!lines::competes(&manifest, &manifest));
    true
}

fn manifests() -> Vec<Vec<u8>> {
    let run = pb::BackupRun { number: NUMBER, id: ID, files: 1, bytes: 44 };
    let hash = Bytes::from_static(&[1; 16]);
    let group = pb::BackupGroup { group: 1, base: Some(run), index: 9, clock: 5, hash, ..Default::default() };
    let manifest = pb::BackupManifest {
        cluster_id: Bytes::from_static(&[2; 16]),
        addresses: vec!["a.test:5000".to_owned()],
        number: NUMBER,
        cut: 6,
        groups: vec![group],
        log: vec![run, pb::BackupRun { files: 2, ..run }],
        registry: Some(run),
        rival_cut: 4,
        ..Default::default()
    };
    // Regression seed: scrub used to list the names of all these files in memory.
    let endless =
        pb::BackupManifest { log: vec![pb::BackupRun { files: u32::MAX, ..run }], ..manifest.clone() };
    vec![manifest.encode_to_vec(), endless.encode_to_vec()]
}

fn check_run(input: &[u8]) -> bool {
    let Some((&file_bytes, bytes)) = input.split_first() else { return false };
    let (records, is_whole) = read_run(bytes, usize::MAX);
    // Each file costs two hashes, so use larger files for a long run.
    let file_bytes = 1 + usize::from(file_bytes) + bytes.len() / 32;
    assert_eq!(read_run(bytes, file_bytes), (records.clone(), is_whole));
    assert_eq!(read_run(&encode(&records), usize::MAX), (records, true));
    is_whole
}

/// Returns the records before the first corruption, and whether the whole run is intact.
fn read_run(bytes: &[u8], file_bytes: usize) -> (Vec<pb::BackupRecord>, bool) {
    let mut folder = Folder::default();
    let mut run = pb::BackupRun { number: NUMBER, id: ID, ..Default::default() };
    for body in bytes.chunks(file_bytes) {
        folder.add(BackupFileName::of_part(&run, run.files), body);
        run.files += 1;
    }
    let mut reader = RunReader::new(&run);
    let mut records = Vec::new();
    loop {
        match expect_ready(reader.next(&folder)) {
            Ok(Some(record)) => records.push(record),
            end => return (records, end.is_ok()),
        }
    }
}

fn encode(records: &[pb::BackupRecord]) -> Vec<u8> {
    let with_length = |record: Vec<u8>| [&(record.len() as u32).to_le_bytes()[..], &record].concat();
    records.iter().map(pb::BackupRecord::encode_to_vec).flat_map(with_length).collect()
}

fn runs() -> Vec<Vec<u8>> {
    let row = pb::StoredRow { key: Bytes::from_static(b"key"), value: Bytes::from_static(b"value") };
    let entries = vec![Bytes::new(), Bytes::from_static(b"entry")];
    let base = pb::BackupRecord { group: 1, rows: vec![row], ..Default::default() };
    let log = pb::BackupRecord { group: 1, generation: 2, after: 3, entries, ..Default::default() };
    vec![[vec![6], encode(&[base, log])].concat()]
}
