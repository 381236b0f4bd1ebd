//! The options that say where the host's cache is, and what it keeps.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use eggs_client::{CacheSettings, PeerSettings};
use eggs_trees::sizes;
use eggs_trees::times::typed_duration;

const VARIABLE: &str = "EGGS_CACHE_DIR";
/// A smaller size was probably meant in another unit.
const USEFUL_BYTES_MIN: u64 = 1 << 20;

#[derive(Debug, Clone, Args)]
pub struct CacheDir {
    /// The directory of this host's cache. Written data of mounts waits there, too, until it is stored. It must not be in a mount of a
    /// cluster [default: /var/cache/eggsfs; of users other than root: $XDG_CACHE_HOME/eggsfs]
    #[arg(long = "cache-dir", env = VARIABLE, value_name = "DIR")]
    pub typed: Option<PathBuf>,
}

impl CacheDir {
    pub fn path(&self) -> PathBuf {
        self.typed.clone().unwrap_or_else(usual_directory)
    }
}

/// The directory of commands that have no `--cache-dir`.
pub fn usual_directory() -> PathBuf {
    std::env::var_os(VARIABLE)
        .filter(|named| !named.is_empty())
        .map_or_else(eggs_mount::default_cache, PathBuf::from)
}

/// Settings that the directory remembers, for all programs.
#[derive(Debug, Clone, Args)]
pub struct CacheArgs {
    /// How much the cache keeps; 0 is no limit. A tenth of its disk stays free [default: as before; in a new cache 10G]
    #[arg(long, value_name = "SIZE", value_parser = sizes::typed)]
    cache_size: Option<u64>,
    /// How long it keeps what is not read [default: as before; in a new cache 7d]
    #[arg(long, value_name = "TIME", value_parser = typed_duration)]
    cache_ttl: Option<Duration>,
    /// Which contents it keeps [default: as before; in a new cache slow]
    #[arg(long, value_name = "WHICH", value_enum)]
    cache: Option<Which>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Which {
    /// Those that are not on flash
    Slow,
    All,
}

impl CacheArgs {
    pub fn settings(&self) -> CacheSettings {
        if let Some(size @ 1..USEFUL_BYTES_MIN) = self.cache_size {
            eprintln!(
                "eggsctl: a cache of {size} bytes keeps almost nothing; give cache-size a unit, as in 500M or 500G"
            );
        }
        let mut settings = CacheSettings::default();
        (settings.size, settings.ttl) = (self.cache_size, self.cache_ttl);
        settings.flash = self.cache.map(|which| which == Which::All);
        settings
    }

    /// The same options for another process.
    pub fn arguments(&self) -> impl Iterator<Item = String> {
        let size = self.cache_size.map(|size| format!("--cache-size={size}"));
        let ttl = self.cache_ttl.map(|ttl| format!("--cache-ttl={}ns", ttl.as_nanos().min(u64::MAX.into())));
        let which = self.cache.map(|which| if which == Which::All { "--cache=all" } else { "--cache=slow" });
        [size, ttl, which.map(str::to_owned)].into_iter().flatten()
    }
}

/// How a mount or a server reads from the caches of other hosts.
#[derive(Debug, Clone, Args)]
pub struct PeerArgs {
    /// How long a peer may take to fetch a piece before this host fetches it, too; `never` asks no peers
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = period)]
    peer_timeout: Duration,
    /// The bytes per second that peers are assumed to deliver, until that is measured
    #[arg(long, value_name = "RATE", default_value = "200M", value_parser = sizes::typed)]
    peer_rate: u64,
    /// Whether long reads use the disks or the bucket beside slow peers. `off` saves the fees of a cloud
    #[arg(long, value_name = "on|off", default_value = "on", value_parser = ["on", "off"], hide_possible_values = true)]
    hybrid: String,
}

impl PeerArgs {
    /// `None`: no peers are asked.
    pub fn settings(&self) -> Option<PeerSettings> {
        let mut settings = PeerSettings::default();
        (settings.timeout, settings.rate, settings.hybrid) =
            (self.peer_timeout, self.peer_rate, self.hybrid == "on");
        (!self.peer_timeout.is_zero()).then_some(settings)
    }

    /// The same options for another process.
    pub fn arguments(&self) -> [String; 3] {
        let PeerArgs { peer_timeout, peer_rate, hybrid } = self;
        [
            format!("--peer-timeout={}ms", peer_timeout.as_millis()),
            format!("--peer-rate={peer_rate}"),
            format!("--hybrid={hybrid}"),
        ]
    }
}

/// As [`typed_duration`], but it may be 0.
pub fn duration_or_none(text: &str) -> Result<Duration, String> {
    match text.trim_end_matches(char::is_alphabetic) {
        "0" => Ok(Duration::ZERO),
        _ => typed_duration(text),
    }
}

/// [`Duration::ZERO`] stands for `never`.
pub fn period(text: &str) -> Result<Duration, String> {
    if text == "never" { Ok(Duration::ZERO) } else { duration_or_none(text) }
}
