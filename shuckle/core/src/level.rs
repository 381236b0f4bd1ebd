//! Decides which feature level the cluster switches to, and refuses metadata daemons (stores) that are too
//! old for it (RG-21).
//!
//! A daemon may be downgraded until all daemons have the new version. From then on, each daemon makes its
//! data directory unusable by older programs and reports that in its heartbeats ([`eggs_proto::level`]).

use eggs_machine::{Table, TableError};
use eggs_proto::limits::{LEVEL, LEVEL_0_4_0, LEVEL_PAST};
use eggs_proto::{RegistryError, ServiceError, StoreId, Time, pb};
use pb::registry_command::Command;

use crate::health::{Health, ServiceHealth, Step};
use crate::machine::RequestAbort;
use crate::schema::kind_name;
use crate::{access, machine, schema};

/// Refuses a request until all hosts are upgraded, because older replicas do not know it and would diverge
/// from the others. `what` names the unavailable feature, including its verb.
pub(crate) fn upgraded(view: &dyn Table, what: &str) -> Result<(), RequestAbort> {
    reached(view, LEVEL_PAST, what)
}

/// Refuses a request until the cluster has reached feature level `level`. `what` is the same as for
/// `upgraded`.
pub(crate) fn reached(view: &dyn Table, level: u32, what: &str) -> Result<(), RequestAbort> {
    let meta = schema::meta(view)?.ok_or_else(machine::founding)?;
    if meta.level < level {
        let message = format!("{what} not possible until all hosts are upgraded");
        return Err(pb::Error { message, ..RegistryError::UnsupportedVersion.bare() }.into());
    }
    Ok(())
}

/// Returns the meta row for a command that needs feature level 4. Below that level, fails with the same error
/// as replicas that do not know the command.
pub(crate) fn meta_at_level_0_4_0(view: &dyn Table) -> Result<pb::RegistryMetaRow, RequestAbort> {
    let meta = schema::meta(view)?.filter(|meta| meta.level >= LEVEL_0_4_0);
    Ok(meta.ok_or_else(|| RegistryError::Malformed.with("command"))?)
}

/// Refuses a metadata daemon that applies commands as an older version does, or that could still be
/// downgraded at its next start.
pub(crate) fn check(level: u32, op: &pb::RegisterStore) -> Result<(), pb::Error> {
    let kind = kind_name(op.kind());
    let host = &op.host;
    if op.level < level {
        let message = format!(
            "the {kind} service of host {host} is of an earlier version than this cluster, which was upgraded: \
             install the current version of EggsFS there"
        );
        return Err(pb::Error { message, ..RegistryError::UnsupportedVersion.bare() });
    }
    if op.closed_below < level {
        let message =
            format!("the {kind} service of host {host} has to learn first that the cluster was upgraded");
        // The daemon will make its data directory unusable by older versions a moment after it sees the
        // cluster map, and can then retry.
        return Err(pb::Error { message, ..RegistryError::MayStillRun.bare() });
    }
    Ok(())
}

impl Health {
    /// Checks a request to close the cluster. The request is refused while an older block service is running
    /// that would keep serving any caller.
    pub(crate) fn close(&self, view: &dyn Table, op: pb::Close, now: Time) -> Result<Step, RequestAbort> {
        let step = access::request(view, Command::Close(op))?;
        if schema::meta(view)?.is_some_and(|meta| meta.closed) {
            return Ok(step);
        }
        let is_old =
            |health: &&ServiceHealth| health.level < LEVEL_PAST && Self::fresh(health.last_seen, now);
        if let Some(ServiceHealth { address, .. }) = self.services.values().find(is_old) {
            let message = format!(
                "the cluster cannot be closed while the block service at {address} runs an earlier version: install the current version of EggsFS there"
            );
            return Err(pb::Error { message, ..RegistryError::UnsupportedVersion.bare() }.into());
        }
        if self.patient(now) {
            let rows = schema::block_services(view)?;
            if let Some((_, row)) = rows.iter().find(|(id, _)| !self.services.contains_key(id)) {
                let what = format!("the block service at {} has not reported its version yet", row.address);
                return Err(RegistryError::Busy.with(what).into());
            }
        }
        Ok(step)
    }

    /// Returns the minimum feature level for metadata daemons. A new level already applies while the command
    /// that raises it is in flight.
    pub(crate) fn level(&self, view: &dyn Table) -> Result<u32, TableError> {
        Ok(schema::meta(view)?.map_or(0, |meta| meta.level).max(self.raising))
    }

    /// Returns the feature level to switch to, once all metadata daemons have reported that older programs
    /// cannot open their data directories. An offline daemon counts with its last report, since that change
    /// is permanent. A daemon that has never reported blocks the switch if it has a replica.
    pub(crate) fn raise(
        &mut self,
        view: &dyn Table,
        now: Time,
    ) -> Result<Option<pb::RaiseLevel>, TableError> {
        let switched = schema::meta(view)?.map_or(0, |meta| meta.level);
        let closed_below = |id: &StoreId| self.stores.get(id).map_or(0, |heard| heard.closed_below);
        let there = self.stores.keys().filter(|id| self.heard(**id, now).is_some());
        let level = there.map(closed_below).min().unwrap_or(0).min(LEVEL);
        if level <= switched || machine::named_in_groups(view)?.iter().any(|id| closed_below(id) < level) {
            return Ok(None);
        }
        self.raising = level;
        Ok(Some(pb::RaiseLevel { level }))
    }
}
