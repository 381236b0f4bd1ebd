//! Entries of a tree as events carry them: one by one, and added up.

use bytes::Bytes;
use eggs_client::{Entry, Metadata};
use eggs_proto::InodeId;

use crate::TreePath;

/// One entry of a listing.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ListedEntry {
    pub path: TreePath,
    pub entry: Entry,
    /// The target of a symbolic link, if [details](crate::ListingOptions::details) were asked for.
    pub link: Option<Bytes>,
    /// Whether this is the path that was given, and not an entry in it.
    pub is_itself: bool,
}

/// How much there is in a tree, or how much of it an operation has reported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Totals {
    /// The sizes of files as they are read, without redundancy.
    pub bytes: u64,
    /// Everything but directories and symbolic links.
    pub files: u64,
    pub links: u64,
    pub directories: u64,
}

impl Totals {
    pub(crate) fn count(&mut self, inode: InodeId, metadata: Option<&Metadata>) {
        self.bytes += metadata.filter(|found| found.is_file()).map_or(0, |found| found.size);
        match inode {
            _ if inode.is_directory() => self.directories += 1,
            _ if inode.is_symlink() => self.links += 1,
            _ => self.files += 1,
        }
    }

    /// Adds a directory with its contents.
    pub(crate) fn add_directory(&mut self, below: Totals) {
        self.bytes += below.bytes;
        self.files += below.files;
        self.links += below.links;
        self.directories += below.directories + 1;
    }
}
