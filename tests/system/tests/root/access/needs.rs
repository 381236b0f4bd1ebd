//! Tests every need against every destroyer, through every interface, on one shard and across two (ADR 0057).
//!
//! Each cell of the test matrix has a directory `work`, on which the destroyer runs, and a directory `data`
//! outside the area of the user with a grant. One client writes most files in quick succession, so all but
//! its first files use reserved places (ADR 0064).
//!
//! The cells alternate between one shard and two. With `EGGS_TEST_STRIDE=1`, each cell is tested with both.

use std::time::{Duration, Instant};

use eggs_client::{
    Client, Death, Durable, FileReader, InUse, KeptPast, Lifetime, LifetimeChange, ListOptions, LockChange,
    MoreAttributes, Replace, Snapshot, VersioningChange,
};
use eggs_client_core::needs::{Destroyer, Duty, Need};
use eggs_proto::access::Role;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::names::ANCHORED;
use eggs_proto::pass::Pass;
use eggs_proto::{InodeId, Time, pb};
use eggs_tests::{
    Ctl, TOO_LONG, Up, blocks, bytes, runtime, scratch, sized, until, until_hard_links_are_allowed,
    until_level,
};
use serde_json::json;

use super::plain::{Plain, key};
use super::rights::limited;

/// A file size at which a copy shares the original's bytes.
const SIZE: usize = 70_000;
/// Marker in the names of everything outside the areas, including its snapshots.
const HIDDEN: &str = "hidden";
/// Marker in the names of all snapshots.
const PINNED: &str = "pinned-";

#[derive(Debug, Clone, Copy, PartialEq)]
enum DestroyerInterface {
    Command,
    Library,
    CommandWithGrant,
    /// A command run by a user whose group has the grant.
    CommandOfMember,
    /// A raw request without client-side checks, as a 0.3.0 client would send.
    RequestWithGrant,
    /// A raw request by a cluster admin, which servers refuse only because of locks (BK-7, SH-31).
    RequestOfAdmin,
    Janitor,
    /// The janitor, under a quota that allows no history.
    Limit,
}

fn interfaces(destroyer: Destroyer) -> &'static [DestroyerInterface] {
    match destroyer {
        Destroyer::Purge => &[
            DestroyerInterface::Command,
            DestroyerInterface::Library,
            DestroyerInterface::CommandWithGrant,
            DestroyerInterface::CommandOfMember,
            DestroyerInterface::RequestWithGrant,
            DestroyerInterface::RequestOfAdmin,
        ],
        Destroyer::Collection => &[DestroyerInterface::Janitor],
        Destroyer::HistoryLimit => &[DestroyerInterface::Limit],
        // These columns need a bucket, and are in `foreign/cloud/needs.rs`.
        Destroyer::Restripe | Destroyer::Tiering => &[],
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Case {
    Renamed,
    Retained,
    /// Only the `versioning` policy keeps the file.
    Versioned,
    /// The `expire` policy has removed the file's name, and `keep` retains the file.
    Expired,
    Moved,
    LivingLink,
    DeletedLink,
    Copied,
    LockOfName,
    LockOfOldName,
    SnapshotOfRoot,
    SnapshotOfOldName,
    Reader,
    /// The reader has opened the file from memory and has no spans yet. This applies to both the write
    /// delegation and the read delegation case.
    ReaderWithHold,
    ReaderWithSharedHold,
    /// An in-use guard, as a mount takes for files that it writes or follows.
    Guard,
    ObjectLock,
    LegalHold,
    ExpiredWithLock,
}

impl Case {
    fn expires(self) -> bool {
        matches!(self, Case::Expired | Case::ExpiredWithLock)
    }
}

fn cases(need: Need) -> &'static [Case] {
    match need {
        Need::Name => &[Case::Renamed],
        Need::Retention => &[Case::Retained, Case::Versioned, Case::Expired],
        Need::OldName => &[Case::Moved],
        Need::HardLink => &[Case::LivingLink, Case::DeletedLink],
        Need::Borrower => &[Case::Copied],
        Need::LockedSnapshot => &[Case::LockOfName, Case::LockOfOldName],
        Need::Snapshot => &[Case::SnapshotOfRoot, Case::SnapshotOfOldName],
        Need::InUse => &[Case::Reader, Case::ReaderWithHold, Case::ReaderWithSharedHold, Case::Guard],
        Need::ObjectLock => &[Case::ObjectLock, Case::LegalHold, Case::ExpiredWithLock],
    }
}

/// Returns whether the interface overrides the need for an old name. A cluster admin may also purge the
/// history of the former directory.
fn overrides_old_name(need: Need, door: DestroyerInterface) -> bool {
    need == Need::OldName && matches!(door, DestroyerInterface::Command | DestroyerInterface::Library)
}

struct Cell {
    need: Need,
    case: Case,
    duty: Duty,
    door: DestroyerInterface,
    work: String,
    planted: Planted,
}

/// A file version that is still needed.
#[derive(Default)]
struct Planted {
    version: InodeId,
    anchor: Option<InodeId>,
    /// The path and instant at which the version is read, unless it is read by inode.
    seen: Option<(String, Time)>,
    reader: Option<FileReader>,
    guard: Option<InUse>,
}

async fn keep(client: &Client, directory: &str, days: u64) {
    let kept = KeptPast { time: Some(Duration::from_secs(days * 24 * 3600)), ..KeptPast::default() };
    client.set_retention(directory, kept, &[], true).await.unwrap();
}

fn snapshot_name(path: &str, instant: Time) -> String {
    format!("{PINNED}{}{}", if path.contains(HIDDEN) { HIDDEN } else { "" }, instant.0)
}

async fn snapshot(client: &Client, path: &str) -> Time {
    let directory = client.resolve(path).await.unwrap();
    let instant = client.now();
    let name = snapshot_name(path, instant);
    client
        .create_snapshot(Snapshot { name, directory, instant, ..Snapshot::default() })
        .await
        .unwrap()
        .instant
}

async fn lock(client: &Client, path: &str) -> Time {
    let directory = client.resolve(path).await.unwrap();
    let until = Some(client.now().saturating_add(Duration::from_secs(24 * 3600)));
    let new = Snapshot { name: snapshot_name(path, client.now()), directory, until, ..Snapshot::default() };
    client.create_locked_snapshot(new).await.unwrap().snapshot.instant
}

/// Locks the file `f` in `directory`. The policy is only needed to create the lock. Its versioning is then
/// turned off, so that only the lock keeps the file.
async fn lock_object(client: &Client, directory: &str, change: LockChange) {
    client
        .set_lifetimes(directory, &LifetimeChange::new().set(Lifetime::ObjectLock, Duration::ZERO))
        .await
        .unwrap();
    client.change_object_lock(format!("{directory}/f").as_bytes(), None, change).await.unwrap();
    let unset = LifetimeChange::new().unset(Lifetime::ObjectLock).versioning(VersioningChange::Unset);
    client.set_lifetimes(directory, &unset.at_once(true)).await.unwrap();
}

/// Writes a file through all its names, as a mount does.
async fn save(client: &Client, path: &str, contents: &[u8]) {
    let found = client.stat(path).await.unwrap();
    let anchor = client.directory_inode(found.anchor().unwrap()).await.unwrap();
    let more = MoreAttributes { identity: found.identity, ..MoreAttributes::default() };
    let mut writer = anchor.make(ANCHORED).more_attributes(more).writer().await.unwrap();
    writer.write(contents).await.unwrap();
    writer.publish(found.inode).await.unwrap();
}

/// Creates a hard-linked file. The version under test is the second one, because the first also has an old
/// name.
async fn plant_link(client: &Client, case: Case, old: &str, new: &str) -> Planted {
    client.make(old).file("first").await.unwrap();
    client.hard_link(old, new).await.unwrap();
    save(client, old, &bytes(SIZE, 1)).await;
    let found = client.stat(old).await.unwrap();
    let seen = Some((old.to_owned(), client.now()));
    save(client, old, b"third").await;
    if case == Case::DeletedLink {
        client.unlink(old).await.unwrap();
    }
    Planted { version: found.inode, anchor: found.anchor(), seen, ..Planted::default() }
}

/// The clients that open files.
struct Programs {
    plain: Client,
    holder: Client,
    sharer: Client,
}

impl Programs {
    async fn start(up: &Up) -> Programs {
        let programs =
            Programs { plain: up.client().await, holder: up.client().await, sharer: up.client().await };
        programs.holder.hold_directories("holder", Durable::AtSync);
        programs.sharer.share_directories("sharer");
        programs
    }

    /// Creates the file `f` in a directory under a write delegation, and opens it.
    async fn open_with_hold(&self, path: &str) -> FileReader {
        let directory = self.holder.directory(path).await.unwrap();
        let began = Instant::now();
        let mut count = 0;
        while !self.holder.unsynced().iter().any(|(of, _)| *of == directory.inode()) {
            assert!(began.elapsed() < TOO_LONG, "{path} is never held");
            directory.make(format!("warm{count}")).file("warm").await.unwrap();
            count += 1;
        }
        directory.make("f").file(bytes(SIZE, 1)).await.unwrap();
        self.holder.sync().await.unwrap();
        directory.open("f").await.unwrap()
    }

    async fn open_with_shared_hold(&self, path: &str) -> FileReader {
        let directory = self.sharer.directory(path).await.unwrap();
        let began = Instant::now();
        while !self.sharer.has_shared_hold(directory.inode()) {
            assert!(began.elapsed() < TOO_LONG, "{path} is never shared");
            directory.lookup("f").await.unwrap();
        }
        directory.lookup("f").await.unwrap();
        directory.open("f").await.unwrap()
    }

    async fn close(self) {
        self.holder.release_directories().await.unwrap();
        self.sharer.end_shared_holds().await;
        tokio::join!(self.plain.close(), self.holder.close(), self.sharer.close());
    }
}

/// Creates a file on the shard of `data` and gives it exactly one need. Then removes its name in `work`,
/// unless the case leaves that to expiry.
async fn plant(client: &Client, programs: &Programs, case: Case, data: &str, work: &str) -> Planted {
    let [old, new, other] = [format!("{data}/f"), format!("{work}/f"), format!("{work}/other")];
    if matches!(case, Case::LivingLink | Case::DeletedLink) {
        return plant_link(client, case, &old, &new).await;
    }
    let mut planted = Planted::default();
    if case == Case::ReaderWithHold {
        planted.reader = Some(Box::pin(programs.open_with_hold(data)).await);
    } else {
        client.make(&old).file(bytes(SIZE, 1)).await.unwrap();
    }
    if case == Case::ReaderWithSharedHold {
        planted.reader = Some(Box::pin(programs.open_with_shared_hold(data)).await);
    }
    planted.version = client.resolve(&old).await.unwrap();
    let before = match case {
        Case::SnapshotOfOldName => snapshot(client, data).await,
        Case::LockOfOldName => lock(client, data).await,
        _ => client.now(),
    };
    client.rename(&old, &new, Replace::Refuse).await.unwrap();
    if matches!(case, Case::Moved | Case::SnapshotOfOldName | Case::LockOfOldName) {
        planted.seen = Some((old, before));
    } else {
        client.purge(&deaths(client, client.resolve(data).await.unwrap()).await[0]).await.unwrap();
    }
    match case {
        Case::Renamed => {
            client.rename(&new, &other, Replace::Refuse).await.unwrap();
            return Planted { seen: Some((other, Time::ZERO)), ..planted };
        }
        Case::Copied => {
            client.make(&other).copy_of(&client.open(&new).await.unwrap()).await.unwrap();
            assert!(!client.pieces(client.resolve(&other).await.unwrap()).await.unwrap().is_empty());
            planted.seen = Some((other, Time::ZERO));
        }
        Case::Retained | Case::Expired => keep(client, work, 1).await,
        Case::Versioned => {
            client
                .set_lifetimes(work, &LifetimeChange::new().versioning(VersioningChange::On))
                .await
                .unwrap();
        }
        Case::ObjectLock | Case::ExpiredWithLock => {
            let until = client.now().saturating_add(Duration::from_secs(24 * 3600));
            lock_object(client, work, LockChange::default().until(until)).await;
        }
        Case::LegalHold => lock_object(client, work, LockChange::default().legal_hold(true)).await,
        Case::SnapshotOfRoot => planted.seen = Some((new.clone(), snapshot(client, "/").await)),
        Case::LockOfName => planted.seen = Some((new.clone(), lock(client, work).await)),
        Case::SnapshotOfOldName | Case::LockOfOldName => keep(client, data, 0).await,
        Case::Reader => planted.reader = Some(programs.plain.open(&new).await.unwrap()),
        Case::Guard => planted.guard = Some(programs.plain.use_file(planted.version)),
        Case::Moved
        | Case::LivingLink
        | Case::DeletedLink
        | Case::ReaderWithHold
        | Case::ReaderWithSharedHold => {}
    }
    if !case.expires() {
        client.unlink(&new).await.unwrap();
    }
    planted
}

/// Creates the cells of the wanted cases for all interfaces.
async fn plant_table(client: &Client, programs: &Programs, is_wanted: fn(Case) -> bool) -> Vec<Cell> {
    let mut cells = Vec::new();
    for destroyer in Destroyer::ALL {
        for &door in interfaces(destroyer) {
            cells.extend(Box::pin(plant_column(client, programs, destroyer, door, is_wanted)).await);
        }
    }
    cells
}

/// Creates the cells for one interface. Each cell also has an unneeded deleted file `waste`, whose removal
/// shows that the destroyer has run.
async fn plant_column(
    client: &Client,
    programs: &Programs,
    destroyer: Destroyer,
    door: DestroyerInterface,
    is_wanted: fn(Case) -> bool,
) -> Vec<Cell> {
    let mut cells = Vec::new();
    let stride = sized("EGGS_TEST_STRIDE", 2) as usize;
    let is_lock = |need| matches!(need, Need::LockedSnapshot | Need::ObjectLock);
    let needs =
        Need::ALL.into_iter().filter(|&need| door != DestroyerInterface::RequestOfAdmin || is_lock(need));
    let rows = needs.flat_map(|need| cases(need).iter().map(move |&case| (need, case)));
    for (need, case) in rows.filter(|&(_, case)| is_wanted(case)) {
        for place in
            ["near", "far"].into_iter().skip((case as usize + door as usize) % stride).step_by(stride)
        {
            let work = format!("/near/area/{door:?}/{case:?}-{place}");
            let data = format!("/{place}/{HIDDEN}/{door:?}-{case:?}");
            client.mkdir_all(&work).await.unwrap();
            client.mkdir_all(&data).await.unwrap();
            let planted = plant(client, programs, case, &data, &work).await;
            let is_near = planted.version.shard() == client.resolve(&work).await.unwrap().shard();
            assert_eq!(is_near, place == "near", "{work}");
            // Versioning keeps no symbolic links.
            let waste = client.make(format!("{work}/waste"));
            if case == Case::Versioned {
                waste.symlink("waste").await.unwrap();
            } else {
                waste.file("waste").await.unwrap();
            }
            client.unlink(format!("{work}/waste")).await.unwrap();
            if case.expires() {
                let expire = LifetimeChange::new().set(Lifetime::Expire, Duration::from_secs(1));
                client.set_lifetimes(&work, &expire.at_once(true)).await.unwrap();
            }
            let duty = if overrides_old_name(need, door) { Duty::Nothing } else { destroyer.owes(need) };
            cells.push(Cell { need, case, duty, door, work, planted });
        }
    }
    cells
}

pub async fn deaths(client: &Client, directory: InodeId) -> Vec<Death> {
    let listing = client.list_inode(directory, ListOptions { dead: true, ..ListOptions::default() });
    listing.all().await.unwrap().iter().filter_map(|entry| Death::of(directory, entry)).collect()
}

pub async fn request_purge(caller: &Plain, death: Death) {
    let [directory, died_at, target] = [death.directory.0, death.died_at.0, death.target.0];
    let Death { name, owned, .. } = death;
    if owned && (death.target.is_directory() || death.target.shard() != death.directory.shard()) {
        let op = pb::PurgeInode { directory, name, died_at, target, removal: None };
        caller.crossdir(pb::crossdir_request::Op::PurgeInode(op)).await.unwrap();
    } else {
        let op =
            pb::write_op::Op::Purge(pb::Purge { directory, name, died_at, target, owned, removal: None });
        let write = pb::Write { ops: vec![pb::WriteOp { op: Some(op) }], ..pb::Write::default() };
        caller.about(directory, pb::shard_request::Op::Write(write)).await;
    }
}

impl Cell {
    async fn deaths(&self, client: &Client) -> Vec<Death> {
        let mut all = deaths(client, client.resolve(&self.work).await.unwrap()).await;
        if let Some(anchor) = self.planted.anchor {
            all.extend(deaths(client, anchor).await);
        }
        all
    }

    /// Runs `purge`, first as a dry run and then for real. Returns a description of any problem with its
    /// reports.
    fn command(&self, ctl: &Ctl) -> Option<String> {
        let dry = ctl.run(["purge", "--json", &self.work]);
        let real = ctl.run(["purge", "--yes", &self.work]);
        let said = [dry.text(), dry.stderr.clone(), real.text(), real.stderr.clone()].concat();
        let is_spared = self.duty == Duty::Spare;
        let entries = if self.need == Need::HardLink { 2 } else { 1 };
        let spared = if is_spared { json!({ self.need.name(): entries }) } else { json!({}) };
        // A user with a grant may learn of snapshots in the area and above it.
        let names_are_right = match self.door {
            DestroyerInterface::Command => {
                said.contains(PINNED) == matches!(self.need, Need::Snapshot | Need::LockedSnapshot)
            }
            _ => !said.contains(HIDDEN),
        };
        let is_right = !dry.stdout.is_empty()
            && dry.json()["spared"] == spared
            && real.text().contains(self.need.keeper()) == is_spared
            && names_are_right;
        (!is_right).then(|| format!("{}: {said}", self.work))
    }

    async fn has_waste(&self, client: &Client) -> bool {
        let is_retained =
            self.door == DestroyerInterface::Janitor && matches!(self.case, Case::Retained | Case::Expired);
        !is_retained && self.deaths(client).await.iter().any(|death| death.name == "waste")
    }

    /// Checks the cell after the destroyer has run, and returns a description of any problem.
    async fn fault(&self, client: &Client) -> Option<String> {
        let opened = match (&self.planted.seen, &self.planted.reader) {
            (Some((path, at)), _) => client.at(*at).open(path).await,
            (None, Some(reader)) => Ok(reader.clone()),
            (None, None) => client.open_inode(self.planted.version).await,
        };
        let read = async { opened?.read_all(u64::MAX).await }.await.map(|read| read == bytes(SIZE, 1));
        let has_entry = self.deaths(client).await.iter().any(|death| death.target == self.planted.version);
        let has_waste = self.has_waste(client).await;
        // The expectation is deliberately independent of the product's table, which could be wrong.
        let ends_retention = self.need == Need::Retention && self.door != DestroyerInterface::Janitor;
        let must_stay = !ends_retention && !overrides_old_name(self.need, self.door);
        let is_right =
            matches!(read, Ok(true)) == must_stay && has_entry == (self.duty == Duty::Spare) && !has_waste;
        (!is_right).then(|| format!("{}: read {read:?}, entry {has_entry}, waste {has_waste}", self.work))
    }
}

#[test]
fn versions_still_in_use_survive_every_kind_of_deletion_and_are_purged_afterwards() {
    let folder = scratch();
    let options = ["--collect-interval=200ms", "--garbage-interval=1s", "--tier-interval=500ms"];
    let up = Up::start_to_collect_with(&folder.path().join("data"), 6, &options);
    let ctl = up.ctl();
    let runtime = runtime();
    until_hard_links_are_allowed(&up);
    runtime.block_on(async { until_level(&up.client().await, LEVEL_0_4_0).await });
    let client = runtime.block_on(up.client());
    let programs = runtime.block_on(Programs::start(&up));
    // These files must have expired before the snapshots of `/` are made, which would keep them.
    let mut cells = runtime.block_on(plant_table(&client, &programs, Case::expires));
    for cell in &cells {
        let path = format!("{}/f", cell.work);
        until(&path, TOO_LONG, || runtime.block_on(client.death_of(&path, Time::ZERO)).ok());
    }
    cells.extend(runtime.block_on(plant_table(&client, &programs, |case| !case.expires())));
    let upkeep = eggs_client::upkeep::Upkeep::new(&client);
    for cell in cells.iter().filter(|cell| cell.need == Need::InUse) {
        until("the use is reported", TOO_LONG, || {
            runtime
                .block_on(upkeep.attributes_of(cell.planted.version))
                .unwrap()
                .filter(|file| file.in_use_until > 0)
        });
    }
    let ann = limited(&ctl, folder.path(), "ann");
    ctl.ok("grant ann /near/area admin");
    let member = limited(&ctl, folder.path(), "max");
    runtime.block_on(client.add_to_group("lab", &["max"])).unwrap();
    ctl.ok("grant group:lab /near/area admin");
    let stranger = runtime.block_on(Plain::connect(up.address()));
    // A reader cannot purge, so it raises no fence.
    let fence = || runtime.block_on(upkeep.pins()).unwrap().purge_fence;
    let before = fence();
    let list = pb::registry_request::Op::ListPins(pb::ListPins { purges_until: u64::MAX });
    let listed = runtime.block_on(stranger.in_role(&up, Role::Reader).registry(list)).unwrap();
    assert!(matches!(listed, pb::registry_reply::Result::ListPins(_)), "{listed:?}");
    assert_eq!(fence(), before);
    let grants = vec![pb::Grant { area: 1, role: pb::UserRole::Admin.into() }];
    let plain = stranger.with_pass(&Pass { grants, ..stranger.pass(&up, Role::Stranger) }.sign(&key(&up)));
    let admin = stranger.in_role(&up, Role::Admin);
    let daemon = stranger.in_role(&up, Role::Daemon);
    ctl.back_up();
    let stored = blocks(&up);
    // Shortening the retention is the other way for a directory admin to remove history.
    ann.ok("policy set /near/area/Janitor keep=0s --now");
    ctl.ok("gc run /near/area/Janitor");
    ctl.ok("quota set /near/area/Limit --history 0 --yes");

    let mut faults = Vec::new();
    for cell in &cells {
        let dead = runtime.block_on(cell.deaths(&client));
        match cell.door {
            DestroyerInterface::Command => faults.extend(cell.command(&ctl)),
            DestroyerInterface::CommandWithGrant => faults.extend(cell.command(&ann)),
            DestroyerInterface::CommandOfMember => faults.extend(cell.command(&member)),
            DestroyerInterface::Library => {
                dead.iter().for_each(|death| drop(runtime.block_on(client.purge(death))));
            }
            DestroyerInterface::RequestWithGrant => {
                dead.into_iter().for_each(|death| runtime.block_on(request_purge(&plain, death)));
            }
            DestroyerInterface::RequestOfAdmin => {
                dead.into_iter().for_each(|death| runtime.block_on(request_purge(&admin, death)));
            }
            DestroyerInterface::Janitor | DestroyerInterface::Limit => {
                until(&cell.work, TOO_LONG, || (!runtime.block_on(cell.has_waste(&client))).then_some(()));
            }
        }
    }
    faults.extend(cells.iter().filter_map(|cell| runtime.block_on(cell.fault(&client))));
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    ctl.ok("quota remove /near/area/Limit");
    // The backups also need every block that they refer to.
    until("blocks are erased", TOO_LONG, || (blocks(&up) < stored).then_some(()));
    up.assert_backup_is_whole();

    for cell in &mut cells {
        drop((cell.planted.reader.take(), cell.planted.guard.take()));
    }
    runtime.block_on(async {
        for Snapshot { name, directory, .. } in client.snapshots().await.unwrap() {
            let op = pb::DeletePin { name, directory: directory.0, breaks_lock: true, ..Default::default() };
            let removed = daemon.registry(pb::registry_request::Op::DeletePin(op)).await.unwrap();
            assert!(matches!(removed, pb::registry_reply::Result::Pin(_)), "{removed:?}");
        }
        tokio::join!(client.close(), programs.close());
    });
    // Object locks on their own also prevent a login from obtaining the cluster secret.
    let invite = pb::registry_request::Op::Invite(pb::Invite { number_hash: vec![1; 32].into() });
    let invited = format!("{:?}", runtime.block_on(admin.registry(invite)));
    assert!(invited.contains("because files have object locks until"), "{invited}");
    let locked = cells.iter().filter(|cell| cell.need == Need::ObjectLock).count();
    assert_eq!(
        ctl.run(["purge", "--yes", "--json", "/"]).code(1).json()["spared"],
        json!({ "object_lock": locked })
    );
    let with_secret = ctl.with_secret(up.data().join("secret"));
    assert_eq!(with_secret.ok("purge --yes --break-locks --json /").json()["spared"], json!({}));
    let names_the_override = || with_secret.ok("events --audit").text().contains("with --break-locks");
    until("the audit log has the purge", TOO_LONG, || names_the_override().then_some(()));
    for cell in &cells {
        assert!(runtime.block_on(cell.deaths(&client)).is_empty(), "{}", cell.work);
    }
    ctl.assert_clean();
    up.stop();
}
