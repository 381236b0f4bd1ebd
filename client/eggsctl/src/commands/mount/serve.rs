//! The process that serves the mount: it connects, opens the cache, and handles the kernel's requests.

use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use eggs_client::{Cache, Client, ClientError, Durable, Refusal};
use eggs_daemon::CancellationToken;
use eggs_daemon::server::{self, BindError};
use eggs_mount::{Health, MoreOptions, Options, PendingMount, ServeError, ServiceManager, Stage};
use eggs_proto::Time;
use eggs_trees::path::quoted;
use eggs_trees::posix_words;
use eggs_trees::times::Typed;

use super::{DurabilityMode, INTERRUPTED, LockScope, MountArgs, MountProcessRole};
use crate::context::{CommandContext, failure};
use crate::failure::{CommandFailure, Outcome};
use crate::logs::leave_terminal;

const CACHE_TIMEOUT: Duration = Duration::from_secs(2);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

async fn log_progress(client: Client, every: u64) {
    let mut logged = (0, 0);
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let all = client.metrics();
        let from_cache = all.cache.hit_bytes;
        let from_peers = all.cache.peer_bytes;
        let from_cluster = all.block_bytes_read;
        let written = all.block_bytes_written;
        let steps = ((from_cache + from_peers + from_cluster) / every, written / every);
        if std::mem::replace(&mut logged, steps) != steps {
            tracing::info!(from_cache, from_peers, from_cluster, written, "progress");
        }
    }
}

/// Parses the time in a path below `.eggs/at`.
fn read_time(text: &str, now: Time) -> Option<Time> {
    Typed::parse(text).ok()?.past(now).ok()
}

/// Converts a connection error, adding a hint if `EGGS_SECRET_FILE` is set. Other commands accept the secret
/// in place of a login, so users expect a mount to accept it too.
fn not_connected(error: ClientError) -> CommandFailure {
    let has_secret = std::env::var_os("EGGS_SECRET_FILE").is_some_and(|file| !file.is_empty());
    let is_denied = error.refusal() == Some(Refusal::PermissionDenied);
    match CommandFailure::from(error) {
        CommandFailure::Refused { subject, reason } if has_secret && is_denied => {
            CommandFailure::refused(subject, format!("{reason}; a mount does not use EGGS_SECRET_FILE"))
        }
        failure => failure,
    }
}

impl MountArgs {
    /// Connects to the cluster. Retries for the `--grace` time, like all calls of the mount, or for
    /// `--timeout` if that is shorter.
    async fn connect(&self, context: &CommandContext, shuckle: &[String]) -> Result<Client, ClientError> {
        let connecting = Client::builder().addresses(shuckle).timeout(self.grace).connect();
        let Some(timeout) = context.global.typed_timeout.filter(|typed| *typed < self.grace) else {
            return context.with_waiting_message(shuckle, self.grace, connecting).await;
        };
        let connecting = tokio::time::timeout(timeout, connecting);
        context.with_waiting_message(shuckle, timeout, connecting).await.unwrap_or_else(|_| {
            let tried = format!("no response from {}", shuckle.join(", "));
            Err(ClientError::Unreachable { tried, after: timeout })
        })
    }

    /// Opens the cache and attaches it to the client as soon as it is open. A mount works without a cache, so
    /// this waits only briefly for a hanging disk.
    async fn open_cache(&self, client: &Client, mountpoint: &Path) {
        let client = client.clone();
        let mountpoint = mountpoint.to_owned();
        let directory = self.cache_dir.path();
        let settings = self.cache.settings();
        let period = self.prune_every;
        let nice = self.nice;
        let open = move || {
            eggs_mount::outside_mounts(&directory, &mountpoint)?;
            let cache = Cache::open(directory, settings)?;
            client.use_cache(&cache);
            if period.is_zero() { Ok(()) } else { cache.prune_with_nice(period, nice) }
        };
        let opened = tokio::time::timeout(CACHE_TIMEOUT, tokio::task::spawn_blocking(open)).await;
        if let Ok(Ok(Err(error))) = opened {
            tracing::warn!(directory = %self.cache_dir.path().display(), %error, "this mount has no cache");
        }
    }

    async fn serve_metrics(
        &self,
        client: Client,
        health: Arc<Health>,
        stop: CancellationToken,
    ) -> Result<(), BindError> {
        let Some(address) = self.metrics else { return Ok(()) };
        let listener = server::bind(address).await?;
        let router = eggs_daemon::metrics::router_with(move || client.metrics().to_prometheus())
            .merge(eggs_daemon::metrics::health_router(move || health.check().map_err(str::to_owned)));
        tokio::spawn(server::serve(listener, router, stop));
        Ok(())
    }

    /// Serves the mount until it is unmounted. `log` is the log file if this is a background process.
    pub(super) async fn serve(
        &self,
        context: &CommandContext,
        stop: &CancellationToken,
        log: Option<&Path>,
    ) -> Outcome {
        // Abort on any panic, because a partly working mount would block programs forever.
        eggs_daemon::logging::abort_on_panic();
        eggs_daemon::descriptors::raise_limit();
        let manager = match self.process {
            None => ServiceManager::systemd(),
            Some(MountProcessRole::Kept) => ServiceManager::keeper(),
            Some(_) => ServiceManager::supervisor(self.grace),
        };
        let pending =
            PendingMount::new(&self.mountpoint, manager, stop).map_err(|error| self.unfit(error))?;
        let mountpoint = pending.mountpoint().to_owned();
        let cache_dir = self.cache_dir.path();
        let shuckle = context.global.shuckle();
        let client = tokio::select! {
            client = self.connect(context, &shuckle) => client.map_err(not_connected)?,
            () = stop.cancelled() => return Err(CommandFailure::refused(mountpoint.display(), INTERRUPTED)),
            () = pending.unmounted() => return Ok(()),
        };
        // Metrics are still served after `stop`, while the mount flushes written data.
        let metrics = CancellationToken::new();
        let _until_the_end = metrics.drop_guard_ref();
        match self.serve_metrics(client.clone(), pending.health(), metrics.clone()).await {
            // After a restart, programs are waiting for this process, so continue without metrics.
            Err(error) if pending.is_restart() => tracing::warn!(%error, "metrics are not served"),
            served => served.map_err(|error| CommandFailure::refused("--metrics", error))?,
        }
        if let Some(most) = self.max_requests {
            client.limit_requests(most);
        }
        if self.offline {
            client.answer_offline();
        }
        if !self.no_cache {
            self.open_cache(&client, &mountpoint).await;
            self.peers.settings().into_iter().for_each(|settings| client.use_peers(settings));
        }
        if self.log_progress > 0 {
            tokio::spawn(
                metrics.clone().run_until_cancelled_owned(log_progress(client.clone(), self.log_progress)),
            );
        }
        let (only_user, only_group) = eggs_mount::only_owner();
        let options = Options {
            host: eggs_mount::this_host(),
            source: format!("{}:{}", shuckle.join(","), self.path),
            path: self.path.as_bytes().to_vec(),
            at: self.at.time(&client, std::slice::from_ref(&self.path)).await?,
            read_only: self.read_only,
            allow_other: self.allow_other,
            no_exec: self.no_exec,
            uid: self.uid.or(only_user),
            gid: self.gid.or(only_group),
            believed: self.meta_ttl,
            grace: self.grace,
            stage: Stage { directory: cache_dir.join("staging"), limit: self.staging_size },
            read_time,
        };
        let ready = || {
            if let Err(error) = announce_ready(&options.source, &mountpoint, log) {
                tracing::warn!(%error, "cannot detach from the terminal");
            }
            eggs_daemon::systemd::ready();
        };
        let mut more = MoreOptions::default();
        (more.whole_files, more.no_holds) = (self.whole_files, self.no_holds);
        more.stored_owners = self.stored_owners;
        more.nfs = self.nfs;
        more.suid = self.suid;
        more.dev = self.dev;
        if self.durable.typed == Some(DurabilityMode::Fsync) {
            more.durable = Durable::AtSync;
        }
        // NFS promises its clients that changes to names are durable, so a policy must not weaken an export.
        more.follows_durable_policy = self.durable.typed.is_none() && !self.nfs;
        (more.host_locks, more.lock_lifetime) = (self.locks == LockScope::Host, Some(self.lock_ttl));
        let served = eggs_mount::serve_at(client, pending, (&options, more), stop, &ready).await;
        eggs_daemon::systemd::stopping();
        served.map_err(|error| match error {
            ServeError::Cluster(error) => failure(&self.path, error),
            ServeError::Kernel(error) => CommandFailure::refused(mountpoint.display(), posix_words(&error)),
            ServeError::Stage(error) => {
                let reason = format!("cannot be used as the cache directory: {}", posix_words(&error));
                CommandFailure::refused(cache_dir.display(), reason)
            }
            ServeError::CutOff => CommandFailure::refused(mountpoint.display(), error),
            ServeError::Lost(_) => {
                CommandFailure::refused(mountpoint.display(), error).print(context.out.command);
                CommandFailure::Ended(eggs_mount::LOST)
            }
        })
    }
}

fn announce_ready(source: &str, mountpoint: &Path, log: Option<&Path>) -> io::Result<()> {
    let mut out = io::stdout().lock();
    let place = mountpoint.display().to_string();
    writeln!(out, "mounted {source} at {place}\n  stop  eggsctl umount {}", quoted(&place))?;
    if let Some(log) = log {
        writeln!(out, "  log   {}", log.display())?;
    }
    out.flush()?;
    drop(out);
    log.map_or(Ok(()), leave_terminal)
}
