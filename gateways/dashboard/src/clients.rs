//! One cluster client for each caller (DB-2).
//!
//! The client presents an access token (pass) that this daemon signs, with the caller's name and role. The
//! shards and the registry therefore decide what the caller may do, and record the caller's name, as they do
//! for `eggsctl`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_client::{Client, ClusterSecret};
use eggs_daemon::Secret;
use eggs_proto::access::Role;
use eggs_proto::pass::{self, Pass};
use eggs_wire::Trust;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::error::{ApiErrorCode, Result};
use crate::passes::{TIMEOUT, UserPasses, ceiling};

/// Maximum number of clients, each of which has connections to many hosts. At the limit, the client that has
/// been idle longest is evicted.
const CLIENTS_MAX: usize = 64;
const IDLE_MAX: Duration = Duration::from_secs(5 * 60);

#[derive(Debug)]
pub(crate) struct Clients {
    secret: Secret,
    advertised: String,
    passes: UserPasses,
    /// The connection of each user, with the time of its last use.
    all: Mutex<BTreeMap<ClientIdentity, (Arc<UserConnection>, Instant)>>,
}

/// Identifies a set of callers that share one cluster client.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ClientIdentity {
    /// Anonymous callers of a cluster that requires no login.
    Anybody,
    /// A registered user. The client requests new access tokens (passes) from the registry, so it keeps
    /// working when the user's grants change.
    Registered { name: String, id: u64, ceiling: Option<Role> },
    /// A caller whose access token (pass) cannot be requested from the registry, because the caller is the
    /// local user or uses the cluster secret, or because a host is not upgraded.
    Fixed { name: String, role: Role, number: u64, grants: Vec<(u64, i32)> },
}

impl ClientIdentity {
    fn of(pass: Option<&Pass>) -> ClientIdentity {
        let Some(pass) = pass else { return ClientIdentity::Anybody };
        let name = pass.name.clone();
        if pass.id != 0 {
            return ClientIdentity::Registered { name, id: pass.id, ceiling: ceiling(pass) };
        }
        let grants = pass.grants.iter().map(|grant| (grant.area, grant.role)).collect();
        ClientIdentity::Fixed { name, role: pass.role, number: pass.number, grants }
    }
}

/// The cluster client of one caller. The client's access token (pass) is renewed as long as a request has a
/// reference to this connection.
#[derive(Debug)]
pub(crate) struct UserConnection {
    client: OnceCell<Client>,
    /// The client's TLS trust settings and current access token (pass). Set only for a
    /// [`ClientIdentity::Fixed`].
    shown: Option<(Trust, Mutex<Pass>)>,
}

impl Clients {
    pub fn new(secret: &Secret, advertised: &str, passes: &UserPasses) -> Clients {
        Clients {
            secret: secret.clone(),
            advertised: advertised.to_owned(),
            passes: passes.clone(),
            all: Mutex::default(),
        }
    }

    /// Returns the caller's client, connecting if there is none yet. A client without an access token (pass)
    /// presents no credentials, so its work must stop when the cluster starts to require logins
    /// (`RequestSender::while_let_in`).
    pub async fn of(&self, pass: Option<&Pass>) -> Result<(Client, Arc<UserConnection>)> {
        let connection = self.connection(pass)?;
        if let Some(pass) = pass.filter(|pass| pass.id != 0) {
            let client = connection.client.get_or_try_init(|| self.passes.connect(pass)).await?.clone();
            client.show_pass(&self.passes.signed(pass));
            return Ok((client, connection));
        }
        if let Some(((trust, shown), pass)) = connection.shown.as_ref().zip(pass) {
            shown.lock().clone_from(pass);
            self.show(trust, pass);
        }
        let builder = Client::builder().address(&self.advertised).timeout(TIMEOUT);
        // A cluster that requires no login ignores access tokens (passes), and requires the cluster secret
        // for admin-only operations.
        let is_operator =
            pass.is_some_and(|pass| pass.role == Role::Admin) && !self.secret.gate().is_closed();
        let builder =
            if is_operator { builder.secret(ClusterSecret::new(self.secret.to_bytes())) } else { builder };
        let trust = connection.shown.as_ref().map(|(trust, _)| trust.clone());
        let client = connection.client.get_or_try_init(|| builder.connect_showing(trust)).await?.clone();
        Ok((client, connection))
    }

    fn connection(&self, pass: Option<&Pass>) -> Result<Arc<UserConnection>> {
        let user = ClientIdentity::of(pass);
        let mut all = self.all.lock();
        if all.len() >= CLIENTS_MAX && !all.contains_key(&user) {
            let idle = all.iter().filter(|(_, (connection, _))| Arc::strong_count(connection) == 1);
            let oldest = idle.min_by_key(|(_, (_, used))| *used).map(|(user, _)| user.clone());
            all.remove(&oldest.ok_or_else(|| ApiErrorCode::Busy.with("too many concurrent users"))?);
        }
        let (connection, used) = all.entry(user).or_insert_with(|| {
            let trust = || Trust::of_login(self.secret.trust().authority());
            let shown = pass.filter(|pass| pass.id == 0).map(|pass| (trust(), Mutex::new(pass.clone())));
            (Arc::new(UserConnection { client: OnceCell::new(), shown }), Instant::now())
        });
        *used = Instant::now();
        Ok(Arc::clone(connection))
    }

    fn show(&self, trust: &Trust, pass: &Pass) {
        trust.show(&pass.sign(&pass::key(&self.secret.to_array())));
    }

    /// Drops idle clients, and renews the access tokens (passes) of the others, because a transfer may
    /// outlast a token.
    pub fn sweep(&self) {
        let mut all = self.all.lock();
        all.retain(|_, (connection, used)| Arc::strong_count(connection) > 1 || used.elapsed() < IDLE_MAX);
        for (trust, shown) in all.values().filter_map(|(connection, _)| connection.shown.as_ref()) {
            let mut shown = shown.lock();
            if let Some(renewed) = self.secret.gate().renewed(&shown) {
                self.show(trust, &renewed);
                *shown = renewed;
            }
        }
    }
}
