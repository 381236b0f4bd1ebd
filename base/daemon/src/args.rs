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
    /// TOML file with settings: the keys are the long flags' names. Flags and the environment win
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,

    /// What to log: error, warn, info, debug or trace, or per module as in `info,eggs_shard=debug`
    #[arg(long, value_name = "FILTER", default_value = USUAL_LEVEL, value_parser = log_filter)]
    pub log: String,

    /// The form of log lines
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
    /// The address to register with the cluster. If one of the `shuckles` is on another host, other hosts must be able
    /// to reach it.
    ///
    /// # Errors
    /// A message for people with what to type: as [`CommonArgs::named`], or if only this host can reach the address.
    pub async fn advertised(&self, bound: SocketAddr, shuckles: &[String]) -> Result<String, String> {
        let advertised = self.named(bound)?;
        reach::check(bound, &advertised, shuckles).await?;
        Ok(advertised)
    }

    /// The address to register, once the port is known; it is not checked whether others can reach it. This is enough
    /// for a daemon to which no other connects.
    ///
    /// # Errors
    /// If it listens on every address of the host and no setting says which one others can use.
    pub fn named(&self, bound: SocketAddr) -> Result<String, String> {
        match &self.advertise {
            Some(address) => Ok(address.clone()),
            None if bound.ip().is_unspecified() => Err(format!(
                "listening on {bound}: --advertise HOST:PORT is needed, the address that others reach this host at"
            )),
            None => Ok(bound.to_string()),
        }
    }
}

/// Daemons that keep data in a directory of their own.
#[derive(Debug, Clone, Args)]
pub struct DataArgs {
    /// Directory for the data; created if missing
    #[arg(long, value_name = "DIR", value_parser = PathBufValueParser::new().try_map(folder))]
    pub data: PathBuf,
}

/// Daemons that join a cluster through shuckle.
#[derive(Debug, Clone, Args)]
pub struct ClusterArgs {
    /// Addresses of shuckle, the registry: all of its replicas, separated by commas. One is enough if it runs whenever
    /// this daemon starts
    #[arg(long, value_name = "HOST:PORT,…", default_value = "127.0.0.1:5000", value_parser = advertised_address, value_delimiter = ',')]
    pub shuckle: Vec<String>,

    /// File with the cluster secret, which shuckle creates
    #[arg(long, value_name = "FILE")]
    pub secret_file: PathBuf,
}

/// Settings about the machine that a daemon runs on.
#[derive(Debug, Clone, Args)]
pub struct HostArgs {
    /// The name of this host. Everything on one host can fail together, so replicas of the same data are on different
    /// hosts [default: the system's host name]
    #[arg(long, value_name = "NAME", value_parser = host_name)]
    pub host: Option<String>,
}

impl HostArgs {
    /// The host's name.
    ///
    /// # Errors
    /// If it was not given and the system has none.
    pub fn name(&self) -> Result<String, String> {
        if let Some(name) = &self.host {
            return Ok(name.clone());
        }
        let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        host_name(name.trim()).map_err(|_| "this host has no usable name: --host NAME is needed".to_owned())
    }
}

/// Daemons whose data is replicated.
#[derive(Debug, Clone, Args)]
pub struct ReplicaArgs {
    /// Let a leader with a lease answer reads without asking the other replicas each time. This is right only while no
    /// host's clock runs more than a tenth faster than another's
    #[arg(long)]
    pub read_lease: bool,

    /// MiB per second that new replicas, and those far behind, are sent in all
    #[arg(long, value_name = "MIB", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..))]
    pub snapshot_rate: u32,
}

impl ReplicaArgs {
    pub fn snapshot_bytes_per_second(&self) -> u64 {
        u64::from(self.snapshot_rate) << 20
    }
}

/// Checks the name of a host: a short text without characters that separate lists.
///
/// # Errors
/// A message for people about what is allowed.
pub fn host_name(text: &str) -> Result<String, String> {
    let fits = !text.is_empty() && text.len() <= FAILURE_DOMAIN_BYTES_MAX;
    if fits && !text.contains(|c: char| c.is_control() || c.is_whitespace() || c == ',') {
        return Ok(text.to_owned());
    }
    Err(format!("a host's name has 1 to {FAILURE_DOMAIN_BYTES_MAX} bytes without spaces and commas"))
}

/// Checks the path of a folder that a daemon makes if it is absent. A list, or a path that only a shell would complete, must not become
/// the name of a new folder. A folder that exists may have any name. One like `/mnt/wd,1/eggs` may also be absent, because a dead
/// disk must not keep its service from starting.
///
/// # Errors
/// A message for people about what to write instead.
pub fn folder(path: PathBuf) -> Result<PathBuf, String> {
    let text = path.to_string_lossy();
    // A class ends one disk of a list.
    let marks = [", ", "; ", ",/", ";/", " /", ":hdd,", ":hdd;", ":hdd ", ":flash,", ":flash;", ":flash "];
    let has_mark = marks.iter().any(|mark| text.to_ascii_lowercase().contains(mark));
    let advice = if has_mark || (path.is_relative() && text.contains([',', ';'])) {
        "it looks like a list: where several are allowed, repeat the flag, or write [\"…\", \"…\"] in the file"
    } else if text.starts_with(['~', '$']) || text.trim() != text {
        "~, $ and spaces count as part of the name: write the whole path"
    } else {
        return Ok(path);
    };
    // A disk that answers with an error may well have the folder.
    if path.try_exists().unwrap_or(true) {
        return Ok(path);
    }
    Err(format!("there is no directory '{text}', and {advice}. If that is its name, create it first"))
}

fn log_filter(text: &str) -> Result<String, String> {
    logging::parse(text, USUAL_LEVEL).map(|_| text.to_owned())
}

/// `ADDR:PORT`, where ADDR may be a name of this host.
pub fn listen_address(text: &str) -> Result<SocketAddr, String> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let found = text.to_socket_addrs().ok().and_then(|mut found| found.next());
    found.ok_or_else(|| "ADDR:PORT is expected, as in 127.0.0.1:5000".to_owned())
}

/// `HOST:PORT`, not looked up here.
pub fn advertised_address(text: &str) -> Result<String, String> {
    let good = text.parse::<http::uri::Authority>().is_ok_and(|authority| {
        authority.port_u16().is_some_and(|port| port > 0) && !authority.host().is_empty()
    });
    if good { Ok(text.to_owned()) } else { Err("HOST:PORT is expected, as in 10.0.0.1:5000".to_owned()) }
}
