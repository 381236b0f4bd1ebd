//! Handovers: requests from users for the janitor to replace one tree with another and transfer its settings
//! (ADR 0058).
//!
//! The registry knows nothing about directories. It stores each request with the sender's permissions, and
//! the janitor checks the request.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_machine::{Table, TableError, Tx};
use eggs_proto::access::{Caller, Role};
use eggs_proto::limits::{LEVEL_0_4_0, PATH_BYTES_MAX};
use eggs_proto::settings::{DIRECTORIES_MAX, NO_HANDOVER};
use eggs_proto::{InodeId, Message, RegistryError, ServiceError, Time, pb};
use pb::HandoverState::{HandoverDone, HandoverRunning, HandoverWaiting};
use pb::change_handover::Change;
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Health, Step, log};
use crate::machine::{RequestAbort, conflict};
use crate::{level, schema, settings};

/// Maximum number of tree replacement requests (handovers). All rows must fit in one reply, and one user may
/// have at most half of them.
const HANDOVERS_MAX: usize = 128;
const HANDOVER_BYTES_MAX: usize = 4 * PATH_BYTES_MAX;
/// A handover request that is this old and not running counts as abandoned. Normally the sender removes its
/// request once it has seen the result.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// Overwrites the user and grants in a request with the authenticated caller's.
pub(crate) fn bind(op: &mut pb::ChangeHandover, caller: &Caller, has_secret: bool) {
    let Some(Change::Add(handover) | Change::Remove(handover)) = &mut op.change else { return };
    let role = match caller.role_in(&[]) {
        role if has_secret || role >= Role::Admin => pb::UserRole::Admin,
        Role::Writer => pb::UserRole::Writer,
        _ => pb::UserRole::None,
    };
    handover.user = caller.name().to_string();
    handover.grants = [caller.grants(), &[pb::Grant { area: 0, role: role.into() }]].concat();
}

pub(crate) fn request(view: &dyn Table, op: &pb::ChangeHandover) -> Result<Step, RequestAbort> {
    level::reached(view, LEVEL_0_4_0, "handovers of settings are")?;
    let is_valid = match &op.change {
        Some(Change::Add(handover) | Change::Remove(handover)) => {
            handover.encoded_len() <= HANDOVER_BYTES_MAX
        }
        Some(Change::Report(report)) => {
            let rest = pb::Handover { copied: Vec::new(), ..report.clone() };
            report.copied.len() <= DIRECTORIES_MAX && rest.encoded_len() <= HANDOVER_BYTES_MAX
        }
        Some(Change::Rebind(pb::Successors { successors })) => {
            let is_replaceable = |inode| InodeId(inode).is_directory() && InodeId(inode) != InodeId::ROOT;
            successors.len() <= DIRECTORIES_MAX
                && successors.iter().all(|pair| is_replaceable(pair.old) && is_replaceable(pair.new))
        }
        None => false,
    };
    if !is_valid {
        return Err(RegistryError::Malformed.with("handover").into());
    }
    Ok(log(Command::ChangeHandover(op.clone())))
}

pub(crate) fn unfinished(view: &dyn Table) -> Result<Vec<pb::Handover>, TableError> {
    let mut all = schema::handovers(view)?;
    all.retain(|handover| handover.state() != HandoverDone);
    Ok(all)
}

/// Notifies a janitor of unfinished tree replacements (handovers) in the heartbeat reply, which arrives
/// sooner than its next cluster map.
pub(crate) fn announce(view: &dyn Table, mut step: Step) -> Result<Step, RequestAbort> {
    if let Step::Answer(Reply::Registered(answer)) = &mut step {
        answer.refresh_map = !unfinished(view)?.is_empty();
    }
    Ok(step)
}

impl Health {
    pub(crate) fn list_handovers(
        &self,
        view: &dyn Table,
        op: &pb::ListHandovers,
        now: Time,
    ) -> Result<Step, RequestAbort> {
        let handovers = match op.id {
            0 => unfinished(view)?,
            NO_HANDOVER => Vec::new(),
            id => vec![find(view, id, Some(&op.user))?],
        };
        let has_janitor = self.janitors.info(now).is_some_and(|janitor| janitor.alive);
        Ok(Step::Answer(Reply::Handovers(pb::Handovers { handovers, has_janitor })))
    }
}

/// Finds a handover by id. If `user` is given, other users' handovers are not found.
fn find(view: &dyn Table, id: u64, user: Option<&str>) -> Result<pb::Handover, RequestAbort> {
    let is_meant =
        |handover: &pb::Handover| handover.id == id && user.is_none_or(|user| user == handover.user);
    let found = schema::handovers(view)?.into_iter().find(is_meant);
    found.ok_or_else(|| RegistryError::NotFound.with("handover").into())
}

/// Applies a change, and replies with the affected handover.
pub(crate) fn change(tx: &mut Tx<'_>, now: Time, op: pb::ChangeHandover) -> Result<Reply, RequestAbort> {
    let handovers = match op.change {
        Some(Change::Add(handover)) => vec![add(tx, now, handover)?],
        Some(Change::Remove(pb::Handover { id, user, .. })) => {
            let known = find(tx, id, Some(&user))?;
            if known.state() != HandoverRunning {
                tx.delete(schema::handover_key(id))?;
            }
            vec![known]
        }
        Some(Change::Report(report)) => {
            let mut known = find(tx, report.id, None)?;
            // A janitor that was replaced may report late.
            if known.state() != HandoverDone && report.state() != HandoverWaiting {
                let is_done = report.state() == HandoverDone;
                let copied = if is_done { Vec::new() } else { merged(&known.copied, &report.copied) };
                known = pb::Handover { state: report.state, refusal: report.refusal, copied, ..known };
                tx.put(schema::handover_key(known.id), known.encode_to_vec())?;
            }
            vec![known]
        }
        Some(Change::Rebind(successors)) => {
            settings::rebind(tx, &successors)?;
            Vec::new()
        }
        None => return Err(RegistryError::Malformed.with("handover").into()),
    };
    Ok(Reply::Handovers(pb::Handovers { handovers, has_janitor: false }))
}

/// Merges the policies copied by two attempts. A later attempt mistakes an earlier attempt's copies for the
/// tree's own policies, so its report omits them.
fn merged(earlier: &[pb::CopiedPolicies], later: &[pb::CopiedPolicies]) -> Vec<pb::CopiedPolicies> {
    let mut all = BTreeMap::new();
    for copied in earlier.iter().chain(later) {
        *all.entry(copied.directory).or_insert(0) |= copied.policies;
    }
    let all = all.into_iter().map(|(directory, policies)| pb::CopiedPolicies { directory, policies });
    all.take(DIRECTORIES_MAX).collect()
}

fn add(tx: &mut Tx<'_>, now: Time, new: pb::Handover) -> Result<pb::Handover, RequestAbort> {
    let is_abandoned = |handover: &pb::Handover| {
        handover.state() != HandoverRunning && now.since(Time(handover.id)) > ABANDONED_AFTER
    };
    let (abandoned, others): (Vec<_>, Vec<_>) = schema::handovers(tx)?.into_iter().partition(is_abandoned);
    let own = others.iter().filter(|other| other.user == new.user).count();
    if others.len() >= HANDOVERS_MAX || own >= HANDOVERS_MAX / 2 {
        return Err(conflict(
            "too many directories with settings are being published or moved: try again later".to_owned(),
        )
        .into());
    }
    for handover in abandoned {
        tx.delete(schema::handover_key(handover.id))?;
    }
    let id = others.last().map_or(now.0, |last| now.0.max(last.id.saturating_add(1)));
    let new = pb::Handover { id, state: HandoverWaiting.into(), refusal: None, copied: Vec::new(), ..new };
    tx.put(schema::handover_key(id), new.encode_to_vec())?;
    Ok(new)
}
