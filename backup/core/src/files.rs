//! Names and format of the files in a backup folder (a place).
//!
//! ```text
//! manifest-NUMBER           a `BackupManifest`
//! run-NUMBER-ID-INDEX       a part of a sequence of records (a run)
//!
//! magic "EGGSBKUP"   u32 format, little-endian   body   BLAKE3 of the name, a zero byte, and all bytes before
//! ```
//!
//! The hash covers the file's name, so one file cannot be substituted for another.

use std::fmt;

use bytes::Bytes;
use eggs_proto::pb;

use crate::error::BackupError;

/// Maximum size of a backup file, chosen so that every file fits in one message.
pub const FILE_BYTES_MAX: usize = BODY_BYTES_MAX + HEADER_BYTES + blake3::OUT_LEN;
pub(crate) const BODY_BYTES_MAX: usize = 4 << 20;

/// No writer reaches this number. Files with higher numbers are ignored, so that the next number cannot overflow.
pub const NUMBER_MAX: u64 = u64::MAX / 2;

const MAGIC: &[u8; 8] = b"EGGSBKUP";
const FORMAT: u32 = 1;
const HEADER_BYTES: usize = MAGIC.len() + 4;

/// The parsed name of a backup file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackupFileName {
    Manifest(u64),
    Part { number: u64, id: u64, index: u32 },
}

impl BackupFileName {
    /// Parses a file name. Returns `None` if `text` is not the name of a backup file.
    pub fn parse(text: &str) -> Option<BackupFileName> {
        let name = match text.split('-').collect::<Vec<_>>()[..] {
            ["manifest", number] => BackupFileName::Manifest(number.parse().ok()?),
            ["run", number, id, index] => BackupFileName::Part {
                number: number.parse().ok()?,
                id: u64::from_str_radix(id, 16).ok()?,
                index: index.parse().ok()?,
            },
            _ => return None,
        };
        (name.number() <= NUMBER_MAX && name.to_string() == text).then_some(name)
    }

    /// Returns the number of the manifest for which the file was written.
    pub fn number(self) -> u64 {
        match self {
            BackupFileName::Manifest(number) | BackupFileName::Part { number, .. } => number,
        }
    }

    pub fn of_part(run: &pb::BackupRun, index: u32) -> BackupFileName {
        BackupFileName::Part { number: run.number, id: run.id, index }
    }

    /// Returns the names of the files that store a sequence of records (a run), in order.
    pub fn of_run(run: &pb::BackupRun) -> impl Iterator<Item = BackupFileName> + '_ {
        (0..run.files).map(move |index| BackupFileName::of_part(run, index))
    }
}

impl fmt::Display for BackupFileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BackupFileName::Manifest(number) => write!(f, "manifest-{number:012}"),
            BackupFileName::Part { number, id, index } => write!(f, "run-{number:012}-{id:016x}-{index:06}"),
        }
    }
}

/// Returns all record sequences (runs) that a manifest references: base snapshots, log and registry.
pub fn runs(manifest: &pb::BackupManifest) -> impl Iterator<Item = &pb::BackupRun> {
    let bases = manifest.groups.iter().filter_map(|group| group.base.as_ref());
    bases.chain(&manifest.log).chain(&manifest.registry)
}

/// Returns the total size of the files that a manifest references.
pub fn bytes(manifest: &pb::BackupManifest) -> u64 {
    runs(manifest).fold(0, |sum, run| sum.saturating_add(run.bytes))
}

pub(crate) fn seal(name: BackupFileName, body: &[u8]) -> Bytes {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len() + blake3::OUT_LEN);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&FORMAT.to_le_bytes());
    bytes.extend_from_slice(body);
    let hash = hash(name, &bytes);
    bytes.extend_from_slice(hash.as_bytes());
    bytes.into()
}

/// Verifies a file's checksum and header, and returns its body.
pub(crate) fn open(name: BackupFileName, bytes: &Bytes) -> Result<Bytes, BackupError> {
    let damaged = |what: &str| BackupError::Damaged(format!("{name} {what}"));
    let (sealed, stored) = bytes.split_last_chunk().ok_or_else(|| damaged("is too short"))?;
    if hash(name, sealed) != blake3::Hash::from_bytes(*stored) {
        return Err(damaged("has a wrong checksum"));
    }
    let rest = sealed.strip_prefix(MAGIC).ok_or_else(|| damaged("is not a backup file"))?;
    let (format, body) = rest.split_first_chunk().ok_or_else(|| damaged("is too short"))?;
    match u32::from_le_bytes(*format) {
        FORMAT => Ok(bytes.slice_ref(body)),
        other => Err(BackupError::Newer(other)),
    }
}

fn hash(name: BackupFileName, bytes: &[u8]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    hasher.update(name.to_string().as_bytes());
    hasher.update(&[0]);
    hasher.update(bytes);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PART: BackupFileName = BackupFileName::Part { number: 7, id: 0xabc, index: 2 };

    #[test]
    fn only_canonical_file_names_are_parsed() {
        for (name, text) in [
            (BackupFileName::Manifest(7), "manifest-000000000007"),
            (PART, "run-000000000007-0000000000000abc-000002"),
        ] {
            assert_eq!(name.to_string(), text);
            assert_eq!(BackupFileName::parse(text), Some(name));
        }
        for text in
            ["", "manifest-7", "manifest-+00000000007", "../identity", "run-1-2", "manifest-000000000007.new"]
        {
            assert_eq!(BackupFileName::parse(text), None, "{text}");
        }
        assert_eq!(BackupFileName::parse(&BackupFileName::Manifest(u64::MAX).to_string()), None);
    }

    #[test]
    fn backup_file_format_is_stable() {
        let file = seal(PART, b"body");
        let sealed = b"EGGSBKUP\x01\0\0\0body";
        let hashed = [&b"run-000000000007-0000000000000abc-000002\0"[..], sealed].concat();
        assert_eq!(file, [&sealed[..], blake3::hash(&hashed).as_bytes()].concat());
        assert_eq!(open(PART, &file).unwrap(), b"body"[..]);
    }

    #[test]
    fn bit_flips_truncation_and_renaming_are_detected_as_damage() {
        let file = seal(PART, b"body");
        let is_damaged =
            |name, bytes: Vec<u8>| matches!(open(name, &bytes.into()), Err(BackupError::Damaged(_)));
        for bit in 0..file.len() * 8 {
            let mut bytes = file.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(is_damaged(PART, bytes), "bit {bit}");
        }
        assert!((0..file.len()).all(|length| is_damaged(PART, file[..length].to_vec())));
        assert!(is_damaged(BackupFileName::Manifest(7), file.to_vec()));
    }

    #[test]
    fn newer_format_is_distinguished_from_damage() {
        let mut bytes = b"EGGSBKUP\x02\0\0\0".to_vec();
        let hash = hash(PART, &bytes);
        bytes.extend_from_slice(hash.as_bytes());
        assert_eq!(open(PART, &bytes.into()), Err(BackupError::Newer(2)));
    }
}
