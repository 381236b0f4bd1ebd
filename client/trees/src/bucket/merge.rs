//! Lists a directory of the cluster or of a bucket, and pairs the names of two such listings.
//!
//! Azure lists names in UTF-16 order, and all other servers in UTF-8 order. The two orders differ only for
//! characters beyond U+FFFF, such as emoji. Names with such characters are therefore deferred: they are
//! paired after all other names.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use eggs_client::{Listing, Metadata, SomeNames, View};
use eggs_cloud::Listed;
use eggs_proto::InodeId;
use eggs_proto::names::EXPORT_OWNER;
use eggs_s3_core::key;

use super::BucketSyncJob;
use crate::{Error, Result, TreePath, walk};

/// Maximum number of names that are processed together.
const PAIRS_MAX: usize = 1024;

/// A listed entry that is not a directory.
pub(super) enum MergeItem {
    Object(Listed),
    /// An entry in the cluster: its target inode, and the metadata of the file that it leads to.
    File(InodeId, Box<Metadata>),
}

impl MergeItem {
    /// Returns the target inode of an entry in the cluster.
    pub fn target(&self) -> Option<InodeId> {
        match self {
            MergeItem::Object(_) => None,
            MergeItem::File(target, _) => Some(*target),
        }
    }
}

/// A name, and what the source and the destination have under it.
pub(super) type Pair = (Bytes, Option<MergeItem>, Option<MergeItem>);

enum PageSource {
    Ended,
    /// The key of the directory, and the token of the next page.
    Bucket(String, Option<String>),
    Cluster(Box<Listing>, TreePath),
}

/// One side of a directory that is being synchronized: its listing in the source or in the destination.
pub(super) struct MergeSide {
    pages: PageSource,
    items: VecDeque<(Bytes, MergeItem)>,
    deferred: BTreeMap<Bytes, MergeItem>,
    last: Option<Bytes>,
    marker: Option<Listed>,
    /// The files seen so far that are stored under their [second names](key::beside), because a directory has
    /// the same name. They are paired under their own names.
    pub beside: BTreeSet<Bytes>,
    /// The directories that are marked by an empty object of the same name. `folder_blobs::take` finds them.
    pub folder_blobs: BTreeSet<Bytes>,
    /// The subdirectories seen so far. In a bucket they have no inode.
    pub directories: BTreeMap<Bytes, InodeId>,
    /// The names of the placeholders (empty files that reserve a name until it is published) seen so far.
    pub placeholders: BTreeSet<Bytes>,
    /// Whether part of the directory could not be listed. The error has already been reported.
    pub is_broken: bool,
    /// Whether the server lists nothing below `a/` while an object `a` exists.
    pub objects_hide_directories: bool,
}

impl MergeSide {
    fn of(pages: Option<PageSource>) -> MergeSide {
        MergeSide {
            pages: pages.unwrap_or(PageSource::Ended),
            items: VecDeque::new(),
            deferred: BTreeMap::new(),
            last: None,
            marker: None,
            beside: BTreeSet::new(),
            folder_blobs: BTreeSet::new(),
            directories: BTreeMap::new(),
            placeholders: BTreeSet::new(),
            is_broken: false,
            objects_hide_directories: false,
        }
    }

    /// Creates the listing of the bucket directory `key`, or an empty listing if `key` is `None`.
    pub fn in_bucket(key: Option<&str>) -> MergeSide {
        MergeSide::of(key.map(|key| PageSource::Bucket(key.to_owned(), None)))
    }

    pub fn in_cluster(view: &View, directory: Option<InodeId>, path: &TreePath) -> MergeSide {
        MergeSide::of(directory.map(|inode| {
            PageSource::Cluster(Box::new(view.list_inode(inode, walk::with_attributes())), path.clone())
        }))
    }

    /// Limits the listing of a cluster directory to `names`.
    pub fn only(mut self, names: Option<SomeNames>) -> MergeSide {
        self.pages = match self.pages {
            PageSource::Cluster(listing, path) => PageSource::Cluster(Box::new(listing.only(names)), path),
            other => other,
        };
        self
    }

    /// Takes the directory's marker, the empty object whose key is the directory's key. The marker is listed
    /// first.
    pub async fn marker(&mut self, job: &BucketSyncJob) -> Result<Option<Listed>> {
        self.peek(job).await?;
        Ok(self.marker.take())
    }

    async fn peek(&mut self, job: &BucketSyncJob) -> Result<Option<Bytes>> {
        while self.needs_page() {
            let known = self.items.len();
            self.next_page(job).await?;
            for (name, item) in self.items.split_off(known) {
                if is_deferred(&name) {
                    drop(self.deferred.insert(name, item));
                } else {
                    self.items.push_back((name, item));
                }
            }
        }
        if self.items.is_empty() {
            self.items.extend(std::mem::take(&mut self.deferred));
        }
        Ok(self.items.front().map(|(name, _)| name.clone()))
    }

    /// Returns whether another page must be fetched before the next item is paired. The object `a` waits
    /// until the listing has passed `a/`, so that `directories` shows whether there is also a directory `a`.
    fn needs_page(&self) -> bool {
        match (&self.pages, self.items.front()) {
            (PageSource::Ended, _) | (PageSource::Cluster(..), Some(_)) => false,
            (_, None) => true,
            (PageSource::Bucket(..), Some((first, _))) => {
                let rest = self.last.as_ref().and_then(|last| last.strip_prefix(&first[..]));
                rest.is_some_and(|rest| rest < &b"/"[..])
            }
        }
    }

    async fn next_page(&mut self, job: &BucketSyncJob) -> Result {
        match &mut self.pages {
            PageSource::Ended => {}
            PageSource::Bucket(key, token) => {
                let page =
                    job.bucket.list(key, token.take()).await.map_err(|error| job.failure(key, &error))?;
                self.objects_hide_directories = page.objects_hide_directories;
                let directories =
                    page.directories.into_iter().filter(|name| name != EXPORT_OWNER || !key.is_empty());
                self.directories.extend(directories.map(|name| (name.into(), InodeId::NULL)));
                for object in page.objects {
                    if object.name.is_empty() && object.size == 0 {
                        self.marker = Some(object);
                        continue;
                    }
                    let name = Bytes::from(object.name.clone());
                    if !is_deferred(&name) && self.last.replace(name.clone()).is_some_and(|last| last >= name)
                    {
                        return Err(Error::refused(job.name(key), "the server does not list names in order"));
                    }
                    self.items.push_back((name, MergeItem::Object(object)));
                }
                *token = page.next;
                if token.is_none() {
                    self.pages = PageSource::Ended;
                }
            }
            PageSource::Cluster(listing, path) => {
                let Some(page) = job.run.next_page(listing, &*path, &mut self.is_broken).await? else {
                    self.pages = PageSource::Ended;
                    return Ok(());
                };
                for entry in page {
                    if listing.is_placeholder(entry.target) {
                        self.placeholders.insert(entry.name.clone());
                    }
                    match entry.metadata {
                        _ if entry.target.is_directory() => {
                            self.directories.insert(entry.name, entry.target);
                        }
                        Some(found) => {
                            let mut own = own_name(&entry.name)
                                .filter(|own| found.is_file() && self.last.as_ref() < Some(own));
                            if own.is_some() && !job.copies_second_names().await? {
                                own = None;
                            }
                            self.beside.extend(own.clone());
                            let name = self.last.insert(own.unwrap_or(entry.name)).clone();
                            self.items.push_back((name, MergeItem::File(entry.target, Box::new(found))));
                        }
                        // The file was removed since it was listed, or purged from history.
                        None => {
                            self.is_broken |= job
                                .run
                                .is_refused(Err(Error::refused(path.join(&entry.name), "it is gone")))?;
                        }
                    }
                }
            }
        }
        Ok(())
    }

    fn take(&mut self, name: &Bytes) -> Option<MergeItem> {
        self.items.pop_front_if(|(first, _)| first == name).map(|(_, item)| item)
    }
}

/// Returns the real name of a file that is stored under the alternate (second) name `second` because a
/// directory has its name. Returns `None` if `second` is not such a name.
pub(super) fn own_name(second: &Bytes) -> Option<Bytes> {
    key::of_name(second, true).filter(|own| own.len() < second.len()).map(|own| second.slice(..own.len()))
}

/// Returns the names that must be listed to pair `names` the same way as a full listing would. Returns `None`
/// if everything must be listed, because the pairing of a file's alternate (second) name depends on its
/// neighbours.
pub(super) fn with_second_names(mut names: BTreeSet<Bytes>) -> Option<SomeNames> {
    if names.iter().any(|name| name.contains(&1)) {
        return None;
    }
    let second = names.iter().filter_map(|name| key::beside(name)).collect::<Vec<_>>();
    names.extend(second);
    Some(SomeNames::new(names))
}

/// Returns whether `name` has a character beyond U+FFFF. In UTF-8, only such characters have a byte of 0xf0
/// or more.
fn is_deferred(name: &[u8]) -> bool {
    name.iter().any(|&byte| byte >= 0xf0)
}

/// Returns the next batch of names from either side, paired and in order. The batch is empty once both
/// listings have ended.
pub(super) async fn next_pairs(
    job: &BucketSyncJob,
    source: &mut MergeSide,
    destination: &mut MergeSide,
) -> Result<Vec<Pair>> {
    let mut pairs = Vec::new();
    while pairs.len() < PAIRS_MAX {
        let (one, other) = tokio::try_join!(source.peek(job), destination.peek(job))?;
        let Some(name) = one.into_iter().chain(other).min_by_key(|name| (is_deferred(name), name.clone()))
        else {
            break;
        };
        pairs.push((name.clone(), source.take(&name), destination.take(&name)));
    }
    Ok(pairs)
}

/// Returns the subdirectories of either side, paired by name. Call this after all pairs were taken.
pub(super) fn directories(
    source: MergeSide,
    mut destination: MergeSide,
) -> Vec<(Bytes, Option<InodeId>, Option<InodeId>)> {
    let paired = |(name, inode)| (Bytes::clone(&name), Some(inode), destination.directories.remove(&name));
    let mut all = source.directories.into_iter().map(paired).collect::<Vec<_>>();
    all.extend(destination.directories.into_iter().map(|(name, inode)| (name, None, Some(inode))));
    all
}
