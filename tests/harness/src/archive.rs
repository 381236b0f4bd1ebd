//! Data directories that an earlier version wrote, from a `.tar.zst` in `tests/compat`.

use std::fs::{self, File, Permissions};
use std::io::{Read, copy};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use ruzstd::decoding::StreamingDecoder;

/// A tar archive consists of blocks of this size.
const BLOCK: usize = 512;

/// Unpacks the contents of `folder` in the archive into `into`.
///
/// # Panics
/// If the archive is incomplete.
pub fn unpack(archive: &Path, folder: &str, into: &Path) {
    let file = File::open(archive).unwrap_or_else(|error| panic!("{}: {error}", archive.display()));
    let mut tar = StreamingDecoder::new(file).expect("a zstd frame");
    let mut found = 0;
    loop {
        let mut header = [0; BLOCK];
        tar.read_exact(&mut header).expect("a header");
        if header[0] == 0 {
            break;
        }
        let path = text(&header[..100]);
        let size = number(&header[124..136]);
        let mut contents = tar.by_ref().take(size);
        if let Some(path) = path.strip_prefix(folder).and_then(|rest| rest.strip_prefix('/')) {
            let path = into.join(path);
            if header[156] == b'5' {
                fs::create_dir_all(&path).expect("a folder");
            } else {
                let mut file = File::create(&path).expect("a file");
                copy(&mut contents, &mut file).expect("contents");
            }
            let mode = u32::try_from(number(&header[100..108])).expect("a mode");
            fs::set_permissions(&path, Permissions::from_mode(mode)).expect("chmod");
            found += 1;
        }
        let padding = size.next_multiple_of(BLOCK as u64) - size;
        let left = contents.limit() + padding;
        let skipped = copy(&mut tar.by_ref().take(left), &mut std::io::sink()).expect("contents");
        assert_eq!(skipped, left, "the archive is cut short");
    }
    assert!(found > 0, "no {folder} in {}", archive.display());
}

fn text(field: &[u8]) -> &str {
    let end = field.iter().position(|&byte| byte == 0).unwrap_or(field.len());
    std::str::from_utf8(&field[..end]).expect("a name")
}

fn number(field: &[u8]) -> u64 {
    let digits = text(field).trim();
    u64::from_str_radix(digits, 8).unwrap_or_else(|error| panic!("'{digits}': {error}"))
}

/// Puts a copy of a cluster that a release has stored into `data`.
///
/// # Panics
/// When the release has no such cluster.
pub fn unpack_cluster(release: &str, name: &str, data: &Path) {
    unpack(&crate::checkout().join("tests/compat").join(release).join("stored.tar.zst"), name, data);
}
