//! Lets a running client continue with a renewed login.
//!
//! When the registry rejects the login, the client reads the login's file again. It accepts only a login of
//! the same user and the same cluster, so a mount never starts to act as another user.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::connection::login::Login;
use crate::connection::shared::ClientShared;
use crate::error::{Refusal, Result};
use crate::internal::Internal;

/// Timeout for reading the login file, which may be on a file system that hangs.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of a login that may be renewed.
#[derive(Debug, Default)]
pub(crate) struct LoginRenewal {
    /// The file that is checked for a renewed login.
    pub file: OnceLock<PathBuf>,
    /// The renewed login, if one has replaced the login that the client connected with.
    renewed: Mutex<Option<Login>>,
    /// A description of the problem, for as long as the cluster rejects the login.
    rejection: watch::Sender<Option<String>>,
    /// Whether the cluster has ever accepted the login. Until then a rejection is not logged, because
    /// connecting returns it as an error.
    was_accepted: AtomicBool,
}

impl Login {
    /// Returns this login with the secret that `file` has now, if the file has a new secret for the same user
    /// and cluster.
    pub(crate) async fn renewed_in(&self, file: &Path) -> Option<Login> {
        let file = file.to_owned();
        let loading = tokio::task::spawn_blocking(move || Login::load(&file));
        let stored = tokio::time::timeout(READ_TIMEOUT, loading).await.ok()?.ok()?;
        let stored =
            stored.inspect_err(|error| tracing::debug!(%error, "cannot read the login again")).ok()?;
        let is_renewed =
            stored.name == self.name && stored.authority == self.authority && stored.secret != self.secret;
        is_renewed.then(|| Login { secret: stored.secret, ..self.clone() })
    }
}

impl ClientShared {
    /// Makes the client look for a renewed login in `file` whenever the cluster rejects its login. Only the
    /// first call has an effect.
    pub fn renew_login_from(&self, file: PathBuf) {
        if let Some(passes) = &self.passes {
            let _ = passes.renewal.file.set(file);
        }
    }

    /// Returns the login that the client presents now.
    pub fn current_login(&self) -> Option<Login> {
        let renewed = self.passes.as_ref()?.renewal.renewed.lock().clone();
        renewed.or_else(|| self.login().cloned())
    }

    /// Sends a request that presents the login. If the registry rejects it and the file has a renewed login,
    /// sends it again with that one.
    pub async fn with_current_login<T, F: Future<Output = Result<T>>>(
        self: &Arc<Self>,
        first: &Login,
        send: impl Fn(Login) -> F,
    ) -> Result<T> {
        let login = self.current_login().unwrap_or_else(|| first.clone());
        let answer = send(login.clone()).await;
        let is_rejected =
            answer.as_ref().is_err_and(|error| error.refusal() == Some(Refusal::PermissionDenied));
        let Some(renewal) = self.passes.as_ref().map(|passes| &passes.renewal).filter(|_| is_rejected) else {
            return answer;
        };
        let Some(file) = renewal.file.get() else { return answer };
        let Some(renewed) = login.renewed_in(file).await else { return answer };
        tracing::info!(user = renewed.name, file = %file.display(), "using a renewed login");
        *renewal.renewed.lock() = Some(renewed.clone());
        send(renewed).await
    }

    /// Records whether the registry accepted the login. An open cluster needs no login, so a rejection is not
    /// a problem there.
    pub fn note_login_accepted(&self, is_accepted: bool) {
        let Some((passes, login)) = self.passes.as_ref().zip(self.login()) else { return };
        let rejection = (!is_accepted && self.is_closed.load(Ordering::Relaxed)).then(|| {
            let file = passes.renewal.file.get().map(|file| format!(" in {}", file.display()));
            format!("the login of {}{} has expired or was revoked", login.name, file.unwrap_or_default())
        });
        let was_accepted = passes.renewal.was_accepted.fetch_or(is_accepted, Ordering::Relaxed);
        passes.renewal.rejection.send_if_modified(|known| {
            let is_changed = *known != rejection;
            match &rejection {
                _ if !was_accepted => {}
                Some(problem) if is_changed => tracing::warn!(problem, "the cluster rejects the login"),
                None if is_changed => tracing::info!("the cluster accepts the login again"),
                _ => {}
            }
            *known = rejection;
            is_changed
        });
    }
}

impl Internal<'_> {
    /// Returns a channel that describes the problem for as long as the cluster rejects the login. Returns
    /// `None` for a client without a login.
    pub fn login_rejection(self) -> Option<watch::Receiver<Option<String>>> {
        Some(self.0.shared.passes.as_ref()?.renewal.rejection.subscribe())
    }
}
