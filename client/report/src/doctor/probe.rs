//! Probes every service from this machine, to see whether it is reachable and which version it runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_proto::{flags, pb};
use futures_util::StreamExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Timeout of one probe. Services on the same network reply quickly.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_CONCURRENCY: usize = 32;
/// Maximum number of bytes that are read from a service's metrics page. The version is among the first
/// metrics, and services with many disks have many metrics.
const BYTES_MAX: u64 = 4 << 20;
const VERSION: &str = "eggs_build_info{version=\"";
const LEADS: &str = "eggs_shuckle_leader{";
/// The help line of the version metric, which 0.1.0 does not emit. It distinguishes 0.1.0 from 0.2.0, whose
/// programs also report the version 0.1.0.
const DESCRIBED: &str = "# HELP eggs_build_info ";

/// Results of probing all services.
#[derive(Debug, Default)]
pub struct Probed {
    /// The version of each service that replied, by address.
    pub versions: BTreeMap<String, String>,
    /// The addresses of services that run 0.1.0.
    pub earlier: BTreeSet<String>,
    /// The error for each service that did not reply, by address.
    pub silent: BTreeMap<String, String>,
}

/// Probes the services that the registry considers alive. The remaining services are already reported by
/// other findings.
pub async fn all(map: &pb::ClusterMapReply) -> Probed {
    let stores = map.stores.iter().filter(|store| store.alive).map(|store| &store.address);
    let disks = map.block_services.iter().filter(|disk| disk.flags & (flags::STALE | flags::LOST) == 0);
    let addresses: BTreeSet<&String> = stores.chain(disks.map(|disk| &disk.address)).collect();
    let asked = addresses
        .into_iter()
        .filter(|address| !address.is_empty())
        .map(|address| async move { (address.clone(), ask_in_time(address).await) });
    let mut probed = Probed::default();
    let mut answers =
        futures_util::stream::iter(asked.collect::<Vec<_>>()).buffer_unordered(PROBE_CONCURRENCY);
    while let Some((address, answer)) = answers.next().await {
        match answer {
            Ok(Answer { version, is_earlier, .. }) => {
                if is_earlier {
                    probed.earlier.insert(address.clone());
                }
                probed.versions.insert(address, version)
            }
            Err(why) => probed.silent.insert(address, why),
        };
    }
    probed
}

pub struct Answer {
    version: String,
    /// Whether the service runs 0.1.0.
    is_earlier: bool,
    /// Whether the service is the registry's leader, or `None` if it is not a registry.
    pub leads: Option<bool>,
}

/// Probes the service at `address`, with a timeout. The error says why no EggsFS service replied.
pub async fn ask_in_time(address: &str) -> Result<Answer, String> {
    let answer = tokio::time::timeout(PROBE_TIMEOUT, ask(address)).await.map_err(|_| "no answer")?;
    answer.map_err(|error| eggs_trees::posix_words(&error))
}

async fn ask(address: &str) -> std::io::Result<Answer> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET /metrics HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.take(BYTES_MAX).read_to_end(&mut answer).await?;
    let answer = String::from_utf8_lossy(&answer);
    let version = answer.split_once(VERSION).and_then(|(_, rest)| rest.split_once('"'));
    let (version, _) =
        version.ok_or_else(|| std::io::Error::other("it does not respond like an EggsFS service"))?;
    let is_earlier = !answer.contains(DESCRIBED);
    let version = if version == "0.1.0" && !is_earlier { "0.2.0" } else { version };
    let leads = answer.lines().filter(|line| line.starts_with(LEADS)).map(|line| line.ends_with(" 1")).max();
    Ok(Answer { version: version.to_owned(), is_earlier, leads })
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// Starts a listener that sends `answer` in reply to its first request, and returns its address.
    async fn port(answer: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream.write_all(answer.as_bytes()).await.unwrap();
        });
        address
    }

    #[tokio::test]
    async fn releases_that_report_version_0_1_0_are_distinguished() {
        for (answer, release) in [
            ("eggs_build_info{version=\"0.1.0\"} 1\n", "0.1.0"),
            ("# HELP eggs_build_info Always 1\neggs_build_info{version=\"0.1.0\"} 1\n", "0.2.0"),
        ] {
            assert_eq!(ask(&port(answer).await).await.unwrap().version, release);
        }
    }

    #[tokio::test]
    async fn probe_collects_versions_and_reports_other_ports() {
        // Nothing listens at the ports of these sockets.
        let sockets = [(); 2].map(|()| TcpSocket::new_v4().unwrap());
        let [closed, stale] = sockets.each_ref().map(|socket| {
            socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
            socket.local_addr().unwrap().to_string()
        });
        let service = port(
            "HTTP/1.1 200 OK\r\n\r\n# HELP eggs_build_info Always 1\neggs_build_info{version=\"1.2\"} 1\n",
        )
        .await;
        let earlier = port("HTTP/1.1 200 OK\r\n\r\neggs_build_info{version=\"1.2\"} 1\n").await;
        let other = port("HTTP/1.1 200 OK\r\n\r\n<html>").await;
        let disks = [(&service, 0), (&earlier, 0), (&other, 0), (&closed, 0), (&stale, flags::STALE)];
        let disks = disks.map(|(address, flags)| pb::BlockServiceInfo {
            address: address.clone(),
            flags,
            ..pb::BlockServiceInfo::default()
        });
        let map = pb::ClusterMapReply { block_services: disks.into(), ..pb::ClusterMapReply::default() };
        let Probed { versions, earlier: found_earlier, silent } = all(&map).await;
        let version = "1.2".to_owned();
        assert_eq!(versions, BTreeMap::from([(service, version.clone()), (earlier.clone(), version)]));
        assert_eq!(found_earlier, BTreeSet::from([earlier]));
        let other_why = "it does not respond like an EggsFS service".to_owned();
        assert_eq!(silent, BTreeMap::from([(other, other_why), (closed, "connection refused".to_owned())]));
    }
}
