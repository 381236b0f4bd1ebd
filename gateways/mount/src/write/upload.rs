//! Turns written data into versions. An upload runs alongside the task that owns the file, and reports its
//! outcome to that task.

mod unfinished;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use eggs_client::internal::Internal;
use eggs_client::upkeep::strongest;
use eggs_client::{
    AttributeChanges, ClientError, Directory, FileReader, FileWriter, Metadata, MoreAttributes,
    NewAttributes, Refusal, Replace,
};
use eggs_mount_core::Errno;
use eggs_mount_core::attributes::UNPUBLISHED;
use eggs_mount_core::file::draft::Part;
use eggs_mount_core::file::plan::{Contents, Plan, PlanStep, WINDOW_BYTES};
use eggs_mount_core::file::publish::{Publication, Version};
use eggs_mount_core::file::{Event, Newest};
use eggs_mount_core::request::NameInDir;
use eggs_proto::names::ANCHORED;
use eggs_proto::properties::{drop_notes, take_notes};
use eggs_proto::xattr_alias::outdate;
use eggs_proto::{InodeId, Time};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::sleep;

use crate::backend::errors::{MountCallError, errno, is_transient};
use crate::write::shared::{SharedWriteState, UploadProgress};
use crate::write::sources::{ContentSources, StoredVersion};

/// Delay between publication attempts while the cluster is unreachable. The client has already retried for a
/// long time within each attempt.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The memory that a version reserves for data that it shares with other versions, because the writer may
/// copy some of that data.
const BORROWING_BYTES: u64 = 8 << 20;

/// The attributes of a new version.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct VersionAttributes {
    pub new: NewAttributes,
    pub more: MoreAttributes,
}

impl VersionAttributes {
    /// Returns the changes that turn these attributes into `wanted`.
    fn changes(&self, wanted: &VersionAttributes) -> Option<AttributeChanges> {
        if self == wanted {
            return None;
        }
        let xattrs = &wanted.more.xattrs;
        let is_gone = |(old, _): &&(Bytes, Bytes)| xattrs.iter().all(|(new, _)| new != old);
        let is_new = |new: &&(Bytes, Bytes)| !self.more.xattrs.contains(new);
        Some(AttributeChanges {
            mode: Some(wanted.new.mode),
            uid: Some(wanted.new.uid),
            gid: Some(wanted.new.gid),
            mtime: wanted.new.mtime.map(Time),
            atime: wanted.more.atime,
            set_xattrs: xattrs.iter().filter(is_new).cloned().collect(),
            remove_xattrs: self.more.xattrs.iter().filter(is_gone).map(|(name, _)| name.clone()).collect(),
        })
    }
}

/// New contents that are being uploaded to the cluster.
#[derive(Debug)]
pub(super) struct UploadStream {
    pub writer: FileWriter,
    /// The directory in which the stream started. For a file with hard links, this is the file's hidden
    /// directory (anchor).
    directory: InodeId,
    given: VersionAttributes,
    /// Whether the writer may share data with other versions.
    shares: bool,
    /// The source versions whose data the stream shares. Until the stream is published, the cluster has no
    /// record of the sharing that would protect them.
    pub lenders: BTreeMap<InodeId, Arc<StoredVersion>>,
    /// Whether the stream holds one of the [`SharedWriteState::streams`] permits, which other files may be waiting for.
    is_while_written: bool,
    /// The stream's share of the memory for writers.
    _permit: OwnedSemaphorePermit,
}

/// The inputs for a new version. They do not change while the version is written.
#[derive(Debug)]
pub(super) struct VersionUpload {
    pub shared: Arc<SharedWriteState>,
    pub place: NameInDir,
    /// Where a file with hard links is published. Its `place` is one of its names, which may be gone.
    pub anchored: Option<NameInDir>,
    pub given: VersionAttributes,
    /// Whether the new version inherits its mode, owner and extended attributes from the version that it
    /// replaces, because another host may have changed them.
    pub inherits: bool,
    pub sources: ContentSources,
    pub moved: UploadProgress,
}

/// The outcome of a publication.
#[derive(Debug)]
pub(super) struct UploadOutcome {
    pub event: Event,
    /// When the version got its name.
    pub published_at: Option<Time>,
    /// The stream, if it can be used again.
    pub stream: Option<UploadStream>,
    /// A reader for the new version, if it shares data and is not cached. The reader knows where the shared
    /// data is, which saves requests for the next version.
    pub reader: Option<FileReader>,
    /// The attributes of the new version, if it has inherited them.
    pub inherited: Option<VersionAttributes>,
}

impl UploadOutcome {
    pub fn with(event: Event) -> UploadOutcome {
        UploadOutcome { event, published_at: None, stream: None, reader: None, inherited: None }
    }
}

impl VersionUpload {
    fn name(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.place.name)
    }

    /// Returns where the version is published, with the policies of the name by which the file was opened and
    /// the strongest layout of all its names.
    async fn destination(&self) -> Result<(Directory, &Bytes), ClientError> {
        let named = self.shared.without_quotas(self.place.directory).await;
        let Some(anchored) = &self.anchored else { return Ok((named?, &self.place.name)) };
        let named = match named {
            Err(error) if error.is_not_found() => self.shared.without_quotas(InodeId::ROOT).await?,
            named => named?,
        };
        let claims = self.shared.claims_of_links(anchored.directory).await?;
        let policies = strongest(named.policies(), &claims);
        Ok((self.shared.client.directory_with(anchored.directory, policies, "")?, &anchored.name))
    }

    /// Writes a whole version that has no name yet. `permit` is the memory permit if the file is being
    /// streamed. Otherwise this call waits for a permit.
    pub async fn write(
        &self,
        plan: &Plan,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<UploadStream, MountCallError> {
        let is_while_written = permit.is_some();
        let (directory, name) = self.destination().await?;
        let shares = directory.shares_contents();
        let stored = if shares { plan.size().min(plan.staged() + BORROWING_BYTES) } else { plan.size() };
        let permit = match permit {
            Some(permit) => permit,
            None => self.shared.room(stored, &self.moved).await?,
        };
        let replace = if self.sources.base.inode == UNPUBLISHED { Replace::Refuse } else { Replace::File };
        // A stream keeps growing, so it allocates the buffer for a whole span up front.
        let expected = if is_while_written { u64::MAX } else { stored };
        let new = directory.make(name).replace(replace).size_hint(expected);
        let mut writer =
            new.attributes(Some(self.given.new)).more_attributes(self.given.more.clone()).writer().await?;
        writer.limit_spans(self.shared.span_bytes_max(&directory));
        Internal(&self.shared.client).let_contents_wait(&mut writer);
        let mut stream = UploadStream {
            writer,
            directory: directory.inode(),
            given: self.given.clone(),
            shares,
            lenders: BTreeMap::new(),
            is_while_written,
            _permit: permit,
        };
        if is_while_written {
            // The writer must outlive its directory, because the stream will hold the only copy of the
            // written data.
            stream.writer.outlive_directory().await?;
        }
        self.extend(&mut stream, plan).await?;
        Ok(stream)
    }

    /// Writes the part of the file that follows the data already in the writer.
    pub async fn extend(&self, stream: &mut UploadStream, plan: &Plan) -> Result<(), MountCallError> {
        let UploadStream { writer, shares, lenders, is_while_written, .. } = stream;
        let mut note = |_| {
            self.moved.note();
            self.shared.streamed.fetch_add(u64::from(*is_while_written), Ordering::Relaxed);
        };
        // If short ranges must be copied anyway, fetch all of those in one window together.
        for step in plan.steps(if *shares { 1 } else { WINDOW_BYTES }) {
            match step {
                PlanStep::Hole { end } => writer.write_zeros(end - writer.written()).await?,
                PlanStep::Borrow(Part { range, source }) => {
                    let version = self.sources.version(source.origin)?;
                    let reader = version.reader().await?;
                    writer
                        .write_range(reader, source.at..source.at + (range.end - range.start), &mut note)
                        .await?;
                    if *shares {
                        lenders.insert(version.inode, Arc::clone(version));
                    }
                }
                PlanStep::Bytes(parts) => {
                    for piece in self.sources.pieces(&parts, &self.shared.recent).await? {
                        writer.write(&piece).await?;
                    }
                }
            }
            note(0);
        }
        Ok(())
    }

    /// Writes the rest of a version that the stream does not have yet.
    async fn finish(
        &self,
        contents: &Contents,
        stream: Option<UploadStream>,
    ) -> Result<UploadStream, MountCallError> {
        match contents {
            Contents::Plan(plan) => self.write(plan, None).await,
            Contents::Stream(rest) => {
                let mut stream = stream.ok_or(Errno::IO)?;
                self.extend(&mut stream, rest).await.map(|()| stream)
            }
        }
    }

    /// Pauses before a retry while the cluster is not replying. Written data keeps waiting for the cluster
    /// even if the requester has given up.
    async fn wait(&self, error: &ClientError) {
        tracing::warn!(file = %self.name(), %error, "not published yet; trying again");
        sleep(RETRY_DELAY).await;
    }

    pub async fn publish(
        mut self,
        publication: Publication,
        mut stream: Option<UploadStream>,
    ) -> UploadOutcome {
        let Some(expected) = publication.expected else {
            return self.publish_first(&publication.contents).await;
        };
        loop {
            let error = match self.finish(&publication.contents, stream.take()).await {
                Ok(mut written) => match self.link(&mut written, expected, publication.only_grows).await {
                    Ok(ended) => {
                        let is_published = matches!(ended.event, Event::Published(_));
                        let is_left = publication.contents.is_stream() && !is_published;
                        return UploadOutcome { stream: is_left.then_some(written), ..ended };
                    }
                    Err(error) => MountCallError::Cluster(error),
                },
                Err(failure) => failure,
            };
            if publication.contents.is_stream() {
                tracing::error!(file = %self.name(), %error, "written data is lost");
                return UploadOutcome::with(Event::StreamLost(error.errno()));
            }
            // The file's directory or its base version is gone.
            if error.errno() == Errno::NOENT {
                return UploadOutcome::with(self.newest().await);
            }
            if !self.tries_again(&publication.contents, &error).await {
                tracing::warn!(file = %self.name(), %error, "not published");
                return UploadOutcome::with(Event::Refused(error.errno()));
            }
        }
    }

    /// Gives an unnamed file its first name, if that name is free. Such a file has no stream.
    async fn publish_first(mut self, contents: &Contents) -> UploadOutcome {
        loop {
            let finished =
                async { Ok::<_, MountCallError>(self.finish(contents, None).await?.writer.finish().await?) };
            let failure = match finished.await {
                Ok(published) => {
                    let event = Event::Published(Version { inode: published.inode, size: published.size });
                    return UploadOutcome {
                        published_at: Some(published.created_at),
                        ..UploadOutcome::with(event)
                    };
                }
                Err(failure) => failure,
            };
            // The reply to the previous attempt may have been lost.
            if failure.errno() == Errno::EXIST
                && let Event::Changed(Some(Newest { version, is_same_file: true })) = self.newest().await
            {
                return UploadOutcome::with(Event::Published(version));
            }
            if !self.tries_again(contents, &failure).await {
                return UploadOutcome::with(Event::Refused(failure.errno()));
            }
        }
    }

    /// Publishes a written file under its name, if that name refers to `expected`. Fails if some of the
    /// written data is lost.
    async fn link(
        &self,
        written: &mut UploadStream,
        expected: InodeId,
        only_grows: bool,
    ) -> Result<UploadOutcome, ClientError> {
        written.writer.only_appends(only_grows);
        let mut moved = Some(&self.moved);
        loop {
            // If the lock is gone by the time of a retry, the writer keeps the fence that was set earlier.
            if let Some(fence) = self.shared.locks.fence(&self.place, self.given.more.identity) {
                written.writer.set_fence(Some(fence));
            }
            // A retry does not count as progress.
            let moved = moved.take();
            let published = async {
                written.writer.send_pieces(&mut || moved.map_or((), UploadProgress::note)).await?;
                let own = written.writer.own_bytes();
                written.writer.publish(expected).await.map(|published| (published, own))
            };
            let error = match published.await {
                Ok((published, own)) => {
                    let version = Version { inode: published.inode, size: published.size };
                    let is_kept = self.shared.kept.published(&written.writer, &published, own, expected);
                    let inherited = self.inherited(expected).await;
                    let changes = written.given.changes(inherited.as_ref().unwrap_or(&self.given));
                    let at = if self.complete(published.inode, changes).await {
                        self.shared.changed_at(published.inode).await
                    } else {
                        published.created_at
                    };
                    let reader = if is_kept || written.lenders.is_empty() {
                        None
                    } else {
                        written.writer.reader(&published).await.ok()
                    };
                    return Ok(UploadOutcome {
                        reader,
                        inherited,
                        published_at: Some(at),
                        ..UploadOutcome::with(Event::Published(version))
                    });
                }
                Err(error) => error,
            };
            match error.refusal() {
                _ if written.writer.has_failed() => return Err(error),
                _ if error.is_lease_lost() => return Ok(UploadOutcome::with(Event::Refused(Errno::STALE))),
                Some(Refusal::Changed | Refusal::NotFound | Refusal::IsDirectory) => {
                    return Ok(UploadOutcome::with(self.newest().await));
                }
                _ if is_transient(&error) => self.wait(&error).await,
                _ => {
                    tracing::warn!(file = %self.name(), %error, "not published");
                    return Ok(UploadOutcome::with(Event::Refused(errno(&error))));
                }
            }
        }
    }

    /// Returns the attributes inherited from a version that has just been replaced.
    async fn inherited(&self, replaced: InodeId) -> Option<VersionAttributes> {
        if !self.inherits {
            return None;
        }
        let replaced = self.shared.client.stat_inode(replaced).await.ok()?;
        let Metadata { mode, uid, gid, identity, .. } = replaced;
        let mut xattrs = replaced.stored_xattrs();
        drop_notes(&mut xattrs);
        // Take the S3 metadata (notes) that survives a write from the writer's attributes, because the client
        // hides it in what it reads.
        let mut notes = take_notes(&mut self.given.more.xattrs.clone());
        outdate(&mut notes, Time(self.given.new.mtime.unwrap_or_default()));
        notes.retain(|(name, _)| xattrs.iter().all(|(other, _)| other != name));
        xattrs.extend(notes);
        xattrs.sort();
        (identity == self.given.more.identity).then(|| VersionAttributes {
            new: NewAttributes { mode, uid, gid, ..self.given.new },
            more: MoreAttributes { xattrs, ..self.given.more.clone() },
        })
    }

    /// Gives a version the attributes that were changed while it was written. Returns whether there were any.
    async fn complete(&self, version: InodeId, changes: Option<AttributeChanges>) -> bool {
        let Some(changes) = changes else { return false };
        while let Err(error) = self.shared.client.set_attributes_inode(version, changes.clone()).await {
            if !is_transient(&error) {
                tracing::warn!(file = %self.name(), %error, "published, but with outdated attributes");
                break;
            }
            self.wait(&error).await;
        }
        true
    }

    /// Looks up what the name refers to now.
    async fn newest(&self) -> Event {
        loop {
            let found = async {
                let (directory, name) = self.destination().await?;
                match directory.lookup(name).await {
                    Ok(found) if found.metadata.identity == self.given.more.identity => Ok(found),
                    // Another host may have linked the file before removing this name.
                    found => match self
                        .shared
                        .client
                        .stat_inode(self.sources.base.inode)
                        .await
                        .ok()
                        .and_then(|base| base.anchor())
                    {
                        Some(anchor) => self.shared.client.names_in(anchor, "")?.lookup(ANCHORED).await,
                        None => found,
                    },
                }
            };
            return match found.await {
                Ok(found) => {
                    let version = Version { inode: found.inode, size: found.metadata.size };
                    // If the hidden directory of the hard-linked file (anchor) is on another shard, the file
                    // was moved away, and is out of this writer's reach.
                    let shard = self.anchored.as_ref().unwrap_or(&self.place).directory.shard();
                    let is_here = found.metadata.anchor().is_none_or(|anchor| anchor.shard() == shard);
                    let is_same_file = is_here
                        && found.metadata.is_file()
                        && found.metadata.identity == self.given.more.identity;
                    Event::Changed(Some(Newest { version, is_same_file }))
                }
                Err(error) if error.is_not_found() => Event::Changed(None),
                Err(error) if is_transient(&error) => {
                    self.wait(&error).await;
                    continue;
                }
                Err(error) => Event::Refused(errno(&error)),
            };
        }
    }

    /// Waits briefly and returns true if writing the contents again may succeed. A stream cannot be written
    /// again.
    async fn tries_again(&mut self, contents: &Contents, failure: &MountCallError) -> bool {
        match (contents, failure) {
            (Contents::Plan(_), MountCallError::Cluster(error))
                if is_transient(error) || is_unwritten(error) =>
            {
                self.wait(error).await;
                // Resending the same data does not count as progress, so a request that waits for it times
                // out.
                self.moved = UploadProgress::default();
                true
            }
            _ => false,
        }
    }
}

/// Returns whether a block write failed. This is worth retrying, because all eligible disks may have just
/// restarted.
fn is_unwritten(error: &ClientError) -> bool {
    matches!(error, ClientError::WriteFailed { .. })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streamed_version_gets_attributes_changed_during_upload() {
        let xattr = |name: &'static str, value: &'static str| (Bytes::from(name), Bytes::from(value));
        let given = |mode, xattrs| VersionAttributes {
            new: NewAttributes { mode, uid: 1, gid: 2, mtime: Some(3) },
            more: MoreAttributes { xattrs, ..MoreAttributes::default() },
        };
        let old = given(0o600, vec![xattr("a", "1"), xattr("b", "1"), xattr("c", "1")]);
        assert!(old.changes(&old).is_none());
        let new = given(0o644, vec![xattr("b", "2"), xattr("c", "1")]);
        let changes = old.changes(&new).unwrap();
        assert_eq!((changes.mode, changes.mtime), (Some(0o644), Some(Time(3))));
        assert_eq!(changes.set_xattrs, [(Bytes::from("b"), Bytes::from("2"))]);
        assert_eq!(changes.remove_xattrs, ["a"]);
    }
}
