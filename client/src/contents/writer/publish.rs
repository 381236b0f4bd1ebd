//! Special ways to publish a file: conditional publication, after which a writer can continue if the
//! condition fails; placeholders, which reserve a name until publication; and publication under a name that
//! is deleted immediately.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use eggs_client_core::crc::Crc;
use eggs_client_core::encode::is_zero;
use eggs_client_core::layout::Storage;
use eggs_client_core::quota::Amount;
use eggs_client_core::waiting::{self, is_declined};
use eggs_proto::pb::{write_op, write_result};
use eggs_proto::{InodeId, Time, credit, pb, totals};
use futures_util::future::BoxFuture;

use super::{FileWriter, published};
use crate::contents::eden::parked::Parked;
use crate::contents::eden::reserved::RESERVED_FILE_BYTES_MAX;
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::names::by_path::{check_name, done, is_changed};
use crate::types::{CreateOptions, Death, MoreAttributes, Published, Replace};
use crate::{Client, Directory};
use eggs_client_core::holds::Urgency;

/// How long to wait for a fresh cluster map.
const MAP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of a file that waits in the queue of a write delegation (hold). The queue writes each block
/// with one request, and a block of a mirrored file is as long as the file.
const QUEUED_FILE_BYTES_MAX: usize = crate::contents::blocks_many::REQUEST_BYTES_MAX;

impl Client {
    /// Returns whether [`FileWriter::publish`] is available. That requires all hosts to run this version and
    /// the cluster to have switched to it, which takes a few seconds in a new cluster.
    #[doc(hidden)]
    pub async fn publishes_on_condition(&self) -> bool {
        let map = self.shared.map();
        if !map.has_level_past {
            self.shared.renew_within(map.fetched, MAP_TIMEOUT).await;
        }
        self.shared.cached_map().has_level_past
    }
}

impl FileWriter {
    /// Like [`FileWriter::finish`], but only if the name refers to `expected`, which the file then replaces.
    ///
    /// # Errors
    /// `Changed`: the name refers to another inode, or does not exist. `Other`: a host runs an earlier
    /// version, which would replace any file there. After `Unreachable` the file may have been published; the
    /// next call finds out. After any error the writer still has all contents, and you can call this again
    /// unless [`FileWriter::has_failed`].
    pub fn publish(&mut self, expected: InodeId) -> BoxFuture<'_, Result<Published>> {
        Box::pin(async move {
            let published = self.publish_over(expected).await;
            // If the name is a hard link to `expected`, a new file may replace that link. A new version of
            // the linked file must not.
            let is_version = self.eden.more.with_name.as_ref().is_some_and(|more| more.identity != 0);
            if is_changed(&published)
                && !is_version
                && let Some(link) = self.directory.link_of(&self.name, expected).await?
            {
                return self.publish_over(link).await;
            }
            published
        })
    }

    /// Like [`FileWriter::publish`] if `expected` is not null. Otherwise like [`FileWriter::finish`], except
    /// that the writer remains available for another attempt.
    #[doc(hidden)]
    pub fn publish_as(&mut self, replace: Replace, expected: InodeId) -> BoxFuture<'_, Result<Published>> {
        if expected.is_null() { Box::pin(self.link(replace, expected)) } else { self.publish(expected) }
    }

    /// Adds extended attributes that depend on the contents. The file gets them when it is published,
    /// provided that no host runs 0.2.0 or earlier.
    #[doc(hidden)]
    pub fn add_xattrs(&mut self, xattrs: Vec<(Bytes, Bytes)>) {
        self.eden
            .late_xattrs
            .extend(xattrs.into_iter().map(|(name, value)| pb::ExtendedAttribute { name, value }));
    }

    /// Lets the file be started even if its directory has been removed, since [`FileWriter::move_to`] can
    /// give the file another directory.
    #[doc(hidden)]
    pub fn may_move(&mut self) {
        self.eden.may_move = true;
    }

    /// Chooses another name, in a directory with the same policies. Returns false if the file cannot move,
    /// because it is bound to the shard on which it was begun.
    #[doc(hidden)]
    pub fn move_to(&mut self, directory: &Directory, name: &[u8]) -> Result<bool> {
        let is_bound = self.eden.has_begun() || self.composer.is_planned();
        if is_bound && directory.inode.shard() != self.directory.inode.shard() {
            return Ok(false);
        }
        let (name, what) = directory.checked(name)?;
        self.claim = directory.claim_except(&self.counted).for_name(directory.inode, &name);
        (self.directory, self.eden.directory) = (directory.clone(), directory.inode);
        (self.name, self.what) = (name, what.into());
        Ok(true)
    }

    fn publish_over(&mut self, expected: InodeId) -> BoxFuture<'_, Result<Published>> {
        Box::pin(async move {
            if !self.directory.client.shared.map().has_level_past {
                let reason = "a host of an earlier version would replace whatever has the name";
                return Err(ClientError::refused(Refusal::Other, reason, &self.what));
            }
            self.link(Replace::File, expected).await
        })
    }

    /// Declares whether the file begins with all bytes of the version that [`FileWriter::publish`] replaces.
    /// If so, mounts let readers of that version continue in the new one ([`crate::FileReader::grows_from`]).
    pub fn only_appends(&mut self, appends: bool) {
        self.eden.appends = appends;
    }

    /// Links the file under its name. `expected` is the inode that the name must refer to, or null for no
    /// condition.
    pub(super) async fn link(&mut self, replace: Replace, expected: InodeId) -> Result<Published> {
        self.check()?;
        self.admit(self.written()).await?;
        loop {
            self.send_pieces(&mut || ()).await?;
            let linked = if let Some(published) = self.find_attempt().await? {
                Ok(published)
            } else if !self.eden.has_begun() && self.buffer.len() <= self.inline_bytes_max() {
                self.put(replace, expected).await
            } else if let Some(queued) = self.queue(replace, expected).await? {
                Ok(queued)
            } else if let Some(put) = self.put_waiting(replace, expected).await.transpose() {
                put
            } else if let Some(linked) = self.link_reserved(replace, expected).await.transpose() {
                linked
            } else {
                self.send_all().await?;
                self.eden.link(&self.name, replace, expected.0).await
            };
            match linked {
                Err(error) => self.fall_back(error)?,
                Ok(published) => {
                    self.claim.shrink(Amount::default());
                    return Ok(published);
                }
            }
        }
    }

    /// Makes the file durable under a name that is deleted in the same instant. No reader sees the file under
    /// that name, but it can be read by its inode, undeleted and purged. Once no host runs 0.2.0 or earlier,
    /// purging it leaves the directory's history intact.
    ///
    /// # Errors
    /// `Exists`: the name is taken. You can call this again unless [`FileWriter::has_failed`].
    #[doc(hidden)]
    pub fn bury(&mut self, name: Bytes) -> BoxFuture<'_, Result<Death>> {
        Box::pin(async move {
            self.check()?;
            check_name(&name, &self.what)?;
            loop {
                self.send_pieces(&mut || ()).await?;
                self.send_all().await?;
                match self.eden.bury(&name).await {
                    Err(error) => self.fall_back(error)?,
                    buried => return buried,
                }
            }
        })
    }

    /// Starts the file on the cluster now. From then on it can be written and
    /// [finished without a name](FileWriter::park) even if its directory is removed.
    #[doc(hidden)]
    pub fn outlive_directory(&mut self) -> BoxFuture<'_, Result<()>> {
        self.may_move();
        Box::pin(self.eden.begin_if_empty())
    }

    /// Makes the file durable without a name, so that no purge finds it. The file must not be empty. Returns
    /// `None` if a host runs 0.3.0 or earlier.
    ///
    /// # Errors
    /// You can call this again unless [`FileWriter::has_failed`].
    #[doc(hidden)]
    pub fn park(&mut self) -> BoxFuture<'_, Result<Option<Parked>>> {
        Box::pin(async move {
            self.check()?;
            if !self.directory.client.shared.map().has_level_0_4_0 {
                return Ok(None);
            }
            loop {
                self.send_pieces(&mut || ()).await?;
                self.send_all().await?;
                match self.eden.park().await {
                    Err(error) => self.fall_back(error)?,
                    parked => return parked.map(Some),
                }
            }
        })
    }

    /// Whether something that was written is lost, so that the file cannot be finished.
    pub fn has_failed(&self) -> bool {
        self.failed
    }

    /// Builds a single operation that stores the whole file.
    fn as_one(&self, replace: Replace, expected: InodeId) -> (Crc, pb::PutSmall) {
        let (sum, pieces) = self.eden.last_pieces.clone().unzip();
        let file =
            self.directory.put_small(self.name.clone(), Bytes::copy_from_slice(&self.buffer), &self.options);
        let mut more = self.eden.more.with_name.clone();
        let replace = replace.to_wire();
        if !self.eden.late_xattrs.is_empty() {
            more.get_or_insert_default().xattrs.extend_from_slice(&self.eden.late_xattrs);
        }
        let appends = self.eden.appends && !expected.is_null();
        let expected = expected.0;
        let file = pb::PutSmall { is_of_upload: self.eden.is_of_upload, ..file };
        let new_version = self.eden.new_version;
        let op = pb::PutSmall { more, replace, expected, pieces, appends, new_version, ..file };
        (sum.unwrap_or_else(|| Crc::of(&self.buffer)), op)
    }

    /// Adds a small file to the queue of a directory with a write delegation (hold). The queue writes the
    /// blocks of many files together.
    async fn queue(&self, replace: Replace, expected: InodeId) -> Result<Option<Published>> {
        let shared = &self.directory.client.shared;
        let eden = &self.eden;
        let is_short = !eden.has_begun() && self.buffer.len() <= QUEUED_FILE_BYTES_MAX;
        if !is_short
            || eden.fence.is_some()
            || eden.new_version.is_some()
            || eden.more.afterwards.is_some()
            || !shared.defers_in(self.directory.inode)
        {
            return Ok(None);
        }
        // Do not queue a file whose policies have less parity than its quotas require. The shard may refuse
        // such a file, and a program must get that error instead of an early acknowledgement.
        let policies = self.directory.policies();
        if credit::least_parity(policies)
            .is_some_and(|parity| parity < credit::parity_min(totals::quotas(policies)))
        {
            return Ok(None);
        }
        let (sum, op) = self.as_one(replace, expected);
        let op = write_op::Op::PutSmall(op);
        let urgency = Urgency::WithBlocks(policies.clone());
        let queued = shared.queue(self.directory.inode.shard(), &op, urgency, shared.deadline());
        queued.await?.map(|result| published(result, sum, &self.what)).transpose()
    }

    /// Publishes a short file with one write to its shard. Returns `None` if no blocks are reserved for it.
    fn link_reserved(
        &mut self,
        replace: Replace,
        expected: InodeId,
    ) -> BoxFuture<'_, Result<Option<Published>>> {
        Box::pin(async move {
            if self.buffer.len() > RESERVED_FILE_BYTES_MAX || is_zero(&self.buffer) {
                return Ok(None);
            }
            let storage = self.directory.rules.never_inline(self.buffer.len() as u32);
            let storage = storage.map_err(ClientError::protocol)?;
            let Storage::Blocks { layout, .. } = storage else { return Ok(None) };
            let Some(places) = self.eden.places(storage)? else { return Ok(None) };
            let mut copy = BytesMut::with_capacity(layout.capacity());
            copy.extend_from_slice(&self.buffer);
            let span = self.prepare(copy).await?;
            self.eden.link_in(places, span, (&self.name, replace, expected.0)).await
        })
    }

    /// Returns the file if an earlier attempt with reserved blocks has published it.
    async fn find_attempt(&mut self) -> Result<Option<Published>> {
        let found = self.eden.end_attempt().await?;
        if found.as_ref().is_some_and(|published| published.size != self.written()) {
            self.failed = true;
            return Err(ClientError::Invalid(format!(
                "{}: it was published before all its contents were written",
                self.what
            )));
        }
        Ok(found)
    }

    async fn send_all(&mut self) -> Result<()> {
        if !self.buffer.is_empty() {
            self.flush().await?;
        }
        self.failed = true;
        self.eden.settle_last().await?;
        self.failed = false;
        Ok(())
    }

    /// Makes a small file with one request.
    async fn put(&mut self, replace: Replace, expected: InodeId) -> Result<Published> {
        let (sum, op) = self.as_one(replace, expected);
        let may_be_put = self.may_be_put;
        let result = self.send_put(op).await?;
        self.finish_put(result, sum, expected, may_be_put).await
    }

    /// Publishes a small file with one request, and leaves it to the janitor to move the contents to blocks.
    /// Returns `None` if the writer must store the blocks itself.
    fn put_waiting(
        &mut self,
        replace: Replace,
        expected: InodeId,
    ) -> BoxFuture<'_, Result<Option<Published>>> {
        Box::pin(async move {
            let Some(layout) = self.planned_layout() else { return Ok(None) };
            let (sum, op) = self.as_one(replace, expected);
            let may_be_put = self.may_be_put;
            let result = self.send_put(pb::PutSmall { moves_to: Some(layout), ..op }).await?;
            if !matches!(&result.result, Some(write_result::Result::Error(error)) if is_declined(error)) {
                let published = self.finish_put(result, sum, expected, may_be_put).await?;
                self.directory.client.shared.counters.waiting_bytes_written.add(sum.length);
                return Ok(Some(published));
            }
            let shared = &self.directory.client.shared;
            *shared.waiting_paused_until.lock() = shared.elapsed() + waiting::PAUSE;
            let found = if may_be_put { self.find_put(sum.length, sum.value, expected).await? } else { None };
            self.may_be_put = false;
            Ok(found)
        })
    }

    /// Returns the layout to which the janitor should move the contents, if they may wait in the metadata.
    fn planned_layout(&self) -> Option<pb::PlannedLayout> {
        if !self.may_wait || self.eden.has_begun() || self.composer.is_planned() {
            return None;
        }
        let shared = &self.directory.client.shared;
        let map = shared.map();
        // Only a write of blocks can spill to a bucket.
        let may_spill = self.directory.spills() && map.has_bucket;
        // After a request without a reply, only the same kind of request finds out what happened.
        let is_paused = shared.elapsed() < *shared.waiting_paused_until.lock() && !self.may_be_put;
        if !map.has_level_0_6_0 || may_spill || is_paused {
            return None;
        }
        waiting::plan(&self.directory.rules, &self.buffer)
    }

    async fn send_put(&mut self, op: pb::PutSmall) -> Result<pb::WriteResult> {
        self.may_be_put = true;
        let op = write_op::Op::PutSmall(op);
        self.directory.client.shared.write_fenced(self.directory.inode, op, self.eden.fence.as_ref()).await
    }

    /// Handles the result of a request that creates the file. `may_be_put` says whether an earlier such
    /// request got no reply.
    async fn finish_put(
        &mut self,
        result: pb::WriteResult,
        sum: Crc,
        expected: InodeId,
        may_be_put: bool,
    ) -> Result<Published> {
        let published = match published(result, sum, &self.what) {
            // The previous request may have been accepted, and its reply lost.
            Err(error) if may_be_put && error.refusal() == Some(Refusal::Changed) => {
                self.find_put(sum.length, sum.value, expected).await?.ok_or(error)
            }
            published => published,
        };
        self.may_be_put = false;
        let published = published?;
        let given = self
            .directory
            .client
            .set_deferred_attributes(published.inode, self.eden.more.afterwards.clone())
            .await;
        given.map(|()| published).map_err(|error| error.on(&self.what))
    }

    /// Returns the file that now has this writer's name, if an earlier request that got no reply created that
    /// file.
    async fn find_put(&self, size: u64, crc: u32, expected: InodeId) -> Result<Option<Published>> {
        let Some(found) = if_found(self.directory.lookup(&self.name).await)? else { return Ok(None) };
        let mtime = self.options.attributes.and_then(|attributes| attributes.mtime).map(Time);
        let is_match = (found.metadata.size, found.metadata.crc) == (size, Some(crc))
            && mtime.is_none_or(|mtime| mtime == found.metadata.mtime);
        let inode = found.inode;
        let created_at = found.created_at;
        let replaced = Some(expected);
        Ok(is_match.then_some(Published { inode, size, crc, created_at, replaced }))
    }
}

impl Directory {
    /// Creates an empty file that reserves a name until [`FileWriter::publish`] replaces it. In the current
    /// view it is an ordinary file. It never appears in history or snapshots, and when it is replaced or
    /// deleted nothing is left of it, not even its inode. If it is moved, it becomes an ordinary file.
    ///
    /// The file is an ordinary file from the start if it replaces one, or while a host runs 0.2.0 or earlier.
    #[doc(hidden)]
    pub async fn put_placeholder(
        &self,
        name: impl AsRef<[u8]>,
        options: &CreateOptions,
    ) -> Result<Published> {
        self.make_placeholder(name.as_ref(), options, MoreAttributes::default(), false).await
    }

    /// Like [`Directory::put_placeholder`], but in a directory with a write delegation (hold) this does not
    /// wait for the placeholder to be durable.
    #[doc(hidden)]
    pub async fn queue_placeholder(
        &self,
        name: impl AsRef<[u8]>,
        options: &CreateOptions,
    ) -> Result<Published> {
        self.make_placeholder(name.as_ref(), options, MoreAttributes::default(), true).await
    }

    pub(crate) async fn make_placeholder(
        &self,
        name: &[u8],
        options: &CreateOptions,
        more: MoreAttributes,
        is_deferred: bool,
    ) -> Result<Published> {
        let ((name, what), shared) = (self.checked(name)?, &self.client.shared);
        let _claim = self.admit(&name, 0).await?;
        let file = self.put_small(name, Bytes::new(), options);
        let more = self.client.more(more, false).with_name;
        let op = write_op::Op::PutSmall(pb::PutSmall { placeholder: true, more, ..file });
        let queued = if is_deferred {
            shared.queue(self.inode.shard(), &op, Urgency::Deferred, shared.deadline()).await?
        } else {
            None
        };
        let result = match queued {
            Some(result) => result,
            None => shared.write_one(self.inode, op).await?,
        };
        published(result, Crc::of(&[]), &what)
    }

    /// Like [`Directory::unlink_many`], but treats everything except published regular files as missing, once
    /// no host runs 0.3.0 or earlier.
    #[doc(hidden)]
    pub fn unlink_published(&self, names: Vec<Bytes>) -> BoxFuture<'_, Vec<Result<()>>> {
        Box::pin(async move {
            let unlink =
                pb::Unlink { directory: self.inode.0, spares_placeholder: true, ..Default::default() };
            let op = |name: &Bytes| write_op::Op::Unlink(pb::Unlink { name: name.clone(), ..unlink });
            let answer = |name: &Bytes, result| done(result, &self.what(name));
            self.client.shared.write_each(self.inode.shard(), &names, op, answer).await
        })
    }

    /// Like [`Directory::unlink`], but only if the name refers to `expected`.
    ///
    /// # Errors
    /// `Changed`: the name refers to something else.
    pub async fn unlink_expected(&self, name: impl AsRef<[u8]>, expected: InodeId) -> Result<()> {
        let (name, what) = self.checked(name.as_ref())?;
        let unlink =
            |expected| self.client.shared.write_one(self.inode, self.unlinking(name.clone(), expected));
        let unlinked = done(unlink(expected).await?, &what);
        if is_changed(&unlinked)
            && let Some(link) = self.link_of(&name, expected).await?
        {
            return done(unlink(link).await?, &what);
        }
        unlinked
    }
}
