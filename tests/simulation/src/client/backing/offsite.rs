//! The backup round for a bucket that also receives the contents of files, as in
//! `janitor/src/backups/{bucket,snapshot}.rs` (BK-6).

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use eggs_backup_core::writer::BackupRoundOptions;
use eggs_backup_core::{BackupError, BackupWriter};
use eggs_proto::pb::change_backups::Change;
use eggs_proto::pb::registry_reply::Result as RegistryAnswer;
use eggs_proto::pb::registry_request::Op as RegistryOp;
use eggs_proto::{BlockServiceId, InodeId, Time, pb};

use super::place::RemotePlace;
use super::source::{Leaders, UNANSWERED};
use super::{BackupContext, Role};
use crate::bug::Bug;
use crate::client::restriping::Gate;
use crate::kernel::SECOND;

const MADE_BY: &str = "backup";
/// The retention that the simulated operator configures. The registry rejects values short enough for a run,
/// so the writers use their own retention.
const KEEP: u64 = 7 * 24 * 3600 * SECOND;
/// How often the logs are read while spans are copied.
const FOLLOW_INTERVAL: u64 = SECOND;
/// The percentage of rounds that copy most spans before taking the snapshot.
const LONG_ROUNDS: u32 = 30;
/// The percentage of rounds in which the bucket's budget allows no copies.
const SPENT_ROUNDS: u32 = 20;
/// A higher percentage for [`Bug::ChangedFileIsNew`], which shows only in a round without budget that follows
/// a complete round.
const SPENT_ROUNDS_FOR_BUG: u32 = 90;

/// The result of copying spans. The error explains why some spans have no copy.
type Copied<T> = Result<T, String>;

pub(super) struct BucketRound<'a> {
    line: &'a BackupContext,
    leaders: &'a Leaders,
    writer: &'a mut BackupWriter<RemotePlace>,
    is_budget_spent: bool,
}

impl<'a> BucketRound<'a> {
    pub fn new(
        line: &'a BackupContext,
        leaders: &'a Leaders,
        writer: &'a mut BackupWriter<RemotePlace>,
    ) -> BucketRound<'a> {
        let may_show_bug = line.has_bug(Bug::ChangedFileIsNew) && !writer.complete_at().is_unset();
        let percent = if may_show_bug { SPENT_ROUNDS_FOR_BUG } else { SPENT_ROUNDS };
        let is_budget_spent = line.role != Role::Finishing && line.calls.port.chance(percent);
        BucketRound { line, leaders, writer, is_budget_spent }
    }

    /// Makes a cut. If some spans were not copied, the cut is complete only up to the same instant as the
    /// previous cut.
    pub async fn run(mut self, restripes: &Gate) -> Result<Copied<()>, BackupError> {
        let port = &self.line.calls.port;
        self.writer.follow(self.leaders).await?;
        if port.chance(LONG_ROUNDS) && !self.writer.has_contents(Time::ZERO) {
            // The second pass reports any failures.
            let _ = self.copy(port.time()).await?;
        }
        restripes.closed(port, self.copy_and_cut()).await
    }

    async fn copy_and_cut(&mut self) -> Result<Copied<()>, BackupError> {
        let before = self.writer.complete_at();
        self.writer.follow(self.leaders).await?;
        let copied = if self.writer.has_contents(Time::ZERO) { Ok(before) } else { self.complete().await? };
        let complete_at = *copied.as_ref().unwrap_or(&before);
        self.line.remove_snapshots_but(&[before, complete_at]).await?;
        if let Err(why) = &copied
            && self.has_lost_copies().await?
        {
            return Err(BackupError::Contents(why.clone()));
        }
        self.writer
            .cut(self.leaders, BackupRoundOptions { complete_at, ..BackupRoundOptions::default() })
            .await?;
        self.line.remove_snapshots_but(&[complete_at]).await?;
        Ok(copied.map(drop))
    }

    async fn has_lost_copies(&self) -> Result<bool, BackupError> {
        let complete_at = self.writer.complete_at();
        if complete_at.is_unset() {
            return Ok(false);
        }
        let (since, shards) = self.writer.uncopied_since(complete_at);
        self.line.lacks_copies(shards, since, complete_at).await.map_err(|_| unanswered())
    }

    /// Takes a snapshot and copies all contents as of its instant to the bucket.
    async fn complete(&mut self) -> Result<Copied<Time>, BackupError> {
        let instant = self.line.make_snapshot().await?;
        self.writer.read_until_closed(self.leaders, instant).await?;
        Ok(self.copy(instant).await?.map(|()| instant))
    }

    /// Copies the uncopied spans of the files created by `until`, and keeps following the logs in the
    /// meantime.
    async fn copy(&mut self, until: Time) -> Result<Copied<()>, BackupError> {
        let line = self.line;
        let is_done = Cell::new(false);
        let (since, shards) = self.writer.uncopied_since(self.writer.complete_at());
        let mut copying = pin!(line.copy_contents(shards, since..=until, self.is_budget_spent));
        // A writer must not be cancelled, so this future stops on its own once the copying is done.
        let mut following = pin!(async {
            loop {
                let mut pause = pin!(line.calls.port.sleep(FOLLOW_INTERVAL));
                poll_fn(|context| if is_done.get() { Poll::Ready(()) } else { pause.as_mut().poll(context) })
                    .await;
                if is_done.get() {
                    return Ok(());
                }
                match self.writer.follow(self.leaders).await {
                    Ok(()) | Err(BackupError::Source(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        });
        let mut copied = Ok(());
        poll_fn(|context| {
            if !is_done.get()
                && let Poll::Ready(outcome) = copying.as_mut().poll(context)
            {
                copied = outcome;
                is_done.set(true);
            }
            following.as_mut().poll(context)
        })
        .await?;
        Ok(copied)
    }
}

impl BackupContext {
    /// Adds the bucket as a backup destination, as an operator would.
    pub(super) async fn add_bucket(&self, id: BlockServiceId) {
        let bucket = pb::BackupBucket { block_service: id.0, keep_ns: KEEP, added_at: 0 };
        let op = RegistryOp::ChangeBackups(pb::ChangeBackups { change: Some(Change::AddBucket(bucket)) });
        // Ignore the reply. The next map shows whether the registry received the request.
        let _ = self.ask_registry(op).await;
    }

    /// Takes a snapshot and returns its instant.
    async fn make_snapshot(&self) -> Result<Time, BackupError> {
        let instant = self.calls.port.time().0;
        let pin = pb::Pin {
            name: format!("{MADE_BY}-{instant}"),
            directory: InodeId::ROOT.0,
            instant,
            made_by: MADE_BY.to_owned(),
            path: "/".to_owned(),
            ..Default::default()
        };
        match self.ask_registry(RegistryOp::PutPin(pb::PutPin { pin: Some(pin), is_of_now: true })).await? {
            RegistryAnswer::Pin(made) => Ok(Time(made.instant)),
            other => Err(BackupError::Source(format!("a snapshot was answered {other:?}"))),
        }
    }

    async fn remove_snapshots_but(&self, kept: &[Time]) -> Result<(), BackupError> {
        let listed = self.ask_registry(RegistryOp::ListPins(pb::ListPins::default())).await?;
        let RegistryAnswer::ListPins(pb::ListPinsReply { pins, .. }) = listed else {
            return Err(unanswered());
        };
        let is_old = |pin: &pb::Pin| pin.name.starts_with(MADE_BY) && !kept.contains(&Time(pin.instant));
        for pb::Pin { name, directory, .. } in pins.into_iter().filter(is_old) {
            let op = RegistryOp::DeletePin(pb::DeletePin { name, directory, ..Default::default() });
            let removed = self.ask_registry(op).await;
            self.common.look_at_all.set(true);
            removed?;
        }
        Ok(())
    }

    async fn ask_registry(&self, op: RegistryOp) -> Result<RegistryAnswer, BackupError> {
        self.calls.registry(op, self.until()).await.map_err(|_| unanswered())
    }
}

fn unanswered() -> BackupError {
    BackupError::Source(UNANSWERED.to_owned())
}
