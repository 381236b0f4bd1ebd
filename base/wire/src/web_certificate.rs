//! The certificate that a port shows to browsers.
//!
//! That of the cluster does not suit them: it is new at every start, so people would have to accept it again each time. This one is the
//! operator's, or else a self-signed one that is made at its first use and kept in a file.

use std::fmt;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use data_encoding::BASE64;
use eggs_proto::address;
use parking_lot::Mutex;
use rcgen::{ExtendedKeyUsagePurpose, KeyPair, PKCS_ECDSA_P256_SHA256};
use ring::digest;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;

use crate::identity::{params, provider};

/// The operator's files are read again after this time, so that a renewed certificate needs no restart.
const READ_INTERVAL: Duration = Duration::from_secs(30);

pub struct BrowserCertificate {
    source: Mutex<Source>,
}

enum Source {
    Own { file: PathBuf, host: String, loaded: Option<Arc<CertifiedKey>> },
    Operator { chain: PathBuf, key: PathBuf, loaded: Arc<CertifiedKey>, read_at: Instant },
}

impl BrowserCertificate {
    /// A self-signed certificate for the host of the `advertised` address. `file` keeps it, with its key.
    pub fn own(file: PathBuf, advertised: &str) -> BrowserCertificate {
        let host = address::host(advertised).trim_matches(['[', ']']).to_owned();
        BrowserCertificate { source: Mutex::new(Source::Own { file, host, loaded: None }) }
    }

    /// The certificate in these PEM files.
    ///
    /// # Errors
    /// As [`BrowserCertificate::use_files`].
    pub fn of_files(chain: &Path, key: &Path) -> Result<BrowserCertificate, String> {
        let loaded = read(chain, key)?;
        let read_at = Instant::now();
        let source = Source::Operator { chain: chain.to_owned(), key: key.to_owned(), loaded, read_at };
        Ok(BrowserCertificate { source: Mutex::new(source) })
    }

    /// Shows the certificate in these PEM files from now on.
    ///
    /// # Errors
    /// For people: the files cannot be read, or do not belong together.
    pub fn use_files(&self, chain: &Path, key: &Path) -> Result<(), String> {
        *self.source.lock() = BrowserCertificate::of_files(chain, key)?.source.into_inner();
        Ok(())
    }

    pub fn is_own(&self) -> bool {
        matches!(*self.source.lock(), Source::Own { .. })
    }

    /// SHA-256 of the certificate, as browsers show it.
    ///
    /// # Errors
    /// If the system has no entropy.
    pub fn fingerprint(&self) -> Result<String, String> {
        let current = self.current()?;
        let hash =
            digest::digest(&digest::SHA256, current.end_entity_cert().map_err(|error| error.to_string())?);
        Ok(hash.as_ref().iter().map(|byte| format!("{byte:02X}")).collect::<Vec<_>>().join(":"))
    }

    fn current(&self) -> Result<Arc<CertifiedKey>, String> {
        match &mut *self.source.lock() {
            Source::Own { loaded: Some(loaded), .. } => Ok(Arc::clone(loaded)),
            Source::Own { file, host, loaded } => {
                let own = read(file, file).or_else(|_| make(file, host))?;
                Ok(Arc::clone(loaded.insert(own)))
            }
            Source::Operator { chain, key, loaded, read_at } => {
                if read_at.elapsed() >= READ_INTERVAL {
                    *read_at = Instant::now();
                    // In the middle of a renewal the two files do not match, and the old certificate serves.
                    match read(chain, key) {
                        Ok(renewed) => *loaded = renewed,
                        Err(why) => tracing::warn!(%why, "the certificate is not renewed"),
                    }
                }
                Ok(Arc::clone(loaded))
            }
        }
    }
}

/// For a port that has no other certificate.
impl ResolvesServerCert for BrowserCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current().ok()
    }
}

/// Without the key.
impl fmt::Debug for BrowserCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BrowserCertificate").finish_non_exhaustive()
    }
}

fn read(chain: &Path, key: &Path) -> Result<Arc<CertifiedKey>, String> {
    let bytes =
        |file: &Path| std::fs::read(file).map_err(|error| format!("cannot read {}: {error}", file.display()));
    let files = || format!("{} and {}", chain.display(), key.display());
    parse(&bytes(chain)?, &bytes(key)?)
        .map_err(|why| format!("{} are not a certificate and its key: {why}", files()))
}

fn parse(chain: &[u8], key: &[u8]) -> Result<Arc<CertifiedKey>, Box<dyn std::error::Error>> {
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<_, _>>()?;
    Ok(Arc::new(CertifiedKey::from_der(chain, PrivateKeyDer::from_pem_slice(key)?, &provider())?))
}

fn make(file: &Path, host: &str) -> Result<Arc<CertifiedKey>, String> {
    let pem = self_signed(host).map_err(|error| error.to_string())?;
    // Without the file, the certificate serves until the process ends. A file that was cut off is made again.
    if std::fs::remove_file(file).err().is_none_or(|error| error.kind() == ErrorKind::NotFound) {
        let created = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(file);
        let _ = created.and_then(|mut file| file.write_all(pem.as_bytes()));
    }
    parse(pem.as_bytes(), pem.as_bytes()).map_err(|error| error.to_string())
}

fn self_signed(host: &str) -> Result<String, rcgen::Error> {
    let mut params = params("EggsFS dashboard", vec![host.to_owned()])?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let pem = |label: &str, der: &[u8]| {
        let lines: String = der.chunks(48).map(|line| BASE64.encode(line) + "\n").collect();
        format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
    };
    Ok(pem("CERTIFICATE", params.self_signed(&key)?.der()) + &pem("PRIVATE KEY", key.serialized_der()))
}

/// Picks the certificate for a greeting. Browsers offer HTTP/1.1 beside HTTP/2. The programs of a cluster and gRPC libraries never do.
/// wget and Node name no protocol, but a host, which the programs of a cluster never do.
#[derive(Debug)]
pub(crate) struct ByProtocol {
    pub cluster: Arc<dyn ResolvesServerCert>,
    pub browser: Arc<BrowserCertificate>,
}

impl ResolvesServerCert for ByProtocol {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_browser = match hello.alpn() {
            Some(mut offered) => offered.any(|name| name == b"http/1.1"),
            None => hello.server_name().is_some() && !self.browser.is_own(),
        };
        if is_browser { self.browser.current().ok() } else { self.cluster.resolve(hello) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_certificate_stays_and_the_operators_must_match_its_key() {
        let folder = tempfile::tempdir().unwrap();
        let [a, b] = ["a.pem", "b.pem"].map(|name| folder.path().join(name));
        let fingerprint =
            |file: &Path| BrowserCertificate::own(file.to_owned(), "eggs1:5000").fingerprint().unwrap();
        let first = fingerprint(&a);
        assert_eq!(fingerprint(&a), first);
        std::fs::write(&b, "-----BEGIN CERT").unwrap();
        assert_ne!(fingerprint(&b), first);
        let certificate = BrowserCertificate::own(folder.path().join("missing/c.pem"), "[::1]:5000");
        assert_eq!(certificate.fingerprint().unwrap(), certificate.fingerprint().unwrap());
        assert!(certificate.use_files(&a, &b).is_err() && certificate.is_own());
        certificate.use_files(&a, &a).unwrap();
        assert_eq!(certificate.fingerprint().unwrap(), first);
    }
}
