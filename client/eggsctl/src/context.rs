//! State shared by a running command: the cluster connection, standard output and the command's name.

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

use crate::cache::PeerArgs;
use crate::failure::{CommandFailure, Outcome, was_denied};
use crate::global::{Global, SecretArgs, data_directory};
use crate::in_mount::{self, InMount};
use crate::local_cluster::{Presence, presence};
use crate::output::Out;
use crate::printer::Printer;

/// Time without a reply from the cluster after which a waiting message is printed.
const WAITING_MESSAGE_DELAY: Duration = Duration::from_millis(700);
/// Delay of the waiting message if there are several addresses. Connecting takes a second or two longer if
/// one of several hosts is unresponsive.
const WAITING_MESSAGE_DELAY_MULTI_HOST: Duration = Duration::from_secs(3);

/// Time after which a command looks for a cluster that is starting.
const START_GRACE: Duration = Duration::from_millis(300);

/// State of the running command. Each process has one.
#[derive(Debug)]
pub struct CommandContext {
    pub out: Arc<Out>,
    pub global: Global,
    /// Builds the clap description of all commands, for shell completion and manual pages.
    pub command_line: fn() -> clap::Command,
    /// Whether the command waits for a cluster on this machine that has not been started yet.
    pub waits_for_start: bool,
    pub takes_read_only_mounts: bool,
    client: OnceLock<Client>,
    cache: OnceLock<Cache>,
    peers: OnceLock<Option<PeerSettings>>,
    /// Where the cluster's secret was looked for and not found. Set by commands that change the cluster.
    no_secret: OnceLock<PathBuf>,
}

impl CommandContext {
    pub fn new(command: &'static str, global: Global, command_line: fn() -> clap::Command) -> CommandContext {
        let out = Arc::new(Out::new(command, global.color).verbose(global.verbose > 0));
        let (client, cache, peers, no_secret) = Default::default();
        CommandContext {
            out,
            global,
            command_line,
            waits_for_start: false,
            takes_read_only_mounts: false,
            client,
            cache,
            peers,
            no_secret,
        }
    }

    /// Uses `cache` instead of the default cache. Call this before [`CommandContext::client`].
    pub fn use_cache(&self, cache: Cache) {
        let _ = self.cache.set(cache);
    }

    /// Uses these peer settings instead of the defaults. Call this before `CommandContext::client`.
    pub fn use_peers(&self, peers: &PeerArgs) {
        let _ = self.peers.set(peers.settings());
    }

    /// Returns the client, connecting on the first call.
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

    /// Returns a client that bypasses the cache, so that all reads go to the cluster. Only for commands that
    /// have not called [`CommandContext::client`].
    pub async fn client_without_cache(&self) -> Outcome<&Client> {
        let connected = self.connect_for_operands().await?;
        let program = Program::Named(format!("eggsctl {}", self.out.command));
        connected.report_activity(&eggs_mount::this_host(), program);
        Ok(self.client.get_or_init(|| connected))
    }

    /// Returns the API for operations on directory trees, set up to print an error for each entry that is
    /// rejected.
    pub async fn trees(&self) -> Outcome<Trees> {
        Ok(self.printing(self.client().await?, |_, _| Ok(())))
    }

    /// Returns tree operations on `client` that print the errors for rejected entries, and pass all their
    /// events to `print`.
    pub fn printing(
        &self,
        client: &Client,
        print: impl FnMut(&Out, Event<'_>) -> Outcome + Send + 'static,
    ) -> Trees {
        Trees::new(client).observer(Printer::new(&self.out, "", print))
    }

    /// Returns a client that sends the cluster's secret where it is needed, if the secret is found on this
    /// host. Only for commands that have not called [`CommandContext::client`].
    pub async fn admin(&self, secret: &SecretArgs) -> Outcome<&Client> {
        let client = self.new_admin(secret).await?;
        Ok(self.client.get_or_init(|| client))
    }

    /// Returns a new client that sends the cluster's secret, if the secret is found on this host. Use this
    /// instead of `admin` if the command already has a client without the secret.
    pub async fn new_admin(&self, secret: &SecretArgs) -> Outcome<Client> {
        if let Some(path) = &secret.secret_file {
            return self.connect_with_secret(path).await;
        }
        let client = match self.client.get() {
            Some(client) => client.clone(),
            None => self.connect_for_operands().await?,
        };
        let Some(path) = self.find_secret(&client).await? else { return Ok(client) };
        let secret = eggs_embedded::load_secret(&path).map_err(|error| CommandFailure::refused("", error))?;
        match self.connect(Some(secret)).await {
            // The secret belongs to another cluster. That could not be detected earlier, because a secret
            // that was copied into the directory has no file beside it that names its cluster.
            Err(error) if error.refusal() == Some(Refusal::PermissionDenied) => {
                let _ = self.no_secret.set(path);
                Ok(client)
            }
            connected => connected.map_err(CommandFailure::from),
        }
    }

    /// Returns a client for operations that need the secret even in a closed cluster. The secret is found
    /// automatically if `up` runs the cluster on this host.
    pub async fn daemon(&self, secret: &SecretArgs) -> Outcome<Client> {
        let client = self.new_admin(secret).await?;
        let data = eggs_embedded::data_of(client.cluster_id(), &client.cluster_map().await?);
        match data.filter(|_| secret.secret_file.is_none()) {
            Some(data) => self.connect_with_secret(&data.join("secret")).await,
            None => Ok(client),
        }
    }

    /// Finds the secret that `up` has created. Looks in this cluster's data directory if `up` runs it on this
    /// host, and otherwise in the default data directory, unless that holds another cluster.
    ///
    /// Returns `None` for a closed cluster, which authorizes requests by the caller's identity.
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
        // The file may be unreadable, because another user may run the cluster on this host.
        if !is_foreign && File::open(&path).is_ok() {
            return Ok(Some(path));
        }
        let _ = self.no_secret.set(path);
        Ok(None)
    }

    /// Like `connect_as_user`, but fails if an operand is in a mount that shows other files than its path in this
    /// cluster has.
    async fn connect_for_operands(&self) -> Outcome<Client> {
        let client = self.connect_as_user().await?;
        let mut operands = in_mount::used();
        operands.dedup_by(|one, other| one.directory().1 == other.directory().1);
        for operand in operands {
            self.check_mount(&operand, &client).await?;
        }
        Ok(client)
    }

    async fn check_mount(&self, operand: &InMount, client: &Client) -> Outcome {
        let InMount { mountpoint, path, addresses, .. } = operand;
        let refused = |reason| Err(CommandFailure::refused(mountpoint.display(), reason));
        if !operand.is_of_cluster(client).await {
            return refused(format!(
                "this mount belongs to another cluster; add --shuckle {}",
                addresses.join(",")
            ));
        }
        if !operand.links_agree(client).await {
            return refused(format!(
                "a symbolic link on the way leads elsewhere in the cluster than on this host; if you mean the cluster's file, name it as eggs:{path}"
            ));
        }
        if operand.is_read_only && !self.takes_read_only_mounts {
            return refused(format!(
                "this mount is read-only, and may show an earlier time; name the file as eggs:{path}, with --at if needed"
            ));
        }
        if operand.is_read_only {
            self.out.remark(format_args!(
                "note: using eggs:{path}, which differs if the mount shows an earlier time"
            ));
        }
        Ok(())
    }

    /// Connects with this user's login, and does not fall back to another identity even if the cluster
    /// rejects the login.
    ///
    /// Without a login, connects as the local user that runs the cluster. A closed cluster also accepts its
    /// secret. If `EGGS_SECRET_FILE` names the secret, it is preferred over the local user, which only this
    /// host recognizes.
    pub async fn connect_as_user(&self) -> Outcome<Client> {
        let has_login = !matches!(Login::find_for(&self.global.shuckle()), Ok(None));
        let connected = self.connect(None).await;
        let is_enough = has_login
            || match &connected {
                Ok(client) => !client.is_closed(),
                Err(error) => error.refusal() != Some(Refusal::PermissionDenied),
            };
        let named = std::env::var_os("EGGS_SECRET_FILE").filter(|_| !is_enough).map(PathBuf::from);
        match named.filter(|path| eggs_daemon::Secret::load(path).is_ok()) {
            // If the secret is rejected, it may belong to another cluster, so fall back to the connection
            // that was made without it.
            Some(path) => {
                let with_secret = self.connect_with_secret(&path).await;
                with_secret.or_else(|refused| connected.map_err(|_| refused))
            }
            None => connected.map_err(CommandFailure::from),
        }
    }

    async fn connect_with_secret(&self, path: &Path) -> Outcome<Client> {
        let secret = eggs_embedded::load_secret(path).map_err(|error| CommandFailure::refused("", error))?;
        self.connect(Some(secret)).await.map_err(CommandFailure::from)
    }

    async fn connect(&self, secret: Option<ClusterSecret>) -> Result<Client, ClientError> {
        let shuckle = self.global.shuckle();
        let timeout = self.global.timeout();
        let options = Options { shuckle: shuckle.clone(), timeout, secret, ..Options::default() };
        let started = Instant::now();
        let connecting = self.with_waiting_message(&shuckle, timeout, ClientBuilder::from(options).connect());
        let client = tokio::select! {
            connected = connecting => connected?,
            () = self.until_absent(&shuckle) => {
                let tried = format!("nothing listens at {}", shuckle.join(", "));
                crate::failure::note_absent_cluster();
                return Err(ClientError::Unreachable { tried, after: started.elapsed() });
            }
        };
        tracing::debug!(cluster = %client.cluster_id(), took = ?started.elapsed(), "connected");
        Ok(client)
    }

    /// Returns once it is clear that no cluster runs on this machine. Never returns if the command should wait.
    async fn until_absent(&self, shuckle: &[String]) {
        // A script may have started `up` in the background just before this command.
        tokio::time::sleep(START_GRACE).await;
        let waits = self.waits_for_start || self.global.typed_timeout.is_some();
        if waits || presence(shuckle).await != Presence::Absent {
            std::future::pending::<()>().await;
        }
    }

    /// Awaits `connecting`. If that takes long, prints a line on standard error that says what the command is
    /// waiting for. `timeout` is how long the connection attempt lasts, for the message.
    pub async fn with_waiting_message<T>(
        &self,
        shuckle: &[String],
        timeout: Duration,
        connecting: impl Future<Output = T>,
    ) -> T {
        let mut connecting = Box::pin(connecting);
        let first_word =
            if shuckle.len() > 1 { WAITING_MESSAGE_DELAY_MULTI_HOST } else { WAITING_MESSAGE_DELAY };
        match tokio::time::timeout(first_word, &mut connecting).await {
            Ok(connected) => connected,
            Err(_) => {
                let message = Self::waiting_message(shuckle, timeout).await;
                self.out.remark(message + &self.new_address_advice(shuckle).unwrap_or_default());
                connecting.await
            }
        }
    }

    /// Returns advice to append to the waiting message if the cluster's address may have changed.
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

    /// Returns the message that is printed while the cluster has not replied yet.
    async fn waiting_message(shuckle: &[String], timeout: Duration) -> String {
        let addresses = shuckle.join(", ");
        let seconds = timeout.as_secs_f64();
        if presence(shuckle).await == Presence::Listening {
            return format!("the cluster at {addresses} is slow or still starting, trying for {seconds} s");
        }
        let is_here = shuckle.iter().all(|address| is_local(address));
        let advice = if is_here { "; is it running? `eggsctl up` starts one" } else { "" };
        format!("no cluster answers at {addresses} yet, trying for {seconds} s{advice}")
    }

    /// Prints a hint about the missing secret if the cluster denied permission for a command that changes it.
    pub fn explain_refusal(&self) {
        if let Some(path) = self.no_secret.get().filter(|_| was_denied()) {
            self.out.remark(format_args!(
                "this command changes the cluster and requires its secret: specify the file with --secret-file (not found, not readable, or for another cluster: {})",
                path.display()
            ));
        }
    }

    /// Waits up to `patience` for the client to finish its background work.
    pub async fn close(&self, patience: Duration) {
        if let Some(client) = self.client.get()
            && tokio::time::timeout(patience, client.close()).await.is_err()
        {
            tracing::debug!("the client's background work did not finish");
        }
    }

    /// Discards unfinished files to free their space, including the files of tasks that are still running.
    pub async fn give_up(&self, patience: Duration) {
        let Some(client) = self.client.get() else { return };
        let giving_up = async {
            client.give_up().await;
            client.close().await;
        };
        if tokio::time::timeout(patience, giving_up).await.is_err() {
            tracing::debug!("half-written files were not discarded; they will expire at their deadlines");
        }
    }
}

/// Converts a client error into a failure about `subject`, the path that the user typed.
pub fn failure(subject: impl fmt::Display, error: ClientError) -> CommandFailure {
    eggs_trees::Error::of(subject, error).into()
}

/// Like [`failure`], for a lock or key. If the parent directory is missing, the failure names that directory.
pub async fn failure_in_directory(client: &Client, path: &ClusterPath, error: ClientError) -> CommandFailure {
    let directory = path.parent();
    // Check the directory itself, because a lock behind a dangling symbolic link also fails with "not found".
    if error.is_not_found()
        && let Err(missing) = client.directory(&directory).await
        && missing.is_not_found()
    {
        return failure(&directory, missing);
    }
    failure(path, error)
}

/// Starts building a new entry that is owned by this user and inherits from its directory.
pub fn own_entry<'a>(client: &'a Client, path: &ClusterPath) -> NewEntry<'a> {
    let own = client.own_attributes(0);
    client.make(path).owner(own.uid, own.gid).inherit()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_errors_are_formatted_as_command_failures() {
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
    async fn cluster_with_an_open_port_is_reported_as_slow() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let addresses = [socket.local_addr().unwrap().to_string()];
        let message = CommandContext::waiting_message(&addresses, Duration::from_secs(30)).await;
        assert!(message.starts_with("no cluster answers"), "{message}");

        let _listener = socket.listen(1).unwrap();
        let message = CommandContext::waiting_message(&addresses, Duration::from_secs(30)).await;
        assert!(message.contains("is slow or still starting"), "{message}");
    }
}
