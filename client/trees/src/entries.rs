//! Entries of a tree as events carry them: one by one, added up, and compared.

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
    /// The target of a symbolic link, if [details](crate::ListingOptions::details) were asked for.
    pub link: Option<Bytes>,
    /// Whether this is the path that was given, and not an entry in it.
    pub is_itself: bool,
    /// Of a dead entry, as [`Version::ended_by`](eggs_client::Version::ended_by).
    pub ended_by: Option<String>,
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
    /// All that the cluster knows of a directory. Only [`Trees::totals`](crate::Trees::totals) of the present
    /// sets it.
    pub usage: Option<Usage>,
    /// These are of a deleted directory.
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

/// One path that differs.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Difference {
    pub change: Change,
    /// At the later instant, unless it was removed.
    pub path: TreePath,
    /// At the earlier instant, if it was moved.
    pub moved_from: Option<TreePath>,
    pub inode: InodeId,
    /// Its size at the earlier and at the later instant; 0 for a directory, and where it was missing.
    pub size_before: u64,
    pub size: u64,
}

/// How a path differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Added,
    Removed,
    /// Another version or file has the name.
    Modified,
    /// The same version has another mode, owner or modification time, or other extended attributes.
    Attributes,
    /// A moved directory is one difference. Changes in it follow under its new path.
    Moved,
}
