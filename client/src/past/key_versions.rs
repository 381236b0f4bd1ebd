//! Lists, finds and opens the S3 versions of a key. The core's [`Reader`] decides what to read.

use bytes::Bytes;
use eggs_client_core::versions::{Bookmark, KeyVersion, Plan, Planner, Reader, Step, VersionId, began_at};
use eggs_proto::{InodeId, ShardError, Time, pb};
use futures_util::future::{BoxFuture, try_join_all};

use super::key_place::KeyPlace;
use crate::Client;
use crate::contents::reader::FileReader;
use crate::error::{ClientError, Result, if_found};
use crate::internal::Internal;
use crate::names::path::ParsedPath;
use crate::types::Metadata;
use crate::upkeep::Upkeep;

/// To find the deletion of a file, at most this many deletions of its key after the file's creation are
/// searched. Only uploads that overlapped with the file's upload can be deleted before the file is.
const FIRST_DEATHS: u32 = 256;

/// Maximum number of request rounds for one part of a version list. A key may have a million entries that are
/// not versions.
const READS_MAX: usize = 16;

/// A part of the list of a key's versions.
#[derive(Debug)]
pub struct SomeVersions {
    /// The versions, each with the bookmark at which the list continues after it.
    pub versions: Vec<(KeyVersion, Bookmark)>,
    /// The bookmark at which the list continues after everything that was read, or `None` if the key has no
    /// more versions.
    pub rest: Option<Bookmark>,
}

/// The versions of one key, newest first.
#[derive(Debug)]
pub struct KeyVersions {
    client: Client,
    pub(super) reader: Reader,
}

impl<'a> Internal<'a> {
    /// Lists the versions of the S3 key whose primary (first) name is `name`. The list starts with the next
    /// version older than `after`, even if `after` has since been deleted.
    pub fn key_versions(self, place: &KeyPlace, name: &Bytes, after: Option<VersionId>) -> KeyVersions {
        KeyVersions {
            client: self.0.clone(),
            reader: after.into_iter().fold(place.reader(name), Reader::after),
        }
    }

    /// Lists the versions of the file at a path, even if its directory was removed.
    pub fn versions_at(self, path: &'a [u8]) -> BoxFuture<'a, Result<KeyVersions>> {
        Box::pin(async move {
            let (place, name) = self.0.key_of(path).await?;
            Ok(self.key_versions(&place, &name, None))
        })
    }

    /// Returns at most `limit` versions after a bookmark, using a bounded number of requests. More versions
    /// may follow even if fewer than `limit` are returned.
    pub fn some_versions(
        self,
        place: &'a KeyPlace,
        name: &'a Bytes,
        after: Bookmark,
        limit: usize,
    ) -> BoxFuture<'a, Result<SomeVersions>> {
        Box::pin(async move {
            let mut reader = place.reader(name).resume(after);
            let mut versions = Vec::new();
            let mut reads = 0;
            while versions.len() < limit {
                match reader.step_in_list() {
                    Step::Read(_) if reads >= READS_MAX && reader.bookmark() != after => break,
                    Step::Read(lists) => {
                        let pages =
                            lists.into_iter().map(|list| self.0.page_of_key(list)).collect::<Vec<_>>();
                        reader.take(try_join_all(pages).await?);
                        reads += 1;
                    }
                    Step::Version(version) => versions.push((version, reader.bookmark())),
                    Step::Passed(_) => {}
                    Step::End => return Ok(SomeVersions { versions, rest: None }),
                }
            }
            Ok(SomeVersions { versions, rest: Some(reader.bookmark()) })
        })
    }

    /// Finds the version `id`. Without an id, returns the latest version, which may be a delete marker.
    pub fn find_version(
        self,
        place: &'a KeyPlace,
        name: &'a Bytes,
        id: Option<VersionId>,
    ) -> BoxFuture<'a, Result<Option<KeyVersion>>> {
        Box::pin(async move {
            let Some(id) = id else { return self.key_versions(place, name, None).next().await };
            let mut versions = place.versions_up_to(name, id);
            match versions.find(id).await? {
                None if versions.reader.has_met_departed() => {
                    place.with_revived().await?.versions_up_to(name, id).find(id).await
                }
                found => Ok(found),
            }
        })
    }
}

impl KeyPlace {
    fn reader(&self, name: &Bytes) -> Reader {
        Reader::new(self.place.clone(), name.clone(), self.client.now()).with_stays(self.stays.clone())
    }

    /// Lists versions in search of `id`. Versions between the newest one and `id` may be skipped.
    pub(super) fn versions_up_to(&self, name: &Bytes, id: VersionId) -> KeyVersions {
        KeyVersions { client: self.client.clone(), reader: self.reader(name).seeking(id) }
    }

    /// Returns a copy of this set of directories, updated if another client has restored one of the removed
    /// ones.
    pub(super) async fn with_revived(&self) -> Result<KeyPlace> {
        let mut revived = self.clone();
        let place = &mut revived.place;
        if place.living.is_some() {
            return Ok(revived);
        }
        let stats = place
            .removed
            .iter()
            .map(|&removed| async move { if_found(self.client.stat_inode(removed).await) });
        let directories = try_join_all(stats.collect::<Vec<_>>()).await?;
        let lives = |directory: &Metadata| directory.parent.is_some_and(|parent| !parent.is_null());
        place.living = directories.into_iter().flatten().find(lives).map(|directory| directory.inode);
        place.removed.retain(|&removed| Some(removed) != place.living);
        Ok(revived)
    }
}

impl Client {
    /// Returns the attributes of a version's file. A request is needed only for files on other shards.
    #[doc(hidden)]
    pub fn version_metadata<'a>(&'a self, version: &'a KeyVersion) -> BoxFuture<'a, Result<Metadata>> {
        Box::pin(async move {
            let file = InodeId(version.entry.target);
            match version.entry.attributes.clone() {
                Some(attributes) => Metadata::from_wire(file, attributes),
                None => self.stat_inode(file).await,
            }
        })
    }

    #[doc(hidden)]
    pub fn open_version<'a>(&'a self, version: &'a KeyVersion) -> BoxFuture<'a, Result<FileReader>> {
        Box::pin(async move {
            let target = InodeId(version.entry.target);
            let file = if target.is_link() { self.version_metadata(version).await?.inode } else { target };
            self.open_inode(file).await
        })
    }

    /// Resolves a path to the current and former directories at its parent path, and its last component.
    pub(super) async fn key_of(&self, path: &[u8]) -> Result<(KeyPlace, Bytes)> {
        let is_root = || ClientError::of(ShardError::IsDirectory, "/");
        let (mut above, name) = ParsedPath::parse(path)?.split().ok_or_else(is_root)?;
        let parent =
            above.names.iter().flat_map(|name| [b"/", &name[..]].concat()).chain(*b"/").collect::<Vec<_>>();
        if let Some(real) = if_found(self.real_path(parent).await)? {
            above = ParsedPath::parse(&real)?;
        }
        let root = self.directory("/").await?;
        Ok((Internal(self).key_place(&root, &above.names).await?, name))
    }

    /// Reads one page, and fills in the attributes of hard links, which identify the hidden directories
    /// (anchors) of the linked files.
    async fn page_of_key(&self, op: pb::List) -> Result<pb::ListReply> {
        let mut page = self.settled_page(op).await?;
        for entry in &mut page.entries {
            if InodeId(entry.target).is_link() && entry.attributes.is_none() {
                entry.attributes = Upkeep::new(self).attributes_of(InodeId(entry.target)).await?;
            }
        }
        Ok(page)
    }

    /// Reads one page, which is empty if the directory no longer exists. A move is acknowledged while its old
    /// name is still locked, so this waits for the move if the page has a locked name.
    async fn settled_page(&self, op: pb::List) -> Result<pb::ListReply> {
        let directory = InodeId(op.directory);
        let page = if_found(self.shared.ask_about(directory, op.clone()).await)?.unwrap_or_default();
        let Some(locked) = page.entries.iter().find(|entry| entry.locked_by != 0) else { return Ok(page) };
        self.await_move(locked.locked_by, &String::from_utf8_lossy(&locked.name)).await?;
        Ok(if_found(self.shared.ask_about(directory, op).await)?.unwrap_or_default())
    }
}

impl KeyVersions {
    /// Returns the next older version, or `None` after the oldest.
    pub fn next<'a>(&'a mut self) -> BoxFuture<'a, Result<Option<KeyVersion>>> {
        Box::pin(async move {
            loop {
                match self.step().await? {
                    Step::Version(version) => return Ok(Some(version)),
                    Step::End => return Ok(None),
                    Step::Read(_) | Step::Passed(_) => {}
                }
            }
        })
    }

    async fn find(&mut self, id: VersionId) -> Result<Option<KeyVersion>> {
        while let Some(version) = self.next().await? {
            if version.id == id {
                return Ok(Some(version));
            }
        }
        Ok(None)
    }

    /// Plans the drop of version `id`, and also returns the newest version that remains.
    pub(super) async fn plan(&mut self, id: VersionId) -> Result<(Plan, Option<KeyVersion>)> {
        let mut planner = Planner::new(id);
        while planner.take(self.step().await?).is_continue() {}
        let left = planner.left().cloned();
        Ok((planner.finish(&self.reader), left))
    }

    /// Advances the reader by one step. A returned [`Step::Read`] has already been served.
    pub(super) async fn step(&mut self) -> Result<Step> {
        let step = self.reader.step();
        let Step::Read(lists) = &step else { return Ok(step) };
        if let Some(file) = self.reader.take_sought() {
            self.skip_to(file).await?;
        } else {
            let pages = lists.iter().map(|list| self.client.page_of_key(list.clone())).collect::<Vec<_>>();
            self.reader.take(try_join_all(pages).await?);
        }
        Ok(step)
    }

    /// Skips ahead to the version of `file`. A version is usually among the first entries of its key to be
    /// deleted after its file was created, so it can be found directly even among a million others.
    async fn skip_to(&mut self, file: InodeId) -> Result<()> {
        let began = self.reader.place().versioned.as_ref().map_or(Time::MAX, began_at);
        if (began..=self.client.now()).contains(&Time(file.0)) {
            // The id is a timestamp, not an inode.
            return Ok(());
        }
        // The id is external input, and may be any number.
        if !file.is_file() {
            self.reader.skip_all();
            return Ok(());
        }
        let since = match self.client.stat_inode(file).await {
            Ok(metadata) => metadata.created_at,
            Err(error) if error.is_not_found() && !file.is_link() => {
                self.reader.skip_all();
                return Ok(());
            }
            Err(error) if error.refusal().is_some() => return Ok(()),
            Err(error) => return Err(error),
        };
        let mut pages = Vec::new();
        for directory in self.reader.place().directories() {
            for name in self.reader.names() {
                pages.push(self.client.page_of_key(pb::List {
                    directory: directory.0,
                    dead: true,
                    with_markers: true,
                    only: Some(pb::NamesWanted { names: vec![name.clone()] }),
                    since: since.0,
                    limit: FIRST_DEATHS,
                    goes_on: true,
                    ..pb::List::default()
                }));
            }
        }
        let mut entries = try_join_all(pages).await?.into_iter().flat_map(|page| page.entries);
        if let Some(entry) =
            entries.find(|entry| entry.owned && entry.target == file.0 && entry.at_key().arrived_at == 0)
        {
            self.reader.skip_to(&entry);
        }
        Ok(())
    }
}
