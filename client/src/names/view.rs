//! Point-in-time views of the tree, with all calls that read names, attributes and contents.
//!
//! The read methods of [`Client`] and [`Directory`] delegate to a view of the present.

use std::sync::Arc;

use bytes::Bytes;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::BoxFuture;

use crate::error::{ClientError, Result};
use crate::names::by_path::{check_directory, check_name};
use crate::names::listing::Listing;
use crate::names::path::ParsedPath;
use crate::names::removals::Removals;
use crate::names::walk::{PathWalkOptions, WalkOutcome, WalkStart};
use crate::types::{ListOptions, Metadata, Resolved};
use crate::{Client, Directory};

/// The tree as it was at one instant ([`Client::at`]).
///
/// Names, contents, sizes and checksums are exactly as they were at that instant. The other attributes are
/// too, unless they have changed very often since and no snapshot covers the instant
/// ([`Metadata::is_later`]). Policies, access times and the parents of directories are always the current
/// ones.
#[derive(Debug, Clone)]
pub struct View {
    pub(crate) client: Client,
    pub(crate) at: Time,
    /// Set by [`View::with_whole_trees`].
    removals: Option<Arc<Removals>>,
}

/// A directory as it was at one instant ([`View::directory`], [`Directory::at`]). It stays the same directory
/// whatever happens to its name.
#[derive(Debug, Clone)]
pub struct DirectoryView {
    pub(crate) directory: Directory,
    pub(crate) at: Time,
}

/// # Reading history
impl Client {
    /// Returns a view of the tree at the instant `at`. If `at` is unset, each call reads the present.
    pub fn at(&self, at: Time) -> View {
        View { client: self.clone(), at: self.shared.past(at), removals: None }
    }
}

/// Sets the instant of a listing. Deleted entries (the dead map) are always listed in their current state.
fn options_at(at: Time, options: ListOptions) -> ListOptions {
    ListOptions { at: if options.dead { Time::ZERO } else { at }, ..options }
}

impl View {
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Protects a walk of the current tree against concurrent tree removals. If [`Client::publish`] replaces
    /// a tree during the walk, or `eggsctl rm -r` begins to remove one, [`View::list`] and
    /// [`View::list_inode`] list its directories as they were before, instead of listing what is left of
    /// them. This costs up to one more request for each directory.
    #[must_use]
    pub fn with_whole_trees(self) -> View {
        View { removals: Some(Arc::new(Removals::since(self.client.now()))), ..self }
    }

    /// Returns the instant of the view. An unset time means the present.
    pub fn time(&self) -> Time {
        self.at
    }

    /// Resolves a path, and also returns it in human-readable form.
    pub(crate) fn find(
        &self,
        path: ParsedPath,
        want: PathWalkOptions,
    ) -> BoxFuture<'_, Result<(WalkOutcome, String)>> {
        Box::pin(async move {
            let what = path.to_string();
            let want = PathWalkOptions { at: self.at, ..want };
            let walked = self.client.walk(&WalkStart::root(), path, want, &what).await?;
            Ok((walked, what))
        })
    }

    /// Resolves a path to its inode. A symbolic link in the last component is not followed.
    pub async fn resolve(&self, path: impl AsRef<[u8]>) -> Result<InodeId> {
        Ok(self.find(ParsedPath::parse(path.as_ref())?, PathWalkOptions::default()).await?.0.inode)
    }

    /// Resolves a path, and returns all information about its target. A symbolic link in the last component
    /// is not followed.
    pub async fn lookup(&self, path: impl AsRef<[u8]>) -> Result<Resolved> {
        let want = PathWalkOptions { attributes: true, ..PathWalkOptions::default() };
        let (walked, what) = self.find(ParsedPath::parse(path.as_ref())?, want).await?;
        walked.resolved(self.client(), &what)
    }

    /// Returns the attributes of the entry at a path. For a symbolic link, these are the link's own
    /// attributes, as with lstat.
    pub async fn stat(&self, path: impl AsRef<[u8]>) -> Result<Metadata> {
        Ok(self.lookup(path).await?.metadata)
    }

    pub async fn stat_inode(&self, inode: InodeId) -> Result<Metadata> {
        let reply = self.client.shared.ask_about(inode, pb::Stat { inode: inode.0, at: self.at.0 }).await?;
        Metadata::from_wire(inode, reply.attributes.ok_or_else(|| ClientError::other_reply("stat"))?)
    }

    /// Returns the path with all symbolic links resolved, which is where a write to it would go. The last
    /// component need not exist.
    pub async fn real_path(&self, path: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        let want = PathWalkOptions {
            follow: true,
            allow_missing: true,
            last_may_be_missing: true,
            ..PathWalkOptions::default()
        };
        let (walked, _) = self.find(ParsedPath::parse(path.as_ref())?, want).await?;
        let names: Vec<Bytes> = walked.names.into_iter().chain(walked.rest).collect();
        Ok([b"/", &names.join(&b'/')[..]].concat())
    }

    /// Opens the directory at a path.
    pub async fn directory(&self, path: impl AsRef<[u8]>) -> Result<DirectoryView> {
        let want = PathWalkOptions { attributes: true, follow: true, ..PathWalkOptions::default() };
        let (walked, what) = self.find(ParsedPath::parse(path.as_ref())?, want).await?;
        let directory = self.client.directory_of(walked, &what, what.clone())?;
        Ok(directory.at(self.at))
    }

    /// Lists a directory at the instant of the view. The instant in `options` is ignored.
    pub async fn list(&self, path: impl AsRef<[u8]>, options: ListOptions) -> Result<Listing> {
        let want = PathWalkOptions { follow: true, ..PathWalkOptions::default() };
        let (walked, what) = self.find(ParsedPath::parse(path.as_ref())?, want).await?;
        check_directory(walked.inode, &what)?;
        Ok(self.listing(walked.inode, options, what))
    }

    /// Lists a directory by its inode. No request is made until the first page is asked for.
    pub fn list_inode(&self, directory: InodeId, options: ListOptions) -> Listing {
        self.listing(directory, options, format!("inode {directory}"))
    }

    fn listing(&self, directory: InodeId, options: ListOptions, what: String) -> Listing {
        let removals = self.removals.clone().filter(|_| self.at.is_unset() && !options.dead);
        Listing::new(&self.client, directory, options_at(self.at, options), what.into()).despite(removals)
    }

    /// Returns the target of a symbolic link.
    pub async fn read_link(&self, path: impl AsRef<[u8]>) -> Result<Bytes> {
        let want = PathWalkOptions { spans: true, ..PathWalkOptions::default() };
        let (walked, what) = self.find(ParsedPath::parse(path.as_ref())?, want).await?;
        self.client.read_walked_link(walked, &what).await
    }
}

impl Directory {
    /// Returns a view of this directory at the instant `at`. If `at` is unset, each call reads the present.
    pub fn at(&self, at: Time) -> DirectoryView {
        DirectoryView { directory: self.clone(), at: self.client.shared.past(at) }
    }
}

impl DirectoryView {
    /// See [`Directory::versioned`].
    #[doc(hidden)]
    pub fn versioned(&self) -> Option<eggs_proto::versions::Versioned> {
        self.directory.versioned()
    }

    pub fn inode(&self) -> InodeId {
        self.directory.inode
    }

    /// Resolves a name, and also returns its human-readable path.
    fn find<'a>(
        &'a self,
        name: &'a [u8],
        want: PathWalkOptions,
    ) -> BoxFuture<'a, Result<(WalkOutcome, String)>> {
        Box::pin(async move {
            let what = self.directory.what(name);
            let want = PathWalkOptions { at: self.at, ..want };
            let path = ParsedPath::default().join(check_name(name, &what)?);
            let walked = self.directory.client.walk(&self.directory.start(), path, want, &what).await?;
            Ok((walked, what))
        })
    }

    /// Lists the directory at the instant of the view. The instant in `options` is ignored.
    pub fn list(&self, options: ListOptions) -> Listing {
        let Directory { client, inode, text, .. } = &self.directory;
        Listing::new(client, *inode, options_at(self.at, options), text.clone())
    }

    /// Resolves one name.
    pub async fn lookup(&self, name: impl AsRef<[u8]>) -> Result<Resolved> {
        let want = PathWalkOptions { attributes: true, ..PathWalkOptions::default() };
        let (walked, what) = self.find(name.as_ref(), want).await?;
        walked.resolved(&self.directory.client, &what)
    }

    /// Opens the subdirectory `name`.
    pub async fn directory(&self, name: impl AsRef<[u8]>) -> Result<DirectoryView> {
        let want = PathWalkOptions { attributes: true, follow: true, ..PathWalkOptions::default() };
        let (walked, what) = self.find(name.as_ref(), want).await?;
        let directory = self.directory.client.directory_of(walked, &what, what.clone())?;
        Ok(DirectoryView { directory, at: self.at })
    }

    /// Returns the target of a symbolic link.
    pub async fn read_link(&self, name: impl AsRef<[u8]>) -> Result<Bytes> {
        let (walked, what) =
            self.find(name.as_ref(), PathWalkOptions { spans: true, ..PathWalkOptions::default() }).await?;
        self.directory.client.read_walked_link(walked, &what).await
    }
}
