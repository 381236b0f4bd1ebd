//! Decides whether the client or the janitor performs a handover (a transfer of settings to a new tree).
//!
//! The client performs the handover itself if nothing remains to be done once the new tree has its name, and
//! if the client may set everything that it copies. Otherwise it files a request with the registry, and the
//! janitor performs the handover. In that case the user needs no rights to the settings, and the client may
//! be killed at any time.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use eggs_proto::access::Role;
use eggs_proto::limits::PATH_BYTES_MAX;
use eggs_proto::pb::HandoverState::{HandoverDone, HandoverRunning, HandoverWaiting};
use eggs_proto::pb::change_handover::Change;
use eggs_proto::settings::{DIRECTORIES_MAX, NO_HANDOVER, Setting};
use eggs_proto::{InodeId, ServiceError, ShardError, Time, pb};
use futures_util::future::BoxFuture;

use super::handover::{Handover, HandoverPair};
use super::policies::SinglePolicy;
use crate::Client;
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::internal::Internal;
use crate::names::locked_keys::{check_may_replace, has_object_lock, refusal};
use crate::names::path::ParsedPath;
use crate::types::{Replace, Resolved};

/// Interval at which the state of a request is polled.
const POLL: Duration = Duration::from_millis(100);
/// Time within which a starting janitor, or a new leader of the registry, becomes known.
const JANITOR_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a client that can do without the janitor waits for one that is absent from the start.
/// `PREFERRED_BUSY` is the limit for a busy janitor.
const PREFERRED_ABSENT: Duration = Duration::from_secs(2);
const PREFERRED_BUSY: Duration = Duration::from_secs(60);
/// Maximum time to wait for a transfer of settings (handover). Marking a large tree as an access area takes a
/// long time.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1800);

const WITHOUT_JANITOR: &str = "while no janitor is running";
const UNTIL_UPGRADED: &str = "until all hosts are upgraded";

/// The errors that keep their kind when they are passed from the janitor to the user.
const REFUSALS: [(Refusal, ShardError); 7] = [
    (Refusal::NotFound, ShardError::NotFound),
    (Refusal::Exists, ShardError::Exists),
    (Refusal::NotDirectory, ShardError::NotDirectory),
    (Refusal::Changed, ShardError::Changed),
    (Refusal::TooLarge, ShardError::TooLarge),
    (Refusal::NoSpace, ShardError::NoSpace),
    (Refusal::PermissionDenied, ShardError::Unauthorized),
];

/// How much a handover depends on the janitor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum JanitorDependency {
    Unneeded,
    /// The janitor is used if available. Without it, all settings still apply at their paths.
    Preferred,
    Needed,
}

impl Handover {
    fn janitor(&self) -> JanitorDependency {
        // The new directory is still marked as having handed its settings to a successor. Writers may remove
        // such a directory, and only the janitor can clear that mark.
        let has_stale_mark = self.pairs.iter().any(|pair| pair.new.has_successor);
        if self.is_changing || has_stale_mark {
            return JanitorDependency::Needed;
        }
        let of_pair =
            |pair: &HandoverPair| pair.old.kinds().map(|setting| self.janitor_for(setting, pair)).max();
        self.pairs.iter().filter_map(of_pair).max().unwrap_or(JanitorDependency::Unneeded)
    }

    fn janitor_for(
        &self,
        setting: Setting,
        pair @ HandoverPair { old, new }: &HandoverPair,
    ) -> JanitorDependency {
        let policies = SinglePolicy::all_of(&old.policies);
        let is_of_admin = policies.iter().any(|(_, policy)| policy.requires_admin());
        let is_admin_of_both = self.role_in(&old.areas).min(self.role_in(&new.areas)) >= Role::Admin;
        match setting {
            Setting::Quota | Setting::Policies if self.role_in(&[]) >= Role::Admin => {
                JanitorDependency::Unneeded
            }
            Setting::Policies if !is_of_admin => JanitorDependency::Unneeded,
            // The admin of an access area may set all policies except `daily`, `weekly` and `locked`.
            Setting::Policies if is_admin_of_both && !self.keeps_versions(pair) => {
                JanitorDependency::Preferred
            }
            // Snapshots and mounts can also be found by path, but a move changes the path.
            Setting::Snapshots | Setting::Mount if self.is_move() => JanitorDependency::Needed,
            Setting::Snapshots | Setting::Mount | Setting::Keys | Setting::ShareLinks => {
                JanitorDependency::Preferred
            }
            Setting::Quota
            | Setting::Policies
            | Setting::Grants
            | Setting::Export
            | Setting::AccessKeyRoot => JanitorDependency::Needed,
        }
    }

    fn impossible(&self, why: &str) -> ClientError {
        let reason = format!("the settings on it, or below it, cannot be moved to another directory {why}");
        ClientError::refused(Refusal::Other, reason, self.what(b""))
    }

    /// Rejects a `publish` over a tree that has `object-lock` anywhere. A move of such a tree is checked too,
    /// because it is a copy that would leave the locks behind.
    pub(crate) async fn check_object_locks(&self) -> Result<()> {
        let Some(pair) = self.pairs.iter().find(|pair| has_object_lock(&pair.old.policies)) else {
            return Ok(());
        };
        let what = self.what(b"");
        if !self.is_move() {
            return check_may_replace(&pair.old.policies, &what);
        }
        if self.client.cluster_map().await?.has_object_locks {
            Err(refusal("a tree with the `object-lock` policy cannot be moved to another area", &what))
        } else {
            Ok(())
        }
    }

    /// Performs the handover, or has the janitor perform it. `switch` is equivalent to [`Handover::switch`],
    /// but uses the caller's paths in its errors.
    pub(crate) async fn run(&mut self, switch: BoxFuture<'_, Result<()>>) -> Result<()> {
        let has_handovers = self.client.has_handovers().await?;
        if !has_handovers && !self.is_move() {
            self.drop_denied();
        }
        let janitor = self.janitor();
        if janitor > JanitorDependency::Unneeded {
            let why = if !has_handovers {
                UNTIL_UPGRADED
            } else if self.client.ask_janitor(self.request.clone(), janitor).await? {
                return Ok(());
            } else {
                WITHOUT_JANITOR
            };
            if janitor == JanitorDependency::Needed {
                return Err(self.impossible(why));
            }
        }
        self.check().await?;
        let switched = async {
            self.copy().await?;
            switch.await
        };
        match switched.await {
            Ok(()) => self.finish_keys().await,
            Err(error) => {
                if error.refusal().is_some_and(|refusal| refusal != Refusal::Busy) {
                    // Ignore a failure of the undo, because the first error is more informative.
                    let _ = self.undo().await;
                }
                Err(error)
            }
        }
    }

    /// Returns the unfinished handover requests, oldest first. Like the reporting methods, this requires the
    /// cluster secret.
    pub async fn unfinished(client: &Client) -> Result<Vec<pb::Handover>> {
        Ok(client.shared.ask_registry(pb::ListHandovers::default()).await?.handovers)
    }

    /// Records that the request has passed its checks, and which policies will be copied. Fails with
    /// `NotFound` if the request was withdrawn.
    pub async fn report_running(&self) -> Result<()> {
        let mut copied = self.pairs.iter().map(HandoverPair::missing_bits).collect::<Vec<_>>();
        copied.retain(|copied| copied.policies != 0);
        copied.truncate(DIRECTORIES_MAX);
        let report =
            pb::Handover { id: self.request.id, state: HandoverRunning.into(), copied, ..Default::default() };
        self.client.change_handover(Change::Report(report)).await.map(drop)
    }

    /// Records the result of a handover request, for the user who filed it.
    pub async fn report_done(client: &Client, id: u64, result: Result<()>) -> Result<()> {
        let refusal = result.err().map(to_wire);
        let report = pb::Handover { id, state: HandoverDone.into(), refusal, ..Default::default() };
        client.change_handover(Change::Report(report)).await.map(drop)
    }
}

impl<'a> Internal<'a> {
    /// Checks, before anything is copied, that a copy of the directory `original` in the directory `into`
    /// could receive the original's settings.
    pub fn check_handover(self, original: &'a [u8], into: Option<InodeId>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let client = self.0;
            let path = ParsedPath::parse(original)?;
            let found = client.at(Time::ZERO).lookup(original).await?;
            // The copy does not exist yet, so the original tree stands in for it.
            let mut request = client.handover_request((&path, &found), (&path, &found));
            request.renamed_to = path.names.last().cloned().unwrap_or_default();
            let mut handover = Handover::plan(client, request).await?;
            handover.check_object_locks().await?;
            if let Some(into) = into {
                let areas = client.wire_attributes(into).await?.areas;
                for pair in &mut handover.pairs {
                    pair.new.areas.clone_from(&areas);
                    pair.new.registered = pb::RegisteredSettings::default();
                }
                handover.check().await?;
            }
            match handover.janitor() {
                JanitorDependency::Needed if !client.has_handovers().await? => {
                    Err(handover.impossible(UNTIL_UPGRADED))
                }
                JanitorDependency::Needed if into.is_some() && !client.has_janitor().await? => {
                    Err(handover.impossible(WITHOUT_JANITOR))
                }
                _ => Ok(()),
            }
        })
    }
}

impl Client {
    async fn has_janitor(&self) -> Result<bool> {
        let began = Instant::now();
        while began.elapsed() < JANITOR_TIMEOUT {
            let asked = pb::ListHandovers { id: NO_HANDOVER, ..Default::default() };
            // A registry running 0.4.0 does not support this query.
            if if_found(self.shared.ask_registry(asked).await)?.is_none_or(|list| list.has_janitor) {
                return Ok(true);
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(false)
    }

    /// Renames `copy`, which is a copy of the directory `original`, to `to` in the same directory, and
    /// transfers the original's settings to it. Returns the kinds of settings that were transferred.
    #[doc(hidden)]
    pub fn hand_over_to_copy<'a>(
        &'a self,
        original: &'a [u8],
        copy: &'a [u8],
        to: &'a [u8],
    ) -> BoxFuture<'a, Result<BTreeSet<Setting>>> {
        Box::pin(async move {
            let old = self.at(Time::ZERO).lookup(original).await?;
            let new = self.at(Time::ZERO).lookup(copy).await?;
            let mut request = self
                .handover_request((&ParsedPath::parse(original)?, &old), (&ParsedPath::parse(copy)?, &new));
            request.renamed_to =
                ParsedPath::parse(to)?.names.pop().ok_or_else(|| ClientError::of(ShardError::IsRoot, "/"))?;
            let mut handover = Handover::plan(self, request).await?;
            handover.run(Box::pin(async { self.rename(copy, to, Replace::Refuse).await.map(drop) })).await?;
            Ok(handover.kinds())
        })
    }

    /// Builds the request to exchange two directories, using this client's cached rights.
    pub(crate) fn handover_request(
        &self,
        old: (&ParsedPath, &Resolved),
        new: (&ParsedPath, &Resolved),
    ) -> pb::Handover {
        let named = |(path, found): (&ParsedPath, &Resolved)| pb::NamedDirectory {
            parent: found.directory.0,
            name: path.names.last().cloned().unwrap_or_default(),
            inode: found.inode.0,
        };
        let path = old.0.names.iter().flat_map(|name| [b"/", &name[..]].concat());
        let path = path.take(PATH_BYTES_MAX).collect::<Bytes>();
        let rights = self.shared.rights().filter(|_| self.is_closed());
        let (role, mut grants) = rights.unwrap_or((pb::UserRole::Admin, Vec::new()));
        grants.push(pb::Grant { area: 0, role: role.into() });
        pb::Handover { old: Some(named(old)), new: Some(named(new)), path, grants, ..Default::default() }
    }

    /// Fails while a handover of this tree is in progress, because the janitor still needs the old tree.
    pub(crate) async fn check_handed_over(&self, top: &Resolved, what: &str) -> Result<()> {
        let find = pb::FindSettings { directories: vec![top.inode.0] };
        if self.has_handovers().await? && self.shared.ask_registry(find).await?.is_changing {
            let reason = "the janitor has not finished an earlier publish; leave both trees as they are, and try again";
            return Err(ClientError::refused(Refusal::Busy, reason, what));
        }
        Ok(())
    }

    /// Sends a change to the registry, and returns the affected handover, if there is one.
    pub(super) async fn change_handover(&self, change: Change) -> Result<pb::Handover> {
        let mut reply = self.shared.ask_registry(pb::ChangeHandover { change: Some(change) }).await?;
        Ok(reply.handovers.pop().unwrap_or_default())
    }

    /// Files a handover request with the registry, and waits for its result. Returns false if no janitor has
    /// picked up the request.
    async fn ask_janitor(&self, request: pb::Handover, janitor: JanitorDependency) -> Result<bool> {
        let id = self.change_handover(Change::Add(request)).await?.id;
        let began = Instant::now();
        let mut was_seen = false;
        // Absence counts from the first reply that shows it, because heartbeats are late after a stall.
        let mut absent_since = None;
        while began.elapsed() < HANDOVER_TIMEOUT {
            tokio::time::sleep(POLL).await;
            let list = self.shared.ask_registry(pb::ListHandovers { id, ..Default::default() }).await?;
            if list.handovers.iter().any(|handover| handover.state() == HandoverDone) {
                break;
            }
            was_seen |= list.has_janitor;
            absent_since = (!list.has_janitor).then(|| absent_since.unwrap_or_else(Instant::now));
            let absent_for = absent_since.map_or(Duration::ZERO, |since: Instant| since.elapsed());
            let is_waiting = list.handovers.iter().all(|handover| handover.state() == HandoverWaiting);
            let is_late = (!was_seen && absent_for > PREFERRED_ABSENT) || began.elapsed() > PREFERRED_BUSY;
            let can_do_without = janitor == JanitorDependency::Preferred && is_waiting;
            if absent_for >= JANITOR_TIMEOUT || (can_do_without && is_late) {
                break;
            }
        }
        let last = self.change_handover(Change::Remove(pb::Handover { id, ..Default::default() })).await?;
        match last.state() {
            HandoverWaiting => Ok(false),
            HandoverRunning => {
                let tried = "the janitor, which has begun the change and will finish it".to_owned();
                Err(ClientError::Unreachable { tried, after: began.elapsed() })
            }
            HandoverDone => last.refusal.map_or(Ok(true), |refusal| Err(from_wire(refusal))),
        }
    }
}

fn to_wire(error: ClientError) -> pb::HandoverRefusal {
    let known = REFUSALS.iter().find(|(kind, _)| error.refusal() == Some(*kind));
    let code = known.map_or(0, |(_, code)| code.code());
    let cut = |text: &str| text[..text.floor_char_boundary(PATH_BYTES_MAX)].to_owned();
    match error {
        ClientError::Refused { reason, path, .. } => {
            pb::HandoverRefusal { code, reason: cut(&reason), path: cut(&path) }
        }
        error => pb::HandoverRefusal { code, reason: cut(&error.to_string()), path: String::new() },
    }
}

fn from_wire(pb::HandoverRefusal { code, reason, path }: pb::HandoverRefusal) -> ClientError {
    let known = REFUSALS.iter().find(|(_, known)| known.code() == code);
    ClientError::Refused { kind: known.map_or(Refusal::Other, |(kind, _)| *kind), reason, path }
}
