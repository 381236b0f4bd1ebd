//! `cluster.toml`: what an embedded cluster consists of.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use eggs_proto::BlockServiceId;
use eggs_proto::limits::REPLICAS;
use serde::{Deserialize, Serialize};

pub(crate) const FILE: &str = "cluster.toml";
const TEXT: &str = "# An EggsFS cluster in one process, made by `eggsctl up`. Its parts are in the directories beside this file.\n";
/// The default format version of this file, which all releases can read.
const FORMAT: u32 = 2;
/// The format version used if the cluster has disks with explicitly given paths (named disks) or was
/// restored.
const FORMAT_NAMED: u32 = 3;

/// Returns the number of disks for a new cluster. A single host gets two more disks than RS(4,2) needs.
/// Several hosts get enough that six disks remain when one host is offline.
pub(crate) const fn disks_default(hosts: u32) -> usize {
    match hosts {
        1 => 8,
        3 => 9,
        hosts => 2 * hosts as usize,
    }
}
/// Maximum number of disks. A disk's directory name has two digits.
pub const DISKS_MAX: usize = 100;

/// The contents of `cluster.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Manifest {
    pub(crate) format: u32,
    /// The number of hosts, each of which runs all services. With more than one, they use the folders
    /// `host-1` and up.
    pub(crate) hosts: u32,
    /// The number of replicas of each replicated group.
    pub(crate) replicas: u32,
    /// The total number of disks on all hosts. Disks without an explicitly given path use the folders
    /// `disks/00`, `disks/01`, ….
    pub(crate) disks: usize,
    /// Empty disk slots whose disk is permanently gone. The next start may create a new disk there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) free: BTreeSet<usize>,
    /// Whether `eggsctl restore` created the cluster, in which case it may own disks of an earlier cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) restored: bool,
    /// Whether the cluster comes from a read-only restore, so that the disks listed by path belong to another
    /// cluster. Programs before 0.5.0 refuse this key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) read_only: bool,
    /// The number of disk rows that follow, so that a truncated file is detected. Present only in
    /// [`FORMAT_NAMED`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) named: Option<usize>,
    #[serde(default, rename = "disk", skip_serializing_if = "Vec::is_empty")]
    pub(crate) rows: Vec<NamedRow>,
}

/// A disk that was named with `--disk`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NamedRow {
    pub number: usize,
    pub class: u8,
    /// The disk's ID, as `eggsctl disk ls` prints it. It is a string because TOML integers have only 63 bits.
    pub id: String,
    /// The mount point of the disk's file system.
    pub mount: String,
    /// The disk's path, either absolute or relative to the data directory.
    pub path: PathBuf,
}

/// The part of `cluster.toml` that every format version has.
#[derive(Deserialize)]
struct ManifestVersion {
    format: u32,
}

impl Manifest {
    pub(crate) fn new(hosts: u32, disks: usize) -> Self {
        let free = BTreeSet::new();
        let rows = Vec::new();
        Manifest {
            format: FORMAT,
            hosts,
            replicas: hosts,
            disks,
            free,
            restored: false,
            read_only: false,
            named: None,
            rows,
        }
    }

    #[must_use]
    pub(crate) fn with_named(self, rows: Vec<NamedRow>, restored: bool) -> Self {
        if rows.is_empty() && !restored {
            return self;
        }
        Manifest { format: FORMAT_NAMED, restored, named: Some(rows.len()), rows, ..self }
    }

    #[must_use]
    pub(crate) fn with_free(self, free: BTreeSet<usize>) -> Self {
        Manifest { free, ..self }
    }

    /// Reads the manifest. Returns `None` if the creation of the cluster was never completed.
    pub(crate) fn read(directory: &Path) -> io::Result<Option<Manifest>> {
        let bytes = match fs::read(directory.join(FILE)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let advice = match newer_format(&bytes) {
            Some(_) => "",
            None => {
                "; correct it, or delete it and start with the cluster's --replicas, and its --disks or --disk"
            }
        };
        let wrong =
            |what: String| io::Error::new(io::ErrorKind::InvalidData, format!("{FILE}: {what}{advice}"));
        Manifest::parse(&bytes).map(Some).map_err(wrong)
    }

    /// Parses a manifest. The error is a human-readable message.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Manifest, String> {
        if let Some(format) = newer_format(bytes) {
            return Err(format!("format {format} is newer than this build supports ({FORMAT_NAMED})"));
        }
        let text = std::str::from_utf8(bytes).map_err(|_| "it is not text".to_owned())?;
        let manifest: Manifest = toml::from_str(text).map_err(|error| error.message().replace('\n', " "))?;
        match manifest {
            Manifest { hosts, replicas, .. } if hosts != replicas || !REPLICAS.contains(&replicas) => {
                Err(format!("{hosts} hosts with {replicas} replicas: expected 1, 3 or 5 of each"))
            }
            Manifest { disks, .. } if disks == 0 || disks > DISKS_MAX => {
                Err(format!("{disks} disks: expected 1 to {DISKS_MAX}"))
            }
            manifest if !manifest.has_all_rows() => Err("its list of disks is damaged".to_owned()),
            manifest => Ok(manifest),
        }
    }

    /// Returns whether these bytes are not a complete file of any version. A file without its final newline
    /// counts as damaged, because a number may have lost a digit.
    pub(crate) fn is_damaged(bytes: &[u8]) -> bool {
        newer_format(bytes).is_none() && !(bytes.ends_with(b"\n") && Manifest::parse(bytes).is_ok())
    }

    fn has_all_rows(&self) -> bool {
        let is_valid = |row: &&NamedRow| row.number < self.disks && row.id.parse::<BlockServiceId>().is_ok();
        let numbers = self.rows.iter().filter(is_valid).map(|row| row.number).collect::<BTreeSet<_>>();
        let expected = if self.format == FORMAT_NAMED { self.named } else { Some(0) };
        expected == Some(self.rows.len()) && numbers.len() == self.rows.len()
    }

    pub(crate) fn write(&self, directory: &Path) -> io::Result<()> {
        let text = TEXT.to_owned() + &toml::to_string(self).map_err(io::Error::other)?;
        // Skip the write if nothing changed, because it would fail when starting on a full disk.
        if fs::read_to_string(directory.join(FILE)).is_ok_and(|there| there == text) {
            return Ok(());
        }
        let aside = directory.join("cluster.toml.new");
        let mut file = File::create(&aside)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&aside, directory.join(FILE))?;
        File::open(directory)?.sync_all()
    }
}

fn newer_format(bytes: &[u8]) -> Option<u32> {
    let version: ManifestVersion = toml::from_str(std::str::from_utf8(bytes).ok()?).ok()?;
    (version.format > FORMAT_NAMED).then_some(version.format)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_match_and_every_truncation_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let written = |manifest: &Manifest| {
            manifest.write(directory.path()).unwrap();
            assert_eq!(Manifest::read(directory.path()).unwrap().as_ref(), Some(manifest));
            let text = fs::read_to_string(directory.path().join(FILE)).unwrap();
            for length in 0..=text.len() {
                assert_eq!(Manifest::is_damaged(&text.as_bytes()[..length]), length < text.len(), "{length}");
            }
            text[TEXT.len()..].to_owned()
        };
        // 0.3.0 refuses any other key.
        let plain = Manifest::new(5, 10).with_named(Vec::new(), false);
        assert_eq!(written(&plain), "format = 2\nhosts = 5\nreplicas = 5\ndisks = 10\n");
        let row =
            NamedRow { number: 1, class: 3, id: "0x2a".into(), mount: "/mnt".into(), path: "/mnt/a".into() };
        assert_eq!(
            written(&Manifest::new(1, 2).with_named(vec![row], true)),
            "format = 3\nhosts = 1\nreplicas = 1\ndisks = 2\nrestored = true\nnamed = 1\n\n\
             [[disk]]\nnumber = 1\nclass = 3\nid = \"0x2a\"\nmount = \"/mnt\"\npath = \"/mnt/a\"\n"
        );
        assert!(!Manifest::is_damaged(b"format = 4\nmore = 1"));
    }

    #[test]
    fn manifest_round_trips_and_rejects_newer_or_invalid_files() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(Manifest::read(directory.path()).unwrap(), None);
        Manifest::new(3, 8).write(directory.path()).unwrap();
        assert_eq!(Manifest::read(directory.path()).unwrap(), Some(Manifest::new(3, 8)));
        let free = Manifest::new(1, 8).with_free(BTreeSet::from([2, 5]));
        free.write(directory.path()).unwrap();
        assert_eq!(Manifest::read(directory.path()).unwrap(), Some(free));
        for text in [
            "format = 4\nhosts = 1\nreplicas = 1\ndisks = 8",
            "format = 3\nhosts = 1\nreplicas = 1\ndisks = 8",
            "format = 2\nhosts = 1\nreplicas = 1\ndisks = 0",
            "format = 2\nhosts = 3\nreplicas = 1\ndisks = 8",
            "format = 2\nhosts = 2\nreplicas = 2\ndisks = 8",
            "format = 2\ndisks = 8",
            "format = 2",
            "disks",
            "format = 2\nhosts = 1\nreplicas = 1\ndisks = 8\nx = 1",
        ] {
            fs::write(directory.path().join(FILE), text).unwrap();
            assert!(Manifest::read(directory.path()).is_err(), "{text}");
        }
    }
}
