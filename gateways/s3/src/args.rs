//! The settings of `eggs-s3`. `eggsctl up` and `eggs-host` take some of them, with `s3-` before their names.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser};
use eggs_daemon::args::{CommonArgs, advertised_address, listen_address};

pub const DEFAULT_LISTEN: &str = "127.0.0.1:9000";
/// The default of `--memory` on a host with 4 GiB or more.
const DEFAULT_MEMORY_MIB: usize = 1024;

/// Serves the directories of an EggsFS cluster as S3 buckets
///
/// The gateway is stateless, so any number can run. Create access keys with `eggsctl s3 key add`.
#[derive(Debug, Clone, Parser)]
#[command(name = "eggs-s3", version)]
#[command(mut_arg("listen", |arg| arg.required(false).default_value(DEFAULT_LISTEN)))]
#[command(mut_arg("advertise", |arg| arg.hide(true)))]
#[command(mut_arg("tls_certificate", |arg| arg.long("tls-certificate")), mut_arg("tls_key", |arg| arg.long("tls-key")))]
#[command(mut_arg("plain", |arg| arg.long("plain")), mut_arg("memory", |arg| arg.long("memory")))]
#[command(mut_arg("region", |arg| arg.long("region")), mut_arg("domains", |arg| arg.long("domain")))]
#[command(mut_arg("cors_origins", |arg| arg.long("cors-origin")))]
#[command(mut_arg("anonymous_no_list", |arg| arg.long("anonymous-no-list")))]
pub struct GatewayArgs {
    #[command(flatten)]
    pub common: CommonArgs,

    /// Address and port for /metrics and /healthz
    #[arg(long, value_name = "ADDR:PORT", default_value = "127.0.0.1:5007", value_parser = listen_address)]
    pub metrics_listen: SocketAddr,

    /// Login file from `eggsctl user add NAME --gateway`, which includes the cluster's addresses
    #[arg(long, value_name = "FILE")]
    pub login_file: Option<PathBuf>,

    /// File with the cluster secret, which is used if there is no login
    #[arg(long, value_name = "FILE")]
    pub secret_file: Option<PathBuf>,

    /// Comma-separated addresses of shuckle, the registry. A login includes its own
    #[arg(long, value_name = "HOST:PORT,…", default_value = "127.0.0.1:5000", value_parser = advertised_address, value_delimiter = ',')]
    pub shuckle: Vec<String>,

    #[command(flatten)]
    pub settings: Settings,
}

/// The serving options of a gateway.
#[derive(Debug, Clone, Args)]
#[group(id = "gateway")]
pub struct Settings {
    /// TLS certificate and chain for S3, as PEM. The port then accepts only TLS. A renewed certificate is
    /// picked up within a minute
    #[arg(long = "s3-tls-certificate", value_name = "FILE", requires = "tls_key")]
    pub(crate) tls_certificate: Option<PathBuf>,

    /// The private key of that certificate, as PEM
    #[arg(long = "s3-tls-key", value_name = "FILE", requires = "tls_certificate")]
    pub(crate) tls_key: Option<PathBuf>,

    /// Allow unencrypted S3 on non-loopback addresses, for example behind a proxy
    #[arg(long = "s3-plain")]
    pub(crate) plain: bool,

    /// Memory in MiB for the bodies of all S3 requests. Further requests wait
    /// [default: 1024, or a quarter of the host's memory if that is less]
    #[arg(long = "s3-memory", value_name = "MIB", value_parser = clap::value_parser!(u32).range(16..=1 << 20))]
    memory: Option<u32>,

    /// The region that buckets report. Signatures for any region are accepted
    #[arg(long = "s3-region", value_name = "NAME", default_value = "us-east-1", value_parser = region)]
    pub(crate) region: String,

    /// Let web pages of these origins use S3, such as `https://app.example.com`, `https://*.example.com` or
    /// `*`. They still need a signature or a public directory
    #[arg(long = "s3-cors-origin", value_name = "ORIGIN,…", value_delimiter = ',', value_parser = eggs_s3_core::cors::origin)]
    pub(crate) cors_origins: Vec<String>,

    /// Serve each bucket at the host BUCKET.NAME as well. For other hosts, the path names the bucket
    #[arg(long = "s3-domain", value_name = "NAME,…", value_delimiter = ',', value_parser = eggs_s3_core::host::domain)]
    pub(crate) domains: Vec<String>,

    /// Refuse listing for unsigned requests, so that reading a public object requires knowing its key
    #[arg(long = "s3-anonymous-no-list")]
    pub(crate) anonymous_no_list: bool,

    #[command(flatten)]
    pub(crate) root_key: Box<crate::root_key::RootKeyArgs>,
}

impl Settings {
    /// Returns the memory limit for the bodies of all requests.
    pub(crate) fn memory_mib(&self) -> u32 {
        self.memory.unwrap_or_else(|| eggs_daemon::memory::scaled(DEFAULT_MEMORY_MIB) as u32)
    }

    /// Returns the settings as flags for `eggsctl up`, with absolute paths so that they work from another
    /// directory.
    pub fn to_flags(&self) -> std::io::Result<Vec<std::ffi::OsString>> {
        let mut flags = vec![format!("--s3-region={}", self.region).into()];
        flags.extend(self.memory.map(|mib| format!("--s3-memory={mib}").into()));
        flags.extend(self.plain.then(|| "--s3-plain".into()));
        flags.extend(self.anonymous_no_list.then(|| "--s3-anonymous-no-list".into()));
        flags.extend(self.cors_origins.iter().map(|origin| format!("--s3-cors-origin={origin}").into()));
        flags.extend(self.domains.iter().map(|domain| format!("--s3-domain={domain}").into()));
        for (flag, file) in [("--s3-tls-certificate", &self.tls_certificate), ("--s3-tls-key", &self.tls_key)]
        {
            if let Some(file) = file {
                flags.extend([flag.into(), std::path::absolute(file)?.into()]);
            }
        }
        flags.extend(self.root_key.to_flags()?);
        Ok(flags)
    }
}

fn region(text: &str) -> Result<String, String> {
    let is_region = s3s::region::Region::new(text.into()).is_ok();
    is_region
        .then(|| text.to_owned())
        .ok_or_else(|| "a region may contain only lowercase letters, digits and dashes".to_owned())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn argument_definitions_are_consistent() {
        super::GatewayArgs::command().debug_assert();
    }
}
