//! Decides which janitor erases a shard's garbage (JA-15), and which findings it leaves to the chosen (lead)
//! janitor. Also handles the references to shared data (loans) that a page of garbage lists: on which shards
//! they are released, and which garbage records may then be deleted (JA-12).

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::limits::LENDERS_MAX;
use eggs_proto::{InodeId, ShardId, pb};

use crate::Share;

/// Returns the shards whose garbage is erased by the janitor with this `boot` id.
///
/// A cluster map from a version without backups does not say which garbage a backup still needs (the
/// horizon). Only the chosen (lead) janitor may act on such a map, because no backup starts without that
/// janitor (BK-2).
pub fn share(map: &pb::ClusterMapReply, boot: u64) -> Share {
    if map.backup_settings.is_some() {
        return Share::of_upkeep(map, boot);
    }
    let is_chosen = map.janitor.as_ref().is_some_and(|janitor| janitor.alive && janitor.boot == boot);
    if is_chosen { Share::ALL } else { Share::NONE }
}

/// Findings from erasing garbage that only the chosen (lead) janitor acts on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Referred {
    /// How often the erasure of garbage has had to wait for a new backup.
    pub backups_wanted: u64,
    /// The shards with file versions that are marked for restriping. A restripe must not overlap a backup
    /// round (BK-6).
    pub marked: BTreeSet<ShardId>,
    /// Whether a shard may have lost shared references (loans). One fsck checks all shards.
    pub is_unsure: bool,
}

impl Referred {
    /// Combines the findings that these janitors have reported for the chosen (lead) janitor to act on.
    pub fn of<'a>(reports: impl Iterator<Item = &'a pb::JanitorUpkeep>) -> Referred {
        let mut all = Referred::default();
        for report in reports {
            all.backups_wanted = all.backups_wanted.wrapping_add(report.backups_wanted);
            all.marked.extend(report.marked_shards.iter().copied().map(ShardId));
            all.is_unsure |= report.are_loans_unsure;
        }
        all
    }

    pub fn report(&self, report: &mut pb::JanitorUpkeep) {
        report.backups_wanted = self.backups_wanted;
        report.marked_shards = self.marked.iter().map(|shard| shard.0).collect();
        report.are_loans_unsure = self.is_unsure;
    }
}

/// The references to shared data (loans) that one request releases.
#[derive(Debug, Clone, PartialEq)]
pub struct Return {
    /// The shard of the source files whose data was shared. If it purges some of those files, it has new
    /// garbage.
    pub shard: ShardId,
    pub op: pb::ReturnLoans,
    /// The request that deletes the released references (loans) from the garbage list of the shard that
    /// reported them. Must be sent only after `op` has succeeded.
    pub forget: pb::ForgetGarbage,
}

/// Builds the requests that release these references to shared data (loans). The requests are independent of
/// each other.
pub fn returns(loans: &[pb::GarbageLoan]) -> Vec<Return> {
    let mut shards = BTreeMap::<ShardId, Vec<pb::GarbageLoan>>::new();
    for &loan in loans {
        shards.entry(InodeId(loan.lender).shard()).or_default().push(loan);
    }
    let loan = |listed: &pb::GarbageLoan| pb::Loan { lender: listed.lender, borrower: listed.borrower };
    let mut returns = Vec::new();
    for (shard, listed) in shards {
        returns.extend(listed.chunks(LENDERS_MAX).map(|listed| Return {
            shard,
            op: pb::ReturnLoans { loans: listed.iter().map(loan).collect() },
            forget: pb::ForgetGarbage { loans: listed.to_vec(), ..Default::default() },
        }));
    }
    returns
}

/// Returns the file after which the next page starts, or `None` if the page is empty and therefore the last.
pub fn last_file(page: &pb::ListGarbageReply) -> Option<InodeId> {
    let listed = page.blocks.last().map(|block| block.file).max(page.loans.last().map(|loan| loan.file));
    listed.max((page.looked_at != 0).then_some(page.looked_at)).map(InodeId)
}

#[cfg(test)]
mod tests {
    use eggs_proto::InodeType;

    use super::*;

    /// BK-2.
    #[test]
    fn garbage_work_is_shared_only_if_the_map_has_backup_settings() {
        let member = |index: u32| pb::JanitorMember {
            boot: u64::from(index) + 1,
            upkeep_share: Some(Share::new(index, 2).into()),
            ..Default::default()
        };
        let members = vec![member(0), member(1)];
        let janitor = Some(pb::JanitorInfo { boot: 1, alive: true, members, ..Default::default() });
        let mut map = pb::ClusterMapReply { janitor, ..Default::default() };
        assert_eq!([1, 2].map(|boot| share(&map, boot)), [Share::ALL, Share::NONE]);
        map.backup_settings = Some(pb::BackupSettings::default());
        assert_eq!(
            [1, 2, 3].map(|boot| share(&map, boot)),
            [Share::new(0, 2), Share::new(1, 2), Share::NONE]
        );
    }

    #[test]
    fn garbage_findings_of_all_janitors_are_combined() {
        let referred = |backups_wanted, marked: &[u8], is_unsure| {
            let marked = marked.iter().copied().map(ShardId).collect();
            Referred { backups_wanted, marked, is_unsure }
        };
        let reports = [referred(2, &[0, 255], true), referred(3, &[7], false)].map(|referred| {
            let mut report = pb::JanitorUpkeep::default();
            referred.report(&mut report);
            report
        });
        assert_eq!(Referred::of(reports.iter()), referred(5, &[0, 7, 255], true));
    }

    #[test]
    fn releases_of_shared_data_are_batched_by_shard_with_matching_cleanup_requests() {
        let listed = |n: usize| {
            let lender = InodeId::new(InodeType::File, ShardId(u8::from(n == 5)), n as u64).0;
            pb::GarbageLoan { file: 9, lender, borrower: 7 }
        };
        let returns = returns(&(0..LENDERS_MAX + 3).map(listed).collect::<Vec<_>>());
        let sizes = returns.iter().map(|one| (one.shard.0, one.op.loans.len())).collect::<Vec<_>>();
        assert_eq!(sizes, [(0, LENDERS_MAX), (0, 2), (1, 1)]);
        for Return { op, forget, .. } in returns {
            let forgotten = forget.loans.iter().map(|loan| pb::Loan { lender: loan.lender, borrower: 7 });
            assert!(forgotten.eq(op.loans));
        }
    }
}
