//! The certificate that a port presents to browsers.
//!
//! The cluster certificate is unsuitable for browsers, because it changes at every start and users would have
//! to accept it again each time. The browser certificate is either supplied by the operator, or is
//! self-signed, created on first use and kept in a file.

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

/// Interval at which the operator's certificate and key files are reloaded, so that a renewed certificate
/// needs no restart.
const READ_INTERVAL: Duration = Duration::from_secs(30);

pub struct BrowserCertificate {
    source: Mutex<BrowserCertificateSource>,
}

enum BrowserCertificateSource {
    Own { file: PathBuf, host: String, loaded: Option<Arc<CertifiedKey>> },
    Operator { chain: PathBuf, key: PathBuf, loaded: Arc<CertifiedKey>, read_at: Instant },
}

impl BrowserCertificate {
    /// Uses a self-signed certificate for the host of the `advertised` address. The certificate and its key
    /// are kept in `file`.
    pub fn own(file: PathBuf, advertised: &str) -> BrowserCertificate {
        let host = address::host(advertised).trim_matches(['[', ']']).to_owned();
        BrowserCertificate { source: Mutex::new(BrowserCertificateSource::Own { file, host, loaded: None }) }
    }

    /// Loads the certificate from the PEM files `chain` and `key`.
    ///
    /// # Errors
    /// Fails in the same cases as [`BrowserCertificate::use_files`].
    pub fn of_files(chain: &Path, key: &Path) -> Result<BrowserCertificate, String> {
        let loaded = read(chain, key)?;
        let read_at = Instant::now();
        let source = BrowserCertificateSource::Operator {
            chain: chain.to_owned(),
            key: key.to_owned(),
            loaded,
            read_at,
        };
        Ok(BrowserCertificate { source: Mutex::new(source) })
    }

    /// Switches to the certificate in the PEM files `chain` and `key`.
    ///
    /// # Errors
    /// Returns a human-readable message if the files cannot be read or do not belong together.
    pub fn use_files(&self, chain: &Path, key: &Path) -> Result<(), String> {
        *self.source.lock() = BrowserCertificate::of_files(chain, key)?.source.into_inner();
        Ok(())
    }

    pub fn is_own(&self) -> bool {
        matches!(*self.source.lock(), BrowserCertificateSource::Own { .. })
    }

    /// Returns the certificate's SHA-256 fingerprint, formatted as browsers display it.
    ///
    /// # Errors
    /// Fails if the system has no entropy.
    pub fn fingerprint(&self) -> Result<String, String> {
        let current = self.current()?;
        let hash =
            digest::digest(&digest::SHA256, current.end_entity_cert().map_err(|error| error.to_string())?);
        Ok(hash.as_ref().iter().map(|byte| format!("{byte:02X}")).collect::<Vec<_>>().join(":"))
    }

    fn current(&self) -> Result<Arc<CertifiedKey>, String> {
        match &mut *self.source.lock() {
            BrowserCertificateSource::Own { loaded: Some(loaded), .. } => Ok(Arc::clone(loaded)),
            BrowserCertificateSource::Own { file, host, loaded } => {
                let own = read(file, file).or_else(|_| make(file, host))?;
                Ok(Arc::clone(loaded.insert(own)))
            }
            BrowserCertificateSource::Operator { chain, key, loaded, read_at } => {
                if read_at.elapsed() >= READ_INTERVAL {
                    *read_at = Instant::now();
                    // The certificate file and the key file may not match in the middle of a renewal. Keep
                    // serving the old certificate in that case.
                    match read(chain, key) {
                        Ok(renewed) => *loaded = renewed,
                        Err(why) => tracing::warn!(%why, "cannot reload the certificate"),
                    }
                }
                Ok(Arc::clone(loaded))
            }
        }
    }
}

/// Serves the browser certificate to all clients, for a port that has no other certificate.
impl ResolvesServerCert for BrowserCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current().ok()
    }
}

/// Omits the private key from debug output.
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
    // Replace any existing file, which may be truncated. If the file cannot be written, the certificate lasts
    // until the process exits.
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

/// Selects the certificate based on the TLS hello. Browsers offer HTTP/1.1 alongside HTTP/2, which cluster
/// programs and gRPC libraries never do. wget and Node send a server name but no ALPN protocol, which cluster
/// programs never do either.
#[derive(Debug)]
pub(crate) struct CertificateSelector {
    pub cluster: Arc<dyn ResolvesServerCert>,
    pub browser: Arc<BrowserCertificate>,
}

impl ResolvesServerCert for CertificateSelector {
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
    fn self_signed_cert_persists_and_operator_cert_must_match_key() {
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
