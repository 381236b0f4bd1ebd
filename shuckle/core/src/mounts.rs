//! The mounts on all hosts, with their location and status.
//!
//! Mounts are known only from their heartbeats (RG-23). A new leader knows of none at first, and has learned
//! of all of them once [`MOUNT_HEARTBEAT`](eggs_proto::limits::MOUNT_HEARTBEAT) has passed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use eggs_proto::limits::{MESSAGE_BYTES_MAX, MOUNT_AWAY_AFTER, MOUNT_TEXT_BYTES_MAX};
use eggs_proto::{InodeId, RegistryError, ServiceError, Time, pb};

use crate::health::{Health, Step, registered};
use crate::machine::RequestAbort;
use crate::validate::{self, HOST_BYTES_MAX};

/// Maximum number of mounts that are remembered.
pub const MOUNTS_MAX: usize = 4096;
/// A mount that was silent for this long is not listed any more.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(24 * 3600);
/// Maximum encoded size of a mount's numeric fields.
const NUMBERS_BYTES_MAX: usize = 128;
/// Maximum number of paths of unfinished files in one reply. Further mounts are listed with only their file
/// count.
const PATHS_MAX: usize = 1024;
// All mounts must fit in one reply. Each has a host name and four strings, and each path has three bytes of
// overhead.
const _: () = assert!(
    MOUNTS_MAX * (HOST_BYTES_MAX + 4 * MOUNT_TEXT_BYTES_MAX + NUMBERS_BYTES_MAX)
        + PATHS_MAX * (MOUNT_TEXT_BYTES_MAX + 3)
        <= MESSAGE_BYTES_MAX
);

/// The last report of each mount, by host and mountpoint.
#[derive(Debug, Default)]
pub(crate) struct MountTable(BTreeMap<(String, String), ReportedMount>);

#[derive(Debug)]
struct ReportedMount {
    mount: pb::Mount,
    last_seen: Time,
    /// Whether the mount was unmounted. This is remembered for a while, since an earlier report may arrive
    /// late.
    has_ended: bool,
    /// The user who sent the report, if that user has no role in the cluster.
    limited: Option<Arc<str>>,
}

impl ReportedMount {
    fn is_recent(&self, now: Time) -> bool {
        now.since(self.last_seen) < MOUNT_AWAY_AFTER
    }

    /// Returns whether `other` was sent before this report, either by an earlier process at the same
    /// mountpoint or before the mount ended.
    fn is_newer_than(&self, other: &ReportedMount) -> bool {
        let ours = self.mount.started_at;
        let theirs = other.mount.started_at;
        ours > theirs || (ours == theirs && self.has_ended)
    }

    fn is_remembered(&self, now: Time) -> bool {
        if self.has_ended {
            return self.is_recent(now);
        }
        now.since(self.last_seen) < FORGOTTEN_AFTER
    }
}

impl MountTable {
    /// Returns the directories that running mounts expose.
    pub(crate) fn directories(&self, now: Time) -> impl Iterator<Item = u64> {
        let running = self.0.values().filter(move |heard| !heard.has_ended && heard.is_recent(now));
        running.map(|heard| heard.mount.directory)
    }

    /// Records a mount's report. A `limited` user cannot change another user's entry while that mount is
    /// alive, and limited users get only half of the slots (RG-37).
    fn report(
        &mut self,
        mount: &pb::Mount,
        has_ended: bool,
        limited: Option<Arc<str>>,
        now: Time,
    ) -> Result<(), pb::Error> {
        let place = (mount.host.clone(), mount.mountpoint.clone());
        let heard = ReportedMount { mount: mount.clone(), last_seen: now, has_ended, limited };
        if let Some(known) = self.0.get_mut(&place) {
            let stays = if known.limited == heard.limited {
                known.is_recent(now) && known.is_newer_than(&heard)
            } else {
                heard.limited.is_some() && (has_ended || known.is_recent(now) && !known.has_ended)
            };
            if !stays {
                *known = heard;
            }
            return Ok(());
        }
        let of_limited =
            || self.0.values().filter(|other| other.limited.is_some() && other.is_recent(now)).count();
        if !has_ended && (heard.limited.is_none() || of_limited() < MOUNTS_MAX / 2) {
            self.make_room(now)?;
            self.0.insert(place, heard);
        }
        Ok(())
    }

    /// Forgets the mount that was silent for longest, if there are too many.
    fn make_room(&mut self, now: Time) -> Result<(), pb::Error> {
        if self.0.len() < MOUNTS_MAX {
            return Ok(());
        }
        let longest = self.0.iter().min_by_key(|(_, heard)| heard.last_seen);
        let silent = longest.filter(|(_, heard)| !heard.is_recent(now)).map(|(place, _)| place.clone());
        let Some(silent) = silent else {
            return Err(RegistryError::Malformed.with("the list of mounts is full"));
        };
        self.0.remove(&silent);
        Ok(())
    }

    /// Returns the running mounts whose directories were removed.
    pub(crate) fn lost(&self, now: Time) -> Option<pb::CountedPaths> {
        let lost =
            self.0.values().filter(|heard| heard.mount.is_lost && !heard.has_ended && heard.is_recent(now));
        let place = |mount: &pb::Mount| {
            format!("{}:{} (inode {})", mount.host, mount.mountpoint, InodeId(mount.directory))
        };
        pb::CountedPaths::of(lost.map(|heard| place(&heard.mount)))
    }

    fn list(&mut self, now: Time) -> pb::ListMountsReply {
        self.0.retain(|_, heard| heard.is_remembered(now));
        let mut room = PATHS_MAX;
        let info = |heard: &ReportedMount| {
            let mut mount = heard.mount.clone();
            mount.unfinished.truncate(room);
            room -= mount.unfinished.len();
            pb::MountInfo { mount: Some(mount), alive: heard.is_recent(now), last_seen: heard.last_seen.0 }
        };
        let mounts = self.0.values().filter(|heard| !heard.has_ended).map(info).collect();
        pb::ListMountsReply { mounts, now: now.0 }
    }
}

impl Health {
    pub(crate) fn register_mount(
        &mut self,
        op: &pb::RegisterMount,
        limited: Option<Arc<str>>,
        now: Time,
    ) -> Result<Step, RequestAbort> {
        let mount = validate::register_mount(op)?;
        self.mounts.report(mount, op.has_ended, limited, now)?;
        Ok(registered())
    }

    pub(crate) fn list_mounts(&mut self, now: Time) -> pb::ListMountsReply {
        self.mounts.list(now)
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::limits::UNFINISHED_MAX;
    use pb::registry_reply::Result as Reply;
    use pb::registry_request::Op;

    use super::*;
    use crate::health::tests::TestRegistry;

    const SECOND: Duration = Duration::from_secs(1);

    impl TestRegistry {
        fn unlogged(&mut self, op: &Op) -> Reply {
            let reply = self.request(op);
            assert_eq!(self.logged, 0, "RG-23: {op:?}");
            reply
        }

        fn report(&mut self, mount: pb::Mount, has_ended: bool) -> Reply {
            self.unlogged(&Op::RegisterMount(pb::RegisterMount { mount: Some(mount), has_ended }))
        }

        /// Returns `HOST:MOUNTPOINT PROCESS` for each mount, and whether it is alive.
        fn listed(&mut self) -> Vec<(String, bool)> {
            let Reply::ListMounts(reply) = self.unlogged(&Op::ListMounts(pb::ListMounts {})) else {
                panic!("not a list");
            };
            let text = |info: pb::MountInfo| {
                let mount = info.mount.unwrap();
                (format!("{}:{} {}", mount.host, mount.mountpoint, mount.process), info.alive)
            };
            reply.mounts.into_iter().map(text).collect()
        }
    }

    /// Builds a mount whose process id equals `started_at`.
    fn mount(host: &str, mountpoint: &str, started_at: u32) -> pb::Mount {
        pb::Mount {
            started_at: started_at.into(),
            host: host.to_owned(),
            mountpoint: mountpoint.to_owned(),
            process: started_at,
            ..pb::Mount::default()
        }
    }

    fn registered() -> Reply {
        Reply::Registered(pb::Registered::default())
    }

    #[test]
    fn a_mount_is_listed_until_it_is_unmounted() {
        let mut registry = TestRegistry::new(Duration::ZERO);
        assert_eq!(registry.report(mount("b", "/m", 7), false), registered());
        registry.report(mount("a", "/n", 8), false);
        assert_eq!(registry.listed(), [("a:/n 8".to_owned(), true), ("b:/m 7".to_owned(), true)]);
        assert_eq!(registry.report(mount("a", "/n", 8), true), registered());
        assert_eq!(registry.listed(), [("b:/m 7".to_owned(), true)]);
        // An earlier report arrives late.
        registry.report(mount("a", "/n", 8), false);
        assert_eq!(registry.listed().len(), 1);
        registry.report(mount("a", "/n", 9), false);
        assert_eq!(registry.listed().len(), 2, "it is mounted again");
        // An unmount report for an unknown mount is ignored.
        registry.report(mount("a", "/o", 9), true);
        assert_eq!(registry.listed().len(), 2);
    }

    #[test]
    fn killed_mount_process_is_replaced_by_its_successor() {
        let mut registry = TestRegistry::new(Duration::ZERO);
        registry.report(mount("a", "/m", 7), false);
        registry.report(mount("a", "/m", 8), false);
        assert_eq!(registry.listed(), [("a:/m 8".to_owned(), true)]);
        for has_ended in [false, true] {
            registry.report(mount("a", "/m", 7), has_ended);
            assert_eq!(registry.listed(), [("a:/m 8".to_owned(), true)]);
        }
        // The two processes were containers with the same host name. The one that remains is listed.
        registry.pass(MOUNT_AWAY_AFTER);
        registry.report(mount("a", "/m", 7), false);
        assert_eq!(registry.listed(), [("a:/m 7".to_owned(), true)]);
    }

    #[test]
    fn silent_mount_goes_offline_and_is_then_forgotten() {
        let mut registry = TestRegistry::new(Duration::ZERO);
        registry.report(mount("a", "/m", 7), false);
        registry.pass(MOUNT_AWAY_AFTER - SECOND);
        assert_eq!(registry.listed(), [("a:/m 7".to_owned(), true)]);
        registry.pass(SECOND);
        assert_eq!(registry.listed(), [("a:/m 7".to_owned(), false)]);
        registry.pass(FORGOTTEN_AFTER);
        assert!(registry.listed().is_empty());
    }

    #[test]
    fn silent_mounts_are_evicted_when_the_list_is_full() {
        let mut registry = TestRegistry::new(Duration::ZERO);
        for n in 0..MOUNTS_MAX {
            assert_eq!(registry.report(mount("a", &format!("/{n:04}"), 1), false), registered());
        }
        assert!(matches!(registry.report(mount("b", "/", 1), false), Reply::Error(_)));
        registry.report(mount("a", "/0000", 1), false);
        assert_eq!(registry.listed().len(), MOUNTS_MAX);
        registry.pass(MOUNT_AWAY_AFTER);
        registry.report(mount("a", "/0000", 1), false);
        assert_eq!(registry.report(mount("b", "/", 1), false), registered());
        let listed = registry.listed();
        let is_listed = |name: &str| listed.iter().any(|(text, _)| text == name);
        assert_eq!(listed.len(), MOUNTS_MAX);
        assert!(is_listed("a:/0000 1") && !is_listed("a:/0001 1") && is_listed("b:/ 1"));
    }

    #[test]
    fn a_list_has_all_mounts_and_a_bounded_number_of_paths() {
        let mut mounts = MountTable::default();
        for n in 0..PATHS_MAX {
            let unfinished = vec!["/f".to_owned(); UNFINISHED_MAX];
            mounts
                .report(&pb::Mount { unfinished, ..mount("a", &format!("/{n}"), 1) }, false, None, Time(1))
                .unwrap();
        }
        let listed = mounts.list(Time(1)).mounts;
        assert_eq!(listed.len(), PATHS_MAX);
        assert_eq!(listed.into_iter().flat_map(|info| info.mount.unwrap().unfinished).count(), PATHS_MAX);
    }

    #[test]
    fn malformed_mount_reports_are_refused() {
        let mut registry = TestRegistry::new(Duration::ZERO);
        let long = "x".repeat(MOUNT_TEXT_BYTES_MAX + 1);
        let good = || mount("a", "/m", 7);
        for wrong in [
            pb::Mount { started_at: 0, ..good() },
            pb::Mount { host: String::new(), ..good() },
            pb::Mount { host: "a b".to_owned(), ..good() },
            pb::Mount { mountpoint: String::new(), ..good() },
            pb::Mount { mountpoint: long.clone(), ..good() },
            pb::Mount { source: "h:1:/\n".to_owned(), ..good() },
            pb::Mount { version: long.clone(), ..good() },
            pb::Mount { unfinished: vec![long.clone()], ..good() },
            pb::Mount { unfinished: vec!["/f".to_owned(); UNFINISHED_MAX + 1], ..good() },
            pb::Mount { last_error: long, ..good() },
        ] {
            let reply = registry.report(wrong.clone(), false);
            assert!(matches!(reply, Reply::Error(_)), "{wrong:?}");
        }
        let nothing = Op::RegisterMount(pb::RegisterMount::default());
        assert!(matches!(registry.unlogged(&nothing), Reply::Error(_)));
        assert!(registry.listed().is_empty());
    }
}
