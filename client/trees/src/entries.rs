//! The entries, totals and differences that events report for a tree.

use bytes::Bytes;
use eggs_client::{Entry, Metadata, Usage};
use eggs_proto::InodeId;

use crate::TreePath;

/// One entry of a listing.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ListedEntry {
    pub path: TreePath,
    pub entry: Entry,
    /// The target of a symbolic link, if [details](crate::ListingOptions::details) were requested.
    pub link: Option<Bytes>,
    /// Whether this is the path that was given, and not an entry in it.
    pub is_itself: bool,
    /// For a directory entry that no longer exists, the login that deleted, replaced or moved it, as in
    /// [`Version::ended_by`](eggs_client::Version::ended_by).
    pub ended_by: Option<String>,
}

/// Size and entry counts of a tree, or of the part that an operation has reported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Totals {
    /// Total logical size of the files, without redundancy.
    pub bytes: u64,
    /// Number of entries other than directories and symbolic links.
    pub files: u64,
    pub links: u64,
    pub directories: u64,
    /// The directory's full usage statistics. Set only by [`Trees::totals`](crate::Trees::totals), and only
    /// for the current view.
    pub usage: Option<Usage>,
    /// Whether these totals belong to a deleted directory.
    pub is_deleted: bool,
}

impl Totals {
    pub(crate) fn of(usage: Usage) -> Totals {
        let Usage { bytes, files, symlinks: links, directories, .. } = usage;
        Totals { bytes, files, links, directories, usage: Some(usage), is_deleted: false }
    }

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

/// A path that differs between two instants of a tree.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Difference {
    pub change: Change,
    /// The path at the later instant, or at the earlier one if the entry was removed.
    pub path: TreePath,
    /// The path at the earlier instant, if the entry was moved.
    pub moved_from: Option<TreePath>,
    pub inode: InodeId,
    /// The size at the earlier instant, while `size` is the size at the later one. Each is 0 for a directory
    /// or a missing entry.
    pub size_before: u64,
    pub size: u64,
}

/// How a path differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Added,
    Removed,
    /// The name now points to another version or another file.
    Modified,
    /// The file version is the same, but its mode, owner, modification time or extended attributes have
    /// changed.
    Attributes,
    /// The entry was moved. A moved directory counts as one difference, and changes inside it are reported
    /// under its new path.
    Moved,
}
