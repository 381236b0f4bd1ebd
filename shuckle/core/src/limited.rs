//! Handles requests from limited users, whose cluster role does not allow the request, as far as the
//! registry's rows can decide them (RG-37).
//!
//! These requests were admitted by [`Op::is_open_to`].

use std::collections::{BTreeMap, BTreeSet};

use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::access::{Caller, Role};
use eggs_proto::limits::{PINS_MAX, SNAPSHOTS_BYTES_MAX, SNAPSHOTS_MAX};
use eggs_proto::{Date, InodeId, Message, RegistryError, ServiceError, Time, pb};
use pb::registry_reply::Result as Reply;
use pb::registry_request::Op;

use crate::health::{Health, Step};
use crate::pins::is_over;
use crate::shared_map::routes;
use crate::{delegation, grants, schema};

/// A user who is authorized only by grants cannot create more snapshots of a directory that has this many.
const SNAPSHOTS_OF_DIRECTORY_MAX: usize = 64;

impl Health {
    /// Like [`Health::request`], but for a limited user, whose cluster role does not allow the request. `now`
    /// is on the monotonic clock. `time` is the log's time, against which snapshots expire.
    ///
    /// # Errors
    /// If the table fails.
    pub fn limited_request<T: Table + ?Sized>(
        &mut self,
        view: &T,
        op: &Op,
        caller: &Caller,
        now: Time,
        time: Time,
    ) -> Result<Step, TableError> {
        let view: &dyn Table = &ByRef(view);
        if let Err(stop) = delegation::check(view, op, caller) {
            return stop.reply().map(Step::Answer);
        }
        match (op, refusal(view, op, caller, time)?) {
            (_, Some(refusal)) => Ok(Step::Answer(Reply::Error(refusal))),
            (Op::ListExports(_), _) => Ok(Step::Answer(Reply::Exports(pb::Exports::default()))),
            (Op::ReportBlocks(op), _) => {
                self.request(view, &Op::ReportBlocks(self.spare_reports(view, op)?), now)
            }
            (Op::RegisterMount(op), _) => self
                .register_mount(op, Some(caller.name()), now)
                .or_else(|stop| stop.reply().map(Step::Answer)),
            _ => self.request(view, op, now),
        }
    }
}

/// Returns an error if a user who is authorized only by grants may not create another snapshot. Half of the
/// snapshot capacity is reserved for users with a cluster role and for snapshot policies.
fn lack_of_room(view: &dyn Table, directory: u64, time: Time) -> Result<Option<pb::Error>, TableError> {
    let mut pins = schema::pins(view)?;
    // The row of an expired snapshot stays until the next snapshot is made.
    pins.retain(|pin| !is_over(pin, Date::uncorrected(time)));
    let own = pins.iter().filter(|pin| pin.listed_at() == directory).count();
    let instants = pins.iter().map(|pin| pin.instant).collect::<BTreeSet<_>>().len();
    let bytes: usize = pins.iter().map(Message::encoded_len).sum();
    let is_full = own >= SNAPSHOTS_OF_DIRECTORY_MAX
        || pins.len() >= SNAPSHOTS_MAX / 2
        || instants >= PINS_MAX / 2
        || bytes >= SNAPSHOTS_BYTES_MAX / 2;
    let message = format!(
        "the directory has {own} snapshots and the cluster {}, and a grant allows no more: remove some",
        pins.len()
    );
    Ok(is_full.then(|| pb::Error { message, ..RegistryError::Malformed.bare() }))
}

/// Returns the directory in which a snapshot or grant request needs a role, or 0 for other requests.
///
/// # Errors
/// If the table fails.
pub fn subject(view: &dyn Table, op: &Op) -> Result<u64, TableError> {
    Ok(match op {
        Op::PutPin(op) => op.pin.as_ref().map_or(0, |pin| pin.directory),
        Op::DeletePin(op) => {
            schema::pin(view, op.directory, &op.name)?.map_or(op.directory, |pin| pin.listed_at())
        }
        Op::SetGrant(op) => op.directory,
        _ => 0,
    })
}

/// Returns the effective caller for a request whose [`subject`] directory is in the access areas `areas`. The
/// caller's role in that directory becomes its cluster-wide role, because the registry's rows know only the
/// top directories of areas.
pub fn in_areas(caller: &Caller, areas: &[u64]) -> Caller {
    let mut inside = caller.clone();
    if let Caller::Known { role, .. } = &mut inside {
        *role = caller.role_in(areas);
    }
    inside
}

/// Returns the reason why a user who is authorized only by grants may not create or remove this snapshot, if
/// any. A writer may remove only snapshots that it created.
fn refusal(view: &dyn Table, op: &Op, caller: &Caller, time: Time) -> Result<Option<pb::Error>, TableError> {
    let removed = match op {
        Op::PutPin(_) => None,
        Op::DeletePin(op) => schema::pin(view, op.directory, &op.name)?,
        _ => return Ok(None),
    };
    let directory = subject(view, op)?;
    let area = grants::area_of(view, directory)?.map(|area| area.number);
    let is_own = removed.as_ref().is_some_and(|pin| is_maker(pin, caller));
    let needed = if is_own { Role::Writer } else { op.needs().role };
    if !removed.is_some_and(|pin| pin.is_of_export()) && caller.role_in(area.as_slice()) >= needed {
        return if matches!(op, Op::PutPin(_)) { lack_of_room(view, directory, time) } else { Ok(None) };
    }
    let purpose = if needed == Role::Admin { "removing the snapshots of others" } else { op.purpose() };
    let message = format!(
        "permission denied: {purpose} needs the role {} in this directory, and {} has no such grant",
        needed.name(),
        caller.name()
    );
    Ok(Some(pb::Error { message, ..RegistryError::Unauthorized.bare() }))
}

fn is_maker(pin: &pb::Pin, caller: &Caller) -> bool {
    caller.user() == Some(pin.maker.as_str())
}

/// Keeps only the snapshots of directories that the caller has grants on, and the snapshots that it created.
/// No shard is queried.
///
/// # Errors
/// If the table fails.
pub fn snapshots<T: Table + ?Sized>(
    view: &T,
    mut all: pb::ListPinsReply,
    caller: &Caller,
) -> Result<pb::ListPinsReply, TableError> {
    let view: &dyn Table = &ByRef(view);
    if caller.role_in(&[]) < Role::Reader {
        let tops = granted_tops(&schema::areas(view)?, caller);
        all.is_partial = true;
        all.pins.retain(|pin| tops.contains(&pin.listed_at()) || is_maker(pin, caller));
    }
    Ok(all)
}

/// Keeps only the snapshots in the caller's access areas and on the paths leading to them. `listed` maps each
/// snapshot's directory to the areas that it is in.
pub fn covering(
    mut all: pb::ListPinsReply,
    caller: &Caller,
    areas: &[pb::Area],
    listed: &BTreeMap<u64, Vec<u64>>,
) -> pb::ListPinsReply {
    let tops = granted_tops(areas, caller);
    all.is_partial = true;
    all.pins.retain_mut(|pin| {
        let directory = pin.listed_at();
        if tops.contains(&directory)
            || listed.get(&directory).is_some_and(|its| caller.role_in(its) >= Role::Reader)
        {
            return true;
        }
        // Hide the snapshot's creator, because the caller must not learn who works in the directories above
        // its access areas.
        pin.maker.clear();
        if !pin.is_automatic() {
            pin.made_by.clear();
        }
        caller.is_on_way(InodeId(directory)) && !pin.is_of_export()
    });
    all
}

fn granted_tops(areas: &[pb::Area], caller: &Caller) -> BTreeSet<u64> {
    let granted = areas.iter().filter(|area| caller.role_in(&[area.number]) >= Role::Reader);
    granted.map(|area| area.directory).collect()
}

/// Reduces the map to what clients need to read, write and answer `df`. Jobs, transactions and problems are
/// left out because they name other users' paths.
pub fn map(whole: &pb::ClusterMapReply) -> pb::ClusterMapReply {
    let mut map = routes(whole);
    for (disk, whole) in map.block_services.iter_mut().zip(&whole.block_services) {
        (disk.failure_domain, disk.host) = (whole.failure_domain.clone(), whole.host.clone());
        disk.shares_drive_with = whole.shares_drive_with;
        disk.read_only = whole.read_only;
        (disk.capacity_bytes, disk.available_bytes, disk.used_bytes) =
            (whole.capacity_bytes, whole.available_bytes, whole.used_bytes);
    }
    let &pb::ClusterMapReply {
        now, version, unchanged, listening, keep_ns, grace_ns, collection_paused, ..
    } = whole;
    pb::ClusterMapReply {
        now,
        version,
        unchanged,
        listening,
        keep_ns,
        grace_ns,
        collection_paused,
        has_object_locks: whole.has_object_locks,
        ..map
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use eggs_proto::BlockServiceId;
    use pb::UserRole;
    use pb::registry_command::Command;

    use super::*;
    use crate::grants::tests::{directory, grant, pass, teams};
    use crate::health::REPORTED_PER_SERVICE_MAX;
    use crate::machine::tests::{apply, code};

    /// RG-37.
    #[test]
    fn limited_user_cannot_crowd_out_others() {
        let mut table = teams();
        let mut health = Health::new(Time(0), Duration::ZERO);
        grant(&mut table, "ann", 1, UserRole::Writer);
        let ann = pass(&table, "ann").caller();
        // The monotonic clock stays fixed while the log's time advances.
        let mut make = |n: usize, time: u64| {
            let pin = Some(pb::Pin {
                name: n.to_string(),
                directory: directory(1),
                instant: time,
                until: time + 1,
                ..Default::default()
            });
            match health
                .limited_request(
                    &table,
                    &Op::PutPin(pb::PutPin { pin, is_of_now: false }),
                    &ann,
                    Time(0),
                    Time(time),
                )
                .unwrap()
            {
                Step::Log(command) => code(&apply(&mut table, time, command.command.unwrap())) == 0,
                Step::Answer(_) => false,
            }
        };
        // The snapshots created at time 8 have expired at time 9.
        for time in [8, 9] {
            let made = (0..2 * SNAPSHOTS_OF_DIRECTORY_MAX).take_while(|&n| make(n, time));
            assert_eq!(made.count(), SNAPSHOTS_OF_DIRECTORY_MAX);
        }

        let mount = |process, has_ended| {
            let host = "h".to_owned();
            let mountpoint = "/m".to_owned();
            let mount =
                pb::Mount { host, mountpoint, process, started_at: process.into(), ..Default::default() };
            Op::RegisterMount(pb::RegisterMount { mount: Some(mount), has_ended })
        };
        // Each case is a report, whether ann sends it, and the process that is listed afterwards.
        for (op, is_of_ann, listed) in [
            (mount(5, false), true, 5),
            (mount(1, false), false, 1),
            (mount(6, false), true, 1),
            (mount(6, true), true, 1),
        ] {
            let step = if is_of_ann {
                health.limited_request(&table, &op, &ann, Time(9), Time(9))
            } else {
                health.request(&table, &op, Time(9))
            };
            assert!(matches!(step, Ok(Step::Answer(Reply::Registered(_)))), "{step:?}");
            assert_eq!(health.list_mounts(Time(9)).mounts[0].mount.as_ref().unwrap().process, listed);
        }

        let disk = pb::BlockServiceReport {
            id: 1,
            key: vec![1; 32].into(),
            storage_class: 2,
            path: "/d".to_owned(),
            ..Default::default()
        };
        let address = "h:1".to_owned();
        let failure_domain = "h".to_owned();
        let disks = pb::PutBlockServices {
            address,
            failure_domain,
            block_services: vec![disk],
            host: "h".to_owned(),
            ..Default::default()
        };
        assert_eq!(code(&apply(&mut table, 9, Command::PutBlockServices(disks))), 0);
        let report = |count, file| {
            let kind = pb::BadBlockKind::BadBlockMissing.into();
            let blocks =
                (1..=count).map(|block| pb::BadBlock { block_service: 1, block, file, kind }).collect();
            Op::ReportBlocks(pb::ReportBlocks { blocks })
        };
        health.request(&table, &report(1, 7), Time(9)).unwrap();
        health.limited_request(&table, &report(4096, 8), &ann, Time(9), Time(9)).unwrap();
        let files = health.reported(BlockServiceId(1)).map(|(_, reported)| reported.file).collect::<Vec<_>>();
        assert_eq!((files[0], files.len()), (7, REPORTED_PER_SERVICE_MAX / 4));
    }

    /// RG-37.
    #[test]
    fn snapshot_access_is_limited_to_granted_directories() {
        let mut table = teams();
        for (n, role) in [(1, UserRole::Reader), (2, UserRole::Writer), (3, UserRole::Admin)] {
            grant(&mut table, "ann", n, role);
        }
        grant(&mut table, "bob", 4, UserRole::Admin);
        grant(&mut table, "bob", 0, UserRole::Writer);
        let pin = |n| pb::Pin { name: "s".to_owned(), directory: directory(n), ..Default::default() };
        let put = |n| Op::PutPin(pb::PutPin { pin: Some(pin(n)), is_of_now: false });
        let delete = |n| {
            Op::DeletePin(pb::DeletePin {
                name: "s".to_owned(),
                directory: directory(n),
                ..Default::default()
            })
        };
        let rights = |name| {
            let caller = pass(&table, name).caller();
            let allowed = |op: &dyn Fn(u64) -> Op| {
                (0..6)
                    .filter(|&n| refusal(&table, &op(n), &caller, Time(9)).unwrap().is_none())
                    .collect::<Vec<_>>()
            };
            let all = pb::ListPinsReply { pins: (0..6).map(pin).collect(), ..Default::default() };
            let seen = snapshots(&table, all, &caller).unwrap().pins;
            [(0..6).filter(|&n| seen.contains(&pin(n))).collect::<Vec<_>>(), allowed(&put), allowed(&delete)]
        };
        assert_eq!(rights("ann"), [vec![1, 2, 3], vec![2, 3], vec![3]]);
        assert_eq!(rights("bob"), [(0..6).collect(), (0..6).collect(), vec![4]]);
    }
}
