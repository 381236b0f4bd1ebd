//! Shard 0 issues unique numbers.

use eggs_proto::limits::{
    DIRECTORIES_SKIPPED_BY_RESTORE, NUMBER_END, NUMBERS_TAKEN, RESTORES_MAX, SKIPPED_BY_RESTORE,
    SKIPPED_NUMBERS,
};
use eggs_proto::pb::write_result::Result as Answer;
use eggs_proto::{ShardError, ShardId};
use eggs_shard_core::schema;

use super::*;

#[test]
fn only_shard_0_issues_numbers_and_never_repeats() {
    let take = || Op::TakeNumbers(pb::TakeNumbers {});
    assert_eq!(Shard::raised().refused(take()), ShardError::Malformed);
    let mut shard = Shard::new(0);
    shard.raise();
    assert_eq!(shard.shard, ShardId(0));
    for n in 1..4 {
        assert_eq!(shard.ok(take()), Answer::Numbers(pb::NumbersReply { first: n * NUMBERS_TAKEN }));
    }
    shard.verify();
}

/// BK-4.
#[test]
fn each_restore_gets_its_own_id_range() {
    let restored = |restores| {
        let mut shard = Shard::new(0);
        shard.raise();
        shard.apply(&logged(Some(Op::SkipNumbers(pb::SkipNumbers { restores }))));
        shard
    };
    for restores in [1, 2, RESTORES_MAX] {
        let shard = restored(restores);
        let meta: pb::ShardMetaRow = schema::get(&shard.table, schema::META_KEY).unwrap().unwrap();
        let skipped = u64::from(restores) * SKIPPED_BY_RESTORE;
        let counters = [meta.next_file, meta.next_symlink, meta.next_block];
        assert_eq!((counters, meta.next_number), ([skipped + 1; 3], skipped));
        assert_eq!(meta.next_directory, u64::from(restores) * DIRECTORIES_SKIPPED_BY_RESTORE + 1);
        assert_eq!(eggs_shard_core::weight(&shard.table).unwrap(), 0);
    }
    assert_eq!(restored(u32::MAX).refused(Op::TakeNumbers(pb::TakeNumbers {})), ShardError::Internal);
}

/// The lost replicas may have issued numbers too.
#[test]
fn shard_recovered_from_last_replica_skips_numbers() {
    let skip = || logged(Some(Op::SkipNumbers(pb::SkipNumbers::default())));
    let take = |shard: &mut Shard| match shard.one(Op::TakeNumbers(pb::TakeNumbers {})).1 {
        Ok(Answer::Numbers(pb::NumbersReply { first })) => Ok(first),
        Ok(other) => panic!("{other:?}"),
        Err(error) => Err(error),
    };
    let mut shard = Shard::new(0);
    shard.apply(&skip());
    let meta: pb::ShardMetaRow = schema::get(&shard.table, schema::META_KEY).unwrap().unwrap();
    assert_eq!(meta.next_number, 0, "0.1.0 does not have it");
    shard.raise();
    assert_eq!(take(&mut shard), Ok(NUMBERS_TAKEN));
    shard.apply(&skip());
    assert_eq!(take(&mut shard), Ok(2 * NUMBERS_TAKEN + SKIPPED_NUMBERS));
    // Repeated skips never pass the end of the range, where other ids begin.
    for _ in 0..NUMBER_END / SKIPPED_NUMBERS {
        shard.apply(&skip());
    }
    assert_eq!(take(&mut shard), Err(ShardError::Internal));
    shard.verify();
}
