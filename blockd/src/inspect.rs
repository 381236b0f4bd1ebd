//! `eggs-blockd inspect DIR`: lists the blocks in a disk's segments, and any further blocks that its journal
//! records.
//!
//! The command is for administrators who have lost their cluster, or do not trust it. It needs no registry
//! and no lock, changes nothing, and can read a disk that is in use. Every block is read and verified against
//! its checksums. Without a journal, only the segments are known, so missing blocks cannot be listed.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use eggs_blockd_core::identity::{IDENTITY_BYTES_MAX, IDENTITY_FILE};
use eggs_blockd_core::record::{Kind, SEGMENT_BYTES_MAX, Seal};
use eggs_blockd_core::recovery::{Recovery, is_whole, walk};
use eggs_blockd_core::{Identity, Location, journal};
use eggs_proto::BlockId;
use eggs_proto::text;

use crate::offline::peek;
use crate::store::{DiskFile, JOURNAL, JOURNAL_BYTES_MAX, numbers, segment_path};

/// A block that was found while inspecting a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InspectedBlock {
    pub block: BlockId,
    pub place: Location,
    /// Whether the block's contents are intact.
    pub whole: bool,
    /// Whether the journal records the block, but the block is not at the recorded location.
    pub missing: bool,
}

/// Reads the identity of the disk at `path`.
///
/// # Errors
/// Fails if there is no disk at `path`.
pub fn identity(path: &Path) -> io::Result<Identity> {
    let file = match std::fs::File::open(path.join(IDENTITY_FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound && path.is_dir() => {
            let text = format!("not an EggsFS disk: no file '{IDENTITY_FILE}'");
            return Err(io::Error::new(ErrorKind::InvalidData, text));
        }
        file => file?,
    };
    let mut bytes = Vec::new();
    io::Read::read_to_end(&mut io::Read::take(file, IDENTITY_BYTES_MAX as u64 + 1), &mut bytes)?;
    Identity::decode(&bytes).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

/// Returns the block locations recorded in the journal of the disk at `path`. The result is empty if the
/// journal is missing or damaged.
fn known(path: &Path, identity: &Identity) -> BTreeMap<(u32, u32), (BlockId, Location)> {
    let bytes = std::fs::File::open(path.join(JOURNAL)).and_then(|file| {
        let mut bytes = Vec::new();
        io::Read::read_to_end(&mut io::Read::take(file, JOURNAL_BYTES_MAX), &mut bytes).map(|_| bytes)
    });
    let mut recovery = Recovery::default();
    let read =
        bytes.ok().and_then(|bytes| journal::read(&bytes, identity.service, |entry| recovery.apply(entry)));
    match read {
        Some(journal::End::At(_)) => recovery
            .index
            .blocks()
            .map(|(block, place)| ((place.segment, place.offset), (block, place)))
            .collect(),
        Some(journal::End::Damaged) | None => BTreeMap::new(),
    }
}

/// Calls `on_block` for every block of the disk at `path` in order of location, and then for every missing
/// block.
///
/// # Errors
/// Fails if the disk cannot be read at all, or if `on_block` fails.
pub fn inspect(path: &Path, mut on_block: impl FnMut(InspectedBlock) -> io::Result<()>) -> io::Result<()> {
    let identity = identity(path)?;
    let mut unseen = known(path, &identity);
    let folder = std::fs::File::open(path.join("segments")).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot open its directory 'segments': {error}"))
    })?;
    for number in numbers(&folder.into())? {
        let file = match std::fs::File::open(segment_path(path, number)) {
            // A running daemon may be using the disk, and has emptied and removed this segment since the
            // listing.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            file => file?,
        };
        let length = u32::try_from(file.metadata()?.len()).unwrap_or(u32::MAX).min(SEGMENT_BYTES_MAX);
        let file = DiskFile::new(file.into(), String::new(), Arc::default(), None);
        let found = walk(Seal::from(&identity), number, length, |at, into| {
            file.read_exact(into, u64::from(at)).is_ok()
        });
        for (offset, record) in found.records {
            unseen.remove(&(number, offset));
            if record.kind == Kind::Block {
                let place = Location { segment: number, offset, size: record.size, crc: record.crc };
                let read = |at, into: &mut [u8]| file.read_exact(into, u64::from(at));
                let whole = is_whole(Seal::from(&identity), record.block, place, read).unwrap_or(false);
                on_block(InspectedBlock { block: record.block, place, whole, missing: false })?;
            }
        }
    }
    if unseen.is_empty() {
        return Ok(());
    }
    // Read the journal again before reporting blocks as missing, because a running daemon may have erased or
    // moved them meanwhile.
    let still = known(path, &identity);
    for (at, (block, place)) in unseen {
        if still.get(&at) == Some(&(block, place)) {
            on_block(InspectedBlock { block, place, whole: false, missing: true })?;
        }
    }
    Ok(())
}

/// Runs the `inspect` subcommand. Prints a line for each block, and fails if a disk cannot be read or a block
/// is damaged or missing.
pub fn run(paths: &[PathBuf]) -> ExitCode {
    let mut out = io::BufWriter::new(io::stdout().lock());
    let mut damaged = 0u64;
    let mut missing = 0u64;
    let mut unusable = false;
    for path in paths {
        let shown = show(&mut out, path, |found| {
            missing += u64::from(found.missing);
            damaged += u64::from(!found.whole && !found.missing);
        });
        match shown.and_then(|()| out.flush()) {
            Ok(()) => {}
            // The process that reads the output has exited.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => break,
            Err(error) => {
                let _ = out.flush();
                eprintln!("error: {}: {error}", path.display());
                unusable = true;
            }
        }
    }
    let blocks_are = |blocks| text::count(blocks, "block is", "blocks are");
    if damaged > 0 {
        eprintln!("error: {} damaged", blocks_are(damaged));
    }
    if missing > 0 {
        eprintln!("error: {} missing: in the journal, but not in the segments", blocks_are(missing));
    }
    if unusable || damaged > 0 || missing > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn show(out: &mut impl Write, path: &Path, mut count: impl FnMut(InspectedBlock)) -> io::Result<()> {
    let identity = identity(path)?;
    writeln!(
        out,
        "disk {} of cluster {}, class {}, domain {}",
        identity.service, identity.cluster, identity.storage_class, identity.failure_domain
    )?;
    let peeked = peek(path);
    if let Some(owner) = peeked.map(|peeked| peeked.owner).filter(|owner| owner.has_taken_over()) {
        writeln!(out, "taken over by cluster {}, in restore {}", owner.cluster, owner.restores)?;
    }
    if peeked.is_some_and(|peeked| peeked.has_backup) {
        writeln!(out, "it contains a metadata backup, which `eggsctl restore` can read")?;
    }
    writeln!(out, "{:16} {:8} {:>10} {:>10} {:8} verdict", "block", "segment", "offset", "size", "crc")?;
    inspect(path, |found| {
        count(found);
        let InspectedBlock { block, place: Location { segment, offset, size, crc }, whole, missing } = found;
        let verdict = match (whole, missing) {
            (true, _) => "good",
            (false, false) => "damaged",
            (false, true) => "missing",
        };
        writeln!(out, "{:016x} {segment:08x} {offset:>10} {size:>10} {crc:08x} {verdict}", block.0)
    })
}

// The name that this type had in 0.2.0.
#[doc(hidden)]
pub use self::InspectedBlock as Found;
