//! The settings of the controller.

use std::path::PathBuf;

use eggs_client::{Client, ClientBuilder, ClusterSecret, Login};
use eggs_daemon::Secret;
use eggs_daemon::args::advertised_address;

use super::secrets::KubernetesArgs;
use crate::identity::DriverArgs;
use crate::operator::SOCKET;
use crate::volume::is_plain_path;

#[derive(Debug, Clone, clap::Args)]
#[group(id = "controller")]
pub struct Args {
    /// The socket that the sidecars connect to
    #[arg(long, env = "EGGS_CSI_SOCKET", value_name = "PATH", default_value = SOCKET)]
    pub(super) socket: PathBuf,

    /// The cluster directory in which volumes are created. Each driver needs its own
    #[arg(long, value_name = "PATH", default_value = "/volumes", value_parser = root)]
    pub(super) root: String,

    /// File with an admin login, which includes the cluster's addresses
    #[arg(long, env = "EGGS_LOGIN_FILE", value_name = "FILE")]
    login_file: Option<PathBuf>,

    /// File with the cluster secret, which is used if there is no login
    #[arg(long, env = "EGGS_SECRET_FILE", value_name = "FILE")]
    secret_file: Option<PathBuf>,

    /// Addresses of shuckle, the registry, separated by commas. Not needed with a login
    #[arg(long, env = "EGGS_SHUCKLE", value_name = "HOST:PORT,…", default_value = "127.0.0.1:5000", value_parser = advertised_address, value_delimiter = ',')]
    shuckle: Vec<String>,

    #[command(flatten)]
    pub(super) driver: DriverArgs,

    #[command(flatten)]
    pub(super) kubernetes: KubernetesArgs,
}

impl Args {
    pub(super) fn cluster(&self) -> anyhow::Result<ClientBuilder> {
        match (&self.login_file, &self.secret_file) {
            (Some(file), _) => Ok(Client::builder().login(Login::load(file)?).renew_login_from(file)),
            (None, Some(file)) => {
                let secret = Secret::load(file)?;
                let secret = ClusterSecret::new(secret.to_bytes()).closed(secret.gate().is_closed());
                Ok(Client::builder().addresses(&self.shuckle).secret(secret))
            }
            (None, None) => anyhow::bail!(
                "either --login-file or --secret-file is required; `eggsctl user add NAME --role admin` creates a login"
            ),
        }
    }
}

fn root(text: &str) -> Result<String, String> {
    let names = text.split('/').filter(|name| !name.is_empty());
    let path = names.flat_map(|name| ["/", name]).collect::<String>();
    if is_plain_path(text) && !path.is_empty() {
        return Ok(path);
    }
    Err("expected a directory below /, such as /volumes".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_root_must_be_a_normal_absolute_path_other_than_slash() {
        assert_eq!(root("//k8s//volumes/").as_deref(), Ok("/k8s/volumes"));
        for path in ["", "/", "//", "volumes", "/volumes/..", "/."] {
            assert!(root(path).is_err(), "{path}");
        }
    }
}
