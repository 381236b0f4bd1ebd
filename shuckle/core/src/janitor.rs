//! The registry's view of the janitor: its heartbeats, its jobs, and the blocks that it should check.
//!
//! The janitor's activity is known only from its heartbeats (RG-18). Jobs that users give it are stored in
//! rows (RG-19).

use std::collections::BTreeSet;

use eggs_machine::Table;
use eggs_proto::{BlockServiceId, RegistryError, ServiceError, Time, pb};
use pb::JanitorTaskKind::JanitorTaskCollect;
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Health, REPORTED_PER_SERVICE_MAX, Reported, Step, log, registered};
use crate::level::upgraded;
use crate::machine::RequestAbort;
use crate::{damage, schema, validate};

/// Maximum number of reported blocks in one reply. A block service is never split across replies, and the
/// janitor gets the full list over several replies.
pub const BAD_BLOCKS_PER_REPLY: usize = 4096;
const _: () = assert!(REPORTED_PER_SERVICE_MAX <= BAD_BLOCKS_PER_REPLY);

impl Health {
    /// Handles a janitor's heartbeat. Only the active (chosen) janitor runs jobs (RG-18). Each janitor reads
    /// its role and its share of the files from the cluster map.
    pub(crate) fn register_janitor(
        &mut self,
        view: &dyn Table,
        op: &pb::RegisterJanitor,
        now: Time,
    ) -> Result<Step, RequestAbort> {
        validate::register_janitor(op)?;
        if !self.janitors.hear(op, now) {
            return Ok(registered());
        }
        self.note_backups(view, op, now)?;
        let mut jobs = Vec::new();
        for progress in &op.jobs {
            // Skip jobs that were cancelled in the meantime, and progress that has not changed (RG-7).
            let known = schema::job(view, progress.id)?;
            if known.is_some_and(|job| job.progress.as_ref() != Some(progress)) {
                jobs.push(progress.clone());
            }
        }
        if jobs.is_empty() {
            return Ok(registered());
        }
        Ok(log(Command::PutJobProgress(pb::PutJobProgress { jobs })))
    }

    /// Forgets repaired blocks, and lists the reported ones by block service and block.
    pub(crate) fn list_bad_blocks(
        &mut self,
        view: &dyn Table,
        op: &pb::ListBadBlocks,
    ) -> Result<Step, RequestAbort> {
        if op.forget.len().max(op.lost.len()) > validate::REPORT_BLOCKS_MAX {
            return Err(RegistryError::Malformed.with("too many blocks to forget at once").into());
        }
        for block in &op.forget {
            self.forget_report(BlockServiceId(block.block_service), block.block);
        }
        if damage::is_changed_by(view, op)? {
            return Ok(log(Command::UpdateDamage(op.clone())));
        }
        // Rotate the starting disk, so that reports about offline disks do not hide the others.
        let from = std::mem::take(&mut self.reports_from);
        let mut blocks = Vec::new();
        for (&service, reports) in self.reports.range(from..).chain(self.reports.range(..from)) {
            if blocks.len() + reports.blocks().len() > BAD_BLOCKS_PER_REPLY {
                self.reports_from = service;
                break;
            }
            blocks.extend(reports.blocks().map(|(block, reported)| bad_block(service, block, &reported)));
        }
        let (recorded, next) = damage::list(view, from, BAD_BLOCKS_PER_REPLY - blocks.len())?;
        blocks.extend(recorded);
        self.reports_from = next.unwrap_or(self.reports_from);
        Ok(Step::Answer(Reply::ListBadBlocks(pb::ListBadBlocksReply { blocks })))
    }
}

fn bad_block(service: BlockServiceId, block: u64, reported: &Reported) -> pb::BadBlock {
    pb::BadBlock { block_service: service.0, block, file: reported.file, kind: reported.kind.into() }
}

/// Checks a request to add or end a job.
pub(crate) fn put_job(view: &dyn Table, op: &pb::PutJob) -> Result<Step, RequestAbort> {
    validate::put_job(op)?;
    if op.id == 0 && op.kind() == JanitorTaskCollect {
        upgraded(view, "snapshots and collection are")?;
    }
    Ok(log(Command::PutJob(op.clone())))
}

/// Returns whether a running job already does what `op` requests.
pub(crate) fn is_same(job: &pb::Job, op: &pb::PutJob) -> bool {
    is_alike(job, op) && job.kind() != JanitorTaskCollect
}

/// Returns whether the new job replaces `job`. A repeated collection request restarts the collection, since
/// policies may have changed in the part that it has already covered.
pub(crate) fn is_replaced(job: &pb::Job, op: &pb::PutJob) -> bool {
    is_alike(job, op) && job.kind() == JanitorTaskCollect
}

fn is_alike(job: &pb::Job, op: &pb::PutJob) -> bool {
    !is_done(job) && job.kind == op.kind && job.directory == op.directory
}

pub(crate) fn is_done(job: &pb::Job) -> bool {
    job.progress.as_ref().is_some_and(|progress| progress.done)
}

/// Returns the finished jobs that can be forgotten. The last few are kept for display.
pub(crate) fn to_forget(jobs: &[pb::Job]) -> BTreeSet<u64> {
    let done: Vec<u64> = jobs.iter().filter(|job| is_done(job)).map(|job| job.id).collect();
    let kept = done.len().saturating_sub(validate::JOBS_DONE_KEPT);
    done[..kept].iter().copied().collect()
}

#[cfg(test)]
#[path = "janitor_tests.rs"]
mod tests;
