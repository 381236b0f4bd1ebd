//! Uses the Kubernetes API to manage the Secrets that hold the logins for staging volumes.
//!
//! A login must not be put in a volume's context, which anyone who may list PersistentVolumes can read. The
//! kubelet reads the Secret, and passes it only to the call that stages the volume.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use eggs_client::Login;
use reqwest::{Method, StatusCode, Url};
use serde_json::{Value, json};
use tonic::Code;

use super::error::{CallError, Result};
use super::names::ResourceName;
use crate::volume::LOGIN;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// A Secret belongs to the driver if this label holds the driver's name. Other Secrets are never used or
/// deleted.
const OWNER_LABEL: &str = "app.kubernetes.io/managed-by";

/// How the controller reaches Kubernetes.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct KubernetesArgs {
    /// The address of the Kubernetes API [default: from the pod's environment]
    #[arg(long, value_name = "URL")]
    kubernetes_api: Option<String>,

    /// The directory with the files token, ca.crt and namespace of a service account
    #[arg(long, value_name = "DIR", default_value = "/var/run/secrets/kubernetes.io/serviceaccount")]
    service_account: PathBuf,

    /// The namespace for the Secrets that hold volume logins [default: the service account's namespace]
    #[arg(long, value_name = "NAME")]
    secret_namespace: Option<String>,
}

/// The owner of the existing Secret, if any, that has the name that a volume's Secret needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SecretOwner {
    Nobody,
    Driver,
    Other,
}

#[derive(Debug)]
pub(super) struct Secrets {
    http: reqwest::Client,
    /// The URL of the namespace's Secrets.
    url: String,
    namespace: String,
    /// The token file. It is read for each request, because the kubelet replaces it.
    token_file: PathBuf,
    driver: String,
}

impl Secrets {
    #[expect(
        deprecated,
        reason = "the provider with post-quantum key exchange takes many times as long to build"
    )]
    pub fn new(args: &KubernetesArgs, driver: &str) -> anyhow::Result<Secrets> {
        let api = api_url(&args.kubernetes_api.clone().map_or_else(api_of_pod, Ok)?)?;
        let namespace = match &args.secret_namespace {
            Some(namespace) => namespace.clone(),
            None => read(&args.service_account.join("namespace"))?,
        };
        if namespace.is_empty() || !namespace.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
            bail!("{namespace:?} is not a valid namespace name");
        }
        let issuers = match api.scheme() {
            "https" => {
                reqwest::Certificate::from_pem_bundle(read(&args.service_account.join("ca.crt"))?.as_bytes())?
            }
            _ => Vec::new(),
        };
        // This fails only if a provider is already installed.
        let _ = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
        let http = reqwest::Client::builder()
            .user_agent(concat!("eggs-csi/", env!("CARGO_PKG_VERSION")))
            .tls_certs_only(issuers)
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .timeout(REQUEST_TIMEOUT)
            .build()?;
        let url = format!("{}/api/v1/namespaces/{namespace}/secrets", api.as_str().trim_end_matches('/'));
        let token_file = args.service_account.join("token");
        Ok(Secrets { http, url, namespace, token_file, driver: driver.to_owned() })
    }

    /// The namespace and name of a volume's Secret, with a slash between them.
    pub fn place(&self, volume: &ResourceName) -> String {
        format!("{}/{}", self.namespace, volume.secret())
    }

    pub async fn owner(&self, volume: &ResourceName) -> Result<SecretOwner> {
        let url = format!("{}/{}", self.url, volume.secret());
        Ok(match self.send(Method::GET, &url, None).await? {
            None => SecretOwner::Nobody,
            Some(secret) if secret["metadata"]["labels"][OWNER_LABEL] == self.driver => SecretOwner::Driver,
            Some(_) => SecretOwner::Other,
        })
    }

    pub async fn create(&self, volume: &ResourceName, login: &Login) -> Result {
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": volume.secret(), "labels": {OWNER_LABEL: self.driver}},
            "type": "Opaque",
            "data": {LOGIN: data_encoding::BASE64.encode(login.to_line().as_bytes())},
        });
        let no_namespace = || {
            CallError::new(Code::FailedPrecondition, format!("namespace {} does not exist", self.namespace))
        };
        self.send(Method::POST, &self.url, Some(secret)).await?.map(drop).ok_or_else(no_namespace)
    }

    /// Deletes a volume's Secret, if the driver has made one.
    pub async fn remove(&self, volume: &ResourceName) -> Result {
        if self.owner(volume).await? == SecretOwner::Driver {
            self.send(Method::DELETE, &format!("{}/{}", self.url, volume.secret()), None).await?;
        }
        Ok(())
    }

    /// Sends a request to the Kubernetes API. Returns the JSON object in the reply, or `None` for status 404.
    async fn send(&self, method: Method, url: &str, body: Option<Value>) -> Result<Option<Value>> {
        let failed = |code, why: String| CallError::new(code, format!("Kubernetes, {method} {url}: {why}"));
        let unreachable = |error: reqwest::Error| {
            failed(Code::Unavailable, format!("{:#}", anyhow::Error::from(error.without_url())))
        };
        let token = read(&self.token_file).map_err(|error| failed(Code::Internal, format!("{error:#}")))?;
        let mut request = self.http.request(method.clone(), url).bearer_auth(token);
        if let Some(body) = body {
            request = request.header(http::header::CONTENT_TYPE, "application/json").body(body.to_string());
        }
        let response = request.send().await.map_err(unreachable)?;
        let status = response.status();
        let reply = response.bytes().await.map_err(unreachable)?;
        let reply: Value = serde_json::from_slice(&reply).unwrap_or_default();
        let why = format!("{status}: {}", reply["message"].as_str().unwrap_or("no reason was given"));
        match status {
            _ if status.is_success() => Ok(Some(reply)),
            StatusCode::NOT_FOUND => Ok(None),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                let advice = "the controller's service account needs permission to get, create and delete Secrets there";
                Err(failed(Code::PermissionDenied, format!("{why}; {advice}")))
            }
            _ => Err(failed(Code::Unavailable, why)),
        }
    }
}

fn read(file: &Path) -> anyhow::Result<String> {
    let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    Ok(text.trim().to_owned())
}

fn api_of_pod() -> anyhow::Result<String> {
    let variable =
        |name| std::env::var(name).context("not running in a pod: --kubernetes-api URL is required");
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port = variable("KUBERNETES_SERVICE_PORT")?;
    Ok(if host.contains(':') { format!("https://[{host}]:{port}") } else { format!("https://{host}:{port}") })
}

/// Parses the API URL. Tokens and logins may be sent unencrypted only to this machine, for example to
/// `kubectl proxy`.
fn api_url(text: &str) -> anyhow::Result<Url> {
    let url = Url::parse(text).with_context(|| format!("{text:?} is not a valid API URL"))?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    if url.scheme() == "https" || (url.scheme() == "http" && is_local) {
        return Ok(url);
    }
    bail!("{text}: the Kubernetes API requires https://, unless it is at 127.0.0.1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_is_allowed_only_for_loopback() {
        for text in ["https://api.example:6443", "http://127.0.0.1:8001", "http://[::1]:8001"] {
            assert!(api_url(text).is_ok(), "{text}");
        }
        for text in ["", "api.example:6443", "http://api.example", "http://192.0.2.1", "ftp://127.0.0.1"] {
            assert!(api_url(text).is_err(), "{text}");
        }
    }
}
