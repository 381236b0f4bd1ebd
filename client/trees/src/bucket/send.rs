//! Makes a bucket like a directory of the cluster. What the bucket has is known from its listing, or from an earlier view of the directory.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use eggs_client::{Census, Metadata, View};
use eggs_cloud::Upload;
use eggs_proto::InodeId;
use parking_lot::Mutex;

use super::merge::{self, End, Item, Pair};
use super::{Job, attributes};
use crate::walk::{self, Entered, Visitor};
use crate::{About, ClusterPath, Error, Event, Result, SyncChange, TreePath};

/// The name of an export's id in the metadata of its objects.
const EXPORT: &str = "export";

struct Sender {
    job: Arc<Job>,
    view: View,
    /// With what has changed since.
    earlier: Option<(View, Census)>,
    export: Option<String>,
    has_entries: AtomicBool,
    /// Keys that a sync removes after everything was copied.
    removals: Mutex<Vec<String>>,
}

struct Node {
    now: Option<InodeId>,
    /// As [`End::directories`] has it of the destination.
    known: Option<InodeId>,
    /// It is empty, or ends with a `/`.
    key: String,
    /// In the cluster, and below the source.
    path: TreePath,
    below: TreePath,
}

pub(super) async fn run(
    job: &Arc<Job>,
    (view, directory, path): (View, InodeId, TreePath),
    earlier: Option<View>,
    export: Option<u64>,
) -> Result {
    if earlier.is_none() {
        // Wrong keys and a missing bucket are refused before anything is counted.
        job.bucket.list("", None).await.map_err(|error| Error::of_bucket(job.bucket.address(), &error))?;
    }
    job.summary.lock().has_started = true;
    let earlier = match earlier {
        Some(earlier) => Some((earlier, view.client().census_after(view.time()).await.about(&path)?)),
        None => None,
    };
    let export = export.map(|id| id.to_string());
    let send = Arc::new(Sender {
        job: job.clone(),
        view,
        earlier,
        export,
        has_entries: AtomicBool::new(false),
        removals: Mutex::default(),
    });
    let root = Node {
        now: Some(directory),
        known: Some(directory),
        key: String::new(),
        path,
        below: TreePath::from(&ClusterPath::root()),
    };
    let copied = walk::visit(send.clone(), vec![root], &job.run).await;
    let removals = std::mem::take(&mut *send.removals.lock());
    job.may_remove(copied, !removals.is_empty(), send.has_entries.load(Relaxed))?;
    job.run.each(removals, |key| send.remove(key)).await.map(drop)
}

impl Visitor for Sender {
    type Node = Node;

    async fn enter(&self, node: &mut Node, entered: &mut Entered<Node>) -> Result {
        let (job, node) = (&*self.job, &*node);
        let changes = match (&self.earlier, node.now.filter(|_| node.now == node.known)) {
            (Some((earlier, census)), Some(same)) => {
                census.changes(same, earlier.time()).await.about(&node.path)?
            }
            _ => None,
        };
        let is_listed = changes.as_ref().is_none_or(|changes| changes.is_changed);
        let mut now = End::in_cluster(&self.view, node.now.filter(|_| is_listed), &node.path);
        let mut known = match &self.earlier {
            Some((earlier, _)) => End::in_cluster(earlier, node.known.filter(|_| is_listed), &node.path),
            None => End::in_bucket(node.known.map(|_| &node.key[..])),
        };
        let mut unchanged = HashSet::new();
        for child in changes.into_iter().flat_map(|changes| changes.directories) {
            if !child.has_changes {
                unchanged.insert(child.inode);
            } else if !is_listed && !child.is_deleted {
                now.directories.insert(child.name.clone(), child.inode);
                known.directories.insert(child.name, child.inode);
            }
        }
        while let pairs = merge::next_pairs(job, &mut now, &mut known).await?
            && !pairs.is_empty()
        {
            let may_remove = !now.is_broken;
            entered.broken |=
                job.progress.copying(job.run.each(pairs, |pair| self.file(node, pair, may_remove))).await?;
        }
        let may_remove = job.options.delete && !now.is_broken;
        entered.broken |= now.is_broken || known.is_broken;
        for (name, now, known) in merge::directories(now, known) {
            if (now.is_some() || may_remove)
                && !(now == known && now.is_some_and(|same| unchanged.contains(&same)))
                && !job.options.leaves_out(&node.below, &name, true)
                && let Some(key) = self.key(node, &name, now.is_some())?
            {
                self.has_entries.fetch_or(now.is_some(), Relaxed);
                entered.children.push(Node {
                    now,
                    known,
                    key: key + "/",
                    path: node.path.join(&name),
                    below: node.below.join(&name),
                });
            }
        }
        Ok(())
    }
}

fn is_regular(file: &Metadata) -> bool {
    file.is_file() && file.special_file().is_none()
}

impl Sender {
    /// `None`: no object can have this name. That is reported if the source has it.
    fn key(&self, node: &Node, name: &Bytes, is_in_source: bool) -> Result<Option<String>> {
        let key = std::str::from_utf8(name).ok().map(|name| format!("{}{name}", node.key));
        let key = key.filter(|key| self.job.bucket.address().is_valid_path(key));
        if key.is_none() && is_in_source {
            self.skip(node, name, "it is left out: its path is too long for a key, or is not plain text")?;
        }
        Ok(key)
    }

    fn skip(&self, node: &Node, name: &[u8], why: &str) -> Result {
        self.job.run.report(Event::Skipped(&Error::refused(node.path.join(name), why)))
    }

    async fn file(&self, node: &Node, (name, now, known): Pair, may_remove: bool) -> Result {
        let job = &self.job;
        self.has_entries.fetch_or(now.is_some(), Relaxed);
        if job.options.leaves_out(&node.below, &name, false) {
            return Ok(());
        }
        let Some(key) = self.key(node, &name, now.is_some())? else { return Ok(()) };
        job.progress.comparing(|| key.clone());
        let known = known.filter(|known| !matches!(known, Item::File(_, file) if !is_regular(file)));
        let (target, file) = match now {
            Some(Item::File(target, file)) if is_regular(&file) => (target, file),
            other => {
                if other.is_some() && self.export.is_none() {
                    self.skip(node, &name, "it is left out: a bucket has no links and special files")?;
                }
                return if known.is_some() && may_remove && job.options.delete {
                    self.lacks(key).await
                } else {
                    Ok(())
                };
            }
        };
        let of_file = |file| attributes::of_file(file, job.bucket.address().provider());
        let is_same = match &known {
            Some(Item::File(_, earlier)) => earlier.inode == file.inode && of_file(earlier) == of_file(&file),
            Some(Item::Object(listed)) => attributes::are_same(job, &key, &file, listed).await?,
            None => false,
        };
        if is_same {
            job.summary.lock().same_files += 1;
            return Ok(());
        }
        job.progress.expect_bytes(file.size);
        if !job.is_planned(if known.is_some() { SyncChange::Update } else { SyncChange::Add }, &key)? {
            self.upload(target, &key, &node.path.join(&name)).await?;
        }
        job.copied(file.size);
        Ok(())
    }

    async fn upload(&self, target: InodeId, key: &str, path: &TreePath) -> Result {
        let (job, failed) = (&self.job, |error| self.job.failure(key, &error));
        let reader = self.view.open_inode(target).await.about(path)?;
        let _room = job.room(2 * Upload::memory(reader.size())).await;
        let mut metadata = attributes::of_file(reader.metadata(), job.bucket.address().provider());
        metadata.extend(self.export.clone().map(|id| (EXPORT.to_owned(), id)));
        let (mut upload, mut stream) =
            (job.bucket.upload(key, reader.size(), metadata).map_err(failed)?, reader.stream(0));
        loop {
            job.run.goes_on()?;
            match stream.next().await {
                Ok(Some(bytes)) => {
                    job.progress.bytes(bytes.len() as u64);
                    upload.write(bytes).await.map_err(failed)?;
                }
                Ok(None) => return upload.finish().await.map_err(failed),
                Err(error) => {
                    return Err(Error::of_contents(job.run.client(), reader.inode(), path, error).await);
                }
            }
        }
    }

    /// The source lacks an object. An export reads a snapshot, so it need not wait for the end.
    async fn lacks(&self, key: String) -> Result {
        let Some(id) = &self.export else {
            self.removals.lock().push(key);
            return Ok(());
        };
        if self.earlier.is_none() {
            let found = self.job.bucket.head(&key).await.map_err(|error| self.job.failure(&key, &error))?;
            if found.is_none_or(|found| found.metadata.get(EXPORT) != Some(id)) {
                return Ok(());
            }
        }
        self.remove(key).await
    }

    async fn remove(&self, key: String) -> Result {
        self.job.run.goes_on()?;
        if !self.job.is_planned(SyncChange::Remove, &key)? {
            let _room = self.job.room(0).await;
            self.job.bucket.delete(&key).await.map_err(|error| self.job.failure(&key, &error))?;
        }
        self.job.summary.lock().removed += 1;
        Ok(())
    }
}
