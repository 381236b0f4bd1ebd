//! Reads whole trees of a cluster, to compare them across clusters or instants.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_client::{ListOptions, View};
use eggs_proto::{InodeId, Time};

/// This xattr is ignored, because historical views report the current link count.
const LINK_COUNT: &str = "eggs.links";

/// The visible state of a name. It excludes everything that a historical view takes from the present.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shown {
    /// The inode, which is the same for all hard links of a file.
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

/// Summarises `bytes` in the form of [`Shown::contents`].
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

/// Asserts that two trees are equal.
///
/// # Panics
/// If they are empty or differ. The message names the path that differs.
pub fn assert_same_shown(expected: &BTreeMap<String, Shown>, found: &BTreeMap<String, Shown>) {
    assert!(!expected.is_empty(), "nothing to compare");
    for path in expected.keys().chain(found.keys()) {
        assert_eq!(found.get(path), expected.get(path), "{path}");
    }
}
