//! A client of the cluster for each caller (DB-2).
//!
//! The client shows a pass that this daemon signs, with the caller's name and role. So shards and the
//! registry decide what the caller may do, and record the caller's name, as they do for `eggsctl`.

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

use crate::error::{Code, Result};

/// Each client has connections to many hosts. When there are this many, the one that was idle for longest
/// makes room.
const CLIENTS_MAX: usize = 64;
const IDLE_MAX: Duration = Duration::from_secs(5 * 60);
/// People do not wait as long as programs.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Clients {
    secret: Secret,
    advertised: String,
    /// With each is the time of its last use.
    all: Mutex<BTreeMap<User, (Arc<Connection>, Instant)>>,
}

/// Name, role, number and grants of a pass. `None` is anybody in an open cluster.
type User = Option<(String, Role, u64, Vec<(u64, i32)>)>;

/// The client of one caller. Its pass is renewed while a request holds this.
#[derive(Debug)]
pub(crate) struct Connection {
    client: OnceCell<Client>,
    shown: Option<(Trust, Mutex<Pass>)>,
}

impl Clients {
    pub fn new(secret: &Secret, advertised: &str) -> Clients {
        Clients { secret: secret.clone(), advertised: advertised.to_owned(), all: Mutex::default() }
    }

    /// Connects if this caller has no client yet. Without a pass, the client shows nothing, so its work must
    /// end when the cluster closes (`Who::while_let_in`).
    pub async fn of(&self, pass: Option<&Pass>) -> Result<(Client, Arc<Connection>)> {
        let connection = self.connection(pass)?;
        if let Some(((trust, shown), pass)) = connection.shown.as_ref().zip(pass) {
            shown.lock().clone_from(pass);
            self.show(trust, pass);
        }
        let builder = Client::builder().address(&self.advertised).timeout(TIMEOUT);
        // An open cluster ignores passes, and wants the secret for what only admins may do.
        let is_operator =
            pass.is_some_and(|pass| pass.role == Role::Admin) && !self.secret.gate().is_closed();
        let builder =
            if is_operator { builder.secret(ClusterSecret::new(self.secret.to_bytes())) } else { builder };
        let trust = connection.shown.as_ref().map(|(trust, _)| trust.clone());
        let client = connection.client.get_or_try_init(|| builder.connect_showing(trust)).await?.clone();
        Ok((client, connection))
    }

    fn connection(&self, pass: Option<&Pass>) -> Result<Arc<Connection>> {
        let grants = |pass: &Pass| pass.grants.iter().map(|grant| (grant.area, grant.role)).collect();
        let user = pass.map(|pass| (pass.name.clone(), pass.role, pass.number, grants(pass)));
        let mut all = self.all.lock();
        if all.len() >= CLIENTS_MAX && !all.contains_key(&user) {
            let idle = all.iter().filter(|(_, (connection, _))| Arc::strong_count(connection) == 1);
            let oldest = idle.min_by_key(|(_, (_, used))| *used).map(|(user, _)| user.clone());
            all.remove(&oldest.ok_or_else(|| Code::Busy.with("too many users at a time"))?);
        }
        let (connection, used) = all.entry(user).or_insert_with(|| {
            let trust = || Trust::of_login(self.secret.trust().authority());
            let shown = pass.map(|pass| (trust(), Mutex::new(pass.clone())));
            (Arc::new(Connection { client: OnceCell::new(), shown }), Instant::now())
        });
        *used = Instant::now();
        Ok(Arc::clone(connection))
    }

    fn show(&self, trust: &Trust, pass: &Pass) {
        trust.show(&pass.sign(&pass::key(&self.secret.to_array())));
    }

    /// Drops idle clients, and renews the passes of the others, because a transfer may take longer than a
    /// pass lasts.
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
