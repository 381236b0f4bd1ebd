//! Options that select the cluster and how to use it: the global options of every command, and the cluster's
//! secret.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use eggs_client::Login;
use eggs_daemon::registry::with_remembered;
use eggs_trees::times;

use crate::failure::{CommandFailure, Outcome};
use crate::in_mount;
use crate::output::Color;

/// Description of [`eggs_embedded::default_data`] for help texts.
pub const DEFAULT_DATA: &str = "$XDG_DATA_HOME/eggsfs, else ~/.local/share/eggsfs";

/// Options of every command.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Options for all commands")]
pub struct Global {
    /// Address of shuckle, the registry of the cluster. Separate several addresses by commas; one reachable
    /// address is enough [default: the login's addresses, else 127.0.0.1:5000]
    #[arg(
        long = "shuckle",
        visible_alias = "server",
        global = true,
        env = "EGGS_SHUCKLE",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        value_parser = shuckle_address
    )]
    typed_shuckle: Vec<String>,

    /// How long to try before the cluster counts as unreachable, as in 30s, 500ms or 2m [default: 30s].
    /// Commands that wait for something wait for at most this time [default: no limit]
    #[arg(long = "timeout", global = true, env = "EGGS_TIMEOUT", value_name = "TIME", value_parser = times::typed_duration)]
    pub typed_timeout: Option<Duration>,

    /// Print what happens to standard error, such as each file that is copied or removed; twice for more
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,

    /// When to use colours
    #[arg(long, global = true, value_enum, value_name = "WHEN", default_value_t)]
    pub color: Color,
}

impl Global {
    /// Returns the registry addresses from the command line or the environment, if there are any.
    pub fn named(&self) -> Option<&[String]> {
        Some(&self.typed_shuckle[..]).filter(|addresses| !addresses.is_empty())
    }

    /// Returns the registry's addresses: the explicitly given addresses, else the addresses in this user's
    /// login. Without explicit addresses, a relative path in a mount selects the cluster of that mount.
    pub fn shuckle(&self) -> Vec<String> {
        if let Some(named) = self.named() {
            return named.to_vec();
        }
        // Ignore an unreadable login here. Connecting reports the error.
        let login = Login::find().ok().flatten().filter(|login| !login.addresses.is_empty());
        let usual = login.map_or_else(
            || vec![eggs_client::DEFAULT_SHUCKLE.to_owned()],
            |login| with_remembered(&login.addresses),
        );
        in_mount::used().into_iter().find(|mount| !mount.is_of(&usual)).map_or(usual, |mount| mount.addresses)
    }

    /// Returns how long a single operation is retried.
    pub fn timeout(&self) -> Duration {
        self.typed_timeout.unwrap_or(eggs_client::DEFAULT_TIMEOUT)
    }

    /// How long to wait for work that the cluster does in the background.
    pub fn wait_timeout(&self) -> Duration {
        /// Ten years, which is effectively no limit.
        const NO_END: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
        self.typed_timeout.unwrap_or(NO_END)
    }
}

pub fn shuckle_address(text: &str) -> Result<String, String> {
    let text = text.trim();
    let address = text
        .strip_prefix("http://")
        .or_else(|| text.strip_prefix("https://"))
        .unwrap_or(text)
        .trim_end_matches('/');
    match address.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0) => {
            Ok(address.to_owned())
        }
        _ => Err("HOST:PORT is expected, as in 127.0.0.1:5000".to_owned()),
    }
}

/// Options of commands that change the cluster itself.
#[derive(Debug, Clone, Args)]
pub struct SecretArgs {
    #[arg(long, env = "EGGS_SECRET_FILE", value_name = "FILE", help = format!("The file with the cluster's secret. If `eggsctl up` runs the cluster on this host, it is found automatically [default: secret in the data directory of `eggsctl up`, which is EGGS_DATA, else {}]", DEFAULT_DATA))]
    pub secret_file: Option<PathBuf>,
}

/// Returns the absolute path of the data directory of `up`: the typed path, else this user's default.
pub fn data_directory(typed: Option<&Path>) -> Outcome<PathBuf> {
    let path = typed.map_or_else(eggs_embedded::default_data, Path::to_owned);
    std::path::absolute(path).map_err(|error| CommandFailure::io("data directory", &error))
}
