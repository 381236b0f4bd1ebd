//! A finished tree takes the place of another one at one instant.
//!
//! 1. The directories of the new tree get the policies of those that they replace.
//! 2. The new tree notes which one it replaces, in an extended attribute.
//! 3. The two names are exchanged, if they still lead where they did.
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

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::limits::{NAME_BYTES_MAX, PATH_BYTES_MAX};
use eggs_proto::names::REPLACED;
use eggs_proto::{InodeId, ShardError, Time, retention};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::Client;
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::names::breadth_first::{DIRECTORIES_AT_ONCE, walk_levels};
use crate::names::path::Path;
use crate::names::removals::PUBLISH_PAUSE;
use crate::totals::usage::Quota;
use crate::types::{
    AttributeChanges, Entry, KeptPast, ListOptions, Metadata, Policies, PolicyKind, Replace, Resolved,
};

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
    /// Policies of the old tree that the new one has not got.
    pub dropped: Vec<DroppedPolicy>,
    /// Why a part of the old tree could not be read. Policies in that part are dropped, too, and are not in `dropped`.
    pub not_read: Option<ClientError>,
    /// Why the old tree, or a part of it, is still there. The next call with the same staging path removes it.
    pub not_removed: Option<ClientError>,
}

/// A policy that was set on a directory, and does not hold at its path any more.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DroppedPolicy {
    pub path: Vec<u8>,
    /// `span`, `keep` and so on.
    pub policy: &'static str,
    /// For people.
    pub reason: String,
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
    /// From the top of the tree, with a slash before each name. It ends where it gets too long for a path.
    path: Vec<u8>,
    policies: Policies,
}

impl Old {
    fn top(top: &Resolved) -> Old {
        let (name, policies) = (Bytes::new(), Policies::default());
        Old { inode: top.inode, parent: top.directory, name, path: Vec::new(), policies }
    }

    fn below(&self, Entry { name, target, .. }: Entry) -> Old {
        let mut path = [&self.path[..], b"/", &name].concat();
        path.truncate(PATH_BYTES_MAX);
        Old { inode: target, parent: self.inode, name, path, policies: Policies::default() }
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
    ///
    /// Policies stay with their paths: each directory of the new tree gets those that were set on the one it replaces, unless it has
    /// its own. Files stay stored as they were written. Quotas are carried over too, but nothing is published if the new directory exceeds
    /// one, or if the caller may not set it.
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
            // The old tree is read once: if another call replaces it meanwhile, that one leaves the same policies.
            let (mut levels, mut not_read) = (Vec::new(), None);
            for _ in 0..TRIES {
                let old = self.found(destination).await?;
                let since = old.as_ref().map(|old| old.created_at);
                let new = self.found(staging).await?.ok_or(PublishError::NotStaged { since })?;
                let mut dropped = Vec::new();
                let placed = match &old {
                    None => self.rename(staging, destination, Replace::Refuse).await.map(drop),
                    Some(old) => {
                        check(&new, old)?;
                        self.check_not_granted(old.inode, &what).await?;
                        // The exchange refuses a tree that is in the other one, and then no policy may have changed.
                        let (one, other) = (&paths.0.names, &paths.1.names);
                        if !one.starts_with(other) && !other.starts_with(one) {
                            if levels.is_empty() && not_read.is_none() {
                                not_read = self.read_levels(old, false, &mut levels).await.err();
                            }
                            let carried = self.carry_policies(&levels, new.inode, &paths.1).await;
                            dropped = carried.map_err(|error| error.on(&paths.0))?;
                        }
                        self.note(new.inode, old.inode).await.map_err(|error| error.on(&paths.0))?;
                        self.exchange_expected(staging, destination, (new.inode, old.inode)).await
                    }
                };
                match placed {
                    Err(error) if matches!(error.refusal(), Some(Refusal::Exists | Refusal::Changed)) => {}
                    Err(error) => return Err(error.into()),
                    Ok(()) => {
                        let (inode, old) = (new.inode, old.map(|old| old.inode));
                        let at = self.named_at(destination, inode).await;
                        let not_removed = match old {
                            Some(old) => self.remove_old(staging, &replaced, old).await.err(),
                            None => None,
                        };
                        return Ok(Publication { inode, at, replaced: old, dropped, not_read, not_removed });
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

    /// Gives the policies of the old tree's directories to the new one's. Returns those for which that is not possible.
    async fn carry_policies(
        &self,
        levels: &[Vec<Old>],
        new: InodeId,
        destination: &Path,
    ) -> Result<Vec<DroppedPolicy>> {
        let mut dropped = Vec::new();
        for old in levels.iter().flatten() {
            for (policy, value) in words(&old.policies) {
                let path = bytes(destination, &old.path);
                let is_quota = matches!(value, Value::Quota(_));
                let reason = match self.carry(new, (old, &path), policy, value).await {
                    Ok(None) => continue,
                    Ok(Some(reason)) => reason.to_owned(),
                    Err(ClientError::Refused { kind: kind @ Refusal::PermissionDenied, reason, .. })
                        if is_quota =>
                    {
                        let path = String::from_utf8_lossy(&path);
                        let reason = format!(
                            "{reason}; the quota of {path} would be lost; an admin can set it on a directory above instead"
                        );
                        return Err(ClientError::refused(kind, reason, path));
                    }
                    Err(ClientError::Refused { kind: Refusal::PermissionDenied, reason, .. }) => reason,
                    Err(error) => return Err(error),
                };
                dropped.push(DroppedPolicy { path, policy, reason });
            }
        }
        Ok(dropped)
    }

    /// Sets one policy on the directory below `new` that replaces `old`, or says why not. `whole` is the path of `old`.
    async fn carry(
        &self,
        new: InodeId,
        (old, whole): (&Old, &[u8]),
        policy: &str,
        value: Value,
    ) -> Result<Option<&'static str>> {
        if old.path.len() >= PATH_BYTES_MAX {
            return Ok(Some("its path is too long"));
        }
        let found = match self.stat_below(new, &old.path).await {
            Err(error) if matches!(error.refusal(), Some(Refusal::NotFound | Refusal::NotDirectory)) => None,
            found => Some(found?),
        };
        let Some(Metadata { inode, policies: Some(own), .. }) = found else {
            return Ok(Some("the new tree has no such directory"));
        };
        if let Some((_, own)) = words(&own).into_iter().find(|(name, _)| *name == policy) {
            return Ok((own != value).then_some("the new directory has its own"));
        }
        match value {
            Value::Quota(quota) => {
                self.check_successor(inode, old.inode, &String::from_utf8_lossy(whole)).await?;
                self.set_quota(inode, quota).await?;
            }
            Value::Share(share) => self.set_sharing_inode(inode, Some(share)).await?,
            Value::Stored(kind, value) => self.set_policy_inode(inode, kind, Some(value)).await?,
            Value::Kept(kept) => self.set_retention_inode(inode, kept, &[], false).await?,
        }
        Ok(None)
    }

    /// Follows no link, because a link may lead out of the tree.
    async fn stat_below(&self, top: InodeId, path: &[u8]) -> Result<Metadata> {
        let mut here = self.stat_inode(top).await?;
        for name in path.split(|&byte| byte == b'/').skip(1) {
            here = self.names_in(here.inode, "")?.lookup(name).await?.metadata;
        }
        Ok(here)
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
        let mut levels = Vec::new();
        self.read_levels(&top, true, &mut levels).await.map_err(|error| error.on(&what))?;
        for level in levels.into_iter().skip(1).rev() {
            let removed = stream::iter(level)
                .map(|old| async move { or_gone(self.names_in(old.parent, "")?.rmdir(old.name).await) });
            let removed = removed.buffer_unordered(DIRECTORIES_AT_ONCE).try_collect::<()>().await;
            removed.map_err(|error| error.on(&what))?;
        }
        or_gone(self.rmdir(path).await)
    }

    /// Adds the directories of a tree by their depth. After an error, `levels` has those that were read before it. With `empty`,
    /// everything else in them is removed.
    async fn read_levels(&self, top: &Resolved, empty: bool, levels: &mut Vec<Vec<Old>>) -> Result<()> {
        let top = Vec::from_iter(top.inode.is_directory().then(|| Old::top(top)));
        let add = |depth: usize, old| {
            levels.resize_with(depth + 1, Vec::new);
            levels[depth].push(old);
        };
        walk_levels(top, usize::MAX, |old| self.enter_old(old, empty), add).await
    }

    /// Returns the directory with its policies, and the directories in it.
    fn enter_old(&self, mut old: Old, empty: bool) -> BoxFuture<'_, Result<(Old, Vec<Old>)>> {
        Box::pin(async move {
            let mut below = Vec::new();
            let entered = async {
                let metadata = self.stat_inode(old.inode).await?;
                if metadata.parent != Some(old.parent) {
                    // It was removed, or moved out of the tree.
                    return Ok(());
                }
                old.policies = metadata.policies.unwrap_or_default();
                let directory = self.names_in(old.inode, "")?;
                let mut listing = directory.list(ListOptions::default());
                while let Some(page) = listing.next_page().await? {
                    let mut files = Vec::new();
                    for entry in page {
                        if entry.target.is_directory() {
                            below.push(old.below(entry));
                        } else if empty {
                            files.push(entry.name);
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

/// Refuses what must not be exchanged.
fn check(new: &Resolved, old: &Resolved) -> Result<(), PublishError> {
    let staged = new.inode.to_string();
    let is_noted = |(name, value): &(Bytes, Bytes)| name == REPLACES && value[..] == *staged.as_bytes();
    if old.metadata.xattrs.iter().any(is_noted) && old.created_at == new.created_at {
        return Err(PublishError::Interrupted { at: old.created_at });
    }
    if old.inode.is_directory() && !new.inode.is_directory() {
        return Err(PublishError::NotDirectory);
    }
    Ok(())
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

/// One policy, as it is set.
#[derive(PartialEq)]
enum Value {
    Stored(PolicyKind, Policies),
    Kept(KeptPast),
    Share(bool),
    Quota(Quota),
}

/// The policies that are set on a directory, by their names.
fn words(own: &Policies) -> Vec<(&'static str, Value)> {
    let stored = [
        ("span", PolicyKind::PolicySpan, Policies { span: own.span.clone(), ..Policies::default() }),
        ("block", PolicyKind::PolicyBlock, Policies { block: own.block.clone(), ..Policies::default() }),
        ("stripe", PolicyKind::PolicyStripe, Policies { stripe: own.stripe, ..Policies::default() }),
    ];
    let stored = stored.into_iter().filter(|(_, _, value)| *value != Policies::default());
    let (kept, none) =
        (retention::own(own).and_then(|own| own.kept).unwrap_or_default(), KeptPast::default());
    let kept = [
        ("keep", KeptPast { time: kept.keep_ns.map(Duration::from_nanos), ..none }),
        ("versions", KeptPast { versions: kept.versions, ..none }),
        ("daily", KeptPast { daily: kept.daily, ..none }),
        ("weekly", KeptPast { weekly: kept.weekly, ..none }),
    ];
    let kept = kept.into_iter().filter(|(_, value)| *value != none);
    let stored = stored.map(|(name, kind, value)| (name, Value::Stored(kind, value)));
    let share = eggs_proto::policy::share(own).map(|share| ("share", Value::Share(share)));
    let quota = eggs_proto::totals::quotas(own).first();
    let quota = quota.map(|quota| ("quota", Value::Quota(Quota { bytes: quota.bytes, files: quota.files })));
    stored.chain(kept.map(|(name, value)| (name, Value::Kept(value)))).chain(share).chain(quota).collect()
}
