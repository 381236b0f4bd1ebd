//! Settings that daemons have in common, as clap groups to `#[command(flatten)]`.
//!
//! Every setting is also `EGGS_<NAME>` in the environment and a key of the configuration file
//! ([`crate::config`]).

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

use clap::Args;
use clap::builder::{PathBufValueParser, TypedValueParser as _};
use eggs_proto::limits::FAILURE_DOMAIN_BYTES_MAX;

use crate::logging::{self, Format, USUAL_LEVEL};
use crate::reach;

/// Settings of every daemon.
#[derive(Debug, Clone, Args)]
pub struct CommonArgs {
    /// TOML file with settings, whose keys are the names of the long flags. Flags and environment variables
    /// take precedence
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,

    /// Log level: error, warn, info, debug or trace, or per module as in `info,eggs_shard=debug`
    #[arg(long, value_name = "FILTER", default_value = USUAL_LEVEL, value_parser = log_filter)]
    pub log: String,

    /// Format of log lines
    #[arg(long, value_enum, default_value_t, value_name = "FORMAT")]
    pub log_format: Format,

    /// Address and port to listen on; port 0 picks a free one
    #[arg(long, value_name = "ADDR:PORT", value_parser = listen_address)]
    pub listen: SocketAddr,

    /// Address and port at which others reach this daemon [default: the address it listens on]
    #[arg(long, value_name = "HOST:PORT", value_parser = advertised_address)]
    pub advertise: Option<String>,
}

impl CommonArgs {
    /// Returns the address to register with the cluster. If any of the registry addresses (`shuckles`) is on
    /// another host, the returned address must be reachable from other hosts.
    ///
    /// # Errors
    /// Fails in the same cases as [`CommonArgs::named`], or if only this host can reach the address. The
    /// message tells the operator what to type.
    pub async fn advertised(&self, bound: SocketAddr, shuckles: &[String]) -> Result<String, String> {
        let advertised = self.named(bound)?;
        reach::check(bound, &advertised, shuckles).await?;
        Ok(advertised)
    }

    /// Returns the address to register, given the bound port, without checking that other hosts can reach it.
    /// This is enough for a daemon that no other daemon connects to.
    ///
    /// # Errors
    /// Fails if the daemon listens on all addresses of the host and `--advertise` is not set.
    pub fn named(&self, bound: SocketAddr) -> Result<String, String> {
        match &self.advertise {
            Some(address) => Ok(address.clone()),
            None if bound.ip().is_unspecified() => Err(format!(
                "listening on {bound}: --advertise HOST:PORT is required, to set the address at which other hosts can reach this one"
            )),
            None => Ok(bound.to_string()),
        }
    }
}

/// Settings of daemons that keep data in their own directory.
#[derive(Debug, Clone, Args)]
pub struct DataArgs {
    /// Directory for the data; created if missing
    #[arg(long, value_name = "DIR", value_parser = PathBufValueParser::new().try_map(folder))]
    pub data: PathBuf,
}

/// Settings of daemons that join a cluster through the registry (shuckle).
#[derive(Debug, Clone, Args)]
pub struct ClusterArgs {
    /// Addresses of all replicas of shuckle, the registry, separated by commas. One address is enough if that
    /// replica is running whenever this daemon starts
    #[arg(long, value_name = "HOST:PORT,…", default_value = "127.0.0.1:5000", value_parser = advertised_address, value_delimiter = ',')]
    pub shuckle: Vec<String>,

    /// File with the cluster secret, which shuckle creates
    #[arg(long, value_name = "FILE")]
    pub secret_file: PathBuf,
}

/// Settings about the machine that a daemon runs on.
#[derive(Debug, Clone, Args)]
pub struct HostArgs {
    /// The name of this host. Everything on one host can fail together, so replicas of the same data are
    /// placed on different hosts [default: the system's host name]
    #[arg(long, value_name = "NAME", value_parser = host_name)]
    pub host: Option<String>,
}

impl HostArgs {
    /// Returns the host name from `--host`, or else the system's host name.
    ///
    /// # Errors
    /// Fails if `--host` was not given and the system has no usable host name.
    pub fn name(&self) -> Result<String, String> {
        if let Some(name) = &self.host {
            return Ok(name.clone());
        }
        let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        host_name(name.trim()).map_err(|_| "this host has no usable name: --host NAME is needed".to_owned())
    }
}

/// Settings of daemons whose data is replicated.
#[derive(Debug, Clone, Args)]
pub struct ReplicaArgs {
    /// Let a leader with a lease serve reads without asking the other replicas each time. This is safe only
    /// if no host's clock runs more than 10% faster than another's
    #[arg(long)]
    pub read_lease: bool,

    /// Total rate, in MiB per second, at which snapshots are sent to replicas that are new or far behind
    #[arg(long, value_name = "MIB", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..))]
    pub snapshot_rate: u32,
}

impl ReplicaArgs {
    pub fn snapshot_bytes_per_second(&self) -> u64 {
        u64::from(self.snapshot_rate) << 20
    }
}

/// Validates a host name, which must be short and must not contain list separators.
///
/// # Errors
/// Returns a human-readable message that says what is allowed.
pub fn host_name(text: &str) -> Result<String, String> {
    let fits = !text.is_empty() && text.len() <= FAILURE_DOMAIN_BYTES_MAX;
    if fits && !text.contains(|c: char| c.is_control() || c.is_whitespace() || c == ',') {
        return Ok(text.to_owned());
    }
    Err(format!("a host name must be 1 to {FAILURE_DOMAIN_BYTES_MAX} bytes long, without spaces or commas"))
}

/// Validates the path of a directory that a daemon creates if it is missing. A list of paths, or a path that
/// needs shell expansion, must not become the name of a new directory. An existing directory may have any
/// name. A path like `/mnt/wd,1/eggs` is accepted even if it is missing, because a dead disk must not keep
/// its service from starting.
///
/// # Errors
/// Returns a human-readable message that says what to write instead.
pub fn folder(path: PathBuf) -> Result<PathBuf, String> {
    let text = path.to_string_lossy();
    // A storage class followed by a separator also indicates that the path is really a list of disks.
    let marks = [", ", "; ", ",/", ";/", " /", ":hdd,", ":hdd;", ":hdd ", ":flash,", ":flash;", ":flash "];
    let has_mark = marks.iter().any(|mark| text.to_ascii_lowercase().contains(mark));
    let advice = if has_mark || (path.is_relative() && text.contains([',', ';'])) {
        "it looks like a list: if several values are allowed, repeat the flag, or write [\"…\", \"…\"] in the config file"
    } else if text.starts_with(['~', '$']) || text.trim() != text {
        "~, $ and spaces are treated as part of the name: specify the full path"
    } else {
        return Ok(path);
    };
    // Accept the path if the check fails, because the directory may well exist on a failing disk.
    if path.try_exists().unwrap_or(true) {
        return Ok(path);
    }
    Err(format!("there is no directory '{text}', and {advice}. If that is its name, create it first"))
}

fn log_filter(text: &str) -> Result<String, String> {
    logging::parse(text, USUAL_LEVEL).map(|_| text.to_owned())
}

/// Parses `ADDR:PORT`, where ADDR may be a name of this host.
pub fn listen_address(text: &str) -> Result<SocketAddr, String> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let found = text.to_socket_addrs().ok().and_then(|mut found| found.next());
    found.ok_or_else(|| "ADDR:PORT is expected, as in 127.0.0.1:5000".to_owned())
}

/// Validates the syntax of `HOST:PORT` without resolving the host.
pub fn advertised_address(text: &str) -> Result<String, String> {
    let good = text.parse::<http::uri::Authority>().is_ok_and(|authority| {
        authority.port_u16().is_some_and(|port| port > 0) && !authority.host().is_empty()
    });
    if good { Ok(text.to_owned()) } else { Err("HOST:PORT is expected, as in 10.0.0.1:5000".to_owned()) }
}
