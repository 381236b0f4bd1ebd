//! `cache serve` and `cache token`.

use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;
use eggs_client::{Cache, CacheSettings};
use eggs_daemon::args::{CommonArgs, HostArgs, advertised_address, listen_address};
use eggs_trees::{About, sizes};

use crate::cache::{CacheArgs, CacheDir, PeerArgs, period};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};

/// Serve this host's cache to peers, and files over HTTP
///
/// Run one server on each host that reads the same slow files. Hosts with the same login then fetch all data
/// from the disks or the bucket only once, and get it from each other. Mounts and commands find these servers
/// automatically. The server runs until Ctrl-C or SIGTERM.
///
/// The same port serves /metrics and a REST API for files (/api/files/PATH), which acts with this login. The
/// API accepts requests from the local user who runs the server and, over TLS, from programs that present the
/// token from `eggsctl cache token`.
#[derive(Debug, Args)]
pub struct CacheServeArgs {
    /// Address and port to listen on; port 0 picks a free one
    #[arg(long, env = "EGGS_CACHE_LISTEN", value_name = "ADDR:PORT", default_value = "127.0.0.1:5006", value_parser = listen_address)]
    listen: SocketAddr,
    /// Address and port at which other hosts reach this server [default: the address it listens on]
    #[arg(long, env = "EGGS_CACHE_ADVERTISE", value_name = "HOST:PORT", value_parser = advertised_address)]
    advertise: Option<String>,
    #[command(flatten)]
    host: HostArgs,
    #[command(flatten)]
    directory: CacheDir,
    #[command(flatten)]
    cache: CacheArgs,
    /// Maximum size of the cache for peers, in addition to this host's own cache; 0 means no limit
    #[arg(long, env = "EGGS_PEER_SIZE", value_name = "SIZE", default_value = "5G", value_parser = sizes::typed)]
    peer_size: u64,
    /// How often data that has outlived its TTL is pruned from both caches, or `never`
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = period)]
    prune_every: Duration,
    #[command(flatten)]
    peers: PeerArgs,
}

/// Print the token that programs on other hosts need for the REST API of `cache serve`
///
/// The token is valid for all servers with this login, until the login is revoked. Keep it as secret as the
/// login.
#[derive(Debug, Args)]
pub struct CacheTokenArgs {
    /// Print the certificate that identifies these servers instead, for example for `curl --cacert`
    #[arg(long)]
    certificate: bool,
}

impl CacheServeArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let stop = eggs_daemon::signal::shutdown().about("signals")?;
        crate::logs::start(context.global.verbose.max(1));
        eggs_daemon::logging::abort_on_panic();
        eggs_daemon::descriptors::raise_limit();
        let listener = eggs_daemon::server::bind(self.listen)
            .await
            .map_err(|error| CommandFailure::refused("", error))?;
        let bound = listener.local_addr().about("--listen")?;
        let common = CommonArgs {
            config: None,
            log: String::new(),
            log_format: Default::default(),
            listen: bound,
            advertise: self.advertise,
        };
        let advertised =
            common.advertised(bound, &context.global.shuckle()).await.map_err(CommandFailure::Usage)?;
        let directory = self.directory.path();
        let own = Cache::open(&directory, self.cache.settings()).about(directory.display())?;
        let mut settings = CacheSettings::default();
        (settings.size, settings.flash, settings.ttl) =
            (Some(self.peer_size), Some(true), own.usage().ok().map(|usage| usage.ttl));
        let for_peers = Cache::open(directory.join("peers"), settings).about(directory.display())?;
        for cache in [&own, &for_peers].into_iter().filter(|_| !self.prune_every.is_zero()) {
            cache.prune_every(self.prune_every).about(directory.display())?;
        }
        context.use_cache(own.clone());
        context.use_peers(&self.peers);
        let client = context.client().await?.clone();
        let host = self.host.name().map_err(CommandFailure::Usage)?;
        let out = &*context.out;
        let ready = || {
            let _ = out.line(format_args!("serving the cache at {bound}")).and_then(|()| out.flush());
            eggs_daemon::systemd::ready();
        };
        let config = eggs_cache::Config { client: client.clone(), own, for_peers, host, advertised };
        let serving = eggs_cache::serve(config, listener, &stop, &ready);
        Ok(eggs_daemon::registry::remembering(|| client.cluster_map(), serving).await?)
    }
}

impl CacheTokenArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let access = eggs_cache::Access::of(context.client().await?).await?;
        context.out.line(if self.certificate { access.certificate } else { access.token })
    }
}
