//! The holder's journal, and crashes of the holder after which a new process replays it (HO-13, HO-14).
//!
//! The journal is written only when something waits for it, so a crash loses every record that it may lose.

use eggs_client_core::holds::{
    Holds, JournalContents, JournalEncoder, JournalNotice, JournalPosition, JournalStatus, JournalTask, Now,
};
use eggs_proto::{ServiceError, ShardError, pb};
use eggs_wire_core::ask::Link as _;

use super::Session;
use crate::kernel::MILLISECOND;

/// Maximum number of processes in a row that die before they have finished a replay.
const CRASHES_MAX: usize = 4;

/// The file of a journal.
#[derive(Default)]
pub(super) struct JournalFile {
    bytes: Vec<u8>,
    encoder: JournalEncoder,
}

impl JournalFile {
    fn perform(&mut self, task: JournalTask) {
        let records = match task {
            JournalTask::Append(records) => records,
            JournalTask::Replace(records) => {
                *self = JournalFile::default();
                self.encoder.encode(&pb::JournalOwner::default(), &mut self.bytes);
                records
            }
            JournalTask::Remove => return self.bytes.clear(),
        };
        records.iter().for_each(|record| self.encoder.encode(record, &mut self.bytes));
    }
}

impl Session<'_> {
    pub(super) fn write_journal(&mut self, position: JournalPosition) {
        while self.holds.journal_status(position) == JournalStatus::Pending
            && let Some(task) = self.holds.take_journal_task()
        {
            self.journal.get_or_insert_default().perform(task);
            self.holds.journal_task_done(true);
        }
    }

    /// Kills the holder, and perhaps some of its successors. No acknowledged change may be lost or repeated.
    pub(super) async fn crash(&mut self) -> Option<()> {
        let port = self.workload.port();
        self.save().await?;
        self.remove_or_rename().await?;
        self.save().await?;
        for _ in 0..=port.below(CRASHES_MAX) {
            self.beside(port.sleep(port.below(40) as u64 * MILLISECOND)).await;
            self.holds.take_failures().is_empty().then_some(())?;
            self.restart();
        }
        self.finish_replay().await?;
        let notices: Vec<JournalNotice> = self.holds.take_journal_notices();
        self.expect(notices.is_empty(), || {
            format!("HO-14: an intact journal was not replayed: {notices:?}")
        })?;
        let found = self.listed(true).await?;
        self.expect(found == self.told(), || {
            format!("HO-13: after a crash, the directory has {found:?}, not {:?}", self.told())
        })?;
        self.states = vec![found];
        Some(())
    }

    /// Cuts the holder's power, which loses any part of the journal's end. The directory must keep a prefix of
    /// the changes, including all that were synced.
    pub(super) async fn cut_power(&mut self) -> Option<()> {
        let port = self.workload.port();
        let bytes = &mut self.journal.as_mut()?.bytes;
        bytes.truncate(port.below(bytes.len() + 1));
        self.holds.take_failures().is_empty().then_some(())?;
        self.restart();
        self.finish_replay().await?;
        let found = self.listed(true).await?;
        self.expect(self.states.contains(&found), || {
            format!("HO-14: after a power cut, {found:?} is not among {:?}", self.states)
        })
    }

    fn restart(&mut self) {
        let port = self.workload.port();
        // The requests of the dead process stay in the network.
        self.running.clear();
        self.holds = Holds::new(self.workload.prefix.clone(), port.entropy(), true);
        self.holds.set_covers_files(true);
        self.holds.start_journal(port.entropy());
        let contents = JournalContents::read(&self.journal.get_or_insert_default().bytes[..]);
        self.holds.recover(contents, None, Now { steady: self.steady(), time: port.time() });
    }

    async fn finish_replay(&mut self) -> Option<()> {
        let barrier = self.holds.sync();
        self.until(|holds| holds.has_passed(barrier).then_some(())).await;
        let failures = self.holds.take_failures();
        // No other client changes the holder's names, so only a repeated change can conflict.
        let conflicts = [ShardError::Exists, ShardError::Changed, ShardError::NotFound].map(ShardError::code);
        let is_repeated = failures.first().is_some_and(|failure| conflicts.contains(&failure.error.code));
        self.expect(!is_repeated, || format!("HO-14: a change was replayed twice: {failures:?}"))?;
        failures.is_empty().then_some(())
    }
}
