//! Tells the registry what a shard or the coordinator has done for an admin, for the audit log (ADR 0078).
//!
//! Only requests of admins come here. So no writer and no janitor waits for the registry because of the audit log.

use std::pin::pin;
use std::time::Duration;

use eggs_proto::access::{Caller, Needs, Role};
use eggs_proto::pb;
use eggs_proto::pb::registry_request::Op;
use eggs_wire::RequestLimits;
use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::Registry;

/// The requests of a process that are under way, or whose notes the registry does not have yet. Further ones are refused.
static UNRECORDED: Semaphore = Semaphore::const_new(1024);
/// How long an answer waits for its notes. That keeps their order, and the directories of a purged tree still have paths.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// How long the notes of a request are tried. After that, only the log of this service has the change.
const TRY_MAX: Duration = Duration::from_secs(3600);
const NOTE: RequestLimits = RequestLimits { retry_for: TRY_MAX, timeout: TRY_MAX };

/// Whether services record what this caller does as an admin. They cannot tell a person with the cluster secret from the janitor, nor the users
/// of an open cluster from each other. These report their changes themselves.
pub fn is_recorded(caller: &Caller) -> bool {
    let is_admin = caller.may(Needs::ADMIN, false) || caller.has_grant(Role::Admin);
    is_admin && *caller != Caller::Anybody && !caller.is_daemon()
}

impl Registry {
    /// Runs a request that gives its answer and the notes of what it has changed, and sends those. It runs in a task of its own, so a caller
    /// cannot escape the log by hanging up.
    ///
    /// # Errors
    /// Why the caller should ask again later.
    pub async fn recorded<T: Send + 'static>(
        &self,
        caller: &Caller,
        request: BoxFuture<'static, (T, Vec<pb::NoteChange>)>,
    ) -> Result<T, &'static str> {
        let place = UNRECORDED.try_acquire().map_err(|_| "too many changes wait for the audit log")?;
        let registry = self.clone();
        let user = caller.name().to_string();
        let is_by_grant = !caller.may(Needs::ADMIN, false);
        let (reply, replied) = oneshot::channel();
        tokio::spawn(async move {
            let (answer, notes) = request.await;
            let notes =
                notes.into_iter().map(|note| pb::NoteChange { user: user.clone(), is_by_grant, ..note });
            let notes = notes.collect::<Vec<_>>();
            let mut sending = pin!(timeout(TRY_MAX, registry.send_notes(notes)));
            let sent = timeout(WAIT_MAX, &mut sending).await;
            let _ = reply.send(answer);
            let sent = match sent {
                Ok(sent) => sent,
                Err(_) => sending.await,
            };
            if sent != Ok(true) {
                tracing::warn!(user, "the registry's audit log lacks a change");
            }
            drop(place);
        });
        replied.await.map_err(|_| "the daemon is stopping")
    }

    /// Returns whether the registry has stored them all.
    fn send_notes(&self, notes: Vec<pb::NoteChange>) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let mut are_stored = true;
            for note in notes {
                let header =
                    pb::RequestHeader { session: eggs_wire::entropy().max(1), sequence: 1, ..self.header() };
                are_stored &= self.replicas.ask(&header, &Op::NoteChange(note), NOTE).await.is_ok();
            }
            are_stored
        })
    }
}
