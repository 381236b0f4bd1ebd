//! Atomically replaces a tree with a finished, staged tree.
//!
//! 1. The new tree records which tree it replaces, in an extended attribute.
//! 2. A [`Handover`] gives the directories of the new tree the settings of the directories that they replace.
//! 3. As one step of the handover, the two names are exchanged, provided that their targets have not changed.
//! 4. The old tree, which is now at the staging path, is renamed so that it is not mistaken for the next
//!    staged tree.
//! 5. After a pause for its readers (`replaced`), the old tree is removed, unless it was moved away in the
//!    meantime. If the removal is interrupted, the next call finishes it.
//!
//! A call succeeds only if it has published what it found at the staging path. If nothing is there, it cannot
//! know whether the tree was already published or never created, so it fails and reports the age of the
//! destination.
//!
//! A program that is killed between steps 3 and 4 leaves the old tree at the staging path, and the next tree
//! may then be written into it. The next call detects this from the extended attribute and from the creation
//! time that both names share since the exchange, and changes nothing.

use bytes::Bytes;
use eggs_proto::limits::NAME_BYTES_MAX;
use eggs_proto::names::REPLACED;
use eggs_proto::versions::Versioned;
use eggs_proto::{InodeId, ShardError, Time};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::Client;
use crate::Directory;
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::internal::Internal;
use crate::names::breadth_first::{CONCURRENT_DIRECTORIES, walk_levels};
use crate::names::locked_keys::check_may_replace;
use crate::names::path::ParsedPath;
use crate::names::removals::PUBLISH_PAUSE;
use crate::settings::expiry::check_staged;
use crate::settings::handover::{DroppedPolicy, Handover};
use crate::types::{AttributeChanges, Entry, ListOptions, Metadata, Replace, Resolved};

const REPLACES: &[u8] = b"eggs.replaces";
/// Maximum number of attempts. Other programs may change the names between the lookup and the exchange.
const TRIES: usize = 10;

/// The result of [`Client::publish`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Publication {
    /// The published inode, which now has the destination name.
    pub inode: InodeId,
    /// The instant at which the inode got the name. [`Client::at`] reads the tree as it was then, regardless
    /// of later publications.
    pub at: Time,
    /// The inode that had the name before, if any.
    pub replaced: Option<InodeId>,
    /// Policies and other settings of the old tree that were not transferred to the new tree.
    pub dropped: Vec<DroppedPolicy>,
    /// Always `None`: nothing is published if a part of the old tree cannot be read, since its settings would
    /// be lost.
    pub not_read: Option<ClientError>,
    /// The error that prevented the removal of all or part of the old tree. The next call with the same
    /// staging path removes it.
    pub not_removed: Option<ClientError>,
    /// Whether a directory with versioning was replaced before all hosts were upgraded. In that case, its
    /// versions have moved away with it.
    #[doc(hidden)]
    pub has_moved_versions: bool,
}

/// Why nothing was published.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The staging path does not exist. `since` is when the destination got its name, if the destination
    /// exists.
    #[error("nothing is staged")]
    NotStaged { since: Option<Time> },
    /// An earlier call exchanged the two trees at the instant `at`, and was interrupted. The staging path
    /// holds the old tree, plus anything that was written into it since. Remove it, and stage the new tree
    /// again.
    #[error("the staging path still contains the old tree from an interrupted publish")]
    Interrupted { at: Time },
    /// The destination is a directory, but the staged entry is not.
    #[error("a directory can only be replaced by another directory")]
    NotDirectory,
    /// A request failed. After [`ClientError::Unreachable`], the tree may have been published nevertheless.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// A directory of the old tree.
struct OldTreeDirectory {
    inode: InodeId,
    parent: InodeId,
    name: Bytes,
}

impl Metadata {
    /// Returns whether [`Client::publish`] has replaced `old` with this inode, or was about to.
    #[doc(hidden)]
    pub fn replaces(&self, old: InodeId) -> bool {
        self.predecessor() == Some(old)
    }

    pub(crate) fn predecessor(&self) -> Option<InodeId> {
        let (_, note) = self.xattrs.iter().find(|(name, _)| name == REPLACES)?;
        std::str::from_utf8(note).ok()?.parse().ok()
    }
}

/// Returns `path` as bytes, with `below` appended.
fn bytes(path: &ParsedPath, below: &[u8]) -> Vec<u8> {
    let names = path.names.iter().flat_map(|name| [b"/", &name[..]].concat());
    names.chain(below.iter().copied()).collect()
}

/// # Publishing a tree
impl Client {
    /// Atomically replaces a directory or file with a finished one, and removes the old one. If nothing is at
    /// `destination`, this is a move. The old entry is deleted under the name of `staging` with the suffix
    /// `.replaced-by-publish`. A file under the policy `versioning` is deleted under its own name, and
    /// remains a version.
    ///
    /// A directory's settings stay at its path: quota, policies, grants, snapshots, exports, access keys,
    /// keys and mounts. A policy set on the new directory itself takes precedence, and files stay stored as
    /// they were written. Nothing is published if the new tree exceeds a quota, or if it would end a setting
    /// that the caller may not end. The janitor transfers the settings that the caller cannot, so this call
    /// may wait for the janitor. A directory in which the policy `object-lock` applies cannot be replaced,
    /// and a directory whose own `expire` is shorter than the destination's cannot be published.
    pub async fn publish(
        &self,
        staging: impl AsRef<[u8]>,
        destination: impl AsRef<[u8]>,
    ) -> Result<Publication, PublishError> {
        self.publish_path(staging.as_ref(), destination.as_ref()).await
    }

    fn publish_path<'a>(
        &'a self,
        staging: &'a [u8],
        destination: &'a [u8],
    ) -> BoxFuture<'a, Result<Publication, PublishError>> {
        Box::pin(async move {
            let paths = (ParsedPath::parse(staging)?, ParsedPath::parse(destination)?);
            let what = paths.1.to_string();
            if paths.0.names == paths.1.names {
                let reason = "source and destination are the same file";
                return Err(ClientError::refused(Refusal::Invalid, reason, what).into());
            }
            let Some(replaced) = replaced_path(&paths.0).filter(|_| !paths.1.names.is_empty()) else {
                return Err(ClientError::of(ShardError::IsRoot, "/").into());
            };
            // An earlier call may have left an old tree.
            self.remove_replaced(&replaced).await?;
            for _ in 0..TRIES {
                let old = self.found(destination).await?;
                let since = old.as_ref().map(|old| old.created_at);
                let new = self.found(staging).await?.ok_or(PublishError::NotStaged { since })?;
                let there = match &old {
                    Some(old) => old.policies.clone(),
                    None => self.parent_of(destination).await?.0.policies().clone(),
                };
                check_staged(&new.metadata, &there, &paths.0.to_string())?;
                let becomes_version = old.as_ref().is_some_and(|old| becomes_version(old, &new));
                let placed = match &old {
                    None => self.rename(staging, destination, Replace::Refuse).await.map(|_| Vec::new()),
                    Some(old) => {
                        if let Err(refusal) = check(&new, old) {
                            self.check_handed_over(old, &what).await?;
                            return Err(refusal);
                        }
                        if old.inode.is_directory() {
                            check_may_replace(&old.policies, &what)?;
                        }
                        if becomes_version {
                            self.rename(staging, destination, Replace::File).await.map(|_| Vec::new())
                        } else {
                            self.note(new.inode, old.inode).await.map_err(|error| error.on(&paths.0))?;
                            self.take_place((&paths.1, old), (&paths.0, &new)).await
                        }
                    }
                };
                match placed {
                    Err(error) if matches!(error.refusal(), Some(Refusal::Exists | Refusal::Changed)) => {}
                    Err(error) => return Err(error.into()),
                    Ok(dropped) => {
                        let inode = new.inode;
                        let has_moved_versions =
                            old.as_ref().is_some_and(has_versioning) && !self.shared.map().has_level_0_5_0;
                        let old = old.map(|old| old.inode);
                        let at = self.named_at(destination, inode).await;
                        let not_removed = match old.filter(|_| !becomes_version) {
                            Some(old) => self.remove_old(staging, &replaced, old).await.err(),
                            None => None,
                        };
                        return Ok(Publication {
                            inode,
                            at,
                            replaced: old,
                            dropped,
                            not_read: None,
                            not_removed,
                            has_moved_versions,
                        });
                    }
                }
            }
            Err(ClientError::refused(Refusal::Changed, "other commands kept changing it; try again", what)
                .into())
        })
    }

    /// Looks up a path, and returns `None` if it does not exist.
    async fn found(&self, path: &[u8]) -> Result<Option<Resolved>> {
        if_found(self.at(Time::ZERO).lookup(path).await)
    }

    /// Returns the instant at which `inode` got the name that it was just given.
    async fn named_at(&self, path: &[u8], inode: InodeId) -> Time {
        let about = self.now();
        let found = self.at(Time::ZERO).lookup(path).await.ok();
        found.filter(|found| found.inode == inode).map_or(about, |found| found.created_at)
    }

    async fn note(&self, new: InodeId, old: InodeId) -> Result<()> {
        let note = vec![(REPLACES.into(), old.to_string().into())];
        let changes = AttributeChanges { set_xattrs: note, ..AttributeChanges::default() };
        self.set_attributes_inode(new, changes).await
    }

    /// Exchanges the two trees, leaving the settings at their paths. Returns the settings that could not be
    /// kept.
    async fn take_place(
        &self,
        (destination, old): (&ParsedPath, &Resolved),
        (staging, new): (&ParsedPath, &Resolved),
    ) -> Result<Vec<DroppedPolicy>> {
        let exchange =
            self.exchange_expected(bytes(staging, b""), bytes(destination, b""), (new.inode, old.inode));
        // The exchange fails if one tree is inside the other.
        let is_nested =
            staging.names.starts_with(&destination.names) || destination.names.starts_with(&staging.names);
        if is_nested || !old.inode.is_directory() {
            return exchange.await.map(|()| Vec::new());
        }
        let request = self.handover_request((destination, old), (staging, new));
        let mut handover = Handover::plan(self, request).await.map_err(|error| error.on(destination))?;
        handover.check_object_locks().await?;
        handover.run(Box::pin(exchange)).await?;
        Ok(handover.dropped())
    }

    /// Removes the old tree, which is now at the staging path.
    async fn remove_old(&self, staging: &[u8], replaced: &[u8], old: InodeId) -> Result<()> {
        match self.rename(staging, replaced, Replace::Refuse).await {
            // A concurrent call has already renamed the old tree.
            Err(error) if error.is_not_found() => return Ok(()),
            renamed => renamed?,
        };
        if self.found(replaced).await?.is_some_and(|moved| moved.inode != old) {
            // Another tree was staged since the exchange.
            return self.rename(replaced, staging, Replace::Refuse).await.map(drop);
        }
        self.remove_replaced(replaced).await
    }

    /// Removes the replaced file or tree at `path`, if there is one.
    async fn remove_replaced(&self, path: &[u8]) -> Result<()> {
        let Err(error) = self.unlink(path).await else { return Ok(()) };
        match error.refusal() {
            Some(Refusal::NotFound | Refusal::NotDirectory) => return Ok(()),
            Some(Refusal::IsDirectory) => {}
            _ => return Err(error),
        }
        let Some(top) = self.found(path).await? else { return Ok(()) };
        // Proceed even if recording the start of the removal is rejected: a full disk rejects that write, and
        // the removal is what frees space.
        let began = match self.begin_removal(&top).await {
            Err(error) if error.refusal().is_none() => return Err(error),
            _ => self.now(),
        };
        tokio::time::sleep(PUBLISH_PAUSE).await;
        if self.found(path).await?.is_none_or(|found| found.inode != top.inode) {
            // The tree was moved away during the pause, or another call has removed it.
            return ignore_not_found(self.cancel_removal(top.inode, began).await);
        }
        let what = String::from_utf8_lossy(path).into_owned();
        self.empty_tree(&top).await.map_err(|error| error.on(&what))?;
        ignore_not_found(self.rmdir(path).await)
    }

    async fn empty_tree(&self, top: &Resolved) -> Result<()> {
        for level in self.remove_files(top).await?.into_iter().skip(1).rev() {
            let removed = stream::iter(level).map(|old| async move {
                ignore_not_found(self.names_in(old.parent, "")?.rmdir(old.name).await)
            });
            removed.buffer_unordered(CONCURRENT_DIRECTORIES).try_collect::<()>().await?;
        }
        Ok(())
    }

    /// Removes everything in a tree except the directories, and returns the directories grouped by depth.
    async fn remove_files(&self, top: &Resolved) -> Result<Vec<Vec<OldTreeDirectory>>> {
        let mut levels: Vec<Vec<OldTreeDirectory>> = Vec::new();
        let top = vec![OldTreeDirectory { inode: top.inode, parent: top.directory, name: Bytes::new() }];
        let add = |depth: usize, old| {
            levels.resize_with(depth + 1, Vec::new);
            levels[depth].push(old);
        };
        walk_levels(top, usize::MAX, |old| self.enter_old(old), add).await?;
        Ok(levels)
    }

    /// Removes the files in a directory. Returns the directory and its subdirectories.
    fn enter_old(
        &self,
        old: OldTreeDirectory,
    ) -> BoxFuture<'_, Result<(OldTreeDirectory, Vec<OldTreeDirectory>)>> {
        Box::pin(async move {
            let mut below = Vec::new();
            let entered = async {
                let metadata = self.stat_inode(old.inode).await?;
                if metadata.parent != Some(old.parent) {
                    // The directory was removed, or moved out of the tree.
                    return Ok(());
                }
                let directory = self.names_in(old.inode, "")?;
                let mut listing = directory.list(ListOptions::default());
                while let Some(page) = listing.next_page().await? {
                    let mut files = Vec::new();
                    for Entry { name, target, .. } in page {
                        if target.is_directory() {
                            below.push(OldTreeDirectory { inode: target, parent: old.inode, name });
                        } else {
                            files.push(name);
                        }
                    }
                    directory.unlink_many(files).await.into_iter().try_for_each(ignore_not_found)?;
                }
                Ok(())
            };
            ignore_not_found(entered.await)?;
            Ok((old, below))
        })
    }
}

impl<'a> Internal<'a> {
    /// Removes a file or a tree in the same way as `publish` removes the old tree. It resolves no paths, so a
    /// symbolic link cannot redirect it.
    pub fn remove_tree(self, parent: &'a Directory, name: &'a [u8]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let top = parent.lookup(name).await?;
            if !top.inode.is_directory() {
                return ignore_not_found(parent.remove_file(name).await);
            }
            self.0.empty_tree(&top).await?;
            ignore_not_found(parent.rmdir(name).await)
        })
    }
}

/// Fails if `new` and `old` must not be exchanged.
fn check(new: &Resolved, old: &Resolved) -> Result<(), PublishError> {
    if old.metadata.replaces(new.inode) && old.created_at == new.created_at {
        return Err(PublishError::Interrupted { at: old.created_at });
    }
    if old.inode.is_directory() && !new.inode.is_directory() {
        return Err(PublishError::NotDirectory);
    }
    Ok(())
}

/// Returns whether `old` is a file that must be replaced under its own name, so that it remains a version of
/// that key.
fn becomes_version(old: &Resolved, new: &Resolved) -> bool {
    old.inode.is_file() && !new.inode.is_directory() && Versioned::of(&old.policies).is_some()
}

fn has_versioning(old: &Resolved) -> bool {
    old.inode.is_directory() && Versioned::of(&old.policies).is_some()
}

/// Returns the path that the old tree has while it is being removed. A very long name is truncated at the
/// front, so that the result never equals `staging`.
fn replaced_path(staging: &ParsedPath) -> Option<Vec<u8>> {
    let (parent, name) = staging.clone().split()?;
    let end = &name[name.len().saturating_sub(NAME_BYTES_MAX - REPLACED.len())..];
    Some(bytes(&parent, &[b"/", end, REPLACED].concat()))
}

/// Treats a name that another program has already removed as successfully removed.
fn ignore_not_found<T>(removed: Result<T>) -> Result<()> {
    if_found(removed).map(drop)
}
