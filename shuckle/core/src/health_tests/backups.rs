//! Tests which registry rows go into a backup, admin requests about backups, and how the map reports them.

use bytes::Bytes;
use eggs_machine::Batch;
use eggs_proto::backups::{
    HOLD_MAX, KEEP_DEFAULT, KEEP_MAX, KEEP_MIN, LATE_AFTER, OVERDUE_AFTER, are_overdue,
};
use eggs_proto::limits::{CLASS_CLOUD, LEVEL_0_4_0};
use eggs_proto::{Date, InodeId, Message, flags};
use pb::change_backups::Change;

use super::*;
use crate::backups::{BackupSummary, read_rows};
use crate::findings;
use crate::machine::tests::code;
use crate::{Kind, limited, routes};

pub(super) const BUCKET: u64 = 9;
pub(super) const DIRECTORY: u64 = InodeId::ROOT.0 + 256;

pub(super) fn bucket_report(id: u64) -> pb::BlockServiceReport {
    let path = format!("s3://b/{id}");
    pb::BlockServiceReport { storage_class: CLASS_CLOUD.into(), path, is_encrypted: true, ..report(id) }
}

/// Creates a closed single-host cluster at feature level 4, with disks 1 to 8 and a bucket.
pub(super) fn cluster() -> TestRegistry {
    let mut registry = TestRegistry::new(Duration::ZERO);
    registry.whole();
    registry.apply(Command::RaiseLevel(pb::RaiseLevel { level: LEVEL_0_4_0 }));
    registry.apply(Command::Close(pb::Close {}));
    registry.ok(&disks("b:1", (1..=8).map(report).collect()));
    registry.ok(&disks("b:1", vec![bucket_report(BUCKET)]));
    registry
}

impl TestRegistry {
    /// Applies a command that must succeed.
    pub(super) fn apply(&mut self, command: Command) -> Reply {
        self.now += 1;
        let reply = apply(&mut self.table, self.now, command);
        assert_eq!(code(&reply), 0, "{reply:?}");
        reply
    }

    /// Sends a request that must succeed.
    pub(super) fn change(&mut self, op: &Op) -> Reply {
        let reply = self.request(op);
        assert_eq!(code(&reply), 0, "{op:?}: {reply:?}");
        reply
    }

    /// Reads all pages of backup rows. Returns the rows and the number of pages.
    pub(super) fn backup(&self) -> (MemoryTable, usize) {
        let mut backup = MemoryTable::default();
        let mut op = pb::ReadRegistry::default();
        let mut pages = 0;
        loop {
            let page = read_rows(&self.table, &op).unwrap();
            pages += 1;
            assert!(page.rows[0].key > op.after && page.rows.is_sorted_by_key(|row| row.key.clone()));
            op.after = page.rows.last().unwrap().key.clone();
            backup.apply(Batch {
                changes: page.rows.into_iter().map(|row| (row.key, Some(row.value))).collect(),
            });
            if !page.more {
                return (backup, pages);
            }
        }
    }

    fn digest(&self) -> Bytes {
        read_rows(&self.table, &pb::ReadRegistry::default()).unwrap().digest
    }

    fn version(&mut self) -> u64 {
        let Reply::Map(map) = self.request(&Op::Map(pb::ClusterMap::default())) else { panic!("no map") };
        map.version
    }

    /// Sends a heartbeat from the janitor `boot`, whose three disks are current up to `current_at`. Returns
    /// whether the janitor should refresh its map.
    fn beat_janitor(&mut self, boot: u64, current_at: u64) -> bool {
        let place = |block_service| pb::BackupPlace {
            block_service,
            cut: current_at.min(START),
            current_at,
            since: START,
            ..Default::default()
        };
        let backups = pb::BackupReport { places: (1..=3).map(place).collect(), ..Default::default() };
        let Reply::Registered(answer) = self.request(&janitor(boot, Some(backups))) else {
            panic!("refused")
        };
        answer.refresh_map
    }
}

fn janitor(boot: u64, backups: Option<pb::BackupReport>) -> Op {
    let host = "j".to_owned();
    let address = "j:1".to_owned();
    Op::RegisterJanitor(pb::RegisterJanitor { boot, host, address, backups, ..Default::default() })
}

pub(super) fn backups(change: Change) -> Op {
    Op::ChangeBackups(pb::ChangeBackups { change: Some(change) })
}

pub(super) fn add_bucket(block_service: u64, keep: Duration) -> Op {
    backups(Change::AddBucket(pb::BackupBucket {
        block_service,
        keep_ns: keep.as_nanos() as u64,
        added_at: 0,
    }))
}

pub(super) fn add_user(name: &str) -> Op {
    let secret_hash = Bytes::copy_from_slice(blake3::hash(name.as_bytes()).as_bytes());
    Op::AddUser(pb::AddUser {
        name: name.to_owned(),
        role: pb::UserRole::Reader.into(),
        secret_hash,
        ..Default::default()
    })
}

pub(super) fn put_pin(name: &str, instant: u64) -> Op {
    let pin = pb::Pin { name: name.to_owned(), directory: DIRECTORY, instant, ..Default::default() };
    Op::PutPin(pb::PutPin { pin: Some(pin), ..Default::default() })
}

/// Adds an export, and reports a round of it.
pub(super) fn add_export(registry: &mut TestRegistry) -> pb::Export {
    let export = pb::Export { directory: DIRECTORY, bucket: "s3://e".to_owned(), ..Default::default() };
    let add = Op::ChangeExport(pb::ChangeExport { change: Some(pb::change_export::Change::Add(export)) });
    let Reply::Exports(mut added) = registry.change(&add) else { panic!("no export") };
    let export = added.exports.remove(0);
    export_round(registry, &export);
    export
}

fn export_round(registry: &mut TestRegistry, export: &pb::Export) {
    let complete_at = registry.now;
    registry.change(&put_pin(&export.pin_name(complete_at), complete_at));
    let owner = vec![pb::StoreBirthmark { store: 30, birthmark: complete_at }];
    let change = Some(pb::change_export::Change::Report(pb::Export { complete_at, owner, ..export.clone() }));
    registry.change(&Op::ChangeExport(pb::ChangeExport { change }));
}

/// Tests invariant RG-38.
#[test]
fn digest_changes_with_stored_settings_but_not_while_idle() {
    let mut registry = cluster();
    let export = add_export(&mut registry);
    registry.change(&add_user("gone"));
    registry.change(&Op::RemoveUser(pb::RemoveUser { name: "gone".to_owned() }));
    let idle = registry.digest();
    let before = registry.table.clone();
    registry.apply(Command::RaiseEpoch(pb::RaiseEpoch { epoch: 1, ..Default::default() }));
    for epoch in 2..9 {
        registry.apply(Command::RaiseEpoch(pb::RaiseEpoch { epoch, ..Default::default() }));
    }
    registry.apply(Command::RaisePurgeFence(START));
    let sample = Some(pb::Sample { start: START, ..Default::default() });
    registry.apply(Command::RecordHistory(pb::RecordHistory { sample, events: vec![Default::default()] }));
    registry.ok(&disks(
        "b:2",
        vec![pb::BlockServiceReport { capacity_bytes: 9000, used_bytes: 8000, ..report(1) }],
    ));
    export_round(&mut registry, &export);
    for change in [Change::Ask(true), Change::HoldNs(SECOND), Change::EndDrill(Default::default())] {
        registry.change(&backups(change));
    }
    assert_ne!(registry.table, before);
    assert_eq!(registry.digest(), idle);
    let known =
        read_rows(&registry.table, &pb::ReadRegistry { known_digest: idle.clone(), ..Default::default() });
    let known = known.unwrap();
    assert_eq!((known.rows.len(), known.level, known.addresses.len()), (0, LEVEL_0_4_0, 3));

    let mut last = idle;
    let kind = pb::JanitorTaskKind::JanitorTaskRestripe.into();
    let role = pb::UserRole::Reader.into();
    for op in [
        add_user("ann"),
        Op::SetGrant(pb::SetGrant {
            user: "ann".to_owned(),
            directory: DIRECTORY,
            role,
            ..Default::default()
        }),
        Op::ChangeUserGroup(pb::ChangeUserGroup { name: "lab".to_owned(), ..Default::default() }),
        Op::SetUser(pb::SetUser { name: "ann".to_owned(), expires_at: Some(u64::MAX), ..Default::default() }),
        put_pin("s", registry.now),
        Op::PutJob(pb::PutJob { kind, directory: DIRECTORY, ..Default::default() }),
        set_flags(&[1], flags::NO_WRITE),
        disks("b:1", vec![report(20)]),
        add_bucket(BUCKET, KEEP_DEFAULT),
        Op::PauseCollection(pb::PauseCollection { paused: true, trusts_clock: false }),
    ] {
        registry.change(&op);
        assert_ne!(std::mem::replace(&mut last, registry.digest()), last, "{op:?}");
    }
    for _ in 0..2 {
        let command = Some(Command::NoteChange(Default::default()));
        let noted = pb::RegistryCommand { command, audit: Some(Default::default()), date: 0 };
        crate::machine::tests::apply_bytes(&mut registry.table, START, &noted.encode_to_vec());
        assert_ne!(std::mem::replace(&mut last, registry.digest()), last, "the audit log");
    }
}

/// Tests invariant RG-38.
#[test]
fn backup_is_paged_and_contains_no_disk_keys() {
    let mut registry = cluster();
    registry.change(&add_user("ann"));
    registry.change(&Op::Invite(pb::Invite { number_hash: vec![1; 32].into() }));
    let (backup, pages) = registry.backup();
    let tags = backup.iter().map(|(key, _)| key[0]).collect::<Vec<_>>();
    assert_eq!((&tags[..], pages), (&b"BBBBBBBBBMU"[..], 1));
    assert!(schema::block_services(&backup).unwrap().iter().all(|(_, row)| row.key.is_empty()));

    let row = pb::UserRow { secret_hash: vec![0; 300_000].into(), ..Default::default() };
    let row = Bytes::from(row.encode_to_vec());
    let large = |n: u64| (schema::user_key(&format!("u{n}")).into(), Some(row.clone()));
    registry.table.apply(Batch { changes: (0..9).map(large).collect() });
    let (backup, pages) = registry.backup();
    assert_eq!((backup.len(), pages), (tags.len() + 9, 3));

    registry.table.apply(Batch { changes: vec![(Bytes::from_static(b"Z"), Some(Bytes::new()))] });
    assert!(
        read_rows(&registry.table, &pb::ReadRegistry::default()).is_err(),
        "an unknown row must not be skipped silently"
    );
}

#[test]
fn backup_settings_are_validated_and_protect_their_bucket() {
    use RegistryError::{Conflict, Malformed, NotFound, UnsupportedVersion};
    let mut old = TestRegistry::new(Duration::ZERO);
    old.refused(&backups(Change::Ask(true)), UnsupportedVersion, "until all hosts are upgraded");
    assert_eq!(old.map().backup_settings, None);

    let mut registry = cluster();
    registry.ok(&disks("b:1", vec![bucket_report(10), bucket_report(11)]));
    registry.ok(&set_flags(&[11], flags::DECOMMISSIONED));
    let before = registry.table.clone();
    let second = Duration::from_secs(1);
    for (op, error, words) in [
        (add_bucket(77, KEEP_DEFAULT), NotFound, ""),
        (add_bucket(1, KEEP_DEFAULT), Conflict, "/disks/01 is no bucket"),
        (add_bucket(11, KEEP_DEFAULT), Conflict, "takes no new blocks"),
        (add_bucket(BUCKET, KEEP_MIN.saturating_sub(second)), Malformed, "60 min to 366 days"),
        (add_bucket(BUCKET, KEEP_MAX + second), Malformed, "60 min to 366 days"),
        (backups(Change::HoldNs(HOLD_MAX.as_nanos() as u64 + 1)), Malformed, "at most 50 min"),
        (backups(Change::RemoveBucket(true)), NotFound, "no bucket has the backups"),
        (Op::ChangeBackups(Default::default()), Malformed, "no change"),
    ] {
        registry.refused(&op, error, words);
        assert_eq!(registry.table, before, "RG-2: {op:?}");
    }

    registry.change(&add_bucket(BUCKET, KEEP_DEFAULT));
    let added_at = registry.now;
    registry.change(&add_bucket(BUCKET, KEEP_MAX));
    let bucket = pb::BackupBucket { block_service: BUCKET, keep_ns: KEEP_MAX.as_nanos() as u64, added_at };
    assert_eq!(registry.map().backup_settings.unwrap().bucket, Some(bucket));
    registry.refused(&add_bucket(10, KEEP_DEFAULT), Conflict, "`eggsctl backup rm` first");
    let drain = set_flags(&[1, BUCKET], flags::DECOMMISSIONED);
    registry.refused(&drain, Conflict, "`eggsctl backup rm` first");
    registry.change(&backups(Change::RemoveBucket(true)));
    registry.ok(&drain);

    registry.change(&backups(Change::HoldNs(SECOND)));
    assert_eq!(registry.map().backup_settings.unwrap().held_until, registry.now + SECOND);
    let drill = pb::BackupDrill { problem: "é\n".repeat(1000), ..Default::default() };
    let Reply::BackupSettings(settings) = registry.change(&backups(Change::EndDrill(drill))) else {
        panic!()
    };
    let drill = settings.drill.unwrap();
    assert_eq!((settings.held_until, drill.ended_at), (0, registry.now));
    assert!(drill.problem.starts_with("é é ") && drill.problem.len() <= validate::PROBLEM_BYTES_MAX);
}

/// Tests invariant BK-7.
#[test]
fn locked_snapshot_blocks_changes_that_would_discard_backups() {
    let mut registry = cluster();
    registry.change(&add_bucket(BUCKET, KEEP_DEFAULT));
    let now = Time(registry.now);
    let pin =
        pb::Pin { name: "s".to_owned(), directory: InodeId::ROOT.0, instant: now.0, ..Default::default() };
    let pin = Some(pb::Pin { locked_until: now.0 + 100 * SECOND, ..pin });
    registry.change(&Op::PutPin(pb::PutPin { pin, ..Default::default() }));
    for (op, is_refused) in [
        (backups(Change::RemoveBucket(true)), true),
        (add_bucket(BUCKET, KEEP_MIN), true),
        (add_bucket(BUCKET, KEEP_MAX), false),
        (backups(Change::Ask(true)), false),
    ] {
        let refusal =
            registry.health.refusal_for_lock(&registry.table, &op, now, Date::uncorrected(now)).unwrap();
        assert_eq!(refusal.is_some(), is_refused, "{op:?}");
    }

    // A new leader in `eggsctl up` treats all disks as down until it receives their heartbeats.
    registry.restart(Duration::ZERO);
    for is_refused in [true, false] {
        let op = set_flags(&[1], flags::NO_READ);
        let now = Time(registry.now);
        let refusal =
            registry.health.refusal_for_lock(&registry.table, &op, now, Date::uncorrected(now)).unwrap();
        assert_eq!(refusal.is_some(), is_refused);
        registry.pass(STALE_AFTER);
    }
}

#[test]
fn janitor_is_notified_once_of_new_settings() {
    let mut registry = cluster();
    assert!(!registry.beat_janitor(1, START));
    for _ in 0..2 {
        registry.change(&backups(Change::Ask(true)));
        assert!(registry.beat_janitor(1, START));
        assert!(!registry.beat_janitor(1, START));
    }
}

/// Tests invariants RG-7, RG-32 and RG-37.
#[test]
fn backup_reports_change_the_map_version_only_on_real_changes() {
    let mut registry = cluster();
    let before = registry.map();
    registry.ok(&disks("b:1", vec![pb::BlockServiceReport { backup_bytes: 5, device: 6, ..report(1) }]));
    let mut store = Beat::new(20, StoreCrossdir, "a").led(&[256], 1, &[20]);
    (store.0.level, store.0.closed_below, store.0.device) = (LEVEL, LEVEL, 7);
    registry.ok(&store.op());
    registry.beat_janitor(1, START);
    let map = registry.map();
    assert_eq!((map.block_services[0].backup_bytes, map.block_services[0].device), (5, 6));
    assert!(map.block_services[8].is_encrypted && map.stores[1].device == 7);
    let mut backups = BackupSummary::of(&map).unwrap();
    assert_eq!(backups.line(), "on 3 disks, 0 s old");
    backups.places.clear();
    assert_eq!(backups.line(), "of unknown age; 1 disk has backup files");
    assert_eq!(routes(&map), routes(&before));
    assert_eq!(limited::map(&map), limited::map(&before));

    // Only the janitor sends heartbeats after this point, so nothing else changes.
    registry.pass(LATE_AFTER);
    registry.beat_janitor(1, registry.now);
    let version = registry.version();
    let logged = registry.logged;
    registry.pass(OVERDUE_AFTER);
    let last = registry.now;
    registry.beat_janitor(1, last);
    assert_eq!((registry.version(), registry.logged), (version, logged));
    // A janitor that caches its map must still learn that its backups are overdue.
    let mut versions = BTreeSet::from([version]);
    for (pause, is_overdue) in [(LATE_AFTER, false), (OVERDUE_AFTER, true)] {
        registry.pass(pause);
        registry.beat_janitor(1, last);
        assert_eq!(are_overdue(&registry.map()), is_overdue);
        assert!(versions.insert(registry.version()));
    }

    let places = vec![pb::BackupPlace::default(); 17];
    let many = janitor(1, Some(pb::BackupReport { places, ..Default::default() }));
    registry.refused(&many, RegistryError::Malformed, "places of backups");
}

#[test]
fn janitor_gets_a_grace_period_after_each_start() {
    let found = |registry: &TestRegistry| {
        let kinds = findings::of(&registry.map()).into_iter().map(|finding| finding.kind);
        kinds.filter(|kind| matches!(kind, Kind::BackupLate | Kind::BackupOverdue)).collect::<Vec<_>>()
    };
    let mut registry = cluster();
    registry.pass(OVERDUE_AFTER);
    assert_eq!(found(&registry), [], "without a janitor");
    // The first janitor is an older version, and the second has found no disk.
    for (boot, report) in [(1, None), (2, Some(pb::BackupReport::default()))] {
        let beat = janitor(boot, report);
        for (pause, expected) in [
            (Duration::ZERO, &[][..]),
            (LATE_AFTER, &[Kind::BackupLate]),
            (OVERDUE_AFTER, &[Kind::BackupOverdue]),
        ] {
            registry.pass(pause);
            registry.ok(&beat);
            assert_eq!(found(&registry), expected, "{boot} after {pause:?}");
        }
    }
    // Soon after it starts, a new registry leader believes a janitor's report that the backups are old.
    registry.restart(Duration::ZERO);
    registry.beat_janitor(3, START);
    assert!(!are_overdue(&registry.map()));
    registry.pass(LATE_AFTER);
    registry.beat_janitor(3, START);
    assert_eq!(found(&registry), [Kind::BackupOverdue]);
    registry.beat_janitor(3, registry.now);
    assert_eq!(found(&registry), []);
}
