//! For the dashboard, which has the cluster secret and acts for users whose logins it does not keep.

use std::fmt;
use std::sync::Arc;

use eggs_proto::pb;
use eggs_wire::Trust;
use futures_util::future::BoxFuture;

use crate::Client;
use crate::connection::login::Login;
use crate::connection::passes::Source;
use crate::connection::shared::Shared;
use crate::error::{ClientError, Result};
use crate::types::Options;

/// Gives a client of [`Client::connect_for_visitor`] its further passes.
#[doc(hidden)]
pub trait PassIssuer: fmt::Debug + Send + Sync {
    fn user(&self) -> &str;

    /// `None`: the user gets no more passes.
    fn issue(&self) -> BoxFuture<'_, Result<Option<pb::Pass>>>;
}

impl Client {
    /// A pass for a login, whose addresses are not used. `None`: the registry does not accept it.
    #[doc(hidden)]
    pub async fn pass_for(&self, login: &Login) -> Result<Option<pb::Pass>> {
        match self.shared.exchange(login, self.options().timeout).await {
            Err(ClientError::Refused { .. }) => Ok(None),
            pass => pass.map(Some),
        }
    }

    /// A new client that shows `pass`, and lacks the secret of this one.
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
            let source = Some(Source::Issuer(issuer));
            let shared = Arc::new(Shared::new(options, self.cluster_id(), Some(trust), source));
            shared.take_pass(pass);
            shared.renew_routes(&mut *shared.routes.lock().await, shared.options.timeout).await?;
            Ok(Client::new(shared))
        })
    }

    /// Has a client of [`connect_for_visitor`](Self::connect_for_visitor) show this pass from now on.
    #[doc(hidden)]
    pub fn show_pass(&self, pass: &pb::Pass) {
        self.shared.take_pass(pass);
    }
}
