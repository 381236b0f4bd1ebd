//! Options for the location and contents of the host's cache.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use eggs_client::{CacheSettings, PeerSettings};
use eggs_trees::sizes;
use eggs_trees::times::typed_duration;

const VARIABLE: &str = "EGGS_CACHE_DIR";
/// Cache size below which a warning is printed, because the user probably meant another unit.
const USEFUL_BYTES_MIN: u64 = 1 << 20;

#[derive(Debug, Clone, Args)]
pub struct CacheDir {
    /// Directory for this host's cache. Data written through mounts is also buffered there until it is
    /// stored. Must not be inside a mount of a cluster
    /// [default: /var/cache/eggsfs; of users other than root: $XDG_CACHE_HOME/eggsfs]
    #[arg(long = "cache-dir", env = VARIABLE, value_name = "DIR")]
    pub typed: Option<PathBuf>,
}

impl CacheDir {
    pub fn path(&self) -> PathBuf {
        self.typed.clone().unwrap_or_else(usual_directory)
    }
}

/// Returns the cache directory for commands that have no `--cache-dir`.
pub fn usual_directory() -> PathBuf {
    std::env::var_os(VARIABLE)
        .filter(|named| !named.is_empty())
        .map_or_else(eggs_mount::default_cache, PathBuf::from)
}

/// Settings that are saved in the cache directory and apply to all programs that use it.
#[derive(Debug, Clone, Args)]
pub struct CacheArgs {
    /// Maximum size of the cache; 0 means no limit. A tenth of its disk is always left free
    /// [default: as before; in a new cache 10G]
    #[arg(long, value_name = "SIZE", value_parser = sizes::typed)]
    cache_size: Option<u64>,
    /// How long the cache keeps data that is not read [default: as before; in a new cache 7d]
    #[arg(long, value_name = "TIME", value_parser = typed_duration)]
    cache_ttl: Option<Duration>,
    /// Which file contents to cache [default: as before; in a new cache slow]
    #[arg(long, value_name = "WHICH", value_enum)]
    cache: Option<CachedContents>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum CachedContents {
    /// Only contents that are not stored on flash
    Slow,
    All,
}

impl CacheArgs {
    pub fn settings(&self) -> CacheSettings {
        if let Some(size @ 1..USEFUL_BYTES_MIN) = self.cache_size {
            eprintln!(
                "eggsctl: a cache of {size} bytes holds almost nothing; add a unit to cache-size, as in 500M or 500G"
            );
        }
        let mut settings = CacheSettings::default();
        (settings.size, settings.ttl) = (self.cache_size, self.cache_ttl);
        settings.flash = self.cache.map(|which| which == CachedContents::All);
        settings
    }

    /// Returns these options as command-line arguments for another process.
    pub fn arguments(&self) -> impl Iterator<Item = String> {
        let size = self.cache_size.map(|size| format!("--cache-size={size}"));
        let ttl = self.cache_ttl.map(|ttl| format!("--cache-ttl={}ns", ttl.as_nanos().min(u64::MAX.into())));
        let which =
            self.cache.map(|which| if which == CachedContents::All { "--cache=all" } else { "--cache=slow" });
        [size, ttl, which.map(str::to_owned)].into_iter().flatten()
    }
}

/// How a mount or a server reads from the caches of other hosts.
#[derive(Debug, Clone, Args)]
pub struct PeerArgs {
    /// How long a peer may take to fetch data before this host fetches it too; `never` disables reading from
    /// peers
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = period)]
    peer_timeout: Duration,
    /// Assumed throughput of peers in bytes per second, until it has been measured
    #[arg(long, value_name = "RATE", default_value = "200M", value_parser = sizes::typed)]
    peer_rate: u64,
    /// Whether long reads also use the disks or the bucket when peers are slow. `off` saves cloud fees
    #[arg(long, value_name = "on|off", default_value = "on", value_parser = ["on", "off"], hide_possible_values = true)]
    hybrid: String,
}

impl PeerArgs {
    /// Returns the peer settings, or `None` if reading from peers is disabled.
    pub fn settings(&self) -> Option<PeerSettings> {
        let mut settings = PeerSettings::default();
        (settings.timeout, settings.rate, settings.hybrid) =
            (self.peer_timeout, self.peer_rate, self.hybrid == "on");
        (!self.peer_timeout.is_zero()).then_some(settings)
    }

    /// Returns these options as command-line arguments for another process.
    pub fn arguments(&self) -> [String; 3] {
        let PeerArgs { peer_timeout, peer_rate, hybrid } = self;
        [
            format!("--peer-timeout={}ms", peer_timeout.as_millis()),
            format!("--peer-rate={peer_rate}"),
            format!("--hybrid={hybrid}"),
        ]
    }
}

/// Like [`typed_duration`], but also accepts 0.
pub fn duration_or_none(text: &str) -> Result<Duration, String> {
    match text.trim_end_matches(char::is_alphabetic) {
        "0" => Ok(Duration::ZERO),
        _ => typed_duration(text),
    }
}

/// Parses a duration, returning [`Duration::ZERO`] for `never`.
pub fn period(text: &str) -> Result<Duration, String> {
    if text == "never" { Ok(Duration::ZERO) } else { duration_or_none(text) }
}
