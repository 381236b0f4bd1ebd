//! Reads the pages of an object listing, with symbolic links replaced by their targets.
//!
//! Links let a listing visit one directory under several prefixes. The core's lister therefore gets a number
//! for each visit, and not the directory's inode.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use eggs_client::{InodeId, Metadata, Time};
use eggs_s3_core::list::{Node, Page, Query, Read};
use eggs_s3_core::{key, links};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use s3s::{S3ErrorCode, S3Result, s3_error};
use tokio::time::Instant;

use super::links::ResolvedPath;
use super::list::{ListedName, STATS_IN_FLIGHT, node};
use super::modified::dated;
use super::{Bucket, prefixes};

/// Maximum number of directory pages that one request reads below links. A few directories that link to each
/// other have an enormous number of paths, and those may lead to no key at all.
const LINKED_READS_MAX: usize = 10_000;

/// A path to a directory.
#[derive(Debug)]
struct VisitPath {
    /// The path from the top of the bucket, without links.
    names: Vec<Bytes>,
    /// The directories that contain the links that were followed.
    holders: Vec<Vec<Bytes>>,
}

/// A directory under one of its prefixes.
#[derive(Debug, Clone)]
struct Visit {
    inode: InodeId,
    /// The time since which the prefix has led to the directory.
    named_at: Time,
    /// The path, up to `name`. The subdirectories on one page share this part.
    start: Arc<VisitPath>,
    name: Option<Bytes>,
}

pub(super) struct LinkFollowingReader<'a> {
    bucket: &'a Bucket,
    descends: bool,
    has_prefixes: bool,
    deadline: Instant,
    /// The directories that the listing has seen, by number. The top directory has the number 0.
    visits: Mutex<Vec<Visit>>,
    linked_reads: AtomicUsize,
}

impl Visit {
    fn of(ResolvedPath { names, reached, holders }: &ResolvedPath) -> Visit {
        let start = Arc::new(VisitPath { names: names.clone(), holders: holders.clone() });
        Visit { inode: reached.inode, named_at: reached.named_at, start, name: None }
    }

    fn path(&self) -> VisitPath {
        VisitPath {
            names: [&self.start.names[..], self.name.as_slice()].concat(),
            holders: self.start.holders.clone(),
        }
    }
}

impl<'a> LinkFollowingReader<'a> {
    /// Returns a reader, and the node at which the lister starts.
    pub fn new(
        bucket: &'a Bucket,
        query: &Query,
        top: ResolvedPath,
    ) -> (LinkFollowingReader<'a>, Node<Metadata>) {
        let reader = LinkFollowingReader {
            bucket,
            descends: query.delimiter != "/",
            has_prefixes: !query.delimiter.is_empty(),
            deadline: Instant::now() + prefixes::TIMEOUT,
            visits: Mutex::default(),
            linked_reads: AtomicUsize::new(0),
        };
        let visit = Visit::of(&top);
        let mut top = node(top.reached.inode, top.reached.metadata);
        reader.number(&mut top, visit);
        (reader, top)
    }

    /// Replaces the inode in a directory's node with the number of this visit.
    fn number(&self, node: &mut Node<Metadata>, visit: Visit) {
        if let Node::Directory(number, _) = node {
            let mut visits = self.visits.lock();
            *number = visits.len() as u64;
            visits.push(visit);
        }
    }

    pub async fn page(&self, read: &Read) -> S3Result<Page<Metadata>> {
        let visit = self.visits.lock()[read.directory as usize].clone();
        let here = Arc::new(visit.path());
        if !here.holders.is_empty() && self.linked_reads.fetch_add(1, Ordering::Relaxed) >= LINKED_READS_MAX {
            return Err(s3_error!(
                InvalidRequest,
                "symbolic links lead to too many directories below this prefix: list with a delimiter or a longer prefix"
            ));
        }
        let of_inode = Read { directory: visit.inode.0, ..read.clone() };
        let (listed, has_more) = match self.bucket.read_names(&of_inode, self.descends).await {
            Err(error) if read.directory != 0 && self.bucket.has_left(&error) => (Vec::new(), false),
            listed => listed?,
        };
        let entries =
            listed.into_iter().map(|listed| self.entry(&here, visit.named_at, listed)).collect::<Vec<_>>();
        let entries: Vec<_> = stream::iter(entries).buffered(STATS_IN_FLIGHT).try_collect().await?;
        let mut visits = BTreeMap::new();
        let mut page = Page { is_empty: entries.is_empty(), entries: Vec::new(), has_more };
        for (name, node, visit) in entries {
            visits.extend(visit.map(|visit| (page.entries.len(), visit)));
            page.entries.push((name, node));
        }
        if self.has_prefixes {
            page = self.bucket.without_empty_prefixes(page, self.deadline).await;
        }
        for (index, visit) in visits {
            self.number(&mut page.entries[index].1, visit);
        }
        Ok(page)
    }

    /// Returns the name and node of an entry, and its visit if it is or leads to a directory.
    async fn entry(
        &self,
        here: &Arc<VisitPath>,
        above: Time,
        listed: ListedName,
    ) -> S3Result<(Bytes, Node<Metadata>, Option<Visit>)> {
        let name = listed.name.clone();
        let named_at = listed.named_at(above);
        let inode = listed.inode;
        if !inode.is_symlink() || key::of_name(&name, false).is_none() {
            let visit = inode.is_directory().then(|| Visit {
                inode,
                named_at,
                start: Arc::clone(here),
                name: Some(name.clone()),
            });
            return Ok((name, listed.into_node(named_at), visit));
        }
        let target = match Box::pin(self.follow(here, inode)).await {
            Err(error)
                if matches!(error.code(), S3ErrorCode::AccessDenied | S3ErrorCode::KeyTooLongError) =>
            {
                None
            }
            target => target?,
        };
        let Some(mut target) = target else { return Ok((name, Node::Other, None)) };
        target.reached.named_at = target.reached.named_at.max(named_at);
        let visit = target.reached.inode.is_directory().then(|| Visit::of(&target));
        let metadata = target.reached.metadata.map(|found| dated(found, named_at));
        Ok((name, node(target.reached.inode, metadata), visit))
    }

    /// Returns the target of a link in the directory `here`, or `None` if the listing omits the link.
    async fn follow(&self, here: &VisitPath, link: InodeId) -> S3Result<Option<ResolvedPath>> {
        let Some(path) = self.bucket.link_target(link).await? else { return Ok(None) };
        let Some(mut target) = self.bucket.resolve(&here.names, &path).await? else { return Ok(None) };
        let count = here.holders.len() + 1 + target.holders.len();
        let holders = here.holders.iter().chain([&here.names]).cloned().collect::<Vec<_>>();
        let is_omitted = match (&target.reached.metadata, target.names.last()) {
            _ if count > links::LINKS_MAX => true,
            (Some(file), Some(name)) if file.is_file() => {
                self.bucket.is_placeholder(&target.reached.directory, name, file).await?
            }
            _ => {
                self.bucket.check_listable(&target.names).await?;
                links::leads_back(&target.names, &holders)
            }
        };
        target.holders.extend(holders);
        Ok((!is_omitted).then_some(target))
    }
}
