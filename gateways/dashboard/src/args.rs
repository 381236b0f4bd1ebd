//! The settings of the dashboard, which every program with a registry has.

use std::path::{Path, PathBuf};

use clap::Args;

/// The certificate that browsers get.
#[derive(Debug, Clone, Default, Args)]
pub struct CertificateArgs {
    /// A certificate for the dashboard, with its chain, as PEM. A renewed one is used within a minute [default: a self-signed one]
    #[arg(long, value_name = "FILE", requires = "dashboard_key")]
    dashboard_certificate: Option<PathBuf>,
    /// The private key of --dashboard-certificate, as PEM
    #[arg(long, value_name = "FILE", requires = "dashboard_certificate")]
    dashboard_key: Option<PathBuf>,
}

impl CertificateArgs {
    pub(crate) fn files(&self) -> Option<(&Path, &Path)> {
        self.dashboard_certificate.as_deref().zip(self.dashboard_key.as_deref())
    }
}
