//! Reads the pages of directories that the core's [`Lister`] asks for.

use eggs_client::{Entry, InodeId, ListOptions, Metadata};
use eggs_s3_core::key;
use eggs_s3_core::list::{Item, Lister, Node, Page, Query, Read, Shown};
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use s3s::{S3Error, S3ErrorCode, S3Result};

use super::{Bucket, shown};
use crate::error::{InS3 as _, if_found};

/// Attributes of files that were moved here from other shards, asked for at once.
const STATS_IN_FLIGHT: usize = 32;

fn node(inode: InodeId, metadata: Option<Metadata>) -> Node<Metadata> {
    match metadata {
        _ if inode.is_directory() => Node::Directory(inode.0, metadata.map_or(Shown::Never, shown)),
        Some(metadata) if metadata.is_file() => Node::File(metadata),
        _ => Node::Other,
    }
}

impl Bucket {
    /// One page, and whether there is more.
    pub async fn list(&self, query: Query) -> S3Result<(Vec<Item<Metadata>>, bool)> {
        let top = match key::split(&query.prefix) {
            Ok((names, _)) => self.directory(&names).await?,
            Err(_) => self.reach(&[], false).await.map(|_| None)?,
        };
        let descends = query.delimiter != "/";
        let first = top.as_ref().map(|top| top.inode.0);
        let mut lister = Lister::new(query, top.map_or(Node::Other, |top| node(top.inode, top.metadata)));
        loop {
            let reads = lister.reads();
            if reads.is_empty() {
                return Ok(lister.finish());
            }
            let pages = reads.iter().map(async |read| match self.read(read, descends).await {
                Err(error) if Some(read.directory) != first && self.has_left(&error) => {
                    Ok(Page { entries: Vec::new(), has_more: false })
                }
                page => page,
            });
            let pages = try_join_all(pages).await?;
            reads.iter().zip(pages).for_each(|(read, page)| lister.take(read.directory, page));
        }
    }

    /// A snapshot may have entries that were moved out of the caller's area before it became one. Such a file
    /// is left out, and a directory is empty.
    fn has_left(&self, error: &S3Error) -> bool {
        !self.at.is_unset() && *error.code() == S3ErrorCode::AccessDenied
    }

    /// Only a list that `descends` needs the attributes of directories.
    async fn read(&self, read: &Read, descends: bool) -> S3Result<Page<Metadata>> {
        let directory = self.caller.client.names_in(InodeId(read.directory), "a directory").s3()?.at(self.at);
        let prefix = read.prefix.clone();
        let after = read.after.clone();
        let listing = directory.list(ListOptions {
            prefix,
            after,
            attributes: true,
            page: read.limit as u32,
            ..Default::default()
        });
        let mut listing = if descends { listing } else { listing.without_asking_others() };
        let earlier = try_join_all(read.earlier.iter().map(|name| async {
            let found = if_found(directory.lookup(&name[..]).await)?;
            S3Result::<_>::Ok(found.map(|found| (name.clone(), node(found.inode, Some(found.metadata)))))
        }));
        let (earlier, listed) = tokio::join!(earlier, listing.next_page());
        let listed = if_found(listed)?.flatten();
        let has_more = listed.is_some() && !listing.has_ended();
        if !has_more {
            listing.check_whole().s3()?;
        }
        let mut listed = listed.unwrap_or_default();
        let then = &self.caller.client.at(self.at);
        let far = listed.iter_mut().filter(|entry| entry.metadata.is_none() && entry.target.is_file());
        let stats = Vec::from_iter(far.map(|entry| async move {
            match if_found(then.stat_inode(entry.target).await) {
                Err(error) if self.has_left(&error) => Ok(()),
                found => found.map(|found| entry.metadata = found),
            }
        }));
        stream::iter(stats).buffer_unordered(STATS_IN_FLIGHT).try_collect::<()>().await?;
        let listed =
            listed.into_iter().map(|Entry { name, target, metadata, .. }| (name, node(target, metadata)));
        Ok(Page { entries: earlier?.into_iter().flatten().chain(listed).collect(), has_more })
    }
}
