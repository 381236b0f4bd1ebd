//! Lists a directory of the cluster or of a bucket, and pairs the names of two such listings.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use eggs_client::{Listing, Metadata, View};
use eggs_cloud::Listed;
use eggs_proto::InodeId;

use super::Job;
use crate::{Error, Result, TreePath, walk};

/// Names that are worked on together.
const PAIRS_MAX: usize = 1024;

/// Anything but a directory.
pub(super) enum Item {
    Object(Listed),
    /// The target of an entry, and what it leads to.
    File(InodeId, Box<Metadata>),
}

/// A name, and what the source and the destination have under it.
pub(super) type Pair = (Bytes, Option<Item>, Option<Item>);

enum Pages {
    Ended,
    /// The key of the directory, and the token of the next page.
    Bucket(String, Option<String>),
    Cluster(Box<Listing>, TreePath),
}

/// One end of a directory.
pub(super) struct End {
    pages: Pages,
    items: VecDeque<(Bytes, Item)>,
    last: Option<Bytes>,
    /// Those seen so far. In a bucket they have no inode.
    pub directories: BTreeMap<Bytes, InodeId>,
    /// Something could not be listed, and that was reported.
    pub is_broken: bool,
}

impl End {
    fn of(pages: Option<Pages>) -> End {
        End {
            pages: pages.unwrap_or(Pages::Ended),
            items: VecDeque::new(),
            last: None,
            directories: BTreeMap::new(),
            is_broken: false,
        }
    }

    /// Without a key, it is empty.
    pub fn in_bucket(key: Option<&str>) -> End {
        End::of(key.map(|key| Pages::Bucket(key.to_owned(), None)))
    }

    pub fn in_cluster(view: &View, directory: Option<InodeId>, path: &TreePath) -> End {
        End::of(directory.map(|inode| {
            Pages::Cluster(Box::new(view.list_inode(inode, walk::with_attributes())), path.clone())
        }))
    }

    async fn peek(&mut self, job: &Job) -> Result<Option<Bytes>> {
        while self.items.is_empty() && !matches!(self.pages, Pages::Ended) {
            self.next_page(job).await?;
        }
        Ok(self.items.front().map(|(name, _)| name.clone()))
    }

    async fn next_page(&mut self, job: &Job) -> Result {
        match &mut self.pages {
            Pages::Ended => {}
            Pages::Bucket(key, token) => {
                let page =
                    job.bucket.list(key, token.take()).await.map_err(|error| job.failure(key, &error))?;
                self.directories
                    .extend(page.directories.into_iter().map(|name| (name.into(), InodeId::NULL)));
                // An empty object with the key of its directory only marks that.
                for object in
                    page.objects.into_iter().filter(|object| !object.name.is_empty() || object.size > 0)
                {
                    let name = Bytes::from(object.name.clone());
                    if self.last.replace(name.clone()).is_some_and(|last| last >= name) {
                        return Err(Error::refused(job.name(key), "the server does not list names in order"));
                    }
                    self.items.push_back((name, Item::Object(object)));
                }
                *token = page.next;
                if token.is_none() {
                    self.pages = Pages::Ended;
                }
            }
            Pages::Cluster(listing, path) => {
                let Some(page) = job.run.next_page(listing, &*path, &mut self.is_broken).await? else {
                    self.pages = Pages::Ended;
                    return Ok(());
                };
                for entry in page {
                    match entry.metadata {
                        _ if entry.target.is_directory() => {
                            self.directories.insert(entry.name, entry.target);
                        }
                        Some(found) => {
                            self.items.push_back((entry.name, Item::File(entry.target, Box::new(found))));
                        }
                        // It was removed since it was listed, or purged from the past.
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

    fn take(&mut self, name: &Bytes) -> Option<Item> {
        self.items.pop_front_if(|(first, _)| first == name).map(|(_, item)| item)
    }
}

/// The next names of either end, in order; none at the end.
pub(super) async fn next_pairs(job: &Job, source: &mut End, destination: &mut End) -> Result<Vec<Pair>> {
    let mut pairs = Vec::new();
    while pairs.len() < PAIRS_MAX {
        let (one, other) = tokio::try_join!(source.peek(job), destination.peek(job))?;
        let Some(name) = one.into_iter().chain(other).min() else { break };
        pairs.push((name.clone(), source.take(&name), destination.take(&name)));
    }
    Ok(pairs)
}

/// The directories of either end, once all pairs were taken.
pub(super) fn directories(
    source: End,
    mut destination: End,
) -> Vec<(Bytes, Option<InodeId>, Option<InodeId>)> {
    let paired = |(name, inode)| (Bytes::clone(&name), Some(inode), destination.directories.remove(&name));
    let mut all = Vec::from_iter(source.directories.into_iter().map(paired));
    all.extend(destination.directories.into_iter().map(|(name, inode)| (name, None, Some(inode))));
    all
}
