//! Reads the pages of directories that the core's [`Lister`] asks for.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_client::{Entry, InodeId, ListOptions, Metadata, Time};
use eggs_s3_core::key;
use eggs_s3_core::list::{Item, Lister, Node, Page, Query, Read, Shown};
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use s3s::{S3Error, S3ErrorCode, S3Result};
use tokio::time::Instant;

use super::list_links::LinkFollowingReader;
use super::modified::{dated, key_time};
use super::{Bucket, shown};
use crate::error::{InS3 as _, if_found};

/// Maximum number of concurrent attribute requests for files that were moved here from other shards.
pub(super) const STATS_IN_FLIGHT: usize = 32;

pub(super) fn node(inode: InodeId, metadata: Option<Metadata>) -> Node<Metadata> {
    match metadata {
        _ if inode.is_directory() => Node::Directory(inode.0, metadata.map_or(Shown::Never, shown)),
        Some(metadata) if metadata.is_file() => Node::File(metadata),
        _ => Node::Other,
    }
}

/// For each directory that a listing has visited, the time since which it has had its path.
pub(super) type NamedAt = Mutex<BTreeMap<InodeId, Time>>;

/// An entry of a directory.
pub(super) struct ListedName {
    pub name: Bytes,
    pub inode: InodeId,
    metadata: Option<Metadata>,
    /// The time since which the entry has had its key within its directory.
    since: Time,
}

impl ListedName {
    /// Returns the time since which the entry has had its key, if its directory has had its path since
    /// `above`.
    pub fn named_at(&self, above: Time) -> Time {
        self.since.max(above)
    }

    pub fn into_node(self, named_at: Time) -> Node<Metadata> {
        node(self.inode, self.metadata.map(|found| dated(found, named_at)))
    }
}

impl Bucket {
    /// Returns one page, and whether there are more.
    pub async fn list(&self, query: Query) -> S3Result<(Vec<Item<Metadata>>, bool)> {
        let top = match key::split(&query.prefix) {
            Ok((names, _)) => self.resolve(&[], &names).await?,
            Err(_) => self.reach(&[], false).await.map(|_| None)?,
        };
        let Some(top) = top.filter(|top| top.reached.inode.is_directory()) else {
            return Ok((Vec::new(), false));
        };
        // The access check has covered the prefix as it is spelled, but not the target of a link in it.
        self.check_listable(&top.names).await?;
        let (reader, top) = LinkFollowingReader::new(self, &query, top);
        let mut lister = Lister::new(query, top);
        loop {
            let reads = lister.reads();
            if reads.is_empty() {
                return Ok(lister.finish());
            }
            let pages = try_join_all(reads.iter().map(|read| reader.page(read))).await?;
            reads.iter().zip(pages).for_each(|(read, page)| lister.take(read.directory, page));
        }
    }

    pub async fn has_objects(&self) -> S3Result<bool> {
        let (items, _) = self.list(Query { items_max: 1, is_encoded: true, ..Query::default() }).await?;
        Ok(!items.is_empty())
    }

    pub(super) async fn without_empty_prefixes(
        &self,
        mut page: Page<Metadata>,
        deadline: Instant,
    ) -> Page<Metadata> {
        let directories = page.entries.iter().filter_map(|(name, node)| match node {
            Node::Directory(inode, Shown::Never | Shown::WhileEmpty(_)) => {
                key::of_name(name, false).map(|_| InodeId(*inode))
            }
            _ => None,
        });
        let directories = directories.collect();
        let empty = self.without_keys(directories, deadline).await;
        for (_, node) in &mut page.entries {
            if matches!(node, Node::Directory(inode, _) if empty.contains(&InodeId(*inode))) {
                *node = Node::Other;
            }
        }
        page
    }

    /// Returns whether an error is for an entry that has left the caller's access area (a tree with grants).
    /// A snapshot may have entries that were moved out before the directory became an access area. Such a
    /// file is omitted, and such a directory appears empty.
    pub(super) fn has_left(&self, error: &S3Error) -> bool {
        !self.at.is_unset() && *error.code() == S3ErrorCode::AccessDenied
    }

    /// Reads one page of a directory, without following links.
    pub(super) async fn read(
        &self,
        read: &Read,
        descends: bool,
        named_at: &NamedAt,
    ) -> S3Result<Page<Metadata>> {
        let above = named_at.lock().get(&InodeId(read.directory)).copied().unwrap_or(Time::ZERO);
        let (listed, has_more) = self.read_names(read, descends).await?;
        let entries = listed.into_iter().map(|listed| {
            let since = listed.named_at(above);
            if listed.inode.is_directory() {
                named_at.lock().insert(listed.inode, since);
            }
            (listed.name.clone(), listed.into_node(since))
        });
        Ok(Page::new(entries.collect(), has_more))
    }

    /// Returns the entries on one page of a directory, and whether there are more. Only a listing that
    /// `descends` needs the attributes of directories.
    pub(super) async fn read_names(&self, read: &Read, descends: bool) -> S3Result<(Vec<ListedName>, bool)> {
        let present = self.caller.client.names_in(InodeId(read.directory), "a directory").s3()?;
        let directory = present.at(self.at);
        let prefix = read.prefix.clone();
        let after = read.after.clone();
        let listing = directory.list(ListOptions {
            prefix,
            after,
            attributes: true,
            page: read.limit as u32 + 1,
            ..Default::default()
        });
        let mut listing = if descends { listing } else { listing.without_asking_others() };
        let earlier = try_join_all(read.earlier.iter().map(|name| async {
            let found = if_found(directory.lookup(&name[..]).await)?;
            if let Some(found) = &found
                && self.is_placeholder(&present, name, &found.metadata).await?
            {
                return Ok(None);
            }
            S3Result::<_>::Ok(found.map(|found| ListedName {
                name: name.clone(),
                inode: found.inode,
                metadata: Some(found.metadata),
                since: found.created_at,
            }))
        }));
        let (earlier, listed) = tokio::join!(earlier, listing.next_page());
        let listed = if_found(listed)?.flatten();
        let has_more = listed.is_some() && !listing.has_ended();
        // Check now whether garbage collection has removed names from this page, because the next page uses a
        // new listing, which would not notice.
        listing.check_whole().s3()?;
        let mut listed = listed.unwrap_or_default();
        // A page must not end between the two possible file names of an object, because the object may move
        // back to the first name.
        if has_more && listed.len() > 1 {
            listed.pop_if(|last| !key::is_beside(&last.name));
        }
        let then = &self.caller.client.at(self.at);
        let far = listed.iter_mut().filter(|entry| entry.metadata.is_none() && entry.target.is_file());
        let stats = far
            .map(|entry| async move {
                match if_found(then.stat_inode(entry.target).await) {
                    Err(error) if self.has_left(&error) => Ok(()),
                    found => found.map(|found| entry.metadata = found),
                }
            })
            .collect::<Vec<_>>();
        stream::iter(stats).buffer_unordered(STATS_IN_FLIGHT).try_collect::<()>().await?;
        for entry in listed.iter_mut().filter(|entry| listing.is_placeholder(entry.target)) {
            entry.metadata = None;
        }
        let listed = listed.into_iter().map(|Entry { name, target, metadata, created_at, .. }| {
            let since = key_time(&name, listing.key_since(&name)).unwrap_or(created_at);
            ListedName { name, inode: target, metadata, since }
        });
        Ok((earlier?.into_iter().flatten().chain(listed).collect(), has_more))
    }
}
