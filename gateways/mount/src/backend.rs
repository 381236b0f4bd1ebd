//! Carries out the namespace core's calls to the cluster, using the client library.

mod dead;
pub(crate) mod errors;
mod kept_past;
mod link;
mod other_area;
mod past;
mod renaming;
pub(crate) mod revoked;
mod root;
pub(crate) mod space;

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use eggs_client::internal::Internal;
use eggs_client::{
    AttributeChanges, Client, ClientError, CreateOptions, Directory, Entry, FileReader, ListOptions, Made,
    Metadata, MoreAttributes, MountRoot, NewAttributes, PUBLISH_PAUSE, Policies, Replace, file_time,
};
use eggs_mount_core::attributes::{Changes, Links};
use eggs_mount_core::names::{EGGS_NAME, TRUSTED_FOR};
use eggs_mount_core::request::{
    AclChange, Listed, NameInDir, New, NewPermissions, Opening, Owner, Page, Renaming, When,
};
use eggs_mount_core::{
    Answer, Attributes, Call, Errno, HandleId, InodeInfo, NodeId, Question, Request, RequestId, View,
};
use eggs_proto::xattr_alias::HIDDEN;
use eggs_proto::{Device, InodeId, SpecialFile, Time};
use tokio::sync::watch;

use crate::backend::errors::MountCallError;
pub(crate) use crate::backend::errors::{is_out_of_reach, leads_nowhere};
use crate::backend::kept_past::{MountHistoryCache, PageKey};
use crate::dispatch::RunningMount;
use crate::options::ReadTime;
use crate::write::file::SetAttributes;

/// Number of entries in the first page of a directory listing, and in each later page. The first page is
/// small so that listings start quickly.
const FIRST_PAGE: u32 = 256;
const PAGE: u32 = 2048;

const _: () = assert!(TRUSTED_FOR.as_millis() < PUBLISH_PAUSE.as_millis(), "MT-20");

/// The cluster, and the directory that the mountpoint shows.
#[derive(Debug)]
pub(crate) struct MountedCluster {
    pub client: Client,
    /// The mounted path.
    pub root: Vec<u8>,
    /// The most recent result of [`MountedCluster::mounted`].
    pub shown: watch::Sender<MountRoot>,
    /// The new path of the mounted directory, if it has moved and the user is allowed to find that out.
    pub moved_to: parking_lot::Mutex<Option<Vec<u8>>>,
    pub read_time: ReadTime,
    pub past: MountHistoryCache,
}

/// Returns the instant at which to read a view. The view of deleted entries is read at the current time.
pub(crate) fn instant(view: View) -> Time {
    match view {
        View::Now | View::Dead => Time::ZERO,
        View::At(at) => at,
    }
}

pub(crate) fn found(metadata: Metadata) -> InodeInfo {
    // Older inodes and historical directories lack some times.
    let known = |time: Time| if time.is_unset() { metadata.created_at } else { time };
    let attributes = Attributes {
        inode: metadata.inode,
        identity: metadata.identity,
        kind: metadata.kind,
        size: metadata.size,
        data_bytes: metadata.size - metadata.hole_bytes(),
        mode: metadata.mode,
        uid: metadata.uid,
        gid: metadata.gid,
        mtime: known(metadata.mtime),
        atime: known(metadata.atime),
        changed_at: known(metadata.changed_at),
        born_at: known(metadata.born_at),
        device: metadata.device,
        links: metadata.anchor().map(|anchor| Links { anchor, names: metadata.links() }),
    };
    // Include the hidden S3 metadata attributes that are waiting for the file's contents, because a writer
    // needs them. The namespace core hides them from programs.
    let hidden = metadata.xattrs.iter().filter(|(name, _)| name.starts_with(HIDDEN));
    let mut xattrs = metadata.stored_xattrs();
    xattrs.extend(hidden.map(|(name, value)| (name.slice(HIDDEN.len()..), value.clone())));
    xattrs.sort();
    InodeInfo { attributes, xattrs }
}

pub(crate) fn listed(entry: Entry) -> Listed {
    Listed { name: entry.name, inode: entry.target, found: entry.metadata.map(found) }
}

impl MountedCluster {
    /// Returns a directory by its inode. Errors about it are logged with the path that the mount knows.
    pub fn directory(&self, directory: InodeId) -> Result<Directory, ClientError> {
        self.client.names_in(directory, "")
    }

    /// Returns whether a directory was removed or is being removed, and the path `names` no longer leads to
    /// it.
    async fn is_gone(&self, names: Option<&[Bytes]>, directory: InodeId) -> Result<bool, ClientError> {
        if let Some(names) = names {
            match self.client.resolve([&self.root[..], &names.join(&b'/')].join(&b'/')).await {
                Ok(there) if there == directory => return Ok(false),
                Err(error) if !is_out_of_reach(&error) => return Err(error),
                _ => {}
            }
        }
        self.client.is_being_removed(directory).await
    }

    async fn page(
        &self,
        at: Time,
        directory: InodeId,
        after: &Bytes,
        plus: bool,
        entries_max: u32,
    ) -> Result<Page, MountCallError> {
        let page = if after.is_empty() { FIRST_PAGE } else { entries_max };
        let options = ListOptions { after: after.clone(), attributes: true, page, ..ListOptions::default() };
        let mut listing = self.client.at(at).list_inode(directory, options);
        if !plus {
            listing = listing.without_asking_others();
        }
        let entries = listing.next_page().await?.unwrap_or_default();
        // Check now whether historical names are missing from this page, because the next page uses a new
        // listing, which would not report them.
        listing.check_whole()?;
        Ok(Page { entries: entries.into_iter().map(listed).collect(), ended: listing.has_ended() })
    }

    async fn list_ahead(&self, directory: InodeId, next: &[InodeId]) -> Result<Answer, MountCallError> {
        let options = ListOptions { attributes: true, page: FIRST_PAGE, ..ListOptions::default() };
        let mut listing = self.directory(directory)?.list(options).ahead(next);
        let page =
            |entries: Vec<Entry>, ended| Page { entries: entries.into_iter().map(listed).collect(), ended };
        let first = page(listing.next_page().await?.unwrap_or_default(), listing.has_ended());
        let ahead = listing.into_listed_ahead().into_iter();
        Ok(Answer::Pages(first, ahead.map(|(inode, entries)| (inode, page(entries, true))).collect()))
    }

    /// Creates an overlayfs whiteout. Quotas are not checked, because the rename has already happened.
    async fn whiteout(&self, place: &NameInDir, owner: Owner) -> Result<Option<Time>, MountCallError> {
        let directory = self.directory(place.directory)?;
        let new = directory.make(&place.name).mode(0).owner(owner.uid, owner.gid);
        match new.special_file(SpecialFile::CharacterDevice, Device::default()).await {
            // Another host has taken the name meanwhile.
            Err(error) if error.is_exists() => Ok(None),
            made => Ok(made?.at),
        }
    }

    /// Removes a file or directory. Returns the instant at which the parent directory changed, if that is
    /// known.
    pub async fn remove(
        &self,
        place: &NameInDir,
        is_directory: bool,
    ) -> Result<Option<Time>, MountCallError> {
        let directory = self.directory(place.directory)?;
        Ok(if is_directory {
            // The time of the change is unknown, because the coordinator may have changed the parent
            // directory again since.
            directory.rmdir(&place.name).await.map(|_| None)?
        } else {
            Some(directory.remove_file(&place.name).await?)
        })
    }
}

impl RunningMount {
    /// Returns a directory that is about to get a new entry, with its quotas if they can be determined.
    async fn directory_with_quotas(&self, directory: InodeId) -> Result<Directory, ClientError> {
        self.writable
            .shared
            .with_quotas(directory)
            .await
            .map_or_else(|| self.cluster.directory(directory), Ok)
    }

    /// Creates an inode. `opening` says how the file is opened, if an open creates it. A file that is opened
    /// for writing starts as a placeholder, and its first version is published later.
    async fn make(
        &self,
        place: &NameInDir,
        what: &New,
        &NewPermissions { mode, owner, ref acls }: &NewPermissions,
        opening: Option<Opening>,
    ) -> Result<Made, MountCallError> {
        let directory = self.directory_with_quotas(place.directory).await?;
        let attributes = Some(NewAttributes { mode, uid: owner.uid, gid: owner.gid, mtime: None });
        let options = CreateOptions { attributes, replace: Replace::Refuse, size_hint: None };
        let more = || MoreAttributes { xattrs: acls.clone(), ..MoreAttributes::default() };
        let new = || directory.make(&place.name).options(&options).more_attributes(more());
        Ok(match what {
            New::Directory => {
                // Use `make_directory` because, unlike `NewEntry::directory`, it returns the time of the
                // change.
                directory.make_directory(&place.name, attributes, more()).await?
            }
            New::File => {
                let is_shared = || !Internal(&self.cluster.client).use_private_directory(place.directory);
                let published = match opening.filter(Opening::changes) {
                    // If two hosts create the same name in a shared directory, one `open` must fail, even if
                    // the write delegation expires. In a private directory, the `close` fails instead.
                    Some(how) if how.new && is_shared() => new().placeholder().await?,
                    Some(_) => new().queued_placeholder().await?,
                    None => new().file("").await?,
                };
                Made { inode: published.inode, at: Some(published.created_at) }
            }
            New::Link(target) => new().symlink(target).await?,
            New::SpecialFile(special, device) => new().special_file(*special, *device).await?,
        })
    }

    /// Renames an entry, and returns the instant at which the directories changed, if known. `known` is the
    /// inode at the old name, as far as the mount knows.
    pub async fn rename_in_cluster(
        &self,
        id: RequestId,
        (from, known): (&NameInDir, Option<InodeId>),
        to: &NameInDir,
        how: Renaming,
    ) -> Result<Option<Time>, MountCallError> {
        let mut old = self.cluster.directory(from.directory)?;
        let mut new = self.cluster.directory(to.directory)?;
        // The policy `object-lock` can forbid the rename of a directory.
        let may_be_directory = how == Renaming::Exchange || known.is_some_and(InodeId::is_directory);
        // The quotas of both directories are needed to tell which quotas the entry newly falls under.
        if (from.directory != to.directory || may_be_directory)
            && let Some(left) = self.writable.shared.with_quotas(from.directory).await
        {
            (old, new) = (left, self.directory_with_quotas(to.directory).await?);
        }
        let replace = match how {
            Renaming::Exchange => {
                old.exchange(&from.name, &new, &to.name).await?;
                return Ok(None);
            }
            Renaming::Replace => Replace::File,
            Renaming::Refuse => Replace::Refuse,
        };
        let moved = match old.move_to(&from.name, known, &new, &to.name, replace).await {
            // A replacing rename fails with "exists" only when the target is a directory.
            Err(error) if error.is_exists() && how == Renaming::Replace => {
                old.rename_over(&from.name, &new, &to.name).await.map(|_| None)
            }
            moved => moved.map(|moved| moved.at),
        };
        match moved {
            Err(error) if error.is_other_area() => {
                Box::pin(self.move_to_other_area(id, from, to, how)).await.map(|()| None)
            }
            moved => Ok(moved?),
        }
    }
}

fn set_attributes(changes: &Changes) -> SetAttributes {
    let &Changes { mode, uid, gid, mtime, atime, .. } = changes;
    let changes = AttributeChanges { mode, uid, gid, mtime, atime, ..AttributeChanges::default() };
    SetAttributes { changes, ..SetAttributes::default() }
}

fn set_xattr(name: &Bytes, value: &Bytes, when: When) -> SetAttributes {
    let set_xattrs = vec![(name.clone(), value.clone())];
    let changes = AttributeChanges { set_xattrs, ..AttributeChanges::default() };
    let (with, without) = match when {
        When::Always => (Vec::new(), Vec::new()),
        When::There => (vec![name.clone()], Vec::new()),
        When::Missing => (Vec::new(), vec![name.clone()]),
    };
    SetAttributes { changes, with, without }
}

fn remove_xattr(name: &Bytes) -> SetAttributes {
    let remove_xattrs = vec![name.clone()];
    let changes = AttributeChanges { remove_xattrs, ..AttributeChanges::default() };
    SetAttributes { changes, ..SetAttributes::default() }
}

impl RunningMount {
    async fn set_acl(
        &self,
        node: Option<NodeId>,
        inode: InodeId,
        change: &AclChange,
    ) -> Result<(), MountCallError> {
        let set = |remove: Option<Bytes>| {
            let changes = AttributeChanges {
                mode: change.mode,
                set_xattrs: Vec::from_iter(change.set.clone()),
                remove_xattrs: Vec::from_iter(remove),
                ..AttributeChanges::default()
            };
            self.set_attributes(node, inode, SetAttributes { changes, ..SetAttributes::default() })
        };
        match set(change.remove.clone()).await {
            Err(failure) if failure.errno() == Errno::NODATA => set(None).await,
            result => result,
        }
    }

    /// Returns the directory that the mount shows now. If there is none, programs get ESTALE, and the reason
    /// is logged.
    async fn mounted(&self) -> Result<InodeInfo, MountCallError> {
        self.cluster.mounted().await.map(|there| self.seen(View::Now, there)).map_err(|error| {
            if !leads_nowhere(&error) {
                return error.into();
            }
            self.error_log.note("lookup", "the mounted directory", error);
            MountCallError::Refused(Errno::STALE)
        })
    }

    /// Converts an inode's metadata from the cluster for the namespace core.
    fn seen(&self, view: View, metadata: Metadata) -> InodeInfo {
        if view == View::Now {
            self.writable.shared.learn_of(&metadata);
        }
        found(metadata)
    }

    pub(crate) async fn find(&self, view: View, place: &NameInDir) -> Result<InodeInfo, MountCallError> {
        if view == View::Dead {
            return dead::lookup(&self.cluster.client, place).await;
        }
        let directory = self.cluster.directory(place.directory)?.at(instant(view));
        Ok(self.seen(view, directory.lookup(&place.name).await?.metadata))
    }

    /// Looks up a name. If `open` is set, the same request also opens the file under that handle.
    async fn lookup(
        &self,
        view: View,
        place: &NameInDir,
        open: Option<HandleId>,
    ) -> Result<Answer, MountCallError> {
        let (there, reader) = match open {
            Some(_) => {
                let (metadata, reader) =
                    self.cluster.directory(place.directory)?.lookup_and_open(&place.name).await?;
                // Do not keep the file open if a delegation answered the lookup. The early open would save no
                // request, and would stop the kernel from caching the name.
                (self.seen(View::Now, metadata), reader.filter(|reader| !reader.is_from_memory()))
            }
            None => (self.find(view, place).await?, None),
        };
        if view == View::Now
            && let Some(grown) = self.follow_growth_at(place, &there).await?
        {
            return Ok(Answer::Found(grown));
        }
        let Some((handle, reader)) = open.zip(reader) else { return Ok(Answer::Found(there)) };
        self.files.open(handle, self.kept().complete(reader));
        Ok(Answer::Opened(there))
    }

    async fn open_file(
        &self,
        view: View,
        place: Option<&NameInDir>,
        inode: InodeId,
    ) -> Result<FileReader, MountCallError> {
        Ok(match (place, view) {
            (Some(place), _) => self.cluster.directory(place.directory)?.open(&place.name).await?,
            (None, View::At(at)) => past::open(self, at, inode).await?,
            (None, _) => self.cluster.client.open_inode(inode).await?,
        })
    }

    async fn list_page(
        &self,
        view: View,
        directory: InodeId,
        after: &Bytes,
        first: u64,
        plus: bool,
    ) -> Result<Page, MountCallError> {
        // An NFS server reads only a few entries before it closes the directory, so its pages grow with the
        // number of entries that it has read.
        let growing = u32::try_from(first).unwrap_or(PAGE).clamp(FIRST_PAGE, PAGE);
        let entries_max = if self.export.is_some() { growing } else { PAGE };
        if after.is_empty() {
            Box::pin(self.cluster.client.look_for_new_grants_in(directory)).await;
        }
        match view {
            View::Now => self.cluster.page(Time::ZERO, directory, after, plus, entries_max).await,
            View::At(at) => past::page(self, PageKey { at, directory, after: after.clone(), plus }).await,
            View::Dead => dead::list(&self.cluster.client, directory, after, PAGE as usize).await,
        }
    }

    async fn stat(&self, request: &Request, view: View, inode: InodeId) -> Result<InodeInfo, MountCallError> {
        if let &Request::Attributes { node } = request
            && self.names().may_grow(node)
            && let Some(newest) = self.follow_growth(node).await?
        {
            return Ok(newest);
        }
        if matches!(request, Request::List { .. }) {
            // List the directory first, because its times decide whether a cached listing is current, and
            // only a listing makes the holder of a write delegation send its queued changes.
            let first =
                self.cluster.client.list_inode(inode, ListOptions { page: 1, ..ListOptions::default() });
            first.without_asking_others().without_asking_about_moves().next_page().await?;
        }
        Ok(self.seen(view, self.cluster.client.at(instant(view)).stat_inode(inode).await?))
    }

    /// Performs one of the namespace core's calls to the cluster. If the call opens a file, the file stays
    /// open under the call's handle.
    pub async fn answer(
        self: &Arc<Self>,
        id: RequestId,
        question: &Question,
    ) -> Result<Answer, MountCallError> {
        let cluster = &self.cluster;
        let request = &question.request;
        let node = request.about().1.map(|(node, _)| node);
        if request.writes() {
            self.writable.check_not_cut_off()?;
            self.writable.shared.wait_for_cluster().await?;
            let inode = node.and_then(|node| self.names().lockable(node)).map(|file| file.inode);
            // Fail now, because otherwise only the close would report the error.
            if let Some(inode) = inode
                && cluster.client.may_only_read_in(inode).await
            {
                return Err(Errno::ACCESS.into());
            }
        }

        let done = || Answer::Done(cluster.client.now());
        Ok(match &question.call {
            Call::Lookup { view, place, open } => match self.lookup(*view, place, *open).await {
                // Report `.eggs` as missing, so that the virtual one is used. The history of a granted tree
                // must also be reachable from a root that the user may only traverse.
                Err(MountCallError::Cluster(error))
                    if error.is_outside_grants() && place.name == EGGS_NAME =>
                {
                    return Err(Errno::NOENT.into());
                }
                found => found?,
            },
            Call::Root { time } => Answer::Root(past::at(cluster, time).await?, cluster.client.now()),
            Call::Snapshot { name } => {
                Answer::Root(past::snapshot(cluster, name).await?, cluster.client.now())
            }
            Call::Snapshots => Answer::Snapshots(past::list(cluster, |_| true).await?),
            Call::Mounted => Answer::Found(self.mounted().await?),
            Call::CheckPath { names, directory } => {
                if cluster.is_gone(names.as_deref(), *directory).await? {
                    Answer::Gone(cluster.client.now())
                } else {
                    done()
                }
            }
            Call::Stat { view, inode } => Answer::Found(self.stat(request, *view, *inode).await?),
            Call::Open { view, place, inode, handle } => {
                let reader = self.open_file(*view, place.as_ref(), *inode).await?;
                if *view == View::Dead {
                    // Report immediately that the file is open, because a purge waits for such reports only
                    // if the file was deleted just now.
                    cluster.client.use_file(reader.inode()).report().await;
                }
                let found = found(reader.metadata().clone());
                self.files.open(*handle, self.kept().complete(reader));
                Answer::Found(found)
            }
            Call::IsRenaming { thread, .. } => Answer::IsRenaming(self.is_renaming(*thread).await),
            Call::Number => Answer::Number(self.writable.number().await?, file_time(SystemTime::now())),
            Call::GiveName { node, place } => {
                let file = self.writable.get(*node).ok_or(Errno::NOENT)?;
                file.give_name(place.clone()).await.map(|()| done())?
            }
            Call::ReadLink { inode } => Answer::Target(cluster.client.read_link_inode(*inode).await?),
            Call::List { view, directory, after, first, plus } => {
                Answer::Page(self.list_page(*view, *directory, after, *first, *plus).await?)
            }
            Call::ListAhead { directory, next } => cluster.list_ahead(*directory, next).await?,
            Call::Named { place } => Answer::Found(match request {
                Request::Attributes { node } => self.count_links(*node, place).await?,
                _ => self.find(View::Now, place).await?,
            }),
            Call::Make { place, what, permissions } => {
                let opening = if let Request::Create { how, .. } = request { Some(*how) } else { None };
                let Made { inode, at } = self.make(place, what, permissions, opening).await?;
                if *what == New::Directory {
                    // A new directory has no policies of its own.
                    self.writable.shared.learn(inode, Policies::default(), place.directory);
                }
                Answer::Made { inode, is_exact: at.is_some(), at: at.unwrap_or_else(|| cluster.client.now()) }
            }
            Call::MakeEggs { place, permissions } => {
                let inode = self.make(place, &New::Directory, permissions, None).await?.inode;
                Answer::Made { inode, at: cluster.client.now(), is_exact: false }
            }
            Call::Write { file, handle, how, is_new } => {
                self.open_for_writing(file, *handle, *how, *is_new).await.map(|()| done())?
            }
            Call::Truncate { file, handle, size, thread } => {
                self.truncate(file, *handle, (*size, *thread)).await.map(|()| done())?
            }
            Call::Follow { node, from, to, .. } => {
                match request {
                    Request::Truncate { .. } => self.follow_at_truncation(*node, *from, to).await?,
                    _ => self.follow_at_open(*node, *from, to).await,
                }
                done()
            }
            Call::Link { node, from, known, to } => self.hard_link(*node, from, *known, to).await?,
            Call::Remove { place, is_directory } => {
                self.writable.shared.apply_durable_policy(place.directory).await;
                Answer::Changed(self.remove(place, *is_directory).await?)
            }
            Call::Rename { from, known, to, how } => {
                self.writable.shared.apply_durable_policy(from.directory).await;
                Answer::Changed(self.rename(id, (from, *known), to, *how).await?)
            }
            Call::SetAttributes { inode, changes } => {
                self.set_attributes(node, *inode, set_attributes(changes)).await.map(|()| done())?
            }
            Call::SetXattr { inode, name, value, when } => {
                self.set_attributes(node, *inode, set_xattr(name, value, *when)).await.map(|()| done())?
            }
            Call::SetAcl { inode, change } => self.set_acl(node, *inode, change).await.map(|()| done())?,
            Call::Whiteout { place, owner } => Answer::Changed(cluster.whiteout(place, *owner).await?),
            Call::RemoveXattr { inode, name } => {
                self.set_attributes(node, *inode, remove_xattr(name)).await.map(|()| done())?
            }
        })
    }
}
