//! Makes a directory of the cluster like a bucket.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use eggs_client::{Directory, MoreAttributes, Refusal, Replace};
use eggs_cloud::{ErrorKind, Object};
use eggs_proto::{InodeId, Time, names};
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::merge::{self, End, Item, Pair};
use super::{Job, attributes};
use crate::error::unless_missing;
use crate::transfer::destination::make_or_find;
use crate::walk::{self, Entered, Visitor};
use crate::{About, ClusterPath, Error, Result, SyncChange, TreePath, own_attributes};

/// An object is read in parts of this size, so many at a time.
const PART_BYTES: u64 = 8 << 20;
const PARTS_IN_FLIGHT: usize = 8;
/// What a writer holds at most.
const WRITER_BYTES: u64 = 192 << 20;

struct Fetch {
    job: Arc<Job>,
    has_entries: AtomicBool,
    /// What is removed after everything was copied. A directory comes after what is in it.
    removals: Mutex<Vec<Removal>>,
    /// Until the removals are done, a file may have the name of a directory of the bucket, or the reverse.
    may_wait: bool,
    is_waiting: AtomicBool,
}

struct Removal {
    directory: Directory,
    name: Bytes,
    target: InodeId,
    key: String,
}

struct Node {
    /// `None`: a dry run has not made it.
    directory: Option<Directory>,
    /// The directory above, until this one is found or made in it.
    above: Option<(Directory, Bytes)>,
    exists: bool,
    is_in_bucket: bool,
    /// It is empty, or ends with a `/`.
    key: String,
    path: TreePath,
    below: TreePath,
}

pub(super) async fn run(job: &Arc<Job>, destination: &ClusterPath) -> Result {
    let (client, address) = (job.run.client(), job.bucket.address());
    if !job.options.at.is_unset() {
        return Err(Error::invalid("an earlier time can only be read from a source in the cluster"));
    }
    let first = job.bucket.list("", None).await.map_err(|error| Error::of_bucket(address, &error))?;
    // Mostly the prefix was mistyped.
    if first.objects.is_empty() && first.directories.is_empty() && first.next.is_none() {
        return Err(Error::refused(address, "there are no objects below it"));
    }
    let is_into = destination.means_directory() && !destination.is_root();
    let path = if is_into { destination.join(address.name().as_bytes()) } else { destination.clone() };
    let mut directory = unless_missing(client.directory(&path).await).about(&path)?;
    if directory.is_none() && !job.options.dry_run {
        client.mkdir_all_with(&path, Some(own_attributes(0o755))).await.about(&path)?;
        directory = Some(client.directory(&path).await.about(&path)?);
    }
    job.summary.lock().has_started = true;
    for may_wait in [job.options.delete, false] {
        let (has_entries, is_waiting) = Default::default();
        let fetch = Arc::new(Fetch {
            job: job.clone(),
            has_entries,
            removals: Mutex::default(),
            may_wait,
            is_waiting,
        });
        let (path, below) = (TreePath::from(&path), TreePath::from(&ClusterPath::root()));
        let root = Node {
            directory: directory.clone(),
            above: None,
            exists: true,
            is_in_bucket: true,
            key: String::new(),
            path,
            below,
        };
        let copied = walk::visit(fetch.clone(), vec![root], &job.run).await;
        let removals = std::mem::take(&mut *fetch.removals.lock());
        job.may_remove(copied, !removals.is_empty(), fetch.has_entries.load(Relaxed))?;
        let (directories, files): (Vec<_>, Vec<_>) =
            removals.into_iter().partition(|removal| removal.target.is_directory());
        job.run.each(files, |removal| fetch.remove_file(removal)).await?;
        for Removal { directory, name, key, .. } in directories.into_iter().filter(|_| !job.options.dry_run) {
            // What is excluded stays, and so does its directory.
            let removed = directory.rmdir(name).await.map(drop).or_else(|error| {
                if error.refusal() == Some(Refusal::NotEmpty) { Ok(()) } else { Err(error) }
            });
            job.run.is_refused(removed.about(key))?;
        }
        if !fetch.is_waiting.load(Relaxed) {
            break;
        }
        job.summary.lock().same_files = 0;
    }
    Ok(())
}

impl Visitor for Fetch {
    type Node = Node;

    async fn enter(&self, node: &mut Node, entered: &mut Entered<Node>) -> Result {
        let job = &*self.job;
        if let Some((above, name)) = node.above.as_ref().filter(|_| node.exists || !job.options.dry_run) {
            let found = match node.exists {
                true => above.directory(name).await,
                false => make_or_find(above, name, own_attributes(0o755), MoreAttributes::default()).await,
            };
            let Some(directory) = self.unless_in_the_way(found.about(&node.path))? else { return Ok(()) };
            node.directory = Some(directory);
        }
        let node = &*node;
        let mut objects = End::in_bucket(node.is_in_bucket.then_some(&node.key));
        let inode = node.directory.as_ref().filter(|_| node.exists).map(Directory::inode);
        let mut files = End::in_cluster(&job.run.client().at(Time::ZERO), inode, &node.path);
        while let pairs = merge::next_pairs(job, &mut objects, &mut files).await?
            && !pairs.is_empty()
        {
            entered.broken |= job.progress.copying(job.run.each(pairs, |pair| self.file(node, pair))).await?;
        }
        for (name, in_bucket, inode) in merge::directories(objects, files) {
            let (is_in_bucket, key) =
                (in_bucket.is_some(), format!("{}{}/", node.key, String::from_utf8_lossy(&name)));
            self.has_entries.fetch_or(is_in_bucket, Relaxed);
            if !is_in_bucket && !job.options.delete || job.options.leaves_out(&node.below, &name, true) {
                continue;
            }
            if is_in_bucket && job.run.is_refused(self.check(&name, &key))? {
                entered.broken = true;
                continue;
            }
            let (path, below) = (node.path.join(&name), node.below.join(&name));
            let above = node.directory.clone().map(|directory| (directory, name));
            entered.children.push(Node {
                directory: None,
                above,
                exists: inode.is_some(),
                is_in_bucket,
                key,
                path,
                below,
            });
        }
        Ok(())
    }

    async fn leave(&self, node: &Node, _: bool) -> Result {
        if let (false, Some((directory, name)), Some(target)) =
            (node.is_in_bucket, node.above.clone(), &node.directory)
        {
            self.removals.lock().push(Removal {
                directory,
                name,
                target: target.inode(),
                key: node.key.clone(),
            });
        }
        Ok(())
    }
}

impl Fetch {
    fn check(&self, name: &[u8], key: &str) -> Result {
        let is_valid = names::validate(name).is_ok()
            && self.job.bucket.address().is_valid_path(key.strip_suffix('/').unwrap_or(key));
        if is_valid {
            Ok(())
        } else {
            Err(Error::refused(self.job.name(key), "it is left out: its key is not a valid path"))
        }
    }

    /// `None`: something of the other kind has the name, and will be removed first.
    fn unless_in_the_way<T>(&self, made: Result<T>) -> Result<Option<T>> {
        match made {
            Err(error)
                if self.may_wait
                    && matches!(
                        error.refusal(),
                        Some(Refusal::Exists | Refusal::IsDirectory | Refusal::NotDirectory)
                    ) =>
            {
                self.is_waiting.store(true, Relaxed);
                Ok(None)
            }
            made => made.map(Some),
        }
    }

    async fn file(&self, node: &Node, (name, object, file): Pair) -> Result {
        let (job, key) = (&self.job, format!("{}{}", node.key, String::from_utf8_lossy(&name)));
        self.has_entries.fetch_or(object.is_some(), Relaxed);
        if job.options.leaves_out(&node.below, &name, false) {
            return Ok(());
        }
        let Some(Item::Object(listed)) = object else {
            if let (true, Some(Item::File(target, _)), Some(directory)) =
                (job.options.delete, file, node.directory.clone())
            {
                self.removals.lock().push(Removal { directory, name, target, key });
            }
            return Ok(());
        };
        self.check(&name, &key)?;
        job.progress.comparing(|| key.clone());
        if let Some(Item::File(_, file)) = &file
            && attributes::are_same(job, &key, file, &listed).await?
        {
            job.summary.lock().same_files += 1;
            return Ok(());
        }
        job.progress.expect_bytes(listed.size);
        let is_planned =
            job.is_planned(if file.is_some() { SyncChange::Update } else { SyncChange::Add }, &key)?;
        let size = match &node.directory {
            Some(directory) if !is_planned => self
                .unless_in_the_way(
                    self.download(&key, listed.size, directory, &name, &node.path.join(&name)).await,
                )?
                .flatten(),
            _ => Some(listed.size),
        };
        size.into_iter().for_each(|size| job.copied(size));
        Ok(())
    }

    /// Returns the size. `None`: the listing was out of date, and the object is gone.
    async fn download(
        &self,
        key: &str,
        listed_size: u64,
        directory: &Directory,
        name: &[u8],
        path: &TreePath,
    ) -> Result<Option<u64>> {
        let (job, failed) = (&self.job, |error| self.job.failure(key, &error));
        let _room = job.room(listed_size.min(WRITER_BYTES)).await;
        let first = match listed_size {
            0 => job.bucket.head(key).await.map(|found| found.map(|object| (object, Vec::new()))),
            _ => job.bucket.read(key, 0, PART_BYTES).await.map(Some),
        };
        let Some((object, first)) =
            first.or_else(
                |error| if error.kind() == ErrorKind::NotFound { Ok(None) } else { Err(failed(error)) },
            )?
        else {
            return Ok(None);
        };
        let (given, begun) =
            (attributes::of_object(&object), first.iter().map(|piece| piece.len() as u64).sum::<u64>());
        let entry =
            directory.make(name).replace(Replace::File).attributes(Some(given)).size_hint(object.size);
        let entry = entry.xattr(attributes::NOTE, attributes::note(&object.etag, &given));
        job.progress.bytes(begun);
        if begun == object.size {
            let bytes = first.concat();
            self.check_crc(key, &object, crc32fast::hash(&bytes))?;
            return entry.file(bytes).await.about(path).map(|published| Some(published.size));
        }
        let read = |offset| {
            let (bucket, key) = (job.bucket.clone(), key.to_owned());
            AbortOnDropHandle::new(tokio::spawn(async move { bucket.read(&key, offset, PART_BYTES).await }))
        };
        let mut parts = stream::iter((begun..object.size).step_by(PART_BYTES as usize))
            .map(read)
            .buffered(PARTS_IN_FLIGHT);
        let (mut writer, mut crc, mut pieces) =
            (entry.writer().await.about(path)?, crc32fast::Hasher::new(), first);
        loop {
            for piece in pieces {
                crc.update(&piece);
                writer.write(&piece).await.about(path)?;
            }
            job.run.goes_on()?;
            let Some(part) = parts.next().await else { break };
            let (of_part, more) = part.map_err(Error::of_task)?.map_err(failed)?;
            if (&of_part.etag, of_part.size) != (&object.etag, object.size) {
                return Err(Error::refused(job.name(key), "the object has changed"));
            }
            job.progress.bytes(more.iter().map(|piece| piece.len() as u64).sum());
            pieces = more;
        }
        self.check_crc(key, &object, crc.finalize())?;
        writer.finish().await.about(path).map(|published| Some(published.size))
    }

    fn check_crc(&self, key: &str, object: &Object, crc: u32) -> Result {
        match object.metadata.get(attributes::CRC).is_none_or(|noted| *noted == attributes::crc_text(crc)) {
            true => Ok(()),
            false => {
                Err(Error::refused(self.job.name(key), "its bytes do not have the checksum in its metadata"))
            }
        }
    }

    /// A listing may lag, so this asks for the object itself.
    async fn remove_file(&self, Removal { directory, name, target, key }: Removal) -> Result {
        let job = &self.job;
        if job.bucket.address().is_valid_path(&key)
            && job.bucket.head(&key).await.map_err(|error| job.failure(&key, &error))?.is_some()
        {
            return Ok(());
        }
        if !job.is_planned(SyncChange::Remove, &key)? {
            unless_missing(directory.unlink_expected(name, target).await).about(&key)?;
        }
        job.summary.lock().removed += 1;
        Ok(())
    }
}
