//! Tests the registry of a restored cluster, and growing that cluster back to several hosts.

use eggs_machine::group;
use eggs_proto::backups::{KEEP_DEFAULT, awaits_review};
use eggs_proto::limits::{LEVEL_0_4_0, LEVEL_TIERS};
use eggs_proto::pass::Pass;
use eggs_proto::{ClusterId, flags};

use super::backups::{BUCKET, DIRECTORY, add_bucket, add_export, add_user, bucket_report, cluster, put_pin};
use super::*;
use crate::machine::tests::{apply_bytes, code};
use crate::restored::{Restored, contents, rows};
use crate::{Kind, State, findings, get_pass, hello, skip_command};

const STORES: [(u64, StoreKind); 3] = [(41, StoreShard), (42, StoreCrossdir), (43, StoreShuckle)];

/// Creates the original cluster, with the user ann and her grant.
fn old_cluster() -> TestRegistry {
    let mut old = cluster();
    old.change(&add_user("ann"));
    old.change(&grant("ann", DIRECTORY));
    old.change(&Op::FinishArea(pb::FinishArea {
        number: 1,
        done: pb::AreaState::Marking.into(),
        ..Default::default()
    }));
    old
}

fn grant(user: &str, directory: u64) -> Op {
    let role = pb::UserRole::Writer.into();
    Op::SetGrant(pb::SetGrant { user: user.to_owned(), directory, role, ..Default::default() })
}

fn restripe(directory: u64) -> Op {
    let kind = pb::JanitorTaskKind::JanitorTaskRestripe.into();
    Op::PutJob(pb::PutJob { kind, directory, ..Default::default() })
}

fn new_cluster(cut: u64, restores: u32) -> Restored {
    Restored {
        cluster: ClusterId([2; 16]),
        restores,
        restores_of_backup: 0,
        cut: Time(cut),
        now: Time(cut + 60 * SECOND),
        stores: STORES.map(|(id, kind)| (StoreId(id), kind)).to_vec(),
        host: "n".to_owned(),
        has_old_secret: true,
        newer: None,
        is_read_only: false,
        skipped_blocks: Vec::new(),
    }
}

/// Creates a registry that has just started from the backup rows, and is still waiting for heartbeats.
fn start(backup: &MemoryTable, restored: &Restored) -> TestRegistry {
    let mut registry = TestRegistry::new(Duration::ZERO);
    registry.table = rows(backup, restored).unwrap();
    registry.now = restored.now.0;
    registry.restart(STALE_AFTER);
    registry
}

/// Sends the heartbeats of a host. The stores of host `n` lead all groups. The store ids of other hosts are
/// offset by `first`.
fn beat_host(registry: &mut TestRegistry, host: &str, first: u64) {
    for (id, kind) in STORES {
        let groups = crate::groups_of(kind).map(|group| u32::from(group.0)).collect::<Vec<_>>();
        let mut beat = match host {
            "n" => Beat::new(id, kind, host).led(&groups, 1, &[id]),
            _ => Beat::new(first + id, kind, host),
        };
        (beat.0.level, beat.0.closed_below) = (LEVEL, LEVEL);
        registry.ok(&beat.op());
    }
}

fn pass(registry: &TestRegistry, name: &str) -> Pass {
    let op = pb::GetPass { name: name.to_owned(), secret: name.as_bytes().to_vec().into() };
    get_pass(&registry.table, &op).unwrap().unwrap()
}

/// Tests invariant RG-39.
#[test]
fn a_restored_cluster_works_on_one_host_and_waits_for_an_admin() {
    let mut old = old_cluster();
    old.change(&add_bucket(BUCKET, KEEP_DEFAULT));
    let (backup, _) = old.backup();
    let listed = contents(&backup).unwrap();
    assert_eq!((listed.users.len(), listed.disks.len(), listed.bucket), (1, 9, Some(BlockServiceId(BUCKET))));
    assert_eq!((&listed.disks[0].host[..], &listed.disks[0].path[..]), ("b", "/disks/01"));
    let restored = new_cluster(old.now, 1);
    let mut new = start(&backup, &restored);
    assert!(group::clock(&new.table).unwrap() > restored.now);
    assert_eq!(hello(&new.table).unwrap().unwrap().cluster_id, [2; 16][..]);
    assert!(
        new.map().block_services.iter().all(|disk| disk.flags & flags::STALE != 0),
        "no disk has reported yet"
    );

    beat_host(&mut new, "n", 0);
    new.ok(&disks_of(1, "n:1", (1..=8).map(report).chain([bucket_report(BUCKET)]).collect()));
    assert_eq!(new.plan(), 0);
    let mut map = new.map();
    assert!(map.groups.iter().all(|group| group.founding.is_empty() && group.alive));
    // These heartbeats have no counts of spans.
    map.spans = None;
    assert_eq!(crate::summarize(&map).state, State::Healthy, "{:?}", findings::of(&map));
    let restore = findings::of(&map).into_iter().find(|finding| finding.kind == Kind::Restored).unwrap();
    assert_eq!(restore.command.unwrap(), "eggsctl gc run");
    assert!(map.collection_paused && awaits_review(&map));

    new.ok(&Op::PauseCollection(pb::PauseCollection { paused: false, trusts_clock: false }));
    let map = new.map();
    assert!(!map.collection_paused && !awaits_review(&map));
    let settings = map.backup_settings.unwrap();
    assert!(settings.restores == 1 && settings.has_bucket(BUCKET));
}

/// Tests invariant RG-3.
#[test]
fn a_restored_disk_gets_its_key_from_its_first_working_report() {
    let old = old_cluster();
    let mut new = start(&old.backup().0, &new_cluster(old.now, 1));
    let key =
        |new: &TestRegistry, id| schema::block_service(&new.table, BlockServiceId(id)).unwrap().unwrap().key;
    let other_key = pb::BlockServiceReport { key: vec![77; 32].into(), ..report(1) };
    new.ok(&disks_of(
        1,
        "c:1",
        vec![pb::BlockServiceReport { problem: "gone".to_owned(), ..other_key.clone() }],
    ));
    assert!(key(&new, 1).is_empty());
    // The second disk has not moved, so its key is the only change.
    new.ok(&disks_of(1, "c:1", vec![report(1)]));
    new.ok(&disks_of(2, "b:1", vec![report(2)]));
    assert_eq!((key(&new, 1), key(&new, 2)), (report(1).key, report(2).key));
    assert_eq!(new.code(&disks_of(1, "c:1", vec![other_key])), RegistryError::Conflict.code());
    assert_eq!(new.map().block_services[2].flags, flags::STALE, "it may be on another host");
}

/// Tests invariants BK-4 and RG-39.
#[test]
fn restore_reuses_no_ids_and_invalidates_old_access_tokens() {
    let mut old = old_cluster();
    let (backup, _) = old.backup();
    let cut = old.now;
    // After the backup, the old cluster goes through as many access token epochs as in an idle year.
    old.apply(Command::RaiseEpoch(pb::RaiseEpoch { epoch: 35_000, ..Default::default() }));
    let mut recovered = old_cluster();
    assert_eq!(code(&apply_bytes(&mut recovered.table, cut, &skip_command(0))), 0);
    let first = start(&backup, &new_cluster(cut, 1));
    let second = start(&backup, &new_cluster(cut, 2));
    let third = start(&first.backup().0, &Restored { restores_of_backup: 1, ..new_cluster(cut, 3) });
    let mut earlier = pass(&old, "ann");
    for new in [&first, &second, &third] {
        let access = new.map().access.unwrap();
        assert!(!earlier.is_good(&access));
        earlier = pass(new, "ann");
        assert!(earlier.is_good(&access) && earlier.grants.len() == 1);
    }
    let mut given = BTreeSet::new();
    for mut registry in [old, recovered, first, second, third] {
        registry.change(&add_user("bob"));
        registry.change(&grant("bob", DIRECTORY + 256));
        let Reply::Job(job) = registry.change(&restripe(DIRECTORY)) else { panic!("no job") };
        let bob = pass(&registry, "bob");
        for number in [("user", bob.number), ("area", bob.grants[0].area), ("job", job.id)] {
            assert!(given.insert(number), "{number:?}");
        }
    }
    assert!(rows(&backup, &new_cluster(cut, 0)).is_err());
    assert!(rows(&MemoryTable::default(), &new_cluster(cut, 1)).is_err());
}

/// The command must be rejected, because 0.3.0 replicas may apply the same log entry.
#[test]
fn command_to_skip_ids_is_rejected_below_feature_level_four() {
    let mut old = TestRegistry::new(Duration::ZERO);
    old.apply(Command::RaiseLevel(pb::RaiseLevel { level: LEVEL_TIERS }));
    let before = old.table.clone();
    let unknown = apply_bytes(&mut old.table, START, &[]);
    assert_eq!(apply_bytes(&mut old.table, START, &skip_command(0)), unknown);
    assert_eq!(old.table, before);
}

#[test]
fn work_that_may_be_newer_than_the_backup_is_redone_after_a_restore() {
    use pb::change_handover::Change;
    let mut old = old_cluster();
    old.change(&put_pin("before", old.now));
    let cut = old.now;
    let export = add_export(&mut old);
    old.change(&put_pin("after", old.now));
    old.change(&restripe(DIRECTORY));
    let jobs = vec![pb::JobProgress { id: 1, cursor: "far".into(), ..Default::default() }];
    old.apply(Command::PutJobProgress(pb::PutJobProgress { jobs }));
    let handover = |change| Op::ChangeHandover(pb::ChangeHandover { change: Some(change) });
    for state in [
        pb::HandoverState::HandoverWaiting,
        pb::HandoverState::HandoverRunning,
        pb::HandoverState::HandoverDone,
    ] {
        old.change(&handover(Change::Add(Default::default())));
        old.change(&handover(Change::Report(pb::Handover {
            id: old.now,
            state: state.into(),
            ..Default::default()
        })));
    }

    let new = start(&old.backup().0, &new_cluster(cut, 1)).table;
    let pins = schema::pins(&new).unwrap().into_iter().map(|pin| (pin.name, pin.instant)).collect::<Vec<_>>();
    assert_eq!(pins, [("after".to_owned(), cut), ("before".to_owned(), cut - 1)]);
    assert_eq!(schema::exports(&new).unwrap(), [pb::Export { complete_at: cut, ..export }]);
    assert_eq!(schema::areas(&new).unwrap()[0].state(), pb::AreaState::Marking);
    assert_eq!(schema::jobs(&new).unwrap()[0].progress, None);
    let handovers = schema::handovers(&new).unwrap().iter().map(pb::Handover::state).collect::<Vec<_>>();
    assert_eq!(handovers, [pb::HandoverState::HandoverRunning]);
}

/// Tests invariant RG-15.
#[test]
fn replica_count_is_raised_once_there_are_enough_hosts() {
    let old = old_cluster();
    let mut new = start(&old.backup().0, &new_cluster(old.now, 1));
    let raise = |replicas| Op::RaiseReplicas(pb::RaiseReplicas { replicas });
    beat_host(&mut new, "n", 0);
    beat_host(&mut new, "o", 100);
    new.refused(&raise(3), RegistryError::TooFewReplicas, "runs on 2 hosts");
    new.refused(&raise(2), RegistryError::Malformed, "1, 3 or 5");
    beat_host(&mut new, "p", 200);
    new.ok(&raise(3));
    new.refused(&raise(1), RegistryError::Conflict, "cannot be lowered");
    assert_eq!((new.map().replicas, new.map().level), (3, LEVEL_0_4_0));
    assert_eq!(
        hello(&new.table).unwrap().unwrap().replicas,
        1,
        "the settings of the first host still say so"
    );
    new.plan();
    assert_eq!(
        [0, 256, 257].map(|group| new.place(group).wanted),
        [[41, 141, 241], [42, 142, 242], [43, 143, 243]]
    );
}

/// Tests invariant RG-40.
#[test]
fn members_keep_the_grants_of_their_groups() {
    let mut old = old_cluster();
    old.change(&add_user("bob"));
    let add = vec!["bob".to_owned()];
    old.change(&Op::ChangeUserGroup(pb::ChangeUserGroup {
        name: "lab".to_owned(),
        add,
        ..Default::default()
    }));
    old.change(&grant("group:lab", DIRECTORY));
    let new = start(&old.backup().0, &new_cluster(old.now, 1));
    assert_eq!(pass(&new, "bob").grants, pass(&old, "ann").grants);
}
