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
/// Version of this file, which all releases read …
const FORMAT: u32 = 2;
/// … unless it has named disks, or is of a restored cluster.
const FORMAT_NAMED: u32 = 3;

/// Disks of a new cluster: one host has two to spare for RS(4,2), several find six when one of them is away.
pub(crate) const fn disks_default(hosts: u32) -> usize {
    match hosts {
        1 => 8,
        3 => 9,
        hosts => 2 * hosts as usize,
    }
}
/// Two digits name a disk's directory.
pub const DISKS_MAX: usize = 100;

/// What the file says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Manifest {
    pub(crate) format: u32,
    /// Each runs all services; more than one have folders `host-1` up to this many.
    pub(crate) hosts: u32,
    /// Of everything.
    pub(crate) replicas: u32,
    /// Of all hosts together. Those that are not named are the folders `disks/00`, `disks/01`, ….
    pub(crate) disks: usize,
    /// Places whose disk is gone for good, and empty: the next start may make a new one there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) free: BTreeSet<usize>,
    /// `eggsctl restore` has made the cluster, so disks of an earlier one may be its own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) restored: bool,
    /// The restore was read-only, so the named disks belong to another cluster. Programs before 0.5.0 refuse
    /// this key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) read_only: bool,
    /// How many rows follow, so that a file that was cut short is noticed. Only in [`FORMAT_NAMED`].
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
    /// As `eggsctl disk ls` prints it: the numbers of TOML have only 63 bits.
    pub id: String,
    /// Where its file system was mounted.
    pub mount: String,
    /// Absolute, or from the data directory.
    pub path: PathBuf,
}

/// The part of the file that every version has.
#[derive(Deserialize)]
struct Version {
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

    /// `None`: the cluster was never completed.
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

    /// The error is for people.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Manifest, String> {
        if let Some(format) = newer_format(bytes) {
            return Err(format!("format {format} is newer than this build knows ({FORMAT_NAMED})"));
        }
        let text = std::str::from_utf8(bytes).map_err(|_| "it is not text".to_owned())?;
        let manifest: Manifest = toml::from_str(text).map_err(|error| error.message().replace('\n', " "))?;
        match manifest {
            Manifest { hosts, replicas, .. } if hosts != replicas || !REPLICAS.contains(&replicas) => {
                Err(format!("{hosts} hosts with {replicas} replicas are not 1, 3 or 5"))
            }
            Manifest { disks, .. } if disks == 0 || disks > DISKS_MAX => {
                Err(format!("{disks} disks are not 1 to {DISKS_MAX}"))
            }
            manifest if !manifest.has_all_rows() => Err("its list of disks is damaged".to_owned()),
            manifest => Ok(manifest),
        }
    }

    /// Whether these bytes are no whole file of any version. Without the end of its last line, a number may
    /// lack a digit.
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
        // A start on a full disk has no room for it.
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
    let version: Version = toml::from_str(std::str::from_utf8(bytes).ok()?).ok()?;
    (version.format > FORMAT_NAMED).then_some(version.format)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_which_no_part_is_whole() {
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
    fn it_reads_what_it_wrote_and_nothing_newer() {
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
