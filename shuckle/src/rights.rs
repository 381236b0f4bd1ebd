//! Handles requests that depend on where directories are: requests for access tokens, which list the
//! ancestors of their access areas, and snapshot and grant requests from users with grants.
//!
//! The deterministic cores make the decisions. This module supplies them with the information that only
//! shards have ([`directories`](crate::directories)).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use eggs_consensus::Views;
use eggs_machine::{Table, TableError};
use eggs_proto::access::{Caller, Role};
use eggs_proto::limits::GRANT_PATH_BYTES_MAX;
use eggs_proto::pass::{self, Pass};
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{InodeId, Message, RegistryError, ServiceError, SessionId, Time, pb};
use eggs_shuckle_core::{WriteId, limited, managed_grants, ways};
use futures_util::{StreamExt as _, stream};

use crate::registry::Registry;
use crate::service::GROUP;

/// Timeout for finding the ancestor directories of access areas during a login, which must work while a shard
/// is down. After this time the access token gets the ancestors stored in the rows.
const CLIMB_FOR_PASS: Duration = Duration::from_millis(700);
/// Time limit for one search for the missing ancestor directories of access areas, and the interval between
/// searches while no area changes.
const CLIMB_INTERVAL: Duration = Duration::from_secs(10);
const CLIMBS_AT_ONCE: usize = 64;

/// The credential for which an access token is issued.
#[derive(Debug, Clone)]
pub(crate) enum PassCredential {
    Login(pb::GetPass),
    OfDaemon(pb::PassOf),
}

impl PassCredential {
    fn pass(&self, view: &dyn Table) -> Result<Result<Pass, pb::Error>, TableError> {
        match self {
            PassCredential::Login(op) => eggs_shuckle_core::get_pass(view, op),
            PassCredential::OfDaemon(op) => {
                let message = "permission denied: the user was removed, has expired, or has a new login";
                let refusal = pb::Error { message: message.to_owned(), ..RegistryError::Unauthorized.bare() };
                Ok(eggs_shuckle_core::present_pass(view, &op.name, Some(op.id))?.ok_or(refusal))
            }
        }
    }
}

impl Registry {
    /// Returns a signed access token that lists the current ancestor directories of its access areas.
    pub(crate) async fn pass(&self, claim: PassCredential) -> Result<pb::Pass, pb::Error> {
        let (mut pass, areas) = self.read_pass(claim.clone()).await?;
        if self.extend_ways(areas, CLIMB_FOR_PASS).await {
            pass = self.read_pass(claim).await?.0;
        }
        // After a restore from an old backup, the epoch in the rows lags behind the epoch that the daemons
        // enforce, until the planner has logged the newer one.
        pass.epoch = pass.epoch.max(self.inner.secret.gate().access().epoch);
        Ok(eggs_shuckle_core::signed(&pass, &pass::key(&self.inner.secret.to_array())))
    }

    /// Returns an access token, and the access areas whose ancestors it includes. The leader confirms its
    /// leadership first, because a deposed leader may not know who was removed.
    async fn read_pass(&self, claim: PassCredential) -> Result<(Pass, Vec<pb::Area>), pb::Error> {
        let health = Arc::clone(&self.inner.health);
        let read = move |views: &Views<'_>, time: Time| {
            let view = views.get(GROUP)?;
            Some(claim.pass(view).and_then(|pass| match pass {
                Ok(pass) => {
                    health.lock().note_use(&pass.name, time);
                    ways::of_pass(view, &pass).map(|areas| Ok((pass, areas)))
                }
                Err(refusal) => Ok(Err(refusal)),
            }))
        };
        self.as_leader(self.inner.shell.consensus.read(vec![GROUP], read)).await?
    }

    /// Asks shards for the ancestor directories of access areas, waiting at most `patience`. Returns whether
    /// new ancestors were found and logged.
    async fn extend_ways(&self, areas: Vec<pb::Area>, patience: Duration) -> bool {
        let climb = |area: pb::Area| async move {
            ways::growth(&area, self.directories().way(InodeId(area.directory)).await.ok()?)
        };
        let climbs = stream::iter(areas).map(climb).buffer_unordered(CLIMBS_AT_ONCE);
        let found: Vec<_> = climbs.take_until(tokio::time::sleep(patience)).collect().await;
        let grown = found.into_iter().flatten().collect::<Vec<_>>();
        if grown.is_empty() {
            return false;
        }
        let command = ways::command(grown).encode_to_vec();
        let shell = &self.inner.shell;
        let written =
            shell.consensus.write(GROUP, SessionId(0), 0, move |_: &dyn Table, _: Time| Ok(command.into()));
        shell.agreed(GROUP, written).await.is_ok()
    }

    /// Finds the ancestor directories of new access areas, and of areas that have a new top directory. The
    /// access tokens of S3 access keys and share links rely only on these stored results. Never returns.
    pub(crate) async fn keep_ways(&self) {
        loop {
            let _ = tokio::time::timeout(CLIMB_INTERVAL, self.inner.areas_changed.notified()).await;
            let read = |views: &Views<'_>, _: Time| views.get(GROUP).map(ways::missing);
            if let Ok(Some(Ok(areas))) = self.inner.shell.consensus.local(read).await {
                self.extend_ways(areas, CLIMB_INTERVAL).await;
            }
        }
    }

    /// For a caller who is authorized only by grants, returns that caller with the role that it has in the
    /// directory that `op` targets. The path in a grant request is replaced with the real one, because the
    /// audit log and other admins rely on it.
    pub(crate) async fn in_directory(&self, op: &mut Op, caller: &Caller) -> Result<Caller, pb::Error> {
        if !matches!(op, Op::PutPin(_) | Op::DeletePin(_) | Op::SetGrant(_)) {
            return Ok(caller.clone());
        }
        let asked = op.clone();
        let read =
            move |views: &Views<'_>, _: Time| views.get(GROUP).map(|view| limited::subject(view, &asked));
        let directory = InodeId(self.as_leader(self.inner.shell.consensus.local(read)).await?);
        if !directory.is_directory() {
            return Ok(caller.clone());
        }
        let areas = match self.directories().areas(directory).await {
            Err(error) if error.code == RegistryError::NotFound.code() => Vec::new(),
            areas => areas?,
        };
        if let Op::SetGrant(op) = op {
            let path = Some(self.directories().path(directory).await?);
            op.path = path.filter(|path| path.len() <= GRANT_PATH_BYTES_MAX).unwrap_or_default().into();
        }
        Ok(limited::in_areas(caller, &areas))
    }

    /// Returns all snapshots, or, for a caller who is authorized only by grants, the snapshots that cover one
    /// of its access areas.
    pub(crate) async fn covering_pins(
        &self,
        caller: &Caller,
        is_limited: bool,
    ) -> Result<pb::ListPinsReply, pb::Error> {
        let all = self.pins(None).await?;
        if !is_limited || caller.role_in(&[]) >= Role::Reader {
            return Ok(all);
        }
        let areas = self.area_rows().await?;
        let wanted = all.pins.iter().map(pb::Pin::listed_at).collect();
        let listed = self.directories().areas_of_all(wanted, marked(&areas)).await;
        Ok(limited::covering(all, caller, &areas, &listed))
    }

    /// Returns the grants that a directory admin may change.
    pub(crate) async fn managed_grants(
        &self,
        op: pb::ListGrants,
        caller: &Caller,
    ) -> Result<Answer, pb::Error> {
        let all = match self.run(Op::ListGrants(op), WriteId::NONE, None, None).await? {
            Answer::Grants(all) => all,
            refusal => return Ok(refusal),
        };
        let wanted = all.areas.iter().map(|area| area.directory).collect::<BTreeSet<_>>();
        let listed = self.areas_of_directories(wanted).await?;
        Ok(Answer::Grants(managed_grants(all, caller, &listed)))
    }

    pub(crate) async fn areas_of_directories(
        &self,
        wanted: BTreeSet<u64>,
    ) -> Result<BTreeMap<u64, Vec<u64>>, pb::Error> {
        let marked = marked(&self.area_rows().await?);
        Ok(self.directories().areas_of_all(wanted, marked).await)
    }

    async fn area_rows(&self) -> Result<Vec<pb::Area>, pb::Error> {
        match self.run(Op::ListAreas(pb::ListAreas {}), WriteId::NONE, None, None).await? {
            Answer::Areas(list) => Ok(list.areas),
            Answer::Error(error) => Err(error),
            _ => Err(RegistryError::Internal.with("the reply contains no list of areas")),
        }
    }
}

fn marked(areas: &[pb::Area]) -> Vec<u64> {
    areas.iter().filter(|area| area.state() == pb::AreaState::Marked).map(|area| area.number).collect()
}
