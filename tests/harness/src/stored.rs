//! Locates blocks on a disk using the public segment layout, so that tests can count and corrupt them.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use eggs_blockd_core::record::{Kind, Seal};
use eggs_blockd_core::recovery::walk;
use eggs_blockd_core::{Extent, Identity};

/// A block's record.
#[derive(Debug, Clone)]
pub struct StoredBlock {
    pub id: u64,
    pub file: PathBuf,
    pub extent: Extent,
    pub size: u32,
}

/// Returns the blocks on a disk that are not erased, in on-disk order. For a disk in use, the result reflects
/// some moment during the call.
///
/// # Panics
/// If the path is not a disk.
pub fn stored_blocks(disk: &Path) -> Vec<StoredBlock> {
    let identity =
        fs::read(disk.join("identity")).unwrap_or_else(|error| panic!("{}: {error}", disk.display()));
    let identity = Identity::decode(&identity).expect("identity");
    let mut blocks = Vec::new();
    for file in crate::files_below(&disk.join("segments")) {
        let name = file.file_stem().and_then(|name| name.to_str()).unwrap_or_default();
        let Ok(number) = u32::from_str_radix(name, 16) else { continue };
        let bytes = match fs::read(&file) {
            // The segment was removed because its last block was erased in the meantime.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            read => read.expect("segment"),
        };
        let found = walk(Seal::from(&identity), number, bytes.len() as u32, |at, into| {
            let bytes = bytes.get(at as usize..at as usize + into.len());
            bytes.map(|bytes| into.copy_from_slice(bytes)).is_some()
        });
        let live = found.records.into_iter().filter(|(_, record)| record.kind == Kind::Block);
        blocks.extend(live.map(|(offset, record)| StoredBlock {
            id: record.block.0,
            file: file.clone(),
            extent: record.extent(offset),
            size: record.size,
        }));
    }
    blocks
}

/// Damages one bit in the middle of a block.
pub fn flip_block(block: &StoredBlock) {
    let file = fs::File::options().read(true).write(true).open(&block.file).unwrap();
    let at = u64::from(block.extent.data_at + block.size / 2);
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 16], at).unwrap();
}
