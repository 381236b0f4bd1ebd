//! Requests users' access tokens (passes) from the registry, authenticating with the cluster secret.

use std::sync::Arc;
use std::time::Duration;

use eggs_client::{Client, ClientError, ClusterSecret, Login, PassIssuer};
use eggs_daemon::{BoxFuture, Secret};
use eggs_proto::access::Role;
use eggs_proto::pass::{self, Pass};
use eggs_proto::pb;
use tokio::sync::OnceCell;

/// Timeout for requests to the cluster. It is short because interactive users do not wait as long as
/// programs.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

type Result<T> = std::result::Result<T, ClientError>;

/// Requests users' access tokens (passes) from the registry. Clones share one client.
#[derive(Debug, Clone)]
pub(crate) struct UserPasses {
    secret: Secret,
    advertised: String,
    client: Arc<OnceCell<Client>>,
}

/// Renews a client's access token (pass), so that a transfer survives the revocation of an unrelated grant.
#[derive(Debug)]
struct Issuer {
    passes: UserPasses,
    first: Pass,
}

impl UserPasses {
    pub fn new(secret: &Secret, advertised: &str) -> UserPasses {
        UserPasses { secret: secret.clone(), advertised: advertised.to_owned(), client: Arc::default() }
    }

    /// Returns the client that uses the cluster secret. It has full access, so callers' requests are never
    /// sent through it.
    pub async fn client(&self) -> Result<&Client> {
        let connect = || {
            let builder = Client::builder().address(&self.advertised).timeout(TIMEOUT);
            builder.secret(ClusterSecret::new(self.secret.to_bytes())).connect()
        };
        self.client.get_or_try_init(connect).await
    }

    /// Returns the access token (pass) for a login, or `None` if the login is wrong, has expired, or belongs
    /// to another cluster. The addresses in the login are never contacted.
    pub async fn of_login(&self, login: &Login) -> Result<Option<Pass>> {
        // Never send another cluster's login secret to this cluster's registry.
        if login.authority != self.secret.trust().authority() {
            return Ok(None);
        }
        Ok(self.open(self.client().await?.pass_for(login).await?))
    }

    /// Returns the current access token (pass) for the user of an earlier token. If the earlier token was
    /// limited to a lower role, the same limit applies. Returns `None` if the user was removed, has expired,
    /// or has a new login.
    pub async fn after(&self, earlier: &Pass) -> Result<Option<Pass>> {
        let present = self.open(self.client().await?.pass_of(&earlier.name, earlier.id).await?);
        Ok(present.map(|present| match ceiling(earlier) {
            Some(role) => Pass { is_lowered: true, ..present.at_most(role) },
            None => present,
        }))
    }

    /// Connects a client that acts as the user of the access token `pass`. The token must contain a user id.
    pub async fn connect(&self, pass: &Pass) -> Result<Client> {
        let issuer = Box::new(Issuer { passes: self.clone(), first: pass.clone() });
        self.client().await?.connect_for_visitor(issuer, &self.signed(pass)).await
    }

    pub fn signed(&self, pass: &Pass) -> pb::Pass {
        eggs_shuckle_core::signed(pass, &pass::key(&self.secret.to_array()))
    }

    fn open(&self, answer: Option<pb::Pass>) -> Option<Pass> {
        self.secret.gate().open(&answer?.text).filter(|pass| pass.role != Role::Daemon)
    }
}

/// Returns the highest role that renewals of this access token may have, or `None` if its role was not
/// limited.
pub(crate) fn ceiling(pass: &Pass) -> Option<Role> {
    pass.is_lowered.then(|| pass.highest_role())
}

impl PassIssuer for Issuer {
    fn user(&self) -> &str {
        &self.first.name
    }

    fn issue(&self) -> BoxFuture<'_, Result<Option<pb::Pass>>> {
        Box::pin(async { Ok(self.passes.after(&self.first).await?.map(|pass| self.passes.signed(&pass))) })
    }
}
