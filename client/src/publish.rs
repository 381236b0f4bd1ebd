//! A finished tree takes the place of another one at one instant.
//!
//! 1. The new tree notes which one it replaces, in an extended attribute.
//! 2. The directories of the new tree get the settings of those that they replace, by a [`Handover`].
//! 3. As a step of that, the two names are exchanged, if they still lead where they did.
//! 4. The old tree, which has the name of the new one now, gets a name of its own, so that it is not taken for what is
//!    staged next.
//! 5. After a pause for its readers (`replaced`), the old tree is removed, unless it was moved away meanwhile. If the removal is cut
//!    short, the next call does it.
//!
//! A call succeeds only if it has published what it found at the staging path. If there is nothing, it cannot know whether that was
//! published before or never made, so it fails and says how old the destination is.
//!
//! A program that is killed between steps 3 and 4 leaves the old tree at the staging path, and the next tree may be put into it. The
//! note, and the instant that both names have in common since the exchange, show this. Then the next call changes nothing.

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
use crate::names::breadth_first::{DIRECTORIES_AT_ONCE, walk_levels};
use crate::names::locked_keys::check_may_replace;
use crate::names::path::Path;
use crate::names::removals::PUBLISH_PAUSE;
use crate::settings::expiry::check_staged;
use crate::settings::handover::{DroppedPolicy, Handover};
use crate::types::{AttributeChanges, Entry, ListOptions, Metadata, Replace, Resolved};

const REPLACES: &[u8] = b"eggs.replaces";
/// Other programs may change the names between the look-up and the exchange.
const TRIES: usize = 10;

/// What [`Client::publish`] has done.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Publication {
    /// What has the name now.
    pub inode: InodeId,
    /// The instant at which it got the name. [`Client::at`] reads it as it was then, whatever is published later.
    pub at: Time,
    /// What had the name before.
    pub replaced: Option<InodeId>,
    /// Policies and other settings of the old tree that the new one has not got.
    pub dropped: Vec<DroppedPolicy>,
    /// Always `None`: nothing is published if a part of the old tree cannot be read, since its settings would be lost.
    pub not_read: Option<ClientError>,
    /// Why the old tree, or a part of it, is still there. The next call with the same staging path removes it.
    pub not_removed: Option<ClientError>,
    /// Whether a directory with versioning was replaced before all hosts were upgraded. Its versions have gone along with it.
    #[doc(hidden)]
    pub has_moved_versions: bool,
}

/// Why nothing was published.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// Nothing is at the staging path. `since`: when the destination got its name, if it exists.
    #[error("nothing is staged")]
    NotStaged { since: Option<Time> },
    /// An earlier call exchanged the two at this instant, and was interrupted. The staging path has the old tree, and what was put
    /// into it since. Remove it, and stage the new one again.
    #[error("the staging path has the old tree of an interrupted call")]
    Interrupted { at: Time },
    /// The destination is a directory, and what is staged is not.
    #[error("only a directory can take the place of a directory")]
    NotDirectory,
    /// After [`ClientError::Unreachable`], it may have been published all the same.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// A directory of the old tree.
struct Old {
    inode: InodeId,
    parent: InodeId,
    name: Bytes,
}

impl Metadata {
    /// Whether [`Client::publish`] has put this in the place of `old`, or was about to.
    #[doc(hidden)]
    pub fn replaces(&self, old: InodeId) -> bool {
        self.predecessor() == Some(old)
    }

    pub(crate) fn predecessor(&self) -> Option<InodeId> {
        let (_, note) = self.xattrs.iter().find(|(name, _)| name == REPLACES)?;
        std::str::from_utf8(note).ok()?.parse().ok()
    }
}

/// A path, and `below` after it.
fn bytes(path: &Path, below: &[u8]) -> Vec<u8> {
    let names = path.names.iter().flat_map(|name| [b"/", &name[..]].concat());
    names.chain(below.iter().copied()).collect()
}

/// # Publishing a tree
impl Client {
    /// Puts a finished directory or file in the place of another one, at one instant, and removes the old one. If nothing is at
    /// `destination`, this is a move. The old one dies under the name of `staging` with `.replaced-by-publish` after it.
    /// A file under the policy `versioning` dies under its own name, and stays a version.
    ///
    /// What is set on a directory stays at its path: quota, policies, grants, snapshots, exports, access keys, keys and mounts. A policy
    /// that the new directory has itself wins, and files stay stored as they were written. Nothing is published if the new tree exceeds a
    /// quota, or if a setting would end that the caller may not end. The janitor moves what the caller cannot, so this may wait for it.
    /// A directory in which the policy `object-lock` applies is not replaced, and one whose own `expire` is shorter than the destination's is not published.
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
            let paths = (Path::parse(staging)?, Path::parse(destination)?);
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
                            old.as_ref().is_some_and(has_versioning) && !self.shared.map().has_level_drives;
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

    /// `None`: nothing has the name.
    async fn found(&self, path: &[u8]) -> Result<Option<Resolved>> {
        if_found(self.at(Time::ZERO).lookup(path).await)
    }

    /// When an inode got the name that it was given just now.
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

    /// Exchanges the two, and leaves the settings at their paths. Returns those for which that is not possible.
    async fn take_place(
        &self,
        (destination, old): (&Path, &Resolved),
        (staging, new): (&Path, &Resolved),
    ) -> Result<Vec<DroppedPolicy>> {
        let exchange =
            self.exchange_expected(bytes(staging, b""), bytes(destination, b""), (new.inode, old.inode));
        // The exchange refuses a tree that is in the other one.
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

    /// Removes the old tree, which has the name of the new one now.
    async fn remove_old(&self, staging: &[u8], replaced: &[u8], old: InodeId) -> Result<()> {
        match self.rename(staging, replaced, Replace::Refuse).await {
            // Another call was faster.
            Err(error) if error.is_not_found() => return Ok(()),
            renamed => renamed?,
        };
        if self.found(replaced).await?.is_some_and(|moved| moved.inode != old) {
            // Another tree was staged since the exchange.
            return self.rename(replaced, staging, Replace::Refuse).await.map(drop);
        }
        self.remove_replaced(replaced).await
    }

    /// Removes what has the name of old trees, if there is something.
    async fn remove_replaced(&self, path: &[u8]) -> Result<()> {
        let Err(error) = self.unlink(path).await else { return Ok(()) };
        match error.refusal() {
            Some(Refusal::NotFound | Refusal::NotDirectory) => return Ok(()),
            Some(Refusal::IsDirectory) => {}
            _ => return Err(error),
        }
        let Some(top) = self.found(path).await? else { return Ok(()) };
        // A full disk refuses the mark, and the removal is what makes room.
        let began = match self.begin_removal(&top).await {
            Err(error) if error.refusal().is_none() => return Err(error),
            _ => self.now(),
        };
        tokio::time::sleep(PUBLISH_PAUSE).await;
        if self.found(path).await?.is_none_or(|found| found.inode != top.inode) {
            // It was rescued, or another call has removed it.
            return or_gone(self.cancel_removal(top.inode, began).await);
        }
        let what = String::from_utf8_lossy(path).into_owned();
        self.empty_tree(&top).await.map_err(|error| error.on(&what))?;
        or_gone(self.rmdir(path).await)
    }

    async fn empty_tree(&self, top: &Resolved) -> Result<()> {
        for level in self.remove_files(top).await?.into_iter().skip(1).rev() {
            let removed = stream::iter(level)
                .map(|old| async move { or_gone(self.names_in(old.parent, "")?.rmdir(old.name).await) });
            removed.buffer_unordered(DIRECTORIES_AT_ONCE).try_collect::<()>().await?;
        }
        Ok(())
    }

    /// Removes all but the directories of a tree, and returns those by their depth.
    async fn remove_files(&self, top: &Resolved) -> Result<Vec<Vec<Old>>> {
        let mut levels: Vec<Vec<Old>> = Vec::new();
        let top = vec![Old { inode: top.inode, parent: top.directory, name: Bytes::new() }];
        let add = |depth: usize, old| {
            levels.resize_with(depth + 1, Vec::new);
            levels[depth].push(old);
        };
        walk_levels(top, usize::MAX, |old| self.enter_old(old), add).await?;
        Ok(levels)
    }

    /// Removes the files of a directory. Returns it, and the directories in it.
    fn enter_old(&self, old: Old) -> BoxFuture<'_, Result<(Old, Vec<Old>)>> {
        Box::pin(async move {
            let mut below = Vec::new();
            let entered = async {
                let metadata = self.stat_inode(old.inode).await?;
                if metadata.parent != Some(old.parent) {
                    // It was removed, or moved out of the tree.
                    return Ok(());
                }
                let directory = self.names_in(old.inode, "")?;
                let mut listing = directory.list(ListOptions::default());
                while let Some(page) = listing.next_page().await? {
                    let mut files = Vec::new();
                    for Entry { name, target, .. } in page {
                        if target.is_directory() {
                            below.push(Old { inode: target, parent: old.inode, name });
                        } else {
                            files.push(name);
                        }
                    }
                    directory.unlink_many(files).await.into_iter().try_for_each(or_gone)?;
                }
                Ok(())
            };
            or_gone(entered.await)?;
            Ok((old, below))
        })
    }
}

impl<'a> Internal<'a> {
    /// Removes a file or a tree as `publish` removes the old one. It uses no paths, so no link leads it elsewhere.
    pub fn remove_tree(self, parent: &'a Directory, name: &'a [u8]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let top = parent.lookup(name).await?;
            if !top.inode.is_directory() {
                return or_gone(parent.remove_file(name).await);
            }
            self.0.empty_tree(&top).await?;
            or_gone(parent.rmdir(name).await)
        })
    }
}

/// Refuses what must not be exchanged.
fn check(new: &Resolved, old: &Resolved) -> Result<(), PublishError> {
    if old.metadata.replaces(new.inode) && old.created_at == new.created_at {
        return Err(PublishError::Interrupted { at: old.created_at });
    }
    if old.inode.is_directory() && !new.inode.is_directory() {
        return Err(PublishError::NotDirectory);
    }
    Ok(())
}

/// Whether `old` is a file that must die under its own name, so that it stays a version of that key.
fn becomes_version(old: &Resolved, new: &Resolved) -> bool {
    old.inode.is_file() && !new.inode.is_directory() && Versioned::of(&old.policies).is_some()
}

fn has_versioning(old: &Resolved) -> bool {
    old.inode.is_directory() && Versioned::of(&old.policies).is_some()
}

/// The path of the old tree while it is removed. Of a very long name only the end is used, so this is never `staging` itself.
fn replaced_path(staging: &Path) -> Option<Vec<u8>> {
    let (parent, name) = staging.clone().split()?;
    let end = &name[name.len().saturating_sub(NAME_BYTES_MAX - REPLACED.len())..];
    Some(bytes(&parent, &[b"/", end, REPLACED].concat()))
}

/// A name that another program has removed first is as good as removed.
fn or_gone<T>(removed: Result<T>) -> Result<()> {
    if_found(removed).map(drop)
}
