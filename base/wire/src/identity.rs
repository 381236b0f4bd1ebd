//! The TLS certificates of a cluster's hosts.
//!
//! The certificates are not stored in files, and operators never copy them. The key of the cluster's
//! certificate authority is derived from the cluster secret, which every daemon has. Each daemon therefore
//! signs its own certificate, and knows the key that the other daemons sign with. Certificates are valid from
//! 1970 to 9999, because a cluster must start even if its clocks are wrong (WI-10).

use std::error::Error;
use std::io;
use std::sync::Arc;

use eggs_proto::{ClusterId, address};
use p256::elliptic_curve::sec1::ToSec1Point as _;
use p256::{Sec1Point, SecretKey};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm, SigningKey,
    date_time_ymd,
};
use ring::digest;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use tokio::net::TcpStream;
use tokio_rustls::rustls::CipherSuite;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring as with_ring};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::{TlsAcceptor, TlsStream};

use crate::buffered::Buffered;
use crate::web_certificate::{BrowserCertificate, CertificateSelector};

/// Returns the TLS crypto provider. AES-128 is the preferred cipher, because it is the fastest and is as
/// strong as the certificates' keys.
#[expect(
    deprecated,
    reason = "the provider with post-quantum key exchange takes many times as long to build"
)]
pub(crate) fn provider() -> CryptoProvider {
    let mut provider = with_ring::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    provider
}

/// The context string for deriving the certificate authority's key. Hosts of different versions must derive
/// the same key.
const PURPOSE: &[u8] = b"eggsfs certificate authority";

/// The certificate authority of a cluster.
pub(crate) struct Authority {
    key: SecretKey,
    public: Sec1Point,
}

impl Authority {
    /// Derives the authority from the cluster secret with HKDF-Expand (RFC 5869). One result in four billion
    /// is not a valid P-256 key, in which case the next result is used.
    pub(crate) fn of(secret: &[u8; 32]) -> Authority {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let mut attempt: u8 = 1;
        loop {
            let derived = hmac::sign(&secret, &[PURPOSE, &[attempt]].concat());
            if let Ok(key) = SecretKey::from_slice(derived.as_ref()) {
                let public = key.public_key().to_sec1_point(false);
                return Authority { key, public };
            }
            attempt = attempt.wrapping_add(1);
        }
    }

    /// Returns the hash of the authority's public key, with which clients recognize the authority without
    /// having the secret.
    pub(crate) fn key_hash(&self) -> [u8; 32] {
        key_hash(&self.subject_public_key_info())
    }
}

/// Returns the SHA-256 of a public key that is encoded as in certificates (SubjectPublicKeyInfo, DER).
pub(crate) fn key_hash(public_key: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest::digest(&digest::SHA256, public_key).as_ref());
    hash
}

impl PublicKeyData for Authority {
    fn der_bytes(&self) -> &[u8] {
        self.public.as_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

impl SigningKey for Authority {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let random = SystemRandom::new();
        let private = self.key.to_bytes();
        let algorithm = &ECDSA_P256_SHA256_ASN1_SIGNING;
        let public = self.public.as_bytes();
        let key = EcdsaKeyPair::from_private_key_and_public_key(algorithm, &private, public, &random)
            .map_err(|_| rcgen::Error::RemoteKeyError)?;
        let signature = key.sign(&random, message).map_err(|_| rcgen::Error::RingUnspecified)?;
        Ok(signature.as_ref().to_vec())
    }
}

/// The TLS server identity with which a port proves to other hosts that it belongs to the cluster.
#[derive(Debug, Clone)]
pub struct Identity {
    tls: Arc<ServerConfig>,
}

impl Identity {
    /// Signs a new certificate for the name `CLUSTER-ID.eggsfs`. The certificate also names the host of the
    /// `advertised` address, for programs that expect that name. `protocols` lists the ALPN names of the
    /// protocols that the port serves inside TLS.
    ///
    /// # Errors
    /// Fails if the system has no entropy.
    pub fn new(
        secret: &[u8; 32],
        cluster: Option<ClusterId>,
        advertised: &str,
        protocols: &[&[u8]],
    ) -> io::Result<Identity> {
        let tls = server(secret, cluster, advertised, protocols).map_err(io::Error::other)?;
        Ok(Identity { tls: Arc::new(tls) })
    }

    /// Presents the `browser` certificate to browsers, and the cluster certificate to all other clients.
    #[must_use]
    pub fn for_browsers(self, browser: Arc<BrowserCertificate>) -> Identity {
        let mut tls = Arc::unwrap_or_clone(self.tls);
        tls.cert_resolver = Arc::new(CertificateSelector { cluster: tls.cert_resolver, browser });
        Identity { tls: Arc::new(tls) }
    }

    /// Performs the server side of the TLS handshake on `stream`.
    ///
    /// # Errors
    /// Fails if the client does not support TLS 1.3 or has disconnected.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<Box<TlsStream<Buffered>>> {
        // Box the handshake to keep its large state out of the caller's future, as in `Trust::encrypt`.
        let stream = Box::pin(TlsAcceptor::from(Arc::clone(&self.tls)).accept(Buffered::new(stream))).await?;
        Ok(Box::new(TlsStream::Server(stream)))
    }
}

/// Returns the DER-encoded CA certificate that signs the certificates of all ports with this secret.
///
/// # Errors
/// Fails if the system has no entropy.
pub fn authority_certificate(secret: &[u8; 32]) -> io::Result<Vec<u8>> {
    let (mut chain, _) = signed(secret, None, "localhost:0").map_err(io::Error::other)?;
    Ok(chain.swap_remove(1).to_vec())
}

fn server(
    secret: &[u8; 32],
    cluster: Option<ClusterId>,
    advertised: &str,
    protocols: &[&[u8]],
) -> Result<ServerConfig, Box<dyn Error + Send + Sync>> {
    let (chain, key) = signed(secret, cluster, advertised)?;
    let mut tls = ServerConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(&[&tokio_rustls::rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(chain, key)?;
    tls.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    // Connections are long-lived, so session resumption is not needed.
    tls.send_tls13_tickets = 0;
    Ok(tls)
}

/// Returns the certificate chain (this host's certificate, then the authority's) and the host's private key.
pub(crate) fn signed(
    secret: &[u8; 32],
    cluster: Option<ClusterId>,
    advertised: &str,
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), rcgen::Error> {
    let authority = Authority::of(secret);
    let mut root = params("EggsFS cluster", Vec::new())?;
    root.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    root.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let root_certificate = root.self_signed(&authority)?;

    let own_name = address::host(advertised).trim_matches(['[', ']']).to_owned();
    let fixed_name = cluster.map(|cluster| format!("{cluster}.eggsfs"));
    let mut host = params("EggsFS host", fixed_name.into_iter().chain([own_name]).collect())?;
    host.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    host.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    host.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let certificate = host.signed_by(&key, &Issuer::new(root, authority))?;
    Ok((vec![certificate.into(), root_certificate.into()], key.into()))
}

pub(crate) fn params(subject: &str, names: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject);
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
    Ok(params)
}

#[cfg(test)]
mod tests {
    use tokio_rustls::rustls::client::verify_server_name;
    use tokio_rustls::rustls::pki_types::ServerName;
    use tokio_rustls::rustls::server::ParsedCertificate;

    use super::*;

    /// Hosts of different versions, and logins that were already issued, depend on the authority's key never
    /// changing.
    #[test]
    fn the_key_of_the_authority_stays_the_same() {
        let hash = Authority::of(&[7; 32]).key_hash();
        let text: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(text, "b8a54f5ae3fe43bc421d53091a4d995cb94dddf4ee6f2f21579b6ef85a5ce5a7");
    }

    #[test]
    fn a_certificate_is_for_the_cluster_and_for_the_address() {
        let cluster = ClusterId([0xab; 16]);
        let fixed = format!("{}.eggsfs", "ab".repeat(16));
        for (advertised, own) in
            [("10.0.0.1:5000", "10.0.0.1"), ("eggs1:5000", "eggs1"), ("[fd00::1]:5000", "fd00::1")]
        {
            let (chain, _) = signed(&[7; 32], Some(cluster), advertised).unwrap();
            let certificate = ParsedCertificate::try_from(&chain[0]).unwrap();
            let is_for = |name: &str| {
                verify_server_name(&certificate, &ServerName::try_from(name.to_owned()).unwrap()).is_ok()
            };
            assert!(is_for(&fixed) && is_for(own) && !is_for("other.eggsfs"), "{advertised}");
        }
    }
}
