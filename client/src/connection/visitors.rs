//! Support for the dashboard, which has the cluster secret and acts for users without storing their logins.

use std::fmt;
use std::sync::Arc;

use eggs_proto::pb;
use eggs_wire::Trust;
use futures_util::future::BoxFuture;

use crate::Client;
use crate::connection::login::Login;
use crate::connection::passes::PassSource;
use crate::connection::shared::ClientShared;
use crate::error::{ClientError, Result};
use crate::types::Options;

/// Issues further passes (access tokens) to a client created by [`Client::connect_for_visitor`].
#[doc(hidden)]
pub trait PassIssuer: fmt::Debug + Send + Sync {
    fn user(&self) -> &str;

    /// Issues a new access token (pass), or returns `None` if the user may not have any more.
    fn issue(&self) -> BoxFuture<'_, Result<Option<pb::Pass>>>;
}

impl Client {
    /// Exchanges a login for an access token (pass), ignoring the login's addresses. Returns `None` if the
    /// registry rejects the login.
    #[doc(hidden)]
    pub async fn pass_for(&self, login: &Login) -> Result<Option<pb::Pass>> {
        match self.shared.exchange(login, self.options().timeout).await {
            Err(ClientError::Refused { .. }) => Ok(None),
            pass => pass.map(Some),
        }
    }

    /// Creates a client that authenticates with `pass`, and does not have this client's cluster secret.
    #[doc(hidden)]
    pub fn connect_for_visitor<'a>(
        &'a self,
        issuer: Box<dyn PassIssuer>,
        pass: &'a pb::Pass,
    ) -> BoxFuture<'a, Result<Client>> {
        Box::pin(async move {
            let trust = self.trust().map(|trust| Trust::of_login(trust.authority()));
            let trust =
                trust.ok_or_else(|| ClientError::Invalid("this needs the cluster secret".to_owned()))?;
            let options = Options { secret: None, ..self.shared.options.clone() };
            let source = Some(PassSource::Issuer(issuer));
            let shared = Arc::new(ClientShared::new(options, self.cluster_id(), Some(trust), source));
            shared.take_pass(pass);
            shared.renew_routes(&mut *shared.routes.lock().await, shared.options.timeout).await?;
            Ok(Client::new(shared))
        })
    }

    /// Makes a client created by [`connect_for_visitor`](Self::connect_for_visitor) use this access token
    /// (pass) from now on.
    #[doc(hidden)]
    pub fn show_pass(&self, pass: &pb::Pass) {
        self.shared.take_pass(pass);
    }
}
