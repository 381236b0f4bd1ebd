//! Copies local files or cluster files into the cluster. Large files resume where an interrupted run stopped.
//!
//! The cluster keeps an unfinished file for an hour after its writer was last seen. A local resume note
//! ([`crate::local::notes`]) records the file's id and cookie, and a fingerprint of its source. If the source
//! has changed, the copy starts over.

use std::fmt::Display;
use std::fs::File;
use std::sync::Arc;

use eggs_client::{
    ClientError, CreateOptions, Directory, FileReader, FileWriter, MoreAttributes, Refusal, Replace,
    Unfinished,
};
use eggs_proto::InodeId;
use futures_util::future::BoxFuture;

use super::{InterruptionReporter, RESUMED_BYTES_MIN, Transfer, can_continue};
use crate::local::notes::{Note, ResumeState, SourceFingerprint};
use crate::local::read::LocalFile;
use crate::{About, Error, Event, Restart, Result};

/// The source of a copy.
pub(crate) enum Original<'a> {
    Local(&'a LocalFile, File),
    /// A file in the cluster, whose contents never change, and its human-readable path.
    Cluster(&'a FileReader, &'a (dyn Display + Sync)),
}

/// The upload of one file.
pub(crate) struct ClusterFileUpload<'a> {
    pub(crate) transfer: &'a Transfer,
    pub(crate) source: Original<'a>,
    pub(crate) directory: &'a Directory,
    pub(crate) name: &'a [u8],
    /// The full human-readable path of the copy.
    pub(crate) to: &'a (dyn Display + Sync),
    pub(crate) options: CreateOptions,
    pub(crate) more: MoreAttributes,
    /// The fraction of the file's bytes that are not holes.
    pub(crate) share: f64,
}

/// Returns the maximum span size for files in a directory, or 0 if it has no span rule.
pub(crate) fn span_bytes_max(directory: &Directory) -> u64 {
    let rule = directory.policies().span.as_ref().and_then(|span| span.rules.last());
    rule.map_or(0, |rule| rule.max_size.into())
}

/// The state that an interrupted run left in the cluster.
enum InterruptedUpload {
    Nothing,
    Part(Box<FileWriter>, Unfinished),
    /// The file is complete, because the run was killed after publishing it.
    Whole,
}

impl ClusterFileUpload<'_> {
    /// Sends the file. The future is boxed, because it is embedded in the futures of whole operations.
    pub(crate) fn run(&self) -> BoxFuture<'_, Result> {
        Box::pin(async move {
            let bytes = match &self.source {
                Original::Local(file, _) => file.metadata.len(),
                Original::Cluster(file, _) => file.size(),
            };
            let sent =
                if bytes >= RESUMED_BYTES_MIN { self.resumable().await } else { self.without_resume().await };
            match sent {
                Ok(result) => result,
                Err(error) => Err(self.error(error).await),
            }
        })
    }

    /// Makes a copy that shares the stored data of its original. This is immediate, so there is nothing to
    /// resume.
    pub(crate) fn borrow<'a>(&'a self, original: &'a FileReader) -> BoxFuture<'a, Result> {
        Box::pin(async move {
            let mut count = self.transfer.progress.counter(0, self.share);
            let mut writer = self.create().await.about(self.to)?;
            writer.write_range(original, 0..original.size(), &mut count).await.about(self.to)?;
            writer.finish().await.map(drop).about(self.to)
        })
    }

    /// Sends the file so that a later run can resume it. Returns `Ok(Err(…))` if the local file changed while
    /// it was read.
    async fn resumable(&self) -> eggs_client::Result<Result> {
        let taken = Note::take_put(self.transfer.client().cluster_id(), self.directory.inode(), self.name);
        let Some((mut note, begun)) = taken else { return self.without_resume().await };
        let made_from = self.identity();
        let (mut writer, unfinished) = match self.remains(&made_from, begun).await? {
            InterruptedUpload::Part(writer, unfinished) => (*writer, unfinished),
            InterruptedUpload::Whole => {
                note.remove();
                return Ok(Ok(()));
            }
            InterruptedUpload::Nothing => {
                let mut writer = self.create().await?;
                let unfinished = writer.leave().await?;
                let Unfinished { file, cookie } = unfinished;
                if note.write(&ResumeState::Put { file: file.0, cookie, source: made_from }).is_err() {
                    self.transfer.client().abandon(unfinished).await;
                    return self.without_resume().await;
                }
                (writer, unfinished)
            }
        };
        let mut underway = InterruptionReporter::new(self.transfer, self.to, true);
        underway.is_resumable = writer.written() > 0;
        let mut count = self.transfer.progress.counter(writer.written(), self.share);
        let mut progress = |bytes| {
            note.renew();
            underway.is_resumable = self.has_sent_some(bytes);
            count(bytes);
        };
        let written = self.write(&mut writer, &mut progress).await;
        if written.is_ok()
            && let Err(changed) = self.check_unchanged()
        {
            underway.end();
            drop(writer);
            self.transfer.client().abandon(unfinished).await;
            note.remove();
            return Ok(Err(changed));
        }
        let sent = match written {
            Ok(()) => writer.finish().await.map(drop),
            Err(error) => Err(error),
        };
        if sent.as_ref().is_err_and(can_continue) {
            return sent.map(Ok);
        }
        underway.end();
        if sent.is_err() {
            // The cluster would refuse the file again, so free its space now.
            self.transfer.client().abandon(unfinished).await;
        }
        note.remove();
        sent.map(Ok)
    }

    /// Sends the file without support for resuming, so that its space is freed on interruption. The result
    /// has the same meaning as for [`ClusterFileUpload::resumable`].
    async fn without_resume(&self) -> eggs_client::Result<Result> {
        let mut count = self.transfer.progress.counter(0, self.share);
        let mut writer = self.create().await?;
        self.write(&mut writer, &mut count).await?;
        if let Err(changed) = self.check_unchanged() {
            writer.abandon().await;
            return Ok(Err(changed));
        }
        writer.finish().await.map(|_| Ok(()))
    }

    async fn remains(
        &self,
        made_from: &SourceFingerprint,
        begun: Option<ResumeState>,
    ) -> eggs_client::Result<InterruptedUpload> {
        let Some(ResumeState::Put { file, cookie, source: was_made_from }) = begun else {
            return Ok(InterruptedUpload::Nothing);
        };
        let unfinished = Unfinished { file: InodeId(file), cookie };
        let path = &self.to.to_string();
        let reason = if was_made_from != *made_from {
            match self.source {
                Original::Local(..) => Restart::LocalFileChanged,
                Original::Cluster(..) => Restart::SourceChanged,
            }
        } else {
            match self.resume(unfinished).await {
                Ok(writer) => {
                    if writer.written() > 0 {
                        self.transfer.inform(Event::Resumed { path, bytes: writer.written() });
                    }
                    return Ok(InterruptedUpload::Part(Box::new(writer), unfinished));
                }
                Err(error) if error.refusal().is_none() || can_continue(&error) => return Err(error),
                Err(error) if error.refusal() == Some(Refusal::Expired) => {
                    let there = self.directory.lookup(self.name).await;
                    if there.is_ok_and(|there| there.inode == unfinished.file) {
                        return Ok(InterruptedUpload::Whole);
                    }
                    Restart::Expired
                }
                Err(_) => Restart::SentPartUnusable,
            }
        };
        self.transfer.client().abandon(unfinished).await;
        self.transfer.inform(Event::StartedOver { path, reason });
        Ok(InterruptedUpload::Nothing)
    }

    fn identity(&self) -> SourceFingerprint {
        match &self.source {
            Original::Local(file, _) => SourceFingerprint::of(&file.metadata),
            Original::Cluster(file, _) => {
                let attributes = self.options.attributes.unwrap_or_default();
                SourceFingerprint::of_copy(file.inode(), attributes, &self.more.xattrs)
            }
        }
    }

    /// Returns whether some of the `bytes` read so far have reached the cluster. A copy within the cluster
    /// reads a whole span before it sends it.
    fn has_sent_some(&self, bytes: u64) -> bool {
        match self.source {
            Original::Local(..) => bytes > 0,
            Original::Cluster(..) => bytes > span_bytes_max(self.directory).max(1),
        }
    }

    async fn create(&self) -> eggs_client::Result<FileWriter> {
        // Check early, because otherwise the file would be refused only after all of it was sent.
        if matches!(self.options.replace, Replace::Refuse) && self.directory.lookup(self.name).await.is_ok() {
            let reason = "file exists".to_owned();
            let path = self.to.to_string();
            return Err(ClientError::Refused { kind: Refusal::Exists, reason, path });
        }
        let writer = self.directory.create(self.name, &self.options).await?;
        Ok(writer.with(self.more.clone()))
    }

    async fn resume(&self, unfinished: Unfinished) -> eggs_client::Result<FileWriter> {
        let directory = self.directory;
        let name = self.name;
        let options = &self.options;
        let writer = match &self.source {
            Original::Local(_, source) => directory.resume(name, unfinished, source, options).await?,
            Original::Cluster(source, _) => directory.resume_copy(name, unfinished, source, options).await?,
        };
        Ok(writer.with(self.more.clone()))
    }

    /// Writes the rest of the file, starting at [`FileWriter::written`].
    async fn write(
        &self,
        writer: &mut FileWriter,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> eggs_client::Result<()> {
        match &self.source {
            Original::Local(file, source) => {
                let on_local = |error| ClientError::Local {
                    what: file.path.display().to_string(),
                    error: Arc::new(error),
                };
                writer.write_file(source.try_clone().map_err(on_local)?, progress).await
            }
            Original::Cluster(source, _) => writer.write_copy_rest(source, progress).await,
        }
    }

    fn check_unchanged(&self) -> Result {
        match &self.source {
            Original::Local(file, _) => file.check_unchanged(),
            Original::Cluster(..) => Ok(()),
        }
    }

    /// Attributes an error to the file that it concerns, which is either the source or the copy.
    async fn error(&self, error: ClientError) -> Error {
        match &self.source {
            Original::Local(file, _) => Error::of_copy(file.path.display(), self.to, error),
            Original::Cluster(file, path) => match error.refusal() {
                Some(Refusal::Exists | Refusal::IsDirectory) => Error::of(self.to, error),
                _ => self.error_of_contents(file.inode(), *path, error).await,
            },
        }
    }

    async fn error_of_contents(
        &self,
        file: InodeId,
        path: &(dyn Display + Sync),
        error: ClientError,
    ) -> Error {
        let client = self.transfer.client();
        match &self.transfer.remote {
            None => Error::of_contents(client, file, path, error).await,
            // Either cluster may be the one that is unreachable.
            Some(_) if error.is_unreachable() && client.stat_inode(self.directory.inode()).await.is_err() => {
                Error::of(self.to, error)
            }
            Some(remote) => Error::of_contents(remote, file, path, error).await,
        }
    }
}
