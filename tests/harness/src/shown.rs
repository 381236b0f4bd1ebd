//! Reads whole trees of a cluster, to compare them with those of another cluster or instant.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_client::{ListOptions, View};
use eggs_proto::{InodeId, Time};

/// In the past it is the number of the present.
const LINK_COUNT: &str = "eggs.links";

/// What a name shows. It has nothing that a view of the past takes from the present.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shown {
    /// Hard links of one file have the same.
    pub inode: InodeId,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// `None` for a directory.
    pub mtime: Option<Time>,
    pub xattrs: Vec<(Bytes, Bytes)>,
    /// The length and the CRC of the bytes that were read: the contents of a file, or the target of a
    /// symbolic link.
    pub contents: (usize, u32),
}

/// As [`Shown::contents`].
pub fn length_and_crc(bytes: &[u8]) -> (usize, u32) {
    (bytes.len(), crc32fast::hash(bytes))
}

/// Everything below these directories, by path.
///
/// # Panics
/// When something cannot be read, or a name is not UTF-8.
pub async fn read_trees(view: &View, tops: &[&str]) -> BTreeMap<String, Shown> {
    let mut found = BTreeMap::new();
    let mut waiting = tops.iter().map(|top| (*top).to_owned()).collect::<Vec<_>>();
    while let Some(directory) = waiting.pop() {
        let listing = view.list(&directory, ListOptions::default()).await.expect("a directory");
        for entry in listing.all().await.expect("its entries") {
            let name = std::str::from_utf8(&entry.name).expect("a name in UTF-8");
            let path = format!("{}/{name}", directory.trim_end_matches('/'));
            let shown = read(view, &path).await.unwrap_or_else(|error| panic!("{path}: {error}"));
            if shown.inode.is_directory() {
                waiting.push(path.clone());
            }
            found.insert(path, shown);
        }
    }
    found
}

async fn read(view: &View, path: &str) -> Result<Shown, eggs_client::ClientError> {
    let mut metadata = view.stat(path).await?;
    let bytes = if metadata.is_directory() || metadata.special_file().is_some() {
        Bytes::new()
    } else if metadata.inode.is_symlink() {
        view.read_link(path).await?
    } else {
        view.open(path).await?.read_all(u64::MAX).await?
    };
    metadata.xattrs.retain(|(name, _)| name != LINK_COUNT);
    Ok(Shown {
        inode: metadata.inode,
        mode: metadata.mode,
        uid: metadata.uid,
        gid: metadata.gid,
        mtime: (!metadata.is_directory()).then_some(metadata.mtime),
        xattrs: metadata.xattrs,
        contents: length_and_crc(&bytes),
    })
}

/// # Panics
/// When they differ, or are empty; says where.
pub fn assert_same_shown(expected: &BTreeMap<String, Shown>, found: &BTreeMap<String, Shown>) {
    assert!(!expected.is_empty(), "nothing to compare");
    for path in expected.keys().chain(found.keys()) {
        assert_eq!(found.get(path), expected.get(path), "{path}");
    }
}
