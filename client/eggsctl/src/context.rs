//! What a running command has at hand: the cluster, standard output, its own name.

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use eggs_client::{
    Cache, Client, ClientBuilder, ClientError, ClusterSecret, Login, NewEntry, Options, PeerSettings,
    Program, Refusal,
};
use eggs_proto::address::is_local;
use eggs_report::view::is_closed;
use eggs_trees::path::quoted;
use eggs_trees::{ClusterPath, Event, Trees};
use tokio::net::TcpStream;

use crate::cache::PeerArgs;
use crate::failure::{Failure, Outcome, was_denied};
use crate::global::{Global, SecretArgs, data_directory};
use crate::output::Out;
use crate::printer::Printer;

/// A cluster that has not answered for this long is worth a message.
const FIRST_WORD: Duration = Duration::from_millis(700);
/// Connecting takes a second or two longer if one of several hosts does not answer.
const FIRST_WORD_OF_SEVERAL: Duration = Duration::from_secs(3);

/// One per process.
#[derive(Debug)]
pub struct Context {
    pub out: Arc<Out>,
    pub global: Global,
    /// Builds the description of all commands, for those that complete or document them.
    pub command_line: fn() -> clap::Command,
    client: OnceLock<Client>,
    cache: OnceLock<Cache>,
    peers: OnceLock<Option<PeerSettings>>,
    /// Where a command that changes the cluster has looked for the cluster's secret, without finding it.
    no_secret: OnceLock<PathBuf>,
}

impl Context {
    pub fn new(command: &'static str, global: Global, command_line: fn() -> clap::Command) -> Context {
        let out = Arc::new(Out::new(command, global.color));
        let (client, cache, peers, no_secret) = Default::default();
        Context { out, global, command_line, client, cache, peers, no_secret }
    }

    /// Names another cache than the usual one. Call this before [`Context::client`].
    pub fn use_cache(&self, cache: Cache) {
        let _ = self.cache.set(cache);
    }

    /// The same for the settings about peers.
    pub fn use_peers(&self, peers: &PeerArgs) {
        let _ = self.peers.set(peers.settings());
    }

    /// Connects at the first call.
    pub async fn client(&self) -> Outcome<&Client> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let client = self.client_without_cache().await?;
        client.use_cache(self.cache.get_or_init(|| Cache::existing(crate::cache::usual_directory())));
        self.peers
            .get_or_init(|| Some(PeerSettings::default()))
            .iter()
            .for_each(|&settings| client.use_peers(settings));
        Ok(client)
    }

    /// A client whose reads all go to the cluster. For commands that have not called [`Context::client`].
    pub async fn client_without_cache(&self) -> Outcome<&Client> {
        let connected = self.connect_as_user().await?;
        let program = Program::Named(format!("eggsctl {}", self.out.command));
        connected.report_activity(&eggs_mount::this_host(), program);
        Ok(self.client.get_or_init(|| connected))
    }

    /// The operations on trees. What they refuse is printed.
    pub async fn trees(&self) -> Outcome<Trees> {
        Ok(self.printing(self.client().await?, |_, _| Ok(())))
    }

    /// The same, and `print` gets all their events.
    pub fn printing(
        &self,
        client: &Client,
        print: impl FnMut(&Out, Event<'_>) -> Outcome + Send + 'static,
    ) -> Trees {
        Trees::new(client).observer(Printer::new(&self.out, "", print))
    }

    /// A client that sends the cluster's secret where it is needed, if the secret is found here. For commands that have not
    /// called [`Context::client`].
    pub async fn admin(&self, secret: &SecretArgs) -> Outcome<&Client> {
        let client = self.new_admin(secret).await?;
        Ok(self.client.get_or_init(|| client))
    }

    /// The same, for a command that already has a client, which does not know the secret.
    pub async fn new_admin(&self, secret: &SecretArgs) -> Outcome<Client> {
        if let Some(path) = &secret.secret_file {
            return self.connect_with_secret(path).await;
        }
        let client = match self.client.get() {
            Some(client) => client.clone(),
            None => self.connect_as_user().await?,
        };
        let Some(path) = self.find_secret(&client).await? else { return Ok(client) };
        let secret = eggs_embedded::load_secret(&path).map_err(|error| Failure::refused("", error))?;
        match self.connect(Some(secret)).await {
            // A secret that was copied into the directory has nothing beside it that names its cluster.
            Err(error) if error.refusal() == Some(Refusal::PermissionDenied) => {
                let _ = self.no_secret.set(path);
                Ok(client)
            }
            connected => connected.map_err(Failure::from),
        }
    }

    /// For what needs the secret in a closed cluster, too. It is found if `up` runs the cluster here.
    pub async fn daemon(&self, secret: &SecretArgs) -> Outcome<Client> {
        let client = self.new_admin(secret).await?;
        let data = eggs_embedded::data_of(client.cluster_id(), &client.cluster_map().await?);
        match data.filter(|_| secret.secret_file.is_none()) {
            Some(data) => self.connect_with_secret(&data.join("secret")).await,
            None => Ok(client),
        }
    }

    /// The secret that `up` has made: in the data directory of this cluster if `up` runs it here, else in the
    /// default one, unless that holds another cluster. A closed cluster knows who asks, and decides by that.
    async fn find_secret(&self, client: &Client) -> Outcome<Option<PathBuf>> {
        let map = client.cluster_map().await?;
        if is_closed(&map) {
            return Ok(None);
        }
        let data = match eggs_embedded::data_of(client.cluster_id(), &map) {
            Some(data) => data,
            None => {
                let usual = std::env::var_os("EGGS_DATA").filter(|data| !data.is_empty()).map(PathBuf::from);
                data_directory(usual.as_deref())?
            }
        };
        let path = data.join("secret");
        let stored = eggs_daemon::DataDirectory::peek(&data, "embedded").ok().flatten();
        let is_foreign = stored.is_some_and(|cluster| cluster != client.cluster_id());
        // Another user may run the cluster on this host.
        if !is_foreign && File::open(&path).is_ok() {
            return Ok(Some(path));
        }
        let _ = self.no_secret.set(path);
        Ok(None)
    }

    /// Connects by the login of this user, and then as nobody else, also if the cluster refuses it. Without a login, connects as the local
    /// user that runs the cluster. A closed cluster also lets in whoever has its secret. If that is named, it is better than being the
    /// local user, whom only this host knows.
    async fn connect_as_user(&self) -> Outcome<Client> {
        let has_login = !matches!(Login::find_for(&self.global.shuckle()), Ok(None));
        let connected = self.connect(None).await;
        let is_enough = has_login
            || match &connected {
                Ok(client) => !client.is_closed(),
                Err(error) => error.refusal() != Some(Refusal::PermissionDenied),
            };
        let named = std::env::var_os("EGGS_SECRET_FILE").filter(|_| !is_enough).map(PathBuf::from);
        match named.filter(|path| eggs_daemon::Secret::load(path).is_ok()) {
            // The secret may be that of another cluster.
            Some(path) => {
                let with_secret = self.connect_with_secret(&path).await;
                with_secret.or_else(|refused| connected.map_err(|_| refused))
            }
            None => connected.map_err(Failure::from),
        }
    }

    async fn connect_with_secret(&self, path: &Path) -> Outcome<Client> {
        let secret = eggs_embedded::load_secret(path).map_err(|error| Failure::refused("", error))?;
        self.connect(Some(secret)).await.map_err(Failure::from)
    }

    async fn connect(&self, secret: Option<ClusterSecret>) -> Result<Client, ClientError> {
        let shuckle = self.global.shuckle();
        let timeout = self.global.timeout();
        let options = Options { shuckle: shuckle.clone(), timeout, secret, ..Options::default() };
        let started = Instant::now();
        let client = self.patiently(&shuckle, timeout, ClientBuilder::from(options).connect()).await?;
        tracing::debug!(cluster = %client.cluster_id(), took = ?started.elapsed(), "connected");
        Ok(client)
    }

    /// Connects to a cluster. If that takes long, a line on standard error says what the command waits for. `timeout`: how long it tries.
    pub async fn patiently<T>(
        &self,
        shuckle: &[String],
        timeout: Duration,
        connecting: impl Future<Output = T>,
    ) -> T {
        let mut connecting = Box::pin(connecting);
        let first_word = if shuckle.len() > 1 { FIRST_WORD_OF_SEVERAL } else { FIRST_WORD };
        match tokio::time::timeout(first_word, &mut connecting).await {
            Ok(connected) => connected,
            Err(_) => {
                let message = Self::waiting_message(shuckle, timeout).await;
                self.out.remark(message + &self.new_address_advice(shuckle).unwrap_or_default());
                connecting.await
            }
        }
    }

    /// Continues the waiting message with the next step for a cluster whose address may have changed.
    fn new_address_advice(&self, shuckle: &[String]) -> Option<String> {
        if let Some(command) = eggs_setup::readdress_command(shuckle) {
            return Some(format!(
                "; this host does not have that address. If it has a new one, run as root: {command}"
            ));
        }
        let login = Login::find().ok()??;
        let is_remote = |address: &String| login.addresses.contains(address) && !is_local(address);
        let file = quoted(Login::file()?.as_os_str().as_encoded_bytes());
        (self.global.named().is_none() && shuckle.iter().any(is_remote))
            .then(|| format!("; if it has a new address, run: eggsctl login --shuckle HOST:PORT < {file}"))
    }

    /// Said when there is no answer yet.
    async fn waiting_message(shuckle: &[String], timeout: Duration) -> String {
        let here =
            |address: &String| ["127.", "localhost:", "[::1]:"].iter().any(|here| address.starts_with(here));
        let advice = if !shuckle.iter().all(here) {
            ""
        } else if is_any_listening(shuckle).await {
            "; the port is open, so it may be busy or still starting"
        } else {
            "; is it running? `eggsctl up` starts one"
        };
        let shuckle = shuckle.join(", ");
        let seconds = timeout.as_secs_f64();
        format!("no cluster answers at {shuckle} yet, trying for {seconds} s{advice}")
    }

    /// Says what a command that changes the cluster lacked, if it was refused.
    pub fn explain_refusal(&self) {
        if let Some(path) = self.no_secret.get().filter(|_| was_denied()) {
            self.out.remark(format_args!(
                "this changes the cluster and needs its secret: name its file with --secret-file (not found, not readable, or of another cluster: {})",
                path.display()
            ));
        }
    }

    /// Lets the library finish what it does in the background.
    pub async fn close(&self, patience: Duration) {
        if let Some(client) = self.client.get()
            && tokio::time::timeout(patience, client.close()).await.is_err()
        {
            tracing::debug!("background work of the client was left undone");
        }
    }

    /// Gives up unfinished files, also of tasks that have not ended yet, so that their space is free.
    pub async fn give_up(&self, patience: Duration) {
        let Some(client) = self.client.get() else { return };
        let giving_up = async {
            client.give_up().await;
            client.close().await;
        };
        if tokio::time::timeout(patience, giving_up).await.is_err() {
            tracing::debug!("half-written files were not given up; they go by their deadlines");
        }
    }
}

/// The library's error with the path that was typed.
pub fn failure(subject: impl fmt::Display, error: ClientError) -> Failure {
    eggs_trees::Error::of(subject, error).into()
}

/// As [`failure`], for a lock or key. If its directory is missing, the failure names that directory.
pub async fn failure_in_directory(client: &Client, path: &ClusterPath, error: ClientError) -> Failure {
    let directory = path.parent();
    // A lock is also not found behind a dangling link.
    if error.is_not_found()
        && let Err(missing) = client.directory(&directory).await
        && missing.is_not_found()
    {
        return failure(&directory, missing);
    }
    failure(path, error)
}

/// Begins a new entry of this user, which inherits from its directory.
pub fn own_entry<'a>(client: &'a Client, path: &ClusterPath) -> NewEntry<'a> {
    let own = client.own_attributes(0);
    client.make(path).owner(own.uid, own.gid).inherit()
}

/// Returns whether a process listens at one of these local addresses.
async fn is_any_listening(addresses: &[String]) -> bool {
    /// The local kernel refuses a closed port immediately. A connection takes longer only if the listener's queue is full.
    const REFUSAL_MAX: Duration = Duration::from_millis(100);

    for address in addresses {
        let connected = tokio::time::timeout(REFUSAL_MAX, TcpStream::connect(address)).await;
        if !matches!(connected, Ok(Err(_))) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_librarys_words_become_ours() {
        let refused = |path: &str| ClientError::Refused {
            kind: Refusal::Exists,
            reason: "file exists".into(),
            path: path.into(),
        };
        let line = |error| failure("/data", error).line("mkdir").unwrap();
        assert_eq!(line(refused("/data")), "eggsctl: mkdir: /data: file exists");
        assert_eq!(line(refused("0x0020000000000000")), "eggsctl: mkdir: /data: file exists");
        let gone = failure(
            "",
            ClientError::Unreachable {
                tried: "127.0.0.1:5000: refused".into(),
                after: Duration::from_secs(2),
            },
        );
        assert_eq!(gone.exit_code(), 3);
        let line = gone.line("ls").unwrap();
        assert!(line.contains("127.0.0.1:5000") && line.contains("2.0 s"), "{line}");
    }

    #[tokio::test]
    async fn starting_a_cluster_is_suggested_only_if_the_port_is_closed() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let addresses = [socket.local_addr().unwrap().to_string()];
        let message = Context::waiting_message(&addresses, Duration::from_secs(30)).await;
        assert!(message.ends_with("`eggsctl up` starts one"), "{message}");

        let _listener = socket.listen(1).unwrap();
        let message = Context::waiting_message(&addresses, Duration::from_secs(30)).await;
        assert!(message.ends_with("it may be busy or still starting"), "{message}");
    }
}
