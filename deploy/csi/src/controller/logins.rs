//! Manages a volume's user: its login, which is stored only in the Kubernetes Secret used to stage the
//! volume, and its single grant.

use std::time::{Duration, Instant};

use eggs_client::{Client, ClusterRole, Grant, UserRole};
use tonic::Code;

use super::error::{CallError, Result, unless_missing};
use super::names::ResourceName;
use super::secrets::SecretOwner;
use super::{Controller, WAIT_MAX};

/// Initial delay between polls of a grant. The delay doubles up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);

impl Controller {
    /// Refuses a new volume whose user or Secret belongs to something else, since both would be deleted with
    /// the volume.
    pub(super) async fn check_login_is_free(&self, client: &Client, name: &ResourceName) -> Result {
        if !client.cluster_map().await?.access.is_some_and(|access| access.closed) {
            let why = "the cluster is open, so a login cannot be limited to its volume: run `eggsctl close`";
            return Err(CallError::new(Code::FailedPrecondition, why));
        }
        if has_user(client, name).await? {
            return Err(taken(&format!("the user {}", name.user())));
        }
        self.has_secret(name).await.map(drop)
    }

    /// Creates the user and the Secret, unless both exist. A login that a node may be using is never
    /// replaced.
    pub(super) async fn ensure_login(&self, client: &Client, name: &ResourceName) -> Result {
        let has_secret = self.has_secret(name).await?;
        let login = if has_user(client, name).await? {
            if has_secret {
                return Ok(());
            } else {
                // The login never reached a Secret, and the cluster stores only its hash, so issue a new one.
                client.renew_user(&name.user()).await?
            }
        } else {
            // Remove a Secret left by an earlier installation first. Otherwise a retry would mistake it for
            // the new user's Secret.
            if has_secret {
                self.secrets.remove(name).await?;
            }
            client.add_user_as(&name.user(), ClusterRole::None).await?
        };
        self.secrets.create(name, &login).await
    }

    /// Removes the user with its grant, and the Secret.
    pub(super) async fn remove_login(&self, client: &Client, name: &ResourceName) -> Result {
        unless_missing(client.remove_user(&name.user()).await)?;
        self.secrets.remove(name).await
    }

    async fn has_secret(&self, name: &ResourceName) -> Result<bool> {
        match self.secrets.owner(name).await? {
            SecretOwner::Other => Err(taken(&format!("the Secret {}", self.secrets.place(name)))),
            owner => Ok(owner == SecretOwner::Driver),
        }
    }
}

pub(super) fn taken(what: &str) -> CallError {
    let why = format!("{what} exists and was not created by this driver: choose another name for the volume");
    CallError::new(Code::FailedPrecondition, why)
}

async fn has_user(client: &Client, name: &ResourceName) -> Result<bool> {
    let user = name.user();
    Ok(client.accounts().await?.iter().any(|account| account.name == user))
}

pub(super) async fn grant_of(client: &Client, name: &ResourceName) -> Result<Option<Grant>> {
    Ok(client.grants(Some(&name.user())).await?.pop())
}

/// Grants the directory to the volume's user, and waits until the janitor has marked everything in it as part
/// of the new access area.
pub(super) async fn grant(client: &Client, name: &ResourceName, path: &str, role: UserRole) -> Result {
    let began = Instant::now();
    let mut pause = PAUSE_MIN;
    loop {
        let grant = match grant_of(client, name).await? {
            Some(grant) => grant,
            // Grant only if the grant is missing, because repeating it would make the janitor start over with
            // marking the tree as an access area.
            None => client.grant(&name.user(), path, role).await?,
        };
        if grant.is_ready {
            return Ok(());
        }
        if began.elapsed() > WAIT_MAX {
            return Err(CallError::new(
                Code::Aborted,
                format!("waiting for a janitor to apply the grant to {path}"),
            ));
        }
        tokio::time::sleep(pause).await;
        pause = PAUSE_MAX.min(2 * pause);
    }
}
