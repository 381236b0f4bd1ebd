//! Connecting to a cluster.

use std::path::PathBuf;
use std::time::Duration;

use eggs_wire::Trust;
use futures_util::future::BoxFuture;

use crate::Client;
use crate::connection::login::Login;
use crate::connection::registry;
use crate::error::{ClientError, Result};
use crate::types::{ClusterSecret, Options};

/// # Connecting
impl Client {
    /// Returns a builder for a connection. By default, it connects to the cluster that `eggsctl up` runs on
    /// this host.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Returns the credentials that this client uses to recognise its cluster, and the access token (pass)
    /// that it presents. `eggsctl dashboard` uses them for a request of its own.
    #[doc(hidden)]
    pub fn trust(&self) -> Option<&Trust> {
        self.shared.trust.as_ref()
    }
}

/// Connection settings: the cluster's addresses, the credentials and the timeouts ([`Client::builder`]).
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct ClientBuilder {
    options: Options,
    /// Registry addresses. If not empty, they replace the addresses in `options`.
    addresses: Vec<String>,
    login: Option<Login>,
    renewal_file: Option<PathBuf>,
}

impl From<Options> for ClientBuilder {
    fn from(options: Options) -> ClientBuilder {
        ClientBuilder { options, ..ClientBuilder::default() }
    }
}

impl ClientBuilder {
    /// Adds a registry address, `host:port`. One reachable address is enough, because the registry returns
    /// the other addresses. Default: `127.0.0.1:5000`.
    pub fn address(mut self, address: impl ToString) -> Self {
        self.addresses.push(address.to_string());
        self
    }

    /// Adds several addresses, as [`address`](Self::address) does.
    pub fn addresses(self, addresses: impl IntoIterator<Item = impl ToString>) -> Self {
        addresses.into_iter().fold(self, Self::address)
    }

    /// Connects to this login's cluster as the login's user. The login contains the addresses, so other
    /// addresses and the secret are ignored.
    pub fn login(mut self, login: Login) -> Self {
        self.login = Some(login);
        self
    }

    /// Sets the file from which the [`login`](Self::login) was loaded. If the cluster later rejects the
    /// login, the client continues with a renewed login for the same user from that file. A client that finds
    /// its login automatically always does so.
    pub fn renew_login_from(mut self, file: impl Into<PathBuf>) -> Self {
        self.renewal_file = Some(file.into());
        self
    }

    /// Connects with the cluster secret, which allows everything.
    pub fn secret(mut self, secret: ClusterSecret) -> Self {
        self.options.secret = Some(secret);
        self
    }

    /// Sets how long an operation is retried before the cluster counts as unreachable. Default: 30 s. The
    /// timeout restarts whenever an overloaded leader tells a bulk write to wait. For a hard limit, drop the
    /// operation's future.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout;
        self
    }

    /// Sets how long a block transfer may stall before it fails. Default: 10 s.
    pub fn block_timeout(mut self, timeout: Duration) -> Self {
        self.options.block_timeout = timeout;
        self
    }

    /// Sets how long to wait for a metadata replica before sending the request to the other replicas too.
    /// Default: 0.5 s.
    pub fn another_after(mut self, silence: Duration) -> Self {
        self.options.another_after = silence;
        self
    }

    /// Configures hedged reads. When a fetch takes longer than usual, or longer than `after_max`, other
    /// blocks are fetched too. If `after_max` is `None`, other blocks are only fetched after a failure.
    /// Default: 1 s.
    pub fn hedge(mut self, after_max: Option<Duration>) -> Self {
        self.options.hedge = after_max.is_some();
        self.options.hedge_after_max = after_max.unwrap_or(self.options.hedge_after_max);
        self
    }

    /// How many bytes a sequential read fetches ahead. Default: 32 MiB.
    pub fn read_ahead(mut self, bytes: u64) -> Self {
        self.options.read_ahead = bytes;
        self
    }

    /// Connects with the given credentials, ignoring any stored login. Used by the dashboard, which signs
    /// access tokens (passes) for its visitors and renews them in `trust`.
    #[doc(hidden)]
    pub fn connect_showing(self, trust: Option<Trust>) -> BoxFuture<'static, Result<Client>> {
        let options = Options { shuckle: self.addresses, ..self.options };
        Box::pin(async move {
            let timeout = options.timeout;
            let shared = registry::find(options, trust, None).await?;
            shared.renew_routes(&mut *shared.routes.lock().await, timeout).await?;
            Ok(Client::new(shared))
        })
    }

    /// Connects to the cluster at whichever address responds, retrying until the timeout.
    ///
    /// If neither a login nor the secret was set, the client uses the login in the file named by
    /// `EGGS_LOGIN_FILE`, or else the login stored by `eggsctl login`, provided that it is for one of the
    /// addresses. A closed cluster requires a login, unless it runs on this host as the same user. The
    /// addresses of hosts that join the registry later are added to the login file.
    ///
    /// If a closed cluster at another address rejects the client, the stored login is tried there too. A
    /// login is only sent after the server has proved through TLS that it belongs to the login's cluster.
    pub fn connect(self) -> BoxFuture<'static, Result<Client>> {
        let ClientBuilder { mut options, addresses, login, renewal_file } = self;
        Box::pin(async move {
            if let Some(login) = login {
                let options = Options { shuckle: login.addresses.clone(), secret: None, ..options };
                // Check the file for a renewed login, because a builder may be used again long after its
                // login was loaded.
                let renewed = match &renewal_file {
                    Some(file) => login.renewed_in(file).await,
                    None => None,
                };
                let shared = registry::join(options, renewed.or(Some(login)), None).await?;
                renewal_file.into_iter().for_each(|file| shared.renew_login_from(file));
                return Ok(Client::new(shared));
            }
            if !addresses.is_empty() {
                options.shuckle = addresses;
            }
            let login = match &options.secret {
                Some(_) => None,
                None => Login::find_for(&options.shuckle)?,
            };
            let is_unused = login.is_none() && options.secret.is_none();
            let file = login.as_ref().and_then(|_| Login::file());
            match registry::join(options.clone(), login, file).await {
                Err(refusal) if is_unused && refusal.is_shut_out() => {
                    connect_at_new_address(options, refusal).await
                }
                joined => joined.map(Client::new),
            }
        })
    }
}

/// Tries the stored login at addresses that it does not list, after those addresses have rejected a client
/// without a login.
///
/// The addresses are not added to the login file. A copy or a trial restore of the cluster has the same
/// identity, and later commands must not connect to it by accident.
async fn connect_at_new_address(options: Options, refusal: ClientError) -> Result<Client> {
    let Some(file) = Login::file() else { return Err(ClientError::login_without_home()) };
    let Some(login) = Login::find()? else { return Err(refusal) };
    let addresses = login.addresses.clone();
    match registry::join(options, Some(login), None).await {
        Err(error) if error.is_other_cluster() => Err(ClientError::login_elsewhere(&addresses, &file)),
        joined => joined.inspect(|shared| shared.renew_login_from(file)).map(Client::new),
    }
}
