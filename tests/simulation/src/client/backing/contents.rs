//! Gives every span a copy in the bucket, as in `janitor/src/backups/contents.rs` (BK-6).

use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::task::Poll;

use eggs_client_core::span::StoredSpan;
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::shard_request::Op as Read;
use eggs_proto::pb::swap_span::Change;
use eggs_proto::{InodeId, ShardError, ShardId, Time, pb};

use super::BackupContext;
use crate::bug::Bug;
use crate::client::files::{FileError, policies};
use crate::client::tiering::in_cloud;
use crate::nodes::{PendingRequest, go_on};
use crate::violation::Check;

/// The page size, small enough that a shard has several pages. The files of a page are copied concurrently.
const PAGE: u32 = 6;
/// The total number of attempts to copy a span that repair changes during the copy.
const TRIES_MAX: usize = 3;

type Work = PendingRequest<Result<(), FileError>>;

impl BackupContext {
    /// Copies the spans of the files that changed during or after `period` and were created by its end.
    pub(super) async fn copy_contents(
        &self,
        shards: Vec<ShardId>,
        period: RangeInclusive<Time>,
        is_budget_spent: bool,
    ) -> Result<(), String> {
        let of_shard =
            |shard| Box::pin(self.clone().copy_shard(shard, period.clone(), is_budget_spent)) as Work;
        all(shards.into_iter().map(of_shard).collect()).await.map_err(|error| format!("{error:?}"))
    }

    /// Returns whether any file that still needs copying may already have existed at `instant`.
    pub(super) async fn lacks_copies(
        &self,
        shards: Vec<ShardId>,
        since: Time,
        instant: Time,
    ) -> Result<bool, FileError> {
        for shard in shards {
            let mut after = Some(0);
            while let Some(last) = after {
                let page = self.uncopied(shard, since, last).await?;
                after = page.more.then_some(page.looked_at);
                for file in page.files.iter().filter(|file| Time(file.created_at) <= instant) {
                    if !self.has_bug(Bug::ChangedFileIsNew) {
                        return Ok(true);
                    }
                    let attributes = self.attributes(InodeId(file.file)).await?;
                    if attributes.is_some_and(|attributes| Time(attributes.changed_at) <= instant) {
                        return Ok(true);
                    }
                }
            }
        }
        Ok(false)
    }

    async fn uncopied(
        &self,
        shard: ShardId,
        since: Time,
        after_file: u64,
    ) -> Result<pb::ListFilesReply, FileError> {
        let op = Read::ListFiles(pb::ListFiles { after_file, limit: PAGE, uncopied_since: Some(since.0) });
        match self.calls.read(shard, op, self.until()).await? {
            Ok(ShardAnswer::ListFiles(page)) => Ok(page),
            Ok(other) => Err(FileError::Wrong(format!("ListFiles answered {other:?}"))),
            Err(error) => Err(FileError::Refused(error, 0)),
        }
    }

    /// Returns a file's attributes, or `None` if the file is gone. Only planted bugs call this.
    async fn attributes(&self, file: InodeId) -> Result<Option<pb::Attributes>, FileError> {
        let op = Read::Stat(pb::Stat { inode: file.0, at: 0 });
        match self.calls.read(file.shard(), op, self.until()).await? {
            Ok(ShardAnswer::Stat(reply)) => Ok(reply.attributes),
            Err(ShardError::NotFound) => Ok(None),
            _ => Err(FileError::GaveUp),
        }
    }

    async fn copy_shard(
        self,
        shard: ShardId,
        period: RangeInclusive<Time>,
        is_budget_spent: bool,
    ) -> Result<(), FileError> {
        let mut after = Some(0);
        let mut outcome = Ok(());
        while let Some(last) = after {
            let page = self.uncopied(shard, *period.start(), last).await?;
            after = page.more.then_some(page.looked_at);
            let due = page.files.iter().filter(|file| Time(file.created_at) <= *period.end());
            let copies: Vec<_> =
                due.map(|file| Box::pin(self.clone().copy_file(InodeId(file.file))) as Work).collect();
            if is_budget_spent && !copies.is_empty() {
                return Err(FileError::Blocks("the budget of the bucket is spent".to_owned()));
            }
            outcome = outcome.and(all(copies).await);
        }
        outcome
    }

    async fn copy_file(self, file: InodeId) -> Result<(), FileError> {
        if self.has_bug(Bug::NamelessLenderLeftOut)
            && self.attributes(file).await?.is_some_and(|file| file.nameless)
        {
            return Ok(());
        }
        let mut tries = 0;
        loop {
            let op = pb::GetSpans { file: file.0, knows_pieces: true, ..Default::default() };
            let spans = match self.calls.spans(op, self.until()).await {
                Err(FileError::Refused(ShardError::NotFound, _)) => return Ok(()),
                reply => reply?.spans,
            };
            let uncopied = spans.into_iter().filter(pb::Span::is_only_on_disks);
            let copies = uncopied.map(|span| Box::pin(self.clone().copy_span(file, span)) as Work);
            tries += 1;
            match all(copies.collect()).await {
                Err(FileError::Refused(ShardError::Changed | ShardError::NotFound, _))
                    if tries < TRIES_MAX => {}
                Err(FileError::Wrong(what)) => {
                    self.common
                        .history
                        .borrow_mut()
                        .fail(Check::Answers, format!("the copy of {file}: {what}"));
                    return Err(FileError::Wrong(what));
                }
                outcome => return outcome,
            }
        }
    }

    async fn copy_span(self, file: InodeId, span: pb::Span) -> Result<(), FileError> {
        let calls = &self.calls;
        let stored =
            StoredSpan::from_wire(span.clone()).map_err(|error| FileError::Wrong(error.to_string()))?;
        let bytes = calls.read_span(stored).await.map_err(FileError::Blocks)?;
        let attributes = pb::NewAttributes::default();
        let policies = in_cloud(&policies());
        let written = calls.write_spans(file, attributes, &bytes, &policies, None, self.until()).await?;
        let written = written.ok_or(FileError::GaveUp)?;
        let add =
            pb::AddCopy { eden: written.eden.file, cookie: written.eden.cookie, certify: written.certify };
        let added = calls.swap_span(file, &span, Change::Add(add), self.until()).await;
        if let Err(FileError::Refused(..)) = added {
            calls.abandon(&written.eden, self.until()).await?;
        }
        added
    }
}

/// Runs all futures to completion and returns the first error.
async fn all(mut work: Vec<Work>) -> Result<(), FileError> {
    let mut outcomes = Vec::new();
    poll_fn(|_| {
        outcomes.extend(go_on(&mut work));
        if work.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    outcomes.into_iter().collect()
}
