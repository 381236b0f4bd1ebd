//! Performs the reads that the core's [`VersionLister`] requests. The core sees all directories that have had
//! one path as a single directory, identified by its own number.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use eggs_client::key_versions::{Bookmark, KeyVersion, Place, Stay, VersionId, began_at, versions_of};
use eggs_client::{InodeId, KeyPlace, ListOptions, Listing, Metadata, Time};
use eggs_proto::pb;
use eggs_s3_core::key;
use eggs_s3_core::list::merge::{MapPage, Merged, by_key};
use eggs_s3_core::list::versions::{KeyVersionBatch, Marker, VersionListStep, VersionLister};
use eggs_s3_core::list::{Item, Node, Page, Query, Read, Shown};
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use s3s::{S3Result, s3_error};
use tokio::time::{Instant, sleep_until};

use super::list::{NamedAt, STATS_IN_FLIGHT};
use super::prefixes::{SEARCHES_IN_FLIGHT, TIMEOUT};
use super::{Bucket, parse_id, shown};
use crate::error::{InS3 as _, if_found};

/// Minimum number of entries to read from each list of current or deleted entries, even for a short listing,
/// because many entries are not versions.
const ENTRIES_MIN: usize = 128;
/// Number of versions initially read for each key with hard links. The lister asks for more when it reaches
/// the key.
const FIRST_VERSIONS: usize = 8;

/// Whether the caller may see the directories that have versioning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HistoryAccess {
    Shown,
    Refused,
}

#[derive(Debug)]
pub(super) enum VersionListEntry {
    /// A directory that is an object, or a file without versioning. Its id is `null`.
    Only(Box<Metadata>),
    Version(Box<KeyVersion>),
}

type Key = KeyVersionBatch<VersionListEntry>;
type Named = (Bytes, Node<Key>);
type InDirectory = (Stay, pb::Entry);

/// A name that refers, or used to refer, to directories.
#[derive(Debug, Clone)]
struct Child {
    parent: Arc<KeyPlace>,
    name: Bytes,
    living: Option<InodeId>,
}

/// Performs the directory reads of one version listing request.
pub(super) struct VersionPageReader<'a> {
    bucket: &'a Bucket,
    history: HistoryAccess,
    /// The current and removed directories that the prefix resolves to, up to its last slash. The lister
    /// knows them as directory number 0.
    top: Arc<KeyPlace>,
    /// The other directories, numbered from 1.
    children: Mutex<Vec<Child>>,
    pub named_at: NamedAt,
    /// The deadline for the searches below common prefixes.
    deadline: Instant,
}

fn only(metadata: Metadata) -> Key {
    let version = (VersionListEntry::Only(Box::new(metadata)), VersionId::Null.to_string());
    KeyVersionBatch { read: [version].into(), rest: None }
}

fn shown_as_version(shown: Shown<Metadata>) -> Shown<Key> {
    match shown {
        Shown::Never => Shown::Never,
        Shown::WhileEmpty(metadata) => Shown::WhileEmpty(only(metadata)),
        Shown::Always(metadata) => Shown::Always(only(metadata)),
    }
}

fn with_marker((version, bookmark): (KeyVersion, Bookmark)) -> (VersionListEntry, String) {
    (VersionListEntry::Version(Box::new(version)), bookmark.to_string())
}

/// Builds the versions of a key from all of its entries.
fn whole_key(place: &Place, entries: Vec<InDirectory>, now: Time) -> Key {
    let mut bookmark = Bookmark::default();
    let entries =
        entries.into_iter().filter_map(|(stay, entry)| Some((stay.directory, stay.clip(entry)?))).collect();
    let read = versions_of(place.versioned.as_ref(), now, entries).into_iter().map(|version| {
        bookmark = bookmark.after(&version, now);
        with_marker((version, bookmark))
    });
    KeyVersionBatch { read: read.collect(), rest: None }
}

async fn first_page(stay: Stay, mut listing: Listing) -> S3Result<MapPage<InDirectory>> {
    while let Some(entries) = if_found(listing.next_entries().await)? {
        if !entries.is_empty() || listing.has_ended() {
            let entries = entries.into_iter().map(|entry| (entry.name.clone(), (stay, entry)));
            return Ok(MapPage { entries: entries.collect(), has_more: !listing.has_ended() });
        }
    }
    Ok(MapPage { entries: Vec::new(), has_more: false })
}

impl<'a> VersionPageReader<'a> {
    pub fn new(bucket: &'a Bucket, top: KeyPlace, history: HistoryAccess) -> VersionPageReader<'a> {
        VersionPageReader {
            bucket,
            history,
            top: Arc::new(top),
            children: Mutex::default(),
            named_at: NamedAt::default(),
            deadline: Instant::now() + TIMEOUT,
        }
    }

    /// Lists one page of versions. `living` is the directory that currently exists at the top of the listing.
    pub async fn list(
        &self,
        query: Query,
        marker: String,
        living: Node<Metadata>,
    ) -> S3Result<(Vec<Item<VersionListEntry>>, Option<Marker>)> {
        let own = if let Node::Directory(_, shown) = living { shown_as_version(shown) } else { Shown::Never };
        let depth = query.prefix.matches('/').count();
        let mut lister = VersionLister::new(query.clone(), marker, Node::Directory(0, own));
        loop {
            match lister.step() {
                VersionListStep::Directories(reads) => {
                    let pages = reads.iter().map(|read| self.page(read, &query)).collect::<Vec<_>>();
                    let pages = try_join_all(pages).await?;
                    reads.iter().zip(pages).for_each(|(read, page)| lister.take(read.directory, page));
                }
                VersionListStep::Key { after, limit } => {
                    lister.take_versions(self.rest_of_key(&after, depth, limit).await?);
                }
                VersionListStep::Done => return Ok(lister.finish()),
            }
        }
    }

    /// Returns whether a versioned directory has anything to list. The future is boxed because a listing with
    /// a delimiter calls it recursively.
    pub fn has_versions(&self) -> BoxFuture<'_, S3Result<bool>> {
        Box::pin(async move {
            let mut next = Some(Marker::default());
            while let Some(Marker { key, version }) = next {
                self.children.lock().clear();
                let query = Query { after: key, items_max: 1, is_encoded: true, ..Query::default() };
                let (items, following) = self.list(query, version, Node::Other).await?;
                if matches!(items.first(), Some(Item::Object(_, VersionListEntry::Version(_)))) {
                    return Ok(true);
                }
                next = following;
            }
            Ok(false)
        })
    }

    fn number(&self, parent: &Arc<KeyPlace>, name: &Bytes, living: Option<InodeId>) -> u64 {
        let mut children = self.children.lock();
        children.push(Child { parent: Arc::clone(parent), name: name.clone(), living });
        children.len() as u64
    }

    /// Returns the directory with this number, or `None` for the top.
    fn child(&self, number: u64) -> Option<Child> {
        self.children.lock().get((number as usize).checked_sub(1)?).cloned()
    }

    fn check_history(&self, place: &Place) -> S3Result<()> {
        if self.history == HistoryAccess::Refused && place.versioned.is_some() {
            return Err(s3_error!(
                AccessDenied,
                "the request is not signed, and old versions are not public"
            ));
        }
        Ok(())
    }

    async fn page(&self, read: &Read, query: &Query) -> S3Result<Page<Key>> {
        let here = match self.child(read.directory) {
            Some(child) => Arc::new(child.parent.below(&child.name).await.s3()?),
            None => Arc::clone(&self.top),
        };
        self.check_history(&here.place)?;
        let mut page = match here.place.versioned {
            Some(_) => self.versioned_page(&here, read).await?,
            None => self.plain_page(&here, read, query).await?,
        };
        if query.delimiter != "/" && here.place.versioned.is_some() {
            self.find_directory_objects(&mut page).await?;
        }
        if !query.delimiter.is_empty() {
            self.hide_empty_prefixes(&mut page).await;
        }
        Ok(page)
    }

    async fn plain_page(&self, here: &Arc<KeyPlace>, read: &Read, query: &Query) -> S3Result<Page<Key>> {
        let Some(living) = here.place.living else { return Ok(Page::new(Vec::new(), false)) };
        let read = Read { directory: living.0, ..read.clone() };
        let page = self.bucket.read(&read, query.delimiter != "/", &self.named_at).await?;
        let entries = page.entries.into_iter().map(|(name, node)| {
            let node = match node {
                Node::File(metadata) => Node::File(only(metadata)),
                Node::Directory(inode, shown) => {
                    Node::Directory(self.number(here, &name, Some(InodeId(inode))), shown_as_version(shown))
                }
                Node::Other => Node::Other,
            };
            (name, node)
        });
        Ok(Page::new(entries.collect(), page.has_more))
    }

    async fn versioned_page(&self, here: &Arc<KeyPlace>, read: &Read) -> S3Result<Page<Key>> {
        let maps = self.maps(here, read).await?;
        let is_empty = maps
            .iter()
            .flat_map(|map| &map.entries)
            .all(|(_, (stay, entry))| entry.died_at != 0 || !stay.time.lasts());
        let Merged { whole, cut } = by_key(maps);
        let earlier = read.earlier.iter().map(|name| self.directory_named(here, name)).collect::<Vec<_>>();
        let mut entries = try_join_all(earlier).await?;
        let now = self.bucket.caller.client.now();
        let mut linked = Vec::new();
        for (name, found) in whole {
            entries.extend(self.directory_among(here, &name, &found).map(|node| (name.clone(), node)));
            if found.iter().any(|(_, entry)| InodeId(entry.target).is_link()) {
                linked.push(self.linked_key(here, name));
            } else {
                entries.push((name, whole_key(&here.place, found, now).into_node()));
            }
        }
        entries.extend(stream::iter(linked).buffered(SEARCHES_IN_FLIGHT).try_collect::<Vec<_>>().await?);
        entries[read.earlier.len()..].sort_by(|one, other| one.0.cmp(&other.0));
        let has_more = cut.is_some();
        if let Some(cut) = cut {
            if key::of_name(&cut.name, false).is_some() {
                let versions = self.versions(here, &cut.name, Bookmark::default(), read.limit);
                let (versions, directory) =
                    tokio::try_join!(versions, self.directory_named(here, &cut.name))?;
                entries.extend([directory, (cut.name.clone(), versions.into_node())]);
            }
            entries.push((cut.after, Node::Other));
        }
        Ok(Page { entries, has_more, is_empty })
    }

    /// Reads a key with hard links separately, because the versions of a hard-linked file are in its hidden
    /// directory (anchor).
    async fn linked_key(&self, here: &KeyPlace, name: Bytes) -> S3Result<Named> {
        let versions = self.versions(here, &name, Bookmark::default(), FIRST_VERSIONS).await?;
        Ok((name, versions.into_node()))
    }

    /// Reads a page of the current entries, and a page of each list of deleted entries. The current entries
    /// are read both before and after the others, because files move between the lists in both directions.
    async fn maps(&self, place: &KeyPlace, read: &Read) -> S3Result<Vec<MapPage<InDirectory>>> {
        let client = &self.bucket.caller.client;
        let options = |limit: usize| ListOptions {
            prefix: read.prefix.clone(),
            after: read.after.clone(),
            attributes: true,
            page: limit.max(ENTRIES_MIN) as u32,
            ..ListOptions::default()
        };
        let stays = self.bucket.internal().stays(place);
        let share = options(read.limit / stays.len().max(1));
        let page = |stay: Stay, options| first_page(stay, client.list_inode(stay.directory, options));
        let living = stays
            .iter()
            .copied()
            .find(|stay| Some(stay.directory) == place.place.living && stay.time.lasts());
        let moved = stays.iter().filter(|stay| !stay.time.lasts()).map(|&stay| page(stay, share.clone()));
        let first =
            living.map(|stay| page(stay, options(read.limit))).into_iter().chain(moved).collect::<Vec<_>>();
        let mut maps = try_join_all(first).await?;
        let dead = |&stay: &Stay| {
            let listing = client.list_inode(stay.directory, ListOptions { dead: true, ..share.clone() });
            first_page(stay, listing.with_markers().newest_first())
        };
        maps.extend(try_join_all(stays.iter().map(dead).collect::<Vec<_>>()).await?);
        if let Some(living) = living {
            maps.push(page(living, ListOptions { attributes: false, ..options(read.limit) }).await?);
        }
        Ok(maps)
    }

    /// Returns one node for the directories among all entries of a key, if there are any.
    fn directory_among(
        &self,
        here: &Arc<KeyPlace>,
        name: &Bytes,
        found: &[InDirectory],
    ) -> Option<Node<Key>> {
        let began = began_at(here.place.versioned.as_ref()?);
        let named = found.iter().filter(|(_, entry)| entry.name == name && entry.version_until() >= began);
        let directories =
            named.filter_map(|(above, entry)| Some((above.below(entry)?, entry))).collect::<Vec<_>>();
        let living = directories.iter().find(|(stay, entry)| stay.time.lasts() && entry.died_at == 0);
        let living = living.map(|(stay, _)| stay.directory);
        let has_any = !directories.is_empty();
        has_any.then(|| Node::Directory(self.number(here, name, living), Shown::Never))
    }

    async fn directory_named(&self, here: &Arc<KeyPlace>, name: &Bytes) -> S3Result<Named> {
        let below = here.below(name).await.s3()?;
        let living = below.place.living;
        if living.is_none() && self.bucket.internal().stays(&below).is_empty() {
            return Ok((name.clone(), Node::Other));
        }
        Ok((name.clone(), Node::Directory(self.number(here, name, living), Shown::Never)))
    }

    async fn versions(&self, place: &KeyPlace, name: &Bytes, after: Bookmark, limit: usize) -> S3Result<Key> {
        let some = self.bucket.internal().some_versions(place, name, after, limit).await.s3()?;
        let read = some.versions.into_iter().map(with_marker).collect();
        Ok(KeyVersionBatch { read, rest: some.rest.map(|rest| rest.to_string()) })
    }

    /// Reads further versions of the marker's key. The key's first `depth` directories lead to the top
    /// directory of the listing.
    async fn rest_of_key(&self, after: &Marker, depth: usize, limit: usize) -> S3Result<Key> {
        let Ok(key::Key { directories, file: Some(name) }) = key::Key::parse(&after.key) else {
            return Ok(Key::default());
        };
        let mut here = Arc::clone(&self.top);
        for directory in directories.iter().skip(depth) {
            here = Arc::new(here.below(directory).await.s3()?);
        }
        self.check_history(&here.place)?;
        if let Some(bookmark) = Bookmark::parse(&after.version) {
            return self.versions(&here, &name, bookmark, limit).await;
        }
        let id = parse_id(&after.version)?;
        if here.place.versioned.is_none() {
            return Ok(Key::default());
        }
        let next = self.bucket.internal().key_versions(&here, &name, Some(id)).next().await.s3()?;
        let Some(next) = next else { return Ok(Key::default()) };
        self.versions(&here, &name, Bookmark::at(&next), limit).await
    }

    /// Finds out which of the page's existing directories are objects themselves.
    async fn find_directory_objects(&self, page: &mut Page<Key>) -> S3Result<()> {
        let client = &self.bucket.caller.client;
        let mut stats = Vec::new();
        for (_, node) in &mut page.entries {
            if let Node::Directory(number, own) = node
                && let Some(living) = self.child(*number).and_then(|child| child.living)
            {
                stats.push(async move {
                    let metadata = if_found(client.stat_inode(living).await)?;
                    *own = shown_as_version(metadata.map_or(Shown::Never, shown));
                    S3Result::<()>::Ok(())
                });
            }
        }
        stream::iter(stats).buffer_unordered(STATS_IN_FLIGHT).try_collect().await
    }

    /// Hides the directories that are known to have neither a key nor a version in their trees. As in an
    /// object listing, directories that are undecided at the deadline are shown.
    async fn hide_empty_prefixes(&self, page: &mut Page<Key>) {
        let mut children = Vec::new();
        for (index, (name, node)) in page.entries.iter().enumerate() {
            if let Node::Directory(number, Shown::Never | Shown::WhileEmpty(_)) = node
                && key::of_name(name, false).is_some()
            {
                children.extend(self.child(*number).map(|child| (index, child)));
            }
        }
        let living = children.iter().filter_map(|(_, child)| child.living).collect();
        let without_keys = self.bucket.without_keys(living, self.deadline).await;
        children.retain(|(_, child)| child.living.is_none_or(|living| without_keys.contains(&living)));
        let searches = children
            .into_iter()
            .map(|(index, child)| async move {
                matches!(self.has_versions_below(&child).await, Ok(false)).then_some(index)
            })
            .collect::<Vec<_>>();
        let searched = stream::iter(searches).buffer_unordered(SEARCHES_IN_FLIGHT);
        let empty: BTreeSet<_> = searched.take_until(sleep_until(self.deadline)).collect().await;
        for index in empty.into_iter().flatten() {
            page.entries[index].1 = Node::Other;
        }
    }

    async fn has_versions_below(&self, child: &Child) -> S3Result<bool> {
        let top = child.parent.below(&child.name).await.s3()?;
        VersionPageReader::new(self.bucket, top, self.history).has_versions().await
    }
}
