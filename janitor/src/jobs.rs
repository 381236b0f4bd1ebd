//! Jobs that users have given the janitor, and their progress. The registry stores both.

use std::collections::BTreeMap;

use eggs_proto::pb;

use crate::context::JanitorContext;

/// The jobs of a kind that are not done, as far as the registry and this janitor know.
pub(crate) fn open(context: &JanitorContext, kind: pb::JanitorTaskKind) -> Vec<pb::Job> {
    let map = context.map.get();
    let is_done = |job: &pb::Job| job.progress.as_ref().is_some_and(|progress| progress.done);
    // Forgets jobs that were cancelled, and those that the registry knows to be done.
    context.jobs.lock().retain(|ours| map.jobs.iter().any(|job| job.id == ours.id && !is_done(job)));
    let ours: BTreeMap<u64, pb::JobProgress> =
        context.jobs.lock().iter().map(|job| (job.id, job.clone())).collect();
    let jobs = map.jobs.iter().filter(|job| job.kind() == kind).map(|job| {
        let progress = ours.get(&job.id).cloned().or_else(|| job.progress.clone());
        pb::Job { progress, ..job.clone() }
    });
    jobs.filter(|job| !is_done(job)).collect()
}

/// Returns whether to continue with a job: it was not cancelled, and no other janitor has taken over.
pub(crate) fn goes_on(context: &JanitorContext, job: &pb::Job) -> bool {
    context.map.get().jobs.iter().any(|open| open.id == job.id) && context.works()
}

/// Records the progress of a job, for the registry and for status output.
pub(crate) fn report_progress(context: &JanitorContext, job: &pb::Job, now: &pb::JobProgress, state: &str) {
    let mut jobs = context.jobs.lock();
    jobs.retain(|other| other.id != job.id);
    jobs.push(now.clone());
    drop(jobs);
    context.board.update(job.kind(), job.directory, context.now(), |task| {
        task.spans_done = now.files_done;
        task.bytes_done = now.bytes_done;
        state.clone_into(&mut task.state);
    });
}
