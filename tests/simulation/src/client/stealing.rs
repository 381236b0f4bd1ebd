//! An attacker with a stolen admin login and a modified client attacks a locked snapshot (BK-7).
//!
//! Real servers check each of the attacker's purges with the registry, which reads the shards as a client. In
//! the simulation that client runs before the purge is sent, and its result travels with the request, so the
//! result is older than a real one would be. Shards and the coordinator process the result with the
//! production code.

use eggs_client_core::needs::{DeadName, Destroyer, Version};
use eggs_janitor_core::collect::{instants, takes_transaction};
use eggs_proto::access::Role;
use eggs_proto::limits::LEVEL;
use eggs_proto::pass::Pass;
use eggs_proto::pb::crossdir_request::Op as CrossdirOp;
use eggs_proto::pb::registry_reply::Result as RegistryAnswer;
use eggs_proto::pb::registry_request::Op as RegistryOp;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{Date, InodeId, pb};
use eggs_shuckle_core::locked::{longest_of, without_locks};

use super::calls::Calls;
use super::workload::Workload;

impl Workload {
    /// Tries to remove the snapshot, to end it early, and to purge everything that was deleted in
    /// `directories`.
    pub(super) async fn steal(&self, pin: pb::Pin, directories: [InodeId; 2]) -> Option<()> {
        let pass = Pass {
            name: "thief".to_owned(),
            role: Role::Admin,
            number: 1 << 32,
            epoch: 0,
            ..Pass::default()
        };
        let thief = self.calls.with_pass(pass.sign(&self.port().cluster.pass_key()));
        let delete = pb::DeletePin { name: pin.name.clone(), directory: pin.directory, ..Default::default() };
        let ended = pb::PutPin { pin: Some(pb::Pin { until: 1, locked_until: 1, ..pin }), is_of_now: false };
        for op in [RegistryOp::DeletePin(delete), RegistryOp::PutPin(ended)] {
            thief.registry(op, thief.patience()).await.ok()?;
        }
        for directory in directories {
            for entry in self.dead_entries(directory).await? {
                let checked = self.check_locks(directory, &entry).await?;
                purge(&thief.with_check(&checked), directory, entry).await?;
            }
        }
        Some(())
    }

    /// Computes the registry's reply to `CheckPurge` with `only_locks`.
    async fn check_locks(&self, directory: InodeId, entry: &pb::Entry) -> Option<pb::PurgeCheck> {
        let until = self.calls.patience();
        let answer = self.calls.registry(RegistryOp::ListPins(pb::ListPins::default()), until).await.ok()?;
        let RegistryAnswer::ListPins(all) = answer else { return None };
        let Some(lock) = longest_of(&all).map(pb::Pin::lock_text) else {
            return Some(without_locks(&[], all.purge_fence));
        };
        let locked = all.pins.iter().filter(|pin| pin.is_locked()).cloned().collect::<Vec<_>>();
        let name = self.dead_name(directory, entry, &locked).await?;
        let mut version = Version { name, older: Vec::new(), file: None, other_links: 0 };
        let mut newer = entry.clone();
        while let Some((place, older)) = self.calls.older_entry(&newer, until).await.ok()? {
            version
                .older
                .push(DeadName { is_covered: true, ..self.dead_name(place, &older, &locked).await? });
            newer = older;
        }
        let now = self.port().time();
        let spared =
            version.spared_from(Destroyer::Purge, now, Date::uncorrected(now)).map(|reason| pb::Spared {
                entry: Some(version.name.entry.clone()),
                need: reason.need().name().to_owned(),
                message: lock.clone(),
            });
        Some(pb::PurgeCheck { spared: Vec::from_iter(spared), pinned: instants(&all.pins), lock })
    }
}

/// Purges an entry without sparing anything or listing any snapshot.
async fn purge(thief: &Calls, directory: InodeId, entry: pb::Entry) -> Option<()> {
    let is_transaction = takes_transaction(directory, &entry, LEVEL);
    let pb::Entry { name, died_at, target, owned, .. } = entry;
    if is_transaction {
        let op = pb::PurgeInode { directory: directory.0, name, died_at, target, removal: None };
        return thief.crossdir(CrossdirOp::PurgeInode(op), thief.patience()).await.ok().map(drop);
    }
    let op = pb::Purge { directory: directory.0, name, died_at, target, owned, removal: None };
    thief.write(directory.shard(), vec![Op::Purge(op)], thief.patience()).await.ok().map(drop)
}
