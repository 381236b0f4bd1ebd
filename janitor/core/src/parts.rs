//! Tracks how several janitors complete one collection job together (JA-15).
//!
//! Each janitor scans the shards that are assigned to it (its share), and reports its part of the job when it
//! has finished. The chosen (lead) janitor completes the job once every shard is covered by some part. A part
//! records its share, so it stays valid when shards are reassigned.

use eggs_proto::{ShardId, pb};

use crate::Share;
use crate::collect::Sum;

/// The parts of collection jobs that this janitor has finished, one for each job.
#[derive(Debug, Default)]
pub struct FinishedJobParts(Vec<pb::JobPart>);

impl FinishedJobParts {
    pub fn has(&self, job: u64, share: Share) -> bool {
        self.0.iter().any(|part| part.job == job && share_of(part) == share)
    }

    /// Records that this janitor has scanned all shards of its `share` for a job. Entries that it removed
    /// under an earlier share remain in the totals.
    pub fn finish(&mut self, job: u64, share: Share, gone: Sum) {
        let before = self.0.iter().find(|part| part.job == job).copied().unwrap_or_default();
        let pb::JanitorShare { index, count } = share.into();
        let files = before.files.saturating_add(gone.entries);
        let bytes = before.bytes.saturating_add(gone.bytes);
        self.0.retain(|part| part.job != job);
        self.0.push(pb::JobPart { job, index, count, files, bytes });
    }

    /// Forgets the parts of jobs that have ended (JA-5).
    pub fn retain(&mut self, open: &[pb::Job]) {
        self.0.retain(|part| open.iter().any(|job| job.id == part.job));
    }

    pub fn report(&self) -> Vec<pb::JobPart> {
        self.0.clone()
    }

    /// Returns the total that all janitors have removed for a job, if their parts cover every shard.
    pub fn whole<'a>(&'a self, job: u64, others: impl Iterator<Item = &'a pb::JanitorUpkeep>) -> Option<Sum> {
        let all = others.flat_map(|other| &other.parts).chain(&self.0);
        let parts = all.filter(|part| part.job == job).collect::<Vec<_>>();
        let is_covered = ShardId::all().all(|shard| parts.iter().any(|part| share_of(part).owns(shard)));
        let add = |sum: Sum, part: &&pb::JobPart| Sum {
            entries: sum.entries.saturating_add(part.files),
            bytes: sum.bytes.saturating_add(part.bytes),
        };
        is_covered.then(|| parts.iter().fold(Sum::default(), add))
    }
}

fn share_of(part: &pb::JobPart) -> Share {
    Share::new(part.index, part.count)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Sum = Sum { entries: 1, bytes: 10 };

    fn reported(job: u64, index: u32, count: u32) -> pb::JanitorUpkeep {
        let mut parts = FinishedJobParts::default();
        parts.finish(job, Share::new(index, count), ONE);
        pb::JanitorUpkeep { parts: parts.report(), ..Default::default() }
    }

    #[test]
    fn collection_job_ends_only_when_janitors_have_covered_every_shard() {
        let mut own = FinishedJobParts::default();
        own.finish(7, Share::new(0, 3), ONE);
        assert_eq!(own.whole(7, [reported(7, 1, 3), reported(6, 2, 3)].iter()), None);
        let whole = own.whole(7, [reported(7, 1, 3), reported(7, 2, 3)].iter());
        assert_eq!(whole, Some(Sum { entries: 3, bytes: 30 }));
        // The third janitor has died, and the second has finished its new share.
        assert_eq!(own.whole(7, [reported(7, 1, 2)].iter()), None);
        assert!(own.has(7, Share::new(0, 3)) && !own.has(7, Share::new(0, 2)));
        own.finish(7, Share::new(0, 2), ONE);
        assert_eq!(own.whole(7, [reported(7, 1, 2)].iter()), Some(Sum { entries: 3, bytes: 30 }));
        own.retain(&[]);
        assert_eq!(own.report(), []);
    }
}
