//! The dashboard's settings, which are shared by every program that runs a registry.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Args;

/// Settings for the dashboard's TLS certificate and for the share link port.
#[derive(Debug, Clone, Default, Args)]
pub struct DashboardArgs {
    /// A certificate for the dashboard, with its chain, as PEM. A renewed one is used within a minute
    /// [default: a self-signed one]
    #[arg(long, value_name = "FILE", requires = "dashboard_key")]
    dashboard_certificate: Option<PathBuf>,
    /// The private key of --dashboard-certificate, as PEM
    #[arg(long, value_name = "FILE", requires = "dashboard_certificate")]
    dashboard_key: Option<PathBuf>,
    /// Serve only share links on this additional address and port, over plain HTTP. Point a tunnel or a proxy
    /// there
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) links_listen: Option<SocketAddr>,
}

impl DashboardArgs {
    pub(crate) fn files(&self) -> Option<(&Path, &Path)> {
        self.dashboard_certificate.as_deref().zip(self.dashboard_key.as_deref())
    }

    /// Converts these settings to flags for another process, which may have a different working directory.
    ///
    /// # Errors
    /// Fails if this process's working directory cannot be determined.
    pub fn to_flags(&self) -> std::io::Result<Vec<std::ffi::OsString>> {
        let mut flags =
            Vec::from_iter(self.links_listen.map(|address| format!("--links-listen={address}").into()));
        if let Some((certificate, key)) = self.files() {
            flags.extend(["--dashboard-certificate".into(), std::path::absolute(certificate)?.into()]);
            flags.extend(["--dashboard-key".into(), std::path::absolute(key)?.into()]);
        }
        Ok(flags)
    }
}
