//! The settings of the dashboard, which every program with a registry has.

use std::path::{Path, PathBuf};

use clap::Args;

/// The certificate that browsers get.
#[derive(Debug, Clone, Default, Args)]
pub struct CertificateArgs {
    /// A certificate for the dashboard, with its chain, as PEM. A renewed one is used within a minute
    /// [default: a self-signed one]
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

    /// These settings as flags for another process, which may have another working directory.
    ///
    /// # Errors
    /// The working directory of this process is unknown.
    pub fn to_flags(&self) -> std::io::Result<Vec<std::ffi::OsString>> {
        let Some((certificate, key)) = self.files() else { return Ok(Vec::new()) };
        Ok(vec![
            "--dashboard-certificate".into(),
            std::path::absolute(certificate)?.into(),
            "--dashboard-key".into(),
            std::path::absolute(key)?.into(),
        ])
    }
}
