//! Reports changes that a shard or the coordinator made for an admin to the registry, for the audit log (ADR
//! 0078).
//!
//! Only admin requests take this path, so writers and janitors never wait for the registry because of the
//! audit log.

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

/// Limits the number of admin requests in this process that are in progress or whose audit records the
/// registry has not stored yet. Further requests are rejected.
static UNRECORDED: Semaphore = Semaphore::const_new(1024);
/// Maximum time that the reply to an admin request is delayed while its audit records are sent to the
/// registry. Waiting keeps the records in order, and lets them arrive while the directories of a purged tree
/// still have paths.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// How long to keep trying to send a request's audit records to the registry. After that, the change is
/// recorded only in this service's own log.
const TRY_MAX: Duration = Duration::from_secs(3600);
const NOTE: RequestLimits = RequestLimits { retry_for: TRY_MAX, timeout: TRY_MAX };

/// Returns whether services record this caller's admin actions in the audit log. Services cannot distinguish
/// a person with the cluster secret from the janitor, or the users of a cluster without authentication from
/// each other, so those callers report their changes themselves.
pub fn is_recorded(caller: &Caller) -> bool {
    let is_admin = caller.may(Needs::ADMIN, false) || caller.has_grant(Role::Admin);
    is_admin && *caller != Caller::Anybody && !caller.is_daemon()
}

impl Registry {
    /// Runs `request`, which yields a reply and audit records (notes) of its changes, and sends the records
    /// to the registry. The request runs in its own task, so a caller cannot evade the audit log by
    /// disconnecting.
    ///
    /// # Errors
    /// Returns the reason why the caller should retry later.
    pub async fn recorded<T: Send + 'static>(
        &self,
        caller: &Caller,
        request: BoxFuture<'static, (T, Vec<pb::NoteChange>)>,
    ) -> Result<T, &'static str> {
        let place = UNRECORDED
            .try_acquire()
            .map_err(|_| "too many changes are waiting to be written to the audit log")?;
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
                tracing::warn!(user, "a change could not be recorded in the registry's audit log");
            }
            drop(place);
        });
        replied.await.map_err(|_| "the daemon is stopping")
    }

    /// Sends audit records (`notes`) to the registry, and returns whether all of them were stored.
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
