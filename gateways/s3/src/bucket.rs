//! Finds the objects of a bucket. `publish` gives files their keys, `directories` creates their parent
//! directories, `prune` removes those again, and `list` reads pages for the core. Under versioning,
//! `versions` finds old objects, `delete_versions` deletes, and `revive` restores removed directories.
//! `links` and `list_links` follow symbolic links.

mod dates;
mod delete_versions;
mod directories;
mod lifecycle;
mod links;
mod list;
mod list_links;
mod list_versions;
mod modified;
mod prefixes;
mod prune;
mod publish;
mod revive;
pub mod second_name;
mod version_pages;
mod versions;

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use eggs_client::key_versions::KeyVersion;
use eggs_client::{Directory, FileReader, InodeId, ListOptions, Metadata, NewEntry, Reached, Refusal, Time};
use eggs_s3_core::bucket_policy::PublicAccess;
use eggs_s3_core::key::{self, Key};
use eggs_s3_core::list::Shown;
use eggs_s3_core::record::{self, IMPLIED, RECORD, Record, Sum, Xattrs};
use eggs_trees::DirectoryPaths;
use eggs_trees::times::Typed;
use s3s::dto::ETag;
use s3s::{S3ErrorCode, S3Result, s3_error};

pub use self::delete_versions::DeletionOutcome;
pub use self::list_versions::ListedVersion;
pub use self::prune::Prune;
pub use self::publish::{Place, Written};
use self::second_name::NameTarget;
pub use self::versions::{VERSION_ID, VersionLookup, parse_id};
use crate::callers::{Caller, Callers};
use crate::error::{InS3 as _, if_found};
use crate::{public, sums};

/// Maximum number of attempts for a change whose names other clients keep changing.
pub const TRIES_MAX: usize = 32;

#[derive(Debug, Clone)]
pub struct Bucket {
    pub caller: Arc<Caller>,
    /// The name of the bucket's directory.
    pub name: Bytes,
    /// The instant of the bucket's snapshot. Unset means the present.
    at: Time,
    /// The access key's root directory in the snapshot, if another directory has since taken its place.
    former_root: Option<Directory>,
}

/// A file or directory, as S3 sees it.
#[derive(Debug)]
pub struct Object {
    pub metadata: Metadata,
    pub record: Record,
}

/// An object, and where it is.
#[derive(Debug)]
pub struct Found {
    pub object: Object,
    /// The containing directory or, if the object has no name, the object itself.
    pub directory: Directory,
    pub name: Option<Bytes>,
    pub reader: Option<FileReader>,
    /// The object's version. This is `None` for a directory, and at a past instant.
    pub version: Option<KeyVersion>,
    /// The key's current directory entry, if a path walk found the object. The entry may be only a stand-in
    /// for the version.
    pub current: Option<KeyVersion>,
}

/// The result of walking to a key.
struct KeySearchResult {
    found: Option<Found>,
    /// Whether the key may have old versions.
    is_versioned: bool,
    /// Whether the key may lead to an object through a symbolic link.
    may_have_link: bool,
}

impl Object {
    pub fn new(metadata: Metadata) -> Object {
        let record =
            Record::read(&metadata.xattrs, metadata.inode.0, (metadata.size, metadata.crc.unwrap_or(0)));
        Object { metadata, record }
    }

    pub fn etag(&self) -> ETag {
        ETag::Strong(self.record.etag.clone())
    }

    pub fn sum(&self) -> Sum {
        self.record.sum.clone().unwrap_or_else(|| sums::of_file(self.record.of.1))
    }

    /// Returns the object's extended attributes, without S3 metadata that describes different contents.
    pub fn xattrs(&self) -> Xattrs {
        let mut xattrs = self.metadata.xattrs.clone();
        record::drop_outdated(&mut xattrs, self.record.of);
        xattrs
    }
}

pub fn seconds(time: SystemTime) -> i64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs().cast_signed())
}

/// Whether a directory is an object.
pub fn shown(directory: Metadata) -> Shown<Metadata> {
    let has = |name| record::find(&directory.xattrs, name).is_some();
    if has(RECORD) {
        Shown::Always(directory)
    } else if has(IMPLIED) {
        Shown::Never
    } else {
        Shown::WhileEmpty(directory)
    }
}

/// Returns the instant of a bucket's snapshot, or else parses the snapshot name as a time. If the access
/// key's root has moved, the snapshot may be of its current or its original location.
async fn instant(caller: &Caller, bucket: &str, snapshot: &str) -> S3Result<Time> {
    let stored = &caller.key.key;
    let present = DirectoryPaths::new(&caller.client).of_keys(vec![stored.clone()]).await.s3()?;
    for key in present.iter().map(|(key, _)| key).chain([stored]) {
        match caller.client.snapshot(snapshot, [&key.root_path[..], b"/", bucket.as_bytes()].concat()).await {
            Err(error) if matches!(error.refusal(), Some(Refusal::NotFound | Refusal::Other)) => {}
            found => return Ok(found.s3()?.instant),
        }
    }
    // All requests for one name must read the same tree, so `10min` is refused.
    let Some(time) = Typed::parse(snapshot).ok().filter(Typed::is_exact) else {
        return Err(s3_error!(
            NoSuchBucket,
            "{bucket} has no snapshot with this name, or more than one; to specify a time, use the format 20261201T180000Z"
        ));
    };
    let now = caller.client.now();
    time.limit(now).map_err(|why| s3_error!(NoSuchBucket, "{why}"))?;
    // Replace the usual error message, because it suggests time formats that a bucket name cannot contain.
    time.past_in(&caller.client).map_err(|_| s3_error!(NoSuchBucket, "{snapshot} is in the future"))
}

/// Returns the directory that was the access key's root at an instant, if the root is a different directory
/// now.
async fn former_root(caller: &Caller, at: Time) -> S3Result<Option<Directory>> {
    let key = &caller.key.key;
    if at.is_unset() || key.root == InodeId::ROOT {
        return Ok(None);
    }
    let then = match caller.client.at(at).directory(&key.root_path).await {
        Ok(then) if then.inode() != key.root => then,
        Err(error) if error.is_unreachable() => return Err(error).s3(),
        _ => return Ok(None),
    };
    let successor = caller.client.successor_of(then.inode()).await.s3()?;
    (successor == Some(key.root)).then(|| caller.client.names_in(then.inode(), "/").s3()).transpose()
}

impl Bucket {
    /// Creates a handle for a bucket. Only a snapshot is looked up here. Other buckets are resolved during
    /// the walk to a key.
    pub async fn new(callers: &Callers, caller: &Arc<Caller>, name: &str) -> S3Result<Bucket> {
        let (name, snapshot) = key::bucket(name);
        let mut caller = Arc::clone(caller);
        let mut at = Time::ZERO;
        if let Some(snapshot) = snapshot {
            caller = callers.for_history(&caller).await?;
            at = instant(&caller, name, snapshot).await?;
        }
        let former_root = former_root(&caller, at).await?;
        Ok(Bucket { caller, name: Bytes::copy_from_slice(name.as_bytes()), at, former_root })
    }

    /// Returns whether the bucket shows a snapshot or another past instant.
    pub fn is_past(&self) -> bool {
        !self.at.is_unset()
    }

    /// Follows names from the bucket's directory as far as they are directories.
    pub async fn reach(&self, names: &[Bytes], opens: bool) -> S3Result<Reached> {
        let path = [&self.name].into_iter().chain(names).cloned().collect::<Vec<_>>();
        let root = self.former_root.as_ref().unwrap_or(&self.caller.root);
        let mut reached = root.at(self.at).reach(path, opens).await.s3()?;
        reached.depth = reached
            .depth
            .checked_sub(1)
            .ok_or_else(|| s3_error!(NoSuchBucket, "the bucket does not exist"))?;
        // Moving an object between its two file names, because a directory comes or goes, does not count as a
        // modification. Such an object is dated from when it got its key, or its directory got its path.
        if let [above @ .., last] = names
            && reached.metadata.as_ref().is_some_and(Metadata::is_file)
            && let Some(since) = Box::pin(self.key_since(&reached, last)).await?
        {
            let path = [&self.name].into_iter().chain(above).cloned().collect::<Vec<_>>();
            reached.named_at = root.at(self.at).reach(path, false).await.s3()?.named_at.max(since);
        }
        if self.at.is_unset() || self.caller.rooted_at <= self.at {
            reached.named_at = reached.named_at.max(self.caller.rooted_at);
        }
        reached.metadata = reached.metadata.take().map(|found| modified::dated(found, reached.named_at));
        Ok(reached)
    }

    /// Fails if the caller may read in this directory only through grants that do not allow listing. The
    /// cluster does not know that distinction, so the gateway enforces it.
    pub async fn check_listable(&self, names: &[Bytes]) -> S3Result<()> {
        if self.caller.key.grants.iter().all(|grant| !grant.is_unlisted) {
            return Ok(());
        }
        self.check_public(names, PublicAccess::List).await
    }

    /// Fails unless one of the grants for unsigned requests gives this access in a directory.
    pub async fn check_public(&self, names: &[Bytes], needed: PublicAccess) -> S3Result<()> {
        let grants = &self.caller.key.grants;
        let allows = |directory| {
            grants.iter().any(|grant| grant.directory == directory && public::access_of(grant) >= needed)
        };
        if allows(InodeId::ROOT) {
            return Ok(());
        }
        for depth in 0..=names.len() {
            match self.directory(&names[..depth]).await {
                Ok(Some(reached)) if allows(reached.inode) => return Ok(()),
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(error) if *error.code() == S3ErrorCode::AccessDenied => {}
                Err(error) => return Err(error),
            }
        }
        Err(s3_error!(AccessDenied, "the bucket's policy does not allow this without a signature"))
    }

    /// Fails if the caller may not read a directory that a walk has reached. The walks of unsigned requests
    /// pass through private directories, whose existence a response must not reveal.
    async fn check_readable(&self, directory: &Directory) -> S3Result<()> {
        if self.caller.key.secret.is_empty() {
            self.is_empty(directory).await?;
        }
        Ok(())
    }

    /// Returns the directory that all these names lead to, if it exists.
    pub async fn directory(&self, names: &[Bytes]) -> S3Result<Option<Reached>> {
        Ok(Some(self.reach(names, false).await?).filter(|reached| reached.depth == names.len()))
    }

    /// Finds the object with this key. This takes one request for a file under its own name, and two for a
    /// missing file.
    pub async fn find(&self, key: &Key, opens: bool) -> S3Result<Option<Found>> {
        Ok(self.search(key, opens).await?.found)
    }

    async fn search(&self, key: &Key, opens: bool) -> S3Result<KeySearchResult> {
        let Some(first) = &key.file else {
            return Ok(KeySearchResult {
                found: self.find_directory(&key.directories).await?,
                is_versioned: false,
                may_have_link: true,
            });
        };
        let mut name = first.clone();
        let mut may_have_link = false;
        for _ in 0..TRIES_MAX {
            let path = [&key.directories[..], std::slice::from_ref(&name)].concat();
            let mut reached = self.reach(&path, opens).await?;
            let reader = reached.take_reader().s3()?;
            let current = reached.version().filter(|_| self.at.is_unset());
            let Reached { depth, directory, metadata, inode, named_at, .. } = reached;
            let is_versioned = self.versioned(&directory).is_some();
            may_have_link |= inode.is_symlink();
            let parent = match metadata {
                _ if depth < key.directories.len() => None,
                Some(metadata)
                    if metadata.is_file() && !self.is_placeholder(&directory, &name, &metadata).await? =>
                {
                    let object = Object::new(metadata);
                    let mut found = Found {
                        object,
                        directory,
                        name: Some(name),
                        reader,
                        version: current.clone(),
                        current,
                    };
                    if is_versioned && !found.has_plain_version(named_at) {
                        Box::pin(self.settle_id(key, &mut found)).await?;
                    }
                    return Ok(KeySearchResult { found: Some(found), is_versioned, may_have_link });
                }
                Some(Metadata { parent: Some(parent), .. })
                    if depth == path.len() && self.at.is_unset() && !parent.is_null() =>
                {
                    Some(parent)
                }
                _ if depth == path.len() => {
                    self.directory(&key.directories).await?.map(|parent| parent.inode)
                }
                _ => Some(directory.inode()),
            };
            let Some(parent) = parent else {
                return Ok(KeySearchResult { found: None, is_versioned, may_have_link });
            };
            let next = match self.name_of_object(parent, first).await {
                // Treat a refusal as a missing object. The caller may have a grant for the directory with
                // this name, and none for the other names in its parent.
                Err(error) if depth == path.len() && *error.code() == S3ErrorCode::AccessDenied => {
                    self.check_readable(&directory).await?;
                    None
                }
                next => next?,
            };
            // A listing reports the hard link of a special file as a regular file.
            let Some(next) = next.filter(|next| *next != name || inode.special_file().is_none()) else {
                return Ok(KeySearchResult { found: None, is_versioned, may_have_link });
            };
            name = next;
        }
        Err(s3_error!(SlowDown, "other clients keep changing this key"))
    }

    /// Returns which of its two possible file names an object has, after it was not found under one of them.
    async fn name_of_object(&self, parent: InodeId, first: &Bytes) -> S3Result<Option<Bytes>> {
        let Some(second) = key::beside(first) else { return Ok(None) };
        let parent = self.caller.client.names_in(parent, "a directory").s3()?;
        if !self.at.is_unset() {
            let found = if_found(parent.at(self.at).lookup(&second[..]).await)?;
            return Ok(found.filter(|found| found.inode.is_file()).map(|_| second));
        }
        Ok(match second_name::targets(&parent, first).await? {
            (NameTarget::Object(_), _) => Some(first.clone()),
            (_, NameTarget::Object(_)) => Some(second),
            _ => None,
        })
    }

    /// Returns whether a file only reserves its name for a mount that is writing it. Such a file is not an
    /// object. The check costs a request only for an empty file that was not written through S3.
    async fn is_placeholder(&self, directory: &Directory, name: &Bytes, file: &Metadata) -> S3Result<bool> {
        let may_be = self.at.is_unset() && file.is_file() && file.size == 0;
        if !may_be || record::find(&file.xattrs, RECORD).is_some() {
            return Ok(false);
        }
        let mut listing = directory.list(ListOptions { prefix: name.clone(), page: 1, ..Default::default() });
        let page = if_found(listing.next_page().await)?.flatten().unwrap_or_default();
        if page.iter().any(|entry| entry.target == file.inode) {
            return Ok(listing.is_placeholder(file.inode));
        }
        // The name has changed since the lookup. A placeholder would then no longer exist.
        Ok(if_found(self.caller.client.stat_inode(file.inode).await)?.is_none())
    }

    async fn find_directory(&self, names: &[Bytes]) -> S3Result<Option<Found>> {
        let Some(Reached { directory, metadata: Some(metadata), .. }) = self.directory(names).await? else {
            return Ok(None);
        };
        let metadata = match shown(metadata) {
            Shown::Always(metadata) => metadata,
            Shown::WhileEmpty(metadata) if self.is_empty(&directory).await? => metadata,
            _ => return Ok(None),
        };
        Ok(Some(Found {
            object: Object::new(metadata),
            directory,
            name: None,
            reader: None,
            version: None,
            current: None,
        }))
    }

    pub async fn is_empty(&self, directory: &Directory) -> S3Result<bool> {
        let mut listing = directory.at(self.at).list(ListOptions { page: 1, ..ListOptions::default() });
        Ok(if_found(listing.next_page().await)?.flatten().is_none())
    }

    /// Starts a new entry that belongs to the access key's owner.
    pub fn make<'a>(&self, directory: &'a Directory, name: &[u8]) -> NewEntry<'a> {
        directory.make(name).owner(self.caller.key.key.uid, self.caller.key.key.gid)
    }

    /// Starts a part of an upload. Other users of mounts must not be able to read it, because its object may
    /// be private.
    pub fn make_part<'a>(&self, upload: &'a Directory, name: &str) -> NewEntry<'a> {
        self.make(upload, name.as_bytes()).mode(0o600).scratch()
    }

    /// Works like [`Bucket::make`], for an entry that inherits its permissions. `from` saves a lookup, and is
    /// either the file being replaced or the nearest existing directory. New directories between that and the
    /// entry pass on what they inherit.
    pub fn make_inheriting<'a>(
        &self,
        directory: &'a Directory,
        name: &[u8],
        from: Option<Metadata>,
    ) -> NewEntry<'a> {
        self.make(directory, name).inherit_from(from, self.caller.key.key.umask)
    }
}
